//! Blocking commands in a sharded store. A command waits on its client's node, never in an executor, so it does not
//! matter which shards own its keys or whether they move. Each try is an ordinary command that does not wait.
//!
//! | Module | Contents |
//! |---|---|
//! | `state` | the queues and their entries |
//! | `queue` | one queue for each awaited key, and the task that follows the key at its owner |
//! | `command` | the tries of a command; lets writers wait for the commands that they wake |
//!
//! # Invariants
//!
//! 1. **No change is missed.** A command joins its queues before its first try. A queue's task wakes the commands after
//!    each change of the key, and whenever it reopens a shard's changefeed.
//! 2. **The commands of one node are served longest waiter first.** A queue wakes one command that consumes data at a
//!    time, and a new command behind others makes its first try in its turn. Writers on the same node wait for
//!    that. A write through another node can fall between two tries, and then serves the later command. A command
//!    that needs a shard that is down loses its turn.
//! 3. **A writer on the same node sees the effects of the commands that it wakes,** as in Redis: its reply waits for
//!    their tries, and for those that they cause in turn. Woken commands themselves wait for nobody.
//! 4. **A wakeup is only a hint.** A try that finds nothing has no effect that the client sees.
//!
//! Nothing here is stored.

mod command;
mod queue;
pub(crate) mod state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use firn_redis::Redis;
use firn_shard::Shards;
use firn_shard::members::Members;
use firn_shard::routing::Router;
use firn_shard::watch::Watcher;
use firn_store::Store;
use parking_lot::Mutex;

use crate::command::blocking::state::{KeyName, Queue};
use crate::command::router::CommandRouter;

/// The clients of this node that wait in a blocking command over shards.
#[derive(Debug)]
pub(crate) struct Waiters {
    store: Arc<Store>,
    redis: Arc<Redis>,
    members: Arc<Members>,
    router: Arc<Router>,
    watcher: Arc<Watcher>,
    command_router: Arc<CommandRouter>,
    queues: Mutex<BTreeMap<KeyName, Queue>>,
    /// The number of blocked commands, which writers read without the lock.
    pub(crate) blocked: AtomicUsize,
    turns: AtomicU64,
}

impl Waiters {
    pub(crate) fn new(
        redis: &Arc<Redis>,
        shards: &Shards,
        command_router: &Arc<CommandRouter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            redis: Arc::clone(redis),
            members: Arc::clone(&shards.members),
            router: Arc::clone(&shards.router),
            watcher: Arc::clone(&shards.watcher),
            command_router: Arc::clone(command_router),
            queues: Mutex::default(),
            blocked: AtomicUsize::default(),
            turns: AtomicU64::default(),
        })
    }
}
