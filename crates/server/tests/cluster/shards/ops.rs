//! Operating a sharded store: its routes, its metrics, and requests through every protocol.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_replica::Replicator as _;
use firn_server::config::Config;
use firn_server::config::listen::{Listener, ListenerApi};
use firn_server::grpc::proto::batch_request::{Op, Put, op};
use firn_server::grpc::proto::{
    BatchRequest, BatchResponse, Condition, GetRequest, GetResponse, PutRequest, PutResponse,
    condition,
};
use firn_service::Caller;
use firn_service::Core;
use firn_testkit::certificates::{authority, issue};
use firn_testkit::grpc::Rpc;
use firn_testkit::http::Reply;
use firn_testkit::http::raw::request;
use firn_testkit::server::{At, Fate, Store, basic};
use firn_testkit::wait::eventually;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::monitoring::alerts::sum;

const FIRST: At = (0, 0);
const SECOND: At = (1, 0);

/// A dialect's name, its requests to put `K` and to put `K` and `L` in a batch, all with the value `V`, and its target
/// to get `K`.
const DIALECTS: [(&str, &str, Option<&str>, &str); 5] = [
    (
        "kv-json",
        r#"POST /kv/$K {"value":"$V"}"#,
        Some(r#"POST /kv/batch [{"key":"$K","value":"$V"},{"key":"$L","value":"$V"}]"#),
        "/kv/$K",
    ),
    (
        "put-read",
        r#"POST /put {"key":"$K","data":"$V"}"#,
        Some(r#"POST /batchput {"$K":"$V","$L":"$V"}"#),
        "/read?key=$K",
    ),
    ("v1-raw", "PUT /v1/$K $V", None, "/v1/$K"),
    (
        "query",
        "PUT /?key=$K&value=$V ",
        Some(r#"POST /batchput {"Keys":["$K","$L"],"Values":["$V","$V"]}"#),
        "/?key=$K",
    ),
    (
        "kv-verbs",
        r#"POST /kv/put {"key":"$K","value":"$V"}"#,
        Some(
            r#"POST /kv/batch-put {"items":[{"key":"$K","value":"$V"},{"key":"$L","value":"$V"}]}"#,
        ),
        "/kv/read/$K",
    ),
];

/// Shortens the wait for a shard that is down.
fn impatient(_: At, config: &mut Config) {
    config.request_timeout = Duration::from_secs(3);
}

/// A batch that puts `value` under `a` in shard 0 and under `z` in shard 1.
fn put_both(value: &str) -> Value {
    json!({ "ops": [{ "op": "put", "key": "a", "value": value }, { "op": "put", "key": "z", "value": value }] })
}

async fn metric(store: &Store, at: At, series: &str) -> f64 {
    let page = store.send(at, "GET", "/metrics", &[], b"").await;
    sum(page.text(), series)
}

async fn add(store: &Store, through: At, address: &str) -> Reply {
    let body = json!({ "address": address });
    store.post(through, "/v1/shards/add", body).await
}

fn http(store: &Store, at: At) -> String {
    store.protocols(at).http.to_string()
}

#[track_caller]
fn assert_refused(reply: &Reply, status: u16, part: &str) {
    let text = reply.text();
    assert!(reply.status == status && text.contains(part), "{text}");
}

async fn check_http(store: &Store, at: At) {
    let value = format!("http{}{}", at.0, at.1);
    let mut versions = Vec::new();
    for key in ["a", "z"] {
        versions.push(store.put(at, key, &value).await);
        assert_eq!(store.get(at, key).await.unwrap(), value);
    }
    let batch = |a: u64, z: u64| {
        let mut batch = put_both("batch");
        batch["ops"][0]["if_version"] = a.into();
        batch["ops"][1]["if_version"] = z.into();
        store.post(at, "/v1/batch", batch)
    };
    let (a, z) = (versions[0], versions[1]);
    for (a, z, index) in [(a + 1, z, 0), (a, z + 1, 1)] {
        let refused = batch(a, z).await;
        assert_eq!(refused.status, 412, "{}", refused.text());
        assert_eq!(refused.json()["index"], index);
        for key in ["a", "z"] {
            assert_eq!(store.get(at, key).await.unwrap(), value);
        }
    }
    let written = batch(a, z).await;
    assert_eq!(written.status, 200, "{}", written.text());
    for (index, key) in ["a", "z"].into_iter().enumerate() {
        let target = format!("/v1/keys/{key}");
        let got = store.send(at, "GET", &target, &[], b"").await;
        let version = format!("\"{}\"", written.json()["versions"][index]);
        assert_eq!((got.text(), got.header("etag")), ("batch", Some(&*version)));
        assert_eq!(
            store.send(at, "DELETE", &target, &[], b"").await.status,
            204
        );
        assert_eq!(store.get(at, key).await, None);
    }
}

async fn check_grpc(store: &Store, at: At) {
    let rpc = Rpc::at(&format!("http://{}", http(store, at))).await;
    let get = async |key: &'static str| {
        let request = GetRequest {
            key: key.into(),
            ..GetRequest::default()
        };
        let got = rpc.call::<GetResponse>("/firn.v1.KV/Get", request).await;
        got.unwrap().value
    };
    let mut versions = Vec::new();
    for key in ["b", "y"] {
        let request = PutRequest {
            key: key.into(),
            value: "put".into(),
            ..PutRequest::default()
        };
        let put = rpc.call::<PutResponse>("/firn.v1.KV/Put", request).await;
        versions.push(put.unwrap().version);
    }
    let op = |key: &'static str, version| Op {
        condition: Some(Condition {
            kind: Some(condition::Kind::Version(version)),
        }),
        kind: Some(op::Kind::Put(Put {
            key: key.into(),
            value: "batch".into(),
            ..Put::default()
        })),
        ..Op::default()
    };
    for (wrong_by, value) in [(1, "put"), (0, "batch")] {
        let request = BatchRequest {
            ops: vec![op("b", versions[0]), op("y", versions[1] + wrong_by)],
            ..BatchRequest::default()
        };
        let written = rpc.call::<BatchResponse>("/firn.v1.KV/Batch", request);
        let code = written.await.err().map(|status| status.code());
        assert_eq!(code.is_some(), wrong_by == 1, "{code:?}");
        assert_eq!([get("b").await, get("y").await], [value, value]);
    }
}

async fn check_dialects(store: &Store, at: At) {
    for (&address, (name, put, batch, get)) in store.dialects(at).iter().zip(DIALECTS) {
        let write = async |template: &str, key: &str, value: &str| {
            let line = template.replace("$K", key).replace("$L", "x");
            let line = line.replace("$V", value);
            let parts: Vec<&str> = line.splitn(3, ' ').collect();
            let head = [("content-type", "application/json")];
            let reply = request(address, parts[0], parts[1], &head, parts[2].as_bytes()).await;
            assert!(reply.status < 300, "{name} on {at:?}: {reply:?}");
        };
        let expect = async |key: &str, value: &str| {
            let got = request(address, "GET", &get.replace("$K", key), &[], b"").await;
            assert!(got.text().contains(value), "{name} on {at:?}: {got:?}");
            assert_eq!(store.get(FIRST, key).await.unwrap(), value);
        };
        let value = format!("{name}{}{}", at.0, at.1);
        for key in ["c", "x"] {
            write(put, key, &value).await;
            expect(key, &value).await;
        }
        if let Some(batch) = batch {
            write(batch, "c", "batch").await;
            expect("c", "batch").await;
            expect("x", "batch").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_node_serves_every_key_through_every_protocol() {
    let store = Store::configured(&[3, 1], |_, config| {
        let listener = |name| Listener {
            api: ListenerApi::parse(name).unwrap(),
            address: "127.0.0.1:0".into(),
        };
        config.dialect = DIALECTS.map(|dialect| listener(dialect.0)).into();
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    for at in store.all_nodes() {
        check_http(&store, at).await;
        check_grpc(&store, at).await;
        check_dialects(&store, at).await;
    }
    // A client that asks for it is sent to the leader of the key's shard.
    for at in store.all_nodes() {
        for (key, shard) in [("a", 0), ("z", 1)] {
            let target = format!("/v1/keys/{key}?redirect=1");
            eventually("the client is sent to the owner", async || {
                let leader = store.leader(shard).await;
                let reply = store.send(at, "PUT", &target, &[], b"v").await;
                let location = format!("http://{}{target}", http(&store, leader));
                if at == leader {
                    reply.status == 204
                } else {
                    reply.status == 307 && reply.header("location") == Some(&*location)
                }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_user_has_the_same_permissions_on_every_shard() {
    let mut store = Store::split_at_m([1, 1]).await;
    store.require_login().await;
    let grants = ["read:default", "write:default/a", "write:default/y"];
    store.create_user("clerk", &grants).await;
    let login = basic("clerk");
    let clerk = [("authorization", &*login)];
    store.put(FIRST, "z", "kept").await;
    for at in [FIRST, SECOND] {
        for (key, status) in [("a", 204), ("b", 403), ("y", 204), ("z", 403)] {
            let target = format!("/v1/keys/{key}");
            let put = store.send(at, "PUT", &target, &clerk, b"clerk").await;
            assert_eq!(put.status, status, "{key} on {at:?}: {}", put.text());
        }
        let batch = put_both("batch").to_string();
        let refused = store.send(at, "POST", "/v1/batch", &clerk, batch.as_bytes());
        assert_eq!(refused.await.status, 403);
        assert_eq!(store.get(at, "a").await.unwrap(), "clerk");
        let got = store.send(at, "GET", "/v1/keys/z", &clerk, b"").await;
        assert_eq!(got.text(), "kept");
        let anonymous = request(store.protocols(at).http, "GET", "/v1/keys/z", &[], b"");
        assert_eq!(anonymous.await.status, 401);
        for (method, target) in [("GET", "/v1/shards"), ("POST", "/v1/shards/moves?to=0")] {
            assert_eq!(
                store.send(at, method, target, &clerk, b"").await.status,
                403
            );
        }
    }
}

/// Alerts: FirnShardUnreachable, FirnMoveStalled
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_shard_that_is_down_fails_only_its_own_keys() {
    let mut store = Store::configured(&[1, 1], impatient).await;
    store.move_range("default", "m", "", 1).await;
    let reachable = r#"firn_shard_reachable shard="0",peer="1""#;
    eventually(reachable, async || {
        metric(&store, FIRST, reachable).await == 1.0
    })
    .await;
    store.put(FIRST, "z", "kept").await;
    store.stop_shard(1).await;
    eventually(reachable, async || {
        metric(&store, FIRST, reachable).await == 0.0
    })
    .await;
    let replies = tokio::join!(
        store.send(FIRST, "GET", "/v1/keys/z", &[], b""),
        store.send(FIRST, "PUT", "/v1/keys/y", &[], b"lost"),
        store.post(FIRST, "/v1/batch", put_both("lost")),
    );
    for reply in <[Reply; 3]>::from(replies) {
        reply.problem(503, "no_leader");
        assert_refused(&reply, 503, "shard 1");
    }
    let refused = store
        .service(FIRST)
        .shards()
        .mover
        .drain_shard(&Caller::UNRESTRICTED, 1)
        .await
        .unwrap_err();
    assert!(
        refused.detail.starts_with("shard 1 is unavailable"),
        "{refused}"
    );
    assert!(
        !store
            .service(FIRST)
            .shards()
            .admin
            .shard_status(&Caller::UNRESTRICTED)
            .await
            .unwrap()
            .shards[1]
            .drained
    );
    assert_eq!(store.get(FIRST, "a").await, None);
    store.put(FIRST, "a", "new").await;
    let ready = store.send(FIRST, "GET", "/readyz", &[], b"").await;
    assert_eq!(ready.status, 200);
    let status = store.send(FIRST, "GET", "/v1/shards", &[], b"").await;
    assert!(
        status.json()["shards"][1]["error"].is_string(),
        "{status:?}"
    );

    let pieces = metric(&store, FIRST, "firn_move_frozen_seconds_count").await;
    let job = store.start_move("default", "a", "b", 1).await;
    assert_eq!(
        metric(&store, FIRST, "firn_move_jobs_unfinished").await,
        1.0
    );
    store.start_shard(1).await;
    store.wait_for_job(job.id, |job| job.state == "done").await;
    assert_eq!(
        metric(&store, FIRST, "firn_move_jobs_unfinished").await,
        0.0
    );
    assert!(metric(&store, FIRST, "firn_move_frozen_seconds_count").await > pieces);
    for (key, value) in [("a", Some("new")), ("y", None), ("z", Some("kept"))] {
        assert_eq!(store.get(FIRST, key).await.as_deref(), value);
    }
}

/// Alerts: FirnIntentStuck
#[tokio::test(flavor = "multi_thread")]
async fn the_age_of_an_intent_grows_while_its_home_is_unreachable() {
    let store = Store::configured(&[1, 1], impatient).await;
    store.move_range("default", "m", "", 1).await;
    store.put(FIRST, "z", "kept").await;
    let age = async || metric(&store, SECOND, "firn_intent_oldest_seconds").await;
    assert_eq!(age().await, 0.0);
    // The network fails right after it has delivered the Prepare.
    let is_cut = Arc::new(AtomicBool::new(false));
    store.filter_calls(move |_, _, request| {
        let is_prepare = request.windows(8).any(|bytes| bytes == b"prepared");
        match (is_cut.fetch_or(is_prepare, Ordering::Relaxed), is_prepare) {
            (true, _) => Fate::Refuse,
            (false, true) => Fate::LoseReply,
            (false, false) => Fate::Deliver,
        }
    });
    let failed = store.post(FIRST, "/v1/batch", put_both("prepared")).await;
    assert_eq!(failed.status, 503, "{}", failed.text());
    eventually("the intent ages", async || age().await > 1.0).await;
    store.heal();
    eventually("the intent is resolved", async || age().await == 0.0).await;
    assert_eq!(store.get(FIRST, "z").await.unwrap(), "kept");
}

/// Alerts: FirnCatalogBehind
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_cannot_copy_the_catalog_reports_its_lag() {
    let store = Store::configured(&[1, 1], impatient).await;
    // Only the requests for ranges get through. Their replies have the catalog's version.
    store.filter_calls(|_, _, request| match request {
        [_version, 1, ..] => Fate::Deliver,
        _ => Fate::Refuse,
    });
    store.send(FIRST, "PUT", "/v1/ns/new", &[], b"").await;
    let lag = async || metric(&store, SECOND, "firn_catalog_lag_versions").await;
    eventually("the catalog lags", async || lag().await > 0.0).await;
    store.heal();
    eventually("the catalog is copied", async || lag().await == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_sharded_store_has_the_metrics_and_tasks_of_shards() {
    let store = Store::clusters(&[1, 1], |_, _| {}).await;
    for target in ["/metrics", "/v1/status"] {
        let page = store.send(FIRST, "GET", target, &[], b"").await;
        assert!(!page.text().contains("shard"), "{}", page.text());
    }
    store.enable().await;
    store.add(1).await;
    store.put(FIRST, "z", "moved").await;
    store.move_range("default", "m", "", 1).await;
    let written = store.post(SECOND, "/v1/batch", put_both("v")).await;
    assert_eq!(written.status, 200, "{}", written.text());
    for (at, series) in [
        (FIRST, "firn_move_bytes_total"),
        (
            SECOND,
            r#"firn_cross_shard_writes_total result="committed""#,
        ),
        (SECOND, r#"firn_forwarded_total result="ok""#),
        (SECOND, "firn_shard_ranges"),
    ] {
        assert!(metric(&store, at, series).await > 0.0, "{series}");
    }
    let page = store.send(SECOND, "GET", "/metrics", &[], b"").await;
    for sample in page.text().lines().filter(|line| !line.starts_with('#')) {
        let labels = sample.split_once('{').map_or("", |parts| parts.1);
        let rest = labels.strip_prefix(r#"shard="1""#).unwrap_or_default();
        assert!(rest.starts_with([',', '}']), "{sample}");
        assert!(!rest.starts_with(",}"), "{sample}");
    }
    for task in Core::SHARD_TASKS {
        let series = format!("firn_task_stuck{{shard=\"1\",task=\"{task}\"}} 0");
        assert!(page.text().contains(&series), "{series}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn add_explains_what_is_wrong_with_the_address() {
    const STANDALONE: At = (2, 0);
    const WITH_DATA: At = (3, 0);
    const OTHER_STORE: At = (4, 0);
    const OTHER_TOKEN: At = (5, 0);
    let store = Store::clusters(&[1; 6], |at, config| match at {
        STANDALONE => (config.peer_addr, config.init_cluster) = (None, false),
        OTHER_TOKEN => (config.join_token_file, config.access_control) = (None, true),
        _ => {}
    })
    .await;
    let enable = |at| store.post(at, "/v1/shards/enable", json!({}));
    let unsharded = add(&store, FIRST, &http(&store, SECOND)).await;
    assert_refused(&unsharded, 409, "firn shards enable");
    assert_refused(&enable(STANDALONE).await, 409, "--init-cluster");
    for at in [FIRST, OTHER_STORE] {
        let enabled = enable(at).await;
        assert_eq!(enabled.status, 200, "{}", enabled.text());
    }
    store.put(WITH_DATA, "k", "v").await;

    // A program that is not FirnDB.
    let other = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let other_address = other.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let body = "<h1>Not found</h1>";
        let (mut stream, _) = other.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"null") {
            assert!(stream.read_buf(&mut request).await.unwrap() > 0);
        }
        let length = body.len();
        let reply = format!("HTTP/1.1 404 Not Found\r\ncontent-length: {length}\r\n\r\n{body}");
        stream.write_all(reply.as_bytes()).await.unwrap();
    });
    for (address, part) in [
        ("nonsense".into(), "write host:port"),
        (firn_testkit::address::free_address(), "cannot reach"),
        (store.peer_address(SECOND), "cannot reach"),
        (other_address, "does not serve FirnDB"),
        (http(&store, STANDALONE), "standalone server"),
        (http(&store, WITH_DATA), "without data"),
        (http(&store, OTHER_STORE), "another store"),
        (http(&store, OTHER_TOKEN), "join_token_file"),
        (http(&store, FIRST), "a node of this store"),
    ] {
        assert_refused(&add(&store, FIRST, &address).await, 400, part);
    }
    assert_eq!(store.get(WITH_DATA, "k").await.unwrap(), "v");
    // None of that has used up a number.
    let added = add(&store, FIRST, &http(&store, SECOND)).await;
    assert_eq!(added.json()["shard"], 1, "{}", added.text());
    // An invitation is valid for one cluster only.
    let invitation = json!({ "store": "0000000000000001", "shard": 1, "cluster": "other" });
    let refused = store.post(WITH_DATA, "/v1/shards/join", invitation).await;
    assert_refused(&refused, 400, "the invitation is for cluster");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn add_continues_after_any_step_and_finds_a_shard_that_has_moved() {
    let mut store = Store::clusters(&[1, 1, 1], impatient).await;
    store.enable().await;
    store.require_login().await;
    // Shard 1 is only invited, and shard 2 has joined. Shard 1 then serves the request for shard 2.
    for (shard, through) in [(1, FIRST), (2, SECOND)] {
        let (new, core) = ((shard, 0), store.core((shard, 0)));
        let mut candidate = core.shards().admin.shard_candidate().await.unwrap();
        candidate.cluster = store.node(new).identity().cluster.to_string();
        let admin = &store.core(FIRST).shards().admin;
        let invitation = admin
            .invite_shard(&Caller::UNRESTRICTED, candidate)
            .await
            .unwrap();
        if shard == 2 {
            core.shards().admin.join_store(invitation).await.unwrap();
        }
        // The second time, the new shard has users and accepts only the join token.
        for _ in 0..2 {
            let added = add(&store, through, &http(&store, new)).await.json();
            assert_eq!(added["shard"], shard, "{added}");
            assert_eq!(added["state"], "active", "{added}");
        }
    }
    store.put(FIRST, "z", "kept").await;
    store.move_range("default", "m", "", 1).await;
    // While shard 1 is stopped, both it and shard 0 get new addresses, so that neither can tell the other.
    store.stop_nodes(&store.all_nodes()).await;
    for at in store.all_nodes() {
        store.config(at).peer_addr = Some(firn_testkit::address::free_address());
    }
    store.start_nodes(&store.all_nodes()).await;
    for at in store.all_nodes() {
        let address = store.config(at).peer_addr.clone();
        eventually("the membership has the new address", async || {
            let members = store.node(at).node().status().membership.nodes;
            members
                .into_values()
                .all(|member| Some(member.address) == address)
        })
        .await;
    }
    for at in [SECOND, (2, 0)] {
        let added = add(&store, FIRST, &http(&store, at)).await;
        assert_eq!(added.json()["shard"], at.0, "{}", added.text());
    }
    for at in store.all_nodes() {
        eventually("the key can be read", async || {
            store.send(at, "GET", "/v1/keys/z", &[], b"").await.body == b"kept"
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_connect_over_tls() {
    let ca = authority(1);
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = Store::configured(&[1, 1], |at, config| {
        let files = issue(dirs[at.0].path(), &ca, &[&ca], "127.0.0.1");
        config.peer_cert = Some(files.cert);
        (config.peer_key, config.peer_ca) = (Some(files.key), Some(files.ca));
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    store.put(FIRST, "z", "secret").await;
    assert_eq!(store.get(SECOND, "z").await.unwrap(), "secret");
}
