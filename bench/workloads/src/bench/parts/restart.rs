//! Memory and disk space after a load, and the time to serve again after `kill -9`.

use std::time::Instant;

use crate::Result;
use crate::bench::clients::{LOAD_CLIENTS, load, load_keys};
use crate::bench::options::Options;
use crate::bench::results::{DISK_SPACE, MEMORY, Results, TIME};
use crate::bench::session::{BATCH_KEYS, Protocol, shuffled};
use crate::bench::systems::{ETCD, KVROCKS, REDIS, Settings, System};
use crate::server::bytes_below;

const KEYS: u64 = 500_000;

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let keys = options.sized(KEYS);
    for _ in 0..options.rounds {
        for kind in options.kinds(Protocol::Http, &[REDIS, KVROCKS, ETCD]) {
            let dir = tempfile::tempdir()?;
            let settings = Settings {
                dir: Some(dir.path()),
                ..Settings::synced(LOAD_CLIENTS)
            };
            let system = System::start(kind, settings)?;
            load_keys(&system, keys)?;
            let memory = system.nodes[0].memory_bytes()?;
            drop(system);
            let disk = bytes_below(dir.path());
            let began = Instant::now();
            let system = System::start(kind, settings)?;
            results.add("restart", TIME, &system.name, began.elapsed().as_secs_f64());
            results.add("loaded", MEMORY, &system.name, memory as f64);
            results.add("loaded", DISK_SPACE, &system.name, disk as f64);
            load(
                &system,
                LOAD_CLIENTS,
                keys / BATCH_KEYS,
                &|session, batch| session.get(shuffled(batch * BATCH_KEYS, keys)),
            )?;
        }
    }
    Ok(())
}
