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
//! **Concurrency.** Share one client. While several requests are out, the gets, puts and deletes of all tasks and
//! threads travel together in groups. Each still has its own result, deadline and retries. At most
//! [60 requests](Builder::connections) are out at once. For many writes from one loop, use [`Client::bulk_writer`].
//!
//! **Retries.** A request is retried with backoff, within its timeout. Each write of data has an idempotency key, so it
//! is applied once however often it is sent. If no attempt gets its result, the outcome is unknown, and the error is
//! [`ErrorKind::Unknown`], [`ErrorKind::Deadline`] or the server's `outcome_unknown` or `deadline_exceeded`. A store
//! that has no idempotency keys yet gets each write without one, and then never twice.
//!
//! **Shards.** The client of a sharded store caches which shard owns which keys, and sends each request straight to the
//! leader of that shard. It uses the given address whenever that fails. See [`Builder::direct_routing`].
//!
//! **Tracing.** With the feature `tracing`, each call is a span at the level INFO, with the target `firn_client` and
//! the fields of OpenTelemetry's conventions for databases. A retry is an event at the level DEBUG, and a failover one
//! at WARN. None of them has a key or a value.
//!
//! | Module | Contents |
//! |---|---|
//! | [`client`] | the asynchronous client and its requests |
//! | [`batch`] | atomic write batches |
//! | [`mod@tuple`], `key` | keys made of several elements, and what else is accepted as a key |
//! | [`testing`] | a private server for your tests |
//! | `bulk` | [`Client::bulk_writer`] |
//! | `key_types`, `op` | the options and results of a get, a put or a delete, and such a call as JSON |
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
//! | `transport` | connections, queues, groups, timeouts, failover and retries |
//! | `trace` | spans and events |
//! | `backoff` | waits between attempts, and random identifiers |
#![deny(missing_docs)]

mod backoff;
pub mod batch;
pub mod blocking;
mod bulk;
pub mod client;
pub mod error;
mod held_snapshot;
mod key;
mod key_types;
mod lines;
mod lock;
mod management;
mod mirror;
#[cfg(test)]
mod mock;
mod op;
mod range;
mod routes;
pub mod scan;
mod shards;
mod stopwatch;
pub mod stream;
mod task;
#[cfg(unix)]
pub mod testing;
mod tls;
mod trace;
mod transaction;
mod transport;
pub mod tuple;
pub mod watch;

pub use crate::batch::{Batch, BatchResults};
pub use crate::bulk::{BulkError, BulkFailure, BulkWriter, WriteKind};
pub use crate::client::{
    Builder, Client, Condition, Consistency, DeleteOptions, Durability, Entry, PutOptions, Written,
};
pub use crate::error::{Error, ErrorKind};
pub use crate::key::{AsKey, IntoKey};
pub use crate::lock::Lock;
pub use crate::mirror::Mirror;
pub use crate::range::Snapshot;
pub use crate::scan::{Page, Scan, ScanEntry, ScanOptions};
pub use crate::transaction::Transaction;
pub use crate::watch::{Change, TypedEvent, Watch, WatchEvent, WatchOptions};
/// Error codes, and the bodies of requests and replies.
pub use firn_api as api;
