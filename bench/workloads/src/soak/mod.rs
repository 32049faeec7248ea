//! Runs a constant load on two shards of three nodes in small containers, and checks that its cost levels off.
//!
//! The nodes run for an hour, with default settings in cgroups of 256 MiB. They get about 130 requests and 600 kB a
//! second in every protocol, with watches, tracking, notifications, new scripts, searches and backups. A leader is
//! frozen twice a minute, and one disk is slow. The run fails if CPU time per request, memory or disk space grow by
//! more than 10 % from the middle third to the last, or if a node exceeds the formula of `docs/guides/size.md`.
//!
//! A shorter run can fail without a leak: for about 40 minutes, the caches of scripts and blocks still fill, and so do
//! the allocator's free lists.

mod listeners;
mod load;

use std::cell::Cell;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::Result;
use crate::cgroup::Cgroup;
use crate::client::Client;
use crate::server::{Server, bytes_below};
use crate::shards::store::Cluster;
use crate::slow_disk::SlowDisk;
use crate::soak::listeners::Listener;
use crate::soak::load::Clients;

const MIB: u64 = 1 << 20;
const NODES: usize = 6;
const CONTAINER_BYTES: u64 = 256 * MIB;
/// The formula of the guide to sizing, for a node in such a container, before its connections and backups.
const FORMULA_BYTES: u64 = 244 * MIB;
const SLOW_READ_MICROS: u64 = 2_000;
const SLOW_SYNC_MICROS: u64 = 20_000;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const ELECTION_INTERVAL: Duration = Duration::from_secs(30);
/// For so long a leader is frozen.
const FREEZE: Duration = Duration::from_secs(3);
/// The last third may use this many times the resources of the middle third.
const MAX_RATIO: f64 = 1.1;
/// The share of the rounds that elections may fail.
const MAX_FAILED_SHARE: f64 = 0.01;

/// What the nodes used in one third of the run.
#[derive(Default)]
struct Usage {
    rounds: u64,
    failed_rounds: u64,
    requests: usize,
    cpu_micros: u64,
    /// The sum over all nodes and rounds.
    memory_bytes: u64,
    /// Of all nodes together.
    peak_disk_bytes: u64,
    /// Of one node.
    peak_memory_bytes: u64,
}

impl Usage {
    fn sample(&mut self, nodes: &[&Server]) -> Result {
        let mut disk_bytes = 0;
        for node in nodes {
            let bytes = node
                .memory_bytes()
                .map_err(|_| format!("the node {} has ended", node.http))?;
            self.memory_bytes += bytes;
            self.peak_memory_bytes = self.peak_memory_bytes.max(bytes);
            disk_bytes += node.disk_bytes();
        }
        self.peak_disk_bytes = self.peak_disk_bytes.max(disk_bytes);
        self.rounds += 1;
        Ok(())
    }

    /// The figures that must level off.
    fn figures(&self) -> [(&'static str, f64); 3] {
        [
            (
                "us per request",
                self.cpu_micros as f64 / self.requests as f64,
            ),
            (
                "MiB of memory on average",
                (self.memory_bytes / self.rounds / MIB) as f64,
            ),
            ("MiB of disk at most", (self.peak_disk_bytes / MIB) as f64),
        ]
    }
}

fn cpu_micros(nodes: &[&Server]) -> Result<u64> {
    nodes.iter().map(|node| node.cpu_micros()).sum()
}

/// Runs rounds for `time`, beginning with `next`. They go to the nodes in turn.
fn run_for(nodes: &[&Server], time: Duration, next: &mut u64) -> Result<Usage> {
    let mut clients = Vec::new();
    for node in nodes {
        clients.push(Clients::connect(node)?);
    }
    let mut usage = Usage::default();
    let cpu_before = cpu_micros(nodes)?;
    let began = Instant::now();
    while began.elapsed() < time {
        let turn = *next as usize % nodes.len();
        let result = clients[turn].run(*next);
        usage.sample(nodes)?;
        match result {
            Ok(requests) => usage.requests += requests,
            Err(error) => {
                eprintln!("round {next}: {error}");
                usage.failed_rounds += 1;
                clients[turn] = Clients::connect(nodes[turn])?;
            }
        }
        *next += 1;
        sleep((ROUND_INTERVAL * usage.rounds as u32).saturating_sub(began.elapsed()));
    }
    usage.cpu_micros = cpu_micros(nodes)? - cpu_before;
    Ok(usage)
}

/// Freezes the leaders of the shards in turn. Returns how often another node has taken over.
fn cause_elections(shards: &[Cluster], is_done: &AtomicBool) -> usize {
    let replace_leader = |shard: &Cluster| -> Result<bool> {
        let leader = shard.leader()?;
        leader.signal("STOP")?;
        sleep(FREEZE);
        leader.signal("CONT")?;
        sleep(FREEZE);
        Ok(shard.leader()?.pid() != leader.pid())
    };
    let mut elections = 0;
    for shard in shards.iter().cycle() {
        sleep(ELECTION_INTERVAL - 2 * FREEZE);
        if is_done.load(Ordering::Relaxed) {
            break;
        }
        match replace_leader(shard) {
            Ok(is_replaced) => elections += usize::from(is_replaced),
            Err(error) => eprintln!("no election: {error}"),
        }
    }
    elections
}

/// Runs and prints the thirds. Returns what was wrong.
fn measure(
    nodes: &[&Server],
    listeners: &[Listener<'_>],
    backups: &Path,
    minutes: u64,
) -> Result<Vec<String>> {
    let mut faults = Vec::new();
    let mut thirds = Vec::new();
    let mut next = 0;
    for name in ["first", "middle", "last"] {
        let backup_bytes = bytes_below(backups);
        let usage = run_for(nodes, Duration::from_secs(minutes * 20), &mut next)?;
        println!("{name} third");
        println!(
            "{:>10} requests, and {} failed rounds",
            usage.requests, usage.failed_rounds
        );
        for (unit, figure) in usage.figures() {
            println!("{figure:>10.0} {unit}");
        }
        println!(
            "{:>10} MiB of memory at most, on one node",
            usage.peak_memory_bytes / MIB
        );
        if usage.peak_memory_bytes > FORMULA_BYTES {
            faults.push(format!(
                "{name} third: a node took more memory than the formula allows"
            ));
        }
        if usage.failed_rounds as f64 > MAX_FAILED_SHARE * usage.rounds as f64 {
            faults.push(format!("{name} third: too many rounds failed"));
        }
        if bytes_below(backups) <= backup_bytes {
            faults.push(format!("{name} third: nothing was backed up"));
        }
        for Listener {
            kind,
            node,
            received,
        } in listeners
        {
            if received.swap(0, Ordering::Relaxed) == 0 {
                faults.push(format!(
                    "{name} third: no message for {kind:?} on {}",
                    node.http
                ));
            }
        }
        thirds.push(usage.figures());
    }
    for ((unit, middle), (_, last)) in thirds[1].into_iter().zip(thirds[2]) {
        if last > MAX_RATIO * middle {
            faults.push(format!("grew from {middle:.0} to {last:.0} {unit}"));
        }
    }
    Ok(faults)
}

/// Starts one node in each cgroup. The last has the slow disk.
fn start(firn: &Path, cgroups: &[Cgroup], disk: &SlowDisk, backups: &Path) -> Result<[Cluster; 2]> {
    let started = Cell::new(0);
    let command = || {
        let mut command = cgroups[started.replace(started.get() + 1)].command(firn);
        if started.get() == NODES {
            disk.apply(&mut command, SLOW_READ_MICROS, SLOW_SYNC_MICROS);
        }
        command
    };
    let flags = ["--legacy-apis", "--backup-to", &backups.to_string_lossy()];
    let first = Cluster::start_with(firn, command, &flags)?;
    let second = Cluster::start_with(firn, command, &flags)?;
    first.shards(&["enable", "--yes"])?;
    first.shards(&["add", &second.nodes[0].http])?;
    first.shards(&["move", "--start", load::SPLIT, "--to", "1", "--wait"])?;
    Client::connect(&first.nodes[0].resp)?.pipeline(&load::SET_UP.map(String::from))?;
    Ok([first, second])
}

/// Returns whether all figures are within their limits.
pub(crate) fn run(firn: &Path, minutes: u64) -> Result<bool> {
    let backups = tempfile::tempdir()?;
    let disk = SlowDisk::build()?;
    let mut cgroups = Vec::new();
    for _ in 0..NODES {
        cgroups.push(Cgroup::create(CONTAINER_BYTES, backups.path())?);
    }
    let shards = start(firn, &cgroups, &disk, backups.path())?;
    let nodes: Vec<_> = shards.iter().flat_map(|shard| &shard.nodes).collect();
    let listeners: Vec<_> = nodes.iter().copied().flat_map(Listener::all).collect();
    let is_done = AtomicBool::new(false);
    let (faults, elections) = std::thread::scope(|scope| {
        for listener in &listeners {
            scope.spawn(|| listener.run(&is_done));
        }
        let elections = scope.spawn(|| cause_elections(&shards, &is_done));
        let faults = measure(&nodes, &listeners, backups.path(), minutes);
        is_done.store(true, Ordering::Relaxed);
        (faults, elections.join().unwrap_or(0))
    });
    let faults = faults?;
    println!("{elections} elections");
    for fault in &faults {
        println!("FAILED: {fault}");
    }
    Ok(faults.is_empty() && elections > 0)
}
