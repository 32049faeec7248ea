//! Scripted fault scenarios. Those that need no script are covered by seeded runs in `seeds.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_engine::batch::Condition;
use firn_engine::key::{NamespaceId, SeqNo};
use firn_engine::watch::{Step as WatchStep, WatchOptions};
use firn_engine::{Change, ScanOptions, WriteBatch};
use firn_io::fs::Fs;
use firn_io::fs::fault::{Fault, OpKind, Rule};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_replica::message::{Refusal, Request, Response, VoteRequest};
use firn_replica::types::Vote;
use firn_replica::{
    Error, LogId, MemberChange, NodeId, Outcome, ReadLevel, Replicator, Role, Status, Write,
};
use firn_sim::client::{Load, LoadSettings};
use firn_sim::clock::EPOCH_MS;
use firn_sim::cluster::{Cluster, Settings, is_corruption, member, put};
use firn_sim::corruption::{Target, files};
use firn_sim::runtime;
use tokio::time::{Instant, sleep, timeout};

/// Runs a scenario to completion and asserts that no task panicked.
pub(crate) fn simulate<T>(work: impl Future<Output = T>) -> T {
    let (result, panics) = runtime::simulate(work);
    assert_eq!(panics, Vec::<String>::new());
    result.expect("no panic")
}

pub(crate) async fn booted(seed: u64, nodes: u64) -> (Cluster, NodeId) {
    booted_with(seed, nodes, Settings::default()).await
}

pub(crate) async fn booted_with(seed: u64, nodes: u64, settings: Settings) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(seed, nodes, settings);
    cluster.bootstrap().await;
    // A node that has not heard of the cluster yet could take no part in an election.
    let has_joined = |status: &Status| status.leader.is_some() && status.applied.is_some();
    while !cluster.statuses().iter().all(has_joined) {
        sleep(Duration::from_millis(1)).await;
    }
    let leader = cluster.wait_for_leader().await.unwrap();
    (cluster, leader)
}

pub(crate) fn follower_of(cluster: &Cluster, leader: NodeId) -> NodeId {
    *cluster.alive().iter().find(|&&id| id != leader).unwrap()
}

/// Has a leader ask for a lease, and waits until it holds one.
pub(crate) async fn take_lease(cluster: &Cluster, leader: NodeId) {
    let node = cluster.node(leader);
    node.read_barrier(ReadLevel::Lease).await.unwrap();
    sleep(cluster.settings.timing.heartbeat * 2).await;
    let point = node.read_barrier(ReadLevel::Lease).await.unwrap();
    assert!(point.lease_term.is_some());
}

pub(crate) async fn fill(cluster: &Cluster, via: NodeId, keys: u64) {
    for n in 0..keys {
        let key = format!("key{n:05}").into_bytes();
        let write = put(&key, &[b'v'; 300], None);
        cluster.node(via).propose(write).await.unwrap();
    }
}

/// Heals all faults and asserts that the client history has no violations.
pub(crate) async fn finish(mut cluster: Cluster, load: Load) {
    cluster.heal();
    let mut history = load.end().await;
    cluster.settle().await.unwrap();
    let leader = cluster.wait_for_leader().await.unwrap();
    let db = cluster.node(leader).db();
    let (violations, undecided) = history.finish(|key| {
        let entry = db.get_entry(&db.default_namespace(), key);
        let entry = entry.map_err(|error| error.to_string())?;
        Ok(entry.map(|entry| (entry.value.to_vec(), entry.version)))
    });
    assert_eq!(violations, Vec::<String>::new());
    assert_eq!(undecided, 0);
    assert!(history.counts.writes > 5, "{:?}", history.counts);
    assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
}

pub(crate) fn load(cluster: &mut Cluster) -> Load {
    Load::start(cluster, LoadSettings::default())
}

async fn replace(cluster: &mut Cluster, old: NodeId, new: NodeId) {
    cluster.destroy(old);
    cluster.add_machine(new);
    cluster.start(new).await.unwrap();
    let node = cluster.node(cluster.wait_for_leader().await.unwrap());
    let remove = MemberChange::Remove([old].into());
    change(&node, remove).await;
    change(&node, MemberChange::AddLearner(new, member(new))).await;
    promote(&node, new).await;
}

/// Changes the membership, retrying while another change is in progress or a node is lagging.
pub(crate) async fn change(node: &firn_replica::Node, change: MemberChange) {
    let mut attempts = 0;
    while let Err(error) = node.change_members(change.clone()).await {
        attempts += 1;
        assert!(attempts < 100, "{error}: {:?}", node.status());
        sleep(Duration::from_millis(50)).await;
    }
}

pub(crate) async fn promote(node: &firn_replica::Node, id: NodeId) {
    change(node, MemberChange::Promote([id].into())).await;
}

#[test]
fn a_cluster_elects_writes_and_reads_everywhere() {
    for nodes in [1, 3, 5] {
        simulate(async {
            let (mut cluster, _) = booted(nodes, nodes).await;
            for id in 1..=nodes {
                let node = cluster.node(id);
                let key = format!("from {id}").into_bytes();
                let absent = || put(&key, b"v", Some(Condition::Absent));
                let outcome = node.propose(absent()).await.unwrap().outcome;
                assert!(matches!(outcome, Outcome::Written { .. }), "{outcome:?}");
                for level in [ReadLevel::Linearizable, ReadLevel::Lease] {
                    let reader = match level {
                        ReadLevel::Lease => cluster.wait_for_leader().await.unwrap(),
                        _ => id % nodes + 1,
                    };
                    let reader = cluster.node(reader);
                    let point = reader.read_barrier(level).await.unwrap();
                    assert_eq!(point.db.get(&key).unwrap().as_deref(), Some(&b"v"[..]));
                    reader.confirm_lease(&point).await.unwrap();
                }
                let outcome = node.propose(absent()).await.unwrap().outcome;
                assert!(matches!(outcome, Outcome::ConditionFailed { index: 0, .. }));
            }
            let created = cluster.node(1).propose(Write::create_namespace("n")).await;
            assert!(matches!(created.unwrap().outcome, Outcome::Created(_)));
            cluster.settle().await.unwrap();
            for id in 1..=nodes {
                assert!(cluster.node(id).db().namespace("n").is_ok());
                cluster.node(id).shutdown().await.unwrap();
            }
            assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
        });
    }
}

#[test]
fn s01_leader_kill() {
    for nodes in [3, 5] {
        simulate(async {
            let (mut cluster, mut leader) = booted(100 + nodes, nodes).await;
            let load = load(&mut cluster);
            for _ in 0..4 {
                sleep(Duration::from_millis(700)).await;
                cluster.kill(leader, None);
                let begin = Instant::now();
                let next = loop {
                    match cluster.leader() {
                        Some(next) => break next,
                        None => sleep(Duration::from_millis(2)).await,
                    }
                };
                let max = cluster.settings.timing.election_max * 2;
                let took = begin.elapsed();
                // A split vote costs one more election round.
                assert!(took < max * 2, "{took:?}");
                sleep(Duration::from_millis(300)).await;
                cluster.start(leader).await.unwrap();
                leader = next;
            }
            finish(cluster, load).await;
        });
    }
}

#[test]
fn s05_bitrot_log_middle() {
    simulate(async {
        let (mut cluster, leader) = booted(5, 3).await;
        let load = load(&mut cluster);
        let damaged_node = follower_of(&cluster, leader);
        // A start reads the entries that have not been flushed.
        let work_ms = &cluster.machines[&damaged_node].work_ms;
        work_ms.store(3_600_000, Ordering::Relaxed);
        fill(&cluster, leader, 150).await;
        cluster.kill(damaged_node, None);
        let disk = cluster.machines[&damaged_node].disk.clone();
        let old = files(&disk, Target::Log)[1].clone();
        disk.flip_bit(&old, 3000, 2).unwrap();
        let log = |disk: &MemFs| -> Vec<Vec<u8>> {
            let segments = disk
                .files()
                .into_iter()
                .filter(|f| f.extension() == Some("wal".as_ref()));
            segments.map(|f| disk.read_file(f).unwrap()).collect()
        };
        let before = log(&disk);
        let error = cluster.start(damaged_node).await.unwrap_err();
        assert!(is_corruption(&error), "{error}");
        let name = old.file_name().unwrap().to_string_lossy().into_owned();
        assert!(error.to_string().contains(&name), "{error} names no {name}");
        let disk = cluster.machines[&damaged_node].disk.clone();
        assert!(before == log(&disk), "no log is shortened");
        replace(&mut cluster, damaged_node, 4).await;
        finish(cluster, load).await;
    });
}

#[test]
fn s06_bitrot_sstable() {
    simulate(async {
        let (mut cluster, leader) = booted(6, 3).await;
        fill(&cluster, leader, 300).await;
        let damaged_node = follower_of(&cluster, leader);
        cluster.settle().await.unwrap();
        cluster.kill(damaged_node, None);
        let disk = cluster.machines[&damaged_node].disk.clone();
        let tables = files(&disk, Target::Tables);
        let bytes = |file: &PathBuf| disk.read_file(file).unwrap().len();
        let table = tables.iter().max_by_key(|file| bytes(file)).unwrap();
        disk.flip_bit(table, bytes(table) as u64 / 2, 1).unwrap();
        // The bit is in a data block, which the node does not read when it starts.
        cluster.start(damaged_node).await.unwrap();
        cluster.heal();
        sleep(Duration::from_millis(500)).await;
        let node = cluster.node(damaged_node);
        let (mut wrong, mut errors) = (0, 0);
        for n in 0..300 {
            let key = format!("key{n:05}").into_bytes();
            match node.db().get(&key) {
                Ok(value) => wrong += u64::from(value.as_deref() != Some(&[b'v'; 300][..])),
                Err(_) => errors += 1,
            }
        }
        assert_eq!(wrong, 0, "{errors} errors");
        assert!(node.content_hash().is_err() || errors == 0);
        let healthy = follower_of(&cluster, damaged_node);
        assert!(cluster.node(healthy).content_hash().is_ok());
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

#[test]
fn s07_bitrot_names() {
    simulate(async {
        let (mut cluster, leader) = booted(7, 3).await;
        fill(&cluster, leader, 200).await;
        let damaged_node = follower_of(&cluster, leader);
        cluster.kill(damaged_node, None);
        let intact_disk = cluster.machines[&damaged_node].disk.clone();
        let metadata_files = files(&intact_disk, Target::Metadata);
        assert!(metadata_files.len() >= 3, "{metadata_files:?}");
        for path in metadata_files {
            for is_lost in [false, true] {
                let disk = intact_disk.fork();
                if is_lost {
                    disk.remove_file(&path).unwrap();
                } else {
                    disk.flip_bit(&path, 12, 3).unwrap();
                }
                cluster.machines.get_mut(&damaged_node).unwrap().disk = disk;
                let error = cluster.start(damaged_node).await;
                let error = error.expect_err(&path.to_string_lossy());
                assert!(is_corruption(&error), "{}: {error}", path.display());
            }
        }
        cluster.machines.get_mut(&damaged_node).unwrap().disk = intact_disk.fork();
        cluster.start(damaged_node).await.unwrap();
        cluster.settle().await.unwrap();
    });
}

/// A failed WAL fsync stops the leader, and the other nodes continue.
#[test]
fn s09_fsync_eio_once() {
    simulate(async {
        let (mut cluster, leader) = booted(41, 3).await;
        let load = load(&mut cluster);
        sleep(Duration::from_millis(500)).await;
        let rule = Rule::new(Fault::LostSync)
            .on(OpKind::Sync)
            .path_ends(".wal");
        cluster.faults(leader).unwrap().add_rule(rule.times(1));
        let lost = cluster.node(leader);
        sleep(Duration::from_secs(2)).await;
        let status = lost.status();
        assert_eq!(status.role, Role::Stopped);
        assert!(status.failure.is_some());
        assert!(lost.propose(put(b"k", b"v", None)).await.is_err());
        let other = follower_of(&cluster, leader);
        let written = cluster.node(other).propose(put(b"k", b"v", None)).await;
        written.unwrap();
        // The disk lost its unsynced data but kept everything that the node acknowledged.
        cluster.kill(leader, Some(CrashMode::DropUnsynced));
        cluster.start(leader).await.unwrap();
        finish(cluster, load).await;
    });
}

#[test]
fn s11_slow_disk_leader() {
    simulate(async {
        let (mut cluster, leader) = booted(11, 3).await;
        let load = load(&mut cluster);
        let term = cluster.node(leader).status().term;
        for slow in [50, 500, 2000] {
            cluster.machines[&leader]
                .log_ms
                .store(slow, Ordering::Relaxed);
            sleep(Duration::from_secs(4)).await;
            let follower = follower_of(&cluster, leader);
            let written = cluster.node(follower).propose(put(b"k", b"v", None)).await;
            written.unwrap();
        }
        let now = cluster.node(follower_of(&cluster, leader)).status().term;
        assert!(now <= term + 2, "from term {term} to {now}");
        finish(cluster, load).await;
    });
}

/// Crashes a follower at each disk operation in turn, while it applies writes, flushes, compacts, purges, and creates
/// and receives snapshots.
#[test]
fn s12_s13_crash_at_every_io() {
    simulate(async {
        let (mut cluster, leader) = booted(12, 3).await;
        let load = load(&mut cluster);
        let victim = follower_of(&cluster, leader);
        let modes = [CrashMode::DropUnsynced, CrashMode::Torn, CrashMode::KeepAll];
        for round in 0..120_u64 {
            let fault = cluster.faults(victim).unwrap();
            fault.fail_from(fault.op_count() + round);
            let node = cluster.node(victim);
            tokio::spawn(async move { node.snapshot().await });
            if round % 4 == 0 {
                let leader = cluster.wait_for_leader().await.unwrap();
                let node = cluster.node(leader);
                tokio::spawn(async move { node.snapshot().await });
            }
            // After a long absence, the leader's backoff must end before the snapshot is sent.
            let run_ms = if round % 10 == 0 { 700 } else { 60 };
            sleep(Duration::from_millis(run_ms)).await;
            cluster.kill(victim, Some(modes[round as usize % 3]));
            cluster.verify(victim).unwrap();
            if round % 10 == 9 {
                // Keep the follower down long enough that it needs a snapshot.
                let leader = cluster.wait_for_leader().await.unwrap();
                fill(&cluster, leader, 60).await;
                cluster.node(leader).snapshot().await.unwrap();
                sleep(Duration::from_secs(2)).await;
            }
            cluster.start(victim).await.unwrap();
        }
        assert!(cluster.invariant_checker.snapshots() > 0);
        finish(cluster, load).await;
    });
}

#[test]
fn s14_purge_vs_snapshot() {
    simulate(async {
        let (mut cluster, leader) = booted(3, 3).await;
        let absent_node = follower_of(&cluster, leader);
        cluster.kill(absent_node, None);
        fill(&cluster, leader, 400).await;
        cluster.node(leader).snapshot().await.unwrap();
        sleep(Duration::from_secs(4)).await;
        let purged = cluster.node(leader).status().purged.unwrap().index;
        assert!(purged > 200, "{purged}");
        cluster.start(absent_node).await.unwrap();
        cluster.settle().await.unwrap();
        let node = cluster.node(absent_node);
        assert!(node.status().purged.unwrap().index >= purged);
        // The node also recovers from the installed snapshot after a restart.
        cluster.kill(absent_node, Some(CrashMode::DropUnsynced));
        cluster.start(absent_node).await.unwrap();
        cluster.settle().await.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

#[test]
fn s15_a_damaged_snapshot_is_refused() {
    simulate(async {
        let (mut cluster, leader) = booted(15, 3).await;
        let absent_node = follower_of(&cluster, leader);
        cluster.kill(absent_node, None);
        fill(&cluster, leader, 400).await;
        let disk = cluster.machines[&leader].disk.clone();
        // Corrupt every table throughout, so that no compaction can drop the corruption unnoticed.
        for table in files(&disk, Target::Tables) {
            let len = disk.read_file(&table).unwrap().len() as u64;
            for at in (100..len).step_by(1000) {
                disk.flip_bit(&table, at, 5).unwrap();
            }
        }
        let _ = cluster.node(leader).snapshot().await;
        sleep(Duration::from_secs(4)).await;
        cluster.start(absent_node).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        let node = cluster.node(absent_node);
        assert!(node.content_hash().is_ok(), "damage does not spread");
        assert_eq!(node.status().failure, None);
        // A node that cannot bring its followers up to date must not stay leader.
        let damaged = cluster.node(leader).status();
        assert_eq!(damaged.role, Role::Stopped, "{damaged:?}");
        let next = cluster.wait_for_leader().await.unwrap();
        let written = cluster.node(next).propose(put(b"k", b"v", None)).await;
        written.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

#[test]
fn s16_isolate_leader() {
    simulate(async {
        let (mut cluster, leader) = booted(21, 3).await;
        let first = cluster.node(leader).propose(put(b"k", b"1", None)).await;
        first.unwrap();
        cluster.partition(&[leader].into());
        let isolated = cluster.node(leader);
        let write = tokio::spawn({
            let isolated = isolated.clone();
            async move { isolated.propose(put(b"k", b"2", None)).await }
        });
        let read = isolated.read_barrier(ReadLevel::Linearizable).await;
        assert!(read.is_err(), "{read:?}");
        assert!(write.await.unwrap().is_err());
        let lease = isolated.read_barrier(ReadLevel::Lease).await;
        assert!(lease.is_err(), "the lease has expired: {lease:?}");
        assert!(isolated.read_barrier(ReadLevel::Stale).await.is_ok());
        let other = follower_of(&cluster, leader);
        let written = cluster.node(other).propose(put(b"k", b"3", None)).await;
        assert!(written.is_ok(), "the majority accepts writes: {written:?}");
        cluster.settle().await.unwrap();
        let value = isolated.db().get(b"k").unwrap();
        assert_eq!(value.as_deref(), Some(&b"3"[..]));
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// An isolated leader cannot know about a new leader, but it does know that no quorum responds.
#[test]
fn s16_a_leader_without_a_quorum_reports_it_and_rejects_writes() {
    simulate(async {
        let (mut cluster, leader) = booted(22, 3).await;
        let isolated = cluster.node(leader);
        isolated.propose(put(b"k", b"1", None)).await.unwrap();
        cluster.partition(&[leader].into());
        let proposed = tokio::spawn({
            let isolated = isolated.clone();
            async move { isolated.propose(put(b"k", b"2", None)).await }
        });
        sleep(Duration::from_millis(1300)).await;
        let status = isolated.status();
        assert_eq!((status.role, status.leader), (Role::Candidate, None));
        let begin = Instant::now();
        for _ in 0..3 {
            let refused = isolated.propose(put(b"k", b"3", None)).await;
            assert!(matches!(refused, Err(Error::NoQuorum)), "{refused:?}");
            let refused = isolated.read_barrier(ReadLevel::Linearizable).await;
            assert!(matches!(refused, Err(Error::NoQuorum)), "{refused:?}");
        }
        assert_eq!(
            begin.elapsed(),
            Duration::ZERO,
            "the request fails without waiting"
        );
        let proposed = proposed.await.unwrap();
        assert!(matches!(proposed, Err(Error::Unknown(_))), "{proposed:?}");
        cluster.settle().await.unwrap();
        let written = isolated.propose(put(b"k", b"4", None)).await;
        assert!(written.is_ok(), "{written:?}");
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// An isolated leader is silent in phases, which it changes at intervals. The partition may end at any point of them.
#[test]
fn s16_a_leader_that_was_isolated_serves_as_soon_as_it_has_rejoined() {
    for partition_ms in (1_000..2_800).step_by(110) {
        simulate(async {
            let (cluster, leader) = booted(22, 3).await;
            let node = cluster.node(leader);
            cluster.partition(&[leader].into());
            sleep(Duration::from_millis(partition_ms)).await;
            cluster.net.unblock_all();
            while node.status().leader.is_none() {
                sleep(Duration::from_millis(1)).await;
            }
            node.read_barrier(ReadLevel::Linearizable).await.unwrap();
            let successor = cluster.node(node.status().leader.unwrap());
            successor.transfer_leadership(leader).await.unwrap();
            let term = node.status().term;
            // For longer than it takes to notice an isolation.
            for _ in 0..20 {
                let write = node.propose(put(b"k", b"1", None));
                let written = timeout(Duration::from_millis(100), write).await;
                assert!(
                    matches!(written, Ok(Ok(_))),
                    "after {partition_ms} ms: {written:?}"
                );
                sleep(Duration::from_millis(25)).await;
            }
            assert_eq!(node.status().term, term, "after {partition_ms} ms");
        });
    }
}

#[test]
fn s17_bridge() {
    simulate(async {
        let (mut cluster, leader) = booted(17, 5).await;
        let load = load(&mut cluster);
        // The leader reaches only one node, which reaches all nodes. The others elect a new leader.
        let bridge = follower_of(&cluster, leader);
        for id in 1..=5 {
            if id != leader && id != bridge {
                cluster.net.cut(leader, id);
                cluster.net.cut(id, leader);
            }
        }
        let others: Vec<NodeId> = (1..=5)
            .filter(|id| ![leader, bridge].contains(id))
            .collect();
        sleep(Duration::from_secs(5)).await;
        for &id in &others {
            let written = cluster.node(id).propose(put(b"k", b"v", None)).await;
            assert!(written.is_ok(), "node {id}: {written:?}");
        }
        finish(cluster, load).await;
    });
}

#[test]
fn s18_one_way() {
    for blocks_incoming in [true, false] {
        simulate(async {
            let (mut cluster, leader) = booted(18, 3).await;
            let load = load(&mut cluster);
            let term = cluster.node(leader).status().term;
            for id in (1..=3).filter(|&id| id != leader) {
                if blocks_incoming {
                    cluster.net.cut(id, leader);
                } else {
                    cluster.net.cut(leader, id);
                }
            }
            sleep(Duration::from_secs(5)).await;
            let other = follower_of(&cluster, leader);
            let written = cluster.node(other).propose(put(b"k", b"v", None)).await;
            assert!(written.is_ok(), "{written:?}");
            let now = cluster.node(other).status().term;
            assert!(now <= term + 4, "from term {term} to {now}");
            finish(cluster, load).await;
        });
    }
}

/// A leader stops sending heartbeats during a transfer. Here the target lacks an entry and the third node is down.
#[test]
fn s25_a_leader_resumes_after_a_failed_transfer() {
    simulate(async {
        let (mut cluster, leader) = booted(125, 3).await;
        let to = follower_of(&cluster, leader);
        let third = cluster
            .alive()
            .into_iter()
            .find(|id| ![leader, to].contains(id));
        cluster.kill(third.unwrap(), None);
        let node = cluster.node(leader);
        cluster.net.cut(leader, to);
        let late = tokio::spawn({
            let node = node.clone();
            async move { node.propose(put(b"late", b"1", None)).await }
        });
        sleep(Duration::from_millis(20)).await;
        assert!(node.transfer_leadership(to).await.is_err());
        cluster.net.unblock_all();
        let leader = cluster.wait_for_leader().await.unwrap();
        let written = cluster.node(leader).propose(put(b"k", b"1", None)).await;
        written.unwrap();
        // The write may succeed or fail, but it must get a response.
        let _ = late.await.unwrap();
        cluster.settle().await.unwrap();
    });
}

/// As in a CPU-throttled container, no node runs on time for two ticks in a row.
#[test]
fn constantly_stalling_nodes_elect_a_leader() {
    simulate(async {
        let (mut cluster, leader) = booted(121, 3).await;
        cluster.kill(leader, Some(CrashMode::DropUnsynced));
        let processes: Vec<_> = cluster
            .alive()
            .into_iter()
            .filter_map(|id| cluster.process(id))
            .collect();
        let begin = Instant::now();
        while cluster.leader().is_none() {
            assert!(
                begin.elapsed() < Duration::from_secs(20),
                "no leader was elected"
            );
            processes.iter().for_each(|process| process.pause());
            sleep(Duration::from_millis(85)).await;
            processes.iter().for_each(|process| process.resume());
            sleep(Duration::from_millis(15)).await;
        }
        cluster.settle().await.unwrap();
    });
}

/// The leader is paused between its read barrier and the read.
#[test]
fn s21_process_pause() {
    simulate(async {
        let (mut cluster, leader) = booted(22, 3).await;
        let old = cluster.node(leader);
        old.propose(put(b"k", b"1", None)).await.unwrap();
        take_lease(&cluster, leader).await;
        let process = cluster.process(leader).unwrap();
        let reader = old.clone();
        let read = process.spawn(async move {
            let point = reader.read_barrier(ReadLevel::Lease).await?;
            sleep(Duration::from_millis(1)).await;
            let value = point.db.get(b"k").map_err(Error::Engine)?;
            reader.confirm_lease(&point).await?;
            Ok::<_, Error>(value.map(|value| value.to_vec()))
        });
        sleep(Duration::from_micros(500)).await;
        process.pause();
        let other = follower_of(&cluster, leader);
        let begin = Instant::now();
        let written = loop {
            let write = put(b"k", b"2", None);
            match cluster.node(other).propose(write).await {
                Ok(written) => break written,
                Err(_) => assert!(begin.elapsed() < Duration::from_secs(10)),
            }
        };
        assert!(written.id.term > 1);
        process.resume();
        let read = read.await.unwrap();
        assert!(
            read.is_err() || read.as_ref().is_ok_and(|v| v.as_deref() == Some(b"2")),
            "a stale answer: {read:?}"
        );
        cluster.settle().await.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// A leader gives up its lease when it transfers leadership, however recently a quorum responded, because the next
/// leader does not wait for the lease to expire.
#[test]
fn a_leader_that_transfers_leadership_has_no_lease() {
    simulate(async {
        let (mut cluster, leader) = booted(23, 3).await;
        let old = cluster.node(leader);
        old.propose(put(b"k", b"1", None)).await.unwrap();
        take_lease(&cluster, leader).await;
        let begin = Instant::now();
        let next = follower_of(&cluster, leader);
        let transferring = tokio::spawn({
            let old = old.clone();
            async move { old.transfer_leadership(next).await }
        });
        cluster.net.set_latency(Duration::from_millis(2));
        while old.is_leader() {
            sleep(Duration::from_millis(1)).await;
        }
        // The old leader can send but not receive, so it never learns that it was replaced.
        for id in (1..=3).filter(|&id| id != leader) {
            cluster.net.cut(id, leader);
        }
        while cluster.node(next).status().role != Role::Leader {
            sleep(Duration::from_millis(1)).await;
        }
        let written = cluster.node(next).propose(put(b"k", b"2", None)).await;
        written.unwrap();
        let took = begin.elapsed();
        assert!(
            took < Duration::from_millis(500),
            "the transfer outlasted the lease"
        );
        let read = old.read_barrier(ReadLevel::Lease).await;
        let stale = read.is_ok_and(|point| point.lease_term.is_some());
        assert!(
            !stale,
            "a lease read succeeded after the leadership transfer"
        );
        let _ = transferring.await;
        cluster.settle().await.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// A leader also gives up its lease when consensus transfers leadership because it was removed from the membership. It
/// is never told about the new leader.
#[test]
fn a_leader_that_was_removed_has_no_lease() {
    simulate(async {
        let (cluster, leader) = booted(24, 3).await;
        let old = cluster.node(leader);
        old.propose(put(b"k", b"1", None)).await.unwrap();
        take_lease(&cluster, leader).await;
        let removing = tokio::spawn({
            let old = old.clone();
            async move {
                old.change_members(MemberChange::Remove([leader].into()))
                    .await
            }
        });
        let others: Vec<NodeId> = (1..=3).filter(|&id| id != leader).collect();
        let next = loop {
            let is_leader = |&&id: &&NodeId| cluster.node(id).status().role == Role::Leader;
            if let Some(&next) = others.iter().find(is_leader) {
                break next;
            }
            sleep(Duration::from_micros(100)).await;
        };
        let mut reads = 0;
        for round in 0..200_u32 {
            let value = round.to_string();
            let writer = cluster.node(next);
            let written = writer.propose(put(b"k", value.as_bytes(), None)).await;
            written.unwrap();
            // The removed node may have stopped by now.
            let read = timeout(Duration::from_millis(1), old.read_barrier(ReadLevel::Lease)).await;
            if let Ok(Ok(point)) = read
                && point.lease_term.is_some()
            {
                reads += 1;
            }
        }
        assert_eq!(
            reads, 0,
            "a lease read succeeded on a node that is not the leader"
        );
        let _ = removing.await;
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// The leader's lease depends on a follower that restarts and is then unreachable. The third node has long lost contact
/// with the leader and needs that follower's vote to win an election.
#[test]
fn a_lease_survives_a_restart_of_its_granter() {
    for seed in 25..35 {
        simulate(async {
            let (mut cluster, leader) = booted(seed, 3).await;
            let old = cluster.node(leader);
            old.propose(put(b"k", b"1", None)).await.unwrap();
            let others: Vec<NodeId> = (1..=3).filter(|&id| id != leader).collect();
            let (granter, rival) = (others[0], others[1]);
            let cut_from_leader = async |id: NodeId| {
                cluster.net.cut(leader, id);
                cluster.net.cut(id, leader);
            };
            take_lease(&cluster, leader).await;
            cut_from_leader(rival).await;
            sleep(Duration::from_secs(1)).await;
            let point = old.read_barrier(ReadLevel::Lease).await.unwrap();
            assert!(
                point.lease_term.is_some(),
                "the granter's responses keep the lease valid"
            );
            cut_from_leader(granter).await;
            cluster.kill(granter, None);
            cluster.start(granter).await.unwrap();
            let next = loop {
                let is_leader = |&&id: &&NodeId| cluster.node(id).status().role == Role::Leader;
                if let Some(&next) = others.iter().find(is_leader) {
                    break next;
                }
                sleep(Duration::from_millis(1)).await;
            };
            let written = cluster.node(next).propose(put(b"k", b"2", None)).await;
            written.unwrap();
            let read = timeout(Duration::from_millis(1), old.read_barrier(ReadLevel::Lease)).await;
            let stale = matches!(read, Ok(Ok(point)) if point.lease_term.is_some());
            assert!(!stale, "seed {seed}: two leaders, one of them by a lease");
            cluster.settle().await.unwrap();
            assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
        });
    }
}

/// A restarted node withholds its vote until any lease that it granted has expired. It votes immediately if it granted
/// none, or for a leadership transfer.
#[test]
fn a_restarted_node_votes_only_after_any_lease_has_expired() {
    simulate(async {
        let (mut cluster, leader) = booted(35, 3).await;
        fill(&cluster, leader, 5).await;
        let granter = follower_of(&cluster, leader);
        let max = cluster.settings.timing.election_max;
        // Isolate all nodes, so that they receive only this test's requests.
        for id in 1..=3 {
            cluster.partition(&[id].into());
        }
        let mut term = cluster.node(leader).status().term;
        let mut request_vote =
            async |node: firn_replica::Node, is_real_vote: bool, transfer: bool| {
                term += 1;
                let (rival_node, committed) = (9, false);
                let vote_request = VoteRequest {
                    vote: Vote {
                        term,
                        node: rival_node,
                        committed,
                    },
                    last: Some(LogId { term, index: 1000 }),
                    transfer,
                };
                let request = if is_real_vote {
                    Request::Vote(vote_request)
                } else {
                    Request::PreVote(vote_request)
                };
                match Response::decode(&node.handle(request.encode().into()).await) {
                    Ok(Response::Vote(answer)) => answer.granted,
                    other => panic!("{other:?}"),
                }
            };
        let begin = Instant::now();
        cluster.kill(granter, None);
        cluster.start(granter).await.unwrap();
        let node = cluster.node(granter);
        let started = Instant::now();
        for wait in [Duration::ZERO, max / 2, max - Duration::from_millis(1)] {
            tokio::time::sleep_until(begin + wait).await;
            assert!(
                !request_vote(node.clone(), false, false).await,
                "after {wait:?}"
            );
            assert!(
                !request_vote(node.clone(), true, false).await,
                "after {wait:?}"
            );
        }
        tokio::time::sleep_until(started + max + Duration::from_millis(2)).await;
        assert!(
            request_vote(node.clone(), false, false).await,
            "the node grants a pre-vote now"
        );
        assert_eq!(node.status().role, Role::Follower);

        // A transfer gets the vote immediately, because the old leader has given up its lease.
        cluster.kill(granter, None);
        cluster.start(granter).await.unwrap();
        let node = cluster.node(granter);
        assert!(!request_vote(node.clone(), true, false).await);
        assert!(
            request_vote(node, true, true).await,
            "leadership is transferred"
        );

        // The node voted for a candidate that it never saw as leader, so it has granted no lease.
        cluster.kill(granter, None);
        cluster.start(granter).await.unwrap();
        assert!(request_vote(cluster.node(granter), true, false).await);

        // A former leader has granted no lease.
        cluster.kill(leader, None);
        cluster.start(leader).await.unwrap();
        assert!(request_vote(cluster.node(leader), true, false).await);
    });
}

/// Leases granted before a power cut delay the next leader by at most one election timeout.
#[test]
fn a_leader_is_elected_soon_after_a_power_loss() {
    for (nodes, max) in [(1, 100), (3, 600), (5, 600)] {
        for seed in 0..20 {
            let took = simulate(async {
                let (mut cluster, leader) = booted(seed, nodes).await;
                fill(&cluster, leader, 5).await;
                for id in 1..=nodes {
                    cluster.kill(id, Some(CrashMode::DropUnsynced));
                }
                for id in 1..=nodes {
                    cluster.start(id).await.unwrap();
                }
                let begin = Instant::now();
                cluster.wait_for_leader().await.unwrap();
                begin.elapsed()
            });
            assert!(
                took < Duration::from_millis(max),
                "seed {seed}, {nodes} nodes: {took:?}"
            );
        }
    }
}

#[test]
fn s22_wallclock_jump() {
    simulate(async {
        let (mut cluster, leader) = booted(31, 3).await;
        let node = cluster.node(leader);
        let write = |key: &[u8], expires: u64| {
            let mut batch = WriteBatch::new();
            batch
                .put_expiring(NamespaceId(0), key, b"v", expires)
                .unwrap();
            Write::batch(&mut batch)
        };
        let (soon, late) = (EPOCH_MS + 8_000, EPOCH_MS + 7_200_000);
        node.propose(write(b"soon", soon)).await.unwrap();
        node.propose(write(b"late", late)).await.unwrap();
        let read = async |id: NodeId, key: &[u8]| {
            let node = cluster.node(id);
            let point = node.read_barrier(ReadLevel::Linearizable).await.unwrap();
            point.db.get(key).unwrap().is_some()
        };
        assert!(read(leader, b"soon").await);
        sleep(Duration::from_secs(10)).await;
        // The first read advances cluster time.
        for id in 1..=3 {
            assert!(!read(id, b"soon").await, "on node {id}");
            assert!(read(id, b"late").await, "on node {id}");
        }
        // Expired keys stay expired after a jump back by an hour. A key with two hours left survives a jump forward by
        // one.
        for jump in [-3_600_000_i64, 3_600_000] {
            for machine in cluster.machines.values() {
                machine.wall.store(jump, Ordering::Relaxed);
            }
            node.propose(put(b"k", b"v", None)).await.unwrap();
            read(leader, b"soon").await;
            sleep(Duration::from_secs(2)).await;
            for id in 1..=3 {
                assert!(!read(id, b"soon").await, "on node {id} after {jump}");
                assert!(read(id, b"late").await, "on node {id} after {jump}");
            }
        }
        cluster.settle().await.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

#[test]
fn s26_member_replace() {
    simulate(async {
        let (mut cluster, leader) = booted(11, 3).await;
        let load = load(&mut cluster);
        sleep(Duration::from_secs(1)).await;
        cluster.add_machine(4);
        cluster.start(4).await.unwrap();
        let node = cluster.node(leader);
        let join = MemberChange::AddLearner(4, member(4));
        change(&node, join.clone()).await;
        let retried = node.change_members(join).await;
        assert!(retried.is_err(), "a node ID cannot be reused");
        // A learner is a read replica.
        let replica = cluster.node(4);
        assert!(replica.read_barrier(ReadLevel::Linearizable).await.is_ok());
        assert_eq!(replica.status().role, Role::Learner);
        promote(&node, 4).await;
        assert_eq!(node.status().voters(), [1, 2, 3, 4].into());
        // Transfer leadership to the new node and remove the old leader.
        node.transfer_leadership(4).await.unwrap();
        assert_eq!(cluster.wait_for_leader().await.unwrap(), 4);
        let remove = || MemberChange::Remove([leader].into());
        let on_follower = node.change_members(remove()).await;
        assert!(matches!(
            on_follower,
            Err(Error::NotLeader { leader: Some(4) })
        ));
        let new = cluster.node(4);
        change(&new, remove()).await;
        assert!(!new.status().membership.nodes.contains_key(&leader));
        cluster.destroy(leader);
        // One of the three remaining nodes is down, so removing a node that the quorum needs is rejected.
        let others: Vec<NodeId> = (1..=3).filter(|&id| id != leader).collect();
        cluster.kill(others[0], None);
        sleep(Duration::from_secs(2)).await;
        let needed = MemberChange::Remove([others[1]].into());
        let refused = new.change_members(needed).await;
        assert!(
            matches!(refused, Err(Error::InvalidArgument(_))),
            "{refused:?}"
        );
        cluster.start(others[0]).await.unwrap();
        finish(cluster, load).await;
    });
}

/// The leader dies during joint consensus, and no client retries the change.
#[test]
fn s26_a_membership_change_completes_after_losing_its_leader() {
    simulate(async {
        let (mut cluster, leader) = booted(26, 3).await;
        cluster.add_machine(4);
        cluster.start(4).await.unwrap();
        let node = cluster.node(leader);
        change(&node, MemberChange::AddLearner(4, member(4))).await;
        sleep(Duration::from_millis(500)).await;
        let changing = node.clone();
        tokio::spawn(async move {
            changing
                .change_members(MemberChange::Promote([4].into()))
                .await
        });
        let is_joint = |status: firn_replica::Status| status.membership.voters.len() == 2;
        for _ in 0..10_000 {
            let follower = follower_of(&cluster, leader);
            if is_joint(cluster.node(follower).status()) {
                break;
            }
            sleep(Duration::from_micros(50)).await;
        }
        cluster.kill(leader, None);
        let begin = Instant::now();
        loop {
            let statuses = cluster.statuses();
            let are_four = |status: &firn_replica::Status| {
                status.membership.voters.len() == 1 && status.voters().len() == 4
            };
            if statuses.iter().all(are_four) {
                break;
            }
            assert!(begin.elapsed() < Duration::from_secs(10), "{statuses:?}");
            sleep(Duration::from_millis(20)).await;
        }
        cluster.settle().await.unwrap();
    });
}

#[test]
#[cfg_attr(
    debug_assertions,
    ignore = "the consensus library panics in builds with debug assertions where it refuses in others"
)]
fn s27_id_reuse() {
    simulate(async {
        let (mut cluster, leader) = booted(27, 3).await;
        let load = load(&mut cluster);
        fill(&cluster, leader, 50).await;
        // Start the directory under another node id.
        let damaged_node = follower_of(&cluster, leader);
        cluster.kill(damaged_node, None);
        let disk = cluster.machines[&damaged_node].disk.clone();
        cluster.add_machine(9);
        cluster.machines.get_mut(&9).unwrap().disk = disk.fork();
        let error = cluster.start(9).await.unwrap_err().to_string();
        assert!(
            error.contains(&format!("belongs to node {damaged_node}")),
            "{error}"
        );
        cluster.machines.remove(&9);
        // The node comes back with an empty disk, and the others continue without it.
        cluster.machines.get_mut(&damaged_node).unwrap().disk = Default::default();
        cluster.start(damaged_node).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        let leader = cluster.wait_for_leader().await.unwrap();
        assert_ne!(leader, damaged_node);
        let written = cluster.node(leader).propose(put(b"k", b"v", None)).await;
        written.unwrap();
        replace(&mut cluster, damaged_node, 4).await;
        finish(cluster, load).await;
    });
}

#[test]
#[cfg_attr(
    debug_assertions,
    ignore = "the consensus library panics in builds with debug assertions where it refuses in others"
)]
fn s28_disk_swap_rollback() {
    simulate(async {
        let (mut cluster, leader) = booted(28, 3).await;
        let load = load(&mut cluster);
        fill(&cluster, leader, 50).await;
        let damaged_node = follower_of(&cluster, leader);
        let backup = cluster.machines[&damaged_node]
            .disk
            .crash(1, CrashMode::DropUnsynced);
        fill(&cluster, leader, 50).await;
        sleep(Duration::from_millis(200)).await;
        cluster.kill(damaged_node, None);
        cluster.machines.get_mut(&damaged_node).unwrap().disk = backup;
        cluster.start(damaged_node).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        let leader = cluster.wait_for_leader().await.unwrap();
        let written = cluster.node(leader).propose(put(b"k", b"v", None)).await;
        written.unwrap();
        replace(&mut cluster, damaged_node, 4).await;
        finish(cluster, load).await;
    });
}

#[test]
fn s29_learner_never_counts() {
    simulate(async {
        let (mut cluster, leader) = booted(29, 3).await;
        for id in [4, 5] {
            cluster.add_machine(id);
            cluster.start(id).await.unwrap();
            let join = MemberChange::AddLearner(id, member(id));
            change(&cluster.node(leader), join).await;
        }
        sleep(Duration::from_millis(500)).await;
        let voters: BTreeSet<NodeId> = (1..=3).filter(|&id| id != leader).collect();
        cluster.partition(&voters);
        let written = cluster.node(leader).propose(put(b"k", b"v", None)).await;
        assert!(written.is_err(), "one voter and two learners: {written:?}");
        // An unreachable learner cannot be promoted.
        cluster.heal();
        let leader = cluster.wait_for_leader().await.unwrap();
        cluster.kill(5, None);
        fill(&cluster, leader, 1200).await;
        let node = cluster.node(leader);
        let promoted = node.change_members(MemberChange::Promote([5].into())).await;
        assert!(
            matches!(promoted, Err(Error::InvalidArgument(_))),
            "{promoted:?}"
        );
        cluster.settle().await.unwrap();
    });
}

#[test]
fn s36_follower_forward_loop() {
    simulate(async {
        let (cluster, leader) = booted(36, 3).await;
        let follower = follower_of(&cluster, leader);
        // A peer mistakes the follower for the leader.
        let request = Request::Propose(vec![put(b"k", b"v", None)]).encode();
        let answer = cluster.node(follower).handle(request.into()).await;
        let answer = Response::decode(&answer).unwrap();
        assert!(
            matches!(answer, Response::Refused(Refusal::NotLeader(Some(id))) if id == leader),
            "{answer:?}"
        );
        let request = Request::VouchedReadIndex {
            from: leader,
            term: cluster.node(leader).status().term,
            is_probe: false,
        };
        let answer = cluster.node(follower).handle(request.encode().into()).await;
        assert!(matches!(
            Response::decode(&answer).unwrap(),
            Response::Refused(_)
        ));
    });
}

/// The key space reconstructed from the changefeed.
#[derive(Default)]
struct WatchedChanges {
    next: u64,
    keys: BTreeMap<Vec<u8>, (Vec<u8>, u64)>,
}

impl WatchedChanges {
    /// Consumes a node's changefeed until `end`. Returns whether the node could serve it.
    async fn listen(&mut self, node: &firn_replica::Node, end: Instant) -> bool {
        let barrier = timeout(
            Duration::from_secs(1),
            node.read_barrier(ReadLevel::Linearizable),
        );
        let Ok(Ok(point)) = barrier.await else {
            return false;
        };
        // The watch fails if the node restarted and lost the earlier changes, or if its state is being replaced.
        let Ok(mut watch) = point.db.watch(WatchOptions::from(SeqNo(self.next))) else {
            return false;
        };
        let mut received_changes = false;
        loop {
            match watch.step() {
                Ok(WatchStep::Batch(batch)) => {
                    received_changes = true;
                    for event in batch.events() {
                        self.take(event.version.0, event.change);
                    }
                }
                Ok(WatchStep::Passed) => {}
                Ok(WatchStep::CaughtUp) if Instant::now() < end => {
                    sleep(Duration::from_millis(5)).await;
                }
                Ok(WatchStep::CaughtUp) => return true,
                Err(_) => return received_changes,
            }
        }
    }

    fn take(&mut self, version: u64, change: Change<'_>) {
        assert_eq!(version, self.next, "each version once, in order");
        self.next += 1;
        match change {
            Change::Put { key, value, .. } => {
                self.keys.insert(key.to_vec(), (value.to_vec(), version));
            }
            Change::Delete { key } => {
                self.keys.remove(key);
            }
            Change::DeleteRange { start, end } => {
                self.keys.retain(|key, _| **key < *start || **key >= *end);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn s37_changes_across_leaders() {
    simulate(async {
        let (mut cluster, mut leader) = booted(37, 3).await;
        let load = load(&mut cluster);
        let mut changes = WatchedChanges {
            next: 1,
            ..WatchedChanges::default()
        };
        let mut serving_nodes = BTreeSet::new();
        for round in 0..9 {
            let id = [leader, leader % 3 + 1, (leader + 1) % 3 + 1][round % 3];
            let node = cluster.node(id);
            let end = Instant::now() + Duration::from_millis(300);
            if changes.listen(&node, end).await {
                serving_nodes.insert(id);
            }
            drop(node);
            cluster.kill(leader, (round % 2 == 0).then_some(CrashMode::DropUnsynced));
            leader = cluster.wait_for_leader().await.unwrap();
            sleep(Duration::from_millis(100)).await;
            for id in 1..=3 {
                cluster.revive(id).await.unwrap();
            }
            // Catch up before further restarts discard the changes not yet consumed.
            let node = cluster.node(leader);
            assert!(
                changes.listen(&node, Instant::now()).await,
                "the new leader has the data"
            );
        }
        assert_eq!(serving_nodes.len(), 3, "{serving_nodes:?}");
        cluster.heal();
        load.end().await;
        cluster.settle().await.unwrap();
        let node = cluster.node(cluster.wait_for_leader().await.unwrap());
        assert!(changes.listen(&node, Instant::now()).await);
        assert!(changes.next > 100, "{} versions", changes.next);
        let db = node.db();
        let namespace = db.default_namespace();
        let mut scan = db.scan(&namespace, ScanOptions::default()).unwrap();
        let mut stored = BTreeMap::new();
        while scan.next().unwrap() {
            let entry = db.get_entry(&namespace, scan.key()).unwrap().unwrap();
            stored.insert(scan.key().to_vec(), (entry.value.to_vec(), entry.version.0));
        }
        assert!(
            stored == changes.keys,
            "{} keys and {}",
            stored.len(),
            changes.keys.len()
        );
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

#[test]
fn s38_overload() {
    simulate(async {
        let settings = Settings {
            queue_bytes: 64 << 10,
            ..Settings::default()
        };
        let (mut cluster, leader) = booted_with(38, 3, settings).await;
        let term = cluster.node(leader).status().term;
        for machine in cluster.machines.values() {
            machine.log_ms.store(100, Ordering::Relaxed);
        }
        let mut tasks = Vec::new();
        for n in 0..1000_u64 {
            let node = cluster.node(1 + n % 3);
            tasks.push(tokio::spawn(async move {
                let write = put(&n.to_le_bytes(), &[7; 1000], None);
                node.propose(write).await
            }));
        }
        let (mut done, mut overloaded) = (0, 0);
        for task in tasks {
            match task.await.unwrap() {
                Ok(_) => done += 1,
                Err(Error::Overloaded) => overloaded += 1,
                Err(_) => {}
            }
        }
        assert!(
            done > 50 && overloaded > 300,
            "{done} done, {overloaded} refused"
        );
        assert_eq!(
            cluster.node(leader).status().term,
            term,
            "overload does not cause an election"
        );
        cluster.heal();
        let written = cluster.node(leader).propose(put(b"k", b"v", None)).await;
        written.unwrap();
        cluster.settle().await.unwrap();
    });
}

#[test]
fn s40_minority_disk_loss() {
    simulate(async {
        let (mut cluster, leader) = booted(40, 5).await;
        let load = load(&mut cluster);
        fill(&cluster, leader, 200).await;
        let lost: Vec<NodeId> = (1..=5).filter(|&id| id != leader).take(2).collect();
        for &id in &lost {
            cluster.kill(id, None);
        }
        replace(&mut cluster, lost[0], 6).await;
        replace(&mut cluster, lost[1], 7).await;
        let voters = cluster
            .node(cluster.wait_for_leader().await.unwrap())
            .status()
            .voters();
        assert_eq!(voters.len(), 5);
        finish(cluster, load).await;
    });
}

#[test]
fn a_paused_node_is_reported_unreachable_and_recovers() {
    simulate(async {
        let (mut cluster, leader) = booted(50, 3).await;
        let load = load(&mut cluster);
        let process: Arc<_> = cluster.process(leader).unwrap();
        process.pause();
        sleep(Duration::from_secs(2)).await;
        let other = follower_of(&cluster, leader);
        let node = cluster.node(other);
        let write = node.propose(put(b"k", b"v", None));
        let written = timeout(Duration::from_secs(2), write).await;
        written.expect("in time").unwrap();
        process.resume();
        sleep(Duration::from_secs(1)).await;
        assert_ne!(cluster.node(leader).status().role, Role::Leader);
        let root = Path::new(firn_sim::cluster::ROOT);
        assert!(cluster.machines[&leader].disk.exists(root).unwrap());
        finish(cluster, load).await;
    });
}
