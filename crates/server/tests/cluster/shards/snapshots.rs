//! Snapshot pages and their watch tokens, in a cluster and over shards.

use std::collections::BTreeMap;
use std::time::Duration;

use firn_testkit::http::raw;
use firn_testkit::server::{At, Fate, Store, basic};
use firn_testkit::size::sized;
use firn_testkit::wait::eventually;
use serde_json::{Value, json};

use crate::watch_lines::Lines;

/// The first bytes of calls between shards: the version, the kind, and the tag of a step.
const STEP: &[u8] = &[1, 4];
const STEP_WITH_ID: &[u8] = &[1, 6];
const PREPARE: &[u8] = &[1, 4, 10];

async fn page(store: &Store, at: At, query: &str) -> Value {
    let reply = store
        .send(at, "GET", &format!("/v1/range?snapshot&{query}"), &[], b"")
        .await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()
}

/// The keys and values of a page and of all later ones, which the nodes serve in turn.
async fn read_on(store: &Store, first: &Value, query: &str) -> String {
    let mut found = Vec::new();
    let mut last = first.clone();
    for at in store.running_nodes().into_iter().cycle() {
        assert_eq!(last["watch_token"], first["watch_token"]);
        for entry in last["entries"].as_array().unwrap() {
            found.push(
                ["key", "value"]
                    .map(|name| entry[name].as_str().unwrap())
                    .concat(),
            );
        }
        let Some(cursor) = last["next_cursor"].as_str() else {
            break;
        };
        last = page(store, at, &format!("{query}&cursor={cursor}")).await;
    }
    found.join(" ")
}

async fn assert_expired(store: &Store, at: At, page: &Value) {
    let target = format!(
        "/v1/range?snapshot&cursor={}",
        page["next_cursor"].as_str().unwrap()
    );
    store
        .send(at, "GET", &target, &[], b"")
        .await
        .problem(410, "snapshot_expired");
}

async fn watch(store: &Store, at: At, token: &Value) -> Lines {
    Lines::open(store, at, &format!("token={}", token.as_str().unwrap()), "").await
}

/// Writes a key and waits until it is due. No later write moves the expiry horizon.
async fn put_overdue(store: &Store, at: At, key: &str) {
    store.put(at, &format!("{key}?ttl=20ms"), "overdue").await;
    let due_ms = store.core(at).store().time_ms() + 50;
    eventually("the key is due", async || {
        store.core(at).store().time_ms() > due_ms
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_of_a_cluster_continues_a_snapshot_while_its_holder_runs() {
    let mut store = Store::three_nodes().await;
    let leader = store.leader(0).await;
    let holder = store.follower(0).await;
    for key in ["a", "b", "c", "d"] {
        store.put(leader, key, "1").await;
    }
    put_overdue(&store, leader, "e").await;
    assert_eq!(page(&store, leader, "count_only").await["count"], 4);
    let first = page(&store, holder, "limit=1").await;
    store.put(leader, "d", "2").await;
    assert_eq!(read_on(&store, &first, "limit=1").await, "a1 b1 c1 d1");
    let from = format!("from={}", first["watch_token"].as_str().unwrap());
    assert_eq!(
        Lines::open(&store, leader, &from, "")
            .await
            .changes(1)
            .await,
        ["put d 2"]
    );

    let release = format!("/v1/snapshots/{}", first["snapshot"].as_str().unwrap());
    store.send(leader, "DELETE", &release, &[], b"").await;
    assert_eq!(store.core(holder).range_snapshots(), 0);
    assert_expired(&store, leader, &first).await;
    let first = page(&store, holder, "limit=1").await;
    store.stop_node(holder).await;
    assert_expired(&store, leader, &first).await;
    store.start_node(holder).await;
    store.ready(holder).await;
    assert_expired(&store, holder, &first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_and_its_watch_outlast_moves_but_not_a_pinned_node() {
    let mut store = Store::split_at_m([1, 1]).await;
    for key in ["a", "b", "c", "n", "o"] {
        store.put((0, 0), key, "1").await;
    }
    put_overdue(&store, (1, 0), "p").await;
    let forward = page(&store, (0, 0), "limit=2").await;
    let backward = page(&store, (1, 0), "limit=1&reverse").await;
    store.put((0, 0), "c", "2").await;
    store.move_range("default", "b", "m", 1).await;
    store.put((0, 0), "c", "3").await;
    assert_eq!(read_on(&store, &forward, "limit=2").await, "a1 b1 c1 n1 o1");
    assert_eq!(
        read_on(&store, &backward, "limit=1&reverse").await,
        "o1 n1 c1 b1 a1"
    );
    let mut lines = watch(&store, (1, 0), &forward["watch_token"]).await;
    assert_eq!(lines.changes(2).await, ["put c 2", "put c 3"]);
    assert_eq!(page(&store, (0, 0), "start=z&end=a").await["count"], 0);
    let count = store
        .send((0, 0), "GET", "/v1/range?count_only", &[], b"")
        .await;
    assert_eq!(count.json()["count"], 5);

    let first = page(&store, (0, 0), "limit=1").await;
    store.stop_shard(1).await;
    assert_expired(&store, (0, 0), &first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_leaves_out_the_committed_intents_that_its_snapshot_shows() {
    let store = Store::configured(&[1, 1, 1], |_, config| {
        config.request_timeout = Duration::from_secs(60)
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    page(&store, (2, 0), "").await;
    // Shard 2 coordinates and commits. No step but the first crosses the network, so the intents stay.
    store.filter_calls(|_, _, call| {
        let is_step = call.starts_with(STEP) || call.starts_with(STEP_WITH_ID);
        if is_step && !call.starts_with(PREPARE) {
            Fate::Refuse
        } else {
            Fate::Deliver
        }
    });
    let ops = ["a", "b", "z"].map(|key| json!({"op": "put", "key": key, "value": "1"}));
    let batch = json!({ "ops": ops }).to_string();
    let home = store.protocols((2, 0)).http;
    let write = tokio::spawn(async move {
        raw::request(home, "POST", "/v1/batch", &[], batch.as_bytes()).await
    });
    let state = |shard: usize| store.node((shard, 0)).node().fence().state().unwrap();
    eventually("the write is committed", async || {
        state(2).records.values().any(|record| record.is_committed)
    })
    .await;
    let first = page(&store, (0, 0), "limit=1").await;
    assert_eq!(state(0).intents.len() + state(1).intents.len(), 2);
    store.heal();
    assert_eq!(write.await.unwrap().status, 200);

    let mut token = first["watch_token"].clone();
    for key in ["b", "z"] {
        store.put((0, 0), key, "2").await;
        let change = watch(&store, (1, 0), &token).await.change().await;
        assert_eq!([&change["key"], &change["value"]], [key, "2"]);
        token = change["token"].clone();
    }
    assert_eq!(read_on(&store, &first, "limit=1").await, "a1 b1 z1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn an_unrelated_shard_that_stays_down_costs_only_the_watch_token() {
    let mut store = Store::configured(&[1, 1], |_, config| {
        config.request_timeout = Duration::from_secs(4)
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    store.put((0, 0), "a", "1").await;
    store.stop_shard(1).await;
    let get = async |target: &str| store.send((0, 0), "GET", target, &[], b"").await;
    eventually("the shard counts as down", async || {
        get("/v1/range?snapshot&end=m").await.status == 200
    })
    .await;
    let first = page(&store, (0, 0), "end=m").await;
    assert_eq!(first["count"], 1);
    let watch = format!(
        "/v1/watch?end=m&token={}",
        first["watch_token"].as_str().unwrap()
    );
    get(&watch).await.problem(410, "version_too_old");
    assert_eq!(get("/v1/range?snapshot").await.status, 503);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn pages_and_watches_are_exact_during_transactions_and_moves() {
    const KEYS: [&str; 3] = ["a", "g", "z"];
    // On a busy machine, no shard must count as slow.
    let store = Store::configured(&[1, 1, 1], |_, config| {
        config.request_timeout = Duration::from_secs(300)
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    let batch = json!({ "ops": KEYS.map(|key| json!({"op": "increment", "key": key})) });
    assert_eq!(
        store.post((0, 0), "/v1/batch", batch.clone()).await.status,
        200
    );
    let write = async {
        for at in store.all_nodes().into_iter().cycle() {
            store.post(at, "/v1/batch", batch.clone()).await;
        }
    };
    let move_keys = async {
        for shard in [1, 2, 0].into_iter().cycle() {
            store.move_range("default", "f", "h", shard).await;
        }
    };
    let number = |entry: &Value| entry["value"].as_str().unwrap().parse::<u64>().unwrap();
    let read = async {
        for at in store.all_nodes().into_iter().cycle().take(sized(20, 300)) {
            let first = page(&store, at, "limit=1").await;
            let count = number(&first["entries"][0]);
            assert_eq!(
                read_on(&store, &first, "limit=1").await,
                format!("a{count} g{count} z{count}")
            );
            let mut cached = BTreeMap::from(KEYS.map(|key| (key.to_owned(), count)));
            let mut lines = watch(&store, at, &first["watch_token"]).await;
            while cached.values().any(|value| *value == count) {
                let change = lines.change().await;
                let value = cached.get_mut(change["key"].as_str().unwrap()).unwrap();
                *value += 1;
                assert_eq!(number(&change), *value, "{change}");
            }
        }
    };
    // Only the reader ends.
    tokio::select! {
        () = read => {}
        () = write => {}
        () = move_keys => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_collection_comes_in_parts_and_a_batch_accepts_the_fingerprint() {
    let store = Store::clusters(&[1, 1], |_, _| {}).await;
    store.put((0, 0), "a", "1").await;
    store.put((0, 0), "z", "1").await;
    let mut push = vec!["RPUSH".to_owned(), "n".to_owned()];
    push.extend(vec!["x".repeat(4_096); 400]);
    assert_eq!(
        store.post((0, 0), "/v1/command", json!(push)).await.status,
        200
    );
    for at in [(0, 0), (1, 0)] {
        if at == (1, 0) {
            store.enable().await;
            store.add(1).await;
            store.move_range("default", "x", "", 1).await;
        }
        let first = page(&store, (0, 0), "limit=1").await;
        let cursor = first["next_cursor"].as_str().unwrap();
        let target = format!("/v1/range?snapshot&fingerprint&parts&cursor={cursor}");
        let stream = store
            .send(
                at,
                "GET",
                &target,
                &[("accept", "application/x-ndjson")],
                b"",
            )
            .await;
        let trailer: Value = serde_json::from_str(stream.text().lines().last().unwrap()).unwrap();
        assert_eq!(trailer["count"], 3, "two parts and a string");
        let check = json!({"ops": [{"op": "check_range", "fingerprint": trailer["fingerprint"]}]});
        for (written, status) in [("a", 200), ("z", 412)] {
            store.put(at, written, "2").await;
            let reply = store.post(at, "/v1/batch", check.clone()).await;
            assert_eq!(reply.status, status, "{}", reply.text());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_of_a_long_range_writes_only_for_a_deadline_of_its_namespace() {
    const KEYS: usize = 2_100;
    let store = Store::clusters(&[1], |_, _| ()).await;
    let at = store.leader(0).await;
    let ops = Vec::from_iter(
        (0..KEYS).map(|key| json!({ "op": "put", "key": key.to_string(), "value": "" })),
    );
    let batch = json!({ "ops": ops }).to_string();
    store
        .send(at, "POST", "/v1/batch", &[], batch.as_bytes())
        .await;
    store.put(at, "later?ttl=1h", "").await;
    let entries = async || {
        let status = store.send(at, "GET", "/v1/cluster", &[], b"").await;
        status.json()["last_index"].as_u64().unwrap()
    };
    let before = entries().await;
    for _ in 0..40 {
        page(&store, at, "limit=10").await;
    }
    assert!(entries().await - before < 20);

    let other = store.send(at, "PUT", "/v1/ns/other", &[], b"").await;
    assert_eq!(other.status, 201);
    let db = store.core(at).store().engine().clone();
    let may_expire = |name| db.may_expire_by(db.namespace(name).unwrap().id(), u64::MAX);
    assert!(may_expire("default") && !may_expire("other"));
    put_overdue(&store, at, "z").await;
    assert_eq!(page(&store, at, "count_only").await["count"], KEYS + 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_short_range_or_one_without_a_token_needs_no_unrelated_shard() {
    let mut store = Store::split_at_m([1, 1]).await;
    store.put((0, 0), "a", "1").await;
    let hint = [("prefer", "no-watch-token")];
    let reply = store
        .send((0, 0), "GET", "/v1/range?snapshot&end=m", &hint, b"")
        .await;
    assert_eq!(reply.json()["watch_token"], "unavailable");
    store.stop_shard(1).await;
    assert_eq!(page(&store, (0, 0), "end=m&limit=10").await["count"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_continues_a_short_range_that_has_left_out_a_shard() {
    let store = Store::split_at_m([1, 1]).await;
    // The second range has an earlier change in the shard that is left out.
    for (owner, bounds) in [(0, "end=c"), (1, "start=a&end=b&include_end")] {
        let at = (owner, 0);
        store.put(at, "a", "before").await;
        store.filter_calls(|_, _, _| Fate::Refuse);
        let first = page(&store, at, &format!("{bounds}&limit=10")).await;
        store.heal();
        store.put(at, "a", "after").await;
        let token = first["watch_token"].as_str().unwrap();
        let query = format!("{bounds}&token={token}");
        let mut lines = Lines::open(&store, at, &query, "").await;
        let assert_refused = async |query: &str| {
            let reply = store
                .send(at, "GET", &format!("/v1/watch?{query}"), &[], b"")
                .await;
            reply.problem(410, "version_too_old");
        };
        assert_refused(&format!("token={token}")).await;
        store.move_range("default", "a", "c", 1 - owner).await;
        store.put(at, "a", "moved").await;
        assert_eq!(lines.changes(2).await, ["put a after", "put a moved"]);
        assert_refused(&query).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_snapshot_spans_shards_and_grants_nothing() {
    let mut store = Store::split_at_m([1, 1]).await;
    store.require_login().await;
    store
        .create_user("ada", &["read:default/a", "read:default/z"])
        .await;
    store.put((0, 0), "a", "1").await;
    store.put((0, 0), "z", "1").await;
    let login = basic("ada");
    let ada = [("authorization", &*login)];
    let created = store
        .send((0, 0), "POST", "/v1/snapshots", &ada, b"")
        .await
        .json();
    let id = created["snapshot"].as_str().unwrap();
    for key in ["a", "z"] {
        store.put((0, 0), key, "2").await;
        let target = format!("/v1/keys/{key}?at={id}");
        for at in store.running_nodes() {
            assert_eq!(store.send(at, "GET", &target, &ada, b"").await.text(), "1");
            store
                .send(at, "GET", &target, &[], b"")
                .await
                .problem(410, "snapshot_expired");
        }
    }
    for route in ["keys/b", "range"] {
        let reply = store
            .send((0, 0), "GET", &format!("/v1/{route}?at={id}"), &ada, b"")
            .await;
        reply.problem(403, "permission_denied");
    }
}

/// Writes through one node, and watches through another.
async fn check_times(store: &Store, writer: At, watcher: At) {
    let mut lines = Lines::open(store, watcher, "heartbeat=100ms", "prefer: time\r\n").await;
    for key in ["a", "z", "a"] {
        store.put(writer, key, "1").await;
        let written_ms = store.core(watcher).store().time_ms();
        let mut changes = 0;
        eventually("a heartbeat has a later time", async || {
            let line = lines.line().await;
            changes += usize::from(line["key"] == key);
            line["time_ms"].as_u64() > Some(written_ms)
        })
        .await;
        assert_eq!(changes, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn the_time_of_a_heartbeat_follows_all_earlier_writes() {
    let store = Store::three_nodes().await;
    check_times(&store, store.leader(0).await, store.follower(0).await).await;
    check_times(&Store::split_at_m([1, 1]).await, (0, 0), (1, 0)).await;
}
