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

mod backup;
mod expiry;
mod key_value;
mod monitoring;
mod redis;
mod replication;
mod security;
mod shards;
mod watch_lines;
