//! Distinguishes a shard from a copy of it, such as an old disk image or a recovered node. A copy has the IDs of the
//! original, so only its *position*, the last version that it has applied, reveals it. This module gathers the
//! evidence, and `firn-cluster` draws the conclusions.
//!
//! # Invariants
//!
//! 1. **A shard's version never falls.** Every reply between shards has the version that its node has applied, and each
//!    node remembers the highest of each shard. The server saves these once a second, for a restart.
//! 2. **A node that starts serves nothing until it has asked** the other shards what they have seen of its shard. If
//!    its version is lower even after a read barrier, its directory is an older copy. It does not wait for a shard that
//!    is down, but asks it later.
//! 3. **A shard keeps its addresses while it answers there.** Shard 0 refuses a report that has none of the listed
//!    addresses, as long as other nodes with a quorum answer at those. It never calls the cluster that sent the report,
//!    because the transport would then use that address for the shard. The other shards treat new addresses of shard 0
//!    likewise.
//! 4. **A recovered shard uses no other shard while its original answers one of them.** It asks them at its start, as
//!    long as it is suspended, and before a repair. The original is whatever has a quorum at the listed addresses, and
//!    is not suspended. It may miss a request, so a repair asks in several rounds. Once found, the original counts as
//!    gone only if a node of another shard says so in each round: silence is no evidence.
//!
//! A suspended shard is already known to have lost writes. Its repair raises its version above all that the others have
//! seen.
//!
//! When shard 0 refuses a report of addresses, it logs both claimants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_cluster::evidence::{MissingVersion, ShardEvidence};
use firn_common::tasks::join_all;
use firn_common::{BoxFuture, wire_struct};
use firn_engine::SeqNo;
use firn_replica::shard::ShardId;
use firn_store::error::{Error, Result};
use tokio::time::{sleep, timeout};

use crate::agreement::Agreement;
use crate::members::list::ShardMember;
use crate::routing::owners::RangesCall;
use crate::rpc::message::{Serve, call, kind};
use crate::rpc::transport::ShardPeer;

/// How long a starting node waits for the nodes of another shard.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node waits for an answer from the listed addresses of a shard.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The original of a recovered shard counts as gone after it was unreachable in this many rounds in a row, with this
/// pause between them.
const ABSENCE_ROUNDS: usize = 5;
const ABSENCE_PAUSE: Duration = Duration::from_millis(500);

call! {
    /// Asks a node what it knows about a shard. The node answers even if it may itself be an outdated copy.
    pub(crate) struct SeenCall {
        shard: ShardId,
    }
    kind: kind::SEEN,
    reply: Seen,
    is_repeatable: true,
    is_served_while_stopping: true,
}

#[derive(Debug)]
pub(crate) struct Seen {
    version: SeqNo,
    has_left: bool,
}
wire_struct!(Seen { version, has_left });

impl Serve for SeenCall {
    type Server = Agreement;

    async fn serve(self, agreement: &Arc<Agreement>) -> Result<Self::Reply> {
        Ok(Seen {
            version: agreement.rpc.link(self.shard, |link| link.seen),
            has_left: agreement.members.has_left(self.shard),
        })
    }
}

call! {
    /// Asks a node for the members of its cluster, as a quorum confirms them.
    pub(crate) struct NodesCall {}
    kind: kind::NODES,
    reply: Vec<ShardMember>,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for NodesCall {
    type Server = Agreement;

    async fn serve(self, agreement: &Arc<Agreement>) -> Result<Self::Reply> {
        agreement.store.metadata_barrier().await?;
        let membership = agreement.members.shard_node()?.status().membership;
        Ok(ShardMember::all_of(membership))
    }
}

call! {
    /// Sent by a suspended (recovered) shard to a node of another shard: asks whether the original cluster of `shard`
    /// still serves.
    pub(crate) struct OriginalCall {
        shard: ShardId,
    }
    kind: kind::ORIGINAL,
    // The peer address at which the original serves, if it does.
    reply: Option<String>,
    is_repeatable: true,
}

impl Serve for OriginalCall {
    type Server = Agreement;

    async fn serve(self, agreement: &Arc<Agreement>) -> Result<Self::Reply> {
        let nodes = agreement.rpc.members_of(self.shard)?;
        let ask = |node| timeout(RIVAL_TIMEOUT, agreement.is_serving(node));
        let answers = join_all(nodes.iter().map(ask)).await;
        let serving = answers
            .iter()
            .position(|answer| matches!(answer, Ok(Ok(true))));
        Ok(serving.map(|at| nodes[at].address.clone()))
    }
}

/// Whether two lists of nodes have no peer address in common.
pub(crate) fn are_apart(some: &[ShardMember], others: &[ShardMember]) -> bool {
    let is_shared = |node: &ShardMember| others.iter().any(|other| other.address == node.address);
    !some.iter().any(is_shared)
}

/// How far a node has come in comparing its shard's position with what the other shards have seen.
#[derive(Debug, Default)]
pub struct PositionCheck {
    answered: BTreeSet<ShardId>,
    /// The highest version that another shard has seen, and that shard.
    highest: (SeqNo, ShardId),
}

impl Agreement {
    /// The evidence that this node has on whether its shard is a valid member of the store, or an outdated copy.
    pub fn evidence(&self) -> ShardEvidence {
        let mut evidence = self.evidence.lock().clone();
        if let Ok(state) = self.members.shard_state() {
            evidence.shard = Some(state.identity.shard);
            evidence.is_suspended = state.suspended.is_some() && !state.is_retired;
        }
        evidence
    }

    /// The highest version that this node has seen of each other shard.
    pub fn seen_positions(&self) -> BTreeMap<ShardId, u64> {
        let own = self
            .members
            .shard_peer_identity()
            .map(|identity| identity.shard);
        let mut links = self.rpc.links.lock();
        let others = links.iter_mut().filter(|(shard, _)| Some(**shard) != own);
        others
            .map(|(shard, link)| (*shard, link.sample().0))
            .collect()
    }

    /// Restores what [`Agreement::seen_positions`] returned before a restart.
    pub fn restore_positions(&self, positions: &BTreeMap<ShardId, u64>) {
        for (&shard, &version) in positions {
            let version = SeqNo(version).min(SeqNo::MAX);
            self.rpc.link(shard, |link| {
                link.seen = link.seen.max(version);
                link.sampled = version;
            });
        }
    }

    /// Asks the shards that have not answered yet, and records whether this node is an older copy or its shard was
    /// removed. Returns whether the check is over: all have answered, and this shard is not suspended.
    ///
    /// # Errors
    /// The comparison needs a read barrier, and that has failed.
    pub fn check_position<'a>(
        &'a self,
        check: &'a mut PositionCheck,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let may_be_recovered = self.members.shard_node()?.status().membership.nodes.len() <= 1;
            if may_be_recovered || !self.store.is_sharded() {
                // The step that suspends the shard, or that made the cluster a shard, may not be applied yet.
                self.store.metadata_barrier().await?;
            }
            let Some(own) = self.members.shard_identity().map(|identity| identity.shard) else {
                return Ok(true);
            };
            let mut pending = self.members.other_shards()?;
            pending.retain(|shard| !check.answered.contains(shard));
            let answers = join_all(pending.iter().map(|&shard| self.ask_about(own, shard))).await;
            for (&shard, answers) in pending.iter().zip(answers) {
                let is_listed = answers.iter().any(|seen| !seen.has_left);
                if is_listed && self.check_restore(own, shard).await? {
                    check.answered.insert(shard);
                }
                for seen in answers {
                    check.highest = check.highest.max((seen.version, shard));
                    if seen.has_left {
                        self.evidence.lock().has_left = true;
                        return Ok(true);
                    }
                }
            }
            let (seen, witness) = check.highest;
            if self.members.shard_view()?.snapshot.seqno() < seen {
                self.store.metadata_barrier().await?;
            }
            let view = self.members.shard_view()?;
            let version = view.snapshot.seqno();
            if version < seen && view.state.suspended.is_none() {
                self.evidence.lock().missing = Some(MissingVersion {
                    own: version.0,
                    seen: seen.0,
                    witness,
                });
            }
            let was_found = self.evidence.lock().original_at.is_some();
            let rounds = if was_found { ABSENCE_ROUNDS } else { 1 };
            self.look_for_original(rounds).await?;
            let have_all_answered = pending.iter().all(|shard| check.answered.contains(shard));
            Ok(have_all_answered && view.state.suspended.is_none())
        })
    }

    /// Whether a node has a quorum, and its shard is not suspended.
    async fn is_serving(&self, node: &ShardPeer) -> Result<bool> {
        self.rpc.call_node(node, &NodesCall {}).await?;
        let ranges = self
            .rpc
            .call_node(node, &RangesCall { catalog_at: None })
            .await?;
        Ok(!ranges.is_suspended)
    }

    /// For each node of the other shards that answers, the address at which it reaches the original of this shard.
    async fn ask_witnesses(&self) -> Result<Vec<Option<String>>> {
        let state = self.members.shard_state()?;
        let mut witnesses = Vec::new();
        for shard in self.members.other_shards()? {
            witnesses.extend(self.rpc.members_of(shard)?);
        }
        let call = OriginalCall {
            shard: state.identity.shard,
        };
        let ask = |node| timeout(RIVAL_TIMEOUT + ASK_TIMEOUT, self.rpc.call_node(node, &call));
        let answers = join_all(witnesses.iter().map(ask)).await;
        Ok(answers.into_iter().flatten().flatten().collect())
    }

    /// The address of this shard's original, if one of the `answers` of `ask_witnesses` has it.
    async fn find_original(&self, answers: Vec<Option<String>>) -> Result<Option<String>> {
        let Some(address) = answers.into_iter().flatten().next() else {
            return Ok(None);
        };
        // If a repair has resumed this shard meanwhile, the other node may have reached this cluster and not the
        // original.
        self.store.metadata_barrier().await?;
        Ok(self.members.shard_state()?.suspended.map(|_| address))
    }

    /// Records and returns the address at which the original of this shard serves.
    async fn look_for_original(&self, rounds: usize) -> Result<Option<String>> {
        let mut absences = 0;
        for round in 0..rounds {
            if round > 0 {
                sleep(ABSENCE_PAUSE).await;
            }
            if self.members.shard_state()?.suspended.is_none() {
                self.evidence.lock().original_at = None;
                return Ok(None);
            }
            let answers = self.ask_witnesses().await?;
            let has_witness = !answers.is_empty();
            if let Some(address) = self.find_original(answers).await? {
                self.evidence.lock().original_at = Some(address);
                break;
            }
            absences += usize::from(has_witness);
        }
        let mut evidence = self.evidence.lock();
        if absences == ABSENCE_ROUNDS {
            evidence.original_at = None;
        }
        Ok(evidence.original_at.clone())
    }

    /// Fails if this shard is a recovered copy of one that still serves.
    pub(crate) async fn require_no_original(&self) -> Result<()> {
        let Some(address) = self.look_for_original(ABSENCE_ROUNDS).await? else {
            return Ok(());
        };
        Err(Error::invalid(format!(
            "this is a recovered copy of a shard whose original still serves at {address}. To replace the original, \
             stop its nodes. For a drill, see docs/guides/drills.md"
        )))
    }

    /// The answers of the nodes of `shard` about the shard `own`.
    async fn ask_about(&self, own: ShardId, shard: ShardId) -> Vec<Seen> {
        let nodes = self.rpc.members_of(shard).unwrap_or_default();
        let answers = join_all(nodes.iter().map(|node| self.ask_node_about(own, node))).await;
        answers.into_iter().flatten().collect()
    }

    async fn ask_node_about(&self, shard: ShardId, node: &ShardPeer) -> Option<Seen> {
        let call = SeenCall { shard };
        let answer = timeout(ASK_TIMEOUT, self.rpc.call_node(node, &call)).await;
        answer.ok()?.ok()
    }

    /// Refreshes the routes if a shard is down, in addition to the periodic refresh. If a node of that shard starts
    /// with an empty directory, it then hears of the store before it bootstraps a new cluster.
    pub fn call_missing_shards(&self) {
        let is_missing = |shard: &ShardId| !self.rpc.link(*shard, |link| link.is_reachable);
        let known = self.seen_positions();
        if self.store.is_sharded()
            && known
                .keys()
                .any(|shard| is_missing(shard) && !self.members.has_left(*shard))
        {
            self.router.refresh_routes();
        }
    }

    /// Checks the new addresses that a cluster reports for `shard`. Refuses them if the shard still answers at the
    /// addresses in the catalog.
    ///
    /// # Errors
    /// `condition_failed` if the reporting cluster is certainly a second instance of the shard.
    pub(crate) async fn check_claimant(
        &self,
        shard: ShardId,
        claimed: &[ShardMember],
    ) -> Result<()> {
        let listed = self.members.shard_info(shard)?;
        let is_elsewhere = listed.is_some_and(|info| are_apart(&info.members, claimed));
        if !is_elsewhere || self.members.shard_state()?.identity.shard == shard {
            return Ok(());
        }
        let nodes = self.rpc.members_of(shard)?;
        let ask = |node| timeout(RIVAL_TIMEOUT, self.rpc.call_node(node, &NodesCall {}));
        for (node, answer) in nodes.iter().zip(join_all(nodes.iter().map(ask)).await) {
            if !matches!(answer, Ok(Ok(members)) if are_apart(&members, claimed)) {
                continue;
            }
            let claimant = claimed.first().map_or("", |member| &member.address);
            let detail = format!(
                "two clusters claim to be shard {shard}: the store keeps the one at {}, which still answers, and \
                 refuses the one at {claimant}",
                node.address
            );
            tracing::warn!(target: "audit", "{detail}");
            return Err(Error::new(Code::ConditionFailed, detail));
        }
        Ok(())
    }
}
