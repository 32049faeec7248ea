//! Types and encodings shared by FirnDB's client and server. This crate depends on neither.
//!
//! | Module | Contents |
//! |---|---|
//! | [`code`] | the table of error codes: HTTP status, RESP prefix, gRPC status, exit code, advice |
//! | [`http`] | JSON bodies of the HTTP API, and `application/problem+json` |
//! | [`checkpoint`] | temporary checkpoints for backup clients |
//! | [`compactions`] | the progress of requested compactions |
//! | [`history`] | a server's metrics and events of the last hour |
//! | [`status`] | the health of cluster members and of background tasks |
//! | [`shards`] | the administration of a sharded store |
//! | [`shard_map`] | the owners of keys, for clients that send requests straight to them |
//! | [`lenient_json`] | a lenient JSON pull parser for the dialects |
//! | [`text`] | text encodings of bytes: percent-encoding, base64, JSON strings |
//! | [`cursor`] | the pagination token of range scans |
//! | [`duration`], [`size`] | parsing and formatting of values such as `30s` and `512MiB` |
//! | [`limits`] | the service's limits and their defaults |
//!
//! This crate does no I/O and does not depend on the engine.
#![deny(missing_docs)]

pub mod checkpoint;
pub mod code;
pub mod compactions;
pub mod cursor;
pub mod duration;
pub mod history;
pub mod http;
pub mod lenient_json;
pub mod limits;
pub mod migration;
pub mod shard_map;
pub mod shards;
pub mod size;
pub mod status;
pub mod text;
pub mod top;
