//! Validation of read sets, in histories that random seeds rarely reach.

use firn_engine::key::NamespaceId;
use firn_engine::{ReadSet, WriteBatch};
use firn_replica::{Outcome, Replicator, Write};
use firn_sim::cluster::put;

use crate::scenarios::{booted, simulate};

const NAMESPACE: NamespaceId = NamespaceId(0);

/// A transaction scans a key. Then the key is deleted, a compaction drops its tombstone, and all nodes restart.
/// Returns whether the transaction still commits.
pub(crate) fn commits_after_a_forgotten_delete() -> bool {
    simulate(async {
        let (mut cluster, leader) = booted(1, 3).await;
        cluster.settle().await.unwrap();
        cluster.node(leader).upgrade().await.unwrap();
        cluster
            .node(leader)
            .propose(put(b"b", b"1", None))
            .await
            .unwrap();
        let mut reads = ReadSet::new();
        reads.add_range(
            NAMESPACE,
            b"a",
            Some(b"c"),
            cluster.node(leader).db().last_seqno(),
        );

        let mut delete = WriteBatch::new();
        delete.delete(NAMESPACE, b"b").unwrap();
        cluster
            .node(leader)
            .propose(Write::batch(&mut delete))
            .await
            .unwrap();
        cluster.settle().await.unwrap();
        for id in cluster.alive() {
            let db = cluster.node(id).db();
            db.flush().unwrap();
            db.compact_range(&db.default_namespace(), None, None)
                .unwrap();
            drop(db);
            cluster.kill(id, None);
            cluster.start(id).await.unwrap();
        }
        cluster.settle().await.unwrap();

        let mut transaction = WriteBatch::new();
        transaction.put(NAMESPACE, b"z", b"1").unwrap();
        transaction.require_unchanged(reads);
        let leader = cluster.node(cluster.wait_for_leader().await.unwrap());
        let written = leader
            .propose(Write::batch(&mut transaction))
            .await
            .unwrap();
        matches!(written.outcome, Outcome::Written { .. })
    })
}

#[test]
fn a_delete_conflicts_with_a_scan_after_a_compaction_and_a_restart() {
    assert!(!commits_after_a_forgotten_delete());
}
