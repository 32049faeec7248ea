//! Shows what the README promises, with the `firn` binary. `cargo test` runs these tests.
//!
//! They must pass however slow the machine is, and even if any process stands still for seconds. So a test here
//!
//! * counts work, such as syncs and reads from the disk, and never measures time;
//! * waits for a condition, and never for a duration;
//! * uses servers with [long timers](firn_testkit::timers), and no key that expires within minutes.
//!
//! `cargo xtask busy-machine` checks that. A test that cannot follow these rules belongs in `tests/it`.
#![allow(
    clippy::disallowed_methods,
    reason = "end-to-end tests use real processes, files and clocks"
)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

mod backups;
mod cluster;
mod debug_build;
mod dialects;
mod ledger;
mod manual;
mod protocols;
mod simulator;
mod single;
mod store;
