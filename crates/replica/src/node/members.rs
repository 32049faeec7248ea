//! Membership changes, and completing a change whose leader failed midway.

use std::collections::BTreeSet;

use openraft::ChangeMembers;
use openraft_rt::WatchReceiver;

use crate::error::{Error, Result};
use crate::node::next_voters::is_majority;
use crate::node::{Inner, PROMOTION_LAG};
use crate::raft::config::log_id;
use crate::raft::errors::write_error;
use crate::replicator::{MemberChange, Role};
use crate::types::{LogId, NodeId};

impl Inner {
    /// Whether this node is the leader but has not heard from a quorum recently.
    pub(super) fn has_lost_quorum(&self) -> bool {
        let status = self.status();
        let max_age = self.options.timing.election_max * 2;
        let is_reachable = |id: &NodeId| {
            let last_contact = status.last_contact.get(id).copied().flatten();
            *id == self.id || last_contact.is_some_and(|age| age < max_age)
        };
        let mut sets = status.membership.voters.iter();
        status.role == Role::Leader && sets.any(|voters| !is_majority(voters, is_reachable))
    }

    pub(super) async fn change(&self, change: MemberChange) -> Result<()> {
        let status = self.status();
        if status.leader != Some(self.id) {
            return Err(Error::NotLeader {
                leader: status.leader,
            });
        }
        let voters: BTreeSet<NodeId> = status.membership.voters.iter().flatten().copied().collect();
        let unknown = |id: &NodeId| !status.membership.nodes.contains_key(id);
        let (members, retain_as_learners) = match change {
            MemberChange::AddLearner(id, member) => {
                if !unknown(&id) {
                    return Err(Error::InvalidArgument(format!(
                        "node {id} is already a member"
                    )));
                }
                if status.membership.nodes.len() >= crate::types::MAX_NODES {
                    let max_nodes = crate::types::MAX_NODES;
                    return Err(Error::InvalidArgument(format!(
                        "the cluster already has the maximum of {max_nodes} nodes"
                    )));
                }
                (ChangeMembers::AddNodes([(id, member)].into()), true)
            }
            MemberChange::UpdateAddresses(id, member) => {
                if unknown(&id) {
                    return Err(Error::InvalidArgument(format!("node {id} is not a member")));
                }
                // Safe because the transport verifies the node's identity at the new address.
                (ChangeMembers::SetNodes([(id, member)].into()), true)
            }
            MemberChange::Promote(ids) => {
                for id in &ids {
                    if unknown(id) {
                        return Err(Error::InvalidArgument(format!("node {id} is not a member")));
                    }
                    let Some(matched) = status.progress.get(id).copied().flatten() else {
                        return Err(Error::InvalidArgument(format!(
                            "node {id} has not answered this leader yet; check that it runs, and retry"
                        )));
                    };
                    let lag = status.last_index.unwrap_or(0).saturating_sub(matched);
                    if lag > PROMOTION_LAG {
                        return Err(Error::InvalidArgument(format!(
                            "node {id} is {lag} entries behind, more than {PROMOTION_LAG}"
                        )));
                    }
                }
                let next = voters.union(&ids).copied().collect();
                self.check_next_voters(&voters, &next).await?;
                (ChangeMembers::AddVoterIds(ids), true)
            }
            MemberChange::Demote(ids) => {
                if let Some(id) = ids.iter().find(|id| unknown(id)) {
                    return Err(Error::InvalidArgument(format!("node {id} is not a member")));
                }
                let next = voters.difference(&ids).copied().collect();
                self.check_next_voters(&voters, &next).await?;
                (ChangeMembers::RemoveVoters(ids), true)
            }
            MemberChange::Remove(_) | MemberChange::ForceRemove(_) => {
                let (ids, is_forced) = match change {
                    MemberChange::ForceRemove(ids) => (ids, true),
                    MemberChange::Remove(ids) => (ids, false),
                    _ => (BTreeSet::new(), false),
                };
                if let Some(id) = ids.iter().find(|id| unknown(id)) {
                    return Err(Error::InvalidArgument(format!("node {id} is not a member")));
                }
                let remaining_voters: BTreeSet<NodeId> = voters.difference(&ids).copied().collect();
                if remaining_voters.is_empty() {
                    let detail = "the cluster would have no voters left";
                    return Err(Error::InvalidArgument(detail.into()));
                }
                if !is_forced {
                    self.check_next_voters(&voters, &remaining_voters).await?;
                }
                if remaining_voters.len() < voters.len() {
                    let removed_voters = voters.intersection(&ids).copied().collect();
                    let demote = ChangeMembers::RemoveVoters(removed_voters);
                    let demoted = self.raft.change_membership(demote, true).await;
                    demoted.map_err(write_error)?;
                }
                (ChangeMembers::RemoveNodes(ids), false)
            }
        };
        let changed = self
            .raft
            .change_membership(members, retain_as_learners)
            .await;
        changed.map(drop).map_err(write_error)
    }

    /// Completes a joint configuration that is unchanged since the previous check (`before`). The membership change has
    /// then failed, or its leader has died. Until it is completed, every quorum needs majorities of both voter sets.
    /// Returns the ID of the current joint configuration, if this node is the leader and there is one.
    pub(super) async fn finish_joint_config(&self, before: Option<LogId>) -> Option<LogId> {
        let joint = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let stored = &metrics.membership_config;
            let is_leader = metrics.current_leader == Some(self.id);
            let is_joint = stored.membership().get_joint_config().len() > 1;
            let id = stored.log_id().as_ref().map(log_id);
            id.filter(|_| is_leader && is_joint)?
        };
        if before == Some(joint) {
            let no_change = ChangeMembers::AddVoterIds(BTreeSet::new());
            // On failure the next round retries.
            let _ = self.raft.change_membership(no_change, true).await;
        }
        Some(joint)
    }
}
