//! Watches over shards. The client's node reads the changefeed of every shard, and merges them.
//!
//! | Module | Contents |
//! |---|---|
//! | `token` | the position of a watch, and its text form |
//! | `changes` | a shard's side: filters its changefeed, and waits for changes |
//! | `start` | finds the position of a watch that starts now |
//! | `merge` | the order in which the changes of the shards are delivered |
//! | `feed` | a watch in progress: asks the shards, and feeds a sink |
//! | `stream` | opens a watch on any store, and streams it to a client |
//! | `metadata` | the versions of keys, for client-side caching |
//!
//! # Invariants
//!
//! 1. **The token is the whole state.** No shard remembers a watch, so any node continues from any token, and a crash
//!    of any node loses nothing that another node of its shard still has in memory.
//! 2. **Only clients' writes are changes:** ordinary batches, and the steps `Commit` and `Finish`. The copies and
//!    deletes of a move are not.
//! 3. **The changes of a key are in order.** The changes of a target wait at `Accept` until the source's changes have
//!    passed the version that `Accept` names as its cause, which includes `Release`. A watch never starts between a
//!    `Release` that it would read and an `Accept` that it would not.
//! 4. **A drop of a namespace separates its changes.** It is reported once, when every shard has passed its own drop.
//!    Changes of a later namespace of that name wait for the report.
//! 5. **Shards wait only for what happened earlier,** so they never wait for each other in a cycle.
//! 6. **No shard is left out silently.** A token knows the highest shard number of its time, and later shards are read
//!    from their first version. If the changes of a removed shard are needed and gone, the watch fails.

pub(super) mod changes;
mod feed;
mod merge;
mod metadata;
pub(super) mod start;
mod stream;
mod token;

pub use feed::ShardFeed;
pub use stream::{OpenWatch, stream_watch};
