//! A test server on its own port, and a minimal HTTP client over a raw socket.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use firn_client::Client;
use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_peer::Tls;
use firn_server::config::Config;
use firn_server::serve::{ServeError, Server};
use firn_service::Core;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// A server timeout that a test waits for, but that must not end the test's ordinary requests on a busy machine.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls `condition` until it holds. Fails the test after a minute.
pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(60), polling).await;
    waited.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

/// A running server. Dropping it deletes its data directory.
pub(crate) struct Running {
    pub(crate) address: SocketAddr,
    pub(crate) resp: Option<SocketAddr>,
    pub(crate) client: Client,
    /// Addresses of the dialect listeners.
    pub(crate) dialects: Vec<SocketAddr>,
    pub(crate) service: Core,
    /// TLS certificates of the listeners.
    pub(crate) tls: Option<Arc<Tls>>,
    stop: oneshot::Sender<()>,
    server_task: JoinHandle<Result<(), ServeError>>,
    pub(crate) dir: tempfile::TempDir,
}

impl Running {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(crate) async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), change).await
    }

    pub(crate) async fn start_in(dir: tempfile::TempDir, change: impl FnOnce(&mut Config)) -> Self {
        Self::start_with_env(Env::os(2), dir, change).await
    }

    /// Starts a server whose keys expire only when the test advances the returned clock.
    pub(crate) async fn with_manual_clock() -> (Self, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::new(1_800_000_000_000));
        let env = Env {
            clock: clock.clone(),
            ..Env::os(2)
        };
        let server = Self::start_with_env(env, tempfile::tempdir().unwrap(), |_| {}).await;
        (server, clock)
    }

    /// Starts the server in the given environment, so that the test can control the clock.
    pub(crate) async fn start_with_env(
        env: Env,
        dir: tempfile::TempDir,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let mut config = Config {
            data_dir: dir.path().join("data"),
            http: "127.0.0.1:0".into(),
            resp: Some("127.0.0.1:0".into()),
            memory_bytes: 64 << 20,
            ..Config::default()
        };
        change(&mut config);
        let server = Server::start_in(env, config).await.unwrap();
        let (address, resp) = (server.http_addr(), server.resp_addr());
        let (dialects, service) = (server.dialect_addrs(), server.core().clone());
        let tls = server.tls().cloned();
        let (stop, stopped) = oneshot::channel();
        let server_task = tokio::spawn(server.run(async {
            let _ = stopped.await;
        }));
        let client = Client::connect(&address.to_string()).unwrap();
        Self {
            address,
            resp,
            client,
            dialects,
            service,
            tls,
            stop,
            server_task,
            dir,
        }
    }

    /// Stops the server and returns its directory.
    pub(crate) async fn stop(self) -> tempfile::TempDir {
        let Self {
            client,
            service,
            stop,
            server_task,
            dir,
            ..
        } = self;
        drop((client, service));
        stop.send(()).unwrap();
        server_task.await.unwrap().unwrap();
        dir
    }

    /// Starts the shutdown without waiting for it to finish.
    pub(crate) fn begin_stop(self) -> (JoinHandle<Result<(), ServeError>>, tempfile::TempDir) {
        self.stop.send(()).unwrap();
        (self.server_task, self.dir)
    }

    pub(crate) async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends bytes, then reads until the server closes.
    pub(crate) async fn raw(&self, bytes: &[u8]) -> Reply {
        let mut stream = self.connect().await;
        stream.write_all(bytes).await.unwrap();
        read_reply(&mut stream).await
    }

    /// Sends one request on a new connection.
    pub(crate) async fn send(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Reply {
        request(self.address, method, target, headers, body).await
    }

    pub(crate) async fn get(&self, target: &str) -> Reply {
        self.send("GET", target, &[], b"").await
    }

    /// The value of a metric without labels.
    pub(crate) async fn metric(&self, name: &str) -> u64 {
        let reply = self.get("/metrics").await;
        let line = reply
            .text()
            .lines()
            .find_map(|l| l.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no metric {name}"))
            .parse()
            .unwrap()
    }

    pub(crate) async fn put(&self, target: &str, body: &[u8]) -> Reply {
        self.send("PUT", target, &[], body).await
    }
}

/// Sends one request on a new connection.
pub(crate) async fn request(
    to: SocketAddr,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Reply {
    let mut head =
        format!("{method} {target} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n");
    if !body.is_empty() || matches!(method, "PUT" | "POST") {
        head.push_str(&format!("content-length: {}\r\n", body.len()));
    }
    for (name, value) in headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    head.push_str("\r\n");
    let mut stream = TcpStream::connect(to).await.unwrap();
    let bytes = [head.as_bytes(), body].concat();
    stream.write_all(&bytes).await.unwrap();
    read_reply(&mut stream).await
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().skip(1).find_map(|line| {
            let (found, value) = line.split_once(':')?;
            found.eq_ignore_ascii_case(name).then_some(value.trim())
        })
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// Checks that the response is a problem document with this status and code, and returns the document.
    #[track_caller]
    pub(crate) fn problem(&self, status: u16, code: &str) -> Value {
        assert_eq!(
            self.status,
            status,
            "{}",
            String::from_utf8_lossy(&self.body)
        );
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json")
        );
        let problem = self.json();
        assert_eq!(problem["code"], code, "{problem}");
        assert_eq!(problem["status"], status);
        assert!(!problem["detail"].as_str().unwrap().is_empty());
        assert!(!problem["title"].as_str().unwrap().is_empty());
        assert_eq!(problem["type"], format!("urn:firn:error:{code}"));
        problem
    }
}

/// Reads until the connection closes and parses the response.
pub(crate) async fn read_reply(stream: &mut TcpStream) -> Reply {
    let mut bytes = Vec::new();
    let reading = stream.read_to_end(&mut bytes);
    let read = tokio::time::timeout(Duration::from_secs(30), reading).await;
    read.expect("the server neither answered nor closed")
        .unwrap();
    parse_reply(&bytes)
}

/// Reads until the connection closes and returns the bytes as text.
pub(crate) async fn read_rest(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let reading = stream.read_to_end(&mut bytes);
    let read = tokio::time::timeout(Duration::from_secs(30), reading).await;
    read.expect("the server did not close").unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

pub(crate) fn parse_reply(bytes: &[u8]) -> Reply {
    let end = bytes.windows(4).position(|w| w == b"\r\n\r\n");
    let end = end.unwrap_or_else(|| panic!("no head in {:?}", String::from_utf8_lossy(bytes)));
    let head = String::from_utf8(bytes[..end].to_vec()).unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let mut reply = Reply {
        status,
        head,
        body: bytes[end + 4..].to_vec(),
    };
    if status == 100 {
        return parse_reply(&bytes[end + 4..]);
    }
    if reply.header("transfer-encoding") == Some("chunked") {
        reply.body = dechunk(&reply.body);
    }
    reply
}

fn dechunk(mut bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    while let Some(at) = bytes.windows(2).position(|w| w == b"\r\n") {
        let size = usize::from_str_radix(std::str::from_utf8(&bytes[..at]).unwrap(), 16).unwrap();
        out.extend_from_slice(&bytes[at + 2..at + 2 + size]);
        bytes = &bytes[at + 4 + size..];
    }
    out
}
