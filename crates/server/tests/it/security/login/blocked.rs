//! A client that disconnects while it is blocked takes no element.

use std::net::SocketAddr;

use firn_testkit::certificates::authority;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;
use tokio::io::AsyncWriteExt as _;

use super::eventually;
use crate::security::tls;

/// A blocking command, one that adds an element for it, and one that answers 1 if the element is still there.
const COMMANDS: [(&str, &str, &str); 9] = [
    ("BLPOP k 0", "RPUSH k x", "LLEN k"),
    ("BRPOP k 0", "RPUSH k x", "LLEN k"),
    ("BLMPOP 0 1 k LEFT", "RPUSH k x", "LLEN k"),
    ("BLMOVE k to LEFT LEFT 0", "RPUSH k x", "LLEN k"),
    ("BRPOPLPUSH k to 0", "RPUSH k x", "LLEN k"),
    ("BZPOPMIN k 0", "ZADD k 1 x", "ZCARD k"),
    ("BZPOPMAX k 0", "ZADD k 1 x", "ZCARD k"),
    ("BZMPOP 0 1 k MIN", "ZADD k 1 x", "ZCARD k"),
    // Checked with XPENDING.
    (
        "XREADGROUP GROUP g c BLOCK 0 STREAMS s >",
        "XADD s 1-1 f v",
        "",
    ),
];

async fn until_blocked(server: &Running, clients: usize) {
    let has_expected_count = async || server.service.redis().waiting_clients() == clients;
    eventually(
        &format!("{clients} clients are blocked"),
        has_expected_count,
    )
    .await;
}

async fn block(server: &Running, address: SocketAddr, command: &str) -> Resp {
    let mut worker = Resp::connect(address).await;
    worker.send(format!("{command}\r\n").as_bytes()).await;
    until_blocked(server, 1).await;
    worker
}

async fn disconnect_during_each_command(server: &Running, address: SocketAddr) {
    let mut producer = Resp::connect(address).await;
    for trailing in [
        b"PING\r\n".to_vec(),
        b"*2\r\n$3\r\nGE".to_vec(),
        b"PING\r\n".repeat(100_000),
    ] {
        for (command, add, count) in COMMANDS {
            producer
                .pipeline(&["DEL k s", "XGROUP CREATE s g $ MKSTREAM"])
                .await;
            let mut worker = block(server, address, command).await;
            worker.send(&trailing).await;
            drop(worker);
            until_blocked(server, 0).await;
            producer.line(add).await;
            match count {
                "" => assert_eq!(
                    producer.line("XPENDING s g").await.items()[0],
                    Reply::Int(0)
                ),
                count => assert_eq!(producer.line(count).await, Reply::Int(1), "{command}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_is_detected_after_further_input() {
    let server = Running::start().await;
    disconnect_during_each_command(&server, server.resp.unwrap()).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_is_detected_with_tls() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let server = tls::start(&ca, |_| {}).await;
    let (client, _) = tls::client_tls(dir.path(), &ca, "client");
    let address = tls::tunnel(server.resp.unwrap(), &client, &[]).await;
    disconnect_during_each_command(&server, address).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_is_detected_behind_a_full_input_buffer() {
    let server = Running::start_with(|config| {
        config.limits.value_bytes = 10_000;
        config.limits.body_bytes = 20_000;
    })
    .await;
    let address = server.resp.unwrap();
    // While its queued input is within the limit, the client gets the element and then its pipelined replies.
    let mut worker = block(&server, address, "BLPOP k 0").await;
    worker.send(&b"PING\r\n".repeat(2_000)).await;
    let mut producer = Resp::connect(address).await;
    producer.line("RPUSH k x").await;
    assert_eq!(worker.reply().await.items()[1], bulk("x"));
    for _ in 0..2_000 {
        assert_eq!(worker.reply().await.text(), "PONG");
    }
    let mut worker = block(&server, address, "BLPOP k 0").await;
    // The server may close before it has taken all of it.
    let _ = worker.stream.write_all(&b"PING\r\n".repeat(50_000)).await;
    assert!(worker.reply().await.error().contains("limits.body_bytes"));
    assert_eq!(worker.next().await, None);
    producer.line("RPUSH k x").await;
    assert_eq!(producer.line("LLEN k").await, Reply::Int(1));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_is_detected_under_client_pause() {
    let server = Running::start().await;
    let address = server.resp.unwrap();
    let mut admin = Resp::connect(address).await;
    let woken = block(&server, address, "BLPOP k 0").await;
    assert_eq!(admin.line("CLIENT PAUSE 600000 WRITE").await, ok());
    // The pause does not hold back HTTP.
    let pushed = server
        .send("POST", "/v1/command", &[], br#"["RPUSH","k","x"]"#)
        .await;
    assert_eq!(pushed.status, 200);
    let mut paused = Resp::connect(address).await;
    paused.send(b"BLPOP k 0\r\nPING\r\n").await;
    let mut until_listed = async |pattern: &str, count: usize| {
        let has_expected_count = async || {
            admin
                .line("CLIENT LIST")
                .await
                .text()
                .matches(pattern)
                .count()
                == count
        };
        eventually(
            &format!("{count} clients have {pattern}"),
            has_expected_count,
        )
        .await;
    };
    until_listed("flags=b", 2).await;
    drop((woken, paused));
    until_listed("flags=", 1).await;
    assert_eq!(admin.line("CLIENT UNPAUSE").await, ok());
    assert_eq!(admin.line("LLEN k").await, Reply::Int(1));
    server.stop().await;
}
