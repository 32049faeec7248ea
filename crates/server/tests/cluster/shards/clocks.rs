//! Keys keep their lifetimes between shards whose times differ.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::{At, Skewed, Store, retry};
use firn_testkit::wait::eventually;
use serde_json::json;

use crate::shards::redis::{assert_error, multi};

const FIRST: At = (0, 0);
const SECOND: At = (1, 0);
/// The lifetime of the test keys, and the larger error of the second cluster's clock, in seconds.
const TTL: i64 = 1_000;
const SKEW: i64 = 3_600;

/// Starts two clusters, of which the first is shard 0. The second starts with a fast clock, which is returned.
async fn clusters_with_a_fast_clock() -> (Store, Arc<Skewed>) {
    let mut store = Store::stopped(&[1, 1], |_, _| {});
    let clock = Arc::<Skewed>::default();
    clock.ahead_ms.store(SKEW * 1_000, Ordering::Relaxed);
    store.shards[1][0].env.clock = Arc::clone(&clock) as _;
    store.start_nodes(&[FIRST, SECOND]).await;
    store.enable().await;
    (store, clock)
}

/// Two shards whose wall clocks agree, and whose times are still [`SKEW`] apart.
async fn shards_after_a_correction() -> Store {
    let (store, clock) = clusters_with_a_fast_clock().await;
    // The service does not compare times, and so adds the shard as an earlier release did.
    store.add(1).await;
    clock.ahead_ms.store(0, Ordering::Relaxed);
    store
}

fn assert_lifetime(left: &Reply, what: &str) {
    assert!(
        (TTL - 300..=TTL + 1).contains(&left.int()),
        "{what}: {left:?}"
    );
}

async fn assert_field_lifetime(resp: &mut Resp, key: &str, field: &str) {
    let left = resp.line(&format!("HTTL {key} FIELDS 1 {field}")).await;
    assert_lifetime(&left.items()[0], key);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_a_wrong_time_is_not_added() {
    let (mut store, _) = clusters_with_a_fast_clock().await;
    let add = json!({ "address": store.config(SECOND).http });
    let refused = store.post(FIRST, "/v1/shards/add", add).await;
    assert_eq!(refused.status, 400, "{}", refused.text());
    assert!(
        refused.text().contains("its time differs"),
        "{}",
        refused.text()
    );
    assert!(
        store
            .core(SECOND)
            .shards()
            .members
            .shard_identity()
            .is_none()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_fields_move_with_their_lifetimes_once_the_wall_clocks_agree() {
    let store = shards_after_a_correction().await;
    let mut resp = store.resp(FIRST).await;
    let long_field = "f".repeat(2_000);
    let many: Vec<String> = (0..200).map(|n| format!("f{n} v")).collect();
    for line in [
        format!("SET string v EX {TTL}"),
        "HSET small f v lasting v".to_owned(),
        format!("HEXPIRE small {TTL} FIELDS 1 f"),
        format!("HSET large {long_field} v {}", many.join(" ")),
        format!("HEXPIRE large {TTL} FIELDS 2 f7 {long_field}"),
        format!("EXPIRE large {TTL}"),
    ] {
        let reply = resp.line(&line).await;
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    }
    // There and back again.
    for target in [1, 0] {
        assert_eq!(
            store.move_range("default", "", "", target).await.moved_keys,
            3
        );
        assert_lifetime(&resp.line("TTL string").await, "string");
        assert_lifetime(&resp.line("TTL large").await, "large");
        assert_field_lifetime(&mut resp, "small", "f").await;
        assert_field_lifetime(&mut resp, "large", "f7").await;
        assert_field_lifetime(&mut resp, "large", &long_field).await;
        assert_eq!(
            resp.line(&format!("HGET large {long_field}")).await,
            bulk("v")
        );
        let lasting = resp.line("HTTL small FIELDS 1 lasting").await;
        assert_eq!(lasting.items(), [Reply::Int(-1)]);
    }
    let service = store.service(FIRST);
    eventually("the check names the difference", async || {
        let check = retry("check", async || {
            service.shards().admin.check_shards(service.caller()).await
        })
        .await;
        let names_it = |problem: &String| problem.starts_with("the times of shards 0 and 1 differ");
        check.problems.iter().any(names_it)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_keep_lifetimes_or_write_nothing() {
    let store = shards_after_a_correction().await;
    store.move_range("default", "m", "", 1).await;
    for at in [FIRST, SECOND] {
        let mut resp = store.resp(at).await;
        for (from, to) in [("a", "z"), ("z", "a")] {
            assert_eq!(resp.line("FLUSHALL").await, ok());
            assert_eq!(resp.line(&format!("SET {from} 1 EX {TTL}")).await, ok());
            assert_eq!(resp.line(&format!("RENAME {from} {to}")).await, ok());
            assert_lifetime(&resp.line(&format!("TTL {to}")).await, "renamed");

            let expiry = resp.line(&format!("PEXPIRETIME {to}")).await;
            let lines = [
                format!("INCR {to}"),
                format!("TTL {to}"),
                format!("INCR {from}"),
            ];
            let replies = multi(&mut resp, &lines.each_ref().map(String::as_str)).await;
            assert_lifetime(&replies.items()[1], "in a transaction");
            assert_eq!(resp.line(&format!("PEXPIRETIME {to}")).await, expiry);
        }
        // The other shard's hash, and a key of the node's own.
        let [hash, counter] = if at == FIRST {
            ["z-hash", "b"]
        } else {
            ["a-hash", "y"]
        };
        assert_eq!(resp.line(&format!("HSET {hash} f v")).await, Reply::Int(1));
        let expire = format!("HEXPIRE {hash} {TTL} FIELDS 1 f");
        let count = format!("INCR {counter}");
        assert_error(
            &multi(&mut resp, &[&count, &expire]).await,
            "expiring fields",
        );
        assert_eq!(resp.line(&expire).await.items(), [Reply::Int(1)]);
        let read = format!("HGET {hash} f");
        assert_error(&multi(&mut resp, &[&count, &read]).await, "expiring fields");
        assert_eq!(resp.line(&format!("EXISTS {counter}")).await, Reply::Int(0));
        assert_field_lifetime(&mut resp, hash, "f").await;
    }
}
