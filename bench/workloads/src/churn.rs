//! Creates collections and indexed documents that expire, as fast as possible, and checks that their space comes back.
//!
//! The keys live for five seconds, and a full run takes ten minutes. It fails unless the data files level off, and are
//! within twice the live data two minutes later.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::Result;
use crate::client::{Client, noise, scatter};
use crate::server::Server;
use crate::shards::store::Cluster;

const MIB: u64 = 1 << 20;
const CLIENTS: usize = 8;
const STEPS_PER_PIPELINE: u64 = 20;
const TTL_SECONDS: u64 = 5;
const VALUE_BYTES: usize = 3_000;
const MEMBERS: u64 = 20;
const MEMBER_BYTES: usize = 200;
/// The number of hashes that never expire.
const LIVE_HASHES: u64 = 4_000;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_LIMIT: Duration = Duration::from_secs(60);
const TIME_TO_RECLAIM: Duration = Duration::from_secs(120);
/// The last third may take this many times the space of the middle third. Steady growth would make it 1.5.
const MAX_RATIO: f64 = 1.25;

/// Sends hashes, sorted sets and documents until `end`.
fn write(address: &str, steps: &AtomicU64, end: Instant) -> Result {
    let mut client = Client::connect(address)?;
    let text = noise(0, MIB as usize);
    let slice = |seed: u64, len: usize| &text[scatter(seed, MIB / 2) as usize..][..len];
    while Instant::now() < end {
        let first = steps.fetch_add(STEPS_PER_PIPELINE, Ordering::Relaxed);
        let mut commands = Vec::new();
        for step in first..first + STEPS_PER_PIPELINE {
            let id = scatter(step, 1 << 48);
            let mut add = format!("ZADD zset:{id}");
            for score in 0..MEMBERS {
                add.push_str(&format!(" {score} {}", slice(id + score, MEMBER_BYTES)));
            }
            commands.push(add);
            commands.push(format!(
                "HSET hash:{id} n 1 state {}",
                slice(id, VALUE_BYTES)
            ));
            commands.push(format!(
                "HSET doc:{id} tag t{} n {step} text common,w{id}",
                step % 100
            ));
            for kind in ["zset", "hash", "doc"] {
                commands.push(format!("EXPIRE {kind}:{id} {TTL_SECONDS}"));
            }
        }
        // An overloaded node may refuse a part, and every key needs its TTL.
        let began = Instant::now();
        while let Err(error) = client.pipeline(&commands) {
            if began.elapsed() > RETRY_LIMIT {
                return Err(error);
            }
            eprintln!("sending again: {error}");
            sleep(SAMPLE_INTERVAL);
            client = Client::connect(address)?;
        }
    }
    Ok(())
}

fn most_data_bytes(nodes: &[Server]) -> u64 {
    nodes.iter().map(Server::data_file_bytes).max().unwrap_or(0)
}

/// Prints the thirds, and returns the peak of each.
fn sample(nodes: &[Server], steps: &AtomicU64, time: Duration) -> [u64; 3] {
    ["first", "middle", "last"].map(|name| {
        let began = Instant::now();
        let before = steps.load(Ordering::Relaxed);
        let mut peak = 0;
        while began.elapsed() < time / 3 {
            sleep(SAMPLE_INTERVAL);
            peak = peak.max(most_data_bytes(nodes));
        }
        let rate = 3 * (steps.load(Ordering::Relaxed) - before) / began.elapsed().as_secs();
        println!(
            "{name} third: {rate} keys/s, at most {} MiB of data files",
            peak / MIB
        );
        peak
    })
}

/// Returns whether the space levels off, and ends within twice the live data.
pub(crate) fn run(firn: &Path, is_cluster: bool, minutes: u64) -> Result<bool> {
    let nodes = if is_cluster {
        Cluster::start(firn, &[])?.nodes
    } else {
        vec![Server::start(firn, &[])?]
    };
    let mut set_up =
        vec!["FT.CREATE docs PREFIX 1 doc: SCHEMA tag TAG n NUMERIC text TEXT".to_owned()];
    for number in 0..LIVE_HASHES {
        let id = scatter(number, 1 << 40);
        set_up.push(format!(
            "HSET hash:{id}:live n 1 state {}",
            noise(number, VALUE_BYTES)
        ));
    }
    Client::connect(&nodes[0].resp)?.pipeline(&set_up)?;
    let time = Duration::from_secs(minutes * 60);
    let end = Instant::now() + time;
    let steps = AtomicU64::new(0);
    let [_, middle, last] = std::thread::scope(|scope| -> Result<_> {
        let mut writers = Vec::new();
        for node in nodes.iter().cycle().take(CLIENTS) {
            let write = || write(&node.resp, &steps, end).map_err(|error| error.to_string());
            writers.push(scope.spawn(write));
        }
        let peaks = sample(&nodes, &steps, time);
        for writer in writers {
            writer.join().map_err(|_| "a client panicked")??;
        }
        Ok(peaks)
    })?;
    sleep((end + TIME_TO_RECLAIM).saturating_duration_since(Instant::now()));
    let left = most_data_bytes(&nodes);
    let live = LIVE_HASHES * VALUE_BYTES as u64;
    let all = nodes.iter().map(Server::disk_bytes).max().unwrap_or(0);
    println!(
        "two minutes later: {} MiB for {} MiB of live data",
        left / MIB,
        live / MIB
    );
    println!("with the logs and the reserve: {} MiB", all / MIB);
    Ok(last as f64 <= MAX_RATIO * middle as f64 && left <= 2 * live)
}
