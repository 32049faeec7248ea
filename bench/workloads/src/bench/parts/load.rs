//! Latency against the offered load, which rises for each system until it falls behind.

use std::collections::BTreeMap;

use super::api::{CLIENTS, KEYS};
use crate::Result;
use crate::bench::clients::{Pace, Workload, load_keys};
use crate::bench::options::Options;
use crate::bench::results::{P50, P99, RATE, Results};
use crate::bench::session::{Protocol, Session};
use crate::bench::systems::{ETCD, KVROCKS, Kind, REDIS, Settings, System};

const THOUSANDS_PER_SECOND: [u64; 12] = [2, 5, 10, 20, 30, 45, 70, 100, 200, 400, 800, 1_600];
/// A system that answers at less than this share of the offered rate in every round is overloaded.
const KEEPS_UP: f64 = 0.85;

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let keys = options.sized(KEYS);
    let mut systems = Vec::new();
    for kind in [
        Kind::Firn(&options.firn, Protocol::Http),
        Kind::Rival(REDIS),
        Kind::Rival(KVROCKS),
        Kind::Rival(ETCD),
    ] {
        let system = System::start(kind, Settings::synced(CLIENTS))?;
        load_keys(&system, keys)?;
        system.settle()?;
        systems.push(system);
    }
    let request = &|session: &mut Session, random: u64| {
        let number = random / 2 % keys;
        if random.is_multiple_of(2) {
            session.get(number)
        } else {
            session.put(number)
        }
    };
    let mut highest = BTreeMap::new();
    for thousands in THOUSANDS_PER_SECOND {
        let name = &format!("{thousands}k/s");
        let workload = Workload {
            name,
            clients: CLIENTS,
            operations: 1,
            metrics: &[P50, P99],
            request,
        };
        let per_second = 1_000 * thousands;
        let pace = Pace::Schedule {
            per_second,
            time: options.turn(),
        };
        let mut answered = vec![Vec::new(); systems.len()];
        for round in 0..options.rounds {
            for (system, rates) in systems.iter().zip(&mut answered) {
                let rate = workload.measure(system, pace, results)?.per_second();
                let best = highest.entry((system.name, round)).or_insert(rate);
                *best = rate.max(*best);
                rates.push(rate);
            }
        }
        for (at, rates) in answered.iter().enumerate().rev() {
            if rates
                .iter()
                .all(|rate| *rate < KEEPS_UP * per_second as f64)
            {
                systems.remove(at);
            }
        }
    }
    for ((system, _), rate) in highest {
        results.add("highest load", RATE, system, rate);
    }
    Ok(())
}
