//! Continuous backups on in-memory disks, with destination failures and server crashes.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod handover;
mod moments;
mod ownership;
mod sending;
mod upkeep;
mod world;
