//! An HTTP server for tests, which hands each request to the test and sends what the test tells it to.
//!
//! It answers probes by itself, and lists the client's first attempts in them. So no attempt is given up for silence,
//! however slow the machine is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::Problem;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::task::Task;

/// Only a test that fails waits for so long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
const LISTED_ATTEMPTS: u64 = 256;

pub(crate) struct Mock {
    pub(crate) address: String,
    requests: mpsc::UnboundedReceiver<Request>,
    lists_attempts: Arc<AtomicBool>,
    _acceptor: Task,
}

impl Mock {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, requests) = mpsc::unbounded_channel();
        let lists_attempts = Arc::new(AtomicBool::new(true));
        let inbox = Inbox {
            sender,
            lists_attempts: Arc::clone(&lists_attempts),
        };
        let acceptor = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(inbox.clone().read_request(BufReader::new(stream)));
            }
        });
        Self {
            address,
            requests,
            lists_attempts,
            _acceptor: Task(acceptor),
        }
    }

    pub(crate) async fn next(&mut self) -> Request {
        timeout(TIMEOUT, self.requests.recv())
            .await
            .unwrap()
            .unwrap()
    }

    /// Makes the probes list no attempt, so that the client gives up those without a response.
    pub(crate) fn forget_attempts(&self) {
        self.lists_attempts.store(false, Ordering::Relaxed);
    }
}

#[derive(Clone)]
struct Inbox {
    sender: mpsc::UnboundedSender<Request>,
    lists_attempts: Arc<AtomicBool>,
}

impl Inbox {
    async fn read_request(self, mut stream: BufReader<TcpStream>) -> Option<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).await.ok()? == 0 {
                return None;
            }
        }
        let mut request = Request {
            line: head.split_once(" HTTP/")?.0.to_owned(),
            head,
            body: Vec::new(),
            stream,
            inbox: self.clone(),
        };
        let length = request
            .header("content-length")
            .map_or(0, |it| it.parse().unwrap());
        request.body.resize(length, 0);
        request.stream.read_exact(&mut request.body).await.ok()?;
        if request.line != "GET /livez" {
            return self.sender.send(request).ok();
        }
        let mut listed = Vec::new();
        if self.lists_attempts.load(Ordering::Relaxed) {
            listed.extend((0..LISTED_ATTEMPTS).map(|number| number.to_string()));
        }
        let listed = listed.join(",");
        request
            .write(&format!("HTTP/1.1 204 OK\r\nkv-calls: {listed}\r\n\r\n"))
            .await;
        Some(())
    }
}

/// Dropping this closes its connection.
pub(crate) struct Request {
    /// The method and the target.
    pub(crate) line: String,
    head: String,
    pub(crate) body: Vec<u8>,
    stream: BufReader<TcpStream>,
    inbox: Inbox,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// The operations of a group or a batch.
    pub(crate) fn ops(&self) -> Vec<Value> {
        let body: Value = serde_json::from_slice(&self.body).expect(&self.line);
        body["ops"].as_array().unwrap().clone()
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        let key_of = |op: &Value| op["key"].as_str().unwrap().to_owned();
        self.ops().iter().map(key_of).collect()
    }

    async fn write(&mut self, text: &str) {
        // A test may have made the client close the connection.
        let _ = self.stream.write_all(text.as_bytes()).await;
    }

    fn read_next(self) {
        tokio::spawn(self.inbox.read_request(self.stream));
    }

    /// Each line of `headers` ends with CRLF.
    pub(crate) async fn respond(mut self, status: u16, headers: &str, body: &str) {
        let length = body.len();
        let head = format!("HTTP/1.1 {status} Mock\r\n{headers}content-length: {length}\r\n\r\n");
        self.write(&(head + body)).await;
        self.read_next();
    }

    pub(crate) async fn refuse(self, code: Code) {
        self.respond(code.http_status(), "", &problem(code).to_string())
            .await;
    }

    /// Answers a put or a delete that has come alone.
    pub(crate) async fn acknowledge(self) {
        self.respond(200, "kv-version: 1\r\nkv-durability: sync\r\n", "")
            .await;
    }

    /// Answers a get that has come alone.
    pub(crate) async fn return_value(self, value: &str) {
        self.respond(200, "etag: \"1\"\r\n", value).await;
    }

    /// Begins the reply to a group.
    pub(crate) async fn begin_lines(&mut self) {
        let headers = "kv-durability: sync\r\nkv-group-ids: welcome\r\ntransfer-encoding: chunked";
        self.write(&format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n"))
            .await;
    }

    pub(crate) async fn send_line(&mut self, line: Value) {
        let line = format!("{line}\n");
        self.write(&format!("{:x}\r\n{line}\r\n", line.len())).await;
    }

    /// Answers a whole group. `line_of` returns the line of an operation, without the index.
    pub(crate) async fn answer_each(self, line_of: impl Fn(&Value) -> Value) {
        let mut body = String::new();
        for (index, op) in self.ops().iter().enumerate() {
            let mut line = line_of(op);
            line["index"] = index.into();
            body += &format!("{line}\n");
        }
        let headers = "kv-durability: sync\r\nkv-group-ids: welcome\r\n";
        self.respond(200, headers, &body).await;
    }

    /// Lets a whole group succeed. The value of each key is the key.
    pub(crate) async fn answer_all(self) {
        self.answer_each(|op| match op["op"].as_str() {
            Some("get") => json!({"entry": {"value": op["key"], "version": 1}}),
            _ => json!({"version": 1}),
        })
        .await;
    }

    /// Waits until the client has closed the connection.
    pub(crate) async fn closed(mut self) {
        let read = timeout(TIMEOUT, self.stream.read(&mut [0])).await.unwrap();
        assert_eq!(read.unwrap_or(0), 0);
    }
}

pub(crate) fn problem(code: Code) -> Value {
    let mut problem = Problem::new(code, "refused");
    problem.retry_after_ms = code.is_transient().then_some(1);
    serde_json::to_value(problem).unwrap()
}
