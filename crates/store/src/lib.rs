//! One database or one cluster, as the requests of a server use it. This crate knows neither Redis nor other shards.
//!
//! Its state is [`Store`]. Front ends reach it through `firn-service`.
//!
//! | Module | Contents |
//! |---|---|
//! | `error` | the error type and its codes |
//! | `backoff` | the pauses between retries |
//! | `cost` | the prices with which work is counted |
//! | `line` | the waiting line: deadlines, refusals and fairness |
//! | `limits`, `budget` | size checks of requests; the memory budget |
//! | `pool` | the blocking pool |
//! | `backpressure` | the queue of writers that the engine has told to wait |
//! | `dedup` | deduplication of forwarded requests across failover |
//! | `access` | authentication, permissions and rate limits |
//! | `expiry`, `range` | expiry times and TTLs; key ranges and their iterator |
//! | `fingerprint` | a hash of a range's keys and versions, for the condition that it is unchanged |
//! | `idempotency` | idempotency keys, and the stored results of their requests |
//! | `permit` | the permission of a stream, which is checked again when users change |
//! | `backend` | a local database or a cluster node behind one interface |
//! | `watch` | what all watches share: their index, memory and sinks |
//! | `txn` | the transaction executor |
//! | `agreement`, `restrictions` | the settings on which nodes must agree; whether a node belongs to its store |
//! | `traffic` | the slow log, and the counts of conflicts and of load |
//! | `store` | [`Store`]: reads, writes, namespaces and stored users |
//!
//! Module order, bottom first (a module names only modules above it in this list): `error`, `backoff`, `cost`,
//! `limits`, `line`, `budget`, `pool`, `backpressure`, `dedup`, `access`, `expiry`, `range`, `fingerprint`,
//! `idempotency`, `permit`, `backend`, `watch`, `txn`, `agreement`, `restrictions`, `traffic`, `store`, `testing`.
#![deny(missing_docs)]

pub mod access;
pub mod agreement;
pub mod backend;
pub mod backoff;
pub mod backpressure;
pub mod budget;
pub mod cost;
pub mod dedup;
pub mod error;
pub mod expiry;
pub mod fingerprint;
pub mod idempotency;
pub mod limits;
pub mod line;
pub mod permit;
pub mod pool;
pub mod range;
pub mod restrictions;
pub mod store;
#[doc(hidden)]
pub mod testing;
pub mod traffic;
pub mod txn;
pub mod watch;

pub use store::Store;
