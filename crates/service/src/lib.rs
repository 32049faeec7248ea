//! FirnDB's protocol-independent request handling. This crate contains no networking.
//!
//! A front end (HTTP, gRPC, RESP) decodes a request, calls [`Service`] and encodes the result. Everything that must be
//! the same in all protocols is here: limits, conditions, TTLs, durability, consistency, cursors, permissions and error
//! codes.
//!
//! | Module | Owns |
//! |---|---|
//! | [`error`] | the error type and its codes |
//! | [`message`] | pub/sub messages |
//! | [`limits`] | size checks of requests |
//! | [`budget`] | the memory budget |
//! | `pool` | the blocking pool |
//! | `backpressure` | the queue of writers that the engine has told to wait |
//! | [`maxmemory`] | the `maxmemory` limit |
//! | [`dedup`], [`forwarding`] | deduplication of forwarded requests across failover; the state of forwarding |
//! | [`access`] | authentication, permissions and rate limits |
//! | [`agreement`] | the settings on which nodes must agree |
//! | [`standing`] | whether a node belongs to its store |
//! | [`expiry`] | expiry times and TTLs |
//! | [`range`] | key ranges and their iterator |
//! | [`chunk`] | entries in the form in which shards send them |
//! | [`store`] | a local database or a cluster node behind one interface |
//! | `watch_index` | finds the watches that a change concerns |
//! | `watch_client` | when a stalled watch loses its memory |
//! | `watch_memory` | the watches' part of the budget |
//! | [`txn`] | the transaction executor |
//! | [`service`] | [`Core`], the shared state, and [`Service`], the core bound to one caller |
//! | [`data`] | reads and writes with the caller's permissions |
//! | [`redis`] | Redis commands, and their forwarding to the leader |
//! | [`request`] | get, write, batch, scan, watch, namespaces, administration |
//! | [`shard`] | a store of several clusters: routing, writes and reads over shards, moves |
//!
//! Module order, bottom first (a module names only modules above it in this list): `error`, `message`, `limits`,
//! `budget`, `watch_client`, `watch_memory`, `pool`, `backpressure`, `maxmemory`, `temp_checkpoints`, `cursors`,
//! `key_counts`, `encodings`, `scripts`, `dedup`, `forwarding`, `access`, `expiry`, `range`, `chunk`, `store`,
//! `watch_index`, `txn`, `shard::transport`, `shard::routes`, `shard::pins`, `shard::census`, `shard::move_state`,
//! `shard::tickets`, `shard::wait_state`, `shard::runtime`, `agreement`, `standing`, `service`, `data`, `redis`,
//! `request`, `shard`.
#![deny(missing_docs)]

pub mod access;
pub mod agreement;
pub(crate) mod backpressure;
pub mod budget;
pub mod chunk;
pub(crate) mod cursors;
pub mod data;
pub mod dedup;
pub(crate) mod encodings;
pub mod error;
pub mod expiry;
pub mod forwarding;
pub(crate) mod key_counts;
pub mod limits;
pub mod maxmemory;
pub mod message;
pub(crate) mod pool;
pub mod range;
pub mod redis;
pub mod request;
pub(crate) mod scripts;
pub mod service;
pub mod shard;
pub mod standing;
pub mod store;
pub(crate) mod temp_checkpoints;
pub mod txn;
pub(crate) mod watch_client;
pub(crate) mod watch_index;
pub(crate) mod watch_memory;

pub use access::Caller;
pub use key_counts::summary::KeySummary;
pub use service::{
    Consistency, Core, DEFAULT_NAMESPACE, INLINE_WRITE_BYTES, Parts, Service, durability_name,
};
