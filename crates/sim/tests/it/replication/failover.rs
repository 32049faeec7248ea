//! A write whose response is lost is applied once, and gets its real outcome.

use std::time::Duration;

use firn_engine::Condition;
use firn_io::fs::mem::CrashMode;
use firn_replica::request_id::Slots;
use firn_replica::{Error, NodeId, Outcome, Replicator, Result, Write, Written};
use firn_sim::cluster::{Cluster, put};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::scenarios::{booted, fill, follower_of, simulate};

async fn upgraded(seed: u64) -> (Cluster, NodeId) {
    let (mut cluster, leader) = booted(seed, 3).await;
    cluster.node(leader).upgrade().await.unwrap();
    cluster.converge().await.unwrap();
    (cluster, leader)
}

/// Starts a write whose condition would fail the second time.
fn create(cluster: &Cluster, via: NodeId) -> JoinHandle<Result<Written>> {
    let node = cluster.node(via);
    tokio::spawn(async move { node.propose(put(b"k", b"v", Some(Condition::Absent))).await })
}

async fn assert_created(mut cluster: Cluster, write: JoinHandle<Result<Written>>) {
    let outcome = write.await.unwrap().unwrap().outcome;
    cluster.settle().await.unwrap();
    let db = cluster.node(1).db();
    let entry = db.get_entry(&db.default_namespace(), b"k");
    let version = entry.unwrap().unwrap().version;
    assert_eq!(
        outcome,
        Outcome::Written {
            first: version,
            last: version
        }
    );
    assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
}

#[test]
fn a_write_through_a_follower_survives_the_death_of_the_leader_at_any_moment() {
    for millis in 0..10 {
        simulate(async {
            let (mut cluster, leader) = upgraded(millis).await;
            let write = create(&cluster, follower_of(&cluster, leader));
            sleep(Duration::from_millis(millis)).await;
            cluster.kill(leader, Some(CrashMode::DropUnsynced));
            cluster.start(leader).await.unwrap();
            assert_created(cluster, write).await;
        });
    }
}

#[test]
fn a_write_on_a_deposed_leader_is_only_delayed() {
    for millis in 0..5 {
        simulate(async {
            let (cluster, old) = upgraded(millis).await;
            let write = create(&cluster, old);
            sleep(Duration::from_millis(millis)).await;
            cluster.partition(&[old].into());
            fill(&cluster, follower_of(&cluster, old), 1).await;
            cluster.heal();
            assert_created(cluster, write).await;
        });
    }
}

#[test]
fn a_write_that_cannot_be_settled_is_not_refused() {
    simulate(async {
        let (cluster, leader) = upgraded(1).await;
        let via = follower_of(&cluster, leader);
        for other in cluster.alive() {
            cluster.net.cut(other, via);
        }
        let result = create(&cluster, via).await.unwrap();
        assert!(matches!(result, Err(Error::Unknown(_))), "{result:?}");
        assert!(cluster.node(leader).db().get(b"k").unwrap().is_some());
    });
}

/// The invariant checker compares the outcomes on all nodes.
#[test]
fn receipts_outlast_the_log_restarts_and_a_snapshot() {
    simulate(async {
        let (mut cluster, leader) = upgraded(2).await;
        let behind = follower_of(&cluster, leader);
        cluster.kill(behind, None);
        let slots = Slots::default();
        let taken = [slots.take(), slots.take()];
        let [applied, late] = taken.each_ref().map(|slot| slot.request_id(|| 7));
        let node = cluster.node(leader);
        let written = node
            .propose(put(b"k", b"v", None).with_id(Some(applied)))
            .await
            .unwrap();
        let withdrawn = node.propose(Write::settle(late)).await.unwrap();
        assert_eq!(withdrawn.outcome, Outcome::Withdrawn);
        while node.status().purged <= Some(withdrawn.id) {
            fill(&cluster, leader, 100).await;
        }
        drop(node);
        cluster.start(behind).await.unwrap();
        cluster.converge().await.unwrap();
        cluster.kill(leader, None);
        cluster.start(leader).await.unwrap();
        cluster.converge().await.unwrap();

        let node = cluster.node(behind);
        let settled = node.propose(Write::settle(applied)).await.unwrap();
        assert_eq!(settled.outcome, written.outcome);
        let overdue = node
            .propose(put(b"k", b"late", None).with_id(Some(late)))
            .await
            .unwrap();
        assert_eq!(overdue.outcome, Outcome::Withdrawn);
        cluster.settle().await.unwrap();
        assert_eq!(node.db().get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}
