//! Limits the time that the event loops spend on new connections.
//!
//! **The problem.** A request on a new connection costs three times as much as one on an open connection, and far more
//! with TLS. A client that times out connects again. So a server that is late once gets more work, and stays late
//! for ever (a *metastable failure*).
//!
//! **The rule.** Connections start at full speed while the server has room for them (*backpressure*). Without room,
//! they keep a gap, which is a multiple of what a start costs. So they still get a small share of the time.
//!
//! | There is no room | For | Gap |
//! |---|---|---|
//! | while 200 ms of starts wait for the event loops, or under strain 12 ms or 32 for each CPU | all | 8 starts |
//! | while 16 new connections for each CPU have a request in a line | kinds whose clients are leaving | 32 starts |
//!
//! The server is *under strain* if clients are leaving, or the last start has waited 100 ms for its loop.
//!
//! For example, 3,000 new connections a second each send a range, and one CPU can answer 1,000. After a second, the
//! first client leaves. From then on, a connection of that kind starts when one of the 16 has had its reply. The others
//! wait in the acceptor, where it costs little if their clients leave too.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;

use firn_replica::cancellation::Cancellation;
use firn_replica::transport::BoxFuture;
use firn_service::line::{ConnectionKind, was_refused};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The event loops are behind if the starts that wait for them would take this long.
const MAX_STARTING_TIME: Duration = Duration::from_millis(200);
/// Under strain, this part of that time is enough. A connection may have used most of its timeout when it starts, and
/// with TLS it then needs three rounds of its loop.
const STRAIN_DIVISOR: u32 = 16;
/// Under strain, so many starts for each CPU are enough too. Half as many connections of kinds whose clients are
/// leaving may have a request in a line.
const MAX_STARTING_PER_CPU: usize = 32;
/// While the loops are behind, starts get this part of their time.
const START_SHARE_DIVISOR: u32 = 8;
/// While the lines have no room, starts of the kinds whose clients are leaving get this part.
const LEAVING_SHARE_DIVISOR: u32 = 32;
/// Clients of a kind count as leaving for this long after one of them has left, or was refused.
const DEPARTURE_MEMORY: Duration = Duration::from_secs(3);
/// The latest start makes up this part of the average cost.
const COST_SAMPLES: u32 = 16;
/// A longer start was probably interrupted, for example by a CPU quota.
const MAX_COST: Duration = Duration::from_millis(10);
/// The longest sleep of the acceptor. If it oversleeps by so much, it still makes up for the starts that it has missed.
pub(super) const MAX_SLEEP: Duration = Duration::from_millis(4);

/// The time of the last of some starts that keep a gap.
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
    /// The moving average of a start's time, divided by the CPUs.
    cost: Duration,
    /// The connections that have started, and that their event loop has not served yet.
    starting: usize,
    /// How long the last of those has waited for its loop.
    loop_delay: Duration,
    last_start: LastStart,
    /// Until when the clients of each kind count as leaving.
    leaving: HashMap<ConnectionKind, Instant>,
    /// The latest of those times.
    any_leaving_until: Instant,
    /// The connections that have started while their kind was leaving, and now have a request in a line.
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

    /// The gap between any two starts.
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

    /// The gap between two starts of kinds whose clients are leaving.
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

/// The pace of one front end's new connections.
#[derive(Debug)]
pub(super) struct Pace {
    state: Mutex<State>,
    /// The thread that has created this.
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

    /// Blocks until a gap ends, or there is room again, but for at most [`MAX_SLEEP`].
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

    /// Records that a client has left before its reply, or was refused. Its kind is unknown if it was not looked at.
    pub(super) fn record_departure(&self, kind: Option<ConnectionKind>, now: Instant) {
        let mut state = self.state.lock();
        let until = now + DEPARTURE_MEMORY;
        state.any_leaving_until = until;
        // There are only so many kinds, so none needs to be removed.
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

/// A connection that has started.
#[derive(Debug)]
pub(crate) struct Start {
    pace: Arc<Pace>,
    kind: ConnectionKind,
    since: Instant,
    /// Whether the clients of its kind were leaving then.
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
            self.pace.record_departure(Some(self.kind), Instant::now());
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
