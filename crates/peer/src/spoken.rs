//! The protocol version negotiated with each peer.
//!
//! Every handshake, incoming or outgoing, records the version. A node that restarts with another build has to
//! reconnect, so the latest handshake is authoritative. After a cluster upgrade, versions below the cluster's format
//! version are refused.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU16, Ordering};

use firn_replica::NodeId;
use parking_lot::Mutex;

use crate::hello::MIN_VERSION;

/// The minimum accepted protocol version, and the version negotiated with each peer.
#[derive(Debug)]
pub(crate) struct Spoken {
    least: AtomicU16,
    with: Mutex<BTreeMap<NodeId, u16>>,
}

impl Default for Spoken {
    fn default() -> Self {
        Self {
            least: AtomicU16::new(MIN_VERSION),
            with: Mutex::default(),
        }
    }
}

impl Spoken {
    /// Records the version negotiated with a node.
    pub(crate) fn agree(&self, node: NodeId, version: u16) {
        self.with.lock().insert(node, version);
    }

    /// The version from the latest handshake with a node.
    pub(crate) fn with(&self, node: NodeId) -> Option<u16> {
        self.with.lock().get(&node).copied()
    }

    /// The minimum accepted version.
    pub(crate) fn least(&self) -> u16 {
        self.least.load(Ordering::Acquire)
    }

    /// Raises the minimum version to `version`. Never lowers it.
    pub(crate) fn require(&self, version: u16) {
        self.least.fetch_max(version, Ordering::AcqRel);
    }

    /// Sets the minimum version, even to a lower value.
    pub(crate) fn allow(&self, version: u16) {
        self.least.store(version, Ordering::Release);
    }
}
