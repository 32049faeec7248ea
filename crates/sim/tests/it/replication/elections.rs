//! When followers replace their leader, and when they must not. All times are simulated.

use std::time::Duration;

use firn_io::fs::mem::CrashMode;
use firn_replica::node::LEASE_DEMAND_PERIOD;
use firn_replica::{Error, NodeId, ReadLevel, Replicator, Timing};
use firn_sim::cluster::{Cluster, Settings, put};
use tokio::time::{Instant, sleep};

use crate::scenarios::{booted_with, follower_of, simulate, take_lease};

const TIMEOUT: Duration = Duration::from_secs(1);
const HEARTBEAT: Duration = Duration::from_millis(125);
/// An election and a write take less than this.
const ELECTION: Duration = Duration::from_millis(125);

async fn started(seed: u64, nodes: u64) -> (Cluster, NodeId) {
    let settings = Settings {
        timing: Timing {
            heartbeat: HEARTBEAT,
            election_min: TIMEOUT / 2,
            election_max: TIMEOUT,
        },
        request_timeout: TIMEOUT * 10,
        ..Settings::default()
    };
    booted_with(seed, nodes, settings).await
}

async fn upgraded(seed: u64, nodes: u64) -> (Cluster, NodeId) {
    let (mut cluster, leader) = started(seed, nodes).await;
    cluster.node(leader).upgrade().await.unwrap();
    cluster.converge().await.unwrap();
    (cluster, leader)
}

/// How long a write and a read take that a follower of `leader` gets now.
async fn pause(cluster: &Cluster, leader: NodeId) -> Duration {
    let begin = Instant::now();
    let node = cluster.node(follower_of(cluster, leader));
    let write = node.propose(put(b"k", b"new", None));
    let (written, read) = tokio::join!(write, node.read_barrier(ReadLevel::Linearizable));
    written.unwrap();
    read.unwrap();
    begin.elapsed()
}

/// Puts a firewall that refuses connections between the leader and all followers.
fn refuse_all(cluster: &Cluster, leader: NodeId) {
    cluster.partition(&[leader].into());
    for id in cluster.alive() {
        cluster.net.refuse(id, leader);
    }
}

#[test]
fn a_dead_leader_is_replaced_at_once() {
    for seed in 0..10 {
        simulate(async {
            let (mut cluster, leader) = upgraded(seed, [3, 5][seed as usize % 2]).await;
            let node = cluster.node(leader);
            // Scans over shards do this, and must not cost a lease.
            node.read_barrier(ReadLevel::Unconfirmed).await.unwrap();
            sleep(HEARTBEAT * 2).await;
            cluster.kill(leader, None);
            let pause = pause(&cluster, leader).await;
            assert!(pause < ELECTION, "seed {seed}: {pause:?}");
        });
    }
}

#[test]
fn a_first_candidate_with_a_shorter_log_delays_nobody() {
    simulate(async {
        let (mut cluster, leader) = upgraded(1, 3).await;
        let behind = follower_of(&cluster, leader);
        cluster.net.cut(leader, behind);
        let write = put(b"k", b"old", None);
        cluster.node(leader).propose(write).await.unwrap();
        sleep(HEARTBEAT).await;
        cluster.net.unblock_all();
        cluster.kill(leader, None);
        assert!(pause(&cluster, leader).await < ELECTION);
        assert_ne!(cluster.leader(), Some(behind));
    });
}

#[test]
fn a_silent_leader_is_replaced_when_the_timeout_ends() {
    for seed in 0..10 {
        simulate(async {
            let (mut cluster, leader) = upgraded(seed, [3, 5][seed as usize % 2]).await;
            cluster.kill(leader, Some(CrashMode::DropUnsynced));
            let pause = pause(&cluster, leader).await;
            let expected = TIMEOUT - HEARTBEAT..TIMEOUT + ELECTION;
            assert!(expected.contains(&pause), "seed {seed}: {pause:?}");
        });
    }
}

#[test]
fn followers_that_are_no_quorum_depose_nobody() {
    for nodes in [3, 5] {
        simulate(async {
            let (mut cluster, leader) = upgraded(nodes, nodes).await;
            let term = cluster.node(leader).status().term;
            let followers = cluster.alive().into_iter().filter(|id| *id != leader);
            for follower in followers.take(nodes as usize / 2) {
                cluster.net.refuse(follower, leader);
                cluster.net.cut(follower, leader);
                cluster.net.cut(leader, follower);
            }
            sleep(TIMEOUT * 4).await;
            cluster.settle().await.unwrap();
            assert!(cluster.statuses().iter().all(|status| status.term == term));
        });
    }
}

#[test]
fn a_refused_leader_keeps_the_lease_that_it_was_promised() {
    simulate(async {
        let (cluster, leader) = upgraded(2, 3).await;
        take_lease(&cluster, leader).await;
        let old = cluster.node(leader);
        refuse_all(&cluster, leader);
        let point = old.read_barrier(ReadLevel::Lease).await.unwrap();
        assert!(pause(&cluster, leader).await < TIMEOUT + ELECTION);
        assert!(old.confirm_lease(&point).await.is_err());
    });
}

#[test]
fn a_leader_that_has_stopped_asking_for_a_lease_has_none() {
    simulate(async {
        let (cluster, leader) = upgraded(3, 3).await;
        take_lease(&cluster, leader).await;
        sleep(LEASE_DEMAND_PERIOD + TIMEOUT).await;
        refuse_all(&cluster, leader);
        assert!(pause(&cluster, leader).await < ELECTION);
        let old = cluster.node(leader);
        assert!(old.read_barrier(ReadLevel::Lease).await.is_err());
    });
}

#[test]
fn a_transfer_to_a_node_that_is_down_is_refused_and_stops_nothing() {
    simulate(async {
        let (mut cluster, leader) = upgraded(5, 3).await;
        let down = follower_of(&cluster, leader);
        cluster.kill(down, None);
        let node = cluster.node(leader);
        let before = node.leadership();
        let (result, pause) = tokio::join!(node.transfer_leadership(down), pause(&cluster, leader));
        assert!(
            matches!(result, Err(Error::InvalidArgument(_))),
            "{result:?}"
        );
        assert!(pause < ELECTION);
        assert_eq!(node.leadership(), before);
    });
}
