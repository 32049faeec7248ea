//! Transactions: their operations, and contention.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use firn_api::code::Code;
use firn_client::blocking::Transaction;
use firn_client::tuple::pack;
use firn_client::{Batch, Error, ErrorKind, ScanOptions};
use firn_testkit::wait::{TIMEOUT, until};

use super::{HOUR, Setup, connect, keys};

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
fn the_renewal_of_a_lock_in_any_namespace_is_no_conflict() {
    let Setup { db, .. } = &Setup::with_keys("a");
    db.create_namespace("locks").unwrap();
    for namespace in ["default", "locks"] {
        let locks = db.namespace(namespace);
        let lock = locks.lock("lock", HOUR, Duration::ZERO).unwrap();
        let mut runs = 0;
        let fenced = |tx: &Transaction| {
            runs += 1;
            tx.put("b", tx.get("a")?.unwrap().value);
            lock.check(tx)?;
            lock.extend(HOUR)
        };
        db.transact(fenced).unwrap();
        assert_eq!(runs, 1);
        assert_eq!(db.get("b").unwrap().unwrap().value, "1");
    }
}

#[test]
fn reads_see_own_increments_and_range_deletes() {
    let Setup { db, .. } = &Setup::with_keys("abcdefgh");
    let values = |entries: Vec<firn_client::ScanEntry>| {
        let values = entries.into_iter().flat_map(|entry| entry.value);
        String::from_utf8(values.collect()).unwrap()
    };
    let change = |tx: &Transaction| {
        tx.put("b", "9");
        tx.delete_range("a", "g");
        tx.increment("c", 3);
        tx.put("d", "2");
        tx.increment("d", 2);
        tx.increment("g", 4);
        tx.increment("i", 6);
        assert_eq!(tx.get("g")?.unwrap().value, "5");
        let found = tx.multi_get(&["a", "b", "c", "h", "i", "j"])?;
        let found = Vec::from_iter(found.iter().map(Option::is_some));
        assert_eq!(found, [false, false, true, true, true, false]);
        assert_eq!(keys(tx.range(ScanOptions::default().limit(4))?), "cdgh");
        let last = ScanOptions::default().reverse().limit(4);
        assert_eq!(keys(tx.range(last)?), "ihgd");
        tx.range(ScanOptions::default())
    };
    assert_eq!(values(db.transact(change).unwrap()), "34516");
    let stored = db.read_range(ScanOptions::default()).unwrap();
    assert_eq!(values(stored.entries), "34516");
}

#[test]
fn the_results_of_a_commit_have_one_item_for_each_write() {
    let Setup { db, .. } = &Setup::with_keys("ab");
    let write = |tx: &Transaction| {
        tx.get("a")?;
        tx.put("c", "replaced");
        let counted = tx.increment("a", 2);
        let mail = tx.append("last", "mail/", "hello", None);
        let event = tx.append("last", pack(("event",)), "sent", Some(HOUR));
        tx.put("c", "1");
        tx.expire("b", HOUR);
        assert_eq!(tx.get("last")?.unwrap().value, "2");
        Ok::<_, Error>([counted, mail, event, tx.index_of("c").unwrap()])
    };
    let ([counted, mail, event, put], commit) = db.transact_results(write).unwrap();
    assert_eq!(commit.versions.len(), 5);
    assert_eq!(commit.results[counted].as_ref().unwrap().value, "3");
    let key_at = |index: usize| commit.keys[index].clone().unwrap();
    assert_eq!(key_at(mail), "mail/00000000000000000001");
    assert_eq!(key_at(event), pack(("event", 2)).as_bytes());
    let entry = |key: &[u8]| db.get(key).unwrap().unwrap();
    assert_eq!(entry(b"c").value, "1");
    assert_eq!(commit.versions[put], Some(entry(b"c").version));
    assert!(entry(&key_at(event)).expires_at_ms.is_some());
    assert!(entry(b"b").expires_at_ms.is_some());
    db.transact(|tx| Ok::<_, Error>(tx.persist("b"))).unwrap();
    assert!(entry(b"b").expires_at_ms.is_none());
}

#[test]
fn the_expiry_of_a_missing_key_is_an_error_and_no_conflict() {
    let Setup { db, .. } = &Setup::with_keys("a");
    let mut runs = 0;
    let failed = db.transact(|tx| {
        runs += 1;
        tx.put("b", tx.get("a")?.unwrap().value);
        Ok::<_, Error>(tx.expire("none", HOUR))
    });
    let error = failed.unwrap_err();
    assert_eq!(error.code(), Some(Code::ConditionFailed));
    assert_eq!((runs, error.problem().unwrap().index), (1, Some(1)));
    assert!(db.get("b").unwrap().is_none());
}

#[test]
fn reads_of_another_namespace_are_validated() {
    let Setup { db, .. } = &Setup::with_keys("a");
    db.create_namespace("other").unwrap();
    let other = db.namespace("other");
    for writes in [false, true] {
        other.put("a", "1").unwrap();
        let mut runs = 0;
        let read = |tx: &Transaction| {
            runs += 1;
            let view = tx.namespace("other");
            assert_eq!(tx.get("a")?.unwrap().value, "1");
            let seen = view.range(ScanOptions::prefix("a"))?.remove(0).value;
            if runs < 3 {
                other.increment("a", 1)?;
            }
            if writes {
                view.put("copy", seen.clone());
                assert!(tx.get("copy")?.is_none());
            }
            Ok::<_, Error>(seen)
        };
        assert_eq!(db.transact(read).unwrap(), "3");
        assert_eq!(other.get("copy").unwrap().is_some(), writes);
    }
}

#[test]
fn a_shared_counter_causes_no_conflicts() {
    const CALLERS: usize = 32;
    let Setup { db, .. } = &Setup::with_keys("");
    let runs = AtomicUsize::new(0);
    let count = |caller: usize| {
        db.transact(|tx| {
            runs.fetch_add(1, Ordering::Relaxed);
            let key = format!("order/{caller}");
            tx.get(&key)?;
            tx.put(&key, "new");
            Ok::<_, Error>(tx.increment("orders", 1))
        })
    };
    scope(|threads| {
        for caller in 0..CALLERS {
            threads.spawn(move || count(caller).unwrap());
        }
    });
    assert_eq!(runs.load(Ordering::Relaxed), CALLERS);
    assert_eq!(db.increment("orders", 0).unwrap(), CALLERS as i64);
}

#[tokio::test]
async fn a_function_that_keeps_its_transaction_is_an_error() {
    let client = firn_client::Client::connect(&firn_testkit::address::free_address()).unwrap();
    let kept = client.transact(|tx| async { Ok::<_, Error>(tx) }).await;
    assert!(matches!(kept.unwrap_err().kind, ErrorKind::Usage));
}
