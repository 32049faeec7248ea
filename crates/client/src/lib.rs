//! HTTP client for FirnDB, with failover, writes that are applied once, transactions, watches and locks.
//!
//! ```
//! # let example = firn_testkit::example::server();
//! # let address = example.address(0);
//! # example.run(async |_| {
//! let client = firn_client::Client::connect(address)?; // such as "127.0.0.1:8080"
//! client.put("greeting", "hello").await?;
//! assert_eq!(client.get("greeting").await?.unwrap().value, "hello");
//! let mut scan = client.scan(firn_client::ScanOptions::prefix("gre"));
//! while let Some(entry) = scan.next().await? {
//!     println!("{:?} {:?}", entry.key, entry.value);
//! }
//! # Ok(()) });
//! ```
//!
//! **TLS.** Use `https://host:port` for a server with certificates. The client trusts the system's CAs, or those passed
//! to [`Builder::ca`].
//!
//! **Failover.** Give the client several nodes, as in `"db1:8080,db2:8080,db3:8080"`. It uses one until that is
//! unreachable, silent, stopping or without a quorum, and then the next.
//!
//! **Concurrency.** Share one client. It runs [60 calls](Builder::connections) at once, and the others wait in order.
//!
//! **Retries.** A request is retried with backoff, within its timeout. Each write of data has an idempotency key, so it
//! is applied once however often it is sent. If no attempt gets its result, the outcome is unknown, and the error is
//! [`ErrorKind::Unknown`], [`ErrorKind::Deadline`] or the server's `outcome_unknown` or `deadline_exceeded`. A store
//! that has no idempotency keys yet gets each write without one, and then never twice.
//!
//! **Shards.** The client of a sharded store caches which shard owns which keys, and sends each request straight to the
//! leader of that shard. It uses the given address whenever that fails. See [`Builder::direct_routing`].
//!
//! | Module | Contents |
//! |---|---|
//! | [`client`] | the asynchronous client and its requests |
//! | [`batch`] | atomic write batches |
//! | [`scan`] | range scans, paginated or from one snapshot |
//! | `range` | whole ranges from one snapshot, and the watches that continue them |
//! | `transaction`, `lock`, `mirror` | [`Client::transact`], [`Client::lock`] and [`Client::mirror`] |
//! | `held_snapshot`, `task` | snapshots and background tasks that end with their owner |
//! | [`watch`] | the changefeed, with automatic reconnection |
//! | `management` | the client's requests that administer a server or a cluster |
//! | `shards` | the client's requests that administer a sharded store |
//! | [`error`] | error types |
//! | `tls` | trusted CAs and the client certificate |
//! | [`stream`] | `Stream` adapters for scans and watches |
//! | [`blocking`] | the blocking client |
//! | `lines` | splits a streaming response into lines |
//! | `routes` | the cache of a sharded store's map |
//! | `transport` | connection pool, timeouts, failover and retries |
//! | `backoff` | waits between attempts, and random identifiers |
#![deny(missing_docs)]

mod backoff;
pub mod batch;
pub mod blocking;
pub mod client;
pub mod error;
mod held_snapshot;
mod lines;
mod lock;
mod management;
mod mirror;
mod range;
mod routes;
pub mod scan;
mod shards;
mod stopwatch;
pub mod stream;
mod task;
mod tls;
mod transaction;
mod transport;
pub mod watch;

pub use crate::batch::{Batch, BatchResults};
pub use crate::client::{
    Builder, Client, Condition, DeleteOptions, Durability, Entry, PutOptions, Written,
};
pub use crate::error::{Error, ErrorKind};
pub use crate::lock::Lock;
pub use crate::mirror::Mirror;
pub use crate::range::Snapshot;
pub use crate::scan::{Scan, ScanEntry, ScanOptions};
pub use crate::transaction::Transaction;
pub use crate::watch::{Change, TypedEvent, Watch, WatchEvent, WatchOptions};
/// Error codes, and the bodies of requests and replies.
pub use firn_api as api;
