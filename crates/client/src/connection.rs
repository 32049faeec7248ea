//! A connection that can still read the response after sending the request has failed.
//!
//! A server that rejects a request from its headers responds immediately, drains the body for a while and closes. The
//! client's write then fails while the response is still unread, and hyper reports whichever event comes first.
//! [`EarlyResponseStream`] therefore discards writes once the peer has closed, so that hyper goes on to read the
//! response or EOF. This cannot make a failed request look successful, because only the response decides that.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower_service::Service;

use crate::tls::handshake;

/// Opens [`EarlyResponseStream`] connections.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    pub(crate) tcp: HttpConnector,
    /// TLS configuration for `https://` servers.
    pub(crate) tls: Option<Arc<ClientConfig>>,
}

type Connecting<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;
type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

impl Service<Uri> for Connector {
    type Response = TokioIo<EarlyResponseStream<Stream>>;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = Connecting<Self::Response, Self::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connecting, tls) = (self.tcp.call(uri.clone()), self.tls.clone());
        Box::pin(async move {
            let stream = connecting.await?.into_inner();
            let stream = match tls {
                None => Either::Left(stream),
                Some(tls) => Either::Right(handshake(tls, &uri, stream).await?),
            };
            Ok(TokioIo::new(EarlyResponseStream::new(stream)))
        })
    }
}

/// A stream that discards writes after the peer has closed, so that an early response can still be read.
#[derive(Debug)]
pub(crate) struct EarlyResponseStream<T> {
    inner: T,
    /// The peer no longer accepts data.
    peer_closed: bool,
}

impl<T> EarlyResponseStream<T> {
    fn new(inner: T) -> Self {
        Self {
            inner,
            peer_closed: false,
        }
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

impl<T: AsyncRead + Unpin> AsyncRead for EarlyResponseStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for EarlyResponseStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.peer_closed {
            return Poll::Ready(Ok(buf.len()));
        }
        let outcome = ready!(Pin::new(&mut self.inner).poll_write(cx, buf));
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
        let outcome = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, bufs));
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

impl<T> Connection for EarlyResponseStream<T> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::Bytes;
    use http::Request;
    use http_body_util::{BodyExt as _, Full};

    use super::*;

    /// Accepts `room` bytes, then fails writes. Only after that does it yield the response, followed by EOF.
    struct Breaking {
        room: usize,
        broken: bool,
        answer: &'static [u8],
        reader: Option<Waker>,
    }

    impl AsyncRead for Breaking {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if !self.broken {
                self.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let len = self.answer.len().min(buf.remaining());
            let (now, later) = self.answer.split_at(len);
            buf.put_slice(now);
            self.answer = later;
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for Breaking {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            let len = self.room.min(buf.len());
            self.room -= len;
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

    async fn exchange(answer: &'static [u8]) -> hyper::Result<(u16, Bytes)> {
        let breaking = Breaking {
            room: 5000,
            broken: false,
            answer,
            reader: None,
        };
        let io = TokioIo::new(EarlyResponseStream::new(breaking));
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
        tokio::spawn(connection);
        let body = Full::new(Bytes::from(vec![b'x'; 1 << 20]));
        let request = Request::put("/v1/keys/k").header("host", "h").body(body);
        let reply = sender.send_request(request.unwrap()).await?;
        let status = reply.status().as_u16();
        Ok((status, reply.into_body().collect().await?.to_bytes()))
    }

    #[test]
    fn an_answer_is_read_though_the_request_was_not_sent() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let refused = b"HTTP/1.1 413 Too Large\r\nConnection: close\r\nContent-Length: 2\r\n\r\nno";
        let answer = runtime.block_on(exchange(refused)).unwrap();
        assert_eq!(answer, (413, Bytes::from_static(b"no")));
        let endless = b"HTTP/1.1 413 Too Large\r\nConnection: close\r\n\r\nno";
        let answer = runtime.block_on(exchange(endless)).unwrap();
        assert_eq!(answer, (413, Bytes::from_static(b"no")));
        // A missing or truncated response is a connection error.
        for cut in [&b""[..], b"HTTP/1.1 413 Too"] {
            assert!(runtime.block_on(exchange(cut)).is_err());
        }
    }
}
