//! Simulates an operator who swaps the builds on machines and upgrades the cluster's format version.
//!
//! The operator follows the manual: a node may be downgraded until the format version has been raised. An upgrade with
//! an unknown outcome counts as successful.

use firn_io::rng::Rng;
use firn_replica::{Error, NodeId, formats};
use tokio::task::JoinHandle;

use crate::cluster::Cluster;

/// The operator's state: the pending upgrade request, and whether the format version may have been raised.
#[derive(Debug, Default)]
pub struct Builds {
    upgrade_task: Option<JoinHandle<Result<u16, Error>>>,
    is_raised: bool,
}

impl Builds {
    /// Assigns each machine a random initial build.
    pub fn begin(cluster: &Cluster, rng: &mut Rng) {
        for &id in cluster.machines.keys() {
            let version = rng.between(formats::OLDEST.into(), formats::NEWEST.into());
            cluster.net.set_version(id, version as u16);
        }
    }

    async fn can_downgrade(&mut self) -> bool {
        if let Some(upgrade_task) = &mut self.upgrade_task {
            if !upgrade_task.is_finished() {
                return false;
            }
            let outcome = upgrade_task.await;
            self.upgrade_task = None;
            let is_refused = matches!(
                outcome,
                Ok(Err(Error::InvalidArgument(_) | Error::NotLeader { .. }))
            );
            self.is_raised |= !is_refused;
        }
        !self.is_raised
    }

    /// Picks the build that a machine runs after its next start.
    pub async fn change(&mut self, cluster: &Cluster, id: NodeId, rng: &mut Rng) {
        let min_version = if self.can_downgrade().await {
            formats::OLDEST
        } else {
            formats::NEWEST
        };
        let version = rng.between(min_version.into(), formats::NEWEST.into());
        cluster.net.set_version(id, version as u16);
    }

    /// Whether a machine's build is too old to be admitted, because the format version was raised after it started.
    pub fn is_outdated(cluster: &Cluster, id: NodeId) -> bool {
        let leader = cluster.leader().map(|leader| cluster.node(leader));
        leader.is_some_and(|leader| leader.format_version() > cluster.net.version(id))
    }

    /// Asks the leader to raise the format version, if its build supports that. Returns whether a request was sent.
    pub async fn raise(&mut self, cluster: &Cluster) -> bool {
        self.can_downgrade().await;
        let leader = cluster
            .leader()
            .filter(|&id| cluster.net.version(id) >= formats::NEWEST);
        let node = leader.and_then(|leader| cluster.try_node(leader));
        let (Some(node), None) = (node, &self.upgrade_task) else {
            return false;
        };
        self.upgrade_task = Some(tokio::spawn(async move { node.upgrade().await }));
        true
    }
}
