//! Peers that are not members or that violate the protocol.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use firn_peer::frame::{self, Decoded, Frame, Kind};
use firn_peer::handshake::{Hello, MAX_VERSION, Refusal, Welcome};
use firn_peer::{ClassLimits, ClusterId, PeerOptions};
use firn_replica::transport::{Class, Transport as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{CLUSTER, LONG_TIMEOUT, TestPeer, echo, options, peer, unreachable_reason};

pub(crate) fn hello() -> Hello {
    Hello {
        min: 1,
        max: MAX_VERSION,
        class: Class::Log,
        cluster: CLUSTER,
        from: 1,
        incarnation: 101,
        to: 2,
    }
}

pub(crate) fn framed(kind: Kind, stream: u32, id: u64, body: impl Into<Bytes>) -> Vec<u8> {
    let body = body.into();
    Frame {
        kind,
        stream,
        id,
        body,
    }
    .encode()
}

/// Sends bytes, and reads until the other side closes.
pub(crate) async fn send_and_read(address: &str, bytes: &[u8]) -> Vec<Frame> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The server may close the connection before everything is written.
    let _ = stream.write_all(bytes).await;
    let mut read = Vec::new();
    let reading = tokio::time::timeout(LONG_TIMEOUT, stream.read_to_end(&mut read));
    let _ = reading.await.expect("the connection ends");
    let mut buffer = BytesMut::from(&read[..]);
    let mut frames = Vec::new();
    while let Ok(Decoded::Frame(frame)) = frame::decode(&mut buffer, 1 << 20) {
        frames.push(frame);
    }
    frames
}

async fn server(options: PeerOptions) -> (TestPeer, String) {
    let server = TestPeer::new(options);
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    (server, address)
}

#[tokio::test]
async fn a_foreign_node_is_refused_with_a_reason() {
    let (_server, address) = server(options(2)).await;
    let refused = |hello: Hello| {
        let address = address.clone();
        async move {
            let frames = send_and_read(&address, &framed(Kind::Hello, 0, 0, hello.encode())).await;
            assert_eq!((frames.len(), frames[0].kind), (1, Kind::Refusal));
            Refusal::decode(&frames[0].body).unwrap().text
        }
    };
    let cluster = ClusterId([6; 16]);
    let text = refused(Hello { cluster, ..hello() }).await;
    assert!(text.contains("belongs to cluster 0606"), "{text}");
    let text = refused(Hello { to: 9, ..hello() }).await;
    assert!(text.contains("this is node 2, not node 9"), "{text}");
    let text = refused(Hello {
        min: 98,
        max: 99,
        ..hello()
    })
    .await;
    assert!(text.contains("98 to 99"), "{text}");
    let text = refused(Hello {
        from: 2,
        incarnation: 9,
        ..hello()
    })
    .await;
    assert!(text.contains("two nodes have the same ID"), "{text}");
}

#[tokio::test]
async fn only_a_node_of_a_predecessor_learns_that_it_is_replaced() {
    let (server, address) = server(options(2)).await;
    let old = ClusterId([6; 16]);
    server.peers.set_predecessors([old].into());
    for (cluster, is_replaced) in [(old, true), (ClusterId([7; 16]), false)] {
        let caller = TestPeer::new(PeerOptions::new(cluster, 1, 7));
        unreachable_reason(caller.call_peer(&peer(2, &address), Class::Log, b"x").await);
        assert_eq!(caller.peers.replacement().is_some(), is_replaced);
    }
    let hello = Hello {
        cluster: old,
        ..hello()
    };
    let frames = send_and_read(&address, &framed(Kind::Hello, 0, 0, hello.encode())).await;
    assert_eq!(frames[0].body[0], 8, "the code of the refusal");
}

/// The caller's error includes the reason for the refusal.
#[tokio::test]
async fn the_caller_reads_the_reason() {
    let (server, address) = server(options(2)).await;
    let foreign_node = TestPeer::new(PeerOptions::new(ClusterId([6; 16]), 1, 7));
    let error = unreachable_reason(
        foreign_node
            .call_peer(&peer(2, &address), Class::Log, b"x")
            .await,
    );
    assert!(error.contains("belongs to cluster"), "{error}");
    let client = TestPeer::new(options(1));
    let error = unreachable_reason(client.call_peer(&peer(3, &address), Class::Log, b"x").await);
    assert!(error.contains("this is node 2, not node 3"), "{error}");
    client
        .call_peer(&peer(2, &address), Class::Log, b"x")
        .await
        .unwrap();
    // A wiped node comes back with its old ID.
    let wiped = TestPeer::new(PeerOptions::new(CLUSTER, 1, 999));
    let error = unreachable_reason(wiped.call_peer(&peer(2, &address), Class::Log, b"x").await);
    assert!(error.contains("give it a new node ID"), "{error}");
    // The caller also detects a wiped receiver, even after the caller restarts.
    server.peers.close();
    let same_id = TestPeer::new(PeerOptions::new(CLUSTER, 2, 999));
    let (address, _) = same_id.serve("127.0.0.1:0", echo()).await;
    let error = unreachable_reason(
        client
            .call_peer(&peer(2, &address), Class::Urgent, b"x")
            .await,
    );
    assert!(error.contains("give it a new node ID"), "{error}");
    let env = firn_io::Env::os(1);
    let runtime = tokio::runtime::Handle::current();
    let client = firn_peer::Peers::new(options(1), &env, client.root(), runtime).unwrap();
    let call = client.call(&peer(2, &address), Class::Log, Bytes::new(), LONG_TIMEOUT);
    let error = unreachable_reason(call.await);
    assert!(error.contains("give it a new node ID"), "{error}");
}

#[tokio::test]
async fn garbage_closes_only_its_own_connection() {
    let (_server, address) = server(options(2)).await;
    let good = framed(Kind::Hello, 0, 0, hello().encode());
    let welcome = |frames: &[Frame]| {
        let welcome = frames.first().filter(|frame| frame.kind == Kind::Welcome);
        Welcome::decode(&welcome.expect("a welcome").body).expect("a welcome")
    };
    for bytes in [
        b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
        vec![0xff; 100],
        vec![0; 100],
        b"\x16\x03\x01\x02\x00\x01".to_vec(),
        framed(Kind::Request, 0, 1, "not yet"),
        framed(Kind::Hello, 0, 0, vec![0; 3000]),
    ] {
        let frames = send_and_read(&address, &bytes).await;
        assert!(frames.iter().all(|f| f.kind == Kind::Refusal), "{frames:?}");
    }
    let mut too_long = good.clone();
    too_long.extend_from_slice(&u32::MAX.to_le_bytes());
    let mut flipped = framed(Kind::Request, 2, 0, "body");
    flipped[28] ^= 1;
    for follow_up in [
        too_long[good.len()..].to_vec(),
        flipped,
        framed(Kind::Request, 3, 0, "of another stream"),
        framed(Kind::Hello, 2, 0, hello().encode()),
        framed(Kind::Response, 2, 0, "to nothing"),
        framed(Kind::Credit, 2, 0, vec![1; 8]),
        framed(Kind::Ping, 2, 0, "with a body"),
    ] {
        let frames = send_and_read(&address, &[&good[..], &follow_up].concat()).await;
        assert_eq!(frames.len(), 1, "{frames:?}");
        assert_eq!(welcome(&frames).node, 2);
    }
    let client = TestPeer::new(options(1));
    let answer = client.call_peer(&peer(2, &address), Class::Log, b"x").await;
    assert_eq!(answer.unwrap(), "x");
}

#[tokio::test]
async fn data_beyond_the_flow_control_window_is_refused() {
    let mut small = options(2);
    small.log = ClassLimits {
        window_bytes: 1000,
        requests: 3,
        queue_bytes: 1000,
    };
    let server = TestPeer::new(small);
    let handler = crate::common::FnHandler(|_: Bytes| -> firn_common::BoxFuture<'static, Bytes> {
        Box::pin(std::future::pending())
    });
    let (address, _) = server
        .serve("127.0.0.1:0", std::sync::Arc::new(handler))
        .await;
    let good = framed(Kind::Hello, 0, 0, hello().encode());
    let many: Vec<u8> = (0..4)
        .flat_map(|id| framed(Kind::Request, 2, id, "x"))
        .collect();
    let large: Vec<u8> = (0..2)
        .flat_map(|id| framed(Kind::Request, 2, id, vec![0; 600]))
        .collect();
    for follow_up in [many, large] {
        let frames = send_and_read(&address, &[&good[..], &follow_up].concat()).await;
        assert_eq!(frames.len(), 1, "only the welcome");
    }
}

#[tokio::test]
async fn silent_connections_are_closed() {
    let mut short_timeouts = options(2);
    short_timeouts.handshake_timeout = Duration::from_millis(300);
    short_timeouts.read_timeout = Duration::from_millis(200);
    let (_server, address) = server(short_timeouts).await;
    assert!(send_and_read(&address, b"").await.is_empty());
    assert!(send_and_read(&address, &[0x20, 0]).await.is_empty());
    // A client that sends a hello and then goes silent.
    let frames = send_and_read(&address, &framed(Kind::Hello, 0, 0, hello().encode())).await;
    assert_eq!(frames[0].kind, Kind::Welcome);
}

/// A peer that loses power neither responds nor closes its socket.
#[tokio::test]
async fn a_peer_that_fell_silent_is_noticed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut kept = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut bytes = [0; 1000];
            let _ = stream.read(&mut bytes).await.unwrap();
            let welcome = Welcome {
                version: MAX_VERSION,
                cluster: CLUSTER,
                node: 2,
                incarnation: 102,
                window: 1 << 20,
                requests: 10,
            };
            let welcome = framed(Kind::Welcome, 0, 0, welcome.encode());
            stream.write_all(&welcome).await.unwrap();
            kept.push(stream);
        }
    });
    let mut short_timeouts = options(1);
    short_timeouts.ping_interval = Duration::from_millis(10);
    short_timeouts.read_timeout = Duration::from_millis(50);
    let client = TestPeer::new(short_timeouts);
    let result = client
        .call_peer(&peer(2, &address), Class::Urgent, b"x")
        .await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("no data received for"), "{error}");
}

#[tokio::test]
async fn plaintext_is_limited_to_loopback() {
    let open = TestPeer::new(options(2));
    let error = open
        .peers
        .listen("0.0.0.0:0")
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("TLS is not configured"), "{error}");
    let error = unreachable_reason(
        open.call_peer(&peer(3, "192.0.2.1:7000"), Class::Log, b"x")
            .await,
    );
    assert!(error.contains("TLS is not configured"), "{error}");
    let mut insecure = options(2);
    insecure.insecure = true;
    let open = TestPeer::new(insecure);
    open.peers.listen("0.0.0.0:0").await.unwrap();
    let error = unreachable_reason(
        open.call_peer(&peer(3, "no such host:1"), Class::Log, b"x")
            .await,
    );
    assert!(error.contains("cannot resolve"), "{error}");
}
