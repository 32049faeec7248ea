//! A frozen file system, on which every write blocks: a thread under a [`NoWait`] guard must keep running.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Barrier, RwLock};
use std::time::Duration;

use firn_engine::{Db, Error, Options, Result, Ticket, WriteBatch, WriteOptions};
use firn_io::fs::fault::{FaultFs, OpKind, Verdict};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::nowait::{self, NoWait};

use crate::fixture::Fixture;

const SEGMENT_BYTES: u64 = 1 << 20;
/// Only a failing test waits this long.
const GIVE_UP_AFTER: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Default)]
struct Writes {
    /// Locked for writing while the file system is frozen.
    freeze: RwLock<()>,
    has_blocked: AtomicBool,
    under_guard: AtomicU64,
}

struct World {
    fixture: Fixture,
    faults: Arc<FaultFs>,
    db: Db,
    writes: Arc<Writes>,
}

fn options(is_mapped: bool) -> Options {
    Options {
        log_mapped: is_mapped,
        log_segment_bytes: Some(SEGMENT_BYTES),
        ..Options::default()
    }
}

impl World {
    fn new(options: Options) -> Self {
        let disk = MemFs::new();
        let faults = Arc::new(FaultFs::new(Arc::new(disk.clone()), 1));
        faults.set_overwrites_in_place(true);
        let fixture = Fixture::with_fs(disk, faults.clone(), 1);
        let db = fixture.open(options).unwrap();
        fixture.step(u64::MAX);
        let writes = Arc::new(Writes::default());
        let seen = Arc::clone(&writes);
        faults.set_hook(Box::new(move |_, op| {
            if matches!(op.kind, OpKind::Write | OpKind::MapWrite) {
                let is_guarded = u64::from(nowait::is_active());
                seen.under_guard.fetch_add(is_guarded, Ordering::SeqCst);
                if seen.freeze.try_read().is_err() {
                    seen.has_blocked.store(true, Ordering::SeqCst);
                    drop(seen.freeze.read());
                }
            }
            Verdict::Proceed
        }));
        Self {
            fixture,
            faults,
            db,
            writes,
        }
    }

    fn submit(&self, key: u64, bytes: usize, options: &WriteOptions) -> Result<Ticket> {
        let namespace = self.db.default_namespace();
        let mut batch = WriteBatch::new();
        batch.put(&namespace, &key.to_le_bytes(), &vec![7; bytes])?;
        self.db.submit(batch, options)
    }

    /// Freezes the file system until `blocked` hangs in a write and `event_loop` has run under a guard.
    fn while_frozen(&self, blocked: impl FnOnce() + Send, event_loop: impl FnOnce() + Send) {
        let freeze = self.writes.freeze.write().unwrap();
        std::thread::scope(|threads| {
            threads.spawn(blocked);
            while !self.writes.has_blocked.load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
            let (sender, receiver) = channel();
            threads.spawn(move || {
                let _guard = NoWait::enter();
                let _ = sender.send(catch_unwind(AssertUnwindSafe(event_loop)));
            });
            let mut outcome = Err(RecvTimeoutError::Timeout);
            for _ in 0..GIVE_UP_AFTER.div_duration_f64(POLL_INTERVAL) as u64 {
                self.fixture.clock.advance(POLL_INTERVAL);
                outcome = receiver.recv_timeout(POLL_INTERVAL);
                if outcome.is_ok() {
                    break;
                }
            }
            drop(freeze);
            if let Err(panic) = outcome.expect("the event loop has blocked") {
                resume_unwind(panic);
            }
        });
    }
}

#[test]
fn a_guarded_sync_write_touches_no_file() {
    for is_mapped in [false, true] {
        for value_bytes in [3_000, 100_000] {
            let world = World::new(options(is_mapped));
            let keys = 3 * SEGMENT_BYTES / value_bytes as u64;
            let mut last = None;
            for key in 0..keys {
                let submit = || {
                    let _guard = NoWait::enter();
                    world.submit(key, value_bytes, &WriteOptions::sync())
                };
                let ticket = submit().or_else(|_| {
                    // The next segment is not ready.
                    world.fixture.step(u64::MAX);
                    submit()
                });
                last = Some(ticket.unwrap());
            }
            assert_eq!(world.writes.under_guard.load(Ordering::SeqCst), 0);
            last.unwrap().wait().unwrap();
            let after_power_loss = world.fixture.disk.crash(1, CrashMode::DropUnsynced);
            let fixture = Fixture::on(after_power_loss, 2);
            let db = fixture.open(options(is_mapped)).unwrap();
            for key in 0..keys {
                assert!(db.get(&key.to_le_bytes()).unwrap().is_some(), "{key}");
            }
        }
    }
}

#[test]
fn a_blocked_sync_holds_up_no_guarded_writer() {
    for is_mapped in [false, true] {
        let world = World::new(options(is_mapped));
        let first = {
            let _guard = NoWait::enter();
            world.submit(0, 10, &WriteOptions::sync()).unwrap()
        };
        let sync = || {
            first.wait().unwrap();
        };
        world.while_frozen(sync, || {
            drop(world.submit(1, 100_000, &WriteOptions::sync()).unwrap());
            let buffered = world.submit(2, 10, &WriteOptions::buffered());
            assert!(matches!(buffered, Err(Error::Overloaded { .. })));
        });
        let retried = world.submit(2, 10, &WriteOptions::buffered());
        retried.unwrap().wait().unwrap();
        assert!(world.db.get(&1u64.to_le_bytes()).unwrap().is_some());
    }
}

#[test]
fn a_blocked_append_holds_up_no_guarded_thread() {
    let world = World::new(options(true));
    let db = &world.db;
    db.put(b"cached", b"value").unwrap();
    // The statistics list the WAL's segments only after a flush.
    db.flush().unwrap();
    db.put(b"cached", b"value").unwrap();
    let append = || drop(world.submit(0, 10, &WriteOptions::buffered()).unwrap());
    world.while_frozen(append, || {
        for options in [WriteOptions::sync(), WriteOptions::buffered()] {
            let refused = world.submit(1, 10, &options);
            assert!(matches!(refused, Err(Error::Overloaded { .. })));
        }
        assert!(db.get(b"cached").unwrap().is_some());
        assert_eq!(db.stats().namespaces.len(), 1);
    });
    let retried = world.submit(1, 10, &WriteOptions::sync());
    retried.unwrap().wait().unwrap();
}

#[test]
fn a_blocked_sync_marker_holds_up_no_guarded_writer() {
    let world = World::new(options(true));
    world.db.put(b"key", b"value").unwrap();
    world.db.sync().unwrap();
    world.fixture.clock.advance(Duration::from_secs(1));
    let write_marker = || world.fixture.step(u64::MAX);
    world.while_frozen(write_marker, || {
        drop(world.submit(0, 10, &WriteOptions::sync()).unwrap());
    });
}

#[test]
fn a_blocked_manifest_holds_up_no_rotation() {
    const MEMTABLE_BYTES: usize = 256 << 10;
    let world = World::new(Options {
        memtable_bytes: Some(MEMTABLE_BYTES),
        ..options(true)
    });
    let db = &world.db;
    db.put(b"key", b"value").unwrap();
    // The flush pauses after its edit of the manifest, when it opens its table.
    let turn = Arc::new(Barrier::new(2));
    let flush_turn = Arc::clone(&turn);
    let has_paused = AtomicBool::new(false);
    world.faults.set_after_hook(Box::new(move |_, op| {
        let is_table = op.path.extension() == Some("sst".as_ref());
        if op.kind == OpKind::Open && is_table && !has_paused.swap(true, Ordering::SeqCst) {
            flush_turn.wait();
            flush_turn.wait();
        }
    }));
    std::thread::scope(|threads| {
        threads.spawn(|| db.flush().unwrap());
        turn.wait();
        db.sync().unwrap();
        let write_manifest = || drop(db.create_namespace("other").unwrap());
        world.while_frozen(write_manifest, || {
            turn.wait();
            let rotating = world.submit(0, MEMTABLE_BYTES, &WriteOptions::sync());
            drop(rotating.unwrap());
        });
    });
}
