//! Databases whose indexes and filters do not fit in memory.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_engine::{Db, Options, ScanOptions, WriteBatch, WriteOptions, formats, repair_dir};
use firn_io::Env;
use firn_io::exec::ThreadPool;
use firn_io::fs::fault::{FaultFs, OpKind, Verdict};
use firn_io::fs::mem::MemFs;
use firn_io::fs::slow::SlowFs;
use firn_io::nowait::NoWait;
use firn_io::rng::Rng;
use firn_io::work::Limit;

use crate::fixture::{DIR, Fixture};

const KEYS: u64 = 200_000;
const LOOKUPS: u64 = 1000;

fn key(number: u64) -> Vec<u8> {
    format!("key:{number:08}").into_bytes()
}

/// Options under which the data takes a few dozen tables.
fn roomy() -> Options {
    Options {
        memory_bytes: 64 << 20,
        memtable_bytes: Some(1 << 20),
        sstable_bytes: Some(256 << 10),
        block_bytes: 256,
        ballast_bytes: 0,
        ..Options::default()
    }
}

/// A cache of about a sixth of the indexes and filters.
fn cramped() -> Options {
    Options {
        cache_bytes: Some(96 << 10),
        ..roomy()
    }
}

/// A closed database with the even keys below `2 * KEYS` in one level, at this format version.
fn disk_with_data(format_version: u16) -> MemFs {
    let fixture = Fixture::new(1);
    let db = fixture.open(roomy()).unwrap();
    db.need_format_level(format_version).unwrap();
    let ns = db.default_namespace();
    for first in (0..KEYS).step_by(1000) {
        let mut batch = WriteBatch::new();
        for number in first..first + 1000 {
            batch
                .put(&ns, &key(2 * number), &number.to_le_bytes())
                .unwrap();
        }
        db.write(batch, &WriteOptions::buffered()).unwrap();
    }
    db.compact_range(&ns, None, None).unwrap();
    assert_eq!(db.format_level(), format_version);
    db.close().unwrap();
    fixture.disk
}

/// Counts the reads of SSTables.
#[derive(Debug, Default)]
struct TableReads {
    opens: AtomicU64,
    reads: AtomicU64,
    bytes: AtomicU64,
    largest_bytes: AtomicU64,
}

impl TableReads {
    fn of(disk: &MemFs) -> (FaultFs, Arc<Self>) {
        let fault = FaultFs::new(Arc::new(disk.clone()), 1);
        let counts = Arc::new(Self::default());
        let hook_counts = Arc::clone(&counts);
        fault.set_hook(Box::new(move |_, op| {
            if op.path.extension() == Some("sst".as_ref()) {
                let is_open = op.kind == OpKind::Open;
                hook_counts
                    .opens
                    .fetch_add(u64::from(is_open), Ordering::Relaxed);
                if op.kind == OpKind::Read {
                    hook_counts.reads.fetch_add(1, Ordering::Relaxed);
                    hook_counts.bytes.fetch_add(op.len, Ordering::Relaxed);
                    hook_counts
                        .largest_bytes
                        .fetch_max(op.len, Ordering::Relaxed);
                }
            }
            Verdict::Proceed
        }));
        (fault, counts)
    }

    /// The reads and their bytes since the last call.
    fn take(&self) -> (u64, u64) {
        let reads = self.reads.swap(0, Ordering::Relaxed);
        (reads, self.bytes.swap(0, Ordering::Relaxed))
    }
}

fn get_random_keys(db: &Db, rng: &mut Rng, exist: bool) {
    for _ in 0..LOOKUPS {
        let number = rng.below(KEYS);
        let found = db.get(&key(2 * number + u64::from(!exist))).unwrap();
        let expected = exist
            .then_some(&number.to_le_bytes()[..])
            .map(<[u8]>::to_vec);
        assert_eq!(found.map(|value| value.to_vec()), expected);
    }
}

fn assert_within_budget(db: &Db) {
    let memory = db.stats().memory;
    let budget = cramped().cache_bytes.unwrap() as u64;
    assert!(memory.tables + memory.block_cache <= budget, "{memory:?}");
}

/// Tables of earlier releases are paged as they are, and so are tables whose descriptors have to be closed.
#[test]
fn a_get_reads_two_pages_and_a_missing_key_one() {
    for format_version in [formats::SHARDED, formats::PAGED] {
        let disk = disk_with_data(format_version);
        for max_files in [None, Some(64)] {
            let (fault, counts) = TableReads::of(&disk);
            if let Some(max_files) = max_files {
                fault.limit_open_files(max_files);
            }
            let fixture = Fixture::with_fs(disk.clone(), Arc::new(fault), 1);
            let db = fixture.open(cramped()).unwrap();
            let mut rng = Rng::new(1);
            get_random_keys(&db, &mut rng, true);
            fixture.step(100);
            assert!(db.cache_stats().index_and_filter_bytes > 4 * (96 << 10));
            for (exist, max_reads_per_100) in [(true, 205), (false, 110)] {
                counts.take();
                get_random_keys(&db, &mut rng, exist);
                let (reads, bytes) = counts.take();
                let context =
                    format!("version {format_version}, {max_files:?} files, exist: {exist}");
                assert!(
                    reads * 100 <= max_reads_per_100 * LOOKUPS,
                    "{context}: {reads}"
                );
                assert!(bytes <= 3000 * LOOKUPS, "{context}: {bytes} bytes");
                assert_within_budget(&db);
            }
            let scan = db.scan(&db.default_namespace(), ScanOptions::all().reverse());
            assert_eq!(scan.unwrap().into_iter().count() as u64, KEYS);
            db.close().unwrap();
        }
    }
}

#[test]
fn a_table_with_a_page_map_opens_without_its_index_and_filter() {
    let disk = disk_with_data(formats::PAGED);
    let (fault, counts) = TableReads::of(&disk);
    let db = Fixture::with_fs(disk, Arc::new(fault), 1)
        .open(cramped())
        .unwrap();
    for number in (0..KEYS).step_by(2000) {
        db.get(&key(2 * number)).unwrap().unwrap();
    }
    let (_, bytes) = counts.take();
    assert!(
        bytes < db.cache_stats().index_and_filter_bytes / 2,
        "{bytes}"
    );
}

#[test]
fn the_inputs_of_a_compaction_share_its_memory_for_readahead() {
    const INPUTS: u64 = 6;
    let disk = MemFs::new();
    let (fault, counts) = TableReads::of(&disk);
    let options = Options {
        memory_bytes: 8 << 20,
        l0_compaction_trigger: 100,
        ballast_bytes: 0,
        ..Options::default()
    };
    let fixture = Fixture::with_fs(disk, Arc::new(fault), 1);
    let db = fixture.open(options).unwrap();
    let mut rng = Rng::new(1);
    for _ in 0..INPUTS {
        for number in 0..500 {
            let value = Vec::from_iter((0..1000).map(|_| rng.below(256) as u8));
            db.put(&key(number), &value).unwrap();
        }
        db.flush().unwrap();
    }
    assert_eq!(db.stats().levels[0].files, INPUTS);
    db.compact_range(&db.default_namespace(), None, None)
        .unwrap();
    let largest_bytes = counts.largest_bytes.load(Ordering::Relaxed);
    assert!(INPUTS * largest_bytes <= 512 << 10, "{largest_bytes}");
}

#[test]
fn threads_that_miss_at_once_open_each_table_once() {
    let disk = disk_with_data(formats::SHARDED);
    let (fault, counts) = TableReads::of(&disk);
    let env = Env {
        exec: Arc::new(ThreadPool::new(2)),
        ..Fixture::with_fs(disk, Arc::new(fault), 1).env
    };
    let db = Db::open_with(env, DIR, cramped()).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| get_random_keys(&db, &mut Rng::new(1), true));
        }
    });
    let tables: u64 = db.stats().levels.iter().map(|level| level.files).sum();
    assert_eq!(counts.opens.load(Ordering::Relaxed), tables);
    db.close().unwrap();
}

#[test]
fn indexes_and_filters_become_resident_again_when_the_data_shrinks() {
    let fixture = Fixture::on(disk_with_data(formats::PAGED), 1);
    let db = fixture.open(cramped()).unwrap();
    let ns = db.default_namespace();
    get_random_keys(&db, &mut Rng::new(1), true);
    let mut batch = WriteBatch::new();
    batch
        .delete_range(&ns, &key(0), &key(2 * KEYS - 10_000))
        .unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();
    db.compact_range(&ns, None, Some(&key(2 * KEYS - 10_000)))
        .unwrap();
    db.get(&key(2 * KEYS - 2)).unwrap().unwrap();
    fixture.step(100);
    let stats = db.cache_stats();
    assert!(stats.resident_bytes > 0);
    assert_eq!(stats.resident_bytes, stats.index_and_filter_bytes);
}

#[test]
fn block_reads_filter_checks_and_hits_are_counted() {
    let disk = disk_with_data(formats::PAGED);
    for (options, is_paged) in [(roomy(), false), (cramped(), true)] {
        let db = Fixture::on(disk.clone(), 1).open(options).unwrap();
        let mut rng = Rng::new(1);
        get_random_keys(&db, &mut rng, false);
        let counters = db.stats().counters;
        // A key between two tables is checked against no filter.
        assert!((LOOKUPS - 5..=LOOKUPS).contains(&counters.filter_checks));
        assert!((1..30).contains(&counters.filter_false_positives));
        let outcomes = counters.filter_negatives + counters.filter_false_positives;
        assert_eq!(outcomes, counters.filter_checks);

        get_random_keys(&db, &mut rng, true);
        let counters = db.stats().counters;
        let stats = db.cache_stats();
        let lookups = LOOKUPS + counters.filter_false_positives;
        assert_eq!(stats.data.hits + stats.data.misses, lookups);
        assert_eq!(stats.index.hits + stats.index.misses, lookups);
        let misses = stats.data.misses + stats.index.misses + stats.filter.misses;
        assert_eq!(counters.block_reads, misses);
        assert!(counters.block_read_bytes > 100 * counters.block_reads);
        assert_eq!(stats.index.misses > 0, is_paged);
        assert_eq!(stats.filter.misses > 0, is_paged);
        db.close().unwrap();
    }
}

#[test]
fn a_multi_get_waits_once_for_all_partitions_and_once_for_all_blocks() {
    let disk = disk_with_data(formats::PAGED);
    let slow = SlowFs::new(Arc::new(disk.clone()));
    let db = Fixture::with_fs(disk, Arc::new(slow.clone()), 1)
        .open(cramped())
        .unwrap();
    get_random_keys(&db, &mut Rng::new(1), true);
    slow.evict();
    let before = slow.read_waits();
    let keys: Vec<Vec<u8>> = (0..100).map(|i| key(2 * i * (KEYS / 100))).collect();
    let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    let found = db.multi_get(&db.default_namespace(), &keys).unwrap();
    assert_eq!(found.iter().flatten().count(), 100);
    let waits = slow.read_waits() - before;
    assert!((1..=3).contains(&waits), "{waits}");
}

#[test]
fn a_scan_that_reads_ahead_waits_once_for_the_indexes_and_once_for_the_blocks() {
    const UPPER_RUNS: u64 = 2;
    let disk = disk_with_data(formats::PAGED);
    let slow = SlowFs::new(Arc::new(disk.clone()));
    let db = Fixture::with_fs(disk, Arc::new(slow.clone()), 1)
        .open(cramped())
        .unwrap();
    let ns = db.default_namespace();
    for run in 0..UPPER_RUNS {
        let mut batch = WriteBatch::new();
        for number in (run..KEYS).step_by(50) {
            batch.put(&ns, &key(2 * number + 1), b"upper").unwrap();
        }
        db.write(batch, &WriteOptions::buffered()).unwrap();
        db.flush().unwrap();
    }
    get_random_keys(&db, &mut Rng::new(1), true);
    let mut rng = Rng::new(2);
    for entries in [10, 100, 1000] {
        for reverse in [false, true] {
            let bound = key(KEYS / 2 + rng.below(KEYS));
            let options = if reverse {
                ScanOptions::within(..bound).reverse()
            } else {
                ScanOptions::within(bound..)
            };
            slow.evict();
            let before = slow.read_waits();
            let mut scan = db.scan(&ns, options).unwrap();
            scan.read_ahead(entries);
            for _ in 0..entries {
                assert!(scan.next().unwrap());
            }
            let waits = slow.read_waits() - before;
            // A scan that crosses into another table also waits for the index of that one.
            assert!((1..=3).contains(&waits), "{entries} {reverse}: {waits}");
        }
    }
}

#[test]
fn an_event_loop_does_not_copy_a_large_value_from_a_memtable() {
    const LIMIT_NANOS: usize = 10_000;
    let db = Fixture::new(1).open(roomy()).unwrap();
    db.put(b"small", b"value").unwrap();
    db.put(b"large", &vec![0; 256 << 10]).unwrap();
    let _no_wait = NoWait::enter();
    let limit = Limit::enter(LIMIT_NANOS);
    assert!(db.get(b"small").unwrap().is_some());
    assert!(db.get(b"large").is_err() && limit.is_exceeded());
}

#[test]
fn a_scan_reads_ahead_in_blob_files() {
    let disk = MemFs::new();
    let slow = SlowFs::new(Arc::new(disk.clone()));
    let db = Fixture::with_fs(disk, Arc::new(slow.clone()), 1)
        .open(roomy())
        .unwrap();
    let mut value = vec![0; 5000];
    Rng::new(1).fill_bytes(&mut value);
    for number in 0..100 {
        db.put(&key(number), &value).unwrap();
    }
    db.flush().unwrap();
    for options in [ScanOptions::all(), ScanOptions::all().reverse()] {
        slow.evict();
        let before = slow.read_waits();
        let mut scan = db.scan(&db.default_namespace(), options).unwrap();
        let mut count = 0;
        while scan.next().unwrap() {
            assert_eq!(scan.value(), value);
            count += 1;
        }
        assert_eq!(count, 100);
        let waits = slow.read_waits() - before;
        assert!((1..=15).contains(&waits), "{waits}");
    }
}

/// Older builds refuse version 6, so a database that gains nothing by it keeps its version.
#[test]
fn the_format_version_is_raised_once_the_data_is_large() {
    let fixture = Fixture::new(1);
    let options = Options {
        memory_bytes: 8 << 20,
        min_blob_bytes: usize::MAX,
        ballast_bytes: 0,
        ..Options::default()
    };
    let db = fixture.open(options.clone()).unwrap();
    let mut value = vec![0; 1 << 20];
    Rng::new(1).fill_bytes(&mut value);
    for number in 0..36 {
        db.put(&key(number), &value).unwrap();
        db.flush().unwrap();
        if number == 28 {
            assert_eq!(db.format_level(), formats::OLDEST);
        }
    }
    assert_eq!(db.format_level(), formats::PAGED);
    db.close().unwrap();

    // Without any manifest, repair learns the version from the tables.
    for path in fixture.disk.files() {
        if path.to_string_lossy().contains("MANIFEST") {
            fixture.env.fs.remove_file(&path).unwrap();
        }
    }
    repair_dir(&fixture.env, Path::new(DIR), &options, &mut |_| {}).unwrap();
    let db = fixture.open(options).unwrap();
    assert_eq!(db.format_level(), formats::PAGED);
    assert_eq!(db.get(&key(35)).unwrap().unwrap(), &value[..]);
}
