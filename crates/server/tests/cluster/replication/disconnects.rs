//! A write whose client has left is dropped, wherever it waits.

use firn_engine::{ReadSet, SeqNo};
use firn_testkit::checks::protocols::Protocols;
use firn_testkit::server::{At, Fate, Store};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const RESERVATION: u64 = 0;

/// Sends writes of the key `z` in several ways, and leaves. The server must close each connection without a reply.
async fn write_and_leave(server: Protocols) {
    let put = "PUT /v1/keys/z HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n7";
    // Writes are withdrawn in the background. The last one changes nothing, and gives the others time for that.
    for (address, request) in [
        (server.resp, "INCR z\r\n"),
        (server.resp, "SET z 5\r\n"),
        (server.http, put),
        (server.resp, "INCRBY z 0\r\n"),
    ] {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut reply = String::new();
        client.read_to_string(&mut reply).await.unwrap();
        assert_eq!(reply, "", "{request}");
    }
}

async fn assert_unwritten(store: &Store, via: At) {
    assert_eq!(store.resp(via).await.line("INCRBY z 0").await.int(), 0);
}

/// Clients of `via` leave while a transaction on `owner` has priority on their key.
async fn leave_behind_a_reservation(store: &Store, via: At, owner: At) {
    let owner = store.core(owner).store();
    let mut keys = ReadSet::new();
    keys.add_key(owner.engine().default_namespace().id(), b"z", SeqNo::ZERO);
    let reservations = &owner.executor().reservations;
    reservations.extend_ticket(RESERVATION, keys);
    write_and_leave(store.protocols(via)).await;
    reservations.release(RESERVATION);
    assert_unwritten(store, via).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_waits_on_the_leader_is_dropped() {
    let store = Store::three_nodes().await;
    store.upgrade(0).await;
    let leader = store.leader(0).await;
    for via in [leader, store.follower(0).await] {
        leave_behind_a_reservation(&store, via, leader).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_waits_in_another_shard_is_dropped() {
    let store = Store::split_at_m([1, 1]).await;
    leave_behind_a_reservation(&store, (0, 0), (1, 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_waits_for_a_shard_that_is_down_is_dropped() {
    let store = Store::split_at_m([1, 1]).await;
    store.filter_calls(|_, _, _| Fate::Refuse);
    write_and_leave(store.protocols((0, 0))).await;
    store.heal();
    assert_unwritten(&store, (0, 0)).await;
}
