//! A voter discards its data if a snapshot fits on its disk only in their place.
//!
//! # The problem
//!
//! A follower that was down for longer than the leader's log reaches needs a snapshot. Its old state stays current
//! until the whole snapshot has arrived. With data of more than half of its disk, it would never catch up.
//!
//! # The technique
//!
//! The node starts again with an empty state and an empty log, like a new member, but under its old ID. Raft forbids
//! that in general, because quorums rely on what a node has acknowledged. Here it is safe for two reasons:
//!
//! * The snapshot ends at a committed entry, the *floor*, beyond the end of the node's log. So a quorum without this
//!   node has the floor, and with it every entry of this node that is committed.
//! * The node keeps its vote. Until its log reaches the floor it does not campaign, and it never votes for a log that
//!   ends before the floor. So it refuses every candidate that its old log would have made it refuse.
//!
//! A learner keeps its data, because a standby exists to be the last copy.
//!
//! # Steps, and what a crash after each leaves
//!
//! 1. The node reports a failure, so that Raft stops and the node's owner shuts it down. Nothing has changed.
//! 2. The shutdown writes HOME with an empty state, the floor and the vote. From here on, the old data is gone.
//! 3. The next start removes the old state and the old log, and writes the vote to a new log. A crash repeats that.
//! 4. It removes the vote from HOME, and then starts Raft.
//! 5. The floor leaves HOME with the snapshot that reaches it, or at the first start with a log that does.

use crate::message::{Response, SnapshotMeta, VoteRequest, VoteResponse};
use crate::node::{Inner, Node};
use crate::transfer::Shortage;
use crate::types::LogId;

impl Node {
    /// Whether the node has failed in order to discard its data. Shut it down, and start it again.
    pub fn must_discard_data(&self) -> bool {
        self.inner.machine.planned_floor().is_some()
    }

    /// The floor, if the node had discarded its data when it started.
    pub fn floor(&self) -> Option<LogId> {
        self.inner.election.floor()
    }

    /// Whether the node has discarded its data, and has not caught up since.
    pub fn has_discarded_data(&self) -> bool {
        self.inner.is_below_floor()
    }
}

impl Inner {
    /// Takes step 1, if that makes room for the snapshot and is safe. Returns whether it did.
    pub(super) fn discard_for(&self, snapshot: &SnapshotMeta, shortage: &Shortage) -> bool {
        let last = self.log.bounds().1;
        let would_fit = shortage.bytes_without_state <= self.log.stats().disk_bytes;
        if let Some(floor) = snapshot.last
            && last.is_some_and(|last| last < floor)
            && snapshot.membership.is_voter(self.id)
            && would_fit
        {
            self.machine.plan_discard(floor);
            return true;
        }
        false
    }

    /// Takes step 2, if step 1 was taken. Raft must have stopped, and the state and the log must be closed. Blocks.
    pub(super) fn discard_if_planned(&self) -> crate::error::Result<()> {
        // Another leader may have sent entries before Raft stopped.
        if let Some(floor) = self.machine.planned_floor()
            && self.log.bounds().1 < Some(floor)
            && let Some(vote) = self.log.vote()
        {
            self.machine.discard(floor, vote)?;
        }
        Ok(())
    }

    pub(super) fn is_below_floor(&self) -> bool {
        self.log.bounds().1 < self.election.floor()
    }

    /// Returns a refusal if the candidate's log ends before the floor.
    pub(super) fn vote_below_floor(&self, request: &VoteRequest) -> Option<Response> {
        if request.last >= self.election.floor() {
            return None;
        }
        Some(Response::Vote(VoteResponse {
            vote: self.log.vote()?,
            granted: false,
            last: self.election.floor(),
        }))
    }
}
