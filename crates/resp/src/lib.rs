//! The RESP front end: the Redis protocol, versions 2 and 3, over any stream of bytes. It has no sockets and
//! starts no threads, so the simulator runs it too.
//!
//! | Module | Owns |
//! |---|---|
//! | [`Frontend`] | the entry point |
//! | [`settings`], [`host`] | what the program around it provides |
//! | [`parse`] | the zero-copy request parser |
//! | [`command`] | command handlers, and the commands that a user may run |
//! | [`table`] | the command table |
//! | [`session`] | connection state and command dispatch |
//! | `request` | the commands that have no reply yet, and the invariants of replies |
//! | [`connection`] | the connection loop: read, execute, acknowledge, write |
//! | `long_reads` | larger reads for clients that send many writes |
//! | [`wait`] | what a command can wait for |
//! | [`blocked`] | blocking commands |
//! | [`shared`] | state shared by all connections |
//! | [`stats`] | the counters of `INFO` |
//! | [`clients`], [`broker`] | connected clients, and the pub/sub broker |
//! | [`notifications`], `expired` | which keyspace notifications are sent; the `expired` notification |
//! | [`relay`], `relayed` | pub/sub between nodes: the sending and the receiving side |
//! | `view`, `sentinel` | the nodes as clients see them; `SENTINEL` |
//! | `role`, `sentinel_table` | whether a listener serves data or is a Sentinel; the commands of the latter |
//! | `auth` | client certificates and channel permissions |
//! | [`queue`] | the commands queued by `MULTI` |
//! | `txn`, [`client`], `pubsub`, `commands`, `topology`, `acl` | connection and server commands |
//! | `grants` | new permissions for a user who has ACL rules |
//! | [`docgen`] | generates `docs/reference/redis-commands.md` |
//!
//! The data commands are implemented in [`firn_service::redis`].
//!
//! A connection is one task. It reads all available input, runs the commands or collects them in a request, waits
//! once for its outcome, and sends the replies in one write.
#![recursion_limit = "256"]
#![deny(missing_docs)]

mod acl;
mod auth;
pub mod blocked;
pub mod broker;
pub mod client;
pub mod clients;
pub mod command;
mod commands;
pub mod connection;
pub mod docgen;
mod expired;
mod frontend;
mod grants;
pub mod host;
pub mod invalidation;
mod long_reads;
pub mod monitor;
pub mod notifications;
pub mod parse;
mod patterns;
pub mod pause;
mod pubsub;
pub mod queue;
pub mod relay;
mod relayed;
mod request;
mod role;
mod sentinel;
mod sentinel_table;
pub mod session;
pub mod settings;
pub mod shared;
pub mod stats;
pub mod table;
#[cfg(test)]
mod tests;
mod topology;
pub mod tracking;
mod txn;
mod view;
pub mod wait;

pub use frontend::Frontend;
pub use grants::replace_grants;
