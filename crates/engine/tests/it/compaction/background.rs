//! Background work as seen through the public API: write stalls, failing jobs, namespace drops, checkpoints, and
//! closing while jobs run.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, OnceLock, Weak};
use std::time::Duration;

use firn_engine::{
    Compression, Db, Error, Event, EventListener, Options, ScanOptions, WatchOptions, WriteBatch,
    WriteOptions,
};

use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::fs::os::OsFs;
use firn_io::fs::{Fs, OpenMode};

use crate::fixture::{Fixture, tiny};

fn key(number: u64) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

/// Puts `keys` keys.
fn fill(db: &Db, keys: u64) {
    let namespace = db.default_namespace();
    for number in 0..keys {
        let mut batch = WriteBatch::new();
        batch.put(&namespace, &key(number), &[7; 100]).unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
    }
}

fn faulty(seed: u64) -> (Fixture, Arc<FaultFs>) {
    let disk = MemFs::new();
    let inner: Arc<dyn Fs> = Arc::new(disk.clone());
    let faults = Arc::new(FaultFs::new(inner, seed));
    (Fixture::with_fs(disk, faults.clone(), seed), faults)
}

/// Advances the clock and runs the jobs that become due.
fn advance_time(fixture: &Fixture, time: Duration) {
    for _ in 0..time.as_millis() / 100 {
        fixture.clock.advance(Duration::from_millis(100));
        fixture.step(u64::MAX);
    }
}

/// A database of two tables that overlap.
fn two_tables(fixture: &Fixture) -> Db {
    let options = Options {
        l0_compaction_trigger: 4,
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    for round in 0..2 {
        for number in 0..40 {
            db.put(&key(2 * number + round), b"value").unwrap();
        }
        db.flush().unwrap();
    }
    db.wait_idle().unwrap();
    db
}

/// Reads over several L0 runs above a large last level trigger an intra-L0 compaction, which changes no read result.
#[test]
fn reads_trigger_a_compaction_of_l0_runs() {
    let fixture = Fixture::new(7);
    let options = Options {
        memtable_bytes: Some(4 << 20),
        l0_compaction_trigger: 100,
        compression: Compression::None,
        sstable_bytes: Some(1 << 20),
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    let namespace = db.default_namespace();
    fill(&db, 30_000);
    db.compact_range(&namespace, None, None).unwrap();
    let files = |level: usize| {
        let levels = db.stats().levels;
        let mut levels = levels.iter().filter(|l| l.level == level);
        levels.next().map_or(0, |l| l.files)
    };
    let base = files(6);
    assert_eq!((files(0), base > 2), (0, true));

    let change = |round: u8| {
        let mut batch = WriteBatch::new();
        for number in (0..30_000).step_by(50 + usize::from(round)) {
            batch.put(&namespace, &key(number), &[round; 10]).unwrap();
        }
        let numbers = 1000 * u64::from(round)..1000 * u64::from(round) + 100;
        batch
            .delete_range(&namespace, &key(numbers.start), &key(numbers.end))
            .unwrap();
        batch.delete(&namespace, &key(numbers.end + 7)).unwrap();
        batch
            .put(&namespace, &key(numbers.start + 5), &[round; 2000])
            .unwrap();
        let expires = if round == 1 { 1_000 } else { 1 << 50 };
        batch
            .put_expiring(&namespace, &key(numbers.end + 9), b"soon", expires)
            .unwrap();
        db.write(batch, &WriteOptions::sync()).unwrap();
        db.flush().unwrap();
    };
    change(1);
    let snapshot = db.snapshot();
    change(2);
    change(1);
    let all = |scan: firn_engine::Scan| scan.into_iter().map(Result::unwrap).collect::<Vec<_>>();
    let now = || all(db.scan(&namespace, ScanOptions::all()).unwrap());
    let scan_snapshot = || all(snapshot.scan(&namespace, ScanOptions::all()).unwrap());
    let before = (now(), scan_snapshot());
    assert_ne!(before.0, before.1);
    assert_eq!(files(0), 3);
    let read = |what: &str| {
        for _ in 0..100 {
            for _ in 0..64 {
                let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
                assert!(scan.next().unwrap());
            }
            fixture.step(u64::MAX);
            if files(0) < 2 {
                return;
            }
        }
        panic!("{what}: {} files", files(0));
    };
    read("three");
    assert_eq!((files(0), files(6)), (1, base));
    assert!((now(), scan_snapshot()) == before);
    // A newer flush lies above the merged file.
    change(3);
    let before = (now(), before.1);
    assert_eq!(files(0), 2);
    read("two");
    assert_eq!(files(0), 1);
    assert!((now(), scan_snapshot()) == before);
    assert!(db.verify().unwrap().is_clean());
    db.compact_range(&namespace, None, None).unwrap();
    assert_eq!(files(0), 0);
    assert!((now(), scan_snapshot()) == before);
}

/// After a compaction the cache holds the hot data from the new files, and nothing else.
#[test]
fn cached_blocks_are_cached_again_after_a_compaction() {
    let fixture = Fixture::new(7);
    let options = Options {
        cache_bytes: Some(1 << 20),
        l0_compaction_trigger: 100,
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    let namespace = db.default_namespace();
    let read = |keys: std::ops::Range<u64>| {
        let before = db.stats().counters.cache_misses;
        for number in keys {
            assert!(db.get(&key(number)).unwrap().is_some());
        }
        db.stats().counters.cache_misses - before
    };
    fill(&db, 2000);
    db.compact_range(&namespace, None, None).unwrap();
    assert!(read(500..1000) > 100);
    assert_eq!(read(500..1000), 0);
    for number in (0..2000).step_by(100) {
        db.put(&key(number), b"another").unwrap();
    }
    db.flush().unwrap();
    let blocks = db.stats().memory.block_cache;
    db.compact_range(&namespace, None, None).unwrap();
    let after = db.stats().memory.block_cache;
    assert!(after.abs_diff(blocks) < blocks / 10, "{blocks}, {after}");
    assert!(read(500..1000) < 10);
    assert!(read(1000..1500) > 100);
}

/// Scans or point reads over two overlapping tables trigger one compaction, and no more after that.
#[test]
fn reads_across_several_tables_trigger_a_compaction() {
    for scans in [true, false] {
        let fixture = Fixture::new(7);
        let db = two_tables(&fixture);
        let namespace = db.default_namespace();
        let sources = || db.stats().levels.iter().map(|l| l.files).sum::<u64>();
        assert_eq!(sources(), 2);
        let read = |times: usize| {
            for _ in 0..times {
                if scans {
                    let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
                    assert!(scan.next().unwrap());
                } else {
                    assert!(db.get(&key(2)).unwrap().is_some());
                }
            }
            fixture.step(u64::MAX);
        };
        read(64);
        assert_eq!(sources(), 2, "too early");
        read(if scans { 1 << 10 } else { 1 << 16 });
        assert_eq!(sources(), 1, "scans: {scans}");
        let compactions = db.stats().counters.compactions;
        read(1 << 14);
        assert_eq!(db.stats().counters.compactions, compactions);
        assert_eq!(
            db.scan(&namespace, ScanOptions::all())
                .unwrap()
                .into_iter()
                .count(),
            80
        );
    }
}

/// A flush waits for a WAL fsync only if necessary: another namespace or a watch needs the WAL, or a durable write is
/// pending.
#[test]
fn a_flush_waits_for_the_wal_when_required() {
    struct Case {
        name: &'static str,
        changefeed_bytes: u64,
        other_namespace: bool,
        pending: bool,
        watched: bool,
        waits: bool,
    }
    let case = |name, waits| Case {
        name,
        changefeed_bytes: 0,
        other_namespace: false,
        pending: false,
        watched: false,
        waits,
    };
    let cases = [
        case("one namespace", false),
        Case {
            other_namespace: true,
            ..case("another namespace needs the log", true)
        },
        Case {
            pending: true,
            ..case("a durable write that waits", true)
        },
        Case {
            watched: true,
            ..case("a watch that is open", true)
        },
        Case {
            changefeed_bytes: 1 << 20,
            ..case("segments kept for watches", true)
        },
    ];
    for case in cases {
        let fixture = Fixture::new(1);
        let options = Options {
            background_sync: None,
            changefeed_bytes: case.changefeed_bytes,
            ..tiny()
        };
        let db = fixture.open(options).unwrap();
        let other = db.create_namespace("other").unwrap();
        let main = db.default_namespace();
        let buffered = WriteOptions::buffered();
        let put = |ns, key: &[u8], options: &WriteOptions| {
            let mut batch = WriteBatch::new();
            batch.put(ns, key, b"value").unwrap();
            db.submit(batch, options).unwrap()
        };
        let watch = db.watch(WatchOptions::default()).unwrap();
        let watch = case.watched.then_some(watch);
        if case.other_namespace {
            let _ = put(&other, b"first", &buffered);
        }
        let _ = put(&main, b"key", &buffered);
        if case.pending {
            let _ = put(&main, b"key", &WriteOptions::sync());
        }
        let before = db.stats().counters.log_syncs;
        db.flush().unwrap();
        let waited = db.stats().counters.log_syncs > before;
        assert_eq!(waited, case.waits, "{}", case.name);
        drop(watch);
        // The flushed data is durable whether or not the flush waited for the WAL.
        let after = Fixture::on(fixture.disk.crash(1, CrashMode::DropUnsynced), 1);
        let db = after.open(tiny()).unwrap();
        assert_eq!(db.get(b"key").unwrap().as_deref(), Some(&b"value"[..]));
        db.put(b"key", b"newer").unwrap();
        assert_eq!(db.get(b"key").unwrap().as_deref(), Some(&b"newer"[..]));
        db.close().unwrap();
        assert!(after.open(tiny()).unwrap().verify().unwrap().is_clean());
    }
}

#[test]
fn a_stall_over_many_small_memtables_ends() {
    let fixture = Fixture::new(1);
    let options = Options {
        max_write_delay: Some(Duration::from_secs(60)),
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..40 {
        let namespace = db.create_namespace(&format!("space{number}")).unwrap();
        batch.put(&namespace, b"key", &[7; 4000]).unwrap();
    }
    db.write(batch, &WriteOptions::sync()).unwrap();
    // No single memtable is full, but the total is over budget: several must be flushed to end the stall.
    db.put(b"after", b"1").unwrap();
    let memtables = db.stats().memory.memtables;
    assert!(memtables < 4 * (16 << 10), "{memtables} bytes");
}

/// An explicit flush returns its own result, not the error of an earlier flush.
#[test]
fn scans_over_scattered_tombstones_flush_them_away() {
    let fixture = faulty(1).0;
    let db = fixture.open(Options::default()).unwrap();
    let (namespace, mut batch) = (db.default_namespace(), WriteBatch::new());
    for number in 0..10_000 {
        match number % 50 {
            0 => batch.put(&namespace, &key(number), b"value").unwrap(),
            _ => batch.delete(&namespace, &key(number)).unwrap(),
        };
    }
    db.write(batch, &WriteOptions::buffered()).unwrap();
    let scan = |times| {
        for _ in 0..times {
            let all = db.scan(&namespace, ScanOptions::all()).unwrap();
            assert_eq!(all.into_iter().count(), 200);
        }
        fixture.step(u64::MAX);
        db.stats().counters.flushes
    };
    assert_eq!(scan(2), 0);
    assert_eq!(scan(30), 1);
    let bytes: u64 = db.levels(&namespace).iter().map(|level| level.bytes).sum();
    assert!(bytes < 10_000, "the tombstones were kept: {bytes} bytes");
}

#[test]
fn a_manual_flush_does_not_return_an_earlier_error() {
    let (fixture, faults) = faulty(4);
    let db = fixture.open(tiny()).unwrap();
    db.put(b"key", b"1").unwrap();
    faults.add_rule(
        Rule::new(Fault::NoSpace)
            .on(OpKind::Write)
            .path_ends(".sst"),
    );
    for _ in 0..2 {
        let error = db.flush().unwrap_err();
        assert!(error.is_out_of_space(), "{error}");
    }
    faults.clear_rules();
    // No time has passed, so the automatic retry is not due yet. The explicit flush must still succeed.
    db.flush().unwrap();
    db.checkpoint(Path::new("/copy")).unwrap();
    assert_eq!(db.get(b"key").unwrap().as_deref(), Some(&b"1"[..]));
}

#[test]
fn a_failing_compaction_does_not_block_flushes() {
    let (fixture, faults) = faulty(2);
    let db = fixture.open(tiny()).unwrap();
    let namespace = db.create_namespace("space").unwrap();
    faults.add_rule(Rule::new(Fault::Io).on(OpKind::Read).path_ends(".sst"));
    for number in 0..1500u64 {
        let mut batch = WriteBatch::new();
        batch
            .put(&namespace, &key(number % 100), &[7; 200])
            .unwrap();
        db.write(batch, &WriteOptions::sync())
            .unwrap_or_else(|e| panic!("put {number}: {e}"));
        fixture.step(2);
    }
    db.flush().unwrap();
    assert!(db.stats().background_error.is_some());
    assert!(db.wait_idle().is_err());
    // Dropping the namespace removes the failing work, and the next retry clears the error.
    db.drop_namespace("space").unwrap();
    advance_time(&fixture, Duration::from_secs(60));
    assert_eq!(db.stats().background_error, None);
    db.wait_idle().unwrap();
}

/// Fills a small disk, calls `delete` with the number of keys written, and checks that puts succeed again.
fn free_space_by(delete: impl Fn(&Fixture, &Db, u64)) {
    let fixture = Fixture::new(3);
    fixture.disk.set_capacity(4 << 20);
    let options = Options {
        ballast_bytes: 1 << 20,
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    let mut number = 0u64;
    let mut fill = |value_bytes: usize| {
        let error = loop {
            match db.put(&key(number), &vec![number as u8; value_bytes]) {
                Ok(_) => number += 1,
                Err(error) => break error,
            }
            fixture.step(3);
            assert!(number < 100_000, "the disk never filled up");
        };
        assert!(matches!(error, Error::DiskFull(_)), "{error}");
        advance_time(&fixture, Duration::from_secs(5));
    };
    // Smaller puts may still fit, and a store that is idle finds more to free.
    for value_bytes in [3000, 3000, 100, 3000, 100, 100] {
        fill(value_bytes);
    }
    assert!(db.stats().disk_full);
    delete(&fixture, &db, number);
    advance_time(&fixture, Duration::from_secs(50));
    db.put(b"again", b"1")
        .unwrap_or_else(|e| panic!("{e}; {} bytes used", fixture.disk.used_bytes()));
}

#[test]
fn a_range_delete_frees_space_on_a_full_disk() {
    free_space_by(|_, db, _| {
        let mut batch = WriteBatch::new();
        let namespace = db.default_namespace();
        batch.delete_range(&namespace, &[], &[0xff]).unwrap();
        db.write(batch, &WriteOptions::sync()).unwrap();
    });
}

#[test]
fn a_few_deletes_free_space_on_a_full_disk() {
    free_space_by(|fixture, db, keys| {
        for number in 0..keys / 4 {
            db.delete(&key(number)).unwrap();
            if number % 50 == 0 {
                advance_time(fixture, Duration::from_millis(500));
            }
        }
    });
}

#[test]
fn a_failed_namespace_drop_keeps_the_data() {
    let (fixture, faults) = faulty(4);
    let db = fixture.open(tiny()).unwrap();
    let namespace = db.create_namespace("space").unwrap();
    let mut batch = WriteBatch::new();
    batch.put(&namespace, b"key", b"value").unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();
    faults.add_rule(
        Rule::new(Fault::Io)
            .on(OpKind::Write)
            .path_contains("MANIFEST")
            .times(1),
    );
    db.drop_namespace("space").unwrap_err();
    assert!(matches!(
        db.namespace("space"),
        Err(Error::NamespaceNotFound(_))
    ));
    // The WAL that only this namespace needs must be retained while a restart could still find the namespace.
    for number in 0..500u64 {
        db.put(&key(number), &[7; 100]).unwrap();
        fixture.step(2);
    }
    db.flush().unwrap();
    {
        let crashed = Fixture::on(fixture.disk.fork(), 4);
        let db = crashed.open(tiny()).unwrap();
        if let Ok(namespace) = db.namespace("space") {
            let found = db.get_in(&namespace, b"key").unwrap();
            assert_eq!(found.as_deref(), Some(&b"value"[..]));
        }
    }
    // The drop can be retried.
    db.drop_namespace("space").unwrap();
    db.create_namespace("space").unwrap();
    let namespace = db.namespace("space").unwrap();
    assert!(db.get_in(&namespace, b"key").unwrap().is_none());
}

/// Blocks a compaction until the database starts closing.
#[derive(Default)]
struct BlockingListener {
    db: OnceLock<Weak<Db>>,
    started: AtomicBool,
    closed: AtomicBool,
    ended_late: AtomicBool,
}

impl EventListener for BlockingListener {
    fn on_event(&self, event: &Event) {
        match event {
            Event::CompactionBegin { .. } => {
                self.started.store(true, Ordering::SeqCst);
                while let Some(db) = self.db.get().and_then(Weak::upgrade)
                    && db.get(b"key").is_ok()
                {
                    std::thread::yield_now();
                }
            }
            Event::CompactionEnd { .. } => {
                let late = self.closed.load(Ordering::SeqCst);
                self.ended_late.fetch_or(late, Ordering::SeqCst);
            }
            _ => {}
        }
    }
}

#[test]
fn close_waits_for_a_manual_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let db = Arc::new(Db::open(dir.path().join("db"), tiny()).unwrap());
    fill(&db, 2000);
    db.wait_idle().unwrap();
    // A single L0 file does not trigger a background compaction.
    fill(&db, 50);
    let listener = Arc::new(BlockingListener::default());
    listener.db.set(Arc::downgrade(&db)).unwrap();
    db.set_listener(listener.clone());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let namespace = db.default_namespace();
            match db.compact_range(&namespace, None, None) {
                Ok(()) | Err(Error::Closed(_)) => {}
                Err(error) => panic!("{error}"),
            }
        });
        while !listener.started.load(Ordering::SeqCst) {
            std::thread::yield_now();
        }
        db.close().unwrap();
        listener.closed.store(true, Ordering::SeqCst);
    });
    assert!(!listener.ended_late.load(Ordering::SeqCst));
    assert!(matches!(
        db.compact_range(&db.default_namespace(), None, None),
        Err(Error::Closed(_))
    ));
}

#[test]
fn extreme_option_values_are_accepted() {
    let fixture = Fixture::new(5);
    let options = Options {
        memtable_bytes: Some(usize::MAX),
        cache_bytes: None,
        sstable_bytes: Some(u64::MAX),
        log_segment_bytes: Some(64 << 10),
        log_bytes: Some(u64::MAX),
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    fill(&db, 1000);
    db.flush().unwrap();
    assert!(db.get(&key(999)).unwrap().is_some());
    db.close().unwrap();
    db.close().unwrap();
    assert!(matches!(db.get(&key(999)), Err(Error::Closed(_))));
}

#[test]
fn two_checkpoints_of_one_name_do_not_mix() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path().join("db"), tiny()).unwrap();
    fill(&db, 3000);
    let copy = |round: u32| dir.path().join(format!("copy{round}"));
    for round in 0..4 {
        let barrier = Barrier::new(2);
        let results = std::thread::scope(|scope| {
            let checkpoint = || {
                barrier.wait();
                db.checkpoint(&copy(round)).is_ok()
            };
            let other = scope.spawn(checkpoint);
            u32::from(checkpoint()) + u32::from(other.join().unwrap())
        });
        assert_eq!(results, 1);
        check(&copy(round));
    }
    let report = db.verify().unwrap();
    assert!(report.is_clean(), "{:?}", report.problems);
}

#[test]
fn a_checkpoint_removes_only_an_incomplete_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path().join("db"), tiny()).unwrap();
    fill(&db, 3000);
    let (copy, partial) = (dir.path().join("copy"), dir.path().join("copy.partial"));
    // A foreign directory with the name of the scratch directory stays as it is.
    let fs: std::sync::Arc<dyn firn_io::fs::Fs> = std::sync::Arc::new(OsFs::new());
    fs.create_dir_all(&partial).unwrap();
    let foreign_file = partial.join("000001.sst");
    fs.open(&foreign_file, OpenMode::CreateNew).unwrap();
    // The leftover of an interrupted checkpoint is removed.
    let left = firn_io::fs::scratch::ScratchDir::create(&fs, &partial).unwrap();
    let incomplete = left.path().join("000001.sst");
    fs.open(&incomplete, OpenMode::CreateNew).unwrap();
    drop(left);
    db.checkpoint(&copy).unwrap();
    let names = fs.list(dir.path()).unwrap().into_iter();
    let names: Vec<_> = names.map(|entry| entry.name).collect();
    assert_eq!(names, ["copy", "copy.partial", "db"]);
    assert!(fs.exists(&foreign_file).unwrap());
    check(&copy);
}

fn check(dir: &Path) {
    let db = Db::open(dir, tiny()).unwrap();
    for number in 0..3000u64 {
        assert!(db.get(&key(number)).unwrap().is_some());
    }
}

/// Tables are preloaded by the job that wrote them, and in the background after a restart.
#[test]
fn the_first_read_finds_tables_open() {
    let (fixture, faults) = faulty(11);
    let read_tables = |db: &Db| {
        let before = faults.op_count();
        // The key is within the table's range but rejected by its filter, so an open table needs no I/O.
        assert!(db.get(&[&key(50)[..], b"?"].concat()).unwrap().is_none());
        faults.op_count() - before
    };
    let db = fixture.open(tiny()).unwrap();
    fill(&db, 100);
    db.flush().unwrap();
    assert_eq!(read_tables(&db), 0);
    db.close().unwrap();
    drop(db);

    let db = fixture.open(tiny()).unwrap();
    fixture.step(u64::MAX);
    assert_eq!(read_tables(&db), 0);
}

#[test]
#[cfg(target_os = "linux")]
fn existing_and_new_tables_are_mapped_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), Options::default()).unwrap();
    let add_table = |name: &str| {
        let namespace = db.namespace_or_create(name).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(&namespace, b"key", b"value").unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
        db.flush().unwrap();
        db.wait_idle().unwrap();
        assert_eq!(&*db.get_in(&namespace, b"key").unwrap().unwrap(), b"value");
    };
    let mapped = || {
        let maps = OsFs::new().open(Path::new("/proc/self/maps"), OpenMode::Read);
        let mut text = vec![0; 4 << 20];
        let len = maps.unwrap().read_at(&mut text, 0).unwrap();
        let text = String::from_utf8_lossy(&text[..len]);
        let dir_name = dir.path().file_name().unwrap().to_str().unwrap();
        let is_table = |line: &&str| line.contains(dir_name) && line.ends_with(".sst");
        text.lines().filter(is_table).count()
    };
    add_table("one");
    assert_eq!(mapped(), 0);
    db.map_tables();
    assert_eq!(mapped(), 1);
    add_table("two");
    assert_eq!(mapped(), 2);
}
