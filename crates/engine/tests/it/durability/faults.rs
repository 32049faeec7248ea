//! Disk faults: errors on any call, a full disk at any point, short and corrupted reads, flipped bits and truncated
//! files. None may cause a panic, a hang, a wrong result or a silent loss, and errors must name the file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_engine::{Db, Error, Options, ScanOptions, WriteBatch, WriteOptions};
use firn_io::exec::Executor;
use firn_io::fs::Fs;
use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule, Verdict};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::Rng;

use crate::fixture::{DIR, Fixture, tiny};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

pub(crate) fn key(number: u64) -> Vec<u8> {
    format!("key{number:03}").into_bytes()
}

fn value(rng: &mut Rng) -> Vec<u8> {
    let len = if rng.one_in(8) {
        700
    } else {
        20 + rng.below(100)
    };
    let mut value = vec![0; len as usize];
    rng.fill_bytes(&mut value);
    value
}

/// The values that each key may have, given that failed writes may or may not have taken effect.
#[derive(Default)]
pub(crate) struct Possible(BTreeMap<Vec<u8>, Vec<Option<Vec<u8>>>>);

impl Possible {
    pub(crate) fn acknowledged(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.0.insert(key, vec![value]);
    }

    fn in_doubt(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.0.entry(key).or_insert_with(|| vec![None]).push(value);
    }

    fn check(&self, key: &[u8], found: Option<&[u8]>, context: &str) {
        let none = vec![None];
        let allowed = self.0.get(key).unwrap_or(&none);
        assert!(
            allowed.iter().any(|value| value.as_deref() == found),
            "{context}: {} is not what was written",
            key.escape_ascii()
        );
    }
}

/// Runs a fixed history of puts, deletes, flushes, compactions and reads on a disk that may fail at any time. Results
/// are checked; errors are tolerated.
pub(crate) fn history(
    fixture: &Fixture,
    db: &Db,
    possible: &mut Possible,
    seed: u64,
    context: &str,
) {
    let mut rng = Rng::new(seed);
    let ns = db.default_namespace();
    for step in 0..220 {
        let key = key(rng.below(60));
        let value = value(&mut rng);
        let delete = rng.one_in(5);
        let mut batch = WriteBatch::new();
        let new = if delete {
            batch.delete(&ns, &key).unwrap();
            None
        } else {
            batch.put(&ns, &key, &value).unwrap();
            Some(value)
        };
        match db.write(batch, &WriteOptions::sync()) {
            Ok(_) => possible.acknowledged(key, new),
            Err(error) => {
                assert!(
                    !error.is_corruption() || context.contains("read"),
                    "{context}: {error}"
                );
                possible.in_doubt(key, new);
            }
        }
        if rng.one_in(2) {
            fixture.step(1);
        }
        match step % 40 {
            13 => drop(db.flush()),
            29 => drop(db.compact_range(&ns, None, None)),
            _ => {}
        }
        let probe = self::key(rng.below(60));
        match db.get(&probe) {
            Ok(found) => possible.check(&probe, found.as_deref(), context),
            Err(error) => assert!(!error.to_string().is_empty()),
        }
        if step % 25 == 7 {
            check_scan(db, possible, context);
        }
    }
}

/// Checks that a scan returns only possible values and, if it completes, misses no key that must exist.
fn check_scan(db: &Db, possible: &Possible, context: &str) {
    let Ok(mut scan) = db.scan(&db.default_namespace(), ScanOptions::all()) else {
        return;
    };
    let mut seen = Map::new();
    loop {
        match scan.next() {
            Ok(true) => {
                possible.check(scan.key(), Some(scan.value()), context);
                seen.insert(scan.key().to_vec(), scan.value().to_vec());
            }
            Ok(false) => break,
            Err(_) => return,
        }
    }
    for key in possible.0.keys().filter(|key| !seen.contains_key(*key)) {
        possible.check(key, None, context);
    }
}

pub(crate) fn faulty(seed: u64) -> (Fixture, Arc<FaultFs>) {
    let disk = MemFs::new();
    let inner: Arc<dyn Fs> = Arc::new(disk.clone());
    let faults = Arc::new(FaultFs::new(inner, seed));
    let losing = disk.clone();
    faults.set_lose_unsynced(Box::new(move |path| {
        let _ = losing.lose_unsynced(path);
    }));
    (Fixture::with_fs(disk, faults.clone(), seed), faults)
}

pub(crate) fn reopen_and_check(disk: MemFs, possible: &Possible, context: &str) {
    let fixture = Fixture::on(disk, 7);
    let db = fixture
        .open(tiny())
        .unwrap_or_else(|e| panic!("{context}: cannot be opened: {e}"));
    for key in (0..60).map(key) {
        let found = db.get(&key).unwrap_or_else(|e| panic!("{context}: {e}"));
        possible.check(&key, found.as_deref(), context);
    }
    let report = db.verify().unwrap();
    assert!(report.is_clean(), "{context}: {:?}", report.problems);
}

/// How many operations the history takes when nothing fails.
fn operation_count(seed: u64, options: &Options) -> u64 {
    let (fixture, faults) = faulty(seed);
    let db = fixture.open(options.clone()).unwrap();
    history(&fixture, &db, &mut Possible::default(), seed, "no fault");
    db.close().unwrap();
    faults.op_count()
}

fn fail_at(operation: u64, count: u64, seed: u64, fault: Fault, options: &Options) {
    let context = format!("{fault:?} at operation {operation} ({count} times), seed {seed}");
    let (fixture, faults) = faulty(seed);
    let hit = Arc::new(AtomicU64::new(0));
    let hits = Arc::clone(&hit);
    faults.set_hook(Box::new(move |number, info| {
        // A hook cannot fail writes to a mapping.
        let may_fail = info.kind != OpKind::MapWrite && info.kind != OpKind::Lock;
        if number >= operation && may_fail && hits.load(Ordering::Relaxed) < count {
            hits.fetch_add(1, Ordering::Relaxed);
            return Verdict::Fail(fault);
        }
        Verdict::Proceed
    }));
    let mut possible = Possible::default();
    match fixture.open(options.clone()) {
        Ok(db) => {
            history(&fixture, &db, &mut possible, seed, &context);
            let _ = db.close();
        }
        Err(error) => assert!(!error.to_string().is_empty(), "{context}"),
    }
    fixture.step(u64::MAX);
    // Reopen the same files without the fault.
    reopen_and_check(fixture.disk.fork(), &possible, &context);
}

fn step_of(total: u64) -> u64 {
    let wanted = std::env::var("FIRN_FAULT_POINTS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(60);
    (total / wanted).max(1)
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn an_error_at_any_operation_loses_nothing_that_was_acknowledged() {
    for (seed, mapped) in [(1, true), (2, false)] {
        let options = Options {
            log_mapped: mapped,
            ..tiny()
        };
        let total = operation_count(seed, &options);
        for operation in (0..total).step_by(step_of(total) as usize) {
            fail_at(operation, 1, seed, Fault::Io, &options);
            fail_at(operation, 5, seed, Fault::LostSync, &options);
        }
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn short_and_flipped_reads_are_found() {
    let options = tiny();
    let total = operation_count(3, &options);
    for operation in (0..total).step_by(step_of(total) as usize) {
        for fault in [Fault::ShortRead, Fault::FlippedRead] {
            let (fixture, faults) = faulty(3);
            faults.set_hook(Box::new(move |number, info| {
                if number >= operation && info.kind == OpKind::Read && number < operation + 40 {
                    return Verdict::Fail(fault);
                }
                Verdict::Proceed
            }));
            let context = format!("{fault:?} read from operation {operation}");
            let mut possible = Possible::default();
            if let Ok(db) = fixture.open(options.clone()) {
                history(&fixture, &db, &mut possible, 3, &context);
                let _ = db.close();
            }
            fixture.step(u64::MAX);
            reopen_and_check(fixture.disk.fork(), &possible, &context);
        }
    }
}

#[test]
fn a_full_disk_refuses_puts_accepts_deletes_and_recovers() {
    let options = tiny();
    let total = operation_count(4, &options);
    for operation in (0..total).step_by(step_of(total) as usize) {
        let context = format!("no space from operation {operation}");
        let (fixture, faults) = faulty(4);
        let Ok(db) = fixture.open(options.clone()) else {
            panic!("{context}")
        };
        let from = faults.op_count() + operation;
        faults.set_hook(Box::new(move |number, info| {
            let takes_space = matches!(
                info.kind,
                OpKind::Write | OpKind::Allocate | OpKind::Create | OpKind::Link | OpKind::SetLen
            );
            // WAL segments are preallocated, so writes to them need no new space.
            let has_space =
                info.kind == OpKind::Write && info.path.extension() == Some("wal".as_ref());
            if number >= from && takes_space && !has_space {
                return Verdict::Fail(Fault::NoSpace);
            }
            Verdict::Proceed
        }));
        let mut possible = Possible::default();
        history(&fixture, &db, &mut possible, 4, &context);
        // Once space returns, writes succeed again without a restart.
        faults.clear_hooks();
        let mut attempts = 0;
        loop {
            match db.put(b"key000", b"again") {
                Ok(_) => break,
                Err(Error::DiskFull(_)) if attempts < 1000 => {
                    attempts += 1;
                    if !fixture.exec.run_one() {
                        fixture.clock.advance(std::time::Duration::from_millis(100));
                    }
                }
                Err(error) => panic!("{context}: {error}"),
            }
        }
        possible.acknowledged(b"key000".to_vec(), Some(b"again".to_vec()));
        db.wait_idle().unwrap_or_else(|e| panic!("{context}: {e}"));
        check_scan(&db, &possible, &context);
        db.close().unwrap_or_else(|e| panic!("{context}: {e}"));
        drop(db);
        fixture.step(u64::MAX);
        reopen_and_check(fixture.disk.fork(), &possible, &context);
    }
}

#[test]
fn deletes_are_accepted_while_the_disk_is_full() {
    // Deletes use the WAL's reserve, which is one segment.
    let options = Options {
        log_segment_bytes: Some(64 << 10),
        ..tiny()
    };
    let (fixture, faults) = faulty(5);
    let db = fixture.open(options).unwrap();
    let ns = db.default_namespace();
    for number in 0..50 {
        db.put(&key(number), &[7; 100]).unwrap();
    }
    faults.add_rule(
        Rule::new(Fault::NoSpace)
            .on(OpKind::Allocate)
            .on(OpKind::Create),
    );
    let mut number = 50;
    let error = loop {
        match db.put(&key(number), &[7; 1000]) {
            Ok(_) => number += 1,
            Err(error) => break error,
        }
        fixture.step(3);
        assert!(number < 10_000, "the disk never filled up");
    };
    assert!(matches!(error, Error::DiskFull(_)), "{error}");
    assert!(db.stats().disk_full);
    for number in 0..50 {
        let mut batch = WriteBatch::new();
        batch.delete(&ns, &key(number)).unwrap();
        db.write(batch, &WriteOptions::sync())
            .unwrap_or_else(|e| panic!("delete {number}: {e}"));
    }
    assert_eq!(db.get(&key(1)).unwrap(), None);
    assert!(matches!(db.put(b"k", b"v"), Err(Error::DiskFull(_))));
}

#[test]
fn a_failed_sync_poisons_the_database_and_reports_the_cause() {
    let (fixture, faults) = faulty(6);
    let db = fixture.open(tiny()).unwrap();
    db.put(b"before", b"1").unwrap();
    faults.add_rule(
        Rule::new(Fault::LostSync)
            .on(OpKind::Sync)
            .path_ends(".wal")
            .times(1),
    );
    let error = db.put(b"lost", b"2").unwrap_err();
    assert!(matches!(error, Error::Poisoned(_)), "{error}");
    assert!(error.to_string().contains(".wal"), "{error}");
    assert!(error.is_outcome_unknown(), "{error}");
    // Later writes are refused too, with the same reason, though the disk would now work.
    let error = db.put(b"after", b"3").unwrap_err();
    assert!(matches!(error, Error::Poisoned(_)), "{error}");
    assert_eq!(db.get(b"before").unwrap().as_deref(), Some(&b"1"[..]));
    assert_eq!(
        db.get(b"lost").unwrap(),
        None,
        "a write that was refused is not seen"
    );
    assert!(db.stats().poisoned.is_some());
    drop(db);
    let fixture = Fixture::on(fixture.disk.fork(), 6);
    let db = fixture.open(tiny()).unwrap();
    assert_eq!(db.get(b"before").unwrap().as_deref(), Some(&b"1"[..]));
    db.put(b"after", b"3").unwrap();
}

/// Overwriting preallocated space can fail on a copy-on-write file system or a thinly provisioned disk.
#[test]
fn a_wal_overwrite_without_space_is_refused_and_later_writes_succeed() {
    for mapped in [true, false] {
        let (fixture, faults) = faulty(6);
        let options = Options {
            log_mapped: mapped,
            ..tiny()
        };
        let db = fixture.open(options).unwrap();
        let mut accepted = 0;
        for round in 0..30 {
            let full = Rule::new(Fault::NoSpace).path_ends(".wal");
            faults.add_rule(full.on(OpKind::MapWrite).on(OpKind::Write));
            let error = db.put(&key(accepted), &[8; 50]).unwrap_err();
            assert!(matches!(error, Error::DiskFull(_)), "{round}: {error}");
            assert!(db.stats().disk_full);
            faults.clear_rules();
            let mut ticks = 0;
            while db.stats().disk_full {
                fixture.clock.advance(Duration::from_millis(100));
                while fixture.exec.run_one() {}
                ticks += 1;
                assert!(
                    ticks < 100,
                    "{round}: writes did not resume after space was freed"
                );
            }
            for _ in 0..30 {
                db.put(&key(accepted), &[7; 50]).unwrap();
                accepted += 1;
                fixture.step(2);
            }
        }
        drop(db);
        let fixture = Fixture::on(fixture.disk.crash(1, CrashMode::DropUnsynced), 6);
        let db = fixture.open(tiny()).unwrap();
        for number in 0..accepted {
            let found = db.get(&key(number)).unwrap();
            assert_eq!(found.as_deref(), Some(&[7; 50][..]), "{number}");
        }
        assert_eq!(db.get(&key(accepted)).unwrap(), None);
    }
}

/// A small closed database with every kind of file.
fn small() -> (MemFs, Map) {
    let fixture = Fixture::new(9);
    let options = Options {
        log_segment_bytes: Some(64 << 10),
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    let mut rng = Rng::new(9);
    let mut map = Map::new();
    for number in 0..40 {
        let value = value(&mut rng);
        db.put(&key(number), &value).unwrap();
        map.insert(key(number), value);
        if number % 15 == 14 {
            db.flush().unwrap();
        }
    }
    // An idle WAL records its durable position. After that, damage to the last record cannot be mistaken for a torn
    // write.
    fixture.clock.advance(Duration::from_secs(2));
    fixture.step(100);
    let disk = fixture.disk.fork();
    (disk, map)
}

/// Opens the database and reads everything. Each result must be correct or an error that names a file.
fn read_all(disk: MemFs, map: &Map, context: &str) {
    let fixture = Fixture::on(disk, 9);
    let db = match fixture.open(tiny()) {
        Ok(db) => db,
        Err(error) => {
            let text = error.to_string();
            assert!(text.contains(DIR), "{context}: {text}");
            return;
        }
    };
    for (key, value) in map {
        match db.get(key) {
            Ok(found) => assert_eq!(
                found.as_deref(),
                Some(&value[..]),
                "{context}: a wrong answer for {}",
                key.escape_ascii()
            ),
            Err(error) => assert!(error.to_string().contains(DIR), "{context}: {error}"),
        }
    }
    let mut scan = match db.scan(&db.default_namespace(), ScanOptions::all()) {
        Ok(scan) => scan,
        Err(error) => {
            assert!(error.to_string().contains(DIR), "{context}: {error}");
            return;
        }
    };
    let mut expected = map.iter();
    loop {
        match scan.next() {
            Ok(true) => {
                let (key, value) = expected.next().unwrap();
                assert_eq!(
                    (scan.key(), scan.value()),
                    (&key[..], &value[..]),
                    "{context}"
                );
            }
            Ok(false) => {
                assert!(
                    expected.next().is_none(),
                    "{context}: the scan lost keys silently"
                );
                break;
            }
            Err(error) => {
                assert!(error.to_string().contains(DIR), "{context}: {error}");
                break;
            }
        }
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_flipped_bit_in_any_byte_is_found() {
    let (disk, map) = small();
    let mut rng = Rng::new(1);
    // `cargo xtask faults` damages every byte. A short run covers each file's header and footer, and samples the rest.
    let is_long = std::env::var_os("FIRN_FAULT_POINTS").is_some();
    for path in disk.files() {
        let len = disk.read_file(&path).unwrap().len() as u64;
        // WAL segments are mostly unused, so test their first part and a sample of the rest.
        let is_log = path.extension().is_some_and(|e| e == "wal");
        for offset in 0..len {
            if is_log && offset > 12_000 && !rng.one_in(500) {
                continue;
            }
            let is_inside = offset >= 64 && offset + 64 < len;
            if !is_long && is_inside && !rng.one_in(32) {
                continue;
            }
            let damaged = disk.fork();
            damaged.flip_bit(&path, offset, rng.below(8) as u8).unwrap();
            read_all(
                damaged,
                &map,
                &format!("bit flipped at {offset} of {}", path.display()),
            );
        }
    }
}

#[test]
fn truncation_at_any_offset_is_detected() {
    let (disk, map) = small();
    for path in disk.files() {
        let bytes = disk.read_file(&path).unwrap();
        let step = if bytes.len() > 20_000 { 997 } else { 13 };
        for len in (0..bytes.len()).step_by(step) {
            let damaged = disk.fork();
            damaged.write_file(&path, &bytes[..len]).unwrap();
            read_all(damaged, &map, &format!("{} cut to {len}", path.display()));
        }
    }
}
