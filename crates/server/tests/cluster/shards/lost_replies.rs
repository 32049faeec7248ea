//! A write to another shard is applied once and gets its real result, although a request or a reply is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use firn_testkit::resp::{bulk, ok};
use firn_testkit::server::{Fate, Store};
use serde_json::json;

const PREPARE: u8 = 4;
const WRITE_WITH_ID: u8 = 5;
const FINISH: u8 = 6;
const SETTLE: u8 = 7;
const COMMAND: u8 = 20;
const SENDER: (usize, usize) = (0, 0);

/// Runs `work` while the first call of a kind has this fate.
async fn despite<T>(store: &Store, kind: u8, fate: Fate, work: impl Future<Output = T>) -> T {
    let was_hit = Arc::new(AtomicBool::new(false));
    let hit = Arc::clone(&was_hit);
    store.filter_calls(move |from, _, request| {
        if from == 0 && request[1] == kind && !hit.swap(true, Ordering::Relaxed) {
            fate
        } else {
            Fate::Deliver
        }
    });
    let result = work.await;
    assert!(was_hit.load(Ordering::Relaxed), "no call of kind {kind}");
    result
}

async fn version_of(store: &Store, key: &str) -> i64 {
    let got = store
        .send(SENDER, "GET", &format!("/v1/keys/{key}"), &[], b"")
        .await;
    let etag = got.header("etag").unwrap();
    etag.trim_matches('"').parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_reports_the_versions_that_it_wrote() {
    let store = Store::split_at_m([1, 1]).await;
    for fate in [Fate::LoseRequest, Fate::LoseReply] {
        for (kind, prefixes) in [
            (WRITE_WITH_ID, ["y", "z"]),
            (PREPARE, ["a", "z"]),
            (FINISH, ["a", "z"]),
        ] {
            let keys = prefixes.map(|prefix| format!("{prefix}{kind}{fate:?}"));
            let ops = keys
                .each_ref()
                .map(|key| json!({"op": "put", "key": key, "value": "v", "if_absent": true}));
            let batch = store.post(SENDER, "/v1/batch", json!({"ops": ops}));
            let reply = despite(&store, kind, fate, batch).await;
            assert_eq!(reply.status, 200, "{}", reply.text());
            let versions = [
                version_of(&store, &keys[0]).await,
                version_of(&store, &keys[1]).await,
            ];
            assert_eq!(reply.json()["versions"], json!(versions), "{keys:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_gets_its_reply_even_if_that_is_its_version() {
    let store = Store::split_at_m([1, 1]).await;
    let mut client = store.resp(SENDER).await;
    for fate in [Fate::LoseRequest, Fate::LoseReply] {
        assert_eq!(
            despite(&store, WRITE_WITH_ID, fate, client.line("SET z 1")).await,
            ok()
        );
        assert_eq!(
            despite(&store, COMMAND, fate, client.line("INCR z"))
                .await
                .int(),
            2
        );
        let swap = format!("FIRN.CAS z {} new", version_of(&store, "z").await);
        let version = despite(&store, COMMAND, fate, client.line(&swap)).await;
        assert_eq!(version.int(), version_of(&store, "z").await);
        assert_eq!(client.line("GET z").await, bulk("new"));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_refused_settlement_does_not_refuse_the_write() {
    let store = Store::split_at_m([1, 1]).await;
    store.filter_calls(|_, _, request| match request[1] {
        WRITE_WITH_ID => Fate::LoseReply,
        SETTLE => Fate::Refuse,
        _ => Fate::Deliver,
    });
    let put = store.send(SENDER, "PUT", "/v1/keys/z", &[], b"v").await;
    put.problem(500, "outcome_unknown");
    assert_eq!(store.get(SENDER, "z").await.as_deref(), Some("v"));
}
