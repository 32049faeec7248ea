//! Decides whether a leader asks its followers for a lease.
//!
//! A follower that accepts an append request *promises* to elect nobody for an election timeout, unless the request
//! *waives* that. Promises make `lease` reads safe, and delay a failover. So a leader asks for them only while it gets
//! such reads. Older builds always ask, and always promise.
//!
//! # Invariant
//!
//! No request that was created after [`LeaseDemand::renew`]'s result, and sent before that call, waives the lease.
//! openraft dates a response no later than the creation of its request. So a quorum that it dates later has promised.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::raft::rt::LocalInstant;
use crate::sim_control::SimProcess;
use crate::types::NodeId;

/// A leader asks for a lease until this long after its last `lease` read.
pub const LEASE_DEMAND_PERIOD: Duration = Duration::from_secs(60);

/// A leader's need for a lease.
#[derive(Debug)]
pub(crate) struct LeaseDemand {
    process: Option<Arc<SimProcess>>,
    /// The time in which every request asks for a lease. The clock is read under this lock.
    period: Mutex<Range<LocalInstant>>,
    /// The nodes that have refused a waiver as malformed.
    older_builds: Mutex<BTreeSet<NodeId>>,
}

impl LeaseDemand {
    pub(crate) fn new(process: Option<Arc<SimProcess>>) -> Self {
        let now = LocalInstant::of(process.as_ref());
        Self {
            process,
            period: Mutex::new(now..now),
            older_builds: Mutex::default(),
        }
    }

    /// Records a `lease` read. Returns the time since which every request has asked for a lease.
    pub(crate) fn renew(&self) -> LocalInstant {
        let mut period = self.period.lock();
        let now = LocalInstant::of(self.process.as_ref());
        if now >= period.end {
            period.start = now;
        }
        period.end = now + LEASE_DEMAND_PERIOD;
        period.start
    }

    /// Whether the next request to `node` waives the lease.
    pub(crate) fn may_waive(&self, node: NodeId) -> bool {
        let period = self.period.lock();
        LocalInstant::of(self.process.as_ref()) >= period.end
            && !self.older_builds.lock().contains(&node)
    }

    /// Records that `node` does not know waivers.
    pub(crate) fn record_older_build(&self, node: NodeId) {
        self.older_builds.lock().insert(node);
    }

    /// Records that `node` is down, and may come back with another build.
    pub(crate) fn forget_build(&self, node: NodeId) {
        self.older_builds.lock().remove(&node);
    }
}
