//! Write pacing: limits the rate of writers while background work is behind.
//!
//! # The problem
//!
//! An LSM tree accepts writes faster than it can compact them. Without backpressure, L0 grows until reads suffer and
//! the disk fills. Stop-and-go backpressure stalls writers for seconds (Luo and Carey, "On Performance Stability in
//! LSM-based Storage Systems"). The pacer slows writers early and gradually, to the rate that background work sustains.
//!
//! # The technique
//!
//! A rate limiter whose limit is set by feedback. It watches the same signals as RocksDB (wiki page "Write Stalls"),
//! but has no threshold at which it stops writers. After every change, background work reports its [`Load`] with
//! [`Pacer::update`]. The limit is the lowest of three, and each sets in above a soft threshold, its *knee*:
//!
//! 1. *Compaction.* *Pressure* is the L0 file count or the compaction debt (bytes still to compact), whichever is
//!    worse, on a scale where the knee is 0 and a second threshold is 1. It can exceed 1. The limit starts at the
//!    measured incoming rate. A proportional-integral (PI) controller then adjusts its logarithm: a rise in pressure
//!    lowers the limit, and the limit keeps falling while pressure is above 0.5 and rising while it is below.
//!    Compactions remove many L0 files at once, so pressure is a sawtooth. To keep the limit from following it, `Drain`
//!    measures the *sustained* rate over several compactions, and the limit is kept near that: normally within 0.8 to
//!    1.3 times. Once that rate is known, the limit stays even at pressure 0, until compaction has caught up. Before
//!    that, it ends with the pressure.
//! 2. *Flushes.* There are too few immutable memtables for a controller. Once they exceed 1.5 memtable sizes, the limit
//!    follows the measured flush rate: 2.25 times that rate at the knee, falling to 0.75 times at 2.5 memtable sizes.
//!    It is at least half a memtable per second.
//! 3. *Blob garbage collection.* Above a debt of 4 memtable sizes, the limit falls exponentially from the incoming rate
//!    as the debt grows. That debt is paid continuously, so the limit settles without an integral term.
//!
//! The scheduler sets a further limit while disk space is tight (see `scheduler::room`).
//!
//! A write waits until the *earlier* writes are paid for at the limit, whatever its own size, and its own bytes delay
//! the next write. A writer that may wait calls [`Pacer::delay_for`] and sleeps. One that may not calls
//! `Pacer::try_admit`, and is rejected with a retry delay.
//!
//! The pacer also protects the WAL on a slow disk. Compactions sync their output in slices (`Pacer::sync_slice_bytes`),
//! so that other syncs do not queue behind whole files, and background jobs leave some bandwidth unused unless writers
//! need it all (see `disk_share`).
//!
//! # Example
//!
//! ```text
//! With the default L0 trigger of 7, pressure is 0 at 35 files and 1 at 63. Writers offer 200 MiB/s.
//! Each update divides the limit by exp(3 * change in pressure + 0.5 * (pressure - 0.5) * seconds).
//!
//! time  L0 files  pressure  limit
//! 0 s   35        0         none
//! 1 s   38        0.11      176 MiB/s
//! 2 s   42        0.25      130 MiB/s
//! 3 s   45        0.36      101 MiB/s    a write of 1 MiB delays the next one by 10 ms
//! 4 s   37        0.07      117 MiB/s    a compaction has ended. The controller alone would allow 296 MiB/s,
//!                                        but the sustained rate was measured as 90 MiB/s, and 1.3 * 90 = 117.
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! * The limit for the backlog never falls below 1/64 of a memtable per second, and the pacer delays no write by more
//!   than a second. So it slows writers but never stops them, and very large or very many concurrent writes can exceed
//!   the limit. The commit path stops writers when memtable memory runs out.
//! * Without a limit, the cost to a writer is one relaxed atomic load.
//! * All state is in memory. After a restart, the pacer measures all rates anew.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_io::clock::Clock;
use parking_lot::Mutex;

use crate::compaction::disk_share::{DiskShare, Writers};

/// L0 file count at which throttling begins, as a multiple of the compaction trigger. RocksDB uses the same ratio.
const L0_KNEE: f64 = 5.0;
/// L0 file count at which pressure is 1, as a multiple of the compaction trigger.
const L0_LIMIT: f64 = 9.0;
/// L0 file count from which background work counts as behind and gets a higher priority, as a multiple of the
/// compaction trigger.
const L0_BEHIND: f64 = 3.0;
/// The default L0 compaction trigger, in files; see [`Pacer::with_l0_trigger`].
const L0_TRIGGER: usize = 4;
/// Compaction debt at which throttling begins, in memtable sizes: 64 GiB for memtables of 64 MiB.
const DEBT_KNEE: f64 = 1024.0;
/// Compaction debt at which pressure is 1, in memtable sizes.
const DEBT_LIMIT: f64 = 4096.0;
/// Throttling for compaction debt never begins below this many bytes, however small the memtables are.
const MIN_DEBT_KNEE: f64 = (1u64 << 30) as f64;
/// Immutable memtable bytes, in memtable sizes, above which the flush rate limits writers.
const WAITING_KNEE: f64 = 1.5;
/// Maximum bytes of immutable and active memtables, in memtable sizes.
const WAITING_LIMIT: f64 = 3.0;
/// Collection debt at which throttling begins, in memtable sizes.
const COLLECTION_KNEE: f64 = 4.0;
/// Collection debt from which background work counts as behind, in memtable sizes.
const COLLECTION_BEHIND: f64 = 2.0;
/// Above `COLLECTION_KNEE`, each further this many memtable sizes of collection debt divide the rate limit by `e`.
const COLLECTION_SCALE: f64 = 8.0;
/// The cap on the collection debt, in memtable sizes. At the cap, the limit is about 5% of the incoming rate.
pub(crate) const MAX_COLLECTION_DEBT: f64 = COLLECTION_KNEE + 3.0 * COLLECTION_SCALE;
/// Proportional gain: when pressure rises by 1, the rate is divided by `exp(PROPORTIONAL)`.
const PROPORTIONAL: f64 = 3.0;
/// Integral gain: while pressure is 1 above the set point, the rate is divided by `exp(INTEGRAL)` each second.
const INTEGRAL: f64 = 0.5;
/// The pressure at which the rate holds steady.
const SET_POINT: f64 = 0.5;
/// Longest interval, in seconds, that one update integrates over. The load between updates is unknown.
const MAX_STEP: f64 = 1.0;
/// Shorter delays accumulate until they reach this value, because the OS cannot sleep that precisely.
const MIN_DELAY: Duration = Duration::from_micros(500);
/// Longest delay of a single write.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The burst allowance of writers that are rejected and retry: they may use up to this much past time in which nothing
/// was admitted. They often retry late or have to wait for the WAL, and would otherwise stay below the rate limit.
const MAX_CREDIT: Duration = Duration::from_millis(250);
/// The lower and upper bound of the rate limit, as multiples of the sustained rate. The lower bound is below 1, so that
/// the backlog can shrink.
const SUSTAINED_FLOOR: f64 = 0.8;
const SUSTAINED_CEILING: f64 = 1.3;
/// Above this pressure, `SUSTAINED_FLOOR` decays exponentially: the backlog keeps growing, so the measured sustained
/// rate must be too high.
const FLOOR_PRESSURE: f64 = 2.0;
/// The sustained rate is measured over this many new L0 files, as a multiple of the compaction trigger.
const DRAIN_WINDOW: f64 = 4.0 * L0_KNEE;
/// A compaction's sync that takes longer than this counts as slow: writes are queueing at the disk.
const SLOW_SYNC: Duration = Duration::from_millis(40);
/// Bounds on the bytes that a compaction writes between two syncs. The lower bound is an eighth of a memtable, but at
/// least 256 KiB. The upper bound is so large that a file is synced only at its end.
const SLICES_PER_MEMTABLE: f64 = 8.0;
const MIN_SLICE_BYTES: u64 = 256 << 10;
const MAX_SLICE_BYTES: u64 = 1 << 40;

/// The backlog of background work across all trees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The highest L0 file count of any tree.
    pub l0_files: usize,
    /// Bytes of memtables that wait for their flush.
    pub waiting_memtable_bytes: u64,
    /// Bytes to compact until every level is within its size.
    pub debt_bytes: u64,
}

/// A throughput average that favours recent samples.
#[derive(Clone, Copy, Debug, Default)]
struct Throughput {
    bytes: f64,
    seconds: f64,
}

impl Throughput {
    /// Adds a sample. Once the total exceeds twice `memory` bytes, it is scaled down to `memory` bytes.
    fn add(&mut self, bytes: f64, seconds: f64, memory: f64) {
        self.bytes += bytes;
        self.seconds += seconds;
        if self.bytes > 2.0 * memory {
            let keep = memory / self.bytes;
            self.bytes *= keep;
            self.seconds *= keep;
        }
    }

    /// Bytes a second; `None` if nothing was measured.
    fn rate(&self) -> Option<f64> {
        (self.bytes > 0.0 && self.seconds > 0.0).then(|| self.bytes / self.seconds)
    }
}

/// Measures the sustained write rate from the files that have entered and left L0 since compaction last caught up.
/// Older samples are scaled down as new ones arrive.
#[derive(Clone, Copy, Debug, Default)]
struct Drain {
    seconds: f64,
    /// Bytes of the batches written in that time. The rate limit counts the same bytes.
    written_bytes: f64,
    added_files: f64,
    removed_files: f64,
    /// Files removed per second, as of the last removal.
    removal_rate: f64,
    /// The number of files that L0 had right after the last removal. The running compaction may be about to remove them
    /// all.
    pending_files: f64,
}

impl Drain {
    /// Scales all sums down, so that they cover at most `files` added files.
    fn limit_to(&mut self, files: f64) {
        if self.added_files > files {
            let keep = files / self.added_files;
            self.seconds *= keep;
            self.written_bytes *= keep;
            self.added_files *= keep;
            self.removed_files *= keep;
        }
    }

    /// The write rate at which L0 would neither grow nor shrink, in bytes per second; `None` if it is not known yet.
    fn sustained_rate(&self) -> Option<f64> {
        // `at_best` is the removal rate if all pending files left L0 right now. It falls below `removal_rate` only once
        // the next compaction is overdue, so the estimate does not sag between two compactions.
        let at_best = (self.removed_files + self.pending_files) / self.seconds;
        let rate = self.written_bytes / self.added_files * self.removal_rate.min(at_best);
        rate.is_normal().then_some(rate)
    }
}

#[derive(Debug, Default)]
struct State {
    drain: Drain,
    disk_share: DiskShare,
    /// Bytes of all batches up to the last update.
    written_bytes: u64,
    load: Load,
    updated: Duration,
    pressure: f64,
    /// The controller's rate limit, in bytes per second.
    rate: Option<f64>,
    /// The lowest of the limits that follow from the backlog, and the one for disk space, in bytes per second.
    backlog_limit: Option<f64>,
    space_limit: Option<f64>,
    /// A decaying maximum of the incoming write rate, so that idle periods do not lower it.
    incoming: Option<f64>,
    flushing: Throughput,
    /// The collection debt above its knee, in memtable sizes.
    collection_excess: f64,
    /// The incoming write rate, in bytes per second, at the time when the collection debt passed `COLLECTION_KNEE`.
    rate_at_collection_knee: Option<f64>,
    /// The sample in progress for `incoming`: the bytes of the memtables rotated so far, and the monotonic time at
    /// which the sample began.
    sampled_bytes: u64,
    sample_began: Duration,
    /// Monotonic time of the start of the current flush.
    flush_began: Duration,
    /// The monotonic time at which the writes admitted so far are paid for at the rate limit. The next write waits
    /// until then.
    reserved_until: Duration,
}

/// Delays writers. Shared by all of them.
#[derive(Debug)]
pub struct Pacer {
    clock: Arc<dyn Clock>,
    memtable_bytes: f64,
    l0_trigger: f64,
    /// The current rate limit in bytes per second; 0 for no limit.
    rate: AtomicU64,
    sync_slice_bytes: AtomicU64,
    state: Mutex<State>,
}

impl Pacer {
    /// A pacer without load. `memtable_bytes` is the size of a memtable, the unit of most limits.
    pub fn new(clock: Arc<dyn Clock>, memtable_bytes: u64) -> Self {
        let now = clock.monotonic();
        let state = State {
            updated: now,
            sample_began: now,
            flush_began: now,
            ..State::default()
        };
        Self {
            clock,
            memtable_bytes: memtable_bytes.max(1) as f64,
            l0_trigger: L0_TRIGGER as f64,
            rate: AtomicU64::new(0),
            sync_slice_bytes: AtomicU64::new(MAX_SLICE_BYTES),
            state: Mutex::new(state),
        }
    }

    /// Scales the L0 limits to a compaction trigger of `files` runs. Triggers below the default have no effect.
    #[must_use]
    pub fn with_l0_trigger(mut self, files: usize) -> Self {
        self.l0_trigger = files.max(L0_TRIGGER) as f64;
        self
    }

    /// Reserves time for a write of `bytes` and returns how long the writer should wait for the earlier writes.
    #[inline]
    pub fn delay_for(&self, bytes: u64) -> Duration {
        match self.rate.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            rate => self.reserve(bytes, rate),
        }
    }

    /// For a writer that must not wait. If the earlier writes are paid for, charges `bytes` and returns zero. Otherwise
    /// charges nothing, and returns the time after which the writer should retry.
    #[inline]
    pub(crate) fn try_admit(&self, bytes: u64) -> Duration {
        match self.rate.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            rate => self.charge_if_due(bytes, rate),
        }
    }

    #[cold]
    fn charge_if_due(&self, bytes: u64, rate: u64) -> Duration {
        let mut state = self.state.lock();
        let now = self.clock.monotonic();
        let delay = state.reserved_until.saturating_sub(now);
        if delay >= MIN_DELAY {
            return delay;
        }
        let start = state.reserved_until.max(now.saturating_sub(MAX_CREDIT));
        state.reserved_until = start + time_of(bytes, rate);
        Duration::ZERO
    }

    /// Counts `bytes` that a flush or compaction has written, and returns how long the job should sleep.
    /// `written_bytes` is the total size of all batches so far.
    pub(crate) fn charge_background(&self, bytes: u64, written_bytes: u64) -> Duration {
        let writers = Writers {
            written_bytes,
            max_rate: self.rate(),
        };
        let mut state = self.state.lock();
        let delay = state
            .disk_share
            .charge(bytes, writers, self.clock.monotonic());
        let is_flush_behind = state.load.waiting_memtable_bytes as f64 > self.memtable_bytes;
        if is_flush_behind {
            Duration::ZERO
        } else {
            delay
        }
    }

    /// How many bytes a compaction may write between two syncs.
    pub(crate) fn sync_slice_bytes(&self) -> u64 {
        self.sync_slice_bytes.load(Ordering::Relaxed)
    }

    /// Records that a compaction's sync of `bytes` took `time`. Slices shrink while syncs are slow, and grow otherwise.
    pub(crate) fn record_sync(&self, bytes: u64, time: Duration) {
        let smallest = ((self.memtable_bytes / SLICES_PER_MEMTABLE) as u64).max(MIN_SLICE_BYTES);
        let slice = self.sync_slice_bytes();
        if time > SLOW_SYNC {
            self.state.lock().disk_share.record_slow_sync(time);
        }
        let next = if time > SLOW_SYNC {
            slice.min(bytes) / 2
        } else if time < SLOW_SYNC / 4 && bytes >= slice {
            slice + slice / 4
        } else {
            slice
        };
        let next = next.max(smallest).min(MAX_SLICE_BYTES);
        self.sync_slice_bytes.store(next, Ordering::Relaxed);
    }

    /// Cancels the reservation of a write that was rejected instead of delayed.
    pub fn give_back(&self, bytes: u64) {
        let rate = self.rate.load(Ordering::Relaxed);
        if rate > 0 {
            let mut state = self.state.lock();
            state.reserved_until = state.reserved_until.saturating_sub(time_of(bytes, rate));
        }
    }

    /// The current rate limit in bytes per second; 0 for no limit.
    pub fn rate(&self) -> u64 {
        self.rate.load(Ordering::Relaxed)
    }

    /// Whether writers are throttled at this load, or soon will be unless background work catches up.
    pub(crate) fn is_behind(&self, load: &Load) -> bool {
        self.pressure(load) > 0.0
            || load.l0_files as f64 >= L0_BEHIND * self.l0_trigger
            || load.waiting_memtable_bytes as f64 > WAITING_KNEE * self.memtable_bytes
    }

    #[cold]
    fn reserve(&self, bytes: u64, rate: u64) -> Duration {
        let mut state = self.state.lock();
        let now = self.clock.monotonic();
        // No writer waits longer than `MAX_DELAY`, so reserving beyond it would only penalize later writers.
        let start = state.reserved_until.clamp(now, now + MAX_DELAY);
        state.reserved_until = (start + time_of(bytes, rate)).min(now + MAX_DELAY);
        let delay = start - now;
        if delay < MIN_DELAY {
            Duration::ZERO
        } else {
            delay
        }
    }

    /// Recomputes the rate limit from the current backlog.
    pub fn update(&self, load: Load) {
        self.update_after(0, load);
    }

    /// Like [`Pacer::update`], with the bytes of all batches so far, from which the sustained rate is measured.
    pub(crate) fn update_after(&self, written_bytes: u64, load: Load) {
        let mut state = self.state.lock();
        let now = self.clock.monotonic();
        self.measure_drain(&mut state, written_bytes, &load, now);
        self.measure(&mut state, &load, now);
        let pressure = self.pressure(&load);
        let by_pressure = self.adjust_rate(&mut state, pressure, now);
        let by_flushes = self.flush_limit(&state, &load);
        state.load = load;
        state.pressure = pressure;
        state.updated = now;
        let limits = [by_pressure, by_flushes, self.collection_limit(&state)];
        state.backlog_limit = limits.into_iter().flatten().reduce(f64::min);
        self.publish_rate(&state);
    }

    /// Sets the limit in bytes per second that follows from a lack of disk space.
    pub(crate) fn limit_for_space(&self, rate: Option<f64>) {
        let mut state = self.state.lock();
        state.space_limit = rate;
        self.publish_rate(&state);
    }

    fn publish_rate(&self, state: &State) {
        let limits = [state.backlog_limit, state.space_limit];
        let limit = limits.into_iter().flatten().reduce(f64::min);
        // At least 1: 0 means no limit.
        self.rate.store(
            limit.map_or(0, |rate| rate.max(1.0) as u64),
            Ordering::Relaxed,
        );
    }

    /// Records the collection debt for the next update. Returns whether it slows writers, or soon will.
    pub(crate) fn record_collection_debt(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        let debt = (bytes as f64 / self.memtable_bytes).min(MAX_COLLECTION_DEBT);
        state.collection_excess = debt - COLLECTION_KNEE;
        let rate = state.rate_at_collection_knee.or(state.incoming);
        state.rate_at_collection_knee = rate.filter(|_| debt > COLLECTION_KNEE);
        debt > COLLECTION_BEHIND
    }

    /// The rate limit while the collection of blob garbage is behind.
    fn collection_limit(&self, state: &State) -> Option<f64> {
        let share = (-state.collection_excess / COLLECTION_SCALE).exp();
        Some((state.rate_at_collection_knee? * share).max(self.memtable_bytes / 64.0))
    }

    /// Counts the L0 files added and removed since the last update, while compaction has work.
    fn measure_drain(&self, state: &mut State, written_bytes: u64, load: &Load, now: Duration) {
        let written = written_bytes.saturating_sub(state.written_bytes);
        state.written_bytes += written;
        let has_work = |load: &Load| load.debt_bytes > 0 || load.l0_files as f64 >= self.l0_trigger;
        if !has_work(&state.load) || !has_work(load) {
            state.drain = Drain::default();
            return;
        }
        let files_before = state.load.l0_files;
        let drain = &mut state.drain;
        drain.seconds += now.saturating_sub(state.updated).as_secs_f64();
        drain.written_bytes += written as f64;
        drain.added_files += load.l0_files.saturating_sub(files_before) as f64;
        if load.l0_files < files_before {
            drain.removed_files += (files_before - load.l0_files) as f64;
            drain.removal_rate = drain.removed_files / drain.seconds;
            drain.pending_files = load.l0_files as f64;
        }
        drain.limit_to(DRAIN_WINDOW * self.l0_trigger);
    }

    /// Counts memtables filled and flushed since the last update.
    fn measure(&self, state: &mut State, load: &Load, now: Duration) {
        let (before, after) = (
            state.load.waiting_memtable_bytes,
            load.waiting_memtable_bytes,
        );
        if after > before {
            // Many namespaces rotate small memtables in quick succession, so several rotations make one sample.
            state.sampled_bytes += after - before;
            let bytes = state.sampled_bytes as f64;
            let elapsed = now.saturating_sub(state.sample_began);
            if bytes >= self.memtable_bytes / 2.0 && !elapsed.is_zero() {
                let rate = bytes / elapsed.as_secs_f64();
                state.incoming = Some((state.incoming.unwrap_or(0.0) * 0.8).max(rate));
                state.sampled_bytes = 0;
                state.sample_began = now;
            }
            if before == 0 {
                state.flush_began = now;
            }
        } else if after < before {
            let seconds = now.saturating_sub(state.flush_began).as_secs_f64();
            state
                .flushing
                .add((before - after) as f64, seconds, 4.0 * self.memtable_bytes);
            state.flush_began = now;
        }
    }

    fn pressure(&self, load: &Load) -> f64 {
        let fraction_between = |value: f64, knee: f64, limit: f64| (value - knee) / (limit - knee);
        let l0 = load.l0_files as f64 / self.l0_trigger;
        let unit = self.memtable_bytes.max(MIN_DEBT_KNEE / DEBT_KNEE);
        let debt = load.debt_bytes as f64 / unit;
        fraction_between(l0, L0_KNEE, L0_LIMIT)
            .max(fraction_between(debt, DEBT_KNEE, DEBT_LIMIT))
            .max(0.0)
    }

    /// The rate after a change of pressure; `None` for no limit.
    fn adjust_rate(&self, state: &mut State, pressure: f64, now: Duration) -> Option<f64> {
        let seconds = now
            .saturating_sub(state.updated)
            .as_secs_f64()
            .min(MAX_STEP);
        let sustained = state.drain.sustained_rate();
        if pressure == 0.0 {
            // The pressure is gone, but keep an existing limit until compaction has caught up. Otherwise a burst of
            // writes would bring the pressure back at once.
            let known = state.rate.zip(sustained);
            state.rate = known.map(|(rate, sustained)| rate.max(sustained * SUSTAINED_CEILING));
            return state.rate;
        }
        let (lowest, highest) = (self.memtable_bytes / 64.0, self.memtable_bytes * 64.0);
        // Start at the incoming rate, so that throttling begins smoothly.
        let before = state.rate.or(state.incoming).unwrap_or(highest);
        let change = PROPORTIONAL * (pressure - state.pressure)
            + INTEGRAL * (pressure - SET_POINT) * seconds;
        let mut rate = before * (-change).exp();
        if let Some(sustained) = sustained {
            let fade = (-PROPORTIONAL * (pressure - FLOOR_PRESSURE).max(0.0)).exp();
            let ceiling = before.max(sustained * SUSTAINED_CEILING);
            rate = rate.clamp(sustained * SUSTAINED_FLOOR * fade, ceiling);
        }
        state.rate = Some(rate.clamp(lowest, highest));
        state.rate
    }

    /// The rate limit while immutable memtables pile up: slightly above the flush rate, and lower as memory runs out.
    fn flush_limit(&self, state: &State, load: &Load) -> Option<f64> {
        let waiting = load.waiting_memtable_bytes as f64 / self.memtable_bytes;
        if waiting <= WAITING_KNEE {
            return None;
        }
        let headroom = (WAITING_LIMIT - waiting).max(0.5);
        Some((state.flushing.rate()? * 1.5 * headroom).max(self.memtable_bytes / 2.0))
    }
}

fn time_of(bytes: u64, rate: u64) -> Duration {
    Duration::try_from_secs_f64(bytes as f64 / rate as f64)
        .unwrap_or(MAX_DELAY)
        .min(MAX_DELAY)
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;

    use super::*;

    const MEMTABLE: u64 = 64 << 20;

    fn pacer() -> (Arc<ManualClock>, Pacer) {
        let clock = Arc::new(ManualClock::new(0));
        (clock.clone(), Pacer::new(clock, MEMTABLE))
    }

    fn l0(files: usize) -> Load {
        Load {
            l0_files: files,
            ..Load::default()
        }
    }

    #[test]
    fn a_healthy_tree_delays_no_writes() {
        let (clock, pacer) = pacer();
        for load in [
            Load::default(),
            Load {
                l0_files: 20,
                waiting_memtable_bytes: MEMTABLE,
                debt_bytes: 64 << 30,
            },
        ] {
            clock.advance(Duration::from_secs(1));
            pacer.update(load);
            assert_eq!(
                (pacer.rate(), pacer.delay_for(1 << 40)),
                (0, Duration::ZERO)
            );
        }
    }

    #[test]
    fn the_small_memtables_of_many_namespaces_are_paced_too() {
        let (clock, pacer) = pacer();
        for _ in 0..100 {
            clock.advance(Duration::from_millis(50));
            pacer.update(Load {
                waiting_memtable_bytes: MEMTABLE / 10,
                ..Load::default()
            });
            pacer.update(Load::default());
        }
        assert!(pacer.record_collection_debt(12 * MEMTABLE));
        pacer.update(Load::default());
        assert!((1..MEMTABLE).contains(&pacer.rate()), "{}", pacer.rate());
    }

    /// Memtables fill in half a second and are flushed in a quarter; then L0 grows.
    fn fill(clock: &ManualClock, pacer: &Pacer) {
        for _ in 0..10 {
            pacer.update(Load {
                waiting_memtable_bytes: MEMTABLE,
                ..Load::default()
            });
            clock.advance(Duration::from_millis(250));
            pacer.update(Load::default());
            clock.advance(Duration::from_millis(250));
        }
    }

    #[test]
    fn collection_debt_slows_writers_gradually_and_only_while_it_lasts() {
        let (clock, pacer) = pacer();
        fill(&clock, &pacer);
        let rate_at = |memtables: u64| {
            clock.advance(Duration::from_secs(1));
            pacer.record_collection_debt(memtables * MEMTABLE);
            pacer.update(Load::default());
            pacer.rate()
        };
        assert_eq!(rate_at(4), 0);
        let mut last = 2 * MEMTABLE;
        for memtables in 5..=28 {
            let rate = rate_at(memtables);
            assert!((last * 8 / 10..last).contains(&rate), "{rate} after {last}");
            last = rate;
        }
        assert_eq!(rate_at(1_000), last);
        assert_eq!(rate_at(4), 0);
    }

    #[test]
    fn pacing_begins_gently_and_tightens_without_cliffs() {
        let (clock, pacer) = pacer();
        fill(&clock, &pacer);
        pacer.update(l0(20));
        assert_eq!(pacer.rate(), 0);
        let incoming = (2 * MEMTABLE) as f64;
        let mut last = incoming * 1.1;
        for files in 21..100 {
            clock.advance(Duration::from_millis(500));
            pacer.update(l0(files));
            let rate = pacer.rate() as f64;
            assert!(
                rate <= last && rate >= (last * 0.5).min(last),
                "{files}: {last} to {rate}"
            );
            assert!(rate >= (MEMTABLE / 64) as f64);
            if files == 21 {
                assert!(rate > incoming * 0.8, "{rate}");
            }
            last = rate;
        }
        assert!(last < incoming / 100.0);
        pacer.update(l0(3));
        assert_eq!(
            (pacer.rate(), pacer.delay_for(1 << 30)),
            (0, Duration::ZERO)
        );
    }

    #[test]
    fn debt_counts_like_l0() {
        let (clock, pacer) = pacer();
        fill(&clock, &pacer);
        pacer.update(Load {
            debt_bytes: 80 << 30,
            ..Load::default()
        });
        let gentle = pacer.rate();
        pacer.update(Load {
            debt_bytes: 250 << 30,
            ..Load::default()
        });
        let tight = pacer.rate();
        assert!(
            gentle > MEMTABLE && tight > 0 && tight < gentle / 5,
            "{gentle} {tight}"
        );
        // Small memtables do not lower the debt knee below its minimum.
        let small = Pacer::new(clock, 64 << 10);
        small.update(Load {
            debt_bytes: 1 << 30,
            ..Load::default()
        });
        assert_eq!(small.rate(), 0);
    }

    #[test]
    fn idle_time_does_not_count_as_a_slow_writer() {
        let (clock, pacer) = pacer();
        fill(&clock, &pacer);
        clock.advance(Duration::from_secs(3600));
        fill(&clock, &pacer);
        pacer.update(l0(21));
        assert!(pacer.rate() > MEMTABLE, "{}", pacer.rate());
    }

    /// Model: writers go as fast as the pacer allows, up to 400 MB/s. Every 64 MiB adds an L0 file, and compaction
    /// removes one file per second.
    #[test]
    fn the_write_rate_converges_to_background_throughput() {
        let (clock, pacer) = pacer();
        let drained_per_second = MEMTABLE as f64;
        let (mut files, mut filling, mut written_late, mut last_update) = (0.0f64, 0.0, 0.0, 0.0);
        let mut rates = Vec::new();
        for tick in 0..20_000 {
            clock.advance(Duration::from_millis(10));
            let rate = match pacer.rate() {
                0 => 400e6,
                rate => (rate as f64).min(400e6),
            };
            filling += rate * 0.01;
            if tick >= 10_000 {
                written_late += rate * 0.01;
                rates.push(rate);
            }
            files = (files - 0.01).max(0.0);
            if filling >= MEMTABLE as f64 {
                filling -= MEMTABLE as f64;
                files += 1.0;
                let waiting = Load {
                    l0_files: files as usize,
                    ..Load::default()
                };
                pacer.update(Load {
                    waiting_memtable_bytes: MEMTABLE,
                    ..waiting
                });
                pacer.update(waiting);
            } else if tick as f64 - last_update >= 100.0 {
                last_update = tick as f64;
                pacer.update(l0(files as usize));
            }
            assert!(files < 37.0, "tick {tick}: {files}");
        }
        let average = written_late / 100.0;
        assert!(
            (average / drained_per_second - 1.0).abs() < 0.1,
            "{average}"
        );
        let (low, high) = rates
            .iter()
            .fold((f64::MAX, 0.0f64), |(l, h), &r| (l.min(r), h.max(r)));
        assert!(
            low > drained_per_second / 3.0 && high < drained_per_second * 3.0,
            "{low} {high}"
        );
    }

    #[test]
    fn waiting_memtables_slow_writers_to_the_rate_of_flushing() {
        let (clock, pacer) = pacer();
        let waiting = |n: u64| Load {
            waiting_memtable_bytes: n * MEMTABLE,
            ..Load::default()
        };
        // No flush rate has been measured yet.
        pacer.update(waiting(2));
        assert_eq!(pacer.rate(), 0);
        clock.advance(Duration::from_secs(1));
        pacer.update(waiting(1));
        clock.advance(Duration::from_millis(100));
        pacer.update(waiting(2));
        let rate = pacer.rate();
        assert!(rate > MEMTABLE && rate < 2 * MEMTABLE, "{rate}");
        pacer.update(waiting(1));
        assert_eq!(pacer.rate(), 0);
        // A small, slow flush does not bring writers to a halt.
        for _ in 0..100 {
            let little = Load {
                waiting_memtable_bytes: 10,
                ..Load::default()
            };
            pacer.update(little);
            clock.advance(Duration::from_secs(10));
            pacer.update(Load::default());
        }
        pacer.update(waiting(2));
        assert!(pacer.rate() >= MEMTABLE / 2);
    }

    #[test]
    fn delays_add_up_to_the_rate() {
        let (clock, pacer) = pacer();
        fill(&clock, &pacer);
        pacer.update(l0(36));
        let rate = pacer.rate();
        assert!(rate > 0);
        let begin = clock.monotonic();
        let mut bytes = 0;
        while bytes < 2 * rate {
            bytes += 1000;
            let delay = pacer.delay_for(1000);
            assert!(delay.is_zero() || delay >= MIN_DELAY);
            clock.sleep(delay);
        }
        let seconds = (clock.monotonic() - begin).as_secs_f64();
        assert!((seconds - 2.0).abs() < 0.01, "{seconds}");
        // Delays stay bounded for huge and numerous writes, and leave no backlog of reservations.
        for _ in 0..1000 {
            assert!(pacer.delay_for(u64::MAX) <= MAX_DELAY);
        }
        clock.advance(MAX_DELAY);
        assert_eq!(pacer.delay_for(1), Duration::ZERO);
        // A cancelled reservation is available to other writers.
        assert_eq!(pacer.delay_for(rate / 2), Duration::ZERO);
        assert!(pacer.delay_for(1) >= Duration::from_millis(490));
        pacer.give_back(rate / 2);
        assert_eq!(pacer.delay_for(1), Duration::ZERO);
    }

    #[test]
    fn a_write_of_any_size_is_admitted_after_the_stated_delay() {
        let (clock, pacer) = pacer();
        fill(&clock, &pacer);
        pacer.update(l0(36));
        let rate = pacer.rate();
        assert_eq!(pacer.try_admit(rate), Duration::ZERO);
        clock.advance(pacer.try_admit(1));
        assert_eq!(pacer.try_admit(rate / 10), Duration::ZERO);
        for (paid_for, bytes) in [(100, rate / 2), (500, u64::MAX), (1000, 1)] {
            let delay = pacer.try_admit(bytes);
            assert!(delay.as_millis().abs_diff(paid_for) <= 1, "{delay:?}");
            // A refusal costs nothing.
            assert_eq!(pacer.try_admit(bytes), delay);
            clock.advance(delay);
            assert_eq!(pacer.try_admit(bytes), Duration::ZERO);
        }
    }

    /// Model: compaction takes up to 35 files from L0 at once, and needs as long for them as writers at the sustainable
    /// rate need to write them. Returns the bytes written in each second of ten minutes, and the peak of L0.
    fn write_against_lumps(sustainable: f64, offered: f64) -> (Vec<f64>, usize) {
        const FILE_BYTES: f64 = MEMTABLE as f64 * 0.7;
        const TICKS_PER_SECOND: usize = 100;
        let (clock, pacer) = pacer();
        let pacer = pacer.with_l0_trigger(7);
        let mut seconds = vec![0.0; 600];
        let mut written = 0.0;
        let mut flushed = 0.0;
        let mut files = 0;
        let mut peak = 0;
        let mut inputs = 0;
        let mut compacted = 0.0;
        for tick in 0..seconds.len() * TICKS_PER_SECOND {
            clock.advance(Duration::from_secs(1) / TICKS_PER_SECOND as u32);
            let rate = match pacer.rate() {
                0 => offered,
                limit => offered.min(limit as f64),
            };
            written += rate / TICKS_PER_SECOND as f64;
            seconds[tick / TICKS_PER_SECOND] += rate / TICKS_PER_SECOND as f64;
            if written - flushed >= FILE_BYTES {
                flushed += FILE_BYTES;
                let waiting = Load {
                    waiting_memtable_bytes: FILE_BYTES as u64,
                    ..l0(files)
                };
                pacer.update_after(written as u64, waiting);
                files += 1;
                pacer.update_after(written as u64, l0(files));
            }
            compacted += sustainable / TICKS_PER_SECOND as f64;
            if compacted >= inputs as f64 * FILE_BYTES {
                files -= inputs;
                if inputs > 0 {
                    pacer.update_after(written as u64, l0(files));
                }
                inputs = if files >= 7 { files.min(35) } else { 0 };
                compacted = 0.0;
            }
            peak = peak.max(files);
        }
        (seconds, peak)
    }

    #[test]
    fn no_second_is_below_half_the_mean_while_l0_drains_in_lumps() {
        for files_per_second in [0.5, 1.0, 4.0] {
            for overload in [1.2, 2.0, 4.0] {
                let sustainable = files_per_second * MEMTABLE as f64 * 0.7;
                let (seconds, peak) = write_against_lumps(sustainable, sustainable * overload);
                let mean = seconds.iter().sum::<f64>() / seconds.len() as f64;
                let slowest = seconds.iter().copied().fold(f64::MAX, f64::min);
                let case =
                    format!("{files_per_second} files a second, {overload} times as many offered");
                assert!(slowest >= mean / 2.0, "{case}: {slowest} of {mean}");
                assert!(
                    mean >= sustainable * 0.95,
                    "{case}: {mean} of {sustainable}"
                );
                assert!(peak <= 90, "{case}: {peak} files");
            }
        }
    }

    #[test]
    fn compactions_sync_in_slices_only_while_the_disk_is_slow() {
        let (_, pacer) = pacer();
        pacer.record_sync(MEMTABLE, SLOW_SYNC / 2);
        assert!(pacer.sync_slice_bytes() > 100 * MEMTABLE);
        for _ in 0..10 {
            pacer.record_sync(MEMTABLE, SLOW_SYNC * 10);
        }
        assert_eq!(pacer.sync_slice_bytes(), MEMTABLE / 8);
        for _ in 0..10 {
            pacer.record_sync(pacer.sync_slice_bytes(), Duration::ZERO);
        }
        assert!(pacer.sync_slice_bytes() > MEMTABLE);
    }
}
