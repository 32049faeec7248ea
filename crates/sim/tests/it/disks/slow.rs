//! Scenarios with disks that are slow or have stopped, and with nodes that lose the lead.

use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::fs::mem::CrashMode;
use firn_replica::{Error, NodeId, ReadLevel, Replicator, Role};
use firn_sim::cluster::{Cluster, Settings, put};
use tokio::time::{Instant, sleep};

use crate::scenarios::{booted, booted_with, fill, follower_of, simulate};

const FOR_GOOD: Duration = Duration::from_secs(3600);

/// Writes through a node for `time`. Every write must succeed.
async fn write_for(cluster: &Cluster, via: NodeId, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        let write = put(b"key", &[7; 1000], None);
        cluster.node(via).propose(write).await.unwrap();
        sleep(Duration::from_millis(20)).await;
    }
}

#[track_caller]
fn assert_names_the_disk<T: std::fmt::Debug>(result: Result<T, Error>, node: NodeId) {
    let error = result.unwrap_err();
    assert!(matches!(error, Error::SlowDisk(_)), "{error}");
    assert!(error.to_string().contains(&node.to_string()), "{error}");
}

#[test]
fn a_leader_whose_disk_stops_hands_over_and_stays_away_until_it_is_well() {
    simulate(async {
        let (mut cluster, old) = booted(1, 3).await;
        let via = follower_of(&cluster, old);
        cluster.stop_disk(old, FOR_GOOD);
        write_for(&cluster, via, Duration::from_secs(3)).await;
        let new = cluster.leader().unwrap();
        assert_ne!(new, old);

        let sick = cluster.node(old);
        assert!(sick.disk_health().is_sick);
        assert_eq!(sick.status().role, Role::Follower);
        assert_names_the_disk(sick.propose(put(b"k", b"v", None)).await, old);
        assert_names_the_disk(sick.read_barrier(ReadLevel::Linearizable).await, old);
        let refused = cluster.node(new).transfer_leadership(old).await;
        assert!(
            matches!(refused, Err(Error::InvalidArgument(_))),
            "{refused:?}"
        );
        assert_ne!(cluster.node(new).successor(), Some(old));

        cluster.heal();
        sleep(Duration::from_secs(12)).await;
        assert_eq!(sick.disk_health().problem(), None);
        assert_eq!(cluster.leader(), Some(new));
        cluster.node(new).transfer_leadership(old).await.unwrap();
        cluster.settle().await.unwrap();
    });
}

#[test]
fn if_all_disks_stop_the_leader_stays_and_says_why_writes_fail() {
    simulate(async {
        let (mut cluster, leader) = booted(2, 3).await;
        let via = follower_of(&cluster, leader);
        fill(&cluster, leader, 1).await;
        sleep(Duration::from_millis(200)).await;
        let term = cluster.node(leader).status().term;
        for id in 1..=3 {
            cluster.stop_disk(id, FOR_GOOD);
        }
        let first = cluster.node(leader).propose(put(b"k", b"v", None)).await;
        assert!(matches!(first, Err(Error::Unknown(_))), "{first:?}");
        sleep(Duration::from_secs(5)).await;
        for id in [leader, via] {
            let node = cluster.node(id);
            assert!(node.disk_health().is_stalled() && !node.disk_health().is_sick);
            assert_names_the_disk(node.propose(put(b"k", b"v", None)).await, leader);
            node.read_barrier(ReadLevel::Linearizable).await.unwrap();
        }
        cluster.heal();
        cluster.settle().await.unwrap();
        assert_eq!(cluster.node(leader).status().term, term);
    });
}

#[test]
fn a_stalled_follower_that_lags_refuses_reads_soon_although_another_has_stalled() {
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
    simulate(async {
        let settings = Settings {
            request_timeout: REQUEST_TIMEOUT,
            ..Settings::default()
        };
        let (cluster, leader) = booted_with(7, 3, settings).await;
        let lagging = follower_of(&cluster, leader);
        let other = (1..=3).find(|id| ![leader, lagging].contains(id)).unwrap();
        cluster.stop_disk(lagging, FOR_GOOD);
        write_for(&cluster, leader, Duration::from_secs(3)).await;
        cluster.stop_disk(other, FOR_GOOD);
        let write = put(b"k", b"v", None);
        cluster.node(leader).propose(write).await.unwrap_err();
        let node = cluster.node(lagging);
        assert!(node.disk_health().is_stalled() && !node.disk_health().is_sick);
        let begin = Instant::now();
        assert_names_the_disk(node.read_barrier(ReadLevel::Linearizable).await, lagging);
        // The time is simulated.
        assert!(begin.elapsed() < REQUEST_TIMEOUT / 10);
    });
}

#[test]
fn an_election_ends_although_syncs_take_longer_than_its_timeout() {
    for seed in 0..4 {
        simulate(async {
            let settings = Settings {
                request_timeout: Duration::from_secs(30),
                ..Settings::default()
            };
            let (mut cluster, old) = booted_with(seed, 3, settings).await;
            let via = cluster.node(follower_of(&cluster, old));
            for machine in cluster.machines.values() {
                machine.log_ms.store(1500, Ordering::Relaxed);
            }
            let term = via.status().term;
            cluster.kill(old, (seed % 2 == 0).then_some(CrashMode::DropUnsynced));
            sleep(Duration::from_secs(20)).await;
            via.propose(put(b"k", b"v", None)).await.unwrap();
            assert!(via.status().term <= term + 5, "{:?}", via.status());
        });
    }
}

#[test]
fn beside_a_dead_node_a_stalled_one_is_named_and_still_serves_reads() {
    simulate(async {
        let (mut cluster, leader) = booted(6, 3).await;
        fill(&cluster, leader, 1).await;
        sleep(Duration::from_millis(500)).await;
        let stalled = follower_of(&cluster, leader);
        let dead = (1..=3).find(|id| ![leader, stalled].contains(id)).unwrap();
        cluster.kill(dead, None);
        cluster.stop_disk(stalled, FOR_GOOD);
        let write = || put(b"k", b"v", None);
        cluster.node(leader).propose(write()).await.unwrap_err();
        sleep(Duration::from_secs(5)).await;
        // No quorum is faster, so the node is not sick.
        assert!(!cluster.node(stalled).disk_health().is_sick);
        for id in [leader, stalled] {
            let node = cluster.node(id);
            assert_names_the_disk(node.propose(write()).await, stalled);
            node.read_barrier(ReadLevel::Linearizable).await.unwrap();
        }
    });
}

#[test]
fn slow_flushes_hold_up_writes_but_no_read() {
    simulate(async {
        let settings = Settings {
            request_timeout: Duration::from_secs(10),
            ..Settings::default()
        };
        let (cluster, leader) = booted_with(3, 1, settings).await;
        let node = cluster.node(leader);
        fill(&cluster, leader, 1).await;
        cluster.machines[&leader]
            .work_ms
            .store(600, Ordering::Relaxed);
        let writer = node.clone();
        let writing = tokio::spawn(async move {
            for _ in 0..100 {
                writer.propose(put(b"key", &[7; 4000], None)).await.unwrap();
            }
        });
        while !writing.is_finished() {
            let begin = Instant::now();
            node.read_barrier(ReadLevel::Linearizable).await.unwrap();
            // Simulated time passes only while the read waits for something.
            assert!(begin.elapsed() < Duration::from_millis(10));
            sleep(Duration::from_millis(7)).await;
        }
        writing.await.unwrap();
        let stats = node.stats();
        assert!(
            stats.stalls > 0 && stats.stall_micros > 1_000_000,
            "{stats:?}"
        );
    });
}

#[test]
fn a_write_for_another_node_is_not_forwarded() {
    simulate(async {
        let (cluster, leader) = booted(4, 3).await;
        let follower = cluster.node(follower_of(&cluster, leader));
        let refused = follower.propose_as_leader(put(b"k", b"v", None)).await;
        assert!(
            matches!(refused, Err(Error::NotLeader { .. })),
            "{refused:?}"
        );
        let node = cluster.node(leader);
        node.propose_as_leader(put(b"k", b"v", None)).await.unwrap();
    });
}

#[test]
fn a_node_that_was_frozen_gives_its_clients_time_to_leave() {
    simulate(async {
        let (cluster, old) = booted(5, 3).await;
        let (frozen, process) = (cluster.node(old), cluster.process(old).unwrap());
        let via = cluster.node(follower_of(&cluster, old));
        process.pause();
        sleep(Duration::from_secs(2)).await;
        via.propose(put(b"k", b"new", None)).await.unwrap();
        process.resume();
        // The front end finds the request in its socket, and then notices that the client has left.
        let stale = frozen.propose(put(b"k", b"old", None));
        assert!(frozen.is_interrupted());
        let outcome = tokio::time::timeout(Duration::from_millis(100), stale).await;
        assert!(!matches!(outcome, Ok(Ok(_))), "{outcome:?}");
        sleep(Duration::from_secs(1)).await;
        assert!(!frozen.is_interrupted());
        assert_eq!(via.db().get(b"k").unwrap().as_deref(), Some(&b"new"[..]));
    });
}
