//! A pipeline that waits for a stalled disk, and whose client gives up.

use std::net::SocketAddr;
use std::time::Duration;

use firn_engine::Durability;
use firn_io::Env;
use firn_io::fs::slow::DiskWait;
use firn_server::config::Config;
use firn_testkit::resp::encode;
use firn_testkit::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::SlowServer;

async fn stalled_server() -> SlowServer {
    let configure = |config: &mut Config| config.durability = Durability::Sync;
    let slow = SlowServer::start_with_env(Env::os(2), configure).await;
    slow.disk().stop(DiskWait::Sync);
    slow
}

/// Sends writes on a new connection, and gives up while the first ones wait for their sync. Returns how many keys are
/// written in the end.
async fn keys_after_giving_up(slow: &SlowServer, address: SocketAddr, pipeline: &[u8]) -> i64 {
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(pipeline).await.unwrap();
    let engine = slow.server.service.store().engine();
    eventually("the disk is behind", async || {
        engine.longest_sync_wait() > Duration::from_millis(300)
    })
    .await;
    client.shutdown().await.unwrap();
    slow.disk().resume();
    // The server may reset the connection, because it leaves input unread.
    let _ = client.read_to_end(&mut Vec::new()).await;
    slow.resp().await.line("DBSIZE").await.int()
}

/// Each command has about 130 bytes.
async fn applied_after_giving_up(commands: u32) -> i64 {
    let slow = stalled_server().await;
    let set = |number: u32| encode(&[b"SET", number.to_string().as_bytes(), &[b'v'; 100]]);
    let pipeline: Vec<u8> = (0..commands).flat_map(set).collect();
    keys_after_giving_up(&slow, slow.server.resp.unwrap(), &pipeline).await
}

#[tokio::test]
async fn a_short_pipeline_of_a_new_connection_waits_for_one_sync() {
    assert_eq!(applied_after_giving_up(100).await, 100);
}

#[tokio::test]
async fn the_rest_of_a_long_pipeline_does_not_begin() {
    let applied = applied_after_giving_up(200).await;
    assert!((100..200).contains(&applied), "{applied}");
}

#[tokio::test]
async fn the_next_request_over_http_does_not_begin() {
    let slow = stalled_server().await;
    let put = |key| {
        format!("PUT /v1/keys/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1")
    };
    let pipeline = put("first") + &put("second");
    let keys = keys_after_giving_up(&slow, slow.server.address, pipeline.as_bytes());
    assert_eq!(keys.await, 1);
}
