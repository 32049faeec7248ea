//! The memory of the process, if many connections have had one request of medium size.

use std::io::{Read, Write};
use std::net::TcpStream;

use firn_testkit::http::Connection;
use firn_testkit::process::{Server, TestDir};
use firn_testkit::resp::encode;

const CLIENTS: usize = 300;
const REQUEST_BYTES: usize = 60_000;
/// The guide to sizing allows this for a connection.
const MAX_KIB_PER_CONNECTION: usize = 64;

fn memory_kib(server: &Server) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.child.id())).unwrap();
    let (_, rest) = status.split_once("RssAnon:").unwrap();
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn idle_connections_keep_no_large_buffers() {
    let test_dir = TestDir::new();
    let flags = "--limits-inflight-bytes 16MiB --limits-value-bytes 1MiB --limits-body-bytes 1MiB";
    let server = Server::start(&test_dir.path("d"), &Vec::from_iter(flags.split(' ')));
    let mut fields = server.ready_line.split_whitespace();
    let resp = fields
        .find_map(|field| field.strip_prefix("resp="))
        .unwrap();
    let text = " ".repeat(REQUEST_BYTES);
    let mget = format!(r#"{{"keys":["a"]{text}{text}}}"#);
    let before_kib = memory_kib(&server);
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let mut http = Connection::open(&server.address).unwrap();
        let reply = http.request("POST", "/v1/mget", mget.as_bytes()).unwrap();
        assert_eq!(reply.status, 200);
        let mut redis = TcpStream::connect(resp).unwrap();
        redis
            .write_all(&encode(&[b"ECHO", text.as_bytes()]))
            .unwrap();
        redis.read_exact(&mut vec![0; REQUEST_BYTES]).unwrap();
        clients.push((http, redis));
    }
    let each_kib = memory_kib(&server).saturating_sub(before_kib) / (2 * CLIENTS);
    assert!(each_kib <= MAX_KIB_PER_CONNECTION, "{each_kib} KiB");
}
