//! Backups: copies of a database, the log between them, and any moment of the past.
//!
//! # What there is
//!
//! A **place** holds the backups of one store: a directory, or a bucket with a path ([`place`]). Every object in it has
//! a checksum, and is encrypted if the user has a key ([`vault`]).
//!
//! ```text
//! firn-backups                             what this is, and how to know the key
//! data/ab/ab12...                          a piece of a file, at most 16 MiB, named by its content
//! chains/C/base/VERSION-TIME-VERSION       a copy of the database: its files, and the pieces of each
//! chains/C/part                            the same of a copy that is on its way
//! chains/C/log/VERSION                     batches from this version on, with the time of each
//! ```
//!
//! A **base** is a copy of the whole database at one version. It is made from a checkpoint, so its files never change.
//! A file that the newest base has too is not read again, and a piece that the place has is not sent again ([`base`]).
//! The **log** has every batch after it, in order and without a gap ([`log`]). A base and the log behind it are a
//! **chain**. Whoever sends the log must know that its store is the one whose log the chain ends with. If it cannot
//! show that, it begins a new chain with a new base ([`sender`]).
//!
//! A restore takes the last base before the moment that is asked for, and applies the log up to that moment
//! ([`restore`]).
//!
//! # After a crash between any two steps
//!
//! * *Of the server, while a base is sent*: its pieces are there, its list is not. `part` names those that are, and
//!   the next base takes them as its own. The log up to a base is sent before it.
//! * *While log is sent*: an object is there whole or not at all. The next start reads the last one, finds the same
//!   batches in its own log, and goes on behind them.
//! * *Of a leader*: the new one does the same. If both send for a moment, the second finds the name taken, and goes on
//!   behind what is there.
//! * *While old backups are removed*: lists go first, then the log, then pieces that no list names. What is left over
//!   is removed the next time.
//! * *While a store is restored*: the target does not exist. What was fetched lies beside it, and is used again.
//!
//! # Who removes what
//!
//! Nobody holds a lock in the place. A piece is removed only if no list names it and it was written more than a day
//! ago. Whoever sends a base takes pieces from the newest base only, which is never removed, or from `part`, which is
//! renewed while it sends.
//!
//! Nothing is removed or replaced that FirnDB did not write:
//!
//! * A destination that holds other data is not claimed ([`vault`]). One that is in use may hold foreign objects, so
//!   [`prune`] needs proof for each object, and [`send`] replaces only pieces that have FirnDB's head.
//! * Listing, verifying, restoring and a dry run write nothing to the destination.
//! * Local working files are in [scratch directories](firn_io::fs::scratch).

// Module order, bottom first: `error`, `place`, `pace`, `names`, `vault`, `times`, `base`, `log`, `catalog`, `prune`,
// `send`, `duty`, `sender`, `verify`, `restore`.

#![deny(missing_docs)]

pub mod base;
pub mod catalog;
pub mod duty;
pub mod error;
pub mod log;
pub mod names;
pub mod pace;
pub mod place;
pub mod prune;
pub mod restore;
pub mod send;
pub mod sender;
pub mod times;
pub mod vault;
pub mod verify;

pub use crate::error::{Error, Result};
pub use crate::vault::Vault;
