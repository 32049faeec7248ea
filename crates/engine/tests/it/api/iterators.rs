//! Scans as double-ended iterators, compared with a sorted map.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use firn_engine::{Error, Result, ScanOptions, WriteBatch, WriteOptions};
use firn_io::rng::Rng;

use crate::fixture::{Fixture, START_MS, tiny};

type Pair = (Vec<u8>, Vec<u8>);

const KEYS: u64 = 24;

fn key(rng: &mut Rng) -> Vec<u8> {
    vec![rng.below(KEYS) as u8]
}

fn bound(rng: &mut Rng) -> Bound<Vec<u8>> {
    match rng.below(3) {
        0 => Bound::Included(key(rng)),
        1 => Bound::Excluded(key(rng)),
        _ => Bound::Unbounded,
    }
}

/// Takes entries from random ends, also after the last one.
#[track_caller]
fn compare(
    mut actual: impl DoubleEndedIterator<Item = Result<Pair>>,
    mut expected: VecDeque<Pair>,
    rng: &mut Rng,
) {
    for _ in 0..KEYS * 2 {
        if rng.below(2) == 0 {
            assert_eq!(actual.next().transpose().unwrap(), expected.pop_front());
        } else {
            assert_eq!(actual.next_back().transpose().unwrap(), expected.pop_back());
        }
    }
}

#[test]
fn both_ends_yield_each_entry_once_as_of_the_start() -> Result<()> {
    for seed in 0..200 {
        let rng = &mut Rng::new(seed);
        let fixture = Fixture::new(seed);
        let db = fixture.open(tiny())?;
        let namespace = db.default_namespace();
        let mut model = BTreeMap::new();
        for _ in 0..rng.below(KEYS * 3) {
            let key = key(rng);
            let value = vec![7; rng.index(1000)];
            let mut batch = WriteBatch::new();
            if rng.below(4) == 0 {
                batch.delete_range(&namespace, &key, &[key[0] + 1])?;
                model.remove(&key);
            } else {
                batch.put_expiring(&namespace, &key, &value, START_MS + 60_000)?;
                model.insert(key, value);
            }
            db.write(batch, &WriteOptions::buffered())?;
            fixture.step(1);
        }
        let range = (bound(rng), bound(rng));
        model.retain(|key, _| range.contains(key));
        let stored: VecDeque<Pair> = model.clone().into_iter().collect();

        let fresh = namespace.range(range.clone());
        let mut advanced = db.scan(&namespace, ScanOptions::within(range.clone()).reverse())?;
        advanced.next()?;
        let target = key(rng);
        let mut sought = db.scan(&namespace, ScanOptions::within(range.clone()))?;
        sought.seek(&target)?;

        let mut transaction = db.begin();
        let removed = key(rng);
        transaction.remove(&namespace, &removed)?;
        model.remove(&removed);
        transaction.insert(&namespace, &target, "own")?;
        model.insert(target.clone(), "own".into());
        model.retain(|key, _| range.contains(key));
        let own = transaction.range(&namespace, range.clone());
        let mut own_advanced = transaction.scan(&namespace, ScanOptions::within(range))?;
        own_advanced.next()?;
        transaction.insert(&namespace, key(rng), "too late")?;
        compare(own, model.clone().into_iter().collect(), rng);
        compare(
            own_advanced.rev(),
            model.into_iter().skip(1).rev().collect(),
            rng,
        );
        drop(transaction);

        // The far ends are opened only after all this.
        let mut batch = WriteBatch::new();
        batch.delete_range(&namespace, &[0], &[u8::MAX])?;
        batch.insert(&namespace, key(rng), "too late")?;
        db.write(batch, &WriteOptions::sync())?;
        fixture.clock.advance(Duration::from_secs(120));
        db.compact_range(&namespace, None, None)?;
        drop(db);

        let rest = stored.iter().rev().skip(1).cloned().collect();
        compare(advanced.into_iter(), rest, rng);
        let rest = stored.iter().filter(|pair| pair.0 >= target);
        compare(sought.rev(), rest.rev().cloned().collect(), rng);
        compare(fresh, stored, rng);
    }
    Ok(())
}

#[test]
fn every_range_syntax_works_without_annotations() -> Result<()> {
    let db = Fixture::new(1).open(tiny())?;
    for key in ["a", "b", "c"] {
        db.insert(key, "")?;
    }
    let owned = String::from("b");
    for (pairs, expected) in [
        (db.range("a".."c"), "ab"),
        (db.range(b"b"..=b"c"), "bc"),
        (db.range(&owned..), "bc"),
        (db.range(..owned.as_bytes()), "a"),
        (db.range(..=owned), "ab"),
        (db.range(..), "abc"),
        (db.range("c".."a"), ""),
        (db.snapshot().range(&db.default_namespace(), "c"..), "c"),
        (db.snapshot().prefix(&db.default_namespace(), "b"), "b"),
    ] {
        assert!(
            pairs.flat_map(|pair| pair.unwrap().0).eq(expected.bytes()),
            "{expected}"
        );
    }
    Ok(())
}

#[test]
fn a_transaction_has_read_only_what_its_far_end_went_through() -> Result<()> {
    for (written, conflicts) in [("job 1", false), ("job 9", true)] {
        let db = Fixture::new(1).open(tiny())?;
        let jobs = db.default_namespace();
        jobs.put("job 5", "")?;
        let mut transaction = db.begin();
        let (last, _) = transaction.prefix(&jobs, "job ").next_back().unwrap()?;
        transaction.remove(&jobs, last)?;
        jobs.put(written, "")?;
        assert_eq!(
            matches!(transaction.commit(), Err(Error::Conflict)),
            conflicts
        );
    }
    Ok(())
}

#[test]
fn last_reads_only_the_end_of_the_range() {
    let db = firn_engine::Db::in_memory().unwrap();
    for key in 0..100_u8 {
        db.put(&[key], b"").unwrap();
    }
    let before = db.stats().counters.scan_entries;
    assert_eq!(db.iter().last().unwrap().unwrap().0, [99]);
    assert_eq!(db.stats().counters.scan_entries - before, 1);
}
