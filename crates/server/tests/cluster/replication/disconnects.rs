//! The request of a client that has left either never starts or runs to its end.

use std::time::Duration;

use firn_engine::{ReadSet, SeqNo};
use firn_testkit::checks::protocols::Protocols;
use firn_testkit::server::{At, Fate, Store};
use firn_testkit::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const RESERVATION: u64 = 0;
/// Long enough for any check of the sockets.
const LONG_WAIT: Duration = Duration::from_millis(800);

/// Sends writes of the key `z` in several ways, and closes the sending half of each connection.
async fn write_and_leave(server: Protocols) -> Vec<TcpStream> {
    let put = "PUT /v1/keys/z HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n7";
    let mut clients = Vec::new();
    for (address, request) in [
        (server.resp, "INCR z\r\n"),
        (server.resp, "SET z 5\r\nPUBLISH news written\r\n"),
        (server.http, put),
        (
            server.resp,
            "MULTI\r\nINCR z\r\nPUBLISH news written\r\nEXEC\r\n",
        ),
        (server.resp, "MSET a 1 z 1\r\n"),
    ] {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        clients.push(client);
    }
    clients
}

async fn assert_replies(clients: Vec<TcpStream>, are_refusals: bool) {
    for mut client in clients {
        let mut reply = String::new();
        client.read_to_string(&mut reply).await.unwrap();
        let is_error = |line: &str| line.starts_with('-') || line.starts_with("HTTP/1.1 5");
        assert_ne!(reply, "");
        assert_eq!(reply.lines().any(is_error), are_refusals, "{reply}");
    }
}

/// Clients of `via` leave while a transaction on `owner` has priority on their key.
async fn leave_behind_a_reservation(store: &Store, via: At, owner: At) {
    let mut subscriber = store.resp(via).await;
    subscriber.line("SUBSCRIBE news").await;
    let owner = store.core(owner).store();
    let mut keys = ReadSet::new();
    keys.add_key(owner.engine().default_namespace().id(), b"z", SeqNo::ZERO);
    let reservations = &owner.executor().reservations;
    reservations.extend_ticket(RESERVATION, keys);
    let clients = write_and_leave(store.protocols(via)).await;
    tokio::time::sleep(LONG_WAIT).await;
    reservations.release(RESERVATION);
    assert_replies(clients, false).await;
    for _ in 0..2 {
        assert_eq!(subscriber.reply().await.items()[2].text(), "written");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_waits_on_the_leader_runs_to_its_end() {
    let store = Store::three_nodes().await;
    store.upgrade(0).await;
    let leader = store.leader(0).await;
    for via in [leader, store.follower(0).await] {
        leave_behind_a_reservation(&store, via, leader).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_waits_in_another_shard_runs_to_its_end() {
    // A node that stalls for an election timeout cancels the requests of clients that have left.
    let store = Store::configured(&[1, 1], |_, config| {
        config.election_timeout = Duration::from_secs(4)
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    leave_behind_a_reservation(&store, (0, 0), (1, 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_waits_for_a_shard_that_is_down_never_starts() {
    let store = Store::split_at_m([1, 1]).await;
    let mut subscriber = store.resp(0).await;
    subscriber.line("SUBSCRIBE news").await;
    store.filter_calls(|_, _, _| Fate::Refuse);
    for mut client in write_and_leave(store.protocols((0, 0))).await {
        let mut reply = String::new();
        client.read_to_string(&mut reply).await.unwrap();
        assert!(reply.contains("closed its connection"), "{reply}");
    }
    store.heal();
    let mut client = store.resp(0).await;
    assert_eq!(client.line("EXISTS a z").await.int(), 0);
    client.line("PUBLISH news end").await;
    assert_eq!(subscriber.reply().await.items()[2].text(), "end");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_write_that_waits_for_a_leader_never_starts() {
    // Only the cancellation can end the requests.
    let mut store =
        Store::three_nodes_with(|config| config.request_timeout = Duration::from_secs(3_600)).await;
    store.upgrade(0).await;
    let leader = store.leader(0).await;
    let via = store.follower(0).await;
    store.resp(via).await.line("INCR first").await;
    let mut others = store.all_nodes();
    others.retain(|node| *node != via);
    others.sort_by_key(|node| *node == leader);
    store.stop_nodes(&others).await;
    eventually("the node has no leader", async || {
        store.node(via).node().is_interrupted()
    })
    .await;
    assert_replies(write_and_leave(store.protocols(via)).await, true).await;
    store.start_nodes(&others).await;
    store.ready(via).await;
    assert_eq!(store.resp(via).await.line("EXISTS a z").await.int(), 0);
}
