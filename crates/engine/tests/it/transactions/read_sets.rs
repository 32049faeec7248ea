//! Validation by version: `Db::is_unchanged` and `WriteBatch::require_unchanged`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_engine::types::NamespaceId;
use firn_engine::{Commit, Db, Error, ReadSet, Result, SeqNo, Snapshot, WriteBatch, WriteOptions};
use firn_io::clock::Clock;
use firn_io::fs::fault::{FaultFs, OpKind, Verdict};
use firn_io::fs::mem::MemFs;
use firn_io::nowait::NoWait;
use firn_io::rng::Rng;

use crate::fixture::{Fixture, START_MS, paged, tiny, wide};

const DEFAULT: NamespaceId = NamespaceId(0);
const KEYS: u64 = 200;

fn key(number: u64) -> Vec<u8> {
    format!("k{number:03}").into_bytes()
}

fn of_key(key: &[u8], at: SeqNo) -> ReadSet {
    let mut reads = ReadSet::new();
    reads.add_key(DEFAULT, key, at);
    reads
}

fn of_range(start: &[u8], end: &[u8], at: SeqNo) -> ReadSet {
    let mut reads = ReadSet::new();
    reads.add_range(DEFAULT, start, Some(end), at);
    reads
}

fn put(key: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(DEFAULT, key, b"value").unwrap();
    batch
}

fn guarded(mut batch: WriteBatch, reads: &ReadSet) -> WriteBatch {
    batch.require_unchanged(reads.clone());
    batch
}

fn compact(db: &Db) {
    db.compact_range(&db.default_namespace(), None, None)
        .unwrap();
}

/// A read set, and whether one of its keys has been written since.
struct Reader {
    reads: ReadSet,
    keys: Vec<u64>,
    snapshot: Option<Snapshot>,
    is_changed: bool,
}

impl Reader {
    fn new(rng: &mut Rng, db: &Db) -> Self {
        let mut reader = Self {
            reads: ReadSet::new(),
            keys: Vec::new(),
            snapshot: rng.one_in(2).then(|| db.snapshot()),
            is_changed: false,
        };
        reader.read_more(rng, db);
        reader
    }

    fn read_more(&mut self, rng: &mut Rng, db: &Db) {
        let start = rng.below(KEYS);
        if rng.one_in(2) {
            self.reads.add_key(DEFAULT, &key(start), db.last_seqno());
            self.keys.push(start);
            return;
        }
        let end = start + rng.between(1, 6);
        let bound = (end < KEYS).then(|| key(end));
        self.reads
            .add_range(DEFAULT, &key(start), bound.as_deref(), db.last_seqno());
        self.keys.extend(start..end.min(KEYS));
    }
}

/// Writes something, and returns the keys that it touches.
fn write_random(rng: &mut Rng, fixture: &Fixture, db: &Db) -> std::ops::Range<u64> {
    let start = rng.below(KEYS);
    let mut end = start + 1;
    let mut batch = WriteBatch::new();
    let value = vec![7; rng.index(600)];
    let expires_at_ms = fixture.clock.unix_ms() + rng.below(50);
    match rng.below(8) {
        0 => {
            end += rng.below(5);
            batch.delete_range(DEFAULT, &key(start), &key(end))
        }
        1..=3 => batch.delete(DEFAULT, &key(start)),
        4..=5 => batch.put_expiring(DEFAULT, &key(start), &value, expires_at_ms),
        _ => batch.put(DEFAULT, &key(start), &value),
    }
    .unwrap();
    db.write(batch, &WriteOptions::buffered()).unwrap();
    start..end
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn unchanged_is_never_wrong_and_is_exact_under_a_snapshot() {
    let mut answers = [0; 2];
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let fixture = Fixture::new(seed);
        let db = fixture.open([tiny, wide, paged][seed as usize % 3]());
        let db = db.unwrap();
        let mut readers: Vec<Reader> = Vec::new();
        for step in 0..400 {
            match rng.below(40) {
                0..=3 => readers.push(Reader::new(&mut rng, &db)),
                4..=5 => db.flush().unwrap(),
                6 => compact(&db),
                7..=9 => fixture.clock.advance(Duration::from_millis(20)),
                10..=15 => fixture.step(rng.below(5)),
                16 if !readers.is_empty() => readers[0].read_more(&mut rng, &db),
                _ => {
                    let written = write_random(&mut rng, &fixture, &db);
                    for reader in &mut readers {
                        reader.is_changed |= reader.keys.iter().any(|key| written.contains(key));
                    }
                }
            }
            if readers.len() > 4 {
                readers.remove(rng.index(readers.len()));
            }
            for reader in &readers {
                let is_unchanged = db.is_unchanged(&reader.reads).unwrap();
                if reader.is_changed || reader.snapshot.is_some() {
                    assert_eq!(is_unchanged, !reader.is_changed, "seed {seed}, step {step}");
                    answers[usize::from(is_unchanged)] += 1;
                }
                let check = guarded(WriteBatch::new(), &reader.reads);
                let checked = db.write(check, &WriteOptions::buffered());
                assert_eq!(checked.is_ok(), is_unchanged, "seed {seed}, step {step}");
            }
        }
    }
    assert!(answers.iter().all(|&count| count > 5000), "{answers:?}");
}

#[test]
fn a_write_whose_traces_were_discarded_still_counts() {
    let writes: [fn(&mut WriteBatch) -> Result<&mut WriteBatch>; 3] = [
        |batch| batch.put(DEFAULT, b"b", b"")?.delete(DEFAULT, b"b"),
        |batch| batch.delete_range(DEFAULT, b"a", b"c"),
        |batch| batch.put_expiring(DEFAULT, b"b", b"", START_MS + 1),
    ];
    // With a live key, the file is rewritten. Without one, it is dropped unread.
    for has_live_key in [false, true] {
        for write in writes {
            for holds_snapshot in [false, true] {
                let fixture = Fixture::new(1);
                let db = fixture.open(tiny()).unwrap();
                let snapshot = holds_snapshot.then(|| db.snapshot());
                let mut batch = WriteBatch::new();
                write(&mut batch).unwrap();
                if has_live_key {
                    batch.put(DEFAULT, b"z", b"").unwrap();
                }
                db.write(batch, &WriteOptions::sync()).unwrap();
                db.flush().unwrap();
                fixture.clock.advance(Duration::from_secs(2));
                fixture.step(u64::MAX);
                if has_live_key {
                    // A second file over the first, so that the compaction is no move.
                    db.put(b"z", b"").unwrap();
                    compact(&db);
                }
                assert!(!db.is_unchanged(&of_key(b"b", SeqNo::ZERO)).unwrap());
                let other = of_range(b"d", b"e", SeqNo::ZERO);
                assert_eq!(db.is_unchanged(&other).unwrap(), holds_snapshot);

                drop(snapshot);
                fixture.step(u64::MAX);
                assert_eq!(db.stats().disk_bytes > 0, has_live_key);
                db.close().unwrap();
                let db = fixture.open(tiny()).unwrap();
                assert!(!db.is_unchanged(&of_key(b"b", SeqNo::ZERO)).unwrap());
                assert!(db.is_unchanged(&of_key(b"b", db.last_seqno())).unwrap());
            }
        }
    }
}

#[test]
fn every_way_to_write_checks_the_read_set() {
    type Path = fn(&Db, WriteBatch) -> Result<Commit>;
    let paths: [Path; 4] = [
        |db, batch| db.write(batch, &WriteOptions::sync()),
        |db, batch| db.write(batch, &WriteOptions::buffered()),
        |db, batch| db.submit(batch, &WriteOptions::sync())?.wait(),
        |db, mut batch| {
            let holds_at = Some(db.last_seqno());
            db.submit_optimistic(&mut batch, &WriteOptions::sync(), holds_at)?
                .wait()
        },
    ];
    let sets: [fn(SeqNo) -> ReadSet; 2] = [|at| of_key(b"b", at), |at| of_range(b"a", b"c", at)];
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    for write in paths {
        for read in sets {
            for batch in [WriteBatch::new(), put(b"out")] {
                let is_conflict = |reads: &ReadSet| {
                    let result = write(&db, guarded(batch.clone(), reads));
                    matches!(result, Err(Error::Conflict))
                };
                let reads = read(db.last_seqno());
                db.put(b"c", b"outside").unwrap();
                write(&db, guarded(batch.clone(), &reads)).unwrap();

                let unpublished = db.submit(put(b"b"), &WriteOptions::sync()).unwrap();
                assert!(!unpublished.is_acked());
                assert!(is_conflict(&reads));
                let last = unpublished.wait().unwrap().last;
                assert!(is_conflict(&reads));
                assert!(is_conflict(&read(SeqNo(last.0 + 1))));
                assert_eq!(db.last_seqno(), last);

                let mut reads = read(last);
                reads.note_expiry(fixture.clock.unix_ms() + 1);
                write(&db, guarded(batch.clone(), &reads)).unwrap();
                fixture.clock.advance(Duration::from_millis(1));
                assert!(is_conflict(&reads));
            }
        }
    }
}

#[test]
fn a_conflict_reveals_only_a_durable_write() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let mut batch = guarded(put(b"out"), &of_key(b"a", db.last_seqno()));
    let unpublished = db.submit(put(b"a"), &WriteOptions::sync()).unwrap();
    let result = db.submit_optimistic(&mut batch, &WriteOptions::sync(), None);
    assert!(matches!(result, Err(Error::Conflict)) && !unpublished.is_acked());
    let result = db.submit_reusing(&mut batch, &WriteOptions::sync());
    assert!(matches!(result, Err(Error::Conflict)) && unpublished.is_acked());
    batch.clear();
    assert!(batch.read_set().is_none());
}

#[test]
fn a_dropped_namespace_has_changed_and_a_foreign_handle_is_refused() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let users = db.create_namespace("users").unwrap();
    let mut reads = ReadSet::new();
    reads.add_key(&users, b"absent", db.last_seqno());
    assert!(db.is_unchanged(&reads).unwrap());

    let other = Fixture::new(2).open(tiny()).unwrap();
    other.create_namespace("orders").unwrap();
    let refused = other.is_unchanged(&reads);
    assert!(matches!(refused, Err(Error::InvalidArgument(_))));

    db.drop_namespace("users").unwrap();
    db.create_namespace("users").unwrap();
    assert!(!db.is_unchanged(&reads).unwrap());
    let result = db.write(guarded(put(b"out"), &reads), &WriteOptions::sync());
    assert!(matches!(result, Err(Error::Conflict)));
}

#[test]
fn only_tables_newer_than_the_read_are_read() {
    let disk = MemFs::new();
    let faults = Arc::new(FaultFs::new(Arc::new(disk.clone()), 1));
    let fixture = Fixture::with_fs(disk, faults.clone(), 1);
    let db = fixture.open(tiny()).unwrap();
    let before = db.snapshot();
    db.put(b"a", b"").unwrap();
    db.put(b"c", b"").unwrap();
    db.flush().unwrap();
    let mut recent = of_range(b"a", b"d", db.last_seqno());
    recent.add_key(DEFAULT, b"d", db.last_seqno());
    db.put(b"e", b"").unwrap();
    let reads = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&reads);
    faults.set_hook(Box::new(move |_, op| {
        counted.fetch_add(u64::from(op.kind == OpKind::Read), Ordering::Relaxed);
        Verdict::Proceed
    }));
    let old = of_range(b"b", b"c", before.seqno());
    {
        let _guard = NoWait::enter();
        assert!(db.is_unchanged(&recent).unwrap());
        assert_eq!(reads.load(Ordering::Relaxed), 0);
        assert!(matches!(db.is_unchanged(&old), Err(Error::WouldWait)));
        let result = db.submit(guarded(put(b"out"), &old), &WriteOptions::buffered());
        assert!(matches!(result, Err(Error::WouldWait)));
    }
    assert!(db.is_unchanged(&old).unwrap());
    assert!(reads.load(Ordering::Relaxed) > 0);
}
