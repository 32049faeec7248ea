//! Decides which nodes of a cluster upload the log.
//!
//! The leader does. Every node has the recent changes in its [spool](crate::spool), so a new leader continues at once.
//! A follower uploads what it has, once, in three situations:
//!
//! * There is no leader, so the last writes would otherwise stay unsent.
//! * The term has changed. The new leader may lack changes that this node has.
//! * The leader has asked for changes that it lacks. It waits for [`HANDOVER_PERIOD`] and then starts a new chain. Only
//!   time in which the destination is reachable counts toward the wait, and further elections do not restart it.
//!
//! Two nodes that upload at once do no harm: a segment is named by its first version and is never replaced.

use std::time::Duration;

use firn_engine::SeqNo;

/// How long a leader waits for other nodes to upload the changes that it lacks.
pub const HANDOVER_PERIOD: Duration = Duration::from_secs(6);
/// At most this much of the time between two upload attempts counts toward `HANDOVER_PERIOD`. The rest is treated as an
/// outage of the destination.
const MAX_COUNTED_GAP: Duration = Duration::from_secs(2);
/// Shortest interval between the uploads of a node without a leader.
const LEADERLESS_INTERVAL: Duration = Duration::from_secs(1);

/// A server's current role in backing up its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupRole {
    /// A standalone server, or a leader that has applied all committed writes.
    Uploader {
        /// There are other nodes, which may have changes that this one lacks.
        has_peers: bool,
    },
    /// Any other cluster node.
    Follower {
        /// The Raft term.
        term: u64,
        /// Whether the node is in contact with a leader.
        has_leader: bool,
    },
}

/// What a follower knows when it decides whether to upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FollowerState {
    pub(crate) term: u64,
    pub(crate) has_leader: bool,
    /// The node's newest version.
    pub(crate) version: SeqNo,
    /// The version at which the leader last asked for changes.
    pub(crate) asked_at: Option<SeqNo>,
    /// Monotonic time.
    pub(crate) now: Duration,
}

/// A node's state between upload attempts.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    /// The follower's state at its last completed upload.
    helped: Option<FollowerState>,
    /// The node had new changes while there was no leader, and has not completed an upload since.
    is_overdue: bool,
    /// The version that this node lacks as the leader, and the monotonic time of the last attempt.
    lacking: Option<(SeqNo, Duration)>,
    waited: Duration,
}

impl Handover {
    /// Whether a follower should upload what it has.
    pub(crate) fn should_help(&mut self, state: FollowerState) -> bool {
        let Some(last) = self.helped else {
            return true;
        };
        let has_news = state.version != last.version;
        self.is_overdue |=
            has_news && !state.has_leader && state.now >= last.now + LEADERLESS_INTERVAL;
        self.is_overdue || state.asked_at != last.asked_at || has_news && state.term != last.term
    }

    /// Records that a follower has reached the destination and uploaded what it could.
    pub(crate) fn record_help(&mut self, state: FollowerState) {
        (self.helped, self.is_overdue) = (Some(state), false);
    }

    /// Records that the leader reached the destination but lacks the change `next`. Returns how long it has waited for
    /// that change, or `None` on the first call.
    pub(crate) fn record_gap(&mut self, next: SeqNo, now: Duration) -> Option<Duration> {
        match self.lacking.replace((next, now)) {
            Some((version, before)) if version == next => {
                self.waited += now.saturating_sub(before).min(MAX_COUNTED_GAP);
                Some(self.waited)
            }
            _ => {
                self.waited = Duration::ZERO;
                None
            }
        }
    }
}
