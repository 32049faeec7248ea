//! Tells which shards are down, and carries what the leader of each shard reports about its nodes.
//!
//! The server writes the report and reads it, so its format is not known here.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_replica::shard::ShardId;
use firn_store::error::Result;
use tokio::time::timeout;

use crate::admin::Admin;
use crate::members::list::serving;
use crate::rpc::link::Link;
use crate::rpc::message::{Serve, call, kind};

/// How long a shard may take to send its report.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

call! {
    /// Asks the leader of a shard for its latest report, which is empty if it has none yet.
    pub(crate) struct HealthCall {}
    kind: kind::HEALTH,
    reply: Bytes,
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for HealthCall {
    type Server = Admin;

    async fn serve(self, admin: &Arc<Admin>) -> Result<Self::Reply> {
        Ok(admin.health_report.lock().clone())
    }
}

impl Admin {
    /// Sets what this node reports while it leads its shard.
    pub fn set_health_report(&self, report: Bytes) {
        *self.health_report.lock() = report;
    }

    /// The report of a shard's leader. `None` if it does not answer in time.
    pub fn health_report(&self, shard: ShardId) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let answer = timeout(ASK_TIMEOUT, self.rpc.call_shard(shard, &HealthCall {})).await;
            answer.ok()?.ok()
        })
    }

    /// The shards that should serve clients, but do not answer this node, have no leader or are suspended. This node's
    /// own shard is listed only if it is suspended. Sends no request, but blocks to read the catalog.
    pub fn shards_down(&self) -> Vec<ShardId> {
        let Ok(state) = self.members.shard_state() else {
            return Vec::new();
        };
        // A shard that has not been asked yet has neither answered nor failed.
        let has_failed = |link: &Link| link.failures > 0 || link.is_suspended;
        let all = self.members.shard_list().unwrap_or_default();
        let is_down = |shard: &ShardId| {
            if *shard == state.identity.shard {
                return state.suspended.is_some();
            }
            let mut listed = all.iter().filter(|info| info.shard == *shard);
            let has_no_address = listed.any(|info| info.members.is_empty());
            self.rpc.link(*shard, |link| {
                !link.is_reachable && (has_no_address || has_failed(link))
            })
        };
        serving(&all).filter(is_down).collect()
    }
}
