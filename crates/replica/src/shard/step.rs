//! Steps: the writes that change a shard's state. **Stored in the log: never change or reuse a tag.**
//!
//! A step comes with conditions and a batch, which most steps leave empty. Its outcome is
//! [`Written`](crate::Outcome::Written), with the versions of that batch, unless its description says otherwise. If
//! its precondition does not hold, the outcome is [`Refused`](crate::Outcome::Refused).

use std::collections::BTreeMap;

use firn_common::{Span, wire_enum};
use firn_engine::SeqNo;
use firn_engine::key::NamespaceId;

use crate::shard::intent::TxnInfo;
use crate::shard::types::{CatalogVersion, Identity, Piece, ShardId, StoreId, TxnId};

/// A change of a shard's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Makes an unsharded cluster the catalog shard, which owns all keys, and writes the batch.
    Enable {
        /// The ID of the new store. A store that was sharded before keeps its ID.
        store: StoreId,
    },
    /// Makes an unsharded cluster a shard that owns nothing, and writes the batch.
    Join {
        /// The store and the shard number that the cluster gets.
        identity: Identity,
        /// The cluster's last version when the caller found it empty. The step is refused if anything was written
        /// since.
        at_version: SeqNo,
    },
    /// Takes the shard out of service, if it [is unused](crate::shard::state::ShardState::is_unused).
    Retire,
    /// Ends sharding, if this is the catalog shard, it owns all keys, and no intent or piece holds any.
    Disable {
        /// The catalog's version when the caller found no other shard in it. The step is refused if the version has
        /// changed.
        catalog_version: u64,
    },
    /// Makes the shard serve nothing. Until it resumes, the outcome is `Locked` for the steps that would decide a
    /// transaction, abort an intent, release a piece or receive one.
    Suspend,
    /// Ends the suspension.
    Resume {
        /// The highest version that the shard may have had before it lost entries. Later writes get higher ones.
        least_version: SeqNo,
        /// The highest version of the catalog that any shard has copied. The catalog shard continues above it.
        least_catalog: u64,
    },
    /// Retires and suspends a shard that its store has given up. It keeps its data.
    Evict,
    /// Takes ownership of keys that have no owner.
    Own {
        /// The namespace.
        namespace: NamespaceId,
        /// The keys.
        span: Span,
        /// The epoch with which the shard owns the keys.
        epoch: u64,
        /// The shard skips ahead to this version, so that later writes get higher ones.
        least_version: SeqNo,
    },
    /// Gives up and deletes keys that another shard owns too. The outcome is `Locked` while an intent or a move holds
    /// one of the keys.
    Disown {
        /// The namespace.
        namespace: NamespaceId,
        /// The keys.
        span: Span,
    },
    /// Deletes the keys that are neither owned nor arriving.
    Purge {
        /// The namespace.
        namespace: NamespaceId,
    },
    /// Deletes an intent whose decision is lost, also while the shard is suspended.
    Abandon {
        /// The transaction.
        id: TxnId,
    },
    /// Records the new IDs of namespaces that the catalog shard has created again. Otherwise the next `CopyCatalog`
    /// would see the changed IDs and drop this shard's data in those namespaces.
    Rebase {
        /// The IDs of the users' namespaces in the catalog shard.
        origins: BTreeMap<String, NamespaceId>,
    },
    /// Writes the batch to the catalog if the conditions hold. Raises the catalog's version in the catalog shard. In
    /// another shard it changes only the copy.
    WriteCatalog,
    /// Updates the copy of the catalog: creates and drops users' namespaces, and writes the batch. A namespace whose ID
    /// in the catalog shard has changed is dropped and created again.
    CopyCatalog {
        /// The version that this shard's copy of the catalog must have before the step.
        base: u64,
        /// The version of the copy after the step.
        version: CatalogVersion,
    },
    /// Passes the fence, checks the conditions, and stores the batch as an intent. Must be proposed at most once.
    Prepare {
        /// The transaction.
        txn: TxnInfo,
    },
    /// At the home: passes the fence, checks the conditions, and writes the batch and a committed record. The outcome
    /// is `Aborted` or `Expired` if the transaction can no longer commit. Must be proposed at most once.
    Commit {
        /// The transaction.
        id: TxnId,
        /// The last time at which the transaction can commit, in the home shard's cluster time.
        deadline_ms: u64,
        /// The shards that have prepared the transaction.
        participants: Vec<ShardId>,
        /// Earlier transactions whose records are deleted if this one commits, as in [`Step::Forget`].
        finished: Vec<TxnId>,
    },
    /// At the home: writes an aborted record, unless there is a record or the deadline has passed. The outcome is
    /// `Committed`, `Aborted` or `Expired`.
    Abort {
        /// The transaction.
        id: TxnId,
        /// The last time at which the transaction can commit, in the home shard's cluster time.
        deadline_ms: u64,
    },
    /// Deletes an intent. If the transaction is committed, writes the intent's batch and returns its versions.
    /// Operations on dropped namespaces are left out, and the outcome is then `NamespaceNotFound`.
    Finish {
        /// The transaction.
        id: TxnId,
        /// Whether the transaction's home shard has committed it.
        is_committed: bool,
    },
    /// At the home: deletes records of transactions that have no intents left.
    Forget {
        /// Committed transactions whose coordinator knows their outcome.
        finished: Vec<TxnId>,
        /// Transactions whose records are deleted only if their deadline has passed.
        expired: Vec<TxnId>,
    },
    /// At the source: stops writes to a piece that the shard owns. Refused while another piece is leaving. Must be
    /// proposed at most once: a late copy could freeze the piece again after it was thawed and written.
    Freeze {
        /// The piece.
        piece: Piece,
        /// The ID of the previous, released piece, if this step also does its [`Step::Close`].
        closes: Option<u64>,
    },
    /// At the source: lets a frozen piece take writes again.
    Thaw {
        /// The piece's ID.
        id: u64,
    },
    /// At the target: begins to receive a piece, and writes the batch as [`Step::Copy`] does. Refused while another
    /// piece is arriving, or if the shard owns a key of the piece. Must be proposed at most once.
    Open {
        /// The piece.
        piece: Piece,
        /// The source shard's version. The target skips ahead to it, so that a key's version does not go back when it
        /// moves.
        least_version: SeqNo,
    },
    /// At the target: writes keys of the arriving piece, and their subkeys. Must be proposed at most once.
    Copy {
        /// The piece's ID.
        id: u64,
    },
    /// At the source: gives up a frozen piece and deletes its keys. This decides the move. The outcome is `Locked`
    /// while an intent locks a key of the piece.
    Release {
        /// The piece's ID.
        id: u64,
    },
    /// At the target: takes ownership of the arriving piece.
    Accept {
        /// The piece's ID.
        id: u64,
    },
    /// At the source: forgets a released piece.
    Close {
        /// The piece's ID.
        id: u64,
    },
    /// At the target: deletes the keys of the arriving piece, and forgets it.
    Discard {
        /// The piece's ID.
        id: u64,
    },
}

wire_enum!(Step {
    1 => Enable { store },
    2 => Join { identity, at_version },
    3 => Retire {},
    4 => WriteCatalog {},
    5 => CopyCatalog { base, version },
    140 => Disable { catalog_version },
    141 => Suspend {},
    142 => Resume { least_version, least_catalog },
    143 => Evict {},
    144 => Own { namespace, span, epoch, least_version },
    145 => Disown { namespace, span },
    146 => Purge { namespace },
    147 => Abandon { id },
    148 => Rebase { origins },
    10 => Prepare { txn },
    11 => Commit { id, deadline_ms, participants, finished },
    12 => Abort { id, deadline_ms },
    13 => Finish { id, is_committed },
    14 => Forget { finished, expired },
    20 => Freeze { piece, closes },
    21 => Thaw { id },
    22 => Open { piece, least_version },
    23 => Copy { id },
    24 => Release { id },
    25 => Accept { id },
    26 => Close { id },
    27 => Discard { id },
});

impl Step {
    /// Whether the step with this tag only changes where keys are stored, so that its writes are not those of clients.
    pub fn relocates_keys(tag: u16) -> bool {
        matches!(tag, 20..=27 | 144..=146)
    }

    /// Whether the step may be proposed again after an unknown outcome.
    pub fn is_repeatable(&self) -> bool {
        !matches!(
            self,
            Self::WriteCatalog
                | Self::Prepare { .. }
                | Self::Commit { .. }
                | Self::Freeze { .. }
                | Self::Open { .. }
                | Self::Copy { .. }
        )
    }
}
