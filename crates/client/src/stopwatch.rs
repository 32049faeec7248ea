//! Measures the age of something that expires on the server.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// Reports the longer of the elapsed times on two clocks, because either can understate it: the monotonic clock stops
/// while the machine sleeps, and the wall clock may be set back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch {
    monotonic: Instant,
    wall: SystemTime,
}

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "the client has no firn_io")]
    pub(crate) fn start() -> Self {
        Self {
            monotonic: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    pub(crate) fn started_at(&self) -> Instant {
        self.monotonic
    }

    pub(crate) fn elapsed(&self) -> Duration {
        let wall = self.wall.elapsed().unwrap_or_default();
        self.monotonic.elapsed().max(wall)
    }

    /// Moves the start forward by `time`, but not beyond the present.
    pub(crate) fn later_by(self, time: Duration) -> Self {
        let time = time.min(self.monotonic.elapsed());
        Self {
            monotonic: self.monotonic + time,
            wall: self.wall + time,
        }
    }

    #[cfg(test)]
    pub(crate) fn pretend_to_sleep(&mut self, time: Duration) {
        self.wall -= time;
    }
}
