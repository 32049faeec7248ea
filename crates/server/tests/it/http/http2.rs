//! HTTP/2 on the HTTP/1 port: identical responses, and the limits of a multiplexed connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use firn_testkit::http::raw;
use firn_testkit::server::{Running, SHORT_TIMEOUT};
use firn_testkit::wait::eventually;
use http::{Request, Response, Version};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinHandle;

/// A request body that sends `bytes`, then ends or stalls forever.
struct Payload {
    bytes: Bytes,
    ends: bool,
    /// The reference count tells the test whether the body is still being sent.
    sent: Arc<()>,
}

impl Body for Payload {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if !self.bytes.is_empty() {
            let bytes = std::mem::take(&mut self.bytes);
            return std::task::Poll::Ready(Some(Ok(Frame::data(bytes))));
        }
        if self.ends {
            std::task::Poll::Ready(None)
        } else {
            std::task::Poll::Pending
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ends && self.bytes.is_empty()
    }
}

type Sender = SendRequest<Payload>;

async fn connect(server: &Running) -> (Sender, JoinHandle<hyper::Result<()>>) {
    let stream = server.connect().await;
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(64 << 10);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    (sender, tokio::spawn(connection))
}

fn request(
    server: &Running,
    method: &str,
    target: &str,
    body: impl Into<Bytes>,
) -> Request<Payload> {
    Request::builder()
        .method(method)
        .uri(format!("http://{}{target}", server.address))
        .body(Payload {
            bytes: body.into(),
            ends: true,
            sent: Arc::default(),
        })
        .unwrap()
}

async fn read(body: &mut Incoming) -> Result<Bytes, hyper::Error> {
    let mut all = BytesMut::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
        if let Ok(data) = frame?.into_data() {
            all.extend_from_slice(&data);
        }
    }
    Ok(all.freeze())
}

async fn exchange(sender: &mut Sender, request: Request<Payload>) -> (Response<()>, Bytes) {
    let reply = sender.send_request(request).await.unwrap();
    let (parts, mut body) = reply.into_parts();
    let bytes = read(&mut body).await.unwrap();
    (Response::from_parts(parts, ()), bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_native_api_speaks_http2() {
    let server = Running::start().await;
    let (mut sender, connection) = connect(&server).await;
    let value = vec![b'v'; 200_000];
    let put = request(&server, "PUT", "/v1/keys/a%2Fb", value.clone());
    let (reply, _) = exchange(&mut sender, put).await;
    assert_eq!(
        (reply.status().as_u16(), reply.version()),
        (204, Version::HTTP_2)
    );
    let (reply, body) = exchange(&mut sender, request(&server, "GET", "/v1/keys/a/b", "")).await;
    assert_eq!(reply.status(), 200);
    assert_eq!(reply.headers()["content-length"], "200000");
    assert!(body == value);
    let (reply, body) = exchange(&mut sender, request(&server, "HEAD", "/v1/keys/a/b", "")).await;
    assert_eq!((reply.status().as_u16(), body.len()), (200, 0));
    assert_eq!(reply.headers()["content-length"], "200000");
    let (reply, body) = exchange(&mut sender, request(&server, "GET", "/v1/keys/none", "")).await;
    assert_eq!(reply.status(), 404);
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(problem["code"], "not_found");
    let (_, page) = exchange(&mut sender, request(&server, "GET", "/v1/range", "")).await;
    let page: serde_json::Value = serde_json::from_slice(&page).unwrap();
    assert_eq!(page["count"], 1);
    // HTTP/1 still works on the port, but does not serve gRPC.
    assert_eq!(server.get("/v1/keys/a/b").await.status, 200);
    let kind = [("content-type", "application/grpc")];
    let reply = server.send("POST", "/firn.v1.KV/Get", &kind, b"").await;
    reply.problem(404, "route_not_found");
    drop(sender);
    connection.await.unwrap().unwrap();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_upload_is_answered_and_the_connection_stays_open() {
    let server = Running::start_with(|config| config.limits.value_bytes = 1_000).await;
    let (mut sender, _connection) = connect(&server).await;
    let large = request(&server, "PUT", "/v1/keys/a", vec![0; 10 << 20]);
    let (reply, body) = exchange(&mut sender, large).await;
    assert_eq!(reply.status(), 413);
    assert!(body.starts_with(b"{"));
    let (reply, _) = exchange(&mut sender, request(&server, "PUT", "/v1/keys/a", "x")).await;
    assert_eq!(reply.status(), 204);
    assert_eq!(server.metric("firn_request_body_bytes").await, 0);
    // The server does not reset the stream right after the response, because some clients would lose the response.
    let mut endless = request(&server, "PUT", "/v1/keys/a", vec![0; 2_000]);
    endless.body_mut().ends = false;
    let sent = Arc::clone(&endless.body().sent);
    let started_at = tokio::time::Instant::now();
    let (reply, _) = exchange(&mut sender, endless).await;
    assert_eq!(reply.status(), 413);
    // An immediate reset would arrive before these responses. The server may reset the stream after two seconds.
    for _ in 0..10 {
        exchange(&mut sender, request(&server, "GET", "/livez", "")).await;
    }
    assert!(Arc::strong_count(&sent) == 2 || started_at.elapsed() >= Duration::from_secs(2));
    drop(sender);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_bodies_and_large_heads_are_refused() {
    let server = Running::start_with(|config| {
        config.body_timeout = Duration::from_millis(50);
        config.header_bytes = 8 << 10;
    })
    .await;
    let (mut sender, _connection) = connect(&server).await;
    let mut slow = request(&server, "PUT", "/v1/keys/a", "x");
    slow.body_mut().ends = false;
    let (reply, _) = exchange(&mut sender, slow).await;
    assert_eq!(reply.status(), 408);
    let mut heavy = request(&server, "GET", "/v1/keys/a", "");
    for i in 0..30 {
        let name = http::HeaderName::try_from(format!("x-{i}")).unwrap();
        let value = http::HeaderValue::try_from("v".repeat(500)).unwrap();
        heavy.headers_mut().insert(name, value);
    }
    // The client knows the advertised limit and may enforce it itself.
    if let Ok(reply) = sender.send_request(heavy).await {
        assert_eq!(reply.status(), 431);
    }
    let (mut sender, _connection) = connect(&server).await;
    let (reply, _) = exchange(&mut sender, request(&server, "GET", "/livez", "")).await;
    assert_eq!(reply.status(), 200);
    drop(sender);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_reply_is_dropped_and_other_streams_continue() {
    let server =
        Running::start_with(|config| config.write_timeout = Duration::from_millis(50)).await;
    for i in 0..4 {
        let target = format!("/v1/keys/{i}");
        assert_eq!(server.put(&target, &vec![7; 1 << 20]).await.status, 204);
    }
    let (mut sender, _connection) = connect(&server).await;
    let mut stream = request(&server, "GET", "/v1/range", "");
    let ndjson = http::HeaderValue::from_static("application/x-ndjson");
    stream.headers_mut().insert("accept", ndjson);
    let stream = sender.send_request(stream).await.unwrap();
    let value = request(&server, "GET", "/v1/keys/0", "");
    let value = sender.send_request(value).await.unwrap();
    // The client reads neither response; the server must release both.
    let freed = async {
        while server.metric("firn_requests_in_flight").await > 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), freed)
        .await
        .unwrap();
    let (reply, _) = exchange(&mut sender, request(&server, "GET", "/livez", "")).await;
    assert_eq!(reply.status(), 200);
    for reply in [stream, value] {
        assert!(read(&mut reply.into_body()).await.is_err());
    }
    drop(sender);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_gets_goaway() {
    let server = Running::start_with(|config| {
        config.idle_timeout = SHORT_TIMEOUT;
        config.header_timeout = SHORT_TIMEOUT;
    })
    .await;
    let (mut sender, connection) = connect(&server).await;
    let (reply, _) = exchange(&mut sender, request(&server, "GET", "/livez", "")).await;
    assert_eq!(reply.status(), 200);
    let ended = tokio::time::timeout(Duration::from_secs(30), connection).await;
    ended.unwrap().unwrap().unwrap();

    // A client that does not respond at all is disconnected.
    let mut mute = server.connect().await;
    mute.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    let mut bytes = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(30), mute.read_to_end(&mut bytes)).await;
    closed.unwrap().unwrap();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn rapid_stream_resets_do_no_harm() {
    let server = Running::start_with(|config| config.streams = 10).await;
    assert_eq!(server.put("/v1/keys/a", b"1").await.status, 204);
    for _ in 0..20 {
        let (mut sender, _connection) = connect(&server).await;
        for _ in 0..200 {
            let sent = sender.send_request(request(&server, "GET", "/v1/keys/a", ""));
            // Send the request and reset it before the response arrives.
            let _ = tokio::time::timeout(Duration::ZERO, sent).await;
            tokio::task::yield_now().await;
            if sender.is_closed() {
                break;
            }
        }
    }
    let settled = async {
        while server.metric("firn_requests_in_flight").await > 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), settled)
        .await
        .unwrap();
    assert_eq!(server.get("/v1/keys/a").await.status, 200);
    server.stop().await;
}

/// A client cancels many calls at once: the requests and their resets arrive in one write.
#[tokio::test(flavor = "multi_thread")]
#[allow(clippy::big_endian_bytes, reason = "HTTP/2 integers are big-endian")]
async fn cancelled_calls_do_not_end_other_calls() {
    const HEADERS: u8 = 1;
    const GOAWAY: u8 = 7;
    let frame = |kind: u8, flags: u8, stream: u32, body: &[u8]| {
        let length = &(body.len() as u32).to_be_bytes()[1..];
        [length, &[kind, flags], &stream.to_be_bytes(), body].concat()
    };
    // GET http://localhost/livez, in HPACK.
    let head = b"\x82\x86\x04\x06/livez\x41\x09localhost";
    let mut input = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    input.extend(frame(4, 0, 0, b""));
    for stream in (1..600).step_by(2) {
        input.extend(frame(HEADERS, 5, stream, head));
        input.extend(frame(3, 0, stream, &8_u32.to_be_bytes()));
    }
    input.extend(frame(HEADERS, 5, 601, head));
    let server = Running::start().await;
    let mut stream = server.connect().await;
    stream.write_all(&input).await.unwrap();
    loop {
        let mut frame_header = [0; 9];
        stream.read_exact(&mut frame_header).await.unwrap();
        let [a, b, c, kind, _, id @ ..] = frame_header;
        let mut body = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut body).await.unwrap();
        assert_ne!(kind, GOAWAY, "{}", body.escape_ascii());
        if kind == HEADERS && u32::from_be_bytes(id) == 601 {
            break;
        }
    }
    drop(stream);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prefixes_of_the_http2_preface_are_answered_as_http1() {
    let server = Running::start().await;
    let reply = server
        .raw(b"PRI * HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
        .await;
    assert!(matches!(reply.status, 400 | 404), "{}", reply.status);
    // A request that arrives byte by byte.
    let mut slow = server.connect().await;
    for byte in b"PUT /v1/keys/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
    {
        slow.write_all(&[*byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert_eq!(raw::read_reply(&mut slow).await.status, 204);
    // An incomplete HTTP/2 preface.
    let strict = Running::start_with(|config| config.header_timeout = SHORT_TIMEOUT).await;
    let mut half = strict.connect().await;
    half.write_all(b"PRI * HTTP/2").await.unwrap();
    assert_eq!(raw::read_reply(&mut half).await.status, 408);
    strict.stop().await;
    // Garbage after the preface.
    let mut broken = server.connect().await;
    broken
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nGET / HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    let mut bytes = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(30), broken.read_to_end(&mut bytes));
    let _ = closed.await.expect("the connection must be closed");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_make_room_for_a_busy_one() {
    let server = Running::start_with(|config| {
        config.limits.inflight_bytes = 16 << 20;
        config.limits.body_bytes = 1 << 20;
        config.limits.value_bytes = 1 << 20;
    })
    .await;
    let call = async |sender: &mut Sender| {
        let reply = sender
            .send_request(request(&server, "GET", "/livez", ""))
            .await;
        assert_eq!(reply.unwrap().status(), 200);
    };
    let mut idle = Vec::new();
    for _ in 0..server.service.store().budget().connections().max_open_http2 {
        let (mut sender, _) = connect(&server).await;
        call(&mut sender).await;
        idle.push(sender);
    }
    let (mut busy, _) = connect(&server).await;
    for _ in 0..50 {
        call(&mut busy).await;
    }
    let closed = || idle.iter().filter(|sender| sender.is_closed()).count();
    eventually("one idle connection closes", async || closed() == 1).await;
    server.stop().await;
}
