//! Simulates a sharded store: two or three [clusters](crate::cluster) in one runtime, joined by a second network.
//!
//! | Module | Contents |
//! |---|---|
//! | [`committed`] | each shard's committed state and changefeed; checks that no key has two owners |
//! | [`network`] | the calls between shards, and their faults |
//! | [`store`] | the clusters: start, add as a shard, heal, and check that nothing is left over |
//! | [`cuts`] | checks the cuts that a restore would choose |
//! | `maps`, `accounts`, `renames`, `repeats`, [`transactions`] | workloads over shards, with their checkers |
//! | `watches` | a watch that resumes by token, with its checker |
//! | [`workload`] | starts and stops those, and the workloads of a single cluster |
//! | [`operator`] | enables sharding, adds and removes shards, starts and cancels moves |
//! | [`swarm`] | one run per seed |
//!
//! Clients and the operator use only the service layer. The checkers also read the nodes' state directly.

mod accounts;
pub mod committed;
pub mod cuts;
mod maps;
pub mod network;
pub mod operator;
mod renames;
mod repeats;
mod requests;
pub mod store;
pub mod swarm;
pub mod transactions;
mod watches;
pub mod workload;
