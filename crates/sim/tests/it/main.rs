//! The simulator's tests: scripted scenarios, seeded runs, and planted bugs that must be found.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod disks;
mod random;
mod replication;
mod scenarios;
mod shards;

#[cfg(feature = "planted-bugs")]
mod planted;
