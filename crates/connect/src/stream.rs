//! A connection that can still read the response after sending the request has failed.
//!
//! A server that rejects a request from its headers responds immediately, drains the body for a while and closes. The
//! client's write then fails while the response is still unread, and hyper reports whichever event comes first.
//! [`Stream`] therefore discards writes once the peer has closed, so that hyper goes on to read the
//! response or EOF. This cannot make a failed request look successful, because only the response decides that.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::timed_out;

/// A stream with an optional idle timeout. It discards writes after the peer has closed, so that an early response can
/// still be read.
#[derive(Debug)]
pub struct Stream<T> {
    inner: T,
    /// The peer no longer accepts data.
    peer_closed: bool,
    idle: Option<IdleTimer>,
    /// The peer is a proxy, which needs the whole URI in each request.
    pub(crate) is_forwarded: bool,
}

#[derive(Debug)]
struct IdleTimer {
    timeout: Duration,
    /// Valid only while `is_running`.
    deadline: Pin<Box<Sleep>>,
    is_running: bool,
}

impl<T> Stream<T> {
    /// Must be called inside a runtime if there is an `idle_timeout`.
    pub(crate) fn new(inner: T, idle_timeout: Option<Duration>) -> Self {
        Self {
            inner,
            peer_closed: false,
            is_forwarded: false,
            idle: idle_timeout.map(|timeout| IdleTimer {
                timeout,
                deadline: Box::pin(sleep(timeout)),
                is_running: false,
            }),
        }
    }

    /// Passes on a ready `outcome`. Turns a pending one into an error once the idle timeout has elapsed.
    fn check_idle<R>(
        &mut self,
        cx: &mut Context<'_>,
        outcome: Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        let Some(idle) = &mut self.idle else {
            return outcome;
        };
        if outcome.is_ready() {
            idle.is_running = false;
            return outcome;
        }
        if !idle.is_running {
            idle.is_running = true;
            idle.deadline.as_mut().reset(Instant::now() + idle.timeout);
        }
        ready!(idle.deadline.as_mut().poll(cx));
        Poll::Ready(Err(timed_out("no data sent or received for", idle.timeout)))
    }

    /// Maps the result of writing `len` bytes: a closed connection counts as success.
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

impl<T: AsyncRead + Unpin> AsyncRead for Stream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.inner).poll_read(cx, buf);
        self.check_idle(cx, outcome)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Stream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.peer_closed {
            return Poll::Ready(Ok(buf.len()));
        }
        let outcome = Pin::new(&mut self.inner).poll_write(cx, buf);
        let outcome = ready!(self.check_idle(cx, outcome));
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
        let outcome = ready!(self.check_idle(cx, outcome));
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

impl<T> Connection for Stream<T> {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::Bytes;
    use http::Request;
    use http_body_util::{BodyExt as _, Full};
    use hyper_util::rt::TokioIo;

    use super::*;

    /// Accepts `capacity` bytes, then fails writes. Only after that does it yield the response, followed by EOF.
    struct FailingStream {
        capacity: usize,
        broken: bool,
        response: &'static [u8],
        reader: Option<Waker>,
    }

    impl AsyncRead for FailingStream {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if !self.broken {
                self.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let len = self.response.len().min(buf.remaining());
            let (now, later) = self.response.split_at(len);
            buf.put_slice(now);
            self.response = later;
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for FailingStream {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            let len = self.capacity.min(buf.len());
            self.capacity -= len;
            if len > 0 {
                return Poll::Ready(Ok(len));
            }
            self.broken = true;
            self.reader.take().into_iter().for_each(Waker::wake);
            Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    async fn exchange(response: &'static [u8]) -> hyper::Result<(u16, Bytes)> {
        let failing = FailingStream {
            capacity: 5000,
            broken: false,
            response,
            reader: None,
        };
        let io = TokioIo::new(Stream::new(failing, None));
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
        tokio::spawn(connection);
        let body = Full::new(Bytes::from(vec![b'x'; 1 << 20]));
        let request = Request::put("/v1/keys/k").header("host", "h").body(body);
        let reply = sender.send_request(request.unwrap()).await?;
        let status = reply.status().as_u16();
        Ok((status, reply.into_body().collect().await?.to_bytes()))
    }

    #[test]
    fn an_early_response_is_read_after_a_write_error() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let refused = b"HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 2\r\n\r\nno";
        let response = runtime.block_on(exchange(refused)).unwrap();
        assert_eq!(response, (413, Bytes::from_static(b"no")));
        let endless = b"HTTP/1.1 413 Too Large\r\nConnection: close\r\n\r\nno";
        let response = runtime.block_on(exchange(endless)).unwrap();
        assert_eq!(response, (413, Bytes::from_static(b"no")));
        // A missing or truncated response is a connection error.
        for cut in [&b""[..], b"HTTP/1.1 413 Too"] {
            assert!(runtime.block_on(exchange(cut)).is_err());
        }
    }
}
