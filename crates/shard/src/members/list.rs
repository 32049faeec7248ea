//! The catalog's list of shards: one row `shard/NNNNN` for each shard that the store has ever had.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{wire_enum, wire_struct};
use firn_engine::ScanOptions;
use firn_replica::shard::{Identity, ShardId, ShardState, ShardView, StoreId, rows};
use firn_replica::{Membership, NodeId};
use firn_store::backend::{Node, find_namespace, read_error};
use firn_store::error::{Error, RETRY_LATER_MS, Result};

use crate::members::Members;

const PREFIX: &str = "shard/";

/// How far a shard has joined or left. **Stored.**
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The shard's number is reserved.
    Joining,
    /// The shard may receive ranges.
    Active,
    /// The shard receives no more ranges.
    Removing,
    /// The shard has retired, without ranges, intents or records, or it was removed by force.
    Removed,
}
wire_enum!(Phase { 1 => Joining {}, 2 => Active {}, 3 => Removing {}, 4 => Removed {} });

/// A node of a shard. **Stored.**
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShardMember {
    pub(crate) node: NodeId,
    pub(crate) address: String,
    pub(crate) http: String,
}
wire_struct!(ShardMember {
    node,
    address,
    http
});

impl ShardMember {
    /// The members of a cluster.
    pub(crate) fn all_of(membership: Membership) -> Vec<Self> {
        let member = |(node, member): (_, firn_replica::Member)| Self {
            node,
            address: member.address,
            http: member.http,
        };
        membership.nodes.into_iter().map(member).collect()
    }
}

/// The catalog's row for a shard. **Stored.**
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    pub(crate) shard: ShardId,
    pub(crate) phase: Phase,
    /// The ID of the cluster for which the number was reserved.
    pub(crate) cluster: String,
    pub(crate) members: Vec<ShardMember>,
    /// Whether it was removed by force. Only a repair ends the transactions and moves that it had to decide.
    pub(crate) is_lost: bool,
}
wire_struct!(ShardInfo {
    shard,
    phase,
    cluster,
    members,
    is_lost
});

impl ShardInfo {
    /// The key of a shard's row.
    pub(crate) fn key(shard: ShardId) -> String {
        format!("{PREFIX}{shard:05}")
    }
}

/// The error for a request that needs shards.
pub(crate) fn not_sharded() -> Error {
    let detail = "this store is not sharded; `firn shards enable` makes a cluster the first shard";
    Error::new(Code::Unsupported, detail)
}

/// The error for a refused write of the catalog. A valid write is refused only after sharding was disabled.
pub(crate) fn disabled_meanwhile() -> Error {
    let detail = "sharding was disabled during the request; nothing was changed. Try again";
    Error::new(Code::WrongShard, detail)
}

impl Members {
    /// This server's cluster node.
    pub(crate) fn shard_node(&self) -> Result<&Arc<dyn Node>> {
        self.store.backend.node().ok_or_else(not_sharded)
    }

    /// The state of this node's shard, as far as the node has applied the log. It outlasts `disable`, so that requests
    /// in flight can finish: only `Store::is_sharded` tells whether the store is sharded.
    #[inline]
    pub fn shard_state(&self) -> Result<Arc<ShardState>> {
        self.shard_node()?
            .fence()
            .last_state()
            .ok_or_else(not_sharded)
    }

    /// The state of this node's shard, with a snapshot of the data as of the same log entry.
    pub fn shard_view(&self) -> Result<ShardView> {
        self.shard_node()?.shard_view().ok_or_else(not_sharded)
    }

    /// Which shard of which store this node belongs to, if any.
    pub fn shard_identity(&self) -> Option<Identity> {
        let state = self.store.backend.node()?.fence().state()?;
        Some(state.identity)
    }

    /// The identity under which this node accepts calls. It stays valid after sharding is disabled, so that calls in
    /// flight can finish.
    pub fn shard_peer_identity(&self) -> Option<Identity> {
        Some(self.shard_state().ok()?.identity)
    }

    /// Whether another shard has left the store, judging by this node's copy of the catalog.
    pub(crate) fn has_left(&self, shard: ShardId) -> bool {
        let other = self
            .shard_state()
            .ok()
            .filter(|state| state.identity.shard != shard);
        let Some(version) = other.map(|state| state.catalog.number) else {
            return false;
        };
        let mut removed = self.removed.lock();
        if removed.0 != version
            && let Ok(all) = self.shard_list()
        {
            let left = all.iter().filter(|info| info.phase == Phase::Removed);
            *removed = (version, left.map(|info| info.shard).collect());
        }
        removed.1.contains(&shard)
    }

    /// Whether a shard was removed by force.
    pub(crate) fn is_lost(&self, shard: ShardId) -> Result<bool> {
        Ok(self.shard_info(shard)?.is_some_and(|info| info.is_lost))
    }

    /// All shards in this node's copy of the catalog, including removed ones, ordered by number.
    pub fn shard_list(&self) -> Result<Vec<ShardInfo>> {
        let db = self.store.engine();
        let Some(catalog) = find_namespace(&db, rows::CATALOG_NAMESPACE)? else {
            return Ok(Vec::new());
        };
        let scan = db.scan(&catalog, ScanOptions::prefix(PREFIX.as_bytes()));
        let mut scan = scan.map_err(read_error)?;
        let mut shards = Vec::new();
        while scan.next().map_err(read_error)? {
            let detail = "a shard's row in the catalog cannot be decoded; verify this node's data";
            let info = rows::decode(scan.value());
            shards.push(info.ok_or_else(|| Error::new(Code::Corruption, detail))?);
        }
        Ok(shards)
    }

    /// One shard in this node's copy of the catalog.
    pub(crate) fn shard_info(&self, shard: ShardId) -> Result<Option<ShardInfo>> {
        let mut all = self.shard_list()?.into_iter();
        Ok(all.find(|info| info.shard == shard))
    }

    /// The time after which a request to the store fails.
    pub fn request_timeout(&self) -> Duration {
        let node = self.store.backend.node();
        node.map_or(Duration::ZERO, |node| node.request_timeout())
    }

    /// The shards of the store other than this node's, without the removed ones.
    pub fn other_shards(&self) -> Result<Vec<ShardId>> {
        let own = self.shard_state()?.identity.shard;
        let all = self.shard_list()?.into_iter();
        let others = all.filter(|info| info.shard != own && info.phase != Phase::Removed);
        Ok(others.map(|info| info.shard).collect())
    }

    /// The monotonic time at which the receiver of a call stops waiting, so that its answer reaches the sender in time.
    pub(crate) fn receiver_deadline(&self) -> Duration {
        self.store.clock().monotonic() + self.request_timeout() / 2
    }
}

/// The shards that serve clients. A change of the catalog must reach all of them.
pub fn serving(shards: &[ShardInfo]) -> impl Iterator<Item = ShardId> {
    let serves = |info: &&ShardInfo| matches!(info.phase, Phase::Active | Phase::Removing);
    shards.iter().filter(serves).map(|info| info.shard)
}

/// The error for a call that a shard has not served.
pub fn unavailable(shard: ShardId, cause: &str) -> Error {
    Error {
        retry_after_ms: Some(RETRY_LATER_MS),
        ..Error::new(
            Code::NoLeader,
            format!("shard {shard} is unavailable: {cause}"),
        )
    }
}

/// The ID of a store as clients see it.
pub(crate) fn store_name(store: StoreId) -> String {
    format!("{store:016x}")
}
