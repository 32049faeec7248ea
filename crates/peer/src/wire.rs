//! Frame I/O on a connection: splits input into frames and batches output to save system calls.
//!
//! Small bodies are copied into one buffer with their headers. Large bodies are sent without a copy. There is no flush
//! timer: the caller pushes frames until it reaches [`FLUSH_THRESHOLD_BYTES`] or has nothing more to send, then
//! flushes.

use std::collections::VecDeque;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::Instant;

use crate::frame::{self, Decoded, Frame, FrameError, HEADER_BYTES, Kind};
use crate::stats::{Counters, add};

/// Output backlog at which the caller should flush before pushing more frames.
pub(crate) const FLUSH_THRESHOLD_BYTES: usize = 64 << 10;
/// Bodies up to this length are copied into the output buffer.
const MAX_COPY_BYTES: usize = 8 << 10;
/// The size of a new input buffer.
const READ_BYTES: usize = 32 << 10;
/// The input buffer is extended or replaced when it has fewer free bytes than this.
const MIN_READ_BYTES: usize = 8 << 10;
/// Minimum growth step of the input buffer for a large frame. Beyond this size the buffer doubles, so memory use
/// follows the bytes received and not the announced length.
const GROWTH_BYTES: usize = 1 << 20;
/// Maximum number of buffers in one vectored write.
const MAX_IO_SLICES: usize = 16;

/// A TLS or plaintext socket.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A fatal connection error.
#[derive(Debug, derive_more::Display, derive_more::From)]
pub(crate) enum WireError {
    /// The peer closed the connection at a frame boundary.
    #[display("the other side closed the connection")]
    Closed,
    #[display("{_0}")]
    #[from]
    Io(io::Error),
    #[display("{_0}")]
    #[from]
    Frame(FrameError),
    /// A protocol violation, such as an unexpected frame, or another reason to close the connection.
    #[display("{_0}")]
    Protocol(String),
    /// Nothing was received for this duration.
    #[display("no data received for {} ms", _0.as_millis())]
    ReadTimeout(std::time::Duration),
}

/// A buffered, framed connection.
pub(crate) struct FramedConnection {
    io: Box<dyn Stream>,
    read_buffer: BytesMut,
    /// Maximum accepted body length in bytes.
    max_body_bytes: usize,
    /// Headers and small bodies that follow the last buffer in `parts`.
    tail: BytesMut,
    parts: VecDeque<Bytes>,
    /// Bytes in `tail` and `parts`.
    backlog: usize,
    needs_flush: bool,
    stream: u32,
    counters: Arc<Counters>,
    /// Last sign of life from the peer: bytes received, or progress on a partial write.
    pub(crate) last_activity: Instant,
    /// Last progress on a partial write, or the time at which the backlog became non-empty.
    pub(crate) last_write_progress: Instant,
}

impl FramedConnection {
    pub(crate) fn new(io: Box<dyn Stream>, stream: u32, counters: Arc<Counters>) -> Self {
        Self {
            io,
            read_buffer: BytesMut::new(),
            max_body_bytes: crate::handshake::MAX_HANDSHAKE_BYTES,
            tail: BytesMut::new(),
            parts: VecDeque::new(),
            backlog: 0,
            needs_flush: false,
            stream,
            counters,
            last_activity: Instant::now(),
            last_write_progress: Instant::now(),
        }
    }

    /// Ends the handshake phase: sets the stream ID and counters, and lifts the handshake's frame size limit.
    pub(crate) fn finish_handshake(&mut self, stream: u32, counters: Arc<Counters>) {
        self.max_body_bytes = frame::MAX_BODY_BYTES;
        self.stream = stream;
        self.counters = counters;
    }

    /// Bytes buffered for sending.
    pub(crate) fn backlog(&self) -> usize {
        self.backlog
    }

    /// Whether a part of a frame has arrived.
    pub(crate) fn is_amid_frame(&self) -> bool {
        !self.read_buffer.is_empty()
    }

    /// Buffers a frame for the next flush.
    pub(crate) fn push(&mut self, kind: Kind, id: u64, body: Bytes) {
        let header = frame::header(kind, self.stream, id, &body);
        add(&self.counters.frames_sent, 1);
        if self.backlog == 0 {
            self.last_write_progress = Instant::now();
        }
        self.backlog += HEADER_BYTES + body.len();
        self.tail.extend_from_slice(&header);
        if body.len() <= MAX_COPY_BYTES {
            self.tail.extend_from_slice(&body);
        } else {
            self.parts.push_back(self.tail.split().freeze());
            self.parts.push_back(body);
        }
    }

    /// Writes the buffered frames. Ready when all of them are flushed.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), WireError>> {
        if !self.tail.is_empty() {
            self.parts.push_back(self.tail.split().freeze());
        }
        while !self.parts.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
            for (slice, part) in slices.iter_mut().zip(&self.parts) {
                *slice = IoSlice::new(part);
            }
            let count = self.parts.len().min(MAX_IO_SLICES);
            let io = Pin::new(&mut self.io);
            let mut written = ready!(io.poll_write_vectored(cx, &slices[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(WireError::Io(io::ErrorKind::WriteZero.into())));
            }
            add(&self.counters.bytes_sent, written as u64);
            self.backlog -= written;
            self.needs_flush = true;
            if self.backlog > 0 {
                self.last_write_progress = Instant::now();
                self.last_activity = self.last_write_progress;
            }
            while let Some(first) = self.parts.front_mut() {
                if first.len() > written {
                    first.advance(written);
                    break;
                }
                written -= first.len();
                self.parts.pop_front();
            }
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads the next frame. A frame with another stream ID is a protocol error.
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Frame, WireError>> {
        loop {
            let more = match frame::decode(&mut self.read_buffer, self.max_body_bytes)? {
                Decoded::Frame(frame) if frame.stream == self.stream => {
                    add(&self.counters.frames_received, 1);
                    return Poll::Ready(Ok(frame));
                }
                Decoded::Frame(frame) => {
                    let detail = format!(
                        "received a frame for stream {} on a connection for stream {}",
                        frame.stream, self.stream
                    );
                    return Poll::Ready(Err(WireError::Protocol(detail)));
                }
                Decoded::More(more) => more,
            };
            let wanted = more.min(self.read_buffer.len().max(GROWTH_BYTES));
            // Reserve only when little room is left. Decoded frames still refer to the buffer, so reserving usually
            // allocates a new one.
            let room = self.read_buffer.capacity() - self.read_buffer.len();
            if room < wanted.max(MIN_READ_BYTES) {
                self.read_buffer.reserve(wanted.max(READ_BYTES));
            }
            let read = pin!(self.io.read_buf(&mut self.read_buffer)).poll(cx);
            let read = match ready!(read) {
                // rustls returns this error when the peer closes without `close_notify`.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
                read => read?,
            };
            if read == 0 {
                let error = if self.read_buffer.is_empty() {
                    WireError::Closed
                } else {
                    WireError::Io(io::ErrorKind::UnexpectedEof.into())
                };
                return Poll::Ready(Err(error));
            }
            add(&self.counters.bytes_received, read as u64);
            self.last_activity = Instant::now();
        }
    }

    pub(crate) async fn frame(&mut self) -> Result<Frame, WireError> {
        std::future::poll_fn(|cx| self.poll_frame(cx)).await
    }

    pub(crate) async fn flush(&mut self) -> Result<(), WireError> {
        std::future::poll_fn(|cx| self.poll_flush(cx)).await
    }
}
