//! Snapshot pages, counts, fingerprints and inclusive ends on one server.

use std::time::Duration;

use firn_server::grpc::proto::{
    RangeRequest, RangeResponse, ReleaseSnapshotRequest, ReleaseSnapshotResponse,
};
use firn_service::fingerprint::{EntryHash, Fingerprint};
use firn_service::range::Range;
use firn_testkit::grpc::Rpc;
use firn_testkit::server::{Running, basic};
use firn_testkit::wait::eventually;
use serde_json::{Value, json};

const FIRST_PAGE: &str = "/v1/range?snapshot&limit=1";

/// The request for all entries after a page.
fn rest_of(page: &Value) -> String {
    format!(
        "/v1/range?snapshot&cursor={}",
        page["next_cursor"].as_str().unwrap()
    )
}

fn release_of(page: &Value) -> String {
    format!("/v1/snapshots/{}", page["snapshot"].as_str().unwrap())
}

async fn command(server: &Running, words: &str) {
    let body = json!(Vec::from_iter(words.split(' '))).to_string();
    let reply = server
        .send("POST", "/v1/command", &[], body.as_bytes())
        .await;
    assert_eq!(reply.status, 200, "{}", reply.text());
}

async fn with_three_keys() -> Running {
    let server = Running::start().await;
    command(&server, "MSET a 1 b 2 c 3").await;
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_outlasts_writes_expiry_and_compaction_until_it_is_idle() {
    let (server, clock) = Running::with_manual_clock().await;
    for words in [
        "MSET a 1 b 2 c 3",
        "SET d 4 EX 5",
        "SADD e x",
        "EXPIRE e 5",
        "HSET f x 1 y 2",
        "HEXPIRE f 5 FIELDS 1 x",
    ] {
        command(&server, words).await;
    }
    let expected = server.get("/v1/range?start=b&snapshot").await.json();
    assert_eq!(expected["count"], 5);
    assert_eq!(server.metric("firn_range_snapshots").await, 0);
    let first = server.get(FIRST_PAGE).await.json();
    command(&server, "MSET b new bb new").await;
    command(&server, "DEL c").await;
    clock.advance(Duration::from_secs(30));
    assert!(
        server
            .send("POST", "/v1/admin/compact", &[], b"")
            .await
            .status
            < 300
    );
    assert_eq!(server.get("/v1/keys/d").await.status, 404);
    for _ in 0..2 {
        let rest = server.get(&rest_of(&first)).await.json();
        assert_eq!(rest["entries"], expected["entries"]);
        assert_eq!(rest["watch_token"], first["watch_token"]);
        assert_eq!(rest.get("snapshot"), None);
    }
    let without_flag = rest_of(&first).replace("snapshot&", "");
    server
        .get(&without_flag)
        .await
        .problem(400, "invalid_cursor");

    let abandoned = server.get(FIRST_PAGE).await.json();
    assert_eq!(server.metric("firn_range_snapshots").await, 2);
    clock.advance(Duration::from_secs(61));
    eventually("the engine has no snapshot", async || {
        server.metric("firn_snapshots").await == 0
    })
    .await;
    server
        .get(&rest_of(&abandoned))
        .await
        .problem(410, "snapshot_expired");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_abandoned_snapshots_reach_the_limit() {
    let (server, _clock) = Running::with_manual_clock().await;
    command(&server, "MSET a 1 b 2").await;
    for _ in 0..300 {
        let first = server.get(FIRST_PAGE).await.json();
        assert_eq!(server.get(&rest_of(&first)).await.status, 200);
    }
    let mut release = String::new();
    for _ in 0..256 {
        release = release_of(&server.get(FIRST_PAGE).await.json());
    }
    server.get(FIRST_PAGE).await.problem(503, "overloaded");
    assert_eq!(server.get("/v1/range?snapshot").await.status, 200);
    for target in [&release, &release, "/v1/snapshots/nonsense"] {
        assert_eq!(server.send("DELETE", target, &[], b"").await.status, 204);
    }
    assert_eq!(server.get(FIRST_PAGE).await.status, 200);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_belongs_to_its_user_and_grants_nothing() {
    let server = with_three_keys().await;
    server
        .put(
            "/v1/users/boss",
            br#"{"password":"boss","grants":["admin","read"]}"#,
        )
        .await;
    let send = async |user: &str, method: &str, target: &str, body: &str| {
        server
            .send(
                method,
                target,
                &[("authorization", &basic(user))],
                body.as_bytes(),
            )
            .await
    };
    send(
        "boss",
        "PUT",
        "/v1/users/ada",
        r#"{"password":"ada","grants":["read"]}"#,
    )
    .await;
    let first = send("ada", "GET", FIRST_PAGE, "").await.json();
    let rest = rest_of(&first) + "&limit=1";
    send("boss", "GET", &rest, "")
        .await
        .problem(410, "snapshot_expired");
    send("boss", "DELETE", &release_of(&first), "").await;
    assert_eq!(send("ada", "GET", &rest, "").await.status, 200);
    send("boss", "PUT", "/v1/users/ada", r#"{"grants":["write"]}"#).await;
    assert_eq!(send("ada", "GET", &rest, "").await.status, 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_exceeds_a_page_and_can_include_a_longest_key() {
    let server = Running::start_with(|config| config.limits.key_bytes = 5).await;
    let ops =
        Vec::from_iter((0..17_000).map(|n| format!(r#"{{"op":"put","key":"{n:05}","value":""}}"#)));
    let batch = format!(r#"{{"ops":[{}]}}"#, ops.join(","));
    server
        .send("POST", "/v1/batch", &[], batch.as_bytes())
        .await;
    for (query, count) in [
        ("", 17_000),
        ("snapshot&reverse&limit=16384", 16_384),
        ("end=00007", 7),
        ("end=00007&include_end", 8),
        ("start=00007&end=00007&include_end", 1),
        ("prefix=0000&end=00010&include_end", 10),
        ("start=2&end=1&snapshot", 0),
    ] {
        let page = server
            .get(&format!("/v1/range?count_only&{query}"))
            .await
            .json();
        assert_eq!(page["count"], count, "{query}: {page}");
        assert_eq!(page["entries"], json!([]));
        assert!(page["next_cursor"].is_null());
    }
    let accept = [("accept", "application/x-ndjson")];
    let stream = server
        .send("GET", "/v1/range?count_only&limit=2", &accept, b"")
        .await;
    assert_eq!(
        stream.json(),
        json!({"end": true, "count": 2, "next_cursor": null})
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fingerprints_of_pages_cover_their_range_without_gaps() {
    let server = with_three_keys().await;
    for (reverse, parts) in [
        (false, [("0", "b\0"), ("b\0", "z")]),
        (true, [("b", "z"), ("0", "b")]),
    ] {
        let mut target = format!("/v1/range?fingerprint&start=0&end=z&limit=2&reverse={reverse}");
        for (start, end) in parts {
            let page = server.get(&target).await.json();
            let mut hash = EntryHash::default();
            for entry in page["entries"].as_array().unwrap() {
                hash.add(
                    entry["key"].as_str().unwrap().as_bytes(),
                    entry["version"].as_u64().unwrap(),
                );
            }
            let found = Fingerprint::from_token(page["fingerprint"].as_str().unwrap()).unwrap();
            assert_eq!(
                found.range,
                Range::new(Some(start.into()), Some(end.into()), None)
            );
            assert_eq!(found.hash, hash);
            target = format!(
                "{target}&cursor={}",
                page["next_cursor"].as_str().unwrap_or_default()
            );
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_pages_counts_and_releases_a_snapshot() {
    let server = with_three_keys().await;
    let rpc = Rpc::to(&server).await;
    let read = async |request: &RangeRequest| {
        rpc.call::<RangeResponse>("/firn.v1.KV/Range", request.clone())
            .await
    };
    let mut request = RangeRequest {
        snapshot: true,
        fingerprint: true,
        limit: Some(1),
        ..RangeRequest::default()
    };
    let first = read(&request).await.unwrap();
    let over_http = server.get("/v1/range?fingerprint&limit=1").await.json();
    assert_eq!(over_http["fingerprint"], first.fingerprint);
    assert_eq!(rpc.put(b"aa", b"new").await.to_string(), first.watch_token);
    request.cursor = first.next_cursor;
    assert_eq!(read(&request).await.unwrap().entries[0].key, "b");
    request.count_only = true;
    request.limit = None;
    assert_eq!(read(&request).await.unwrap().count, Some(2));
    let release = ReleaseSnapshotRequest {
        snapshot: first.snapshot,
    };
    rpc.call::<ReleaseSnapshotResponse>("/firn.v1.KV/ReleaseSnapshot", release)
        .await
        .unwrap();
    assert_eq!(
        read(&request).await.unwrap_err().code(),
        tonic::Code::OutOfRange
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_last_page_keeps_no_snapshot_unless_bytes_cut_it_short() {
    let server = with_three_keys().await;
    let hints = [("prefer", "other, last-page")];
    let page = async |target| server.send("GET", target, &hints, b"").await.json();
    let last = page("/v1/range?snapshot&limit=2&fingerprint").await;
    assert_eq!(
        (&last["count"], &last["next_cursor"]),
        (&json!(2), &Value::Null)
    );
    let plain = server.get("/v1/range?limit=2&fingerprint").await.json();
    assert_eq!(last["fingerprint"], plain["fingerprint"]);
    assert_eq!(server.metric("firn_range_snapshots").await, 0);
    let cut = page("/v1/range?snapshot&limit=2&max_bytes=1").await;
    assert_eq!(server.get(&rest_of(&cut)).await.json()["count"], 2);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gets_and_ranges_read_a_named_snapshot_while_it_is_used() {
    let (server, clock) = Running::with_manual_clock().await;
    for words in ["SET a 1 EX 5", "JSON.SET doc $ [1]", "SADD set x"] {
        command(&server, words).await;
    }
    let expected = server.get("/v1/range?fingerprint").await.json();
    let created = server.send("POST", "/v1/snapshots", &[], b"").await.json();
    let at = format!("at={}", created["snapshot"].as_str().unwrap());
    let get = async |target: &str| server.get(&format!("/v1/{target}{at}")).await;
    command(&server, "MSET doc new set new b new").await;
    for _ in 0..3 {
        clock.advance(Duration::from_secs(50));
        assert_eq!(get("range?fingerprint&").await.json(), expected);
    }
    assert_eq!(get("keys/a?").await.text(), "1");
    assert_eq!(
        get("keys/doc?").await.header("content-type"),
        Some("application/json")
    );
    get("keys/b?").await.problem(404, "not_found");
    get("keys/set?").await.problem(409, "wrong_type");
    get("range?snapshot&")
        .await
        .problem(400, "invalid_argument");
    get("ns/other/keys/a?").await.problem(400, "invalid_cursor");
    let found = server
        .send(
            "POST",
            &format!("/v1/mget?{at}"),
            &[],
            br#"{"keys":["b","a"]}"#,
        )
        .await;
    assert_eq!(
        found.json()["entries"],
        json!([null, expected["entries"][0]])
    );
    server.send("DELETE", &release_of(&created), &[], b"").await;
    get("keys/a?").await.problem(410, "snapshot_expired");
    server.stop().await;
}
