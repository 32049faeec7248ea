//! The load generator. Each client is a thread with one connection and one request in flight.
//!
//! A request that gets an error reply is counted apart, and is in no rate or latency. A wrong value or a lost
//! connection ends the part.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};

use super::options::Options;
use super::results::{CPU, Metric, P50, P99, RATE, Results, SEND_DELAY};
use super::session::{BATCH_KEYS, Session};
use super::systems::System;
use crate::client::scatter;
use crate::{ErrorReply, Result};

/// With more error replies, the figures of a turn would mean little.
const MAX_ERROR_PERCENT: u64 = 10;
/// A turn goes on until it has so many requests, which leaves ten beyond its p99.
const MIN_REQUESTS: u64 = 1_000;
/// A schedule begins this much later, so that its first requests do not wait for the threads to wake up.
const START_DELAY: Duration = Duration::from_millis(200);
const LOAD_ATTEMPTS: u32 = 100;
const LOAD_BACKOFF: Duration = Duration::from_millis(100);
pub(super) const LOAD_CLIENTS: u64 = 8;

/// Sends the request that follows from a number, and checks its reply.
pub(super) type Request<'a, S = Session> = &'a (dyn Fn(&mut S, u64) -> Result + Sync);

#[derive(Clone, Copy)]
pub(super) enum Pace {
    /// Without a pause, for this long.
    For(Duration),
    /// Without a pause, this many requests.
    Count(u64),
    /// Requests are due at even intervals. None is skipped, and its latency counts from when it was due.
    Schedule { per_second: u64, time: Duration },
}

impl Pace {
    fn start(self) -> Instant {
        match self {
            Self::Schedule { .. } => Instant::now() + START_DELAY,
            _ => Instant::now(),
        }
    }

    /// Waits for a request's time, and returns it. `None` at the end.
    fn wait(self, start: Instant, index: u64) -> Option<Instant> {
        let now = Instant::now();
        match self {
            Self::For(time) => (now < start + time || index < MIN_REQUESTS).then_some(now),
            Self::Count(count) => (index < count).then_some(now),
            Self::Schedule { per_second, time } => {
                let due = start + Duration::from_secs_f64(index as f64 / per_second as f64);
                if due >= start + time {
                    return None;
                }
                sleep(due.saturating_duration_since(now));
                Some(due)
            }
        }
    }
}

/// The times of a successful request, from the start of its turn.
pub(super) struct Timing {
    due: Duration,
    sent: Duration,
    pub(super) answered: Duration,
}

impl Timing {
    fn latency(&self) -> Duration {
        self.answered - self.due
    }

    fn send_delay(&self) -> Duration {
        self.sent.saturating_sub(self.due)
    }
}

#[derive(Default)]
pub(super) struct Sample {
    pub(super) timings: Vec<Timing>,
    errors: u64,
    last_error: Option<String>,
    elapsed: Duration,
    cpu: Duration,
}

impl Sample {
    pub(super) fn count(&self) -> f64 {
        self.timings.len() as f64
    }

    pub(super) fn per_second(&self) -> f64 {
        self.count() / self.elapsed.as_secs_f64()
    }

    /// In seconds. Needs a successful request.
    fn percentile(&self, percent: usize, time_of: fn(&Timing) -> Duration) -> f64 {
        let mut times = Vec::from_iter(self.timings.iter().map(time_of));
        times.sort_unstable();
        times[(times.len() * percent).div_ceil(100) - 1].as_secs_f64()
    }

    /// Fails if too many requests got an error reply.
    fn checked(self) -> Result<Self> {
        if let Some(error) = &self.last_error {
            let requests = self.errors + self.timings.len() as u64;
            let message = format!("{} of {requests} requests failed: {error}", self.errors);
            if 100 * self.errors > MAX_ERROR_PERCENT * requests {
                return Err(message.into());
            }
            eprintln!("{message}");
        }
        Ok(self)
    }
}

/// Passes each request its index.
pub(super) fn drive<S: Send>(
    sessions: &mut [S],
    pace: Pace,
    request: Request<'_, S>,
) -> Result<Sample> {
    let start = OnceLock::new();
    let next = AtomicU64::new(0);
    let client = &|session: &mut S| {
        let mut own = Sample::default();
        let start = *start.wait();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(due) = pace.wait(start, index) else {
                own.elapsed = start.elapsed();
                return Ok(own);
            };
            let sent = start.elapsed();
            match request(session, index) {
                Ok(()) => own.timings.push(Timing {
                    due: due - start,
                    sent,
                    answered: start.elapsed(),
                }),
                Err(error) if error.is::<ErrorReply>() => {
                    own.errors += 1;
                    own.last_error = Some(error.to_string());
                }
                Err(error) => return Err(error.to_string()),
            }
        }
    };
    let mut all = Sample::default();
    std::thread::scope(|scope| -> Result {
        let spawn = |session| Builder::new().spawn_scoped(scope, move || client(session));
        let threads = Vec::from_iter(sessions.iter_mut().map(spawn));
        // Even if a thread could not start, because the others wait for this.
        start.get_or_init(|| pace.start());
        for thread in threads {
            let thread = thread.map_err(|error| format!("cannot start a client: {error}"))?;
            let own = thread.join().map_err(|_| "a client panicked")??;
            all.timings.extend(own.timings);
            all.errors += own.errors;
            all.last_error = own.last_error.or(all.last_error.take());
            all.elapsed = all.elapsed.max(own.elapsed);
        }
        Ok(())
    })?;
    Ok(all)
}

pub(super) fn connect(system: &System, clients: u64) -> Result<Vec<Session>> {
    (0..clients).map(|_| system.connect()).collect()
}

/// Repeats a request while it gets an error reply. The last of many such replies ends the part.
pub(super) fn retry(request: &mut dyn FnMut() -> Result) -> Result {
    for _ in 1..LOAD_ATTEMPTS {
        match request() {
            Err(error) if error.is::<ErrorReply>() => sleep(LOAD_BACKOFF),
            result => return result,
        }
    }
    request().map_err(|error| error.to_string().into())
}

/// Sends the requests `0..count`, and repeats those that get an error reply.
pub(super) fn load(system: &System, clients: u64, count: u64, request: Request<'_>) -> Result {
    let persist = |session: &mut Session, index| retry(&mut || request(session, index));
    drive(&mut connect(system, clients)?, Pace::Count(count), &persist)
        .map_err(|error| format!("loading {}: {error}", system.name))?;
    Ok(())
}

/// Writes the keys `0..keys` in scattered order.
pub(super) fn load_keys(system: &System, keys: u64) -> Result {
    load(system, LOAD_CLIENTS, keys / BATCH_KEYS, &|session, nth| {
        session.batch(nth, keys)
    })
}

pub(super) struct Workload<'a> {
    pub(super) name: &'a str,
    pub(super) clients: u64,
    /// The keys or commands in a request. Rates and CPU times are those of one.
    pub(super) operations: u64,
    pub(super) metrics: &'a [Metric],
    /// Gets a random number.
    pub(super) request: Request<'a>,
}

impl Workload<'_> {
    /// No two runs draw the same numbers, which the later one would find in its caches.
    pub(super) fn run(&self, system: &System, pace: Pace) -> Result<Sample> {
        static NEXT_SEED: AtomicU64 = AtomicU64::new(0);
        let seed = NEXT_SEED.fetch_add(1 << 32, Ordering::Relaxed);
        let request =
            |session: &mut Session, index| (self.request)(session, scatter(seed + index, 1 << 40));
        let mut sessions = connect(system, self.clients)?;
        let before = system.cpu_times()?;
        let mut sample = drive(&mut sessions, pace, &request)
            .and_then(Sample::checked)
            .map_err(|error| format!("{}, {}: {error}", system.name, self.name))?;
        system.settle()?;
        sample.cpu = system.cpu_since(&before)?;
        Ok(sample)
    }

    /// Runs one turn, and adds its figures to the results.
    pub(super) fn measure(
        &self,
        system: &System,
        pace: Pace,
        results: &mut Results,
    ) -> Result<Sample> {
        let sample = self.run(system, pace)?;
        let operations = self.operations as f64;
        for (metric, value) in [
            (RATE, sample.per_second() * operations),
            (P50, sample.percentile(50, Timing::latency)),
            (P99, sample.percentile(99, Timing::latency)),
            (SEND_DELAY, sample.percentile(99, Timing::send_delay)),
            (CPU, sample.cpu.as_secs_f64() / sample.count() / operations),
        ] {
            if self.metrics.contains(&metric) {
                results.add(self.name, metric, &system.name, value);
            }
        }
        results.add_errors(&system.name, sample.errors);
        Ok(sample)
    }

    /// Gives each system one turn in each round.
    pub(super) fn compare(
        &self,
        systems: &[System],
        options: &Options,
        results: &mut Results,
    ) -> Result {
        for _ in 0..options.rounds {
            for system in systems {
                self.measure(system, Pace::For(options.turn()), results)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_no_operation() {
        let with_errors = |errors| {
            drive(&mut [(); 3], Pace::Count(100), &|(), index| {
                if index < errors {
                    return Err(ErrorReply("busy".into()).into());
                }
                Ok(())
            })
            .and_then(Sample::checked)
        };
        let sample = with_errors(5).unwrap();
        assert_eq!((sample.timings.len(), sample.errors), (95, 5));
        assert!(with_errors(11).is_err());
        assert!(
            drive(
                &mut [()],
                Pace::Count(1),
                &|(), _| Err("wrong value".into())
            )
            .is_err()
        );
    }

    #[test]
    fn a_late_request_counts_from_when_it_was_due() {
        let time = Duration::from_secs(1);
        let pace = Pace::Schedule {
            per_second: 4,
            time,
        };
        let start = Instant::now() - 2 * time;
        assert_eq!(pace.wait(start, 2), Some(start + time / 2));
        assert_eq!(pace.wait(start, 4), None);
    }
}
