//! The small types of sharding. **Stored: never reorder their fields.**

use std::collections::BTreeMap;

use firn_common::{Span, wire_struct};
use firn_engine::SeqNo;
use firn_engine::key::NamespaceId;

/// The number of a shard. Numbers are never reused.
pub type ShardId = u16;
/// The random ID of a sharded store, which all its shards have.
pub type StoreId = u64;

/// The shard that holds the catalog.
pub const CATALOG_SHARD: ShardId = 0;

/// The causal dependencies of a step: for each shard, the last version that the step's proposer had seen. A restore
/// includes the step only if it also includes those versions.
pub type Causes = BTreeMap<ShardId, SeqNo>;

/// Which shard of which store a cluster is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The store.
    pub store: StoreId,
    /// The shard.
    pub shard: ShardId,
}
wire_struct!(Identity { store, shard });

/// The random ID of one attempt at a write over several shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{high:016x}{low:016x}")]
pub struct TxnId {
    /// The upper half.
    pub high: u64,
    /// The lower half.
    pub low: u64,
}
wire_struct!(TxnId { high, low });

/// The decision about a transaction, which its home shard stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The transaction.
    pub id: TxnId,
    /// Whether the transaction is committed. Otherwise it is aborted.
    pub is_committed: bool,
    /// The last time at which the transaction could commit, in the home shard's cluster time.
    pub deadline_ms: u64,
    /// The shards that prepared an intent. Empty if it is aborted.
    pub participants: Vec<ShardId>,
}
wire_struct!(Record {
    id,
    is_committed,
    deadline_ms,
    participants
});

/// A key range that moves from one shard to another as a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The random ID of this attempt to move the range.
    pub id: u64,
    /// The namespace, by its ID in the shard that stores this value.
    pub namespace: NamespaceId,
    /// The keys.
    pub span: Span,
    /// The other shard of the move. The source stores the target here, and the target stores the source.
    pub peer: ShardId,
    /// The epoch that the range will have at the target.
    pub epoch: u64,
}
wire_struct!(Piece {
    id,
    namespace,
    span,
    peer,
    epoch
});

/// A piece that is leaving or arriving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceState {
    /// The piece.
    pub piece: Piece,
    /// When the source froze the piece or the target began to receive it, in this shard's cluster time.
    pub since_ms: u64,
    /// Whether the source has given it up. Always `false` at the target.
    pub is_released: bool,
}
wire_struct!(PieceState {
    piece,
    since_ms,
    is_released
});

/// The version of the catalog that a shard has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogVersion {
    /// Counts the changes of the catalog. 0 before the first copy.
    pub number: u64,
    /// The users' namespaces with their IDs in the catalog shard, as last copied. Empty in the catalog shard.
    pub namespaces: BTreeMap<String, NamespaceId>,
}
wire_struct!(CatalogVersion { number, namespaces });
