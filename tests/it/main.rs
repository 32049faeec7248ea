//! End-to-end tests of the `firn` binary, with real processes, temporary directories and loopback ports.
//!
//! Many race with the timers of the product, so `cargo test` runs them only with `--test command`.
#![allow(
    clippy::disallowed_methods,
    reason = "end-to-end tests use real processes, files and clocks"
)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "long tests print their seeds and counts"
)]

mod backup;
mod cli;
mod clients;
mod cluster;
mod durability;
mod migration;
mod mistakes;
mod redis;
mod security;
mod server;
mod shards;
mod upgrade;
