//! Watches over shards. Unless a test moves them, shard 1 owns the keys from `m` on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_client::{Change, Client, WatchOptions};
use firn_server::grpc::proto::{WatchRequest, WatchResponse};
use firn_testkit::grpc::Rpc;
use firn_testkit::resp::Reply;
use firn_testkit::server::{At, Fate, Store, basic, retry};
use firn_testkit::wait::eventually;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::watch_lines::{Lines, describe};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The kind of the call between shards that reads a changefeed.
const CHANGES_CALL: u8 = 120;

fn token_of(line: &Value) -> String {
    format!("token={}", line["token"].as_str().unwrap())
}

async fn refusal(store: &Store, at: At, query: &str, (status, code): (u16, &str)) -> String {
    let target = format!("/v1/watch?{query}");
    let reply = store.send(at, "GET", &target, &[], b"").await;
    reply.problem(status, code)["detail"].to_string()
}

fn client(store: &Store, at: At) -> Client {
    Client::connect(&store.protocols(at).http.to_string()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_follows_a_store_from_enable_to_disable() {
    let mut store = Store::clusters(&[1, 1], |_, _| {}).await;
    let first = store.put((0, 0), "z", "1").await;
    let mut open = Lines::open(&store, (0, 0), &format!("from={first}"), "").await;
    assert_eq!(open.change().await.get("token"), None);
    let mut old_cluster = Lines::open(&store, (1, 0), "", "").await;
    store.enable().await;
    store.put((0, 0), "z", "2").await;
    let second = open.change().await;
    assert_eq!(
        (&second["shard"], &*describe(&second)),
        (&json!(0), "put z 2")
    );
    let from = format!("from={first}");
    let mut by_version = Lines::open(&store, (0, 0), &from, "").await;
    assert_eq!(by_version.changes(2).await, ["put z 1", "put z 2"]);

    store.add(1).await;
    let ended = old_cluster.change().await["error"]["detail"].to_string();
    assert!(ended.contains("has become a shard"), "{ended}");
    for (value, to) in [("3", 1), ("4", 0)] {
        store.move_range("default", "m", "", to).await;
        store.put((0, 0), "z", value).await;
    }
    let refused = refusal(&store, (0, 0), &from, (400, "invalid_argument")).await;
    assert!(refused.contains("resume with the token"), "{refused}");
    assert_eq!(open.changes(2).await, ["put z 3", "put z 4"]);
    // The token is from before shard 1 existed.
    let mut resumed = Lines::open(&store, (1, 0), &token_of(&second), "").await;
    assert_eq!(resumed.changes(2).await, ["put z 3", "put z 4"]);

    let service = store.service((0, 0));
    retry("remove", async || {
        let admin = &service.shards().admin;
        admin.remove_shard(service.caller(), 1).await
    })
    .await;
    while resumed.line().await["end"] != true {}
    store.stop_shard(1).await;
    store.put((0, 0), "z", "5").await;
    let last = open.change().await;
    assert_eq!(describe(&last), "put z 5");
    store.put((0, 0), "z", "6").await;
    let mut resumed = Lines::open(&store, (0, 0), &token_of(&last), "").await;
    assert_eq!(resumed.changes(1).await, ["put z 6"]);
    let mut too_late = Lines::open(&store, (0, 0), &token_of(&second), "").await;
    assert_eq!(too_late.change().await["error"]["code"], "version_too_old");

    // Those who wait when sharding ends miss nothing either.
    let (mut popper, mut cache) = (store.resp((0, 0)).await, store.resp((0, 0)).await);
    popper.send(b"BLPOP list 0\r\n").await;
    cache
        .pipeline(&["HELLO 3", "CLIENT TRACKING ON", "GET z"])
        .await;
    retry("disable", async || {
        let admin = &service.shards().admin;
        admin.disable_shards(service.caller()).await
    })
    .await;
    assert_eq!(cache.reply().await.items()[1], Reply::Null);
    store.put((0, 0), "z", "7").await;
    assert_eq!(open.changes(2).await, ["put z 6", "put z 7"]);
    cache.line("RPUSH list x").await;
    assert_eq!(popper.reply().await.items()[1].text(), "x");
    let mut by_version = Lines::open(&store, (0, 0), &from, "").await;
    assert_eq!(by_version.changes(2).await, ["put z 1", "put z 2"]);
    // The keys of a move must not look deleted.
    assert_eq!(
        by_version.change().await["error"]["code"],
        "version_too_old"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_outlasts_the_restart_of_a_shard_right_after_a_write_of_another_key() {
    let mut store = Store::split_at_m([1, 1]).await;
    let mut open = Lines::open(&store, (0, 0), "prefix=x", "").await;
    let start = open.line().await;
    store.put((0, 0), "x", "1").await;
    assert_eq!(open.changes(1).await, ["put x 1"]);
    store.put((0, 0), "z", "other").await;
    store.stop_shard(1).await;
    store.start_shard(1).await;
    store.put((0, 0), "x", "2").await;
    assert_eq!(open.changes(1).await, ["put x 2"]);

    store.put((0, 0), "b", "other").await;
    store.stop_shard(0).await;
    let mut end = open.line().await;
    while end["end"] != true {
        end = open.line().await;
    }
    store.start_shard(0).await;
    let mut resumed =
        Lines::open(&store, (1, 0), &format!("prefix=x&{}", token_of(&end)), "").await;
    store.put((1, 0), "x", "3").await;
    assert_eq!(resumed.changes(1).await, ["put x 3"]);
    let mut replayed = Lines::open(
        &store,
        (0, 0),
        &format!("prefix=x&{}", token_of(&start)),
        "",
    )
    .await;
    assert_eq!(replayed.changes(3).await, ["put x 1", "put x 2", "put x 3"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_shard_without_a_quorum_is_reported_before_the_next_heartbeat() {
    let store = Store::split_at_m([1, 3]).await;
    let leader = store.leader(1).await;
    let follower = store.follower(1).await;
    let mut inside = Lines::open(&store, leader, "heartbeat=5m", "").await;
    let mut outside = Lines::open(&store, (0, 0), "heartbeat=5m", "").await;
    let mut events = Lines::open(
        &store,
        (0, 0),
        "heartbeat=5m",
        "accept: text/event-stream\r\n",
    )
    .await;
    // They still answer the other shard.
    store.unplug(leader);
    store.unplug(follower);
    assert_eq!(inside.change().await["error"]["code"], "no_leader");
    while outside.line().await["unreachable_shards"] != json!([1]) {}
    while !events
        .text()
        .await
        .ends_with(r#""unreachable_shards":[1]}"#)
    {}

    store.plug(follower);
    store.ready(follower).await;
    while outside.line().await["unreachable_shards"].is_array() {}
    store.put(follower, "x", "1").await;
    assert_eq!(outside.changes(1).await, ["put x 1"]);
}

/// A client that resumes only briefly would never outlast the retries.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_shard_that_lacks_the_changes_is_not_asked_again() {
    let mut store = Store::split_at_m([1, 1]).await;
    let start = Lines::open(&store, (1, 0), "", "").await.line().await;
    store.put((0, 0), "z", "lost").await;
    store.move_range("default", "m", "", 0).await;
    store.stop_shard(1).await;
    store.config((1, 0)).changefeed_bytes = 0;
    store.start_shard(1).await;
    let service = store.service((0, 0));
    retry("remove", async || {
        let admin = &service.shards().admin;
        admin.remove_shard(service.caller(), 1).await
    })
    .await;
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    store.filter_calls(move |_, to, call| {
        counted.fetch_add(
            (to == 1 && call[1] == CHANGES_CALL).into(),
            Ordering::Relaxed,
        );
        Fate::Deliver
    });
    let mut resumed = Lines::open(&store, (0, 0), &token_of(&start), "").await;
    assert_eq!(resumed.change().await["error"]["code"], "version_too_old");
    // One try asks the presumed leader, and then each node.
    let calls = calls.load(Ordering::Relaxed);
    assert!((1..8).contains(&calls), "{calls} calls");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_outlasts_a_move_that_is_larger_than_the_changefeed() {
    let mut store = Store::configured(&[1, 1], |_, config| {
        config.memory_bytes = 8 << 20;
        config.changefeed_bytes = 512 << 10;
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    let large = "v".repeat(50 << 10);
    for number in 0..40 {
        store.put((0, 0), &format!("b{number}"), &large).await;
    }
    let start = Lines::open(&store, (1, 0), "", "").await.line().await;
    store.put((0, 0), "x", "before").await;
    store.move_range("default", "b", "c", 1).await;
    store.put((0, 0), "x", "after").await;
    let mut resumed = Lines::open(&store, (0, 0), &token_of(&start), "").await;
    assert_eq!(resumed.changes(2).await, ["put x before", "put x after"]);
    drop(resumed);
    let counters = store.core((0, 0)).engine_stats().counters;
    assert_eq!((counters.watch_events, counters.watch_batches), (2, 2));
    store.stop_shard(1).await;
    store.start_shard(1).await;
    let mut resumed = Lines::open(&store, (1, 0), &token_of(&start), "").await;
    assert_eq!(resumed.changes(2).await, ["put x before", "put x after"]);
    drop(resumed);

    // The writes of clients still push out older ones, and the copies with them.
    for number in 0..40 {
        store.put((0, 0), &format!("b{number}"), &large).await;
    }
    assert!(store.core((1, 0)).engine_stats().watch.memory_bytes <= 512 << 10);
    refusal(&store, (0, 0), &token_of(&start), (410, "version_too_old")).await;
    assert_eq!(store.core((0, 0)).engine_stats().counters.watch_too_old, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_pauses_before_a_large_value_of_another_shard_until_there_is_memory() {
    let store = Store::configured(&[1, 1], |_, _| {}).await;
    store.move_range("default", "m", "", 1).await;
    let mut lines = Lines::open(&store, (0, 0), "heartbeat=100ms", "").await;
    let core = store.core((0, 0));
    let all = usize::try_from(core.store().limits().inflight_bytes).unwrap();
    let taken = core.store().budget().reserve_body(all - (1 << 20)).unwrap();
    let large = "v".repeat(1 << 20);
    store.put((1, 0), "x", &large).await;
    // The own shard's changes go on.
    store.put((0, 0), "a", "1").await;
    assert!(lines.changes(1).await == ["put a 1"]);
    for _ in 0..2 {
        assert!(lines.line().await.get("progress").is_some());
    }
    drop(taken);
    assert!(lines.changes(1).await == [format!("put x {large}")]);
    eventually("the memory is released", async || {
        core.store().budget().used_bytes() == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_not_unreachable_while_its_watch_waits_for_memory() {
    let store = Store::configured(&[1, 1], |_, _| {}).await;
    store.move_range("default", "m", "", 1).await;
    let start = Lines::open(&store, (0, 0), "", "").await.line().await;
    let core = store.core((0, 0));
    let all = usize::try_from(core.store().limits().inflight_bytes).unwrap();
    let taken = core.store().budget().reserve_body(all - (1 << 20)).unwrap();
    let large = "v".repeat(1 << 20);
    store.put((1, 0), "x", &large).await;
    let query = format!("heartbeat=100ms&{}", token_of(&start));
    let mut lines = Lines::open(&store, (0, 0), &query, "").await;
    // A busy machine can delay the shard's first answer.
    eventually("all shards are reachable", async || {
        lines.line().await.get("unreachable_shards").is_none()
    })
    .await;
    drop(taken);
    assert!(lines.changes(1).await == [format!("put x {large}")]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn changes_keep_their_order_and_batches_over_all_protocols() {
    let mut store = Store::split_at_m([1, 1]).await;
    let mut live = Lines::open(&store, (1, 0), "all_ns&heartbeat=100ms", "").await;
    let start = live.line().await;

    // Shard 1 is read first, but its changes wait for the older ones of shard 0.
    store.filter_calls(|_, _, call| match call[1] {
        CHANGES_CALL => Fate::Refuse,
        _ => Fate::Deliver,
    });
    let mut expected = Vec::new();
    for (round, to) in [1, 0, 1].into_iter().enumerate() {
        store.put((0, 0), "k", &format!("{round}a")).await;
        store.move_range("default", "k", "l", to).await;
        store.put((0, 0), "k", &format!("{round}b")).await;
        expected.extend([format!("put k {round}a"), format!("put k {round}b")]);
    }
    let mut late = Lines::open(&store, (1, 0), &token_of(&start), "").await;
    assert_eq!(late.line().await["unreachable_shards"], json!([0]));
    store.heal();
    assert_eq!(live.changes(6).await, expected);
    assert_eq!(late.changes(6).await, expected);

    // Each shard's part of a transaction is one batch, even if it takes several pages.
    let large = "v".repeat(200 << 10);
    let put = |key| json!({ "op": "put", "key": key, "value": large });
    let batch = json!({ "ops": (["a", "x", "b", "y", "c", "z"].map(put)) });
    assert_eq!(store.post((0, 0), "/v1/batch", batch).await.status, 200);
    let mut parts = Vec::new();
    for _ in 0..6 {
        parts.push(live.change().await);
    }
    assert_eq!(parts[0]["txn"].as_str().unwrap().len(), 32);
    for part in parts.chunks(3) {
        let keys: String = part.iter().map(|it| it["key"].as_str().unwrap()).collect();
        assert_eq!(
            keys,
            ["abc", "xyz"][part[0]["shard"].as_u64().unwrap() as usize]
        );
        for (at, line) in part.iter().enumerate() {
            assert_eq!(
                (&line["txn"], &line["commit"]),
                (&parts[0]["txn"], &part[0]["commit"])
            );
            assert_eq!(
                (line["more"] == true, line["value"] == large),
                (at < 2, true)
            );
        }
    }

    // Any protocol resumes in the middle of a batch, through any node.
    let (token, next) = (parts[0]["token"].as_str().unwrap(), &parts[1]);
    let headers = format!("accept: text/event-stream\r\nlast-event-id: {token}\r\n");
    let mut events = Lines::open(&store, (0, 0), "keys_only&from=1", &headers).await;
    let mut fields = Vec::new();
    while !(fields.last()).is_some_and(|line: &String| line.starts_with("data: ")) {
        fields.push(events.text().await);
    }
    let data: Value = serde_json::from_str(&fields.pop().unwrap()[6..]).unwrap();
    assert_eq!((&data["key"], data.get("value")), (&next["key"], None));
    assert_eq!(fields.pop().unwrap()[4..], *data["token"].as_str().unwrap());
    let request = WatchRequest {
        token: token.into(),
        ..WatchRequest::default()
    };
    let rpc = Rpc::at(&format!("http://{}", store.protocols((0, 0)).http)).await;
    let request = tonic::Request::new(request.encode_to_vec().into());
    let mut stream = rpc.stream("/firn.v1.KV/Watch", request).await.unwrap();
    let mut message = WatchResponse::default();
    while message.events.is_empty() {
        message = WatchResponse::decode(stream.message().await.unwrap().unwrap()).unwrap();
    }
    let event = &message.events[0];
    let found = json!([event.version, event.shard, event.txn]);
    assert_eq!(found, json!([next["version"], next["shard"], next["txn"]]));
    assert_eq!(message.token, message.events.last().unwrap().token);

    // A namespace is dropped once, between its old and its new changes.
    let (service, logs) = (
        store.service((0, 0)),
        client(&store, (0, 0)).namespace("logs"),
    );
    service.create_namespace("logs").await.unwrap();
    store.move_range("logs", "", "", 1).await;
    logs.put("k", "old").await.unwrap();
    service.drop_namespace("logs").await.unwrap();
    service.create_namespace("logs").await.unwrap();
    logs.put("k", "new").await.unwrap();
    let expected = ["put k old", "drop_namespace", "put k new"];
    assert_eq!(live.changes(3).await, expected);
    let mut query = token_of(&parts[5]);
    for expected in expected {
        let mut resumed = Lines::open(&store, (0, 0), &format!("ns=logs&{query}"), "").await;
        let line = resumed.change().await;
        assert_eq!(describe(&line), expected);
        query = token_of(&line);
    }

    let invalid = (400, "invalid_argument");
    let damaged = refusal(&store, (0, 0), &query[..query.len() - 2], invalid).await;
    assert!(damaged.contains("damaged"), "{damaged}");
    let other = Store::start(&[1]).await;
    let foreign = refusal(&other, (0, 0), &query, invalid).await;
    assert!(foreign.contains("another store"), "{foreign}");
    refusal(&store, (0, 0), &format!("from=1&{query}"), invalid).await;
    refusal(&store, (1, 0), "ns=none", (404, "namespace_not_found")).await;

    // A restricted user sees its prefix in all shards, as long as it may.
    store.require_login().await;
    store.create_user("web", &["read:default/k"]).await;
    store.move_range("default", "k", "k5", 0).await;
    let login = basic("web");
    let target = format!("/v1/watch?{query}");
    let denied = [("authorization", &*login)];
    assert_eq!(
        store
            .send((1, 0), "GET", &target, &denied, b"")
            .await
            .status,
        403
    );
    let headers = format!("authorization: {login}\r\n");
    let mut limited = Lines::open(&store, (1, 0), "prefix=k", &headers).await;
    store.put((0, 0), "secret", "1").await;
    let range = json!({ "ops": [{ "op": "delete_range", "start": "a", "end": "zz" }] });
    assert_eq!(store.post((0, 0), "/v1/batch", range).await.status, 200);
    let mut deleted = limited.changes(2).await;
    deleted.sort();
    assert_eq!(deleted, ["delete_range k k5", "delete_range k5 l"]);
    store
        .send((0, 0), "DELETE", "/v1/users/web", &[], b"")
        .await;
    assert!(limited.change().await["error"].is_object());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn the_client_gets_each_change_once_while_nodes_stop_and_ranges_move() {
    let small = |_, config: &mut firn_server::config::Config| config.changefeed_bytes = 1 << 20;
    let mut store = Store::configured(&[1, 3], small).await;
    let writer = client(&store, (0, 0));
    let mut watch = writer.watch(WatchOptions::default());
    watch.begin().await.unwrap();
    let (start, mut seen) = (watch.token().unwrap().to_owned(), BTreeMap::new());
    for round in 0..4_usize {
        store.move_range("default", "m", "", 1 - round % 2).await;
        let stopped = store.leader(1).await;
        if round == 2 {
            store.stop_node(stopped).await;
            store.leader(1).await;
        }
        for key in ["a", "z"] {
            writer.put(key, round.to_string()).await.unwrap();
        }
        for _ in 0..2 {
            let event = timeout(TIMEOUT, watch.next()).await.unwrap().unwrap();
            let Change::Put { key, value, .. } = event.change else {
                panic!("{event:?}");
            };
            assert_eq!(watch.shard(), Some(u16::from(key == "z" && round % 2 == 0)));
            seen.entry(key).or_insert_with(Vec::new).extend(value);
        }
        // The next watch uses a node that the next round may stop.
        let node = client(&store, store.follower(1).await);
        watch = (node.watch(WatchOptions::default())).resume(watch.token().unwrap());
    }
    assert_eq!(Vec::from_iter(seen.into_values()), [b"0123"; 2]);

    // A reader that falls behind a shard's history is told so.
    store.move_range("default", "m", "", 1).await;
    for _ in 0..6 {
        writer.put("z", vec![b'v'; 256 << 10]).await.unwrap();
    }
    let mut behind = writer.watch(WatchOptions::default()).resume(start);
    let error = behind.next().await.unwrap_err();
    assert_eq!(error.code(), Some(Code::VersionTooOld));
    assert!(error.to_string().contains("shard 1"), "{error}");
}
