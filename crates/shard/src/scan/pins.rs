//! The in-memory state of reads over shards: the snapshots that this node has pinned for readers, and its handles of
//! pins on other nodes. The module `scan` explains their use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use firn_common::{Span, wire_struct};
use firn_engine::Namespace;
use firn_replica::node::WriteHold;
use firn_replica::shard::{ShardId, ShardView, TxnId};
use firn_store::error::Error;
use firn_store::store::overdue::ReadTime;
use firn_store::store::read::SnapshotTime;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::routing::routes::OwnedSpans;
use crate::rpc::transport::ShardPeer;

/// A snapshot of this node's shard.
#[derive(Debug)]
pub(crate) struct Pin {
    pub(crate) view: ShardView,
    /// The namespaces that may be read. They are looked up with the snapshot, so that a read of a dropped one fails and
    /// does not find an empty successor.
    pub(crate) namespaces: BTreeMap<String, Namespace>,
    /// Reads from this pin return no key whose expiry time is at or before this time.
    pub(crate) time: ReadTime,
    /// If set, expiry is judged as of this fixed time, so that all pages of a range see the same keys.
    pub(crate) fixed_time: Option<Arc<SnapshotTime>>,
}

/// A pin that a reader refers to by its ID.
#[derive(Debug)]
pub(crate) struct PinSlot {
    pub(crate) pin: Arc<Pin>,
    /// Set between `Mark` and `Confirm`.
    pub(crate) hold: Option<WriteHold>,
    /// When the pin was stored.
    pub(crate) time: Arc<SnapshotTime>,
    /// Whether the pin is kept for a client's next page. A node that shuts down does not wait for such a pin.
    pub(crate) is_kept: bool,
    /// The monotonic time of its last request.
    pub(crate) used_at: Duration,
}

/// A reader's handle of a pin on any node. The pin is renewed until the handle is dropped, and then released.
#[derive(Debug)]
pub(crate) struct PinHandle {
    pub(crate) peer: ShardPeer,
    pub(crate) id: u64,
    pub(crate) _keeps_alive: oneshot::Sender<()>,
}

/// An intent in a pinned snapshot.
#[derive(Debug)]
pub(crate) struct IntentSummary {
    pub(crate) id: TxnId,
    pub(crate) home: ShardId,
    /// For each namespace, a span that includes all keys that it writes.
    pub(crate) bounds: BTreeMap<String, Span>,
}
wire_struct!(IntentSummary { id, home, bounds });

/// The state of a shard in a pinned snapshot, for the pinned namespaces.
#[derive(Debug)]
pub(crate) struct PinSummary {
    pub(crate) owned: OwnedSpans,
    /// The committed transactions whose home is this shard.
    pub(crate) committed: Vec<TxnId>,
    pub(crate) intents: Vec<IntentSummary>,
}
wire_struct!(PinSummary {
    owned,
    committed,
    intents
});

/// Pinned snapshots of several shards.
pub(crate) type GlobalSnapshot = BTreeMap<ShardId, (Arc<PinHandle>, PinSummary)>;

/// Why a round of marks has not found a common instant.
#[derive(Clone, Debug)]
pub(crate) enum RoundFailure {
    /// This shard was written between its mark and its confirmation.
    Written(ShardId),
    /// A call to this shard failed.
    Failed(ShardId, Error),
}

/// A read that waits for the next round of marks.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) namespace: String,
    pub(crate) answer: oneshot::Sender<Result<Arc<GlobalSnapshot>, RoundFailure>>,
}

/// The state of reads over shards in this process.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    pub(crate) slots: Mutex<BTreeMap<u64, PinSlot>>,
    /// The monotonic time before which this shard should not be marked again, so that its writers can make up for past
    /// holds.
    pub(crate) writers_until: Mutex<Duration>,
    /// The reads that wait for each set of shards. A task runs rounds for a set as long as it has an entry.
    pub(crate) waiting: Mutex<BTreeMap<BTreeSet<ShardId>, Vec<Waiter>>>,
    /// The monotonic time before which this node does not mark each shard again.
    pub(crate) next_mark: Mutex<BTreeMap<ShardId, Duration>>,
}
