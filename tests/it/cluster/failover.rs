//! Fault tests of a cluster of three server processes.
//!
//! Each writer owns some registers and writes 1, 2, 3... to them (padded to varying lengths) through any available
//! server. Each write is conditional on the last version that the writer saw, so an unanswered write takes effect
//! before the next one or never. Readers read any register from any server. A register has one writer, so it is
//! linearizable if and only if every read returns
//!
//! * at least the highest value acknowledged or read before the read began,
//! * at most the value being written when the read ended,
//! * no value whose write was rejected.
//!
//! Other clients run `INCR` on one key through all servers concurrently. No two may get the same number, and the final
//! value must lie between the number of successes and the number of attempts.
//!
//! Meanwhile a scenario injects faults, and writes must continue while a quorum is alive and connected. The ignored
//! tests run with `cargo xtask cluster` (modules `faults` and `privileged`) and `cargo xtask compat` (module `compat`).

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use firn_io::rng::Rng;
use firn_testkit::http::{Connection, Reply};
use firn_testkit::process::{Cluster, TestDir, TestNetwork};
use firn_testkit::wait::until;
use serde_json::Value;

const WRITERS: usize = 4;
const REGISTERS: usize = 6;
const READERS: usize = 3;
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// Held by the tests that saturate the CPU. Side by side they would starve each other's heartbeats.
static HEAVY_TEST: Mutex<()> = Mutex::new(());

pub(crate) fn run_alone() -> MutexGuard<'static, ()> {
    HEAVY_TEST.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A key with one writer.
#[derive(Default)]
struct Register {
    acked: AtomicU64,
    attempted: AtomicU64,
    seen: AtomicU64,
    refused: Mutex<BTreeSet<u64>>,
}

struct Load {
    http: Vec<String>,
    resp: Vec<String>,
    registers: Vec<Register>,
    stop: AtomicBool,
    acks: AtomicU64,
    reads: AtomicU64,
    refused: AtomicU64,
    unknown: AtomicU64,
    counted: Mutex<BTreeSet<i64>>,
    count_unknown: AtomicU64,
    /// When writes were acknowledged.
    times: Mutex<Vec<Instant>>,
    violations: Mutex<Vec<String>>,
}

/// Fetches a server's `/v1/cluster` status.
fn fetch_status(http: &str) -> Option<Value> {
    let mut connection = Connection::open(http).ok()?;
    let reply = connection.request("GET", "/v1/cluster", b"").ok()?;
    serde_json::from_slice(&reply.body).ok()
}

fn key(register: usize) -> String {
    format!("/v1/keys/r{register}")
}

fn number(reply: &Reply) -> u64 {
    match reply.status {
        404 => 0,
        _ => String::from_utf8_lossy(&reply.body)
            .trim_end()
            .parse()
            .unwrap(),
    }
}

/// Pads a number with up to 128 KiB of spaces, so that peer messages vary in size.
fn padded(number: u64) -> Vec<u8> {
    let mut random = Rng::new(number);
    let max = 1 << random.index(18);
    let mut value = number.to_string().into_bytes();
    value.resize(value.len() + random.index(max), b' ');
    value
}

fn version(reply: &Reply) -> Option<String> {
    reply.header("etag").map(str::to_owned)
}

impl Load {
    fn new(cluster: &Cluster) -> Self {
        Self {
            http: cluster.http_addresses(),
            resp: cluster.nodes.iter().map(|node| node.resp.clone()).collect(),
            registers: (0..WRITERS * REGISTERS)
                .map(|_| Register::default())
                .collect(),
            stop: AtomicBool::new(false),
            acks: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
            counted: Mutex::default(),
            count_unknown: AtomicU64::new(0),
            times: Mutex::default(),
            violations: Mutex::default(),
        }
    }

    fn violation(&self, text: String) {
        self.violations.lock().unwrap().push(text);
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Connects to the next server that accepts. Returns `None` once the test is over.
    fn connect(&self, at: &mut usize) -> Option<Connection> {
        loop {
            if self.is_stopped() {
                return None;
            }
            *at += 1;
            let address = self.http[*at % self.http.len()].parse().unwrap();
            let max_wait = Duration::from_millis(300);
            if let Ok(stream) = std::net::TcpStream::connect_timeout(&address, max_wait)
                && let Ok(connection) = Connection::on(stream, Duration::from_secs(8))
            {
                return Some(connection);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Reads a register. Returns `None` if the server did not answer.
    fn read(&self, connection: &mut Connection, register: usize) -> Option<Reply> {
        let state = &self.registers[register];
        let min_value = state
            .acked
            .load(Ordering::SeqCst)
            .max(state.seen.load(Ordering::SeqCst));
        let reply = connection.request("GET", &key(register), b"").ok()?;
        if reply.status != 200 && reply.status != 404 {
            return None;
        }
        let (found, max) = (number(&reply), state.attempted.load(Ordering::SeqCst));
        if found < min_value || found > max || state.refused.lock().unwrap().contains(&found) {
            self.violation(format!(
                "r{register} returned {found}, expected {min_value} to {max} and no rejected value"
            ));
        }
        state.seen.fetch_max(found, Ordering::SeqCst);
        self.reads.fetch_add(1, Ordering::Relaxed);
        Some(reply)
    }

    fn reader(&self, seed: u64) {
        let mut random = Rng::new(seed);
        let mut at = seed as usize;
        while let Some(mut connection) = self.connect(&mut at) {
            for _ in 0..20 {
                if self.is_stopped() {
                    return;
                }
                let register = random.index(self.registers.len());
                if self.read(&mut connection, register).is_none() {
                    break;
                }
            }
        }
    }

    fn writer(&self, id: usize) {
        let mut at = id;
        let mut versions: Vec<Option<String>> = vec![None; REGISTERS];
        let mut in_doubt = [true; REGISTERS];
        let mut next = 0;
        while let Some(mut connection) = self.connect(&mut at) {
            // Switch servers periodically.
            for _ in 0..50 {
                if self.is_stopped() {
                    return;
                }
                next = (next + 1) % REGISTERS;
                let register = id * REGISTERS + next;
                if in_doubt[next] {
                    let Some(reply) = self.read(&mut connection, register) else {
                        break;
                    };
                    (versions[next], in_doubt[next]) = (version(&reply), false);
                }
                if !self.write(
                    &mut connection,
                    register,
                    &mut versions[next],
                    &mut in_doubt[next],
                ) {
                    break;
                }
            }
        }
    }

    /// Writes the register's next value. Returns whether the connection is still usable.
    fn write(
        &self,
        connection: &mut Connection,
        register: usize,
        last_version: &mut Option<String>,
        in_doubt: &mut bool,
    ) -> bool {
        let state = &self.registers[register];
        let value = state.attempted.fetch_add(1, Ordering::SeqCst) + 1;
        let condition = match &last_version {
            Some(version) => format!("If-Match: {version}\r\n"),
            None => "If-None-Match: *\r\n".into(),
        };
        let body = padded(value);
        let reply = connection.request_with("PUT", &key(register), &condition, &body);
        let refuse = || {
            state.refused.lock().unwrap().insert(value);
            self.refused.fetch_add(1, Ordering::Relaxed);
        };
        match reply {
            Ok(reply) if reply.status == 201 || reply.status == 204 => {
                state.acked.fetch_max(value, Ordering::SeqCst);
                state.seen.fetch_max(value, Ordering::SeqCst);
                *last_version = version(&reply);
                self.acks.fetch_add(1, Ordering::Relaxed);
                self.times.lock().unwrap().push(Instant::now());
                true
            }
            Ok(reply) if reply.status == 412 => {
                refuse();
                *in_doubt = true;
                true
            }
            Ok(reply) if reply.status == 503 => {
                refuse();
                std::thread::sleep(Duration::from_millis(20));
                false
            }
            _ => {
                self.unknown.fetch_add(1, Ordering::Relaxed);
                *in_doubt = true;
                false
            }
        }
    }

    /// Increments the shared counter with `INCR` until the test is over.
    fn counter(&self, at: usize) {
        use std::io::{BufRead, BufReader, Write};
        while !self.is_stopped() {
            let address = self.resp[at].parse().unwrap();
            let max_wait = Duration::from_millis(300);
            let Ok(stream) = std::net::TcpStream::connect_timeout(&address, max_wait) else {
                std::thread::sleep(Duration::from_millis(20));
                continue;
            };
            stream.set_nodelay(true).unwrap();
            stream
                .set_read_timeout(Some(Duration::from_secs(8)))
                .unwrap();
            let mut stream = BufReader::new(stream);
            while !self.is_stopped() {
                let mut line = String::new();
                let sent = stream.get_mut().write_all(b"INCR count\r\n");
                let read = sent.and_then(|()| stream.read_line(&mut line));
                let text = line.trim_end();
                match text.split_at_checked(1) {
                    Some((":", count)) if read.is_ok() => {
                        let count: i64 = count.parse().unwrap();
                        if !self.counted.lock().unwrap().insert(count) {
                            self.violation(format!("INCR answered {count} twice"));
                        }
                    }
                    Some(("-", why))
                        if why.starts_with("CLUSTERDOWN") || why.starts_with("TRYAGAIN") =>
                    {
                        std::thread::sleep(Duration::from_millis(20));
                    }
                    _ => {
                        self.count_unknown.fetch_add(1, Ordering::Relaxed);
                        break;
                    }
                }
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    /// Fails unless ten more writes are acknowledged before the timeout.
    fn must_progress(&self, what: &str) {
        let (before, started_at) = (self.acks.load(Ordering::Relaxed), Instant::now());
        while self.acks.load(Ordering::Relaxed) < before + 10 {
            if started_at.elapsed() > CLUSTER_TIMEOUT / 2 {
                let status = self.http.iter().map(|http| fetch_status(http));
                let status: Vec<_> = status.map(Option::unwrap_or_default).collect();
                panic!("no progress: {what}: {status:#?}");
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Runs the final checks, which read every register on every running server.
    fn check(&self, cluster: &Cluster) {
        for at in cluster.running() {
            let mut connection = Connection::open(&self.http[at]).unwrap();
            for register in 0..self.registers.len() {
                let read = self.read(&mut connection, register);
                assert!(read.is_some(), "r{register} cannot be read");
            }
            let reply = connection.request("GET", "/v1/keys/count", b"").unwrap();
            let counted = self.counted.lock().unwrap();
            let (done, tried) = (
                counted.len() as u64,
                counted.len() as u64 + self.count_unknown.load(Ordering::Relaxed),
            );
            let found = number(&reply);
            if found < done || found > tried {
                self.violation(format!("the count is {found} and not {done} to {tried}"));
            }
        }
        let violations = self.violations.lock().unwrap();
        assert!(
            violations.is_empty(),
            "{:#?}",
            &violations[..violations.len().min(20)]
        );
    }
}

/// Runs a scenario under load and checks the results that clients observed.
fn run_scenario(
    name: &str,
    cluster: &mut Cluster,
    scenario: impl FnOnce(&mut Cluster, &Load, Duration),
    phase: Duration,
) {
    let load = Load::new(cluster);
    std::thread::scope(|scope| {
        for id in 0..WRITERS {
            let load = &load;
            scope.spawn(move || load.writer(id));
        }
        for id in 0..READERS {
            let load = &load;
            scope.spawn(move || load.reader(id as u64));
        }
        for at in 0..3 {
            let load = &load;
            scope.spawn(move || load.counter(at));
        }
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            load.must_progress("at the beginning");
            scenario(cluster, &load, phase);
            cluster.wait_until_all_ready();
            load.must_progress("at the end");
        }));
        load.stop.store(true, Ordering::Relaxed);
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
    });
    load.check(cluster);
    let mut times = load.times.into_inner().unwrap();
    times.sort_unstable();
    let gap = times
        .windows(2)
        .map(|w| w[1] - w[0])
        .max()
        .unwrap_or_default();
    println!(
        "{name}: {} writes acknowledged, {} refused, {} unknown, {} reads, count {}, longest gap {:?}",
        load.acks.into_inner(),
        load.refused.into_inner(),
        load.unknown.into_inner(),
        load.reads.into_inner(),
        load.counted.into_inner().unwrap().len(),
        gap,
    );
}

fn kill_leader(cluster: &mut Cluster, load: &Load, phase: Duration) {
    let leader = cluster.leader();
    cluster.kill(leader);
    load.must_progress("the leader is dead");
    std::thread::sleep(phase);
    cluster.start(leader, &[]);
    cluster.wait_until_all_ready();
}

fn transfer_leadership(cluster: &mut Cluster, load: &Load, phase: Duration) {
    let failed = || {
        let (refused, unknown) = (&load.refused, &load.unknown);
        refused.load(Ordering::Relaxed) + unknown.load(Ordering::Relaxed)
    };
    let (before, started_at) = (failed(), Instant::now());
    while started_at.elapsed() < phase {
        let server = cluster.nodes[cluster.leader()].http.clone();
        let args = ["cluster", "transfer", "--server", &server];
        cluster.test_dir.run(&args).ok();
        load.must_progress("the leader has changed");
        std::thread::sleep(Duration::from_millis(300));
    }
    assert_eq!(failed(), before, "requests were refused or lost");
}

fn stop_leader(cluster: &mut Cluster, load: &Load, phase: Duration) {
    let leader = cluster.leader();
    cluster.stop(leader);
    load.must_progress("the leader has handed over");
    std::thread::sleep(phase);
    cluster.start(leader, &[]);
    cluster.wait_until_all_ready();
}

/// Restarts the nodes one by one with each of `builds` in turn (`None` is this build). After each restart, leadership
/// goes to the restarted node and then to its neighbour, so that each build leads the other.
fn change_builds(cluster: &mut Cluster, load: &Load, phase: Duration, builds: &[Option<PathBuf>]) {
    for build in builds {
        for at in 0..3 {
            cluster.change_build(at, build.clone());
            load.must_progress("a node runs another build");
            for leader in [at, (at + 1) % 3] {
                cluster.transfer_lead_to(leader);
                load.must_progress("leadership moved to another build");
                std::thread::sleep(phase / 6);
            }
        }
    }
}

fn freeze_leader(cluster: &mut Cluster, load: &Load, phase: Duration) {
    let leader = cluster.leader();
    cluster.nodes[leader].signal("STOP");
    load.must_progress("the leader is paused");
    std::thread::sleep(phase);
    cluster.nodes[leader].signal("CONT");
}

fn kill_all_nodes(cluster: &mut Cluster, _: &Load, phase: Duration) {
    for at in 0..3 {
        cluster.kill(at);
    }
    std::thread::sleep(phase / 4);
    for at in 0..3 {
        cluster.start(at, &[]);
    }
}

fn lose_disk(cluster: &mut Cluster, load: &Load, phase: Duration) {
    let leader = cluster.leader();
    let lost = (leader + 1) % 3;
    let node = cluster.cluster_status(lost).unwrap()["node"].to_string();
    cluster.kill(lost);
    std::fs::remove_dir_all(cluster.dir(lost)).unwrap();
    load.must_progress("a disk is lost");
    std::thread::sleep(phase);
    let server = cluster.nodes[leader].http.clone();
    let args = ["cluster", "remove", &node, "--yes", "--server", &server];
    cluster.test_dir.run(&args).ok();
    cluster.start(lost, &["--join", &server]);
    cluster.wait_until_all_ready();
    let new_id = cluster.cluster_status(lost).unwrap()["node"].to_string();
    assert_ne!(new_id, node);
}

/// Fills a follower's disk with an unrelated file, then the leader's.
fn fill_disk(cluster: &mut Cluster, load: &Load, phase: Duration) {
    for offset in [1, 0] {
        let full = (cluster.leader() + offset) % 3;
        let ballast = cluster.dir(full).join("ballast");
        let mut file = std::fs::File::create(&ballast).unwrap();
        let block = vec![1_u8; 1 << 20];
        let mut fill = || while std::io::Write::write_all(&mut file, &block).is_ok() {};
        // The node gives up its ballast and its log, and could go on with that space. So take that too.
        until("the disk does not fill", || {
            fill();
            let is_full = cluster.nodes[full].readiness().contains("disk");
            (is_full && cluster.leader() != full).then_some(())
        });
        fill();
        drop(file);
        load.must_progress("a disk is full");
        std::thread::sleep(phase);
        assert_ne!(
            cluster.leader(),
            full,
            "a node with free disk space must lead:\n{}\n{}",
            cluster.nodes[full].readiness(),
            cluster.nodes[full].log_text()
        );
        std::fs::remove_file(&ballast).unwrap();
        cluster.wait_until_all_ready();
    }
}

fn isolate(cluster: &mut Cluster, load: &Load, phase: Duration, leader: bool) {
    let at = (cluster.leader() + usize::from(!leader)) % 3;
    let others = [(at + 1) % 3, (at + 2) % 3];
    for other in others {
        cluster.network().set_link(at, other, false);
    }
    cluster.leader_among(&others);
    load.must_progress("one node is isolated");
    std::thread::sleep(phase);
    // The isolated node refuses reads, because its data may be stale.
    let mut connection = Connection::open(&cluster.nodes[at].http).unwrap();
    let reply = connection.request("GET", "/v1/keys/r0", b"").unwrap();
    assert_eq!(reply.status, 503, "{reply:?}");
    for other in others {
        cluster.network().set_link(at, other, true);
    }
}

fn one_way(cluster: &mut Cluster, load: &Load, phase: Duration) {
    let at = cluster.leader();
    let others = [(at + 1) % 3, (at + 2) % 3];
    // One-way partition: the node receives but cannot send.
    for other in others {
        cluster.network().set_direction(at, other, false);
    }
    load.must_progress("one node cannot send");
    std::thread::sleep(phase);
    for other in others {
        cluster.network().set_direction(at, other, true);
    }
}

fn flap(cluster: &mut Cluster, load: &Load, phase: Duration) {
    let at = cluster.leader();
    let started_at = Instant::now();
    let mut other = 1;
    while started_at.elapsed() < phase {
        let to = (at + other) % 3;
        cluster.network().set_link(at, to, false);
        std::thread::sleep(Duration::from_millis(300));
        cluster.network().set_link(at, to, true);
        std::thread::sleep(Duration::from_millis(100));
        other = 3 - other;
    }
    load.must_progress("the links are restored");
}

#[test]
fn the_leader_is_killed() {
    let _alone = run_alone();
    let mut cluster = Cluster::on_loopback();
    cluster.start_all();
    run_scenario(
        "kill -9 of the leader",
        &mut cluster,
        kill_leader,
        Duration::from_millis(300),
    );
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_rolling_restart_loses_nothing() {
    let _alone = run_alone();
    let mut cluster = Cluster::on_loopback();
    cluster.start_all();
    run_scenario(
        "rolling restart",
        &mut cluster,
        |cluster, load, phase| change_builds(cluster, load, phase, &[None]),
        Duration::from_millis(300),
    );
}

/// After forced recovery, the last of three nodes runs alone with its own data, and new nodes can join it.
#[test]
#[ignore = "slow: cargo xtask test"]
fn a_surviving_node_recovers_the_cluster() {
    let mut cluster = Cluster::on_loopback();
    cluster.start_all();
    let mut connection = Connection::open(&cluster.nodes[1].http).unwrap();
    let put = connection.request("PUT", "/v1/keys/kept", b"yes").unwrap();
    assert_eq!(put.status, 204);
    drop(connection);
    for at in 0..3 {
        cluster.kill(at);
    }
    let dir = cluster.dir(2).to_str().unwrap().to_owned();
    let recover = ["cluster", "recover", "--data-dir", &dir];
    // Without a terminal to confirm on, recovery requires `--yes`.
    cluster.test_dir.run(&recover).fails(2);
    let done = cluster.test_dir.run(&[&recover[..], &["--yes"]].concat());
    assert!(done.stderr.contains("no longer members"), "{done:?}");
    done.ok();
    cluster.start(2, &[]);
    let started_at = Instant::now();
    loop {
        let mut connection = Connection::open(&cluster.nodes[2].http).unwrap();
        let got = connection.request("GET", "/v1/keys/kept", b"").unwrap();
        if got.status == 200 {
            assert_eq!(got.body, b"yes");
            break;
        }
        assert!(started_at.elapsed() < CLUSTER_TIMEOUT, "{got:?}");
    }
    std::fs::remove_dir_all(cluster.dir(1)).unwrap();
    let first = cluster.nodes[2].http.clone();
    cluster.start(1, &["--join", &first]);
    let mut connection = Connection::open(&cluster.nodes[1].http).unwrap();
    let got = connection.request("GET", "/v1/keys/kept", b"").unwrap();
    assert_eq!(got.body, b"yes");
    // A node of the old membership stops. It reaches only the new member, which has the fact from the log.
    until("the new member does not know the old cluster", || {
        cluster.cluster_status(1)?["predecessors"].get(0).map(drop)
    });
    cluster.nodes[2].signal("STOP");
    cluster.nodes[0].start();
    assert_ne!(cluster.nodes[0].wait_for_exit(), Some(0));
    cluster.nodes[2].signal("CONT");
    let log = cluster.nodes[0].start_refused();
    assert!(log.contains("has taken the place of the cluster"), "{log}");
    let status = cluster.cluster_status(2).unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 2, "{status}");
}

/// Versions are the same on all nodes, so a client can resume a watch on another node.
#[test]
#[ignore = "slow: cargo xtask test"]
fn a_watch_resumes_on_another_node() {
    let mut cluster = Cluster::on_loopback();
    cluster.start_all();
    let http = cluster.http_addresses();
    let put = |at: usize, from: u64| {
        let mut connection = Connection::open(&http[at]).unwrap();
        for n in from..from + 10 {
            let started_at = Instant::now();
            let path = format!("/v1/keys/k{n}");
            while connection.request("PUT", &path, b"v").unwrap().status != 204 {
                assert!(
                    started_at.elapsed() < CLUSTER_TIMEOUT,
                    "no node accepts writes"
                );
            }
        }
    };
    let watch = |at: usize, from: u64, count: u64| {
        let (from, count) = (from.to_string(), count.to_string());
        let server = &http[at];
        let flags = ["--from", &from, "--limit", &count, "--format", "ndjson"];
        let reported = cluster
            .test_dir
            .run(&[&["watch", "--server", server], &flags[..]].concat());
        String::from_utf8(reported.ok()).unwrap()
    };
    let leader = cluster.leader();
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    put(other, 0);
    let first = watch(leader, 1, 10);
    assert_eq!(first, watch(follower, 1, 10));
    let ahead = ["watch", "--server", &http[follower], "--from", "1000"];
    let output = cluster.test_dir.run(&ahead).fails(2);
    assert!(
        output.stderr.contains("beyond the next version"),
        "{output:?}"
    );
    cluster.nodes[leader].kill();
    put(follower, 10);
    let both = first + &watch(other, 11, 10);
    assert_eq!(both, watch(follower, 1, 20));
    assert_eq!(both.lines().count(), 20, "{both}");
}

#[test]
fn cluster_commands_report_errors() {
    let test_dir = TestDir::new();
    let none = ["cluster", "status", "--server", "127.0.0.1:1"];
    test_dir.run(&none).fails(3);
    let alone = ["serve", "--data-dir", "x", "--join", "127.0.0.1:1"];
    let output = test_dir.run(&alone).fails(2);
    assert!(output.stderr.contains("peer_addr"), "{output:?}");
    let join = [
        "cluster",
        "join",
        "--data-dir",
        "x",
        "--peer-addr",
        "127.0.0.1:7",
    ];
    let output = test_dir.run(&join).fails(2);
    assert!(output.stderr.contains("--join"), "{output:?}");
    let port_zero = [
        "cluster",
        "init",
        "--data-dir",
        "x",
        "--peer-addr",
        "127.0.0.1:0",
    ];
    let output = test_dir.run(&port_zero).fails(2);
    assert!(
        output.stderr.contains("port 0 is not allowed"),
        "{output:?}"
    );
    let recover = ["cluster", "recover", "--data-dir", "x", "--yes"];
    let output = test_dir.run(&recover).fails(4);
    assert!(output.stderr.contains("of a cluster node"), "{output:?}");
    let init = [
        "cluster",
        "init",
        "--data-dir",
        "y",
        "--peer-addr",
        "127.0.0.1:7",
    ];
    let first = test_dir.run(&init).ok();
    let text = String::from_utf8(first.clone()).unwrap();
    assert!(
        text.starts_with("cluster ") && text.ends_with(" node 1\n"),
        "{text}"
    );
    assert_eq!(
        test_dir.run(&init).ok(),
        first,
        "a repeated init must return the same cluster"
    );
    let other = [&init[..], &["--cluster-id", "00000000000000ab"]].concat();
    let output = test_dir.run(&other).fails(2);
    assert!(output.stderr.contains("belongs to cluster"), "{output:?}");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let serve = [
        "serve",
        "--data-dir",
        "z",
        "--http",
        "127.0.0.1:0",
        "--resp",
        "off",
    ];
    let output = test_dir.run(&[&serve[..], &["--init-cluster", "--peer-addr", &taken]].concat());
    let output = output.fails(2);
    assert!(output.stderr.contains(&taken), "{output:?}");
    let tls = [&init[..], &["--peer-cert", "c.pem"]].concat();
    let output = test_dir.run(&tls).fails(2);
    assert!(output.stderr.contains("set together"), "{output:?}");
}

/// How long each fault of an ignored scenario lasts: `FIRN_CLUSTER_SECONDS`, by default one second.
fn phase() -> Duration {
    let seconds = std::env::var("FIRN_CLUSTER_SECONDS");
    Duration::from_secs(seconds.map_or(1, |text| text.parse().expect("a number")))
}

/// Starts the cluster and runs one scenario on it.
fn start_and_run(
    name: &str,
    mut cluster: Cluster,
    scenario: impl FnOnce(&mut Cluster, &Load, Duration),
) {
    let _alone = run_alone();
    cluster.start_all();
    run_scenario(name, &mut cluster, scenario, phase());
}

mod faults {
    use super::*;

    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn leadership_transfer() {
        start_and_run(
            "leadership transfer",
            Cluster::on_loopback(),
            transfer_leadership,
        );
    }

    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn sigkill_of_the_leader() {
        start_and_run("SIGKILL of the leader", Cluster::on_loopback(), kill_leader);
    }

    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn sigterm_of_the_leader() {
        start_and_run("SIGTERM of the leader", Cluster::on_loopback(), stop_leader);
    }

    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn sigstop_of_the_leader() {
        start_and_run(
            "SIGSTOP of the leader",
            Cluster::on_loopback(),
            freeze_leader,
        );
    }

    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn sigkill_of_all_nodes() {
        start_and_run(
            "SIGKILL of all nodes",
            Cluster::on_loopback(),
            kill_all_nodes,
        );
    }

    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn loss_of_a_disk() {
        start_and_run("loss of a disk", Cluster::on_loopback(), lose_disk);
    }

    /// Heartbeats continue while large values are copied, logged and sent, whichever node receives them.
    #[test]
    #[ignore = "needs an idle machine: cargo xtask test"]
    fn large_values_cause_no_election() {
        let _alone = run_alone();
        let mut cluster = Cluster::on_loopback();
        cluster.start_all();
        let term = cluster.cluster_status(cluster.leader()).unwrap()["term"].clone();
        for (number, mebibytes) in [16, 24, 64, 32].into_iter().enumerate() {
            let value = vec![number as u8 + 1; mebibytes << 20];
            let http = &cluster.nodes[number % 3].http;
            let mut connection = Connection::open(http).unwrap();
            let path = format!("/v1/keys/large{number}");
            let reply = connection.request("PUT", &path, &value).unwrap();
            // On a slow machine the write may time out with an unknown outcome. That must not cause an election either.
            let is_in_time = reply.status == 204
                || String::from_utf8_lossy(&reply.body).contains("outcome_unknown");
            assert!(is_in_time, "{mebibytes} MiB: {reply:?}");
        }
        let now = cluster.cluster_status(cluster.leader()).unwrap()["term"].clone();
        assert_eq!(now, term, "a new leader was elected");
    }
}

/// These scenarios create network namespaces or mount file systems, and fail without root.
mod privileged {
    use super::*;

    fn in_namespaces() -> Cluster {
        Cluster::in_network(Arc::new(TestNetwork::new(3)), 0)
    }

    #[test]
    #[ignore = "needs root: cargo xtask cluster --privileged"]
    fn full_disk() {
        let mut cluster = Cluster::on_loopback();
        cluster.mount_disks("256m");
        start_and_run("full disk", cluster, fill_disk);
    }

    /// The first node is the hard case, because with an empty log it would otherwise found a new cluster.
    #[test]
    #[ignore = "needs root: cargo xtask cluster --privileged"]
    fn a_node_returns_without_room_for_two_copies() {
        const KEYS: u64 = 300;
        const VALUE_BYTES: usize = 256 << 10;
        let value = |round: u64, key: u64| {
            let mut value = vec![0; VALUE_BYTES];
            Rng::new(round * KEYS + key).fill_bytes(&mut value);
            value
        };
        let mut cluster = Cluster::on_loopback();
        cluster.mount_disks("128m");
        cluster.start_all();
        for round in 0..2 {
            for key in 0..KEYS {
                cluster.nodes[1].put(&key.to_string(), &value(round, key));
            }
            if round == 0 {
                cluster.stop(0);
            }
        }

        cluster.start(0, &[]);
        let node = &cluster.nodes[0];
        node.wait_for_log_text("starting again without data");
        cluster.wait_until_all_ready();
        assert!(!node.log_text().contains("older copy"));
        for key in 0..KEYS {
            assert!(node.get(&key.to_string()) == value(1, key), "key {key}");
        }
    }

    #[test]
    #[ignore = "needs root: cargo xtask cluster --privileged"]
    fn isolated_leader() {
        start_and_run("isolated leader", in_namespaces(), |c, l, p| {
            isolate(c, l, p, true)
        });
    }

    #[test]
    #[ignore = "needs root: cargo xtask cluster --privileged"]
    fn isolated_follower() {
        start_and_run("isolated follower", in_namespaces(), |c, l, p| {
            isolate(c, l, p, false)
        });
    }

    #[test]
    #[ignore = "needs root: cargo xtask cluster --privileged"]
    fn one_way_partition() {
        start_and_run("one-way partition", in_namespaces(), one_way);
    }

    #[test]
    #[ignore = "needs root: cargo xtask cluster --privileged"]
    fn flapping_links() {
        start_and_run("flapping links", in_namespaces(), flap);
    }
}

mod compat {
    use serde_json::json;

    use super::*;
    use crate::upgrade::releases::Release;

    /// Upgrades node by node, rolls back, and upgrades again, all under load.
    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn rolling_upgrade_from_the_previous_release() {
        let old = Some(Release::Previous.binary());
        let mut cluster = Cluster::on_loopback();
        cluster.set_builds([old.clone(), old.clone(), old.clone()]);
        start_and_run("rolling upgrade", cluster, |cluster, load, phase| {
            change_builds(cluster, load, phase, &[None, old, None]);
        });
    }

    /// Followers forward Redis commands to the leader, so each build must understand the other's requests and replies.
    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn redis_commands_run_through_every_node_beside_the_previous_release() {
        let old = Some(Release::Previous.binary());
        let mut cluster = Cluster::on_loopback();
        cluster.set_builds([old.clone(), None, old]);
        cluster.start_all();
        let mut count = 0;
        for leader in [0, 1] {
            cluster.transfer_lead_to(leader);
            cluster.wait_until_all_ready();
            for http in &cluster.http_addresses() {
                let mut connection = Connection::open(http).unwrap();
                let mut run = |command: Value| -> Value {
                    let body = command.to_string();
                    let reply = connection.request("POST", "/v1/command", body.as_bytes());
                    let reply = reply.unwrap();
                    let text = String::from_utf8_lossy(&reply.body);
                    assert_eq!(reply.status, 200, "{command}: {text}");
                    serde_json::from_str(&text).unwrap()
                };
                count += 1;
                assert_eq!(run(json!(["RPUSH", "list", "x"]))["reply"], count);
                let script = "return redis.call('HINCRBY', KEYS[1], 'field', 1)";
                assert_eq!(run(json!(["EVAL", script, 1, "hash"]))["reply"], count);
                let transaction = run(json!([["INCR", "counter"], ["LLEN", "list"]]));
                assert_eq!(transaction["replies"], json!([count, count]));
            }
        }
    }
}
