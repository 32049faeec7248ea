#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::{Clock, ManualClock};
use firn_io::exec::Stepper;
use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::SeededEntropy;

use super::*;
use crate::base::batch::Condition;
use crate::base::key::NamespaceId;
use crate::{Db, Error, Options, ReadSet};

struct Fixture {
    disk: MemFs,
    faults: FaultFs,
    db: Db,
}

fn open(disk: &MemFs) -> Fixture {
    let faults = FaultFs::new(Arc::new(disk.clone()), 1);
    let clock = Arc::new(ManualClock::new(1_700_000_000_000));
    let exec = Arc::new(Stepper::new(1, clock.clone()));
    let env = Env {
        fs: Arc::new(faults.clone()),
        clock,
        entropy: Arc::new(SeededEntropy::new(1)),
        exec: exec.clone(),
    };
    let options = Options {
        memory_bytes: 8 << 20,
        memtable_bytes: Some(16 << 10),
        log_segment_bytes: Some(32 << 10),
        ballast_bytes: 0,
        ..Options::default()
    };
    let db = Db::open_with(env, Path::new("/db"), options).unwrap();
    // Let the WAL allocate its reserve.
    exec.run_all();
    Fixture {
        disk: disk.clone(),
        faults,
        db,
    }
}

/// The default namespace.
const DEFAULT_NS: NamespaceId = NamespaceId(0);

/// Builds the queue items for these batches.
fn queued(db: &Db, batches: Vec<WriteBatch>) -> Vec<Write> {
    let batches = batches.into_iter().map(|batch| Write {
        reads: db.core().read_conditions(&batch).unwrap(),
        watched: db.core().watch_read_set(&batch, true).unwrap(),
        batch,
        yielding_thread: Some(std::thread::current().id()),
        has_yielded: false,
        result: None,
    });
    batches.collect()
}

/// Commits the batches as one group, as if their threads had arrived during another group's fsync.
fn write(db: &Db, batches: Vec<WriteBatch>) -> Vec<Result<Commit>> {
    let mut writes = queued(db, batches);
    db.core().write_group(&mut writes);
    writes
        .into_iter()
        .map(|write| write.result.expect("each write has a result"))
        .collect()
}

fn put(key: &[u8], value: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(DEFAULT_NS, key, value).unwrap();
    batch
}

#[test]
fn queued_writes_step_back_for_a_transaction_that_has_begun_to_run_alone() {
    let fixture = open(&MemFs::new());
    let db = &fixture.db;
    let keys = [&b"first"[..], b"own", b"second", b"impatient"];
    let mut writes = queued(db, keys.map(|key| put(key, b"")).into());
    let go_alone = || {
        let reservation = db.core().reservations.enter();
        reservation.go_alone();
        (reservation, std::thread::current().id())
    };
    let (reservation, owner) = std::thread::scope(|scope| scope.spawn(go_alone).join().unwrap());
    writes[1].yielding_thread = Some(owner);
    writes[3].yielding_thread = None;

    db.core().write_group(&mut writes);
    let stored = || keys.map(|key| db.get(key).unwrap().is_some());
    assert_eq!(stored(), [false, true, false, true]);
    for (write, is_stored) in writes.iter().zip(stored()) {
        assert_eq!(write.has_yielded, !is_stored);
        assert_eq!(matches!(write.result, Some(Ok(_))), is_stored);
    }

    drop(reservation);
    writes.retain(|write| write.has_yielded);
    db.core().write_group(&mut writes);
    assert_eq!(stored(), [true; 4]);
}

#[test]
fn a_read_set_is_checked_against_the_writes_since_its_first_check() {
    let fixture = open(&MemFs::new());
    let db = &fixture.db;
    let reading = |start: &[u8], end: Option<&[u8]>| {
        let mut reads = ReadSet::new();
        match end {
            Some(_) => reads.add_range(DEFAULT_NS, start, end, db.last_seqno()),
            None => reads.add_key(DEFAULT_NS, start, db.last_seqno()),
        }
        let mut batch = put(b"out", b"");
        batch.require_unchanged(reads);
        batch
    };
    let mut range_delete = WriteBatch::new();
    range_delete.delete_range(DEFAULT_NS, b"d", b"f").unwrap();
    let cases = [
        (put(b"b", b""), true),
        (range_delete, true),
        (reading(b"a", Some(b"c")), false),
        (reading(b"b", None), false),
        (reading(b"e", Some(b"g")), false),
        (reading(b"e", None), false),
        (reading(b"c", Some(b"d")), true),
        (reading(b"f", None), true),
        (reading(b"x", Some(b"z")), false),
        (reading(b"y", None), false),
    ];
    let (batches, wanted): (Vec<_>, Vec<_>) = cases.into_iter().unzip();
    let mut writes = queued(db, batches);
    db.put(b"y", b"").unwrap();
    db.flush().unwrap();
    db.core().write_group(&mut writes);
    for (index, write) in writes.into_iter().enumerate() {
        match write.result.unwrap() {
            Ok(_) => assert!(wanted[index], "{index}"),
            Err(error) => assert!(!wanted[index] && matches!(error, Error::Conflict)),
        }
    }
}

#[test]
fn each_batch_of_a_group_has_its_own_result() {
    let fixture = open(&MemFs::new());
    let (db, first) = (&fixture.db, fixture.db.put(b"a", b"0").unwrap());
    let mut absent = put(b"a", b"2");
    absent.require(DEFAULT_NS, b"a", Condition::Absent).unwrap();
    let mut exists = put(b"b", b"3");
    exists
        .require(DEFAULT_NS, b"new", Condition::Exists)
        .unwrap();
    let mut nowhere = WriteBatch::new();
    nowhere.put(NamespaceId(99), b"c", b"4").unwrap();
    let syncs = db.core().log().unwrap().stats().syncs;
    let results = write(
        db,
        vec![
            put(b"new", b"1"),
            put(b"a", b"1"),
            absent,
            exists,
            nowhere,
            put(b"d", b"5"),
            put(b"d", b"6"),
        ],
    );
    assert_eq!(
        db.core().log().unwrap().stats().syncs,
        syncs + 1,
        "one sync for all"
    );
    let numbers: Vec<_> = results
        .iter()
        .map(|result| result.as_ref().ok().map(|commit| commit.last.0 - first.0))
        .collect();
    let expected = [Some(1), Some(2), None, Some(3), None, Some(4), Some(5)];
    assert_eq!(numbers, expected, "{results:?}");
    let failed = matches!(results[2], Err(Error::ConditionFailed { .. }));
    assert!(failed, "{results:?}");
    let unknown = matches!(results[4], Err(Error::NamespaceNotFound(_)));
    assert!(unknown, "{results:?}");
    let expect = |db: &Db| {
        for (key, value) in [("new", "1"), ("a", "1"), ("b", "3"), ("d", "6")] {
            let found = db.get(key.as_bytes()).unwrap();
            assert_eq!(found.as_deref(), Some(value.as_bytes()), "{key}");
        }
    };
    expect(db);
    // Acknowledged writes survive a power loss.
    expect(&open(&fixture.disk.crash(1, CrashMode::DropUnsynced)).db);
}

#[test]
fn a_sync_that_fails_fails_for_the_whole_group() {
    let fixture = open(&MemFs::new());
    let rule = Rule::new(Fault::LostSync)
        .on(OpKind::Sync)
        .path_ends(".wal");
    fixture.faults.add_rule(rule.times(1));
    let results = write(&fixture.db, vec![put(b"a", b"1"), put(b"b", b"2")]);
    for result in &results {
        assert!(matches!(result, Err(Error::Poisoned(_))), "{result:?}");
    }
    assert_eq!(fixture.db.get(b"a").unwrap(), None);
}

#[test]
fn deletes_succeed_when_the_wal_has_no_space_for_their_group() {
    let fixture = open(&MemFs::new());
    let full = Rule::new(Fault::NoSpace)
        .on(OpKind::Allocate)
        .on(OpKind::Create);
    fixture.faults.add_rule(full);
    let mut delete = WriteBatch::new();
    delete.delete(DEFAULT_NS, b"gone").unwrap();
    let mut seen = [false; 2];
    // Once the current segment is full, the WAL cannot allocate another.
    for _ in 0..20 {
        let results = write(
            &fixture.db,
            vec![put(b"a", &[1; 4000]), delete.clone(), put(b"b", &[2; 4000])],
        );
        assert!(results[1].is_ok(), "{results:?}");
        for result in [&results[0], &results[2]] {
            match result {
                Ok(_) => seen[0] = true,
                Err(Error::DiskFull(_)) => seen[1] = true,
                Err(error) => panic!("{error}"),
            }
        }
    }
    assert_eq!(seen, [true; 2], "some fitted, and some did not");
}

/// A clock that stands still, and panics once after it was armed.
#[derive(Debug, Default)]
struct PanickingClock(AtomicBool);

impl Clock for PanickingClock {
    fn unix_ms(&self) -> u64 {
        0
    }

    fn monotonic(&self) -> Duration {
        assert!(!self.0.swap(false, Ordering::Relaxed), "on purpose");
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) {}
}

#[test]
fn a_thread_that_panics_acknowledges_no_durable_write() {
    let clock = Arc::new(PanickingClock::default());
    let env = Env {
        fs: Arc::new(MemFs::new()),
        clock: clock.clone(),
        entropy: Arc::new(SeededEntropy::new(1)),
        exec: Arc::new(Stepper::new(1, Arc::new(ManualClock::new(0)))),
    };
    let options = Options {
        memory_bytes: 8 << 20,
        ballast_bytes: 0,
        ..Options::default()
    };
    let db = Db::open_with(env, "/db", options).unwrap();
    // The first delete of a memtable reads the clock, after the group was appended to the WAL.
    let mut delete = WriteBatch::new();
    delete.delete(DEFAULT_NS, b"b").unwrap();
    let mut writes = queued(&db, vec![put(b"a", b"1"), delete]);
    clock.0.store(true, Ordering::Relaxed);
    let core = db.core();
    catch_unwind(AssertUnwindSafe(|| core.write_group(&mut writes))).unwrap_err();
    assert!(writes.iter().all(|write| write.result.is_none()));
    let refused = db.put(b"c", b"3");
    assert!(matches!(refused, Err(Error::Poisoned(_))), "{refused:?}");
}

#[test]
fn concurrent_acknowledged_writes_survive_a_power_loss() {
    const THREADS: u32 = 8;
    const WRITES: u32 = 150;
    let disk = MemFs::new();
    let env = Env {
        fs: Arc::new(disk.clone()),
        ..Env::os(2)
    };
    // Small memtables, so that rotations happen in the middle of groups.
    let options = Options {
        memory_bytes: 8 << 20,
        memtable_bytes: Some(16 << 10),
        ballast_bytes: 0,
        ..Options::default()
    };
    let db = Db::open_with(env, Path::new("/db"), options).unwrap();
    let namespace = db.default_namespace();
    let key = |thread: u32, number: u32| format!("{thread}/{number}").into_bytes();
    let increment = |db: &Db| {
        loop {
            let old = db.get_entry(&namespace, b"sum").unwrap();
            let (sum, condition) = match &old {
                Some(entry) => {
                    let sum = u32::from_le_bytes((*entry.value).try_into().unwrap());
                    (sum, Condition::VersionEquals(entry.version))
                }
                None => (0, Condition::Absent),
            };
            let mut batch = put(b"sum", &(sum + 1).to_le_bytes());
            batch.require(DEFAULT_NS, b"sum", condition).unwrap();
            match db.write(batch, &WriteOptions::sync()) {
                Ok(_) => break,
                Err(Error::ConditionFailed { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let (db, namespace) = (&db, &namespace);
            scope.spawn(move || {
                for number in 0..WRITES {
                    let (key, value) = (key(thread, number), [thread as u8; 100]);
                    let written = db.put(&key, &value).unwrap();
                    let entry = db.get_entry(namespace, &key).unwrap().unwrap();
                    assert_eq!((entry.version, &*entry.value), (written, &value[..]));
                    if number % 10 == 0 {
                        increment(db);
                    }
                }
            });
        }
    });
    let after = open(&disk.crash(1, CrashMode::DropUnsynced));
    for thread in 0..THREADS {
        for number in 0..WRITES {
            let value = after.db.get(&key(thread, number)).unwrap();
            assert_eq!(value.as_deref(), Some(&[thread as u8; 100][..]));
        }
    }
    let sum = after.db.get(b"sum").unwrap();
    let expected = (THREADS * WRITES / 10).to_le_bytes();
    assert_eq!(sum.as_deref(), Some(&expected[..]));
    drop(db);
}

/// Writes to the database from its destructor.
struct WriteOnDrop<'a>(&'a Db);

impl Drop for WriteOnDrop<'_> {
    fn drop(&mut self) {
        self.0.put(b"bye", b"1").unwrap();
    }
}

#[test]
fn a_write_during_an_unrelated_panic_succeeds() {
    let fixture = open(&MemFs::new());
    let unwinds = || {
        let _write_on_drop = WriteOnDrop(&fixture.db);
        panic!("on purpose");
    };
    catch_unwind(AssertUnwindSafe(unwinds)).unwrap_err();
    assert!(fixture.db.get(b"bye").unwrap().is_some());
    fixture.db.put(b"a", b"1").unwrap();
}
