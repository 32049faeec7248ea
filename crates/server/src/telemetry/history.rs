//! In-memory history of the last hour, so that the console works without Prometheus.
//!
//! The counters are sampled every five seconds and the differences are stored. Latencies go into four buckets per power
//! of two, so a percentile is at most 25 % too high.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_api::history::{CompactionBody, EventBody, HistoryReply, RestorePointBody, SampleBody};
use firn_engine::types::{CacheUse, HitCounts};
use firn_engine::{Event, Severity, Stats};
use firn_io::clock::Clock;
use parking_lot::Mutex;
use serde::Serialize;

/// Interval between samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples retained: one hour.
const SAMPLES: usize = 720;
/// Maximum number of events.
const MAX_ENTRIES: usize = 200;
/// Number of latency buckets, which cover up to 2^32 µs.
const BUCKETS: usize = 4 * 32;

/// Cumulative counters at one point in time.
#[derive(Clone, Copy, Debug)]
struct Counters {
    requests: u64,
    errors: u64,
    latencies: [u64; BUCKETS],
    syncs: u64,
    sync_micros: u64,
    cache: CacheUse,
}

/// The use of memory, disk and CPUs. A figure is `None` if the system does not report it.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Resources {
    /// Resident memory of the process.
    pub resident_bytes: Option<u64>,
    /// Free space on the disk of the data directory.
    pub disk_free_bytes: Option<u64>,
    /// How long the oldest job in the work queue had waited, in microseconds.
    pub queue_delay_us: u64,
}

/// How well data, indexes and filters fitted in memory during one interval. A hit rate is the fraction of the lookups
/// that read no file, or `None` if there were no lookups.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct CacheSample {
    /// The hit rate of data blocks.
    pub data_hit_rate: Option<f32>,
    /// The hit rate of indexes.
    pub index_hit_rate: Option<f32>,
    /// The hit rate of filters.
    pub filter_hit_rate: Option<f32>,
    /// Memory that the indexes and filters of all open SSTables would take as a whole.
    pub index_and_filter_bytes: u64,
}

fn hit_rate(before: HitCounts, now: HitCounts) -> Option<f32> {
    let hits = now.hits.saturating_sub(before.hits);
    let lookups = hits + now.misses.saturating_sub(before.misses);
    (lookups > 0).then(|| hits as f32 / lookups as f32)
}

/// The reply to `GET /v1/admin/history`: a [`HistoryReply`] with more fields.
#[derive(Debug, Serialize)]
pub struct FullHistory {
    /// The fields that clients can parse as a [`HistoryReply`].
    #[serde(flatten)]
    pub base: HistoryReply,
    /// One entry for each sample, in the same order.
    pub resources: Vec<Resources>,
    /// One entry for each sample, in the same order.
    pub cache: Vec<CacheSample>,
    /// The latest time to which the whole store could be restored. Set only on the server that checks that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_point: Option<RestorePointBody>,
    /// Until when the bucket locks the newest backup, in Unix milliseconds, on the server that uploads it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protected_until_ms: Option<u64>,
}

#[derive(Debug)]
struct HistoryState {
    samples: VecDeque<(SampleBody, Resources, CacheSample)>,
    last: Counters,
    events: VecDeque<EventBody>,
    compactions: Vec<CompactionBody>,
}

/// The last hour of samples, events and running compactions.
#[derive(Debug)]
pub struct History {
    clock: Arc<dyn Clock>,
    requests: AtomicU64,
    errors: AtomicU64,
    latencies: [AtomicU64; BUCKETS],
    state: Mutex<HistoryState>,
}

fn bucket_of(elapsed: Duration) -> usize {
    let micros = u64::try_from(elapsed.as_micros())
        .unwrap_or(u64::MAX)
        .max(1);
    let doublings = micros.ilog2() as usize;
    // The two bits after the most significant one select the sub-bucket.
    let part = (micros << 2 >> doublings) as usize & 3;
    (4 * doublings + part).min(BUCKETS - 1)
}

/// Returns the upper bound of a bucket, in microseconds.
fn upper_bound(bucket: usize) -> u64 {
    let doublings = bucket / 4;
    let part = bucket as u64 % 4;
    ((5 + part) << doublings).div_ceil(4)
}

/// Returns the latency in microseconds at `quantile`.
fn percentile(latencies: &[u64; BUCKETS], quantile: f64) -> u64 {
    let all: u64 = latencies.iter().sum();
    let wanted = (all as f64 * quantile).ceil() as u64;
    let mut sum = 0;
    let found = latencies.iter().position(|count| {
        sum += count;
        sum >= wanted && sum > 0
    });
    found.map_or(0, upper_bound)
}

fn push_bounded<T>(lines: &mut VecDeque<T>, line: T) {
    lines.truncate(MAX_ENTRIES - 1);
    lines.push_front(line);
}

impl History {
    /// Creates an empty history.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let last = Counters {
            requests: 0,
            errors: 0,
            latencies: [0; BUCKETS],
            syncs: 0,
            sync_micros: 0,
            cache: CacheUse::default(),
        };
        Self {
            clock,
            requests: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            latencies: std::array::from_fn(|_| AtomicU64::new(0)),
            state: Mutex::new(HistoryState {
                samples: VecDeque::new(),
                last,
                events: VecDeque::new(),
                compactions: Vec::new(),
            }),
        }
    }

    /// Counts a group of requests that each took `elapsed`.
    #[inline]
    pub fn record(&self, ok: u64, failed: u64, elapsed: Duration) {
        self.requests.fetch_add(ok + failed, Ordering::Relaxed);
        if failed > 0 {
            self.errors.fetch_add(failed, Ordering::Relaxed);
        }
        self.latencies[bucket_of(elapsed)].fetch_add(ok + failed, Ordering::Relaxed);
    }

    /// Records an event.
    pub fn record_event(&self, severity: &str, text: String) {
        let event = EventBody {
            at_ms: self.clock.unix_ms(),
            severity: severity.into(),
            text,
        };
        push_bounded(&mut self.state.lock().events, event);
    }

    /// Records an engine event and tracks running compactions.
    pub fn record_engine_event(&self, event: &Event) {
        match event {
            Event::CompactionBegin {
                namespace,
                level,
                output_level,
                input_bytes,
                ..
            } => self.state.lock().compactions.push(CompactionBody {
                namespace: namespace.0,
                from: *level as u64,
                to: *output_level as u64,
                bytes: *input_bytes,
                since_ms: self.clock.unix_ms(),
            }),
            Event::CompactionEnd {
                namespace,
                output_level,
                ..
            } => {
                let is_match = |compaction: &CompactionBody| {
                    compaction.namespace == namespace.0 && compaction.to == *output_level as u64
                };
                let compactions = &mut self.state.lock().compactions;
                if let Some(at) = compactions.iter().position(is_match) {
                    compactions.remove(at);
                }
            }
            // A failed compaction is retried and reports its start again.
            Event::BackgroundError { .. } => self.state.lock().compactions.clear(),
            _ => {}
        }
        let severity = match event.severity() {
            Severity::Error => "error",
            Severity::Warning => "warning",
            Severity::Info => "info",
            Severity::Debug => return,
        };
        self.record_event(severity, event.to_string());
    }

    /// Stores a sample of the changes since the previous one.
    pub fn sample(&self, stats: &Stats, cache: CacheUse, resources: Resources) {
        let state = &mut *self.state.lock();
        let now = Counters {
            requests: self.requests.load(Ordering::Relaxed),
            errors: self.errors.load(Ordering::Relaxed),
            latencies: std::array::from_fn(|at| self.latencies[at].load(Ordering::Relaxed)),
            syncs: stats.counters.log_syncs,
            sync_micros: stats.counters.log_sync_micros,
            cache,
        };
        let before = std::mem::replace(&mut state.last, now);
        let latencies =
            std::array::from_fn(|at| now.latencies[at].saturating_sub(before.latencies[at]));
        // The engine's counters restart when a node installs a snapshot.
        let syncs = now.syncs.saturating_sub(before.syncs);
        let sync_micros = now.sync_micros.saturating_sub(before.sync_micros);
        let memory = &stats.memory;
        let sample = SampleBody {
            at_ms: self.clock.unix_ms(),
            requests: now.requests.saturating_sub(before.requests),
            errors: now.errors.saturating_sub(before.errors),
            p50_us: percentile(&latencies, 0.5),
            p99_us: percentile(&latencies, 0.99),
            memory_bytes: memory.memtables + memory.block_cache + memory.tables,
            disk_bytes: stats.disk_bytes + stats.log.disk_bytes,
            syncs,
            sync_us: sync_micros.checked_div(syncs).unwrap_or(0),
        };
        let cache = CacheSample {
            data_hit_rate: hit_rate(before.cache.data, cache.data),
            index_hit_rate: hit_rate(before.cache.index, cache.index),
            filter_hit_rate: hit_rate(before.cache.filter, cache.filter),
            index_and_filter_bytes: cache.index_and_filter_bytes,
        };
        state.samples.push_back((sample, resources, cache));
        if state.samples.len() > SAMPLES {
            state.samples.pop_front();
        }
    }

    /// Returns the history. The caller fills in `slow`, `trees` and what concerns backups.
    pub fn read(&self) -> FullHistory {
        let state = self.state.lock();
        let (samples, resources, cache) = state.samples.iter().copied().collect();
        let base = HistoryReply {
            every_ms: SAMPLE_INTERVAL.as_millis() as u64,
            samples,
            slow: Vec::new(),
            events: state.events.iter().cloned().collect(),
            merges: state.compactions.clone(),
            trees: Vec::new(),
            backup: None,
        };
        FullHistory {
            base,
            resources,
            cache,
            restore_point: None,
            protected_until_ms: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;

    use super::*;

    #[test]
    fn buckets_match_their_bounds() {
        for micros in [1, 2, 3, 5, 8, 100, 999, 1_000_000, 3_600_000_000] {
            let bucket = bucket_of(Duration::from_micros(micros));
            let end = upper_bound(bucket);
            assert!(
                micros <= end && end <= micros + micros / 4 + 1,
                "{micros}: {end}"
            );
        }
        assert_eq!(bucket_of(Duration::MAX), BUCKETS - 1);
    }

    #[test]
    fn hit_rates_cover_one_interval() {
        let history = History::new(Arc::new(ManualClock::new(0)));
        let mut cache = CacheUse::default();
        cache.data.hits = 1_000;
        cache.filter.hits = 5;
        history.sample(&Stats::default(), cache, Resources::default());
        cache.data.hits += 1;
        cache.data.misses += 3;
        cache.index.misses += 2;
        history.sample(&Stats::default(), cache, Resources::default());
        let rates = |sample: &CacheSample| {
            [
                sample.data_hit_rate,
                sample.index_hit_rate,
                sample.filter_hit_rate,
            ]
        };
        let all: Vec<_> = history.read().cache.iter().map(rates).collect();
        assert_eq!(
            all,
            [[Some(1.0), None, Some(1.0)], [Some(0.25), Some(0.0), None]]
        );
    }

    #[test]
    fn a_sample_covers_the_interval_since_the_previous_one() {
        let clock = Arc::new(ManualClock::new(0));
        let history = History::new(clock);
        for _ in 0..99 {
            history.record(1, 0, Duration::from_micros(100));
        }
        history.record(0, 1, Duration::from_millis(50));
        history.sample(&Stats::default(), CacheUse::default(), Resources::default());
        history.sample(&Stats::default(), CacheUse::default(), Resources::default());
        let samples = history.read().base.samples;
        let [busy, idle] = samples[..] else {
            panic!("{samples:?}");
        };
        assert_eq!((busy.requests, busy.errors), (100, 1));
        assert!(
            (100..=125).contains(&busy.p50_us) && busy.p99_us < 200,
            "{busy:?}"
        );
        assert_eq!((idle.requests, idle.p99_us), (0, 0));
        for _ in 0..2 * SAMPLES {
            history.sample(&Stats::default(), CacheUse::default(), Resources::default());
            history.record_event("info", "something".into());
        }
        let all = history.read().base;
        assert_eq!(
            (all.samples.len(), all.events.len()),
            (SAMPLES, MAX_ENTRIES)
        );
    }
}
