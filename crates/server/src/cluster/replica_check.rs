//! Describes the comparison of replicas to operators, and starts one on request.

use firn_api::status::{CheckProgress, ReplicaCheck, ReplicaState};
use firn_replica::comparison::{ComparisonState, Round};
use firn_replica::{NodeId, Replicator};
use firn_service::error::Result;

use crate::cluster::Cluster;
use crate::cluster::member_health::elapsed_text;

impl Cluster {
    /// Starts a comparison of all replicas, and returns its ID.
    ///
    /// # Errors
    /// This node is not the leader.
    pub fn start_replica_check(&self) -> Result<u64> {
        self.require_leader()?;
        let started = self.node.start_comparison();
        started.map_err(|_| self.not_leader(self.node.leader_id()))
    }

    /// The result of the last comparison, and the progress of the current one.
    pub(super) fn replica_check(&self) -> ReplicaCheck {
        let members = self.node.status().membership.nodes;
        let mut state = self.node.comparison();
        state.differences.retain(|id, _| members.contains_key(id));
        describe(&state, members.len(), self.clock.unix_ms())
    }

    /// Milliseconds since all replicas were last compared, or since this node started if they never were. `None` if
    /// comparisons are off or there is only one replica.
    pub(crate) fn unchecked_ms(&self) -> Option<u64> {
        let since_ms = self.node.comparison().compared_at_ms;
        let since_ms = since_ms.unwrap_or(self.started_ms);
        let has_replicas = self.node.status().membership.nodes.len() > 1;
        let is_expected = has_replicas && self.checks_replicas;
        is_expected.then(|| self.clock.unix_ms().saturating_sub(since_ms))
    }
}

fn progress_of(round: &Round) -> CheckProgress {
    let mut progress = CheckProgress::default();
    progress.id = round.started_ms;
    progress.entries = round.entries;
    progress.bytes = round.bytes;
    progress
}

fn names(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", ids.join(", "))
}

fn describe(state: &ComparisonState, members: usize, now_ms: u64) -> ReplicaCheck {
    let mut check = ReplicaCheck::default();
    check.running = state.running.as_ref().map(progress_of);
    check.last = state.last.as_ref().map(progress_of);
    check.differing = state.differences.keys().copied().collect();
    let mut sentences = Vec::new();
    let (outvoted, disputed): (Vec<NodeId>, Vec<NodeId>) = check
        .differing
        .iter()
        .partition(|id| state.differences[id].is_outvoted);
    if !outvoted.is_empty() {
        let nodes = names(&outvoted);
        sentences.push(format!(
            "The contents of {nodes} differ from the majority's: run `firn cluster rejoin` on its directory, which \
             keeps its data aside."
        ));
    }
    if !disputed.is_empty() {
        let nodes = names(&disputed);
        sentences.push(format!(
            "The contents of {nodes} differ, and no majority decides: see docs/guides/troubleshoot.md."
        ));
    }
    check.state = ReplicaState::Unchecked;
    if let Some(last) = &state.last {
        let age_ms = now_ms.saturating_sub(last.finished_ms);
        let age = elapsed_text(std::time::Duration::from_millis(age_ms));
        check.age_ms = Some(age_ms);
        check.not_compared = last.absent.keys().copied().collect();
        if last.compared.len() > 1 {
            check.state = ReplicaState::Equal;
            if disputed.is_empty() {
                let nodes = names(&last.compared);
                sentences.push(format!("The contents of {nodes} were equal {age} ago."));
            }
        }
        for node in last.absent.keys() {
            sentences.push(format!(
                "Node {node} was not compared: it was down, behind or damaged."
            ));
        }
    }
    if !check.differing.is_empty() {
        check.state = ReplicaState::Different;
    } else if members < 2 {
        check.state = ReplicaState::Single;
        sentences = vec!["There is only one replica.".into()];
    } else if check.state == ReplicaState::Unchecked {
        sentences.insert(0, "No comparison has been completed yet.".into());
    }
    check.summary = sentences.join(" ");
    check
}
