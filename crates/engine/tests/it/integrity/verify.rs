//! Verification detects all damage, names the damaged file, and reports no false positives.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use firn_engine::filenames;
use firn_engine::key::NamespaceId;
use firn_engine::version::FileMeta;
use firn_engine::version::edit::{Op, VersionEdit};
use firn_engine::version::set::VersionSet;
use firn_engine::{
    Db, Error, Namespace, Options, VerifyProgress, VerifyReport, WriteBatch, WriteOptions,
    verify_dir,
};
use firn_io::fs::Fs;
use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
use firn_io::fs::mem::MemFs;
use firn_io::rng::Rng;

use crate::fixture::{DIR, Fixture, START_MS, sized, tiny};

/// The expected keys and values, by namespace.
pub(crate) type Contents = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

pub(crate) fn key(number: u64) -> Vec<u8> {
    format!("key{number:04}").into_bytes()
}

/// A closed database with every kind of file and entry: SSTables in some levels, blob files, range
/// tombstones, expiries, two namespaces, and a log with operations that are not flushed.
pub(crate) fn sample(seed: u64, options: &Options) -> (MemFs, Contents) {
    let fixture = Fixture::new(seed);
    let db = fixture.open(options.clone()).unwrap();
    let namespaces = [
        db.default_namespace(),
        db.create_namespace("other").unwrap(),
    ];
    let mut contents = Contents::new();
    let mut rng = Rng::new(seed);
    for round in 0..6 {
        for _ in 0..40 {
            write(&db, &namespaces, &mut contents, &mut rng, 80);
        }
        match round {
            1 | 3 => {
                db.flush().unwrap();
                db.compact_range(&namespaces[0], None, None).unwrap();
            }
            5 => {}
            _ => db.flush().unwrap(),
        }
    }
    db.wait_idle().unwrap();
    for _ in 0..30 {
        write(&db, &namespaces, &mut contents, &mut rng, 80);
    }
    db.sync().unwrap();
    // Fork the disk without closing, as after a kill: unflushed data is only in the WAL.
    (fixture.disk.fork(), contents)
}

/// A closed database with many files in several levels, built by automatic compaction, so that the sequence number
/// ranges of different levels overlap.
pub(crate) fn layered(seed: u64) -> (MemFs, Contents) {
    let fixture = Fixture::new(seed);
    let db = fixture.open(tiny()).unwrap();
    let namespaces = [
        db.default_namespace(),
        db.create_namespace("other").unwrap(),
    ];
    let mut contents = Contents::new();
    let mut rng = Rng::new(seed);
    for _ in 0..5000 {
        write(&db, &namespaces, &mut contents, &mut rng, 3000);
        fixture.step(rng.below(2));
    }
    db.wait_idle().unwrap();
    for _ in 0..30 {
        write(&db, &namespaces, &mut contents, &mut rng, 3000);
    }
    db.sync().unwrap();
    (fixture.disk.fork(), contents)
}

fn write(db: &Db, namespaces: &[Namespace], contents: &mut Contents, rng: &mut Rng, keys: u64) {
    let ns = &namespaces[rng.index(namespaces.len())];
    let map = contents.entry(ns.name().to_string()).or_default();
    let key = key(rng.below(keys));
    let mut batch = WriteBatch::new();
    match rng.below(12) {
        0 => {
            batch.delete(ns, &key).unwrap();
            map.remove(&key);
        }
        1 => {
            let from = rng.below(keys);
            let (start, end) = (self::key(from), self::key(from + 1 + rng.below(8)));
            batch.delete_range(ns, &start, &end).unwrap();
            map.retain(|k, _| *k < start || *k >= end);
        }
        n => {
            let len = if rng.one_in(6) {
                700
            } else {
                rng.below(if keys > 80 { 300 } else { 60 })
            };
            let mut value = vec![0; len as usize];
            rng.fill_bytes(&mut value);
            if n == 2 {
                batch
                    .put_expiring(ns, &key, &value, START_MS + 1_000_000_000)
                    .unwrap();
            } else {
                batch.put(ns, &key, &value).unwrap();
            }
            map.insert(key, value);
        }
    }
    db.write(batch, &WriteOptions::sync()).unwrap();
}

pub(crate) fn verify(disk: &MemFs) -> VerifyReport {
    let fixture = Fixture::on(disk.clone(), 1);
    verify_dir(&fixture.env, Path::new(DIR), &mut |_| {}).unwrap()
}

/// The number of SSTables, as reported by the public API.
fn table_count(disk: &MemFs) -> usize {
    let fixture = Fixture::on(disk.fork(), 1);
    let db = fixture
        .open(Options {
            read_only: true,
            ..tiny()
        })
        .unwrap();
    db.stats()
        .levels
        .iter()
        .map(|level| level.files as usize)
        .sum()
}

#[test]
fn an_intact_database_verifies_clean_with_counts() {
    for seed in 0..8 {
        let (disk, _) = if seed < 4 {
            sample(seed, &tiny())
        } else {
            layered(seed)
        };
        let before: Vec<_> = disk.files();
        let mut last = VerifyProgress::default();
        let fixture = Fixture::on(disk.clone(), 1);
        let report = verify_dir(&fixture.env, Path::new(DIR), &mut |now| {
            assert!(now.bytes_done >= last.bytes_done && now.bytes_done <= now.bytes_total);
            last = *now;
        })
        .unwrap();
        assert!(report.is_clean(), "{:?}", report.problems);
        assert_eq!(last.bytes_done, last.bytes_total);
        assert_eq!(last.files_done, last.files_total);
        assert_eq!(disk.files(), before, "verification changes nothing");
        assert!(report.log_operations >= 30);
        assert!(table_count(&disk) > 0, "there are SSTables");
    }
}

#[test]
fn entries_and_files_are_counted_right() {
    let fixture = Fixture::new(1);
    let db = fixture
        .open(Options {
            min_blob_bytes: 100,
            ..tiny()
        })
        .unwrap();
    for number in 0..50 {
        db.put(&key(number), &[7; 20]).unwrap();
    }
    db.put(&key(50), &[8; 200]).unwrap();
    db.delete(&key(51)).unwrap();
    db.flush().unwrap();
    for number in 60..70 {
        db.put(&key(number), b"in the log").unwrap();
    }
    let online = db.verify().unwrap();
    assert!(online.is_clean(), "{:?}", online.problems);
    assert_eq!(online.entries, 52);
    db.sync().unwrap();
    let offline = verify(&fixture.disk.fork());
    assert!(offline.is_clean(), "{:?}", offline.problems);
    assert_eq!(offline.entries, 52);
    assert!(offline.log_operations >= 10);
    // CURRENT, manifest, one SSTable, one blob file, at least one segment.
    assert!(offline.files >= 5, "{offline:?}");
}

#[test]
fn an_open_or_missing_database_is_refused() {
    let fixture = Fixture::new(1);
    let none = verify_dir(&fixture.env, Path::new("/nothing"), &mut |_| {});
    assert!(none.is_err());
    fixture.env.fs.create_dir_all(Path::new("/empty")).unwrap();
    let empty = verify_dir(&fixture.env, Path::new("/empty"), &mut |_| {}).unwrap_err();
    assert!(empty.to_string().contains("no database"), "{empty}");
    let db = fixture.open(tiny()).unwrap();
    let locked = verify_dir(&fixture.env, Path::new(DIR), &mut |_| {}).unwrap_err();
    assert!(matches!(locked, Error::Locked(_)), "{locked}");
    db.close().unwrap();
    assert!(verify(&fixture.disk).is_clean());
}

/// The files of a database in which damage must be detected.
fn live(disk: &MemFs) -> Vec<PathBuf> {
    let orphans = verify(disk).notes;
    let uninteresting = |path: &Path| {
        // The contents of these files are never read.
        let name = path.file_name().unwrap().to_str().unwrap();
        name == "LOCK" || name == "BALLAST" || name.ends_with(".spare") || name.ends_with(".tmp")
    };
    let files = disk.files().into_iter();
    files
        .filter(|p| !uninteresting(p) && !orphans.iter().any(|o| o.path == *p))
        .collect()
}

/// Flips one bit and returns whether verification notices, asserting that it names the right file. Some bytes are never
/// read: the unused tail of a WAL segment, padding between frames, and anything after a manifest's last sealed edit.
fn is_found(disk: &MemFs, path: &Path, offset: u64, bit: u8) -> bool {
    let damaged = disk.fork();
    damaged.flip_bit(path, offset, bit).unwrap();
    let report = verify(&damaged);
    if report.is_clean() {
        return false;
    }
    assert!(
        report.problems.iter().any(|problem| problem.path == path),
        "byte {offset} of {}: the problems name other files: {:?}",
        path.display(),
        report.problems
    );
    true
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_flipped_bit_in_any_byte_is_found_and_its_file_named() {
    let options = Options {
        log_segment_bytes: Some(64 << 10),
        ..tiny()
    };
    let (disk, _) = sample(3, &options);
    let mut rng = Rng::new(7);
    let mut kinds = BTreeMap::<String, u32>::new();
    for path in live(&disk) {
        let bytes = disk.read_file(&path).unwrap();
        let name = path.file_name().unwrap().to_str().unwrap().to_string();
        let kind = name.rsplit(['.', '-']).next().unwrap().to_string();
        let is_log = kind == "wal";
        let is_manifest = name.starts_with("MANIFEST");
        *kinds
            .entry(if is_manifest { "manifest".into() } else { kind })
            .or_default() += 1;
        let used = bytes
            .iter()
            .rposition(|&byte| byte != 0)
            .map_or(0, |last| last + 1);
        // A manifest ends with a seal, an empty frame of nine bytes that is written but not synced.
        let sealed = if is_manifest {
            bytes.len() - 9
        } else {
            bytes.len()
        };
        for offset in 0..bytes.len() {
            if is_log && (offset >= used || !rng.one_in(sized(32, 4))) && !rng.one_in(2000) {
                continue;
            }
            if !is_log && !is_manifest && !rng.one_in(sized(12, 3)) {
                continue;
            }
            let found = is_found(&disk, &path, offset as u64, rng.below(8) as u8);
            if is_log {
                // Damage to the last synced record can look like a torn write (see the WAL reader). Padding and the
                // zeros after the end are never read.
                continue;
            }
            assert!(
                found || offset >= sealed,
                "byte {offset} of {} unnoticed",
                path.display()
            );
        }
    }
    for kind in ["sst", "blob", "wal", "manifest", "CURRENT"] {
        assert!(
            kinds.contains_key(kind),
            "the sample has no {kind}: {kinds:?}"
        );
    }
}

/// Damage anywhere in the WAL is detected, except in the unsynced tail, the padding and the unused space.
#[test]
fn a_flipped_bit_in_a_record_of_the_log_is_found() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    for number in 0..40 {
        db.put(
            &key(number),
            format!("value {number} of the log").as_bytes(),
        )
        .unwrap();
    }
    db.sync().unwrap();
    let disk = fixture.disk.fork();
    let path = disk
        .files()
        .into_iter()
        .find(|p| p.extension().is_some_and(|e| e == "wal"))
        .unwrap();
    let bytes = disk.read_file(&path).unwrap();
    let needle = b"value 39 of the log";
    let last = bytes
        .windows(needle.len())
        .position(|w| w == needle)
        .unwrap();
    let end = last - 60;
    let mut unnoticed = 0;
    for (offset, &byte) in bytes.iter().enumerate().take(end) {
        if !is_found(&disk, &path, offset as u64, (offset % 8) as u8) {
            unnoticed += 1;
            assert_eq!(byte, 0, "byte {offset} is not padding");
        }
    }
    // At most seven bytes of padding for each frame.
    assert!(
        unnoticed <= 7 * 41,
        "{unnoticed} bytes of {end} go unnoticed"
    );
}

#[test]
fn missing_and_truncated_files_are_found() {
    let (disk, _) = sample(5, &tiny());
    let is_log = |path: &PathBuf| path.extension().is_some_and(|e| e == "wal");
    let last_log = live(&disk).into_iter().rfind(is_log);
    for path in live(&disk) {
        let is_log = is_log(&path);
        let bytes = disk.read_file(&path).unwrap();
        // A manifest truncated between two edits is a valid older manifest.
        let is_manifest = path.to_str().unwrap().contains("MANIFEST");
        let half = if is_manifest { 40 } else { bytes.len() / 2 };
        let almost = if is_manifest { 20 } else { bytes.len() - 1 };
        let lengths = [0, 1, half, almost];
        for len in lengths {
            let damaged = disk.fork();
            damaged.write_file(&path, &bytes[..len]).unwrap();
            let report = verify(&damaged);
            assert!(
                report.problems.iter().any(|p| p.path == path),
                "{} cut to {len}: {:?}",
                path.display(),
                report.problems
            );
        }
        let damaged = disk.fork();
        Fixture::on(damaged.clone(), 1)
            .env
            .fs
            .remove_file(&path)
            .unwrap();
        let report = verify(&damaged);
        if is_log && last_log.as_ref() == Some(&path) && report.is_clean() {
            // The last segment was preallocated and held no data.
            continue;
        }
        assert!(!report.is_clean(), "{} is missing", path.display());
        let by_name = path.file_name().unwrap().to_str().unwrap();
        assert!(
            report
                .problems
                .iter()
                .any(|p| p.path == path || p.detail.contains(by_name))
                || is_log,
            "{} is missing: {:?}",
            path.display(),
            report.problems
        );
    }
}

#[test]
fn all_damage_of_all_files_is_reported_at_once() {
    let (disk, _) = sample(6, &tiny());
    let data: Vec<PathBuf> = live(&disk)
        .into_iter()
        .filter(|p| p.extension().is_some_and(|e| e == "sst" || e == "blob"))
        .collect();
    assert!(data.len() > 3);
    for path in &data {
        disk.flip_bit(path, 40, 3).unwrap();
    }
    let report = verify(&disk);
    for path in &data {
        assert!(
            report.problems.iter().any(|p| p.path == *path),
            "{}",
            path.display()
        );
    }
}

#[test]
fn orphan_files_are_reported_but_are_not_damage() {
    let (disk, _) = sample(2, &tiny());
    let before = verify(&disk).notes.len();
    let sst = disk
        .files()
        .into_iter()
        .find(|p| p.extension().is_some_and(|e| e == "sst"))
        .unwrap();
    let bytes = disk.read_file(&sst).unwrap();
    disk.write_file("/db/999999.sst", &bytes[..bytes.len() / 2])
        .unwrap();
    disk.write_file("/db/CURRENT.tmp", b"MANIF").unwrap();
    let report = verify(&disk);
    assert!(report.is_clean(), "{:?}", report.problems);
    assert_eq!(report.notes.len(), before + 2, "{:?}", report.notes);
}

#[test]
fn a_database_is_verified_while_it_is_written() {
    for seed in 0..3 {
        let fixture = Fixture::new(seed);
        let db = fixture.open(tiny()).unwrap();
        let namespaces = [
            db.default_namespace(),
            db.create_namespace("other").unwrap(),
        ];
        let mut contents = Contents::new();
        let mut rng = Rng::new(seed);
        for _ in 0..40 {
            for _ in 0..20 {
                write(&db, &namespaces, &mut contents, &mut rng, 80);
            }
            fixture.step(rng.below(4));
            let report = db.verify().unwrap();
            assert!(report.is_clean(), "{:?}", report.problems);
        }
    }
}

#[test]
fn damage_is_found_while_the_database_is_open() {
    let (disk, _) = sample(1, &tiny());
    let fixture = Fixture::on(disk, 1);
    let db = fixture.open(tiny()).unwrap();
    let sst = live_sst(&fixture.disk, &db);
    fixture.disk.flip_bit(&sst, 20, 1).unwrap();
    let report = db.verify().unwrap();
    assert!(
        report.problems.iter().any(|p| p.path == sst),
        "{:?}",
        report.problems
    );
}

fn live_sst(disk: &MemFs, db: &Db) -> PathBuf {
    db.wait_idle().unwrap();
    let orphans = verify_notes(disk);
    disk.files()
        .into_iter()
        .find(|p| p.extension().is_some_and(|e| e == "sst") && !orphans.contains(p))
        .unwrap()
}

fn verify_notes(disk: &MemFs) -> Vec<PathBuf> {
    verify(&disk.fork())
        .notes
        .into_iter()
        .map(|note| note.path)
        .collect()
}

/// Two tables with different versions of the same keys, whose levels are swapped so that the older lies above.
pub(crate) fn upside_down() -> MemFs {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let ns = db.default_namespace();
    for round in [b"old".as_slice(), b"new"] {
        for number in 0..20 {
            db.put(&key(number), round).unwrap();
        }
        db.flush().unwrap();
        if round == b"old" {
            db.compact_range(&ns, None, None).unwrap();
        }
    }
    db.close().unwrap();
    drop(db);
    fixture.step(u64::MAX);
    let env = fixture.env.clone();
    let set: VersionSet<(), ()> =
        VersionSet::open(env, Path::new(DIR), Arc::new(|_, _| {})).unwrap();
    let namespace = NamespaceId::default();
    let files: Vec<_> = set
        .current(namespace)
        .all_files()
        .map(|(level, file)| (level, file.meta.clone()))
        .collect();
    assert_eq!(files.len(), 2, "{files:?}");
    let mut ops = Vec::new();
    for (level, meta) in &files {
        ops.push(Op::RemoveFile {
            namespace,
            level: *level,
            id: meta.id,
        });
    }
    for ((_, meta), (level, _)) in files.iter().zip(files.iter().rev()) {
        ops.push(Op::AddFile {
            namespace,
            level: *level,
            meta: meta.clone(),
        });
    }
    set.apply(VersionEdit::of(ops)).unwrap();
    fixture.disk.clone()
}

#[test]
fn older_data_above_newer_data_is_found() {
    let disk = upside_down();
    let report = verify(&disk);
    let reported = report
        .problems
        .iter()
        .filter(|p| p.detail.contains("is newer than the one in L0"));
    assert_eq!(reported.count(), 20, "{:?}", report.problems);
    assert_eq!(report.problems.len(), 20);
}

#[test]
fn wrong_table_metadata_in_the_manifest_is_found() {
    let (disk, _) = sample(1, &tiny());
    let namespace = NamespaceId::default();
    type Change = fn(&mut FileMeta);
    let changes: [(&str, Change); 8] = [
        ("entries", |meta| meta.entry_count += 1),
        ("tombstones", |meta| {
            meta.tombstone_count = meta.entry_count - 1
        }),
        ("range tombstones", |meta| meta.range_tombstone_count += 1),
        ("uncompressed bytes", |meta| meta.raw_bytes -= 1),
        ("lowest sequence number", |meta| meta.min_seqno.0 = 0),
        ("highest sequence number", |meta| {
            meta.max_seqno = meta.min_seqno
        }),
        ("smallest key", |meta| meta.smallest = b"".as_slice().into()),
        ("length", |meta| meta.file_bytes += 1),
    ];
    for (what, change) in changes {
        let disk = disk.fork();
        let fixture = Fixture::on(disk.clone(), 1);
        let set: VersionSet<(), ()> =
            VersionSet::open(fixture.env.clone(), Path::new(DIR), Arc::new(|_, _| {})).unwrap();
        let version = set.current(namespace);
        let (level, file) = version.all_files().next().unwrap();
        let mut meta = file.meta.clone();
        let (id, level) = (meta.id, level);
        change(&mut meta);
        // One edit cannot both remove and add the same file.
        let blobs: Vec<_> = version
            .blobs()
            .iter()
            .map(|blob| blob.file.meta.clone())
            .collect();
        set.apply(VersionEdit::of(vec![Op::RemoveFile {
            namespace,
            level,
            id,
        }]))
        .unwrap();
        let live_blobs: Vec<_> = set
            .current(namespace)
            .blobs()
            .iter()
            .map(|blob| blob.file.meta.id)
            .collect();
        let mut ops: Vec<Op> = blobs
            .into_iter()
            .filter(|blob| !live_blobs.contains(&blob.id))
            .map(|meta| Op::AddBlob { namespace, meta })
            .collect();
        ops.push(Op::AddFile {
            namespace,
            level,
            meta,
        });
        set.apply(VersionEdit::of(ops)).unwrap();
        drop(set);
        let report = verify(&disk);
        let path = filenames::sstable_path(Path::new(DIR), id);
        assert!(
            report
                .problems
                .iter()
                .any(|p| p.path == path && p.detail.starts_with(what)),
            "{what}: {:?}",
            report.problems
        );
    }
}

#[test]
fn an_unreadable_file_is_reported() {
    let (disk, _) = sample(2, &tiny());
    for path in live(&disk) {
        for kind in [OpKind::Read, OpKind::Open] {
            let inner: Arc<dyn Fs> = Arc::new(disk.fork());
            let faults = Arc::new(FaultFs::new(inner, 1));
            let name = path.file_name().unwrap().to_str().unwrap().to_string();
            faults.add_rule(Rule::new(Fault::Io).on(kind).path_ends(name));
            let fixture = Fixture::with_fs(disk.clone(), faults, 1);
            let report = verify_dir(&fixture.env, Path::new(DIR), &mut |_| {}).unwrap();
            assert!(
                report.problems.iter().any(|p| p.path == path),
                "{kind:?} of {}: {:?}",
                path.display(),
                report.problems
            );
        }
    }
}
