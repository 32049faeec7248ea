//! Fault tests of two shards of three server processes, under the workload of [`Bank`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use firn_io::rng::Rng;
use firn_testkit::process::{Cluster, Node, ProcessOutput, TestDir, TestNetwork};
use firn_testkit::wait::until;
use serde_json::Value;

use crate::cluster::failover::run_alone;
use crate::shards::transfer_workload::{ACCOUNTS, Bank, account};

/// Runs `firn shards` through a node.
fn shards(server: &str, args: &[&str]) -> ProcessOutput {
    TestDir::new().run(&[&["shards"], args, &["--server", server]].concat())
}

/// Waits until `firn shards check` finds no problem.
#[track_caller]
fn check(server: &str) {
    let started_at = Instant::now();
    loop {
        let checked = shards(server, &["check"]);
        if checked.code == 0 {
            return;
        }
        assert!(started_at.elapsed().as_secs() < 60, "{checked:?}");
        std::thread::sleep(Duration::from_millis(500));
    }
}

fn setting(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().unwrap())
}

struct Store {
    shards: [Cluster; 2],
    network: Option<Arc<TestNetwork>>,
    backups: TestDir,
}

impl Store {
    fn start(network: Option<TestNetwork>, backup_every: &str) -> Self {
        let (network, backups) = (network.map(Arc::new), TestDir::new());
        let shards = [0, 3].map(|first_host| {
            let mut cluster = match &network {
                Some(network) => Cluster::in_network(Arc::clone(network), first_host),
                None => Cluster::on_loopback(),
            };
            let to = backups.path("backups").display().to_string();
            let flags = [
                "--backup-to",
                &to,
                "--backup-lag",
                "1s",
                "--backup-every",
                backup_every,
            ];
            cluster.add_flags(&flags);
            cluster
        });
        let mut store = Self {
            shards,
            network,
            backups,
        };
        store.shards[0].start_all();
        let first = store.shards[0].nodes[0].http.clone();
        shards_enable(&first);
        store.shards[1].start_all();
        self::shards(&first, &["add", &store.shards[1].nodes[0].http]).ok();
        store
    }

    fn nodes(&self) -> Vec<String> {
        self.shards
            .iter()
            .flat_map(Cluster::http_addresses)
            .collect()
    }

    /// Cuts or repairs the links between two groups of nodes. Nodes 3 to 5 are those of shard 1.
    fn set_links(&self, near: &[usize], far: &[usize], is_open: bool) {
        for &one in near {
            for &other in far.iter().filter(|other| !near.contains(other)) {
                self.network.as_ref().unwrap().set_link(one, other, is_open);
            }
        }
    }

    /// Injects a fault, and heals it. Returns its name.
    fn inject_fault(&mut self, rng: &mut Rng, bank: &Bank) -> &'static str {
        let shard = rng.index(2);
        let at = match rng.index(3) {
            0 => rng.index(3),
            _ => self.shards[shard].leader(),
        };
        let pause = Duration::from_millis(500 + rng.index(4_000) as u64);
        let cut = |near: &[usize], far: &[usize], has_quorum: bool| {
            self.set_links(near, far, false);
            if has_quorum {
                bank.must_progress("while a node is cut off");
            }
            std::thread::sleep(pause);
            self.set_links(near, far, true);
        };
        match rng.index(if self.network.is_some() { 7 } else { 2 }) {
            0 | 1 => {
                self.shards[shard].kill(at);
                bank.must_progress("while a node is down");
                self.shards[shard].start(at, &[]);
                "a node is killed"
            }
            2 => {
                (0..3).for_each(|at| self.shards[shard].kill(at));
                std::thread::sleep(pause);
                (0..3).for_each(|at| self.shards[shard].start(at, &[]));
                "a shard is killed"
            }
            3 => {
                cut(&[3 * shard + at], &[0, 1, 2, 3, 4, 5], true);
                "a node is cut off"
            }
            4 => {
                let own: Vec<usize> = (3 * shard..3 * shard + 3).collect();
                cut(&[3 * shard + at], &own, true);
                "a node is cut off from its own shard"
            }
            5 => {
                cut(&[0, 1, 2], &[3, 4, 5], false);
                "the shards are cut off from each other"
            }
            _ => {
                let server = &self.shards[shard].nodes[at];
                server.signal("STOP");
                std::thread::sleep(pause);
                server.signal("CONT");
                "a node is paused"
            }
        }
    }

    /// Restores the store as of `at`, starts its shards, and returns the number of transfers that it has.
    fn check_restore(&self, bank: &Bank, at: SystemTime) -> usize {
        let dir = TestDir::new();
        let at = chrono::DateTime::<chrono::Utc>::from(at).format("%Y-%m-%d %H:%M:%S%.3fZ");
        let from = self.backups.path("backups").display().to_string();
        dir.run(&["restore", &from, ".", "--at", &at.to_string()])
            .ok();
        let nodes = ["shard-0", "shard-1"].map(|name| {
            let mut node = Node::new(&dir, name);
            node.flags(&["--init-cluster"]);
            node.start();
            node
        });
        nodes.iter().for_each(Node::wait_until_ready);
        shards(&nodes[0].http, &["add", &nodes[1].http]).ok();
        let receipts = bank.check_books(&[nodes[0].http.clone(), nodes[1].http.clone()]);
        check(&nodes[1].http);
        receipts.len()
    }
}

fn shards_enable(server: &str) {
    shards(server, &["enable", "--yes"]).ok();
}

/// Moves random ranges of accounts and receipts while the bank serves. Counts the moves that end.
fn move_ranges(bank: &Bank, nodes: &[String], mut rng: Rng, moves: &AtomicU64) {
    while bank.is_serving() {
        let (start, end) = match rng.index(3) {
            0 => {
                let first = rng.index(900);
                let last = first + 1 + rng.index(99);
                (format!("receipt/{first:03}"), format!("receipt/{last:03}"))
            }
            _ => {
                let first = rng.index(ACCOUNTS);
                (account(first), account(first + 1 + rng.index(ACCOUNTS / 3)))
            }
        };
        let (to, server) = (rng.index(2).to_string(), &nodes[rng.index(nodes.len())]);
        let args = [
            "move", "--ns", "default", "--start", &start, "--end", &end, "--to", &to, "--wait",
        ];
        // The command fails if its node does. The job goes on.
        if shards(server, &args).code == 0 {
            moves.fetch_add(1, Ordering::Relaxed);
        }
        std::thread::sleep(Duration::from_millis(300));
    }
}

/// Runs transfers, moves and faults for `duration`, and then restores the run to `restores` points in time.
fn run(mut store: Store, duration: Duration, restores: u32) {
    let seed = setting("FIRN_SHARDS_SEED").unwrap_or(u64::from(std::process::id()));
    let (mut rng, nodes, moves) = (Rng::new(seed), store.nodes(), AtomicU64::new(0));
    let bank = Bank::open(&nodes);
    let half = account(ACCOUNTS / 2);
    shards(
        &nodes[0],
        &[
            "move", "--ns", "default", "--start", &half, "--to", "1", "--wait",
        ],
    )
    .ok();
    until("a shard has no backup", || {
        let from = store.backups.path("backups").display().to_string();
        (TestDir::new().run(&["restore", &from, "."]).code == 0).then_some(())
    });
    let (began_at, mut faults) = (SystemTime::now(), std::collections::BTreeMap::new());
    std::thread::scope(|scope| {
        bank.serve_during(|| {
            scope.spawn(|| move_ranges(&bank, &nodes, Rng::new(!seed), &moves));
            while faults.is_empty() || began_at.elapsed().unwrap() < duration {
                let moved = moves.load(Ordering::Relaxed);
                until("no move ends", || {
                    (moves.load(Ordering::Relaxed) > moved).then_some(())
                });
                let fault = store.inject_fault(&mut rng, &bank);
                *faults.entry(fault).or_insert(0) += 1;
                store.shards.iter().for_each(Cluster::wait_until_all_ready);
                bank.must_progress(&format!("after this fault: {fault}"));
            }
        });
    });
    let length = began_at.elapsed().unwrap();
    check(&nodes[0]);
    bank.check_complete(&nodes);
    println!(
        "seed {seed}, {length:.0?}: {} transfers, {:?} scans, {moves:?} moves, {} failed requests, {faults:?}",
        bank.transfers(),
        bank.audits,
        bank.failures.lock().unwrap().len(),
    );
    let mut earlier = 0;
    for number in 1..=restores {
        let restored = store.check_restore(&bank, began_at + length * number / (restores + 1));
        println!("restore {number}: {restored} transfers");
        assert!(restored > earlier, "a later restore has no more transfers");
        earlier = restored;
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn transfers_and_a_restore_keep_the_total_while_ranges_move_and_a_node_is_killed() {
    let _alone = run_alone();
    run(Store::start(None, "1h"), Duration::from_secs(3), 1);
}

/// This scenario creates network namespaces, and fails without root.
mod privileged {
    use super::*;

    /// Each restore must have more transfers than the one before, and a fault can stop them all for seconds.
    const SECONDS_BETWEEN_RESTORES: u64 = 12;
    const MAX_RESTORES: u64 = 20;

    #[test]
    #[ignore = "needs root: cargo xtask shards"]
    fn transfers_and_restores_keep_the_total_under_all_faults() {
        let duration = Duration::from_secs(setting("FIRN_SHARDS_SECONDS").unwrap_or(60));
        let restores = (duration.as_secs() / SECONDS_BETWEEN_RESTORES).clamp(1, MAX_RESTORES);
        let store = Store::start(Some(TestNetwork::new(6)), "3m");
        run(store, duration, restores as u32);
    }
}

mod compat {
    use super::*;
    use crate::upgrade::releases::Release;

    const ADD_SHARD_GUIDE: &str = include_str!("../../../docs/guides/add-shard.md");
    const UPGRADE_GUIDE: &str = include_str!("../../../docs/guides/upgrade.md");

    /// The command lines of `page` under `heading` that begin with `firn shards` or `firn cluster`.
    fn commands_of_the_manual(page: &'static str, heading: &str) -> Vec<&'static str> {
        let (_, rest) = page.split_once(heading).unwrap();
        let lines = rest.split("\n## ").next().unwrap().lines();
        let is_command =
            |line: &&str| line.starts_with("firn shards") || line.starts_with("firn cluster");
        lines.filter(is_command).collect()
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn a_cluster_of_the_second_release_gains_a_shard_by_the_manual() {
        let _alone = run_alone();
        let (mut old, mut new) = (Cluster::on_loopback(), Cluster::on_loopback());
        old.set_builds(std::array::from_fn(|_| Some(Release::Second.binary())));
        old.start_all();
        let (bank, dir) = (Bank::open(&old.http_addresses()), TestDir::new());
        // A collection of the old release, in the half that moves.
        let fill = r#"["EVAL", "for i = 1, 3000 do redis.call('ZADD', 'scores', i, i) end", 0]"#;
        let command = |node: &str, body: &str| {
            let mut connection = firn_testkit::http::Connection::open(node).unwrap();
            let reply = connection.request("POST", "/v1/command", body.as_bytes());
            let reply = reply.unwrap();
            assert_eq!(
                reply.status,
                200,
                "{}",
                String::from_utf8_lossy(&reply.body)
            );
            serde_json::from_slice::<Value>(&reply.body).unwrap()["reply"].take()
        };
        command(&old.nodes[0].http, fill);
        old.change_all_builds(None);
        new.start_all();
        bank.serve_during(|| {
            let commands =
                commands_of_the_manual(ADD_SHARD_GUIDE, "## Grow from three nodes to six");
            assert!(commands.len() >= 5, "{commands:?}");
            for line in commands {
                let line = line.replace("127.0.0.1:8084", &new.nodes[0].http);
                let args: Vec<&str> = line.split(' ').skip(1).collect();
                dir.run(&[&args[..], &["--server", &old.nodes[1].http]].concat())
                    .ok();
                bank.must_progress(&format!("after {line}"));
            }
        });
        assert_eq!(*bank.failures.lock().unwrap(), Vec::<String>::new());
        bank.check_complete(&new.http_addresses());
        assert_eq!(
            command(&old.nodes[0].http, r#"["ZRANK", "scores", "2000"]"#),
            1999
        );
        for (key, owner) in [("account/000", "0"), ("receipt/", "1"), ("scores", "1")] {
            let status = shards(&new.nodes[2].http, &["status", "--key", key]);
            assert!(status.text().contains(owner), "{key}: {status:?}");
        }
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn a_sharded_store_of_the_previous_release_moves_large_collections_during_its_upgrade() {
        let release = Release::Previous;
        let _alone = run_alone();
        let mut clusters = [(); 2].map(|()| {
            let mut cluster = Cluster::on_loopback();
            cluster.set_builds(std::array::from_fn(|_| Some(release.binary())));
            cluster.add_flags(&[
                "--shards-largest-move=64KiB",
                "--cluster-election-timeout=2s",
            ]);
            cluster.start_all();
            cluster
        });
        let nodes: Vec<_> = clusters.iter().flat_map(Cluster::http_addresses).collect();
        shards_enable(&nodes[0]);
        shards(&nodes[0], &["add", &nodes[3]]).ok();
        shards(&nodes[0], &["move", "--start", "m", "--to", "1", "--wait"]).ok();
        let command = |node: &str, body: &str| {
            until("a command fails", || {
                let mut connection = firn_testkit::http::Connection::open(node).ok()?;
                let reply = connection.request("POST", "/v1/command", body.as_bytes());
                let reply = reply.ok().filter(|reply| reply.status == 200)?;
                Some(reply.json()["reply"].take())
            })
        };
        let fill =
            r#"["EVAL", "for i = 1, 5000 do redis.call('ZADD', KEYS[1], i, i) end", 1, "scores"]"#;
        command(&nodes[3], fill);
        // The first move has an old target and an old catalog shard.
        for (shard, to) in [(1, "0"), (0, "1")] {
            for at in 0..3 {
                clusters[shard].change_build(at, None);
            }
            if shard == 1 {
                // Nothing was raised, so the old release still starts.
                clusters[shard].change_build(0, Some(release.binary()));
                clusters[shard].change_build(0, None);
            }
            let args = ["move", "--prefix", "scores", "--to", to, "--wait"];
            shards(&nodes[0], &args).ok();
            assert_eq!(command(&nodes[0], r#"["ZRANK", "scores", "4000"]"#), 3999);
        }
        for line in commands_of_the_manual(UPGRADE_GUIDE, "## A sharded store") {
            let line = line.replace("HOST-0:8080", &nodes[0]);
            let line = line.replace("HOST-1:8080", &nodes[3]);
            let mut args: Vec<&str> = line.split(' ').skip(1).collect();
            if args[1] == "upgrade" && !args.contains(&"--yes") {
                args.push("--yes");
            }
            TestDir::new().run(&args).ok();
        }
    }
}
