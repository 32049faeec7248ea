//! Continuous backups and point-in-time restore.
//!
//! # Layout
//!
//! A **destination** is a directory, or a prefix in an object store ([`storage`]). It is meant for one store, but may
//! hold the backups of several. Every object has a checksum, and is encrypted if the user supplies a key
//! ([`repository`]).
//!
//! ```text
//! firn-backups                             header: marks the destination, holds the salt and a key check
//! data/ab/ab12...                          a chunk of a file, at most 16 MiB, named by its content
//! data/ab/ab12...-N                        a copy of a chunk whose original is in an archive storage class
//! chains/C/info, chains/C/head             the chain's store; how far the chain reaches
//! chains/C/base/VERSION-TIME-VERSION       the file list of a base: each file with its chunks
//! chains/C/part                            the partial file list of an upload in progress
//! chains/C/log/VERSION                     a log segment: timestamped batches from this version on
//! chains/C/time/TIME-TIME-KIND             an interval in which the chain's times need care
//! chains/C/shard                           the shard that the chain belongs to
//! chains/C/joined/N, chains/C/removed/N    a shard that has joined or left the store of shard 0
//! prune/RANDOM                             the lease of a prune that is removing chunks
//! prune/RANDOM-ended                       ends a lease that cannot be removed
//! ```
//!
//! A chunk is named by its SHA-256, or with a key by an HMAC. A chain's name C is `TIME-RANDOM`. The name of a base has
//! its own version, and then the one from which a restore reads the log. A VERSION has 16 hexadecimal digits, and a
//! TIME 13 decimal digits (Unix milliseconds). N has 10 decimal digits for a copy, and 5 for a shard. An interval is an
//! empty object, whose KIND is `stopped`, `untimed` or a clock `step`. Leases are empty too. In a directory, an object
//! is first written to a temporary file in `tmp/`, named with 16 hexadecimal digits.
//!
//! `info`, `head`, intervals and leases only add checks. Earlier releases neither write nor read them, and can restore
//! and extend the same chains. They record the time that decides expiry instead of the wall time.
//!
//! A **base** is a full backup of the database at one version. It is made from a checkpoint, so its files never change.
//! Files that are in the newest base are not read again, and chunks that the destination has are not uploaded again
//! ([`base`]). The **log** holds every later batch, in order and without gaps ([`log`]). A **chain** is a continuous
//! log together with the bases taken along it. A server continues a chain only if it can prove that the chain ends with
//! its own history. Otherwise it starts a new chain with a new base ([`shipper`]).
//!
//! A restore selects a store and a chain ([`choice`]), downloads the last base before the requested time, and replays
//! the log up to that time ([`restore`]). All times in a destination are readings of the server's wall clock.
//!
//! Each shard of a sharded store has its own chains, in the same destination ([`shard_tag`]). A restore cuts their logs
//! consistently ([`shard_choice`]), and restores the shards together ([`shard_restore`]). So the store is only as
//! recent as its last shard ([`restorable`]).
//!
//! In a bucket that locks objects, each base renews the locks of the chunks that it reuses ([`protection`]).
//!
//! # Crash safety
//!
//! * *During a base upload*: some chunks exist, but the file list does not. `part` lists the uploaded chunks, and the
//!   next base reuses them. The log up to a base is uploaded before the base.
//! * *During a log upload*: a segment exists completely or not at all. After a restart the server reads the last
//!   segment, finds the same batches in its own log, and continues after them.
//! * *During a leader change*: the new leader resumes like a restarted server. If the old and the new leader both
//!   upload briefly, the slower one finds the segment name taken and continues after that segment.
//! * *During pruning*: file lists are removed first, then the log, then unreferenced chunks. The next run removes any
//!   leftovers.
//! * *During a restore*: the target holds no database yet. The downloads stay for the next attempt.
//!
//! # Safe removal
//!
//! A chunk is removed only if no file list references it. Before an upload writes its file list, it waits for running
//! prunes and checks that its chunks exist. A server prunes only the chains of its own store ([`records`]).
//!
//! FirnDB never removes or replaces data that it did not write:
//!
//! * A destination that holds other data is not claimed ([`repository`]). One that is in use may hold foreign objects,
//!   so [`prune`] needs proof of ownership for each object, and [`upload`] replaces only chunks that have FirnDB's
//!   header, or that are archived and in an authentic file list.
//! * Listing, verifying, restoring and a dry run write nothing to the destination.
//! * Local working files are in [scratch directories](firn_io::fs::scratch).

// Module order, bottom first: `error`, `parallel`, `storage`, `rate_limit`, `names`, `repository`, `records`,
// `chain_info`, `shard_tag`, `time_index`, `archive`, `base`, `log`, `catalog`, `restorable`, `choice`, `lease`,
// `prune`, `upload`, `protection`, `spool`, `change_log`, `cursor`, `resume`, `failover`, `shipper`, `missing_shards`,
// `download`, `target`, `restore`, `shard_log`, `shard_choice`, `verify`, `shard_resolve`, `shard_restore`.

#![deny(missing_docs)]

mod archive;
pub mod base;
pub mod catalog;
pub mod chain_info;
mod change_log;
pub mod choice;
mod cursor;
mod download;
pub mod error;
pub mod failover;
mod lease;
pub mod log;
mod missing_shards;
pub mod names;
mod parallel;
pub mod protection;
pub mod prune;
pub mod rate_limit;
pub mod records;
pub mod repository;
pub mod restorable;
pub mod restore;
mod resume;
pub mod shard_choice;
mod shard_log;
mod shard_resolve;
pub mod shard_restore;
pub mod shard_tag;
pub mod shipper;
pub mod spool;
pub mod storage;
mod target;
pub mod time_index;
pub mod upload;
pub mod verify;

pub use crate::cursor::HEAD_INTERVAL;
pub use crate::error::{Error, Result};
pub use crate::repository::Repository;
