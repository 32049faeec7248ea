//! Version negotiation between different builds.

use firn_peer::frame::Kind;
use firn_peer::handshake::{Hello, MAX_VERSION, Welcome};
use firn_replica::transport::{Class, Transport as _};

use crate::common::{End, echo, options, peer, why};
use crate::hostile::{framed, hello, talk};

/// After a node changes its build, the next handshake updates the negotiated version on both sides.
#[tokio::test]
async fn two_builds_negotiate_their_common_version() {
    let server = End::new(options(2));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    assert_eq!(server.peers.negotiated_version(1), None);
    let old = Hello {
        max: 1,
        class: Class::Bulk,
        ..hello()
    };
    let sent = framed(Kind::Hello, 0, 0, old.encode());
    // Send the hello twice so that the server closes the connection.
    let frames = talk(&address, &sent.repeat(2)).await;
    let welcome = Welcome::decode(&frames[0].body).unwrap();
    assert_eq!(
        (welcome.version, server.peers.negotiated_version(1)),
        (1, Some(1))
    );
    let client = End::new(options(1));
    client
        .ask(&peer(2, &address), Class::Log, b"x")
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
async fn a_connection_from_before_the_cluster_was_raised_carries_nothing_more() {
    let (server, client) = (End::new(options(2)), End::new(options(1)));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    let to = peer(2, &address);
    client.ask(&to, Class::Log, b"before").await.unwrap();
    client.peers.raise_min_version(MAX_VERSION + 1);
    let refused = why(client.ask(&to, Class::Log, b"after").await);
    assert!(
        refused.contains(&format!("upgraded to format version {}", MAX_VERSION + 1)),
        "{refused}"
    );
}
