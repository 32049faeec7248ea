//! The server's store, as the backup code sees it.

use std::sync::Arc;

use firn_backup::Error;
use firn_backup::failover::BackupRole;
use firn_backup::records::{self, RecordStore};
use firn_backup::shipper::Store;
use firn_engine::Db;
use firn_replica::shard::ShardId;
use firn_replica::{Replicator as _, Role};
use firn_service::Core;
use firn_service::shard::restored::ListedShards;
use tokio::runtime::Handle;

use crate::cluster::Cluster;

#[derive(Debug)]
pub(super) struct ServerStore {
    pub(super) core: Core,
    pub(super) cluster: Option<Arc<Cluster>>,
}

impl ServerStore {
    /// The shards in the catalog. Empty if the store is not sharded.
    pub(super) fn listed_shards(&self) -> Result<ListedShards, Error> {
        let listed = self.core.shards().members.listed_shards();
        listed.map_err(|error| Error::Storage(format!("the store: {}", error.detail)))
    }
}

impl RecordStore for ServerStore {
    fn db(&self) -> Db {
        self.core.store().engine().clone()
    }

    fn write_record(&self, key: &[u8], value: &[u8], if_absent: bool) -> Result<(), Error> {
        let written =
            self.core
                .store()
                .write_system_entry(records::NAMESPACE, (key, value), if_absent);
        written.map_err(|error| Error::Storage(format!("the store: {}", error.detail)))
    }
}

impl Store for ServerStore {
    fn role(&self) -> BackupRole {
        let Some(cluster) = &self.cluster else {
            return BackupRole::Uploader { has_peers: false };
        };
        let status = cluster.node().status();
        // A new leader has all committed writes once it has applied an entry of its own term.
        if status.role == Role::Leader
            && status
                .applied
                .is_some_and(|entry| entry.term == status.term)
        {
            BackupRole::Uploader {
                has_peers: status.membership.nodes.len() > 1,
            }
        } else {
            BackupRole::Follower {
                term: status.term,
                has_leader: status.leader.is_some() && cluster.unready_reason().is_none(),
            }
        }
    }

    fn confirm_role(&self) -> bool {
        let has_caught_up = self.cluster.as_ref().is_none_or(|cluster| {
            let confirmed = cluster.node().confirm_applied();
            Handle::current().block_on(confirmed).is_ok()
        });
        has_caught_up && matches!(self.role(), BackupRole::Uploader { .. })
    }

    fn expiry_time_ms(&self) -> Option<u64> {
        match &self.cluster {
            Some(cluster) => cluster.node().known_time_ms(),
            None => Some(self.core.store().time_ms()),
        }
    }

    fn removed_shards(&self) -> Result<Vec<ShardId>, Error> {
        Ok(self.listed_shards()?.removed.into_iter().collect())
    }

    fn serving_shards(&self) -> Result<Vec<ShardId>, Error> {
        Ok(self.listed_shards()?.serving.into_iter().collect())
    }
}
