//! Snapshots on disks that hold the data, but not two copies of it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use firn_io::Env;
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::Rng;
use firn_replica::message::{Request, Response, VoteRequest};
use firn_replica::types::Vote;
use firn_replica::{LogId, Node, NodeId, Replicator, Write, adopt};
use firn_sim::cluster::{Cluster, ROOT, Settings, member, put};
use tokio::time::{Instant, sleep};

use crate::scenarios::{booted_with, follower_of, simulate};

const KEYS: u32 = 100;
const VALUE_BYTES: usize = 20_000;
const DATA_BYTES: u64 = KEYS as u64 * VALUE_BYTES as u64;
const STEP: Duration = Duration::from_millis(100);

pub(super) fn random_put(rng: &mut Rng, key: u32, bytes: usize) -> Write {
    let mut value = vec![0; bytes];
    rng.fill_bytes(&mut value);
    put(format!("key{key:05}").as_bytes(), &value, None)
}

async fn overwrite_all(cluster: &mut Cluster, via: NodeId) {
    for key in 0..KEYS {
        let write = random_put(&mut cluster.rng, key, VALUE_BYTES);
        cluster.node(via).propose(write).await.unwrap();
    }
}

fn blob_bytes(disk: &MemFs) -> u64 {
    let is_blob = |path: &Path| path.extension().is_some_and(|it| it == "blob");
    let blobs = disk.files().into_iter().filter(|path| is_blob(path));
    let sizes = blobs.map(|path| disk.read_file(&path).unwrap().len() as u64);
    sizes.sum()
}

/// Returns a cluster with its leader, and a stopped follower whose data is outdated and no longer covered by the log.
async fn with_outdated_follower(seed: u64) -> (Cluster, NodeId, NodeId) {
    let settings = Settings {
        memtable_bytes: 64 << 10,
        ..Settings::default()
    };
    let (mut cluster, leader) = booted_with(seed, 3, settings).await;
    let follower = follower_of(&cluster, leader);
    overwrite_all(&mut cluster, leader).await;
    cluster.converge().await.unwrap();
    cluster.kill(follower, None);
    overwrite_all(&mut cluster, leader).await;
    // Let compactions drop the old values, and the leader purge its log.
    sleep(Duration::from_secs(60)).await;
    (cluster, leader, follower)
}

/// Starts the follower with room for half of a snapshot, and waits until it has decided to discard its data.
async fn start_without_room(cluster: &mut Cluster, follower: NodeId) -> Node {
    let disk = &cluster.machines[&follower].disk;
    disk.set_capacity(disk.used_bytes() + DATA_BYTES / 2);
    cluster.start(follower).await.unwrap();
    let node = cluster.node(follower);
    for _ in 0..200 {
        if node.must_discard_data() {
            return node;
        }
        sleep(STEP).await;
    }
    panic!("the follower keeps its data: {:?}", node.status());
}

async fn grants_vote(node: &Node, candidate: NodeId, term: u64, last: Option<LogId>) -> bool {
    let request = Request::Vote(VoteRequest {
        vote: Vote {
            term,
            node: candidate,
            committed: false,
        },
        last,
        transfer: false,
    });
    let answer = node.handle(Bytes::from(request.encode())).await;
    match Response::decode(&answer).unwrap() {
        Response::Vote(answer) => answer.granted,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_installed_snapshot_frees_the_old_state() {
    simulate(async {
        let (mut cluster, _, follower) = with_outdated_follower(1).await;
        cluster.start(follower).await.unwrap();
        cluster.converge().await.unwrap();
        let stored_bytes = blob_bytes(&cluster.machines[&follower].disk);
        assert!(stored_bytes < DATA_BYTES * 3 / 2, "{stored_bytes}");
    });
}

#[test]
fn a_follower_catches_up_without_room_for_two_copies() {
    simulate(async {
        let (mut cluster, _, follower) = with_outdated_follower(2).await;
        start_without_room(&mut cluster, follower).await;
        cluster.converge().await.unwrap();
        assert!(!cluster.node(follower).has_discarded_data());
        // The directory is an ordinary one again, which the last release can read.
        let home = Path::new(ROOT).join("HOME");
        let home = cluster.machines[&follower].disk.read_file(&home).unwrap();
        assert!(home[b"FIRNHOME".len()] < 4);
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

#[test]
fn a_follower_keeps_its_data_if_the_snapshot_would_not_fit_anyway() {
    simulate(async {
        let (mut cluster, leader, follower) = with_outdated_follower(3).await;
        for key in KEYS..3 * KEYS {
            let write = random_put(&mut cluster.rng, key, VALUE_BYTES);
            cluster.node(leader).propose(write).await.unwrap();
        }
        // Let the leader purge its log, so that it offers no snapshot from before these keys.
        sleep(Duration::from_secs(10)).await;
        let disk = &cluster.machines[&follower].disk;
        disk.set_capacity(disk.used_bytes() + DATA_BYTES / 2);
        cluster.start(follower).await.unwrap();
        sleep(Duration::from_secs(20)).await;
        let node = cluster.node(follower);
        assert_eq!(node.status().failure, None);
        assert!(node.db().get(b"key00000").unwrap().is_some());
    });
}

#[test]
fn a_leader_compacts_for_a_follower_without_room_for_its_garbage() {
    simulate(async {
        let (mut cluster, leader, follower) = with_outdated_follower(7).await;
        // Readers keep the overwritten values in the leader's files.
        let db = cluster.node(leader).db();
        let mut readers = Vec::new();
        for _ in 0..2 {
            readers.push(db.snapshot());
            overwrite_all(&mut cluster, leader).await;
        }
        sleep(Duration::from_secs(10)).await;
        let disk = &cluster.machines[&follower].disk;
        disk.set_capacity(disk.used_bytes() + DATA_BYTES / 2);
        cluster.start(follower).await.unwrap();
        let newest = cluster.node(leader).status().applied;
        sleep(Duration::from_secs(5)).await;
        assert!(cluster.node(follower).status().applied < newest);

        drop(readers);
        sleep(Duration::from_secs(20)).await;
        assert!(cluster.node(follower).status().applied >= newest);
        cluster.converge().await.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

#[test]
fn a_leader_makes_no_snapshot_for_an_absent_follower() {
    simulate(async {
        let (cluster, leader, _) = with_outdated_follower(8).await;
        let disk = &cluster.machines[&leader].disk;
        let snapshots = Path::new(ROOT).join("snapshots");
        for _ in 0..100 {
            let files = disk.files();
            assert!(!files.iter().any(|path| path.starts_with(&snapshots)));
            sleep(STEP).await;
        }
    });
}

/// Overwrites more than half of each disk without a pause, while a follower needs a snapshot. No write may fail.
/// Returns whether the follower has caught up with those writes in `seconds` of simulated time.
async fn catches_up_beside_a_writer(transfer_rate: u64, seconds: u64) -> bool {
    const DISK_BYTES: u64 = 48 << 20;
    const LIVE_KEYS: u32 = 280;
    const LARGE_VALUE_BYTES: usize = 100_000;
    let settings = Settings {
        memtable_bytes: 4 << 20,
        segment_bytes: 1 << 20,
        log_bytes: 256 << 20,
        request_timeout: Duration::from_secs(20),
        compare_every: u64::MAX,
        transfer_rate,
        ..Settings::default()
    };
    let (mut cluster, leader) = booted_with(9, 3, settings).await;
    for machine in cluster.machines.values() {
        machine.disk.set_capacity(DISK_BYTES);
        machine.work_ms.store(10, Ordering::Relaxed);
    }
    let follower = follower_of(&cluster, leader);
    cluster.kill(follower, None);
    let node = cluster.node(leader);
    for key in 0..LIVE_KEYS {
        let write = random_put(&mut cluster.rng, key, LARGE_VALUE_BYTES);
        node.propose(write).await.unwrap();
    }
    cluster.start(follower).await.unwrap();
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(seconds) {
        let applied = node.status().applied;
        let key = cluster.rng.index(LIVE_KEYS as usize) as u32;
        let write = random_put(&mut cluster.rng, key, LARGE_VALUE_BYTES);
        node.propose(write).await.unwrap();
        if cluster.node(follower).status().applied >= applied {
            return true;
        }
    }
    false
}

/// The files of a snapshot stay on the leader's disk, although compactions replace them.
#[test]
fn a_follower_catches_up_while_the_leader_is_short_of_space() {
    simulate(async {
        assert!(catches_up_beside_a_writer(1 << 20, 150).await);
    });
}

#[test]
fn a_hopeless_transfer_makes_no_write_fail() {
    simulate(async {
        assert!(!catches_up_beside_a_writer(1 << 10, 60).await);
    });
}

/// An empty log would vote for anybody, and twice in one term.
#[test]
fn a_node_that_has_discarded_its_data_keeps_its_promises() {
    simulate(async {
        let (mut cluster, leader, follower) = with_outdated_follower(4).await;
        let node = start_without_room(&mut cluster, follower).await;
        let before = node.status();
        let newest = cluster.node(leader).status().applied;
        cluster.partition(&[follower].into());
        node.shutdown().await.unwrap();
        for _ in 0..2 {
            cluster.kill(follower, Some(CrashMode::DropUnsynced));
            cluster.start(follower).await.unwrap();
        }
        // Wait until the lease that it may have promised has ended.
        sleep(Duration::from_secs(5)).await;

        let node = cluster.node(follower);
        assert!(node.has_discarded_data());
        assert_eq!(node.status().last_index, None);
        assert_eq!(node.status().term, before.term);
        let term = before.term + 1;
        assert!(!grants_vote(&node, leader, term, None).await);
        assert!(!grants_vote(&node, leader, term, before.applied).await);
        assert!(grants_vote(&node, leader, term, newest).await);
        let alone = [(follower, member(follower))].into();
        assert!(node.initialize(alone).await.is_err());
    });
}

#[test]
fn a_node_that_has_discarded_its_data_cannot_recover_the_cluster() {
    simulate(async {
        let (mut cluster, _, follower) = with_outdated_follower(5).await;
        let node = start_without_room(&mut cluster, follower).await;
        node.shutdown().await.unwrap();
        cluster.kill(follower, None);
        let disk = cluster.machines[&follower].disk.clone();
        let env = Env {
            fs: Arc::new(disk),
            ..Env::os(2)
        };
        let options = firn_engine::Options::default();
        let refused = adopt::recover(&env, &env, Path::new(ROOT), follower, &options);
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("has discarded"), "{refused}");
    });
}

/// The disk fails after each number of operations of the shutdown, and then loses power.
#[test]
fn a_crash_while_a_node_discards_its_data_leaves_the_old_data_or_none() {
    simulate(async {
        let (mut cluster, _, follower) = with_outdated_follower(6).await;
        let outdated = cluster.machines[&follower].disk.fork();
        for operations in 0.. {
            cluster.machines.get_mut(&follower).unwrap().disk = outdated.fork();
            let node = start_without_room(&mut cluster, follower).await;
            let faults = cluster.faults(follower).unwrap();
            faults.fail_from(faults.op_count() + operations);
            let is_complete = node.shutdown().await.is_ok();
            cluster.kill(follower, Some(CrashMode::DropUnsynced));

            cluster.partition(&[follower].into());
            cluster.start(follower).await.unwrap();
            let node = cluster.node(follower);
            let has_data = node.db().get(b"key00000").unwrap().is_some();
            assert_ne!(has_data, node.has_discarded_data(), "{operations}");
            cluster.kill(follower, None);
            cluster.net.unblock_all();
            if is_complete {
                assert!(!has_data);
                break;
            }
        }
        cluster.start(follower).await.unwrap();
        cluster.converge().await.unwrap();
    });
}
