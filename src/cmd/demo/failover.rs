//! `firn demo`: kills the leader of a three-node cluster under load and prints a timeline of acknowledged writes.
//!
//! Each server is a child process that runs this executable, so the kill is a real crash. Each client writes unique
//! keys one at a time, knows all nodes, and has the default settings. A write is acknowledged if a server confirmed it,
//! and unknown if it may or may not have been applied.

use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use firn_client::blocking::Client;
use firn_io::clock::{Clock, SystemClock};
use serde_json::json;

use crate::cmd::demo::DemoArgs;
use crate::cmd::demo::servers::{Endpoint, Server, client, endpoints, start, wait_until_ready};
use crate::exit::{Exit, Failure, Result};
use crate::output::{self, ReportFormat, note};

const NODES: usize = 3;
/// Time span of one timeline row.
const STEP_MS: u64 = 500;
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A client's keys, each with its acknowledgement time in milliseconds since the start, or `None` if the outcome is
/// unknown.
type Written = Vec<(String, Option<u64>)>;

/// Writes keys until `stop` is set.
fn write(
    id: u64,
    endpoints: &[Endpoint],
    clock: &SystemClock,
    begin: Duration,
    stop: &AtomicBool,
) -> Result<Written> {
    let mut addresses = Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.http.as_str()));
    addresses.rotate_left(id as usize % NODES);
    let client = Client::connect(&addresses.join(","))?;
    let mut written = Vec::new();
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        let key = format!("demo/{id}/{number:08}");
        let outcome = client.put(&key, key.clone());
        number += 1;
        match outcome {
            Ok(_) => {
                let now = (clock.monotonic() - begin).as_millis() as u64;
                written.push((key, Some(now)));
            }
            Err(error) => {
                use firn_client::ErrorKind as Kind;
                let is_rejected = matches!(error.kind, Kind::Unreachable)
                    || error.code().is_some_and(firn_api::code::Code::is_transient);
                if !is_rejected {
                    written.push((key, None));
                }
                clock.sleep(Duration::from_millis(10));
            }
        }
    }
    Ok(written)
}

/// The results of a run.
struct Report {
    acknowledged: u64,
    unknown: u64,
    lost: u64,
    gap_ms: u64,
    killed_at_ms: u64,
    leader: u64,
    next_leader: u64,
    /// Number of acknowledged writes in each `STEP_MS` interval.
    timeline: Vec<u64>,
}

pub(super) fn run(args: &DemoArgs, dir: &Path) -> Result<()> {
    let report = run_demo(args, dir)?;
    print(args, &report)?;
    if report.lost > 0 {
        let detail = format!("{} acknowledged writes are lost", report.lost);
        return Err(Failure::new(Exit::Corruption, detail));
    }
    Ok(())
}

fn run_demo(args: &DemoArgs, dir: &Path) -> Result<Report> {
    let clock = SystemClock::new();
    let endpoints = endpoints(NODES)?;
    note(format_args!("starting three nodes in {}", dir.display()));
    let mut servers: Vec<Option<Server>> = Vec::new();
    for at in 0..NODES {
        servers.push(Some(start(dir, at, &endpoints, &args.server_flags())?));
    }
    let all: Vec<&Server> = servers.iter().flatten().collect();
    wait_until_ready(&all, &clock)?;
    note(format_args!(
        "{} clients write for {}",
        args.clients,
        firn_api::duration::print(args.time)
    ));
    let begin = clock.monotonic();
    let stop = AtomicBool::new(false);
    let written: Mutex<Vec<Result<Written>>> = Mutex::default();
    let failover = std::thread::scope(|scope| {
        for id in 0..args.clients {
            let (stop, written, endpoints, clock) = (&stop, &written, &endpoints, &clock);
            scope.spawn(move || {
                let all = write(id, endpoints, clock, begin, stop);
                let mut written = written.lock().unwrap_or_else(PoisonError::into_inner);
                written.push(all);
            });
        }
        let failover = kill_and_restart_leader(args, dir, &endpoints, &mut servers, &clock, begin);
        stop.store(true, Ordering::Relaxed);
        failover
    });
    let (killed_at_ms, leader, next_leader) = failover?;
    let alive: Vec<&Server> = servers.iter().flatten().collect();
    wait_until_ready(&alive, &clock)?;
    let written = written.into_inner().unwrap_or_else(PoisonError::into_inner);
    let written = written.into_iter().collect::<Result<Vec<_>>>()?.concat();
    note(format_args!("reading back all acknowledged writes"));
    let reader = client(&endpoints[0].http, Duration::from_secs(30))?;
    let acknowledged: Vec<&(String, Option<u64>)> =
        written.iter().filter(|(_, at)| at.is_some()).collect();
    let mut lost = 0;
    for batch in acknowledged.chunks(1_000) {
        let keys: Vec<&str> = batch.iter().map(|(key, _)| key.as_str()).collect();
        let found = reader.multi_get(&keys)?;
        let is_lost = |(entry, key): &(&Option<firn_client::Entry>, &&str)| {
            entry
                .as_ref()
                .is_none_or(|entry| &*entry.value != key.as_bytes())
        };
        lost += found.iter().zip(&keys).filter(is_lost).count() as u64;
    }
    let mut times: Vec<u64> = acknowledged.iter().filter_map(|(_, at)| *at).collect();
    times.sort_unstable();
    // The longest gap between acknowledgements around the time of the kill.
    let nearby = times
        .windows(2)
        .filter(|w| w[1] >= killed_at_ms && w[0] < killed_at_ms + 2_000);
    let gap_ms = nearby.map(|w| w[1] - w[0]).max().unwrap_or(0);
    let last = times.last().copied().unwrap_or(0);
    let mut timeline = vec![0; (last / STEP_MS + 1) as usize];
    for at in &times {
        timeline[(at / STEP_MS) as usize] += 1;
    }
    Ok(Report {
        acknowledged: acknowledged.len() as u64,
        unknown: (written.len() - acknowledged.len()) as u64,
        lost,
        gap_ms,
        killed_at_ms,
        leader,
        next_leader,
        timeline,
    })
}

/// The position and the ID of the leader. On a busy machine, an election may be under way.
fn find_leader(endpoints: &[Endpoint], clock: &SystemClock) -> Result<(usize, u64)> {
    let deadline = clock.monotonic() + STATUS_TIMEOUT;
    while clock.monotonic() < deadline {
        for (at, endpoint) in endpoints.iter().enumerate() {
            let status = client(&endpoint.http, STATUS_TIMEOUT)?.cluster()?;
            if status.leader == Some(status.node) {
                return Ok((at, status.node));
            }
        }
        clock.sleep(POLL_INTERVAL);
    }
    Err(Failure::new(Exit::Unreachable, "the cluster has no leader"))
}

/// Kills the leader after a third of the run and restarts it after two thirds.
fn kill_and_restart_leader(
    args: &DemoArgs,
    dir: &Path,
    endpoints: &[Endpoint],
    servers: &mut [Option<Server>],
    clock: &SystemClock,
    begin: Duration,
) -> Result<(u64, u64, u64)> {
    clock.sleep(args.time / 3);
    let (at, leader) = find_leader(endpoints, clock)?;
    // Dropping the server sends SIGKILL.
    servers[at] = None;
    let killed_at = (clock.monotonic() - begin).as_millis() as u64;
    note(format_args!("killed the leader, node {leader}"));
    clock.sleep(args.time / 3);
    let next = client(&endpoints[(at + 1) % NODES].http, STATUS_TIMEOUT)?
        .cluster()?
        .leader;
    servers[at] = Some(start(dir, at, endpoints, &args.server_flags())?);
    note(format_args!("restarted node {leader}"));
    clock.sleep(args.time / 3);
    Ok((killed_at, leader, next.unwrap_or(0)))
}

fn print(args: &DemoArgs, report: &Report) -> Result<()> {
    if args.format == ReportFormat::Json {
        return output::print_json(&json!({
            "acknowledged": report.acknowledged,
            "unknown": report.unknown,
            "lost": report.lost,
            "gap_ms": report.gap_ms,
            "killed_at_ms": report.killed_at_ms,
            "leader": report.leader,
            "next_leader": report.next_leader,
            "step_ms": STEP_MS,
            "timeline": report.timeline,
        }));
    }
    let peak = report.timeline.iter().max().copied().unwrap_or(1).max(1);
    let mut out = output::stdout();
    for (step, count) in report.timeline.iter().enumerate() {
        let from = step as u64 * STEP_MS;
        let bar = "#".repeat((count * 50).div_ceil(peak) as usize);
        let contains_kill = (from..from + STEP_MS).contains(&report.killed_at_ms);
        let mark = if contains_kill {
            format!("  <- node {} killed", report.leader)
        } else {
            String::new()
        };
        let seconds = from as f64 / 1e3;
        writeln!(out, "{seconds:5.1}s {count:7}  {bar}{mark}")?;
    }
    writeln!(out)?;
    writeln!(out, "acknowledged  {}", report.acknowledged)?;
    writeln!(out, "lost          {}", report.lost)?;
    writeln!(
        out,
        "unknown       {} (no reply; these writes may or may not have been applied)",
        report.unknown
    )?;
    writeln!(
        out,
        "gap           {} ms without an acknowledged write; new leader: node {}",
        report.gap_ms, report.next_leader
    )?;
    out.flush()?;
    Ok(())
}
