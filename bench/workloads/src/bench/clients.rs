//! The load generator. Each client is a thread with one connection and one request in flight.
//!
//! A request that gets an error reply is counted apart, and is in no rate or latency. A wrong value or a lost
//! connection ends the part.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::options::Options;
use super::results::{CPU, Metric, P50, P99, RATE, Results};
use super::session::{BATCH_KEYS, Session};
use super::systems::System;
use crate::client::scatter;
use crate::{ErrorReply, Result};

/// With more error replies, the figures of a turn would mean little.
const MAX_ERROR_PERCENT: u64 = 10;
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
    /// Waits for a request's time, and returns it. `None` at the end.
    fn wait(self, start: Instant, index: u64) -> Option<Instant> {
        let now = Instant::now();
        match self {
            Self::For(time) => (now < start + time || index == 0).then_some(now),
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

#[derive(Default)]
pub(super) struct Sample {
    /// Of the successful requests, sorted.
    latencies: Vec<Duration>,
    errors: u64,
    last_error: Option<String>,
    elapsed: Duration,
    cpu: Duration,
}

impl Sample {
    pub(super) fn count(&self) -> f64 {
        self.latencies.len() as f64
    }

    pub(super) fn per_second(&self) -> f64 {
        self.count() / self.elapsed.as_secs_f64()
    }

    fn percentile(&self, percent: usize) -> f64 {
        self.latencies[(self.latencies.len() * percent).div_ceil(100) - 1].as_secs_f64()
    }
}

/// Passes each request its index.
fn drive<S: Send>(sessions: &mut [S], pace: Pace, request: Request<'_, S>) -> Result<Sample> {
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
            match request(session, index) {
                Ok(()) => own.latencies.push(due.elapsed()),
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
        let threads = Vec::from_iter(
            sessions
                .iter_mut()
                .map(|session| scope.spawn(move || client(session))),
        );
        start.get_or_init(Instant::now);
        for thread in threads {
            let own = thread.join().map_err(|_| "a client panicked")??;
            all.latencies.extend(own.latencies);
            all.errors += own.errors;
            all.last_error = own.last_error.or(all.last_error.take());
            all.elapsed = all.elapsed.max(own.elapsed);
        }
        Ok(())
    })?;
    if let Some(error) = &all.last_error {
        let requests = all.errors + all.latencies.len() as u64;
        let message = format!("{} of {requests} requests failed: {error}", all.errors);
        if 100 * all.errors > MAX_ERROR_PERCENT * requests {
            return Err(message.into());
        }
        eprintln!("{message}");
    }
    all.latencies.sort_unstable();
    Ok(all)
}

fn connect(system: &System, clients: u64) -> Result<Vec<Session>> {
    (0..clients).map(|_| system.connect()).collect()
}

/// Sends the requests `0..count`, and repeats those that get an error reply.
pub(super) fn load(system: &System, clients: u64, count: u64, request: Request<'_>) -> Result {
    let persist = |session: &mut Session, index| {
        for _ in 1..LOAD_ATTEMPTS {
            match request(session, index) {
                Err(error) if error.is::<ErrorReply>() => sleep(LOAD_BACKOFF),
                result => return result,
            }
        }
        request(session, index).map_err(|error| error.to_string().into())
    };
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
            (P50, sample.percentile(50)),
            (P99, sample.percentile(99)),
            (CPU, sample.cpu.as_secs_f64() / sample.count() / operations),
        ] {
            if self.metrics.contains(&metric) {
                results.add(self.name, metric, system.name, value);
            }
        }
        results.add_errors(system.name, sample.errors);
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
        };
        let sample = with_errors(5).unwrap();
        assert_eq!((sample.latencies.len(), sample.errors), (95, 5));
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
