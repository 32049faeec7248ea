//! Batches that read, increment, check ranges, change expiries and write documents.

use firn_testkit::http::Reply;
use firn_testkit::server::{At, Running, Store, basic};
use futures_util::future::join_all;
use serde_json::{Value, json};

pub(super) async fn single_server() -> Store {
    Store::clusters(&[1], |_, config| {
        config.peer_addr = None;
        config.join_token_file = None;
        config.init_cluster = false;
    })
    .await
}

/// A node. If its store has shards, they are split at `m`.
#[derive(Clone, Copy)]
pub(super) struct Node<'a>(pub(super) &'a Store, pub(super) At);

impl Node<'_> {
    pub(super) async fn send(
        self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Reply {
        self.0
            .send(self.1, method, target, headers, body.as_bytes())
            .await
    }

    pub(super) async fn batch(self, headers: &[(&str, &str)], ops: Value) -> Reply {
        self.send(
            "POST",
            "/v1/batch",
            headers,
            &json!({ "ops": ops }).to_string(),
        )
        .await
    }

    pub(super) async fn apply(self, ops: Value) -> Value {
        let reply = self.batch(&[], ops).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
        reply.json()
    }

    /// The entry of a key, or null.
    pub(super) async fn entry(self, key: &str) -> Value {
        let reply = self
            .0
            .post(self.1, "/v1/mget", json!({ "keys": [key] }))
            .await;
        reply.json()["entries"][0].take()
    }

    async fn command(self, words: Value) -> Value {
        self.0.post(self.1, "/v1/command", words).await.json()["reply"].take()
    }
}

async fn check_increments_and_reads(node: Node<'_>) {
    node.apply(json!([{ "op": "put", "key": "a", "value": "10", "ttl": "1h" }]))
        .await;
    let before = node.entry("a").await;
    let done = node
        .apply(json!([
            { "op": "get", "key": "a" },
            { "op": "increment", "key": "a", "by": -3, "if_version": before["version"] },
            { "op": "increment", "key": "z", "by": "9007199254740993" },
            { "op": "get", "key": "z" },
            { "op": "get", "key": "missing" },
        ]))
        .await;
    let a = node.entry("a").await;
    let z = node.entry("z").await;
    assert_eq!(done["results"], json!([before, a, z, z, null]));
    assert_eq!(
        done["versions"],
        json!([null, a["version"], z["version"], null, null])
    );
    assert_eq!(a["value"], "7");
    assert_eq!(a["expires_at_ms"], before["expires_at_ms"]);
    assert_eq!(z["value"], "9007199254740993");

    node.0.put(node.1, "text", "1.5").await;
    node.command(json!(["HSET", "hash", "f", 1])).await;
    for (failing, status, code) in [
        (
            json!({ "op": "increment", "key": "text" }),
            400,
            "invalid_argument",
        ),
        (
            json!({ "op": "increment", "key": "z", "by": i64::MAX }),
            400,
            "invalid_argument",
        ),
        (
            json!({ "op": "increment", "key": "hash" }),
            409,
            "wrong_type",
        ),
        (json!({ "op": "get", "key": "hash" }), 409, "wrong_type"),
        (
            json!({ "op": "get", "key": "z", "if_absent": true }),
            412,
            "condition_failed",
        ),
        (
            json!({ "op": "persist", "key": "missing" }),
            412,
            "condition_failed",
        ),
        (
            json!({ "op": "put", "key": "z", "value": "{", "type": "json" }),
            400,
            "invalid_argument",
        ),
        (
            json!({ "op": "put", "key": "z", "value": "", "if_exists": false }),
            400,
            "invalid_argument",
        ),
    ] {
        let reply = node
            .batch(&[], json!([{ "op": "increment", "key": "a" }, failing]))
            .await;
        assert_eq!(reply.problem(status, code)["index"], 1, "{failing}");
    }
    let guarded = node.batch(
        &[("if-match", "*")],
        json!([{ "op": "delete", "key": "a" }]),
    );
    guarded.await.problem(400, "invalid_argument");
    assert_eq!(node.entry("a").await, a);

    let both = json!([{ "op": "increment", "key": "hot" }, { "op": "increment", "key": "warm" }]);
    for done in join_all((0..20).map(|_| node.apply(both.clone()))).await {
        assert_eq!(done["results"][0]["value"], done["results"][1]["value"]);
    }
    assert_eq!(node.entry("warm").await["value"], "20");
}

async fn check_expiries_and_documents(node: Node<'_>) {
    let index = "FT.CREATE items ON JSON PREFIX 2 doc: zdoc: SCHEMA $.n AS n NUMERIC";
    assert_eq!(node.command(index.split(' ').collect()).await, "OK");
    let large = json!({ "n": 2, "text": "x".repeat(400_000) }).to_string();
    let done = node
        .apply(json!([
            { "op": "put", "key": "doc:1", "value": "{ \"n\": 1 }", "type": "json" },
            { "op": "put", "key": "zdoc:2", "value": large, "type": "json", "ttl": 3600 },
            { "op": "get", "key": "zdoc:2" },
        ]))
        .await;
    assert!(done["results"][2]["value"] == large);
    let done = node
        .apply(json!([
            { "op": "expire", "key": "doc:1", "ttl": "1h", "if_version": done["versions"][0] },
            { "op": "persist", "key": "zdoc:2", "if_version": done["versions"][1] },
        ]))
        .await;
    let small = node.entry("doc:1").await;
    assert_eq!(small["type"], "ReJSON-RL");
    assert_eq!(small["value"], r#"{"n":1}"#);
    assert!(small["expires_at_ms"].is_u64());
    assert!(node.entry("zdoc:2").await["expires_at_ms"].is_null());

    let tag = format!("\"{}\"", done["versions"][0]);
    for (key, tag, kind) in [("doc:1", &*tag, "ReJSON-RL"), ("text", "*", "string")] {
        let headers = [
            ("if-match", tag),
            ("content-type", "application/json; charset=utf-8"),
        ];
        let reply = node
            .send("PUT", &format!("/v1/keys/{key}"), &headers, r#"{"n":3}"#)
            .await;
        assert_eq!(reply.status, 204, "{}", reply.text());
        assert_eq!(node.command(json!(["TYPE", key])).await, kind);
    }
    let found = node
        .command(json!(["FT.SEARCH", "items", "@n:[2 3]", "NOCONTENT"]))
        .await;
    assert_eq!(found["total_results"], 2, "{found}");
}

async fn check_range_conditions(node: Node<'_>) {
    let guarded_write = async || {
        let page = node
            .send("GET", "/v1/range?start=l&end=n&fingerprint=true", &[], "")
            .await;
        json!([
            { "op": "check_range", "fingerprint": page.json()["fingerprint"] },
            { "op": "increment", "key": "guarded" },
        ])
    };
    for change in [
        json!({ "op": "put", "key": "m1", "value": "new" }),
        json!({ "op": "put", "key": "m1", "value": "new" }),
        json!({ "op": "delete_range", "start": "m1", "end": "m1", "include_end": true }),
    ] {
        let ops = guarded_write().await;
        node.0.put(node.1, "n", "outside").await;
        node.apply(ops.clone()).await;
        node.apply(json!([ops[0]])).await;
        node.apply(json!([change])).await;
        assert_eq!(
            node.batch(&[], ops).await.problem(412, "condition_failed")["index"],
            0
        );
    }
    assert_eq!(node.entry("guarded").await["value"], "3");

    // Each inserts a key of its own into the range, so only one may succeed.
    let check = guarded_write().await[0].take();
    let insert = |key| {
        node.batch(
            &[],
            json!([check, { "op": "put", "key": key, "value": "" }]),
        )
    };
    let replies = join_all(["l1", "l2", "l3", "m1", "m2", "m3"].map(insert)).await;
    let mut statuses: Vec<_> = replies.iter().map(|reply| reply.status).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 412, 412, 412, 412, 412]);
}

async fn check_permissions(node: Node<'_>) {
    node.0.create_user("blind", &["write"]).await;
    node.0.create_user("reader", &["read"]).await;
    let page = node
        .send("GET", "/v1/range?prefix=a&fingerprint=true", &[], "")
        .await;
    for (op, statuses) in [
        (json!({ "op": "get", "key": "z" }), [403, 200]),
        (
            json!({ "op": "check_range", "fingerprint": page.json()["fingerprint"] }),
            [403, 200],
        ),
        (json!({ "op": "increment", "key": "z" }), [403, 403]),
        (json!({ "op": "persist", "key": "z" }), [200, 403]),
    ] {
        for (user, status) in ["blind", "reader"].into_iter().zip(statuses) {
            let reply = node
                .batch(&[("authorization", &basic(user))], json!([op]))
                .await;
            assert_eq!(reply.status, status, "{user}: {op}");
        }
    }
}

async fn check_batches(mut store: Store, at: At) {
    check_increments_and_reads(Node(&store, at)).await;
    check_expiries_and_documents(Node(&store, at)).await;
    check_range_conditions(Node(&store, at)).await;
    store.require_login().await;
    check_permissions(Node(&store, at)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_server() {
    let store = single_server().await;
    let node = Node(&store, (0, 0));
    let words =
        r#"["MSET", "big", 123456789012345678901234567890, "fine", 0.10000000000000000001]"#;
    node.send("POST", "/v1/command", &[], words).await;
    assert_eq!(
        node.entry("big").await["value"],
        "123456789012345678901234567890"
    );
    assert_eq!(node.entry("fine").await["value"], "0.10000000000000000001");
    check_batches(store, (0, 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_a_follower() {
    let store = Store::three_nodes().await;
    store.upgrade(0).await;
    let follower = store.follower(0).await;
    check_batches(store, follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn over_shards() {
    check_batches(Store::split_at_m([1, 1]).await, (0, 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_does_not_see_its_own_expired_put() {
    let store = single_server().await;
    for value_type in ["string", "json"] {
        let ops = json!([
            { "op": "put", "key": "k", "value": "1", "type": value_type, "expires_at_ms": 5 },
            { "op": "get", "key": "k" },
        ]);
        assert_eq!(
            Node(&store, (0, 0)).apply(ops).await["results"],
            json!([null, null])
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn notifications_change_neither_the_limits_nor_the_versions_of_plain_writes() {
    let server = Running::start_with(|config| {
        config.notify_keyspace_events = "KEAn".into();
        config.limits.value_bytes = 4 << 20;
        config.limits.body_bytes = 4 << 20;
        config.limits.inflight_bytes = 8 << 20;
    })
    .await;
    let large = vec![b'x'; 4 << 20];
    assert_eq!(server.put("/v1/keys/large", &large).await.status, 204);
    let keeps_type = [("if-match", "*"), ("content-type", "application/json")];
    assert_eq!(
        server
            .send("PUT", "/v1/keys/large", &keeps_type, &large)
            .await
            .status,
        204
    );
    let outdated = [("if-match", "\"1\""), keeps_type[1]];
    assert_eq!(
        server
            .send("PUT", "/v1/keys/large", &outdated, &large[..1 << 19])
            .await
            .status,
        412
    );

    let put = json!({ "op": "put", "key": "k", "value": "" });
    let body = json!({ "ops": [put, { "op": "delete", "key": "k" }, put] }).to_string();
    for _ in 0..2 {
        let reply = server
            .send("POST", "/v1/batch?idempotency_key=k", &[], body.as_bytes())
            .await;
        assert_eq!(reply.json()["versions"], json!([3, 4, 5]));
    }
}
