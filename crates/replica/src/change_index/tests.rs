//! Applies entries to a real engine and log, and compares what watches read later with what they read at once.

use std::path::Path;

use firn_engine::key::NamespaceId;
use firn_engine::{Condition, Error as EngineError, Watch, WatchOptions, WriteBatch};
use firn_io::Env;
use firn_io::fs::fault::{FaultFs, Verdict};
use firn_io::fs::mem::{CrashMode, MemFs};

use super::*;
use crate::command::{CommandBuilder, Write};
use crate::log_store::LogStoreOptions;
use crate::machine::StateMachine;
use crate::shard::{Causes, Step};
use crate::types::Entry;

const TEN_MINUTES: FeedLimit = FeedLimit {
    bytes: u64::MAX,
    age: Duration::from_secs(600),
    extends_log: false,
};
const FILES: &str = "/node/change-index/work";
const RETAINED_BYTES: u64 = 1 << 20;

struct Replica {
    machine: StateMachine,
    log: LogStore,
}

/// A record's first version, and all of it as text.
type Seen = (u64, String);

fn read_all(mut watch: Watch) -> Result<Vec<Seen>, EngineError> {
    let mut all = Vec::new();
    while let Some(batch) = watch.step_record()? {
        let Committed {
            first,
            last,
            kind,
            payload,
            names,
            time_ms,
            ..
        } = batch.record();
        let payload = firn_io::checksum::xxh3_64(payload);
        all.push((
            first.0,
            format!("{last} {kind} {payload} {names:?} {time_ms}"),
        ));
    }
    Ok(all)
}

fn put(namespace: u32, value: &[u8]) -> Write {
    let mut batch = WriteBatch::new();
    batch.put(NamespaceId(namespace), b"k", value).unwrap();
    Write::batch(&mut batch)
}

impl Replica {
    /// Starts as a release that has no index.
    fn without_index(fs: Arc<dyn Fs>) -> Self {
        let env = Env { fs, ..Env::os(2) };
        // The memory has room for 512 KiB of changes.
        let options = Options {
            memory_bytes: 8 << 20,
            ballast_bytes: 0,
            changefeed_bytes: RETAINED_BYTES,
            ..Options::default()
        };
        let log_options = LogStoreOptions {
            segment_bytes: 256 << 10,
            mapped: false,
            cache_bytes: 0,
            ..LogStoreOptions::default()
        };
        let data_dir =
            DataDir::open(Arc::clone(&env.fs), Path::new("/node"), 1, &*env.entropy).unwrap();
        let machine =
            StateMachine::open(env.clone(), data_dir, options, Arc::default(), None).unwrap();
        let log = machine.open_log(env, 1, &log_options).unwrap();
        Self { machine, log }
    }

    fn start_on(fs: Arc<dyn Fs>) -> Self {
        let replica = Self::without_index(fs);
        replica.machine.open_change_index(&replica.log);
        for entry in replica
            .log
            .entries(replica.next_index(), u64::MAX, usize::MAX)
            .unwrap()
        {
            replica.machine.apply(&entry).unwrap();
        }
        replica
    }

    fn start(disk: &MemFs) -> Self {
        Self::start_on(Arc::new(disk.clone()))
    }

    fn stop(self) {
        self.machine.close(Duration::MAX).unwrap();
        self.log.close().unwrap();
    }

    fn next_index(&self) -> u64 {
        self.machine.applied().map_or(1, |id| id.index + 1)
    }

    fn index(&self) -> &ChangeIndex {
        self.machine.change_index().unwrap()
    }

    /// Commits one entry, at as many seconds as its index. Returns its records.
    fn write(&self, writes: &[Write]) -> Vec<Seen> {
        let watch = self.machine.db().watch(WatchOptions::default()).unwrap();
        let index = self.next_index();
        let mut command = CommandBuilder::new(index * 1_000);
        writes.iter().for_each(|write| command.add(write));
        let entry = Entry {
            id: LogId { term: 1, index },
            payload: Payload::Command(command.finish()),
        };
        self.log
            .append(vec![entry.clone()], Box::new(|_| ()))
            .unwrap();
        self.log.sync().unwrap();
        self.machine.apply(&entry).unwrap();
        read_all(watch).unwrap()
    }

    fn flush(&self) {
        self.machine.db().flush().unwrap();
    }

    /// The records from a version on, or the oldest version that the error names.
    fn resume(&self, from: u64) -> Result<Vec<Seen>, u64> {
        let watch = self
            .machine
            .db()
            .watch_retained(WatchOptions::from(SeqNo(from)));
        watch.and_then(read_all).map_err(|error| match error {
            EngineError::WatchTooOld { oldest, .. } => oldest,
            other => panic!("{other}"),
        })
    }
}

/// A stopped node with the versions 1 to 3, each in its own file.
fn three_files() -> (MemFs, Vec<Seen>) {
    let disk = MemFs::new();
    let replica = Replica::start(&disk);
    let mut seen = Vec::new();
    for value in ["first value", "second value", "third value"] {
        seen.extend(replica.write(&[put(0, value.as_bytes())]));
        replica.flush();
    }
    replica.stop();
    (disk, seen)
}

#[test]
fn every_kind_of_change_survives_a_crash_at_each_step_of_a_flush() {
    let (disk, mut seen) = three_files();
    let faults = Arc::new(FaultFs::new(Arc::new(disk.clone()), 1));
    let replica = Replica::start_on(faults.clone());
    let mut refused = WriteBatch::new();
    refused.put(NamespaceId(0), b"k", b"never").unwrap();
    refused
        .require(NamespaceId(0), b"k", Condition::Absent)
        .unwrap();
    let mut long = WriteBatch::new();
    for key in 0..300_u16 {
        long.delete(NamespaceId(u32::from(key % 2)), &key.to_le_bytes())
            .unwrap();
    }
    let enable = Write::step(
        &Step::Enable { store: 7 },
        &Causes::new(),
        &mut WriteBatch::new(),
    );
    seen.extend(replica.write(&[
        Write::create_namespace("shop"),
        put(1, b"a"),
        put(9, b"nowhere"),
    ]));
    seen.extend(replica.write(&[Write::batch(&mut refused), Write::batch(&mut long)]));
    seen.extend(replica.write(&[enable, Write::drop_namespace("shop"), put(0, b"b")]));

    let images = Arc::new(Mutex::new(Vec::new()));
    let taken = Arc::clone(&images);
    faults.set_hook(Box::new(move |_, _| {
        let mut taken = taken.lock();
        let seed = taken.len() as u64;
        taken.extend([CrashMode::DropUnsynced, CrashMode::Torn].map(|mode| disk.crash(seed, mode)));
        Verdict::Proceed
    }));
    replica.flush();
    let images = std::mem::take(&mut *images.lock());
    replica.stop();
    assert!(images.len() > 10);
    for image in images {
        // The second start finds what the first has saved.
        for _ in 0..2 {
            let replica = Replica::start(&image);
            assert_eq!(replica.resume(1).unwrap(), seen);
            assert_eq!(replica.resume(100).unwrap(), seen[4..], "within a batch");
            replica.stop();
        }
    }
}

#[test]
fn retention_exceeds_the_memory_and_is_bounded_without_a_copy_of_the_values() {
    let disk = MemFs::new();
    let replica = Replica::start(&disk);
    let seen =
        Vec::from_iter((0..20).flat_map(|byte| replica.write(&[put(0, &vec![byte; 128 << 10])])));
    assert!(replica.machine.db().oldest_watchable().unwrap() > SeqNo(13));
    assert_eq!(replica.resume(13).unwrap(), seen[12..]);
    replica.stop();
    let files = || disk.list(Path::new(FILES)).unwrap();
    assert!(files().iter().map(|file| file.len).sum::<u64>() < 1_000);

    let replica = Replica::start(&disk);
    let oldest = replica.resume(1).unwrap_err();
    assert!((9..=13).contains(&oldest), "{oldest}");
    assert_eq!(replica.machine.db().oldest_resumable().unwrap().0, oldest);
    assert_eq!(replica.resume(oldest).unwrap(), seen[oldest as usize - 1..]);
    assert_eq!(
        replica.index().trim(600_000, TEN_MINUTES).first_index,
        Some(oldest)
    );
    assert!(replica.index().trim(621_000, TEN_MINUTES).has_unused_files);
    replica.index().remove_unused_files();
    assert_eq!(files(), []);
    assert_eq!(replica.resume(20), Err(21));
    replica.stop();
}

#[test]
fn a_bad_byte_makes_its_versions_too_old() {
    let (disk, seen) = three_files();
    let path = Path::new(FILES).join("0000000000000002");
    let original = disk.read_file(&path).unwrap();
    for at in 0..original.len() {
        let image = disk.crash(0, CrashMode::KeepAll);
        let mut bytes = original.clone();
        bytes[at] ^= 1;
        image.write_file(&path, &bytes).unwrap();
        let replica = Replica::start(&image);
        assert_eq!(replica.resume(1), Err(3), "{at}");
        assert_eq!(replica.resume(3).unwrap(), seen[2..], "{at}");
        replica.stop();
    }
}

#[test]
fn a_purge_or_a_run_without_the_index_leaves_no_gap() {
    let (disk, seen) = three_files();
    let replica = Replica::start(&disk);
    replica.log.purge(LogId { term: 1, index: 1 }).unwrap();
    assert_eq!(replica.resume(1), Err(2));
    assert_eq!(replica.resume(2).unwrap(), seen[1..]);
    replica.stop();

    let earlier_release = Replica::without_index(Arc::new(disk.clone()));
    earlier_release.write(&[put(0, b"4")]);
    earlier_release.stop();
    let replica = Replica::start(&disk);
    assert_eq!(replica.resume(2), Err(5));
    assert_eq!(disk.list(Path::new(FILES)).unwrap(), []);
    replica.stop();
}

#[test]
fn a_failed_save_is_reported_and_made_up_for() {
    let (disk, mut seen) = three_files();
    let replica = Replica::start(&disk);
    let obstacle = Path::new(FILES).join("0000000000000004");
    disk.create_dir_all(&obstacle).unwrap();
    seen.extend(replica.write(&[put(0, b"4")]));
    replica.flush();
    assert!(replica.index().trim(0, TEN_MINUTES).failure.is_some());
    disk.remove_dir(&obstacle).unwrap();
    seen.extend(replica.write(&[put(0, b"5")]));
    replica.stop();
    let replica = Replica::start(&disk);
    assert_eq!(replica.resume(1).unwrap(), seen);
    replica.stop();
}

#[test]
fn golden_file() {
    let record = Committed {
        kind: 1,
        payload: b"VERSION_operations"[..].into(),
        names: vec![(NamespaceId(6), "n".into())],
        ..Committed::span(SeqNo(20), SeqNo(21))
    };
    let mut frame = FrameBuilder::new(20);
    frame.begin_entry(LogId { term: 7, index: 8 }, 9);
    frame.add_record(&record, 5, b"conditions, 00000000operations");
    frame.add_copy(&Committed::span(SeqNo(22), SeqNo(24)));
    let body = b"\x01\x07\x08\x09\x02\x01\x06\x01n\x03\x02\x01\x08VERSION_\x05\x0a\x04\x03";
    assert_eq!(frame.body, body);
    assert!((0..body.len()).all(|len| frame::decode(&frame.summary, &body[..len]).is_none()));

    let disk = MemFs::new();
    let mut files = Files {
        fs: Arc::new(disk.clone()),
        incarnation: 1,
    };
    files
        .write(Path::new("/"), &[(frame.summary, frame.body.into())])
        .unwrap();
    let checksum = |bytes: &[u8]| firn_io::checksum::xxh3_64_seeded(1, bytes).to_le_bytes();
    let table = [&[1, 20, 25, 8, 9, 18, 25][..], &checksum(body)].concat();
    let expected = [&[15, 0, 0, 0][..], &checksum(&table), &table, body].concat();
    let path = Path::new("/0000000000000014");
    assert_eq!(disk.read_file(path).unwrap(), expected);
    assert!(files.read_table(path).is_some());
    files.incarnation = 2;
    assert!(files.read_table(path).is_none());
}
