//! Which writes wait for a transaction that keeps losing. A reservation can run out on a busy machine, so each race is
//! repeated until it ends as expected.

use std::time::Duration;

use firn_testkit::server::{Store, basic};
use firn_testkit::wait::eventually;
use serde_json::json;

const OLD: &str = "1,60000,2500";

/// Loses a run with the header `claim`. Returns whether the next one commits, although `write` begins during it.
async fn wins_against(
    store: &Store,
    login: &[(&str, &str)],
    claim: &str,
    write: impl Future,
) -> bool {
    let commit = async |version: u64, claim: &str| {
        let ops = json!({"ops": [{"op": "check", "key": "a", "if_version": version}, {"op": "delete", "key": "b"}]});
        let headers = [login, &[("kv-transaction", claim)]].concat();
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
    let version = store.put((0, 0), "a", "1").await;
    assert_eq!(commit(version + 1, claim).await, 412);
    let run = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        commit(version, "1,60000,0").await == 200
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
        ("1,0,2500", "/v1/keys/a", "9000", false),
        ("1,60000,9000", "/v1/keys/a", "9000", false),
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
