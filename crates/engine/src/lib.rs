//! FirnDB's storage engine: a durable, ordered key/value store in a directory, for programs that embed it.
//!
//! ```
//! # let dir = tempfile::tempdir().unwrap();
//! # let dir = dir.path().join("db");
//! use firn_engine::{Db, Options, ScanOptions, WriteBatch, WriteOptions};
//!
//! let db = Db::open(&dir, Options::default())?; // creates the directory if it is missing
//! db.put(b"greeting", b"hello")?; // durable on return
//! assert_eq!(db.get(b"greeting")?.unwrap(), b"hello");
//!
//! // An atomic batch in a separate namespace.
//! let users = db.namespace_or_create("users")?;
//! let mut batch = WriteBatch::new();
//! batch.put(&users, b"1", b"Ada")?.put(&users, b"2", b"Grace")?;
//! db.write(batch, &WriteOptions::sync())?;
//!
//! // Scans are in key order, forwards or backwards.
//! let mut scan = db.scan(&users, ScanOptions::all().reverse())?;
//! while scan.next()? {
//!     println!("{:?} = {:?}", scan.key(), scan.value());
//! }
//! db.close()?;
//! # Ok::<(), firn_engine::Error>(())
//! ```
//!
//! # Where to look
//!
//! Most of these have an example.
//!
//! | To | Use |
//! |---|---|
//! | open a database, and tune it | [`Db::open`], [`Options`] |
//! | read one key, or several at once | [`Db::get`], [`Db::get_in`], [`Db::multi_get`] |
//! | write one key, or several as one | [`Db::put`], [`Db::delete`], [`WriteBatch`] |
//! | read and write in a serializable transaction | [`Db::transact`], [`Transaction`] |
//! | write conditionally (compare-and-set) | [`Condition`], [`Db::get_entry`], [`ReadSet`] |
//! | let a key expire | [`WriteBatch::put_expiring`] |
//! | trade durability for speed | [`Durability`], [`WriteOptions`] |
//! | read a range of keys in order | [`Db::scan`], [`ScanOptions`] |
//! | read many keys as of one instant | [`Db::snapshot`] |
//! | keep sets of keys apart | [`Db::namespace_or_create`], [`Namespace`] |
//! | follow changes as they happen | [`Db::watch`] |
//! | make a backup while in use | [`Db::checkpoint`] |
//! | detect and repair corruption | [`Db::verify`], [`verify_dir`], [`repair_dir`] |
//! | handle errors | [`Error`] |
//! | monitor the database | [`Db::stats`], [`Db::set_listener`] |
//!
//! # Guarantees and limits
//!
//! * Only one process can open a directory. Any number of its threads can share a [`Db`].
//! * Calls block until they complete. [`Db::submit`] does not wait for the disk and supports a callback.
//! * Keys and values are arbitrary bytes, up to [`MAX_KEY_BYTES`] and [`MAX_VALUE_BYTES`].
//! * [`Durability`] sets which failures an acknowledged write survives. A batch is atomic, also across namespaces.
//! * Corruption on disk is detected and reported, never returned as data.
//! * The feature `zstd` adds [`Compression::Zstd`], and needs a C compiler.

// Module order, lowest layer first (a module uses only modules earlier in this list): `base::sync`, `base::prefetch`,
// `base::planted`, `base::callback`, `base::error`, `base::formats`, `base::key`, `base::target`, `base::options`,
// `base::filenames`, `base::directory`, `base::dir_lock`, `base::event`, `base::read_set`, `base::batch`,
// `table::range_del`, `table::iterator`, `table::lookup_counts`, `table::cache`, `table::memtable`,
// `table::file_writer`, `table::file_reader`, `table::sstable`, `table::blob`, `table::merge`, `tree::version`,
// `tree::read_debt`, `tree::deleted_ranges`, `compaction::pick`, `compaction::pacing`, `compaction::drop`, `tree`,
// `tree::trees`, `tree::schedule_state`, `core::publish`, `core::snapshot`, `core::watched_reads`,
// `core::reservations`, `core::group`, `core::gate`, `core::changefeed`, `state_machine::state`, `core`, `read::value`,
// `read`, `read::multi_get`, `read::unchanged`, `read::watch`, `compaction::reclaim`, `compaction::bisect`,
// `compaction::survey`, `compaction::output`, `compaction::flush`, `state_machine::flush`, `state_machine::wal_check`,
// `compaction::warm`, `compaction::merge`, `compaction::split`, `compaction::run`, `compaction::scheduler`, `commit`,
// `integrity::verify`, `integrity::peer_repair`, `integrity::checkpoint`, `state_machine::apply`, `integrity::repair`,
// `integrity::inspect`, `integrity::recovery`, `db`, `transaction`.

#![deny(missing_docs)]

mod base;
#[doc(hidden)]
pub mod commit;
#[doc(hidden)]
pub mod compaction;
#[doc(hidden)]
pub mod core;
#[doc(hidden)]
pub mod db;
mod integrity;
#[doc(hidden)]
pub mod read;
#[doc(hidden)]
pub mod state_machine;
mod table;
mod transaction;
#[doc(hidden)]
pub mod tree;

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

    #[doc(hidden)]
    pub use crate::read::watch::Place;
}

#[doc(hidden)]
pub use crate::base::event::Counters;

// For `firn-replica`.
#[doc(hidden)]
pub use crate::base::planted;
#[doc(hidden)]
pub use crate::read::KeyVersion;

// For `firn-service`.
#[doc(hidden)]
pub use crate::read::part::{EntryPart, SelectPart};

// For `firn-replica`, whose Raft log replaces the WAL.
#[doc(hidden)]
pub use crate::integrity::peer_repair::{Damage, RangeView, Refill, RepairOutcome, ViewEntry};
#[doc(hidden)]
pub use crate::state_machine::{
    apply::{Applier, Outcome},
    state::ExternalLog,
};

// Former module paths, kept for compatibility.
#[doc(hidden)]
pub use crate::{
    base::{batch, directory, error, event, filenames, filenames as names, formats, key, options},
    compaction::{flush, reclaim, scheduler as work},
    core::{changefeed as feed, publish, snapshot},
    integrity::{checkpoint, inspect, peer_repair as refill, recovery, repair, verify},
    read::{multi_get, value, watch},
    state_machine as external,
    table::{blob, cache, iterator, memtable, merge, range_del, sstable},
    tree::{deleted_ranges as voids, read_debt, schedule_state as overview, trees, version},
};

/// Compiles the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
pub struct Readme;
