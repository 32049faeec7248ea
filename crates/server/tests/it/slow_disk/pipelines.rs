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
    client.read_to_end(&mut Vec::new()).await.unwrap();
    slow.resp().await.line("DBSIZE").await.int()
}

/// Each command has about 130 bytes.
fn sets(commands: u32) -> Vec<u8> {
    let set = |number: u32| encode(&[b"SET", number.to_string().as_bytes(), &[b'v'; 100]]);
    (0..commands).flat_map(set).collect()
}

#[tokio::test]
async fn a_short_pipeline_of_a_new_connection_is_one_batch() {
    let slow = stalled_server().await;
    let batches = || slow.server.service.store().engine().stats().counters.writes;
    let before = batches();
    let keys = keys_after_giving_up(&slow, slow.server.resp.unwrap(), &sets(100)).await;
    assert_eq!((keys, batches() - before), (100, 1));
}

#[tokio::test]
async fn a_long_pipeline_that_has_begun_runs_to_its_end() {
    let slow = stalled_server().await;
    let keys = keys_after_giving_up(&slow, slow.server.resp.unwrap(), &sets(300)).await;
    assert_eq!(keys, 300);
}

#[tokio::test]
async fn a_pipeline_over_http_runs_to_its_end() {
    let slow = stalled_server().await;
    let put = |key| {
        format!("PUT /v1/keys/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1")
    };
    let pipeline = put("first") + &put("second");
    let keys = keys_after_giving_up(&slow, slow.server.address, pipeline.as_bytes());
    assert_eq!(keys.await, 2);
}
