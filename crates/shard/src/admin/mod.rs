//! The requests of `firn shards`, except moves and repairs.
//!
//! | Module | Contents |
//! |---|---|
//! | `lifecycle` | enables and disables sharding; adds and removes shards |
//! | `status` | sizes, ranges and owners |
//! | `health` | which shards are down, and what their leaders report |
//! | `inventory`, `check` | what each shard holds, and whether that fits together |

pub(crate) mod check;
pub(crate) mod health;
pub(crate) mod inventory;
pub(crate) mod lifecycle;
pub(crate) mod status;

pub use self::inventory::keys_of;

use std::sync::Arc;

use bytes::Bytes;
use firn_kv::Kv;
use firn_store::Store;
use parking_lot::Mutex;

use crate::agreement::Agreement;
use crate::balancer::Balancer;
use crate::catalog::Catalog;
use crate::commit::Committer;
use crate::members::Members;
use crate::routing::Router;
use crate::rpc::Rpc;

/// Adds and removes shards, and reports on them.
#[derive(Debug)]
pub struct Admin {
    store: Arc<Store>,
    kv: Arc<Kv>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    agreement: Arc<Agreement>,
    committer: Arc<Committer>,
    catalog: Arc<Catalog>,
    balancer: Arc<Balancer>,
    health_report: Mutex<Bytes>,
}

impl Admin {
    pub(crate) fn new(
        kv: &Arc<Kv>,
        rpc: &Arc<Rpc>,
        router: &Arc<Router>,
        agreement: &Arc<Agreement>,
        committer: &Arc<Committer>,
        catalog: &Arc<Catalog>,
        balancer: &Arc<Balancer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&rpc.store),
            kv: Arc::clone(kv),
            members: Arc::clone(&rpc.members),
            rpc: Arc::clone(rpc),
            router: Arc::clone(router),
            agreement: Arc::clone(agreement),
            committer: Arc::clone(committer),
            catalog: Arc::clone(catalog),
            balancer: Arc::clone(balancer),
            health_report: Mutex::default(),
        })
    }
}
