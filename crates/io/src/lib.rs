//! FirnDB's only interface to the disk, clocks, randomness, threads and OS memory, and the write-ahead log built on
//! them.
//!
//! Higher layers take an [`Env`]. Production uses [`Env::os`]. Tests and the simulator implement the same traits with a
//! file system that simulates power loss, a manual clock and a deterministic executor. The linter forbids `std::fs`,
//! `Instant::now`, `thread::spawn` and similar calls everywhere else.
//!
//! Module order, bottom first (a module names only modules above it in this list): `error`,
//! `codec`, `checksum`, `lead`, `clock`, `rng`, `pages`, `priority`, `nowait`, `work`, `read_gate`, `exec`,
//! `system`, `fs`, `stable_clock`, `env`, `wal`, `hangup`.
#![deny(missing_docs)]

pub mod checksum;
pub mod clock;
pub mod codec;
pub mod env;
pub mod error;
pub mod exec;
pub mod fs;
#[doc(hidden)]
pub mod hangup;
pub mod lead;
pub mod nowait;
pub mod pages;
#[doc(hidden)]
pub mod priority;
pub mod read_gate;
pub mod rng;
pub mod stable_clock;
#[doc(hidden)]
pub mod system;
pub mod wal;
#[doc(hidden)]
pub mod work;

pub use crate::env::Env;
pub use crate::error::{Error, Result};
