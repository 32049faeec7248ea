//! Repair of corrupt SSTables from peers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_engine::{Event, EventListener};
use firn_io::fs::mem::CrashMode;
use firn_replica::{NodeId, Replicator};
use firn_sim::cluster::{Cluster, put};
use firn_sim::corruption::{Target, files};
use tokio::time::sleep;

use crate::scenarios::{booted, fill, simulate};

/// Corrupts a node's largest SSTable at `fifths`/5 of its length and makes the node detect that.
fn damage(cluster: &Cluster, id: NodeId, fifths: u64) {
    let disk = &cluster.machines[&id].disk;
    let bytes = |file: &PathBuf| disk.read_file(file).unwrap().len();
    let tables = files(disk, Target::Tables);
    let table = tables.iter().max_by_key(|file| bytes(file)).unwrap();
    let at = bytes(table) as u64 * fifths / 5;
    disk.flip_bit(table, at, 1).unwrap();
    assert_eq!(problems(cluster, id).len(), 1);
}

/// Verifies a node's files and returns the problems found.
fn problems(cluster: &Cluster, id: NodeId) -> Vec<String> {
    let report = cluster.node(id).db().verify().unwrap();
    report.problems.iter().map(ToString::to_string).collect()
}

#[test]
fn s08_bitrot_everywhere_different() {
    simulate(async {
        let (mut cluster, leader) = booted(8, 3).await;
        fill(&cluster, leader, 300).await;
        cluster.settle().await.unwrap();
        for id in 1..=3 {
            cluster.node(id).snapshot().await.unwrap();
        }
        sleep(Duration::from_secs(2)).await;
        for id in 1..=3 {
            damage(&cluster, id, id);
        }
        // Writes continue during the repair.
        sleep(Duration::from_secs(1)).await;
        let leader = cluster.wait_for_leader().await.unwrap();
        let other = put(b"other", b"value", None);
        cluster.node(leader).propose(other).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        cluster.settle().await.unwrap();
        let is_intact = |cluster: &Cluster| {
            for id in 1..=3 {
                let node = cluster.node(id);
                assert_eq!(problems(cluster, id), Vec::<String>::new(), "node {id}");
                for n in 0..300 {
                    let key = format!("key{n:05}").into_bytes();
                    let value = node.db().get(&key).unwrap();
                    assert_eq!(value.as_deref(), Some(&[b'v'; 300][..]), "node {id}, {n}");
                }
            }
            let hashes = (1..=3).map(|id| cluster.node(id).content_hash().unwrap());
            assert_eq!(BTreeSet::from_iter(hashes).len(), 1);
        };
        is_intact(&cluster);
        for id in 1..=3 {
            let counters = cluster.node(id).db().stats().counters;
            assert_eq!(counters.tables_refilled, 1, "node {id}");
        }
        // The repair survives a power loss.
        for id in 1..=3 {
            cluster.kill(id, Some(CrashMode::DropUnsynced));
        }
        for id in 1..=3 {
            cluster.start(id).await.unwrap();
        }
        cluster.settle().await.unwrap();
        is_intact(&cluster);
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// Collects the reasons why SSTables could not be repaired.
#[derive(Default)]
struct Reasons(Mutex<Vec<String>>);

impl EventListener for Reasons {
    fn on_event(&self, event: &Event) {
        if let Event::TableNotRefilled { reason, .. } = event {
            self.0.lock().unwrap().push(reason.clone());
        }
    }
}

/// The peers that have the missing data come back later. The node reports only once that it is waiting for them.
#[test]
fn s08_bitrot_while_alone() {
    simulate(async {
        let (mut cluster, leader) = booted(9, 3).await;
        fill(&cluster, leader, 300).await;
        cluster.settle().await.unwrap();
        let node = cluster.node(1);
        node.snapshot().await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let reasons = Arc::new(Reasons::default());
        node.db().set_listener(Arc::clone(&reasons) as _);
        for id in 2..=3 {
            cluster.kill(id, None);
        }
        damage(&cluster, 1, 2);
        sleep(Duration::from_secs(100)).await;
        let reported = reasons.0.lock().unwrap().clone();
        assert_eq!(reported.len(), 1, "{reported:?}");
        assert!(reported[0].starts_with("no other node"), "{reported:?}");
        for id in 2..=3 {
            cluster.start(id).await.unwrap();
        }
        sleep(Duration::from_secs(200)).await;
        let db = cluster.node(1).db();
        assert_eq!(db.stats().counters.tables_refilled, 1);
        assert!(db.verify().unwrap().is_clean());
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}
