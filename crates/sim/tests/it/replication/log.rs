//! I/O cost and size of the Raft log.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::WriteBatch;
use firn_io::fs::fault::OpKind;
use firn_io::fs::mem::MemFs;
use firn_io::rng::Rng;
use firn_replica::{MemberChange, NodeId, Outcome, Replicator, Role, Write};
use firn_sim::cluster::{Cluster, Settings, member, put};
use firn_sim::corruption::{Target, files};
use firn_sim::net::{HEALTHY, NetworkFaults};
use firn_testkit::size::sized;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::scenarios::{booted, booted_with, change, fill, follower_of, promote, simulate};

/// A node's mutating disk operations: kind, path, offset and length.
type Trace = Arc<Mutex<Vec<(OpKind, String, u64, u64)>>>;

fn traced(cluster: &Cluster, id: NodeId) -> Trace {
    let trace = Trace::default();
    let seen = Arc::clone(&trace);
    let faults = cluster.faults(id).unwrap();
    faults.set_after_hook(Box::new(move |_, op| {
        if op.kind.is_mutation() {
            let path = op.path.display().to_string();
            seen.lock().push((op.kind, path, op.offset, op.len));
        }
    }));
    trace
}

/// On each node an entry costs one sequential log write and at most one sync, which concurrent writes share. Nothing
/// else is written.
#[test]
fn entries_cost_one_write_and_one_sync_each_at_most() {
    simulate(async {
        let settings = Settings {
            mapped: false,
            segment_bytes: 1 << 20,
            log_bytes: 4 << 20,
            memtable_bytes: 1 << 20,
            ..Settings::default()
        };
        let (mut cluster, leader) = booted_with(41, 3, settings).await;
        fill(&cluster, leader, 3).await;
        sleep(Duration::from_millis(500)).await;
        let node = cluster.node(leader);
        let traces: Vec<Trace> = (1..=3).map(|id| traced(&cluster, id)).collect();
        let entries = 30;
        for n in 0..entries {
            node.propose(put(&[n], b"v", None)).await.unwrap();
        }
        // Check before the logs become idle and append a marker.
        sleep(Duration::from_millis(100)).await;
        for trace in &traces {
            let trace = std::mem::take(&mut *trace.lock());
            let mut at = None;
            let (mut writes, mut syncs) = (0, 0);
            for (kind, path, offset, len) in &trace {
                assert!(path.ends_with(".wal"), "{kind:?} of {path}");
                match kind {
                    OpKind::Write => {
                        writes += 1;
                        // A write that enters a page fills the rest of it with zeros.
                        let follows = |at| at == *offset || at == offset.next_multiple_of(4096);
                        assert!(at.is_none_or(follows), "{trace:?}");
                        at = Some(offset + len);
                    }
                    OpKind::Sync => syncs += 1,
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!(writes, entries, "{trace:?}");
            assert!(
                (1..=writes).contains(&syncs),
                "{syncs} syncs of {writes} writes"
            );
        }
        let many: Vec<_> = (0..200_u64)
            .map(|n| {
                let node = node.clone();
                tokio::spawn(async move {
                    let write = put(&n.to_le_bytes(), b"v", None);
                    node.propose(write).await
                })
            })
            .collect();
        for write in many {
            write.await.unwrap().unwrap();
        }
        for trace in &traces {
            let trace = trace.lock();
            let count = |wanted| trace.iter().filter(|op| op.0 == wanted).count();
            let (writes, syncs) = (count(OpKind::Write), count(OpKind::Sync));
            assert!(
                writes < 20 && syncs <= writes,
                "{writes} writes, {syncs} syncs"
            );
        }
        cluster.settle().await.unwrap();
    });
}

/// The size of each node's log on disk.
fn log_sizes(cluster: &Cluster) -> Vec<(NodeId, u64)> {
    let size = |disk: &MemFs| {
        let log = disk.files().into_iter();
        let log = log.filter(|path| path.starts_with("/node/raft"));
        log.map(|path| disk.read_file(path).unwrap().len() as u64)
            .sum()
    };
    let machines = cluster.machines.iter();
    machines.map(|(&id, m)| (id, size(&m.disk))).collect()
}

/// A follower may become the leader, and then needs those entries to spare the absent member a snapshot.
#[test]
fn an_idle_log_is_shortened_only_once_every_member_has_it() {
    const IDLE_TIME: Duration = Duration::from_secs(700);
    simulate(async {
        let settings = Settings {
            kept_entries: 0,
            log_bytes: 4 << 20,
            ..Settings::default()
        };
        let (mut cluster, leader) = booted_with(43, 3, settings).await;
        let absent = follower_of(&cluster, leader);
        cluster.kill(absent, None);
        let first = cluster.node(leader).propose(put(b"k", b"v", None)).await;
        let first_index = first.unwrap().id.index;
        for number in 0..100_u8 {
            let write = put(&[number], &[number; 10_000], None);
            cluster.node(leader).propose(write).await.unwrap();
        }
        let purged = |cluster: &Cluster| {
            let statuses = cluster.statuses().into_iter();
            Vec::from_iter(statuses.map(|status| status.purged.map_or(0, |id| id.index)))
        };
        sleep(IDLE_TIME).await;
        let kept = purged(&cluster);
        assert!(kept.iter().all(|&index| index < first_index), "{kept:?}");
        cluster.start(absent).await.unwrap();
        sleep(IDLE_TIME).await;
        let kept = purged(&cluster);
        assert!(kept.iter().all(|&index| index > first_index), "{kept:?}");
        cluster.settle().await.unwrap();
    });
}

/// Entries retained for briefly absent followers do not push the log past its size limit.
#[test]
fn the_log_is_bounded_with_large_entries() {
    simulate(async {
        let settings = Settings {
            kept_entries: 10_000,
            ..Settings::default()
        };
        let (mut cluster, leader) = booted_with(43, 3, settings).await;
        let node = cluster.node(leader);
        for n in 0..300_u32 {
            let write = put(&n.to_le_bytes(), &[7; 4 << 10], None);
            node.propose(write).await.unwrap();
            if n % 30 < 29 {
                continue;
            }
            // Wait for a snapshot and the log purge that follows it.
            sleep(Duration::from_secs(4)).await;
            for (id, bytes) in log_sizes(&cluster) {
                assert!(bytes < 300 << 10, "node {id}, entry {n}: {bytes} bytes");
            }
        }
        cluster.settle().await.unwrap();
    });
}

/// A joining node needs only one snapshot. The entries written meanwhile are retained for it, even beyond the usual log
/// size limit.
#[test]
fn a_node_joins_under_a_load_of_large_entries() {
    simulate(async {
        let (mut cluster, leader) = booted(44, 3).await;
        let node = cluster.node(leader);
        // Incompressible values, so that the snapshot takes seconds to send.
        let mut rng = Rng::new(44);
        let mut large = move |n: u32| {
            let value: Vec<u8> = (0..512)
                .flat_map(|_| rng.next_u64().to_le_bytes())
                .collect();
            put(&n.to_le_bytes(), &value, None)
        };
        for n in 0..200 {
            node.propose(large(n)).await.unwrap();
        }
        // Wait for a snapshot and the log purge that follows it.
        sleep(Duration::from_secs(4)).await;
        cluster.net.set_network_faults(NetworkFaults {
            max_delay_ms: 60,
            ..HEALTHY
        });
        let writer_node = node.clone();
        let writer = tokio::spawn(async move {
            for n in (0..200).cycle() {
                writer_node.propose(large(n)).await.unwrap();
                sleep(Duration::from_millis(200)).await;
            }
        });
        let before = cluster.invariant_checker.snapshots();
        let old = follower_of(&cluster, leader);
        cluster.destroy(old);
        cluster.add_machine(4);
        cluster.start(4).await.unwrap();
        change(&node, MemberChange::Remove([old].into())).await;
        change(&node, MemberChange::AddLearner(4, member(4))).await;
        let caught_up = async {
            loop {
                let status = node.status();
                let matched = status.progress.get(&4).copied().flatten();
                if matched.is_some_and(|matched| matched + 5 > status.last_index.unwrap_or(0)) {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(30), caught_up).await.unwrap();
        assert_eq!(cluster.invariant_checker.snapshots() - before, 1);
        promote(&node, 4).await;
        assert!(!writer.is_finished());
        writer.abort();
        cluster.settle().await.unwrap();
    });
}

/// A namespace that was written only once does not prevent purging the log.
#[test]
fn the_log_is_bounded_despite_an_idle_namespace() {
    simulate(async {
        let (mut cluster, leader) = booted(42, 3).await;
        let node = cluster.node(leader);
        let created = node.propose(Write::create_namespace("idle")).await.unwrap();
        let Outcome::Created(idle) = created.outcome else {
            panic!("{created:?}");
        };
        let mut batch = WriteBatch::new();
        batch.put(idle, b"once", b"and never again").unwrap();
        node.propose(Write::batch(&mut batch)).await.unwrap();
        let mut max = 0;
        for round in 0..sized(5, 10) {
            fill(&cluster, leader, 300).await;
            for (id, bytes) in log_sizes(&cluster) {
                assert!(bytes < 300 << 10, "node {id}, round {round}: {bytes} bytes");
                max = max.max(bytes);
            }
        }
        // More than the bound was written in total, and the log exceeded its snapshot threshold.
        assert!(max > 48 << 10, "{max}");
        cluster.settle().await.unwrap();
        for id in 1..=3 {
            let db = cluster.node(id).db();
            let idle = db.namespace("idle").unwrap();
            assert!(db.get_entry(&idle, b"once").unwrap().is_some());
        }
    });
}

/// A start skips flushed segments. Only the damaged node can lead here, and its follower needs the damaged entry.
#[test]
fn a_damaged_entry_that_is_flushed_stops_its_node_only_once() {
    simulate(async {
        let settings = Settings {
            log_bytes: 1 << 20,
            ..Settings::default()
        };
        let (mut cluster, damaged) = booted_with(1, 3, settings).await;
        let lagging = follower_of(&cluster, damaged);
        cluster.kill(lagging, None);
        fill(&cluster, damaged, 300).await;
        for id in cluster.alive() {
            cluster.kill(id, None);
        }
        let disk = cluster.machines[&damaged].disk.clone();
        let old_segment = files(&disk, Target::Log)[1].clone();
        disk.flip_bit(&old_segment, 3000, 2).unwrap();

        cluster.start(lagging).await.unwrap();
        cluster.start(damaged).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.node(damaged).status().role, Role::Stopped);
        cluster.kill(damaged, None);
        cluster.start(damaged).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.node(damaged).status().failure, None);
        fill(&cluster, lagging, 1).await;
    });
}
