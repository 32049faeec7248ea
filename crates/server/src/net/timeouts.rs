//! Timeouts for slow HTTP clients.
//!
//! hyper can limit the time for a request's head, but it cannot tell an idle connection from one that sends a head byte
//! by byte, or detect a client that stops reading a reply. [`TimeoutStream`] sits between hyper and the socket and
//! tracks the connection's phase:
//!
//! | Phase | From | Limit |
//! |---|---|---|
//! | idle | accept, or the end of a reply | `limits.idle_timeout` |
//! | head | the first byte of a request | `limits.header_timeout`; then 408 |
//! | busy | the head is complete | none here: the body has its own timeout |
//!
//! A pipelined head may start before the previous reply is sent. If the bytes received with the previous request do not
//! end in a blank line, the phase after the reply is "head". After a body with a `Content-Length` this cannot be
//! detected, so the connection is idle until the next byte.
//!
//! In every phase, a write that makes no progress for `limits.write_timeout` closes the connection. Meanwhile, input
//! from an HTTP/1 client is buffered (`input_buffer`). The memory budget of watches can close such a connection sooner.
//!
//! hyper does not read while it sends an HTTP/1 reply, and a watch may have nothing to write for minutes. So during a
//! watch, [`TimeoutStream`] reads by itself, and the end of the input closes the connection. The same holds while a put
//! waits for its key.
//!
//! The first bytes distinguish HTTP/2 from HTTP/1 ([`TimeoutStream::protocol`]). HTTP/2 has no such phases, because
//! requests overlap and frames arrive at any time. For HTTP/2, [`TimeoutStream`] times only writes, and
//! [`crate::http2`] handles the other timeouts.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use firn_service::Core;
use firn_service::access::rate_limit::Client;
use firn_service::request::watch::Transport;
use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep};

use crate::config::Timeouts;
use crate::net::stream::Stream;
use firn_service::input_buffer::{BUFFER_INPUT_AFTER, ClientStream as _, InputBuffer};

const IDLE: u64 = 0;
const HEAD: u64 = 1;
const BUSY: u64 = 2;
const PHASE: u64 = 3;

/// Minimum size of an HTTP/2 write that counts as progress. Ping acknowledgements are smaller.
const PROGRESS_BYTES: usize = 64;

/// During a watch, the socket is read to detect a disconnect, and up to this many bytes of further input are buffered.
/// If the client sends more, only a failing write detects the disconnect.
const MAX_BYTES_BEHIND_WATCH: usize = 8 << 10;

/// The size with which hyper's read buffer begins.
const SMALL_BUFFER_BYTES: usize = 8 << 10;
/// Enough of a request for its method and the start of its path.
const PEEK_BYTES: usize = 128;
/// A value that `Activity::phase` never has.
const NO_PHASE: u64 = u64::MAX;

/// State shared between a connection and its requests.
#[derive(Debug)]
pub struct Activity {
    /// The low two bits are the phase. The other bits count requests, to distinguish the same phase of different
    /// requests.
    phase: AtomicU64,
    /// If the last read found no input, the value of `phase` at that time. Otherwise [`NO_PHASE`].
    awaits_input_in: AtomicU64,
    /// The last write or flush has not finished.
    has_unsent_output: AtomicBool,
    /// Number of requests in progress.
    open: AtomicU64,
    /// Incremented when a request starts or ends, and by each write of at least `PROGRESS_BYTES`.
    progress: AtomicU64,
    /// The last bytes received were not the end of a head or of a chunked body.
    is_mid_message: AtomicBool,
    /// The request body has a `Content-Length`, so its end has no marker.
    has_content_length: AtomicBool,
    /// A request on this connection was authenticated.
    is_authenticated: AtomicBool,
    /// A watch has started, and `Stream::limit_unsent_bytes` has not been called for it yet.
    has_new_watch: AtomicBool,
    /// The latest request is a watch, or a put that waits.
    is_watch: AtomicBool,
    /// A write has been blocked long enough that the client may be blocked on its own write.
    is_stuck: AtomicBool,
    /// Set to make the blocked write fail. `writer` wakes the task of that write.
    is_disconnected: AtomicBool,
    writer: AtomicWaker,
    peer: SocketAddr,
    certificate_name: Option<Arc<str>>,
}

impl Default for Activity {
    fn default() -> Self {
        Self::of((Ipv4Addr::UNSPECIFIED, 0).into(), None)
    }
}

impl Activity {
    /// Creates the state for a connection from `peer`. `certificate_name` is the name in the client certificate
    /// ([`Stream::certificate_name`]).
    pub fn of(peer: SocketAddr, certificate_name: Option<Arc<str>>) -> Self {
        let phase = AtomicU64::new(0);
        let open = AtomicU64::new(0);
        let progress = AtomicU64::new(0);
        Self {
            phase,
            awaits_input_in: AtomicU64::new(NO_PHASE),
            has_unsent_output: AtomicBool::new(false),
            open,
            progress,
            is_mid_message: AtomicBool::new(false),
            has_content_length: AtomicBool::new(false),
            is_authenticated: AtomicBool::new(false),
            has_new_watch: AtomicBool::new(false),
            is_watch: AtomicBool::new(false),
            is_stuck: AtomicBool::new(false),
            is_disconnected: AtomicBool::new(false),
            writer: AtomicWaker::new(),
            peer,
            certificate_name,
        }
    }

    /// Returns the name in the client certificate, if the client sent one.
    pub fn certificate_name(&self) -> Option<&Arc<str>> {
        self.certificate_name.as_ref()
    }

    /// Returns the client's identity for rate limiting.
    pub(crate) fn client(&self) -> Client {
        Client::at(self.peer.ip())
    }

    /// Returns the client's address.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Records whether the current request has a body with a `Content-Length`.
    pub(crate) fn set_has_content_length(&self, has_content_length: bool) {
        self.has_content_length
            .store(has_content_length, Ordering::Relaxed);
    }

    /// Records that a request was authenticated. With access control on, input is buffered during a blocked write only
    /// after this call.
    pub(crate) fn authenticated(&self) {
        self.is_authenticated.store(true, Ordering::Relaxed);
    }

    /// Records that a watch has started. The next write then limits the kernel's unsent output, so that a slow reader
    /// is not mistaken for a stalled one.
    pub(crate) fn watch_started(&self) {
        self.has_new_watch.store(true, Ordering::Relaxed);
        self.is_watch.store(true, Ordering::Relaxed);
    }

    /// Records that a put waits for its key. The connection then counts as one with a watch.
    pub(crate) fn wait_started(&self) {
        self.is_watch.store(true, Ordering::Relaxed);
    }

    /// Whether the latest request is a watch or a wait that is still open.
    pub(crate) fn is_watching(&self) -> bool {
        self.is_watch.load(Ordering::Relaxed) && self.open.load(Ordering::Relaxed) > 0
    }

    fn awaits_input(&self) -> bool {
        self.awaits_input_in.load(Ordering::Relaxed) == self.phase()
    }

    /// Whether an HTTP/1 connection has sent all its replies, and waits for the next request.
    pub(crate) fn is_between_requests(&self) -> bool {
        self.phase() & PHASE == IDLE
            && self.awaits_input()
            && !self.has_unsent_output.load(Ordering::Relaxed)
    }

    /// Whether the current HTTP/1 request is waiting for the client: for input, for the client to read, or in an open
    /// watch.
    pub(crate) fn depends_on_client(&self) -> bool {
        self.awaits_input() || self.has_unsent_output.load(Ordering::Relaxed) || self.is_watching()
    }

    /// The number of requests that have ended.
    pub(crate) fn ended_requests(&self) -> u64 {
        self.phase() / (PHASE + 1)
    }

    /// Records that a request's head is complete.
    pub(crate) fn busy(&self) {
        self.is_watch.store(false, Ordering::Relaxed);
        self.open.fetch_add(1, Ordering::Relaxed);
        self.progress.fetch_add(1, Ordering::Relaxed);
        self.phase.fetch_or(BUSY | HEAD, Ordering::Relaxed);
    }

    /// Records that a reply was sent.
    pub(crate) fn idle(&self) {
        let mut next_phase = (self.phase.load(Ordering::Relaxed) | PHASE) + 1;
        if self.is_mid_message.load(Ordering::Relaxed)
            && !self.has_content_length.load(Ordering::Relaxed)
        {
            // The next head started in the same read as this request.
            next_phase |= HEAD;
        }
        self.phase.store(next_phase, Ordering::Relaxed);
        self.progress.fetch_add(1, Ordering::Relaxed);
        self.open.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns `None` while requests are in progress, and otherwise a counter that is constant while the connection is
    /// idle.
    pub(crate) fn idle_counter(&self) -> Option<u64> {
        let open = self.open.load(Ordering::Relaxed);
        (open == 0).then(|| self.progress.load(Ordering::Relaxed))
    }

    fn bytes_arrived(&self, is_mid_message: bool) {
        self.is_mid_message.store(is_mid_message, Ordering::Relaxed);
        let phase = self.phase.load(Ordering::Relaxed);
        if phase & PHASE == IDLE {
            self.phase.store(phase | HEAD, Ordering::Relaxed);
        }
    }

    fn bytes_sent(&self, count: usize) {
        if count >= PROGRESS_BYTES {
            self.progress.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn phase(&self) -> u64 {
        self.phase.load(Ordering::Relaxed)
    }
}

impl Transport for Activity {
    fn blocked_at(&self) -> Option<u64> {
        let is_stuck = self.is_stuck.load(Ordering::Relaxed);
        is_stuck.then(|| self.progress.load(Ordering::Relaxed))
    }

    fn disconnect(&self) {
        self.is_disconnected.store(true, Ordering::Release);
        self.writer.wake();
    }
}

/// A socket that fails with a timeout if its client is too slow.
#[derive(Debug)]
pub struct TimeoutStream {
    stream: Stream,
    core: Core,
    activity: Arc<Activity>,
    timeouts: Timeouts,
    reading: Option<ReadTimer>,
    writing: Option<Pin<Box<Sleep>>>,
    /// Input buffered while the write is blocked.
    input_buffer: InputBuffer,
    /// Deadline for the client to close after the server has shut down its side.
    closing: Option<Pin<Box<Sleep>>>,
    /// Bytes consumed by protocol detection or during a watch, to be returned by the next read.
    first: Vec<u8>,
    /// The last bytes that were read.
    last: [u8; 4],
    multiplexed: bool,
    /// Whether the last size-limited read filled its buffer, so that more input is probably waiting.
    wants_large_buffers: bool,
    /// The memory budget's permit for reads of `SMALL_BUFFER_BYTES` or more, which make hyper's buffer grow.
    large_buffers: Option<OwnedSemaphorePermit>,
}

/// The read timeout. The deadline changes with every request, so for speed the timer is normally reset only when it
/// fires. It keeps running while requests are served.
#[derive(Debug)]
struct ReadTimer {
    /// The phase value that `deadline` belongs to.
    phase: u64,
    deadline: Instant,
    /// Fires no later than at `deadline`.
    timer: Pin<Box<Sleep>>,
}

impl ReadTimer {
    fn new(phase: u64, time_limit: Duration) -> Self {
        let deadline = Instant::now() + time_limit;
        let timer = Box::pin(tokio::time::sleep_until(deadline));
        Self {
            phase,
            deadline,
            timer,
        }
    }

    /// Ready when `phase` has lasted longer than `time_limit`.
    fn poll(&mut self, phase: u64, time_limit: Duration, cx: &mut Context<'_>) -> Poll<()> {
        if self.phase != phase {
            self.phase = phase;
            self.deadline = Instant::now() + time_limit;
            if self.deadline < self.timer.deadline() {
                self.timer.as_mut().reset(self.deadline);
            }
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.timer.deadline() >= self.deadline {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(self.deadline);
        }
        Poll::Pending
    }
}

/// The HTTP version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1, HTTP/1.0, or unrecognized input, which is treated as HTTP/1.
    Http1,
    /// HTTP/2 with prior knowledge.
    Http2,
}

/// The HTTP/2 connection preface. No HTTP/1 request starts like it (RFC 9113, 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const TOO_SLOW: &[u8] = b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\n\
content-type: application/problem+json\r\ncontent-length: 157\r\n\r\n\
{\"type\":\"urn:firn:error:request_timeout\",\"title\":\"The request arrived too slowly\",\
\"status\":408,\"detail\":\"see limits.header_timeout\",\"code\":\"request_timeout\"}";

/// Time for a client to read the last reply and close after the server has shut down its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl TimeoutStream {
    /// Wraps a socket with the timeouts in `timeouts`.
    pub fn new(stream: Stream, activity: Arc<Activity>, timeouts: Timeouts, service: Core) -> Self {
        Self {
            stream,
            activity,
            timeouts,
            reading: None,
            writing: None,
            input_buffer: InputBuffer::new(service.clone()),
            core: service,
            closing: None,
            first: Vec::new(),
            last: [0; 4],
            multiplexed: false,
            wants_large_buffers: false,
            large_buffers: None,
        }
    }

    /// Reads just enough bytes to detect the protocol. The next read returns them again.
    ///
    /// # Errors
    /// A socket error or a timeout.
    pub async fn protocol(&mut self) -> io::Result<Protocol> {
        // If ALPN has chosen HTTP/2, do not read a long TLS record just to check the preface. The decrypted record
        // would take memory while the connection still waits for its share of the budget.
        if self.stream.has_negotiated_http2() && self.stream.is_long_record_next() {
            return Ok(self.begin_http2());
        }
        let mut seen = Vec::with_capacity(PREFACE.len());
        let mut protocol = Protocol::Http1;
        while PREFACE.starts_with(&seen) {
            if seen.len() == PREFACE.len() {
                protocol = self.begin_http2();
                break;
            }
            let mut next = [0; PREFACE.len()];
            let count = self.read(&mut next[seen.len()..]).await?;
            if count == 0 {
                break;
            }
            let from = seen.len();
            seen.extend_from_slice(&next[from..from + count]);
        }
        seen.append(&mut self.first);
        self.first = seen;
        Ok(protocol)
    }

    fn begin_http2(&mut self) -> Protocol {
        self.multiplexed = true;
        self.reading = None;
        Protocol::Http2
    }

    /// Waits for the first bytes of a request, or for the end of the input. The next read returns the same bytes again.
    /// Returns `None` without reading if a long TLS record would have to be decrypted.
    pub(crate) async fn peek(&mut self) -> io::Result<Option<&[u8]>> {
        if !self.first.is_empty() {
            return Ok(Some(&self.first));
        }
        let mut bytes = [0; PEEK_BYTES];
        let mut input = ReadBuf::new(&mut bytes);
        let has_read = poll_fn(|cx| {
            if self.stream.is_long_record_next() {
                return Poll::Ready(Ok(false));
            }
            Pin::new(&mut *self)
                .poll_read(cx, &mut input)
                .map_ok(|()| true)
        });
        if !has_read.await? {
            return Ok(None);
        }
        self.first.extend_from_slice(input.filled());
        Ok(Some(&self.first))
    }

    /// Called when hyper has released the connection between requests. Keeps the `unparsed` input for the next read,
    /// and returns the permit for large buffers.
    pub(crate) fn take_back(&mut self, unparsed: &[u8]) {
        self.large_buffers = None;
        self.wants_large_buffers = false;
        // Some clients send an empty line after a body.
        self.first = unparsed.trim_ascii_start().to_vec();
        if !self.first.is_empty() {
            self.activity.bytes_arrived(true);
        }
    }

    /// Whether a read may fill a large buffer. For HTTP/1 that takes a permit of the memory budget, because hyper
    /// doubles its buffer after each read that fills it, and never shrinks it.
    fn may_read_long(&mut self) -> bool {
        if self.multiplexed {
            return true;
        }
        if self.wants_large_buffers && self.large_buffers.is_none() {
            self.large_buffers = self.core.store().budget().try_large_buffers();
        }
        self.large_buffers.is_some()
    }

    #[inline]
    fn poll_input(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.input_buffer.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        self.input_buffer
            .take(buf.remaining(), |bytes| buf.put_slice(bytes));
        Poll::Ready(Ok(()))
    }

    fn poll_read_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.multiplexed {
            return Poll::Pending;
        }
        let phase = self.activity.phase();
        let time_limit = match phase & PHASE {
            IDLE => self.timeouts.idle,
            HEAD => self.timeouts.header,
            _ => return Poll::Pending,
        };
        let timer = self
            .reading
            .get_or_insert_with(|| ReadTimer::new(phase, time_limit));
        if timer.poll(phase, time_limit, cx).is_pending() {
            return Poll::Pending;
        }
        if phase & PHASE == HEAD {
            // Best effort: the client may have disconnected.
            let _ = Pin::new(&mut self.stream).poll_write(cx, TOO_SLOW);
        }
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Fails if the client has closed its side. Otherwise arranges for the task to be woken when the client does.
    fn require_open_input(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut bytes = [0; 256];
        while self.first.len() < MAX_BYTES_BEHIND_WATCH && self.input_buffer.is_empty() {
            let mut input = ReadBuf::new(&mut bytes);
            if Pin::new(&mut self.stream)
                .poll_read(cx, &mut input)?
                .is_pending()
            {
                break;
            }
            if input.filled().is_empty() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            self.first.extend_from_slice(input.filled());
        }
        Ok(())
    }

    fn guard_write(
        &mut self,
        cx: &mut Context<'_>,
        done: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.activity.has_new_watch.load(Ordering::Relaxed) {
            self.activity.has_new_watch.store(false, Ordering::Relaxed);
            self.stream.limit_unsent_bytes();
        }
        self.activity
            .has_unsent_output
            .store(done.is_pending(), Ordering::Relaxed);
        if let Poll::Ready(sent) = &done {
            self.activity.bytes_sent(*sent.as_ref().unwrap_or(&0));
            self.writing = None;
            self.activity.is_stuck.store(false, Ordering::Relaxed);
            return done;
        }
        self.activity.writer.register(cx.waker());
        if self.activity.is_disconnected.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let is_trusted = self.activity.is_authenticated.load(Ordering::Relaxed)
            || !self.core.store().access().is_on();
        loop {
            let is_stuck = self.activity.is_stuck.load(Ordering::Relaxed);
            if is_stuck
                && is_trusted
                && !self.multiplexed
                && let Poll::Ready(read) = self.input_buffer.poll_more(&mut self.stream, cx)
            {
                read?;
                // The client is still sending, so restart the write timeout.
                self.writing = None;
                continue;
            }
            let time_limit = if is_stuck {
                self.timeouts.write
            } else {
                BUFFER_INPUT_AFTER
            };
            let timer = self
                .writing
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(time_limit)));
            if timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            if is_stuck {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.writing = None;
            self.activity.is_stuck.store(true, Ordering::Relaxed);
        }
    }
}

impl AsyncRead for TimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.first.is_empty() {
            let count = self.first.len().min(buf.remaining());
            buf.put_slice(&self.first[..count]);
            self.first.drain(..count);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let read = if buf.remaining() < SMALL_BUFFER_BYTES || self.may_read_long() {
            self.poll_input(cx, buf)
        } else {
            let mut bytes = [MaybeUninit::uninit(); SMALL_BUFFER_BYTES - 1];
            let mut short = ReadBuf::uninit(&mut bytes);
            let read = self.poll_input(cx, &mut short);
            buf.put_slice(short.filled());
            self.wants_large_buffers = short.remaining() == 0;
            read
        };
        let phase = if read.is_pending() {
            self.activity.phase()
        } else {
            NO_PHASE
        };
        self.activity
            .awaits_input_in
            .store(phase, Ordering::Relaxed);
        match read {
            Poll::Ready(done) => {
                let new = &buf.filled()[before..];
                if !new.is_empty() {
                    let tail = &new[new.len().saturating_sub(4)..];
                    self.last.rotate_left(tail.len());
                    self.last[4 - tail.len()..].copy_from_slice(tail);
                    let is_message_end = self.last == *b"\r\n\r\n" || self.last.ends_with(b"\n\n");
                    self.activity.bytes_arrived(!is_message_end);
                }
                Poll::Ready(done)
            }
            Poll::Pending => self.poll_read_timeout(cx),
        }
    }
}

impl AsyncWrite for TimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let done = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.guard_write(cx, done)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let done = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.guard_write(cx, done)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// With TLS, a flush may have buffered data to write. hyper flushes whenever its task is woken.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let done = Pin::new(&mut self.stream).poll_flush(cx);
        if !self.multiplexed && self.activity.is_watching() {
            self.require_open_input(cx)?;
        }
        self.guard_write(cx, done.map_ok(|()| 0)).map_ok(drop)
    }

    /// Shuts down the write side, then briefly discards input until the client closes. Closing a socket with unread
    /// input, such as HTTP/2 window updates, resets the connection and can destroy a reply that the client has not read
    /// yet.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        // Do not count the connection as waiting for a next request. Input that still arrives may be the body of a
        // refused one.
        this.activity
            .awaits_input_in
            .store(NO_PHASE, Ordering::Relaxed);
        if this.closing.is_none() {
            std::task::ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
        }
        let timer = this
            .closing
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(CLOSE_TIMEOUT)));
        let mut bytes = [0; 4096];
        while timer.as_mut().poll(cx).is_pending() {
            let mut rest = ReadBuf::new(&mut bytes);
            match Pin::new(&mut this.stream).poll_read(cx, &mut rest) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(())) if !rest.filled().is_empty() => {}
                Poll::Ready(_) => break,
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_advance_and_requests_are_distinguished() {
        let activity = Activity::default();
        assert_eq!(activity.phase() & PHASE, IDLE);
        activity.bytes_arrived(true);
        let first_head = activity.phase();
        assert_eq!(first_head & PHASE, HEAD);
        activity.busy();
        activity.bytes_arrived(false);
        assert_eq!(activity.phase() & BUSY, BUSY);
        activity.idle();
        assert_eq!(activity.phase() & PHASE, IDLE);
        activity.bytes_arrived(false);
        assert_eq!(activity.phase() & PHASE, HEAD);
        assert_ne!(activity.phase(), first_head);
        activity.busy();
        // The start of the next request arrives with the end of this one.
        activity.bytes_arrived(true);
        activity.idle();
        assert_eq!(activity.phase() & PHASE, HEAD);
    }

    #[test]
    fn the_reply_to_slow_heads_is_well_formed() {
        let text = std::str::from_utf8(TOO_SLOW).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(
            head.contains(&format!("content-length: {}", body.len())),
            "{}",
            body.len()
        );
        assert!(serde_json::from_str::<firn_api::http::Problem>(body).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn the_read_timeout_restarts_with_each_phase() {
        let second = Duration::from_secs(1);
        let begin = Instant::now();
        let mut timer = ReadTimer::new(1, 10 * second);
        let mut phase = 1;
        let mut wait = async |phase, time_limit| {
            std::future::poll_fn(|cx| timer.poll(phase, time_limit, cx)).await;
        };
        let soon = tokio::time::timeout(9 * second, wait(phase, 10 * second)).await;
        assert!(soon.is_err());
        // A new deadline later than the timer's.
        phase += 1;
        let later = tokio::time::timeout(9 * second, wait(phase, 10 * second)).await;
        assert!(later.is_err());
        assert_eq!(begin.elapsed(), 18 * second);
        wait(phase, 10 * second).await;
        assert_eq!(begin.elapsed(), 19 * second);
        // A new deadline earlier than the timer's.
        phase += 1;
        let rest = tokio::time::timeout(second, wait(phase, 10 * second)).await;
        assert!(rest.is_err());
        phase += 1;
        wait(phase, second).await;
        assert_eq!(begin.elapsed(), 21 * second);
    }
}
