//! The state of a leader's outgoing snapshot transfers.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::types::NodeId;

/// The state of outgoing snapshot transfers.
#[derive(Debug, Default)]
pub(crate) struct SnapshotTransfers {
    /// Transfers in progress: the last index of the snapshot, by target node.
    running: Mutex<BTreeMap<NodeId, u64>>,
    /// The nodes whose last snapshot transfer failed. The value is the error, or `None` once it has been reported.
    pub(crate) failed: Mutex<BTreeMap<NodeId, Option<String>>>,
}

impl SnapshotTransfers {
    /// Returns all transfers in progress.
    pub(crate) fn all(&self) -> BTreeMap<NodeId, u64> {
        self.running.lock().clone()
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
