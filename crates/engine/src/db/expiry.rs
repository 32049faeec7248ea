//! Access to the expiry horizon, the time that reads compare with expiry times (see `core::expiry_horizon`). For
//! callers that run transactions or report expired keys themselves.

use std::time::Duration;

use firn_io::clock::Clock;

use crate::base::key::{NamespaceId, SeqNo};
use crate::core::expiry_horizon::{ExpiryHold, FrozenTime, WriteTimes};
use crate::db::Db;

/// Keeps compactions from dropping the values that had not expired at the pinned time.
#[derive(Debug)]
pub struct PinnedTime {
    db: Db,
    time_ms: u64,
}

impl PinnedTime {
    /// Makes reads on this thread decide expiry by the pinned time, until the returned guard is dropped.
    #[doc(hidden)]
    pub fn freeze(&self) -> FrozenTime {
        self.db.core().expiry_horizon.freeze_at(self.time_ms)
    }
}

impl Drop for PinnedTime {
    fn drop(&mut self) {
        self.db.core().snapshots.unpin_time(self.time_ms);
    }
}

impl Db {
    /// The clock from which new expiry times count.
    #[doc(hidden)]
    #[inline]
    pub fn clock(&self) -> &dyn Clock {
        &*self.core().env.clock
    }

    /// The current expiry horizon, in Unix milliseconds. A value whose expiry time is at or before it has expired.
    #[doc(hidden)]
    pub fn expiry_horizon_ms(&self) -> u64 {
        self.core().expiry_horizon.current_ms()
    }

    /// Whether a value of a namespace may expire between the expiry horizon and `time_ms`. Only a database with an
    /// external log tracks this. Any other always returns true.
    #[doc(hidden)]
    pub fn may_expire_by(&self, namespace: NamespaceId, time_ms: u64) -> bool {
        let Some(external) = &self.core().external else {
            return true;
        };
        let horizon_ms = self.expiry_horizon_ms();
        let mut by_namespace = external.deadlines.lock();
        let next_ms = by_namespace
            .get_mut(&namespace)
            .and_then(|it| it.next_after(horizon_ms));
        next_ms.is_some_and(|next_ms| next_ms <= time_ms)
    }

    /// The time by which reads on this thread decide expiry, in Unix milliseconds: the frozen time if there is one,
    /// otherwise the expiry horizon.
    #[doc(hidden)]
    pub fn read_time_ms(&self) -> u64 {
        self.core().expiry_horizon.time_ms()
    }

    /// The expiry horizon in Unix milliseconds, and the last assigned version. Every later write checks its conditions
    /// at this horizon or a later one. Blocks for the commit lock.
    #[doc(hidden)]
    pub fn expiry_horizon_with_version(&self) -> (u64, SeqNo) {
        let commit = self.core().commit_lock();
        (self.expiry_horizon_ms(), commit.last_seqno)
    }

    /// Makes reads on this thread decide expiry by the current horizon, until the returned guard is dropped. Hold the
    /// guard only briefly: a compaction may drop a value that expires meanwhile.
    #[doc(hidden)]
    #[inline]
    pub fn freeze_time(&self) -> FrozenTime {
        self.core()
            .expiry_horizon
            .freeze_at(self.expiry_horizon_ms())
    }

    /// Like [`Db::freeze_time`], but also keeps compactions from dropping values that expire later. So the guards may
    /// be held for any length of time.
    #[doc(hidden)]
    pub fn freeze_and_pin_time(&self) -> (FrozenTime, PinnedTime) {
        let core = self.core();
        let time_ms = core.snapshots.pin_time(&core.expiry_horizon);
        let db = self.clone();
        (
            core.expiry_horizon.freeze_at(time_ms),
            PinnedTime { db, time_ms },
        )
    }

    /// Makes the reads of this thread find the expired values that no compaction has dropped yet.
    #[doc(hidden)]
    pub fn show_expired(&self) -> FrozenTime {
        self.core().expiry_horizon.freeze_at(0)
    }

    /// Keeps values from expiring, for at most `limit`. Not for a state machine, whose time comes from its log.
    #[doc(hidden)]
    pub fn hold_expiry(&self, limit: Duration) -> ExpiryHold {
        self.core().expiry_horizon.hold(limit)
    }

    /// Records the time of each write for as long as the result exists. A database with an external log has these times
    /// in its changefeed instead.
    #[doc(hidden)]
    pub fn record_write_times(&self) -> WriteTimes {
        self.core().expiry_horizon.record_write_times()
    }
}
