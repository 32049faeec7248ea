//! Renders JSON strings and range scans as the imitated stores did.
//!
//! The dialects have no limit on ranges, so ranges are streamed. The first chunk is rendered before the response
//! starts. If it holds the whole range, the response has a `Content-Length`. Otherwise the rest follows in chunks. An
//! error in mid-stream aborts the connection, which a client can distinguish from a normal end.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use firn_api::text;
use firn_service::Service;
use firn_service::error::Result;
use firn_service::range::EntryRef;
use firn_service::request::scan::{RangeQuery, RangeScan, Sink};

use crate::http::body::{Chunks, ReplyBody};
use crate::http::filling::{Filling, RenderedChunk};
use crate::http::request::Request;

/// Writes a JSON string that is safe to embed in HTML: `<`, `>`, `&`, U+2028 and U+2029 are escaped. Invalid UTF-8
/// becomes U+FFFD.
pub(crate) fn push_html_safe(out: &mut Vec<u8>, bytes: &[u8]) {
    push_escaped(out, bytes, |out, c| {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                push_unit(out, c as u32, b"0123456789abcdef")
            }
            '\u{8}' => out.extend_from_slice(b"\\b"),
            '\u{c}' => out.extend_from_slice(b"\\f"),
            _ => return false,
        }
        true
    });
}

/// Writes an ASCII-only JSON string, with HTML special characters escaped.
pub(crate) fn push_ascii(out: &mut Vec<u8>, bytes: &[u8]) {
    push_escaped(out, bytes, |out, c| {
        match c {
            '\u{8}' => out.extend_from_slice(b"\\b"),
            '\u{c}' => out.extend_from_slice(b"\\f"),
            '\t' | '\n' | '\r' | '\\' => return false,
            '"' | '&' | '\'' | '+' | '<' | '>' | '`' | '\0'..='\u{1f}' | '\u{7f}'.. => {
                let mut units = [0; 2];
                for &mut unit in c.encode_utf16(&mut units) {
                    push_unit(out, u32::from(unit), b"0123456789ABCDEF");
                }
            }
            _ => return false,
        }
        true
    });
}

/// Writes a JSON string with minimal escaping.
pub(crate) fn push_plain(out: &mut Vec<u8>, bytes: &[u8]) {
    push_escaped(out, bytes, |out, c| {
        match c {
            '\u{8}' => out.extend_from_slice(b"\\b"),
            '\u{c}' => out.extend_from_slice(b"\\f"),
            _ => return false,
        }
        true
    });
}

/// Writes a JSON string. `special` sees each character first, and returns `true` if it wrote the character.
fn push_escaped(out: &mut Vec<u8>, bytes: &[u8], special: fn(&mut Vec<u8>, char) -> bool) {
    out.push(b'"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if special(out, c) {
                continue;
            }
            match c {
                '"' => out.extend_from_slice(b"\\\""),
                '\\' => out.extend_from_slice(b"\\\\"),
                '\n' => out.extend_from_slice(b"\\n"),
                '\r' => out.extend_from_slice(b"\\r"),
                '\t' => out.extend_from_slice(b"\\t"),
                '\0'..='\u{1f}' => push_unit(out, c as u32, b"0123456789abcdef"),
                _ => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        if !chunk.invalid().is_empty() && !special(out, char::REPLACEMENT_CHARACTER) {
            out.extend_from_slice("\u{fffd}".as_bytes());
        }
    }
    out.push(b'"');
}

fn push_unit(out: &mut Vec<u8>, unit: u32, digits: &[u8; 16]) {
    out.extend_from_slice(b"\\u");
    for shift in [12, 8, 4, 0] {
        out.push(digits[(unit >> shift & 15) as usize]);
    }
}

/// The JSON format of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// `{"a":"1"}` and a newline.
    Object,
    /// Like `Object`, with values in base64. Entries with empty values are omitted.
    Base64Object,
    /// `["1"]`, in ASCII.
    Values,
    /// `{"data":[{"key":"a","value":"1"}]}`
    Data,
}

impl Shape {
    fn delimiters(self) -> (&'static [u8], &'static [u8]) {
        match self {
            Self::Object | Self::Base64Object => (b"{", b"}\n"),
            Self::Values => (b"[", b"]"),
            Self::Data => (b"{\"data\":[", b"]}"),
        }
    }
}

/// Renders entries in the JSON format of a `Shape`.
#[derive(Clone, Debug)]
pub(crate) struct Rows {
    shape: Shape,
    out: Vec<u8>,
    first: bool,
}

impl Sink for Rows {
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()> {
        // The dialects cannot represent collections such as hashes.
        if entry
            .kind
            .is_some_and(|kind| kind != firn_api::http::DOCUMENT_TYPE)
        {
            return Ok(());
        }
        let key = entry.key;
        let value = entry.value.unwrap_or_default();
        if self.shape == Shape::Base64Object && value.is_empty() {
            return Ok(());
        }
        if !std::mem::take(&mut self.first) {
            self.out.push(b',');
        }
        let out = &mut self.out;
        match self.shape {
            Shape::Object => {
                push_html_safe(out, key);
                out.push(b':');
                push_html_safe(out, value);
            }
            Shape::Base64Object => {
                push_html_safe(out, key);
                out.extend_from_slice(b":\"");
                out.extend_from_slice(text::base64_encode(value).as_bytes());
                out.push(b'"');
            }
            Shape::Values => push_ascii(out, value),
            Shape::Data => push_pair(out, key, value, push_plain),
        }
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.out.len()
    }
}

/// `{"key":"a","value":"1"}`
pub(crate) fn push_pair(
    out: &mut Vec<u8>,
    key: &[u8],
    value: &[u8],
    push: fn(&mut Vec<u8>, &[u8]),
) {
    out.extend_from_slice(b"{\"key\":");
    push(out, key);
    out.extend_from_slice(b",\"value\":");
    push(out, value);
    out.push(b'}');
}

/// Bytes rendered at a time. At most two chunks are in memory.
const CHUNK_BYTES: usize = 128 << 10;

/// Renders a range as a complete body if it is small, and as a stream otherwise.
pub(crate) async fn range(service: &Service, query: RangeQuery, shape: Shape) -> Result<ReplyBody> {
    let (begin, _) = shape.delimiters();
    let sink = Rows {
        shape,
        out: begin.to_vec(),
        first: true,
    };
    let scan = Box::new(service.stream(query, sink).await?);
    let (chunk, rest) = take(scan.fill_async(CHUNK_BYTES).await)?;
    // The original store always sent this format with chunked encoding.
    if rest.is_none() && shape != Shape::Values {
        return Ok(ReplyBody::full(chunk));
    }
    let state = rest.map_or(State::Done, State::Idle);
    Ok(ReplyBody::chunks(Box::new(Stream {
        ready: chunk,
        state,
    })))
}

/// Renders an empty range.
pub(crate) fn empty_range(shape: Shape) -> ReplyBody {
    let (begin, end) = shape.delimiters();
    let both = [begin, end].concat();
    match shape {
        Shape::Values => ReplyBody::chunks(Box::new(Chunked(both.into()))),
        _ => ReplyBody::full(both),
    }
}

/// Takes the rendered bytes from a scan, and returns the scan too if it is not finished.
fn take(rendered: RenderedChunk<Rows>) -> Result<(Bytes, Option<Box<RangeScan<Rows>>>)> {
    let (mut scan, outcome) = rendered?;
    outcome?;
    let mut chunk = std::mem::take(&mut scan.sink.out);
    if scan.is_done() {
        chunk.extend_from_slice(scan.sink.shape.delimiters().1);
        return Ok((chunk.into(), None));
    }
    scan.sink.out = Vec::with_capacity(CHUNK_BYTES + 4096);
    Ok((chunk.into(), Some(scan)))
}

/// The remainder of a range being streamed. It occupies no thread while the socket is full, and dropping it frees the
/// scan.
#[derive(Debug)]
struct Stream {
    ready: Bytes,
    state: State,
}

#[derive(Debug)]
enum State {
    Idle(Box<RangeScan<Rows>>),
    Rendering(Filling<Rows>),
    Done,
}

impl Chunks for Stream {
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        request: Option<&Arc<Request>>,
    ) -> Poll<io::Result<Bytes>> {
        loop {
            if !self.ready.is_empty() {
                return Poll::Ready(Ok(std::mem::take(&mut self.ready)));
            }
            match std::mem::replace(&mut self.state, State::Done) {
                State::Done => return Poll::Ready(Ok(Bytes::new())),
                State::Idle(scan) => {
                    let job = Filling::start(scan, CHUNK_BYTES, request);
                    self.state = State::Rendering(job);
                }
                State::Rendering(mut job) => {
                    let Poll::Ready(filled) = Pin::new(&mut job).poll(cx) else {
                        self.state = State::Rendering(job);
                        return Poll::Pending;
                    };
                    let (chunk, rest) = take(filled).map_err(|error| {
                        error.log("range stream aborted");
                        io::Error::other(error)
                    })?;
                    self.ready = chunk;
                    self.state = rest.map_or(State::Done, State::Idle);
                }
            }
        }
    }

    fn ready_bytes(&self) -> usize {
        // One chunk, or one entry if that is larger.
        self.ready.len()
    }
}

/// A body that is sent in chunks although its length is known.
#[derive(Debug)]
pub(crate) struct Chunked(pub(crate) Bytes);

impl Chunks for Chunked {
    fn poll_chunk(
        &mut self,
        _: &mut Context<'_>,
        _: Option<&Arc<Request>>,
    ) -> Poll<io::Result<Bytes>> {
        Poll::Ready(Ok(std::mem::take(&mut self.0)))
    }

    fn ready_bytes(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Push = fn(&mut Vec<u8>, &[u8]);

    fn pushed(push: Push, bytes: &[u8]) -> String {
        let mut out = Vec::new();
        push(&mut out, bytes);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn each_writer_applies_its_own_escapes() {
        let text = "<&>'\"+`\\/\u{e9}\u{1f600}\u{2028}\u{7f}\u{8}\u{1}\n";
        assert_eq!(
            pushed(push_html_safe, text.as_bytes()),
            "\"\\u003c\\u0026\\u003e'\\\"+`\\\\/\u{e9}\u{1f600}\\u2028\u{7f}\\b\\u0001\\n\""
        );
        assert_eq!(
            pushed(push_ascii, text.as_bytes()),
            "\"\\u003C\\u0026\\u003E\\u0027\\u0022\\u002B\\u0060\\\\/\\u00E9\\uD83D\\uDE00\\u2028\\u007F\\b\\u0001\\n\""
        );
        assert_eq!(
            pushed(push_plain, text.as_bytes()),
            "\"<&>'\\\"+`\\\\/\u{e9}\u{1f600}\u{2028}\u{7f}\\b\\u0001\\n\""
        );
        assert_eq!(pushed(push_plain, b"\xff"), "\"\u{fffd}\"");
        assert_eq!(pushed(push_ascii, b"\xff"), "\"\\uFFFD\"");
    }

    proptest! {
        #[test]
        fn arbitrary_text_renders_as_valid_json(text in any::<String>()) {
            for push in [push_html_safe as Push, push_ascii, push_plain] {
                let json = pushed(push, text.as_bytes());
                prop_assert_eq!(&serde_json::from_str::<String>(&json).unwrap(), &text);
            }
        }
    }
}
