#![allow(
    unsafe_code,
    reason = "tokio cannot check that a registered descriptor stays open"
)]
//! Accepts the connections of a front end, on a thread of its own.
//!
//! Usually a connection starts at once. Under overload, the event loops take new ones only at a [pace](super::pace).
//! The acceptor still takes them from the kernel's backlog, because that serves strictly in order, and would hand out
//! only clients that have left. It looks at their first bytes, without reading them:
//!
//! ```text
//!  backlog ─┬─ its client has given up ─► a fixed refusal, unparsed
//!           ├─ a probe ─────────────────► starts at once
//!           └─ any other ─► line ─┬─────► starts at the pace
//!                                 └─────► the refusal, if it comes too late
//! ```
//!
//! Even a refusal costs half as much as a get. At twice its capacity, a server that refused all excess would have no
//! time for anything else. So this thread has a lower priority, and gets a quarter of a CPU that others want. What it
//! cannot take stays in the backlog, or is dropped by the kernel, which costs nothing.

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
use firn_io::hangup::last_heard;
use firn_service::line::{Arrival, Class, ConnectionKind, ConnectionLine, has_given_up};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::net::listen::{AcceptErrors, Admission, ConnectionLimiter, set_options};
use crate::net::pace::{MAX_SLEEP, Pace, Start};
use crate::telemetry::metrics::Metrics;

/// What the thread adds to its nice value.
const NICE_INCREMENT: i32 = 5;
/// The backlog *stands* if it was not empty for this many connections. As many are accepted for each start.
const BATCH: usize = 32;
/// Enough for the head of a usual request.
const HEAD_BYTES: usize = 2 << 10;
/// The client of a longer request may see a reset in place of its refusal.
const MAX_DISCARDED_BYTES: u64 = 256 << 10;

/// What the first bytes of a connection say about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FirstRequest {
    pub(crate) class: Class,
    /// It must not wait, like a probe.
    pub(crate) is_urgent: bool,
    pub(crate) timeout: Option<Duration>,
}

/// What the acceptor needs to know about a front end.
#[derive(Debug)]
pub(crate) struct Settings {
    /// Its label in the metrics.
    pub(crate) proto: &'static str,
    pub(crate) inspect: fn(&[u8]) -> FirstRequest,
    /// The reply to a connection that comes too late. `None` with TLS.
    pub(crate) refusal: Option<String>,
    pub(crate) max_connections: u64,
    pub(crate) metrics: Arc<Metrics>,
}

/// A connection that was taken from the backlog.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) stream: TcpStream,
    pub(crate) peer: SocketAddr,
    /// The index of its listener.
    pub(crate) listener: usize,
    pub(crate) admission: Admission,
    /// When its request reached this machine, if that has waited here, and states a timeout.
    pub(crate) arrived: Option<Instant>,
    kind: ConnectionKind,
}

/// Passes a connection to an event loop.
pub(crate) type Serve = Box<dyn FnMut(Accepted, Start) + Send>;

/// The thread. Dropping this closes the listeners, and the connections that have not started.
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
                // The receiver is waiting for this.
                let _ = ready.send(());
                firn_io::priority::lower(NICE_INCREMENT);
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
            // A panic has been logged.
            let _ = thread.join();
        }
    }
}

/// Moves a listener to the current runtime. Unlike tokio's own, it accepts without registering the connection there.
fn register(listener: tokio::net::TcpListener) -> io::Result<AsyncFd<TcpListener>> {
    let listener = listener.into_std()?;
    // SAFETY: the listener owns its descriptor, and nothing replaces the listener.
    Ok(unsafe { AsyncFd::register_with_interest(listener, Interest::READABLE) }?)
}

fn kind_of(peer: SocketAddr, request: Option<FirstRequest>) -> ConnectionKind {
    let class = request.map_or(Class::named("silent"), |request| request.class);
    ConnectionKind::new(peer.ip(), class)
}

struct Acceptor {
    listeners: Vec<AsyncFd<TcpListener>>,
    settings: Settings,
    serve: Serve,
    limiter: ConnectionLimiter,
    errors: AcceptErrors,
    pace: Arc<Pace>,
    /// The connections since the backlog was last empty.
    accepted_in_a_row: usize,
    /// Connections whose request has not arrived yet, with the time at which they join the line anyway.
    silent: VecDeque<(Instant, Accepted)>,
    line: ConnectionLine<Accepted>,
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
            accepted_in_a_row: 0,
            silent: VecDeque::new(),
            line: ConnectionLine::default(),
        })
    }

    async fn run(&mut self) {
        loop {
            let has_more = self.accept_batch().await;
            let has_started = self.serve_line();
            if !self.has_waiting() {
                poll_fn(|cx| self.poll_readable(cx)).await;
            } else if !has_more && !has_started {
                // Waking up for each new connection would cost more than refusing it.
                self.pace.sleep_until_start();
            }
            if has_more || self.has_waiting() {
                // The runtime learns of new connections, and of the order to stop, only when this task lets it.
                tokio::task::yield_now().await;
            }
        }
    }

    fn has_waiting(&self) -> bool {
        !self.line.is_empty() || !self.silent.is_empty()
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        let is_readable = |listener: &AsyncFd<_>| listener.poll_read_ready(cx).is_ready();
        if self.listeners.iter().any(is_readable) {
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Returns whether there may be more to accept now.
    async fn accept_batch(&mut self) -> bool {
        for _ in 0..BATCH {
            let Poll::Ready((listener, accepted)) = self.try_accept() else {
                self.accepted_in_a_row = 0;
                return false;
            };
            self.accepted_in_a_row += 1;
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
    fn try_accept(&self) -> Poll<(usize, io::Result<(TcpStream, SocketAddr)>)> {
        // The first listener changes each time, so that a busy one does not starve the others.
        for offset in 0..self.listeners.len() {
            let index = (self.accepted_in_a_row + offset) % self.listeners.len();
            match self.listeners[index].try_io(Interest::READABLE, TcpListener::accept) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                accepted => return Poll::Ready((index, accepted)),
            }
        }
        Poll::Pending
    }

    async fn receive(&mut self, stream: TcpStream, peer: SocketAddr, listener: usize) {
        let now = Instant::now();
        let is_crowded = self.accepted_in_a_row > BATCH || self.has_waiting();
        let mut arrived = now;
        if is_crowded {
            let heard = last_heard(stream.as_raw_fd()).unwrap_or_default();
            if has_given_up(heard) {
                return self.refuse(&stream, None);
            }
            arrived = now.checked_sub(heard.since_data).unwrap_or(now);
        }
        if let Err(error) = stream.set_nonblocking(true) {
            return tracing::warn!(%error, "cannot serve a connection");
        }
        let Some(admission) = self.limiter.admit().await else {
            return;
        };
        // There are only a few places beyond the limit.
        let is_beyond_limit = matches!(admission, Admission::BeyondLimit(_));
        let request = self.inspect(&stream);
        let accepted = Accepted {
            stream,
            peer,
            listener,
            admission,
            arrived: None,
            kind: kind_of(peer, request),
        };
        if is_beyond_limit || !is_crowded && self.pace.may_start_any(now) {
            self.start(accepted);
        } else if request.is_some() {
            self.join(accepted, request, arrived);
        } else {
            self.silent.push_back((now + MAX_SLEEP, accepted));
        }
    }

    /// Looks at the first bytes of a connection. `None` if there are none yet.
    fn inspect(&self, stream: &TcpStream) -> Option<FirstRequest> {
        let mut head = [0; HEAD_BYTES];
        let count = stream.peek(&mut head).ok()?;
        Some((self.settings.inspect)(&head[..count]))
    }

    fn join(&mut self, mut accepted: Accepted, request: Option<FirstRequest>, arrived: Instant) {
        if request.is_some_and(|request| request.is_urgent) {
            return self.start(accepted);
        }
        let timeout = request.and_then(|request| request.timeout);
        if timeout.is_some() {
            accepted.arrived = Some(arrived);
        }
        let arrival = Arrival {
            socket: accepted.stream.as_raw_fd(),
            kind: accepted.kind,
            arrived,
            timeout,
        };
        if let Err(accepted) = self.line.join(arrival, accepted) {
            self.refuse(&accepted.stream, Some(accepted.kind));
        }
    }

    /// Refuses the connections that are too late, and starts one if the pace allows it. Returns whether it has.
    fn serve_line(&mut self) -> bool {
        let now = Instant::now();
        let has_room = self.line.is_empty() && self.pace.may_start_any(now);
        while let Some((_, mut accepted)) =
            self.silent.pop_front_if(|(end, _)| has_room || now >= *end)
        {
            let request = self.inspect(&accepted.stream);
            accepted.kind = kind_of(accepted.peer, request);
            self.join(accepted, request, now);
        }
        while let Some(accepted) = self.line.take_overdue(now) {
            self.refuse(&accepted.stream, Some(accepted.kind));
        }
        loop {
            let now = Instant::now();
            let may_start = |kind| self.pace.may_start(kind, now);
            match self.line.take_next(now, may_start) {
                Some(Ok(accepted)) => {
                    self.start(accepted);
                    return true;
                }
                Some(Err(accepted)) => self.refuse(&accepted.stream, Some(accepted.kind)),
                None => return false,
            }
        }
    }

    fn start(&mut self, accepted: Accepted) {
        set_options(&accepted.stream);
        let start = self.pace.start(accepted.kind, Instant::now());
        (self.serve)(accepted, start);
    }

    /// Answers a client, which may have closed only its sending half. Errors mean that it is gone.
    fn refuse(&self, mut stream: &TcpStream, kind: Option<ConnectionKind>) {
        self.pace.record_departure(kind, Instant::now());
        let Settings { proto, metrics, .. } = &self.settings;
        metrics
            .requests_of(proto, "other", Code::Overloaded.name())
            .inc();
        let Some(refusal) = &self.settings.refusal else {
            return;
        };
        // Closing with unread input would reset the connection. The client has closed, or the socket does not block.
        let _ = io::copy(&mut stream.take(MAX_DISCARDED_BYTES), &mut io::sink());
        // The refusal and the close then share one packet.
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(stream).set_tcp_cork(true);
        let _ = stream.write(refusal.as_bytes());
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
