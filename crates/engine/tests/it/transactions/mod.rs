//! Transactions: single cases here, random histories in `model`, and real threads in `threads`.

mod model;
mod read_sets;
mod threads;

use std::collections::BTreeSet;
use std::time::Duration;

use firn_engine::{Db, Error, MAX_KEY_BYTES, ScanOptions, TransactOptions, Transaction};
use firn_io::fs::mem::CrashMode;
use firn_io::rng::Rng;

use crate::fixture::{Fixture, START_MS, tiny};

#[test]
fn a_scan_does_not_see_the_writes_made_while_it_is_open() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let all = db.default_namespace();
    db.put(b"a", b"stored").unwrap();
    db.put(b"e", b"stored").unwrap();
    let mut transaction = db.begin();
    transaction.put(&all, b"b", b"own").unwrap();
    let ttl = Duration::from_millis(7);
    transaction.put_with_ttl(&all, b"d", b"own", ttl).unwrap();
    let mut scan = transaction.scan(&all, ScanOptions::all()).unwrap();
    let mut seen = Vec::new();
    while scan.next().unwrap() {
        let text = [scan.key(), b"=", scan.value()].concat();
        seen.push((String::from_utf8(text).unwrap(), scan.expires_at_ms()));
        transaction.put(&all, b"c", b"later").unwrap();
        transaction.put(&all, b"d", b"later").unwrap();
        transaction.delete(&all, b"e").unwrap();
    }
    let wanted = [
        ("a=stored", None),
        ("b=own", None),
        ("d=own", Some(START_MS + 7)),
        ("e=stored", None),
    ];
    assert_eq!(seen, wanted.map(|(text, at)| (text.to_string(), at)));

    let options = ScanOptions::all().reverse().keys_only();
    let mut scan = transaction.scan(&all, options).unwrap();
    assert!(scan.next().unwrap() && scan.key() == b"d" && scan.value().is_empty());
    transaction.commit().unwrap();
    assert!(matches!(scan.next(), Err(Error::InvalidArgument(_))));
    assert!(matches!(scan.next(), Err(Error::InvalidArgument(_))));
}

#[test]
fn a_commit_is_durable_and_a_refused_write_changes_nothing() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let all = db.default_namespace();
    let users = db.create_namespace("users").unwrap();
    let other_db = Fixture::new(2).open(tiny()).unwrap();
    let foreign = other_db.create_namespace("orders").unwrap();
    let mut transaction = db.begin();
    transaction.put(&users, b"a", b"1").unwrap();
    let refused = transaction.put(&all, &vec![0; MAX_KEY_BYTES + 1], b"");
    assert!(matches!(refused, Err(Error::LimitExceeded { .. })));
    assert!(transaction.put(&foreign, b"a", b"").is_err());
    assert!(transaction.get(&foreign, b"a").is_err());
    transaction.put(&all, b"b", b"2").unwrap();
    assert!(db.get(b"b").unwrap().is_none());
    let commit = transaction.commit().unwrap();
    assert_eq!(commit.last.0 - commit.first.0, 1);

    let disk = fixture.disk.crash(1, CrashMode::DropUnsynced);
    let db = Fixture::on(disk, 3).open(tiny()).unwrap();
    assert_eq!(db.get_in(&users, b"a").unwrap().unwrap(), b"1");
    assert_eq!(db.get(b"b").unwrap().unwrap(), b"2");
}

#[test]
fn a_value_that_expires_stays_readable_until_the_transaction_ends() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let all = db.default_namespace();
    let ttl = Duration::from_secs(1);
    db.transact(|transaction| transaction.put_with_ttl(&all, b"a", b"1", ttl))
        .unwrap();
    db.flush().unwrap();
    let mut transaction = db.begin();
    let pass_time = || {
        for _ in 0..3 {
            fixture.clock.advance(ttl);
            fixture.step(u64::MAX);
        }
    };
    pass_time();
    assert!(db.get(b"a").unwrap().is_none());
    assert_eq!(transaction.get(&all, b"a").unwrap().unwrap(), b"1");
    transaction.put(&all, b"b", b"").unwrap();
    assert!(matches!(transaction.commit(), Err(Error::Conflict)));
    pass_time();
    assert_eq!(db.stats().disk_bytes, 0);
    assert_eq!(db.stats().snapshots, 0);
}

#[test]
fn retries_end_with_an_error_and_an_error_of_the_body_is_not_retried() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let all = db.default_namespace();
    let mut runs = 0;
    let mut conflicting = |transaction: &mut Transaction| {
        runs += 1;
        transaction.get(&all, b"a")?;
        db.put(b"a", b"")?;
        transaction.put(&all, b"out", b"")
    };
    let mut options = TransactOptions::default();
    options.max_attempts = 6;
    let result = db.transact_with(&options, &mut conflicting);
    assert!(matches!(
        result,
        Err(Error::TooManyConflicts { attempts: 6 })
    ));
    options.max_attempts = 0;
    let result = db.transact_with(&options, &mut conflicting);
    assert!(matches!(result, Err(Error::InvalidArgument(_))));

    let result: Result<(), Box<dyn std::error::Error>> = db.transact(|transaction| {
        runs += 1;
        transaction.put(&all, b"out", b"")?;
        Err("given up".into())
    });
    assert_eq!(result.unwrap_err().to_string(), "given up");
    assert_eq!(runs, 7);
    assert!(db.get(b"out").unwrap().is_none());
}

#[test]
fn expiry_waits_for_a_transaction_that_has_lost_to_it() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    let sessions = db.create_namespace("sessions").unwrap();
    let second = Duration::from_secs(1);
    db.update(|transaction| {
        (1..=100)
            .try_for_each(|n| transaction.put_with_ttl(&sessions, &[n], b"", second * n.into()))
    })
    .unwrap();
    let mut seen_outside = Vec::new();
    let counted = db.update(|transaction| {
        let count = transaction.range(&sessions, ..).count();
        fixture.clock.advance(2 * second);
        seen_outside.push(sessions.iter().count());
        transaction.put_with_ttl(&db.default_namespace(), b"lock", b"", second)?;
        Ok(count)
    });
    assert_eq!(counted.unwrap(), 98);
    assert_eq!(seen_outside, [98, 98]);
    assert_eq!(sessions.iter().count(), 96);
    assert!(
        db.get(b"lock").unwrap().is_some(),
        "its TTL counts from the clock"
    );
}

#[test]
fn a_loop_that_takes_the_ends_of_a_range_sees_later_puts() {
    let db = Db::in_memory().unwrap();
    let queue = db.default_namespace();
    let mut rng = Rng::new(7);
    let mut model: BTreeSet<u8> = (0..200).step_by(2).collect();
    db.update(|transaction| {
        model
            .iter()
            .try_for_each(|key| transaction.put(&queue, &[*key], b""))
    })
    .unwrap();
    let mut transaction = db.begin();
    for _ in 0..3_000 {
        let start = rng.index(100) as u8;
        let end = start + rng.index(150) as u8;
        let mut pairs = transaction.range(&queue, [start]..[end]);
        let (found, expected) = if rng.one_in(2) {
            (pairs.next(), model.range(start..end).next().copied())
        } else {
            (
                pairs.next_back(),
                model.range(start..end).next_back().copied(),
            )
        };
        assert_eq!(found.map(|pair| pair.unwrap().0[0]), expected);
        if let Some(key) = expected {
            transaction.remove(&queue, [key]).unwrap();
            model.remove(&key);
        }
        // This scan begins before the put, and moves after it.
        let mut earlier = transaction.range(&queue, ..);
        if rng.one_in(2) {
            let key = rng.index(250) as u8;
            transaction.insert(&queue, [key], "").unwrap();
            model.insert(key);
        }
        earlier.next();
    }
    transaction.commit().unwrap();
    assert!(queue.iter().map(|pair| pair.unwrap().0[0]).eq(model));
}
