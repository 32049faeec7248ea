//! The reclaimer is the garbage collector for the rows that belong to keys that are gone: subkeys, and rows of the TTL
//! index. It also runs the command that deletes expired hash fields. In a cluster only the leader runs it.
//!
//! A command that deletes a key removes most of these rows itself. But a key can also expire, move to another shard, or
//! be overwritten without a read. Three sources point the reclaimer to possible garbage:
//!
//! | Source | Finds | Pace |
//! |---|---|---|
//! | stored queues, by deadline | expired data | full speed; [slows](firn_kv::state::backlog) writers if behind |
//! | the changefeed | what was overwritten, deleted or moved | 5 % of a CPU, and more while it finds garbage |
//! | the audit, a cyclic scan of all rows | what the others have missed | the same, limited by the number of writes |
//!
//! A *table* is the set of subkeys of one namespace. A *visit* scans some ranges of one table, and decides for each row
//! whether it is garbage.
//!
//! | Module | Contents |
//! |---|---|
//! | `table` | the tables of rows, and their queues |
//! | `findings`, `subkeys` | the verdict on one row |
//! | `visit` | one step over some rows: a snapshot, verdicts and a batch |
//! | `changes`, `audit` | the second and the third source |
//! | `schedule` | which visits are next, and the stored progress |
//! | `run` | runs them |
//!
//! # Invariants
//!
//! 1. **Only the state of its key decides whether a row is garbage.** A source is a hint. A wrong or missing hint costs
//!    time or space, and never data.
//! 2. **A batch is correct whenever it is applied,** even twice, or after a change of leader. It is computed from one
//!    snapshot, and has a condition on everything whose change could make its deletes wrong.
//! 3. **A visit restores the missing hints** of the live keys that it finds. So a writer that stores no hints, such as
//!    a range move or an earlier release, needs no other mechanism.
//! 4. **No write is overlooked.** If some versions of the changefeed are skipped, the audit must scan all rows once.
//! 5. **Without writes and deadlines, the reclaimer reads and writes nothing.**
//!
//! **After a crash,** a failover or a restore, the queues continue at once, because a queue's row is never deleted
//! before the garbage that it points to. The other two sources continue from the stored progress. A small store stores
//! no progress, and is audited in full instead.

mod audit;
mod changes;
mod findings;
mod run;
mod schedule;
mod subkeys;
mod table;
mod visit;

pub use run::{Reclaimer, Round, RunCommands};

#[cfg(test)]
mod tests;
