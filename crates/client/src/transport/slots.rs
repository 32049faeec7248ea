//! Bounds the calls that run at once, and so the connections.

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// The renewals of locks that run at once, beside the other calls.
const URGENT_SLOTS: usize = 2;

/// Which calls a call may overtake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    New,
    /// It continues a range or a transaction. Behind a burst, those would all stay open, and use up the snapshots.
    FollowUp,
    /// It renews a lock.
    Urgent,
}

#[derive(Debug)]
pub(super) struct Slots {
    /// Only one new call at a time waits for `ordinary`. So follow-ups pass the others, but cannot starve them.
    entrance: Mutex<()>,
    ordinary: Semaphore,
    urgent: Semaphore,
}

impl Slots {
    pub(super) fn new(count: usize) -> Self {
        Self {
            entrance: Mutex::default(),
            ordinary: Semaphore::new(count.min(Semaphore::MAX_PERMITS)),
            urgent: Semaphore::new(URGENT_SLOTS),
        }
    }

    /// Waits for a slot. The semaphores are never closed, so there always is one.
    pub(super) async fn take(&self, priority: Priority) -> Option<SemaphorePermit<'_>> {
        match priority {
            Priority::Urgent => self.urgent.acquire().await.ok(),
            Priority::FollowUp => self.ordinary.acquire().await.ok(),
            Priority::New => {
                let _entered = self.entrance.lock().await;
                self.ordinary.acquire().await.ok()
            }
        }
    }
}
