//! The cost of a get while the data grows far beyond the memory.

use super::limited::Store;
use crate::Result;
use crate::bench::clients::{Pace, Workload, load};
use crate::bench::options::Options;
use crate::bench::results::{CPU, DISK_READS, P50, P99, Results};
use crate::bench::session::{Session, check, key};
use crate::bench::systems::System;
use crate::client::noise;

const DATA_MIB: [u64; 5] = [16, 64, 256, 768, 1_920];
const VALUE_BYTES: usize = 1 << 10;
const CLIENTS: u64 = 8;
const LOAD_PIPELINE: u64 = 64;
/// Enough to fill the cgroup's page cache.
const WARMING_READS: u64 = 64_000;

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let stores = Store::all(options)?;
    let mut loaded = 0;
    for mebibytes in DATA_MIB {
        let pipelines = options.sized(mebibytes << 20) / VALUE_BYTES as u64 / LOAD_PIPELINE;
        let append = |session: &mut Session, nth| {
            let first = (loaded + nth) * LOAD_PIPELINE;
            let set = |number| format!("SET {} {}", key(number), noise(number, VALUE_BYTES));
            session
                .commands(&Vec::from_iter((first..first + LOAD_PIPELINE).map(set)))
                .map(drop)
        };
        let gets = Workload {
            name: &format!("{mebibytes} MiB"),
            clients: CLIENTS,
            operations: 1,
            metrics: &[P50, P99, CPU],
            request: &|session, random| {
                let number = random % (pipelines * LOAD_PIPELINE);
                let reply = session.commands(&[format!("GET {}", key(number))])?;
                check(&reply, [noise(number, VALUE_BYTES)])
            },
        };
        let mut systems = Vec::new();
        for store in &stores {
            systems.push(store.load_and_start(CLIENTS, &|system| {
                load(system, 1, pipelines - loaded, &append)
            })?);
        }
        for system in &systems {
            gets.run(system, Pace::Count(options.sized(WARMING_READS)))?;
        }
        for _ in 0..options.rounds {
            for (system, store) in systems.iter().zip(&stores) {
                let before = store.cgroup.disk_reads()?;
                let sample = gets.measure(system, Pace::For(options.turn()), results)?;
                let reads = store.cgroup.disk_reads()? - before;
                results.add(
                    gets.name,
                    DISK_READS,
                    &system.name,
                    reads as f64 / sample.count(),
                );
            }
        }
        systems.into_iter().try_for_each(System::stop)?;
        loaded = pipelines;
    }
    Ok(())
}
