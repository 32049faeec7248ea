//! Secondary indexes in a store. [`firn_search`] has their schemas, rows and queries.
//!
//! Indexing is asynchronous, but search results are never stale. A write does not update the index. It only stores a
//! [mark](firn_replica::index_marks), which says that its key has changed. One background task, the *indexer* (module
//! `upkeep`), indexes the marked keys in batches. Until then, a search reads the documents of the marked keys directly.
//! Each shard indexes its own keys.
//!
//! A *generation* is one build of an index. It has one *record* for each document, which lists the document's index
//! entries. Its *outdated spans* are key ranges that it must index again as a whole.
//!
//! | Module | Contents |
//! |---|---|
//! | `index`, `definitions` | the definitions, which all shards share |
//! | `generation` | one build of an index in one shard |
//! | `content` | reads a hash or a document for an index |
//! | `rows`, `corpus` | an index and its documents in a snapshot |
//! | `task`, `messages`, `reply` | `FT.SEARCH` and `FT.INFO`, on one store or on each shard |
//! | `upkeep` | begins and ends generations, and indexes keys |
//! | `pace`, `on_write` | backpressure: writers and searches wait if the indexer is far behind |
//! | `dropping` | the indexes that are being dropped, which the indexer need not maintain |
//! | `verify` | compares indexes with their documents |
//!
//! # Invariants
//!
//! 1. **In every snapshot, a generation has the exact record of each key, unless** the key has a mark, is in one of the
//!    generation's *outdated* spans, or has a deadline that has come. A new generation is outdated everywhere.
//! 2. **The indexer's batches form a chain.** Each batch is computed from one snapshot that contains the previous
//!    batch, and commits only if no other batch has come in between. A batch has no condition on any document, because
//!    a later write of a document stores a later mark. So no client can make a batch fail, and a deposed leader does no
//!    harm.
//! 3. **The batch that creates a generation also turns on the marks for its keys.** The generation is built from later
//!    snapshots, so it misses no write.
//! 4. **Searches use the last complete generation.** An older generation is deleted only once its successor is
//!    complete.
//! 5. **The *legacy* rows of format version 8 are never read, and only deleted.** The previous release still searches
//!    them, so they must stay true: no transaction has a condition on the stamp of the definitions, which gives each of
//!    its documents a legacy mark, and those marks are deleted only together with the rows.
//!
//! **After a crash** or a failover, the indexer continues from the stored marks and spans. It has no other state.

pub(crate) mod content;
pub(crate) mod corpus;
pub(crate) mod definitions;
pub(crate) mod dropping;
mod generation;
pub(crate) mod index;
mod messages;
mod on_write;
mod other_shards;
pub(crate) mod pace;
mod reply;
pub(crate) mod rows;
mod task;
mod upkeep;
mod verify;

pub use corpus::{Source, Unfinished};
pub use messages::{Answer, Outcome, Phase};
pub use pace::Admission;
pub use task::{AskShards, Task};
pub use upkeep::Upkeep;
pub use verify::verify;

#[cfg(test)]
mod tests;
