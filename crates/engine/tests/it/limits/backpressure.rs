//! Writers that must not wait: they are refused at once, and admitted later whatever their size.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use firn_engine::{Db, Error, Options, Result, WriteBatch, WriteOptions};
use firn_io::clock::Clock;
use firn_io::fs::fault::{FaultFs, OpKind, Verdict};
use firn_io::fs::mem::MemFs;
use firn_io::nowait::NoWait;

use crate::fixture::{Fixture, tiny};

const AT_ONCE: WriteOptions = WriteOptions {
    durability: firn_engine::Durability::Buffered,
    max_delay: Some(Duration::ZERO),
};

fn submit(db: &Db, key: u64, bytes: usize, options: &WriteOptions) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(
        &db.default_namespace(),
        format!("{key:08}").as_bytes(),
        &vec![7; bytes],
    )?;
    db.submit(batch, options).map(drop)
}

/// Writes without running background jobs until a write is refused. Returns the key of that write.
fn write_until_refused(fixture: &Fixture, db: &Db, options: &WriteOptions) -> u64 {
    let started = fixture.clock.monotonic();
    let refused = (0..10_000).find_map(|key| Some((key, submit(db, key, 300, options).err()?)));
    let (key, error) = refused.expect("a refusal");
    assert!(matches!(error, Error::Overloaded { .. }), "{error}");
    assert_eq!(fixture.clock.monotonic(), started, "a writer slept");
    assert_eq!(db.stats().counters.flushes, 0, "a writer ran a flush");
    assert_eq!(db.get(format!("{key:08}").as_bytes()).unwrap(), None);
    key
}

#[test]
fn a_writer_that_must_not_wait_prepares_no_wal_segment() {
    let fixture = Fixture::new(1);
    let options = Options {
        memtable_bytes: Some(8 << 20),
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    let used = fixture.disk.used_bytes();
    let key = write_until_refused(&fixture, &db, &AT_ONCE);
    assert_eq!(fixture.disk.used_bytes(), used);
    fixture.step(u64::MAX);
    submit(&db, key, 300, &AT_ONCE).unwrap();
    // A record that is larger than any segment gets one of its own, also if small writes come in between.
    submit(&db, 0, 100_000, &AT_ONCE).unwrap_err();
    fixture.step(u64::MAX);
    submit(&db, 1, 300, &AT_ONCE).unwrap();
    fixture.step(u64::MAX);
    submit(&db, 0, 100_000, &AT_ONCE).unwrap();
}

#[test]
fn a_writer_that_must_not_wait_learns_of_a_full_disk() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    fixture.step(u64::MAX);
    fixture.disk.set_capacity(fixture.disk.used_bytes());
    write_until_refused(&fixture, &db, &AT_ONCE);
    fixture.step(u64::MAX);
    let error = submit(&db, 0, 300, &AT_ONCE).unwrap_err();
    assert!(matches!(error, Error::DiskFull(_)), "{error}");
}

#[test]
fn a_guarded_writer_waits_for_no_flush() {
    let fixture = Fixture::new(1);
    let options = Options {
        log_segment_bytes: Some(1 << 20),
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    let _guard = NoWait::enter();
    let key = write_until_refused(&fixture, &db, &WriteOptions::buffered());
    fixture.step(u64::MAX);
    submit(&db, key, 300, &WriteOptions::buffered()).unwrap();
}

/// Runs `meanwhile` while another thread's `write` hangs in the allocation of a WAL segment.
fn during_allocation(write: impl FnOnce(&Db, WriteBatch) + Send, meanwhile: impl FnOnce(&Db)) {
    let disk = MemFs::new();
    let faults = Arc::new(FaultFs::new(Arc::new(disk.clone()), 1));
    let fixture = Fixture::with_fs(disk, faults.clone(), 1);
    let db = fixture.open(tiny()).unwrap();
    let turn = Arc::new(Barrier::new(2));
    let disk_turn = Arc::clone(&turn);
    faults.set_hook(Box::new(move |_, op| {
        if op.kind == OpKind::Allocate {
            disk_turn.wait();
            disk_turn.wait();
        }
        Verdict::Proceed
    }));
    // This record needs a segment of its own.
    let mut large = WriteBatch::new();
    large
        .put(&db.default_namespace(), b"large", &[7; 10_000])
        .unwrap();
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| write(&db, large));
        turn.wait();
        let outcome = catch_unwind(AssertUnwindSafe(|| meanwhile(&db)));
        turn.wait();
        outcome
    });
    outcome.unwrap();
    faults.clear_hooks();
    assert!(db.get(b"large").unwrap().is_some());
    submit(&db, 2, 10, &AT_ONCE).unwrap();
}

#[test]
fn a_writer_that_must_not_wait_does_not_queue_behind_one_that_waits_for_the_disk() {
    // The leader of a group of durable writes waits for its segment under the commit lock.
    let write = |db: &Db, batch| {
        db.write(batch, &WriteOptions::sync()).unwrap();
    };
    during_allocation(write, |db| {
        let refused = submit(db, 2, 10, &AT_ONCE);
        assert!(matches!(refused, Err(Error::Overloaded { .. })));
    });
}

#[test]
fn a_writer_that_waits_for_a_wal_segment_holds_up_no_other() {
    let write = |db: &Db, batch| {
        db.write(batch, &WriteOptions::buffered()).unwrap();
    };
    during_allocation(write, |db| submit(db, 2, 10, &AT_ONCE).unwrap());
}

/// A server samples the statistics on the threads that serve its connections.
#[test]
fn statistics_do_not_wait_for_a_write_of_the_manifest() {
    use firn_io::fs::slow::{DiskWait, SlowFs};

    let disk = firn_io::fs::mem::MemFs::new();
    let slow = SlowFs::new(Arc::new(disk.clone()));
    let db = Fixture::with_fs(disk, Arc::new(slow.clone()), 1)
        .open(tiny())
        .unwrap();
    slow.stop(DiskWait::Sync);
    std::thread::scope(|threads| {
        threads.spawn(|| db.create_namespace("other").unwrap());
        while slow.stopped_threads() == 0 {
            std::thread::yield_now();
        }
        assert_eq!(db.stats().namespaces.len(), 1);
        slow.resume();
    });
}
