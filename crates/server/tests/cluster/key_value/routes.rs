//! Random batches give the same results, contents and watch events, whether they are plain or run as a job.

use std::collections::BTreeMap;

use firn_io::rng::Rng;
use firn_testkit::server::Store;
use serde_json::{Value, json};

use super::batches::{Node, single_server};
use crate::watch_lines::{Lines, describe};

const SEED: u64 = 7;
const BATCHES: usize = 40;
/// With shards, the first two have another owner than the last two.
const KEYS: [&str; 4] = ["b", "c", "x", "y"];
const END: &str = "the end";
const FAR_FUTURE_MS: u64 = 4_000_000_000_000;

#[derive(Clone, Copy, Debug)]
enum Route {
    Plain,
    /// Adds a get.
    Job,
    /// Has an idempotency key, and is sent twice.
    Keyed,
    KeyedJob,
}

/// What clients have seen. Each version is replaced by the position of its event.
#[derive(Debug, Default, PartialEq)]
struct Transcript {
    results: Vec<Value>,
    contents: Vec<Value>,
    /// For each half of the keys, because the events of different shards have no order.
    events: [Vec<String>; 2],
}

fn half_of(op: &Value) -> usize {
    let key = op["key"].as_str().or(op["start"].as_str());
    usize::from(key.unwrap() >= "m")
}

fn random_op(rng: &mut Rng, entries: &Value) -> Value {
    let at = rng.below(KEYS.len() as u64) as usize;
    let key = KEYS[at];
    let value = rng.below(1_000).to_string();
    let mut op = match rng.below(10) {
        0 => return json!({ "op": "delete_range", "prefix": key }),
        1 => return json!({ "op": "delete_range", "start": "c", "end": "y" }),
        2 | 3 => json!({ "op": "delete", "key": key }),
        4 => json!({ "op": "put", "key": key, "value": value, "expires_at_ms": 5 }),
        5 => json!({ "op": "put", "key": key, "value": value, "expires_at_ms": FAR_FUTURE_MS }),
        _ => json!({ "op": "put", "key": key, "value": value }),
    };
    if rng.one_in(3) {
        if entries[at].is_null() {
            op["if_absent"] = json!(true);
        } else {
            op["if_version"] = entries[at]["version"].clone();
        }
    }
    op
}

async fn send(node: Node<'_>, route: Route, number: usize, mut ops: Vec<Value>) -> Value {
    if matches!(route, Route::Job | Route::KeyedJob) {
        ops.push(json!({ "op": "get", "key": "b" }));
    }
    if matches!(route, Route::Plain | Route::Job) {
        return node.batch(&[], json!(ops)).await.json();
    }
    let key = format!("{route:?}-{number}");
    let headers = [("idempotency-key", &key[..])];
    let first = node.batch(&headers, json!(ops)).await.json();
    let repeated = node.batch(&headers, json!(ops)).await.json();
    assert_eq!(first["versions"], repeated["versions"]);
    first
}

async fn transcript(node: Node<'_>, route: Route) -> Transcript {
    node.apply(json!([{ "op": "delete_range", "all": true }]))
        .await;
    let mut watch = Lines::open(node.0, node.1, "", "").await;
    let mut seen = Transcript::default();
    let mut rng = Rng::new(SEED);
    let mut entries = Value::Null;
    let mut written = Vec::new();
    for number in 0..BATCHES {
        let mut ops: Vec<_> = (0..=rng.below(6))
            .map(|_| random_op(&mut rng, &entries))
            .collect();
        if rng.one_in(5) {
            let at = rng.below(ops.len() as u64) as usize;
            ops.insert(at, json!({ "op": "check", "key": "x", "if_exists": true }));
        }
        let reply = send(node, route, number, ops.clone()).await;
        seen.results.push(json!([reply["code"], reply["index"]]));
        for (index, op) in ops.iter().enumerate() {
            if op["key"].is_string()
                && let Some(version) = reply["versions"][index].as_u64()
            {
                written.push((half_of(op), version));
            }
        }
        let read = node
            .0
            .post(node.1, "/v1/mget", json!({ "keys": KEYS }))
            .await;
        entries = read.json()["entries"].take();
        for entry in entries.as_array().unwrap() {
            seen.contents
                .push(json!([entry["value"], entry["expires_at_ms"]]));
        }
    }
    let mut positions = BTreeMap::new();
    for key in ["a", "z"] {
        node.0.put(node.1, key, END).await;
        loop {
            let event = watch.change().await;
            if event["value"] == END {
                break;
            }
            let half = half_of(&event);
            positions.insert(
                (half, event["version"].as_u64().unwrap()),
                seen.events[half].len(),
            );
            seen.events[half].push(format!("{} {}", describe(&event), event["expires_at_ms"]));
        }
    }
    assert!(written.len() > BATCHES);
    seen.results
        .extend(written.iter().map(|write| json!(positions[write])));
    seen
}

/// Returns what all routes have in common.
async fn compare_routes(node: Node<'_>) -> Transcript {
    let plain = transcript(node, Route::Plain).await;
    assert!(
        plain
            .results
            .iter()
            .any(|result| result[0] == "condition_failed")
    );
    for route in [Route::Job, Route::Keyed, Route::KeyedJob] {
        assert_eq!(transcript(node, route).await, plain, "{route:?}");
    }
    plain
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_server_and_with_any_notifications() {
    let expected = compare_routes(Node(&single_server().await, (0, 0))).await;
    for events in ["KE$", "KEA", "KEAn"] {
        let store = Store::clusters(&[1], move |_, config| {
            config.notify_keyspace_events = events.into()
        })
        .await;
        assert_eq!(
            transcript(Node(&store, (0, 0)), Route::Plain).await,
            expected,
            "{events}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn through_a_follower() {
    let store = Store::three_nodes().await;
    store.upgrade(0).await;
    compare_routes(Node(&store, store.follower(0).await)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn over_shards() {
    compare_routes(Node(&Store::split_at_m([1, 1]).await, (0, 0))).await;
}
