//! Connects the [`Pacer`] of a front end to its acceptor's thread, and to the connections that have started.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;

use firn_common::BoxFuture;
use firn_common::cancellation::Cancellation;
use firn_service::line::Pacer;
use parking_lot::Mutex;
use tokio::time::Instant;

/// So many polls of a new connection count as its cost. They cover a handshake or a greeting, and a first request.
const TIMED_POLLS: u32 = 16;

/// What an acceptor shares with its connections.
#[derive(Debug)]
pub(super) struct Pace {
    pub(super) pacer: Mutex<Pacer>,
    /// The acceptor's thread, which is unparked when more connections may start.
    acceptor: Thread,
}

impl Pace {
    pub(super) fn new(cpus: u32) -> Arc<Self> {
        Arc::new(Self {
            pacer: Mutex::new(Pacer::new(cpus, Instant::now())),
            acceptor: thread::current(),
        })
    }

    /// The time until the next connection may start, if so many wait.
    pub(super) fn delay(&self, waiting: usize) -> Duration {
        self.pacer.lock().delay(Instant::now(), waiting)
    }

    /// Counts a connection that is passed to an event loop.
    pub(super) fn start(self: &Arc<Self>) -> Start {
        self.pacer.lock().begin_start(Instant::now());
        Start(Arc::clone(self))
    }
}

/// Guard that counts a connection as starting.
#[derive(Debug)]
pub(crate) struct Start(Arc<Pace>);

impl Start {
    /// Runs the connection, and keeps the pacer informed about it.
    ///
    /// The first poll only registers the socket. The second comes after the loop has served all connections that were
    /// ready, and ends the start.
    pub(crate) async fn run(self, mut connection: BoxFuture<'static, ()>) {
        let pace = Arc::clone(&self.0);
        let mut starting = Some(self);
        let mut round = pin!(tokio::task::yield_now());
        let mut cost = Duration::ZERO;
        let mut polls_left = TIMED_POLLS;
        poll_fn(|cx| {
            if polls_left == 0 {
                return connection.as_mut().poll(cx);
            }
            let began = Instant::now();
            let polled = connection.as_mut().poll(cx);
            cost += began.elapsed();
            polls_left -= 1;
            if polls_left == 0 || polled.is_ready() {
                pace.pacer.lock().record_cost(cost);
            }
            if starting.is_some() && round.as_mut().poll(cx).is_ready() {
                starting = None;
            }
            polled
        })
        .await;
        let client = Cancellation::current();
        if client.connection().is_some_and(|it| it.lock().has_left) {
            pace.pacer.lock().record_departure(Instant::now());
        }
    }
}

impl Drop for Start {
    fn drop(&mut self) {
        if self.0.pacer.lock().end_start() {
            self.0.acceptor.unpark();
        }
    }
}
