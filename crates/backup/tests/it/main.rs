//! Continuous backups on in-memory disks, with destination failures and server crashes.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod handover;
mod harness;
mod maintenance;
mod ownership;
mod point_in_time;
mod upload;
