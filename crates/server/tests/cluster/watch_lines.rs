//! Reads a watch line by line.

use firn_testkit::server::{At, Store};
use firn_testkit::wait::TIMEOUT;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// An open watch over HTTP/1.0, whose body has no chunks.
pub(crate) struct Lines(BufReader<TcpStream>);

impl Lines {
    pub(crate) async fn open(store: &Store, at: At, query: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(store.protocols(at).http).await.unwrap();
        let request = format!("GET /v1/watch?{query} HTTP/1.0\r\nhost: localhost\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut lines = Self(BufReader::new(stream));
        let status = lines.text().await;
        while !lines.text().await.is_empty() {}
        assert!(status.contains(" 200"), "{status} {}", lines.text().await);
        lines
    }

    pub(crate) async fn text(&mut self) -> String {
        let mut line = String::new();
        let read = timeout(TIMEOUT, self.0.read_line(&mut line)).await;
        read.expect("no line has arrived").unwrap();
        line.trim_end().to_owned()
    }

    pub(crate) async fn line(&mut self) -> Value {
        serde_json::from_str(&self.text().await).unwrap()
    }

    /// The next line that is no progress report.
    pub(crate) async fn change(&mut self) -> Value {
        loop {
            let line = self.line().await;
            if line.get("progress").is_none() {
                return line;
            }
        }
    }

    /// The next changes, each as its operation, key and value.
    pub(crate) async fn changes(&mut self, count: usize) -> Vec<String> {
        let mut all = Vec::new();
        for _ in 0..count {
            all.push(describe(&self.change().await));
        }
        all
    }
}

pub(crate) fn describe(line: &Value) -> String {
    assert!(line["op"].is_string(), "{line}");
    let members = ["op", "key", "start", "to", "value"].map(|name| line[name].as_str());
    members.into_iter().flatten().collect::<Vec<_>>().join(" ")
}
