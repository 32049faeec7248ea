//! Tests of a three-node cluster. They are a separate binary because `it` is slow to build.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests delete data directories and read script files"
)]

mod agreement;
mod alerts;
mod atomicity;
mod backups;
mod departures;
mod disasters;
mod executor;
mod expiry;
mod large_keys;
mod limiters;
mod login;
mod lost_replies;
mod member_health;
mod memory;
mod nodes;
mod overdue;
mod permissions;
mod pipelines;
mod pubsub;
mod scripts;
mod sentinel;
mod shards;
mod standby;
mod stream_groups;
