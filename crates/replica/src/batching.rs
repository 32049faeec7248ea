//! Adaptive batching: decides when to delay the next entry briefly so that more writes share it.
//!
//! An entry costs far more than a write within it: a message round trip, a sync on each node, and the related wakeups.
//! Closed-loop clients, which wait for a response before writing again, return together shortly after their entry
//! completes. Proposing the first arrival immediately splits them permanently into one group that is in flight and one
//! that is queued.
//!
//! * The *target* is the expected batch size: the writes in the last entry plus those that queued while it was in
//!   flight.
//! * While batching is active, one entry is in flight at a time. If the target is at least [`MIN_BATCH`], the leader
//!   waits for it for up to [`MAX_DELAY`] plus the timer's granularity. With fewer writes it proposes immediately, even
//!   if another entry is in flight.
//! * Batching pays off for closed-loop clients, where few writes arrive while an entry with all clients is in flight.
//!   If many do arrive, or less than three quarters of the target returns in time, the load is open-loop. The attempt
//!   fails, and the next 1, 3, 7, … 1023 entries are proposed without delay (exponential backoff).
//! * After a wait times out, the target is capped at the number of writes that did arrive, so that an occasional writer
//!   does not delay the others. A run of successful attempts raises the cap by an eighth and cancels one failure. The
//!   run starts at [`MIN_STREAK`] attempts and gets longer with each timeout.
//! * After [`IDLE_RESET`] without a completed entry, the target, the cap and the run length are reset. The backoff is
//!   kept.
//!
//! The goal is that of group commit or Nagle's algorithm, but the wait normally ends when the last expected write
//! arrives and not on a timer. This module has no clock or task of its own; the proposer calls it.

use std::time::Duration;

/// Minimum batch size worth waiting for.
pub(crate) const MIN_BATCH: usize = 4;
/// Maximum wait for a batch. The timer's granularity can add another millisecond.
pub(crate) const MAX_DELAY: Duration = Duration::from_millis(1);
/// Idle time after which the expected batch size is reset.
const IDLE_RESET: Duration = Duration::from_millis(10);
/// Cap on the failure count, and thus on the backoff.
const MAX_FAILURES: u32 = 10;
/// Initial number of consecutive successful attempts that cancels one failure.
const MIN_STREAK: u32 = 8;
/// Upper limit on the number of successes required to cancel a failure.
const MAX_STREAK: u32 = 1024;

/// State of the adaptive batching policy.
#[derive(Debug)]
pub(crate) struct Batcher {
    /// Number of writes in in-flight entries.
    in_flight: usize,
    expected_batch: usize,
    /// Cap on the number of writes to wait for.
    limit: usize,
    failures: u32,
    /// Successful attempts since a failure last occurred or was cancelled.
    streak: u32,
    /// Value of `streak` that cancels a failure.
    required_streak: u32,
    /// Entries to propose without delay before the next attempt.
    backoff_entries: u32,
}

impl Default for Batcher {
    fn default() -> Self {
        Self {
            in_flight: 0,
            expected_batch: 0,
            limit: usize::MAX,
            failures: 0,
            streak: 0,
            required_streak: MIN_STREAK,
            backoff_entries: 0,
        }
    }
}

impl Batcher {
    /// Whether an entry may be proposed while another is in flight, given `queued` waiting writes.
    pub(crate) fn allows_pipelining(&self, queued: usize) -> bool {
        self.backoff_entries > 0 || self.in_flight + queued < MIN_BATCH
    }

    /// Returns how many writes to wait for and the maximum wait, or `None` to propose immediately. `idle` is the time
    /// since the last entry completed.
    pub(crate) fn batch_target(
        &mut self,
        queued: usize,
        idle: Duration,
    ) -> Option<(usize, Duration)> {
        if idle > IDLE_RESET {
            (self.expected_batch, self.limit, self.required_streak) = (0, usize::MAX, MIN_STREAK);
        }
        let expected_batch = self.expected_batch.min(self.limit);
        let is_wanted = self.backoff_entries == 0
            && expected_batch >= MIN_BATCH
            && (1..expected_batch).contains(&queued);
        is_wanted.then_some((expected_batch, MAX_DELAY))
    }

    /// Records that the wait timed out with only `queued` writes, which the caller proposes now.
    pub(crate) fn on_timeout(&mut self, queued: usize) {
        let expected_batch = self.expected_batch.min(self.limit);
        self.limit = queued;
        self.streak = 0;
        self.required_streak = (self.required_streak * 4).min(MAX_STREAK);
        if queued * 4 < expected_batch * 3 {
            self.fail();
            // The delayed entry itself does not count toward the backoff.
            self.backoff_entries += 1;
        }
    }

    /// Records that an entry with `writes` writes is in flight. Pass the result to [`Self::done`].
    pub(crate) fn proposed(&mut self, writes: usize) -> InFlightEntry {
        let is_attempt = self.backoff_entries == 0 && self.in_flight == 0 && writes >= MIN_BATCH;
        self.in_flight += writes;
        self.backoff_entries = self.backoff_entries.saturating_sub(1);
        InFlightEntry { writes, is_attempt }
    }

    /// Records that an entry completed while `queued` writes were waiting. Call this before responding to the entry's
    /// clients.
    pub(crate) fn done(&mut self, sent: InFlightEntry, queued: usize) {
        let InFlightEntry { writes, is_attempt } = sent;
        self.in_flight -= writes;
        self.expected_batch = writes + queued;
        if !is_attempt {
            return;
        }
        if queued * 4 > writes {
            return self.fail();
        }
        self.streak += 1;
        if self.streak >= self.required_streak {
            self.streak = 0;
            self.required_streak = (self.required_streak / 2).max(MIN_STREAK);
            self.failures = self.failures.saturating_sub(1);
            self.limit = self.limit.saturating_add(1 + self.limit / 8);
        }
    }

    fn fail(&mut self) {
        self.streak = 0;
        self.failures = (self.failures + 1).min(MAX_FAILURES);
        self.backoff_entries = (1 << self.failures) - 1;
    }
}

/// Token for an in-flight entry.
#[derive(Debug)]
#[must_use = "the token must be returned when the entry completes"]
pub(crate) struct InFlightEntry {
    writes: usize,
    /// Whether this entry's result counts as a batching success or failure.
    is_attempt: bool,
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use firn_io::rng::Rng;

    use super::*;

    /// Microseconds.
    type Time = u64;

    const ENTRY: Time = 500;
    const IN_FLIGHT: usize = 2;

    /// Results of a simulated run.
    struct Run {
        entries: usize,
        delayed_entries: usize,
        /// Latency of each write, from arrival to response.
        latencies: Vec<Time>,
    }

    impl Run {
        fn writes_per_entry(&self) -> f64 {
            self.latencies.len() as f64 / self.entries as f64
        }

        fn mean(&self) -> f64 {
            self.latencies.iter().sum::<Time>() as f64 / self.latencies.len() as f64
        }
    }

    /// Simulates a leader in steps of 10 microseconds. Each entry takes 0.5 ms and at most two are in flight.
    /// `arrivals` are fixed arrival times. `next_arrival` returns when a client writes again after its response.
    fn run(
        batcher: &mut Batcher,
        batching_enabled: bool,
        mut arrivals: VecDeque<Time>,
        mut next_arrival: impl FnMut(Time) -> Option<Time>,
        end: Time,
    ) -> Run {
        let mut queue = Vec::new();
        let mut in_flight = VecDeque::<(Time, InFlightEntry, Vec<Time>)>::new();
        let mut returning = Vec::new();
        let mut run = Run {
            entries: 0,
            delayed_entries: 0,
            latencies: Vec::new(),
        };
        let (mut delayed_batch, mut done) = (None, 0);
        for now in (0..end).step_by(10) {
            while let Some((_, sent, writes)) = in_flight.pop_front_if(|(at, ..)| *at <= now) {
                batcher.done(sent, queue.len());
                done = now;
                for arrived_at in writes {
                    run.latencies.push(now - arrived_at);
                    returning.extend(next_arrival(now));
                }
            }
            queue.extend(returning.extract_if(.., |at| *at <= now));
            while let Some(at) = arrivals.pop_front_if(|at| *at <= now) {
                queue.push(at);
            }
            let queued = queue.len();
            let limit = if batching_enabled && !batcher.allows_pipelining(queued) {
                1
            } else {
                IN_FLIGHT
            };
            if queued == 0 || in_flight.len() >= limit {
                continue;
            }
            match delayed_batch {
                None => {
                    let idle = Duration::from_micros(now - done);
                    let wanted = batcher
                        .batch_target(queued, idle)
                        .filter(|_| batching_enabled);
                    if let Some((expected_batch, limit)) = wanted {
                        run.delayed_entries += 1;
                        // Worst case for a timer with millisecond granularity.
                        delayed_batch = Some((expected_batch, now + 2 * limit.as_micros() as Time));
                        continue;
                    }
                }
                Some((expected_batch, until)) if queued < expected_batch && now < until => continue,
                Some((expected_batch, _)) if queued < expected_batch => batcher.on_timeout(queued),
                Some(_) => {}
            }
            delayed_batch = None;
            let sent = batcher.proposed(queued);
            run.entries += 1;
            in_flight.push_back((now + ENTRY, sent, std::mem::take(&mut queue)));
        }
        run
    }

    /// Poisson arrivals with a mean of `rate_per_ms` per millisecond.
    fn poisson(rate_per_ms: f64, end: Time) -> VecDeque<Time> {
        let mut rng = Rng::new(7);
        let mut at = 0.0;
        let arrivals = std::iter::from_fn(|| {
            let uniform = (rng.below(1 << 30) + 1) as f64 / (1_u64 << 30) as f64;
            at -= uniform.ln() * 1000.0 / rate_per_ms;
            Some(at as Time)
        });
        arrivals.take_while(|&at| at < end).collect()
    }

    #[test]
    fn closed_loop_clients_share_entries() {
        for clients in [8, 16, 64, 256] {
            let run_clients = |batching_enabled| {
                let mut rng = Rng::new(clients);
                // Clients start at different times and take 0.1 to 0.3 ms to write again.
                let arrivals = (0..clients).map(|i| i * 5).collect();
                let next_arrival = |now| Some(now + 100 + rng.below(200));
                run(
                    &mut Batcher::default(),
                    batching_enabled,
                    arrivals,
                    next_arrival,
                    1_000_000,
                )
            };
            let (with, without) = (run_clients(true), run_clients(false));
            let limit = clients as f64;
            assert!(
                with.writes_per_entry() > 0.9 * limit && without.writes_per_entry() < 0.7 * limit,
                "{clients}: {} and {}",
                with.writes_per_entry(),
                without.writes_per_entry()
            );
            // Batching must not come close to doubling latency, which would hurt machines with spare CPU.
            assert!(
                with.mean() < 1.4 * without.mean(),
                "{clients}: {} and {}",
                with.mean(),
                without.mean()
            );
        }
    }

    #[test]
    fn independent_arrivals_are_rarely_delayed() {
        for rate_per_ms in [1.0, 4.0, 16.0, 64.0] {
            let run = |batching_enabled| {
                let arrivals = poisson(rate_per_ms, 5_000_000);
                run(
                    &mut Batcher::default(),
                    batching_enabled,
                    arrivals,
                    |_| None,
                    5_100_000,
                )
            };
            let (with, without) = (run(true), run(false));
            assert!(
                with.delayed_entries * 50 < with.entries && with.mean() < 1.1 * without.mean(),
                "{rate_per_ms} per ms: {} of {} entries, {} and {} us",
                with.delayed_entries,
                with.entries,
                with.mean(),
                without.mean()
            );
        }
    }

    /// Mixes closed-loop clients with open-loop arrivals, which the leader should not wait for.
    #[test]
    fn occasional_writers_do_not_delay_the_others() {
        for (clients, rate_per_ms) in [(8, 0.5), (16, 0.5), (16, 4.0), (64, 4.0), (8, 16.0)] {
            let run = |batching_enabled| {
                let (mut rng, mut last) = (Rng::new(clients), 0);
                let mut arrivals = poisson(rate_per_ms, 2_000_000);
                (0..clients).for_each(|_| arrivals.push_front(0));
                // Model the closed-loop clients: at most `clients` of each entry's responses trigger another write.
                let mut left = clients;
                let next_arrival = |now| {
                    if now != last {
                        (last, left) = (now, clients);
                    }
                    left = left.checked_sub(1)?;
                    Some(now + 50 + rng.below(100))
                };
                run(
                    &mut Batcher::default(),
                    batching_enabled,
                    arrivals,
                    next_arrival,
                    2_000_000,
                )
            };
            let (with, without) = (run(true), run(false));
            assert!(
                with.mean() < 1.4 * without.mean(),
                "{clients} and {rate_per_ms} per ms: {} of {} entries, {} and {} us",
                with.delayed_entries,
                with.entries,
                with.mean(),
                without.mean()
            );
        }
    }

    #[test]
    fn a_single_client_is_never_delayed() {
        for clients in 1..MIN_BATCH as u64 {
            let arrivals = (0..clients).collect();
            let next_arrival = |now| Some(now + 100);
            let run = run(
                &mut Batcher::default(),
                true,
                arrivals,
                next_arrival,
                100_000,
            );
            assert_eq!(run.delayed_entries, 0);
        }
    }

    #[test]
    fn batching_backs_off_after_failures_and_recovers() {
        let mut batcher = Batcher::default();
        let mut attempt = |queued_meanwhile| {
            let mut skipped = 0;
            while batcher.allows_pipelining(10) {
                assert_eq!(batcher.batch_target(1, Duration::ZERO), None);
                let sent = batcher.proposed(10);
                batcher.done(sent, queued_meanwhile);
                skipped += 1;
            }
            let sent = batcher.proposed(10);
            batcher.done(sent, queued_meanwhile);
            skipped
        };
        let failing: Vec<u32> = (0..12).map(|_| attempt(3)).collect();
        assert_eq!(failing, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 1023, 1023]);
        // After the last backoff of 1023 entries, a run of eight successful attempts cancels one failure.
        assert_eq!(attempt(2), 1023);
        for _ in 0..8 {
            assert_eq!(attempt(2), 0);
        }
        assert_eq!(attempt(3), 0);
        assert_eq!(attempt(3), 1023);
        (0..24).for_each(|_| assert!(attempt(2) <= 1023));
        assert_eq!(attempt(3), 0);
        assert_eq!(attempt(3), 255);
    }

    #[test]
    fn only_recent_writers_are_waited_for() {
        let mut batcher = Batcher::default();
        let now = Duration::ZERO;
        let send = |batcher: &mut Batcher, writes| {
            let sent = batcher.proposed(writes);
            batcher.done(sent, 0);
        };
        send(&mut batcher, 16);
        assert_eq!(batcher.batch_target(5, now), Some((16, MAX_DELAY)));
        assert_eq!(batcher.batch_target(16, now), None);
        // An entry without writes is never delayed.
        assert_eq!(batcher.batch_target(0, now), None);
        batcher.on_timeout(11);
        assert!(batcher.allows_pipelining(5));
        assert_eq!(batcher.batch_target(5, now), None);
        send(&mut batcher, 11);
        assert!(
            batcher.allows_pipelining(5),
            "each write is proposed at once"
        );
        send(&mut batcher, 5);
        for _ in 0..4 * MIN_STREAK {
            send(&mut batcher, 16);
            assert!(!batcher.allows_pipelining(5));
        }
        assert_eq!(batcher.batch_target(1, now), Some((13, MAX_DELAY)));
        // Three quarters of the target is not a failure.
        batcher.on_timeout(10);
        assert!(!batcher.allows_pipelining(5));
        assert_eq!(batcher.batch_target(1, now), Some((10, MAX_DELAY)));
        for _ in 1..8 * MIN_STREAK {
            send(&mut batcher, 16);
            assert_eq!(batcher.batch_target(1, now), Some((10, MAX_DELAY)));
        }
        batcher.on_timeout(7);
        assert!(batcher.allows_pipelining(5));
        while batcher.allows_pipelining(5) {
            send(&mut batcher, 16);
        }
        assert_eq!(batcher.batch_target(1, IDLE_RESET + MAX_DELAY), None);
        assert_eq!(batcher.batch_target(1, now), None);
        send(&mut batcher, 20);
        assert_eq!(batcher.batch_target(1, now), Some((20, MAX_DELAY)));
    }
}
