//! Secondary indexes in a store. [`firn_search`] has their schemas, entries and queries.
//!
//! | Module | Contents |
//! |---|---|
//! | `index` | the definitions, and the keys of an index |
//! | `definitions` | reads and changes the definitions |
//! | `content` | reads a hash or a document for an index |
//! | `on_write` | writes the entries in the transaction that changes a document |
//! | `corpus` | an index and its documents in a snapshot |
//! | `task`, `reply` | `FT.SEARCH` and `FT.INFO`, on one store or on each shard |
//! | `reindex` | brings the entries of a key up to date, outside a transaction |
//! | `upkeep` | background work: builds, drops and marks |
//! | `planted` | deliberate bugs for the seeded test |
//!
//! Each shard has the entries of its own keys, so no write needs another shard because of an index.
//!
//! # Invariants
//!
//! 1. **In every snapshot, a document has its exact record and entries, unless** it has a
//!    [mark](firn_replica::index_marks), or the build of the index has not passed its key. A search reads those
//!    documents itself. So it is exact at all times, also during a build.
//! 2. **The entries of a key are those that its record lists.** They change together, on the condition that the record
//!    is unchanged.
//! 3. **A record without a document is garbage.** Plain writes, range deletes, expiry and moves leave it to the
//!    [reclaimer](crate::reclaim). The entry for a deadline is a hint: the leader may give a TTL another second, and
//!    earlier releases write none.
//! 4. **A build begins only when no earlier write can still commit without entries or a mark.** In a cluster the order
//!    of the log ensures that. A single server waits for the commits that are under way.
//! 5. **The ID of an index is never reused,** and its entries count only in a snapshot that has its definition.
//!
//! **After a crash** or a failover, a build continues at its stored position, which is in the batch of its entries. A
//! mark is deleted in the batch that indexes its key. Nothing else is in progress.

pub(crate) mod content;
pub(crate) mod corpus;
pub(crate) mod definitions;
pub(crate) mod index;
mod on_write;
mod planted;
pub(crate) mod reindex;
mod reply;
mod task;
mod upkeep;

pub use corpus::{Source, Unfinished};
pub use task::{Outcome, Task};
pub use upkeep::{Upkeep, has_backlog};

#[cfg(test)]
mod tests;
