//! Storage of entries in memory and on disk, and the iterators that merge these sources.

pub mod blob;
pub mod cache;
pub(crate) mod file_reader;
pub(crate) mod file_writer;
pub mod iterator;
pub(crate) mod lookup_counts;
pub(crate) mod memtable;
pub(crate) mod merge;
pub mod range_del;
pub mod sstable;
