//! Spreads the keys over the shards, by size and then by load.
//!
//! Once per interval (a second) the leader of the catalog shard asks each shard's leader for a *survey* of its ranges,
//! and starts at most one move job. Each move by load is followed by five minutes of observation. The balancer provides
//! no safety: its jobs are like those of an operator.
//!
//! | Module | Contents |
//! |---|---|
//! | `state` | what the balancer remembers between its rounds |
//! | `census` | this node's count of the keys that its shard owns |
//! | `plan` | the pure function from sizes and rates to at most one move |
//! | `survey` | keeps a shard's census up to date, and reports it |
//! | `drain` | starts and redirects the jobs of a drain, by the surveys |
//! | `run` | decides whether the balancer may act, starts its jobs, and explains its state |
//!
//! # Invariants
//!
//! 1. **It decides only on complete surveys of all shards,** taken while no job was unfinished and no piece was moving.
//! 2. **Operators go first.** Their jobs cancel the balancer's job, and a shard that they have drained gets no keys.
//! 3. **It comes to rest** while the data and the load stay the same; see `plan`.
//! 4. **Only the switch and the drained shards are stored.** A new leader starts by observing.

pub(crate) mod census;
mod drain;
pub(crate) mod plan;
pub(crate) mod run;
pub(crate) mod state;
pub(crate) mod survey;

use std::sync::Arc;

use firn_store::Store;
use parking_lot::Mutex;

use crate::balancer::census::Census;
use crate::balancer::state::Balancing;
use crate::catalog::Catalog;
use crate::members::Members;
use crate::mover::Mover;
use crate::rpc::Rpc;

/// Starts the moves that even out the sizes and loads of the shards.
#[derive(Debug)]
pub struct Balancer {
    store: Arc<Store>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    catalog: Arc<Catalog>,
    mover: Arc<Mover>,
    /// Locked for a whole survey, so only threads that may block may lock it.
    census: Mutex<Census>,
    pub(crate) balancing: Mutex<Balancing>,
}

impl Balancer {
    pub(crate) fn new(rpc: &Arc<Rpc>, catalog: &Arc<Catalog>, mover: &Arc<Mover>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&rpc.store),
            members: Arc::clone(&rpc.members),
            rpc: Arc::clone(rpc),
            catalog: Arc::clone(catalog),
            mover: Arc::clone(mover),
            census: Mutex::default(),
            balancing: Mutex::default(),
        })
    }
}

#[cfg(test)]
mod tests;
