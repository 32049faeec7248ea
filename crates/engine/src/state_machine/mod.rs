//! Runs the engine as the state machine of an external, replicated log.
//!
//! The engine's own WAL is disabled. The log's owner passes entries in order to the [`apply::Applier`]. Readers use
//! [`Db`](crate::Db) as usual, and all other writes are rejected.
//!
//! # Determinism
//!
//! Two databases that applied the same entries have the same keys, values, versions and namespaces and return the same
//! results, regardless of flushes, compactions and restarts:
//!
//! * Sequence numbers count the operations written since the first entry. Conditions are evaluated when the entry is
//!   applied, so all replicas agree.
//! * Namespace ids come from a counter too, and only entries create or drop namespaces.
//! * Expiry uses log time ([`state::LogClock`]), the highest timestamp of any applied entry, and never the wall clock.
//!
//! # Cuts
//!
//! After a crash, the entries after the durable position are replayed. Replay must start from exactly the state at that
//! position: a condition that saw its own entry's effect would evaluate differently. So the files always hold the exact
//! state after one entry:
//!
//! 1. *Cut* ([`state::External::cut`]): between two entries, rotate the memtables of all trees together. Record the log
//!    position, the log time and the namespaces created or dropped since the last cut.
//! 2. Wait until the external log is durable up to that position, so that the files are never ahead of it.
//! 3. Write and sync the SSTables of all rotated memtables, on several threads.
//! 4. Write and sync *one manifest edit* with all new files, the namespace changes and the position.
//! 5. Install the new tree states and notify the log's owner, which may now truncate the log up to that position.
//!
//! A database cuts when its memtables are full or on request. If all replicas cut after the same entries
//! ([`apply::Applier::nearly_full`]), their blob files have the same bytes and the same number
//! ([`FileId::from_contents`](crate::base::key::FileId::from_contents)).
//!
//! A crash before step 4 leaves orphan files and the previous cut's position. A crash after it leaves the new position.
//! After an error before step 4, the written files are deleted and the flush is retried. Compaction does not change the
//! logical contents. It drops only values that had expired at the last durable cut, because replayed entries may still
//! read the others.

pub mod apply;
mod deadlines;
pub mod flush;
pub mod state;
pub mod wal_check;

#[cfg(test)]
mod tests;
