//! Limits the large replies that this node's ranges ask of one shard at a time.
//!
//! The replies of a node share one connection, so each one delays the gets behind it, and takes memory at both ends.
//! A read that finds no free *turn* asks for a few entries only. If those are not enough, it waits and starts again.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_kv::chunk::{Demand, EntryChunk};
use firn_replica::shard::ShardId;
use firn_store::error::Result;
use firn_store::line::{Slot, Slots, Stop, take_has_met_overload};
use parking_lot::Mutex;

const TURNS_PER_CPU: usize = 4;
/// So many reads may ask for their first entries, for each turn. More would queue in the connection, in no good order.
const SHORT_READS_PER_TURN: usize = 16;
const BYTES_WITHOUT_TURN: u64 = 32 << 10;

#[derive(Clone, Debug)]
struct ShardSlots {
    turns: Slots,
    short_reads: Slots,
}

/// The turns of each shard, so that a slow one holds up no other.
#[derive(Debug)]
pub(super) struct Turns {
    per_shard: usize,
    free: Mutex<BTreeMap<ShardId, ShardSlots>>,
}

impl Turns {
    pub(super) fn new(cpus: usize) -> Arc<Self> {
        Arc::new(Self {
            per_shard: TURNS_PER_CPU * cpus.max(1),
            free: Mutex::default(),
        })
    }

    fn of(&self, shard: ShardId) -> ShardSlots {
        let create = || ShardSlots {
            turns: Slots::new(self.per_shard),
            short_reads: Slots::new(SHORT_READS_PER_TURN * self.per_shard),
        };
        self.free.lock().entry(shard).or_insert_with(create).clone()
    }
}

/// The turn of one read, at no more than one shard.
pub(super) struct Turn {
    turns: Arc<Turns>,
    /// A transaction may hold locks, so it does not wait.
    is_exempt: bool,
    held: Option<(ShardId, Slot)>,
    short_read: Option<Slot>,
}

impl Turn {
    pub(super) fn new(turns: &Arc<Turns>, is_exempt: bool) -> Self {
        Self {
            turns: Arc::clone(turns),
            is_exempt,
            held: None,
            short_read: None,
        }
    }

    /// Takes a turn if one is free, and returns how much of `demand` the next call may ask for.
    pub(super) async fn allow(&mut self, shard: ShardId, demand: Demand) -> Result<Demand> {
        if self.is_exempt || matches!(self.held, Some((held, _)) if held == shard) {
            return Ok(demand);
        }
        let ShardSlots { turns, short_reads } = self.turns.of(shard);
        let class = demand.class();
        self.release();
        if take_has_met_overload() {
            // This read is probably large too. The first entries of such reads alone could occupy the shard.
            self.wait(shard, demand).await?;
        } else if let Some(slot) = turns.try_take(class) {
            self.held = Some((shard, slot));
        } else {
            self.short_read = Some(short_reads.take(class, Stop::WhenUnwanted).await?);
            return Ok(demand.up_to(BYTES_WITHOUT_TURN));
        }
        Ok(demand)
    }

    /// Whether the last call could ask for less than `demand`, and its `chunk` does not meet that.
    pub(super) fn has_limited(&self, chunk: &EntryChunk, demand: Demand) -> bool {
        !self.is_exempt && self.held.is_none() && !demand.after(chunk).is_met()
    }

    /// Waits for a turn. Fails if that would come too late, or the client has left.
    pub(super) async fn wait(&mut self, shard: ShardId, demand: Demand) -> Result<()> {
        self.release();
        let turns = self.turns.of(shard).turns;
        let slot = turns.take(demand.class(), Stop::WhenUnwanted).await?;
        self.held = Some((shard, slot));
        Ok(())
    }

    pub(super) fn release(&mut self) {
        self.held = None;
        self.short_read = None;
    }
}

#[cfg(test)]
mod tests {
    use firn_api::code::Code;
    use firn_replica::cancellation::Cancellation;

    use super::*;

    async fn gets_all(turn: &mut Turn, shard: ShardId) -> bool {
        let all = Demand::new(None, None);
        turn.allow(shard, all).await.unwrap();
        !turn.has_limited(&EntryChunk::default(), all)
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_shard_holds_up_only_its_own_ranges_and_while_their_clients_wait() {
        let turns = Turns::new(1);
        let mut first = [(); TURNS_PER_CPU].map(|()| Turn::new(&turns, false));
        for turn in &mut first {
            assert!(gets_all(turn, 1).await);
        }
        assert!(gets_all(&mut Turn::new(&turns, true), 1).await);
        let mut late = Turn::new(&turns, false);
        assert!(!gets_all(&mut late, 1).await);
        let all = Demand::new(None, None);
        let departed = Cancellation::of_client(|| true)
            .scope(late.wait(1, all))
            .await;
        assert_eq!(departed.unwrap_err().code, Code::Cancelled);
        assert_eq!(late.wait(1, all).await.unwrap_err().code, Code::Overloaded);
        assert!(gets_all(&mut first[0], 2).await);
        late.wait(1, all).await.unwrap();
        assert!(gets_all(&mut late, 1).await);
    }
}
