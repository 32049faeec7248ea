//! `firn demo throughput`: the clients fill a store far beyond its memory, and overwrite it as fast as they can.
//!
//! Only the overwrites are measured. A new store is faster, because it has little to compact. First the clients send
//! large batches. Then one program sends single puts from many tasks, and leaves their grouping to its client.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_client::ScanOptions;
use firn_io::rng::{Rng, mix};
use tokio::task::JoinSet;

use crate::cmd::demo::DemoArgs;
use crate::cmd::demo::data::{
    Data, KEY_BYTES, KEYS_PER_BATCH, MIB, SMALL_MEMORY_BYTES, SMALL_VALUE_BYTES, key,
};
use crate::cmd::demo::disk::require_space;
use crate::cmd::demo::measure::{Latencies, Row, in_parallel, per_second, print};
use crate::cmd::demo::servers::{Server, start_alone};
use crate::exit::Result;
use crate::output::note;
use crate::{host, text};

/// The run with large batches lasts `--time`. The run with single keys follows, and lasts `--time` divided by this.
const SINGLE_KEY_DIVISOR: u32 = 10;
/// The tasks of the program that puts single keys.
const CALLERS: u64 = 1_000;
const KEYS_PER_NOTE: u64 = 10_000 * KEYS_PER_BATCH;

pub(super) fn run(args: &DemoArgs, dir: &Path) -> Result<()> {
    require_space(dir, args.size as u64)?;
    let (server, client) = start_alone(dir, &["--memory", &SMALL_MEMORY_BYTES.to_string()])?;
    let data = Arc::new(Data::new(SMALL_VALUE_BYTES));
    let keys = (args.size / (KEY_BYTES + SMALL_VALUE_BYTES)) as u64;
    let keys = keys.max(1).next_multiple_of(KEYS_PER_BATCH);
    note(format_args!(
        "{} clients write {} in values of {SMALL_VALUE_BYTES} bytes to a server with {} of memory",
        args.clients,
        text::size(args.size as u64),
        text::size(SMALL_MEMORY_BYTES)
    ));
    let next = AtomicU64::new(0);
    in_parallel(args.clients, &|_| loop {
        let first = next.fetch_add(KEYS_PER_BATCH, Ordering::Relaxed);
        if first >= keys {
            return Ok(());
        }
        if first > 0 && first.is_multiple_of(KEYS_PER_NOTE) {
            note(format_args!(
                "{} of {} keys",
                text::count(first),
                text::count(keys)
            ));
        }
        data.write(&client, first..first + KEYS_PER_BATCH)?;
    })?;
    note(format_args!(
        "now they overwrite random keys for {}; each write waits for fsync",
        firn_api::duration::print(args.time)
    ));
    // Measure the large batches right after loading. A pause would let compaction catch up and flatter the result.
    let began = host::now();
    let latencies = in_parallel(args.clients, &|latencies| {
        while host::now() - began < args.time {
            let first = mix(next.fetch_add(1, Ordering::Relaxed)) % (keys - KEYS_PER_BATCH + 1);
            latencies.time(&mut || data.write(&client, first..first + KEYS_PER_BATCH))?;
        }
        Ok(())
    })?;
    let batches = Phase {
        callers: args.clients,
        keys_per_call: KEYS_PER_BATCH,
        planned: args.time,
        elapsed: host::now() - began,
        latencies,
    };
    let time = args.time / SINGLE_KEY_DIVISOR;
    let single_keys = put_from_one_program(&server, &data, keys, time)?;
    note(format_args!("reading back all keys"));
    data.scan(&client, ScanOptions::default(), keys)?;
    print(args, vec![single_keys.row(args), batches.row(args)], &data)
}

/// What was measured with one kind of write.
struct Phase {
    callers: u64,
    keys_per_call: u64,
    planned: Duration,
    elapsed: Duration,
    latencies: Latencies,
}

impl Phase {
    fn row(mut self, args: &DemoArgs) -> Row {
        let rate = per_second(self.keys_per_call * self.latencies.count(), self.elapsed);
        vec![
            ("callers", self.callers.into()),
            ("keys_per_batch", self.keys_per_call.into()),
            ("data_mib", (args.size as u64 / MIB).into()),
            ("seconds", self.planned.as_secs_f64().into()),
            ("keys_per_second", rate.into()),
            ("p50_ms", self.latencies.percentile_ms(50)),
            ("p99_ms", self.latencies.percentile_ms(99)),
        ]
    }
}

/// Overwrites random keys from [`CALLERS`] tasks, which share one thread and one client with its default settings.
fn put_from_one_program(
    server: &Server,
    data: &Arc<Data>,
    keys: u64,
    time: Duration,
) -> Result<Phase> {
    note(format_args!(
        "now {} tasks of one program put single keys for {}",
        text::count(CALLERS),
        firn_api::duration::print(time)
    ));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let client = firn_client::Client::connect(server.address())?;
    let began = host::now();
    let mut callers = JoinSet::new();
    for seed in 0..CALLERS {
        let client = client.clone();
        let data = Arc::clone(data);
        let caller = async move {
            let mut rng = Rng::new(seed);
            let mut latencies = Vec::new();
            while host::now() - began < time {
                let key = key(rng.below(keys));
                let value = data.value(key.as_bytes());
                let sent = host::now();
                client.put(key, value).await?;
                latencies.push(host::now() - sent);
            }
            Ok::<_, firn_client::Error>(latencies)
        };
        callers.spawn_on(caller, runtime.handle());
    }
    let mut latencies = Latencies::default();
    for own in runtime.block_on(callers.join_all()) {
        latencies.0.extend(own?);
    }
    Ok(Phase {
        callers: CALLERS,
        keys_per_call: 1,
        planned: time,
        elapsed: host::now() - began,
        latencies,
    })
}
