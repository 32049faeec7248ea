//! The latency of gets and puts that arrive at fixed rates, and the highest rate.

use super::api::{CLIENTS, KEYS};
use crate::Result;
use crate::bench::clients::{Pace, Workload, load_keys};
use crate::bench::options::Options;
use crate::bench::results::{P50, P99, RATE, Results, SEND_DELAY};
use crate::bench::session::{Protocol, Session};
use crate::bench::systems::{ETCD, KVROCKS, REDIS, Settings, System};

const THOUSANDS_PER_SECOND: [u64; 4] = [2, 8, 30, 100];
/// Enough that a request which is due finds a free one, unless the server is far behind.
const CONNECTIONS: u64 = 512;
/// Above this share of a system's highest rate, its latency would depend on the length of a turn.
const MAX_SHARE: f64 = 0.75;
const HIGHEST: &str = "highest load";

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let keys = options.sized(KEYS);
    let mut systems = Vec::new();
    for kind in options.kinds(Protocol::Library, &[REDIS, KVROCKS, ETCD]) {
        let system = System::start(kind, Settings::synced(CLIENTS))?;
        load_keys(&system, 2 * keys)?;
        system.flush()?;
        systems.push(system);
    }
    let unscheduled = Workload {
        name: HIGHEST,
        clients: CLIENTS,
        operations: 1,
        metrics: &[RATE],
        // The keys that are read are never written, so they stay in files.
        request: &|session: &mut Session, random| {
            let number = random % (2 * keys);
            if number.is_multiple_of(2) {
                session.get(number)
            } else {
                session.put(number)
            }
        },
    };
    unscheduled.compare(&systems, options, results)?;
    for thousands in THOUSANDS_PER_SECOND {
        let per_second = 1_000 * thousands;
        systems.retain(|system| {
            let highest = results.get(HIGHEST, RATE, &system.name);
            highest.is_some_and(|rate| per_second as f64 <= MAX_SHARE * rate.median())
        });
        let scheduled = Workload {
            name: &format!("{thousands}k/s"),
            clients: CONNECTIONS,
            metrics: &[P50, P99, SEND_DELAY],
            ..unscheduled
        };
        let pace = Pace::Schedule {
            per_second,
            time: options.turn(),
        };
        for _ in 0..options.rounds {
            for system in &systems {
                scheduled.measure(system, pace, results)?;
            }
        }
    }
    Ok(())
}
