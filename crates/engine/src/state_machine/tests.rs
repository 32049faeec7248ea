use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_io::exec::{Executor, Stepper};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::fs::{Fs, OpenMode};
use firn_io::rng::{Rng, SeededEntropy};

use crate::base::batch::{BatchReader, Condition, Requirement, WriteBatch};
use crate::base::key::{NamespaceId, SeqNo};
use crate::base::log_space::{Headroom, LogSpace};
use crate::base::options::Options;
use crate::base::test_stepper::stepper;
use crate::read::watch::{Step as WatchStep, WatchOptions};
use crate::state_machine::apply::{Applier, Change, Outcome};
use crate::state_machine::state::ExternalLog;
use crate::tree::version::edit::Applied;
use crate::{Db, Error, ScanOptions, WriteOptions};

mod peer_repair;

#[derive(Debug, Default)]
struct FakeLog {
    synced: AtomicU64,
    flushed: AtomicU64,
}

impl ExternalLog for FakeLog {
    fn sync_to(&self, index: u64) -> firn_io::Result<()> {
        self.synced.fetch_max(index, Ordering::Relaxed);
        Ok(())
    }

    fn flushed(&self, applied: Applied) {
        assert!(self.synced.load(Ordering::Relaxed) >= applied.index);
        self.flushed.fetch_max(applied.index, Ordering::Relaxed);
    }
}

struct Node {
    disk: MemFs,
    clock: Arc<ManualClock>,
    exec: Arc<Stepper>,
    log: Arc<FakeLog>,
    db: Db,
    applier: Applier,
}

fn options() -> Options {
    Options {
        memory_bytes: 8 << 20,
        memtable_bytes: Some(16 << 10),
        ballast_bytes: 0,
        min_blob_bytes: 600,
        ..Options::default()
    }
}

const DIR: &str = "/db";

impl Node {
    fn open(disk: MemFs, seed: u64) -> Self {
        Self::open_as(disk, seed, options())
    }

    fn open_as(disk: MemFs, seed: u64, options: Options) -> Self {
        Self::open_on(Arc::new(disk.clone()), disk, seed, options)
    }

    /// Opens a node on `fs`, a file system that wraps `disk`.
    fn open_on(fs: Arc<dyn Fs>, disk: MemFs, seed: u64, options: Options) -> Self {
        let clock = Arc::new(ManualClock::new(7));
        let exec = stepper(seed, clock.clone());
        let env = Env {
            fs,
            clock: clock.clone(),
            entropy: Arc::new(SeededEntropy::new(seed)),
            exec: exec.clone(),
        };
        let log = Arc::new(FakeLog::default());
        let opened = Db::open_external(env, DIR, options, log.clone());
        let (db, applier) = opened.expect("the database opens");
        Self {
            disk,
            clock,
            exec,
            log,
            db,
            applier,
        }
    }

    fn next(&self) -> usize {
        self.applier.applied().0.map_or(0, |at| at.index as usize)
    }

    /// Everything that readers see, with versions and expiries.
    fn contents(&self) -> Vec<String> {
        let mut out = Vec::new();
        for namespace in self.db.namespaces() {
            out.push(format!("{} {:?}", namespace.name(), namespace.id()));
            let mut scan = self.db.scan(&namespace, ScanOptions::default()).unwrap();
            while scan.next().unwrap() {
                let entry = self.db.get_entry(&namespace, scan.key()).unwrap().unwrap();
                out.push(format!("{:?} {entry:?}", scan.key()));
            }
        }
        out
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(Vec<Requirement>, WriteBatch),
    Create(String),
    Drop(String),
}

#[derive(Clone, Debug)]
struct Entry {
    time_ms: u64,
    steps: Vec<Step>,
}

fn apply(node: &Node, index: usize, entry: &mut Entry) -> Vec<Outcome> {
    try_apply(node, index, entry).unwrap()
}

fn try_apply(node: &Node, index: usize, entry: &mut Entry) -> Result<Vec<Outcome>, Error> {
    let mut sealed = Vec::new();
    for step in &mut entry.steps {
        sealed.push(match step {
            Step::Write(_, batch) => batch.seal(SeqNo::ZERO).to_vec(),
            _ => Vec::new(),
        });
    }
    let changes: Vec<Change<'_>> = entry
        .steps
        .iter()
        .zip(&sealed)
        .map(|(step, bytes)| match step {
            Step::Write(requirements, _) => Change::Write {
                requirements,
                batch: BatchReader::new(bytes).unwrap(),
            },
            Step::Create(name) => Change::CreateNamespace(name),
            Step::Drop(name) => Change::DropNamespace(name),
        })
        .collect();
    let position = Applied {
        term: 1,
        index: index as u64,
    };
    let owner = format!("owner {index}").into_bytes().into();
    node.applier
        .apply(position, entry.time_ms, Some(owner), &changes)
}

fn history(rng: &mut Rng, len: usize) -> Vec<Entry> {
    let mut time_ms = 1000;
    let key = |rng: &mut Rng| format!("k{:02}", rng.below(40)).into_bytes();
    (0..len)
        .map(|_| {
            time_ms += rng.below(50);
            // Entry timestamps can go backwards, as from a leader whose clock is behind.
            let reported = time_ms - rng.below(40);
            let steps = (0..rng.between(0, 3))
                .map(|_| match rng.below(12) {
                    0 => Step::Create(format!("n{}", rng.below(3))),
                    1 => Step::Drop(format!("n{}", rng.below(3))),
                    _ => {
                        let namespace = NamespaceId(rng.below(5) as u32);
                        let mut batch = WriteBatch::new();
                        for _ in 0..rng.between(1, 4) {
                            let value = vec![rng.below(256) as u8; rng.below(900) as usize];
                            let key = key(rng);
                            match rng.below(8) {
                                0 => batch.delete(namespace, &key),
                                1 => batch.delete_range(namespace, &key, b"k99"),
                                2 | 3 => batch.put_expiring(
                                    namespace,
                                    &key,
                                    &value,
                                    time_ms + rng.below(200),
                                ),
                                _ => batch.put(NamespaceId(0), &key, &value),
                            }
                            .unwrap();
                        }
                        let mut requirements = Vec::new();
                        if rng.one_in(2) {
                            let condition = match rng.below(2) {
                                0 => Condition::Absent,
                                _ => Condition::Exists,
                            };
                            requirements.push(Requirement {
                                namespace: NamespaceId(0),
                                key: key(rng),
                                condition,
                            });
                        }
                        Step::Write(requirements, batch)
                    }
                })
                .collect();
            Entry {
                time_ms: reported,
                steps,
            }
        })
        .collect()
}

/// A database that crashes, flushes and compacts at random goes through the same states and returns the same outcomes
/// as an undisturbed one.
#[test]
fn replay_after_crashes_gives_the_same_state_at_every_entry() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let mut entries = history(&mut rng, 150);
        let reference_node = Node::open(MemFs::new(), 1);
        let mut wanted = Vec::new();
        for (index, entry) in entries.iter_mut().enumerate() {
            let outcomes = apply(&reference_node, index + 1, entry);
            wanted.push((outcomes, reference_node.contents()));
        }
        let mut node = Node::open(MemFs::new(), seed);
        let mut crashes = 0;
        while node.next() < entries.len() {
            let index = node.next();
            let outcomes = apply(&node, index + 1, &mut entries[index]);
            assert_eq!(outcomes, wanted[index].0, "seed {seed}, entry {index}");
            for _ in 0..rng.below(3) {
                node.exec.run_one();
            }
            if rng.one_in(15) {
                node.applier.flush_soon().unwrap();
            }
            if rng.one_in(30) {
                assert_eq!(node.contents(), wanted[index].1, "seed {seed}, {index}");
            }
            if rng.one_in(25) && crashes < 12 {
                crashes += 1;
                let modes = [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn];
                let disk = node.disk.crash(rng.next_u64(), modes[rng.index(3)]);
                let flushed_index = node.log.flushed.load(Ordering::Relaxed);
                node = Node::open(disk, rng.next_u64());
                let (applied, owner) = node.applier.applied();
                let index = applied.map_or(0, |at| at.index);
                assert!(index >= flushed_index, "flushed entries survive");
                if index > 0 {
                    assert_eq!(*owner, *format!("owner {index}").as_bytes());
                    let wanted = &wanted[index as usize - 1].1;
                    assert_eq!(&node.contents(), wanted, "seed {seed}, at {index}");
                }
            }
        }
        assert_eq!(node.contents(), wanted[entries.len() - 1].1, "seed {seed}");
        // The final state can be checkpointed and verifies as clean.
        let copy = Path::new("/copy");
        node.db.checkpoint(copy).unwrap();
        let report = node.db.verify().unwrap();
        assert!(report.problems.is_empty(), "{:?}", report.problems);
        node.db.close().unwrap();
    }
}

#[test]
fn a_checkpoint_is_the_state_after_one_entry() {
    let mut rng = Rng::new(5);
    let mut entries = history(&mut rng, 120);
    let node = Node::open(MemFs::new(), 1);
    let reference = Node::open(MemFs::new(), 2);
    for (index, entry) in entries.iter_mut().enumerate().take(60) {
        apply(&node, index + 1, &mut entry.clone());
        apply(&reference, index + 1, entry);
    }
    node.applier.checkpoint(Path::new("/copy"), None).unwrap();
    node.db.checkpoint(Path::new("/own")).unwrap();
    for (index, entry) in entries.iter_mut().enumerate().take(90).skip(60) {
        apply(&node, index + 1, &mut entry.clone());
        node.exec.run_all();
    }
    let clock = Arc::new(ManualClock::new(7));
    let env = Env {
        fs: Arc::new(node.disk.clone()),
        exec: stepper(3, clock.clone()),
        entropy: Arc::new(SeededEntropy::new(3)),
        clock: clock.clone(),
    };
    // `Db::checkpoint` makes a standalone database with its own WAL.
    let standalone = Db::open_with(env.clone(), "/own", options()).unwrap();
    standalone.put(b"written", b"1").unwrap();
    standalone.close().unwrap();
    let log = Arc::new(FakeLog::default());
    let (db, applier) = Db::open_external(env, "/copy", options(), log.clone()).unwrap();
    assert_eq!(applier.applied().0.unwrap().index, 60);
    let copy = Node {
        disk: node.disk.clone(),
        clock: Arc::clone(&clock),
        exec: Arc::clone(&node.exec),
        log,
        db,
        applier,
    };
    assert_eq!(copy.contents(), reference.contents());
    for (index, entry) in entries.iter_mut().enumerate().skip(60) {
        let wanted = apply(&reference, index + 1, &mut entry.clone());
        assert_eq!(apply(&copy, index + 1, entry), wanted);
    }
    assert_eq!(copy.contents(), reference.contents());
}

fn test_env(disk: &MemFs) -> Env {
    let clock = Arc::new(ManualClock::new(7));
    Env {
        fs: Arc::new(disk.clone()),
        exec: stepper(1, clock.clone()),
        entropy: Arc::new(SeededEntropy::new(1)),
        clock,
    }
}

#[test]
fn direct_writes_are_refused() {
    let disk = MemFs::new();
    let node = Node::open(disk.clone(), 1);
    let batch = || {
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(0), b"k", b"v").unwrap();
        batch
    };
    let refused = node.db.write(batch(), &WriteOptions::default());
    assert!(matches!(refused, Err(Error::Closed(_))), "{refused:?}");
    assert!(node.db.create_namespace("n").is_err());
    let mut entry = Entry {
        time_ms: 9,
        steps: vec![Step::Write(Vec::new(), batch())],
    };
    apply(&node, 3, &mut entry);
    assert_eq!(node.db.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
    let repeated = node
        .applier
        .apply(Applied { term: 1, index: 3 }, 9, None, &[]);
    assert!(repeated.is_err(), "an entry is applied once");
    node.db.close().unwrap();
    drop(node);
    // Once the database belongs to a cluster, it cannot be opened for writing as a standalone database.
    let opened = Db::open_with(test_env(&disk), DIR, options());
    assert!(matches!(opened, Err(Error::InvalidArgument(_))));
    let read_only = Options {
        read_only: true,
        ..options()
    };
    let db = Db::open_with(test_env(&disk), DIR, read_only).unwrap();
    assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

#[test]
fn a_database_with_unflushed_wal_writes_is_refused() {
    let disk = MemFs::new();
    let db = Db::open_with(test_env(&disk), DIR, options()).unwrap();
    db.put(b"k", b"v").unwrap();
    let crashed = disk.fork();
    db.close().unwrap();
    let log = || Arc::new(FakeLog::default());
    let refused = Db::open_external(test_env(&crashed), DIR, options(), log());
    assert!(matches!(refused, Err(Error::InvalidArgument(_))));
    let (db, applier) = Db::open_external(test_env(&disk), DIR, options(), log()).unwrap();
    assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
    assert_eq!(applier.applied().0, None);
}

/// An entry has two writes, and the second has a condition on a key in a damaged table. No part of the entry reaches
/// the files, even after a flush, a checkpoint or a close.
#[test]
fn an_entry_that_failed_half_way_is_not_kept() {
    let put = |key: &[u8], required: Option<&[u8]>| {
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(0), key, &[7; 300]).unwrap();
        let requirement = required.map(|key| Requirement {
            namespace: NamespaceId(0),
            key: key.to_vec(),
            condition: Condition::Exists,
        });
        Step::Write(requirement.into_iter().collect(), batch)
    };
    let entry = |steps| Entry { time_ms: 9, steps };
    let node = Node::open(MemFs::new(), 1);
    apply(&node, 1, &mut entry(vec![put(b"k", None)]));
    node.db.close().unwrap();
    let disk = node.disk.fork();
    let files = disk.files();
    let table = files
        .iter()
        .find(|path| path.extension() == Some("sst".as_ref()));
    disk.flip_bit(table.unwrap(), 100, 3).unwrap();
    let node = Node::open(disk, 2);
    let before = node.applier.applied();
    let mut sealed = Vec::new();
    let steps = vec![put(b"new", None), put(b"other", Some(b"k"))];
    for step in steps {
        let Step::Write(requirements, mut batch) = step else {
            unreachable!("only writes");
        };
        sealed.push((requirements, batch.seal(SeqNo::ZERO).to_vec()));
    }
    let changes: Vec<Change<'_>> = sealed
        .iter()
        .map(|(requirements, bytes)| Change::Write {
            requirements,
            batch: BatchReader::new(bytes).unwrap(),
        })
        .collect();
    let position = Applied { term: 1, index: 2 };
    let failed = node.applier.apply(position, 9, None, &changes);
    assert!(failed.is_err_and(|error| error.is_corruption()));
    let repeated = node.applier.apply(position, 9, None, &changes);
    assert!(matches!(repeated, Err(Error::Closed(_))), "{repeated:?}");
    assert!(!node.applier.flush_soon().unwrap());
    assert!(node.applier.checkpoint(Path::new("/copy"), None).is_err());
    node.db.close().unwrap();
    let after = Node::open(node.disk.fork(), 3);
    assert_eq!(after.applier.applied(), before);
    assert_eq!(last_version(&after), 1);
    let tables = |disk: &MemFs| {
        disk.files()
            .iter()
            .filter(|f| f.extension() == Some("sst".as_ref()))
            .count()
    };
    assert_eq!(tables(&after.disk), 1);
}

/// The events available from version `next` on, as (version, text). Advances `next` past them.
fn reported(node: &Node, next: &mut u64) -> Vec<(u64, String)> {
    let mut watch = node.db.watch(WatchOptions::from(SeqNo(*next))).unwrap();
    let mut out = Vec::new();
    loop {
        match watch.step().unwrap() {
            WatchStep::Batch(batch) => {
                let reported = batch.events().map(|event| {
                    let (namespace, change) = (event.namespace, event.change);
                    (event.version.0, format!("{namespace} {change:?}"))
                });
                out.extend(reported);
            }
            WatchStep::Passed => panic!("nothing is filtered"),
            WatchStep::CaughtUp => break,
        }
    }
    *next = watch.next_version().0;
    out
}

fn last_version(node: &Node) -> u64 {
    let now = node.db.watch(WatchOptions::default()).unwrap();
    now.next_version().0 - 1
}

#[test]
fn watches_of_two_replicas_agree_across_crashes() {
    for seed in 0..10 {
        let mut rng = Rng::new(seed ^ 0xfeed);
        let mut entries = history(&mut rng, 100);
        let reference_node = Node::open(MemFs::new(), 1);
        let mut node = Node::open(MemFs::new(), seed);
        let (mut at, mut node_events, mut written) = (1, Vec::new(), 0);
        while node.next() < entries.len() {
            let index = node.next();
            if reference_node.next() == index {
                for outcome in apply(&reference_node, index + 1, &mut entries[index].clone()) {
                    written += match outcome {
                        Outcome::Written { first, last } if first <= last => last.0 - first.0 + 1,
                        Outcome::Dropped => 1,
                        _ => 0,
                    };
                }
            }
            apply(&node, index + 1, &mut entries[index]);
            node.exec.run_one();
            let is_lagging = node.next() < reference_node.next();
            if !is_lagging && rng.one_in(4) {
                node_events.extend(reported(&node, &mut at));
            }
            if rng.one_in(20) {
                let disk = node.disk.crash(rng.next_u64(), CrashMode::DropUnsynced);
                node = Node::open(disk, rng.next_u64());
                // After the crash the watch position may be ahead of this replica, but never ahead of the other.
                let version = last_version(&node);
                if version + 1 < at {
                    let ahead = node.db.watch(WatchOptions::from(SeqNo(at)));
                    assert!(matches!(ahead, Err(Error::InvalidArgument(_))), "{ahead:?}");
                } else if version >= at {
                    let old = node.db.watch(WatchOptions::from(SeqNo(at)));
                    assert!(matches!(old, Err(Error::WatchTooOld { .. })), "{old:?}");
                    node_events.extend(reported(&reference_node, &mut at));
                }
            }
        }
        node_events.extend(reported(&node, &mut at));
        let mut from = 1;
        let reference_events = reported(&reference_node, &mut from);
        assert_eq!(node_events, reference_events, "seed {seed}");
        let versions = reference_events.iter().map(|(version, _)| *version);
        assert!(versions.eq(1..=written), "seed {seed}");
        assert_eq!(written, last_version(&reference_node));
        node.db.close().unwrap();
    }
}

#[test]
fn watch_history_is_limited_by_its_memory_budget() {
    let node = Node::open(MemFs::new(), 1);
    let write = |at: usize, len: usize| {
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(0), b"k", &vec![1; len]).unwrap();
        let mut entry = Entry {
            time_ms: 9,
            steps: vec![Step::Write(Vec::new(), batch)],
        };
        apply(&node, at, &mut entry);
    };
    let mut slow = node.db.watch(WatchOptions::default()).unwrap();
    let mut filtered = node.db.watch(WatchOptions::default().prefix(b"x")).unwrap();
    let woken = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&woken);
    assert!(matches!(slow.step(), Ok(WatchStep::CaughtUp)));
    slow.on_ready(Box::new(move || {
        count.fetch_add(1, Ordering::Relaxed);
    }));
    for at in 1..=100 {
        write(at, 4 << 10);
    }
    assert_eq!(woken.load(Ordering::Relaxed), 1);
    // A memory budget of 8 MiB gives the history 128 KiB.
    let oldest = node.db.oldest_watchable().unwrap();
    assert!((50..90).contains(&oldest.0), "{oldest}");
    let too_old = slow.step();
    assert!(
        matches!(&too_old, Err(Error::WatchTooOld { wanted: 1, oldest: o }) if *o == oldest.0),
        "{too_old:?}"
    );
    assert!(filtered.step().is_err());
    let opened = node.db.watch(WatchOptions::from(SeqNo(oldest.0 - 1)));
    assert!(matches!(opened, Err(Error::WatchTooOld { .. })));
    let mut from = oldest.0;
    assert_eq!(reported(&node, &mut from).len() as u64, 101 - oldest.0);
    let stats = node.db.stats().watch;
    assert!(
        (100 << 10..=128 << 10).contains(&stats.memory_bytes),
        "{stats:?}"
    );
    // A batch larger than the whole history is still delivered to an up-to-date watch.
    let mut recent_watch = node.db.watch(WatchOptions::default()).unwrap();
    write(101, 300 << 10);
    assert!(matches!(recent_watch.step(), Ok(WatchStep::Batch(_))));
    assert_eq!(node.db.oldest_watchable().unwrap(), SeqNo(101));
    node.db.close().unwrap();
    assert!(matches!(recent_watch.step(), Err(Error::Closed(_))));
}

#[test]
fn kept_changes_outlast_large_writes_of_other_keys() {
    let node = Node::open(MemFs::new(), 1);
    let write = |key: &[u8], len: usize| {
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(0), key, &vec![1; len]).unwrap();
        let steps = vec![Step::Write(Vec::new(), batch)];
        apply(&node, node.next() + 1, &mut Entry { time_ms: 9, steps });
    };
    let open = || node.db.watch(WatchOptions::default().prefix(b"x")).unwrap();
    let kept = open().keep_changes().unwrap();
    let versions_from = |version| -> Result<Vec<u64>, Error> {
        let mut watch = open();
        watch.resume_with(&kept, SeqNo(version));
        let mut versions = Vec::new();
        loop {
            match watch.step()? {
                WatchStep::Batch(batch) => versions.push(batch.version().0),
                WatchStep::Passed => {}
                WatchStep::CaughtUp => return Ok(versions),
            }
        }
    };
    // The history has 128 KiB.
    for _ in 0..3 {
        write(b"other", 200 << 10);
        write(b"other", 200 << 10);
        write(b"x", 10);
    }
    assert_eq!(versions_from(1).unwrap(), [3, 6, 9]);
    assert_eq!(versions_from(5).unwrap(), [6, 9]);

    for _ in 0..3 {
        write(b"x", 100 << 10);
    }
    assert!(matches!(versions_from(10), Err(Error::WatchTooOld { .. })));
    assert_eq!(versions_from(11).unwrap(), [11, 12]);

    // Other keys do not count in the same batch either.
    for _ in 0..3 {
        let mut batch = WriteBatch::new();
        batch
            .put_expiring(NamespaceId(0), b"x", b"1", u64::MAX)
            .unwrap();
        batch
            .put(NamespaceId(0), b"other", &vec![1; 200 << 10])
            .unwrap();
        batch.delete_range(NamespaceId(0), b"xa", b"xb").unwrap();
        let steps = vec![Step::Write(Vec::new(), batch)];
        apply(&node, node.next() + 1, &mut Entry { time_ms: 9, steps });
    }
    assert_eq!(versions_from(13).unwrap(), [13, 15, 16, 18, 21]);
}

/// Holds each flush until another one has begun.
struct Meeting(std::sync::Barrier);

impl crate::EventListener for Meeting {
    fn on_event(&self, event: &crate::Event) {
        if matches!(event, crate::Event::FlushBegin { .. }) {
            self.0.wait();
        }
    }
}

#[test]
fn the_memtables_of_a_cut_are_written_at_the_same_time() {
    let mut node = Node::open(MemFs::new(), 1);
    node.db.close().unwrap();
    let env = Env {
        exec: Arc::new(firn_io::exec::ThreadPool::new(2)),
        ..test_env(&node.disk)
    };
    (node.db, node.applier) = Db::open_external(env, DIR, options(), node.log.clone()).unwrap();
    node.db
        .set_listener(Arc::new(Meeting(std::sync::Barrier::new(2))));
    let mut batch = WriteBatch::new();
    for id in [0, 1] {
        batch.put(NamespaceId(id), b"key", b"value").unwrap();
    }
    let steps = vec![Step::Create("other".into()), Step::Write(Vec::new(), batch)];
    apply(&node, 1, &mut Entry { time_ms: 9, steps });
    node.applier.flush_after(None).unwrap();
    assert_eq!(node.db.stats().levels[0].files, 2);
    assert_eq!(node.log.flushed.load(Ordering::Relaxed), 1);
}

/// Applies entry `number`, which writes two values large enough for a blob file.
fn apply_large(node: &Node, number: u64) {
    let mut rng = Rng::new(number);
    let mut batch = WriteBatch::new();
    for key in [format!("{}", number * 7 % 10), "always".to_owned()] {
        let value: Vec<u8> = (0..700).map(|_| rng.next_u64() as u8).collect();
        batch.put(NamespaceId(0), key.as_bytes(), &value).unwrap();
    }
    let steps = vec![Step::Write(Vec::new(), batch)];
    apply(node, number as usize, &mut Entry { time_ms: 9, steps });
}

fn cut(node: &Node) {
    node.applier.flush_soon().unwrap();
    node.exec.run_all();
}

#[test]
fn replicas_that_flush_at_the_same_entries_have_the_same_blob_files() {
    let nodes = [1, 2].map(|seed| Node::open(MemFs::new(), seed));
    for number in 1..=30 {
        nodes.iter().for_each(|node| apply_large(node, number));
        if number == 3 {
            // An extra flush on one node makes its file numbers diverge.
            cut(&nodes[0]);
        }
        if number % 10 == 0 {
            nodes.iter().for_each(cut);
        }
    }
    let blobs = nodes.each_ref().map(|node| {
        let mut files = node.disk.files();
        files.retain(|path| path.extension() == Some("blob".as_ref()));
        let read = |path| (node.disk.read_file(&path).unwrap(), path);
        files.into_iter().map(read).collect::<Vec<_>>()
    });
    let shared_files = blobs[0].iter().filter(|file| blobs[1].contains(file));
    assert_eq!(
        (shared_files.count(), blobs[0].len(), blobs[1].len()),
        (2, 4, 3)
    );
}

#[test]
fn a_checkpoint_reuses_the_last_flush_if_it_is_recent_enough() {
    let node = Node::open(MemFs::new(), 1);
    let copy_after = |after: Option<u64>, dir: &str| {
        let after = after.map(|index| Applied { term: 1, index });
        let copied = node.applier.checkpoint(Path::new(dir), after);
        copied.unwrap().0.unwrap().index
    };
    (1..=5).for_each(|number| apply_large(&node, number));
    cut(&node);
    apply_large(&node, 6);
    assert_eq!(copy_after(Some(4), "/a"), 5);
    // The last cut is not after entry 5, so a new cut is made.
    assert_eq!(copy_after(Some(5), "/b"), 6);
    apply_large(&node, 7);
    assert_eq!(copy_after(Some(5), "/c"), 6);
    assert_eq!(copy_after(None, "/d"), 7);
}

#[test]
fn the_log_owner_is_notified_before_memtables_are_full() {
    let node = Node::open(MemFs::new(), 1);
    let mut number = 0;
    while node.applier.nearly_full().is_none() {
        number += 1;
        apply_large(&node, number);
    }
    assert_eq!(node.applier.nearly_full(), Some(None));
    assert_eq!(node.db.stats().counters.flushes, 0);
    cut(&node);
    apply_large(&node, number + 1);
    assert_eq!(node.applier.nearly_full(), None);
}

#[test]
fn expired_data_requests_one_flush() {
    let node = Node::open(MemFs::new(), 1);
    let apply_step = |index, time_ms, batch| {
        let steps = vec![Step::Write(Vec::new(), batch)];
        apply(&node, index, &mut Entry { time_ms, steps });
    };
    let mut batch = WriteBatch::new();
    batch
        .put_expiring(NamespaceId(0), b"key", &[7; 500], 5000)
        .unwrap();
    apply_step(1, 1000, batch);
    cut(&node);
    assert!(!node.applier.wants_cut());
    apply_step(2, 10_000, WriteBatch::new());
    assert!(node.applier.wants_cut());
    // While the cut waits for its flush, no further cut is requested.
    node.applier.flush_soon().unwrap();
    apply_step(3, 11_000, WriteBatch::new());
    assert!(!node.applier.wants_cut());
    node.exec.run_all();
    assert!(!node.applier.wants_cut());
    assert_eq!(node.db.stats().counters.files_dropped, 1);
}

#[test]
fn deletes_in_any_namespace_request_a_flush() {
    let node = Node::open(MemFs::new(), 1);
    let eventually_wants_cut = || {
        node.clock.advance(Duration::from_secs(6));
        node.applier.wants_cut()
    };
    let apply_step = |step| {
        let steps = vec![step];
        apply(&node, node.next() + 1, &mut Entry { time_ms: 9, steps });
        node.exec.run_all();
    };
    apply_step(Step::Create("other".into()));
    let namespace_ids = [NamespaceId(0), NamespaceId(1)];
    let mut rng = Rng::new(1);
    for round in 0..3 {
        for number in 0..800 {
            let mut batch = WriteBatch::new();
            let key = format!("{number}");
            let value: Vec<u8> = (0..500).map(|_| rng.next_u64() as u8).collect();
            batch
                .put(namespace_ids[number % 2], key.as_bytes(), &value)
                .unwrap();
            apply_step(Step::Write(Vec::new(), batch));
        }
        cut(&node);
        assert!(!eventually_wants_cut());
        // Delete in both namespaces in the first round, then in one per round.
        for (at, namespace) in namespace_ids.into_iter().enumerate() {
            if round == 0 || round == at + 1 {
                let mut batch = WriteBatch::new();
                batch.delete_range(namespace, b"", b"z").unwrap();
                apply_step(Step::Write(Vec::new(), batch));
            }
        }
        assert!(
            !node.applier.wants_cut(),
            "deletes are batched before a flush"
        );
        assert!(
            eventually_wants_cut() && eventually_wants_cut(),
            "round {round}"
        );
        cut(&node);
        assert!(!eventually_wants_cut());
    }
}

#[test]
fn small_values_over_large_ones_request_a_flush() {
    let node = Node::open(MemFs::new(), 1);
    let mut rng = Rng::new(1);
    let mut put_all = |bytes| {
        for key in 0..20_u8 {
            let mut value = vec![0; bytes];
            rng.fill_bytes(&mut value);
            let mut batch = WriteBatch::new();
            batch.put(NamespaceId(0), &[key], &value).unwrap();
            let steps = vec![Step::Write(Vec::new(), batch)];
            apply(&node, node.next() + 1, &mut Entry { time_ms: 9, steps });
            node.exec.run_all();
        }
    };
    let eventually_wants_cut = || {
        for _ in 0..20 {
            node.clock.advance(Duration::from_secs(1));
            node.exec.run_all();
        }
        node.applier.wants_cut()
    };
    put_all(100_000);
    cut(&node);
    assert!(!eventually_wants_cut());
    put_all(4);
    assert!(eventually_wants_cut());
    cut(&node);
    assert!(!eventually_wants_cut());
    assert!(node.db.stats().disk_bytes < 100_000);
}

#[test]
fn an_existing_blob_file_with_the_same_id_is_not_overwritten() {
    let node = Node::open(MemFs::new(), 1);
    let first = crate::base::key::FileId::from_contents(SeqNo(1));
    let path = crate::base::filenames::blob_path(Path::new(DIR), first);
    let taken = node.disk.open(&path, OpenMode::CreateNew).unwrap();
    taken.write_at(b"taken", 0).unwrap();
    apply_large(&node, 1);
    cut(&node);
    assert_eq!(node.disk.read_file(&path).unwrap(), b"taken");
    let contents = node.contents();
    apply_large(&node, 2);
    cut(&node);
    node.db.close().unwrap();
    // After a reopen, content-derived file numbers do not affect the file number counter.
    let after = Node::open(node.disk.fork(), 2);
    assert_ne!(after.contents(), contents);
    let is_counted = |path: &std::path::PathBuf| {
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        number.is_none_or(|number| number < 100)
    };
    let others = after
        .disk
        .files()
        .into_iter()
        .filter(|path| !is_counted(path));
    assert_eq!(others.count(), 1, "{:?}", after.disk.files());
}

#[test]
fn a_disk_is_not_full_while_the_log_can_shrink() {
    let node = Node::open(MemFs::new(), 1);
    let mut batch = WriteBatch::new();
    batch.put(NamespaceId(0), b"key", b"value").unwrap();
    let mut entry = Entry {
        time_ms: 1_000,
        steps: vec![Step::Write(Vec::new(), batch)],
    };
    apply(&node, 1, &mut entry);
    node.db.flush().unwrap();
    node.db.wait_idle().unwrap();
    // The log has taken all the space, including that of the next compaction.
    node.disk.set_capacity(node.disk.used_bytes());
    let measure = |is_shrinking| {
        node.applier.measure_space(LogSpace {
            segment_bytes: 0,
            is_shrinking,
        })
    };
    assert_eq!(measure(true), Headroom::Pending);
    while node.exec.run_one() {}
    assert_eq!(measure(true), Headroom::Pending);
    assert_eq!(measure(false), Headroom::Full);
}
