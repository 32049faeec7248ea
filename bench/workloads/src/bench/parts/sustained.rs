//! Ten minutes of writes into a store that grows to ten times its cgroup, and is then overwritten at random.
//!
//! Each system has one turn for each size of value. The figures are those of its second half.

use std::time::Duration;

use super::limited::{CGROUP_MIB, Store};
use crate::Result;
use crate::bench::clients::{Pace, Timing, connect, drive, load, retry};
use crate::bench::options::Options;
use crate::bench::results::{DISK_SPACE, LOWEST_RATE, RATE, Results, TABLES, TIMELINE};
use crate::bench::session::{Session, key, shuffled};
use crate::client::scatter;
use crate::server::{bytes_below, table_bytes_below};

const TIME: Duration = Duration::from_secs(600);
const DATA_BYTES: u64 = (10 * CGROUP_MIB) << 20;
const CLIENTS: u64 = 8;
const WINDOW_SECONDS: usize = 5;
const CHECKED_KEYS: u64 = 10_000;

pub(super) struct Stream {
    pub(super) name: &'static str,
    value_bytes: usize,
    keys_per_batch: u64,
}

/// For a program, the keys of a batch are so many calls at once.
pub(super) const SINGLE_PUTS: Stream = Stream {
    name: "ten minutes of single puts",
    value_bytes: 100,
    keys_per_batch: 100,
};

const STREAMS: [Stream; 2] = [
    Stream {
        name: "100-byte values",
        value_bytes: 100,
        keys_per_batch: 100,
    },
    Stream {
        name: "8 kB values",
        value_bytes: 8_000,
        keys_per_batch: 4,
    },
];

fn mean(rates: &[f64]) -> f64 {
    rates.iter().sum::<f64>() / rates.len() as f64
}

impl Stream {
    /// The keys that were acknowledged in each second.
    fn timeline(&self, timings: &[Timing], time: Duration) -> Vec<f64> {
        let mut rates = vec![0.0; time.as_secs() as usize];
        for timing in timings {
            if let Some(rate) = rates.get_mut(timing.answered.as_secs() as usize) {
                *rate += self.keys_per_batch as f64;
            }
        }
        rates
    }

    pub(super) fn measure(
        &self,
        store: &Store<'_>,
        options: &Options,
        results: &mut Results,
    ) -> Result {
        let keys = options.sized(DATA_BYTES) / (key(0).len() + self.value_bytes) as u64;
        let number_at = |position| {
            if position < keys {
                shuffled(position, keys)
            } else {
                scatter(position, keys)
            }
        };
        let write = |session: &mut Session, nth: u64| {
            let positions = nth * self.keys_per_batch..(nth + 1) * self.keys_per_batch;
            retry(&mut || session.set_all(positions.clone().map(number_at), self.value_bytes))
        };
        let system = store.start(CLIENTS)?;
        let time = options.timed(TIME);
        let sample = drive(&mut connect(&system, CLIENTS)?, Pace::For(time), &write)?;
        let disk_bytes = bytes_below(store.dir.path());
        let table_bytes = table_bytes_below(store.dir.path());
        let rates = self.timeline(&sample.timings, time);
        let second_half = &rates[rates.len() / 2..];
        let windows = second_half.windows(WINDOW_SECONDS).map(mean);
        let mut add = |metric, value| results.add(self.name, metric, &system.name, value);
        add(RATE, mean(second_half));
        add(LOWEST_RATE, windows.fold(f64::INFINITY, f64::min));
        // A slower system has not written all keys, so its space would flatter it.
        if rates.iter().sum::<f64>() >= keys as f64 {
            add(DISK_SPACE, disk_bytes as f64);
            add(TABLES, table_bytes as f64);
        }
        for rate in rates {
            add(TIMELINE, rate);
        }
        // The last batches have gaps, because each client drops the one that it draws when the time is up.
        let written = (sample.count() as u64 - CLIENTS) * self.keys_per_batch;
        load(&system, CLIENTS, CHECKED_KEYS, &|session, nth| {
            session.get_sized(number_at(scatter(nth, written)), self.value_bytes)
        })
    }
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    for stream in &STREAMS {
        for store in Store::all(options)? {
            stream.measure(&store, options, results)?;
        }
    }
    Ok(())
}
