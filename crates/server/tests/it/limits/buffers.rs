//! Replies of medium size, ranges and the buffers of connections count against the budget.

use std::iter::from_fn;
use std::time::Duration;

use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw::request;
use firn_testkit::resp::{Resp, encode, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

const MEDIUM_BYTES: usize = 40_000;
const LIMIT_BYTES: usize = 16 << 20;

async fn start() -> Running {
    let server = Running::start_with(|config| {
        config.limits.value_bytes = 1 << 20;
        config.limits.body_bytes = 1 << 20;
        config.limits.inflight_bytes = LIMIT_BYTES as u64;
    })
    .await;
    let medium = vec![b'v'; MEDIUM_BYTES];
    assert_eq!(server.put("/v1/keys/a", b"small").await.status, 204);
    assert_eq!(server.put("/v1/keys/medium", &medium).await.status, 204);
    let budget = server.service.store().budget();
    eventually("no buffer is left", async || budget.buffer_bytes() == 0).await;
    server
}

/// Takes what a crowd of slow readers would.
fn fill(server: &Running) -> Vec<OwnedSemaphorePermit> {
    let budget = server.service.store().budget();
    from_fn(|| budget.reserve_buffer(MEDIUM_BYTES / 2).ok()?).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_without_room_are_refused_or_wait_unless_they_are_small() {
    let server = start().await;
    let rpc = Rpc::to(&server).await;
    let stream = async || {
        let lines = [("accept", "application/x-ndjson")];
        request(server.address, "GET", "/v1/range", &lines, b"").await
    };
    let taken = fill(&server);
    assert_eq!(server.get("/v1/keys/a").await.status, 200);
    assert_eq!(server.get("/v1/range?limit=1").await.status, 200);
    assert!(rpc.get(b"a").await.is_ok());
    for reply in [
        server.get("/v1/keys/medium").await,
        server.get("/v1/range").await,
    ] {
        assert!(reply.text().contains("limits.inflight_bytes"));
    }
    let refused = rpc.get(b"medium").await.unwrap_err();
    assert!(refused.message().contains("limits.inflight_bytes"));
    let mut waiting = Box::pin(stream());
    assert!(
        timeout(Duration::from_millis(200), &mut waiting)
            .await
            .is_err()
    );
    drop(taken);
    assert!(rpc.get(b"medium").await.is_ok());
    assert!(waiting.await.text().contains(r#""count":2"#));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_refused_for_memory_only_before_it_is_applied() {
    let server = start().await;
    let batch = async |key: &str| {
        let put = format!(r#"{{"op":"put","key":"{key}","value":"1"}}"#);
        let get = r#"{"op":"get","key":"medium"}"#;
        let body = format!(r#"{{"ops":[{put},{get},{get}]}}"#);
        let reply = request(server.address, "POST", "/v1/batch", &[], body.as_bytes()).await;
        let written = server.get(&format!("/v1/keys/{key}")).await;
        (reply.status, written.status)
    };
    let budget = server.service.store().budget();
    let mut taken = fill(&server);
    let free_bytes = LIMIT_BYTES - budget.used_bytes() as usize;
    taken.push(budget.reserve_body(free_bytes - MEDIUM_BYTES).unwrap());
    let filled_bytes = budget.buffer_bytes();
    assert_eq!(batch("first").await, (200, 200));
    eventually("the reply is sent", async || {
        budget.buffer_bytes() == filled_bytes
    })
    .await;
    while budget.require_room_for_reply().is_ok() {
        taken.extend(budget.reserve_reply_of_write(LIMIT_BYTES));
    }
    assert_eq!(batch("second").await, (503, 404));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_work_without_large_buffers_but_must_not_stall() {
    let server = start().await;
    let _taken = fill(&server);
    let value: String = (0..30_000).map(|n| n.to_string()).collect();
    assert_eq!(server.put("/v1/keys/b", value.as_bytes()).await.status, 204);
    let mut client = Resp::connect(server.resp.unwrap()).await;
    for _ in 0..3 {
        assert!(client.run(&["GET", "b"]).await.text() == value);
        assert_eq!(client.run(&["SET", "b", &value]).await, ok());
    }
    let mut stalled = TcpStream::connect(server.resp.unwrap()).await.unwrap();
    let set = encode(&[b"SET", b"b", value.as_bytes()]);
    stalled.write_all(&set[..MEDIUM_BYTES]).await.unwrap();
    assert_eq!(stalled.read(&mut [0]).await.unwrap_or(0), 0);
    server.stop().await;
}
