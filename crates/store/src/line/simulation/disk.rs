//! A log with group commit: each sync covers the writes that arrived during the one before.

use std::time::Duration;

#[derive(Default)]
pub(super) struct Disk {
    /// The writes of the running sync, and when it began.
    syncing: Vec<usize>,
    began: Duration,
    /// The duration of the sync before it.
    earlier_wait: Duration,
    /// The writes for the next sync, and the time that they need.
    next: Vec<usize>,
    next_cost: Duration,
    pub(super) stalled_until: Duration,
}

impl Disk {
    /// As `Log::longest_sync_wait`.
    pub(super) fn longest_wait(&self, now: Duration) -> Duration {
        if self.syncing.is_empty() {
            return Duration::ZERO;
        }
        self.earlier_wait + (now - self.began)
    }

    pub(super) fn append(&mut self, call: usize, cost: Duration) {
        self.next.push(call);
        self.next_cost += cost;
    }

    /// Begins a sync if one is due, and returns when it will end.
    pub(super) fn begin_sync(&mut self, now: Duration) -> Option<Duration> {
        if !self.syncing.is_empty() || self.next.is_empty() {
            return None;
        }
        self.syncing = std::mem::take(&mut self.next);
        self.began = now;
        Some(now.max(self.stalled_until) + std::mem::take(&mut self.next_cost))
    }

    /// Returns the writes that have become durable.
    pub(super) fn end_sync(&mut self, now: Duration) -> Vec<usize> {
        self.earlier_wait = (now - self.began) * u32::from(!self.next.is_empty());
        std::mem::take(&mut self.syncing)
    }
}
