//! HTTP bodies. Request bodies are read with a size limit and a timeout. Reply bodies are bytes or streams.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use firn_api::code::Code;
use firn_api::text::{self, Enc};
use firn_service::budget::UNCOUNTED_BUFFER_BYTES;
use firn_service::error::{Error, Result};
use firn_service::range::EntryRef;
use firn_service::request::scan::{RangeScan, Sink};
use firn_service::reserved_bytes::ReservedBytes;
use firn_service::{Core, Service};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::http::filling::Filling;
use crate::http::problem;
use crate::http::request::Request;

/// An incoming request body, and the time that the server has waited for it.
#[derive(Debug)]
pub(crate) struct Upload {
    incoming: Incoming,
    client_wait: Duration,
}

impl From<Incoming> for Upload {
    fn from(incoming: Incoming) -> Self {
        let client_wait = Duration::ZERO;
        Self {
            incoming,
            client_wait,
        }
    }
}

impl Upload {
    /// Returns the time spent waiting for the client to send the body.
    pub(crate) fn client_wait(&self) -> Duration {
        self.client_wait
    }

    /// Returns whether the body has ended.
    pub(crate) fn is_end(&self) -> bool {
        self.incoming.is_end_stream()
    }

    /// Returns whether the body has a `Content-Length` and is not empty.
    pub(crate) fn is_sized(&self) -> bool {
        !self.is_end() && self.content_length().is_some()
    }

    /// Returns the `Content-Length`, if there is one.
    fn content_length(&self) -> Option<u64> {
        self.incoming.size_hint().exact()
    }

    async fn frame(&mut self) -> Option<hyper::Result<Frame<Bytes>>> {
        std::future::poll_fn(|cx| Pin::new(&mut self.incoming).poll_frame(cx)).await
    }
}

/// A request body in memory, with its memory reservation.
#[derive(Debug, Default)]
pub(crate) struct Received {
    pub(crate) bytes: Bytes,
    for_bytes: Option<OwnedSemaphorePermit>,
    /// The memory reservation for the items that are [parsed](super::items) from the body.
    pub(crate) for_items: Option<OwnedSemaphorePermit>,
}

impl Received {
    /// Takes the bytes. The reservation stays, and covers whatever the caller builds from them.
    pub(crate) fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.bytes)
    }
}

/// Maximum bytes of a rejected body to read and discard, so that the client sees the reply instead of a connection
/// reset.
const DRAIN_BYTES: usize = 64 << 20;
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// Reads a body of at most `limit` bytes. Each frame must arrive within `idle_timeout`.
///
/// A client can send the body slowly, so the caller is checked again afterwards. The request fails if its credential
/// was revoked or its user has lost a permission since the headers were authenticated.
pub(crate) async fn receive(
    service: &Service,
    body: &mut Upload,
    idle_timeout: Duration,
    code: Code,
    name: &str,
    limit: u64,
) -> Result<Received> {
    let begin = service.store().clock().monotonic();
    let received = receive_all(service, body, idle_timeout, code, name, limit).await;
    body.client_wait += service.store().clock().monotonic().saturating_sub(begin);
    let received = received?;
    match service.store().access().renewed(service.caller())? {
        Some(now) if !now.covers(service.caller()) => Err(Error::denied(format!(
            "the permissions of {} changed while the request was received; nothing was done: send it again",
            now.name()
        ))),
        _ => Ok(received),
    }
}

async fn receive_all(
    service: &Core,
    body: &mut Upload,
    idle_timeout: Duration,
    code: Code,
    name: &str,
    limit: u64,
) -> Result<Received> {
    let content_length = body.content_length().unwrap_or(0);
    if content_length > limit {
        return Err(Error::limit(code, name, limit, content_length));
    }
    let mut received = Received::default();
    let mut collected = BytesMut::new();
    let mut total = 0;
    // An HTTP/2 stream that was reset may look ended too, so only the length proves that the body is whole.
    while total == 0 || total != content_length || !body.is_end() {
        let Ok(frame) = tokio::time::timeout(idle_timeout, body.frame()).await else {
            let detail = format!(
                "no byte of the body arrived for {} s (limits.body_timeout)",
                idle_timeout.as_secs_f64()
            );
            return Err(Error::new(Code::RequestTimeout, detail));
        };
        let data = match frame {
            None => break,
            Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            Some(Err(e)) => {
                let detail = format!("the body ended after {total} bytes: {e}");
                return Err(Error::new(Code::BodyIncomplete, detail));
            }
        };
        if data.is_empty() {
            continue;
        }
        total += data.len() as u64;
        if total > limit {
            return Err(Error::limit(code, name, limit, total));
        }
        let permit = service.store().budget().reserve_body(data.len())?;
        match &mut received.for_bytes {
            Some(first) => first.merge(permit),
            None => received.for_bytes = Some(permit),
        }
        if received.bytes.is_empty() && collected.is_empty() {
            received.bytes = data;
            continue;
        }
        if collected.is_empty() {
            // The buffer grows only as bytes arrive, so a large `Content-Length` alone allocates nothing.
            collected.extend_from_slice(&std::mem::take(&mut received.bytes));
        }
        collected.extend_from_slice(&data);
    }
    if !collected.is_empty() {
        received.bytes = collected.freeze();
    }
    Ok(received)
}

/// Discards the rest of a body. Returns `false` if it was too large, too slow or broken.
pub(crate) async fn drain(body: &mut Upload) -> bool {
    let reading = async {
        let mut left = DRAIN_BYTES;
        while left > 0 {
            let frame = match body.frame().await {
                None => return true,
                Some(Ok(frame)) => frame,
                Some(Err(_)) => return false,
            };
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
        }
        false
    };
    tokio::time::timeout(DRAIN_TIME, reading)
        .await
        .unwrap_or(false)
}

/// A reply body. Dropping it ends the request, whether or not it was sent.
#[derive(Debug)]
pub struct ReplyBody {
    kind: Kind,
    /// Counts the request when the reply has been sent.
    pub(crate) request: Option<Arc<Request>>,
    /// Memory reservation for the body's bytes until they are sent.
    reservation: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum Kind {
    Full(Bytes),
    /// Like `Full`, for bytes that own their reservation.
    Reserved(Bytes),
    Stream(Box<EntryStream>),
    Chunks(Box<dyn Chunks>),
    /// Chunks produced by a task, which ends when the receiver is dropped.
    Task(mpsc::Receiver<Bytes>),
}

/// A source of body chunks.
pub(crate) trait Chunks: std::fmt::Debug + Send {
    /// Polls for the next chunk. An empty chunk ends the body, and an error aborts the connection.
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        request: Option<&Arc<Request>>,
    ) -> Poll<std::io::Result<Bytes>>;
    /// Returns the number of bytes already rendered.
    fn ready_bytes(&self) -> usize;
}

impl ReplyBody {
    pub(crate) fn empty() -> Self {
        Self::full(Bytes::new())
    }

    pub(crate) fn full(bytes: impl Into<Bytes>) -> Self {
        Self {
            kind: Kind::Full(bytes.into()),
            request: None,
            reservation: None,
        }
    }

    pub(crate) fn reserved(bytes: Bytes) -> Self {
        Self {
            kind: Kind::Reserved(bytes),
            request: None,
            reservation: None,
        }
    }

    pub(crate) fn chunks(chunks: Box<dyn Chunks>) -> Self {
        Self {
            kind: Kind::Chunks(chunks),
            request: None,
            reservation: None,
        }
    }

    /// Reserves in-flight memory for the bytes already rendered. A streamed range reserves its own.
    ///
    /// # Errors
    /// There is no room, and the request `is_read_only`.
    #[inline]
    pub(crate) fn reserve(&mut self, service: &Core, is_read_only: bool) -> Result<()> {
        let bytes = match &self.kind {
            Kind::Full(bytes) => bytes.len(),
            Kind::Chunks(chunks) => chunks.ready_bytes(),
            Kind::Reserved(_) | Kind::Stream(_) | Kind::Task(_) => 0,
        };
        if bytes <= UNCOUNTED_BUFFER_BYTES {
            return Ok(());
        }
        let budget = service.store().budget();
        self.reservation = if is_read_only {
            budget.reserve_reply(bytes)?
        } else {
            budget.reserve_reply_of_write(bytes)
        };
        Ok(())
    }

    /// Returns the bytes, unless the body is streamed.
    pub(crate) fn as_full(&self) -> Option<&Bytes> {
        match &self.kind {
            Kind::Full(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub(crate) fn stream(scan: RangeScan<JsonSink>, path: &str) -> Self {
        let stream = EntryStream {
            state: State::Idle(Box::new(scan)),
            path: path.into(),
        };
        Self {
            kind: Kind::Stream(Box::new(stream)),
            request: None,
            reservation: None,
        }
    }
}

impl ReplyBody {
    /// Creates a body from the chunks that a task sends, until the task drops its sender.
    pub(crate) fn task(chunks: mpsc::Receiver<Bytes>) -> Self {
        Self {
            kind: Kind::Task(chunks),
            request: None,
            reservation: None,
        }
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, Self::Error>>> {
        let this = &mut *self;
        let bytes = match &mut this.kind {
            Kind::Full(bytes) | Kind::Reserved(bytes) => {
                ReservedBytes::wrap(std::mem::take(bytes), this.reservation.take())
            }
            Kind::Stream(stream) => ready!(stream.poll_chunk(cx, this.request.as_ref())),
            Kind::Chunks(chunks) => match ready!(chunks.poll_chunk(cx, this.request.as_ref())) {
                Ok(bytes) => bytes,
                Err(error) => return Poll::Ready(Some(Err(error))),
            },
            Kind::Task(chunks) => ready!(chunks.poll_recv(cx)).unwrap_or_default(),
        };
        Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            Kind::Full(bytes) | Kind::Reserved(bytes) => bytes.is_empty(),
            Kind::Stream(stream) => matches!(stream.state, State::Done),
            Kind::Chunks(_) | Kind::Task(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            Kind::Full(bytes) | Kind::Reserved(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Kind::Stream(_) | Kind::Chunks(_) | Kind::Task(_) => SizeHint::default(),
        }
    }
}

/// Renders entries as JSON objects.
#[derive(Clone, Debug)]
pub(crate) struct JsonSink {
    pub(crate) out: Vec<u8>,
    enc: Enc,
    separator: u8,
    first: bool,
    takes_parts: bool,
}

impl JsonSink {
    /// Objects separated by commas.
    pub(crate) fn list(out: Vec<u8>, enc: Enc) -> Self {
        Self {
            out,
            enc,
            separator: b',',
            first: true,
            takes_parts: false,
        }
    }

    /// One object per line.
    pub(crate) fn lines(enc: Enc) -> Self {
        Self {
            out: Vec::new(),
            enc,
            separator: b'\n',
            first: false,
            takes_parts: false,
        }
    }

    /// One object per line, and one line for each part of a large collection.
    pub(crate) fn lines_with_parts(enc: Enc) -> Self {
        Self {
            takes_parts: true,
            ..Self::lines(enc)
        }
    }
}

impl Sink for JsonSink {
    #[inline]
    fn entry(&mut self, e: EntryRef<'_>) -> Result<()> {
        if self.separator == b',' && !std::mem::take(&mut self.first) {
            self.out.push(b',');
        }
        let before = self.out.len();
        let pushed = firn_api::http::push_typed_entry(
            &mut self.out,
            e.key,
            e.value,
            e.kind,
            e.version,
            e.expires_at_ms,
            self.enc,
        );
        if pushed.is_err() {
            self.out.truncate(before);
            let key = e.key.escape_ascii();
            let detail = format!(
                "the key or the value of \"{key}\" is not valid UTF-8, which enc=utf8 requires"
            );
            return Err(Error::new(Code::NotUtf8, detail));
        }
        if self.separator == b'\n' {
            self.out.push(b'\n');
        }
        Ok(())
    }

    fn expect_bytes(&mut self, bytes: usize) {
        // Reserve 50 % more, for the overhead of encoding each entry.
        self.out.reserve(bytes + bytes / 2);
    }

    fn waiting_bytes(&self) -> usize {
        self.out.len()
    }

    fn takes_parts(&self) -> bool {
        self.takes_parts
    }
}

/// Bytes of a stream rendered at a time. Two chunks are in memory: one is sent while the next is rendered.
const CHUNK_BYTES: usize = 128 << 10;

/// A range being streamed to a client. The connection polls for a chunk when the socket is writable, and no thread is
/// occupied until then. A disconnect drops the stream and frees the scan.
#[derive(Debug)]
struct EntryStream {
    state: State,
    path: String,
}

#[derive(Debug)]
enum State {
    Idle(Box<RangeScan<JsonSink>>),
    Rendering(Filling<JsonSink>),
    Done,
}

impl EntryStream {
    fn poll_chunk(&mut self, cx: &mut Context<'_>, request: Option<&Arc<Request>>) -> Poll<Bytes> {
        loop {
            match std::mem::replace(&mut self.state, State::Done) {
                State::Done => return Poll::Ready(Bytes::new()),
                State::Idle(scan) => {
                    self.state = State::Rendering(Filling::start(scan, CHUNK_BYTES, request))
                }
                State::Rendering(mut job) => {
                    let Poll::Ready(finished) = Pin::new(&mut job).poll(cx) else {
                        self.state = State::Rendering(job);
                        return Poll::Pending;
                    };
                    // The scan was dropped because of a shutdown or a long overload. End the stream without its trailer
                    // line, so that the client sees that it is truncated.
                    let Ok((mut scan, outcome)) = finished else {
                        return Poll::Ready(Bytes::new());
                    };
                    let mut chunk = std::mem::take(&mut scan.sink.out);
                    let reservation = scan.take_reservation();
                    match outcome {
                        Err(error) => {
                            // The status was already sent, so the last line reports the error in place of the trailer
                            // line.
                            let problem = problem::body_of(&error, &self.path);
                            let mut line = serde_json::json!({ "error": problem });
                            if let Some(cursor) = scan.next_cursor() {
                                line["next_cursor"] = cursor.into();
                            }
                            chunk.extend_from_slice(line.to_string().as_bytes());
                            chunk.push(b'\n');
                        }
                        Ok(()) if scan.is_done() => push_end(&mut chunk, &scan),
                        Ok(()) => {
                            scan.sink.out = Vec::with_capacity(CHUNK_BYTES + 4096);
                            self.state =
                                State::Rendering(Filling::start(scan, CHUNK_BYTES, request));
                        }
                    }
                    return Poll::Ready(ReservedBytes::wrap(chunk.into(), reservation));
                }
            }
        }
    }
}

fn push_end(out: &mut Vec<u8>, scan: &RangeScan<JsonSink>) {
    out.extend_from_slice(b"{\"end\":true,");
    push_summary(out, scan);
    out.extend_from_slice(b"}\n");
}

/// `"count":3,"next_cursor":null`, and the members that the query has asked for.
pub(crate) fn push_summary(out: &mut Vec<u8>, scan: &RangeScan<JsonSink>) {
    out.extend_from_slice(b"\"count\":");
    text::push_number(out, scan.count());
    out.extend_from_slice(b",\"next_cursor\":");
    match scan.next_cursor() {
        Some(cursor) => text::push_json_string(out, cursor),
        None => out.extend_from_slice(b"null"),
    }
    for (name, value) in [
        ("previous_cursor", scan.previous_cursor()),
        ("snapshot", scan.snapshot_id().as_deref()),
        ("watch_token", scan.watch_token()),
        ("fingerprint", scan.fingerprint().as_deref()),
    ] {
        if let Some(value) = value {
            out.push(b',');
            text::push_json_string(out, name);
            out.push(b':');
            text::push_json_string(out, value);
        }
    }
}
