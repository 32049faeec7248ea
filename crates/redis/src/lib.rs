//! Semantics of the Redis commands, on the transactions and stored values of [`firn_kv`].
//!
//! A front end parses arguments and sends replies. A [`DataCommand`] runs on a [`Context`]. Commands that
//! read and then write go to the executor ([`firn_store::txn`]) as a [`CommandRequest`].
//! This crate neither forwards nor routes: `firn-service` chooses the node.
//!
//! | Module | Contents |
//! |---|---|
//! | [`reply`], [`error`] | replies in RESP2 and RESP3; errors as replies |
//! | [`syntax`] | arguments, numbers, glob patterns and hash slots |
//! | [`pubsub`] | messages and keyspace notifications |
//! | [`state`] | [`Redis`], which all clients share: cursors, parameters and cached scripts |
//! | [`spec`] | what a row of the command table says, and the lookup by name |
//! | [`context`] | what a command runs on: its reads, pending writes, transaction and wait |
//! | [`object`] | `DUMP`, `RESTORE`, `MEMORY USAGE` and `OBJECT ENCODING` for each type |
//! | [`search`] | secondary indexes |
//! | [`reclaim`] | deletes the subkeys of keys that are gone, and expired fields |
//! | [`commands`] | the commands, one module per group |
//! | [`script`] | Lua scripts and functions |
//! | [`import`] | `FIRN.IMPORT`: batches of `firn import`, and the state of its follower |
//! | [`table`] | the command table |
//! | [`request`] | lists of commands, requests to run them, and their results |
//! | [`wire`] | requests and replies, as nodes send them to each other |
//! | [`execute`] | runs a request on this server, or on the data of all shards |
#![deny(missing_docs)]

pub mod commands;
pub mod context;
pub mod error;
pub mod execute;
pub mod import;
pub mod object;
pub mod pubsub;
pub mod reclaim;
pub mod reply;
pub mod request;
pub mod script;
pub mod search;
pub mod spec;
pub mod state;
pub mod syntax;
pub mod table;
pub mod wire;

pub use context::{Context, Watched};
pub use firn_kv::databases::{DATABASES, database_name};
pub use request::multi::CommandList;
pub use request::{CommandRequest, CommandResponse, Form};
pub use spec::{DataCommand, DataHandler};
pub use state::Redis;
pub use syntax::args::int;
pub use wire::encode_published;

#[cfg(test)]
mod testing;
