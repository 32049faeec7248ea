//! Chooses and raises the format version (see [`firn_replica::formats`]) of a cluster, and of all shards together.

use firn_api::code::Code;
use firn_engine::SeqNo;
use firn_peer::handshake::check_release;
use firn_replica::{Replicator, formats};
use firn_service::Core;
use firn_service::error::{Error, Result};
use tokio::time::{sleep, timeout};

use crate::cluster::{CHANGE_TIMEOUT, Cluster, ELECTION_POLL_INTERVAL};

impl Cluster {
    /// Raises a cluster that has just been founded to the newest format version. That is safe because there is no
    /// earlier release to roll it back to. Does nothing on any other node.
    pub(crate) async fn upgrade_if_new(&self) -> firn_replica::Result<()> {
        // A log that ends at index 0 also counts as new. The end of the log is not used directly, because the founder
        // may already have elected itself, which appends an entry.
        let is_founded_now = self
            .guard
            .read(|it| it.evidence.is_new || it.evidence.resumed_at.unwrap_or(0) == 0);
        // Also upgrade a single node that has no data yet: its first start may have ended before the upgrade.
        let is_alone = self.node.status().membership.nodes.len() == 1;
        let is_unused = is_alone && self.node.db().last_seqno() == SeqNo::ZERO;
        if !is_founded_now && !is_unused || self.node.format_version() == formats::NEWEST {
            return Ok(());
        }
        let upgrading = async {
            loop {
                match self.node.upgrade().await {
                    Err(firn_replica::Error::NotLeader { .. }) => {
                        sleep(ELECTION_POLL_INTERVAL).await
                    }
                    upgraded => return upgraded.map(drop),
                }
            }
        };
        let upgraded = timeout(CHANGE_TIMEOUT, upgrading).await;
        upgraded.unwrap_or(Err(firn_replica::Error::NoQuorum))
    }

    /// Upgrades the cluster to the newest format version of this build and returns that version.
    ///
    /// # Errors
    /// This node is not the leader, or a member is unreachable or does not support the version.
    pub async fn upgrade(&self) -> Result<u16> {
        self.require_leader()?;
        let upgraded = self.node.upgrade().await;
        upgraded.map_err(|error| match error {
            firn_replica::Error::NotLeader { leader } => self.not_leader(leader),
            firn_replica::Error::InvalidArgument(detail) => Error::new(Code::Unsupported, detail),
            error => error.into(),
        })
    }

    /// Like [`Cluster::upgrade`], for all shards of the store.
    pub(crate) async fn upgrade_store(&self, core: &Core) -> Result<u16> {
        self.require_leader()?;
        if !core.store().is_sharded() {
            return self.upgrade().await;
        }
        // Check the other shards' builds first, because an upgrade cannot be undone.
        core.shards()
            .agreement
            .check_builds_of_other_shards()
            .await?;
        let version = self.upgrade().await?;
        let upgraded = core.shards().agreement.upgrade_other_shards(version).await;
        upgraded.map_err(Error::after_commit)?;
        Ok(version)
    }

    /// Checks that a joining node, which supports format versions up to `max_version`, supports the cluster's version.
    ///
    /// # Errors
    /// The node runs a release up to 0.1.2, or the cluster uses a newer format version.
    pub fn check_joiner_version(&self, max_version: u16) -> Result<()> {
        check_release("the new node", max_version).map_err(Error::invalid)?;
        let version = self.node.format_version();
        if max_version >= version {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "the cluster uses format version {version}, but the new node supports only up to {max_version}: start it \
             with the same build as the other nodes"
        )))
    }
}
