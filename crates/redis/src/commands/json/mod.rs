//! The commands of RedisJSON. [`firn_json`] evaluates paths and computes updates.
//!
//! With a `$` path, a command replies with one item for each value that the path finds, and with null for a value of
//! the wrong type. With a legacy path it replies for one value: a read for the first, an update for the last one that
//! it has changed. It fails if there is none.

pub(crate) mod change;
pub(crate) mod read;
mod selection;
pub(crate) mod write;

#[cfg(test)]
mod tests;
