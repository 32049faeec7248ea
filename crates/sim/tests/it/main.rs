//! The simulator's tests: scripted scenarios, seeded runs, and planted bugs that must be found.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod agreement;
mod disks;
mod expiry;
mod failover;
mod format_versions;
mod log;
mod moved;
mod peer_repair;
mod pipelines;
mod routing;
mod scenarios;
mod seeds;
mod shards;
mod slow_disks;
mod space;
mod states;
mod waits;
mod writes;

#[cfg(feature = "planted-bugs")]
mod planted;
