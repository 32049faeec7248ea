//! `CLIENT PAUSE`: suspends all commands, or all writes, for a time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Interval between checks whether the pause has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The deadline and mode of a pause.
#[derive(Clone, Copy, Debug)]
pub struct Until {
    /// The deadline, on the monotonic clock.
    pub time: Duration,
    /// Whether reads are suspended too.
    pub pauses_reads: bool,
}

/// The server's current pause, if any.
#[derive(Debug, Default)]
pub struct Pause {
    is_on: AtomicBool,
    until: Mutex<Option<Until>>,
}

impl Pause {
    /// Starts or extends a pause. `None` ends it.
    pub fn set(&self, until: Option<Until>) {
        let current = &mut *self.until.lock();
        // Keep the later deadline and the stricter mode.
        *current = match (*current, until) {
            (Some(old), Some(new)) => Some(Until {
                time: old.time.max(new.time),
                pauses_reads: old.pauses_reads || new.pauses_reads,
            }),
            (_, new) => new,
        };
        self.is_on.store(current.is_some(), Ordering::Relaxed);
    }

    /// Whether a pause may be in effect.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// How long a command must sleep before it checks again, or `None` if it may run.
    pub fn delay(&self, now: Duration, is_write: impl FnOnce() -> bool) -> Option<Duration> {
        let mut until = self.until.lock();
        if until.is_some_and(|until| until.time <= now) {
            *until = None;
            self.is_on.store(false, Ordering::Relaxed);
        }
        let Until { time, pauses_reads } = (*until)?;
        (pauses_reads || is_write()).then(|| (time - now).min(POLL_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_pauses_keep_the_longer_and_stricter() {
        let pause = Pause::default();
        let at = Duration::from_millis;
        let until = |ms, pauses_reads| {
            let time = at(ms);
            Some(Until { time, pauses_reads })
        };
        pause.set(until(100, false));
        assert_eq!(pause.delay(at(0), || false), None);
        assert_eq!(pause.delay(at(95), || true), Some(at(5)));
        pause.set(until(50, true));
        assert_eq!(pause.delay(at(95), || false), Some(at(5)));
        assert_eq!(pause.delay(at(100), || true), None);
        assert!(!pause.is_on());
        pause.set(until(200, true));
        pause.set(None);
        assert_eq!(pause.delay(at(0), || true), None);
    }
}
