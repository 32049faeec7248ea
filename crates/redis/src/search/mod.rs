//! Secondary indexes in a store. [`firn_search`] has their schemas, rows and queries.
//!
//! A write only leaves a [mark](firn_replica::index_marks). One writer in the background, the *upkeep*, indexes the
//! marked keys in batches. A search reads those keys itself. Each shard indexes its own keys.
//!
//! | Module | Contents |
//! |---|---|
//! | `index`, `definitions` | the definitions, which all shards share |
//! | `generation` | one build of an index in one shard |
//! | `content` | reads a hash or a document for an index |
//! | `rows`, `corpus` | an index and its documents in a snapshot |
//! | `task`, `messages`, `reply` | `FT.SEARCH` and `FT.INFO`, on one store or on each shard |
//! | `upkeep` | begins and ends generations, and indexes keys |
//! | `pace`, `on_write` | keep writers from outrunning it, and searches from doing its work |
//! | `dropping` | spares it the indexes that are being dropped |
//! | `verify` | compares indexes with their documents |
//! | `legacy` | the indexes of format version 8 |
//! | `planted` | deliberate bugs for the seeded test |
//!
//! # Invariants
//!
//! 1. **In every snapshot, a generation has the exact record of each key, unless** the key has a mark, is in one of the
//!    generation's *outdated* spans, or has a deadline that has come. A new generation is outdated everywhere.
//! 2. **The batches of the upkeep form a chain.** Each is decided from one snapshot that has the batch before, on which
//!    it is conditional. It depends on no document, because a later write has a later mark. So no client can delay it,
//!    and a deposed leader does no harm.
//! 3. **A generation begins in the batch that covers its keys,** and is built from later snapshots.
//! 4. **Searches use the last complete generation.** The one before it is deleted only then.
//!
//! **After a crash** or a failover, the upkeep goes on with the stored marks and spans. Nothing else is in progress.

pub(crate) mod content;
pub(crate) mod corpus;
pub(crate) mod definitions;
pub(crate) mod dropping;
mod generation;
pub(crate) mod index;
pub(crate) mod legacy;
mod messages;
mod on_write;
mod other_shards;
pub(crate) mod pace;
mod planted;
mod reply;
pub(crate) mod rows;
mod task;
mod upkeep;
mod verify;

pub use corpus::{Source, Unfinished};
pub use messages::{Answer, Outcome, Phase};
pub use pace::Admission;
pub use task::{AskShards, Task};
pub use upkeep::{Upkeep, has_legacy_backlog};
pub use verify::verify;

#[cfg(test)]
mod tests;
