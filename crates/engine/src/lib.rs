//! FirnDB's storage engine: a durable, ordered key/value store in a directory, for programs that embed it.
//!
//! ```
//! # let dir = tempfile::tempdir().unwrap();
//! # let dir = dir.path().join("db");
//! use firn_engine::{Db, WriteBatch, WriteOptions};
//!
//! let db = Db::builder().open(&dir)?; // creates the directory if it is missing
//! let users = db.namespace_or_create("users")?;
//! users.put("1", "Ada")?; // durable on return
//! assert_eq!(users.get("1")?.unwrap(), "Ada");
//!
//! // A batch is atomic.
//! let mut batch = WriteBatch::new();
//! batch.insert(&users, "2", "Grace")?.insert(&users, "3", "Edsger")?;
//! db.write(batch, &WriteOptions::sync())?;
//!
//! // A range is an iterator in key order.
//! for pair in users.range("1".."3").rev() {
//!     let (key, value) = pair?;
//!     println!("{} = {}", key.escape_ascii(), value.escape_ascii());
//! }
//! db.close()?;
//! # Ok::<(), firn_engine::Error>(())
//! ```
//!
//! # Where to look
//!
//! A [`Namespace`] takes strings and any kind of bytes. On the other types, `put`, `get` and `delete` take `&[u8]`, and
//! `insert`, `fetch` and `remove` do the same for strings and other bytes.
//!
//! | To | Use |
//! |---|---|
//! | open a database, and tune it | [`Db::builder`], [`Options`] |
//! | test without a directory | [`Db::in_memory`] |
//! | read one key, or several at once | [`Namespace::get`], [`Db::fetch`], [`Db::multi_get`] |
//! | write one key, or several as one | [`Namespace::put`], [`Db::insert`], [`WriteBatch`] |
//! | await a write | [`Namespace::put_async`], [`Db::write_async`] |
//! | read and write in a serializable transaction | [`Db::update`], [`Db::transact`], [`Transaction`] |
//! | write conditionally (compare-and-set) | [`Condition`], [`Db::get_entry`], [`ReadSet`] |
//! | let a key expire | [`WriteBatch::put_expiring`] |
//! | trade durability for speed | [`Durability`], [`WriteOptions`] |
//! | read a range of keys in order | [`Namespace::range`]; without copies, [`Db::scan`] |
//! | read many keys as of one instant | [`Db::snapshot`] |
//! | keep sets of keys apart | [`Db::namespace_or_create`], [`Namespace`] |
//! | follow changes as they happen | [`Db::watch`] |
//! | make a backup while in use | [`Db::checkpoint_to`] |
//! | detect and repair corruption | [`Db::verify`], [`DbBuilder::verify`], [`DbBuilder::repair`] |
//! | handle errors | [`Error`] |
//! | monitor the database | [`Db::stats`], [`Db::set_listener`] |
//!
//! # Guarantees and limits
//!
//! * A directory has one writer, or any number of [read-only](Options::read_only) opens. Threads can share a [`Db`].
//! * Calls block until they complete, except those that end in `_async`. In async code, use your runtime's blocking
//!   pool for transactions, for reads that may need the disk, and to open, close or drop the database.
//! * Keys and values are arbitrary bytes, up to [`MAX_KEY_BYTES`] and [`MAX_VALUE_BYTES`].
//! * [`Durability`] sets which failures an acknowledged write survives. A batch is atomic, also across namespaces.
//! * Corruption on disk is detected and reported, never returned as data.
//! * The feature `zstd` adds [`Compression::Zstd`], and needs a C compiler.
//!
//! # What the engine needs
//!
//! **Platforms.** 64-bit Linux. The tests run on x86-64. ARM and the fallbacks for other Unix systems, such as macOS,
//! are untested. The crate does not compile for Windows or WebAssembly.
//!
//! **Threads.** By default, a database starts two `firn-flush-N` and two `firn-compact-N` threads. Each further
//! [background job](Options::background_threads) adds one. `firn-wal-sync`, `firn-wal-prep` and, for async writes,
//! `firn-write` start on first use. With one background job, `firn-background` replaces all but `firn-write`. The
//! threads end when the database and its namespace handles are dropped.
//!
//! **Memory.** A budget of [512 MiB](Options::memory_bytes) by default, which is used as the data grows.
//!
//! **Disk reserve.** Puts [leave a part of the disk](Db::writable_bytes) for deletes and compactions. To keep other
//! programs out of it, a database allocates a file `BALLAST`, which grows with the data from 4 MiB to
//! [64 MiB](Options::ballast_bytes).
//! The process also keeps eight file descriptors in reserve.
//!
//! **Signal handler.** The first memory mapping installs a handler of `SIGBUS` for the whole process, which stays. It
//! turns a failed access to a mapped file into an error, and passes other faults to the previous handler. Install your
//! own handler before you open a database. There is no handler if you turn [`Options::log_mapped`] off and do not call
//! [`Db::map_tables`].

// Module order, lowest layer first (a module uses only modules earlier in this list): `base::sync`, `base::prefetch`,
// `base::planted`, `base::callback`, `base::error`, `base::formats`, `base::key`, `base::target`, `base::options`,
// `base::filenames`, `base::directory`, `base::dir_lock`, `base::event`, `base::read_set`, `base::batch`,
// `base::log_space`, `table::range_del`, `table::iterator`, `table::lookup_counts`, `table::cache`, `table::memtable`,
// `table::file_writer`, `table::file_reader`, `table::sstable`, `table::blob`, `table::merge`, `tree::version`,
// `tree::read_debt`, `tree::deleted_ranges`, `compaction::pick`, `compaction::disk_share`, `compaction::pacing`,
// `compaction::drop`, `tree`, `tree::trees`, `tree::schedule_state`, `compaction::set_aside`, `core::publish`,
// `core::expiry_horizon`, `core::snapshot`, `core::watched_reads`, `core::reservations`, `core::group`, `core::gate`,
// `core::changefeed`, `state_machine::deadlines`, `state_machine::state`, `core`, `read::value`, `read`,
// `read::multi_get`, `read::scan_ahead`, `read::unchanged`, `read::watch`, `compaction::reclaim`, `compaction::bisect`,
// `compaction::survey`, `compaction::paced_file`, `compaction::output`, `compaction::flush`, `compaction::warm`,
// `compaction::relocate`, `compaction::merge`, `compaction::parts`, `compaction::split`, `state_machine::flush`,
// `state_machine::wal_check`, `compaction::run`, `compaction::idle_log`, `compaction::scheduler`, `commit`,
// `integrity::verify`, `integrity::peer_repair`, `integrity::checkpoint`, `state_machine::apply`, `integrity::repair`,
// `integrity::inspect`, `integrity::recovery`, `db`, `transaction`.

#![deny(missing_docs)]

mod base;
mod commit;
mod compaction;
mod core;
mod db;
mod integrity;
mod read;
#[doc(hidden)]
pub mod state_machine;
mod table;
mod transaction;
mod tree;

pub use crate::base::batch::{Commit, Condition, WriteBatch};
pub use crate::base::error::{Error, Result};
pub use crate::base::event::{Event, EventListener, Severity, Stats};
pub use crate::base::key::SeqNo;
pub use crate::base::options::{Compression, Durability, Options};
pub use crate::base::options::{
    MAX_BATCH_BYTES, MAX_KEY_BYTES, MAX_NAMESPACE_BYTES, MAX_VALUE_BYTES,
};
pub use crate::base::read_set::ReadSet;
pub use crate::commit::pending::PendingWrite;
pub use crate::commit::{Ticket, WriteOptions};
pub use crate::compaction::run::manual::CompactionProgress;
pub use crate::db::builder::DbBuilder;
pub use crate::db::{DEFAULT_NAMESPACE, Db, Namespace, Snapshot};
pub use crate::integrity::repair::{RepairReport, repair_dir};
pub use crate::integrity::verify::{Problem, VerifyProgress, VerifyReport, verify_dir};
pub use crate::read::key_bounds::KeyBounds;
pub use crate::read::value::{Entry, Value};
pub use crate::read::watch::{Change, Watch, WatchBatch, WatchEvent, WatchOptions};
pub use crate::read::{Scan, ScanOptions};
pub use crate::transaction::{TransactOptions, Transaction, TransactionScan};
#[doc(inline)]
pub use firn_io::Env;

/// Supporting types that appear in the main API's arguments and results.
pub mod types {
    pub use crate::base::event::{
        CacheUse, Counters, HitCounts, LevelStats, LogStats, MemoryStats, NamespaceStats,
        WatchStats,
    };
    pub use crate::base::key::NamespaceId;
    pub use crate::base::read_set::ReadRange;
    pub use crate::read::Pairs;
    pub use crate::read::watch::{EventCursor, Events, Step};
    pub use crate::transaction::TransactionPairs;
}

// For `firn-replica`.
#[doc(hidden)]
pub use crate::base::planted;
#[doc(hidden)]
pub use crate::db::pinned_view::PinnedView;
#[doc(hidden)]
pub use crate::read::KeyVersion;

#[doc(hidden)]
pub use crate::core::changefeed::KeptChanges;

// For the crates that run transactions on a server.
#[doc(hidden)]
pub use crate::core::expiry_horizon::{ExpiryHold, ExpiryHolds, FrozenTime, WriteTimes};
#[doc(hidden)]
pub use crate::db::expiry::PinnedTime;
#[doc(hidden)]
pub use crate::transaction::range_set::{KeyRange, RangeSet};

// For `firn-service`.
#[doc(hidden)]
pub use crate::read::part::{EntryPart, SelectPart};

// For `firn-replica`, whose Raft log replaces the WAL.
#[doc(hidden)]
pub use crate::base::log_space::{Headroom, LogSpace};
#[doc(hidden)]
pub use crate::integrity::peer_repair::{Damage, RangeView, RepairOutcome, ViewEntry};
#[doc(hidden)]
pub use crate::state_machine::{
    apply::{Applier, Outcome},
    state::ExternalLog,
};

// For the other crates of FirnDB, its benchmarks and its fuzz targets.
#[doc(hidden)]
pub use crate::{
    base::{batch, directory, filenames, formats, key, options},
    compaction::idle_log,
    core::changefeed as feed,
    db::key_sample,
    integrity::{inspect, verify},
    read::watch,
    table::{blob, cache, iterator, range_del, sstable},
    tree::version,
};

/// Compiles the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
pub struct Readme;

/// Runs the tutorial's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/start/embed.md")]
pub struct Tutorial;
