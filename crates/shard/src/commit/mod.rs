//! Writes over shards.
//!
//! | Module | Contents |
//! |---|---|
//! | `once` | has a shard apply a write once, even if a reply is lost |
//! | `step` | proposes steps in any shard |
//! | `resolve` | waits for intents, and resolves abandoned ones |
//! | `two_phase` | two-phase commit, with its invariants |
//! | `contention` | estimates how long a batch over shards takes |
//! | `write` | writes a batch to the owners of its keys |
//! | `tickets` | the queue of conflicting transactions for keys |
//! | `owner` | the calls that the owner of keys serves for a transaction's coordinator |
//! | `ranges` | validates the ranges that a transaction has scanned |

mod contention;
pub(crate) mod once;
pub mod owner;
pub mod ranges;
pub(crate) mod resolve;
pub(crate) mod step;
pub mod tickets;
pub mod two_phase;
pub mod write;

use std::collections::BTreeSet;
use std::sync::Arc;

use firn_kv::Kv;
use firn_kv::indexes::Indexes;
use firn_replica::shard::TxnId;
use firn_store::Store;
use firn_store::dedup::Slots;
use parking_lot::Mutex;

use crate::agreement::Agreement;
use crate::commit::contention::Contention;
use crate::commit::tickets::Tickets;
use crate::members::Members;
use crate::routing::Router;
use crate::rpc::Rpc;
use crate::stats::Stats;

/// Writes to any shards atomically, and serves the transactions that use this shard's keys.
#[derive(Debug)]
pub struct Committer {
    store: Arc<Store>,
    kv: Arc<Kv>,
    indexes: Arc<dyn Indexes>,
    stats: Arc<Stats>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    agreement: Arc<Agreement>,
    tickets: Tickets,
    contention: Contention,
    slots: Slots,
    /// Committed transactions of this coordinator that have no intents left, and whose records are still there.
    finished: Mutex<Vec<TxnId>>,
    /// The transactions that a task of this node is resolving.
    resolving: Mutex<BTreeSet<TxnId>>,
}

impl Committer {
    pub(crate) fn new(
        kv: &Arc<Kv>,
        indexes: &Arc<dyn Indexes>,
        rpc: &Arc<Rpc>,
        router: &Arc<Router>,
        agreement: &Arc<Agreement>,
    ) -> Arc<Self> {
        Arc::new(Self {
            kv: Arc::clone(kv),
            indexes: Arc::clone(indexes),
            store: Arc::clone(&rpc.store),
            stats: Arc::clone(&rpc.stats),
            members: Arc::clone(&rpc.members),
            rpc: Arc::clone(rpc),
            router: Arc::clone(router),
            agreement: Arc::clone(agreement),
            tickets: Tickets::default(),
            contention: Contention::default(),
            slots: Slots::default(),
            finished: Mutex::default(),
            resolving: Mutex::default(),
        })
    }
}
