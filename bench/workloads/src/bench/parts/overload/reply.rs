//! Reads an HTTP/1.1 reply that arrives in pieces, and keeps only the end of its body.

use crate::Result;

/// The last value of a range is within so many bytes of the body's end.
const TAIL_BYTES: usize = 500;
const MAX_HEADERS: usize = 32;

#[derive(Clone, Copy)]
pub(super) struct Head {
    pub(super) status: u16,
    pub(super) body_bytes: usize,
    pub(super) closes: bool,
    bytes: usize,
}

impl Head {
    /// `None` if it is incomplete.
    fn parse(received: &[u8]) -> Result<Option<Self>> {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut response = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(bytes) = response.parse(received)? else {
            return Ok(None);
        };
        let mut head = Self {
            status: response.code.unwrap_or_default(),
            body_bytes: 0,
            closes: false,
            bytes,
        };
        for header in response.headers {
            if header.name.eq_ignore_ascii_case("content-length") {
                head.body_bytes = str::from_utf8(header.value)?.parse()?;
            } else if header.name.eq_ignore_ascii_case("connection") {
                head.closes = header.value.eq_ignore_ascii_case(b"close");
            } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                return Err("the generator cannot read a chunked reply".into());
            }
        }
        Ok(Some(head))
    }
}

pub(super) struct Reply {
    pub(super) head: Head,
    pub(super) tail: Vec<u8>,
}

impl Reply {
    pub(super) fn is_success(&self) -> bool {
        matches!(self.head.status, 200..300)
    }
}

/// Reads one reply.
#[derive(Default)]
pub(super) struct Reader {
    head: Option<Head>,
    received_bytes: usize,
    /// All bytes until the head is complete, and then the last ones.
    kept: Vec<u8>,
}

fn last(bytes: &[u8], count: usize) -> &[u8] {
    &bytes[bytes.len().saturating_sub(count)..]
}

impl Reader {
    /// Returns the reply if this piece completes it.
    pub(super) fn push(&mut self, piece: &[u8]) -> Result<Option<Reply>> {
        self.received_bytes += piece.len();
        if self.head.is_some() {
            self.kept.extend(last(piece, TAIL_BYTES));
        } else {
            self.kept.extend(piece);
            self.head = Head::parse(&self.kept)?;
        }
        let Some(head) = self.head else {
            return Ok(None);
        };
        self.kept = last(&self.kept, TAIL_BYTES.min(head.body_bytes)).to_vec();
        if self.received_bytes < head.bytes + head.body_bytes {
            return Ok(None);
        }
        let tail = std::mem::take(&mut self.kept);
        Ok(Some(Reply { head, tail }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::noise;

    #[test]
    fn a_reply_is_whole_only_with_its_last_piece() {
        let body = noise(1, 700);
        let text =
            format!("HTTP/1.1 503 Busy\r\nConnection: close\r\nContent-Length: 700\r\n\r\n{body}");
        for size in 1..=text.len() {
            let mut reader = Reader::default();
            let mut reply = None;
            for piece in text.as_bytes().chunks(size) {
                assert!(reply.is_none());
                reply = reader.push(piece).unwrap();
            }
            let reply = reply.unwrap();
            assert_eq!(reply.head.status, 503);
            assert!(reply.head.closes);
            assert_eq!(reply.tail, last(body.as_bytes(), TAIL_BYTES));
        }
    }
}
