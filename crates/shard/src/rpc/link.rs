//! What this node knows about a shard from its replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::SeqNo;
use firn_replica::NodeId;

use crate::rpc::failover::FailoverDetector;
use crate::rpc::transport::ShardPeer;

/// The clocks of a shard. Each is given by what it showed when this node's monotonic clock was zero, in Unix
/// milliseconds, so that readings of different moments can be compared.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    /// The cluster time.
    pub(crate) time_origin_ms: i64,
    /// The leader's wall clock.
    pub(crate) wall_origin_ms: i64,
    /// The largest possible error of both readings, in milliseconds: half of the round trip.
    pub(crate) error_ms: u64,
    /// When they were read, in monotonic time.
    pub(crate) at: Duration,
}

/// What this node knows about a shard from its replies.
#[derive(Clone, Debug, Default)]
pub struct Link {
    /// The node that gets the next call: the leader if it is known.
    pub(crate) target: Option<ShardPeer>,
    /// Counts failed calls, so that the next one tries another node.
    pub(crate) failures: usize,
    pub(super) has_last_call_failed: bool,
    /// The monotonic time of the first call since the shard last served one.
    pub(super) unanswered_since: Option<Duration>,
    /// A failover detector for each node of the shard that has had a slow call.
    pub(super) detectors: BTreeMap<NodeId, Arc<FailoverDetector>>,
    /// The highest version that the shard has reported.
    pub(crate) seen: SeqNo,
    /// What `seen` was at the last [`Link::sample`].
    pub(crate) sampled: SeqNo,
    /// The last sample before `seen` jumped by more than a shard can write between two samples, which indicates a
    /// restore.
    pub(crate) before_leap: SeqNo,
    /// Whether the last request for its ranges was answered by a node that knew a leader.
    pub is_reachable: bool,
    /// The monotonic time since which the requests for the shard's ranges have found no leader.
    pub(crate) down_since: Option<Duration>,
    /// Whether the shard was suspended at the last request for its ranges.
    pub(crate) is_suspended: bool,
    /// Whether a request for the shard's ranges is in flight.
    pub(crate) is_refreshing: bool,
    /// The highest catalog version that the shard has reported together with its ranges.
    pub(crate) catalog_version: u64,
    /// Until this monotonic time, its format version is assumed to be too old for receipts.
    pub(crate) lacks_receipts_until: Duration,
    /// The last reading of its clocks.
    pub(crate) clocks: Option<ClockReading>,
}

impl Link {
    /// Returns the highest version that the shard has reported, and updates `before_leap` if that has jumped. Call it
    /// about once a second.
    pub(crate) fn sample(&mut self) -> SeqNo {
        /// Two restores that are a second apart differ by this many versions.
        const MIN_LEAP: u64 = 4_000_000;
        if self.seen.0 >= self.sampled.0 + MIN_LEAP {
            self.before_leap = self.sampled;
        }
        self.sampled = self.seen;
        self.seen
    }
}
