//! Helpers that several test binaries and `xtask` share. No product code may depend on this crate.
//!
//! The clients share no code with FirnDB's own, so that a mistake in an encoding cannot cancel itself out. A helper
//! that returns no `Result` fails the test by panicking.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests use real processes, files and clocks"
)]

#[cfg(feature = "net")]
pub mod address;
#[cfg(feature = "net")]
pub mod certificates;
#[cfg(feature = "server")]
pub mod checks;
#[cfg(feature = "server")]
pub mod example;
#[cfg(feature = "server")]
pub mod grpc;
pub mod http;
pub mod page;
#[cfg(feature = "net")]
pub mod process;
pub mod range_mover;
#[cfg(feature = "net")]
pub mod redis;
#[cfg(feature = "net")]
pub mod redis_cli;
#[cfg(feature = "net")]
pub mod resp;
#[cfg(feature = "server")]
pub mod server;
pub mod size;
pub mod timers;
pub mod wait;
