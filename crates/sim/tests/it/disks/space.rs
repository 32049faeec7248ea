//! An idle cluster reclaims disk space.

use std::time::Duration;

use firn_engine::WriteBatch;
use firn_engine::key::NamespaceId;
use firn_io::fs::mem::MemFs;
use firn_replica::{Replicator, Write};
use firn_sim::clock::EPOCH_MS;
use firn_sim::cluster::{Cluster, Settings};
use tokio::time::sleep;

use crate::scenarios::{booted_with, simulate};

const VALUES: u64 = 400;
const VALUE_BYTES: usize = 30_000;

/// Bytes of SSTables and blob files on each disk, including snapshots.
fn used(cluster: &Cluster) -> Vec<u64> {
    let on = |disk: &MemFs| -> u64 {
        let files = disk.files().into_iter();
        let files = files.filter(|path| {
            let kind = path.extension().and_then(|kind| kind.to_str());
            matches!(kind, Some("sst" | "blob"))
        });
        files
            .map(|path| disk.read_file(path).unwrap().len() as u64)
            .sum()
    };
    let machines = cluster.machines.values();
    machines.map(|machine| on(&machine.disk)).collect()
}

/// Deleted and expired data is removed from all disks, including snapshots, without further writes.
#[test]
fn an_idle_cluster_reclaims_space() {
    for expires in [false, true] {
        simulate(async {
            let settings = Settings {
                memtable_bytes: 1 << 20,
                segment_bytes: 1 << 20,
                log_bytes: 2 << 20,
                ..Settings::default()
            };
            let (mut cluster, leader) = booted_with(47, 3, settings).await;
            let node = cluster.node(leader);
            let namespace = NamespaceId(0);
            for n in 0..VALUES {
                let mut batch = WriteBatch::new();
                // Values that compress poorly.
                let value: Vec<u8> = (0..VALUE_BYTES as u64)
                    .map(|i| ((i + n).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8)
                    .collect();
                let key = format!("{n:08}").into_bytes();
                if expires {
                    batch.put_expiring(namespace, &key, &value, EPOCH_MS + 40_000)
                } else {
                    batch.put(namespace, &key, &value)
                }
                .unwrap();
                node.propose(Write::batch(&mut batch)).await.unwrap();
            }
            let filled = used(&cluster);
            assert!(filled.iter().all(|&used| used > 1 << 20), "{filled:?}");
            if !expires {
                let mut batch = WriteBatch::new();
                let end = format!("{:08}", VALUES - 1).into_bytes();
                batch.delete_range(namespace, b"", &end).unwrap();
                node.propose(Write::batch(&mut batch)).await.unwrap();
            }
            sleep(Duration::from_secs(90)).await;
            let left = used(&cluster);
            let is_reclaimed = left
                .iter()
                .zip(&filled)
                .all(|(left, filled)| *left < filled / 10);
            assert!(is_reclaimed, "expires: {expires}, {left:?}");
            cluster.settle().await.unwrap();
        });
    }
}
