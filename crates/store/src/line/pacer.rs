//! The pacer, which limits the time that the event loops spend on new connections while clients are leaving.
//!
//! **The problem.** A request on a new connection costs three times as much as one on an open connection, and far more
//! with TLS. A client that times out connects again. So a server that is late once gets more work, and stays late for
//! ever (a *metastable failure*).
//!
//! **The rule.** To *start* a connection is to hand it to an event loop. Normally connections start at once. For 3 s
//! after a client has left without its reply or after a refusal, the event loops get only a few at a time
//! (*backpressure*). Beyond those, starts are 8 times their average cost apart, so that new connections still get a
//! share of the time. The others wait in the acceptor, where it costs little if their clients give up too.
//!
//! Only 8 connections wait for each client that has left. So one impatient client cannot hold up a burst of others.

use std::collections::VecDeque;
use std::time::Duration;

use firn_common::cancellation::MIN_GIVE_UP_TIME;
use tokio::time::Instant;

/// The event loops are behind if this many new connections per CPU wait for them.
const MAX_STARTING_PER_CPU: u32 = 8;
/// They are also behind if it would take this long to start the new connections. With TLS, that takes only a few.
const MAX_STARTING_TIME: Duration = Duration::from_millis(12);
/// While the event loops are behind, new connections get `1 / START_SHARE_DIVISOR` of the loops' time.
const START_SHARE_DIVISOR: u32 = 8;
/// How many connections may wait for each client that has left in the last [`Pacer::LEAVING_PERIOD`].
const WAITING_PER_DEPARTURE: usize = 8;
/// The cost of a start is an exponential moving average, in which the latest sample has the weight `1 / COST_SAMPLES`.
const COST_SAMPLES: u32 = 16;

/// Decides when the next connection of a front end may start. It has no threads, clock or sockets.
#[derive(Debug)]
pub struct Pacer {
    cpus: u32,
    /// The moving average of the time that it takes to start a connection, divided by the number of CPUs.
    cost: Duration,
    /// The number of connections that were handed to an event loop, and that the loop has not served yet.
    starting: u32,
    last_start: Instant,
    /// When clients have left, the earliest first.
    departures: VecDeque<Instant>,
}

impl Pacer {
    /// The longest sleep of the acceptor. It is also the most time by which a late acceptor may catch up on starts.
    pub const MAX_SLEEP: Duration = Duration::from_millis(4);
    /// Connections are paced for this long after a client has left.
    pub const LEAVING_PERIOD: Duration = Duration::from_secs(3);

    /// The pacer of a server with that many CPUs.
    pub fn new(cpus: u32, now: Instant) -> Self {
        Self {
            cpus,
            cost: Duration::ZERO,
            starting: 0,
            last_start: now,
            departures: VecDeque::new(),
        }
    }

    /// The minimum time between two starts.
    fn gap(&self) -> Duration {
        let are_loops_behind = self.starting >= MAX_STARTING_PER_CPU * self.cpus
            || self.cost * self.starting >= MAX_STARTING_TIME;
        if self.departures.is_empty() || !are_loops_behind {
            return Duration::ZERO;
        }
        self.cost * START_SHARE_DIVISOR
    }

    /// The time until the next connection may start, if so many wait.
    pub fn delay(&mut self, now: Instant, waiting: usize) -> Duration {
        self.forget_departures(now);
        if waiting > WAITING_PER_DEPARTURE * self.departures.len() {
            return Duration::ZERO;
        }
        (self.last_start + self.gap()).saturating_duration_since(now)
    }

    /// Records that a client has left without its reply, or that its connection was refused.
    pub fn record_departure(&mut self, now: Instant) {
        self.forget_departures(now);
        self.departures.push_back(now);
    }

    fn forget_departures(&mut self, now: Instant) {
        let is_old = |left_at: &mut Instant| now >= *left_at + Self::LEAVING_PERIOD;
        while self.departures.pop_front_if(is_old).is_some() {}
    }

    /// Counts a connection that is passed to an event loop.
    pub fn begin_start(&mut self, now: Instant) {
        let earliest = now.checked_sub(Self::MAX_SLEEP).unwrap_or(now);
        self.last_start = (self.last_start + self.gap()).clamp(earliest, now);
        self.starting += 1;
    }

    /// Records that an event loop has served a new connection. Returns whether the acceptor should refill the loops.
    pub fn end_start(&mut self) -> bool {
        self.starting -= 1;
        self.starting == MAX_STARTING_PER_CPU * self.cpus / 2 || self.starting == 0
    }

    /// Records the time that the event loops have spent on a new connection and its first requests.
    pub fn record_cost(&mut self, cost: Duration) {
        // A longer time was probably a pause of the process.
        let latest = cost.min(MIN_GIVE_UP_TIME) / self.cpus;
        self.cost = (self.cost * (COST_SAMPLES - 1) + latest) / COST_SAMPLES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_are_paced_only_while_clients_leave_and_the_loops_are_behind() {
        let now = Instant::now();
        let mut pacer = Pacer::new(1, now);
        pacer.record_cost(Duration::from_millis(1));
        pacer.record_departure(now);
        for _ in 0..MAX_STARTING_PER_CPU {
            assert!(pacer.delay(now, 1).is_zero());
            pacer.begin_start(now);
        }
        assert!(!pacer.delay(now, 1).is_zero());
        assert!(pacer.delay(now, WAITING_PER_DEPARTURE + 1).is_zero());
        pacer.record_departure(now);
        assert!(!pacer.delay(now, WAITING_PER_DEPARTURE + 1).is_zero());

        let later = now + Pacer::LEAVING_PERIOD;
        for _ in 0..10_000 {
            assert!(pacer.delay(later, 1).is_zero());
            pacer.begin_start(later);
        }
    }
}
