//! Integration tests of the peer transport over real sockets.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "a test"
)]

#[path = "../../../../tests/it/address.rs"]
mod address;
mod builds;
mod certificates;
mod cluster;
mod common;
mod hostile;
mod loopback;
mod shards;
mod tls;
