//! A wall clock that a test can shift.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use firn_io::clock::{Clock, SystemClock};

/// The system clock, with wall time shifted forward by `ahead_ms` milliseconds.
#[derive(Debug, Default)]
pub struct Skewed {
    system: SystemClock,
    pub ahead_ms: AtomicI64,
}

impl Clock for Skewed {
    fn unix_ms(&self) -> u64 {
        let ahead = self.ahead_ms.load(Ordering::Relaxed);
        self.system.unix_ms().saturating_add_signed(ahead)
    }

    fn monotonic(&self) -> Duration {
        self.system.monotonic()
    }

    fn sleep(&self, duration: Duration) {
        self.system.sleep(duration);
    }
}
