//! The server's store, as the backup code sees it.

use std::sync::Arc;

use firn_backup::Error;
use firn_backup::failover::BackupRole;
use firn_backup::records::{self, RecordStore};
use firn_backup::shipper::Store;
use firn_engine::Db;
use firn_io::Env;
use firn_replica::{Replicator as _, Role};
use firn_service::Core;

use crate::cluster::Cluster;

pub(super) struct ServerStore {
    pub(super) core: Core,
    pub(super) cluster: Option<Arc<Cluster>>,
}

impl RecordStore for ServerStore {
    fn db(&self) -> Db {
        self.core.engine().clone()
    }

    fn write_record(&self, key: &[u8], value: &[u8], if_absent: bool) -> Result<(), Error> {
        let written = self
            .core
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
        match status.role == Role::Leader
            && status
                .applied
                .is_some_and(|entry| entry.term == status.term)
        {
            true => BackupRole::Uploader {
                has_peers: status.membership.nodes.len() > 1,
            },
            false => BackupRole::Follower {
                term: status.term,
                has_leader: status.leader.is_some() && cluster.unready_reason().is_none(),
            },
        }
    }

    fn expiry_time_ms(&self) -> Option<u64> {
        let is_known = self
            .cluster
            .as_ref()
            .is_none_or(|cluster| cluster.unready_reason().is_none());
        is_known.then(|| self.core.time_ms())
    }
}

/// Returns the file that tells `firn backup` the store's identity, and creates the identity if there is none. A store
/// that rejects writes can still be backed up, without the file.
pub(crate) fn identity_file(core: &Core) -> Option<(&'static str, Vec<u8>)> {
    let store = ServerStore {
        core: core.clone(),
        cluster: None,
    };
    match records::ensure_identity(&store, &Env::os(1), "") {
        Ok((identity, _)) => Some((records::IDENTITY_FILE, identity.encode())),
        Err(error) => {
            tracing::warn!(%error, "cannot give the store an ID; the backup is made without one");
            None
        }
    }
}
