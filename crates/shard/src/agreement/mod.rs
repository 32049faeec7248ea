//! Finds out whether the shards of a store fit together.
//!
//! | Module | Contents |
//! |---|---|
//! | `position` | tells a shard from a copy of it |
//! | `leap` | finds a shard that was restored a second time |
//! | `settings` | compares the settings of all nodes |
//! | `format` | keeps the shards at one format version |
//! | `clock` | compares the times of the shards |

pub mod clock;
pub(crate) mod format;
pub(crate) mod leap;
pub mod position;
pub(crate) mod settings;

use std::sync::Arc;

use firn_cluster::evidence::ShardEvidence;
use firn_store::Store;
use parking_lot::Mutex;

use crate::members::Members;
use crate::routing::Router;
use crate::rpc::Rpc;

/// Compares this shard's position, settings and clocks with those of the others.
#[derive(Debug)]
pub struct Agreement {
    store: Arc<Store>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    /// What the other shards and the catalog have said about this shard.
    pub(crate) evidence: Mutex<ShardEvidence>,
}

impl Agreement {
    pub(crate) fn new(rpc: &Arc<Rpc>, router: &Arc<Router>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&rpc.store),
            members: Arc::clone(&rpc.members),
            rpc: Arc::clone(rpc),
            router: Arc::clone(router),
            evidence: Mutex::default(),
        })
    }
}
