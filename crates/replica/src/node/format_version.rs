//! Cluster upgrades to a newer format version.
//!
//! Until the upgrade, nodes store and send only formats that the previous release understands, so each member may run
//! either release. The leader proposes the upgrade entry only after every member has shown that it supports the new
//! version, because an older build would halt at that entry. Older builds are refused from the proposal on, and
//! permanently once the entry is applied.

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_engine::formats;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::command;
use crate::error::{Error, Result};
use crate::node::{Inner, Node};
use crate::planted::{self, Bug};
use crate::raft::config::{Data, Reply};
use crate::raft::errors::client_error;
use crate::types::NodeId;

impl Node {
    /// The cluster's format version, as applied on this node.
    pub fn format_version(&self) -> u16 {
        self.inner.machine.format_version()
    }

    /// The newest format version that both this node and node `id` support. `None` if they have not connected yet.
    pub fn supported_version(&self, id: NodeId) -> Option<u16> {
        self.inner.member_version(id)
    }

    /// Upgrades the cluster to the newest format version that this build supports. Returns that version once this node
    /// has applied the upgrade. Leader only, and irreversible.
    pub fn upgrade(&self) -> BoxFuture<'_, Result<u16>> {
        Box::pin(async move { self.upgrade_to(formats::NEWEST).await })
    }

    /// Like [`Node::upgrade`], but only to the version `needed`, so that builds which support it can still run.
    pub fn upgrade_to(&self, needed: u16) -> BoxFuture<'_, Result<u16>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            self.on_runtime(async move { inner.upgrade(needed).await })
                .await
        })
    }
}

impl Inner {
    pub(super) fn member_version(&self, id: NodeId) -> Option<u16> {
        if id == self.id {
            Some(formats::NEWEST)
        } else {
            self.node_env.transport.negotiated_version(id)
        }
    }

    async fn upgrade(&self, needed: u16) -> Result<u16> {
        let status = self.status();
        if status.leader != Some(self.id) {
            return Err(Error::NotLeader {
                leader: status.leader,
            });
        }
        if self.machine.format_version() >= needed {
            return Ok(self.machine.format_version());
        }
        if self.disk_space.is_full() {
            return Err(Error::DiskFull);
        }
        if !planted::is(Bug::BlindUpgrade) {
            self.check_builds(needed).await?;
            // From here on, refuse any node that restarts with an older build.
            self.node_env.transport.raise_min_version(needed);
        }
        // Upgrade in one entry, so that a caller who is told that nothing was written can still downgrade to any build.
        let raised = self.propose_upgrade(needed).await;
        if matches!(raised, Err(Error::NotLeader { .. })) {
            self.node_env
                .transport
                .set_min_version(self.machine.format_version());
        }
        raised.map(|()| self.machine.format_version())
    }

    /// Fails unless every member is reachable and supports `format_version`. Waits a while for their responses, because
    /// the leader may be new.
    async fn check_builds(&self, format_version: u16) -> Result<()> {
        let (started, time_limit) = (Instant::now(), self.options.timing.election_max * 2);
        loop {
            let blockers = self.upgrade_blockers(format_version, started.elapsed());
            if blockers.is_empty() {
                return Ok(());
            }
            if started.elapsed() >= time_limit {
                return Err(Error::InvalidArgument(format!(
                    "the cluster stays at format version {}: {}; start each of these nodes with a \
                     build that supports version {format_version}, or remove it from the cluster",
                    self.machine.format_version(),
                    blockers.join(", ")
                )));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Describes each member that does not support `format_version` or has not responded within `max_age`.
    fn upgrade_blockers(&self, format_version: u16, max_age: Duration) -> Vec<String> {
        let status = self.status();
        let others = status.membership.nodes.iter();
        let others = others.filter(|(id, _)| **id != self.id);
        others
            .filter_map(|(id, member)| {
                let contact = status.last_contact.get(id).copied().flatten();
                let contact = contact.is_some_and(|age| age < max_age);
                let reason = match self.member_version(*id).filter(|_| contact) {
                    None => "cannot be reached".to_owned(),
                    Some(supported) if supported < format_version => {
                        format!("runs a build that supports only format version {supported}")
                    }
                    Some(_) => return None,
                };
                Some(format!("node {id} at {} {reason}", member.address))
            })
            .collect()
    }

    /// Proposes the upgrade entry and waits until this node has applied it.
    async fn propose_upgrade(&self, format_version: u16) -> Result<()> {
        let (sender, receiver) = oneshot::channel();
        let reply = Reply(Box::new(move |result| {
            // The caller may have dropped the receiver.
            let _ = sender.send(result);
        }));
        let data = Data(command::upgrade(format_version));
        let proposed = self.raft.client_write_ff(data, Some(reply)).await;
        proposed.map_err(|error| Error::Failed(error.to_string()))?;
        match timeout(self.options.request_timeout, receiver).await {
            Ok(Ok(result)) => result.map(drop).map_err(client_error),
            Ok(Err(_)) => Err(Error::Unknown("the node stopped".into())),
            Err(_) => Err(Error::Unknown("timed out".into())),
        }
    }
}
