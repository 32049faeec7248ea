//! The pacer, which limits the time that the event loops spend on new connections.
//!
//! **The problem.** A request on a new connection costs three times as much as one on an open connection, and far more
//! with TLS. A client that times out connects again. So a server that is late once gets more work, and stays late for
//! ever (a *metastable failure*).
//!
//! **The rule.** To *start* a connection is to hand it to an event loop. Normally connections start at once. Under
//! overload, the pacer enforces a gap between starts (*backpressure*). The gap is a multiple of the average CPU cost of
//! a start, so new connections still get a small share of the time. There are two gaps:
//!
//! 1. All starts are 8 times that cost apart while the event loops are behind: 200 ms worth of starts wait for them.
//!    *Under strain*, 12.5 ms worth, or 32 starts per CPU, are enough. The server is under strain if clients are
//!    leaving, or if the last start has waited 100 ms for its event loop.
//! 2. A *kind* of connection is a client address and a type of request. Its clients are *leaving* for 3 s after one of
//!    them gave up or was refused. Starts of such kinds are 32 times the cost apart while 16 of their new connections
//!    per CPU have a request queued in the server.
//!
//! For example, 3,000 new connections a second each send a range, and one CPU can answer 1,000. After a second, the
//! first client gives up. From then on, a connection of that kind starts when one of the 16 has had its reply. The
//! others wait in the acceptor, where it costs little if their clients give up too.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;

use firn_common::BoxFuture;
use firn_common::cancellation::Cancellation;
use firn_service::line::{ConnectionKind, was_refused};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The event loops count as behind if the new connections that wait for them would take this much CPU time to start.
const MAX_STARTING_TIME: Duration = Duration::from_millis(200);
/// Under strain, `MAX_STARTING_TIME` is divided by this. A connection may have used most of its timeout before it
/// starts, and with TLS it then still needs three iterations of its event loop.
const STRAIN_DIVISOR: u32 = 16;
/// Under strain, the event loops also count as behind if this many new connections per CPU wait for them. Half of this
/// number is the limit for `State::in_line`.
const MAX_STARTING_PER_CPU: usize = 32;
/// While the event loops are behind, new connections get `1 / START_SHARE_DIVISOR` of the loops' time.
const START_SHARE_DIVISOR: u32 = 8;
/// While `State::in_line` is at its limit, new connections of the kinds whose clients are giving up get `1 /
/// LEAVING_SHARE_DIVISOR` of the event loops' time.
const LEAVING_SHARE_DIVISOR: u32 = 32;
/// After a client has given up or was refused, its kind of connection counts as *leaving*, and is throttled, for this
/// long.
const LEAVING_PERIOD: Duration = Duration::from_secs(3);
/// The cost of a start is an exponential moving average, in which the latest sample has the weight `1 / COST_SAMPLES`.
const COST_SAMPLES: u32 = 16;
/// Samples of a start's cost are capped at this. A longer start was probably interrupted, for example by a CPU quota.
const MAX_COST: Duration = Duration::from_millis(10);
/// The longest sleep of the acceptor. It is also the most time by which a late acceptor may catch up on missed starts.
pub(super) const MAX_SLEEP: Duration = Duration::from_millis(4);

/// The scheduled time of the last start. The next start is due one gap after it.
#[derive(Debug)]
struct LastStart(Instant);

impl LastStart {
    fn advance(&mut self, gap: Duration, now: Instant) {
        let earliest = now.checked_sub(MAX_SLEEP).unwrap_or(now);
        self.0 = (self.0 + gap).clamp(earliest, now);
    }
}

#[derive(Debug)]
struct State {
    cpus: u32,
    /// The moving average of the time that it takes to start a connection, divided by the number of CPUs.
    cost: Duration,
    /// The number of connections that were handed to an event loop, and that the loop has not served yet.
    starting: usize,
    /// How long the most recently served new connection had waited for its event loop.
    loop_delay: Duration,
    last_start: LastStart,
    /// For each kind of connection, the time until which it is throttled because one of its clients gave up or was
    /// refused.
    leaving: HashMap<ConnectionKind, Instant>,
    /// The time until which clients of any kind, even an unknown one, count as leaving.
    any_leaving_until: Instant,
    /// The number of connections that started while their kind was in `leaving`, and that have a request queued in the
    /// server.
    in_line: usize,
    last_leaving_start: LastStart,
}

impl State {
    fn max_starting(&self) -> usize {
        MAX_STARTING_PER_CPU * self.cpus as usize
    }

    fn max_in_line(&self) -> usize {
        self.max_starting() / 2
    }

    fn is_leaving(&self, kind: ConnectionKind, now: Instant) -> bool {
        self.leaving.get(&kind).is_some_and(|until| now < *until)
    }

    /// The minimum time between any two starts. Zero unless the event loops are behind.
    fn gap(&self, now: Instant) -> Duration {
        let starting_time = self.cost * self.starting as u32;
        let is_strained = now < self.any_leaving_until || self.loop_delay >= MAX_STARTING_TIME / 2;
        let are_loops_behind = if is_strained {
            self.starting >= self.max_starting()
                || starting_time >= MAX_STARTING_TIME / STRAIN_DIVISOR
        } else {
            starting_time >= MAX_STARTING_TIME
        };
        if !are_loops_behind {
            return Duration::ZERO;
        }
        self.cost * START_SHARE_DIVISOR
    }

    /// The minimum time between two starts of the kinds in `leaving`. Zero while few of them have a request queued.
    fn leaving_gap(&self) -> Duration {
        if self.in_line < self.max_in_line() {
            return Duration::ZERO;
        }
        self.cost * LEAVING_SHARE_DIVISOR
    }

    /// When the next connection may start.
    fn due(&self, is_leaving: bool, now: Instant) -> Instant {
        let due = self.last_start.0 + self.gap(now);
        if !is_leaving {
            return due;
        }
        due.max(self.last_leaving_start.0 + self.leaving_gap())
    }

    fn record_start(&mut self, cost: Duration, loop_delay: Duration) {
        self.loop_delay = loop_delay;
        let latest = cost.min(MAX_COST) / self.cpus;
        self.cost = (self.cost * (COST_SAMPLES - 1) + latest) / COST_SAMPLES;
    }
}

/// Limits the rate at which one front end hands new connections to the event loops.
#[derive(Debug)]
pub(super) struct Pace {
    state: Mutex<State>,
    /// The acceptor's thread, which is unparked when more connections may start.
    acceptor: Thread,
}

impl Pace {
    pub(super) fn new(cpus: u32) -> Arc<Self> {
        let now = Instant::now();
        let state = State {
            cpus,
            cost: Duration::ZERO,
            starting: 0,
            loop_delay: Duration::ZERO,
            last_start: LastStart(now),
            leaving: HashMap::new(),
            any_leaving_until: now,
            in_line: 0,
            last_leaving_start: LastStart(now),
        };
        Arc::new(Self {
            state: Mutex::new(state),
            acceptor: thread::current(),
        })
    }

    /// Whether a connection of this kind may start.
    pub(super) fn may_start(&self, kind: ConnectionKind, now: Instant) -> bool {
        let state = self.state.lock();
        now >= state.due(state.is_leaving(kind, now), now)
    }

    /// Whether a connection may start, whatever its kind.
    pub(super) fn may_start_any(&self, now: Instant) -> bool {
        let state = self.state.lock();
        now >= state.due(now < state.any_leaving_until, now)
    }

    /// Blocks until the next start is due or the event loops have caught up, but for at most [`MAX_SLEEP`].
    pub(super) fn sleep_until_start(&self) {
        let now = Instant::now();
        let state = self.state.lock();
        let mut due = state.due(false, now);
        if due <= now {
            due = state.due(true, now);
        }
        drop(state);
        thread::park_timeout(MAX_SLEEP.min(due - now));
    }

    /// Records that a client gave up before its reply, or was refused. `kind` is `None` if the acceptor did not inspect
    /// the connection.
    pub(super) fn record_gave_up(&self, kind: Option<ConnectionKind>, now: Instant) {
        let mut state = self.state.lock();
        let until = now + LEAVING_PERIOD;
        state.any_leaving_until = until;
        // The number of kinds is bounded, so entries are never removed.
        if let Some(kind) = kind {
            state.leaving.insert(kind, until);
        }
    }

    /// Counts a connection that is passed to an event loop.
    pub(super) fn start(self: &Arc<Self>, kind: ConnectionKind, now: Instant) -> Start {
        let mut state = self.state.lock();
        let gap = state.gap(now);
        state.last_start.advance(gap, now);
        let is_leaving = state.is_leaving(kind, now);
        if is_leaving {
            let gap = state.leaving_gap();
            state.last_leaving_start.advance(gap, now);
        }
        state.starting += 1;
        Start {
            pace: Arc::clone(self),
            kind,
            since: now,
            is_leaving,
            is_starting: true,
            is_in_line: false,
        }
    }
}

/// Tracks a connection that was handed to an event loop, and reports its cost and its state to the pacer.
#[derive(Debug)]
pub(crate) struct Start {
    pace: Arc<Pace>,
    kind: ConnectionKind,
    since: Instant,
    /// Whether the connection's kind was in `State::leaving` when it started.
    is_leaving: bool,
    /// Whether it counts in [`State::starting`].
    is_starting: bool,
    /// Whether it counts in [`State::in_line`].
    is_in_line: bool,
}

fn has_request_in_line() -> bool {
    let client = Cancellation::current();
    client
        .connection()
        .is_some_and(|connection| connection.lock().requests > 0)
}

impl Start {
    /// Runs the connection, and keeps the pace informed about it.
    ///
    /// The first poll only registers the socket. The second comes after the loop has served all connections that were
    /// ready, and reads the first request, or begins the TLS handshake. These two are the cost of a start.
    pub(crate) async fn run(mut self, mut connection: BoxFuture<'static, ()>) {
        let mut round = pin!(tokio::task::yield_now());
        let mut cost = Duration::ZERO;
        poll_fn(|cx| {
            let began = self.is_starting.then(Instant::now);
            let polled = connection.as_mut().poll(cx);
            if self.is_leaving {
                self.set_in_line(has_request_in_line());
            }
            if let Some(began) = began {
                cost += began.elapsed();
                if round.as_mut().poll(cx).is_ready() {
                    let loop_delay = began - self.since;
                    self.pace.state.lock().record_start(cost, loop_delay);
                    self.end_starting();
                }
            }
            polled
        })
        .await;
        if was_refused() {
            self.pace.record_gave_up(Some(self.kind), Instant::now());
        }
    }

    fn end_starting(&mut self) {
        if !std::mem::take(&mut self.is_starting) {
            return;
        }
        let mut state = self.pace.state.lock();
        state.starting -= 1;
        if state.starting == state.max_starting() / 2 {
            self.pace.acceptor.unpark();
        }
    }

    fn set_in_line(&mut self, is_in_line: bool) {
        if std::mem::replace(&mut self.is_in_line, is_in_line) == is_in_line {
            return;
        }
        let mut state = self.pace.state.lock();
        if is_in_line {
            state.in_line += 1;
            return;
        }
        state.in_line -= 1;
        if state.in_line == state.max_in_line() / 2 {
            self.pace.acceptor.unpark();
        }
    }
}

impl Drop for Start {
    fn drop(&mut self) {
        self.end_starting();
        self.set_in_line(false);
    }
}

#[cfg(test)]
mod tests;
