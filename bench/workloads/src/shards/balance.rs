//! Grows a store from one shard to three under load, and checks what the balancer makes of it.
//!
//! The sizes are not taken from the balancer. Every key is read back, and counted for the shard that owns it.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::Result;
use crate::http::{Connection, Request};
use crate::shards::load::{Clients, Sample, during_all};
use crate::shards::store::Cluster;
use crate::shards::{batch, key, value};

/// The prefixes of the keys, with the sizes of their values. Each has half of the data.
const TABLES: [(&str, u64); 2] = [("large", 2_000), ("small", 200)];
/// Each client's least time between two requests.
const INTERVAL: Duration = Duration::from_millis(10);
const SETTLE_LIMIT: Duration = Duration::from_secs(1_800);

fn get_json(connection: &mut Connection, target: String) -> Result<Value> {
    let reply = connection.send(&("GET", target, String::new()))?;
    Ok(serde_json::from_slice(&reply)?)
}

fn items<'a>(json: &'a Value, name: &str) -> &'a [Value] {
    json[name].as_array().map_or(&[], Vec::as_slice)
}

/// The ranges of each shard, without their sizes, and the number of the last job.
fn placement(status: &Value) -> (Vec<Vec<[&Value; 2]>>, Option<&Value>) {
    let shards = items(status, "shards").iter().map(|shard| {
        let ranges = items(shard, "ranges").iter();
        ranges
            .map(|range| [&range["start"], &range["end"]])
            .collect()
    });
    (
        shards.collect(),
        items(status, "jobs").last().map(|job| &job["id"]),
    )
}

/// The keys and bytes that clients can read in a shard's ranges.
fn measure(connection: &mut Connection, shard: &Value) -> Result<(u64, u64)> {
    let (mut keys, mut bytes) = (0, 0);
    for range in items(shard, "ranges") {
        let mut query = "/v1/range?limit=1000".to_owned();
        for name in ["start", "end"] {
            if let Some(bound) = range[name].as_str().filter(|bound| !bound.is_empty()) {
                query = format!("{query}&{name}={bound}");
            }
        }
        let mut target = Some(query.clone());
        while let Some(next) = target {
            let page = get_json(connection, next)?;
            for entry in items(&page, "entries") {
                let length = |name: &str| entry[name].as_str().map_or(0, str::len) as u64;
                (keys, bytes) = (keys + 1, bytes + length("key") + length("value"));
            }
            target = page["next_cursor"]
                .as_str()
                .map(|cursor| format!("{query}&cursor={cursor}"));
        }
    }
    Ok((keys, bytes))
}

/// Adds two shards, waits until the balancer rests, and checks that nothing moves for `rest` afterwards.
fn grow(clusters: &[Cluster; 3], rest: Duration) -> Result {
    let (first, started_at) = (&clusters[0], Instant::now());
    first.shards(&["enable", "--yes"])?;
    for cluster in &clusters[1..] {
        first.shards(&["add", &cluster.nodes[0].http])?;
    }
    let mut connection = Connection::open(&first.nodes[0].http)?;
    let mut status = || {
        sleep(Duration::from_secs(1));
        get_json(&mut connection, "/v1/shards".to_owned())
    };
    let settled = loop {
        let now = status()?;
        if now["balancer"]["state"] == "resting" {
            break now;
        }
        if started_at.elapsed() > SETTLE_LIMIT {
            return Err(format!("the balancer does not come to rest: {now}").into());
        }
    };
    let jobs = items(&settled, "jobs");
    let moved: u64 = jobs
        .iter()
        .filter_map(|job| job["moved_bytes"].as_u64())
        .sum();
    println!(
        "at rest after {:.0} s, {} jobs and {} MiB moved",
        started_at.elapsed().as_secs_f64(),
        jobs.len(),
        moved >> 20
    );
    let rested_at = Instant::now();
    while rested_at.elapsed() < rest {
        let now = status()?;
        if placement(&now) != placement(&settled) {
            return Err(format!("a range has moved after the rest: {now}").into());
        }
    }
    println!("no range moved for {} s", rest.as_secs());
    Ok(())
}

/// Runs the scenario with this much data. Returns whether the sizes end within 20 % of each other.
pub(crate) fn run(firn: &Path, mebibytes: u64, rest: Duration) -> Result<bool> {
    let bytes = mebibytes << 20;
    // The default suits stores of several GiB.
    let difference = (bytes / 32).min(256 << 20).to_string();
    let start = || Cluster::start(firn, &["--shards-balance-difference", &difference]);
    let clusters = [start()?, start()?, start()?];
    let mut connection = Connection::open(&clusters[0].leader()?.http)?;
    let tables = TABLES.map(|(prefix, size)| (prefix, size as usize, bytes / 2 / (size + 16)));
    for (prefix, size, count) in tables {
        for first in (0..count).step_by(1_000) {
            let keys = (first..count.min(first + 1_000)).map(|n| (key(prefix, n), n));
            connection.send(&batch(keys, size))?;
        }
    }
    // A get of a key that is missing fails, so the load also checks that no move loses one.
    let inserted = AtomicU64::new(0);
    let request = |random: u64| -> Request {
        let (prefix, size, count) = tables[(random >> 4) as usize % 2];
        let [a, b] =
            [random >> 5, random.wrapping_mul(0x9e37_79b9)].map(|n| key(prefix, n % count));
        match random % 16 {
            0 => (
                "GET",
                format!("/v1/range?start={a}&limit=20"),
                String::new(),
            ),
            1 => batch([(a, random), (b, random)].into_iter(), size),
            2 => {
                let number = inserted.fetch_add(1, Ordering::Relaxed);
                ("PUT", format!("/v1/keys/{a}.{number}"), "new".to_owned())
            }
            3..8 => ("PUT", format!("/v1/keys/{a}"), value(random, size)),
            _ => ("GET", format!("/v1/keys/{a}"), String::new()),
        }
    };
    let clients = clusters[0].nodes.iter().map(|node| Clients {
        interval: INTERVAL,
        ..Clients::new(&node.http, 8, &request)
    });
    let samples = during_all(&Vec::from_iter(clients), || grow(&clusters, rest))?;
    let slowest = |share| {
        samples
            .iter()
            .map(|it| it.latency_ms(share))
            .fold(0.0, f64::max)
    };
    println!(
        "{} requests ({:.0} a second) and none failed; p99 {:.1} ms, slowest {:.0} ms",
        samples.iter().map(Sample::count).sum::<f64>(),
        samples.iter().map(Sample::per_second).sum::<f64>(),
        slowest(0.99),
        slowest(1.0)
    );
    clusters[0].shards(&["check"])?;
    let mut connection = Connection::open(&clusters[0].leader()?.http)?;
    let status = get_json(&mut connection, "/v1/shards".to_owned())?;
    let (mut sizes, mut found) = (Vec::new(), 0);
    for shard in items(&status, "shards") {
        let (keys, bytes) = measure(&mut connection, shard)?;
        let (number, ranges) = (&shard["shard"], items(shard, "ranges").len());
        println!(
            "shard {number}: {ranges} ranges, {keys} keys, {bytes} bytes (its status says {})",
            shard["bytes"]
        );
        sizes.push(bytes as f64);
        found += keys;
    }
    let written = tables.iter().map(|table| table.2).sum::<u64>() + inserted.into_inner();
    if found != written {
        return Err(format!("the store has {found} keys, but {written} were written").into());
    }
    sizes.sort_by(f64::total_cmp);
    let excess = sizes[sizes.len() - 1] / sizes[0] - 1.0;
    println!(
        "the largest shard is {:.1} % larger than the smallest",
        excess * 100.0
    );
    Ok(excess <= 0.2)
}
