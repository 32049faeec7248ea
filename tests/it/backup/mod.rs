//! Backups and restores.

pub(crate) mod bucket;
pub(crate) mod commands;
mod disaster_recovery;
mod entries;
mod object_lock;
mod three_nodes;
mod two_shards;
