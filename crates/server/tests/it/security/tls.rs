//! TLS on every protocol, and mismatches where only the client or only the server uses TLS.
#![allow(
    clippy::disallowed_methods,
    reason = "reads and writes certificates, measures time"
)]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use firn_client::{Client, ErrorKind};
use firn_io::Env;
use firn_peer::{Tls, TlsFiles};
use firn_server::config::listen::{Listener, ListenerApi};
use firn_server::grpc::proto::*;
use firn_testkit::certificates::{Authority, authority, issue};
use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw::request;
use firn_testkit::resp::{Resp, bulk, ok};
use firn_testkit::server::{Running, SHORT_TIMEOUT};
use http::Version;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::limits::slow_clients::{pipeline_of_http, pipeline_of_resp};

const HTTP: &[&[u8]] = &[b"h2", b"http/1.1"];
const HTTP1: &[&[u8]] = &[b"http/1.1"];

/// Starts a server with a certificate for 127.0.0.1 signed by the CA `by`.
pub(crate) async fn start(
    by: &Authority,
    change: impl FnOnce(&mut firn_server::config::Config),
) -> Running {
    let dir = tempfile::tempdir().unwrap();
    let files = issue(dir.path(), by, &[by], "127.0.0.1");
    Running::start_in(dir, |config| {
        config.tls_cert = Some(files.cert);
        config.tls_key = Some(files.key);
        change(config);
    })
    .await
}

/// Creates a client TLS configuration that trusts the CA `trusted` and has a certificate from it for `name`.
pub(crate) fn client_tls(dir: &Path, trusted: &Authority, name: &str) -> (Arc<Tls>, TlsFiles) {
    let files = issue(dir, trusted, &[trusted], name);
    (Tls::load(&Env::os(1), files.clone()).unwrap(), files)
}

/// Starts a proxy that connects plaintext clients to the server over TLS.
pub(crate) async fn tunnel(
    to: SocketAddr,
    tls: &Arc<Tls>,
    alpn: &'static [&'static [u8]],
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tls = Arc::clone(tls);
    tokio::spawn(async move {
        while let Ok((mut downstream, _)) = listener.accept().await {
            let upstream = TcpStream::connect(to).await.unwrap();
            let mut upstream = tls.connect(&to.to_string(), alpn, upstream).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut downstream, &mut upstream).await });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_supports_tls() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let server = start(&ca, |config| {
        config.dialect = vec![Listener {
            api: ListenerApi::parse("kv-json").unwrap(),
            address: "127.0.0.1:0".into(),
        }];
    })
    .await;
    let (tls, _) = client_tls(dir.path(), &ca, "client");

    let http = tunnel(server.address, &tls, HTTP1).await;
    let reply = request(http, "PUT", "/v1/keys/a", &[], b"1").await;
    assert_eq!(reply.status, 204);
    assert_eq!(
        request(http, "GET", "/v1/keys/a", &[], b"").await.body,
        b"1"
    );

    // ALPN selects HTTP/2 when both sides support it.
    let stream = TcpStream::connect(server.address).await.unwrap();
    let at = server.address.to_string();
    let stream = tls.connect(&at, HTTP, stream).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let get = http::Request::get(format!("https://{at}/v1/keys/a"));
    let reply = sender.send_request(get.body(String::new()).unwrap()).await;
    let reply = reply.unwrap();
    assert_eq!(
        (reply.status().as_u16(), reply.version()),
        (200, Version::HTTP_2)
    );

    let grpc = tunnel(server.address, &tls, HTTP).await;
    let rpc = Rpc::at(&format!("http://{grpc}")).await;
    let message = GetRequest {
        key: b"a".to_vec().into(),
        ..GetRequest::default()
    };
    let got: GetResponse = rpc.call("/firn.v1.KV/Get", message).await.unwrap();
    assert_eq!(got.value, "1");

    let resp = tunnel(server.resp.unwrap(), &tls, &[]).await;
    let mut resp = Resp::connect(resp).await;
    assert_eq!(resp.line("SET b 2").await, ok());
    assert_eq!(resp.line("GET b").await, bulk("2"));

    // Dialect listeners negotiate only HTTP/1.1.
    let dialect = server.dialects[0];
    let stream = TcpStream::connect(dialect).await.unwrap();
    let stream = tls.connect(&dialect.to_string(), HTTP, stream).await;
    let stream = stream.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    drop((sender, rpc, resp, stream));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_pipelines_are_answered() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let server = start(&ca, |_| {}).await;
    let (tls, _) = client_tls(dir.path(), &ca, "client");
    pipeline_of_http(tunnel(server.address, &tls, HTTP1).await).await;
    pipeline_of_resp(tunnel(server.resp.unwrap(), &tls, &[]).await).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_text_on_a_tls_port_gets_an_error() {
    let server = start(&authority(1), |_| {}).await;
    let problem = server
        .get("/v1/keys/a")
        .await
        .problem(400, "invalid_argument");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("https://"), "{detail}");
    let error = server.client.get("a").await.unwrap_err();
    assert!(error.to_string().contains("https://"), "{error}");
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    let reply = resp.line("PING").await;
    assert!(reply.error().contains("speaks TLS"), "{reply:?}");
    assert_eq!(resp.next().await, None);
    server.stop().await;
}

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Keeps the server's own timeouts from ending a wait that should not happen at all.
fn without_timeouts(config: &mut firn_server::config::Config) {
    config.header_timeout = TEST_TIMEOUT * 100;
    config.drain_timeout = TEST_TIMEOUT * 100;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_on_a_plain_text_port_gets_an_error() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let (tls, files) = client_tls(dir.path(), &ca, "client");
    let server = Running::start_with(without_timeouts).await;
    for frontend in [server.address, server.resp.unwrap()] {
        let stream = TcpStream::connect(frontend).await.unwrap();
        let address = frontend.to_string();
        let handshake = timeout(TEST_TIMEOUT, tls.connect(&address, HTTP1, stream));
        assert!(handshake.await.unwrap().is_err());
    }
    let client = Client::builder(&format!("https://{}", server.address));
    let client = client.ca(std::fs::read(files.ca).unwrap()).build().unwrap();
    let error = client.get("a").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Tls), "{error:?}");
    assert!(error.to_string().contains("http://"), "{error}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_handshake_blocks_no_other_client_and_times_out() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let limit = SHORT_TIMEOUT;
    let server = start(&ca, |config| config.header_timeout = limit).await;
    let (tls, _) = client_tls(dir.path(), &ca, "client");
    let started_at = Instant::now();
    let mut slow = Vec::new();
    for frontend in [server.address, server.resp.unwrap()] {
        for prefix in [&b""[..], &[22, 3, 1]] {
            let mut stream = TcpStream::connect(frontend).await.unwrap();
            stream.write_all(prefix).await.unwrap();
            slow.push(stream);
        }
    }
    let http = tunnel(server.address, &tls, HTTP1).await;
    let page = request(http, "GET", "/metrics", &[], b"").await;
    if started_at.elapsed() < limit {
        // The four stalled handshakes count as connections, as does this request.
        assert!(page.text().contains("\nfirn_connections 5\n"));
    }
    for stream in &mut slow {
        // Expect EOF, or a reset if the server left input unread.
        assert_eq!(stream.read(&mut [0; 9]).await.unwrap_or(0), 0);
    }
    assert!(started_at.elapsed() >= limit);
    let page = request(http, "GET", "/metrics", &[], b"").await;
    let failed = "\nfirn_handshakes_failed_total 4\n";
    assert!(page.text().contains(failed), "{}", page.text());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_does_not_wait_for_handshakes() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let server = start(&ca, without_timeouts).await;
    let (http, resp) = (server.address, server.resp.unwrap());
    let _slow = [
        TcpStream::connect(http).await.unwrap(),
        TcpStream::connect(resp).await.unwrap(),
    ];
    // Wait until the server has accepted both. The request for the metrics is the third connection.
    let (tls, _) = client_tls(dir.path(), &ca, "client");
    let http = tunnel(http, &tls, HTTP1).await;
    let accepted = async {
        loop {
            let page = request(http, "GET", "/metrics", &[], b"").await;
            if page.text().contains("\nfirn_connections 3\n") {
                break;
            }
        }
    };
    timeout(TEST_TIMEOUT, accepted).await.unwrap();
    timeout(TEST_TIMEOUT, server.stop()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_connections_see_renewed_certificates() {
    let (old, new) = (authority(1), authority(2));
    let server = start(&old, |_| {}).await;
    let certificates = server.tls.clone().unwrap();
    let client = |trusted: &Authority| {
        let client = Client::builder(&format!("https://{}", server.address));
        client.ca(trusted.pem()).build().unwrap()
    };
    let before = client(&old);
    before.put("a", "1").await.unwrap();
    // A reload with an invalid key keeps the old certificates.
    let key = server.dir.path().join("node.key");
    let good = std::fs::read(&key).unwrap();
    std::fs::write(&key, "nonsense").unwrap();
    let error = certificates.reload().unwrap_err().to_string();
    assert!(error.contains("node.key"), "{error}");
    std::fs::write(&key, good).unwrap();
    client(&old).get("a").await.unwrap();

    issue(server.dir.path(), &new, &[&new], "127.0.0.1");
    certificates.reload().unwrap();
    client(&new).get("a").await.unwrap();
    let error = client(&old).get("a").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Tls), "{error:?}");
    // The existing connection keeps working.
    before.get("a").await.unwrap();
    drop(before);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_clients_are_verified() {
    let (ours, theirs) = (authority(1), authority(2));
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let client_ca = dirs[0].path().join("ca.crt");
    let files = |at: usize, by: &Authority| issue(dirs[at].path(), by, &[by], "ada");
    let (ada, untrusted) = (files(0, &ours), files(1, &theirs));
    let server = start(&ours, |config| config.tls_client_ca = Some(client_ca)).await;
    let send_request = async |files: Option<&TlsFiles>| {
        let mut client = Client::builder(&format!("https://{}", server.address)).ca(ours.pem());
        if let Some(files) = files {
            let read = |path| std::fs::read(path).unwrap();
            client = client.certificate(read(&files.cert), read(&files.key));
        }
        client.build().unwrap().put("a", "1").await
    };
    send_request(None).await.unwrap();
    send_request(Some(&ada)).await.unwrap();
    let error = send_request(Some(&untrusted)).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Tls), "{error:?}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_records_are_read_by_a_connection_that_keeps_no_buffers() {
    let ca = authority(1);
    let dir = tempfile::tempdir().unwrap();
    let server = start(&ca, |_| {}).await;
    let (tls, _) = client_tls(dir.path(), &ca, "client");
    let connections = server.service.store().budget().connections();
    let _taken: Vec<_> = std::iter::from_fn(|| connections.try_keep_buffers()).collect();
    let http = tunnel(server.address, &tls, HTTP1).await;
    let mut resp = Resp::connect(tunnel(server.resp.unwrap(), &tls, &[]).await).await;
    for bytes in [5_000, 1, 50_000, 500_000] {
        let value = "v".repeat(bytes);
        assert_eq!(
            request(http, "PUT", "/v1/keys/a", &[], value.as_bytes())
                .await
                .status,
            204
        );
        assert!(resp.run(&["GETSET", "a", &value]).await == bulk(&value));
    }
    server.stop().await;
}
