//! The faults that a test injects into the network of a [`Store`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_replica::shard::types::ShardId;

use super::network::Fate;
use super::store::{Position, Store};

impl Store {
    /// Partitions a node from the others of its cluster, in both directions.
    pub fn unplug(&self, at: impl Position) {
        let address = self.peer_address(at);
        self.faults.cuts.send_modify(|cuts| {
            cuts.unplugged.insert(address);
        });
    }

    /// Lets a node call the others of its cluster, but drops their calls to it.
    pub fn deafen(&self, at: impl Position) {
        let address = self.peer_address(at);
        self.faults.cuts.send_modify(|cuts| {
            cuts.deaf.insert(address);
        });
    }

    /// Undoes [`Store::unplug`] and [`Store::deafen`].
    pub fn plug(&self, at: impl Position) {
        let address = self.peer_address(at);
        self.faults.cuts.send_modify(|cuts| {
            cuts.unplugged.remove(&address);
            cuts.deaf.remove(&address);
        });
    }

    /// Makes each node execute commands itself, as it does when it cannot call the leader.
    pub fn set_local_execution(&self, is_on: bool) {
        self.faults
            .appear_as_old_builds
            .store(is_on, Ordering::Relaxed);
    }

    /// From now on, `filter` decides on each call between shards. It gets the sending shard, the receiving shard and
    /// the request.
    pub fn filter_calls(
        &self,
        filter: impl Fn(ShardId, ShardId, &[u8]) -> Fate + Send + Sync + 'static,
    ) {
        *self.faults.filter.lock() = Some(Arc::new(filter));
    }

    /// Delivers all calls between shards again.
    pub fn heal(&self) {
        *self.faults.filter.lock() = None;
    }

    /// The number of calls between shards that read or write clients' keys. Background calls are not counted, because
    /// their number grows with a test's duration.
    pub fn data_calls(&self) -> u64 {
        self.faults.data_calls.load(Ordering::Relaxed)
    }
}
