//! HTTP client for FirnDB, with connection pooling, a timeout on every call, and safe retries.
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
//! **Retries.** A request is retried with backoff, within its timeout, if connecting failed or the server reported that
//! it did not execute the request (503 with `Retry-After`). After a broken connection, reads are retried but writes are
//! not: their outcome is unknown, which the error reports as [`ErrorKind::Unknown`]. Make writes conditional to retry
//! them safely, or use [`Builder::repeat_writes`] to accept that an unconditional write may be applied twice.
//!
//! **Shards.** The client of a sharded store caches which shard owns which keys, and sends each request straight to the
//! leader of that shard. It uses the given address whenever that fails. See [`Builder::direct_routing`].
//!
//! | Module | Contents |
//! |---|---|
//! | [`client`] | the asynchronous client and its requests |
//! | [`batch`] | atomic write batches |
//! | [`scan`] | range scans, paginated or from one snapshot |
//! | [`watch`] | the changefeed, with automatic reconnection |
//! | `management` | the client's requests that administer a server or a cluster |
//! | `shards` | the client's requests that administer a sharded store |
//! | [`error`] | error types |
//! | `tls` | trusted CAs and the client certificate |
//! | [`stream`] | `Stream` adapters for scans and watches |
//! | [`blocking`] | the blocking client |
//! | `lines` | splits a streaming response into lines |
//! | `routes` | the cache of a sharded store's map |
//! | `transport` | connection pool, timeouts and retries |
#![deny(missing_docs)]

pub mod batch;
pub mod blocking;
pub mod client;
pub mod error;
mod lines;
mod management;
mod routes;
pub mod scan;
mod shards;
pub mod stream;
mod tls;
mod transport;
pub mod watch;

pub use crate::batch::Batch;
pub use crate::client::{
    Builder, Client, Condition, DeleteOptions, Durability, Entry, PutOptions, Written,
};
pub use crate::error::{Error, ErrorKind};
pub use crate::scan::{Scan, ScanEntry, ScanOptions};
pub use crate::watch::{Change, TypedEvent, Watch, WatchEvent, WatchOptions};
/// Error codes, and the bodies of requests and replies.
pub use firn_api as api;
