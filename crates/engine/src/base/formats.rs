//! The format version (a "level" in the API): one number for all stored and transmitted data.
//!
//! A build supports versions up to [`NEWEST`]. A database holds only data of its format version or older, so every
//! build that supports that version can read it. Other builds refuse it when they read the manifest (see
//! `tree::version::edit`), before they change anything.
//!
//! Before writing data that needs a newer version, call [`Db::need_format_level`](crate::Db::need_format_level). This
//! permanently upgrades a standalone database. In a cluster only the replicated log raises the version (see
//! [`Applier::raise_format_level`](crate::Applier::raise_format_level)), and until then the call fails with
//! [`Error::FormatLevel`](crate::Error::FormatLevel).
//!
//! | Version | Introduces |
//! |---|---|
//! | 1 | everything that predates format versions |
//! | 2 | the version number itself: in manifests, in a node's `HOME` file and in the replicated log |
//! | 3 | typed values (kinds 6 and 7), which store Redis collections |
//! | 4 | rank indexes and counters in Redis collections |
//! | 5 | shards |
//! | 6 | SSTables of version 2, and Zstandard in the default build; observations in the replicated log |
//! | 7 | paged Redis collections; deltas in rank indexes |
//! | 8 | JSON documents |
//! | 9 | IDs of writes in the replicated log, and their receipts in a node's manifest |
//! | 10 | requests that every node of a cluster must understand; nothing new is stored |

/// The format version of a database that does not record one.
pub const OLDEST: u16 = 1;
/// The newest format version that this build supports.
pub const NEWEST: u16 = 10;
/// The format version that introduced typed values.
pub const TYPED: u16 = 3;
/// The format version that introduced rank indexes and counters in collections, which older builds would not update,
/// and segmented strings, which they cannot read.
pub const INDEXED: u16 = 4;
/// The format version that introduced shards. An older build would accept writes to keys that its shard does not own.
pub const SHARDED: u16 = 5;
/// The format version that introduced SSTables with a page map and a dictionary.
pub const PAGED: u16 = 6;
/// The format version that introduced observations: key versions that the leader reads and stores in a log entry, so
/// that other nodes need not read the keys. It also introduced read sets in writes that a follower forwards.
pub const OBSERVED: u16 = 6;
/// The format version that introduced paged collections and deltas in rank indexes, which keep small writes small.
pub const INCREMENTAL: u16 = 7;
/// The format version that introduced JSON documents.
pub const DOCUMENTS: u16 = 8;
/// The format version that introduced receipts: stored results of writes, from which a node learns after a failover
/// whether a write was applied.
pub const RECEIPTS: u16 = 9;
/// The format version that introduced the generation-based layout of secondary indexes. A cluster also requires it to
/// store JSON documents with an outline.
pub const GENERATIONS: u16 = 9;
/// The format version from which every node can answer the retry of a write that shares its group's result.
pub const GROUP_RESULTS: u16 = 10;
/// The format version from which every node can run an append, a check of a value, and a put that waits.
pub const APPENDS: u16 = 10;

/// Returns an error message if this build does not support format version `level`.
pub fn unknown(level: u16) -> Option<String> {
    let is_known = (OLDEST..=NEWEST).contains(&level);
    (!is_known).then(|| {
        format!(
            "it has format version {level}, but this build supports {OLDEST} to {NEWEST}: use a \
             newer build"
        )
    })
}
