//! Leader leases on demand: decides whether a leader asks its followers for a lease.
//!
//! # The problem
//!
//! A linearizable read normally costs a round trip to a quorum, which proves that no newer leader exists. A lease saves
//! that round trip, but it delays failover: followers must wait for the lease to end even if they see that the leader's
//! process has died. A cluster that serves no `lease` reads should not pay that price.
//!
//! # The technique
//!
//! This is the leader lease of Ongaro's dissertation ("Consensus: Bridging Theory and Practice", section "Using clocks
//! to reduce messaging for read-only queries"), except that it is switched on only while it is used.
//!
//! * A follower that accepts an append request or a heartbeat *promises* neither to vote nor to campaign for
//!   `election_max` (800 ms by default), counted from the arrival. `node::election` keeps that promise.
//! * A request can *waive* the promise. The leader waives unless it has had a `lease` read in the last 60 s.
//! * A `lease` read calls [`LeaseDemand::renew`], which restarts the 60 s and returns T, the time at which the leader
//!   stopped waiving. T stays the same as long as such reads are less than 60 s apart.
//! * `node::reads` compares T with Q, openraft's time of the newest requests that a quorum has acknowledged. The lease
//!   holds if Q is after T and less than 4/5 of `election_max` ago (640 ms). The other fifth allows for clock drift.
//!   Without a lease, the read falls back to a quorum round (ReadIndex).
//!
//! # Example
//!
//! ```text
//!  time, ms   leader A, with followers B and C
//!       900   A heartbeat waives the lease. B and C acknowledge it, and promise nothing. Q = 900.
//!     1,000   First lease read. T = 1,000. Q is not after T, so the read starts a quorum round.
//!     1,001   A creates the heartbeats of that round. They ask for a lease.
//!     1,002   B gets one, and promises not to vote until 1,802.
//!     1,003   B's response arrives. A and B are a quorum, so Q = 1,001. The read is served.
//!     1,050   Second lease read. Q is after T, and 49 ms old: the read needs no message.
//!             If A were cut off here, its lease would end at 1,641, before B's promise does.
//!    61,050   No lease read for 60 s: requests waive again. The next lease read gets a new T.
//! ```
//!
//! # Invariants
//!
//! 1. **When `renew` returns T, every request that was created since T and has been sent asked for a lease.** `renew`
//!    and `may_waive` read the clock under one lock.
//! 2. **openraft never dates an acknowledgement later than the creation of its request.** So if Q is after T, a quorum
//!    has promised, and its promises last until Q + `election_max` at least.
//! 3. **A leader has no lease until it has committed an entry of its term, nor once it has begun a leadership
//!    transfer,** because the target of a transfer does not wait for promises. `node::reads` checks both.
//!
//! Nothing is stored. After a crash, a leader has no lease, and waives until its next `lease` read. A former follower
//! has forgotten its promise, so it assumes that it made one at the moment of its restart.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::raft::rt::LocalInstant;
use crate::sim_control::SimProcess;

/// A leader asks for a lease until this long after its last `lease` read.
pub const LEASE_DEMAND_PERIOD: Duration = Duration::from_secs(60);

/// Tracks whether a leader has had `lease` reads recently, and so must ask its followers for a lease.
#[derive(Debug)]
pub(crate) struct LeaseDemand {
    process: Option<Arc<SimProcess>>,
    /// The period in which no request waives the lease. Read the clock only while holding this lock, so that `renew`
    /// and `may_waive` agree on their order.
    period: Mutex<Range<LocalInstant>>,
}

impl LeaseDemand {
    pub(crate) fn new(process: Option<Arc<SimProcess>>) -> Self {
        let now = LocalInstant::of(process.as_ref());
        Self {
            process,
            period: Mutex::new(now..now),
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

    /// Whether the next request waives the lease.
    pub(crate) fn may_waive(&self) -> bool {
        let period = self.period.lock();
        LocalInstant::of(self.process.as_ref()) >= period.end
    }
}
