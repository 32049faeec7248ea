//! `firn demo throughput`: the clients write new keys as fast as they can.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_client::ScanOptions;

use crate::cmd::demo::DemoArgs;
use crate::cmd::demo::data::{Data, KEY_BYTES, KEYS_PER_BATCH, SMALL_VALUE_BYTES};
use crate::cmd::demo::measure::{in_parallel, per_second, print};
use crate::cmd::demo::servers::start_alone;
use crate::exit::Result;
use crate::output::note;
use crate::{host, text};

pub(super) fn run(args: &DemoArgs, dir: &Path) -> Result<()> {
    let (_server, client) = start_alone(dir, &[])?;
    let data = Data::new(SMALL_VALUE_BYTES);
    let keys_per_row = (args.size / 2 / (KEY_BYTES + SMALL_VALUE_BYTES)).max(1) as u64;
    note(format_args!(
        "{} clients write up to {} in values of {SMALL_VALUE_BYTES} bytes; each write waits for fsync",
        args.clients,
        text::size(args.size as u64)
    ));
    let next = AtomicU64::new(0);
    let mut rows = Vec::new();
    for keys in [1, KEYS_PER_BATCH] {
        let end = next.load(Ordering::Relaxed) + keys_per_row;
        let began = host::now();
        let mut latencies = in_parallel(args.clients, &|latencies| {
            while host::now() - began < args.time / 2 && next.load(Ordering::Relaxed) < end {
                let first = next.fetch_add(keys, Ordering::Relaxed);
                latencies.time(&mut || data.write(&client, first..first + keys))?;
            }
            Ok(())
        })?;
        let rate = per_second(keys * latencies.count(), host::now() - began);
        rows.push(vec![
            ("keys_per_batch", keys.into()),
            ("keys_per_second", rate.into()),
            ("p50_ms", latencies.percentile_ms(50)),
            ("p99_ms", latencies.percentile_ms(99)),
        ]);
    }
    note(format_args!("reading back all keys"));
    data.scan(&client, ScanOptions::default(), next.into_inner())?;
    print(args, rows, &data)
}
