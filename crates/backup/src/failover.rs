//! Decides which nodes upload the log during a leader change.
//!
//! A node retains only recent changes, and after a restart only those since its last flush. So a new leader may lack
//! the next changes that the destination needs while a follower has them. Two rules keep the chain unbroken where
//! possible:
//!
//! * After a leader change every node uploads what it has, and keeps trying until it has reached the destination.
//! * A new leader that lacks the next changes waits for the other nodes, then starts a new chain. Only time in which
//!   the destination is reachable counts toward the wait, and further elections do not restart it.

use std::time::Duration;

/// How long a leader counts as new, and how long it waits for other nodes to upload the changes that it lacks.
pub const HANDOVER_PERIOD: Duration = Duration::from_secs(15);
/// At most this much of the time between two upload attempts counts toward `HANDOVER_PERIOD`. The rest is treated as an
/// outage of the destination.
const MAX_COUNTED_GAP: Duration = Duration::from_secs(5);

/// A server's current role in backing up its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupRole {
    /// This server uploads the backups.
    Uploader {
        /// This node was elected recently, so other nodes may have changes that it lacks.
        is_new: bool,
    },
    /// Another node was elected recently. This node uploads the changes that it still has.
    Helper,
    /// Another node uploads the backups.
    Idle,
}

/// State that a node keeps from a leader change until it has resumed the log.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    is_in_progress: bool,
    /// The last attempt reached the destination, but this node lacked the next changes.
    lacks_next_changes: bool,
    /// Monotonic time of the last attempt that lacked the next changes.
    last_lacking_at: Option<Duration>,
    waited: Duration,
}

impl Handover {
    /// Starts an upload attempt and returns the effective backup role. `by_role` is the backup role that the node's
    /// cluster role implies, ignoring any unfinished handover.
    pub(crate) fn role(&mut self, by_role: BackupRole) -> BackupRole {
        self.is_in_progress |= matches!(
            by_role,
            BackupRole::Helper | BackupRole::Uploader { is_new: true }
        );
        let lacks_next_changes = std::mem::take(&mut self.lacks_next_changes);
        match by_role {
            BackupRole::Uploader { .. } => BackupRole::Uploader {
                is_new: self.is_in_progress && self.waited < HANDOVER_PERIOD,
            },
            BackupRole::Idle if !self.is_in_progress || lacks_next_changes => {
                self.end();
                BackupRole::Idle
            }
            BackupRole::Idle | BackupRole::Helper => BackupRole::Helper,
        }
    }

    /// Records that the node reached the destination but lacks the next changes.
    pub(crate) fn record_gap(&mut self, now: Duration) {
        let before = self.last_lacking_at.replace(now).unwrap_or(now);
        self.waited += now.saturating_sub(before).min(MAX_COUNTED_GAP);
        self.lacks_next_changes = true;
    }

    /// Ends the handover.
    pub(crate) fn end(&mut self) {
        *self = Self::default();
    }
}
