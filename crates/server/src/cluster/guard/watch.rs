//! The background task that asks the members and the other shards what they know about this node. It also saves the
//! node's state file, and shuts the node down if it is fenced (barred from serving).
//!
//! **A node whose address has changed may be a copy of a node that still runs. So it probes its old address before it
//! announces the new one or serves a client.**

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_cluster::progress::{Progress, Sighting};
use firn_cluster::{FIRST_NODE, Fence};
use firn_common::tasks::{self, join_all};
use firn_replica::transport::Peer;
use firn_replica::{LogId, Node, NodeId, Replicator};
use firn_service::Core;
use firn_service::shard::PositionCheck;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, address, member_health};
use crate::task_health::Task;

/// The pause between two rounds of the task.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How often the state is saved, and a shard that has not answered is asked again.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a round waits for the answer of a member.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a start waits for the node to load its membership, and for a shard of one node to confirm its position.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// The polling interval while a start waits for the membership to load.
const START_PAUSE: Duration = Duration::from_millis(5);
/// How long a fenced node keeps its connections, so that the request that has removed it gets its reply.
const DISMISSAL_DELAY: Duration = Duration::from_secs(2);

/// The task of one node.
#[derive(Debug)]
pub(crate) struct Watch {
    cluster: Weak<Cluster>,
    core: Core,
    is_new: bool,
    /// The state of the comparison of this shard's position with what the other shards have seen. `None` once all have
    /// answered.
    check: Option<PositionCheck>,
    /// Whether this node has found out, since it started, that its log is behind what it had acknowledged earlier.
    was_warned: bool,
    /// The log index that this node reports to the members as applied and synced.
    durable: Option<u64>,
    /// The node's fence (the reason why it may not serve) when the state was last saved.
    saved_fence: Option<Fence>,
    /// The former addresses of this node that were probed since the start, to see if another copy of it runs there.
    probed: BTreeSet<String>,
}

impl Watch {
    /// Puts the state of earlier runs into effect. Call it before the node serves clients or other shards.
    pub(crate) fn new(cluster: &Arc<Cluster>, core: &Core) -> Self {
        let guard = &cluster.guard;
        let _ = guard
            .restrictions
            .set(Arc::clone(core.store().restrictions()));
        let saved = guard.read(|it| it.decision.state.clone());
        if let Some(fence) = &saved.fence {
            tracing::error!("{fence}");
        }
        let starts = saved
            .terms
            .iter()
            .map(|(&term, &index)| LogId { term, index });
        cluster.node.remember_term_starts(&Vec::from_iter(starts));
        if let Some(positions) = &saved.shards {
            core.shards().agreement.restore_positions(positions);
        }
        let is_new = guard.read(|it| it.evidence.is_new);
        let own = cluster.advertised().address;
        guard.observe(&mut |state, evidence| {
            evidence.is_shard_unchecked = state.shards.is_some() || core.store().is_sharded();
            evidence.shard = core.shards().agreement.evidence();
            if is_new && cluster.identity.node == FIRST_NODE {
                state.founded_at = Some(own.clone());
            } else if state.founded_at.as_ref() != Some(&own) || address::is_wildcard(&own) {
                // The node has left the address at which it founded the cluster. Calls at its new address may be meant
                // for a previous occupant, so they are no evidence against this node.
                state.founded_at = None;
            }
        });
        Self {
            cluster: Arc::downgrade(cluster),
            core: core.clone(),
            is_new,
            check: Some(PositionCheck::default()),
            was_warned: false,
            durable: None,
            saved_fence: saved.fence,
            probed: BTreeSet::new(),
        }
    }

    /// Runs the startup checks: asks the members about this node, and probes its old address for a running copy. Call
    /// it once the node can call other shards. A node with peers does not wait for an election here. It finishes the
    /// checks in the background, and serves nothing meanwhile.
    ///
    /// # Errors
    /// The node is fenced, and must exit.
    pub(crate) async fn confirm(&mut self, cluster: &Cluster) -> Result<(), String> {
        let loaded = async {
            while cluster.node.status().membership.nodes.is_empty() {
                sleep(START_PAUSE).await;
            }
        };
        if !self.is_new {
            // A node that stopped right after it joined has no membership.
            let _ = timeout(START_TIMEOUT, loaded).await;
        }
        self.ask_members(cluster).await;
        if let Some(address) = recorded_address(cluster) {
            self.probe_once(cluster, address).await;
        }
        let is_alone = cluster.node.status().membership.nodes.len() == 1;
        if is_alone && cluster.guard.read(|it| it.evidence.is_shard_unchecked) {
            let _ = timeout(
                START_TIMEOUT,
                ask_shards(&self.cluster, &self.core, &mut self.check),
            )
            .await;
        }
        let refusal = refusal(cluster);
        // A failed save is ignored here: the background task saves again, and reports its failure.
        let _ = cluster.guard.save().await;
        refusal.map_or(Ok(()), Err)
    }

    /// Runs until the server shuts down.
    pub(crate) async fn run(mut self, task: Task) {
        let core = self.core.clone();
        let weak = Weak::clone(&self.cluster);
        let is_new = self.is_new;
        let mut check = self.check.take();
        let shard_check = async {
            while check.is_some() {
                let is_compared = ask_shards(&weak, &core, &mut check).await;
                sleep(if is_compared {
                    SAVE_INTERVAL
                } else {
                    ROUND_INTERVAL
                })
                .await;
            }
        };
        // Probe even the node's own address: a cloned machine may advertise the address of the node that it was copied
        // from.
        let twin_check = async {
            if !is_new
                && let Some(cluster) = weak.upgrade()
                && let Some(address) = recorded_address(&cluster)
            {
                look_for_twin(&cluster, address).await;
            }
            let mut answered = BTreeSet::new();
            while !is_new && ask_late_learners(&weak, &mut answered).await {
                sleep(SAVE_INTERVAL).await;
            }
        };
        let checks = async {
            tokio::join!(shard_check, twin_check);
            std::future::pending().await
        };
        tokio::select! {
            () = core.store().draining() => {}
            () = self.run_rounds(&task) => {}
            () = checks => {}
        }
    }

    async fn run_rounds(&mut self, task: &Task) {
        let mut next_save = Instant::now();
        let mut outcast_since = None;
        let mut is_dismissed = self.core.shards().members.is_outcast();
        while let Some(cluster) = self.cluster.upgrade() {
            self.ask_members(&cluster).await;
            record_positions(&cluster, &self.core);
            let mut progress = cluster.guard.progress();
            progress.was_warned = self.was_warned;
            progress.durable = self.durable;
            cluster.member_monitor.set_progress(&cluster.node, progress);
            let refusal = refusal(&cluster);
            let fence = cluster.guard.read(|it| it.decision.state.fence.clone());
            if Instant::now() >= next_save || fence != self.saved_fence {
                next_save = Instant::now() + SAVE_INTERVAL;
                self.saved_fence = fence;
                record_terms(&cluster);
                let saved = cluster.guard.save().await;
                // A save that fails on a full disk is no failure of this task, because a full disk has its own alert.
                task.record(&if self.core.engine_stats().disk_full {
                    Ok(())
                } else {
                    saved
                });
                self.raise_durable_index(&cluster).await;
            }
            if refusal.is_some() {
                cluster.failure.send_replace(refusal);
                return;
            }
            drop(cluster);
            self.core.shards().agreement.call_missing_shards();
            if !self.core.shards().members.is_outcast() {
                outcast_since = None;
                is_dismissed = false;
            } else if !is_dismissed
                && outcast_since.get_or_insert_with(Instant::now).elapsed() >= DISMISSAL_DELAY
            {
                self.core.store().restrictions().dismiss_clients();
                is_dismissed = true;
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Asks the members how far they have seen this node's log get, to detect that it has lost data. Does nothing once
    /// the node has caught up with a leader.
    async fn ask_members(&mut self, cluster: &Cluster) {
        let guard = &cluster.guard;
        if guard.read(|it| it.evidence.has_caught_up) {
            return;
        }
        let me = cluster.identity.node;
        let is_behind = || guard.read(|it| it.decision.state.behind.is_some());
        let mut others = cluster.node.status().membership.nodes;
        others.retain(|id, _| {
            *id != me && (is_behind() || !guard.read(|it| it.evidence.has_answered(*id)))
        });
        let asked = others
            .iter()
            .map(|(&id, member)| ask(&cluster.node, id, &member.address));
        let answers: BTreeMap<_, _> = join_all(asked).await.into_iter().flatten().collect();
        // Probe each address that a member has for this node, on that member's first answer. If this node is a copy,
        // its original may have moved since the copy was made.
        for (id, answer) in &answers {
            if !guard.read(|it| it.evidence.has_answered(*id))
                && let Some(address) = answer.addresses.get(&me)
            {
                self.probe_once(cluster, address.clone()).await;
            }
        }
        guard.observe(&mut |_, evidence| evidence.add_answers(answers.clone()));
        self.was_warned |= is_behind();
        guard.observe(&mut |_, evidence| evidence.has_caught_up = evidence.lag.is_none());
    }

    /// Probes a former address of this node for a running node with the same identity. Once is enough: a node that
    /// starts there later is itself the copy.
    async fn probe_once(&mut self, cluster: &Cluster, address: String) {
        if address != cluster.advertised().address && self.probed.insert(address.clone()) {
            look_for_twin(cluster, address).await;
        }
    }

    async fn raise_durable_index(&mut self, cluster: &Cluster) {
        let status = cluster.node.status();
        let applied = status.applied.map(|id| id.index);
        let has_caught_up = cluster.guard.read(|it| it.evidence.has_caught_up);
        if has_caught_up && self.durable < applied && status.membership.nodes.len() > 1 {
            // Sync the log first: a node may apply a committed entry before its own copy of the entry is durable.
            let node = cluster.node.clone();
            let synced = tasks::spawn_blocking(move || node.sync_log()).await;
            // A failed sync needs no handling here, because it stops the node.
            if matches!(synced, Ok(Ok(()))) {
                self.durable = applied;
            }
        }
    }
}

fn refusal(cluster: &Cluster) -> Option<String> {
    cluster
        .guard
        .read(|it| it.decision.state.refusal().map(Fence::to_string))
}

fn record_terms(cluster: &Cluster) {
    let starts = cluster.node.term_starts();
    cluster.guard.observe(&mut |state, evidence| {
        if evidence.membership.nodes.len() > 1 {
            state.terms = starts.iter().map(|id| (id.term, id.index)).collect();
        }
    });
}

/// Records how far the other members and the other shards have got.
pub(crate) fn record_positions(cluster: &Cluster, core: &Core) {
    let agreement = &core.shards().agreement;
    let reported = cluster.member_monitor.reported_progress();
    cluster.guard.observe(&mut |state, evidence| {
        for (id, progress) in &reported {
            if let Some(index) = progress.durable {
                state.members.insert(
                    *id,
                    Sighting {
                        index,
                        run: progress.run,
                    },
                );
            }
        }
        evidence.shard = agreement.evidence();
        if core.store().is_sharded() {
            state.shards = Some(agreement.seen_positions());
        } else if !evidence.is_shard_unchecked {
            // Forget the shards' positions only after the startup check. Until then, the node may not have applied the
            // log entry that made its cluster a shard.
            state.shards = None;
        }
    });
}

async fn ask(node: &Node, id: NodeId, address: &str) -> Option<(NodeId, Progress)> {
    let peer = Peer {
        id,
        address: address.to_owned(),
    };
    let reply = node.ping(&peer, ASK_TIMEOUT).await.ok()?;
    Some((id, member_health::progress_in(&reply)))
}

/// The peer address that this node's own membership has for it.
fn recorded_address(cluster: &Cluster) -> Option<String> {
    let mut status = cluster.node.status();
    let recorded = status.membership.nodes.remove(&status.node)?;
    Some(recorded.address)
}

async fn look_for_twin(cluster: &Cluster, address: String) {
    if cluster.network.has_twin_at(&address).await {
        cluster
            .guard
            .observe(&mut |_, evidence| evidence.twin_at = Some(address.clone()));
    }
}

/// If this node is the only voter, asks the learners that have not answered yet. Such a node serves without waiting for
/// them, but it may be an old copy. So if a learner knows other voters, the address that the learner has for this node
/// is probed for the original. Returns whether any learner was left to ask.
async fn ask_late_learners(cluster: &Weak<Cluster>, answered: &mut BTreeSet<NodeId>) -> bool {
    let Some(cluster) = cluster.upgrade() else {
        return false;
    };
    let status = cluster.node.status();
    let me = status.node;
    if status.voters() != BTreeSet::from([me]) {
        return false;
    }
    let mut learners = status.membership.nodes;
    learners.retain(|id, _| *id != me && !answered.contains(id));
    let asked = learners
        .iter()
        .map(|(&id, member)| ask(&cluster.node, id, &member.address));
    for (id, mut answer) in join_all(asked).await.into_iter().flatten() {
        answered.insert(id);
        if answer.voters.iter().any(|voter| *voter != me)
            && let Some(address) = answer.addresses.remove(&me)
        {
            look_for_twin(&cluster, address).await;
        }
    }
    !learners.is_empty()
}

/// Compares this shard's position once with what the other shards have seen of it. Returns whether the comparison could
/// run.
async fn ask_shards(
    cluster: &Weak<Cluster>,
    core: &Core,
    check: &mut Option<PositionCheck>,
) -> bool {
    let Some(progress) = check else {
        return true;
    };
    let agreement = &core.shards().agreement;
    let Ok(is_complete) = agreement.check_position(progress).await else {
        return false;
    };
    if let Some(cluster) = cluster.upgrade() {
        cluster.guard.observe(&mut |_, evidence| {
            evidence.shard = agreement.evidence();
            evidence.is_shard_unchecked = false;
        });
    }
    if is_complete {
        *check = None;
    }
    true
}
