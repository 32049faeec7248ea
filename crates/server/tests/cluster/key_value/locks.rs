//! Puts that wait until their key is free.

use firn_server::grpc::proto::{Condition, PutRequest, PutResponse, condition};
use firn_testkit::grpc::{Rpc, put_of};
use firn_testkit::http::Reply;
use firn_testkit::http::raw::request;
use firn_testkit::server::{At, Running, Store, basic};
use firn_testkit::wait::eventually;
use serde_json::json;
use tokio::task::JoinHandle;

use crate::key_value::batches::{Node, single_server};

const ABSENT: (&str, &str) = ("if-none-match", "*");
/// In a sharded store, shard 1 owns it.
const KEY: &str = "queue";

/// Starts a put that waits, with the holder's name as its value.
fn start_waiting(store: &Store, at: At, holder: &str, parameters: &str) -> JoinHandle<Reply> {
    let address = store.protocols(at).http;
    let target = format!("/v1/keys/{KEY}?wait=10m&{parameters}");
    let holder = holder.to_owned();
    tokio::spawn(
        async move { request(address, "PUT", &target, &[ABSENT], holder.as_bytes()).await },
    )
}

async fn until_queued(store: &Store, owner: At, count: usize) {
    let is_queued = async || store.core(owner).waiting_commands() == count;
    eventually("the waiters are queued at the key's owner", is_queued).await;
}

async fn release(node: Node<'_>, holder: &str) {
    let check = json!({ "op": "check", "key": KEY, "if_value": holder });
    node.apply(json!([check, { "op": "delete", "key": KEY }]))
        .await;
}

/// Clients wait through each of `nodes`. The key's queue is at `owner`.
async fn check_order(store: &Store, nodes: [At; 3], owner: At) {
    let node = Node(store, nodes[0]);
    store.put(nodes[0], KEY, "first").await;
    let mut waiters = Vec::new();
    // A place is a time, and the nodes' clocks differ a little. So the places are minutes apart.
    for (holder, minutes, at) in [("b", 3, 0), ("gone", 2, 1), ("c", 1, 2), ("a", 4, 1)] {
        let waiter = start_waiting(store, nodes[at], holder, &format!("waited={minutes}m"));
        waiters.push((holder, waiter));
        until_queued(store, owner, waiters.len()).await;
    }
    waiters.remove(1).1.abort();
    until_queued(store, owner, 3).await;
    waiters.sort_by_key(|(holder, _)| *holder);

    let mut previous = "first";
    let mut token = 0;
    for (holder, waiter) in waiters {
        release(node, previous).await;
        assert_eq!(
            node.entry(KEY).await["value"],
            holder,
            "the release hands the key over"
        );
        let taken = waiter.await.unwrap();
        assert_eq!(taken.status, 201, "{}", taken.text());
        assert!(taken.header("kv-waited").is_some());
        let version = taken.header("kv-version").unwrap().parse().unwrap();
        assert!(version > token);
        token = version;
        previous = holder;
    }
    release(node, previous).await;
    assert!(node.entry(KEY).await.is_null());
}

/// The holder expires, and a delete that is no batch frees the key too.
async fn check_expiry_and_plain_deletes(store: &Store, at: At, owner: At) {
    let node = Node(store, at);
    store.put(at, KEY, "first").await;
    let short = start_waiting(store, at, "short", "ttl=50ms&waited=1m");
    let long = start_waiting(store, at, "long", "ttl=1h");
    until_queued(store, owner, 2).await;
    let deleted = node
        .send("DELETE", &format!("/v1/keys/{KEY}"), &[], "")
        .await;
    assert_eq!(deleted.status, 204);
    assert_eq!(short.await.unwrap().status, 201);
    assert_eq!(long.await.unwrap().status, 201);
    release(node, "long").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_of_a_server_get_the_key_in_order() {
    let store = single_server().await;
    check_order(&store, [(0, 0); 3], (0, 0)).await;
    check_expiry_and_plain_deletes(&store, (0, 0), (0, 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_of_all_nodes_share_one_queue() {
    let store = Store::three_nodes().await;
    let leader = store.leader(0).await;
    check_order(&store, [(0, 0), (0, 1), (0, 2)], leader).await;
    check_expiry_and_plain_deletes(&store, store.follower(0).await, leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_of_all_shards_share_one_queue_which_follows_a_move() {
    let store = Store::split_at_m([1, 1]).await;
    check_order(&store, [(0, 0), (1, 0), (0, 0)], (1, 0)).await;
    check_expiry_and_plain_deletes(&store, (0, 0), (1, 0)).await;

    store.put((0, 0), KEY, "first").await;
    let waiter = start_waiting(&store, (1, 0), "next", "");
    until_queued(&store, (1, 0), 1).await;
    store.move_range("default", "q", "r", 0).await;
    release(Node(&store, (1, 0)), "first").await;
    assert_eq!(waiter.await.unwrap().status, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_of_a_follower_outlives_the_leader() {
    let mut store = Store::three_nodes().await;
    let leader = store.leader(0).await;
    let follower = store.follower(0).await;
    store.put(follower, KEY, "first").await;
    let waiter = start_waiting(&store, follower, "next", "");
    until_queued(&store, leader, 1).await;
    store.stop_node(leader).await;
    store.all_ready(&store.running_nodes()).await;
    release(Node(&store, follower), "first").await;
    assert_eq!(waiter.await.unwrap().status, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_that_ends_stores_no_result_and_a_repeat_reports_no_wait() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    store.put((0, 0), KEY, "first").await;
    let body = json!({ "ops": [{ "op": "put", "key": KEY, "value": "next", "if_absent": true }] })
        .to_string();
    let take = async |wait: &str| {
        let target = format!("/v1/batch?wait={wait}&idempotency_key=next");
        node.send("POST", &target, &[], &body).await
    };
    take("0").await.problem(409, "lock_busy");
    take("20ms").await.problem(409, "lock_busy");
    release(node, "first").await;
    let taken = take("0").await.json();
    assert!(taken["waited_ms"].is_u64(), "{taken}");
    let repeated = take("10m").await.json();
    assert_eq!(repeated["versions"], taken["versions"]);
    assert!(repeated["waited_ms"].is_null(), "{repeated}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_waiter_gets_no_key() {
    let mut store = single_server().await;
    store.require_login().await;
    store.create_user("ada", &["write"]).await;
    store.put((0, 0), KEY, "first").await;
    let node = Node(&store, (0, 0));
    let login = basic("ada");
    let target = format!("/v1/keys/{KEY}?wait=10m");
    let headers = [ABSENT, ("authorization", &login)];
    let (refused, ()) = tokio::join!(node.send("PUT", &target, &headers, "ada"), async {
        until_queued(&store, (0, 0), 1).await;
        assert_eq!(
            node.send("DELETE", "/v1/users/ada", &[], "").await.status,
            204
        );
        release(node, "first").await;
    });
    refused.problem(401, "unauthenticated");
    assert!(node.entry(KEY).await.is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn waits_are_limited_and_end_with_the_server() {
    let server = Running::start_with(|config| config.limits.waiters = 1).await;
    server.put("/v1/keys/k", b"first").await;
    let address = server.address;
    let wait = move |target: &'static str| request(address, "PUT", target, &[ABSENT], b"next");
    let long_key = format!("/v1/keys/{}", "k".repeat(4_096));
    server.put(&long_key, b"first").await;
    let target = format!("{long_key}?wait=10m");
    let refusal = server.send("PUT", &target, &[ABSENT], b"next").await;
    refusal.problem(409, "lock_busy");

    let waiter = tokio::spawn(wait("/v1/keys/k?wait=10m"));
    eventually("one waits", async || {
        server.metric("firn_waiting_puts").await == 1
    })
    .await;
    let refusal = wait("/v1/keys/k?wait=10m").await.problem(409, "lock_busy");
    assert_eq!(refusal["limit"], 1);
    assert_eq!(wait("/v1/keys/free?wait=10m").await.status, 201);

    server
        .put("/v1/keys/k?wait=1s", b"")
        .await
        .problem(400, "invalid_argument");
    wait("/v1/keys/k?waited=1s")
        .await
        .problem(400, "invalid_argument");
    wait("/v1/keys/k?wait=1s&type=json")
        .await
        .problem(400, "invalid_argument");
    let large = server
        .send("PUT", "/v1/keys/k?wait=1s", &[ABSENT], &[0; 4_097])
        .await;
    large.problem(413, "value_too_large");
    server.stop().await;
    waiter.await.unwrap().problem(503, "shutting_down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_waits_over_grpc() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    rpc.put(b"k", b"first").await;
    let kind = Some(condition::Kind::Absent(true));
    let put = PutRequest {
        condition: Some(Condition { kind }),
        wait_ms: Some(600_000),
        ..put_of(b"k", b"next")
    };
    let (taken, ()) = tokio::join!(rpc.call::<PutResponse>("/firn.v1.KV/Put", put), async {
        eventually("it waits", async || server.service.waiting_commands() == 1).await;
        server.send("DELETE", "/v1/keys/k", &[], b"").await;
    });
    assert!(taken.unwrap().waited_ms.is_some());
    assert_eq!(rpc.get(b"k").await.unwrap().value, "next");
}
