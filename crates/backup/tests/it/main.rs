//! Backups as a server makes them, on disks in memory, with a place that fails and a server that is killed.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod handover;
mod moments;
mod ownership;
mod sending;
mod upkeep;
mod world;
