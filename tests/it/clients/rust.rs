//! `firn-client` through a proxy that fails. The blocking client runs the code of the asynchronous one.

mod bulk;
#[cfg(target_os = "linux")]
mod burst;
mod groups;
mod locks;
mod mirror;
mod pages;
mod slow;
mod spans;
mod stale;
mod test_server;
mod together;
mod transactions;
mod tuples;

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_client::blocking::{Client, Transaction};
use firn_client::{Batch, Change, Condition, Error, ErrorKind, PutOptions, ScanEntry, ScanOptions};
use firn_testkit::address::free_address;
use firn_testkit::process::{Server, TestDir};
use firn_testkit::wait::{TIMEOUT, until};
use serde_json::{Value, json};

use super::proxy::Proxy;

const HOUR: Duration = Duration::from_secs(3600);

struct Setup {
    /// Bypasses the proxy.
    db: Client,
    proxy: Arc<Proxy>,
    server: Server,
    _test_dir: TestDir,
}

impl Setup {
    /// Each letter becomes a key.
    fn with_keys(letters: &str) -> Self {
        let test_dir = TestDir::new();
        let server = Server::start(&test_dir.path("d"), &[]);
        let db = connect(&[&server.address]);
        for letter in letters.bytes() {
            db.put([letter], "1").unwrap();
        }
        Self {
            db,
            proxy: Proxy::start(&server.address),
            server,
            _test_dir: test_dir,
        }
    }
}

fn connect(addresses: &[&str]) -> Client {
    Client::connect(&addresses.join(",")).unwrap()
}

fn keys(entries: impl IntoIterator<Item = ScanEntry>) -> String {
    String::from_utf8(entries.into_iter().flat_map(|entry| entry.key).collect()).unwrap()
}

/// Runs a future on one thread, where calls begin in the order in which they are spawned.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap().block_on(future)
}

fn count_groups(request_lines: &[String]) -> usize {
    let is_group = |line: &&String| line.starts_with("POST /v1/group");
    request_lines.iter().filter(is_group).count()
}

fn paged() -> ScanOptions {
    ScanOptions {
        page: Some(1),
        ..ScanOptions::default()
    }
}

/// Runs cases that all clients share.
fn check_retries(Setup { db, proxy, .. }: &Setup, cases: &str, has_own_keys: bool) {
    for (index, case) in serde_json::from_str::<Vec<Value>>(cases)
        .unwrap()
        .into_iter()
        .enumerate()
    {
        db.put("n", "0").unwrap();
        proxy.script(case["script"].as_str().unwrap());
        let mut client = connect(&[&proxy.address]);
        if has_own_keys {
            client = client.idempotency_key(&format!("case-{index}"));
        }
        let outcome = match client.batch(Batch::new().increment("n", 1)) {
            Ok(_) => "ok",
            Err(error) if matches!(error.kind, ErrorKind::Unknown) => "unknown",
            Err(error) => error.code().unwrap().name(),
        };
        let requests = proxy.script("");
        let applied: u64 = serde_json::from_slice(&db.get("n").unwrap().unwrap().value).unwrap();
        let seen = json!({
            "script": case["script"],
            "outcome": outcome,
            "applied": applied,
            "keyed": requests.iter().filter(|line| **line == requests[0]).count(),
            "keyless": requests.iter().filter(|line| !line.contains("idempotency_key=")).count(),
        });
        assert_eq!(seen, case);
    }
}

#[test]
fn another_client_repeats_a_write_with_the_callers_key() {
    let setup = Setup::with_keys("");
    check_retries(
        &setup,
        include_str!("../../clients/packages/own_keys.json"),
        true,
    );
    let keyed = || connect(&[&setup.server.address]).idempotency_key("order 17&/+");
    let add = |by| keyed().batch(Batch::new().increment("m", by));
    assert_eq!(add(1).unwrap(), add(1).unwrap());
    assert_eq!(add(2).unwrap_err().code(), Some(Code::IdempotencyKeyReused));
    assert_eq!(setup.db.get("m").unwrap().unwrap().value, "1");
    let refused = keyed().transact(|tx| tx.get("m")).unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::Usage));
}

#[test]
fn a_short_range_is_one_request() {
    let Setup { db, proxy, .. } = &Setup::with_keys("abc");
    let client = connect(&[&proxy.address]);
    let range = || client.range(ScanOptions::default().limit(2));
    assert_eq!(keys(range().map(Result::unwrap)), "ab");
    assert_eq!(
        keys(range().without_watch_token().map(Result::unwrap)),
        "ab"
    );
    let requests = proxy.script("");
    assert_eq!(
        Vec::from_iter(requests.iter().map(|line| line.contains("snapshot"))),
        [true, false]
    );
    // Large values cut the page short, and the range is still one snapshot.
    db.put(
        "a",
        "x".repeat(firn_api::limits::DEFAULT_PAGE_BYTES as usize),
    )
    .unwrap();
    let mut cut = range().without_watch_token();
    cut.next().unwrap().unwrap();
    db.delete("b").unwrap();
    assert_eq!(keys(cut.map(Result::unwrap)), "b");
}

#[test]
fn a_write_is_applied_once() {
    let setup = Setup::with_keys("");
    check_retries(
        &setup,
        include_str!("../../clients/packages/retries.json"),
        false,
    );
    let Setup { db, proxy, .. } = &setup;
    let client = connect(&[&proxy.address]);
    proxy.script("lose");
    assert_eq!(client.command(&["INCR", "m"]).unwrap(), 1);
    // The server cannot store so large a reply.
    let large = "x".repeat(2 << 20);
    db.put("large", large.clone()).unwrap();
    assert!(client.command(&["GETDEL", "large"]).unwrap() == large);
    proxy.script("lose");
    assert_eq!(client.command(&["INCR", "m"]).unwrap(), 2);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_failed_node_is_left() {
    let Setup { proxy, server, .. } = &Setup::with_keys("");
    let dead = free_address();
    let if_absent = PutOptions::default().with_condition(Condition::Absent);
    for step in ["stall HTTP", "refuse no_leader", "refuse shutting_down"] {
        proxy.script(step);
        let client = connect(&[&dead, &proxy.address, &server.address]);
        client.put_with(step, "1", &if_absent).unwrap();
        assert!(client.get(step).unwrap().is_some());
        assert_eq!(proxy.script("").len(), 1, "{step}");
    }
    proxy.script(&"refuse no_leader,".repeat(8));
    connect(&[&dead, &proxy.address]).put("a", "1").unwrap();
    let nowhere = connect(&[&dead, &dead]).deadline(HOUR);
    assert!(matches!(
        nowhere.put("a", "1").unwrap_err().kind,
        ErrorKind::Unreachable
    ));
    for list in [format!("https://{dead},{dead}"), format!("{dead},")] {
        assert!(matches!(
            Client::connect(&list).unwrap_err().kind,
            ErrorKind::Usage
        ));
    }
}

#[test]
fn batches_have_documents_and_expiry_times() {
    let Setup { db, .. } = &Setup::with_keys("abc");
    let batch = Batch::new().put_json("d", "[1]", &PutOptions::default());
    let batch = batch.expire("d", HOUR).get("d").persist("d").get("d");
    let results = db.batch_results(batch, None).unwrap().results;
    let expires = |index: usize| results[index].as_ref().unwrap().expires_at_ms.is_some();
    assert!(expires(2) && !expires(4));
    assert_eq!(db.command(&["TYPE", "d"]).unwrap(), "ReJSON-RL");
    db.batch(Batch::new().delete_range_inclusive("a", "b"))
        .unwrap();
    assert_eq!(db.count(ScanOptions::range_inclusive("a", "c")).unwrap(), 1);
    db.batch(Batch::new().delete_all()).unwrap();
    assert_eq!(db.count(ScanOptions::default()).unwrap(), 0);
}

#[test]
fn a_range_is_one_snapshot() {
    let Setup { db, proxy, .. } = &Setup::with_keys("abc");
    let client = connect(&[&proxy.address]);
    let mut range = client.range(paged());
    range.next().unwrap().unwrap();
    db.batch(Batch::new().delete("b").put("d", "1")).unwrap();
    assert_eq!(keys(range.map(Result::unwrap)), "bc");
    client.range(paged()).next().unwrap().unwrap();
    until("the abandoned snapshot is not freed", || {
        proxy
            .script("")
            .into_iter()
            .find(|line| line.starts_with("DELETE /v1/snapshots/"))
    });
    proxy.script("pass,refuse snapshot_expired");
    let snapshot = client.read_range(paged().reverse().limit(2)).unwrap();
    assert_eq!(keys(snapshot.entries), "dc");
}

#[test]
fn a_transaction_sees_its_writes_and_new_keys() {
    let Setup { db, .. } = &Setup::with_keys("acd");
    let mut seen = Vec::new();
    let run = |tx: &Transaction| {
        tx.delete("a");
        tx.put("e", "2");
        assert_eq!(tx.get("a")?, None);
        assert_eq!(tx.get("e")?.unwrap().value, "2");
        seen.push(keys(tx.range(paged().limit(2))?) + &keys(tx.range(paged().reverse().limit(1))?));
        if seen.len() == 1 {
            db.put("b", "1")?;
        }
        Ok::<_, Error>(())
    };
    db.transact(run).unwrap();
    assert_eq!(seen, ["cde", "bce"]);
    assert_eq!(keys(db.read_range(paged()).unwrap().entries), "bcde");
}

#[test]
fn contradicting_reads_give_no_result_and_no_error() {
    let Setup { db, .. } = &Setup::with_keys("");
    let read = |tx: &Transaction| {
        let first = tx.get("a")?;
        if first.is_none() {
            db.batch(Batch::new().put("a", "1").put("b", "1"))?;
        }
        Ok::<_, Error>(first.is_some() == tx.get("b")?.is_some())
    };
    assert!(db.transact(read).unwrap());
    db.batch(Batch::new().delete_all()).unwrap();
    let failed: std::io::Result<()> = db.transact(|tx| {
        tx.put("c", "1");
        Err(std::io::Error::other(read(tx)?.to_string()))
    });
    assert_eq!(failed.unwrap_err().to_string(), "true");
    assert_eq!(db.get("c").unwrap(), None);
}

#[test]
fn a_watch_resumes() {
    let Setup { db, proxy, .. } = &Setup::with_keys("a");
    let client = connect(&[&proxy.address, &proxy.address]);
    let snapshot = client.read_range(ScanOptions::range("a", "y")).unwrap();
    let batch = Batch::new().put("b", "first").put("z", "outside");
    db.batch(batch.put("c", "second").put("d", "third"))
        .unwrap();
    proxy.script("cut second,refuse version_too_old,stall third");
    let mut watch = client.watch_after(&snapshot);
    for expected in ["b", "c", "d"] {
        let change = watch.next().unwrap().unwrap().change;
        assert!(
            matches!(&change, Change::Put { key, .. } if key == expected),
            "{change:?}"
        );
    }
    proxy.script("refuse version_too_old,refuse version_too_old");
    let error = client.watch_after(&snapshot).next().unwrap().unwrap_err();
    assert_eq!(error.code(), Some(Code::VersionTooOld));
}

#[test]
fn an_increment_whose_reply_is_lost_is_applied_once() {
    let Setup { db, proxy, .. } = &Setup::with_keys("n");
    proxy.script("lose,lose");
    assert_eq!(connect(&[&proxy.address]).increment("n", 5).unwrap(), 6);
    assert_eq!(proxy.script("").len(), 3);
    db.put("text", "a").unwrap();
    for (key, by) in [("text", 1), ("n", i64::MAX)] {
        assert!(db.increment(key, by).unwrap_err().problem().is_some());
    }
    assert_eq!(db.increment("n", -7).unwrap(), -1);
}

#[test]
fn a_lock_that_expires_during_retries_is_not_returned() {
    let Setup { proxy, .. } = &Setup::with_keys("");
    proxy.script("lose");
    let taken = connect(&[&proxy.address]).lock("lock", Duration::from_millis(1), Duration::ZERO);
    assert!(matches!(taken.unwrap_err().kind, ErrorKind::LockLost));
}

#[test]
fn a_lock_excludes_and_fences() {
    let Setup { db, .. } = &Setup::with_keys("");
    let late = db.lock("lock", HOUR, Duration::ZERO).unwrap();
    let busy = db.lock("lock", HOUR, Duration::ZERO).unwrap_err();
    assert!(matches!(busy.kind, ErrorKind::LockBusy));
    // The lock expires between the check and the commit.
    let mut successor = None;
    let fenced = db.transact(|tx| {
        late.check(tx)?;
        late.extend(Duration::from_millis(10))?;
        successor = Some(db.lock("lock", HOUR, TIMEOUT)?);
        tx.put("report", "late");
        Ok::<_, Error>(())
    });
    for outcome in [fenced, late.extend(HOUR), late.release()] {
        assert!(matches!(outcome.unwrap_err().kind, ErrorKind::LockLost));
    }
    let successor = successor.unwrap();
    assert!(successor.token() > late.token());
    successor.release().unwrap();
    assert_eq!(db.count(ScanOptions::default()).unwrap(), 0);
}

#[test]
fn a_renewing_lock_tells_its_holder_of_a_loss() {
    let Setup { db, proxy, .. } = &Setup::with_keys("");
    let client = connect(&[&proxy.address]);
    // On a busy machine, a short lock may run out before its second renewal.
    let mut ttl = Duration::from_millis(300);
    let lock = until("no lock is renewed twice", || {
        ttl *= 2;
        let lock = client.lock("lock", ttl, TIMEOUT).ok()?.renewing();
        (!lock.wait_lost(ttl)).then_some(lock)
    });
    proxy.script(&"stall HTTP,".repeat(100));
    let successor = db.lock("lock", HOUR, TIMEOUT).unwrap();
    assert!(!lock.is_held() && lock.wait_lost(TIMEOUT));
    assert!(successor.is_held());
    db.delete("lock").unwrap();
    assert!(successor.extend(HOUR).is_err() && !successor.is_held());
}
