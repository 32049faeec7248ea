//! The transaction executor. Everything that reads and then writes runs here, on a single server and in a cluster.
//!
//! The executor knows no Redis. A caller hands it a *job*, which consists of *steps*. Each step is atomic: a command, a
//! `MULTI` block, a script. Jobs that wait for the same keys form a *group*. An *attempt* runs the group's steps one
//! after the other on one write set, and yields one batch that is conditional on everything that the steps read. So a
//! hot key or a pipeline needs one log entry for many commands.
//!
//! | Module | Contents |
//! |---|---|
//! | [`write_set`] | the pending writes and cached reads of an attempt |
//! | `scans` | the ranges that an attempt has scanned |
//! | `job` | what the executor runs, and the state of an attempt |
//! | `latch` | per-key latches, which form the groups |
//! | `reservation` | priority over other writers after a conflict |
//! | `waiters` | jobs that wait for data |
//! | `attempt` | runs the steps of a group once |
//! | `group` | validates, commits and retries a group |
//! | `executor` | starts jobs, and wakes waiting ones from the changefeed |
//! | `closure` | a closure as a job |
//!
//! # Invariants
//!
//! 1. **Only the batch's conditions and read set provide safety.** Each key that was read is a condition, and each
//!    range that was scanned is in the read set. The store checks both atomically with the writes. Latches and
//!    reservations only provide progress, so any node may run any job at any time.
//! 2. **No result leaves an attempt before the attempt is validated,** be it an error or the result of a read. A step
//!    that saw an uncommitted write is in the same batch as that write, and fails with it.
//! 3. **Nothing outlives an attempt.** The next one starts from the store, so there is no state to drop when
//!    leadership is lost.
//! 4. **Writes of different steps are not merged.** Each has its own version and its own change in the changefeed. The
//!    exception is the metadata of a collection that consecutive steps of one job change, which is written once.
//! 5. **A group waits only for older reservations,** and takes its latches all at once, so there is no deadlock.
//! 6. **An attempt on an event loop does not wait for the disk.** It is abandoned instead. A later one runs on the
//!    blocking pool, after the reads of all its jobs were started together.
//! 7. **A step happens at one instant.** Its reads judge expiry by one time, and its attempt commits only if nothing
//!    that it read has expired since. After such a conflict, the group
//!    [holds expiry back](crate::backend::expiry).
//! 8. **Every group ends.** It gives up [`RETRY_LIMIT`](crate::backend::expiry::RETRY_LIMIT) after it first lost.
//!
//! The executor stores nothing. After a crash, a group's batch is in the log entirely or not at all.

mod attempt;
pub mod closure;
pub mod executor;
mod group;
pub mod job;
mod latch;
pub mod reservation;
pub mod scans;
mod waiters;
pub mod write_set;
