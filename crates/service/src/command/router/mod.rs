//! Redis commands in a sharded store.
//!
//! A command, transaction or script runs in the executor of one shard: the one that owns its first key. There, each
//! access is checked against the shard's state, and the first that fails decides what happens:
//!
//! | The access fails because | The router |
//! |---|---|
//! | the shard owns no key that the command has used | sends the command to the owner of that key |
//! | an intent or a move holds the key | waits for the lock, and sends the command again |
//! | the shard owns an earlier key, but not this one | runs it as a transaction over shards, or with `spread` |
//!
//! So undeclared keys need no special case, and stale routes can delay a command but never fail it.
//!
//! | Module | Contents |
//! |---|---|
//! | `remote` | runs a request in another shard, exactly once |
//! | `scripts` | scripts and functions: their sources, the catalog, `SCRIPT KILL` |
//! | `ranges` | `KEYS`, `SCAN` and the range reads |
//! | `spread` | the commands that work on keys of several shards without a transaction |
//! | `multi_get` | pipelined `GET`s that alternate between shards |
//! | `route` | chooses the shard, and retries |
//!
//! # Invariants
//!
//! 1. **No reply comes from partial data.** A shard answers only for keys that it owned, without an intent, in the
//!    state that the reply was validated against.
//! 2. **A request that may have taken effect in a shard goes to no other** until that shard has returned its stored
//!    reply, or has recorded durably that it will never take effect there.
//! 3. **A pipeline keeps its order.** A response covers one run of steps that take effect at one instant, and the
//!    front end sends the rest afterwards.
//! 4. **Log indexes do not leave their shard.** A response from another shard has none.
//!
//! Nothing here is stored, apart from the replies of [`firn_store::dedup`].

mod multi_get;
mod ranges;
pub(crate) mod remote;
pub(crate) mod route;
pub(crate) mod scripts;
pub(crate) mod search;
mod spread;

use std::sync::Arc;

use firn_redis::Redis;
use firn_shard::Shards;
use firn_shard::catalog::Catalog;
use firn_shard::commit::Committer;
use firn_shard::members::Members;
use firn_shard::routing::Router;
use firn_shard::rpc::Rpc;
use firn_shard::scan::Scanner;
use firn_store::Store;

use crate::command::coordinator::Coordinator;
use crate::command::counts::KeyCounter;
use crate::command::forward::Forwarder;
use crate::range_scan::RangeReader;

/// Runs commands in the shards that own their keys.
#[derive(Debug)]
pub(crate) struct CommandRouter {
    store: Arc<Store>,
    redis: Arc<Redis>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    committer: Arc<Committer>,
    scanner: Arc<Scanner>,
    catalog: Arc<Catalog>,
    range_reader: Arc<RangeReader>,
    key_counter: Arc<KeyCounter>,
    forwarder: Arc<Forwarder>,
    coordinator: Arc<Coordinator>,
}

impl CommandRouter {
    pub(crate) fn new(
        redis: &Arc<Redis>,
        shards: &Shards,
        range_reader: &Arc<RangeReader>,
        key_counter: &Arc<KeyCounter>,
        forwarder: &Arc<Forwarder>,
        coordinator: &Arc<Coordinator>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            redis: Arc::clone(redis),
            members: Arc::clone(&shards.members),
            rpc: Arc::clone(&shards.rpc),
            router: Arc::clone(&shards.router),
            committer: Arc::clone(&shards.committer),
            scanner: Arc::clone(&shards.scanner),
            catalog: Arc::clone(&shards.catalog),
            range_reader: Arc::clone(range_reader),
            key_counter: Arc::clone(key_counter),
            forwarder: Arc::clone(forwarder),
            coordinator: Arc::clone(coordinator),
        })
    }
}
