#![allow(
    unsafe_code,
    reason = "tokio cannot check that a registered descriptor stays open"
)]
//! Accepts the connections of a front end (HTTP or RESP) on a thread of its own, and sheds them under overload.
//!
//! The kernel's listen backlog is FIFO, so under overload it hands out only connections whose clients have given up.
//! The acceptor therefore keeps it empty. Usually it *starts* a connection at once: it hands it to an event loop. While
//! the [`Pacer`] forbids that, connections wait in a [`Lane`]. The acceptor peeks at their first bytes, to learn the
//! client's timeout (the header `KV-Timeout`).
//!
//! ```text
//! backlog ─┬─ the client has given up ──► refused
//!          ├─ an urgent request ────────► starts at once
//!          └─ any other ──► lane ──┬────► starts when the pacer allows
//!                                  └────► refused, if its client gives up or its deadline is near
//! ```
//!
//! - Refusing a connection costs about as much as a get, so a flood can outrun the acceptor. While the backlog hands
//!   out clients that have given up, it is shortened. The kernel then drops the excess, and the rest are fresh.
//! - Health probes (in RESP, `PING`), `/metrics` and `/v1/cluster` are *urgent*. TLS hides them from the acceptor. A
//!   connection that has sent nothing yet gets up to 4 ms to do so before it is queued.
//! - A refusal is a fixed `overloaded` reply, for which the request is not parsed. With TLS, or in a flood of
//!   connections, the socket is just closed.
//! - A connection beyond `limits.connections` needs one of 64 reserve slots, and skips the queue so as to free it soon.
//!   It is served only for health probes, metrics and cluster management; other requests get an error. If all slots are
//!   taken, clients that are silent or were refused are evicted. If that frees none within 100 ms, the new connection
//!   is closed.
//!
//! # Invariants
//!
//! 1. No request of a refused connection has run, so its client can safely retry, even a write.
//! 2. A connection that starts still has all its input, because the acceptor only peeks.
//!
//! Nothing is stored. A shutdown or a crash closes the listeners and the queued connections, whose requests have not
//! run.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::num::NonZero;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::has_given_up;
use firn_io::hangup::last_heard;
use firn_service::line::{Lane, Pacer, refused_at};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::net::listen::{AcceptErrors, Admission, ConnectionLimiter, set_options};
use crate::net::pace::{Pace, Start};
use crate::net::socket::BACKLOG;
use crate::telemetry::metrics::Metrics;

/// The most connections that one pass of the loop accepts.
const BATCH: usize = 32;
/// The length of the kernel's backlog while the acceptor cannot keep up.
const SHORT_BACKLOG: u32 = 128;
/// How many bytes the acceptor peeks at: enough for the request line and the headers of a usual request.
const HEAD_BYTES: usize = 2 << 10;
/// The most input that is read and discarded before a refusal. If a request is longer, its client may see a TCP reset
/// instead of the refusal.
const MAX_DISCARDED_BYTES: u64 = 256 << 10;

/// What the first bytes of a connection say about its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FirstRequest {
    /// Whether the request skips the queue, as a health probe does.
    pub(crate) is_urgent: bool,
    pub(crate) timeout: Option<Duration>,
}

/// What the acceptor needs to know about a front end.
#[derive(Debug)]
pub(crate) struct Settings {
    /// The front end's `proto` label in the metrics.
    pub(crate) proto: &'static str,
    pub(crate) inspect: fn(&[u8]) -> FirstRequest,
    /// The reply that refuses a connection under overload. `None` with TLS, where the client could not read it.
    pub(crate) refusal: Option<String>,
    pub(crate) max_connections: u64,
    pub(crate) metrics: Arc<Metrics>,
}

/// A connection that was taken from the backlog.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) stream: TcpStream,
    pub(crate) peer: SocketAddr,
    /// The index of the listener that accepted the connection.
    pub(crate) listener: usize,
    pub(crate) admission: Admission,
}

/// A connection that may not start yet.
#[derive(Debug)]
struct Waiting {
    accepted: Accepted,
    refused_at: Instant,
}

impl Waiting {
    fn is_unwanted(&self) -> bool {
        Instant::now() >= self.refused_at || has_client_given_up(&self.accepted.stream)
    }
}

fn has_client_given_up(stream: &TcpStream) -> bool {
    last_heard(stream.as_raw_fd()).is_some_and(has_given_up)
}

/// Passes a connection to an event loop.
pub(crate) type Serve = Box<dyn FnMut(Accepted, Start) + Send>;

/// The handle of the acceptor's thread. Dropping it closes the listeners and the connections that are still queued.
#[derive(Debug)]
pub(crate) struct AcceptorThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl AcceptorThread {
    /// Starts to accept from `listeners`.
    pub(crate) fn spawn(
        listeners: Vec<tokio::net::TcpListener>,
        settings: Settings,
        serve: Serve,
    ) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (ready, is_ready) = std::sync::mpsc::channel();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(async {
                let mut acceptor = Acceptor::new(listeners, settings, serve)?;
                // The send cannot fail, because `spawn` is blocked on the receiver.
                let _ = ready.send(());
                tokio::select! {
                    biased;
                    _ = stopped => Ok(()),
                    () = acceptor.run() => Ok(()),
                }
            })
        };
        let thread = std::thread::Builder::new()
            .name("firn-accept".into())
            .spawn(run)?;
        if is_ready.recv().is_err() {
            let error = thread.join().ok().and_then(io::Result::err);
            return Err(error.unwrap_or_else(|| io::Error::other("the acceptor has panicked")));
        }
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for AcceptorThread {
    /// Waits for the thread, so that the ports are free afterwards.
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            // Ignore the result: if the thread has panicked, the panic is already in the log.
            let _ = thread.join();
        }
    }
}

/// Registers a listener with the current runtime. Unlike tokio's `TcpListener`, the result does not register the
/// accepted sockets with this runtime, which will not serve them.
fn register(listener: tokio::net::TcpListener) -> io::Result<AsyncFd<TcpListener>> {
    let listener = listener.into_std()?;
    // SAFETY: the listener owns its descriptor, and nothing replaces the listener.
    Ok(unsafe { AsyncFd::register_with_interest(listener, Interest::READABLE) }?)
}

struct Acceptor {
    listeners: Vec<AsyncFd<TcpListener>>,
    settings: Settings,
    serve: Serve,
    limiter: ConnectionLimiter,
    errors: AcceptErrors,
    pace: Arc<Pace>,
    /// Whether the last pass has left connections in the backlog. Refusals are then not sent, which halves their cost.
    is_flooded: bool,
    /// Set while the kernel's backlog is short: when it gets its usual length again.
    short_backlog_until: Option<Instant>,
    /// Connections that have sent no bytes yet, each with the time at which it is queued even without any.
    silent: VecDeque<(Instant, Accepted)>,
    lane: Lane<Waiting>,
}

impl Acceptor {
    fn new(
        listeners: Vec<tokio::net::TcpListener>,
        settings: Settings,
        serve: Serve,
    ) -> io::Result<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Ok(Self {
            listeners: listeners
                .into_iter()
                .map(register)
                .collect::<io::Result<_>>()?,
            limiter: ConnectionLimiter::new(&settings.metrics, settings.max_connections),
            settings,
            serve,
            errors: AcceptErrors::default(),
            pace: Pace::new(cpus as u32),
            is_flooded: false,
            short_backlog_until: None,
            silent: VecDeque::new(),
            lane: Lane::default(),
        })
    }

    async fn run(&mut self) {
        loop {
            self.is_flooded = self.accept_batch().await;
            self.serve_lane();
            if !self.has_waiting() {
                poll_fn(|cx| self.poll_readable(cx)).await;
            } else if !self.is_flooded {
                // Waking up for each new connection would cost more than refusing it.
                std::thread::park_timeout(self.delay().min(Pacer::MAX_SLEEP));
            }
            if self.is_flooded || self.has_waiting() {
                // Yield, because only then can the runtime poll for new connections and for the stop signal.
                tokio::task::yield_now().await;
            }
        }
    }

    /// The time until the next connection may start.
    fn delay(&self) -> Duration {
        self.pace.delay(self.lane.len())
    }

    fn has_waiting(&self) -> bool {
        !self.lane.is_empty() || !self.silent.is_empty()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        let is_readable = |listener: &AsyncFd<_>| listener.poll_read_ready(cx).is_ready();
        if self.listeners.iter().any(is_readable) {
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Accepts up to `BATCH` connections. Returns whether more may be waiting in the backlog.
    async fn accept_batch(&mut self) -> bool {
        let is_over = |until: &mut Instant| Instant::now() >= *until;
        if self.short_backlog_until.take_if(is_over).is_some() {
            self.set_backlog(BACKLOG);
        }
        for turn in 0..BATCH {
            let Poll::Ready((listener, accepted)) = self.try_accept(turn) else {
                return false;
            };
            match accepted {
                Ok((stream, peer)) => self.receive(stream, peer, listener).await,
                Err(error) => {
                    let metrics = &*self.settings.metrics;
                    self.errors.record(&error, Some(metrics)).await;
                    break;
                }
            }
        }
        true
    }

    /// Takes a connection from a backlog, and also returns the index of its listener.
    fn try_accept(&self, turn: usize) -> Poll<(usize, io::Result<(TcpStream, SocketAddr)>)> {
        // The first listener changes each time, so that a busy one does not starve the others.
        for offset in 0..self.listeners.len() {
            let index = (turn + offset) % self.listeners.len();
            match self.listeners[index].try_io(Interest::READABLE, TcpListener::accept) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                accepted => return Poll::Ready((index, accepted)),
            }
        }
        Poll::Pending
    }

    async fn receive(&mut self, stream: TcpStream, peer: SocketAddr, listener: usize) {
        if has_client_given_up(&stream) {
            let until = Instant::now() + Pacer::LEAVING_PERIOD;
            if self.is_flooded && self.short_backlog_until.replace(until).is_none() {
                self.set_backlog(SHORT_BACKLOG);
            }
            return self.refuse(&stream);
        }
        if let Err(error) = stream.set_nonblocking(true) {
            return tracing::warn!(%error, "cannot serve a connection");
        }
        let Some(admission) = self.limiter.admit().await else {
            return;
        };
        // A connection beyond the limit is not queued, because it holds one of only a few reserve slots.
        let is_beyond_limit = matches!(admission, Admission::BeyondLimit(_));
        let accepted = Accepted {
            stream,
            peer,
            listener,
            admission,
        };
        if is_beyond_limit || !self.has_waiting() && self.delay().is_zero() {
            self.start(accepted);
        } else if let Some(request) = self.inspect(&accepted.stream) {
            self.join(accepted, request);
        } else {
            self.silent
                .push_back((Instant::now() + Pacer::MAX_SLEEP, accepted));
        }
    }

    /// Changes how many connections the kernel queues. Those that it has queued already stay.
    fn set_backlog(&self, length: u32) {
        for listener in &self.listeners {
            if let Err(error) = socket2::SockRef::from(listener).listen(length.cast_signed()) {
                tracing::warn!(%error, "cannot change the length of the listen backlog");
            }
        }
    }

    /// Looks at the first bytes of a connection. `None` if there are none yet.
    fn inspect(&self, stream: &TcpStream) -> Option<FirstRequest> {
        let mut head = [0; HEAD_BYTES];
        let count = stream.peek(&mut head).ok()?;
        Some((self.settings.inspect)(&head[..count]))
    }

    fn join(&mut self, accepted: Accepted, request: FirstRequest) {
        if request.is_urgent {
            return self.start(accepted);
        }
        let refused_at = refused_at(Instant::now(), request.timeout);
        self.lane.push(Waiting {
            accepted,
            refused_at,
        });
    }

    /// Refuses the queued connections that nobody awaits, and starts as many as the pacer allows.
    fn serve_lane(&mut self) {
        let now = Instant::now();
        let has_room = self.lane.is_empty() && self.delay().is_zero();
        while let Some((_, accepted)) = self.silent.pop_front_if(|(end, _)| has_room || now >= *end)
        {
            let request = self.inspect(&accepted.stream).unwrap_or_default();
            self.join(accepted, request);
        }
        while let Some(waiting) = self.lane.pop_oldest_if(Waiting::is_unwanted) {
            self.refuse(&waiting.accepted.stream);
        }
        while self.delay().is_zero()
            && let Some(waiting) = self.lane.pop()
        {
            if waiting.is_unwanted() {
                self.refuse(&waiting.accepted.stream);
            } else {
                self.start(waiting.accepted);
            }
        }
    }

    fn start(&mut self, accepted: Accepted) {
        set_options(&accepted.stream);
        let start = self.pace.start();
        (self.serve)(accepted, start);
    }

    /// Sends the refusal, even to a client that seems gone: it may have closed only its sending half. I/O errors are
    /// ignored, because they mean that the client really is gone.
    fn refuse(&mut self, mut stream: &TcpStream) {
        self.lane.record_drop();
        self.pace.pacer.lock().record_departure(Instant::now());
        let Settings { proto, metrics, .. } = &self.settings;
        metrics
            .requests_of(proto, "other", Code::Overloaded.name())
            .inc();
        let refusal = self.settings.refusal.as_ref();
        let Some(refusal) = refusal.filter(|_| !self.is_flooded) else {
            return;
        };
        // Discard the input, because closing with unread input would reset the connection. This cannot block: either
        // the client has closed its side, or the socket is non-blocking.
        let _ = io::copy(&mut stream.take(MAX_DISCARDED_BYTES), &mut io::sink());
        // With `TCP_CORK`, the refusal and the FIN go out in one packet.
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(stream).set_tcp_cork(true);
        let _ = stream.write(refusal.as_bytes());
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
