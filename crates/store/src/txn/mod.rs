//! The transaction executor. It runs the commands that read and then write, on a single server or within one shard.
//!
//! # The problem
//!
//! A command such as `INCR` reads a key and then writes it, and no other write may come in between. A lock held until
//! the commit would limit a hot key to one command per Raft round trip. Purely optimistic commands would instead keep
//! invalidating each other's reads.
//!
//! # The technique
//!
//! Optimistic concurrency control, as in RocksDB's `OptimisticTransactionDB` (wiki page "Transactions"), combined with
//! group commit. The executor knows nothing of Redis. A caller submits a *job*, which consists of atomic *steps*. For
//! example, a pipeline is a job, and each command, `MULTI` block or script in it is a step.
//!
//! 1. A job takes in-memory *latches* on the keys that it declares, all at once (`latch`). If one is taken, or an
//!    earlier job waits for it, the job is queued. When latches are released, all queued jobs that can run become one
//!    *group*. A job that is marked as slow takes no latches, and runs alone on the blocking pool.
//! 2. An *attempt* runs the group's steps in order on one [`write_set`], so each step sees the earlier ones
//!    (`attempt`). The result is one batch, which is conditional on every key and range (`scans`) that the steps have
//!    read. An attempt is limited in size and time, so a group, and even one job, may need several batches.
//! 3. The store checks the conditions atomically with the writes. If one fails, the group *reserves* what it has read
//!    and makes a new attempt (`group`, `reservation`). Other writers of those keys on this node wait until that batch
//!    has committed or failed, unless they have an older reservation. Writes through other nodes can still cause
//!    conflicts.
//!
//! A job that finds no data, such as `BLPOP`, is parked in `waiters`. It runs again in the attempt that writes its key,
//! or when `executor` sees the write in the changefeed. A put that waits for its key to be absent is parked in the same
//! way. `job` defines a job, and `closure` makes one from a closure.
//!
//! # Example
//!
//! ```text
//! Key c is 5, at version 10. Clients A, B and C each send INCR c. A Raft commit takes 2 ms.
//!
//! 0 ms  A takes the latch of c, and proposes {if c is at version 10: c = 6}.
//! 1 ms  B and C find the latch taken, and are queued. D proposes SET c 100, which reads nothing and takes no latch.
//! 2 ms  A commits as version 11. B and C form a group, and propose {if c is at version 11: c = 7, c = 8}.
//! 3 ms  D commits as version 12.
//! 4 ms  The group's condition fails, and B and C get no reply yet. The group reserves c, so further SETs wait.
//!       It proposes {if c is at version 12: c = 101, c = 102}.
//! 6 ms  That one log entry commits as versions 13 and 14. B gets 101, and C gets 102.
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! 1. **Only the batch's conditions and read set provide safety.** Latches and reservations only provide progress, so
//!    any node may run any job at any time.
//! 2. **No result of a step, not even an error or a read, is returned before its attempt is validated.** A step that
//!    saw an uncommitted write is in the same batch as that write, and fails with it.
//! 3. **No attempt uses the reads or writes of an earlier one.** Each reads the store again, so a leader change
//!    invalidates no state.
//! 4. **Writes of different steps are not merged.** Each has its own version and changefeed event. There is one
//!    exception. A *collection*, such as a hash, has a metadata record beside its elements. If consecutive steps of one
//!    job change that record, it is written only once.
//! 5. **There is no deadlock:** a group takes its latches all at once, and waits only for older reservations.
//! 6. **An attempt on an event loop never waits for the disk.** It is abandoned instead. An attempt of a single step
//!    may be repeated a few times on the loop, in case the data has reached memory meanwhile. Otherwise it moves to the
//!    blocking pool, which may wait for the disk, and prefetches the reads of all its jobs together.
//! 7. **A step happens at one instant.** Keys expire by the *expiry horizon*: the clock on a single server, and the
//!    time of the last applied log entry in a cluster. A step's reads all use one value of it. If a key that an attempt
//!    read has expired by its commit, that is a conflict. The group then [holds expiry back](crate::backend::expiry):
//!    the horizon stops for all keys and clients until the batch commits or fails, for at most 30 s. On a follower this
//!    has no effect.
//! 8. **Retries after conflicts are bounded.** A batch fails as overloaded if it still meets conflicts or reservations
//!    [`RETRY_LIMIT`](crate::backend::expiry::RETRY_LIMIT) (30 s) after it first did. That limit does not interrupt a
//!    running step, and does not apply to a parked job.
//!
//! The executor stores nothing. After a crash, each batch is in the log entirely or not at all.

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
