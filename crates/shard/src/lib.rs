//! Shards: a store of several clusters, each of which owns ranges of keys.
//!
//! [`firn_replica::shard`] holds a shard's replicated state and applies its steps. This crate routes reads and writes,
//! and decides which steps to propose. Its state is [`Shards`].
//!
//! Each folder has one component: a struct in its `mod.rs`, whose fields are its own state and the components that it
//! may call.
//!
//! | Folder | Component | Job |
//! |---|---|---|
//! | `members` | `Members` | the list of shards; whether this node may serve clients |
//! | `rpc` | `Rpc` | calls between shards: their format, the sender and the receiver |
//! | `routing` | `Router` | finds the owners of keys, and splits batches by owner |
//! | `agreement` | `Agreement` | compares positions, settings and clocks with other shards |
//! | `commit` | `Committer` | writes, two-phase commit and intents |
//! | `scan` | `Scanner` | point reads, multi-gets and scans |
//! | `catalog` | `Catalog` | changes the catalog, and copies it to all shards |
//! | `mover` | `Mover` | moves key ranges |
//! | `balancer` | `Balancer` | starts moves that even out sizes and loads |
//! | `watch` | `Watcher` | merges the changefeeds of all shards |
//! | `admin` | `Admin` | adds and removes shards; status and checks |
//! | `repair` | `Repairer` | repairs a store that has lost a shard or log entries |
//! | `shards` | [`Shards`] | creates the components, registers their calls and runs the background tasks |
//!
//! Module order, bottom first (a module names only modules above it in this list): `options`, `stats`, `members`,
//! `rpc`, `routing`, `agreement`, `commit`, `scan`, `catalog`, `mover`, `balancer`, `watch`, `admin`, `repair`,
//! `shards`.
//!
//! # Invariants
//!
//! 1. **Only the owner's fence provides safety.** Routes are a cache. A request that reaches the wrong shard is refused
//!    without effect, and is routed again.
//! 2. **A write with an unknown outcome is never sent again,** unless its shard can recognize it.
//! 3. **A read checks ownership and intents after its read barrier,** in the state of the same log entry as its data.
//! 4. **Every step carries its causes:** the highest version that its author has seen of each shard.
//! 5. **Any node may do any background work.** Leaders do it only to avoid duplicate effort.
#![deny(missing_docs)]

pub mod admin;
pub mod agreement;
pub mod balancer;
pub mod catalog;
pub mod commit;
pub mod members;
pub mod mover;
pub mod options;
pub mod repair;
pub mod routing;
pub mod rpc;
pub mod scan;
pub(crate) mod shards;
pub mod stats;
pub mod watch;

pub use agreement::position::PositionCheck;
pub use firn_replica::shard::{Identity, ShardId, StoreId};
pub use options::{BalanceOptions, ShardOptions};
pub use routing::redirect::KeyLocation;
pub use rpc::transport::{ShardPeer, ShardTransport};
pub use shards::Shards;
pub use stats::ShardMetrics;
