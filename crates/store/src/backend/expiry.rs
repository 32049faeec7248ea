//! The expiry horizon: the time with which a key's expiry time is compared. Reads, transactions, notifications, caches
//! and blocked clients all use it, so they agree on which keys have expired.
//!
//! On a single server it is the clock. In a cluster it is the time of the last applied log entry, so it advances only
//! with writes. In both, a transaction that failed because a key expired may stop the horizon while it retries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_engine::{ExpiryHold, WriteBatch};
use firn_replica::Write;
use firn_replica::planted::{
    Bug, {self},
};
use tokio::time::timeout;

use super::Backend;
use crate::error::Result;

/// How long a transaction keeps retrying after its first conflict. It may hold the expiry horizon back for as long.
pub const RETRY_LIMIT: Duration = Duration::from_secs(30);
/// The timeout of the empty write that advances the horizon. It is short, so that a cluster that cannot write still
/// serves reads.
const MAX_ADVANCE_WAIT: Duration = Duration::from_secs(1);
/// The minimum interval at which a task that waits for a key to expire advances the horizon.
pub const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

impl Backend {
    /// The horizon, in Unix milliseconds.
    #[inline]
    pub fn expiry_horizon_ms(&self) -> u64 {
        match self {
            Self::Local { db, .. } => db.expiry_horizon_ms(),
            Self::Node(node) => node.applied_time_ms(),
        }
    }

    /// Whether the expiry horizon can be behind the current time. On a standalone server this is true only once a
    /// transaction has held the horizon back. A stopped clock, as some tools use, does not count.
    #[inline]
    pub fn may_lag(&self) -> bool {
        match self {
            Self::Local {
                has_held_expiry, ..
            } => has_held_expiry.load(Ordering::SeqCst),
            Self::Node(_) => true,
        }
    }

    /// Whether a key with this deadline is alive only because the cluster has written nothing since.
    #[inline]
    pub fn is_overdue(&self, deadline_ms: u64) -> bool {
        self.node().is_some_and(|node| {
            node.applied_time_ms() < deadline_ms && deadline_ms <= node.next_entry_time_ms()
        })
    }

    /// Tries to move the horizon past a deadline that [is overdue](Backend::is_overdue).
    pub fn expire_up_to(&self, deadline_ms: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.is_overdue(deadline_ms) {
                // Ignore a failure: the key then merely expires later.
                let _ = timeout(MAX_ADVANCE_WAIT, self.advance_horizon()).await;
            }
        })
    }

    /// In a cluster, commits an empty write and waits until this node has applied it.
    pub(crate) async fn advance_horizon(&self) -> Result<()> {
        if let Some(node) = self.node() {
            let written = node.propose(Write::batch(&mut WriteBatch::new())).await?;
            node.wait_applied(written.id.index).await?;
        }
        Ok(())
    }

    /// Tries to advance the expiry horizon to `due_ms`, but not beyond the current time.
    pub fn expire_due_keys(&self, due_ms: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(node) = self.node() {
                let due_ms = due_ms.min(node.next_entry_time_ms());
                self.expire_up_to(due_ms).await;
            }
        })
    }

    /// Stops the expiry horizon at the current time until the result is dropped, for at most [`RETRY_LIMIT`]. It has no
    /// effect on a follower.
    pub fn hold_expiry(&self) -> ExpiryHold {
        let limit = if planted::is(Bug::NoExpiryHold) {
            Duration::ZERO
        } else {
            RETRY_LIMIT
        };
        match self {
            Self::Local {
                db,
                has_held_expiry,
                ..
            } => {
                has_held_expiry.store(true, Ordering::SeqCst);
                db.hold_expiry(limit)
            }
            Self::Node(node) => node.hold_expiry(limit),
        }
    }
}
