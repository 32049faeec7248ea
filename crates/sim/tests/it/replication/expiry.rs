//! TTLs under wall-clock skew and jumps.

use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_replica::{MemberChange, NodeId, Outcome, ReadLevel, Replicator};
use firn_sim::cluster::{Cluster, put};
use firn_sim::locks::acquire;
use tokio::time::sleep;

use crate::scenarios::{booted, follower_of, simulate};

const HOUR_MS: i64 = 3_600_000;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn set_wall(cluster: &Cluster, id: NodeId, ahead_ms: i64) {
    cluster.machines[&id]
        .wall
        .store(ahead_ms, Ordering::Relaxed);
}

/// Tries to acquire a lock through node `id` and returns whether that succeeded.
async fn try_acquire(cluster: &Cluster, id: NodeId, name: u8, ttl: Duration) -> bool {
    let node = cluster.node(id);
    let written = node.propose(acquire(&node, name, ttl)).await.unwrap();
    matches!(written.outcome, Outcome::Written { .. })
}

/// Whether a read on node `id` finds the lock held.
async fn is_held(cluster: &Cluster, id: NodeId, name: u8, level: ReadLevel) -> bool {
    let point = cluster.node(id).read_barrier(level).await.unwrap();
    let key = format!("lock.{name}");
    point.db.get(key.as_bytes()).unwrap().is_some()
}

async fn is_taken(cluster: &Cluster, id: NodeId, name: u8) -> bool {
    is_held(cluster, id, name, ReadLevel::Linearizable).await
}

/// Stops all nodes for `pause`, restarts them and returns the new leader.
async fn restart(cluster: &mut Cluster, pause: Duration) -> NodeId {
    let ids = cluster.alive();
    ids.iter().for_each(|&id| cluster.kill(id, None));
    sleep(pause).await;
    for id in ids {
        cluster.start(id).await.unwrap();
    }
    cluster.wait_for_leader().await.unwrap()
}

#[test]
fn a_lock_ttl_is_the_same_through_every_node() {
    simulate(async {
        let (cluster, leader) = booted(61, 3).await;
        let follower = follower_of(&cluster, leader);
        for (name, ahead) in [-HOUR_MS, -5_000, 5_000, 60_000, HOUR_MS]
            .into_iter()
            .enumerate()
        {
            let name = name as u8;
            set_wall(&cluster, follower, ahead);
            assert!(
                try_acquire(&cluster, follower, name, seconds(3)).await,
                "{ahead}"
            );
            assert!(
                !try_acquire(&cluster, follower, name, seconds(3)).await,
                "{ahead}"
            );
            sleep(Duration::from_millis(2500)).await;
            for id in 1..=3 {
                assert!(
                    !try_acquire(&cluster, id, name, seconds(3)).await,
                    "{ahead}"
                );
                assert!(is_taken(&cluster, id, name).await, "{ahead}");
            }
            sleep(seconds(1)).await;
            assert!(
                try_acquire(&cluster, leader, name, seconds(3)).await,
                "{ahead}"
            );
        }
    });
}

#[test]
fn a_brief_clock_jump_on_the_leader_expires_nothing() {
    simulate(async {
        let (mut cluster, leader) = booted(62, 3).await;
        assert!(try_acquire(&cluster, leader, 0, seconds(180)).await);
        set_wall(&cluster, leader, HOUR_MS);
        for _ in 0..3 {
            let write = put(b"k", b"v", None);
            cluster.node(leader).propose(write).await.unwrap();
            sleep(seconds(1)).await;
        }
        assert!(is_taken(&cluster, leader, 0).await);
        set_wall(&cluster, leader, 0);
        assert!(try_acquire(&cluster, leader, 1, seconds(180)).await);
        let leader = restart(&mut cluster, seconds(1)).await;
        sleep(seconds(165)).await;
        assert!(is_taken(&cluster, leader, 0).await);
        assert!(!try_acquire(&cluster, leader, 1, seconds(180)).await);
        sleep(seconds(25)).await;
        assert!(!is_taken(&cluster, leader, 0).await);
        assert!(try_acquire(&cluster, leader, 1, seconds(180)).await);
    });
}

/// In a single-node cluster, that node's clock is the quorum's clock.
#[test]
fn a_clock_correction_changes_ttls_only_slightly() {
    simulate(async {
        for correction in [-HOUR_MS, HOUR_MS] {
            let (cluster, leader) = booted(63, 1).await;
            assert!(try_acquire(&cluster, leader, 0, seconds(500)).await);
            set_wall(&cluster, leader, correction);
            assert!(try_acquire(&cluster, leader, 1, seconds(500)).await);
            sleep(seconds(480)).await;
            assert!(is_taken(&cluster, leader, 0).await, "{correction}");
            assert!(is_taken(&cluster, leader, 1).await, "{correction}");
            sleep(seconds(40)).await;
            assert!(!is_taken(&cluster, leader, 0).await, "{correction}");
            assert!(!is_taken(&cluster, leader, 1).await, "{correction}");
        }
    });
}

/// Cluster time is an hour ahead, as left by a previous build's leader with a fast clock.
#[test]
fn ttls_stay_accurate_while_cluster_time_is_ahead() {
    simulate(async {
        let (mut cluster, _) = booted(64, 3).await;
        for id in 1..=3 {
            set_wall(&cluster, id, HOUR_MS);
        }
        let leader = restart(&mut cluster, seconds(1)).await;
        let write = put(b"k", b"v", None);
        cluster.node(leader).propose(write).await.unwrap();
        for id in 1..=3 {
            set_wall(&cluster, id, 0);
        }
        for _ in 0..2 {
            let leader = restart(&mut cluster, seconds(1)).await;
            let (name, ttl) = (leader as u8, seconds(100));
            assert!(try_acquire(&cluster, leader, name, ttl).await);
            sleep(seconds(95)).await;
            assert!(!try_acquire(&cluster, leader, name, ttl).await);
            sleep(seconds(10)).await;
            assert!(!is_taken(&cluster, leader, name).await);
        }
    });
}

#[test]
fn a_full_restart_takes_the_time_from_a_quorum_of_clocks() {
    simulate(async {
        for (seed, wrong) in [(65, HOUR_MS), (66, -HOUR_MS)] {
            let (mut cluster, leader) = booted(seed, 3).await;
            assert!(try_acquire(&cluster, leader, 0, seconds(60)).await);
            assert!(try_acquire(&cluster, leader, 1, seconds(180)).await);
            set_wall(&cluster, leader, wrong);
            let leader = restart(&mut cluster, seconds(90)).await;
            assert!(!is_taken(&cluster, leader, 0).await, "{wrong}");
            assert!(is_taken(&cluster, leader, 1).await, "{wrong}");
        }
    });
}

/// Cluster time restarts behind, because one of only two running nodes has a slow clock. It must not jump forward when
/// all three restart.
#[test]
fn a_second_full_restart_expires_no_lock() {
    simulate(async {
        let (mut cluster, leader) = booted(69, 3).await;
        assert!(try_acquire(&cluster, leader, 0, seconds(10)).await);
        for id in 1..=3 {
            cluster.kill(id, None);
        }
        sleep(seconds(90)).await;
        set_wall(&cluster, 1, -60_000);
        for id in 1..=2 {
            cluster.start(id).await.unwrap();
        }
        let leader = cluster.wait_for_leader().await.unwrap();
        assert!(try_acquire(&cluster, leader, 1, seconds(40)).await);
        cluster.start(3).await.unwrap();
        let leader = restart(&mut cluster, seconds(20)).await;
        assert!(is_taken(&cluster, leader, 1).await);
        sleep(seconds(22)).await;
        assert!(!is_taken(&cluster, leader, 1).await, "the pause counted");
    });
}

#[test]
fn a_new_leader_continues_cluster_time() {
    simulate(async {
        let (mut cluster, first) = booted(67, 3).await;
        for id in 1..=3 {
            set_wall(&cluster, id, id as i64 * HOUR_MS);
        }
        assert!(try_acquire(&cluster, first, 0, seconds(60)).await);
        sleep(seconds(10)).await;
        let mut leader = first;
        // Restart each leader in turn, so that no node remembers the cluster time from the start.
        for _ in 0..4 {
            cluster.kill(leader, None);
            let next = cluster.wait_for_leader().await.unwrap();
            cluster.start(leader).await.unwrap();
            sleep(seconds(10)).await;
            assert!(is_taken(&cluster, next, 0).await);
            leader = next;
        }
        sleep(seconds(12)).await;
        assert!(!is_taken(&cluster, leader, 0).await);
    });
}

/// Also covers the first read after a long idle period, and reads that contact no quorum.
#[test]
fn expired_keys_are_invisible_to_every_reader() {
    simulate(async {
        let (cluster, leader) = booted(68, 3).await;
        let follower = follower_of(&cluster, leader);
        for (name, level) in [ReadLevel::Linearizable, ReadLevel::Lease]
            .into_iter()
            .enumerate()
        {
            for id in [leader, follower] {
                let name = (10 * id) as u8 + name as u8;
                assert!(try_acquire(&cluster, id, name, seconds(5)).await);
                assert!(is_held(&cluster, id, name, level).await);
                sleep(seconds(8)).await;
                assert!(!is_held(&cluster, id, name, level).await, "{level:?}");
            }
        }
        assert!(try_acquire(&cluster, leader, 0, seconds(5)).await);
        sleep(seconds(60)).await;
        let held = is_held(&cluster, follower, 0, ReadLevel::Stale).await;
        assert!(!held, "time advances without reads");
    });
}

#[test]
fn a_learner_knows_cluster_time() {
    simulate(async {
        let (mut cluster, leader) = booted(71, 3).await;
        let learner = follower_of(&cluster, leader);
        let demote = MemberChange::Demote([learner].into());
        cluster.node(leader).change_members(demote).await.unwrap();
        assert!(try_acquire(&cluster, leader, 0, seconds(500)).await);
        cluster.kill(learner, None);
        set_wall(&cluster, learner, HOUR_MS);
        cluster.start(learner).await.unwrap();
        sleep(seconds(10)).await;
        let estimate_ms = cluster.node(learner).known_time_ms().unwrap();
        assert!(estimate_ms.abs_diff(cluster.node(leader).time_ms()) < 100);
    });
}

/// Probes all nodes as servers do, and returns the number of new log entries.
async fn entries_while_probing(cluster: &Cluster, leader: NodeId, time: Duration) -> u64 {
    let last_index = || cluster.node(leader).status().last_index.unwrap();
    let before = last_index();
    for _ in 0..2 * time.as_secs() {
        for id in cluster.alive() {
            cluster.node(id).probe_reads().await.unwrap();
        }
        sleep(seconds(1) / 2).await;
    }
    last_index() - before
}

#[test]
fn probes_between_many_deadlines_write_only_for_stale_reads() {
    simulate(async {
        let (cluster, leader) = booted(61, 3).await;
        let follower = follower_of(&cluster, leader);
        // The first deadlines are the closest, so they are merged.
        for (name, ttl) in [1, 75, 85, 1_000].into_iter().enumerate() {
            assert!(try_acquire(&cluster, leader, name as u8, seconds(ttl)).await);
        }
        for name in 10..50 {
            let ttl = seconds(10_000 * u64::from(name));
            assert!(try_acquire(&cluster, leader, name, ttl).await);
        }
        entries_while_probing(&cluster, leader, seconds(10)).await;
        let idle = entries_while_probing(&cluster, leader, seconds(60)).await;
        assert!(idle <= 3, "{idle} entries");
        assert!(is_held(&cluster, follower, 2, ReadLevel::Stale).await);
        entries_while_probing(&cluster, leader, seconds(18)).await;
        assert!(!is_held(&cluster, follower, 2, ReadLevel::Stale).await);
    });
}
