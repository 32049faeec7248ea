//! Estimates the keys of a namespace that is too large to count, at a cost that does not grow with its size.
//!
//! The engine draws larger and larger samples until the estimate is precise. An estimate is reused until 2 % of the
//! keys may have been written or have expired, or until a range is deleted.

use std::collections::BTreeMap;

use firn_engine::key_sample::{KeySample, StoredEntries};
use firn_engine::{Db, Namespace, Result};
use parking_lot::Mutex;

use super::{MAX_EXACT_COUNT, Tally};

/// The sizes of successive samples, in data blocks.
const SAMPLE_BLOCKS: [u64; 4] = [256, 1_024, 4_096, 16_384];
/// The standard error, as a fraction of the keys, at which no larger sample is drawn.
const MAX_ERROR: f64 = 0.02;
/// An estimate is reused until `1 / KEYS_PER_CHANGE` of the keys may have changed.
const KEYS_PER_CHANGE: u64 = 50;
/// An exact count is made only if it scans at most this many stored entries per key of `max_exact`. Old versions and
/// tombstones count as entries.
const ENTRIES_PER_COUNTED_KEY: u64 = 8;

/// The last sample of each namespace, by its id.
#[derive(Debug)]
pub(crate) struct Samples {
    /// A namespace with at most this many keys is left to an exact count.
    max_exact: u64,
    last: Mutex<BTreeMap<u32, KeySample>>,
}

impl Default for Samples {
    fn default() -> Self {
        Self {
            max_exact: MAX_EXACT_COUNT,
            last: Mutex::default(),
        }
    }
}

/// An upper bound on the number of keys written or deleted since `sample`, not counting range deletes.
fn changes_since(sample: &KeySample, stored: StoredEntries) -> u64 {
    let writes = stored.version.0.saturating_sub(sample.stored.version.0);
    writes.max(stored.entries.abs_diff(sample.stored.entries))
}

fn is_current(sample: &KeySample, stored: StoredEntries, now_ms: u64) -> bool {
    changes_since(sample, stored) <= sample.keys / KEYS_PER_CHANGE
        && stored.range_delete_version <= sample.stored.range_delete_version
        && now_ms < sample.stable_until_ms
}

impl Samples {
    /// Estimates the keys of a namespace. Returns `None` if they are few enough to count exactly. Blocks.
    pub(crate) fn estimate(
        &self,
        db: &Db,
        namespace: &Namespace,
        now_ms: u64,
    ) -> Result<Option<Tally>> {
        let stored = db.stored_entries(namespace);
        if stored.entries <= self.max_exact {
            return Ok(None);
        }
        let id = namespace.id().0;
        // Requests that arrive during a sample wait for it, and reuse it.
        let mut samples = self.last.lock();
        let mut sample = samples.get(&id).copied();
        if sample.is_some_and(|last| self.is_countable(&last, changes_since(&last, stored))) {
            return Ok(None);
        }
        if !sample.is_some_and(|last| is_current(&last, stored, now_ms)) {
            let new = self.draw(db, namespace)?;
            let namespaces = db.namespaces();
            samples.retain(|id, _| namespaces.iter().any(|ns| ns.id().0 == *id));
            samples.insert(id, new);
            sample = Some(new);
        }
        let sample = sample.filter(|sample| !self.is_countable(sample, 0));
        Ok(sample.map(|sample| Tally {
            keys: sample.keys,
            expiring: sample.expiring,
            expiry_sum_ms: u128::from(sample.mean_expiry_ms) * u128::from(sample.expiring),
        }))
    }

    fn draw(&self, db: &Db, namespace: &Namespace) -> Result<KeySample> {
        let mut sample = KeySample::default();
        for blocks in SAMPLE_BLOCKS {
            sample = db.sample_keys(namespace, blocks)?;
            if sample.error <= sample.keys as f64 * MAX_ERROR || self.is_countable(&sample, 0) {
                break;
            }
        }
        Ok(sample)
    }

    /// Whether the namespace may be small enough for an exact count, after `changes` further writes.
    fn is_countable(&self, sample: &KeySample, changes: u64) -> bool {
        let fewest_keys = sample.keys.saturating_sub((3.0 * sample.error) as u64);
        fewest_keys.saturating_add(changes) <= self.max_exact
            && sample.scan_entries.saturating_add(changes)
                <= self.max_exact * ENTRIES_PER_COUNTED_KEY
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use firn_engine::{Options, ScanOptions, WriteBatch, WriteOptions};
    use firn_io::Env;
    use firn_io::clock::{Clock, ManualClock};

    use super::*;

    const KEYS: u64 = 120_000;
    const START_MS: u64 = 1_000_000;

    struct Store {
        db: Db,
        ns: Namespace,
        clock: Arc<ManualClock>,
        samples: Samples,
        _dir: tempfile::TempDir,
    }

    fn key(n: u64) -> Vec<u8> {
        format!("app:{n:07}").into_bytes()
    }

    impl Store {
        fn new(max_exact: u64) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let clock = Arc::new(ManualClock::new(START_MS));
            let mut env = Env::os(2);
            env.clock = clock.clone();
            // No compaction removes the old versions.
            let options = Options {
                l0_compaction_trigger: 100,
                ..Options::default()
            };
            let db = Db::open_with(env, dir.path().join("db"), options).unwrap();
            let samples = Samples {
                max_exact,
                ..Samples::default()
            };
            Self {
                ns: db.default_namespace(),
                db,
                clock,
                samples,
                _dir: dir,
            }
        }

        fn write(
            &self,
            numbers: impl Iterator<Item = u64>,
            add: impl for<'a> Fn(&'a mut WriteBatch, &[u8]) -> Result<&'a mut WriteBatch>,
        ) {
            let mut batch = WriteBatch::new();
            for n in numbers {
                add(&mut batch, &key(n)).unwrap();
            }
            self.db.write(batch, &WriteOptions::buffered()).unwrap();
        }

        fn put(&self, numbers: impl Iterator<Item = u64>, value_bytes: usize) {
            let value = vec![7; value_bytes];
            self.write(numbers, |batch, key| batch.put(&self.ns, key, &value));
        }

        fn delete_range(&self, start: u64, end: u64) {
            self.write(start..=start, |batch, start| {
                batch.delete_range(&self.ns, start, &key(end))
            });
        }

        fn estimate(&self) -> Option<Tally> {
            self.samples
                .estimate(&self.db, &self.ns, self.clock.unix_ms())
                .unwrap()
        }

        /// Compares the estimate with a scan, before and after a flush.
        #[track_caller]
        fn check(&self) {
            let mut scan = self.db.scan(&self.ns, ScanOptions::all()).unwrap();
            let mut all = Tally::default();
            while scan.next().unwrap() {
                all.add(scan.expires_at_ms());
            }
            drop(scan);
            for _ in 0..2 {
                let tally = self.estimate().unwrap();
                let allowed = all.keys / 10;
                assert!(
                    tally.keys.abs_diff(all.keys) <= allowed,
                    "{tally:?} for {all:?}"
                );
                assert!(
                    tally.expiring.abs_diff(all.expiring) <= allowed,
                    "{tally:?} for {all:?}"
                );
                self.db.flush().unwrap();
            }
        }
    }

    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn estimates_follow_overwrites_deletes_expiry_and_range_deletes() {
        let store = Store::new(0);
        let ns = &store.ns;
        store.put(0..KEYS, 20);
        store.check();
        store.put(0..KEYS, 20);
        store.check();
        // Blocks with very different numbers of entries.
        store.put(0..KEYS / 20, 1_000);
        store.check();
        store.write(KEYS..2 * KEYS, |batch, key| batch.delete(ns, key));
        store.check();
        let expiry_ms = START_MS + 5_000;
        store.write((0..KEYS).step_by(2), |batch, key| {
            batch.put_expiring(ns, key, b"", expiry_ms)
        });
        store.check();
        let tally = store.estimate().unwrap();
        assert_eq!(
            tally.expiry_sum_ms / u128::from(tally.expiring),
            expiry_ms.into()
        );
        store.clock.advance(Duration::from_secs(5));
        store.check();
        store.delete_range(KEYS / 4, KEYS / 2);
        store.check();
        store.write((0..KEYS).filter(|n| n % 20 != 1), |batch, key| {
            batch.delete(ns, key)
        });
        store.check();
        store.delete_range(0, 2 * KEYS);
        assert_eq!(store.db.stored_entries(ns).entries, 0);
        assert_eq!(store.estimate(), None);
        store.put(0..10, 20);
        store.check();
    }

    #[test]
    fn a_sample_reads_a_small_part_and_is_reused() {
        let store = Store::new(1_000);
        store.put(0..KEYS, 200);
        store.db.flush().unwrap();
        let lookups = || {
            let counters = store.db.stats().counters;
            counters.cache_hits + counters.cache_misses
        };
        let before = lookups();
        assert_eq!(store.estimate().unwrap().keys, KEYS);
        let sampled = lookups();
        assert!(
            (1..KEYS / 20).contains(&(sampled - before)),
            "{}",
            sampled - before
        );
        store.put(0..100, 200);
        assert_eq!(store.estimate().unwrap().keys, KEYS);
        assert_eq!(lookups(), sampled);
    }

    #[test]
    fn few_keys_among_many_entries_are_counted_exactly() {
        let store = Store::new(10_000);
        for _ in 0..3 {
            store.put(0..10_000, 20);
            store.db.flush().unwrap();
        }
        assert_eq!(store.estimate(), None);
        store.put(0..KEYS, 20);
        assert!(store.estimate().is_some());
        store.delete_range(100, KEYS);
        assert_eq!(store.estimate(), None);
    }
}
