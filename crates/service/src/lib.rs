//! FirnDB's protocol-independent entry points. This crate contains no networking.
//!
//! A front end (HTTP, gRPC, RESP) decodes a request, calls [`Service`] and encodes the result. The service checks
//! limits and permissions, and chooses where the request runs: on this server, on its cluster's leader, or in other
//! shards. [`firn_store`], [`firn_redis`] and [`firn_shard`] do the work. What front ends need of them is re-exported.
//!
//! | Module | Contents |
//! |---|---|
//! | [`data_time`] | the time of a checkpoint's data |
//! | `temp_checkpoints` | the checkpoints that clients are downloading |
//! | `compactions` | runs, lists and cancels requested compactions |
//! | `namespaces` | creates namespaces, here or in all shards |
//! | `range_scan` | opens and runs scans, here or over shards |
//! | `command` | the components that take a Redis command to where it runs |
//! | `tagged`, `traffic_counts` | calls to any node; the one for its counts of conflicts and load |
//! | [`watched`] | when the store was last watched |
//! | [`service`] | [`Core`], which holds the components, and [`Service`], the core bound to one caller |
//! | [`request`] | the requests: get, write, batch, scan, watch, commands, namespaces, users, administration |
//! | [`input_buffer`], [`reserved_bytes`] | count a connection's input and output against the memory budget |
//! | [`redis`], [`shard`] | re-exports |
//!
//! No component knows `Core` or `Service`.
//!
//! Module order, bottom first (a module names only modules above it in this list): `data_time`,
//! `temp_checkpoints`, `compactions`, `namespaces`, `reserved_bytes`, `range_scan`, `command::forward`,
//! `command::publish`, `command::counts`, `command::coordinator`, `command::router`, `command::blocking`,
//! `precedence`, `tagged`, `traffic_counts`, `watched`, `service`, `request`, `input_buffer`, `redis`, `shard`.
#![deny(missing_docs)]

mod command;
mod compactions;
pub mod data_time;
pub mod input_buffer;
mod namespaces;
pub mod precedence;
mod range_scan;
pub mod redis;
pub mod request;
pub mod reserved_bytes;
pub mod service;
pub mod shard;
mod tagged;
mod temp_checkpoints;
mod traffic_counts;
pub mod watched;

pub use firn_kv::chunk;
pub use firn_kv::state::key_counts::summary::KeySummary;
pub use firn_kv::state::maxmemory;
pub use firn_redis::pubsub::message;
pub use firn_store::access::{self, Caller};
pub use firn_store::idempotency::IdempotencyKey;
pub use firn_store::{
    agreement, backend as store, backoff, budget, cost, dedup, error, expiry, fingerprint, limits,
    line, pool, range, restrictions, traffic, txn,
};
pub use service::{
    Consistency, Core, DEFAULT_NAMESPACE, INLINE_WRITE_BYTES, Parts, Service, durability_name,
};

/// Ends the wait of a command, also on the node to which it was forwarded.
pub mod forwarding {
    pub use firn_redis::context::wait::Unblock;
}
