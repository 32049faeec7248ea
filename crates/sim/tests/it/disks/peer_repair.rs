//! Repair of corrupt SSTables from peers, including clusters in which an older build does not support it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_engine::{Event, EventListener};
use firn_io::fs::mem::CrashMode;
use firn_replica::{NodeId, Replicator};
use firn_sim::client::{Load, LoadSettings};
use firn_sim::cluster::{Cluster, put};
use firn_sim::corruption::{Target, files};
use firn_testkit::size::sized;
use tokio::time::sleep;

use crate::scenarios::{booted, fill, finish, simulate};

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

/// Cuts a node's power and restarts it with another build.
async fn change_build(cluster: &mut Cluster, id: NodeId, version: u16) {
    cluster.kill(id, Some(CrashMode::DropUnsynced));
    cluster.net.set_version(id, version);
    cluster.start(id).await.unwrap();
    cluster.wait_for_leader().await.unwrap();
}

/// A rolling upgrade under load, with one downgrade. Only nodes with the newer build repair each other.
#[test]
fn s39_two_builds() {
    simulate(async {
        let (mut cluster, leader) = booted(39, 3).await;
        for id in 1..=3 {
            cluster.net.set_version(id, 0);
        }
        fill(&cluster, leader, 300).await;
        cluster.settle().await.unwrap();
        for id in 1..=3 {
            cluster.node(id).snapshot().await.unwrap();
        }
        sleep(Duration::from_secs(2)).await;
        // Nodes 1 and 2 must repair each other, so their blocks are apart: the key ranges of neighbours share a key.
        for (id, fifths) in [(1, 1), (2, 3), (3, 2)] {
            damage(&cluster, id, fifths);
        }
        // The scenario lasts minutes, and needs few requests.
        let settings = LoadSettings {
            think_ms: sized(1_500, 300),
            ..LoadSettings::default()
        };
        let load = Load::start(&mut cluster, settings);
        sleep(Duration::from_secs(5)).await;
        let damaged = |cluster: &Cluster| -> Vec<NodeId> {
            (1..=3)
                .filter(|&id| !problems(cluster, id).is_empty())
                .collect()
        };
        assert_eq!(damaged(&cluster), [1, 2, 3], "no peer can serve the range");
        change_build(&mut cluster, 1, 1).await;
        assert_eq!(damaged(&cluster), [1, 2, 3]);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(damaged(&cluster), [1, 2, 3], "no peer answers the request");
        change_build(&mut cluster, 2, 1).await;
        assert_eq!(damaged(&cluster), [1, 2, 3]);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(damaged(&cluster), [3], "each has what the other lacks");
        // Downgrade one node, then upgrade again.
        change_build(&mut cluster, 1, 0).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(damaged(&cluster), [3]);
        change_build(&mut cluster, 1, 1).await;
        change_build(&mut cluster, 3, 1).await;
        assert_eq!(damaged(&cluster), [3]);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(damaged(&cluster), Vec::<NodeId>::new());
        finish(cluster, load).await;
    });
}
