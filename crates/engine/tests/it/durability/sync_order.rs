//! Durability depends on the order of writes, syncs and renames. This test traces the main code paths and compares
//! every file system call that affects visibility or durability with `golden_order.txt`. Review a change to that file
//! as a change to the durability guarantees.
//!
//! `UPDATE=1 cargo test --test engine golden` regenerates the file.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Db, Options, WriteBatch, WriteOptions};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::fs::trace::{Detail, TraceFs};

use crate::fixture::{DIR, Fixture, tiny};

/// Sizes small enough to reach every code path, but large enough that nothing is flushed automatically.
fn options() -> Options {
    Options {
        memtable_bytes: Some(64 << 10),
        log_segment_bytes: Some(64 << 10),
        log_bytes: Some(1 << 20),
        l0_compaction_trigger: 3,
        ballast_bytes: 64 << 10,
        ..tiny()
    }
}

struct TraceLog {
    trace: TraceFs,
    fixture: Fixture,
}

impl TraceLog {
    /// A test environment on `disk` that traces file system calls.
    fn on(disk: MemFs) -> Self {
        let trace = TraceFs::new(Arc::new(disk.clone()), DIR, Detail::Folded);
        let fixture = Fixture::with_fs(disk, Arc::new(trace.clone()), 1);
        Self { trace, fixture }
    }

    fn open(&self) -> Db {
        self.fixture.open(options()).unwrap()
    }

    /// Runs the pending background jobs, then starts a new section of the trace.
    fn section(&self, heading: &str) {
        self.fixture.exec.run_all();
        self.trace.note(format!("# {heading}"));
    }
}

fn fill(db: &Db, name: &str, keys: std::ops::Range<u32>) {
    let ns = db.namespace(name).unwrap();
    let mut batch = WriteBatch::new();
    for key in keys {
        let key = format!("key{key:04}");
        batch.put(&ns, key.as_bytes(), &[b'v'; 100]).unwrap();
    }
    db.write(batch, &WriteOptions::sync()).unwrap();
}

/// Creates and drops a namespace until the manifest rolls over. Returns the trace of the change that caused it.
fn roll_the_manifest(trace_log: &TraceLog, db: &Db) -> String {
    let name = "n".repeat(255);
    for _ in 0..10_000 {
        db.create_namespace(&name).unwrap();
        trace_log.trace.take();
        db.drop_namespace(&name).unwrap();
        trace_log.fixture.exec.run_all();
        let lines = trace_log.trace.take();
        if lines.contains("rename CURRENT") {
            return lines;
        }
    }
    panic!("the manifest grows forever");
}

#[test]
fn golden_order() {
    let trace_log = TraceLog::on(MemFs::new());
    trace_log.trace.note("# create a database");
    let db = trace_log.open();

    trace_log.section("put, sync");
    db.put(b"key", b"value").unwrap();

    trace_log.section("create a namespace");
    db.create_namespace("other").unwrap();

    trace_log.section("batch over two namespaces, sync");
    let mut batch = WriteBatch::new();
    batch.put(&db.default_namespace(), b"a", b"1").unwrap();
    let other = db.namespace("other").unwrap();
    batch.put(&other, b"b", b"2").unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();

    trace_log.section("put, buffered");
    let mut batch = WriteBatch::new();
    batch.put(&db.default_namespace(), b"c", b"3").unwrap();
    db.write(batch, &WriteOptions::buffered()).unwrap();

    trace_log.section("the background sync");
    trace_log.fixture.clock.advance(Duration::from_secs(2));

    trace_log.section("flush");
    fill(&db, "default", 0..100);
    db.flush().unwrap();

    trace_log.section("flush with a value for a blob file");
    db.put(b"large", &[b'x'; 2000]).unwrap();
    db.flush().unwrap();

    trace_log.section("compaction that rewrites files");
    fill(&db, "default", 0..100);
    db.flush().unwrap();
    let all = (None, None);
    db.compact_range(&db.default_namespace(), all.0, all.1)
        .unwrap();

    trace_log.section("compaction by trivial move");
    for key in [b"x", b"y", b"z"] {
        db.put(key, b"behind all others").unwrap();
        db.flush().unwrap();
    }

    trace_log.section("checkpoint");
    db.checkpoint(Path::new("/checkpoint")).unwrap();

    trace_log.section("drop a namespace");
    drop(other);
    db.drop_namespace("other").unwrap();

    trace_log.fixture.exec.run_all();
    let lines = trace_log.trace.take();
    let roll = roll_the_manifest(&trace_log, &db);
    let lines = lines + "# manifest rollover\n" + &roll;

    trace_log.section("clean close");
    db.put(b"key", b"last").unwrap();
    db.close().unwrap();
    drop(db);

    trace_log.section("open");
    let db = trace_log.open();

    trace_log.section("put, sync; then the process is killed");
    db.put(b"key", b"value").unwrap();
    let lines = lines + &trace_log.trace.take();
    // Fork the disk first: a killed process would not run its shutdown code.
    let disk = trace_log.fixture.disk.fork();
    drop(db);

    let trace_log = TraceLog::on(disk);
    trace_log.trace.note("# open after a kill");
    let db = trace_log.open();
    trace_log.section("put, buffered; then the power fails");
    let mut batch = WriteBatch::new();
    batch.put(&db.default_namespace(), b"lost", b"3").unwrap();
    db.write(batch, &WriteOptions::buffered()).unwrap();
    let lines = lines + &trace_log.trace.take();
    let disk = trace_log.fixture.disk.crash(1, CrashMode::DropUnsynced);
    drop(db);

    let trace_log = TraceLog::on(disk);
    trace_log.trace.note("# open after power loss");
    let db = trace_log.open();
    assert_eq!(db.get(b"key").unwrap().as_deref(), Some(&b"value"[..]));
    assert!(db.get(b"lost").unwrap().is_none());
    trace_log.section("end");
    let lines = lines + &trace_log.trace.take();

    if std::env::var_os("UPDATE").is_some() {
        #[allow(
            clippy::disallowed_methods,
            reason = "a test re-records its golden file"
        )]
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/golden_order.txt"),
            &lines,
        )
        .unwrap();
    } else {
        assert_eq!(lines, include_str!("../golden_order.txt"));
    }
}
