//! Backups of sharded stores.

mod cut;
mod harness;
mod restores;
