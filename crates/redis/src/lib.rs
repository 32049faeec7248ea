//! Semantics of the Redis commands: the data types, the replies, and atomicity.
//!
//! A front end parses arguments and sends replies. A [`DataCommand`] runs on a [`Context`]. Commands that
//! read and then write go to the executor ([`firn_store::txn`]) as a [`CommandRequest`].
//! This crate neither forwards nor routes: `firn-service` chooses the node.
//!
//! | Module | Contents |
//! |---|---|
//! | `state` | [`Redis`], the state that all clients share |
//! | `scripts`, `cursors`, `encodings`, `maxmemory`, `key_counts` | the parts of that state |
//! | `message` | pub/sub messages |
//! | `wire`, `stored_reply`, `chunk` | requests and entries, as nodes send them to each other |
//! | `content` | the bytes of segmented strings and JSON documents, for other protocols |
//! | `typed_values` | collections, as reads, scans and watches of other protocols report them |
//! | `gc` | garbage collection of orphaned subkeys |
//! | [`args`], [`reply`], [`error`], [`event`] | arguments, replies, errors and waits, keyspace notifications |
//! | [`glob`], [`number`], [`hash_slot`] | glob patterns, floating-point numbers, the slots of a Redis Cluster |
//! | `dump`, `objects` | `DUMP` and `RESTORE`: from stored values to those of `firn-rdb`, whole or in parts, and back |
//! | [`part`] | the size of a part of a collection, and where it begins |
//! | [`snapshot_dumper`] | `DUMP` payloads for scans |
//! | [`import`] | `FIRN.IMPORT`: batches of `firn import`, and the state of its follower |
//! | [`databases`], [`prefetch`] | numbered databases; prefetching for pipelined `GET`s |
//! | [`read_ahead`] | the keys and subkeys that commands will read, for overlapping disk reads |
//! | [`keyspace`] | the statistics about keys that `INFO` reports |
//! | `meter` | the work and memory of a command |
//! | [`context`] | the execution context of commands |
//! | [`facts`] | what the command table says about a command besides its syntax |
//! | [`spec`] | command specifications and lookup |
//! | `scan_options` | the options of scans |
//! | `reply_limit` | the size limit of replies to requests that repeat a name |
//! | [`wait`], [`blocking`] | the waits of blocking commands |
//! | [`recent_writes`] | the versions that one client wrote |
//! | `encoding` | `OBJECT ENCODING` |
//! | `types` | storage of collections |
//! | `data_types` | what `DUMP`, `RESTORE`, `MEMORY USAGE` and `OBJECT ENCODING` do with each type |
//! | `string_value` | reads and changes of strings, whole or in parts |
//! | [`search`] | secondary indexes |
//! | `commands` | the commands, one module per group |
//! | [`table`] | the command table |
//! | [`script`] | Lua scripts |
//! | [`multi`], [`request`] | lists of commands; requests to run them, and their results |
//! | `job`, `local` | a request as a job of the executor; running it on this server |
//! | `detached` | an attempt of a job on the data of all shards |
#![deny(missing_docs)]

pub mod args;
pub mod blocking;
pub mod chunk;
pub mod commands;
pub mod content;
pub mod context;
pub mod cursors;
mod data_types;
pub mod databases;
pub mod detached;
mod dump;
pub(crate) mod encoding;
pub mod encodings;
pub mod error;
pub mod event;
pub mod facts;
pub mod gc;
pub mod glob;
pub mod hash_slot;
pub mod import;
mod job;
pub mod key_counts;
pub mod keyspace;
pub mod local;
pub mod maxmemory;
pub mod message;
pub(crate) mod meter;
pub mod multi;
pub mod number;
pub mod objects;
pub mod part;
pub mod prefetch;
pub mod read_ahead;
pub mod recent_writes;
pub mod reply;
pub(crate) mod reply_limit;
pub mod request;
pub mod scan_options;
pub mod script;
pub mod scripts;
pub mod search;
pub mod snapshot_dumper;
pub mod spec;
pub mod state;
mod stored_reply;
pub mod string_value;
mod supervisor;
pub mod table;
pub mod typed_values;
pub mod types;
pub mod wait;
pub mod wire;

pub use commands::strings::int;
pub use context::{Context, Watched};
pub use databases::{DATABASES, database_name};
pub use multi::CommandList;
pub use request::{CommandRequest, CommandResponse, Form};
pub use snapshot_dumper::Dumped;
pub use spec::{DataCommand, DataHandler};
pub use state::Redis;
pub use wire::encode_published;

#[cfg(test)]
mod testing;
