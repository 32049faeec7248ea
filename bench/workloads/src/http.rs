//! A minimal HTTP/1.1 client for replies with a `Content-Length`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::{ErrorReply, Result};

/// A request's method, target and body.
pub(crate) type Request = (&'static str, String, String);

/// The text of a request. Each of the further `headers` ends its line.
pub(crate) fn encode(request: &Request, headers: &str) -> String {
    let (method, target, body) = request;
    let length = body.len();
    format!(
        "{method} {target} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    )
}

pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn open(address: &str) -> Result<Self> {
        Self::open_with(address, Duration::from_secs(60))
    }

    /// The `timeout` is that of each read.
    pub(crate) fn open_with(address: &str, timeout: Duration) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns the body of the reply. Fails unless its status is a success.
    pub(crate) fn send(&mut self, request: &Request) -> Result<Vec<u8>> {
        self.send_with(request, "")
    }

    /// Like [`Connection::send`], with more headers, each of which ends its line.
    pub(crate) fn send_with(&mut self, request: &Request, headers: &str) -> Result<Vec<u8>> {
        let (method, target, _) = request;
        let request = encode(request, headers);
        self.0.get_mut().write_all(request.as_bytes())?;
        let mut status = String::new();
        let mut line = String::new();
        let mut length = 0;
        if self.0.read_line(&mut status)? == 0 {
            return Err("the server closed the connection".into());
        }
        while self.0.read_line(&mut line)? > 2 {
            line.make_ascii_lowercase();
            if let Some(value) = line.strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
            line.clear();
        }
        let mut reply = vec![0; length];
        self.0.read_exact(&mut reply)?;
        if status.starts_with("HTTP/1.1 2") {
            Ok(reply)
        } else {
            let status = status.trim_end();
            let reply = String::from_utf8_lossy(&reply);
            Err(ErrorReply(format!("{method} {target}: {status} {reply}")).into())
        }
    }
}
