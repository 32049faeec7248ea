//! Three nodes beside three members of etcd: requests at the leader, and the pause after its death.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::api;
use crate::Result;
use crate::bench::options::{Build, Options};
use crate::bench::results::{Results, TIME};
use crate::bench::session::{Protocol, Session};
use crate::bench::systems::{ETCD, System};
use crate::http::Connection;
use crate::shards::store::Cluster;

/// FirnDB's default election timeout, which is half of etcd's.
const ETCD_TIMERS: [&str; 2] = ["--election-timeout=500", "--heartbeat-interval=50"];
/// Election times are random, so they need more samples.
const KILLS_PER_ROUND: u64 = 2;
const WRITES_BEFORE_KILL: u64 = 100;
/// A put that was forwarded to the dead leader would otherwise hide the end of the election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);
const BACKOFF: Duration = Duration::from_millis(5);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

fn start_firn(build: &Build) -> Result<System> {
    let mut cluster = Cluster::start(&build.path, &["--memory", "512MiB"])?;
    let leader = cluster.leader()?.pid();
    cluster.nodes.sort_by_key(|node| node.pid() != leader);
    System::when_ready(build.name, Protocol::Grpc, cluster.nodes)
}

fn start_etcd(flags: &[&str]) -> Result<System> {
    let mut etcd = System::start_etcd(3, None, flags)?;
    for _ in 0..etcd.nodes.len() {
        let request = ("POST", "/v3/maintenance/status".into(), "{}".into());
        let reply = Connection::open(&etcd.nodes[0].http)?.send(&request)?;
        let status: Value = serde_json::from_slice(&reply)?;
        if status["leader"] == status["header"]["member_id"] {
            return Ok(etcd);
        }
        etcd.nodes.rotate_left(1);
        etcd = System::when_ready(ETCD.name, etcd.protocol, etcd.nodes)?;
    }
    Err("etcd has no leader".into())
}

fn fail_over(mut system: System, results: &mut Results) -> Result {
    let mut session = system.connect()?;
    (0..WRITES_BEFORE_KILL).try_for_each(|number| session.put(number))?;
    system.settle()?;
    let killed = Instant::now();
    drop(system.nodes.remove(0));
    let put = |system: &System| {
        Session::open_with(system.protocol, &system.nodes[0].http, ATTEMPT_TIMEOUT)?
            .put(WRITES_BEFORE_KILL)
    };
    while let Err(error) = put(&system) {
        if killed.elapsed() > FAILOVER_TIMEOUT {
            return Err(format!("{} did not fail over: {error}", system.name).into());
        }
        system.nodes.rotate_left(1);
        sleep(BACKOFF);
    }
    results.add(
        "failover",
        TIME,
        &system.name,
        killed.elapsed().as_secs_f64(),
    );
    system.connect()?.range(0, WRITES_BEFORE_KILL + 1)
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let mut systems = options
        .builds()
        .map(start_firn)
        .collect::<Result<Vec<_>>>()?;
    systems.push(start_etcd(&[])?);
    api::compare(&systems, options, results)?;
    drop(systems);
    for _ in 0..options.rounds * KILLS_PER_ROUND {
        for build in options.builds() {
            fail_over(start_firn(build)?, results)?;
        }
        fail_over(start_etcd(&ETCD_TIMERS)?, results)?;
    }
    Ok(())
}
