//! Rate limiting and cancellation of transfers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_io::clock::Clock;
use parking_lot::Mutex;

use crate::error::{Error, Result};

/// Longest single sleep, which bounds the delay of a cancellation.
const MAX_SLEEP: Duration = Duration::from_millis(100);

/// A byte rate limiter with a cancellation flag. Shared between threads.
#[derive(derive_more::Debug)]
#[debug("RateLimiter({rate:?})")]
pub struct RateLimiter {
    clock: Arc<dyn Clock>,
    /// Bytes per second, or 0 for no limit.
    rate: u64,
    /// Monotonic time until which earlier callers have used up the rate.
    busy_until: Mutex<Duration>,
    stopped: Arc<AtomicBool>,
}

impl RateLimiter {
    /// Limits transfers to `rate` bytes per second, where 0 means no limit. Setting `stopped` cancels them.
    pub fn new(clock: Arc<dyn Clock>, rate: u64, stopped: Arc<AtomicBool>) -> Self {
        Self {
            clock,
            rate,
            busy_until: Mutex::default(),
            stopped,
        }
    }

    /// Whether a rate limit is set.
    pub(crate) fn is_limited(&self) -> bool {
        self.rate != 0
    }

    /// Blocks until the caller may transfer `bytes`.
    ///
    /// # Errors
    /// The operation was cancelled.
    pub fn acquire(&self, bytes: u64) -> Result<()> {
        self.check()?;
        if !self.is_limited() {
            return Ok(());
        }
        let until = {
            let mut busy_until = self.busy_until.lock();
            let begin = (*busy_until).max(self.clock.monotonic());
            *busy_until = begin + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
            begin
        };
        loop {
            let left = until.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                return Ok(());
            }
            self.clock.sleep(left.min(MAX_SLEEP));
            self.check()?;
        }
    }

    /// Sleeps for `time`.
    ///
    /// # Errors
    /// The operation was cancelled.
    pub fn sleep(&self, time: Duration) -> Result<()> {
        let end = self.clock.monotonic() + time;
        loop {
            self.check()?;
            let left = end.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                return Ok(());
            }
            self.clock.sleep(left.min(MAX_SLEEP));
        }
    }

    /// Checks for cancellation.
    ///
    /// # Errors
    /// The operation was cancelled.
    pub fn check(&self) -> Result<()> {
        if self.stopped.load(Ordering::Relaxed) {
            Err(Error::Cancelled)
        } else {
            Ok(())
        }
    }
}
