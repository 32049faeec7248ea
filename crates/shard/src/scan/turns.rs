//! Limits the large replies that this node's ranges ask of one shard at a time.
//!
//! The replies of a node share one connection, so each one delays the gets behind it, and takes memory at both ends.
//! A read that finds no free *turn* asks for a few entries only. If those are not enough, it waits and starts again.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_kv::chunk::{Demand, EntryChunk};
use firn_replica::shard::ShardId;
use firn_store::error::Result;
use firn_store::pool::unless_client_leaves;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const TURNS_PER_CPU: usize = 4;
const BYTES_WITHOUT_TURN: u64 = 32 << 10;

/// The turns of each shard, so that a slow one holds up no other.
#[derive(Debug)]
pub(super) struct Turns {
    per_shard: usize,
    free: Mutex<BTreeMap<ShardId, Arc<Semaphore>>>,
}

impl Turns {
    pub(super) fn new(cpus: usize) -> Arc<Self> {
        Arc::new(Self {
            per_shard: TURNS_PER_CPU * cpus.max(1),
            free: Mutex::default(),
        })
    }

    fn of(&self, shard: ShardId) -> Arc<Semaphore> {
        let create = || Arc::new(Semaphore::new(self.per_shard));
        Arc::clone(self.free.lock().entry(shard).or_insert_with(create))
    }
}

/// The turn of one read, at no more than one shard.
pub(super) struct Turn {
    turns: Arc<Turns>,
    /// A transaction may hold locks, so it does not wait.
    is_exempt: bool,
    held: Option<(ShardId, OwnedSemaphorePermit)>,
}

impl Turn {
    pub(super) fn new(turns: &Arc<Turns>, is_exempt: bool) -> Self {
        Self {
            turns: Arc::clone(turns),
            is_exempt,
            held: None,
        }
    }

    /// Takes a turn if one is free, and returns how much of `demand` the next call may ask for.
    pub(super) fn allow(&mut self, shard: ShardId, demand: Demand) -> Demand {
        if self.is_exempt || matches!(self.held, Some((held, _)) if held == shard) {
            return demand;
        }
        self.held = self
            .turns
            .of(shard)
            .try_acquire_owned()
            .ok()
            .map(|permit| (shard, permit));
        if self.held.is_some() {
            demand
        } else {
            demand.up_to(BYTES_WITHOUT_TURN)
        }
    }

    /// Whether the last call could ask for less than `demand`, and its `chunk` does not meet that.
    pub(super) fn has_limited(&self, chunk: &EntryChunk, demand: Demand) -> bool {
        !self.is_exempt && self.held.is_none() && !demand.after(chunk).is_met()
    }

    /// Waits for a turn, or fails when the client has left.
    pub(super) async fn wait(&mut self, shard: ShardId) -> Result<()> {
        let permit = unless_client_leaves(self.turns.of(shard).acquire_owned()).await?;
        self.held = permit.ok().map(|permit| (shard, permit));
        Ok(())
    }

    pub(super) fn release(&mut self) {
        self.held = None;
    }
}

#[cfg(test)]
mod tests {
    use firn_api::code::Code;
    use firn_replica::cancellation::Cancellation;

    use super::*;

    fn gets_all(turn: &mut Turn, shard: ShardId) -> bool {
        let all = Demand::new(None, None);
        turn.allow(shard, all);
        !turn.has_limited(&EntryChunk::default(), all)
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_shard_holds_up_only_its_own_ranges_and_while_their_clients_wait() {
        let turns = Turns::new(1);
        let mut first = [(); TURNS_PER_CPU].map(|()| Turn::new(&turns, false));
        assert!(first.iter_mut().all(|turn| gets_all(turn, 1)));
        assert!(gets_all(&mut Turn::new(&turns, true), 1));
        let mut late = Turn::new(&turns, false);
        assert!(!gets_all(&mut late, 1));
        let departed = Cancellation::of_client(|| true).scope(late.wait(1)).await;
        assert_eq!(departed.unwrap_err().code, Code::Cancelled);
        assert_eq!(late.wait(1).await.unwrap_err().code, Code::Overloaded);
        assert!(gets_all(&mut first[0], 2));
        late.wait(1).await.unwrap();
        assert!(gets_all(&mut late, 1));
    }
}
