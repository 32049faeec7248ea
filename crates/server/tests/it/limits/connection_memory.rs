//! Connections that keep no buffers wait for memory, and are served like the others.

use std::iter::from_fn;

use firn_service::line::{Class, Slot};
use firn_testkit::resp::{Resp, encode, ok};
use firn_testkit::server::Running;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// A server whose connections keep no buffers, and whose puts and Redis commands have all the memory that they can
/// get.
async fn crowded_server() -> (Running, Vec<Slot>) {
    let server = Running::start().await;
    let connections = server.service.store().budget().connections();
    from_fn(|| connections.try_keep_buffers()).for_each(|permit| permit.forget());
    let mut classes = ["redis", "put"].map(Class::named).into_iter().cycle();
    let mut taken: Vec<_> = from_fn(|| connections.requests.try_take(classes.next()?)).collect();
    taken.extend(from_fn(|| {
        connections.requests.try_take(Class::named("put"))
    }));
    (server, taken)
}

fn put(key: &str, value: &str) -> Vec<u8> {
    let length = value.len();
    format!(
        "PUT /v1/keys/{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{value}"
    )
    .into()
}

async fn read_head(stream: &mut TcpStream, status: &str) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap().into());
    }
    assert_eq!(head.split(' ').nth(1), Some(status), "{head}");
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_wait_for_memory_that_stalled_clients_cannot_keep() {
    let (server, mut taken) = crowded_server().await;
    let value = "v".repeat(10_000);
    let set = encode(&[b"SET", b"b", value.as_bytes()]);
    let mut stalled_http = server.connect().await;
    stalled_http
        .write_all(&put("a", &value)[..5_000])
        .await
        .unwrap();
    let mut stalled_resp = Resp::connect(server.resp.unwrap()).await;
    stalled_resp.send(&set[..5_000]).await;
    let mut blocked = Resp::connect(server.resp.unwrap()).await;
    blocked
        .send(&encode(&[b"BLPOP", value.as_bytes(), b"0"]))
        .await;
    assert_eq!(server.get("/livez").await.status, 200);
    let mut http = server.connect().await;
    http.write_all(&put("a", &value)).await.unwrap();
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    resp.send(&set).await;
    for _ in 0..20 {
        assert_eq!(server.get("/v1/keys/a").await.status, 404);
        assert_eq!(server.get("/v1/keys/b").await.status, 404);
    }
    taken.truncate(taken.len() - 2);
    read_head(&mut http, "204").await;
    assert_eq!(resp.reply().await, ok());
    stalled_resp.send(&set[5_000..]).await;
    assert_eq!(stalled_resp.reply().await, ok());
    drop(stalled_http);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_byte_is_lost_between_two_requests() {
    let (server, mut taken) = crowded_server().await;
    taken.truncate(taken.len() - 2);
    let mut stream = server.connect().await;
    stream.set_nodelay(true).unwrap();
    let request = put("a", "value");
    for cut in 0..request.len() {
        let (start, rest) = request.split_at(cut);
        stream.write_all(&[&request, start].concat()).await.unwrap();
        read_head(&mut stream, "204").await;
        stream.write_all(rest).await.unwrap();
        read_head(&mut stream, "204").await;
    }
    // This reply does not fit into the socket.
    let large = "v".repeat(16 << 20);
    stream.write_all(&put("a", &large)).await.unwrap();
    read_head(&mut stream, "204").await;
    stream
        .write_all(b"GET /v1/keys/a HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .await
        .unwrap();
    read_head(&mut stream, "200").await;
    let mut body = vec![0; large.len()];
    stream.read_exact(&mut body).await.unwrap();
    assert!(body == large.as_bytes());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_body_of_a_refused_request_is_no_request() {
    let (server, mut taken) = crowded_server().await;
    taken.truncate(taken.len() - 2);
    let body = put("a", "value");
    let length = body.len();
    let head = format!(
        "PUT /v1/no HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: {length}\r\n\r\n"
    );
    let mut stream = server.connect().await;
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.read_to_end(&mut Vec::new()).await.unwrap();
    stream.write_all(&body).await.unwrap();
    // The server discards input for only a second. After that, the body resets the connection.
    let _ = stream.shutdown().await;
    for _ in 0..5 {
        assert_eq!(server.put("/v1/keys/b", b"later").await.status, 204);
    }
    assert_eq!(server.get("/v1/keys/a").await.status, 404);
    server.stop().await;
}
