//! Limits the time that the event loops spend on new connections.
//!
//! **The problem.** A request on a new connection costs three times as much as one on an open connection, and far more
//! with TLS. A client that times out connects again. So a server that is late once gets more work, and stays late
//! for ever (a *metastable failure*).
//!
//! **The rule.** An idle server starts connections at full speed. Otherwise there is a gap between two starts, which is
//! a multiple of what a start costs:
//!
//! | If | Gap | Between | So |
//! |---|---|---|---|
//! | many started connections still wait for their loop | 8 starts | all | open connections get most of the time |
//! | clients leave before their replies | grows with their waste | those of their kinds | they waste little |
//!
//! For example, a start costs 0.1 ms, and every new client leaves while its range waits for a CPU. The gap is
//! 32² × waste × 0.1 ms. At 312 starts a second, the waste is 1/32 of the time. The gap is then 3.2 ms, which allows
//! just that rate. When the clients stop leaving, the gap fades within seconds.

use std::collections::HashSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;

use firn_replica::transport::BoxFuture;
use firn_service::line::{ConnectionKind, was_refused};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The event loops are behind if this many started connections wait for each CPU.
const MAX_STARTING_PER_CPU: usize = 32;
/// While they are behind, starts get this part of their time.
const START_SHARE_DIVISOR: u32 = 8;
/// Starts whose clients leave get at most this part of the time.
const WASTE_SHARE_DIVISOR: f64 = 32.0;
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
    /// The connections that have started, and that their event loop has not served yet.
    starting: usize,
    /// The moving average of a start's time, divided by the CPUs.
    cost: Duration,
    last_start: LastStart,
    /// The share of about the last second that went to clients who then left, as of `waste_at`.
    waste: f64,
    waste_at: Instant,
    /// The kinds of those clients' connections.
    wasteful: HashSet<ConnectionKind>,
    last_wasteful_start: LastStart,
}

impl State {
    fn max_starting(&self) -> usize {
        MAX_STARTING_PER_CPU * self.cpus as usize
    }

    fn waste(&self, now: Instant) -> f64 {
        let seconds = (now - self.waste_at).as_secs_f64();
        self.waste * (-seconds).exp()
    }

    /// The gap between any two starts.
    fn gap(&self) -> Duration {
        if self.starting < self.max_starting() {
            return Duration::ZERO;
        }
        self.cost * START_SHARE_DIVISOR
    }

    /// The gap between two starts of wasteful kinds.
    fn wasteful_gap(&self, now: Instant) -> Duration {
        self.cost
            .mul_f64(WASTE_SHARE_DIVISOR.powi(2) * self.waste(now))
    }

    /// When the next connection may start.
    fn due(&self, is_wasteful: bool, now: Instant) -> Instant {
        let due = self.last_start.0 + self.gap();
        if !is_wasteful {
            return due;
        }
        due.max(self.last_wasteful_start.0 + self.wasteful_gap(now))
    }

    fn record_cost(&mut self, cost: Duration) {
        let latest = cost.min(MAX_COST) / self.cpus;
        self.cost = (self.cost * (COST_SAMPLES - 1) + latest) / COST_SAMPLES;
    }

    fn record_waste(&mut self, kind: ConnectionKind, now: Instant) {
        // The earlier waste has faded if its gap is shorter than a start.
        if self.wasteful_gap(now) < self.cost {
            self.wasteful.clear();
        }
        self.wasteful.insert(kind);
        self.waste = (self.waste(now) + self.cost.as_secs_f64()).min(1.0);
        self.waste_at = now;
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
            starting: 0,
            cost: Duration::ZERO,
            waste: 0.0,
            waste_at: now,
            last_start: LastStart(now),
            wasteful: HashSet::new(),
            last_wasteful_start: LastStart(now),
        };
        Arc::new(Self {
            state: Mutex::new(state),
            acceptor: thread::current(),
        })
    }

    /// Whether a connection of this kind may start.
    pub(super) fn may_start(&self, kind: ConnectionKind, now: Instant) -> bool {
        let state = self.state.lock();
        now >= state.due(state.wasteful.contains(&kind), now)
    }

    /// Whether a connection may start, whatever its kind.
    pub(super) fn may_start_any(&self, now: Instant) -> bool {
        now >= self.state.lock().due(true, now)
    }

    /// Blocks until a gap ends, or the event loops have caught up, but for at most [`MAX_SLEEP`].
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

    /// Counts a connection that is passed to an event loop.
    pub(super) fn start(self: &Arc<Self>, kind: ConnectionKind, now: Instant) -> Start {
        let mut state = self.state.lock();
        let gap = state.gap();
        state.last_start.advance(gap, now);
        if state.wasteful.contains(&kind) {
            let gap = state.wasteful_gap(now);
            state.last_wasteful_start.advance(gap, now);
        }
        state.starting += 1;
        Start {
            pace: Arc::clone(self),
            kind,
        }
    }
}

/// A connection that has started, and that its event loop has not served yet.
#[derive(Debug)]
pub(crate) struct Start {
    pace: Arc<Pace>,
    kind: ConnectionKind,
}

impl Start {
    /// Runs the connection, and tells the pace what it has cost, and whether that was wasted.
    ///
    /// The first poll only registers the socket. The second comes after the loop has served all connections that were
    /// ready, and reads the first request, or begins the TLS handshake.
    pub(crate) async fn run(self, mut connection: BoxFuture<'static, ()>) {
        let pace = Arc::clone(&self.pace);
        let kind = self.kind;
        let mut round = pin!(tokio::task::yield_now());
        let mut start = Some(self);
        let mut cost = Duration::ZERO;
        poll_fn(|cx| {
            if start.is_none() {
                return connection.as_mut().poll(cx);
            }
            let has_had_round = round.as_mut().poll(cx).is_ready();
            let began = Instant::now();
            let polled = connection.as_mut().poll(cx);
            cost += began.elapsed();
            if has_had_round {
                pace.state.lock().record_cost(cost);
                start = None;
            }
            polled
        })
        .await;
        if was_refused() {
            pace.state.lock().record_waste(kind, Instant::now());
        }
    }
}

impl Drop for Start {
    fn drop(&mut self) {
        let mut state = self.pace.state.lock();
        state.starting -= 1;
        if state.starting == state.max_starting() / 2 {
            self.pace.acceptor.unpark();
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
impl Pace {
    /// Lets no connection of this kind start until the clock advances.
    pub(super) fn close(&self, kind: ConnectionKind) {
        let mut state = self.state.lock();
        state.cost = MAX_COST;
        state.waste = 1.0;
        state.wasteful.insert(kind);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use firn_replica::cancellation::Cancellation;
    use firn_service::line::Class;

    use super::*;

    const COST: Duration = Duration::from_micros(100);
    const SECOND: Duration = Duration::from_secs(1);

    fn kind(class: &'static str) -> ConnectionKind {
        ConnectionKind::new([127, 0, 0, 1].into(), Class::named(class))
    }

    /// An endless supply of new connections for one CPU.
    struct Flood {
        pace: Arc<Pace>,
        kind: ConnectionKind,
        now: Instant,
        /// When the clients of started connections will leave.
        departures: VecDeque<Instant>,
    }

    impl Flood {
        fn new() -> Self {
            let pace = Pace::new(1);
            pace.state.lock().cost = COST;
            Self {
                pace,
                kind: kind("range"),
                now: Instant::now(),
                departures: VecDeque::new(),
            }
        }

        /// Returns the share of `time` that went to starts. Each client leaves after `patience`, if it has that.
        fn run(&mut self, time: Duration, patience: Option<Duration>) -> f64 {
            let end = self.now + time;
            let mut used = Duration::ZERO;
            while self.now < end {
                while self.departures.pop_front_if(|at| *at <= self.now).is_some() {
                    self.pace.state.lock().record_waste(kind("range"), self.now);
                }
                if !self.pace.may_start(self.kind, self.now) {
                    self.now += MAX_SLEEP;
                    continue;
                }
                drop(self.pace.start(self.kind, self.now));
                self.departures.extend(patience.map(|time| self.now + time));
                self.now += COST;
                used += COST;
            }
            used.div_duration_f64(time)
        }
    }

    #[test]
    fn starts_get_all_the_time_unless_the_event_loops_are_behind() {
        let mut flood = Flood::new();
        assert!(flood.run(SECOND, None) > 0.99);
        let start = |_| flood.pace.start(flood.kind, flood.now);
        let waiting: Vec<_> = (0..MAX_STARTING_PER_CPU).map(start).collect();
        let share = flood.run(SECOND, None);
        assert!((0.11..0.13).contains(&share), "{share}");
        drop(waiting);
        assert!(flood.run(SECOND, None) > 0.99);
    }

    #[test]
    fn clients_that_leave_waste_a_small_share_and_do_no_lasting_harm() {
        for patience in [SECOND / 10, SECOND, 3 * SECOND] {
            let mut flood = Flood::new();
            flood.run(20 * SECOND, Some(patience));
            let share = flood.run(30 * SECOND, Some(patience));
            assert!((0.02..0.045).contains(&share), "{patience:?}: {share}");
            flood.run(patience + 6 * SECOND, None);
            assert!(flood.run(SECOND, None) > 0.99, "{patience:?}");
        }
    }

    #[test]
    fn clients_that_leave_slow_no_other_kind() {
        let mut flood = Flood::new();
        flood.run(10 * SECOND, Some(SECOND));
        flood.kind = kind("get");
        assert!(flood.run(SECOND, None) > 0.99);
    }

    #[test]
    fn a_single_departure_slows_nobody() {
        let mut flood = Flood::new();
        flood.departures.push_back(flood.now);
        assert!(flood.run(SECOND, None) > 0.99);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_reports_its_start_and_its_refusal() {
        for is_wasted in [false, true] {
            let pace = Flood::new().pace;
            let (end, ended) = tokio::sync::oneshot::channel();
            let connection = Box::pin(async move {
                ended.await.unwrap();
                let client = Cancellation::current();
                client.connection().unwrap().lock().was_refused = is_wasted;
            });
            let run = pace.start(kind("range"), Instant::now()).run(connection);
            let task = tokio::spawn(Cancellation::of_client(|| false).scope(run));
            assert_eq!(pace.state.lock().starting, 1);
            // A client that sends nothing must not count as a delay of the loop.
            tokio::time::sleep(SECOND).await;
            assert_eq!(pace.state.lock().starting, 0);
            end.send(()).unwrap();
            task.await.unwrap();
            assert_eq!(pace.state.lock().waste > 0.0, is_wasted);
        }
    }
}
