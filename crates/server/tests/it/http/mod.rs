//! The HTTP API, its dialects and its Rust client.

mod bad_input;
mod batch;
mod browsers;
mod client;
mod dialects;
mod fuzz;
mod http2;
mod keys;
mod range;
mod snapshots;
pub(crate) mod watch;
