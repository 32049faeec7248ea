//! Spreads the keys over the shards, by size and then by load.
//!
//! Once per interval the leader of the catalog shard asks each shard's leader for a *survey* of its ranges, and starts
//! at most one move job. The balancer provides no safety: its jobs are like those of an operator.
//!
//! | Module | Contents |
//! |---|---|
//! | `plan` | the pure function from sizes and rates to at most one move |
//! | `survey` | keeps a shard's [census](crate::shard::census) up to date, and reports it |
//! | `run` | decides whether the balancer may act, starts its jobs, and explains its state |
//!
//! # Invariants
//!
//! 1. **It decides only on complete surveys of all shards,** taken while no job was unfinished and no piece was moving.
//! 2. **Operators go first.** Their jobs cancel the balancer's job, and a shard that they have drained gets no keys.
//! 3. **It comes to rest** while the data and the load stay the same; see `plan`.
//! 4. **Only the switch and the drained shards are stored.** A new leader starts by observing.

mod plan;
mod run;
mod survey;
#[cfg(test)]
mod tests;

pub(super) use plan::Segment;
pub(super) use run::BalancerCall;
pub(super) use survey::{Recount, SurveyCall};
