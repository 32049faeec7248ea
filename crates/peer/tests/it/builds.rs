//! Version negotiation between different builds.

use std::collections::BTreeMap;

use firn_peer::frame::Kind;
use firn_peer::handshake::{Hello, MAX_VERSION, Refusal};
use firn_replica::message::Request;
use firn_replica::transport::{Class, Transport as _};

use crate::common::{LONG_TIMEOUT, TestPeer, echo, options, peer, unreachable_reason};
use crate::hostile::{framed, hello, send_and_read};

#[tokio::test]
async fn a_node_of_an_older_release_is_refused_until_it_is_upgraded() {
    let server = TestPeer::new(options(2));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    assert_eq!(server.peers.negotiated_version(1), None);
    let old = Hello {
        max: 8,
        class: Class::Bulk,
        ..hello()
    };
    let sent = framed(Kind::Hello, 0, 0, old.encode());
    let frames = send_and_read(&address, &sent).await;
    let text = Refusal::decode(&frames[0].body).unwrap().text;
    assert!(text.starts_with("node 1 runs release 0.1.2"), "{text}");
    assert_eq!(server.peers.negotiated_version(1), None);
    let client = TestPeer::new(options(1));
    client
        .call_peer(&peer(2, &address), Class::Log, b"x")
        .await
        .unwrap();
    assert_eq!(
        (
            client.peers.negotiated_version(2),
            server.peers.negotiated_version(1)
        ),
        (Some(MAX_VERSION), Some(MAX_VERSION))
    );
}

#[tokio::test]
async fn an_outdated_node_gets_only_pings_and_is_told_why() {
    let new = TestPeer::new(options(1));
    let old = TestPeer::new(options(2));
    let (new_address, _) = new.serve("127.0.0.1:0", echo()).await;
    let (old_address, _) = old.serve("127.0.0.1:0", echo()).await;
    let to_new = peer(1, &new_address);
    let to_old = peer(2, &old_address);
    old.call_peer(&to_new, Class::Log, b"x").await.unwrap();

    new.peers
        .set_outdated(BTreeMap::from([(2, "too old".to_owned())]));
    let refused = unreachable_reason(new.call_peer(&to_old, Class::Log, b"x").await);
    assert_eq!(refused, "too old");
    let ping = Request::Ping.encode().into();
    let answer = new.peers.call(&to_old, Class::Urgent, ping, LONG_TIMEOUT);
    answer.await.unwrap();
    // The open connection closes, and the next one is refused.
    let is_refused = async || {
        let result = old.call_peer(&to_new, Class::Log, b"x").await;
        result.is_err_and(|error| error.to_string().contains("too old"))
    };
    let refusal = async {
        while !is_refused().await {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, refusal).await.unwrap();

    new.peers.set_outdated(BTreeMap::new());
    new.call_peer(&to_old, Class::Log, b"x").await.unwrap();
    old.call_peer(&to_new, Class::Urgent, b"x").await.unwrap();
}

/// After a cluster upgrade, a request may carry a log entry on which an older build would halt.
#[tokio::test]
async fn a_connection_below_the_raised_minimum_version_is_closed() {
    let (server, client) = (TestPeer::new(options(2)), TestPeer::new(options(1)));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    let to = peer(2, &address);
    client.call_peer(&to, Class::Log, b"before").await.unwrap();
    client.peers.raise_min_version(MAX_VERSION + 1);
    let refused = unreachable_reason(client.call_peer(&to, Class::Log, b"after").await);
    assert!(
        refused.contains(&format!("upgraded to format version {}", MAX_VERSION + 1)),
        "{refused}"
    );
}
