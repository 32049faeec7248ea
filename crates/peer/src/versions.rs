//! The protocol version negotiated with each peer.
//!
//! Every handshake, incoming or outgoing, records the version. A node that restarts with another build has to
//! reconnect, so the latest handshake is authoritative. After a cluster upgrade, versions below the cluster's format
//! version are refused.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU16, Ordering};

use firn_replica::NodeId;
use parking_lot::Mutex;

use crate::handshake::MIN_VERSION;

/// The minimum accepted protocol version, and the version negotiated with each peer.
#[derive(Debug)]
pub(crate) struct PeerVersions {
    min_version: AtomicU16,
    negotiated: Mutex<BTreeMap<NodeId, u16>>,
}

impl Default for PeerVersions {
    fn default() -> Self {
        Self {
            min_version: AtomicU16::new(MIN_VERSION),
            negotiated: Mutex::default(),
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

    /// The minimum accepted version.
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
