//! Notices that a node's directory has gone back in time, and keeps the node from voting with it.
//!
//! An older copy of a directory lacks entries that the node has acknowledged. Its vote could elect a leader that lacks
//! them too. The node cannot tell by itself, but the other members know how far it had got.
//!
//! # Invariants
//!
//! 1. **A node reports only an index that it cannot lose:** one that is committed, and synced in its own log. The
//!    members save these indexes, and repeat them in their replies to pings.
//! 2. **After a start, a node exchanges votes only with members that have told it what they have seen.** It reports no
//!    new index until a leader has caught it up, so what they tell is about its earlier runs.
//! 3. **A node whose log ended before such an index abstains until a leader has caught it up,** also after a restart.
//!    The exception is that all voters answer. It then supports the one with the best log, which has every write that
//!    is left. So a cluster whose directories were all restored still gets a leader.
//! 4. **A node that returns to a quorum that has gone on from older copies stops,** and takes no entry from it before.
//!    The two histories may have the same log IDs, so Raft would mix them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use firn_peer::Voting;
use firn_replica::tasks::{self, join_all};
use firn_replica::transport::Peer;
use firn_replica::{LogId, Node, NodeId, Replicator};

use crate::cluster::Cluster;
use crate::cluster::member_health::{self, Progress};
use crate::cluster::notes::{self, Note, Notes};
use crate::cluster::progress::{Sighting, Sightings, last_entry, progress_of};
use crate::cluster::salvage::record_divergence;

/// How long a round waits for the answer of a member.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);

/// With whom a node that has gone back exchanges votes. `own` is its last entry, and `voters` are the other voters.
fn voting_when_behind(
    own: Option<(u64, u64)>,
    voters: &BTreeSet<NodeId>,
    answers: &BTreeMap<NodeId, Progress>,
) -> Voting {
    let mut logs = BTreeMap::new();
    for voter in voters {
        let Some(answer) = answers.get(voter) else {
            return Voting::NONE;
        };
        logs.insert(*voter, answer.last);
    }
    let best = logs.values().copied().max().flatten();
    if own >= best {
        return Voting::ALL;
    }
    // An earlier release does not report its log, which may be the best.
    logs.retain(|_, last| last.is_none() || *last == best);
    Voting::Only(logs.into_keys().collect())
}

/// The voters that have gone on without entries of this node, whose log ends at `own`. They are a quorum, each has
/// resumed before the index at which it was `seen` without knowing that, and no voter that could have caught them up
/// answers.
fn forked_voters(
    own: Option<u64>,
    voters: &BTreeSet<NodeId>,
    seen: &Sightings,
    answers: &BTreeMap<NodeId, Progress>,
) -> Option<Vec<NodeId>> {
    let mut forked = Vec::new();
    for (id, answer) in answers.iter().filter(|(id, _)| voters.contains(id)) {
        let seen = seen.get(id)?;
        let has_gone_back = answer.run != seen.run && answer.resumed_at < own.min(Some(seen.index));
        if !has_gone_back || answer.was_warned || answer.last.is_none() {
            return None;
        }
        if answer.durable.is_some() {
            forked.push(*id);
        }
    }
    (forked.len() > voters.len() / 2).then_some(forked)
}

/// What a node knows about its own progress and that of the other members.
#[derive(Debug)]
pub(super) struct RollbackCheck {
    notes: Notes,
    /// The first answer of each member since the start. `None` once a leader has caught this node up.
    first_answers: Option<BTreeMap<NodeId, Progress>>,
    /// Whether this node has known in this run that it had gone back.
    was_warned: bool,
    /// The index that this node reports.
    durable: Option<u64>,
    /// What the other members have reported, before the start and until now.
    seen_before: Sightings,
    seen: Sightings,
    /// The texts of [`Note::Terms`], [`Note::Behind`] and [`Note::Members`] on the disk.
    saved_terms: Option<String>,
    saved_behind: Option<String>,
    saved_seen: Option<String>,
}

impl RollbackCheck {
    /// Reads the notes of earlier runs. Blocks.
    pub(super) fn load(cluster: &Cluster, notes: Notes, is_new: bool) -> Result<Self, String> {
        let saved_behind = notes.read(Note::Behind)?;
        let saved_seen = notes.read(Note::Members)?;
        let seen: Sightings = notes::parse_pairs(saved_seen.as_deref().unwrap_or_default());
        cluster.rolled_back.lock().clone_from(&saved_behind);
        let saved_terms = notes.read(Note::Terms)?;
        let starts = notes::parse_pairs(saved_terms.as_deref().unwrap_or_default());
        let starts = starts
            .into_iter()
            .map(|(term, index)| LogId { term, index });
        cluster.node.remember_term_starts(&Vec::from_iter(starts));
        Ok(Self {
            notes,
            first_answers: (!is_new).then(BTreeMap::new),
            was_warned: false,
            durable: None,
            seen_before: seen.clone(),
            seen,
            saved_terms,
            saved_behind,
            saved_seen,
        })
    }

    /// Asks the members what they have seen of this node, unless a leader has caught it up, and sets with whom it
    /// exchanges votes. Returns the peer addresses that they have for it.
    ///
    /// # Errors
    /// The others have gone on from older copies, and this node must stop.
    pub(super) async fn compare(&mut self, cluster: &Cluster) -> Result<BTreeSet<String>, String> {
        let Some(first_answers) = &mut self.first_answers else {
            return Ok(BTreeSet::new());
        };
        let status = cluster.node.status();
        let me = status.node;
        let mut voters = status.voters();
        let was_behind = cluster.rolled_back.lock().is_some();
        let mut others = status.membership.nodes;
        others.retain(|id, _| *id != me && (was_behind || !first_answers.contains_key(id)));
        let asked = others
            .iter()
            .map(|(&id, member)| ask(&cluster.node, id, &member.address));
        let answers: BTreeMap<_, _> = join_all(asked).await.into_iter().flatten().collect();
        for (id, answer) in &answers {
            first_answers.entry(*id).or_insert_with(|| answer.clone());
        }
        let resumed_at = cluster.run.resumed_at;
        if let Some(forked) = forked_voters(resumed_at, &voters, &self.seen_before, first_answers) {
            cluster.network.set_voting(Voting::Suspended);
            let finding = format!(
                "the nodes {forked:?} have gone on from older copies of their directories, so this node may have the \
                 only copy of acknowledged writes"
            );
            return Err(record_divergence(&self.notes, &finding).await);
        }
        let seen = answers
            .iter()
            .filter_map(|(witness, answer)| Some((*answer.seen.get(&me)?, *witness)));
        if let Some((index, witness)) = seen.max()
            && resumed_at < Some(index)
            && !was_behind
        {
            let finding = older_copy(resumed_at.unwrap_or(0), witness, index);
            tracing::warn!("{finding}");
            *cluster.rolled_back.lock() = Some(finding);
        }
        let is_behind = cluster.rolled_back.lock().is_some();
        self.was_warned |= is_behind;
        let voting = if !cluster.is_unready() {
            self.first_answers = None;
            *cluster.rolled_back.lock() = None;
            Voting::ALL
        } else if is_behind {
            voters.remove(&me);
            voting_when_behind(last_entry(&cluster.node), &voters, &answers)
        } else {
            others.retain(|id, _| !first_answers.contains_key(id));
            Voting::Except(others.into_keys().collect())
        };
        cluster.network.set_voting(voting);
        let addresses = answers.values().filter_map(|it| it.addresses.get(&me));
        Ok(addresses.cloned().collect())
    }

    /// Updates what this node tells the members.
    pub(super) fn report(&mut self, cluster: &Cluster) {
        for (id, progress) in cluster.member_monitor.reported_progress() {
            if let Some(index) = progress.durable {
                let run = progress.run;
                self.seen.insert(id, Sighting { index, run });
            }
        }
        let mut progress = progress_of(&cluster.node, cluster.run, &self.seen);
        progress.was_warned = self.was_warned;
        progress.durable = self.durable;
        if !progress.addresses.is_empty() {
            self.seen
                .retain(|id, _| progress.addresses.contains_key(id));
        }
        cluster.member_monitor.set_progress(&cluster.node, progress);
    }

    /// Raises the index that this node reports, and saves what it knows.
    pub(super) async fn save(&mut self, cluster: &Cluster) -> Result<(), String> {
        let status = cluster.node.status();
        let applied = status.applied.map(|id| id.index);
        if self.first_answers.is_none()
            && self.durable < applied
            && status.membership.nodes.len() > 1
        {
            // A node may apply a committed entry before its own copy is durable.
            let node = cluster.node.clone();
            let synced = tasks::spawn_blocking(move || node.sync_log()).await;
            // A log that cannot be synced stops the node.
            if matches!(synced, Ok(Ok(()))) {
                self.durable = applied;
            }
        }
        let behind = cluster.rolled_back.lock().clone();
        let notes = &self.notes;
        notes
            .update(Note::Behind, &mut self.saved_behind, behind)
            .await?;
        let starts = cluster.node.term_starts().into_iter();
        let starts: BTreeMap<u64, u64> = starts.map(|id| (id.term, id.index)).collect();
        let terms = (status.membership.nodes.len() > 1).then(|| notes::pairs_text(&starts));
        notes
            .update(Note::Terms, &mut self.saved_terms, terms)
            .await?;
        let seen = (!self.seen.is_empty()).then(|| notes::pairs_text(&self.seen));
        notes
            .update(Note::Members, &mut self.saved_seen, seen)
            .await
    }
}

async fn ask(node: &Node, id: NodeId, address: &str) -> Option<(NodeId, Progress)> {
    let peer = Peer {
        id,
        address: address.to_owned(),
    };
    let reply = node.ping(&peer, ASK_TIMEOUT).await.ok()?;
    Some((id, member_health::progress_in(&reply)))
}

fn older_copy(own: u64, witness: NodeId, seen: u64) -> String {
    format!(
        "this node's data directory is an older copy: its log ended at entry {own}, but node {witness} has seen it at \
         entry {seen}. It does not vote until a leader has caught it up or all voters answer. Start the voters that \
         are down; if they are lost, run `firn cluster recover` on the node with the longest log"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_that_has_gone_on_unawares_is_a_fork() {
        let seen = Sighting { index: 30, run: 7 };
        let seen = Sightings::from([(2, seen), (3, seen)]);
        let restored = Progress {
            run: 8,
            resumed_at: Some(10),
            last: Some((2, 50)),
            durable: Some(50),
            ..Progress::default()
        };
        let is_fork = |own, change: fn(&mut Progress)| {
            let mut third = restored.clone();
            change(&mut third);
            let answers = BTreeMap::from([(2, restored.clone()), (3, third)]);
            forked_voters(Some(own), &BTreeSet::from([1, 2, 3]), &seen, &answers).is_some()
        };
        assert!(is_fork(30, |_| ()));
        assert!(!is_fork(10, |_| ()), "this node has no more than they had");
        assert!(!is_fork(30, |it| it.run = 7));
        assert!(!is_fork(30, |it| it.resumed_at = Some(30)));
        assert!(!is_fork(30, |it| it.was_warned = true));
        assert!(!is_fork(30, |it| it.durable = None));
        assert!(!is_fork(30, |it| *it = Progress::default()));
    }

    #[test]
    fn a_node_that_has_gone_back_supports_only_the_best_log_of_all_voters() {
        let voting = |own, logs: &[Option<(u64, u64)>]| {
            let answer = |&last| Progress {
                last,
                ..Progress::default()
            };
            let answers = (2..).zip(logs.iter().map(answer)).collect();
            voting_when_behind(Some(own), &BTreeSet::from([2, 3]), &answers)
        };
        let only = |nodes: &[u64]| Voting::Only(nodes.iter().copied().collect());
        assert_eq!(voting((1, 5), &[Some((1, 9))]), Voting::NONE);
        assert_eq!(voting((1, 5), &[Some((1, 9)), Some((2, 7))]), only(&[3]));
        assert_eq!(voting((1, 5), &[Some((1, 9)), None]), only(&[2, 3]));
        assert_eq!(voting((2, 8), &[Some((1, 9)), Some((2, 7))]), Voting::ALL);
    }
}
