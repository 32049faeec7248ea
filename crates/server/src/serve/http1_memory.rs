//! Serves HTTP/1 within the [memory of connections](firn_service::budget::Connections).

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use firn_service::budget::{Connections, MAX_STALL};
use firn_service::error::Result;
use firn_service::line::{Slot, Stop};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::HttpService;
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::drain::{Phase, reached};
use crate::http::body::ReplyBody;
use crate::http::problem;
use crate::net::handshake::send_and_close;
use crate::net::timeouts::{Activity, Protocol, TimeoutStream};
use crate::serve::first_request::{class_of, is_urgent, request_line};

/// Waits for a slot in the memory budget for a request whose first bytes are `start`. Urgent requests and closed
/// connections need no slot. `start` is `None` if the bytes are in a long TLS record that is not decrypted yet.
async fn wait_for_memory(connections: &Connections, start: Option<&[u8]>) -> Result<Option<Slot>> {
    let (method, path) = request_line(start.unwrap_or_default());
    if start.is_some_and(<[u8]>::is_empty) || is_urgent(path) {
        return Ok(None);
    }
    let class = class_of(&method, path);
    let stop = if method.is_safe() {
        Stop::WhenUnwanted
    } else {
        Stop::Never
    };
    connections.requests.take(class, stop).await.map(Some)
}

/// Detects whether a new connection speaks HTTP/1 or HTTP/2. Also returns the memory slot that was taken to decrypt a
/// long TLS record, if any.
pub(super) async fn detect_protocol(
    io: &mut TimeoutStream,
    connections: &Connections,
) -> std::io::Result<(Protocol, Option<Slot>)> {
    let memory = match io.peek().await? {
        Some(_) => None,
        None => wait_for_memory(connections, None)
            .await
            .map_err(std::io::Error::other)?,
    };
    let mut protocol = pin!(io.protocol());
    if let Ok(protocol) = timeout(MAX_STALL, protocol.as_mut()).await {
        return Ok((protocol?, memory));
    }
    drop(memory);
    Ok((protocol.await?, None))
}

/// Serves an HTTP/1 connection. hyper frees its buffers only when its connection object is dropped. So unless the
/// memory budget allows keeping them, that object is created when a request arrives, and dropped after the reply.
pub(super) async fn serve_http1<S>(
    builder: &http1::Builder,
    mut io: TimeoutStream,
    mut service: S,
    activity: &Activity,
    connections: &Connections,
    mut memory: Option<Slot>,
    phase: &mut watch::Receiver<Phase>,
) -> hyper::Result<()>
where
    S: HttpService<Incoming, ResBody = ReplyBody, Error = Infallible> + Unpin,
{
    loop {
        let start = tokio::select! {
            biased;
            peeked = io.peek() => match peeked {
                Ok(start) => start,
                Err(error) => {
                    tracing::debug!(%error, "connection ended");
                    return Ok(());
                }
            },
            () = reached(phase, Phase::Draining) => return Ok(()),
        };
        let kept_buffers = connections.try_keep_buffers();
        if kept_buffers.is_some() {
            memory = None;
        } else if memory.is_none() {
            let Ok(granted) = wait_for_memory(connections, start).await else {
                Box::pin(send_and_close(&mut io, problem::unread().as_bytes())).await;
                return Ok(());
            };
            memory = granted;
        }
        let mut connection = Box::new(builder.serve_connection(TokioIo::new(io), service));
        tokio::select! {
            biased;
            result = &mut *connection => return result,
            () = reached(phase, Phase::Draining) => {
                std::pin::Pin::new(&mut *connection).graceful_shutdown();
                return tokio::select! {
                    result = connection => result,
                    () = reached(phase, Phase::Aborting) => Ok(()),
                };
            }
            () = until_idle(activity, memory.take()), if kept_buffers.is_none() => {}
        }
        let parts = connection.into_parts();
        service = parts.service;
        io = parts.io.into_inner();
        io.take_back(&parts.read_buf);
    }
}

/// Resolves when an HTTP/1 connection is between requests. Poll this after every poll of the connection. It also
/// releases the `memory` slot early if the client stalls, watches or keeps pipelining, so that others do not wait for
/// it.
async fn until_idle(activity: &Activity, mut memory: Option<Slot>) {
    let ended_requests = activity.ended_requests();
    let mut timer = pin!(sleep(MAX_STALL / 2));
    poll_fn(|cx| {
        if activity.is_between_requests() {
            return Poll::Ready(());
        }
        while memory.is_some() && timer.as_mut().poll(cx).is_ready() {
            if activity.depends_on_client() || activity.ended_requests() != ended_requests {
                memory = None;
            }
            timer.as_mut().reset(Instant::now() + MAX_STALL / 2);
        }
        Poll::Pending
    })
    .await;
}
