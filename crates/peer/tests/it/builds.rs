//! Version negotiation between different builds.

use firn_peer::frame::Kind;
use firn_peer::handshake::{Hello, MAX_VERSION, Welcome};
use firn_replica::transport::{Class, Transport as _};

use crate::common::{TestPeer, echo, options, peer, unreachable_reason};
use crate::hostile::{framed, hello, send_and_read};

/// After a node changes its build, the next handshake updates the negotiated version on both sides.
#[tokio::test]
async fn two_builds_negotiate_their_common_version() {
    let server = TestPeer::new(options(2));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    assert_eq!(server.peers.negotiated_version(1), None);
    let old = Hello {
        max: 1,
        class: Class::Bulk,
        ..hello()
    };
    let sent = framed(Kind::Hello, 0, 0, old.encode());
    // Send the hello twice so that the server closes the connection.
    let frames = send_and_read(&address, &sent.repeat(2)).await;
    let welcome = Welcome::decode(&frames[0].body).unwrap();
    assert_eq!(
        (welcome.version, server.peers.negotiated_version(1)),
        (1, Some(1))
    );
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
