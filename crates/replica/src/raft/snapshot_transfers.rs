//! The state of a leader's outgoing snapshot transfers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::NodeId;

/// The state of outgoing snapshot transfers.
#[derive(Debug, Default)]
pub(crate) struct SnapshotTransfers {
    /// Transfers in progress: the last index of the snapshot, by target node.
    running: Mutex<BTreeMap<NodeId, u64>>,
    /// The nodes whose last snapshot transfer failed.
    pub(crate) failed: Mutex<BTreeMap<NodeId, TransferFailure>>,
    /// Whether the leader is compacting its data to get a smaller snapshot.
    is_compacting: AtomicBool,
    /// The nodes that did not answer their last heartbeat.
    silent: Mutex<BTreeSet<NodeId>>,
    /// No snapshot that ends before this index may be sent, because writers need the space that it holds.
    min_index: AtomicU64,
    bad_news: Notify,
}

/// Why the last snapshot transfer to a node failed.
#[derive(Debug)]
pub(crate) struct TransferFailure {
    /// The error, or `None` once it has been reported.
    pub(crate) unreported: Option<String>,
    /// Whether the snapshot was too large for the node's disk, and neither an offer nor a compaction has followed.
    pub(crate) lacks_space: bool,
}

impl SnapshotTransfers {
    /// Returns all transfers in progress.
    pub(crate) fn all(&self) -> BTreeMap<NodeId, u64> {
        self.running.lock().clone()
    }

    pub(super) fn record_heartbeat(&self, to: NodeId, is_answered: bool) {
        if is_answered {
            self.silent.lock().remove(&to);
        } else {
            self.silent.lock().insert(to);
            self.bad_news.notify_waiters();
        }
    }

    /// Whether a node did not answer its last heartbeat.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.silent.lock().contains(&node)
    }

    /// Ends the transfers of snapshots that end before `index`, and admits no others of them.
    pub(crate) fn set_min_index(&self, index: u64) {
        if self.min_index.swap(index, Ordering::Relaxed) < index {
            self.bad_news.notify_waiters();
        }
    }

    pub(crate) fn min_index(&self) -> u64 {
        self.min_index.load(Ordering::Relaxed)
    }

    /// Waits until any node misses a heartbeat, or the minimum index rises.
    pub(super) async fn bad_news(&self) {
        self.bad_news.notified().await;
    }

    /// Whether a node waits for a smaller snapshot.
    pub(crate) fn is_space_lacking(&self) -> bool {
        self.failed.lock().values().any(|it| it.lacks_space)
    }

    /// Until [`Self::end_compaction`], the nodes that lack space get no offers. The snapshot of an offer would keep the
    /// compaction's inputs on the disk.
    pub(crate) fn begin_compaction(&self) {
        self.is_compacting.store(true, Ordering::Relaxed);
    }

    pub(crate) fn end_compaction(&self) {
        self.is_compacting.store(false, Ordering::Relaxed);
        for failure in self.failed.lock().values_mut() {
            failure.lacks_space = false;
        }
    }

    /// Returns whether a snapshot may be offered to a node now. If so, the node no longer counts as lacking space.
    pub(super) fn admit_offer(&self, to: NodeId) -> bool {
        if let Some(failure) = self.failed.lock().get_mut(&to) {
            if failure.lacks_space && self.is_compacting.load(Ordering::Relaxed) {
                return false;
            }
            failure.lacks_space = false;
        }
        true
    }

    /// Registers a transfer until the returned guard is dropped.
    pub(super) fn begin(&self, to: NodeId, last: u64) -> impl Drop + '_ {
        self.running.lock().insert(to, last);
        TransferGuard {
            transfers: self,
            to,
            last,
        }
    }
}

/// Guard that removes a transfer from [`SnapshotTransfers`].
struct TransferGuard<'s> {
    transfers: &'s SnapshotTransfers,
    to: NodeId,
    last: u64,
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        // A newer transfer may have replaced this one, if leadership was lost and regained.
        let mut snapshot_transfers = self.transfers.running.lock();
        if snapshot_transfers.get(&self.to) == Some(&self.last) {
            snapshot_transfers.remove(&self.to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_transfer_end_does_not_cancel_the_next_transfer() {
        let snapshot_transfers = SnapshotTransfers::default();
        let first = snapshot_transfers.begin(2, 10);
        let other = snapshot_transfers.begin(3, 10);
        let next = snapshot_transfers.begin(2, 20);
        drop(first);
        assert_eq!(snapshot_transfers.all(), [(2, 20), (3, 10)].into());
        drop(other);
        assert_eq!(snapshot_transfers.all(), [(2, 20)].into());
        drop(next);
        assert!(snapshot_transfers.all().is_empty());
    }
}
