//! Detects disk stalls: measures how long the log's current sync or append has been blocked.
//!
//! A sync records its start time. An append does not, because reading the clock would slow it down. So an append's
//! stall is measured from the first call of [`Log::stalled_for`] or [`Log::is_append_stalled`] that finds it
//! blocked.

use std::time::Duration;

use parking_lot::MutexGuard;

use crate::wal::record::Lsn;
use crate::wal::writer::{Inner, Log, Shared};

/// Timeout for `stats` and `stalled_for` to acquire the `inner` lock, which an append holds while it writes.
const LOCK_TIMEOUT: Duration = Duration::from_millis(5);
/// A write to a segment that takes this long has stalled, and threads that must not wait stop waiting for it. A large
/// write to the page cache, or a writer that loses its CPU, takes less.
const STALLED_WRITE_TIME: Duration = Duration::from_millis(100);

/// The operations that are waiting for the disk. Times are on the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct StallWatch {
    pub(super) sync_began: Option<Duration>,
    /// The duration of the last sync, if records were appended during it. They have waited for up to that long.
    pub(super) earlier_wait: Duration,
    /// The time at which appends were first seen to be blocked, and the end of the log at that time. If the end has
    /// moved since, appends have made progress.
    append_blocked: Option<(Duration, Lsn)>,
}

impl Log {
    /// How long the current sync or append has been waiting for the disk. Call this regularly: the wait of an append
    /// counts from the first call that finds it.
    pub fn stalled_for(&self) -> Duration {
        let inner = self.lock_unless_on_disk();
        let is_blocked = inner.is_none_or(|inner| inner.is_waiting_for_segment());
        let now = self.shared.env.clock.monotonic();
        let mut watch = self.shared.stall_watch.lock();
        if is_blocked {
            watch.record_blocked_append(now, self.appended());
        } else {
            watch.append_blocked = None;
        }
        let append_began = watch.append_blocked.map(|(since, _)| since);
        let oldest = watch.sync_began.into_iter().chain(append_began).min();
        oldest.map_or(Duration::ZERO, |began| now.saturating_sub(began))
    }

    /// How long the oldest record of the running sync may have waited. Zero if no sync is running.
    pub fn longest_sync_wait(&self) -> Duration {
        let watch = self.shared.stall_watch.lock();
        let Some(began) = watch.sync_began else {
            return Duration::ZERO;
        };
        watch.earlier_wait + self.shared.env.clock.monotonic().saturating_sub(began)
    }

    /// Whether an append holds the log's lock and has stalled, as it does on a frozen file system. Does not block. Call
    /// this repeatedly: the wait of an append counts from the first call that finds it.
    pub fn is_append_stalled(&self) -> bool {
        if !self.shared.inner.is_locked() {
            return false;
        }
        let now = self.shared.env.clock.monotonic();
        let mut watch = self.shared.stall_watch.lock();
        let since = watch.record_blocked_append(now, self.appended());
        now.saturating_sub(since) >= STALLED_WRITE_TIME
    }

    /// Takes the `inner` lock, unless its holder seems to wait for the disk.
    pub(super) fn lock_unless_on_disk(&self) -> Option<MutexGuard<'_, Inner>> {
        self.shared.inner.try_lock_for(LOCK_TIMEOUT)
    }
}

impl StallWatch {
    /// Records that appends are blocked while the log ends at `end`. Returns the time since which they have been.
    fn record_blocked_append(&mut self, now: Duration, end: Lsn) -> Duration {
        let since = match self.append_blocked {
            Some((since, blocked_at)) if blocked_at == end => since,
            _ => now,
        };
        self.append_blocked = Some((since, end));
        since
    }
}

impl Shared {
    /// Waits while a sync writes gathered frames. Returns `false` if that write has stalled.
    #[inline]
    pub(super) fn wait_for_gathered_write(&self) -> bool {
        !self.write_order.is_locked() || self.wait_for_write_order()
    }

    #[cold]
    fn wait_for_write_order(&self) -> bool {
        let now = self.env.clock.monotonic();
        let began = self.stall_watch.lock().sync_began.unwrap_or(now);
        let time_left = STALLED_WRITE_TIME.saturating_sub(now.saturating_sub(began));
        self.write_order.try_lock_for(time_left).is_some()
    }
}
