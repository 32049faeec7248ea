//! What the reclaimer reads and writes, and when.

use firn_common::Span;
use firn_engine::Durability;
use firn_kv::storage::view::{View, is_written};
use firn_store::backend::history::may_have_written;
use firn_store::testing::START_MS;

use super::{Fixture, SUBKEYS};
use crate::reclaim::table::TableId;
use crate::reclaim::visit::{Source, Visit};
use crate::testing::{ADMIN, call, request_of};

const HASHES: usize = 300;

/// A store with external hashes, whose keys are numbers.
async fn store_of(hashes: usize) -> Fixture {
    let store = Fixture::new();
    for key in 0..hashes {
        store
            .run(&format!("HSET {key} g t large {}", "x".repeat(4_100)))
            .await;
    }
    store
}

/// The number of subkeys of such a store.
fn subkeys_of(hashes: usize) -> usize {
    3 * hashes
}

#[tokio::test(flavor = "multi_thread")]
async fn work_follows_the_garbage_also_after_a_failover() {
    let mut store = store_of(HASHES).await;
    store.run("EXPIRE 7 100").await;
    store.run("RENAME 299 renamed").await;
    assert!(store.settle().await > HASHES as u64);
    let version = store.db.snapshot().seqno();
    assert_eq!(store.settle().await, 0);
    assert_eq!(store.db.snapshot().seqno(), version);

    store.fail_over();
    store.pass(102);
    assert!(store.drain().await < 20);
    // The renamed hash also has a pointer.
    assert_eq!(store.subkey_count(), subkeys_of(HASHES - 1) + 1);

    store.db.put(b"renamed", b"").unwrap();
    store.db.delete(b"99").unwrap();
    store.fail_over();
    assert!(store.settle().await < HASHES as u64);
    assert_eq!(store.subkey_count(), subkeys_of(HASHES - 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_audit_goes_on_after_failovers_and_queues_the_keys_of_an_earlier_release() {
    let mut store = store_of(60).await;
    store.run("EXPIRE 8 1").await;
    store.run("EXPIRE 9 100").await;
    store.strip_hints();
    store.pass(10);
    for _ in 0..8 {
        store.fail_over();
        for _ in 0..4 {
            store.round(true).await;
        }
    }
    store.fail_over();
    store.pass(100);
    store.drain().await;
    assert_eq!(store.subkey_count(), subkeys_of(58));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_keep_one_row_in_each_queue() {
    let store = store_of(1).await;
    for (command, count) in [
        ("EXPIRE 0 10", 4),
        ("EXPIRE 0 20", 4),
        ("RENAME 0 1", 5),
        ("RENAME 1 2", 5),
        ("PERSIST 2", 4),
        ("EXPIRE 2 5", 5),
        ("COPY 2 3", 9),
        ("HDEL 3 g large", 5),
        ("DEL 2", 0),
    ] {
        store.run(command).await;
        assert_eq!(store.subkey_count(), count, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_that_the_snapshot_lacks_saves_the_collection() {
    for (renewal, key) in [
        ("PERSIST 0", 0),
        ("EXPIRE 0 99", 0),
        ("RENAME 0 1;PERSIST 1", 1),
    ] {
        let store = store_of(1).await;
        store.run("EXPIRE 0 1").await;
        let view = View::of(&store.redis.store).unwrap();
        for command in renewal.split(';') {
            store.run(command).await;
        }
        store.pass(5);
        let visit = Visit::new(Source::Audit, TableId::default(), vec![Span::ALL]);
        let mut findings = visit.examine_in(&store.redis, view).unwrap();
        assert_eq!(findings.collections, 1);
        let ticket = store
            .redis
            .store
            .submit(&mut findings.batch, Durability::Buffered);
        assert_eq!(
            is_written(ticket.and_then(|ticket| ticket.wait())),
            Ok(false)
        );
        assert_eq!(store.run(&format!("HGET {key} g")).await, "t");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_deleted_only_if_it_could_return_with_the_clock() {
    let mut store = store_of(2).await;
    store.run("EXPIRE 0 10").await;
    store.db.delete(b"1").unwrap();
    store.pass(20);
    let before = store.db.snapshot().seqno();
    store.settle().await;
    assert_eq!(store.subkey_count(), subkeys_of(0));
    let versions = before..store.db.snapshot().seqno();
    assert!(
        !may_have_written(&store.db, "default", b"1", versions),
        "a WATCH of it would abort"
    );
    store.clock.set_unix_ms(START_MS);
    assert_eq!(store.run("EXISTS 0").await, ":0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_namespace_leaves_nothing() {
    let mut store = Fixture::new();
    let redis = store.redis.clone();
    let run_in_other = async |words: &[&str]| {
        let mut request = request_of(&[words]);
        request.namespace = Some("other".into());
        call(&redis, ADMIN, request.into()).await.unwrap();
    };
    store.db.create_namespace("other").unwrap();
    let hset = ["HSET", "k", "g", "t", "large", &"x".repeat(5_000)];
    run_in_other(&hset).await;
    store.settle().await;
    let namespaces = store.db.namespaces().len();
    store.db.drop_namespace("other").unwrap();
    store.settle().await;
    assert_eq!(store.db.namespaces().len(), namespaces - 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_wait_only_while_they_outrun_a_backlog() {
    let mut store = store_of(40).await;
    for key in 0..40 {
        store.run(&format!("EXPIRE {key} 1")).await;
    }
    store
        .run("HSETEX due EX 1 FIELDS 9 a 1 b 1 c 1 d 1 e 1 f 1 g 1 h 1 i 1")
        .await;
    store.pass(63);
    store.round(false).await;
    let redis = store.redis.clone();
    let backlog = &redis.kv.backlog;
    assert_eq!(backlog.age(redis.store.time_ms()).as_secs(), 62);
    let fields: String = (0..1_500).map(|field| format!(" {field} v")).collect();
    store
        .run(&format!("HSETEX many EX 1000 FIELDS 1500{fields}"))
        .await;
    assert!(backlog.has_debt());
    assert_eq!(store.run("HLEN many").await, ":1500");
    assert_eq!(backlog.delayed_requests(), 0);
    // So it is for the part of a transaction that another shard has sent.
    redis.kv.wait_for_reclaimer(&[b"a field"]).await;
    assert_eq!(backlog.delayed_requests(), 0);
    let (queued, _) = firn_kv::storage::ttl_index::row(b"key", b"field", 1);
    redis.kv.wait_for_reclaimer(&[&queued]).await;
    assert_eq!(backlog.delayed_requests(), 1);
    let (reply, _) = tokio::join!(biased; crate::testing::run(&redis, "DEL many"), store.drain());
    assert_eq!((&*reply, backlog.delayed_requests()), (":1", 2));
    assert!(!backlog.has_debt() && backlog.age(redis.store.time_ms()).is_zero());
    // The rows of the deleted fields go long before they are due.
    store.settle().await;
    assert_eq!(store.rows(SUBKEYS), []);
}
