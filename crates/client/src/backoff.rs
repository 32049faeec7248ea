//! Growing, randomized waits between attempts, and the random identifiers of writes and locks.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// Each `RandomState` has its own key, derived from 128 bits of the operating system. The process ID separates forks.
fn random() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// 128 random bits in hexadecimal.
pub(crate) fn unique_id() -> String {
    format!("{:016x}{:016x}", random(), random())
}

/// Adds up to 50% random jitter to `time`, so that clients rejected together do not retry together.
pub(crate) fn with_jitter(time: Duration) -> Duration {
    let share = (random() >> 32) as f64 / f64::from(u32::MAX) / 2.0;
    time.saturating_add(time.mul_f64(share))
}

/// A wait that doubles each time, up to a limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    next: Duration,
    longest: Duration,
}

impl Backoff {
    /// For a server that has failed.
    pub(crate) const FAILURE: Self = Self {
        next: Duration::from_millis(50),
        longest: Duration::from_secs(2),
    };
    /// For a key that another client uses.
    pub(crate) const CONTENTION: Self = Self {
        next: Duration::from_millis(5),
        longest: Duration::from_millis(250),
    };

    /// The next wait, with jitter.
    pub(crate) fn next_wait(&mut self) -> Duration {
        let wait = with_jitter(self.next);
        self.next = self.longest.min(self.next * 2);
        wait
    }
}
