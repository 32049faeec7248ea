//! Which requests wait in the work queue.

use std::sync::Arc;
use std::time::Duration;

use firn_io::work::waiting;
use firn_server::grpc::proto::RangeRequest;
use firn_service::pool::WorkKind;
use firn_testkit::grpc::Rpc;
use firn_testkit::resp::{Resp, encode};
use firn_testkit::server::Running;
use serde_json::json;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, oneshot};
use tokio::time::timeout;

const KEYS: usize = 1_000;
/// The reads that can have begun at a time.
const BEGUN_READS: usize = 256;

async fn loaded_server() -> (Running, Resp) {
    let server = Running::start().await;
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    let pairs: Vec<_> = (0..KEYS).map(|at| format!("k{at:03} v")).collect();
    resp.line(&format!("MSET {}", pairs.join(" "))).await;
    (server, resp)
}

/// No further read begins in the queue until the result is dropped.
async fn jam_queue(server: &Running) -> OwnedRwLockWriteGuard<()> {
    let lock = Arc::new(RwLock::new(()));
    let guard = Arc::clone(&lock).write_owned().await;
    for _ in 0..BEGUN_READS {
        let pool = server.service.store().pool().clone();
        let lock = Arc::clone(&lock);
        let (begin, has_begun) = oneshot::channel();
        let job = move || {
            begin.send(()).unwrap();
            waiting(|| drop(lock.blocking_read()));
        };
        tokio::spawn(async move { pool.queue(WorkKind::Read, job).await });
        has_begun.await.unwrap();
    }
    guard
}

#[tokio::test(flavor = "multi_thread")]
async fn only_long_scans_wait_in_the_queue() {
    let (server, mut resp) = loaded_server().await;
    let jam = jam_queue(&server).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_refuses_long_ranges_and_serves_short_ones() {
    let (server, _resp) = loaded_server().await;
    let jam = jam_queue(&server).await;
    let pool = server.service.store().pool().clone();
    let waiting = pool.queue(WorkKind::Read, || ());
    let departures = async {
        loop {
            tokio::select! {
                biased;
                _ = pool.queue(WorkKind::Read, || ()) => panic!("the queue is jammed"),
                () = tokio::task::yield_now() => {}
            }
        }
    };
    let requests = async {
        for path in ["/v1/range", "/v1/range?snapshot=true"] {
            // A request that arrives before the flood gets no reply.
            let reply = loop {
                if let Ok(reply) = timeout(Duration::from_millis(500), server.get(path)).await {
                    break reply;
                }
            };
            assert_eq!(reply.json()["code"], "overloaded");
        }
        for (path, count) in [("/v1/range?prefix=k00", 10), ("/v1/range?limit=200", 200)] {
            assert_eq!(server.get(path).await.json()["count"], count);
        }
    };
    tokio::select! {
        _ = waiting => panic!("the queue is jammed"),
        () = departures => {}
        () = requests => {}
    }
    drop(jam);
    server.stop().await;
}
