//! Streams a range scan as gRPC messages.
//!
//! Entries are encoded directly as `RangeResponse` bytes during the scan, so each value is copied only once, from its
//! block into the message. The blocking pool renders one chunk while the previous one is sent, then waits for the
//! client. A slow reader therefore holds two chunks and a snapshot. The scan is dropped when the client disconnects.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use firn_service::error::{Error, Result};
use firn_service::range::EntryRef;
use firn_service::request::scan::{RangeQuery, RangeScan, Sink};
use prost::Message as _;
use prost::encoding::{WireType, encoded_len_varint, key_len};
use tokio::sync::OwnedSemaphorePermit;
use tonic::codegen::tokio_stream::Stream;
use tonic::{Response, Status};

use crate::grpc::proto::{
    RangeRequest, RangeResponse, ReleaseSnapshotRequest, ReleaseSnapshotResponse,
};
use crate::grpc::streaming::{self, ResponseStream};
use crate::grpc::unary::{PREFIX_BYTES, finish_message};
use crate::grpc::{BufferedCall, Reply, kv, subject};
use crate::http::RequestHandler;
use crate::http::filling::Filling;
use crate::http::request::Request;
use crate::http::subject::Keys;

/// Target size of a message. A single entry may exceed it.
const CHUNK_BYTES: usize = 128 << 10;

// Field numbers of `RangeResponse` and `Entry`. A test checks them against the generated code.
const ENTRIES: u32 = 1;
const NEXT_CURSOR: u32 = 2;
const KEY: u32 = 1;
const VALUE: u32 = 2;
const VERSION: u32 = 3;
const EXPIRES_AT_MS: u32 = 4;
const TYPE: u32 = 5;

/// Serves `KV.Range`.
pub(crate) async fn call(frontend: Arc<RequestHandler>, call: BufferedCall<'_>) -> Reply {
    streaming::serve::<Chunks>(frontend, call).await
}

/// Serves `KV.ReleaseSnapshot`.
pub(crate) async fn release(
    frontend: &RequestHandler,
    request: ReleaseSnapshotRequest,
) -> Result<ReleaseSnapshotResponse> {
    frontend.service.release_snapshot(&request.snapshot).await;
    Ok(ReleaseSnapshotResponse {})
}

impl ResponseStream for Chunks {
    type Message = RangeRequest;

    async fn start(
        frontend: &RequestHandler,
        request: RangeRequest,
        running: Arc<Request>,
    ) -> Result<Response<Self>> {
        let scan = open(frontend, request, &running).await?;
        // Counted as cancelled unless the stream reaches its end.
        running.set_code("cancelled");
        let state = fill(Box::new(scan), &running);
        Ok(Response::new(Self {
            state,
            running,
            reservation: None,
        }))
    }
}

async fn open(
    frontend: &RequestHandler,
    request: RangeRequest,
    running: &Request,
) -> Result<RangeScan<ProtoSink>> {
    let consistency = kv::consistency(request.consistency)?;
    let query = RangeQuery {
        namespace: subject::namespace(&request.namespace).to_owned(),
        range: subject::range(request.range),
        reverse: request.reverse,
        keys_only: request.keys_only,
        limit: request.limit,
        max_bytes: request.max_bytes,
        cursor: (!request.cursor.is_empty()).then_some(request.cursor),
        both_ways: request.both_ways,
        consistency,
        snapshot: request.snapshot,
        count_only: request.count_only,
        fingerprint: request.fingerprint,
        ..RangeQuery::default()
    };
    running.set_subject(&query.namespace, Keys::of_range(&query.range));
    frontend.service.stream(query, ProtoSink::default()).await
}

/// The fields of the last message besides its entries.
fn summary(scan: &RangeScan<ProtoSink>) -> RangeResponse {
    RangeResponse {
        entries: Vec::new(),
        next_cursor: scan.next_cursor().unwrap_or_default().to_owned(),
        previous_cursor: scan.previous_cursor().unwrap_or_default().to_owned(),
        count: scan.query().count_only.then(|| scan.count()),
        snapshot: scan.snapshot_id().unwrap_or_default(),
        watch_token: scan.watch_token().unwrap_or_default().to_owned(),
        fingerprint: scan.fingerprint().unwrap_or_default(),
    }
}

/// Renders entries as the field `entries` of a `RangeResponse`.
#[derive(Clone, Debug)]
struct ProtoSink {
    /// Begins with room for the message's prefix.
    out: Vec<u8>,
}

impl Default for ProtoSink {
    fn default() -> Self {
        Self {
            out: vec![0; PREFIX_BYTES],
        }
    }
}

impl Sink for ProtoSink {
    #[inline]
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()> {
        let value = entry.value.unwrap_or_default();
        let bytes_len = |bytes: &[u8]| match bytes.len() {
            0 => 0,
            len => key_len(KEY) + encoded_len_varint(len as u64) + len,
        };
        let number_len = |number: u64| key_len(KEY) + encoded_len_varint(number);
        let len = bytes_len(entry.key)
            + bytes_len(value)
            + number_len(entry.version)
            + entry.expires_at_ms.map_or(0, number_len)
            + bytes_len(entry.kind.unwrap_or_default().as_bytes());
        let out = &mut self.out;
        out.reserve(len + 16);
        push_tag(ENTRIES, WireType::LengthDelimited, out);
        push_varint(len as u64, out);
        for (field, bytes) in [(KEY, entry.key), (VALUE, value)] {
            if !bytes.is_empty() {
                push_bytes(field, bytes, out);
            }
        }
        push_tag(VERSION, WireType::Varint, out);
        push_varint(entry.version, out);
        if let Some(at) = entry.expires_at_ms {
            push_tag(EXPIRES_AT_MS, WireType::Varint, out);
            push_varint(at, out);
        }
        if let Some(kind) = entry.kind {
            push_bytes(TYPE, kind.as_bytes(), out);
        }
        Ok(())
    }

    fn expect_bytes(&mut self, bytes: usize) {
        // Reserve 50 % more, for the overhead of encoding each entry.
        self.out.reserve(bytes + bytes / 2);
    }

    fn waiting_bytes(&self) -> usize {
        self.out.len() - PREFIX_BYTES
    }
}

/// prost's own functions write through `BufMut`, which costs several times as much.
#[inline(always)]
fn push_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline(always)]
fn push_tag(field: u32, wire_type: WireType, out: &mut Vec<u8>) {
    push_varint(u64::from(field << 3 | wire_type as u32), out);
}

#[inline(always)]
fn push_bytes(field: u32, bytes: &[u8], out: &mut Vec<u8>) {
    push_tag(field, WireType::LengthDelimited, out);
    push_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// The stream of response messages, produced at the client's pace.
struct Chunks {
    state: State,
    running: Arc<Request>,
    /// Memory for the last message, until the transport asks for the next.
    reservation: Option<OwnedSemaphorePermit>,
}

enum State {
    Rendering(Filling<ProtoSink>),
    /// The scan has failed because a shard is unreachable or memory is short. Its last entries and its cursor were
    /// sent, and this error is next.
    Failed(Error),
    Done,
}

fn fill(scan: Box<RangeScan<ProtoSink>>, running: &Arc<Request>) -> State {
    State::Rendering(Filling::start(scan, CHUNK_BYTES, Some(running)))
}

impl Chunks {
    fn fail(&self, error: &Error) -> Poll<Option<std::result::Result<Bytes, Status>>> {
        Poll::Ready(Some(Err(streaming::fail(&self.running, error))))
    }
}

impl Stream for Chunks {
    type Item = std::result::Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.reservation = None;
        match std::mem::replace(&mut self.state, State::Done) {
            State::Done => Poll::Ready(None),
            State::Failed(error) => self.fail(&error),
            State::Rendering(mut job) => {
                let Poll::Ready(finished) = Pin::new(&mut job).poll(cx) else {
                    self.state = State::Rendering(job);
                    return Poll::Pending;
                };
                let (mut scan, outcome) = match finished {
                    Ok(filled) => filled,
                    Err(error) => return self.fail(&error),
                };
                let mut chunk = std::mem::take(&mut scan.sink).out;
                self.reservation = scan.take_reservation();
                if let Err(error) = outcome {
                    let Some(cursor) = scan.next_cursor() else {
                        return self.fail(&error);
                    };
                    push_bytes(NEXT_CURSOR, cursor.as_bytes(), &mut chunk);
                    self.state = State::Failed(error);
                    return Poll::Ready(Some(finish_message(chunk)));
                }
                if scan.is_done() {
                    self.running.set_code("ok");
                    chunk.extend(summary(&scan).encode_to_vec());
                    // An empty range without a summary is an empty stream.
                    return Poll::Ready(
                        (chunk.len() > PREFIX_BYTES).then(|| finish_message(chunk)),
                    );
                }
                self.state = fill(scan, &self.running);
                Poll::Ready(Some(finish_message(chunk)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::proto::Entry;

    #[test]
    fn rendering_matches_the_generated_codec() {
        let entries: Vec<_> = [
            (&b"a"[..], &b"value"[..], 1, None, ""),
            (b"", b"", 300, Some(0), ""),
            (b"\xff\x00", &[7; 300], u64::MAX, Some(u64::MAX), "hash"),
        ]
        .into_iter()
        .map(|(key, value, version, expires_at_ms, kind)| Entry {
            key: Bytes::from_static(key),
            value: Bytes::copy_from_slice(value),
            version,
            expires_at_ms,
            r#type: kind.into(),
        })
        .collect();
        let mut sink = ProtoSink::default();
        for entry in &entries {
            sink.entry(EntryRef {
                is_typed: !entry.r#type.is_empty(),
                kind: ["hash"].into_iter().find(|kind| *kind == entry.r#type),
                key: &entry.key,
                value: Some(&entry.value),
                version: entry.version,
                expires_at_ms: entry.expires_at_ms,
            })
            .unwrap();
        }
        push_bytes(NEXT_CURSOR, b"cursor", &mut sink.out);
        let message = RangeResponse {
            entries,
            next_cursor: "cursor".into(),
            ..RangeResponse::default()
        };
        assert_eq!(
            RangeResponse::decode(&sink.out[PREFIX_BYTES..]).unwrap(),
            message
        );
        assert_eq!(sink.out[PREFIX_BYTES..], message.encode_to_vec());
    }
}
