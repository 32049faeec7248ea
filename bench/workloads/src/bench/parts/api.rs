//! The key/value API of one server, beside etcd.

use crate::Result;
use crate::bench::clients::{Request, Workload, load_keys};
use crate::bench::options::Options;
use crate::bench::results::{CPU, P50, P99, RATE, Results};
use crate::bench::session::{BATCH_KEYS, Protocol};
use crate::bench::systems::{ETCD, Kind, Settings, System};

pub(super) const KEYS: u64 = 100_000;
pub(super) const CLIENTS: u64 = 64;
const RANGE_KEYS: u64 = 100;

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let start = |kind| System::start(kind, Settings::synced(CLIENTS));
    let mut systems = Vec::new();
    for (label, protocol) in [
        ("libraries", Protocol::Library),
        ("HTTP", Protocol::Http),
        ("gRPC", Protocol::Grpc),
    ] {
        for build in options.builds() {
            let mut system = start(Kind::Firn(build, protocol))?;
            system.name = format!("{} {label}", build.name);
            systems.push(system);
        }
    }
    systems.push(start(Kind::Rival(ETCD))?);
    compare(&systems, options, results)
}

/// Measures the latency of each request with one client, and its throughput with many.
pub(super) fn compare(systems: &[System], options: &Options, results: &mut Results) -> Result {
    let keys = options.sized(KEYS);
    for system in systems {
        load_keys(system, keys)?;
        system.flush()?;
    }
    // The reads come first, while all keys are in files.
    let requests: [(&str, u64, Request<'_>); 4] = [
        ("get", 1, &|session, random| session.get(random % keys)),
        ("range", RANGE_KEYS, &|session, random| {
            session.range(random % (keys - RANGE_KEYS), RANGE_KEYS)
        }),
        ("put", 1, &|session, random| session.put(random % keys)),
        ("batch", BATCH_KEYS, &|session, random| {
            session.batch(random, keys)
        }),
    ];
    for (name, operations, request) in requests {
        let alone = Workload {
            name,
            clients: 1,
            operations,
            metrics: &[P50, P99],
            request,
        };
        alone.compare(systems, options, results)?;
        let together = Workload {
            clients: CLIENTS,
            metrics: &[RATE, CPU],
            ..alone
        };
        together.compare(systems, options, results)?;
    }
    Ok(())
}
