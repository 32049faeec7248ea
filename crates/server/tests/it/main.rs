//! Integration tests that run the server in process and connect over real sockets.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod atomicity;
mod data_types;
mod expiry;
mod grpc;
mod http;
mod limits;
mod operations;
mod resp;
mod security;
mod slow_disk;
