//! Runs the steps of a write one by one, with other work between those before the commit lock and those under it.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::collections::BTreeMap;
use std::path::Path;

use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_io::fs::mem::MemFs;
use firn_io::rng::{Rng, SeededEntropy};

use super::*;
use crate::base::batch::Condition;
use crate::base::test_stepper::stepper;
use crate::{Db, Namespace, Options};

const START_MS: u64 = 1_700_000_000_000;

fn open() -> (Db, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::new(START_MS));
    let env = Env {
        fs: Arc::new(MemFs::new()),
        clock: clock.clone(),
        entropy: Arc::new(SeededEntropy::new(1)),
        exec: stepper(1, clock.clone()),
    };
    let options = Options {
        memory_bytes: 8 << 20,
        memtable_bytes: Some(64 << 10),
        ballast_bytes: 0,
        ..Options::default()
    };
    let db = Db::open_with(env, Path::new("/db"), options).unwrap();
    (db, clock)
}

fn prepare(db: &Db, batch: &WriteBatch) -> Prepared {
    let core = db.core();
    Prepared {
        reads: core.read_conditions(batch).unwrap(),
        watched: None,
        plan: Plan::new(&core.trees.load(), batch),
        durability: Durability::Buffered,
    }
}

fn finish(db: &Db, batch: &mut WriteBatch, prepared: &Prepared) -> Result<Commit> {
    let core = db.core();
    let written = core.append_locked(&mut core.commit_lock(), batch, prepared, IfNoSegment::Wait);
    scheduler::schedule(core);
    Ok(written?.unwrap().0.commit)
}

fn write(db: &Db, fill: impl FnOnce(&mut WriteBatch) -> Result<&mut WriteBatch>) -> Commit {
    let mut batch = WriteBatch::new();
    fill(&mut batch).unwrap();
    db.write(batch, &WriteOptions::buffered()).unwrap()
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Put,
    /// A put that is not published yet.
    PendingPut,
    PutExpiring,
    PutOthers,
    Delete,
    DeleteRange,
    Expire,
    Rotate,
    Flush,
}

const EVENTS: [Event; 9] = [
    Event::Put,
    Event::PendingPut,
    Event::PutExpiring,
    Event::PutOthers,
    Event::Delete,
    Event::DeleteRange,
    Event::Expire,
    Event::Rotate,
    Event::Flush,
];
const KEY: &[u8] = b"key";

fn cause(event: Event, db: &Db, clock: &ManualClock) {
    let keys = db.default_namespace();
    match event {
        Event::Put => {
            write(db, |batch| batch.put(&keys, KEY, b"value"));
        }
        Event::PendingPut => {
            let mut batch = WriteBatch::new();
            batch.put(&keys, KEY, b"value").unwrap();
            drop(db.submit(batch, &WriteOptions::sync()).unwrap());
        }
        Event::PutExpiring => {
            let expiry = START_MS + 1000;
            write(db, |batch| batch.put_expiring(&keys, KEY, b"value", expiry));
        }
        Event::PutOthers => {
            for other in 0..20 {
                write(db, |batch| batch.put(&keys, &[b'k', other * 12], b"value"));
            }
        }
        Event::Delete => {
            write(db, |batch| batch.delete(&keys, KEY));
        }
        Event::DeleteRange => {
            write(db, |batch| batch.delete_range(&keys, b"a", b"z"));
        }
        Event::Expire => clock.advance(Duration::from_secs(1)),
        Event::Rotate => {
            let core = db.core();
            for tree in core.trees.load().iter() {
                core.rotate(&core.commit_lock(), tree).unwrap();
            }
        }
        Event::Flush => db.flush().unwrap(),
    }
}

#[test]
fn a_condition_is_decided_by_the_state_under_the_lock() {
    let pairs = EVENTS.map(|first| EVENTS.map(|second| [first, second]));
    for &before in pairs.as_flattened() {
        for between in EVENTS {
            let (db, clock) = open();
            let keys = db.default_namespace();
            for event in before {
                cause(event, &db, &clock);
            }
            let mut batch = WriteBatch::new();
            let never = Condition::VersionEquals(SeqNo::MAX);
            batch.require(&keys, b"unused", Condition::Absent).unwrap();
            batch.require(&keys, KEY, never).unwrap();
            let prepared = prepare(&db, &batch);
            cause(between, &db, &clock);
            let current = db.key_version((&keys).into(), KEY).unwrap();
            let current = current.map(|found| found.version.0);
            let error = finish(&db, &mut batch, &prepared).unwrap_err();
            assert!(
                matches!(error, Error::ConditionFailed { index: 1, actual } if actual == current),
                "{before:?}, then {between:?}: {error} instead of version {current:?}"
            );
        }
    }
}

/// The namespace's index and the key of each operation, and its value unless it is a delete.
type Operations = Vec<((usize, Vec<u8>), Option<Vec<u8>>)>;

fn random_batch(rng: &mut Rng, namespaces: &[Namespace]) -> (WriteBatch, Operations) {
    // Some batches have too many namespaces for a plan.
    let spread = 1 + rng.below(namespaces.len() as u64);
    let mut batch = WriteBatch::new();
    let mut operations = Operations::new();
    for _ in 0..=rng.below(40) {
        let index = rng.below(spread) as usize;
        let key = format!("a long prefix/{:03}", rng.below(500)).into_bytes();
        let mut value = None;
        if rng.below(5) == 0 {
            batch.delete(&namespaces[index], &key).unwrap();
        } else {
            let bytes = value.insert(vec![rng.below(256) as u8; rng.below(20) as usize]);
            batch.put(&namespaces[index], &key, bytes).unwrap();
        }
        operations.push(((index, key), value));
    }
    (batch, operations)
}

#[test]
fn outdated_plans_write_the_same_as_new_ones() {
    let (db, _) = open();
    let create = |number| db.create_namespace(&format!("n{number}")).unwrap();
    let namespaces: Vec<Namespace> = (0..12).map(create).collect();
    let mut rng = Rng::new(1);
    let mut model = BTreeMap::new();
    for round in 0..100 {
        let mut waiting = Vec::new();
        for _ in 0..4 {
            let (batch, operations) = random_batch(&mut rng, &namespaces);
            waiting.push((prepare(&db, &batch), batch, operations));
        }
        if round % 30 == 29 {
            db.flush().unwrap();
        }
        for (prepared, mut batch, operations) in waiting {
            let commit = finish(&db, &mut batch, &prepared).unwrap();
            for ((key, value), seqno) in operations.into_iter().zip(commit.first.0..) {
                model.insert(key, value.map(|value| (SeqNo(seqno), value)));
            }
        }
    }
    for ((index, key), expected) in model {
        let entry = db.get_entry(&namespaces[index], &key).unwrap();
        let found = entry.map(|entry| (entry.version, entry.value.to_vec()));
        assert_eq!(found, expected);
    }
}

#[test]
fn a_flush_stops_yielding_before_writers_are_paced() {
    let (db, _) = open();
    let core = db.core();
    let keys = db.default_namespace();
    let mut number = 0_u32;
    while !core.flush_urgency.is_set() {
        assert_eq!(core.pacer.rate(), 0);
        write(&db, |batch| {
            batch.put(&keys, &number.to_le_bytes(), &[0; 100])
        });
        number += 1;
    }
    assert!(!core.urgency.is_set());
    assert_eq!(db.stats().counters.write_stalls, 0);
    db.flush().unwrap();
    assert!(!core.flush_urgency.is_set());
}

/// The server writes the subkeys of a collection before its metadata, and relies on that order.
#[test]
fn a_plan_keeps_the_order_of_a_batch_across_namespaces() {
    let (db, _) = open();
    let namespaces = ["a", "b", "c"].map(|name| db.namespace_or_create(name).unwrap());
    let mut rng = Rng::new(1);
    let order: Vec<&Namespace> = (0..100).map(|_| &namespaces[rng.index(3)]).collect();
    let mut batch = WriteBatch::new();
    for namespace in &order {
        batch.put(*namespace, b"key", b"value").unwrap();
    }
    let plan = prepare(&db, &batch).plan.unwrap();
    let runs = plan.runs();
    let planned = runs.flat_map(|(id, run)| run.iter().map(move |it| (it.index, id)));
    let expected = (0..).zip(order.iter().map(|namespace| namespace.id()));
    assert_eq!(planned.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
}
