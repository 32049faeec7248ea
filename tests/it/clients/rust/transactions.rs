//! Transactions under contention.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use firn_api::code::Code;
use firn_client::blocking::Transaction;
use firn_client::{Batch, Error, ErrorKind, ScanOptions};
use firn_testkit::wait::{TIMEOUT, until};

use super::{HOUR, Setup, connect};

#[test]
fn a_reader_finishes_on_a_snapshot_even_if_it_hides_the_loss_of_one() {
    let Setup { db, proxy, .. } = &Setup::with_keys("ab");
    // The refusal comes first, or it could go to the late release of an earlier snapshot.
    for (script, expected_runs) in [("refuse snapshot_expired", 3), ("", 2)] {
        let mut runs = 0;
        let report = |tx: &Transaction| {
            runs += 1;
            let first = tx.range(ScanOptions::prefix("a"))?.remove(0).value;
            db.batch(Batch::new().increment("a", 1).increment("b", 1))?;
            proxy.script(if runs == 2 { script } else { "" });
            Ok::<_, Error>(
                tx.get("b")
                    .is_ok_and(|second| second.unwrap().value == first),
            )
        };
        assert!(connect(&[&proxy.address]).transact(report).unwrap());
        assert_eq!(runs, expected_runs);
    }
}

#[test]
fn a_slow_writer_is_not_starved_by_fast_ones() {
    let Setup { db, .. } = &Setup::with_keys("n");
    let increment = |time| {
        db.transact(|tx| {
            let number: u64 = serde_json::from_slice(&tx.get("n")?.unwrap().value).unwrap();
            sleep(time);
            tx.put("n", (number + 1).to_string());
            Ok::<_, Error>(())
        })
    };
    let is_done = AtomicBool::new(false);
    let hurry = || {
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) {
            increment(Duration::ZERO).unwrap();
            count += 1;
        }
        count
    };
    let fast: u64 = scope(|threads| {
        let fast = [(); 4].map(|()| threads.spawn(hurry));
        let slow = increment(Duration::from_millis(300));
        is_done.store(true, Ordering::Relaxed);
        slow.unwrap();
        fast.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(db.get("n").unwrap().unwrap().value, (fast + 2).to_string());
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_slow_writer_is_not_starved_by_plain_writes_or_a_short_deadline() {
    let Setup { db, server, .. } = &Setup::with_keys("n");
    let other = connect(&[&server.address]).deadline(Duration::from_secs(9));
    let copy = |tx: &Transaction| {
        tx.put("n", tx.get("n")?.unwrap().value);
        Ok::<_, Error>(())
    };
    let rivals: [&dyn Fn() -> bool; 3] = [
        &|| other.put("n", "1").is_ok(),
        &|| other.command(&["INCR", "n"]).is_ok(),
        &|| other.transact(copy).is_ok(),
    ];
    for rival in rivals {
        scope(|threads| {
            let slow = threads.spawn(|| {
                db.deadline(TIMEOUT).transact(|tx| {
                    copy(tx)?;
                    sleep(Duration::from_millis(300));
                    Ok::<_, Error>(())
                })
            });
            let mut has_written = false;
            while !slow.is_finished() || !has_written {
                has_written |= rival();
            }
            slow.join().unwrap().unwrap();
        });
    }
}

#[test]
fn a_conflict_names_its_key_or_range() {
    let Setup { db, .. } = &Setup::with_keys("abc");
    for (key, name) in [("b", "the key b "), ("d1", "a key with the prefix d ")] {
        let lose = |tx: &Transaction| {
            tx.get("a")?;
            tx.get("b")?;
            tx.range(ScanOptions::prefix("c"))?;
            tx.range(ScanOptions::prefix("d"))?;
            tx.put("e", "1");
            db.put(key, "2")
        };
        let mut deadline = Duration::from_millis(100);
        let error = until("only timeouts", || {
            deadline *= 2;
            let error = db.deadline(deadline).transact(lose).unwrap_err();
            (error.code() == Some(Code::ConditionFailed)).then_some(error)
        });
        assert!(error.detail.starts_with(name), "{error}");
    }
}

#[test]
fn the_renewal_of_a_lock_is_no_conflict() {
    let Setup { db, .. } = &Setup::with_keys("a");
    let lock = db.lock("lock", HOUR, Duration::ZERO).unwrap();
    let fenced = |tx: &Transaction| {
        tx.put("b", tx.get("a")?.unwrap().value);
        lock.check(tx)?;
        lock.extend(HOUR)
    };
    db.transact(fenced).unwrap();
    assert_eq!(db.get("b").unwrap().unwrap().value, "1");
}

#[tokio::test]
async fn a_function_that_keeps_its_transaction_is_an_error() {
    let client = firn_client::Client::connect(&firn_testkit::address::free_address()).unwrap();
    let kept = client.transact(|tx| async { Ok::<_, Error>(tx) }).await;
    assert!(matches!(kept.unwrap_err().kind, ErrorKind::Usage));
}
