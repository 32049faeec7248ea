//! What must hold, whatever the operator does.
//!
//! 1. **Only a replacement stops a store.** A node is fenced only for what the operator has done to it or its cluster.
//! 2. **Clusters in contact never both write as one store.** No two have one ID, no node serves while it is in contact
//!    with its cluster's replacement, and a shard takes no writes from a copy of a shard that still serves it.
//! 3. **Every fenced node has a way back.** The operator checks that at the end of a run, by taking it.
//! 4. **A history forks only where its leader cannot know better.** No member that it reaches has seen it further and
//!    has voters that it lacks. Only after such a fork may nodes diverge, or write separately under one ID.

use std::collections::{BTreeMap, BTreeSet};

use firn_cluster::{ClusterId, Reason, Verdict};
use firn_replica::NodeId;

use crate::drills::world::{Host, Process, World};

/// A replacement that the operator has meant.
#[derive(Debug)]
pub(super) struct Succession {
    pub(super) original: ClusterId,
    /// If it was asked for by name, the hosts of the members that it knows.
    pub(super) notified: Vec<Host>,
}

/// What the operator has done and meant.
#[derive(Debug, Default)]
pub(super) struct Judge {
    /// The clusters that the operator has given up.
    pub(super) given_up: BTreeSet<ClusterId>,
    /// The replacements, by their new cluster.
    pub(super) successions: BTreeMap<ClusterId, Succession>,
    pub(super) removed: BTreeSet<(ClusterId, NodeId)>,
    /// The clusters in which an old snapshot has become a node again.
    rolled_back: BTreeSet<ClusterId>,
    /// Those among them in which a leader has gone on without committed entries.
    forked: BTreeSet<ClusterId>,
    /// The clusters of one node that another cluster has called.
    called: BTreeSet<ClusterId>,
}

impl Judge {
    /// Rule 4, after each election.
    pub(super) fn check_forks(&mut self, world: &World) -> Result<(), String> {
        let snapshots = world.running.values().filter(|it| it.dir.is_rolled_back);
        self.rolled_back
            .extend(snapshots.map(|it| it.dir.cluster()));
        for host in world.leaders() {
            let dir = &world.running[&host].dir;
            let cluster = dir.cluster();
            if dir.data.log == world.histories[&cluster].log || !self.forked.insert(cluster) {
                continue;
            }
            let knows_better = |peer: &Host| {
                let witness = &world.running[peer];
                let seen = witness.decision.state.members.get(&dir.id());
                seen.is_some_and(|seen| seen.index >= dir.data.index())
                    && !witness.dir.data.membership.voters[0]
                        .is_subset(&dir.data.membership.voters[0])
            };
            if !self.rolled_back.contains(&cluster) || world.peers(host).iter().any(knows_better) {
                return Err(format!("host {host} leads without committed entries"));
            }
        }
        Ok(())
    }

    /// Rule 1, after each tick.
    pub(super) fn check_fences(&mut self, world: &World) -> Result<(), String> {
        for process in world.running.values() {
            let cluster = process.dir.cluster();
            let is_alone = process.dir.data.membership.nodes.len() == 1;
            if is_alone
                && process
                    .evidence
                    .caller
                    .is_some_and(|caller| caller.cluster != cluster)
            {
                self.called.insert(cluster);
            }
        }
        for (&host, process) in &world.running {
            if let Verdict::Fenced(fence) = &process.decision.verdict
                && !self.explains(host, process, fence.reason)
            {
                return Err(format!(
                    "a healthy store is stopped at host {host}: {}",
                    fence.finding
                ));
            }
        }
        Ok(())
    }

    fn explains(&self, host: Host, process: &Process, reason: Reason) -> bool {
        let dir = &process.dir;
        let cluster = dir.cluster();
        let is_forked = self.forked.contains(&cluster);
        match reason {
            Reason::Replaced => self.given_up.contains(&cluster),
            // A shard that has forked lacks what the other shard has seen.
            Reason::Copy => {
                host != dir.home || dir.is_rolled_back || is_forked && dir.data.shard.is_some()
            }
            Reason::Diverged => is_forked,
            // Older copies may not know a node. That must end as soon as it has a leader.
            Reason::Removed => {
                self.removed.contains(&(cluster, dir.id()))
                    || self.rolled_back.contains(&cluster) && process.leader.is_none()
            }
            Reason::OriginalServes => dir.data.is_suspended(),
            // A snapshot from when the first node was alone starts a second cluster too. If a node joins that, the
            // original is the one that is alone.
            Reason::SecondCluster => {
                self.called.contains(&cluster) || dir.is_rolled_back || is_forked
            }
            Reason::Unfinished => false,
        }
    }

    /// Rule 2, once the nodes have had time to call each other.
    pub(super) fn check_writers(&self, world: &World) -> Result<(), String> {
        let writers = world
            .running
            .iter()
            .filter(|(_, it)| it.leader.is_some() && it.decision.may_serve);
        for (&host, process) in writers.clone() {
            let cluster = process.dir.cluster();
            for (&at, other) in writers
                .clone()
                .filter(|(at, _)| world.call(host, **at).is_some())
            {
                let is_twin = other.dir.cluster() == cluster && other.leader != process.leader;
                // Two quorums from different times may have no member in common.
                if is_twin && !self.forked.contains(&cluster) {
                    return Err(format!(
                        "the hosts {host} and {at} write separately under one ID"
                    ));
                }
                let Some(succession) = self.successions.get(&other.dir.cluster()) else {
                    continue;
                };
                let is_first = other.decision.state.replacement.is_some();
                let calls_it = process.dir.data.node_at(at).is_some();
                if succession.original == cluster
                    && (calls_it || is_first && succession.notified.contains(&host))
                {
                    return Err(format!(
                        "host {host} writes beside its replacement at host {at}"
                    ));
                }
            }
            if process.decision.may_call_shards
                && let Some(original) = world.partner(host).and_then(|other| world.partner(other))
                && world.running[&original].dir.cluster() != cluster
            {
                return Err(format!(
                    "host {host} writes to the other shard of its original at host {original}"
                ));
            }
        }
        Ok(())
    }
}
