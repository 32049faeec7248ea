//! Decides whether this node may serve and vote, by calling [`firn_cluster::decide()`], and enforces the result. The
//! submodules only gather the inputs of that function.
//!
//! | Module | Gathers |
//! |---|---|
//! | `watch` | the members' progress, running copies of this node, and what other shards say; it also saves the state |
//! | `original` | the answers of the cluster that this one is to replace |
//! | `lineage` | the clusters that this one has replaced, and its members, as replicated records |
//! | `logins` | the login settings that the store requires |
//! | `standby` | who is a standby, and how far it lags |
//! | `removal` | for `--cluster-rejoin`, whether the node was removed |
//! | `beacon`, `seeds` | nothing: they call new nodes, which learn from the call that this cluster exists |
//!
//! A decision takes effect at once, and is saved within a second. A node that is fenced (barred from serving) exits
//! only after it has saved the reason. If it crashes before that, it detects the same reason again after the restart.

pub(crate) mod beacon;
pub(crate) mod lineage;
pub(crate) mod logins;
pub(crate) mod original;
pub(crate) mod removal;
mod seeds;
pub(crate) mod standby;
pub(crate) mod watch;

use std::sync::{Arc, OnceLock};

use firn_cluster::evidence::{Caller, Successor};
use firn_cluster::progress::{Progress, Voting};
use firn_cluster::{ClusterId, Decision, Evidence, Settings, State, StateFile, decide};
use firn_common::tasks;
use firn_replica::{Node, Replicator};
use firn_service::restrictions::{Restriction, Restrictions};
use parking_lot::Mutex;

use crate::cluster::Network;

/// The inputs and the result of the last decision.
pub(crate) struct Current {
    pub(crate) evidence: Evidence,
    pub(crate) decision: Decision,
    /// The network's last report that another cluster has replaced this one. The network repeats the report, so this is
    /// kept to handle it only once.
    last_claim: Option<String>,
}

/// The state, the evidence and the decision of a running node.
pub(crate) struct Guard {
    pub(crate) settings: Settings,
    /// Identifies this run of the process. It differs with each start.
    run: u64,
    node: Node,
    network: Arc<dyn Network>,
    restrictions: OnceLock<Arc<Restrictions>>,
    current: Arc<Mutex<Current>>,
    /// The state file. Lock it before `current`, so that concurrent saves cannot overwrite a newer state with an older
    /// one.
    file: Arc<Mutex<StateFile>>,
}

/// Converts the identity of a caller on the peer port to the type that `Evidence` uses.
pub(crate) fn caller_of(caller: firn_peer::Caller) -> Caller {
    Caller {
        cluster: ClusterId::from_bytes(caller.cluster.0),
        shard: caller.shard,
        node: caller.node,
    }
}

impl Guard {
    /// Creates the guard. Call this before the node receives any request.
    pub(super) fn new(
        settings: Settings,
        file: StateFile,
        is_new: bool,
        run: u64,
        node: &Node,
        network: &Arc<dyn Network>,
    ) -> Self {
        let evidence = Evidence {
            is_new,
            has_caught_up: is_new,
            // A node that has discarded its data is no older copy: it votes as if its log reached the floor.
            resumed_at: node.last_log_id().max(node.floor()).map(|id| id.index),
            seen_before: file.state().members.clone(),
            lag: Some("the node has just started".into()),
            ..Evidence::default()
        };
        let decision = decide(file.state(), &settings, &evidence);
        Self {
            settings,
            run,
            node: node.clone(),
            network: Arc::clone(network),
            restrictions: OnceLock::new(),
            current: Arc::new(Mutex::new(Current {
                evidence,
                decision,
                last_claim: None,
            })),
            file: Arc::new(Mutex::new(file)),
        }
    }

    /// Reads the last decision or its evidence.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Current) -> T) -> T {
        read(&self.current.lock())
    }

    /// Refreshes the evidence from Raft and the network, lets `record` add an observation, decides again, and enforces
    /// the new decision.
    pub(crate) fn observe(&self, record: &mut dyn FnMut(&mut State, &mut Evidence)) {
        let current = &mut *self.current.lock();
        let evidence = &mut current.evidence;
        // Read the caller first. The membership and the shard, against which the caller is checked, must be at least as
        // new as its call.
        evidence.caller = self.network.last_caller().map(caller_of);
        evidence.shard.shard = self.node.fence().last_state().map(|it| it.identity.shard);
        evidence.set_membership(self.settings.identity.node, self.node.status().membership);
        evidence.last = self.last_entry();
        evidence.divergence = self.node.divergence();
        // Pass on each claim to have replaced this cluster only once. Long after the claimant has gone, a member may
        // get its address, and the claim would then be misjudged.
        evidence.successors.clear();
        let claim = self.network.replacement();
        if claim != current.last_claim {
            evidence
                .successors
                .extend(claim.as_deref().and_then(parse_claim));
            current.last_claim = claim;
        }
        record(&mut current.decision.state, evidence);
        let decision = decide(&current.decision.state, &self.settings, evidence);
        if decision.verdict != current.decision.verdict {
            log(&decision);
        }
        self.enforce(&decision, evidence);
        current.decision = decision;
    }

    fn enforce(&self, decision: &Decision, evidence: &Evidence) {
        self.node.remember_members(&decision.state.known);
        self.network.set_voting(match decision.voting.clone() {
            Voting::Except(nodes) => firn_peer::Voting::Except(nodes),
            Voting::Only(nodes) => firn_peer::Voting::Only(nodes),
            Voting::Suspended => firn_peer::Voting::Suspended,
        });
        let replaced = decision
            .replaces
            .iter()
            .map(|id| firn_peer::ClusterId(id.to_bytes()));
        self.network.set_predecessors(replaced.collect());
        let restriction = (!decision.may_serve).then(|| Restriction {
            reason: decision.verdict.explanation().unwrap_or_default(),
            is_outcast: decision.verdict.is_outcast(),
            is_final: evidence.shard.has_left,
            may_administer: decision.may_administer,
            may_call_shards: decision.may_call_shards,
        });
        if let Some(restrictions) = self.restrictions.get() {
            restrictions.set(restriction);
        }
    }

    fn last_entry(&self) -> Option<(u64, u64)> {
        self.node.last_log_id().map(|id| (id.term, id.index))
    }

    /// Returns this node's log position and its view of the members, for its replies to pings.
    pub(super) fn progress(&self) -> Progress {
        let membership = self.node.status().membership;
        let members = membership.nodes.into_iter();
        let current = self.current.lock();
        let seen = current.decision.state.members.iter();
        Progress {
            run: self.run,
            resumed_at: current.evidence.resumed_at,
            last: self.last_entry(),
            was_warned: false,
            durable: None,
            voters: membership.voters.into_iter().flatten().collect(),
            seen: seen.map(|(id, seen)| (*id, seen.index)).collect(),
            addresses: members.map(|(id, member)| (id, member.address)).collect(),
        }
    }

    /// Stores the state durably, if it has changed.
    pub(crate) async fn save(&self) -> Result<(), String> {
        let file = Arc::clone(&self.file);
        let current = Arc::clone(&self.current);
        let saving = tasks::spawn_blocking(move || {
            let mut file = file.lock();
            let state = current.lock().decision.state.clone();
            file.save(state)
        });
        let saved = saving.await.unwrap_or_else(|error| Err(error.to_string()));
        saved.map_err(|error| format!("cannot save the node's state: {error}"))
    }
}

/// Extracts the address from a text of the form "the node at ADDRESS says that ...".
fn parse_claim(finding: &str) -> Option<(String, Successor)> {
    let (address, _) = finding.strip_prefix("the node at ")?.split_once(' ')?;
    Some((
        address.to_owned(),
        Successor {
            finding: finding.to_owned(),
            record: None,
        },
    ))
}

/// Logs a state that needs an operator. The server logs why it exits.
fn log(decision: &Decision) {
    let Some(explanation) = decision.verdict.explanation() else {
        return;
    };
    if decision.state.refusal().is_some() {
        return;
    }
    if decision.verdict.is_outcast() {
        tracing::error!("{explanation}");
    } else if decision.state.behind.is_some() {
        tracing::warn!("{explanation}");
    }
}
