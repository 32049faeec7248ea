//! Flushes and compactions on request: how much they do at a time, what they wait for, and which files they rewrite.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_engine::{
    Compression, Db, Event, EventListener, Namespace, Options, WriteBatch, WriteOptions,
};
use firn_io::rng::Rng;

use crate::fixture::{Fixture, tiny};

const MIB: u64 = 1 << 20;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:08}").into_bytes()
}

/// Writes values that do not compress.
fn fill(db: &Db, namespace: &Namespace, keys: impl Iterator<Item = u64>, value_bytes: usize) {
    let mut rng = Rng::new(value_bytes as u64);
    for number in keys {
        let words = std::iter::repeat_with(|| rng.next_u64().to_le_bytes());
        let value: Vec<u8> = words.flatten().take(value_bytes).collect();
        let mut batch = WriteBatch::new();
        batch.put(namespace, &key(number), &value).unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
    }
}

/// A database whose keys are all in the last level, with newer values for some of them above it.
fn overwritten(fixture: &Fixture, keys: Range<u64>) -> (Db, Namespace) {
    let db = fixture.open(tiny()).unwrap();
    let namespace = db.create_namespace("large").unwrap();
    fill(&db, &namespace, keys.clone(), 200);
    db.compact_range(&namespace, None, None).unwrap();
    fill(&db, &namespace, keys.step_by(50), 10);
    db.flush().unwrap();
    db.wait_idle().unwrap();
    (db, namespace)
}

fn files_by_level(db: &Db) -> Vec<u64> {
    db.stats().levels.iter().map(|level| level.files).collect()
}

fn table_bytes(db: &Db) -> u64 {
    db.stats().levels.iter().map(|level| level.bytes).sum()
}

#[test]
fn a_compaction_reads_a_small_part_at_a_time_and_can_stop_after_each() {
    let fixture = Fixture::new(1);
    let (db, namespace) = overwritten(&fixture, 0..8_000);
    let mut steps = 0;
    db.compact_range_with(&namespace, None, None, |_| {
        steps += 1;
        ControlFlow::Break(())
    })
    .unwrap();
    assert_eq!(steps, 1);
    assert!(files_by_level(&db)[..6].iter().any(|files| *files > 0));

    let all_bytes = table_bytes(&db);
    let mut reports = vec![Default::default()];
    db.compact_range_with(&namespace, None, None, |progress| {
        reports.push(progress);
        ControlFlow::Continue(())
    })
    .unwrap();
    for pair in reports.windows(2) {
        assert!(pair[1].read_bytes - pair[0].read_bytes < all_bytes / 6);
    }
    let last = reports.last().unwrap();
    assert!(last.read_bytes > all_bytes * 9 / 10, "{last:?}");
    assert_eq!(files_by_level(&db)[..6], [0; 6]);
    assert_eq!(namespace.get(key(50)).unwrap().unwrap().len(), 10);
    assert_eq!(namespace.iter().count(), 8_000);
    assert!(db.verify().unwrap().is_clean());
}

#[test]
fn the_values_that_a_step_moves_out_of_blob_files_count_for_its_size() {
    const VALUE_BYTES: u64 = 1_000;
    const KEYS: u64 = 3_000;
    let fixture = Fixture::new(8);
    let options = |blob_garbage_ratio| Options {
        min_blob_bytes: 500,
        sstable_bytes: Some(4 << 10),
        blob_garbage_ratio,
        ..roomy()
    };
    let db = fixture.open(options(1.0)).unwrap();
    let namespace = db.default_namespace();
    fill(&db, &namespace, 0..KEYS, VALUE_BYTES as usize);
    fill(&db, &namespace, (0..KEYS).step_by(2), 10);
    db.compact_range(&namespace, None, None).unwrap();
    db.close().unwrap();

    let db = fixture.open(options(0.1)).unwrap();
    let table_bytes = table_bytes(&db);
    let mut reports = vec![0];
    db.compact_range_with(&db.default_namespace(), None, None, |progress| {
        reports.push(progress.read_bytes);
        ControlFlow::Continue(())
    })
    .unwrap();
    // A step can exceed all tables only by the values that it moves.
    let mut steps = reports.windows(2).map(|pair| pair[1] - pair[0]);
    assert!(
        steps.any(|bytes| bytes > table_bytes),
        "{reports:?}, {table_bytes}"
    );
    let live_bytes = KEYS / 2 * VALUE_BYTES;
    for pair in reports.windows(2) {
        assert!(pair[1] - pair[0] < live_bytes / 4, "{reports:?}");
    }
}

#[test]
fn a_compaction_collects_blob_files_that_are_one_third_garbage() {
    const KEYS: u64 = 300;
    let fixture = Fixture::new(9);
    let options = Options {
        min_blob_bytes: 500,
        ..roomy()
    };
    let db = fixture.open(options).unwrap();
    let namespace = db.default_namespace();
    fill(&db, &namespace, 0..KEYS, 1_000);
    db.flush().unwrap();
    fill(&db, &namespace, (0..KEYS).step_by(3), 10);
    db.compact_range(&namespace, None, None).unwrap();
    assert_eq!(db.stats().blob_garbage_bytes, 0);
}

#[test]
fn writes_compactions_and_namespaces_go_on_between_steps() {
    let fixture = Fixture::new(2);
    let (db, namespace) = overwritten(&fixture, 0..4_000);
    let other = db.default_namespace();
    let mut next_key = 4_000;
    db.compact_range_with(&namespace, None, None, |_| {
        for namespace in [&namespace, &other] {
            fill(&db, namespace, next_key..next_key + 200, 200);
        }
        next_key += 200;
        db.create_namespace("brief").unwrap();
        db.drop_namespace("brief").unwrap();
        db.wait_idle().unwrap();
        assert!(files_by_level(&db)[0] <= 6, "{:?}", files_by_level(&db));
        ControlFlow::Continue(())
    })
    .unwrap();
    assert!(next_key > 4_400);
    assert_eq!(namespace.iter().count() as u64, next_key);
    assert!(db.verify().unwrap().is_clean());

    fill(&db, &namespace, (0..4_000).step_by(50), 20);
    db.compact_range_with(&namespace, None, None, |_| {
        db.drop_namespace("large").unwrap();
        ControlFlow::Continue(())
    })
    .unwrap();
    assert!(db.verify().unwrap().is_clean());
}

fn roomy() -> Options {
    Options {
        memtable_bytes: Some(MIB as usize),
        ballast_bytes: 0,
        ..Options::default()
    }
}

#[test]
fn old_versions_are_reclaimed_after_their_snapshot() {
    for (is_manual, is_reopened) in [(false, false), (false, true), (true, true)] {
        let fixture = Fixture::new(3);
        let wait = || {
            for _ in 0..10 {
                fixture.clock.advance(Duration::from_secs(1));
                fixture.step(u64::MAX);
            }
        };
        let mut db = fixture.open(roomy()).unwrap();
        let namespace = db.default_namespace();
        fill(&db, &namespace, 0..3_000, 1_000);
        let snapshot = db.snapshot();
        fill(&db, &namespace, 0..3_000, 5);
        db.compact_range(&namespace, None, None).unwrap();
        wait();
        assert!(table_bytes(&db) > 2 * MIB);
        assert_eq!(
            snapshot.get(&namespace, &key(7)).unwrap().unwrap().len(),
            1_000
        );
        if is_reopened {
            db.close().unwrap();
            db = fixture.open(roomy()).unwrap();
        }
        drop(snapshot);
        if is_manual {
            db.compact_range(&db.default_namespace(), None, None)
                .unwrap();
        } else {
            wait();
        }
        assert!(table_bytes(&db) < MIB / 4, "{is_manual} {is_reopened}");
        assert_eq!(db.get(&key(7)).unwrap().unwrap().len(), 5);
    }
}

#[test]
fn tiny_files_and_those_of_another_compression_are_rewritten_once() {
    let fixture = Fixture::new(4);
    let plain = Options {
        compression: Compression::None,
        ..roomy()
    };
    let db = fixture.open(plain).unwrap();
    let compact = |db: &Db| {
        let before = db.stats().counters.compactions;
        db.compact_range(&db.default_namespace(), None, None)
            .unwrap();
        db.stats().counters.compactions - before
    };
    for number in 0..40 {
        db.put(&key(number), &[7; 1_000]).unwrap();
        db.flush().unwrap();
        db.wait_idle().unwrap();
    }
    // Tiny files are merged without a request once there are eight.
    assert!((1..8).contains(&files_by_level(&db)[6]));
    compact(&db);
    assert_eq!(files_by_level(&db)[6], 1);
    assert_eq!(compact(&db), 0);
    assert!(table_bytes(&db) > 40_000);
    db.close().unwrap();

    let db = fixture.open(roomy()).unwrap();
    assert_eq!(compact(&db), 1);
    assert!(table_bytes(&db) < 10_000);
    assert_eq!(compact(&db), 0);
    assert_eq!(db.default_namespace().iter().count(), 40);
}

#[test]
fn the_last_level_gets_its_configured_compression_while_writes_pause() {
    let fixture = Fixture::new(7);
    let open_and_wait = |bottom_compression| {
        let options = Options {
            bottom_compression,
            ..roomy()
        };
        let db = fixture.open(options).unwrap();
        for _ in 0..10 {
            fixture.clock.advance(Duration::from_secs(1));
            fixture.step(u64::MAX);
        }
        db
    };
    let db = open_and_wait(Some(Compression::None));
    for number in 0..3_000 {
        db.put(&key(number), &[7; 1_000]).unwrap();
    }
    db.compact_range(&db.default_namespace(), None, None)
        .unwrap();
    db.close().unwrap();

    for (compression, compactions) in [
        (None, 0),
        (Some(Compression::None), 0),
        (Some(Compression::Lz4), 2),
        (Some(Compression::Lz4), 0),
    ] {
        let db = open_and_wait(compression);
        assert_eq!(db.stats().counters.compactions, compactions);
        let is_compressed = compression == Some(Compression::Lz4);
        assert_eq!(table_bytes(&db) < MIB, is_compressed);
        assert_eq!(db.default_namespace().iter().count(), 3_000);
        db.close().unwrap();
    }
}

#[test]
fn a_compaction_limits_the_size_of_blob_files() {
    let fixture = Fixture::new(5);
    let options = |min_blob_bytes| Options {
        min_blob_bytes,
        sstable_bytes: Some(MIB),
        ..roomy()
    };
    let db = fixture.open(options(usize::MAX)).unwrap();
    fill(&db, &db.default_namespace(), 0..100, 100_000);
    db.compact_range(&db.default_namespace(), None, None)
        .unwrap();
    db.close().unwrap();
    // Another compression makes one compaction move all values into blob files.
    let options = Options {
        compression: Compression::None,
        ..options(1_000)
    };
    let db = fixture.open(options).unwrap();
    db.compact_range(&db.default_namespace(), None, None)
        .unwrap();
    assert_eq!(db.stats().blob_files, 3);
    assert_eq!(db.get(&key(99)).unwrap().unwrap().len(), 100_000);
    assert!(db.verify().unwrap().is_clean());
}

/// Fills another memtable whenever one has been flushed.
struct Refiller {
    db: Db,
    rounds_left: AtomicU64,
}

impl EventListener for Refiller {
    fn on_event(&self, event: &Event) {
        if matches!(event, Event::FlushEnd { .. }) && self.rounds_left.load(Ordering::SeqCst) > 0 {
            self.rounds_left.fetch_sub(1, Ordering::SeqCst);
            fill(&self.db, &self.db.default_namespace(), 0..10, 100_000);
        }
    }
}

#[test]
fn a_flush_does_not_wait_for_later_writes() {
    const ROUNDS: u64 = 10;
    let fixture = Fixture::new(6);
    let db = fixture.open(roomy()).unwrap();
    db.put(b"early", b"value").unwrap();
    let refiller = Arc::new(Refiller {
        db: db.clone(),
        rounds_left: AtomicU64::new(ROUNDS),
    });
    db.set_listener(refiller.clone());
    db.flush().unwrap();
    assert_eq!(db.stats().counters.flushes, 1);
    assert_eq!(refiller.rounds_left.swap(0, Ordering::SeqCst), ROUNDS - 1);
    db.close().unwrap();
}
