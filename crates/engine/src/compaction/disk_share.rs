//! Limits the write rate of flushes and compactions, so that they leave room on a slow disk. A state machine without a
//! clock.
//!
//! Without a limit they saturate such a disk at almost any load, and each sync of the WAL queues behind them. They gain
//! nothing by that: the sooner a compaction starts, the less new data it merges into the same level.
//!
//! * The disk's *capacity* is the most that was written in one window of time. It counts as known after a window in
//!   which compactions had to wait for the disk.
//! * All writes together may then take [`SHARE`] of it.
//! * The limit rises again, slowly at first, and ends after [`MEMORY`]. So a wrong measurement does not last.
//!
//! # Invariants
//!
//! * **Writers go first.** The limit is lifted after a window in which they reach the pacer's rate, or need much of
//!   the disk.
//! * There is no limit on a disk that keeps up, or in a store without writes.

use std::time::Duration;

const WINDOW: Duration = Duration::from_millis(500);
/// The disk is saturated if slow syncs take this part of a window.
const SATURATED: f64 = 0.25;
/// If the jobs sleep for this part of a window, their rate is not the cause of slow syncs.
const LIMITED: f64 = 0.1;
const SHARE: f64 = 0.7;
/// Each saturated window lowers the capacity by this factor, down to what it has measured.
const CAPACITY_DECAY: f64 = 0.9;
/// In bytes a second. A disk that seems slower has stalled, or has a high latency.
const MIN_CAPACITY: f64 = (32 << 20) as f64;
/// This long after the last saturated window, the limit has doubled. It grows with the cube of the time.
const DOUBLING_TIME: Duration = Duration::from_secs(60);
const MEMORY: Duration = Duration::from_secs(120);
/// There is no limit while the WAL takes this part of the capacity, or writers reach this part of the pacer's rate.
const BUSY_WAL: f64 = 0.3;
const BUSY_WRITERS: f64 = 0.8;
/// How long the limit then stays lifted.
const LIFT: Duration = Duration::from_secs(1);
/// A job may make up for this much time in which it has not written.
const MAX_CREDIT: Duration = Duration::from_millis(10);
/// Closing waits for a sleeping job.
const MAX_DELAY: Duration = Duration::from_millis(100);

/// What the writers do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Writers {
    /// The bytes of all batches so far.
    pub(super) written_bytes: u64,
    /// The pacer's limit in bytes a second, or 0.
    pub(super) max_rate: u64,
}

#[derive(Debug, Default)]
struct Window {
    began: Duration,
    /// [`Writers::written_bytes`] at that time.
    written_before: u64,
    background_bytes: u64,
    slow_syncs: Duration,
    sleeps: Duration,
}

#[derive(Debug, Default)]
pub(super) struct DiskShare {
    window: Window,
    /// In bytes a second.
    capacity: f64,
    last_saturated: Option<Duration>,
    lifted_until: Duration,
    /// The limit of all background jobs together, in bytes a second.
    rate: Option<f64>,
    /// The time at which their writes so far are paid for.
    paid_at: Duration,
}

impl DiskShare {
    pub(super) fn note_slow_sync(&mut self, time: Duration) {
        self.window.slow_syncs += time;
    }

    /// Counts `bytes` that a background job has written. Returns how long it should sleep.
    pub(super) fn charge(&mut self, bytes: u64, writers: Writers, now: Duration) -> Duration {
        self.window.background_bytes += bytes;
        if now >= self.window.began + WINDOW {
            self.end_window(writers, now);
        }
        let Some(rate) = self.rate else {
            return Duration::ZERO;
        };
        let start = self.paid_at.max(now.saturating_sub(MAX_CREDIT));
        let end = start + Duration::from_secs_f64(bytes as f64 / rate);
        self.paid_at = end.min(now + MAX_DELAY);
        let delay = self.paid_at.saturating_sub(now);
        self.window.sleeps += delay;
        delay
    }

    fn end_window(&mut self, writers: Writers, now: Duration) {
        let next = Window {
            began: now,
            written_before: writers.written_bytes,
            ..Window::default()
        };
        let window = std::mem::replace(&mut self.window, next);
        let seconds = now.saturating_sub(window.began).as_secs_f64();
        let incoming = writers.written_bytes.saturating_sub(window.written_before) as f64 / seconds;
        let has_slept = window.sleeps.as_secs_f64() >= LIMITED * seconds;
        if window.slow_syncs.as_secs_f64() >= SATURATED * seconds && !has_slept {
            self.last_saturated = Some(now);
            self.capacity *= CAPACITY_DECAY;
        }
        let measured = incoming + window.background_bytes as f64 / seconds;
        self.capacity = self.capacity.max(measured).max(MIN_CAPACITY);
        let are_held_back =
            writers.max_rate > 0 && incoming >= BUSY_WRITERS * writers.max_rate as f64;
        if are_held_back || incoming >= BUSY_WAL * self.capacity {
            self.lifted_until = now + LIFT;
        }
        self.rate = self.limit(incoming, now);
    }

    fn limit(&self, incoming: f64, now: Duration) -> Option<f64> {
        let calm = now.saturating_sub(self.last_saturated?);
        if incoming == 0.0 || now < self.lifted_until || calm >= MEMORY {
            return None;
        }
        let growth = 1.0 + calm.div_duration_f64(DOUBLING_TIME).powi(3);
        Some(SHARE * self.capacity * growth - incoming)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const STEP: Duration = Duration::from_millis(1);

    /// An endless compaction that could write 400 MB a second.
    #[derive(Default)]
    struct Store {
        share: DiskShare,
        now: Duration,
        written_bytes: u64,
        pacer_rate: u64,
    }

    impl Store {
        /// Returns the MB a second that the disk has written.
        fn run(&mut self, seconds: u64, disk_mb: u64, incoming_mb: u64) -> u64 {
            const STEP_BYTES: u64 = 400_000;
            let end = self.now + Duration::from_secs(seconds);
            let disk_time = Duration::from_micros(STEP_BYTES / (disk_mb - incoming_mb));
            let mut bytes = 0;
            while self.now < end {
                let writers = Writers {
                    written_bytes: self.written_bytes,
                    max_rate: self.pacer_rate,
                };
                let own_time = STEP + self.share.charge(STEP_BYTES, writers, self.now);
                self.share
                    .note_slow_sync(disk_time.saturating_sub(own_time));
                let time = own_time.max(disk_time);
                self.now += time;
                self.written_bytes += incoming_mb * time.as_micros() as u64;
                bytes += STEP_BYTES;
            }
            incoming_mb + bytes / seconds / MB
        }
    }

    #[test]
    fn a_slow_disk_has_room_at_a_moderate_load() {
        let mut store = Store::default();
        store.run(2, 100, 10);
        assert!((65..=75).contains(&store.run(20, 100, 10)));
        let seconds = (0..600).map(|_| store.run(1, 100, 10));
        assert!(seconds.filter(|&mb| mb >= 99).count() < 30);
    }

    #[test]
    fn busy_writers_and_idle_stores_get_the_whole_disk() {
        for (incoming_mb, pacer_mb) in [(10, 10), (40, 0), (0, 0)] {
            let mut store = Store::default();
            store.run(5, 100, 5);
            store.pacer_rate = pacer_mb * MB;
            store.run(2, 100, incoming_mb);
            assert_eq!(store.run(20, 100, incoming_mb), 100);
        }
    }

    #[test]
    fn a_high_latency_does_not_drive_the_limit_down() {
        const SYNC: Duration = Duration::from_millis(45);
        const SECONDS: u64 = 600;
        let mut share = DiskShare::default();
        let mut now = Duration::ZERO;
        let mut written_mb = 0;
        // Without a limit, 8 MB take 109 ms, which is 73 MB a second.
        while now.as_secs() < SECONDS {
            for _ in 0..8 {
                let writers = Writers {
                    written_bytes: now.as_micros() as u64,
                    max_rate: 0,
                };
                now += 8 * STEP;
                now += share.charge(MB, writers, now);
                written_mb += 1;
            }
            share.note_slow_sync(SYNC);
            now += SYNC;
        }
        assert!(written_mb / SECONDS >= 40, "{written_mb}");
    }

    #[test]
    fn a_disk_that_keeps_up_has_no_limit() {
        let mut store = Store::default();
        assert_eq!(store.run(20, 1_000, 10), 410);
        store.run(30, 50, 10);
        store.run(MEMORY.as_secs(), 1_000, 10);
        assert_eq!(store.run(20, 1_000, 10), 410);
    }
}
