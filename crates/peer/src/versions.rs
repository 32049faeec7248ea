//! The protocol version negotiated with each peer.
//!
//! Every handshake, incoming or outgoing, records the version. A node that restarts with another build has to
//! reconnect, so the latest handshake is authoritative. After a cluster upgrade, versions below the cluster's format
//! version are refused.
//!
//! Releases 0.1.3 and 0.1.4 have the same handshake as 0.1.5. The server recognizes them by their replies to pings, and
//! lists them here as *outdated*. This node then sends them only pings, and refuses their connections.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU16, Ordering};

use firn_replica::{NodeId, formats};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The minimum accepted protocol version, and the version negotiated with each peer.
#[derive(Debug)]
pub(crate) struct PeerVersions {
    min_version: AtomicU16,
    negotiated: Mutex<BTreeMap<NodeId, u16>>,
    /// The outdated nodes, each with the text of its refusal.
    outdated: watch::Sender<BTreeMap<NodeId, String>>,
}

impl Default for PeerVersions {
    fn default() -> Self {
        Self {
            min_version: AtomicU16::new(formats::OLDEST),
            negotiated: Mutex::default(),
            outdated: watch::Sender::default(),
        }
    }
}

impl PeerVersions {
    /// Records the version negotiated with a node.
    pub(crate) fn record(&self, node: NodeId, version: u16) {
        self.negotiated.lock().insert(node, version);
    }

    /// The version from the latest handshake with a node.
    pub(crate) fn negotiated(&self, node: NodeId) -> Option<u16> {
        self.negotiated.lock().get(&node).copied()
    }

    /// Replaces the list of outdated nodes.
    pub(crate) fn set_outdated(&self, nodes: BTreeMap<NodeId, String>) {
        if *self.outdated.borrow() != nodes {
            self.outdated.send_replace(nodes);
        }
    }

    /// The text of a node's refusal, if it is outdated.
    pub(crate) fn refusal_of(&self, node: NodeId) -> Option<String> {
        self.outdated.borrow().get(&node).cloned()
    }

    /// Resolves once a node is outdated.
    pub(crate) async fn wait_until_outdated(&self, node: NodeId) {
        let mut outdated = self.outdated.subscribe();
        // The wait cannot fail, because `self` holds the sender.
        let _ = outdated.wait_for(|nodes| nodes.contains_key(&node)).await;
    }

    /// The minimum version that the cluster's format version allows.
    pub(crate) fn min_version(&self) -> u16 {
        self.min_version.load(Ordering::Acquire)
    }

    /// Raises the minimum version to `version`. Never lowers it.
    pub(crate) fn raise_min_version(&self, version: u16) {
        self.min_version.fetch_max(version, Ordering::AcqRel);
    }

    /// Sets the minimum version, even to a lower value.
    pub(crate) fn set_min_version(&self, version: u16) {
        self.min_version.store(version, Ordering::Release);
    }
}
