//! Continuous backups on in-memory disks, with destination failures and server crashes.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod handover;
mod harness;
mod maintenance;
mod model;
mod ownership;
mod point_in_time;
mod protected;
mod resume;
mod shard_cut;
mod shard_harness;
mod shards;
mod stores;
mod times;
mod upload;
