//! The writes of a group with an ID share one result, and each is still applied once.

use firn_testkit::server::Store;
use serde_json::{Value, json};

use super::batches::{Node, single_server};

/// Returns the outcomes in the order of the operations.
async fn group(node: Node<'_>, query: &str, ops: &[Value]) -> Vec<Value> {
    let body = json!({ "ops": ops }).to_string();
    let target = format!("/v1/group{query}");
    let reply = node.send("POST", &target, &[], &body).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    let mut outcomes = reply.json().as_array().unwrap().clone();
    outcomes.sort_by_key(|outcome| outcome["index"].as_u64());
    outcomes
}

fn put(key: &str, value: &str) -> Value {
    json!({ "op": "put", "key": key, "value": value })
}

/// Writes that share a result, and between them some that cannot.
fn writes() -> Vec<Value> {
    vec![
        put("a", "first"),
        json!({ "op": "increment", "key": "n" }),
        json!({ "op": "delete", "key": "x" }),
        put("large", &"v".repeat(20_000)),
        json!({ "op": "put", "ns": "other", "key": "a", "value": "first" }),
        put("z", "first"),
    ]
}

fn retries_of(id: &str, mut ops: Vec<Value>) -> Vec<Value> {
    for (index, op) in ops.iter_mut().enumerate() {
        op["first_attempt"] = format!("{id}-{index}").into();
    }
    ops
}

/// Sends [`writes`] as the group `applied`, and only as retries of the group `delayed`. Then overwrites their keys.
async fn write_all(node: Node<'_>) -> [Vec<Value>; 2] {
    let created = node.send("PUT", "/v1/ns/other", &[], "").await;
    assert!(created.status < 300, "{}", created.text());
    let applied = group(node, "?group_id=applied", &writes()).await;
    let retried = group(node, "?group_id=new", &retries_of("delayed", writes())).await;
    for outcome in applied.iter().chain(&retried) {
        assert!(outcome["version"].is_u64(), "{outcome}");
    }
    let later = ["a", "x", "large", "z"].map(|key| put(key, "later"));
    node.apply(later.into()).await;
    [applied, retried]
}

async fn assert_applied_once(node: Node<'_>) {
    for key in ["a", "x", "large", "z"] {
        assert_eq!(node.entry(key).await["value"], "later", "{key}");
    }
    assert_eq!(node.entry("n").await["value"], "2");
}

async fn assert_retries_change_nothing(node: Node<'_>, first: &[Vec<Value>; 2]) {
    for (id, first) in ["applied", "delayed"].into_iter().zip(first) {
        assert_eq!(group(node, "", &retries_of(id, writes())).await, *first);
        for (index, op) in writes().into_iter().enumerate() {
            let target = format!("/v1/batch?first_attempt={id}-{index}");
            let body = json!({ "ops": [op] }).to_string();
            let reply = node.send("POST", &target, &[], &body).await;
            assert_eq!(reply.json()["versions"][0], first[index]["version"]);
        }
        let target = format!("/v1/keys/a?first_attempt={id}-0");
        let reply = node.send("PUT", &target, &[], "first").await;
        let version = first[0]["version"].to_string();
        assert_eq!(reply.header("kv-version"), Some(version.as_str()));
    }
    assert_applied_once(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_retry_nor_a_late_group_writes_again_after_a_restart() {
    let mut store = single_server().await;
    let first = write_all(Node(&store, (0, 0))).await;
    store.stop_node((0, 0)).await;
    store.start_node((0, 0)).await;
    let node = Node(&store, (0, 0));
    for id in ["applied", "delayed"] {
        let late = group(node, &format!("?group_id={id}"), &writes()).await;
        assert_eq!(late[0]["error"]["code"], "outcome_unknown");
    }
    assert_retries_change_nothing(node, &first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_of_puts_stores_one_result() {
    const PUTS: u64 = 256;
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    assert!(welcomes_ids(node).await);
    let puts = Vec::from_iter((0..PUTS).map(|number| put(&number.to_string(), "v")));
    let first = group(node, "?group_id=1", &puts).await;
    let second = group(node, "?group_id=2", &puts).await;
    // Each result uses up a version.
    let version = |outcomes: &[Value]| outcomes[0]["version"].as_u64().unwrap();
    assert_eq!(version(&second) - version(&first), PUTS + 1);
    assert_eq!(group(node, "", &retries_of("1", puts)).await, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_result_survives_a_failover() {
    let mut store = Store::three_nodes().await;
    store.upgrade(0).await;
    assert!(welcomes_ids(Node(&store, store.leader(0).await)).await);
    let first = write_all(Node(&store, store.follower(0).await)).await;
    let leader = store.leader(0).await;
    store.stop_node(leader).await;
    store.leader(0).await;
    for at in store.running_nodes() {
        assert_retries_change_nothing(Node(&store, at), &first).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_result_holds_after_enabling_shards_wherever_it_and_its_keys_move() {
    let store = Store::clusters(&[1, 1], |_, _| {}).await;
    store.upgrade(0).await;
    let first = write_all(Node(&store, (0, 0))).await;
    store.enable().await;
    store.add(1).await;
    for (start, end, shard) in [("m", "", 1), ("", "a", 1), ("a", "", 0)] {
        store.move_range("default", start, end, shard).await;
        for at in store.running_nodes() {
            assert_retries_change_nothing(Node(&store, at), &first).await;
        }
    }
    let node = Node(&store, (0, 0));
    assert!(!welcomes_ids(node).await);
    let copy = group(node, "?group_id=applied", &writes()).await;
    assert_eq!(copy[0]["error"]["code"], "outcome_unknown");
    assert_applied_once(node).await;
}

async fn welcomes_ids(node: Node<'_>) -> bool {
    let body = json!({ "ops": [{ "op": "get", "key": "a" }] }).to_string();
    let reply = node.send("POST", "/v1/group", &[], &body).await;
    reply.header("kv-group-ids").is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_names_a_first_attempt_stores_nothing() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    let before = group(node, "?group_id=1", &[put("a", "v")]).await;
    let get = json!({ "op": "get", "key": "a", "if_exists": true });
    group(node, "", &retries_of("2", vec![get])).await;
    let after = group(node, "?group_id=3", &[put("a", "v")]).await;
    let version = |outcomes: &[Value]| outcomes[0]["version"].as_u64().unwrap();
    assert_eq!(version(&after) - version(&before), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_first_attempt_writes_nothing() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    let one = json!({ "ops": [put("a", "v")] }).to_string();
    let two = json!({ "ops": [put("a", "v"), put("b", "v")] }).to_string();
    for (query, body) in [
        ("first_attempt=id", &one),
        ("first_attempt=id-256", &one),
        ("first_attempt=id-0&idempotency_key=k", &one),
        ("first_attempt=id-0", &two),
    ] {
        let target = format!("/v1/batch?{query}");
        let reply = node.send("POST", &target, &[], body).await;
        reply.problem(400, "invalid_argument");
    }
    assert_eq!(node.entry("a").await, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_of_many_groups_close_them_in_turn() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    let retry = |number: u32| {
        let mut op = put(&number.to_string(), "v");
        op["first_attempt"] = format!("group{number}-0").into();
        op
    };
    let retries = Vec::from_iter((0..256).map(retry));
    let first = group(node, "", &retries).await;
    let versions = first.iter().map(|outcome| outcome["version"].as_u64());
    let mut versions: Vec<u64> = versions.map(Option::unwrap).collect();
    versions.sort_unstable();
    // A put and its result take two versions. Closing takes two more, and lies between the puts.
    let lowest = versions[0];
    let highest = versions[255];
    assert!(highest - lowest > 3 * 256, "{versions:?}");
    assert_eq!(group(node, "", &retries).await, first);
}
