//! Three servers that are one cluster: a test of its own, as building all of `it` takes long.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "a disk is lost in between, scripts are read"
)]

#[path = "../../../../tests/it/address.rs"]
mod address;
mod atomicity;
mod backups;
#[allow(dead_code, reason = "the other tests use all of it")]
#[path = "../it/doors.rs"]
mod doors;
mod expiry;
mod login;
mod nodes;
mod permissions;
#[path = "../it/redis.rs"]
mod redis;
#[allow(dead_code, reason = "the other tests use all of it")]
#[path = "../it/resp_client.rs"]
mod resp_client;
#[allow(dead_code, reason = "the other tests use all of it")]
#[path = "../it/rpc.rs"]
mod rpc;
mod sandbox;
mod scripts;
#[allow(dead_code, reason = "the other tests use all of it")]
#[path = "../it/support.rs"]
mod support;
