//! The call that asks a node for its counts of conflicts and of load.

use std::sync::Arc;

use firn_common::wire_struct;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::Store;
use firn_store::error::Result;
use firn_store::traffic::conflicts::KeyName;
use firn_store::traffic::load::Load;

use crate::tagged::Tagged;

/// The counts of one node.
#[derive(Debug)]
pub(crate) struct Counts {
    pub(crate) conflicts: Vec<(KeyName, u64)>,
    /// By user and namespace.
    pub(crate) loads: Vec<((String, String), Load)>,
}
wire_struct!(Counts { conflicts, loads });

impl Counts {
    pub(crate) fn of(store: &Store) -> Self {
        let now = store.clock().monotonic();
        Self {
            conflicts: store.traffic.conflicts.counts(now),
            loads: store.traffic.loads.rows(now).into_iter().collect(),
        }
    }
}

call! {
    /// Asks a node for its counts.
    pub(crate) struct TrafficCall {}
    kind: kind::TRAFFIC,
    reply: Counts,
    is_repeatable: true,
}

impl Tagged for TrafficCall {
    const TAG: u8 = 0xf2;
}

impl Serve for TrafficCall {
    type Server = Store;

    async fn serve(self, store: &Arc<Store>) -> Result<Counts> {
        Ok(Counts::of(store))
    }
}
