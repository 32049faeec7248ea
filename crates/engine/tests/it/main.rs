//! Integration tests of the engine's public API, with injected disk faults.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod api;
mod compaction;
mod compatibility;
mod durability;
mod fixture;
mod integrity;
mod limits;
mod transactions;
