//! The collection of blob garbage, judged by counts.
#![allow(clippy::big_endian_bytes, reason = "keys sort by their numbers")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Db, Event, EventListener, Options, WriteBatch, WriteOptions};
use firn_io::clock::Clock;
use firn_io::fs::mem::MemFs;
use firn_io::fs::slow::SlowFs;
use firn_io::rng::Rng;
use parking_lot::Mutex;

use crate::fixture::{Fixture, tiny};

const TABLE_BYTES: u64 = 32 << 10;
const VALUE_BYTES: usize = 1_000;
const KEYS: u64 = 1_000;
/// A compaction may move this many times the size of an SSTable.
const MOVED_TABLES: u64 = 4;

fn options(table_bytes: u64) -> Options {
    Options {
        memtable_bytes: Some(table_bytes as usize),
        sstable_bytes: Some(table_bytes),
        log_segment_bytes: None,
        log_bytes: None,
        block_bytes: 2 << 10,
        l0_compaction_trigger: 7,
        level_ratio: 10,
        ..tiny()
    }
}

/// The level from which the last compaction took its inputs, and their bytes.
#[derive(Default)]
struct LastCompaction(Mutex<(usize, u64)>);

impl EventListener for LastCompaction {
    fn on_event(&self, event: &Event) {
        if let Event::CompactionBegin {
            level, input_bytes, ..
        } = event
        {
            *self.0.lock() = (*level, *input_bytes);
        }
    }
}

/// A database that checks the bounds of each background job.
struct Store {
    fixture: Fixture,
    disk: SlowFs,
    db: Db,
    last: Arc<LastCompaction>,
    table_bytes: u64,
    rng: Rng,
    /// The seed, the length and the expiry time of each key's value.
    model: BTreeMap<u64, (u64, usize, u64)>,
    moved_bytes: u64,
    /// The reads from a cold disk of the jobs that moved values.
    disk_reads: u64,
    peak_blob_bytes: u64,
}

fn value(seed: u64, len: usize) -> Vec<u8> {
    let mut value = vec![0; len];
    Rng::new(seed).fill_bytes(&mut value);
    value
}

impl Store {
    fn new(options: Options) -> Self {
        let memory = MemFs::new();
        let disk = SlowFs::new(Arc::new(memory.clone()));
        let fixture = Fixture::with_fs(memory, Arc::new(disk.clone()), 1);
        let table_bytes = options.sstable_bytes.unwrap();
        let db = fixture.open(options).unwrap();
        let last = Arc::new(LastCompaction::default());
        db.set_listener(last.clone());
        Self {
            fixture,
            disk,
            db,
            last,
            table_bytes,
            rng: Rng::new(7),
            model: BTreeMap::new(),
            moved_bytes: 0,
            disk_reads: 0,
            peak_blob_bytes: 0,
        }
    }

    /// A store whose blob files are about two thirds garbage, and of which nothing has been collected yet.
    fn neglected(table_bytes: u64, keys: u64, blob_garbage_ratio: f64) -> Self {
        let mut store = Self::new(Options {
            blob_garbage_ratio: 1.0,
            ..options(table_bytes)
        });
        store.load(keys, |_| VALUE_BYTES);
        for key in (0..keys).filter(|key| key % 3 != 0) {
            store.delete(key);
        }
        store
            .db
            .compact_range(&store.db.default_namespace(), None, None)
            .unwrap();
        store.db.close().unwrap();
        let options = Options {
            blob_garbage_ratio,
            ..options(table_bytes)
        };
        store.db = store.fixture.open(options).unwrap();
        store.db.set_listener(store.last.clone());
        store
    }

    fn run_jobs(&mut self) {
        loop {
            self.disk.evict();
            let reads_before = self.disk.read_waits();
            if !self.fixture.env.exec.run_one() {
                return;
            }
            let stats = self.db.stats();
            let moved = stats.counters.blob_bytes_relocated - self.moved_bytes;
            let (level, input_bytes) = *self.last.0.lock();
            assert!(moved <= MOVED_TABLES * self.table_bytes, "{moved}");
            assert!(input_bytes <= 25 * self.table_bytes, "{input_bytes}");
            if moved > 0 {
                assert_ne!(level, 0);
                self.disk_reads += self.disk.read_waits() - reads_before;
            }
            self.moved_bytes += moved;
            self.peak_blob_bytes = self.peak_blob_bytes.max(stats.blob_bytes);
        }
    }

    fn put(&mut self, key: u64, len: usize, lifetime_ms: Option<u64>) {
        let namespace = self.db.default_namespace();
        let seed = self.rng.next_u64();
        let value = value(seed, len);
        let expires_at_ms = lifetime_ms.map(|ms| self.fixture.clock.unix_ms() + ms);
        let mut batch = WriteBatch::new();
        match expires_at_ms {
            Some(at) => batch.put_expiring(&namespace, &key.to_be_bytes(), &value, at),
            None => batch.put(&namespace, &key.to_be_bytes(), &value),
        }
        .unwrap();
        self.db.write(batch, &WriteOptions::buffered()).unwrap();
        self.model
            .insert(key, (seed, len, expires_at_ms.unwrap_or(u64::MAX)));
        self.run_jobs();
    }

    fn delete(&mut self, key: u64) {
        let mut batch = WriteBatch::new();
        batch
            .delete(&self.db.default_namespace(), &key.to_be_bytes())
            .unwrap();
        self.db.write(batch, &WriteOptions::buffered()).unwrap();
        self.model.remove(&key);
        self.run_jobs();
    }

    fn load(&mut self, keys: u64, len_of: fn(u64) -> usize) {
        let mut order: Vec<_> = (0..keys).collect();
        self.rng.shuffle(&mut order);
        for key in order {
            self.put(key, len_of(key), None);
        }
    }

    /// Compares the store with the model, and returns the bytes of its live values.
    fn check(&self) -> u64 {
        let mut live_bytes = 0;
        for (key, &(seed, len, expires_at_ms)) in &self.model {
            let expected = (expires_at_ms > self.fixture.clock.unix_ms()).then(|| value(seed, len));
            assert_eq!(
                self.db.get(&key.to_be_bytes()).unwrap().as_deref(),
                expected.as_deref()
            );
            live_bytes += expected.map_or(0, |value| value.len() as u64);
        }
        assert!(self.db.verify().unwrap().is_clean());
        live_bytes
    }

    /// Replaces twice as many values as the store has, and checks the space and the evenness of the collection.
    fn churn(&mut self, keys: u64, mut replace: impl FnMut(&mut Self)) {
        const PERIODS: u64 = 10;
        let mut moved = Vec::new();
        for _ in 0..PERIODS {
            let before = self.moved_bytes;
            for _ in 0..2 * keys / PERIODS {
                replace(self);
            }
            moved.push(self.moved_bytes - before);
        }
        let live_bytes = self.check();
        let written = 2 * live_bytes / PERIODS;
        let one_job = MOVED_TABLES * self.table_bytes;
        let peak = self.peak_blob_bytes;
        let report = format!("{live_bytes} live, {peak} at most, moved {moved:?}");
        assert!(self.moved_bytes > 0, "{report}");
        assert!(
            moved
                .iter()
                .all(|&bytes| bytes <= written * 3 / 2 + one_job),
            "{report}"
        );
        assert!(peak <= live_bytes * 16 / 10, "{report}");
    }
}

fn overwrite(table_bytes: u64, keys: u64, len_of: fn(u64) -> usize) {
    let mut store = Store::new(options(table_bytes));
    store.load(keys, len_of);
    assert_eq!(store.moved_bytes, 0);
    store.churn(keys, |store| {
        let key = store.rng.below(keys);
        store.put(key, len_of(key), None);
    });
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn the_work_of_a_compaction_does_not_grow_with_the_store() {
    for keys in [KEYS, 10 * KEYS] {
        overwrite(TABLE_BYTES, keys, |_| VALUE_BYTES);
    }
}

#[test]
fn values_of_100_kb_are_collected_steadily() {
    overwrite(512 << 10, 250, |_| 100_000);
}

#[test]
fn values_of_mixed_sizes_are_collected_steadily() {
    overwrite(TABLE_BYTES, 3 * KEYS, |key| {
        [20, 100, 400, 600, 4_000][key as usize % 5]
    });
}

#[test]
fn deleted_values_are_collected_steadily() {
    let mut keys: Vec<_> = (0..3 * KEYS).map(firn_io::rng::mix).collect();
    let mut store = Store::new(options(TABLE_BYTES));
    for &key in &keys {
        store.put(key, VALUE_BYTES, None);
    }
    store.churn(3 * KEYS, |store| {
        let at = store.rng.index(keys.len());
        store.delete(keys[at]);
        keys[at] = store.rng.next_u64();
        store.put(keys[at], VALUE_BYTES, None);
    });
}

#[test]
fn expired_values_are_collected_steadily() {
    const LIVE_KEYS: u64 = 3 * KEYS;
    let put = |store: &mut Store| {
        store.fixture.clock.advance(Duration::from_millis(1));
        let key = store.rng.next_u64();
        let lifetime_ms = store.rng.between(1, 2 * LIVE_KEYS);
        store.put(key, VALUE_BYTES, Some(lifetime_ms));
    };
    let mut store = Store::new(options(TABLE_BYTES));
    for _ in 0..LIVE_KEYS {
        put(&mut store);
    }
    store.churn(LIVE_KEYS, put);
}

#[test]
fn a_backlog_is_collected_in_bounded_steps_with_long_reads_and_is_no_debt() {
    let mut store = Store::neglected(8 * TABLE_BYTES, 10 * KEYS, 0.5);
    let before = store.db.stats();
    assert_eq!(before.compaction_debt_bytes, 0);
    for _ in 0..10 {
        store.fixture.clock.advance(Duration::from_secs(1));
        store.run_jobs();
    }
    assert_eq!(store.db.stats().blob_garbage_bytes, 0);
    assert_eq!(store.moved_bytes, store.check());
    let values = store.moved_bytes / VALUE_BYTES as u64;
    assert!(
        (1..values / 8).contains(&store.disk_reads),
        "{} reads of {values} values",
        store.disk_reads
    );
}

#[test]
fn a_manual_compaction_returns_to_a_table_until_its_garbage_is_gone() {
    let store = Store::neglected(TABLE_BYTES, 10 * KEYS, 0.01);
    let mut read_bytes = 0;
    let on_step = |progress: firn_engine::CompactionProgress| {
        assert!(progress.read_bytes - read_bytes <= 18 * TABLE_BYTES);
        read_bytes = progress.read_bytes;
        std::ops::ControlFlow::Continue(())
    };
    store
        .db
        .compact_range_with(&store.db.default_namespace(), None, None, on_step)
        .unwrap();
    assert_eq!(store.db.stats().blob_garbage_bytes, 0);
    store.check();
}
