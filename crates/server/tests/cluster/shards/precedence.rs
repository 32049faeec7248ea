//! Which writes wait for a transaction that keeps losing. A reservation can run out on a busy machine, so each race is
//! repeated until it ends as expected.

use std::time::Duration;

use firn_testkit::server::{Store, basic};
use firn_testkit::wait::eventually;
use serde_json::json;

use crate::monitoring::alerts::sum;

/// The age and the reservation of a transaction, in milliseconds.
const OLD: &str = "60000,2500";

/// A new transaction loses a run with this `claim`. Returns whether the next one commits, although `write` begins
/// during it.
async fn wins_against(
    store: &Store,
    login: &[(&str, &str)],
    claim: &str,
    write: impl Future,
) -> bool {
    let version = store.put((0, 0), "a", "1").await;
    let id = format!("{version:x}");
    let commit = async |version: u64, claim: &str| {
        let ops = json!({"ops": [{"op": "check", "key": "a", "if_version": version}, {"op": "delete", "key": "b"}]});
        let claim = format!("{id},{claim}");
        let headers = [login, &[("kv-transaction", &claim)]].concat();
        store
            .send(
                (0, 0),
                "POST",
                "/v1/batch",
                &headers,
                ops.to_string().as_bytes(),
            )
            .await
            .status
    };
    assert_eq!(commit(version + 1, claim).await, 412);
    let run = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        commit(version, "60000,0").await == 200
    };
    tokio::join!(run, write).0
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn plain_writes_of_any_node_wait_if_they_can_afford_it() {
    let store = Store::split_at_m([1, 1]).await;
    for command in ["SET a 2", "INCR a"] {
        eventually(command, async || {
            let mut redis = store.resp((1, 0)).await;
            wins_against(&store, &[], OLD, redis.line(command)).await
        })
        .await;
    }
    for (claim, target, max_wait, waits) in [
        (OLD, "/v1/keys/a", "9000", true),
        (OLD, "/v1/range?end=c", "9000", true),
        (OLD, "/v1/keys/a", "1000", false),
        ("0,2500", "/v1/keys/a", "9000", false),
        ("60000,9000", "/v1/keys/a", "9000", false),
    ] {
        eventually(&format!("{claim} {target} {max_wait}"), async || {
            let headers = [("kv-max-wait", max_wait)];
            let delete = store.send((1, 0), "DELETE", target, &headers, b"");
            wins_against(&store, &[], claim, delete).await == waits
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_user_reserves_only_what_it_may_write() {
    let mut store = Store::split_at_m([1, 1]).await;
    store.require_login().await;
    for (user, grant, wins) in [
        ("ada", "write:default/a", true),
        ("bob", "write:default/c", false),
    ] {
        store
            .create_user(user, &["read:default/a", "write:default/b", grant])
            .await;
        let login = basic(user);
        eventually(user, async || {
            let put = store.put((0, 0), "a", "2");
            wins_against(&store, &[("authorization", &login)], OLD, put).await == wins
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_keeps_losing_stops_holding_up_plain_writes() {
    let store = Store::clusters(&[1], |_, _| {}).await;
    let metric = async |series: &str| {
        let page = store.send((0, 0), "GET", "/metrics", &[], b"").await;
        sum(page.text(), &format!(r#"{series} writer="plain""#))
    };
    // The write waits until the reservation runs out. Returns how many have waited so far.
    let lose_and_write = async || {
        let ops = json!({"ops": [{"op": "check", "key": "a", "if_version": 1_000_000}, {"op": "delete", "key": "b"}]});
        let claim = [("kv-transaction", "1,60000,200")];
        let body = ops.to_string();
        let commit = store.send((0, 0), "POST", "/v1/batch", &claim, body.as_bytes());
        assert_eq!(commit.await.status, 412);
        store.put((0, 0), "a", "1").await;
        metric("firn_precedence_waits_total").await
    };
    // A machine that pauses may let a reservation run out unused, or grant a further one.
    eventually("three writes have waited", async || {
        lose_and_write().await >= 3.0
    })
    .await;
    eventually("five writes in a row do not wait", async || {
        let before = lose_and_write().await;
        for _ in 0..4 {
            lose_and_write().await;
        }
        lose_and_write().await == before
    })
    .await;
    assert!(metric("firn_precedence_wait_seconds_total").await > 0.0);
}
