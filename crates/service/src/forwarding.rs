//! Server-wide state of requests that are forwarded to the leader. The module `redis::forward` sends and serves them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use crate::dedup::{RequestId, Slots};

/// Maximum requests of one node that wait for data at the leader. Each takes one of the 4,096 requests that a node may
/// have in flight to another. Further clients wait on their own node.
const MAX_REMOTE_WAITS: usize = 1_024;

/// Ends the wait of a blocking command. Once it is set, it stays set.
#[derive(Debug, Default)]
pub struct Unblock {
    is_set: AtomicBool,
    changed: Notify,
}

impl Unblock {
    /// Ends the wait.
    pub fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Whether the wait must end.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Resolves when the wait must end.
    pub(crate) async fn wait(&self) {
        let changed = self.changed.notified();
        if !self.is_set() {
            changed.await;
        }
    }
}

/// The state of forwarding, as a follower and as the leader.
#[derive(Debug)]
pub(crate) struct Forwarding {
    pub(crate) slots: Slots,
    pub(crate) remote_waits: Semaphore,
    /// Until this monotonic time, in milliseconds, the leader is assumed to understand only version 1 of requests.
    pub(crate) old_leader_until_ms: AtomicU64,
    /// The requests of other nodes that may wait for data here.
    pub(crate) waiting: Mutex<BTreeMap<RequestId, Arc<Unblock>>>,
}

impl Default for Forwarding {
    fn default() -> Self {
        Self {
            slots: Slots::default(),
            remote_waits: Semaphore::new(MAX_REMOTE_WAITS),
            old_leader_until_ms: AtomicU64::new(0),
            waiting: Mutex::default(),
        }
    }
}
