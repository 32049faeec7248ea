//! Limits how long a node that has been away [waits for newer users](crate::store::recent_users).
//!
//! All requests after one absence share one deadline. So a node that finds no newer users, because its cluster has no
//! quorum or shard 0 is down, is delayed only once. All times are those of the monotonic clock.

use std::fmt::Debug;
use std::sync::{OnceLock, Weak};
use std::time::Duration;

use firn_common::BoxFuture;
use parking_lot::Mutex;

/// The longest wait for a leader before a request that must also work without one. It covers a new connection and an
/// election.
pub(crate) const LEADER_WAIT: Duration = Duration::from_secs(3);

/// The longest wait for shard 0, without which a shard must serve too.
const CATALOG_WAIT: Duration = Duration::from_secs(1);

/// A node has been away if no other has called it for this long. An idle relay sends two heartbeats in that time.
const MAX_SILENCE: Duration = Duration::from_secs(1);

/// The catalog of a sharded store, from which a shard copies its users.
pub trait UsersSource: Debug + Send + Sync {
    /// Tries to bring this node's copy up to date.
    fn copy_users(&self) -> BoxFuture<'_, ()>;
}

#[derive(Debug, Default)]
struct Relay {
    last_call_at: Option<Duration>,
    wait_until: Duration,
}

#[derive(Debug)]
struct Lapse {
    /// The end of the lease that has lapsed, in milliseconds.
    lease_end_ms: u64,
    wait_until: Duration,
}

/// The deadlines after a node's last absence.
#[derive(Debug, Default)]
pub(crate) struct Absences {
    pub(crate) source: OnceLock<Weak<dyn UsersSource>>,
    relay: Mutex<Relay>,
    lapse: Mutex<Option<Lapse>>,
}

impl Absences {
    /// Records a call of another node's relay.
    pub(crate) fn record_call(&self, now: Duration) {
        let mut relay = self.relay.lock();
        if relay.last_call_at.is_none_or(|at| now > at + MAX_SILENCE) {
            relay.wait_until = now + LEADER_WAIT;
        }
        relay.last_call_at = Some(now);
    }

    /// How much longer pub/sub may wait for a leader.
    pub(crate) fn relay_wait(&self, now: Duration) -> Duration {
        self.relay.lock().wait_until.saturating_sub(now)
    }

    /// How much longer the renewal of the lease that ended at `lease_end_ms` may wait for shard 0.
    pub(crate) fn catalog_wait(&self, lease_end_ms: u64, now: Duration) -> Duration {
        let mut lapse = self.lapse.lock();
        lapse.take_if(|lapse| lapse.lease_end_ms != lease_end_ms);
        let lapse = lapse.get_or_insert(Lapse {
            lease_end_ms,
            wait_until: now + CATALOG_WAIT,
        });
        lapse.wait_until.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pub_sub_waits_once_after_each_silence() {
        let absences = Absences::default();
        let mut now = Duration::ZERO;
        for _ in 0..2 {
            absences.record_call(now);
            assert_eq!(absences.relay_wait(now), LEADER_WAIT);
            let end = now + LEADER_WAIT;
            while now < end {
                now += MAX_SILENCE;
                absences.record_call(now);
            }
            assert_eq!(absences.relay_wait(now), Duration::ZERO);
            now += 2 * MAX_SILENCE;
        }
    }

    #[test]
    fn a_shard_waits_once_for_each_lapsed_lease() {
        let absences = Absences::default();
        assert_eq!(absences.catalog_wait(0, Duration::ZERO), CATALOG_WAIT);
        assert_eq!(absences.catalog_wait(0, CATALOG_WAIT), Duration::ZERO);
        assert_eq!(absences.catalog_wait(7, CATALOG_WAIT), CATALOG_WAIT);
    }
}
