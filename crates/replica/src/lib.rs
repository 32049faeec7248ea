//! Raft replication for FirnDB. Three or five nodes form one linearizable store that keeps every acknowledged write and
//! fails over automatically.
//!
//! # Components
//!
//! ```text
//!  propose, read_barrier, change_members, transfer, status        replicator
//!                     │
//!                   node ── queues, batches, retries, maintenance ── transport ──► other nodes
//!                     │
//!              raft (adapters for the openraft library)
//!            ┌────────┴─────────┐
//!        log_store           machine ── data_dir (selects the current state directory)
//!            │                  │
//!     firn_io::wal        firn_engine::state_machine
//! ```
//!
//! [`types`], [`command`] and [`message`] define the stored and wire formats, each with its own version. No openraft
//! type appears in a file, a message or the public API. If the cluster is a [`shard`] of a larger store, its state
//! machine also checks that the shard owns the keys of each write.
//!
//! # Write path
//!
//! 1. [`node`] batches the write into one entry with the other writes that arrived while earlier entries were in
//!    flight. A follower forwards the write and the leader batches it.
//! 2. [`log_store`] appends the entry to the Raft log, the node's only log, and syncs it in the background. Followers
//!    receive, append and sync the entry concurrently.
//! 3. The entry commits when it is durable on a quorum. The leader counts itself only after its own sync.
//! 4. [`machine`] applies the entry to the memtables, deterministically on every node, and the writer gets its
//!    response. The engine's own WAL is off.
//! 5. Later the engine flushes everything up to some entry, once the log is durable up to that entry, and records the
//!    entry's position in the manifest.
//! 6. When the log has grown, the node takes a snapshot and purges the entries that the snapshot covers.
//!
//! # Crash recovery
//!
//! | Crash between steps | On disk | Recovery |
//! |---|---|---|
//! | 1 and 2 | nothing | the write was never acknowledged |
//! | 2 and its sync | possibly the entry | committed if a quorum has it; otherwise the next leader decides |
//! | 3 and 4, 4 and 5 | the entry in the log | replayed from the manifest's position, with the same result |
//! | during 5 | files that are not in the manifest | the files are removed and the log is replayed |
//! | during 6 | a partial snapshot, or a purge mark with old segments left | the leftovers are removed |
//!
//! A failed sync, or log corruption other than a torn tail, stops the node. It must not vote with a log that it cannot
//! trust, so it has to rejoin with a new node ID.
//!
//! # Determinism
//!
//! Disk, clock, entropy and background threads come from [`firn_io::Env`], messages go through [`transport`], and Raft
//! runs on one thread with seeded random numbers. This lets `firn-sim` simulate whole clusters, including power
//! failures and partitions, reproducibly from a seed.
//!
//! Module order, bottom first (a module uses only modules before it in this list): `planted`, `sim_control`,
//! `batching`, `time`, `clock_offset`, `codec`, `types`, `log_retention`, `outcome`, `request_id`, `receipts`,
//! `observation`, `condition_keys`, `index_marks`, `shard`, `full_disk`, `command`, `history`, `digest`, `comparison`,
//! `message`, `error`, `log_store`, `data_dir`, `check`, `change_index`, `version_gap`, `snapshot`, `machine`,
//! `adopt`, `transport`, `transfer`, `raft::watch`, `raft::rt`, `raft::config`, `raft::errors`,
//! `raft::election_backoff`, `raft::log`, `raft::machine`, `raft::learners`, `raft::lease`,
//! `raft::snapshot_transfers`, `raft::net`, `replicator`, `node`.

#![deny(missing_docs)]

pub mod adopt;
mod batching;
mod change_index;
pub mod check;
mod clock_offset;
pub mod codec;
pub mod command;
pub mod comparison;
mod condition_keys;
pub mod data_dir;
pub mod digest;
pub mod error;
pub mod full_disk;
pub mod history;
pub mod index_marks;
mod log_retention;
pub mod log_store;
pub mod machine;
pub mod message;
pub mod node;
mod observation;
pub mod outcome;
pub mod planted;
mod raft;
pub mod receipts;
pub mod replicator;
pub mod request_id;
pub mod shard;
pub mod sim_control;
pub mod snapshot;
mod time;
pub mod transfer;
pub mod transport;
pub mod types;
pub mod version_gap;

pub use crate::clock_offset::FILE as LAG_FILE;
pub use crate::command::Write;
pub use crate::data_dir::{WATCHED_FILE, WATCHED_MAGIC};
pub use crate::error::{Error, Result};
pub use crate::node::{
    DiskHealth, Leadership, Node, NodeEnv, NodeOptions, NodeStats, NodeThread, Timing,
};
pub use crate::outcome::Outcome;
pub use crate::replicator::{
    MemberChange, ReadLevel, ReadPoint, Replicator, Role, Status, Written,
};
pub use crate::types::{LogId, Member, Membership, NodeId};
pub use firn_engine::formats;
