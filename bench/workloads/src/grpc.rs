//! A minimal gRPC client with one call in flight, whose request fits into one HTTP/2 frame.
//!
//! It does not decode the headers of a reply. A unary call has failed exactly if its reply has no message. The caller
//! must check that a streamed reply is complete.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::{ErrorReply, Result};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW: usize = 65_535;
const SETTING_STREAM_WINDOW: &[u8] = &[0, 4];
/// The largest reply. The connection's window is twice that, and so much is granted again when it has been used.
const MAX_REPLY_BYTES: usize = 1 << 20;

const INDEXED_HEADER: u8 = 0x80;
const NEW_HEADER: u8 = 0x40;
const FIRST_DYNAMIC_INDEX: u8 = 62;

#[allow(clippy::big_endian_bytes, reason = "the byte order of HTTP/2")]
fn big_endian(number: usize) -> [u8; 4] {
    (number as u32).to_be_bytes()
}

fn number(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |high, byte| high << 8 | usize::from(*byte))
}

/// Encodes a protobuf field of bytes, or of a message, whose tag is below 16.
pub(crate) fn field(tag: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    const LENGTH_DELIMITED: u8 = 2;
    const MORE: u8 = 0x80;
    let mut len = bytes.as_ref().len();
    let mut encoded = Vec::with_capacity(len + 4);
    encoded.push(tag << 3 | LENGTH_DELIMITED);
    while len >= MORE.into() {
        encoded.push(len as u8 | MORE);
        len >>= 7;
    }
    encoded.push(len as u8);
    encoded.extend(bytes.as_ref());
    encoded
}

pub(crate) struct Channel {
    socket: BufReader<TcpStream>,
    /// Frames that leave with the next request.
    unsent: Vec<u8>,
    next_stream: usize,
    send_window: usize,
    /// Bytes of data since the last grant.
    received: usize,
    /// HPACK's dynamic table, newest first. These few headers never fill it.
    headers: Vec<[&'static str; 2]>,
}

impl Channel {
    pub(crate) fn open(address: &str, timeout: Duration) -> Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        let mut channel = Self {
            socket: BufReader::new(socket),
            unsent: PREFACE.to_vec(),
            next_stream: 1,
            send_window: INITIAL_WINDOW,
            received: 0,
            headers: Vec::new(),
        };
        channel.queue(
            SETTINGS,
            0,
            0,
            &[SETTING_STREAM_WINDOW, &big_endian(MAX_REPLY_BYTES)].concat(),
        );
        channel.queue(WINDOW_UPDATE, 0, 0, &big_endian(2 * MAX_REPLY_BYTES));
        channel.flush()?;
        channel.read_frame(0, &mut Vec::new())?;
        Ok(channel)
    }

    /// Returns the messages of the reply, each with its prefix.
    pub(crate) fn call(&mut self, path: &'static str, message: &[u8]) -> Result<Vec<u8>> {
        const UNCOMPRESSED: &[u8] = &[0];
        let stream = self.next_stream;
        self.next_stream += 2;
        let body = [UNCOMPRESSED, &big_endian(message.len()), message].concat();
        let mut reply = Vec::new();
        while self.send_window < body.len() {
            self.read_frame(stream, &mut reply)?;
        }
        self.send_window -= body.len();
        let headers = self.encode_headers(path);
        self.queue(HEADERS, END_HEADERS, stream, &headers);
        self.queue(DATA, END_STREAM, stream, &body);
        self.flush()?;
        while !self.read_frame(stream, &mut reply)? {}
        self.received += reply.len();
        if self.received >= MAX_REPLY_BYTES {
            self.received -= MAX_REPLY_BYTES;
            self.queue(WINDOW_UPDATE, 0, 0, &big_endian(MAX_REPLY_BYTES));
        }
        if reply.is_empty() {
            return Err(ErrorReply(format!("{path} failed")).into());
        }
        Ok(reply)
    }

    fn encode_headers(&mut self, path: &'static str) -> Vec<u8> {
        let mut block = Vec::new();
        for header in [
            [":method", "POST"],
            [":scheme", "http"],
            [":authority", "localhost"],
            [":path", path],
            ["content-type", "application/grpc"],
            ["te", "trailers"],
        ] {
            if let Some(age) = self.headers.iter().position(|known| *known == header) {
                block.push(INDEXED_HEADER | (FIRST_DYNAMIC_INDEX + age as u8));
                continue;
            }
            self.headers.insert(0, header);
            block.push(NEW_HEADER);
            for text in header {
                block.push(text.len() as u8);
                block.extend(text.bytes());
            }
        }
        block
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: usize, payload: &[u8]) {
        self.unsent.extend(&big_endian(payload.len())[1..]);
        self.unsent.extend([kind, flags]);
        self.unsent.extend(big_endian(stream));
        self.unsent.extend(payload);
    }

    fn flush(&mut self) -> Result {
        self.socket.get_mut().write_all(&self.unsent)?;
        self.unsent.clear();
        Ok(())
    }

    /// Returns whether the frame ends `stream`.
    fn read_frame(&mut self, stream: usize, reply: &mut Vec<u8>) -> Result<bool> {
        let mut head = [0; 9];
        self.socket.read_exact(&mut head)?;
        let mut payload = vec![0; number(&head[..3])];
        self.socket.read_exact(&mut payload)?;
        let [_, _, _, kind, flags, id @ ..] = head;
        let is_own = number(&id) == stream;
        match kind {
            DATA if is_own => reply.append(&mut payload),
            HEADERS if is_own => return Ok(flags & END_STREAM != 0),
            RST_STREAM if is_own => return Err("the server reset the call".into()),
            GOAWAY => return Err("the server closed the connection".into()),
            SETTINGS if flags & ACK == 0 => self.queue(SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => self.queue(PING, ACK, 0, &payload),
            WINDOW_UPDATE if number(&id) == 0 => self.send_window += number(&payload),
            _ => {}
        }
        Ok(false)
    }
}
