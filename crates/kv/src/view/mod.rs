//! Typed values, as the reads, scans and watches of the key/value API report them.

pub mod collections;
pub mod content;
pub mod snapshot_dumper;
