//! Repairs a store after a shard has lost log entries in `firn cluster recover`, or has been lost altogether.
//!
//! Until the repair, nothing is decided that depends on the lost entries. A recovered shard is
//! [suspended](firn_replica::shard::Step::Suspend). The other shards keep the intents and the arriving piece that
//! only a suspended or lost shard could decide. So the repair sees and reports every loss that leaves a trace.
//!
//! | Module | Contents |
//! |---|---|
//! | `plan` | the pure function from the shards' inventories to the actions of a repair |
//! | `call` | carries out an action in its shard |
//! | `run` | the requests `check --repair` and `remove --force` |
//!
//! | Step | After a crash, a second repair |
//! |---|---|
//! | If shard 0 is suspended and a copy of the catalog is newer, shard 0 adopts that copy. | adopts it again. |
//! | Intents without a decision are aborted. | ends the rest. |
//! | Of two owners, the suspended or else the earlier one gives up the keys. | finds the remaining overlaps. |
//! | Keys without an owner get one. | chooses the same owners for the rest. |
//! | Keys outside of their shard's ranges are deleted, and so is a piece from a lost shard. | deletes the rest. |
//! | The suspended shards resume. | resumes the rest. |
//!
//! The store keeps serving, and healthy shards may keep moving ranges. The plan uses two successive rounds of equal
//! inventories, which are one instant of the store. No move changes the faults that it has.

pub(crate) mod call;
mod plan;
mod run;

use std::sync::Arc;

use firn_store::Store;

use crate::admin::Admin;
use crate::agreement::Agreement;
use crate::catalog::Catalog;
use crate::commit::Committer;
use crate::members::Members;
use crate::routing::Router;
use crate::rpc::Rpc;

/// Repairs a store that has lost a shard, or a part of its log.
#[derive(Debug)]
pub struct Repairer {
    store: Arc<Store>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    agreement: Arc<Agreement>,
    committer: Arc<Committer>,
    catalog: Arc<Catalog>,
    admin: Arc<Admin>,
}

impl Repairer {
    pub(crate) fn new(
        rpc: &Arc<Rpc>,
        router: &Arc<Router>,
        agreement: &Arc<Agreement>,
        committer: &Arc<Committer>,
        catalog: &Arc<Catalog>,
        admin: &Arc<Admin>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&rpc.store),
            members: Arc::clone(&rpc.members),
            rpc: Arc::clone(rpc),
            router: Arc::clone(router),
            agreement: Arc::clone(agreement),
            committer: Arc::clone(committer),
            catalog: Arc::clone(catalog),
            admin: Arc::clone(admin),
        })
    }
}
