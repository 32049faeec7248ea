//! Temporary exhaustion of disk space and file descriptors, and which errors leave a write's outcome unknown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use firn_engine::{Db, Error, Options, WriteBatch, WriteOptions};
use firn_io::Env;
use firn_io::exec::{Executor, ThreadPool};
use firn_io::fs::Fs;
use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule, Verdict};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::fs::os::OsFs;
use firn_io::rng::Rng;
use parking_lot::Mutex;

use crate::durability::faults::{Possible, faulty, history, key, reopen_and_check};
use crate::fixture::{Fixture, tiny};

fn advance_time(fixture: &Fixture, time: Duration) {
    for _ in 0..time.as_millis() / 100 {
        while fixture.exec.run_one() {}
        fixture.clock.advance(Duration::from_millis(100));
    }
}

fn put(db: &Db, key: &[u8], value: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(&db.default_namespace(), key, value).unwrap();
    batch
}

/// Fills the rest of the disk with an unrelated file.
fn fill(disk: &MemFs, capacity: u64) {
    let file = disk.open("/other".as_ref(), firn_io::fs::OpenMode::Create);
    let file = file.unwrap();
    let mut at = 0;
    while disk.used_bytes() < capacity {
        let len = (capacity - disk.used_bytes()).min(4096);
        if file.write_at(&vec![1; len as usize], at).is_err() {
            break;
        }
        at += len;
    }
}

#[test]
fn a_database_opens_on_a_full_disk() {
    const CAPACITY: u64 = 4 << 20;
    const KEYS: u64 = 400;
    let options = Options {
        ballast_bytes: 1 << 20,
        ..tiny()
    };
    for (is_closed, has_ballast) in [(true, true), (false, true), (true, false), (false, false)] {
        let context = format!("closed: {is_closed}, ballast: {has_ballast}");
        let fixture = Fixture::new(3);
        fixture.disk.set_capacity(CAPACITY);
        let db = fixture.open(options.clone()).unwrap();
        for number in 0..KEYS {
            db.put(&key(number), &[number as u8; 1000]).unwrap();
            fixture.step(3);
        }
        let disk = if is_closed {
            db.close().unwrap();
            fixture.disk.fork()
        } else {
            fixture.disk.crash(1, CrashMode::DropUnsynced)
        };
        disk.set_capacity(CAPACITY);
        if !has_ballast {
            disk.remove_file("/db/BALLAST".as_ref()).unwrap();
        }
        fill(&disk, CAPACITY);
        // Open twice: the second time the ballast is already gone.
        for round in 0..2 {
            let context = format!("{context}, round {round}");
            let fixture = Fixture::on(disk.clone(), 4);
            let db = fixture.open(options.clone());
            let db = db.unwrap_or_else(|e| panic!("{context}: {e}"));
            // In the second round, space freed from the ballast or the WAL may mean that the disk is no longer full.
            let is_full = round == 0;
            assert!(db.stats().disk_full || !is_full, "{context}");
            for number in 10..KEYS {
                let found = db.get(&key(number)).unwrap();
                assert_eq!(
                    found.as_deref(),
                    Some(&[number as u8; 1000][..]),
                    "{context}"
                );
            }
            match db.put(b"new", &[1; 100]) {
                Err(Error::DiskFull(_)) => {}
                result => assert!(!is_full && result.is_ok(), "{context}: {result:?}"),
            }
            for number in round * 5..round * 5 + 5 {
                db.delete(&key(number))
                    .unwrap_or_else(|e| panic!("{context}: {e}"));
                assert_eq!(db.get(&key(number)).unwrap(), None);
            }
            db.close().unwrap();
        }
        let fixture = Fixture::on(disk.clone(), 5);
        let db = fixture.open(options.clone()).unwrap();
        disk.remove_file("/other".as_ref()).unwrap();
        advance_time(&fixture, Duration::from_secs(5));
        db.put(b"new", &[1; 100])
            .unwrap_or_else(|e| panic!("{context}: {e}"));
        for number in 0..KEYS {
            assert_eq!(db.get(&key(number)).unwrap().is_some(), number >= 10);
        }
    }
}

#[test]
fn a_namespace_is_dropped_on_a_full_disk() {
    let (fixture, faults) = faulty(4);
    let db = fixture.open(tiny()).unwrap();
    let namespace = db.create_namespace("space").unwrap();
    let mut batch = WriteBatch::new();
    batch.put(&namespace, b"key", b"value").unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();
    let full = Rule::new(Fault::NoSpace).on(OpKind::Write);
    faults.add_rule(full.path_contains("MANIFEST"));
    db.drop_namespace("space").unwrap();
    let is_gone = |db: &Db| matches!(db.namespace("space"), Err(Error::NamespaceNotFound(_)));
    assert!(is_gone(&db));
    // The drop persists both after a crash and after space returns.
    let crashed = Fixture::on(fixture.disk.crash(1, CrashMode::DropUnsynced), 4);
    assert!(is_gone(&crashed.open(tiny()).unwrap()));
    faults.clear_rules();
    advance_time(&fixture, Duration::from_secs(3));
    db.create_namespace("space").unwrap();
    let namespace = db.namespace("space").unwrap();
    assert!(db.get_in(&namespace, b"key").unwrap().is_none());
}

#[test]
fn reads_work_with_more_files_than_the_open_file_limit() {
    const MAX_FILES: u64 = 128;
    const KEYS: u64 = 3000;
    let (fixture, faults) = faulty(7);
    faults.limit_open_files(MAX_FILES);
    let value = |number: u64| {
        let mut value = vec![0; if number.is_multiple_of(4) { 700 } else { 100 }];
        Rng::new(number).fill_bytes(&mut value);
        value
    };
    let mut db = fixture.open(tiny()).unwrap();
    for round in 0..2 {
        for number in 0..KEYS {
            if round == 0 {
                db.put(&key(number), &value(number)).unwrap();
                fixture.step(3);
            }
            let number = number * 997 % KEYS;
            if round == 1 {
                let found = db.get(&key(number)).unwrap();
                assert_eq!(found.as_deref(), Some(&value(number)[..]), "{number}");
            }
        }
        db.wait_idle().unwrap();
        let stats = db.stats();
        let tables: u64 = stats.levels.iter().map(|level| level.files).sum();
        assert!(
            tables > MAX_FILES / 8 && stats.blob_files > MAX_FILES / 16,
            "{stats:?}"
        );
        assert!(
            faults.open_files() <= MAX_FILES / 4,
            "{}",
            faults.open_files()
        );
        db.close().unwrap();
        db = fixture.open(tiny()).unwrap();
    }
}

/// Running out of file descriptors is transient and must not poison the WAL.
#[test]
fn too_many_open_files_poison_nothing() {
    for from in (0..4000).step_by(97) {
        let (fixture, faults) = faulty(8);
        let db = fixture.open(tiny()).unwrap();
        let from = from + faults.op_count();
        faults.set_hook(Box::new(move |number, info| {
            let opens = matches!(
                info.kind,
                OpKind::Open | OpKind::Create | OpKind::List | OpKind::SyncDir
            );
            if opens && (from..from + 60).contains(&number) {
                Verdict::Fail(Fault::NoFiles)
            } else {
                Verdict::Proceed
            }
        }));
        let context = format!("no descriptor from operation {from}");
        let mut possible = Possible::default();
        history(&fixture, &db, &mut possible, 8, &context);
        faults.clear_hooks();
        assert_eq!(db.stats().poisoned, None, "{context}");
        db.put(&key(0), b"after").unwrap();
        possible.acknowledged(key(0), Some(b"after".to_vec()));
        db.close().unwrap();
        reopen_and_check(fixture.disk.fork(), &possible, &context);
    }
}

#[test]
fn only_writes_after_a_failed_sync_have_a_known_outcome() {
    let (fixture, faults) = faulty(9);
    let db = fixture.open(tiny()).unwrap();
    db.put(b"before", b"1").unwrap();
    let reported = Arc::new(Mutex::new(None));
    let options = WriteOptions::sync();
    let waits = db.submit(put(&db, b"waits", b"1"), &options).unwrap();
    let submitted_ticket = db.submit(put(&db, b"asks", b"1"), &options).unwrap();
    // The fsync fails, but the data still reaches the disk.
    let rule = Rule::new(Fault::Io).on(OpKind::Sync).path_ends(".wal");
    faults.add_rule(rule.times(1));
    let report = Arc::clone(&reported);
    submitted_ticket.on_ack(Box::new(move |result| *report.lock() = result.err()));
    let errors = [
        db.put(b"writes", b"1").unwrap_err(),
        waits.wait().unwrap_err(),
        reported.lock().take().unwrap(),
    ];
    for error in &errors {
        assert!(error.is_outcome_unknown(), "{error}");
        assert!(matches!(error, Error::Poisoned(_)) && error.to_string().contains(".wal"));
    }
    let submitted = db.submit(put(&db, b"later", b"1"), &options);
    for error in [submitted.unwrap_err(), db.put(b"later", b"1").unwrap_err()] {
        assert!(matches!(error, Error::Poisoned(_)), "{error}");
        assert!(!error.is_outcome_unknown(), "{error}");
    }
    let seen = |db: &Db| {
        let keys = ["before", "waits", "asks", "writes", "later"];
        keys.map(|key| db.get(key.as_bytes()).unwrap().is_some())
    };
    assert_eq!(seen(&db), [true, false, false, false, false]);
    drop(db);
    let fixture = Fixture::on(fixture.disk.fork(), 9);
    let db = fixture.open(tiny()).unwrap();
    assert_eq!(seen(&db), [true, true, true, true, false]);
}

/// Waits until running jobs have released their references to the pool.
#[allow(clippy::disallowed_methods, reason = "waits for real threads")]
fn into_sole_owner(mut pool: Arc<ThreadPool>) -> ThreadPool {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match Arc::try_unwrap(pool) {
            Ok(pool) => return pool,
            Err(shared) => pool = shared,
        }
        assert!(Instant::now() < deadline, "the pool is still in use");
        std::thread::yield_now();
    }
}

/// No file may be deleted after close returns, because another process may own the directory.
#[test]
#[allow(
    clippy::disallowed_methods,
    reason = "simulates a slow disk in real time"
)]
fn close_waits_for_files_that_are_being_removed() {
    let dir = tempfile::tempdir().unwrap();
    let faults = FaultFs::new(Arc::new(OsFs::new()), 1);
    let is_closed = Arc::new(AtomicBool::new(false));
    let (closed, late) = (Arc::clone(&is_closed), Arc::new(AtomicBool::new(false)));
    let is_late = Arc::clone(&late);
    faults.set_hook(Box::new(move |_, info| {
        if info.kind == OpKind::Remove && info.path.extension() == Some("sst".as_ref()) {
            std::thread::sleep(Duration::from_millis(5));
            late.fetch_or(closed.load(Ordering::SeqCst), Ordering::SeqCst);
        }
        Verdict::Proceed
    }));
    let fs: Arc<dyn Fs> = Arc::new(faults);
    for round in 0..5 {
        let pool = Arc::new(ThreadPool::new(2));
        let env = Env {
            fs: Arc::clone(&fs),
            exec: pool.clone(),
            ..Env::os(1)
        };
        let db = Db::open_with(env, dir.path(), tiny()).unwrap();
        for number in 0..1000 {
            let batch = put(&db, &key(number), &[round; 100]);
            db.write(batch, &WriteOptions::buffered()).unwrap();
        }
        db.flush().unwrap();
        let namespace = db.default_namespace();
        db.compact_range(&namespace, None, None).unwrap();
        db.close().unwrap();
        is_closed.store(true, Ordering::SeqCst);
        // Dropping the pool joins its threads, so a deletion that outlived `close` has ended by the assertion.
        drop((namespace, db));
        drop(into_sole_owner(pool));
        assert!(!is_late.load(Ordering::SeqCst), "round {round}");
        is_closed.store(false, Ordering::SeqCst);
    }
}
