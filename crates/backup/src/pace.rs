//! How fast, and until when.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_io::clock::Clock;
use parking_lot::Mutex;

use crate::error::{Error, Result};

/// The longest sleep: whoever stops does not wait longer.
const NAP: Duration = Duration::from_millis(100);

/// Limits bytes a second, and is asked whether to stop. Shared by threads.
pub struct Pace {
    clock: Arc<dyn Clock>,
    /// Bytes a second; 0: no limit.
    rate: u64,
    /// Until when those who went before have the line to themselves.
    busy_until: Mutex<Duration>,
    stopped: Arc<AtomicBool>,
}

impl fmt::Debug for Pace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pace")
            .field("rate", &self.rate)
            .finish_non_exhaustive()
    }
}

impl Pace {
    /// At most `rate` bytes a second; 0: no limit. `stopped` ends the work.
    pub fn new(clock: Arc<dyn Clock>, rate: u64, stopped: Arc<AtomicBool>) -> Self {
        Self {
            clock,
            rate,
            busy_until: Mutex::default(),
            stopped,
        }
    }

    /// Whether there is a limit.
    pub(crate) fn is_limited(&self) -> bool {
        self.rate != 0
    }

    /// Returns when so many bytes may be sent.
    ///
    /// # Errors
    /// It was told to stop.
    pub fn take(&self, bytes: u64) -> Result<()> {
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
            self.clock.sleep(left.min(NAP));
            self.check()?;
        }
    }

    /// Waits, unless it is told to stop.
    ///
    /// # Errors
    /// It was told to stop.
    pub fn rest(&self, time: Duration) -> Result<()> {
        let end = self.clock.monotonic() + time;
        loop {
            self.check()?;
            let left = end.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                return Ok(());
            }
            self.clock.sleep(left.min(NAP));
        }
    }

    /// Whether to go on.
    ///
    /// # Errors
    /// It was told to stop.
    pub fn check(&self) -> Result<()> {
        match self.stopped.load(Ordering::Relaxed) {
            true => Err(Error::Stopped),
            false => Ok(()),
        }
    }
}
