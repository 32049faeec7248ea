//! Limits how many large replies this node's range reads request from one shard at a time.
//!
//! The replies of a node share one connection, so each one delays the gets behind it, and takes memory at both ends. A
//! read needs a *permit* to ask for a large reply. If none is free, it makes a *short read* of at most 32 KiB. If that
//! is not enough, it waits for a permit and starts again.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_kv::chunk::{Demand, EntryChunk};
use firn_replica::shard::ShardId;
use firn_store::error::Result;
use firn_store::line::{Slot, Slots, Stop};
use parking_lot::Mutex;

const PERMITS_PER_CPU: usize = 4;
const SHORT_READ_BYTES: u64 = 32 << 10;

/// The permits, separately for each shard, so that a slow shard does not delay reads of the others.
#[derive(Debug)]
pub(super) struct ReadPermits {
    per_shard: usize,
    free: Mutex<BTreeMap<ShardId, Slots>>,
}

impl ReadPermits {
    pub(super) fn new(cpus: usize) -> Arc<Self> {
        Arc::new(Self {
            per_shard: PERMITS_PER_CPU * cpus.max(1),
            free: Mutex::default(),
        })
    }

    fn of(&self, shard: ShardId) -> Slots {
        let create = || Slots::new(self.per_shard);
        self.free.lock().entry(shard).or_insert_with(create).clone()
    }
}

/// The permit of one read. It is held for at most one shard at a time.
pub(super) struct ReadPermit {
    permits: Arc<ReadPermits>,
    /// Set for a transaction, which needs no permit: it may hold locks, so it must not wait.
    is_exempt: bool,
    held: Option<(ShardId, Slot)>,
}

impl ReadPermit {
    pub(super) fn new(permits: &Arc<ReadPermits>, is_exempt: bool) -> Self {
        Self {
            permits: Arc::clone(permits),
            is_exempt,
            held: None,
        }
    }

    /// Takes a permit if one is free, and returns how much of `demand` the next call may ask for.
    pub(super) fn allow(&mut self, shard: ShardId, demand: Demand) -> Demand {
        if self.is_exempt || matches!(self.held, Some((held, _)) if held == shard) {
            return demand;
        }
        self.release();
        let Some(slot) = self.permits.of(shard).try_take(demand.class()) else {
            return demand.up_to(SHORT_READ_BYTES);
        };
        self.held = Some((shard, slot));
        demand
    }

    /// Whether the last call was a short read, and its `chunk` does not meet `demand`.
    pub(super) fn has_limited(&self, chunk: &EntryChunk, demand: Demand) -> bool {
        !self.is_exempt && self.held.is_none() && !demand.after(chunk).is_met()
    }

    /// Waits for a permit. Fails if it would come too late, or the client has disconnected.
    pub(super) async fn wait(&mut self, shard: ShardId, demand: Demand) -> Result<()> {
        self.release();
        let permits = self.permits.of(shard);
        let slot = permits.take(demand.class(), Stop::WhenUnwanted).await?;
        self.held = Some((shard, slot));
        Ok(())
    }

    pub(super) fn release(&mut self) {
        self.held = None;
    }
}

#[cfg(test)]
mod tests {
    use firn_api::code::Code;
    use firn_common::cancellation::Cancellation;

    use super::*;

    fn gets_all(permit: &mut ReadPermit, shard: ShardId) -> bool {
        let all = Demand::new(None, None);
        permit.allow(shard, all);
        !permit.has_limited(&EntryChunk::default(), all)
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_shard_holds_up_only_its_own_ranges_and_while_their_clients_wait() {
        let permits = ReadPermits::new(1);
        let mut first = [(); PERMITS_PER_CPU].map(|()| ReadPermit::new(&permits, false));
        for permit in &mut first {
            assert!(gets_all(permit, 1));
        }
        assert!(gets_all(&mut ReadPermit::new(&permits, true), 1));
        let mut late = ReadPermit::new(&permits, false);
        assert!(!gets_all(&mut late, 1));
        let all = Demand::new(None, None);
        let departed = Cancellation::of_client(|| true)
            .scope(late.wait(1, all))
            .await;
        assert_eq!(departed.unwrap_err().code, Code::Cancelled);
        assert_eq!(late.wait(1, all).await.unwrap_err().code, Code::Overloaded);
        assert!(gets_all(&mut first[0], 2));
        late.wait(1, all).await.unwrap();
        assert!(gets_all(&mut late, 1));
    }
}
