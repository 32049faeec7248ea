//! A write with an idempotency key is applied once, and each repeat gets its first result.

use firn_api::limits::IDEMPOTENCY_WINDOW_MS;
use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
use firn_io::fs::mem::MemFs;
use firn_server::grpc::proto::batch_request::{Increment, Op, op};
use firn_server::grpc::proto::{BatchRequest, BatchResponse};
use firn_testkit::grpc::Rpc;
use firn_testkit::server::{Running, Store, basic};
use firn_testkit::wait::eventually;
use futures_util::future::join_all;
use prost::Message;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

use super::batches::{Node, single_server};

const KEY: &str = "idempotency-key";

/// The method, the target, the body and the status of each kind of write. The third fails only the first time.
#[rustfmt::skip]
const WRITES: [(&str, &str, &str, u16); 12] = [
    ("DELETE", "/v1/range?start=a&end=zz", "", 204),
    ("DELETE", "/v1/keys/z", "", 204),
    ("POST", "/v1/batch", r#"{"ops":[{"op":"delete","key":"a","if_exists":true}]}"#, 412),
    ("POST", "/v1/command", r#"["FIRN.CAS","swap",0,"v"]"#, 200),
    ("PUT", "/v1/keys/a?ttl=1h", "1", 204),
    ("PUT", "/v1/keys/zdoc?type=json", "[1]", 204),
    ("POST", "/v1/batch", r#"{"ops":[{"op":"put","key":"z","value":"1"},{"op":"put","key":"b","value":""}]}"#, 200),
    ("POST", "/v1/batch", r#"{"ops":[{"op":"increment","key":"a"},{"op":"increment","key":"z"}]}"#, 200),
    ("POST", "/v1/batch", r#"{"ops":[{"op":"increment","key":"z"}]}"#, 200),
    ("POST", "/v1/command", r#"["MSET","c","1","y","1"]"#, 200),
    ("POST", "/v1/command", r#"[["INCR","c"],["INCR","y"]]"#, 200),
    ("POST", "/v1/command", r#"["EVAL","return redis.call('incr', 'z')",0]"#, 200),
];

async fn send_write(node: Node<'_>, index: usize) -> String {
    let (method, target, body, status) = WRITES[index];
    let reply = node
        .send(method, target, &[(KEY, &index.to_string())], body)
        .await;
    assert_eq!(reply.status, status, "{target} {body}: {}", reply.text());
    format!("{:?} {}", reply.header("kv-version"), reply.text())
}

async fn contents(store: &Store) -> String {
    let node = Node(store, store.running_nodes()[0]);
    node.send("GET", "/v1/range", &[], "")
        .await
        .text()
        .to_owned()
}

/// Returns the first results.
async fn write_all(store: &Store) -> Vec<String> {
    let nodes = store.running_nodes();
    let mut results = Vec::new();
    for index in 0..WRITES.len() {
        results.push(send_write(Node(store, nodes[index % nodes.len()]), index).await);
    }
    assert_eq!(store.get(nodes[0], "z").await.unwrap(), "4");

    let ops = json!([{ "op": "increment", "key": "race" }]);
    let copies = nodes.iter().cycle().take(8);
    let copies = copies.map(|at| Node(store, *at).batch(&[(KEY, "race")], ops.clone()));
    for reply in join_all(copies).await {
        assert_eq!(reply.json()["results"][0]["value"], "1");
    }
    results
}

async fn assert_repeats_change_nothing(store: &Store, first_results: &[String]) {
    let before = contents(store).await;
    for at in store.running_nodes() {
        let node = Node(store, at);
        for (index, first) in first_results.iter().enumerate() {
            assert_eq!(
                send_write(node, index).await,
                *first,
                "{:?} on {at:?}",
                WRITES[index]
            );
        }
        let other = node
            .send("PUT", "/v1/keys/a?ttl=1h&idempotency_key=4", &[], "2")
            .await;
        other.problem(422, "idempotency_key_reused");
    }
    assert_eq!(contents(store).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn results_survive_a_restart_and_belong_to_their_user() {
    let mut store = single_server().await;
    let first = write_all(&store).await;
    store.stop_node((0, 0)).await;
    store.start_node((0, 0)).await;
    assert_repeats_change_nothing(&store, &first).await;

    store.require_login().await;
    store.create_user("other", &["read", "write"]).await;
    for (user, value) in [("boss", "1"), ("other", "2"), ("boss", "1"), ("other", "2")] {
        let headers = [(KEY, "same"), ("authorization", &basic(user))];
        let reply = Node(&store, (0, 0))
            .batch(&headers, json!([{ "op": "increment", "key": "n" }]))
            .await;
        assert_eq!(reply.json()["results"][0]["value"], value, "{user}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn results_survive_a_failover() {
    let mut store = Store::three_nodes().await;
    store.upgrade(0).await;
    let first = write_all(&store).await;
    let leader = store.leader(0).await;
    store.stop_node(leader).await;
    store.leader(0).await;
    assert_repeats_change_nothing(&store, &first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn results_move_with_their_keys_or_without_them() {
    let store = Store::split_at_m([1, 1]).await;
    // These keys are parted from their results.
    store.move_range("default", "swap\0", "t", 0).await;
    store.move_range("default", "a\0", "aa", 1).await;
    let first = write_all(&store).await;
    assert_repeats_change_nothing(&store, &first).await;
    for shard in [1, 0] {
        store.move_range("default", "", "", shard).await;
        assert_repeats_change_nothing(&store, &first).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_is_shared_with_grpc_is_limited_and_expires() {
    let (server, clock) = Running::with_manual_clock().await;
    let post = async |key, body: &str| {
        server
            .send("POST", "/v1/batch", &[(KEY, key)], body.as_bytes())
            .await
    };
    let increment = r#"{"ops":[{"op":"increment","key":"n"}]}"#;
    assert_eq!(
        post("k", increment).await.json()["results"][0]["value"],
        "1"
    );

    clock.advance(Duration::from_millis(IDEMPOTENCY_WINDOW_MS - 1));
    let kind = op::Kind::Increment(Increment {
        key: "n".into(),
        by: None,
    });
    let message = BatchRequest {
        ops: vec![Op {
            kind: Some(kind),
            ..Op::default()
        }],
        ..BatchRequest::default()
    };
    let mut request = tonic::Request::new(message.encode_to_vec().into());
    request.metadata_mut().insert(KEY, "k".parse().unwrap());
    let reply = Rpc::to(&server)
        .await
        .raw("/firn.v1.KV/Batch", request)
        .await
        .unwrap();
    let mut results = BatchResponse::decode(reply).unwrap().results;
    assert_eq!(results.remove(0).entry.unwrap().value, "1");

    server.put("/v1/keys/large", &vec![b'x'; 1 << 20]).await;
    let too_large = r#"{"ops":[{"op":"increment","key":"n"},{"op":"get","key":"large"}]}"#;
    post("large", too_large)
        .await
        .problem(413, "limit_exceeded");
    post("", increment).await.problem(400, "invalid_argument");

    clock.advance(Duration::from_secs(1));
    assert_eq!(
        post("k", increment).await.json()["results"][0]["value"],
        "2"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_is_the_same_request_as_its_batch_at_any_durability() {
    let mut store = single_server().await;
    let node = Node(&store, (0, 0));
    let first = node
        .send("PUT", "/v1/keys/a?durability=buffered", &[(KEY, "k")], "1")
        .await;
    let ops = json!([{ "op": "put", "key": "a", "value": "1" }]);
    let version = node.batch(&[(KEY, "k")], ops).await.json()["versions"][0].to_string();
    assert_eq!(first.header("kv-version"), Some(version.as_str()));

    let missing = node
        .send("PUT", "/v1/ns/none/keys/a", &[(KEY, "k")], "1")
        .await;
    missing.problem(404, "namespace_not_found");
    store.require_login().await;
    store.create_user("reader", &["read"]).await;
    let headers = [(KEY, "k"), ("authorization", &basic("reader"))];
    assert_eq!(
        store
            .send((0, 0), "PUT", "/v1/keys/a", &headers, b"2")
            .await
            .status,
        403
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_outlives_the_namespace_of_its_first_key() {
    let store = Store::split_at_m([1, 1]).await;
    let node = Node(&store, (0, 0));
    assert_eq!(node.send("PUT", "/v1/ns/t", &[], "").await.status, 201);
    store.move_range("t", "", "", 1).await;
    let ops =
        json!([{ "op": "increment", "key": "a", "ns": "t" }, { "op": "increment", "key": "paid" }]);
    let first = node.batch(&[(KEY, "k")], ops.clone()).await.json();
    let guarded = node
        .send("DELETE", "/v1/ns/t", &[("if-match", "\"7\"")], "")
        .await;
    node.send("DELETE", "/v1/ns/t", &[], "").await;
    assert_eq!(node.send("PUT", "/v1/ns/t", &[], "").await.status, 201);
    assert_eq!(node.batch(&[(KEY, "k")], ops).await.json(), first);
    assert_eq!(node.entry("paid").await["value"], "1");
    guarded.problem(400, "invalid_argument");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_store_answers_repeats_and_refuses_new_data() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    let first = write_all(&store).await;
    store.core((0, 0)).kv().maxmemory().configure(1);
    assert_repeats_change_nothing(&store, &first).await;
    for headers in [&[(KEY, "new")][..], &[]] {
        node.send("PUT", "/v1/keys/n", headers, "1")
            .await
            .problem(507, "disk_full");
        let ops = json!([{ "op": "increment", "key": "n" }]);
        node.batch(headers, ops).await.problem(507, "disk_full");
        node.send("POST", "/v1/command", headers, r#"["SET","n","1"]"#)
            .await
            .problem(507, "disk_full");
        assert_eq!(
            node.send("DELETE", "/v1/keys/a", headers, "").await.status,
            204
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_replies_take_at_most_a_quarter_of_a_limited_store() {
    let server = Running::start_with(|config| config.store_bytes = 32 << 20).await;
    server.put("/v1/keys/large", &vec![b'x'; 1_000_000]).await;
    let body = br#"{"ops":[{"op":"get","key":"large"},{"op":"delete","key":"none"}]}"#;
    let mut statuses = Vec::new();
    for key in (0..9).chain([0]) {
        let reply = server
            .send("POST", "/v1/batch", &[(KEY, &key.to_string())], body)
            .await;
        statuses.push(reply.status);
    }
    assert_eq!(statuses[7..], [200, 503, 200]);
    assert_eq!(
        server
            .send("PUT", "/v1/keys/a", &[(KEY, "small")], b"1")
            .await
            .status,
        204
    );
}

/// The method, the target and the body of each kind of delete, and the key that it deletes.
#[rustfmt::skip]
const DELETES: [(&str, &str, &str, &str); 10] = [
    ("DELETE", "/v1/keys/a", "", "a"),
    ("DELETE", "/v1/range?start=z", "", "z"),
    ("POST", "/v1/batch", r#"{"ops":[{"op":"delete","key":"b","if_exists":true}]}"#, "b"),
    ("POST", "/v1/batch", r#"{"ops":[{"op":"get","key":"c"},{"op":"delete","key":"c"}]}"#, "c"),
    ("POST", "/v1/command", r#"["DEL","d"]"#, "d"),
    ("POST", "/v1/command", r#"["GETDEL","e"]"#, "e"),
    ("POST", "/v1/command", r#"[["GET","f"],["UNLINK","f"]]"#, "f"),
    ("POST", "/v1/command", r#"["EVAL","return redis.call('del',KEYS[1])",1,"g"]"#, "g"),
    ("POST", "/v1/command", r#"["DEL","hash"]"#, "hash"),
    ("POST", "/v1/command", r#"["FLUSHDB"]"#, "last"),
];

/// Commands that create data, and ones that remove from it but have to store what is left.
const REMOVALS: [(&str, &str); 10] = [
    ("RPUSH list a b c d", "LPOP list"),
    ("RPUSH list e", "LTRIM list 0 1"),
    ("HSET fields a 1 b 2", "HDEL fields a"),
    ("SADD set a b", "SREM set a"),
    ("ZADD scores 1 a 2 b", "ZPOPMIN scores"),
    ("XADD stream 1-0 f v", "XDEL stream 1-0"),
    ("XADD stream 2-0 f v", "XTRIM stream MAXLEN 0"),
    ("SET session v", "EXPIRE session 100"),
    (
        "FT.CREATE first PREFIX 1 doc: SCHEMA f TEXT",
        "FT.DROPINDEX first",
    ),
    ("FT.CREATE second SCHEMA f TEXT", "HDEL fields b"),
];

fn words_of(line: &str) -> serde_json::Value {
    line.split(' ').collect()
}

async fn check_deletes_on_full_disk(node: Node<'_>, fill_disk: &dyn Fn()) {
    let command = async |headers: &[(&str, &str)], words: serde_json::Value| {
        node.send("POST", "/v1/command", headers, &words.to_string())
            .await
    };
    let large = "x".repeat(10_000);
    let mut writes = Vec::from(DELETES.map(|(.., key)| json!(["SET", key, "v"])));
    writes.extend([
        json!(["DEL", "hash"]),
        json!(["HSET", "hash", "f", large]),
        json!(["SET", "large", large]),
    ]);
    assert_eq!(command(&[(KEY, "fill")], json!(writes)).await.status, 200);
    for (create, _) in REMOVALS {
        let reply = command(&[], words_of(create)).await;
        assert_eq!(reply.status, 200, "{create}: {}", reply.text());
    }
    eventually("the disk is full", async || {
        fill_disk();
        node.send("PUT", "/v1/keys/n", &[], "v").await.status == 507
    })
    .await;
    fill_disk();
    for words in [json!(["GETDEL", "large"]), json!(["DEL", "absent"])] {
        command(&[(KEY, "no room")], words)
            .await
            .problem(409, "unsupported");
    }
    for words in [json!(["DEL", "large"]), json!(["DEL", "absent"])] {
        let reply = command(&[], words).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
    }
    for (_, remove) in REMOVALS {
        fill_disk();
        let reply = command(&[], words_of(remove)).await;
        assert_eq!(reply.status, 200, "{remove}: {}", reply.text());
    }
    for (method, target, body, key) in DELETES {
        fill_disk();
        let mixed = json!([["DEL", key], ["SET", "n", "v"]]);
        command(&[(KEY, "mixed")], mixed)
            .await
            .problem(507, "disk_full");
        let first = node.send(method, target, &[(KEY, key)], body).await;
        assert!(first.status < 300, "{key}: {}", first.text());
        let repeat = node.send(method, target, &[(KEY, key)], body).await;
        assert_eq!((repeat.status, repeat.text()), (first.status, first.text()));
        assert_eq!(node.0.get(node.1, key).await, None);
    }
    fill_disk();
    let delete = json!({ "op": "delete", "key": "n" });
    let mixed = json!({ "ops": [{ "op": "put", "key": "m", "value": "v" }, delete] }).to_string();
    let group = node.send("POST", "/v1/group?group_id=g", &[], &mixed).await;
    let outcomes = group.json();
    assert_eq!(outcomes[0]["error"]["code"], "disk_full");
    let target = "/v1/keys/n?first_attempt=g-1";
    let retry = node.send("DELETE", target, &[], "").await;
    let version = outcomes[1]["version"].to_string();
    assert_eq!(retry.header("kv-version"), Some(version.as_str()));

    fill_disk();
    let target = "/v1/keys/n?first_attempt=lost-0";
    let first = node.send("DELETE", target, &[], "").await;
    assert_eq!(first.status, 204, "{}", first.text());
    let repeat = node.send("DELETE", target, &[], "").await;
    assert_eq!(repeat.header("kv-version"), first.header("kv-version"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_applies_each_kind_of_delete_once() {
    let mut store = single_server().await;
    store.stop_node((0, 0)).await;
    let env = &mut store.shards[0][0].env;
    let disk = FaultFs::new(Arc::clone(&env.fs), 1);
    env.fs = Arc::new(disk.clone());
    store.start_node((0, 0)).await;
    let db = store.core((0, 0)).store().engine().clone();
    let fill_disk = || {
        if !db.stats().disk_full {
            disk.add_rule(Rule::new(Fault::NoSpace).on(OpKind::Create));
            assert!(db.flush().is_err());
        }
    };
    check_deletes_on_full_disk(Node(&store, (0, 0)), &fill_disk).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_apply_each_kind_of_delete_once_through_a_follower() {
    let mut store = Store::three_stopped_nodes(|config| config.cluster_log_bytes = 16 << 20);
    let disks = [(); 3].map(|()| MemFs::new());
    for (node, disk) in store.shards[0].iter_mut().zip(&disks) {
        node.env.fs = Arc::new(disk.clone());
    }
    store.start_shard(0).await;
    // A node with a full disk deletes its ballast, and would recover with that space.
    let fill_disks = || {
        disks
            .iter()
            .for_each(|disk| disk.set_capacity(disk.used_bytes() + (64 << 10)))
    };
    check_deletes_on_full_disk(Node(&store, store.follower(0).await), &fill_disks).await;
}
