//! HTTP/2 connection handling. Unlike in HTTP/1, requests overlap, so the socket alone does not show a slow client.
//!
//! * **Stalled replies.** A client can stall one reply forever by not opening its flow-control window, while the socket
//!   stays active. `Replies` tracks whom each reply waits for: the server while it produces the next chunk, and
//!   the client once the chunk is handed over. A reply that waits for the client for `limits.write_timeout` is
//!   dropped with its resources, and its stream is reset.
//! * **Chunks.** A reply is handed over in chunks as the window allows, so a large value counts as in flight until it
//!   has been sent.
//! * **Streams.** All request futures of a connection run in the connection's task. Their output is written together,
//!   no work moves between threads, and the library's connection lock is uncontended. A connection thus uses one core,
//!   but slow work runs on other threads anyway (see [`firn_service`]). All streams of a connection share the task's
//!   cooperative scheduling budget.
//! * **Idle timeout.** A connection without requests or output for `limits.idle_timeout` gets a GOAWAY. Pings do not
//!   keep it open.
//!
//! `limits.header_bytes` and `limits.streams` limit header size and concurrent streams. `builder` limits rapid resets
//! (CVE-2023-44487). Unread request data is limited to [`CONNECTION_WINDOW`] per connection. The body timeout ends a
//! stalled upload, and pings detect a dead peer.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use firn_service::request::watch::{Transport, WatchClient};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{HeaderValue, Method, Response};
use http_body::{Body, Frame, SizeHint};
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper_util::rt::TokioTimer;

use crate::config::Config;
use crate::grpc::GrpcBody;
use crate::http::body::ReplyBody;

/// Flow-control window of a connection: bytes that all its requests may send before the server reads them.
pub const CONNECTION_WINDOW: u32 = 1 << 20;
/// Flow-control window of one request.
pub const STREAM_WINDOW: u32 = 512 << 10;
/// Maximum size of a reply chunk handed to hyper.
const CHUNK_BYTES: usize = 64 << 10;
/// Bytes of a reply that may wait to be written.
const SEND_BUFFER_BYTES: usize = 128 << 10;
/// Time without input after which the server sends a ping.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for the ping acknowledgement.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum streams that a client may open and reset before the server accepts them. It is high enough that a client can
/// cancel hundreds of calls at once without losing its connection.
const MAX_PENDING_RESETS: usize = 1_000;
/// Maximum streams reset for client errors before the connection is closed.
const MAX_ERROR_RESETS: usize = 256;

type Stream = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Executor that collects the request futures that hyper spawns.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Streams")]
pub(crate) struct Streams {
    started_streams: Arc<Mutex<Vec<Stream>>>,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        // A panic drops the reply and ends only this stream.
        let stream = AssertUnwindSafe(stream).catch_unwind();
        lock(&self.started_streams).push(Box::pin(stream.map(drop)));
    }
}

/// The running streams of a connection.
#[derive(Debug, Default)]
pub(crate) struct Running {
    executor: Streams,
    streams: FuturesUnordered<Stream>,
}

impl Running {
    /// Returns the executor for new streams.
    pub(crate) fn executor(&self) -> Streams {
        self.executor.clone()
    }

    /// Drives the connection and its streams until the connection ends. Cancel-safe.
    pub(crate) async fn drive<T>(
        &mut self,
        mut connection: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        poll_fn(|cx| {
            // Poll the connection for input first, then the streams. hyper wakes the task when a stream has output.
            let result = connection.as_mut().poll(cx);
            if result.is_pending() {
                self.streams
                    .extend(lock(&self.executor.started_streams).drain(..));
                while let Poll::Ready(Some(())) = self.streams.poll_next_unpin(cx) {}
            }
            result
        })
        .await
    }
}

/// Returns an HTTP/2 connection builder with the configured limits.
pub(crate) fn builder(config: &Config, streams: Streams) -> http2::Builder<Streams> {
    let count = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
    let mut builder = http2::Builder::new(streams);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(count(config.streams))
        .max_header_list_size(count(config.header_bytes))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .max_local_error_reset_streams(MAX_ERROR_RESETS)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

/// An HTTP or gRPC reply body.
#[derive(Debug)]
pub(crate) enum AnyBody {
    Http(ReplyBody),
    Grpc(GrpcBody),
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

impl AnyBody {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        match self {
            Self::Http(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Grpc(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http(body) => body.is_end_stream(),
            Self::Grpc(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http(body) => body.size_hint(),
            Self::Grpc(body) => body.size_hint(),
        }
    }
}

/// The replies of a connection.
#[derive(Debug)]
pub(crate) struct Replies {
    slots: Mutex<Slots>,
    write_timeout: Duration,
}

#[derive(Debug, Default)]
struct Slots {
    next: u64,
    /// Each reply, with the value of its `Slot::handoffs` at the last stall check, or 0 if it was not waiting for the
    /// client.
    by_id: BTreeMap<u64, (Arc<Slot>, u64)>,
}

#[derive(Debug)]
struct Slot {
    /// Counts how often the reply has switched between waiting for the server and for the client. Odd while it waits
    /// for the client.
    handoffs: AtomicU64,
    /// `None` once the reply has timed out.
    content: Mutex<Option<Content>>,
}

impl Transport for Slot {
    fn blocked_at(&self) -> Option<u64> {
        let handoffs = self.handoffs.load(Ordering::Acquire);
        (handoffs % 2 == 1).then_some(handoffs)
    }

    fn disconnect(&self) {
        let content = lock(&self.content).take();
        drop(content);
    }
}

#[derive(Debug)]
struct Content {
    /// The unsent rest of a frame larger than `CHUNK_BYTES`.
    rest: Bytes,
    /// Whether chunks are copied instead of sliced: for a watch, and from the first large frame on. hyper keeps the
    /// last chunk of a stalled stream, and a slice would keep the whole frame and its memory reservation alive.
    copies_chunks: bool,
    body: AnyBody,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Replies {
    pub(crate) fn new(write_timeout: Duration) -> Self {
        Self {
            slots: Mutex::default(),
            write_timeout,
        }
    }

    /// Adapts a reply to HTTP/2 and registers it for stall detection.
    pub(crate) fn adopt(
        self: &Arc<Self>,
        method: &Method,
        reply: Response<AnyBody>,
    ) -> Response<StallCheckedBody> {
        let (mut parts, body) = reply.into_parts();
        // HTTP/2 forbids the `Connection` header.
        parts.headers.remove(CONNECTION);
        let mut body = Some(body);
        if *method == Method::HEAD
            && let Some(length) = body.take().and_then(|body| body.size_hint().exact())
        {
            // The body of a HEAD reply is dropped here, because hyper would send it.
            parts
                .headers
                .entry(CONTENT_LENGTH)
                .or_insert(HeaderValue::from(length));
        }
        let watch_client = parts.extensions.get::<WatchClient>();
        let slot = Arc::new(Slot {
            handoffs: AtomicU64::new(0),
            content: Mutex::new(body.map(|body| Content {
                rest: Bytes::new(),
                copies_chunks: watch_client.is_some(),
                body,
            })),
        });
        if let Some(client) = watch_client {
            client.attach(Arc::<Slot>::downgrade(&slot), self.write_timeout);
        }
        let mut slots = lock(&self.slots);
        let id = slots.next;
        slots.next += 1;
        slots.by_id.insert(id, (Arc::clone(&slot), 0));
        drop(slots);
        let empty = lock(&slot.content).is_none();
        let body = StallCheckedBody {
            empty,
            replies: Arc::clone(self),
            slot,
            id,
        };
        Response::from_parts(parts, body)
    }

    /// Drops replies that have waited for the client since the previous call, and returns their number. Called every
    /// `limits.write_timeout`.
    pub(crate) fn drop_stalled(&self) -> usize {
        let mut stalled = Vec::new();
        for (slot, seen) in lock(&self.slots).by_id.values_mut() {
            let handoffs = slot.handoffs.load(Ordering::Acquire);
            if handoffs % 2 == 0 {
                *seen = 0;
            } else if *seen == handoffs {
                stalled.extend(lock(&slot.content).take());
            } else {
                *seen = handoffs;
            }
        }
        // The stalled replies are dropped here, outside the lock, because freeing their resources may be slow.
        stalled.len()
    }
}

/// A reply body that fails if the client stops reading it.
#[derive(Debug)]
pub(crate) struct StallCheckedBody {
    replies: Arc<Replies>,
    slot: Arc<Slot>,
    id: u64,
    empty: bool,
}

impl Drop for StallCheckedBody {
    fn drop(&mut self) {
        lock(&self.replies.slots).by_id.remove(&self.id);
    }
}

impl Body for StallCheckedBody {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        if self.empty {
            return Poll::Ready(None);
        }
        let mut content = lock(&self.slot.content);
        let Some(Content {
            rest,
            copies_chunks,
            body,
        }) = &mut *content
        else {
            let detail = "the client did not read the reply in time: see limits.write_timeout";
            return Poll::Ready(Some(Err(detail.into())));
        };
        let handoffs = &self.slot.handoffs;
        if handoffs.load(Ordering::Relaxed) % 2 == 1 {
            handoffs.fetch_add(1, Ordering::Release);
        }
        if rest.is_empty() {
            let frame = match body.poll(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(frame) => frame,
            };
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => *rest = data,
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
        let mut chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
        *copies_chunks |= !rest.is_empty();
        if *copies_chunks {
            chunk = Bytes::copy_from_slice(&chunk);
        }
        handoffs.fetch_add(1, Ordering::Release);
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.empty
            || lock(&self.slot.content)
                .as_ref()
                .is_some_and(|content| content.rest.is_empty() && content.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        if self.empty {
            return SizeHint::with_exact(0);
        }
        match &*lock(&self.slot.content) {
            Some(content) if content.rest.is_empty() => content.body.size_hint(),
            _ => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(bytes: usize) -> Response<AnyBody> {
        Response::new(AnyBody::Http(ReplyBody::full(vec![7; bytes])))
    }

    async fn next(body: &mut StallCheckedBody) -> Option<Result<usize, String>> {
        let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
        Some(match frame {
            Ok(frame) => Ok(frame.into_data().unwrap().len()),
            Err(error) => Err(error.to_string()),
        })
    }

    #[tokio::test]
    async fn a_reply_is_sent_in_chunks_and_dropped_if_the_client_does_not_read() {
        let replies = Arc::new(Replies::new(Duration::MAX));
        let mut body = replies.adopt(&Method::GET, reply(100_000)).into_body();
        assert_eq!(body.size_hint().exact(), Some(100_000));
        assert_eq!(next(&mut body).await, Some(Ok(CHUNK_BYTES)));
        assert!(!body.is_end_stream());
        assert_eq!(replies.drop_stalled(), 0);
        // The reply made progress between the checks.
        assert_eq!(next(&mut body).await, Some(Ok(100_000 - CHUNK_BYTES)));
        assert!(body.is_end_stream());
        drop(body);

        let mut slow = replies.adopt(&Method::GET, reply(200_000)).into_body();
        assert_eq!(next(&mut slow).await, Some(Ok(CHUNK_BYTES)));
        assert_eq!(replies.drop_stalled(), 0);
        assert_eq!(replies.drop_stalled(), 1);
        let error = next(&mut slow).await.unwrap().unwrap_err();
        assert!(error.contains("limits.write_timeout"), "{error}");
        drop(slow);
        assert!(lock(&replies.slots).by_id.is_empty());
    }

    #[tokio::test]
    async fn no_chunk_keeps_a_dropped_reply_in_memory() {
        for (len, is_watch, sent_chunks) in [(100_000, false, 1), (100_000, false, 2), (3, true, 1)]
        {
            let replies = Arc::new(Replies::new(Duration::MAX));
            let bytes = Bytes::from(vec![7; len]);
            let mut reply = Response::new(AnyBody::Http(ReplyBody::full(bytes.clone())));
            if is_watch {
                reply.extensions_mut().insert(WatchClient::default());
            }
            let mut body = replies.adopt(&Method::GET, reply).into_body();
            assert!(!bytes.is_unique());
            let mut chunks = Vec::new();
            for _ in 0..sent_chunks {
                chunks.push(poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await);
            }
            body.slot.disconnect();
            assert!(bytes.is_unique(), "{len} bytes, {} chunks", chunks.len());
        }
    }

    #[tokio::test]
    async fn a_pending_reply_does_not_time_out() {
        let replies = Arc::new(Replies::new(Duration::MAX));
        let mut body = replies.adopt(&Method::GET, reply(10)).into_body();
        for _ in 0..3 {
            assert_eq!(replies.drop_stalled(), 0);
        }
        assert_eq!(next(&mut body).await, Some(Ok(10)));
    }

    #[test]
    fn a_head_response_has_the_length_of_the_omitted_body() {
        let replies = Arc::new(Replies::new(Duration::MAX));
        let reply = replies.adopt(&Method::HEAD, reply(10));
        assert_eq!(reply.headers()[CONTENT_LENGTH], "10");
        assert!(reply.body().is_end_stream());
    }
}
