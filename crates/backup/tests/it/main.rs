//! Continuous backups on in-memory disks, with destination failures and server crashes.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod destination;
mod harness;
mod restore;
mod shards;
mod upload;
