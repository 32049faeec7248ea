//! SSTables: immutable sorted files of entries.
//!
//! # File format
//!
//! ```text
//!  ┌────────────────────┐ 0
//!  │ data block 0       │  entries in internal order, prefix-compressed    (`block`)
//!  │ data block 1       │
//!  │ ...                │
//!  ├────────────────────┤
//!  │ filter             │  blocked Bloom filter of the user keys, optional (`filter`)
//!  │ range tombstones   │  optional                                        (`writer`)
//!  │ index              │  a separator for each data block                 (`index`)
//!  │ page map           │  pages of the filter and the index, in version 2 (`page_map`)
//!  │ properties         │  counts, bounds, blob references                 (`properties`)
//!  │ dictionary, twice  │  for Zstandard, optional in version 2            (`zstandard`)
//!  ├────────────────────┤
//!  │ footer, 80 bytes   │  where all of these are                          (`footer`)
//!  └────────────────────┘ end of file
//! ```
//!
//! Every block is stored in an envelope with its compression type and a checksum (`envelope`). Every byte of the file
//! is covered by a checksum.
//!
//! # Lifecycle
//!
//! 1. [`TableWriter`] writes the file sequentially, once, and syncs it.
//! 2. A version edit adds it to a tree (see `version`). A crash before that leaves an orphan, which recovery removes.
//! 3. [`Table`] reads it: [`Table::get`], [`Table::iter`]. The file never changes.
//! 4. The file is deleted when no version refers to it any more.
//!
//! All versions of a user key are adjacent, newest first, and may span blocks. Corruption is detected on read and
//! reported as an error with the file and offset. No input can make a reader panic, loop forever, or allocate more
//! memory than the file's length and the block size limit allow.

pub(crate) mod block;
pub(crate) mod envelope;
pub(crate) mod expiry;
pub(crate) mod filter;
pub(crate) mod footer;
pub(crate) mod index;
pub(crate) mod iter;
mod lz4;
mod mapped;
pub(crate) mod multi;
#[cfg(not(feature = "zstd"))]
pub(crate) mod no_zstandard;
pub(crate) mod opening;
pub(crate) mod page_map;
pub(crate) mod paging;
mod partition;
pub(crate) mod properties;
pub(crate) mod read_ahead;
pub(crate) mod reader;
pub(crate) mod salvage;
mod scratch;
pub(crate) mod training;
pub(crate) mod writer;
#[cfg(feature = "zstd")]
pub(crate) mod zstandard;

#[cfg(not(feature = "zstd"))]
pub(crate) use no_zstandard as zstandard;

#[cfg(test)]
pub(crate) mod tests;

pub use crate::table::sstable::expiry::ExpiryHistogram;
pub use crate::table::sstable::filter::key_hash;
pub use crate::table::sstable::iter::{ReadOptions, TableIter};
pub(crate) use crate::table::sstable::multi::KeyLookup;
pub(crate) use crate::table::sstable::opening::TableOpening;
pub use crate::table::sstable::properties::Properties;
pub(crate) use crate::table::sstable::reader::{IndexSearch, Residency};
pub use crate::table::sstable::reader::{Table, TableCheck, TableEntry, TableValue};
pub use crate::table::sstable::writer::{TableFormat, TableOptions, TableSummary, TableWriter};
#[doc(hidden)]
pub use expiry::ExpiryHistogram as Expiry;
