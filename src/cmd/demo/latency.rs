//! `firn demo latency`: one client reads keys that are in files, and then writes.

use std::path::Path;

use firn_client::ScanOptions;
use firn_io::rng::Rng;

use crate::cmd::demo::DemoArgs;
use crate::cmd::demo::data::{Data, SMALL_VALUE_BYTES, key};
use crate::cmd::demo::measure::{Latencies, print};
use crate::cmd::demo::servers::start_alone;
use crate::exit::Result;
use crate::output::note;
use crate::{host, text};

const KEYS: u64 = 10_000;
const GROUP: u64 = 10;

pub(super) fn run(args: &DemoArgs, dir: &Path) -> Result<()> {
    let (_server, client) = start_alone(dir, &[])?;
    let data = Data::new(SMALL_VALUE_BYTES);
    note(format_args!(
        "one client uses {} values of {SMALL_VALUE_BYTES} bytes; each write waits for fsync",
        text::count(KEYS)
    ));
    data.write(&client, 0..KEYS)?;
    client.flush()?;
    let mut sorted: Vec<_> = (0..KEYS).map(key).collect();
    sorted.sort_unstable();
    let mut requests = ["get", "range of 10", "delete", "put", "batch of 10"]
        .map(|name| (name, Latencies::default()));
    let [get, range, delete, put, batch] = requests.each_mut().map(|(_, latencies)| latencies);
    let mut rng = Rng::new(1);
    let end = host::now() + args.time / 2;
    while host::now() < end {
        let number = rng.below(KEYS - GROUP);
        get.time(&mut || data.get(&client, number))?;
        let bounds = ScanOptions::range(
            &*sorted[number as usize],
            &*sorted[(number + GROUP) as usize],
        );
        range.time(&mut || data.scan(&client, bounds.clone(), GROUP))?;
    }
    let end = host::now() + args.time / 2;
    while host::now() < end {
        let number = rng.below(KEYS - GROUP);
        delete.time(&mut || Ok(client.delete(key(number)).map(drop)?))?;
        put.time(&mut || data.put(&client, number))?;
        batch.time(&mut || data.write(&client, number + 1..number + 1 + GROUP))?;
    }
    data.scan(&client, ScanOptions::default(), KEYS)?;
    let mut rows = Vec::new();
    for (name, mut latencies) in requests {
        rows.push(vec![
            ("request", name.into()),
            ("count", latencies.count().into()),
            ("p50_ms", latencies.percentile_ms(50)),
            ("p99_ms", latencies.percentile_ms(99)),
        ]);
    }
    print(args, rows, &data)
}
