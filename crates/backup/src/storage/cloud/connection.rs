//! A connection with an idle timeout that can read a response even if the request was not sent completely.
//!
//! A server that rejects an upload based on its headers responds at once and closes the connection. Writing then fails
//! while the response is still unread, and the HTTP library would give up on that write error. So writes are discarded
//! once the server stops reading. The library then reads the response, or the end of the stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// Wraps a stream to add an idle timeout and to discard writes after the server has closed.
#[derive(Debug)]
pub(super) struct TimeoutStream<T> {
    inner: T,
    /// The server has stopped reading.
    peer_closed: bool,
    /// Longest time without progress.
    idle_timeout: Duration,
    /// The idle deadline. Valid only while `waiting`.
    end: Pin<Box<Sleep>>,
    waiting: bool,
}

impl<T> TimeoutStream<T> {
    /// Must be called inside a runtime.
    pub(super) fn new(inner: T, idle_timeout: Duration) -> Self {
        Self {
            inner,
            peer_closed: false,
            idle_timeout,
            end: Box::pin(sleep(idle_timeout)),
            waiting: false,
        }
    }

    /// Passes on a ready `outcome`. Turns a pending one into an error once the idle timeout has elapsed.
    fn watch<R>(
        &mut self,
        cx: &mut Context<'_>,
        outcome: Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        if outcome.is_ready() {
            self.waiting = false;
            return outcome;
        }
        if !self.waiting {
            self.waiting = true;
            let end = Instant::now() + self.idle_timeout;
            self.end.as_mut().reset(end);
        }
        ready!(self.end.as_mut().poll(cx));
        let seconds = self.idle_timeout.as_secs_f32();
        let detail = format!("no data sent or received for {seconds} s");
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, detail)))
    }

    /// Reports a write of `len` bytes as successful if it failed because the server closed the connection.
    fn written(&mut self, outcome: io::Result<usize>, len: usize) -> io::Result<usize> {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset};
        match outcome {
            Err(error)
                if matches!(
                    error.kind(),
                    BrokenPipe | ConnectionAborted | ConnectionReset
                ) =>
            {
                self.peer_closed = true;
                Ok(len)
            }
            outcome => outcome,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for TimeoutStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.inner).poll_read(cx, buf);
        self.watch(cx, outcome)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.peer_closed {
            return Poll::Ready(Ok(buf.len()));
        }
        let outcome = Pin::new(&mut self.inner).poll_write(cx, buf);
        let outcome = ready!(self.watch(cx, outcome));
        Poll::Ready(self.written(outcome, buf.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = bufs.iter().map(|buf| buf.len()).sum();
        if self.peer_closed {
            return Poll::Ready(Ok(len));
        }
        let outcome = Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        let outcome = ready!(self.watch(cx, outcome));
        Poll::Ready(self.written(outcome, len))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.peer_closed {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.peer_closed {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl<T> Connection for TimeoutStream<T> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
