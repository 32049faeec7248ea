//! The reclaimer deletes what the server stores about keys that are gone: subkeys, legacy index entries and rows of
//! the TTL index. It also has expired hash fields deleted. In a cluster the leader runs it.
//!
//! A command that deletes a key removes most of that itself. But a key can also expire, move to another shard, or be
//! overwritten without a read. Three sources tell the reclaimer where to look:
//!
//! | Source | Finds | Pace |
//! |---|---|---|
//! | stored queues, by deadline | what has expired | no rest; then it [brakes](firn_kv::state::backlog) writers |
//! | the changefeed | what was overwritten, deleted or moved | 5 % of a CPU, and more as it finds garbage |
//! | the audit, a cursor over all rows | what the others have missed | the same, and only as far as writes pay for it |
//!
//! | Module | Contents |
//! |---|---|
//! | `table` | the tables of rows, and their queues |
//! | `findings`, `subkeys`, `records` | the verdict on one row |
//! | `visit` | one step over some rows: a snapshot, verdicts and a batch |
//! | `changes`, `audit` | the second and the third source |
//! | `schedule` | which visits are next, and the stored progress |
//! | `run` | runs them |
//!
//! # Invariants
//!
//! 1. **Only the key decides.** A source is a hint. A wrong or missing one costs time or space, and never data.
//! 2. **A batch is right whenever it is applied,** even twice, or after a change of leader. It is decided from one
//!    snapshot, and is conditional on all that could make its verdicts wrong.
//! 3. **A visit repairs the hints** of the live keys that it meets. So a writer that leaves none, such as a move or an
//!    earlier release, needs no other mechanism.
//! 4. **No write is overlooked.** If the changefeed is not read for some versions, the audit owes a whole lap.
//! 5. **Without writes and deadlines, it reads and writes nothing.**
//!
//! **After a crash,** a failover or a restore, the queues go on at once: a row leaves its queue with its garbage, or
//! after it. The other sources go on from the stored progress. A small store has none, and is audited.

mod audit;
mod changes;
mod findings;
mod records;
mod run;
mod schedule;
mod subkeys;
mod table;
mod visit;

pub use run::{Reclaimer, Round, RunCommands};

#[cfg(test)]
mod tests;
