//! Appends, and checks of values.

use firn_testkit::server::{Store, basic};
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::key_value::batches::{Node, single_server};

fn append(counter: &str, prefix: &str, value: &str) -> Value {
    json!({ "op": "append", "key": counter, "prefix": prefix, "value": value })
}

/// Writers append while a reader follows the keys. With shards, the counter and the keys have different owners.
async fn check_reader_misses_nothing(writers: &[Node<'_>], reader: Node<'_>) {
    const APPENDS: usize = 25;
    let write = async |node: &Node<'_>| {
        for _ in 0..APPENDS {
            node.apply(json!([append("counter", "queue/", "v")])).await;
        }
    };
    let read = async {
        let mut seen = 0;
        while seen < APPENDS * writers.len() {
            let target = format!("/v1/range?prefix=queue/&start=queue/{:020}", seen + 1);
            let page = reader.send("GET", &target, &[], "").await.json();
            for entry in page["entries"].as_array().unwrap() {
                seen += 1;
                assert_eq!(entry["key"], format!("queue/{seen:020}"));
            }
        }
    };
    tokio::join!(join_all(writers.iter().map(write)), read);
    assert_eq!(
        reader.entry("counter").await["value"],
        (APPENDS * writers.len()).to_string()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_misses_no_append_in_a_cluster() {
    let store = Store::three_nodes().await;
    let nodes = [0, 1, 2, 1].map(|node| Node(&store, (0, node)));
    check_reader_misses_nothing(&nodes, nodes[2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_misses_no_append_over_shards() {
    let store = Store::split_at_m([1, 1]).await;
    let nodes = [0, 1, 0, 1].map(|shard| Node(&store, (shard, 0)));
    check_reader_misses_nothing(&nodes, nodes[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_returns_its_key_once_and_never_overwrites() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    let ops = json!([
        append("n", "q/", "one"),
        { "op": "append", "key": "n", "prefix": "t", "encoding": "tuple", "value": "[2]", "type": "json" },
        { "op": "get", "key": "q/00000000000000000001" },
        { "op": "get", "key": "n" },
    ]);
    let key = [("idempotency-key", "once")];
    let done = node.batch(&key, ops.clone()).await.json();
    assert_eq!(node.batch(&key, ops).await.json(), done);
    let first = node.entry("q/00000000000000000001").await;
    let second = node.entry("t\x15\x02").await;
    assert_eq!(second["type"], "ReJSON-RL");
    assert_eq!(
        done["versions"],
        json!([first["version"], second["version"], null, null])
    );
    let results = json!([
        { "key": "q/00000000000000000001", "value": "1", "version": first["version"] },
        { "key": "t\x15\x02", "value": "2", "version": second["version"] },
        first,
        node.entry("n").await,
    ]);
    assert_eq!(done["results"], results);

    for counter in ["0", "-5", "text"] {
        store.put((0, 0), "n", counter).await;
        let refused = node.batch(&[], json!([append("n", "q/", "again")])).await;
        refused.problem(400, "invalid_argument");
        assert_eq!(node.entry("n").await["value"], counter);
    }
    assert_eq!(node.entry("q/00000000000000000001").await, first);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_of_a_value_sees_the_state_before_the_batch() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    let replace = |expected: &str| {
        json!([
            { "op": "put", "key": "k", "value": "new" },
            { "op": "check", "key": "k", "if_value": expected },
        ])
    };
    node.batch(&[], replace(""))
        .await
        .problem(412, "condition_failed");
    let version = store.put((0, 0), "k", "old").await;
    let failure = node
        .batch(&[], replace("new"))
        .await
        .problem(412, "condition_failed");
    assert_eq!(
        (&failure["index"], &failure["version"]),
        (&json!(1), &json!(version))
    );
    node.apply(replace("old")).await;
    assert_eq!(node.entry("k").await["value"], "new");
    let on_a_put = json!([{ "op": "put", "key": "k", "value": "", "if_value": "new" }]);
    node.batch(&[], on_a_put)
        .await
        .problem(400, "invalid_argument");
}

#[tokio::test(flavor = "multi_thread")]
async fn both_need_their_permissions() {
    let mut store = single_server().await;
    store.require_login().await;
    store
        .create_user(
            "ada",
            &[
                "read:default/ada/",
                "write:default/ada/",
                "write:default/drop/",
            ],
        )
        .await;
    let login = basic("ada");
    let status = async |op: Value| {
        let node = Node(&store, (0, 0));
        node.batch(&[("authorization", &login)], json!([op]))
            .await
            .status
    };
    assert_eq!(status(append("ada/n", "drop/", "v")).await, 200);
    assert_eq!(status(append("ada/n", "ada", "v")).await, 403);
    assert_eq!(status(append("drop/n", "ada/q/", "v")).await, 403);
    assert_eq!(
        status(json!({ "op": "check", "key": "drop/n", "if_value": "" })).await,
        403
    );
}
