//! The Redis commands, one module per command group, and the helpers that several groups share.

pub(crate) mod bitmap;
pub mod blocking;
pub mod firn;
pub(crate) mod geo;
pub mod hash;
pub(crate) mod hash_expiry;
pub(crate) mod hyperloglog;
pub(crate) mod indexed_documents;
mod join;
pub(crate) mod json;
pub mod keys;
pub(crate) mod lcs;
pub(crate) mod list;
pub(crate) mod memory_usage;
pub(crate) mod reply_limit;
pub mod scan_options;
pub(crate) mod search;
pub(crate) mod set;
pub(crate) mod sort;
pub(crate) mod stream;
pub(crate) mod strings;
pub(crate) mod zset;

#[cfg(test)]
mod paged_tests;
#[cfg(test)]
mod tests;
