//! Simulated clocks with per-machine skew and drift.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use firn_io::clock::Clock;
use tokio::time::Instant;

/// Wall-clock time at the start of a simulation, in Unix milliseconds, before a machine's offset is added.
pub const EPOCH_MS: u64 = 1_700_000_000_000;

/// The skew of a machine's wall clock, in milliseconds. It survives restarts.
pub type WallOffset = Arc<AtomicI64>;

/// One node incarnation's view of Tokio's paused time, which jumps from timer to timer.
#[derive(Debug)]
pub struct SimClock {
    origin: Instant,
    rate_ppm: u64,
    /// Nanoseconds added to monotonic time by blocking sleeps.
    slept_ns: AtomicU64,
    wall: WallOffset,
}

impl SimClock {
    /// Creates a clock that runs at `rate_ppm` parts per million of real time.
    pub fn new(origin: Instant, rate_ppm: u64, wall: WallOffset) -> Self {
        Self {
            origin,
            rate_ppm,
            slept_ns: AtomicU64::new(0),
            wall,
        }
    }
}

impl Clock for SimClock {
    /// The wall clock has an offset but does not drift, as if kept by NTP.
    fn unix_ms(&self) -> u64 {
        let passed = Instant::now().duration_since(self.origin);
        let now = EPOCH_MS + passed.as_millis() as u64;
        now.saturating_add_signed(self.wall.load(Ordering::Relaxed))
    }

    fn monotonic(&self) -> Duration {
        let passed = Instant::now().duration_since(self.origin).as_nanos() as u64;
        let local = (u128::from(passed) * u128::from(self.rate_ppm) / 1_000_000) as u64;
        Duration::from_nanos(local + self.slept_ns.load(Ordering::Relaxed))
    }

    fn sleep(&self, duration: Duration) {
        let ns = duration.as_nanos() as u64;
        self.slept_ns.fetch_add(ns, Ordering::Relaxed);
    }
}
