//! Which requests wait in the work queue.

use firn_server::grpc::proto::RangeRequest;
use firn_testkit::grpc::Rpc;
use firn_testkit::resp::{Resp, encode};
use firn_testkit::server::{Running, jam_queue};
use serde_json::json;

const KEYS: usize = 1_000;

async fn loaded_server() -> (Running, Resp) {
    let server = Running::start().await;
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    let pairs: Vec<_> = (0..KEYS).map(|at| format!("k{at:03} v")).collect();
    resp.line(&format!("MSET {}", pairs.join(" "))).await;
    (server, resp)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_long_scans_wait_in_the_queue() {
    let (server, mut resp) = loaded_server().await;
    let jam = jam_queue(server.service.store().pool(), "default").await;
    for query in [
        "prefix=k00",
        "limit=10&snapshot=true",
        "prefix=k00&count_only=true",
    ] {
        let page = server.get(&format!("/v1/range?{query}")).await.json();
        assert_eq!(page["count"], 10, "{query}");
    }
    let request = RangeRequest {
        limit: Some(10),
        ..RangeRequest::default()
    };
    assert_eq!(
        Rpc::to(&server).await.range(request).await.unwrap().0.len(),
        10
    );
    assert_eq!(resp.line("KEYS k00?").await.items().len(), 10);
    assert_eq!(resp.line("SCAN 0").await.items()[1].items().len(), 10);
    assert!(resp.line("INFO").await.text().contains("redis_version"));
    for path in ["/readyz", "/metrics"] {
        assert_eq!(server.get(path).await.status, 200);
    }
    resp.send(&encode(&[b"KEYS", b"*"])).await;
    while server.service.store().pool().queue_stats().waiting == 0 {
        tokio::task::yield_now().await;
    }
    drop(jam);
    assert_eq!(resp.reply().await.items().len(), KEYS);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_that_starts_again_has_each_entry_once() {
    let (server, mut resp) = loaded_server().await;
    resp.pipeline(&["DEL k005", "SADD k005 member"]).await;
    let rpc = Rpc::to(&server).await;
    for limit in (1..KEYS).step_by(131) {
        let expected: Vec<_> = (0..limit).map(|at| format!("k{at:03}")).collect();
        let mut fingerprints = Vec::new();
        for snapshot in [false, true] {
            let path = format!("/v1/range?limit={limit}&snapshot={snapshot}&fingerprint=true");
            let page = server.get(&path).await.json();
            let keys: Vec<_> = page["entries"]
                .as_array()
                .unwrap()
                .iter()
                .map(|entry| &entry["key"])
                .collect();
            assert_eq!(json!(keys), json!(expected));
            assert_eq!(page["count"], limit);
            fingerprints.push(page["fingerprint"].clone());
        }
        assert_eq!(fingerprints[0], fingerprints[1]);
        let request = RangeRequest {
            limit: Some(limit as u64),
            ..RangeRequest::default()
        };
        let (entries, cursor) = rpc.range(request).await.unwrap();
        assert!(entries.iter().map(|entry| &entry.key).eq(&expected));
        assert!(!cursor.is_empty());
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_page_starts_only_twice_with_or_without_a_snapshot() {
    let (server, _resp) = loaded_server().await;
    let scans = || server.service.store().engine().stats().counters.scans;
    for snapshot in [false, true] {
        // Background tasks scan too.
        let mut fewest = u64::MAX;
        for _ in 0..10 {
            let before = scans();
            let path = format!("/v1/range?limit={KEYS}&snapshot={snapshot}");
            assert_eq!(server.get(&path).await.json()["count"], KEYS);
            fewest = fewest.min(scans() - before);
        }
        assert_eq!(fewest, 2, "snapshot={snapshot}");
    }
    server.stop().await;
}
