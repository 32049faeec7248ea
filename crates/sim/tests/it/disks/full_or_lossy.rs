//! Full disks, lost log tails, and file systems without hard links.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_common::tasks::join_all;
use firn_engine::{Event, EventListener};
use firn_io::fs::fault::{Fault, OpKind, Rule};
use firn_io::fs::{Fs, OpenMode};
use firn_io::rng::Rng;
use firn_replica::request_id::REPLY_NAMESPACE;
use firn_replica::{Error, MemberChange, Replicator, Role, Write};
use firn_sim::cluster::{Settings, delete_range, member, put};
use firn_sim::recovery_checks;
use firn_testkit::size::sized;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::disks::snapshots::random_put;
use crate::scenarios::{
    booted, booted_with, change, fill, finish, follower_of, load, promote, simulate,
};

/// One disk at a time is full or almost full. The other nodes continue, and the affected node resumes once it has
/// space.
#[test]
fn s10_enospc() {
    simulate(async {
        let (mut cluster, leader) = booted(10, 3).await;
        let load = load(&mut cluster);
        for free_bytes in sized(vec![0, 20 << 10], vec![0, 4 << 10, 20 << 10, 60 << 10]) {
            for id in [leader, follower_of(&cluster, leader)] {
                let disk = &cluster.machines[&id].disk;
                disk.set_capacity(disk.used_bytes() + free_bytes);
                let other = *cluster.alive().iter().rfind(|&&other| other != id).unwrap();
                for n in 0..40_u8 {
                    // Writes may fail until the other nodes notice that this node has dropped out.
                    let _ = cluster
                        .node(other)
                        .propose(put(&[n], &[n; 900], None))
                        .await;
                }
                let written = cluster.node(other).propose(put(b"k", b"v", None)).await;
                written.unwrap();
                cluster.heal();
                sleep(Duration::from_secs(4)).await;
                let status = cluster.node(id).status();
                assert_eq!(status.failure, None, "a full disk does not fail the node");
            }
        }
        finish(cluster, load).await;
    });
}

/// A leader that cannot flush its memtables transfers leadership before writes stall for long, and catches up once it
/// has space.
#[test]
fn s10_a_leader_with_a_full_disk_transfers_leadership() {
    simulate(async {
        let (mut cluster, leader) = booted(110, 3).await;
        let other = follower_of(&cluster, leader);
        let rule = Rule::new(Fault::NoSpace).on(OpKind::Write);
        let faults = cluster.faults(leader).unwrap();
        faults.add_rule(rule.path_ends(".sst"));
        let mut longest = Duration::ZERO;
        for n in 0..400_u32 {
            let key = format!("key{n:05}").into_bytes();
            let value: Vec<u8> = (0..900).map(|at| (at * n) as u8).collect();
            let begin = Instant::now();
            let written = cluster.node(other).propose(put(&key, &value, None)).await;
            written.unwrap();
            longest = longest.max(begin.elapsed());
        }
        assert!(longest < Duration::from_secs(2), "{longest:?}");
        let status = cluster.node(leader).status();
        assert_eq!((status.role, status.failure), (Role::Follower, None));
        cluster.heal();
        cluster.converge().await.unwrap();
        let found = cluster.node(leader).db().get(b"key00399").unwrap();
        assert!(found.is_some(), "the node has caught up");
    });
}

#[test]
fn s10_a_disk_that_has_recovered_is_not_declared_full_again() {
    const MIB: u64 = 1 << 20;
    simulate(async {
        let settings = Settings {
            memtable_bytes: 16 << 20,
            ..Settings::default()
        };
        let (cluster, leader) = booted_with(310, 1, settings).await;
        let db = cluster.node(leader).db();
        let disk = &cluster.machines[&leader].disk;
        let other = disk.open(Path::new("/other"), OpenMode::Create).unwrap();
        other.allocate(64 * MIB).unwrap();
        // Also take the space of the ballast, once the node has given it up.
        for _ in 0..3 {
            disk.set_capacity(disk.used_bytes());
            sleep(Duration::from_secs(1)).await;
        }
        assert!(db.stats().disk_full);

        let mut has_recovered = false;
        let used_bytes = disk.used_bytes();
        for free_mib in 1..=64 {
            disk.set_capacity(used_bytes + free_mib * MIB);
            for _ in 0..100 {
                sleep(Duration::from_millis(20)).await;
                let is_full = db.stats().disk_full;
                assert!(!(has_recovered && is_full), "with {free_mib} MiB free");
                has_recovered = !is_full;
            }
        }
        assert!(has_recovered);
    });
}

/// When all disks are full, deleting data frees enough space to accept writes again.
#[test]
fn s10_full_disks_everywhere_are_emptied_by_deleting() {
    simulate(async {
        let (mut cluster, leader) = booted(210, 3).await;
        let node = cluster.node(leader);
        for machine in cluster.machines.values() {
            let disk = &machine.disk;
            disk.set_capacity(disk.used_bytes() + (5 << 20));
        }
        let mut rng = Rng::new(210);
        let mut put_one = async |number: u32| {
            let mut value = vec![0; 3000];
            rng.fill_bytes(&mut value);
            let key = format!("key{number:05}");
            node.propose(put(key.as_bytes(), &value, None)).await
        };
        let mut number = 0;
        let refused = loop {
            number += 1;
            assert!(number < 2000, "the disks never filled up");
            match put_one(number).await {
                // The short timeout can end while the nodes are still purging their logs.
                Ok(_) | Err(Error::Overloaded) => {}
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, Error::DiskFull), "{refused:?}");
        // Every node rejects writes once it has learned that the disks are full.
        sleep(Duration::from_millis(500)).await;
        for id in 1..=3 {
            let outcome = cluster.node(id).propose(put(b"k", &[7; 3000], None)).await;
            // Compactions may have freed space meanwhile.
            assert!(
                matches!(outcome, Ok(_) | Err(Error::DiskFull)),
                "node {id}: {outcome:?}"
            );
        }
        // A delete is accepted even if it is forwarded together with a put that is rejected.
        let other = cluster.node(follower_of(&cluster, leader));
        let concurrent = tokio::join!(
            other.propose(put(b"k", &[7; 3000], None)),
            other.propose(delete_range(b"key", b"kez")),
        );
        concurrent.1.unwrap();
        let begin = Instant::now();
        while put_one(0).await.is_err() {
            assert!(
                begin.elapsed() < Duration::from_secs(20),
                "no space was freed"
            );
            sleep(Duration::from_millis(100)).await;
        }
        for id in 1..=3 {
            assert_eq!(cluster.node(id).status().failure, None);
        }
        cluster.settle().await.unwrap();
    });
}

/// Slow background jobs bring the nodes to their limit again and again, although the data fits.
#[test]
fn writers_wait_while_a_cluster_makes_room() {
    overwrite_on_small_disks(100_000);
}

#[test]
fn writers_of_large_values_wait_while_a_cluster_makes_room() {
    overwrite_on_small_disks(500_000);
}

fn overwrite_on_small_disks(value_bytes: usize) {
    const DISK_BYTES: u64 = 48 << 20;
    const LIVE_BYTES: usize = 20_000_000;
    const BURST_BYTES: usize = 1_000_000;
    simulate(async {
        let settings = Settings {
            memtable_bytes: 4 << 20,
            segment_bytes: 1 << 20,
            log_bytes: 256 << 20,
            request_timeout: Duration::from_secs(20),
            compare_every: u64::MAX,
            ..Settings::default()
        };
        let (mut cluster, leader) = booted_with(7, 3, settings).await;
        for machine in cluster.machines.values() {
            machine.disk.set_capacity(DISK_BYTES);
            machine.work_ms.store(100, Ordering::Relaxed);
        }
        let node = cluster.node(leader);
        for round in 0..100 {
            let mut burst = Vec::new();
            for _ in 0..BURST_BYTES / value_bytes {
                let key = cluster.rng.index(LIVE_BYTES / value_bytes) as u32;
                burst.push(node.propose(random_put(&mut cluster.rng, key, value_bytes)));
            }
            for written in join_all(burst).await {
                assert!(written.is_ok(), "round {round}: {written:?}");
            }
        }
    });
}

/// The engine's reports of writes that have found no space.
#[derive(Default)]
struct FailedWrites(Mutex<Vec<String>>);

impl EventListener for FailedWrites {
    fn on_event(&self, event: &Event) {
        let has_failed = match event {
            Event::BackgroundError { .. } => true,
            Event::DiskFull { detail } => detail.contains("Raft log"),
            _ => false,
        };
        if has_failed {
            self.0.lock().push(event.to_string());
        }
    }
}

/// A majority has ample space, so the leader must slow down for the third node.
#[test]
fn a_follower_with_a_smaller_disk_leaves_its_jobs_their_space() {
    const LIVE_KEYS: usize = 200;
    const VALUE_BYTES: usize = 100_000;
    simulate(async {
        let settings = Settings {
            memtable_bytes: 4 << 20,
            segment_bytes: 1 << 20,
            log_bytes: 256 << 20,
            compare_every: u64::MAX,
            ..Settings::default()
        };
        let (mut cluster, leader) = booted_with(9, 3, settings).await;
        let follower = follower_of(&cluster, leader);
        let machine = &cluster.machines[&follower];
        machine.disk.set_capacity(48 << 20);
        machine.work_ms.store(100, Ordering::Relaxed);
        let failed = Arc::new(FailedWrites::default());
        cluster.node(follower).set_engine_listener(failed.clone());
        let node = cluster.node(leader);
        for _ in 0..800 {
            let key = cluster.rng.index(LIVE_KEYS) as u32;
            let write = random_put(&mut cluster.rng, key, VALUE_BYTES);
            node.propose(write).await.unwrap();
            sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(*failed.0.lock(), Vec::<String>::new());
        cluster.converge().await.unwrap();
    });
}

/// A follower's first command needs the namespace for its reply, even if that command only deletes.
#[test]
fn full_disks_accept_the_namespace_for_replies() {
    simulate(async {
        let (cluster, leader) = booted_with(8, 3, Settings::default()).await;
        let node = cluster.node(follower_of(&cluster, leader));
        for machine in cluster.machines.values() {
            // Everything is in use once the nodes have given up their ballast and their spare segments.
            machine.disk.set_capacity(machine.disk.used_bytes());
        }
        sleep(Duration::from_secs(5)).await;
        let refused = node.propose(Write::create_namespace("orders")).await;
        assert!(matches!(refused, Err(Error::DiskFull)), "{refused:?}");
        let created = node.propose(Write::create_namespace(REPLY_NAMESPACE));
        created.await.unwrap();
    });
}

/// The log was purged, so consensus needs the position stored in the state files, and there is no space to flush.
#[test]
fn s10_nodes_start_on_full_disks_and_accept_deletes() {
    simulate(async {
        let (mut cluster, leader) = booted(510, 3).await;
        fill(&cluster, leader, 400).await;
        cluster.node(leader).snapshot().await.unwrap();
        sleep(Duration::from_secs(4)).await;
        assert!(cluster.node(leader).status().purged.is_some());
        fill(&cluster, leader, 410).await;
        for id in 1..=3 {
            cluster.kill(id, None);
            let disk = &cluster.machines[&id].disk;
            let ballast = disk.files().into_iter();
            for path in ballast.filter(|path| path.ends_with("BALLAST")) {
                disk.remove_file(&path).unwrap();
            }
            disk.set_capacity(disk.used_bytes());
        }
        for id in 1..=3 {
            cluster.start(id).await.unwrap();
        }
        let leader = cluster.wait_for_leader().await.unwrap();
        let emptied = cluster.node(leader).propose(delete_range(b"", b"z")).await;
        emptied.unwrap();
        for id in 1..=3 {
            // Shutdown completes even while work is waiting for space.
            let stopped = timeout(Duration::from_secs(5), cluster.node(id).shutdown()).await;
            // A flush error is acceptable, because the log has the data.
            let _ = stopped.expect("shutdown completes in time");
            cluster.kill(id, None);
        }
        cluster.settle().await.unwrap();
    });
}

/// All disks fill up, and space is then added externally.
#[test]
fn s10_full_disks_everywhere() {
    for seed in 0..4 {
        simulate(async {
            let (mut cluster, _) = booted(310 + seed, 3).await;
            let tried = recovery_checks::fill_all_disks(&mut cluster, &mut Rng::new(seed)).await;
            assert_eq!(tried, Ok(()), "seed {seed}");
            cluster.settle().await.unwrap();
        });
    }
}

/// The third node is down, so the quorum needs the follower.
#[test]
fn s04_a_follower_that_lost_the_end_of_its_log_is_brought_up_to_date() {
    for seed in 0..4 {
        simulate(async {
            let (mut cluster, leader) = booted(40 + seed, 3).await;
            fill(&cluster, leader, 20).await;
            cluster.kill(follower_of(&cluster, leader), None);
            let tried = recovery_checks::shorten_a_log(&mut cluster, &mut Rng::new(seed)).await;
            assert_eq!(tried, Ok(true), "seed {seed}");
            cluster.converge().await.unwrap();
        });
    }
}

#[test]
fn a_node_joins_without_hard_link_support() {
    simulate(async {
        let (mut cluster, leader) = booted(50, 3).await;
        cluster.add_machine(4);
        cluster.start(4).await.unwrap();
        for id in 1..=4 {
            let none = Rule::new(Fault::Error(ErrorKind::Unsupported)).on(OpKind::Link);
            cluster.faults(id).unwrap().add_rule(none);
        }
        fill(&cluster, leader, 400).await;
        let node = cluster.node(leader);
        node.snapshot().await.unwrap();
        sleep(Duration::from_secs(4)).await;
        assert!(
            node.status()
                .purged
                .is_some_and(|purged| purged.index > 200)
        );
        change(&node, MemberChange::AddLearner(4, member(4))).await;
        promote(&node, 4).await;
        cluster.converge().await.unwrap();
        assert!(cluster.invariant_checker.snapshots() > 0);
    });
}
