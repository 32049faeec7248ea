//! `maxmemory`: the store size above which commands that add data are rejected.
//!
//! Redis applies the limit to memory. Here it applies to data files plus memtables, and is checked periodically instead
//! of on every write. Deleted data counts until it is compacted, so memtables are flushed while the limit is exceeded,
//! to start compaction.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_engine::Stats;

/// How long the result of a size check is cached.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// The `maxmemory` limit and the cached result of its last check.
#[derive(Debug, Default)]
pub struct MaxMemory {
    /// The limit, or 0 for none.
    max_bytes: AtomicU64,
    /// Whether the configuration has set a limit. It then applies to all protocols, and otherwise to Redis commands.
    is_configured: AtomicBool,
    is_reached: AtomicBool,
    checked_ms: AtomicU64,
    flushed_ms: AtomicU64,
}

impl MaxMemory {
    /// Sets the limit. 0 removes it.
    pub fn set(&self, bytes: u64) {
        self.checked_ms.store(0, Ordering::Relaxed);
        self.max_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the limit of the configuration, which applies to all protocols. 0 means none.
    pub fn configure(&self, bytes: u64) {
        self.is_configured.store(bytes > 0, Ordering::Relaxed);
        self.set(bytes);
    }

    #[inline]
    pub(crate) fn is_configured(&self) -> bool {
        self.is_configured.load(Ordering::Relaxed)
    }

    /// The limit in bytes, if one is set.
    pub fn bytes(&self) -> Option<u64> {
        let max = self.max_bytes.load(Ordering::Relaxed);
        (max > 0).then_some(max)
    }

    /// Whether a limit is set and the store exceeds it.
    pub(crate) fn is_reached(&self, now: Duration, get_stats: impl FnOnce() -> Stats) -> bool {
        match self.bytes() {
            None => false,
            Some(max) => self.check(max, now, get_stats),
        }
    }

    /// Whether a flush is due while the limit is exceeded. Returns `true` once per interval.
    pub(crate) fn wants_flush(&self, now: Duration) -> bool {
        let now = now.as_millis() as u64 + 1;
        let last = self.flushed_ms.load(Ordering::Relaxed);
        let is_flush_due =
            last == 0 || now.saturating_sub(last) >= FLUSH_INTERVAL.as_millis() as u64;
        is_flush_due
            && self
                .flushed_ms
                .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }

    #[cold]
    fn check(&self, max: u64, now: Duration, get_stats: impl FnOnce() -> Stats) -> bool {
        let now = now.as_millis() as u64 + 1;
        let checked = self.checked_ms.load(Ordering::Relaxed);
        if checked == 0 || now.saturating_sub(checked) >= CHECK_INTERVAL.as_millis() as u64 {
            let stats = get_stats();
            // The WAL is not counted, because its files are preallocated.
            let size = stats.disk_bytes + stats.memory.memtables;
            self.is_reached.store(size > max, Ordering::Relaxed);
            self.checked_ms.store(now, Ordering::Relaxed);
        }
        self.is_reached.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_sampled_periodically() {
        let max_memory = MaxMemory::default();
        let at = Duration::from_millis;
        let of = |disk_bytes| {
            move || Stats {
                disk_bytes,
                ..Stats::default()
            }
        };
        assert!(!max_memory.is_reached(at(0), of(1_000)), "no limit is set");
        max_memory.set(100);
        assert!(max_memory.is_reached(at(1), of(101)));
        assert!(
            max_memory.is_reached(at(50), of(99)),
            "the result is cached"
        );
        assert!(!max_memory.is_reached(at(200), of(100)));
        max_memory.set(99);
        assert!(
            max_memory.is_reached(at(201), of(100)),
            "the limit has changed"
        );
        max_memory.set(0);
        assert!(!max_memory.is_reached(at(400), of(1_000)));
    }
}
