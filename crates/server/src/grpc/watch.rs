//! Streams the changefeed as gRPC messages.
//!
//! As with HTTP, a separate task ([`stream_watch`]) renders chunks and sends them to the reply. It ends when
//! the client disconnects, the server stops or the feed fails. Each chunk is an encoded `WatchResponse`. At shutdown,
//! the last message reports the progress and the status is `shutting_down`. If the feed fails, the status gives the
//! cause.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use firn_common::tasks;
use firn_engine::Change;
use firn_service::error::{Error, Result};
use firn_service::request::watch::{
    ChangeRef, Heartbeat, Progress, Reservation, Reservations, Sink, StreamEncoder, WatchClient,
    WatchQuery,
};
use firn_service::shard::watch::stream_watch;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::Stream;
use tonic::{Response, Status};

use crate::grpc::proto::watch_event::{self, Delete, DeleteRange, DropNamespace, Put};
use crate::grpc::proto::{WatchEvent, WatchRequest};
use crate::grpc::streaming::{self, ResponseStream};
use crate::grpc::unary::{PREFIX_BYTES, finish_message};
use crate::grpc::{BufferedCall, Reply, subject};
use crate::http::RequestHandler;
use crate::http::request::Request;

// Field numbers of `WatchResponse`. A test checks them against the generated code.
const EVENTS: u32 = 1;
const PROGRESS: u32 = 2;
const TOKEN: u32 = 3;
const UNREACHABLE_SHARDS: u32 = 4;

/// Serves `KV.Watch`.
pub(crate) async fn call(frontend: Arc<RequestHandler>, call: BufferedCall<'_>) -> Reply {
    streaming::serve::<WatchStream>(frontend, call).await
}

impl ResponseStream for WatchStream {
    type Message = WatchRequest;

    async fn start(
        frontend: &RequestHandler,
        request: WatchRequest,
        running: Arc<Request>,
    ) -> Result<Response<Self>> {
        let client = WatchClient::default();
        let chunks = open(frontend, request, client.clone()).await?;
        // A client disconnect is the normal end of a watch.
        running.set_code("ok");
        let mut response = Response::new(Self {
            chunks,
            running,
            reservations: Reservations::default(),
        });
        response.extensions_mut().insert(client);
        Ok(response)
    }
}

async fn open(
    frontend: &RequestHandler,
    request: WatchRequest,
    client: WatchClient,
) -> Result<mpsc::Receiver<Result<Chunk>>> {
    if request.all_namespaces && !request.namespace.is_empty() {
        let detail = "all_namespaces: cannot be combined with a namespace";
        return Err(Error::invalid(detail));
    }
    let range = subject::range(request.range);
    if range.is_empty() {
        let detail = "range: the start is not before the end";
        return Err(Error::invalid(detail));
    }
    let heartbeat = Heartbeat::every(request.heartbeat_ms.map(Duration::from_millis))
        .map_err(|e| e.about("heartbeat_ms"))?;
    let renderer = Renderer {
        out: Vec::new(),
        reservations: Reservations::default(),
        client,
        keys_only: request.keys_only,
        last_version: 0,
        last_token: String::new(),
        ended: None,
    };
    let query = WatchQuery {
        namespace: (!request.all_namespaces)
            .then(|| subject::namespace(&request.namespace).to_owned()),
        range,
        from: request.from_version,
    };
    let token = Some(request.token.as_str()).filter(|token| !token.is_empty());
    if token.is_some() && query.from.is_some() {
        let detail = "token: cannot be combined with from_version";
        return Err(Error::invalid(detail));
    }
    let feed = frontend.service.open_watch(query, token, renderer).await?;
    let (chunks, received) = mpsc::channel(1);
    tasks::spawn(stream_watch(frontend.core.clone(), feed, heartbeat, chunks));
    Ok(received)
}

/// An encoded `WatchResponse`.
#[derive(Debug)]
struct Chunk {
    message: Bytes,
    reservations: Reservations,
}

/// Renders changes as the field `events` of a `WatchResponse`.
#[derive(Debug)]
struct Renderer {
    out: Vec<u8>,
    reservations: Reservations,
    client: WatchClient,
    keys_only: bool,
    /// The version and the token of the last change.
    last_version: u64,
    last_token: String,
    ended: Option<Error>,
}

impl Sink for Renderer {
    fn wants_values(&self) -> bool {
        !self.keys_only
    }

    fn wants_tokens(&self) -> bool {
        true
    }

    fn hold(&mut self, reservation: &Reservation) {
        self.reservations.add(reservation);
    }

    fn client(&self) -> WatchClient {
        self.client.clone()
    }

    fn change(&mut self, change: ChangeRef<'_>) -> Result<()> {
        let bytes = Bytes::copy_from_slice;
        let kind = match change.change {
            Change::Put {
                key,
                value,
                expires_at_ms,
            } => watch_event::Change::Put(Put {
                key: bytes(key),
                value: bytes(if self.keys_only { b"" } else { value }),
                expires_at_ms,
                r#type: change.kind.unwrap_or_default().to_owned(),
            }),
            Change::Delete { key } => watch_event::Change::Delete(Delete { key: bytes(key) }),
            Change::DeleteRange { start, end } => watch_event::Change::DeleteRange(DeleteRange {
                start: bytes(start),
                end: bytes(end),
            }),
            Change::DropNamespace => watch_event::Change::DropNamespace(DropNamespace {}),
        };
        let origin = change.origin;
        let event = WatchEvent {
            shard: origin.map(|origin| origin.shard.into()),
            token: origin.map_or("", |origin| origin.token).to_owned(),
            txn: origin.and_then(|it| it.txn).unwrap_or_default().to_owned(),
            version: change.version,
            commit: change.commit,
            more: change.more,
            namespace: change.namespace.to_owned(),
            change: Some(kind),
        };
        let len = event.encoded_len();
        self.out.reserve(len + 32);
        encode_key(EVENTS, WireType::LengthDelimited, &mut self.out);
        encode_varint(len as u64, &mut self.out);
        event.encode_raw(&mut self.out);
        self.last_version = change.version;
        self.last_token = event.token;
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.out.len()
    }
}

impl StreamEncoder for Renderer {
    type Chunk = Result<Chunk>;

    fn progress(&mut self, progress: Progress<'_>) {
        encode_key(PROGRESS, WireType::Varint, &mut self.out);
        encode_varint(progress.version, &mut self.out);
        if let Some(token) = progress.token.filter(|token| !token.is_empty()) {
            prost::encoding::string::encode(TOKEN, &token.to_owned(), &mut self.out);
        }
        for &shard in progress.unreachable {
            prost::encoding::uint32::encode(UNREACHABLE_SHARDS, &shard.into(), &mut self.out);
        }
        self.last_version = 0;
    }

    fn end(&mut self, progress: Progress<'_>) {
        self.progress(progress);
        self.ended = Some(Error::shutting_down());
    }

    fn failed(&mut self, error: Error) {
        self.ended = Some(error);
    }

    fn take(&mut self) -> Option<Result<Chunk>> {
        if self.out.is_empty() {
            return self.ended.take().map(Err);
        }
        if self.last_version > 0 {
            let token = std::mem::take(&mut self.last_token);
            self.progress(Progress {
                token: Some(&token),
                ..self.last_version.into()
            });
        }
        Some(Ok(Chunk {
            message: std::mem::take(&mut self.out).into(),
            reservations: std::mem::take(&mut self.reservations),
        }))
    }
}

/// The stream of response messages, produced at the client's pace.
struct WatchStream {
    chunks: mpsc::Receiver<Result<Chunk>>,
    /// The memory reserved for the last message. It is released when the transport asks for the next one, which shows
    /// that the last one was passed on.
    reservations: Reservations,
    running: Arc<Request>,
}

impl Stream for WatchStream {
    type Item = std::result::Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.reservations = Reservations::default();
        let next = std::task::ready!(self.chunks.poll_recv(cx));
        // The channel closed without a final error: the runtime is shutting down, or the task hit a bug.
        match next.unwrap_or_else(|| Err(Error::shutting_down())) {
            Ok(chunk) => {
                self.reservations = chunk.reservations;
                Poll::Ready(Some(finish_message(
                    [&[0; PREFIX_BYTES], &chunk.message[..]].concat(),
                )))
            }
            Err(error) => Poll::Ready(Some(Err(streaming::fail(&self.running, &error)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::proto::WatchResponse;
    use firn_api::code::Code;

    #[test]
    fn rendered_events_decode_with_the_generated_codec() {
        let mut renderer = Renderer {
            out: Vec::new(),
            reservations: Reservations::default(),
            client: WatchClient::default(),
            keys_only: false,
            last_version: 0,
            last_token: String::new(),
            ended: None,
        };
        let mut emit = |version, change| {
            let change = ChangeRef {
                version,
                commit: 300,
                more: version < 300,
                namespace: "x",
                change,
                kind: None,
                time_ms: None,
                origin: None,
            };
            renderer.change(change).unwrap();
        };
        let put = Change::Put {
            key: b"\xff",
            value: b"",
            expires_at_ms: Some(0),
        };
        emit(298, put);
        emit(300, Change::DropNamespace);
        let message = WatchResponse::decode(renderer.take().unwrap().unwrap().message).unwrap();
        assert_eq!(message.progress, 300);
        let event = |version, change| WatchEvent {
            version,
            commit: 300,
            more: version < 300,
            namespace: "x".into(),
            change: Some(change),
            ..WatchEvent::default()
        };
        let put = watch_event::Change::Put(Put {
            key: Bytes::from_static(b"\xff"),
            value: Bytes::new(),
            expires_at_ms: Some(0),
            r#type: String::new(),
        });
        let drop = watch_event::Change::DropNamespace(DropNamespace {});
        assert_eq!(message.events, [event(298, put), event(300, drop)]);
        assert!(renderer.take().is_none());

        renderer.end(Progress {
            time_ms: None,
            version: 7,
            token: Some("t"),
            unreachable: &[1, 2],
        });
        let message = WatchResponse::decode(renderer.take().unwrap().unwrap().message).unwrap();
        assert_eq!((message.progress, message.events.len()), (7, 0));
        assert_eq!(
            (&*message.token, message.unreachable_shards),
            ("t", vec![1, 2])
        );
        let error = renderer.take().unwrap().unwrap_err();
        assert_eq!(error.code, Code::ShuttingDown);
        assert!(renderer.take().is_none());
    }
}
