//! Turns a feature (grouped requests or idempotency keys) off for 10 s after the store has refused it. The client then
//! tries the feature again, because the store may have been upgraded.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::task::locked;

const PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Suspension {
    /// Lets `is_active` skip the mutex in the usual case that the feature was never suspended.
    has_ever_begun: AtomicBool,
    began_at: Mutex<Option<Instant>>,
}

impl Suspension {
    pub(super) fn begin(&self) {
        *locked(&self.began_at) = Some(Instant::now());
        self.has_ever_begun.store(true, Ordering::Release);
    }

    pub(super) fn is_active(&self) -> bool {
        self.has_ever_begun.load(Ordering::Acquire)
            && locked(&self.began_at).is_some_and(|at| at.elapsed() < PERIOD)
    }
}
