//! Checks that the cluster will still take writes after a change of its voters or of its leader.
//!
//! **The problem.** A quorum needs voters that can append, and neither a heartbeat nor a small lag shows that. A node
//! whose disk is full or frozen answers heartbeats, and in an idle cluster a dead node has no lag. For example, one of
//! three voters has a frozen disk, and an operator removes a healthy one. The quorum of the remaining two then needs
//! the frozen disk, and all writes stop.
//!
//! **The technique** is a *probe*: the leader appends an empty entry, and counts the nodes that store it. That entry
//! also fits into the reserve of a full disk, so the leader asks each node for its free space too.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::node::Inner;
use crate::types::NodeId;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// For how many election timeouts the leader waits for the probe. It may be new, or the machines may be busy.
const PROBE_ELECTIONS: u32 = 4;
const FULL: &str = "has a full disk";
const NOT_APPENDING: &str = "is down, or its disk takes no writes";

/// Whether more than half of `voters` are `is_counted`.
pub(super) fn is_majority(voters: &BTreeSet<NodeId>, is_counted: impl Fn(&NodeId) -> bool) -> bool {
    voters.iter().filter(|id| is_counted(id)).count() > voters.len() / 2
}

/// Fails unless the nodes that are `able` include a majority of the `next` voters, and each new one. `defect` describes
/// the others.
fn require_able(
    current: &BTreeSet<NodeId>,
    next: &BTreeSet<NodeId>,
    able: &BTreeSet<NodeId>,
    defect: &str,
) -> Result<()> {
    if let Some(id) = next.difference(current).find(|id| !able.contains(id)) {
        return Err(Error::InvalidArgument(format!(
            "node {id} cannot become a voter, because it {defect}; repair it, and retry"
        )));
    }
    if is_majority(next, |id| able.contains(id)) {
        return Ok(());
    }
    let mut detail = "no quorum after this change".to_owned();
    for id in next.difference(able) {
        detail += &format!("; node {id} {defect}");
    }
    Err(Error::InvalidArgument(detail))
}

impl Inner {
    /// Fails unless the `next` voters can take writes in place of the `current` ones.
    pub(super) async fn check_next_voters(
        &self,
        current: &BTreeSet<NodeId>,
        next: &BTreeSet<NodeId>,
    ) -> Result<()> {
        let candidates = self.nodes_with_space(current, next).await;
        require_able(current, next, &candidates, FULL)?;
        self.probe(&|appending| {
            require_able(current, next, &(appending & &candidates), NOT_APPENDING)
        })
        .await
    }

    /// Fails unless the voter `to` can take writes as the leader.
    pub(super) async fn check_next_leader(&self, to: NodeId) -> Result<()> {
        let require = |able: &BTreeSet<NodeId>, defect: &str| {
            if able.contains(&to) {
                return Ok(());
            }
            Err(Error::InvalidArgument(format!(
                "node {to} cannot lead, because it {defect}: choose another node, or repair it"
            )))
        };
        // Ask the other voters only if necessary: one that is down would delay the handover of a shutdown.
        if self.reports_full_disk(to).await {
            let voters = self.status().voters();
            require(&self.nodes_with_space(&voters, &voters).await, FULL)?;
        }
        let end_before = self.status().last_index;
        let probed = self
            .probe(&|appending| require(appending, NOT_APPENDING))
            .await;
        // A leader that cannot append the probe learns nothing about `to`, and has all the more reason to hand over.
        if self.is_leader() && self.status().last_index == end_before {
            return Ok(());
        }
        probed
    }

    /// Those of the `next` voters that have free space.
    async fn nodes_with_space(
        &self,
        current: &BTreeSet<NodeId>,
        next: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let full = self.full_nodes(current | next).await;
        // If the current voters are already too full for writes, a change is the way to larger disks.
        if is_majority(current, |id| !full.contains(id)) {
            next - &full
        } else {
            next.clone()
        }
    }

    /// Appends an empty entry, and waits until `require` accepts the nodes that have stored it.
    async fn probe(
        &self,
        require: &(dyn Fn(&BTreeSet<NodeId>) -> Result<()> + Sync),
    ) -> Result<()> {
        let end_before = self.status().last_index;
        self.writes.push_empty();
        let deadline = Instant::now() + self.options.timing.election_max * PROBE_ELECTIONS;
        loop {
            let status = self.status();
            if status.leader != Some(self.id) {
                let leader = status.leader;
                return Err(Error::NotLeader { leader });
            }
            let appending = status
                .progress
                .iter()
                .filter(|(_, matched)| **matched > end_before)
                .map(|(id, _)| *id);
            let checked = require(&appending.collect());
            if checked.is_ok() || Instant::now() >= deadline {
                return checked;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Those of `nodes` that report a full disk.
    async fn full_nodes(&self, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let ask = |id| async move { self.reports_full_disk(id).await.then_some(id) };
        let answers = join_all(nodes.into_iter().map(ask)).await;
        answers.into_iter().flatten().collect()
    }
}
