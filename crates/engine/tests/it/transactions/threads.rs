//! Transactions on real threads, with flushes and compactions in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use firn_engine::{
    Db, Error, Namespace, Result, ScanOptions, TransactOptions, Transaction, WriteBatch,
    WriteOptions,
};
use firn_io::Env;
use firn_io::fs::mem::MemFs;

use crate::fixture::{DIR, tiny};

fn open() -> Db {
    let mut env = Env::os(2);
    env.fs = Arc::new(MemFs::new());
    Db::open_with(env, DIR, tiny()).unwrap()
}

fn keys_of(transaction: &Transaction, namespace: &Namespace) -> Result<Vec<Vec<u8>>> {
    let pairs = transaction.scan(namespace, ScanOptions::all().keys_only())?;
    pairs.into_iter().map(|pair| Ok(pair?.0)).collect()
}

fn count_of(transaction: &Transaction, namespace: &Namespace) -> Result<u64> {
    let value = transaction.get(namespace, b"count")?;
    Ok(value.map_or(0, |value| u64::from_le_bytes(value[..].try_into().unwrap())))
}

#[test]
fn threads_lose_no_update_and_see_no_phantom() {
    const THREADS: u64 = 4;
    const ROUNDS: u64 = 200;
    const SEATS: usize = 3;
    let db = open();
    let seats = db.create_namespace("seats").unwrap();
    let counters = db.default_namespace();
    // Takes a seat under a key of its own if one is free, or else frees them all. Only the scan guards the limit.
    let take_seat = |transaction: &mut Transaction, name: u64| {
        let taken = keys_of(transaction, &seats)?;
        assert!(taken.len() <= SEATS, "{taken:?}");
        if taken.len() < SEATS {
            return transaction.put(&seats, &name.to_le_bytes(), &[0; 200]);
        }
        let count = count_of(transaction, &counters)? + 1;
        transaction.put(&counters, b"count", &count.to_le_bytes())?;
        taken
            .iter()
            .try_for_each(|key| transaction.delete(&seats, key))
    };
    let run = |thread: u64| {
        let write = [WriteOptions::sync(), WriteOptions::buffered()][thread as usize % 2];
        for round in 0..ROUNDS {
            let name = thread * ROUNDS + round;
            db.transact_with(&write.into(), |transaction| take_seat(transaction, name))
                .unwrap();
        }
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || run(thread));
        }
    });
    let transaction = db.begin();
    let cycles = THREADS * ROUNDS / (SEATS as u64 + 1);
    assert_eq!(count_of(&transaction, &counters).unwrap(), cycles);
    assert!(keys_of(&transaction, &seats).unwrap().is_empty());
}

#[test]
fn a_scanning_transaction_finishes_beside_a_steady_writer() {
    /// How long an attempt gives the writer to write into its range.
    const YIELDS: u64 = 200;
    let db = open();
    let events = db.create_namespace("events").unwrap();
    let written = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let write_steadily = || {
        while !is_done.load(Ordering::Relaxed) {
            let mut batch = WriteBatch::new();
            batch.put(&events, b"event", b"").unwrap();
            db.write(batch, &WriteOptions::buffered()).unwrap();
            written.fetch_add(1, Ordering::SeqCst);
        }
    };
    let mut attempts = 0;
    let body = |transaction: &mut Transaction| {
        attempts += 1;
        keys_of(transaction, &events)?;
        // The second write from now on begins after the scan. The first three attempts wait for it, and conflict.
        let target = written.load(Ordering::SeqCst) + 2;
        let mut yields = 0;
        while written.load(Ordering::SeqCst) < target && (attempts <= 3 || yields < YIELDS) {
            std::thread::yield_now();
            yields += 1;
        }
        transaction.put(&db.default_namespace(), b"summary", b"")
    };
    let result: std::result::Result<(), Error> = std::thread::scope(|scope| {
        scope.spawn(write_steadily);
        let result = db.transact_with(&TransactOptions::default(), body);
        is_done.store(true, Ordering::Relaxed);
        result
    });
    result.unwrap();
    assert!(attempts > 3);
}

#[test]
fn a_reservation_holds_up_only_writers_of_its_keys_and_not_for_ever() {
    let db = open();
    let namespace = db.default_namespace();
    let mut attempts = 0;
    let body = |transaction: &mut Transaction| {
        attempts += 1;
        transaction.get(&namespace, b"hot")?;
        // The body waits for the writer, which in the fourth attempt waits for the body, until its time is up.
        let key: &[u8] = if attempts <= 4 { b"hot" } else { b"cold" };
        std::thread::scope(|scope| scope.spawn(|| db.put(key, b"")).join().unwrap())?;
        transaction.put(&namespace, b"out", b"")
    };
    db.transact(body).unwrap();
    assert_eq!(attempts, 5);
}

#[test]
#[ignore = "races with a timer: cargo xtask test"]
fn workers_that_claim_the_head_of_a_queue_never_give_up() {
    const JOBS: usize = 300;
    let db = open();
    let waiting = db.create_namespace("waiting").unwrap();
    let claimed = db.create_namespace("claimed").unwrap();
    let fill = |transaction: &mut Transaction| {
        (0..JOBS).try_for_each(|job| transaction.insert(&waiting, format!("{job:03}"), ""))
    };
    db.update(fill).unwrap();
    let claim = |transaction: &mut Transaction| -> Result<bool> {
        let Some((job, _)) = transaction.range(&waiting, ..).next().transpose()? else {
            return Ok(false);
        };
        std::thread::yield_now();
        transaction.remove(&waiting, &job)?;
        transaction.insert(&claimed, &job, "")?;
        Ok(true)
    };
    // The second attempt is the last one, so it must run alone.
    let mut options = TransactOptions::default();
    options.max_attempts = 2;
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| while db.transact_with(&options, claim).unwrap() {});
        }
    });
    assert_eq!(claimed.iter().count(), JOBS);
}
