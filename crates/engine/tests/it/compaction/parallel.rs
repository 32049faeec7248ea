//! Compactions on several threads: concurrent ones, and large ones that are split by key range.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::ThreadId;
use std::time::Duration;

use firn_engine::{
    Db, Event, EventListener, Namespace, Options, ScanOptions, Snapshot, WriteBatch, WriteOptions,
};
use firn_io::Env;
use firn_io::fs::Fs;
use firn_io::fs::fault::{Fault, FaultFs, OpInfo, OpKind, Rule, Verdict};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::Rng;

use crate::fixture::{DIR, Fixture, wide};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

const KEYS: u64 = 400;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

/// Options under which only manual flushes and compactions run.
fn manual() -> Options {
    Options {
        memtable_bytes: Some(1 << 20),
        log_segment_bytes: Some(256 << 10),
        log_bytes: None,
        l0_compaction_trigger: 100,
        ..wide()
    }
}

/// Flushes one L0 file of inline values, blob values, deletes and range deletes, spread over all keys.
fn flush_run(db: &Db, namespace: &Namespace, model: &mut Model, rng: &mut Rng) {
    let mut batch = WriteBatch::new();
    for _ in 0..KEYS / 2 {
        let number = rng.below(KEYS);
        if rng.one_in(40) {
            let range = key(number)..key(number + 1 + rng.below(KEYS / 5));
            batch
                .delete_range(namespace, &range.start, &range.end)
                .unwrap();
            model.retain(|key, _| !range.contains(key));
        } else if rng.one_in(10) {
            batch.delete(namespace, &key(number)).unwrap();
            model.remove(&key(number));
        } else {
            let mut value = vec![0; if rng.one_in(5) { 600 } else { 200 }];
            rng.fill_bytes(&mut value);
            batch.put(namespace, &key(number), &value).unwrap();
            model.insert(key(number), value);
        }
    }
    db.write(batch, &WriteOptions::sync()).unwrap();
    db.flush().unwrap();
}

/// Writes three L0 files. The snapshot is older than all of them, so their tombstones start no compaction.
fn fill(db: &Db, seed: u64) -> (Model, Snapshot) {
    let snapshot = db.snapshot();
    let mut model = Model::new();
    let mut rng = Rng::new(seed);
    for _ in 0..3 {
        flush_run(db, &db.default_namespace(), &mut model, &mut rng);
    }
    (model, snapshot)
}

fn contents(mut scan: firn_engine::Scan) -> Model {
    let mut found = Model::new();
    while scan.next().unwrap() {
        found.insert(scan.key().to_vec(), scan.value().to_vec());
    }
    found
}

fn check(db: &Db, model: &Model) {
    let scan = db
        .scan(&db.default_namespace(), ScanOptions::all())
        .unwrap();
    assert!(contents(scan) == *model);
    assert!(db.verify().unwrap().is_clean());
}

fn compact(db: &Db) -> firn_engine::Result<()> {
    db.compact_range(&db.default_namespace(), None, None)
}

fn data_files(disk: &MemFs) -> BTreeSet<String> {
    let names = disk
        .list(DIR.as_ref())
        .unwrap()
        .into_iter()
        .map(|file| file.name);
    names
        .filter(|name| name.ends_with(".sst") || name.ends_with(".blob"))
        .collect()
}

fn creates_table(op: &OpInfo<'_>) -> bool {
    op.kind == OpKind::Create
        && op
            .path
            .extension()
            .is_some_and(|extension| extension == "sst")
}

/// A database with real threads on a simulated disk.
fn threaded(options: Options) -> (Db, Arc<FaultFs>, MemFs) {
    let disk = MemFs::new();
    let faults = Arc::new(FaultFs::new(Arc::new(disk.clone()), 1));
    let env = Env {
        fs: faults.clone(),
        ..Env::os(options.background_threads)
    };
    (Db::open_with(env, DIR, options).unwrap(), faults, disk)
}

/// Holds up threads until enough different ones have arrived.
#[derive(Default)]
struct Meeting {
    threads: Mutex<HashSet<ThreadId>>,
    arrived: Condvar,
}

impl Meeting {
    /// Fails the operation if the others never come.
    fn wait_for(&self, count: usize) -> Verdict {
        let mut threads = self.threads.lock().unwrap();
        threads.insert(std::thread::current().id());
        self.arrived.notify_all();
        let is_short = |threads: &mut HashSet<ThreadId>| threads.len() < count;
        let waited = self
            .arrived
            .wait_timeout_while(threads, Duration::from_secs(30), is_short);
        if waited.unwrap().1.timed_out() {
            return Verdict::Fail(Fault::Io);
        }
        Verdict::Proceed
    }
}

thread_local! {
    static IS_FLUSHING: Cell<bool> = const { Cell::new(false) };
}

/// Marks a thread while it flushes. Its name does not tell, because other threads help while no flush thread is idle.
#[derive(Debug)]
struct FlushMarker;

impl EventListener for FlushMarker {
    fn on_event(&self, event: &Event) {
        match event {
            Event::FlushBegin { .. } => IS_FLUSHING.set(true),
            Event::FlushEnd { .. } => IS_FLUSHING.set(false),
            _ => {}
        }
    }
}

/// Lets no compaction create an SSTable before `count` threads do.
fn require_threads(db: &Db, faults: &FaultFs, count: usize) {
    db.set_listener(Arc::new(FlushMarker));
    let meeting = Meeting::default();
    faults.set_hook(Box::new(move |_, op| {
        if creates_table(op) && !IS_FLUSHING.get() {
            return meeting.wait_for(count);
        }
        Verdict::Proceed
    }));
}

#[test]
fn the_parts_of_a_compaction_run_at_once() {
    let (db, faults, _) = threaded(manual());
    let (model, _snapshot) = fill(&db, 1);
    require_threads(&db, &faults, 3);
    compact(&db).unwrap();
    check(&db, &model);
}

#[test]
fn all_threads_but_one_compact_at_once() {
    let options = Options {
        l0_compaction_trigger: 2,
        sstable_bytes: Some(1 << 20),
        ..manual()
    };
    let (db, faults, _) = threaded(options);
    let namespaces = ["a", "b", "c"].map(|name| db.create_namespace(name).unwrap());
    require_threads(&db, &faults, 3);
    let mut rng = Rng::new(1);
    for _ in 0..3 {
        for namespace in &namespaces {
            flush_run(&db, namespace, &mut Model::new(), &mut rng);
        }
    }
    db.wait_idle().unwrap();
    let counters = db.stats().counters;
    assert_eq!(counters.background_failures, 0);
    assert!(counters.compactions >= 3);
}

/// A snapshot keeps range tombstones and old versions, so that they reach the outputs on both sides of the cuts.
#[test]
fn cuts_change_no_read() {
    for seed in 0..10 {
        let (db, _, disk) = threaded(manual());
        let namespace = db.default_namespace();
        let (mut model, _) = fill(&db, seed);
        let mut rng = Rng::new(!seed);
        for _ in 0..3 {
            let snapshot = db.snapshot();
            let before = model.clone();
            flush_run(&db, &namespace, &mut model, &mut rng);
            flush_run(&db, &namespace, &mut model, &mut rng);
            compact(&db).unwrap();
            check(&db, &model);
            assert!(contents(snapshot.scan(&namespace, ScanOptions::all()).unwrap()) == before);
        }
        let mut batch = WriteBatch::new();
        batch.delete_range(&namespace, b"", b"z").unwrap();
        db.write(batch, &WriteOptions::sync()).unwrap();
        compact(&db).unwrap();
        db.close().unwrap();
        assert_eq!(data_files(&disk), BTreeSet::new());
    }
}

#[test]
fn a_failed_part_leaves_no_file_of_any_part() {
    for fault in [Fault::Io, Fault::NoSpace] {
        let (db, faults, disk) = threaded(manual());
        let (model, _snapshot) = fill(&db, 2);
        let before = data_files(&disk);
        let mut failures = 0;
        loop {
            let rule = Rule::new(fault).on(OpKind::Sync).path_ends(".sst");
            faults.add_rule(rule.skip(failures).times(1));
            let result = compact(&db);
            faults.clear_rules();
            if db.stats().counters.compactions > 0 {
                break;
            }
            let error = result.unwrap_err();
            assert_eq!(error.is_out_of_space(), fault == Fault::NoSpace, "{error}");
            assert_eq!(data_files(&disk), before);
            failures += 1;
        }
        assert!(failures >= 6, "{failures}");
        check(&db, &model);
    }
}

#[test]
fn closing_between_parts_leaves_no_file() {
    let (db, faults, disk) = threaded(manual());
    let (model, _snapshot) = fill(&db, 3);
    let before = data_files(&disk);
    let (begun, has_begun) = std::sync::mpsc::channel();
    let watched = db.clone();
    faults.set_hook(Box::new(move |_, op| {
        if creates_table(op) {
            let _ = begun.send(());
            while watched.get(b"").is_ok() {
                std::thread::yield_now();
            }
        }
        Verdict::Proceed
    }));
    std::thread::scope(|scope| {
        let compaction = scope.spawn(|| compact(&db));
        has_begun.recv().unwrap();
        db.close().unwrap();
        assert_eq!(data_files(&disk), before);
        compaction.join().unwrap().unwrap_err();
    });
    faults.clear_hooks();
    check(&Fixture::on(disk.fork(), 1).open(manual()).unwrap(), &model);
}

#[test]
fn power_loss_in_any_part_keeps_all_inputs_or_all_outputs() {
    let disk = MemFs::new();
    let faults = Arc::new(FaultFs::new(Arc::new(disk.clone()), 1));
    let fixture = Fixture::with_fs(disk.clone(), faults.clone(), 1);
    let db = fixture.open(manual()).unwrap();
    let (model, _snapshot) = fill(&db, 4);
    let inputs = data_files(&disk);
    let images = Arc::new(Mutex::new(Vec::new()));
    let taken = Arc::clone(&images);
    faults.set_hook(Box::new(move |number, op| {
        if op.kind.is_mutation() {
            taken
                .lock()
                .unwrap()
                .push(disk.crash(number, CrashMode::DropUnsynced));
        }
        Verdict::Proceed
    }));
    compact(&db).unwrap();
    faults.clear_hooks();
    let last = fixture.disk.crash(0, CrashMode::DropUnsynced);
    images.lock().unwrap().push(last);
    let mut seen = BTreeSet::new();
    for image in images.lock().unwrap().drain(..) {
        let after = Fixture::on(image, 1);
        let db = after.open(manual()).unwrap();
        seen.insert(data_files(&after.disk));
        check(&db, &model);
    }
    assert!(seen.remove(&inputs));
    assert_eq!(seen.len() as u64, db.stats().counters.compactions);
}
