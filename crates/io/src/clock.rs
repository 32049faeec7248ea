#![allow(
    clippy::disallowed_methods,
    unsafe_code,
    reason = "this file wraps the system clock, and the standard library has no clock that counts \
         suspended time"
)]
//! Wall-clock and monotonic time.
//!
//! [`SystemClock`] reads the operating system's clocks. [`ManualClock`] is for tests: [`ManualClock::advance`] moves
//! both clocks together, and [`ManualClock::set_unix_ms`] steps only the wall clock, as an administrator or NTP would.
//!
//! Monotonic time stops while the machine is suspended. Code that must count that time uses [`Clock::since_boot`] or
//! adds [`suspended`]: a lease holder, for example, must not believe in its lease for longer than its peers do. Neither
//! detects that a host paused a virtual machine.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::lead::Lead;

/// A source of time.
pub trait Clock: Send + Sync + Debug {
    /// Wall-clock time in milliseconds since the Unix epoch. May jump in either direction.
    fn unix_ms(&self) -> u64;
    /// Like [`Clock::unix_ms`], in microseconds.
    fn unix_micros(&self) -> u64 {
        self.unix_ms().saturating_mul(1_000)
    }
    /// How far the last reading was ahead of the wall clock. Zero, unless this clock refuses to go back. The caller
    /// must [say what that reading was](Lead::at) before it converts a time.
    fn lead(&self) -> Lead {
        Lead::default()
    }
    /// Time since an arbitrary fixed point. Never decreases.
    fn monotonic(&self) -> Duration;
    /// Monotonic time that includes system suspends, where the OS reports them. Slower than [`Clock::monotonic`].
    fn since_boot(&self) -> Duration {
        self.monotonic()
    }
    /// Blocks for `duration`. A manual clock advances itself instead.
    fn sleep(&self, duration: Duration);
}

impl Lead {
    /// The lead of a store that goes by `clock`.
    #[inline]
    pub fn of(clock: &dyn Clock) -> Self {
        let now_ms = clock.unix_ms();
        clock.lead().at(now_ms)
    }
}

/// The operating system's clocks.
#[derive(Debug)]
pub struct SystemClock {
    origin: Instant,
}

impl SystemClock {
    /// A clock whose monotonic time starts at zero now.
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
        }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn unix_micros(&self) -> u64 {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
    }

    fn unix_ms(&self) -> u64 {
        // A wall clock set before 1970 reads as 1970.
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    fn monotonic(&self) -> Duration {
        self.origin.elapsed()
    }

    fn since_boot(&self) -> Duration {
        self.origin.elapsed() + suspended()
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }
}

/// The best estimate so far of the total suspended time, in nanoseconds.
#[derive(Debug, Default)]
struct Suspended(AtomicU64);

impl Suspended {
    /// Updates and returns the estimate, given readings of two clocks: one that counts suspended time and one that does
    /// not. Their difference is the suspended time. Read `without_suspend` *second*: a delay between the readings then
    /// makes the difference too small, never too large, so the largest difference seen is the best estimate.
    fn update(&self, with_suspend: Duration, without_suspend: Duration) -> Duration {
        let difference = with_suspend.saturating_sub(without_suspend).as_nanos();
        let difference = u64::try_from(difference).unwrap_or(u64::MAX);
        let before = self.0.fetch_max(difference, Ordering::AcqRel);
        Duration::from_nanos(before.max(difference))
    }
}

/// Total time that this machine has been suspended since boot. Never decreases.
#[cfg(any(target_os = "linux", target_os = "macos"))]
pub fn suspended() -> Duration {
    // Each platform has a pair of clocks that run at the same rate, except during a suspend. `WITHOUT_SUSPEND` is the
    // clock that `Instant` uses.
    #[cfg(target_os = "linux")]
    use libc::{CLOCK_BOOTTIME as WITH_SUSPEND, CLOCK_MONOTONIC as WITHOUT_SUSPEND};
    #[cfg(target_os = "macos")]
    use libc::{CLOCK_MONOTONIC_RAW as WITH_SUSPEND, CLOCK_UPTIME_RAW as WITHOUT_SUSPEND};

    static SUSPENDED: Suspended = Suspended(AtomicU64::new(0));
    let read = |clock: libc::clockid_t| {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: the pointer refers to a local `timespec`. If the clock does not exist, nothing is written.
        unsafe { libc::clock_gettime(clock, &mut time) };
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
    };
    let with_suspend = read(WITH_SUSPEND);
    SUSPENDED.update(with_suspend, read(WITHOUT_SUSPEND))
}

/// Always zero: suspended time is not available on this platform.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
pub fn suspended() -> Duration {
    Duration::ZERO
}

/// A thread-safe test clock that moves only when advanced explicitly.
#[derive(Debug)]
pub struct ManualClock {
    monotonic_ns: AtomicU64,
    /// Wall-clock time at monotonic time zero, in nanoseconds modulo 2^64. The wall clock is this value plus
    /// `monotonic_ns`, so one atomic addition advances both clocks.
    unix_origin_ns: AtomicU64,
}

const NS_PER_MS: u64 = 1_000_000;

impl ManualClock {
    /// Creates a clock with wall-clock time `unix_ms` (at most the year 2554) and monotonic time zero.
    pub fn new(unix_ms: u64) -> Self {
        Self {
            monotonic_ns: AtomicU64::new(0),
            unix_origin_ns: AtomicU64::new(unix_ms.saturating_mul(NS_PER_MS)),
        }
    }

    /// Moves both clocks forward.
    pub fn advance(&self, duration: Duration) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.monotonic_ns.fetch_add(ns, Ordering::SeqCst);
    }

    /// Steps the wall clock forward or back to `unix_ms`. Monotonic time does not change.
    pub fn set_unix_ms(&self, unix_ms: u64) {
        let monotonic = self.monotonic_ns.load(Ordering::SeqCst);
        let origin = unix_ms.saturating_mul(NS_PER_MS).wrapping_sub(monotonic);
        self.unix_origin_ns.store(origin, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn unix_ms(&self) -> u64 {
        let monotonic = self.monotonic_ns.load(Ordering::SeqCst);
        self.unix_origin_ns
            .load(Ordering::SeqCst)
            .wrapping_add(monotonic)
            / NS_PER_MS
    }

    fn monotonic(&self) -> Duration {
        Duration::from_nanos(self.monotonic_ns.load(Ordering::SeqCst))
    }

    fn sleep(&self, duration: Duration) {
        self.advance(duration);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_clock_does_not_run_backwards() {
        let clock = SystemClock::new();
        let first = clock.monotonic();
        assert!(clock.monotonic() >= first);
        assert!(clock.unix_ms() > 1_600_000_000_000);
    }

    #[test]
    fn suspended_time_is_detected() {
        let (ms, estimate) = (Duration::from_millis, Suspended::default());
        assert_eq!(estimate.update(ms(500), ms(500)), ms(0));
        // The thread was delayed between the two readings the first time, but not the second.
        assert_eq!(estimate.update(ms(1700), ms(710)), ms(990));
        assert_eq!(estimate.update(ms(1710), ms(710)), ms(1000));
        assert_eq!(estimate.update(ms(1800), ms(900)), ms(1000));
        let clock = SystemClock::new();
        let (first, before) = (clock.since_boot(), suspended());
        assert!(clock.since_boot() >= first && suspended() >= before);
    }

    #[test]
    fn the_manual_clock_moves_only_when_advanced() {
        let clock = ManualClock::new(1_000);
        assert_eq!(
            (clock.unix_ms(), clock.monotonic()),
            (1_000, Duration::ZERO)
        );
        clock.advance(Duration::from_millis(5));
        clock.sleep(Duration::from_millis(7));
        assert_eq!(
            (clock.unix_ms(), clock.monotonic()),
            (1_012, Duration::from_millis(12))
        );
        clock.set_unix_ms(3);
        assert_eq!(
            (clock.unix_ms(), clock.monotonic()),
            (3, Duration::from_millis(12))
        );
        clock.advance(Duration::from_millis(1));
        assert_eq!(
            (clock.unix_ms(), clock.monotonic()),
            (4, Duration::from_millis(13))
        );
    }
}
