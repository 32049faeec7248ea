//! A minimal HTTP/1.1 client for replies with a `Content-Length`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::{ErrorReply, Result};

/// A request's method, target and body.
pub(crate) type Request = (&'static str, String, String);

pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns the body of the reply. Fails unless its status is a success.
    pub(crate) fn send(&mut self, (method, target, body): &Request) -> Result<Vec<u8>> {
        let length = body.len();
        let request = format!(
            "{method} {target} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        self.0.get_mut().write_all(request.as_bytes())?;
        let (mut status, mut line, mut length) = (String::new(), String::new(), 0);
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
