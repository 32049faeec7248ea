//! Mistakes of a program that embeds the engine: paths that change their meaning, handles of other databases, callbacks
//! that panic, and readers that outlive the `Db`.
#![allow(
    clippy::disallowed_methods,
    reason = "these tests move real directories and use real threads"
)]

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use firn_engine::types::NamespaceId;
use firn_engine::{
    Condition, Db, Env, Error, Event, EventListener, Namespace, Result, ScanOptions, Snapshot,
    Ticket, WatchOptions, WriteBatch, WriteOptions,
};
use firn_io::clock::Clock;
use firn_io::fs::mem::MemFs;

use crate::fixture::{Fixture, tiny, wide};

/// So many keys fill several memtables and WAL segments of [`tiny`].
const MANY: usize = 1000;

fn put(db: &Db, namespace: impl Into<NamespaceId>, key: &[u8], value: &[u8]) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(namespace, key, value)?;
    db.write(batch, &WriteOptions::buffered()).map(drop)
}

/// Writes `keys` keys, or as many as the database takes. Returns their number.
fn fill(db: &Db, keys: usize) -> usize {
    let namespace = db.default_namespace();
    let write = |number: &usize| put(db, &namespace, format!("{number:x}").as_bytes(), &[7; 100]);
    (0..keys).take_while(|number| write(number).is_ok()).count()
}

fn count(db: &Db) -> usize {
    let scan = db.scan(&db.default_namespace(), ScanOptions::all());
    scan.unwrap().into_iter().map(Result::unwrap).count()
}

fn create(dir: &Path, keys: usize) {
    let db = Db::open(dir, tiny()).unwrap();
    assert_eq!(fill(&db, keys), keys);
    db.close().unwrap();
}

fn count_in(dir: &Path) -> usize {
    count(&Db::open(dir, tiny()).unwrap())
}

/// The working directory belongs to the process, so the test runs again in a process of its own.
#[test]
fn a_database_stays_where_it_was_opened_when_the_working_directory_changes() {
    const NAME: &str =
        "api::embedding::a_database_stays_where_it_was_opened_when_the_working_directory_changes";
    const IS_CHILD: &str = "FIRN_TEST_CHANGES_DIRECTORY";
    if std::env::var_os(IS_CHILD).is_some() {
        let db = Db::open("data", tiny()).unwrap();
        let with_env = Db::open_with(Env::os(1), "more", tiny()).unwrap();
        std::env::set_current_dir("two").unwrap();
        assert_eq!(fill(&db, MANY), MANY);
        assert_eq!(fill(&with_env, MANY), MANY);
    } else {
        let root = tempfile::tempdir().unwrap();
        create(&root.path().join("two/data"), 3);
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", NAME]).env(IS_CHILD, "1");
        let output = child.current_dir(&root).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(count_in(&root.path().join("data")), MANY);
        assert_eq!(count_in(&root.path().join("more")), MANY);
        assert_eq!(count_in(&root.path().join("two/data")), 3);
    }
}

#[test]
fn a_database_stays_where_it_was_opened_when_a_link_changes() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    std::fs::create_dir(path("one")).unwrap();
    create(&path("two/data"), 3);
    std::os::unix::fs::symlink("one", path("current")).unwrap();
    let db = Db::open(path("current/data"), tiny()).unwrap();
    std::fs::remove_file(path("current")).unwrap();
    std::os::unix::fs::symlink("two", path("current")).unwrap();
    assert_eq!(fill(&db, MANY), MANY);
    db.close().unwrap();
    assert_eq!(count_in(&path("one/data")), MANY);
    assert_eq!(count_in(&path("two/data")), 3);
}

#[test]
fn a_directory_that_replaces_an_open_one_is_left_alone() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    create(&path("restored"), 3);
    let db = Db::open(path("data"), tiny()).unwrap();
    db.wait_idle().unwrap();
    std::fs::rename(path("data"), path("old")).unwrap();
    let listing = |dir: &str| Env::os(1).fs.list(&path(dir)).unwrap();
    let before = listing("restored");
    std::fs::rename(path("restored"), path("data")).unwrap();
    let written = fill(&db, 10);
    let error = db.flush().unwrap_err().to_string();
    assert!(error.contains("was replaced"), "{error}");
    drop(db);
    assert_eq!(listing("data"), before);
    assert_eq!(count_in(&path("data")), 3);
    assert!(count_in(&path("old")) >= written);
}

#[test]
fn a_handle_of_another_database_is_refused() {
    let one = Fixture::new(1).open(tiny()).unwrap();
    let db = Fixture::new(2).open(tiny()).unwrap();
    let users = &one.create_namespace("users").unwrap();
    let orders = &db.create_namespace("orders").unwrap();
    assert_eq!(users.id(), orders.id());
    put(&one, users, b"1", b"user").unwrap();
    put(&db, orders, b"1", b"order").unwrap();

    let is_refused = |result: Result<()>| {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("another database"), "{error}");
    };
    type Build = for<'a> fn(&'a mut WriteBatch, &Namespace) -> Result<&'a mut WriteBatch>;
    let builders: [Build; 6] = [
        |batch, users| batch.put(users, b"1", b"user"),
        |batch, users| batch.put_expiring(users, b"1", b"user", u64::MAX),
        |batch, users| batch.delete(users, b"1"),
        |batch, users| batch.delete_range(users, b"0", b"9"),
        |batch, users| batch.require(users, b"1", Condition::Exists),
        |batch, users| batch.require(users, b"1", Condition::Absent),
    ];
    for build in builders {
        let mut batch = WriteBatch::new();
        build(&mut batch, users).unwrap();
        is_refused(db.write(batch.clone(), &WriteOptions::buffered()).map(drop));
        batch.put(orders, b"1", b"changed").unwrap();
        is_refused(db.write(batch.clone(), &WriteOptions::sync()).map(drop));
        is_refused(db.submit(batch, &WriteOptions::sync()).map(drop));
    }
    let snapshot = db.snapshot();
    is_refused(db.get_in(users, b"1").map(drop));
    is_refused(db.multi_get(users, &[b"1"]).map(drop));
    is_refused(db.prefetch(users, &[b"1"]));
    is_refused(db.scan(users, ScanOptions::all()).map(drop));
    is_refused(db.approximate_size(users, None, None).map(drop));
    is_refused(db.compact_range(users, None, None));
    is_refused(snapshot.get(users, b"1").map(drop));
    is_refused(snapshot.multi_get(users, &[b"1"]).map(drop));
    is_refused(snapshot.scan(users, ScanOptions::all()).map(drop));
    assert_eq!(db.approximate_count(users), 0);
    assert_eq!(db.get_in(orders, b"1").unwrap().unwrap(), b"order");

    // A bare ID names whatever has it, even right after a handle was converted.
    put(&db, NamespaceId::from(users), b"1", b"by ID").unwrap();
    assert_eq!(db.get_in(orders, b"1").unwrap().unwrap(), b"by ID");
}

#[test]
fn a_handle_of_an_earlier_open_acts_on_its_namespace() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let users = &db.create_namespace("users").unwrap();
    put(&db, users, b"1", b"old").unwrap();
    db.close().unwrap();
    let db = fixture.open(tiny()).unwrap();
    put(&db, users, b"1", b"new").unwrap();
    assert_eq!(db.get_in(users, b"1").unwrap().unwrap(), b"new");
    assert_eq!(db.snapshot().get(users, b"1").unwrap().unwrap(), b"new");

    db.drop_namespace("users").unwrap();
    db.create_namespace("users").unwrap();
    let read = db.get_in(users, b"1");
    assert!(matches!(read, Err(Error::NamespaceNotFound(_))), "{read:?}");
}

#[test]
fn snapshots_and_scans_keep_their_database_open() {
    let fixture = Fixture::new(1);
    let is_open = || matches!(fixture.open(tiny()), Err(Error::Locked(_)));
    let db = fixture.open(tiny()).unwrap();
    db.put(b"a", b"1").unwrap();
    let namespace = db.default_namespace();
    let snapshot = db.snapshot().clone();
    drop(db);
    assert_eq!(snapshot.get(&namespace, b"a").unwrap().unwrap(), b"1");
    let scan = snapshot.scan(&namespace, ScanOptions::all()).unwrap();
    drop(snapshot);
    assert!(is_open());
    drop(scan);

    let db = fixture.open(tiny()).unwrap();
    let scan = db.scan(&namespace, ScanOptions::all()).unwrap();
    drop(db);
    assert!(is_open());
    assert_eq!(scan.into_iter().count(), 1);
    assert!(!is_open());
}

/// An in-memory disk with real threads.
fn threaded(disk: &MemFs) -> Env {
    Env {
        fs: Arc::new(disk.clone()),
        ..Env::os(4)
    }
}

/// Runs `test` on a thread named "caller", and fails if it hangs.
fn must_end(test: impl FnOnce() + Send + 'static) {
    let (sender, ended) = mpsc::channel();
    let caller = std::thread::Builder::new().name("caller".into());
    let run = move || {
        test();
        sender.send(()).unwrap();
    };
    caller.spawn(run).unwrap();
    ended.recv_timeout(Duration::from_secs(120)).unwrap();
}

/// Counts the events, and panics on each.
#[derive(Default)]
struct PanickingListener(AtomicUsize);

impl EventListener for PanickingListener {
    fn on_event(&self, _: &Event) {
        self.0.fetch_add(1, Ordering::Relaxed);
        // Unlike `panic!`, this prints nothing.
        std::panic::resume_unwind(Box::new("on purpose"));
    }
}

#[test]
fn a_listener_that_panics_stops_nothing() {
    must_end(|| {
        let db = Db::open_with(threaded(&MemFs::new()), "/db", wide()).unwrap();
        let listener = Arc::new(PanickingListener::default());
        db.set_listener(listener.clone());
        assert_eq!(fill(&db, MANY), MANY);
        db.compact_range(&db.default_namespace(), None, None)
            .unwrap();
        assert_eq!(count(&db), MANY);
        db.close().unwrap();
        assert!(listener.0.load(Ordering::Relaxed) > 1);
    });
}

#[test]
fn a_callback_that_panics_does_not_cancel_the_others() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let calls = Arc::new(AtomicUsize::new(0));
    let callback = || {
        let calls = Arc::clone(&calls);
        move || {
            calls.fetch_add(1, Ordering::Relaxed);
            std::panic::resume_unwind(Box::new("on purpose"));
        }
    };
    let mut watches = Vec::new();
    for _ in 0..2 {
        let mut watch = db.watch(WatchOptions::default()).unwrap();
        watch.step().unwrap();
        watch.on_ready(Box::new(callback()));
        watches.push(watch);
    }
    for key in [b"a", b"b"] {
        let mut batch = WriteBatch::new();
        batch.put(&db.default_namespace(), key, b"1").unwrap();
        let ticket = db.submit(batch, &WriteOptions::sync()).unwrap();
        let callback = callback();
        ticket.on_ack(Box::new(move |_| callback()));
    }
    assert_eq!(calls.load(Ordering::Relaxed), 0);
    db.put(b"c", b"1").unwrap();
    assert_eq!(calls.load(Ordering::Relaxed), 4);
    db.put(b"d", b"1").unwrap();
}

/// Passes a database with real threads to `let_go`, and waits until it has closed and can be opened again.
fn closes_after(let_go: impl FnOnce(Db)) {
    const PAUSE: Duration = Duration::from_millis(10);
    const MAX_TRIES: u32 = 3000;
    let mut env = Env::os(1);
    env.fs = Arc::new(MemFs::new());
    let db = Db::open_with(env.clone(), "/db", tiny()).unwrap();
    put(&db, &db.default_namespace(), b"a", b"1").unwrap();
    let_go(db);
    for _ in 0..MAX_TRIES {
        match Db::open_with(env.clone(), "/db", tiny()) {
            Err(Error::Locked(_)) => std::thread::sleep(PAUSE),
            opened => return assert_eq!(opened.unwrap().get(b"a").unwrap().unwrap(), b"1"),
        }
    }
    // Dropping the threads would wait for the one that hangs.
    std::mem::forget(env);
    panic!("the database stays locked");
}

/// Submits a write that nobody syncs until its ticket is used.
fn unsynced(db: &Db) -> Ticket {
    let mut batch = WriteBatch::new();
    batch.put(&db.default_namespace(), b"b", b"2").unwrap();
    db.submit(batch, &WriteOptions::sync()).unwrap()
}

/// At the start of a flush, waits for a snapshot and drops it.
struct SnapshotDropper(Mutex<mpsc::Receiver<Snapshot>>);

impl EventListener for SnapshotDropper {
    fn on_event(&self, event: &Event) {
        if matches!(event, Event::FlushBegin { .. }) {
            drop(self.0.lock().unwrap().recv());
        }
    }
}

#[test]
fn a_callback_may_drop_the_last_owner_of_the_database() {
    closes_after(|db| unsynced(&db).on_ack(Box::new(move |_| drop(db))));
    closes_after(|db| {
        let mut watch = db.watch(WatchOptions::default()).unwrap();
        watch.step().unwrap();
        let ticket = unsynced(&db);
        let scan = db.scan(&db.default_namespace(), ScanOptions::all());
        drop(db);
        watch.on_ready(Box::new(move || drop(scan)));
        ticket.wait().unwrap();
    });
    closes_after(|db| {
        let (sender, receiver) = mpsc::channel();
        db.set_listener(Arc::new(SnapshotDropper(Mutex::new(receiver))));
        // Fills the memtable, which starts a flush.
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(0), b"c", &[0; 20_000]).unwrap();
        db.write(batch, &WriteOptions::sync()).unwrap();
        let snapshot = db.snapshot();
        drop(db);
        sender.send(snapshot).unwrap();
    });
}

#[test]
fn a_close_in_a_callback_does_not_wait() {
    let (sender, receiver) = mpsc::channel();
    closes_after(|db| {
        // The channel keeps the handle alive, so only the call can close the database.
        unsynced(&db).on_ack(Box::new(move |_| sender.send((db.close(), db)).unwrap()));
    });
    assert!(matches!(receiver.recv(), Ok((Err(Error::Closed(_)), _))));
}

/// A clock that panics once, at its first reading within the kind of job that `starts` selects.
#[derive(Debug)]
struct JobBreaker {
    clock: Arc<dyn Clock>,
    starts: fn(&Event) -> bool,
    is_spent: AtomicBool,
}

thread_local! {
    static MUST_PANIC: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

impl EventListener for JobBreaker {
    fn on_event(&self, event: &Event) {
        if (self.starts)(event) && !self.is_spent.swap(true, Ordering::Relaxed) {
            MUST_PANIC.set(true);
        }
    }
}

impl Clock for JobBreaker {
    fn unix_ms(&self) -> u64 {
        assert!(!MUST_PANIC.take(), "on purpose");
        self.clock.unix_ms()
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    fn sleep(&self, duration: Duration) {
        self.clock.sleep(duration);
    }
}

#[test]
fn after_a_panic_in_a_background_job_writes_fail_and_nothing_is_lost() {
    let jobs: [fn(&Event) -> bool; 2] = [
        |event| matches!(event, Event::FlushBegin { .. }),
        |event| matches!(event, Event::CompactionBegin { .. }),
    ];
    for starts in jobs {
        must_end(move || {
            let disk = MemFs::new();
            let mut env = threaded(&disk);
            let breaker = Arc::new(JobBreaker {
                clock: env.clock,
                starts,
                is_spent: AtomicBool::new(false),
            });
            env.clock = breaker.clone();
            let db = Db::open_with(env, "/db", wide()).unwrap();
            db.set_listener(breaker);
            let written = fill(&db, usize::MAX);
            let error = db.put(b"late", b"1").unwrap_err().to_string();
            assert!(error.contains("a background job panicked"), "{error}");
            assert_eq!(count(&db), written);
            db.close().unwrap();
            let db = Db::open_with(threaded(&disk), "/db", wide()).unwrap();
            assert_eq!(count(&db), written);
        });
    }
}
