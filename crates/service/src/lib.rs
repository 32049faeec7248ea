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
//! | [`latch`] | key latches for read-modify-write commands |
//! | [`maxmemory`] | the `maxmemory` limit |
//! | [`dedup`] | deduplication of forwarded requests across failover |
//! | [`access`] | authentication, permissions and rate limits |
//! | [`store`] | a local database or a cluster node behind one interface |
//! | [`service`] | [`Core`], the shared state, and [`Service`], the core bound to one caller |
//! | [`expiry`] | expiry times and TTLs |
//! | [`txn`] | batches, optimistic transactions, acknowledgements |
//! | [`range`] | key ranges and their iterator |
//! | [`redis`] | Redis commands, and their forwarding to the leader |
//! | [`request`] | get, write, batch, scan, watch, namespaces, administration |
//!
//! Module order, bottom first (a module names only modules above it in this list): `error`, `message`, `limits`,
//! `budget`, `latch`, `maxmemory`, `temp_checkpoints`, `cursors`, `encodings`, `scripts`, `blocking`, `dedup`,
//! `access`, `store`, `service`, `expiry`, `txn`, `range`, `redis`, `request`.
#![deny(missing_docs)]

pub mod access;
pub(crate) mod blocking;
pub mod budget;
pub(crate) mod cursors;
pub mod dedup;
pub(crate) mod encodings;
pub mod error;
pub mod expiry;
pub mod latch;
pub mod limits;
pub mod maxmemory;
pub mod message;
pub mod range;
pub mod redis;
pub mod request;
pub(crate) mod scripts;
pub mod service;
pub mod store;
pub(crate) mod temp_checkpoints;
pub mod txn;

pub use access::Caller;
pub use service::{
    Consistency, Core, DEFAULT_NAMESPACE, INLINE_WRITE_BYTES, Parts, Service, durability_name,
};
