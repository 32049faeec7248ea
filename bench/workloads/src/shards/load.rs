//! Clients that each keep one request in flight, and the statistics of their runs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::Result;
use crate::client::scatter;
use crate::http::{Connection, Request};

/// Clients of one node that send the same kind of request.
pub(super) struct Clients<'a> {
    pub(super) address: &'a str,
    pub(super) count: u64,
    /// The least time between two requests of a client.
    pub(super) interval: Duration,
    /// Makes a request from a random number.
    pub(super) request: &'a (dyn Fn(u64) -> Request + Sync),
}

impl<'a> Clients<'a> {
    pub(super) fn new(
        address: &'a str,
        count: u64,
        request: &'a (dyn Fn(u64) -> Request + Sync),
    ) -> Self {
        Self {
            address,
            count,
            interval: Duration::ZERO,
            request,
        }
    }

    fn run_one(&self, seed: u64, is_stopped: &AtomicBool) -> Result<Vec<Duration>> {
        let (mut connection, mut latencies) = (Connection::open(self.address)?, Vec::new());
        while !is_stopped.load(Ordering::Relaxed) {
            let request = (self.request)(scatter(seed << 32 | latencies.len() as u64, 1 << 40));
            let started_at = Instant::now();
            connection.send(&request)?;
            latencies.push(started_at.elapsed());
            thread::sleep(self.interval.saturating_sub(started_at.elapsed()));
        }
        Ok(latencies)
    }
}

/// The requests of one group of clients.
pub(super) struct Sample {
    /// Sorted.
    latencies: Vec<Duration>,
    elapsed: Duration,
}

impl Sample {
    pub(super) fn count(&self) -> f64 {
        self.latencies.len() as f64
    }

    pub(super) fn per_second(&self) -> f64 {
        self.count() / self.elapsed.as_secs_f64()
    }

    /// The latency that this share of the requests did not exceed, in milliseconds.
    pub(super) fn latency_ms(&self, share: f64) -> f64 {
        let at = ((self.count() - 1.0) * share) as usize;
        let latency = self.latencies.get(at);
        latency.map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e3)
    }
}

/// Runs the clients while `work` runs. Fails if a request fails.
pub(super) fn during_all(
    groups: &[Clients<'_>],
    work: impl FnOnce() -> Result,
) -> Result<Vec<Sample>> {
    let (is_stopped, started_at) = (&AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let mut seeds = 1..;
        let threads = groups.iter().map(|group| {
            let seeds = seeds.by_ref().take(group.count as usize);
            let run = move |seed| group.run_one(seed, is_stopped).map_err(|e| e.to_string());
            let spawned = seeds.map(|seed| scope.spawn(move || run(seed)));
            spawned.collect::<Vec<_>>()
        });
        let threads: Vec<_> = threads.collect();
        let worked = work();
        is_stopped.store(true, Ordering::Relaxed);
        let (elapsed, mut samples) = (started_at.elapsed(), Vec::new());
        for group in threads {
            let mut latencies = Vec::new();
            for thread in group {
                latencies.extend(thread.join().map_err(|_| "a client panicked")??);
            }
            latencies.sort();
            samples.push(Sample { latencies, elapsed });
        }
        worked.map(|()| samples)
    })
}
