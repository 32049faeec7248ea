//! Backpressure for the reclaimer, the background task that deletes expired hash fields and the subkeys of expired
//! collections.
//!
//! When the reclaimer is far behind, it turns on *braking*. Each entry that a write then adds to the reclaimer's queues
//! creates a *debt* of `DEBT_PER_ROW` entries, which the reclaimer pays by removing that many. Commands that write wait
//! while there is a debt. So the backlog shrinks, and nobody waits unless someone adds to it.
//!
//! Index maintenance reports its backlog here too. It has its own backpressure, which slows only the writers of indexed
//! keys.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

const DEBT_PER_ROW: i64 = 2;
/// The most credit that the reclaimer can build up, in queue entries. With it, writers that are slower than the
/// reclaimer never wait.
const MAX_ADVANCE: i64 = 2_048;
/// A larger debt is forgiven, so that a burst does not delay writers long after it.
const MAX_DEBT: i64 = 1 << 18;
/// The longest wait of one request.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The state of this server's reclaimer, as writers and metrics see it.
#[derive(Debug, Default)]
pub struct Backlog {
    /// When the oldest waiting row became due, in Unix milliseconds. 0 if none waits.
    due_since_ms: AtomicU64,
    /// Since when the oldest key has been waiting to be indexed, in Unix milliseconds. 0 if none waits.
    indexes_due_since_ms: AtomicU64,
    is_braking: AtomicBool,
    debt: AtomicI64,
    paid: Notify,
    reclaimed: AtomicU64,
    delayed: AtomicU64,
}

fn age_of(since_ms: &AtomicU64, now_ms: u64) -> Duration {
    match since_ms.load(Relaxed) {
        0 => Duration::ZERO,
        since_ms => Duration::from_millis(now_ms.saturating_sub(since_ms)),
    }
}

impl Backlog {
    /// For how long the oldest waiting entry has been due, in the reclaimer's queues or in index maintenance.
    pub fn age(&self, now_ms: u64) -> Duration {
        age_of(&self.indexes_due_since_ms, now_ms).max(self.age_of_queues(now_ms))
    }

    /// For how long the oldest entry in the reclaimer's own queues has been due.
    pub fn age_of_queues(&self, now_ms: u64) -> Duration {
        age_of(&self.due_since_ms, now_ms)
    }

    /// Records since when keys wait for their indexes, in Unix milliseconds.
    pub fn set_indexes_due_since(&self, since_ms: Option<u64>) {
        self.indexes_due_since_ms
            .store(since_ms.unwrap_or(0), Relaxed);
    }

    /// Records that index maintenance has failed. Unless it was already behind, it counts as behind from `now_ms` on.
    pub fn record_index_failure(&self, now_ms: u64) {
        if self.indexes_due_since_ms.load(Relaxed) == 0 {
            self.set_indexes_due_since(Some(now_ms));
        }
    }

    /// Adds `rows` to the metric of reclaimed entries, without reducing the writers' debt.
    pub fn count_reclaimed(&self, rows: usize) {
        self.reclaimed.fetch_add(rows as u64, Relaxed);
    }

    /// Counts a write that had to wait.
    pub fn count_delayed(&self) {
        self.delayed.fetch_add(1, Relaxed);
    }

    /// The number of collections, documents, fields and stale rows that were reclaimed.
    pub fn reclaimed(&self) -> u64 {
        self.reclaimed.load(Relaxed)
    }

    /// The number of requests that have waited for the reclaimer.
    pub fn delayed_requests(&self) -> u64 {
        self.delayed.load(Relaxed)
    }

    /// Records the oldest deadline that the reclaimer has not handled, in Unix milliseconds.
    pub fn set_due_since(&self, since_ms: Option<u64>) {
        self.due_since_ms.store(since_ms.unwrap_or(0), Relaxed);
    }

    /// Turns backpressure on writers on or off. A change resets the debt.
    pub fn set_braking(&self, is_braking: bool) {
        if self.is_braking.swap(is_braking, Relaxed) != is_braking {
            self.debt.store(-MAX_ADVANCE, Relaxed);
            self.paid.notify_waiters();
        }
    }

    /// Records that a command adds a row to a queue.
    pub fn record_queued(&self) {
        if self.is_braking.load(Relaxed) {
            self.debt.fetch_add(DEBT_PER_ROW, Relaxed);
        }
    }

    /// Counts entries that the reclaimer has taken from its queues.
    pub fn record_reclaimed(&self, rows: usize) {
        self.count_reclaimed(rows);
        let pay = |debt: i64| Some((debt - rows as i64).clamp(-MAX_ADVANCE, MAX_DEBT));
        // Cannot fail, because the closure returns `Some`.
        let _ = self.debt.try_update(Relaxed, Relaxed, pay);
        if !self.has_debt() {
            self.paid.notify_waiters();
        }
    }

    /// Whether writers must wait for the reclaimer.
    #[inline]
    pub fn has_debt(&self) -> bool {
        self.is_braking.load(Relaxed) && self.debt.load(Relaxed) > 0
    }

    /// Waits until the debt is paid, for at most half of the time that the request may wait.
    pub async fn wait(&self, max_wait: Option<Duration>) {
        let limit = max_wait.map_or(MAX_WAIT, |wait| MAX_WAIT.min(wait / 2));
        let paid = self.paid.notified();
        if self.has_debt() {
            self.count_delayed();
            // Ignore a timeout: backpressure delays a request, but never refuses it.
            let _ = timeout(limit, paid).await;
        }
    }
}
