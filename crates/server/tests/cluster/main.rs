//! Tests of a three-node cluster. They are a separate binary because `it` is slow to build.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests delete data directories and read script files"
)]

#[path = "../../../../tests/it/address.rs"]
mod address;
mod alerts;
mod atomicity;
mod backups;
#[path = "../../../peer/tests/it/certificates.rs"]
mod certificates;
mod executor;
mod expiry;
mod large_keys;
mod login;
mod member_health;
mod memory;
mod nodes;
mod permissions;
#[allow(dead_code, reason = "shared with the `it` tests")]
#[path = "../it/protocols.rs"]
mod protocols;
mod pubsub;
#[path = "../it/redis.rs"]
mod redis;
#[allow(dead_code, reason = "shared with the `it` tests")]
#[path = "../it/resp_client.rs"]
mod resp_client;
#[allow(dead_code, reason = "shared with the `it` tests")]
#[path = "../it/rpc.rs"]
mod rpc;
mod sandbox;
mod scripts;
mod sentinel;
mod shards;
mod stream_groups;
#[allow(dead_code, reason = "shared with the `it` tests")]
#[path = "../it/support.rs"]
mod support;
