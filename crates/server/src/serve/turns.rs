//! Serves HTTP connections within the [memory for busy connections](firn_service::budget::Connections).

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use firn_replica::transport::BoxFuture;
use firn_service::budget::{Connections, TurnKind};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::HttpService;
use hyper_util::rt::TokioIo;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::drain::{Phase, reached};
use crate::http::body::ReplyBody;
use crate::net::timeouts::{Activity, Protocol, TimeoutStream};

/// How often an HTTP/1 connection looks whether it may keep its turn.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The requests of an HTTP/2 connection overlap, so it may never be idle.
const MAX_HTTP2_TURN: Duration = Duration::from_secs(5);
/// The starts of the paths that need no turn.
const URGENT_PATHS: [&[u8]; 5] = [
    b"/livez",
    b"/readyz",
    b"/health",
    b"/metrics",
    b"/v1/cluster",
];

/// The turn that a request needs, given its first bytes.
fn turn_for(request: &[u8]) -> Option<TurnKind> {
    let mut words = request.split(|byte| *byte == b' ');
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    if request.is_empty() || URGENT_PATHS.iter().any(|urgent| path.starts_with(urgent)) {
        return None;
    }
    match method {
        b"GET" | b"HEAD" => Some(TurnKind::Read),
        _ => Some(TurnKind::Write),
    }
}

/// Finds the protocol of a new connection. Also returns the turn that this has needed, if any.
pub(super) async fn detect_protocol(
    io: &mut TimeoutStream,
    connections: &Connections,
) -> std::io::Result<(Protocol, Option<OwnedSemaphorePermit>)> {
    let turn = match io.peek().await? {
        Some(_) => None,
        None => connections.turn(TurnKind::Write).await,
    };
    let mut protocol = pin!(io.protocol());
    if let Ok(protocol) = timeout(STALL_CHECK_INTERVAL, protocol.as_mut()).await {
        return Ok((protocol?, turn));
    }
    drop(turn);
    Ok((protocol.await?, None))
}

/// Serves an HTTP/1 connection. hyper never frees its buffers, so unless the connection is resident, hyper has it only
/// from the arrival of a request until the reply is sent.
pub(super) async fn serve_http1<S>(
    builder: &http1::Builder,
    mut io: TimeoutStream,
    mut service: S,
    activity: &Activity,
    connections: &Connections,
    mut first_turn: Option<OwnedSemaphorePermit>,
    phase: &mut watch::Receiver<Phase>,
) -> hyper::Result<()>
where
    S: HttpService<Incoming, ResBody = ReplyBody, Error = Infallible> + Unpin,
{
    loop {
        let kind = tokio::select! {
            biased;
            peeked = io.peek() => match peeked {
                Ok(Some(request)) => turn_for(request),
                Ok(None) => Some(TurnKind::Write),
                Err(error) => {
                    tracing::debug!(%error, "connection ended");
                    return Ok(());
                }
            },
            () = reached(phase, Phase::Draining) => return Ok(()),
        };
        let resident = connections.try_resident();
        let turn = match (first_turn.take(), kind) {
            _ if resident.is_some() => None,
            (None, Some(kind)) => connections.turn(kind).await,
            (turn, _) => turn,
        };
        let mut connection = Box::new(builder.serve_connection(TokioIo::new(io), service));
        tokio::select! {
            biased;
            result = &mut *connection => return result,
            () = reached(phase, Phase::Draining) => {
                Pin::new(&mut *connection).graceful_shutdown();
                return tokio::select! {
                    result = connection => result,
                    () = reached(phase, Phase::Aborting) => Ok(()),
                };
            }
            () = until_idle(activity, turn), if resident.is_none() => {}
        }
        let parts = connection.into_parts();
        service = parts.service;
        io = parts.io.into_inner();
        io.take_back(&parts.read_buf);
    }
}

/// Resolves when an HTTP/1 connection is idle. It must be polled whenever the connection has been.
async fn until_idle(activity: &Activity, mut turn: Option<OwnedSemaphorePermit>) {
    let ended_requests = activity.ended_requests();
    let mut timer = pin!(sleep(STALL_CHECK_INTERVAL));
    poll_fn(|cx| {
        if activity.is_between_requests() {
            return Poll::Ready(());
        }
        while turn.is_some() && timer.as_mut().poll(cx).is_ready() {
            if activity.depends_on_client() || activity.ended_requests() != ended_requests {
                turn = None;
            }
            timer.as_mut().reset(Instant::now() + STALL_CHECK_INTERVAL);
        }
        Poll::Pending
    })
    .await;
}

/// The right of an HTTP/2 connection to read its input.
pub(super) enum Http2Turn {
    Idle,
    /// It needs no turn, because it is resident or beyond the limit.
    Exempt {
        _place: Option<OwnedSemaphorePermit>,
    },
    Waiting(BoxFuture<'static, Option<OwnedSemaphorePermit>>),
    Busy {
        turn: Option<OwnedSemaphorePermit>,
        timer: Pin<Box<Sleep>>,
        /// It keeps its turn meanwhile: it still has its buffers, and further requests may be on their way.
        is_closing: bool,
    },
}

impl Http2Turn {
    /// Runs a connection. Whenever it is woken from being idle, it first waits for a turn. Returns `None` once it has
    /// served its requests and should close, to free its buffers. Cancel-safe.
    pub(super) async fn run<T>(
        &mut self,
        activity: &Activity,
        connections: &Connections,
        connection: impl Future<Output = T>,
    ) -> Option<T> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            ready!(self.poll_turn(connections, cx));
            if let Poll::Ready(result) = connection.as_mut().poll(cx) {
                return Poll::Ready(Some(result));
            }
            let Self::Busy {
                turn, is_closing, ..
            } = self
            else {
                return Poll::Pending;
            };
            if activity.is_watching() {
                *turn = None;
            } else if !*is_closing && activity.idle_counter().is_some() {
                if activity.ended_requests() > 0 {
                    *is_closing = true;
                    return Poll::Ready(None);
                }
                *self = Self::Idle;
            }
            Poll::Pending
        })
        .await
    }

    fn poll_turn(&mut self, connections: &Connections, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            *self = match self {
                Self::Idle => match connections.try_resident_http2() {
                    Some(place) => Self::Exempt {
                        _place: Some(place),
                    },
                    None => Self::Waiting(connections.turn(TurnKind::Http2)),
                },
                Self::Waiting(turn) => Self::Busy {
                    turn: ready!(turn.as_mut().poll(cx)),
                    timer: Box::pin(sleep(MAX_HTTP2_TURN)),
                    is_closing: false,
                },
                Self::Busy { turn, timer, .. } => {
                    if timer.as_mut().poll(cx).is_ready() {
                        *turn = None;
                    }
                    return Poll::Ready(());
                }
                Self::Exempt { .. } => return Poll::Ready(()),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::net::Ipv4Addr;

    use firn_api::limits::Limits;
    use firn_service::budget::Budget;
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_closing_http2_connection_keeps_its_turn_for_a_while() {
        let budget = Budget::new(&Limits::default());
        let connections = budget.connections();
        let activity = Activity::of(Ipv4Addr::LOCALHOST.into(), None);
        activity.busy();
        activity.idle();
        let mut turn = Http2Turn::Waiting(connections.turn(TurnKind::Http2));
        let ended = turn.run(&activity, connections, pending::<()>()).await;
        assert_eq!(ended, None);
        assert!(matches!(turn, Http2Turn::Busy { turn: Some(_), .. }));

        sleep(MAX_HTTP2_TURN * 2).await;
        let closing = turn.run(&activity, connections, pending::<()>());
        assert_eq!(closing.now_or_never(), None);
        assert!(matches!(turn, Http2Turn::Busy { turn: None, .. }));
    }
}
