//! Detects from the other members' reports that a node's directory was rolled back to an older copy.
//!
//! An older copy of a directory lacks entries that the node has acknowledged. Its vote could elect a leader that lacks
//! them too. The node cannot detect that by itself, but the other members remember how far its log had got. For
//! example, if node 2 starts with a log that ends at 900, and node 1 has seen it report 1,000, node 2 stops voting.
//!
//! # Invariants
//!
//! 1. **A node reports only an index that it cannot lose:** one that is committed, and synced in its own log. The
//!    members save these indexes once a second, and repeat them in their replies to pings.
//! 2. **After a start, a node exchanges votes only with members that have sent it the index that they saved.** It
//!    reports no new index until a leader has caught it up, so those indexes are from its earlier runs.
//! 3. **A node whose log ended before such an index abstains until a leader has caught it up,** even across a restart.
//!    The exception is that all voters answer. It then supports the one with the best log, which has every write that
//!    is left. So a cluster whose directories were all restored still gets a leader.
//! 4. **A node is fenced if it finds that a quorum has continued from older copies,** before it takes any entry from
//!    them. The two histories may have the same log IDs, so Raft would mix them.
//! 5. **The membership of an older copy is old too,** so the node also counts the voters that the member with the best
//!    log reports. If its own membership has it as the only voter, it cannot abstain, and is fenced instead.

use std::collections::{BTreeMap, BTreeSet};

use firn_replica::NodeId;
use serde::{Deserialize, Serialize};

/// The last durable log index that another member has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// The member's [`Progress::durable`].
    pub index: u64,
    /// The member's [`Progress::run`] at the time of the report.
    pub run: u64,
}

/// The last report of each other member.
pub type Sightings = BTreeMap<NodeId, Sighting>;

/// The nodes with which a node exchanges votes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Voting {
    /// Exchanges votes with all nodes except these.
    Except(BTreeSet<NodeId>),
    /// Exchanges votes only with these nodes.
    Only(BTreeSet<NodeId>),
    /// Exchanges no votes, and no entries or snapshots either.
    Suspended,
}

impl Voting {
    /// Exchanges votes with every node.
    pub const ALL: Self = Self::Except(BTreeSet::new());
    /// Exchanges votes with no node. Replication continues.
    pub const NONE: Self = Self::Only(BTreeSet::new());
}

/// A node's report of its own log position and of those that it has seen of other members. Different releases exchange
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Identifies the node's current process. It differs with each start.
    pub run: u64,
    /// The last index of the node's log when the process started.
    pub resumed_at: Option<u64>,
    /// Whether the node has learned in this run that its directory is an older copy.
    pub was_warned: bool,
    /// The term and the index of the last entry of the node's log.
    pub last: Option<(u64, u64)>,
    /// A committed index that is synced in the node's log.
    pub durable: Option<u64>,
    /// The last `durable` index that each other member has reported to the node.
    pub seen: BTreeMap<NodeId, u64>,
    /// The peer addresses in the node's membership.
    pub addresses: BTreeMap<NodeId, String>,
    /// The voters in the node's membership. Empty until it has published a report.
    pub voters: BTreeSet<NodeId>,
}

/// Decides with whom a node exchanges votes when its directory is an older copy: with nobody until all voters have
/// answered, and then so that only the best log can win. `own` is the node's last entry, and `voters` are the other
/// voters.
pub(crate) fn voting_when_behind(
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
    // Also keep voters that report no log: they may not have published a report yet, and may have the best log.
    logs.retain(|_, last| last.is_none() || *last == best);
    Voting::Only(logs.into_keys().collect())
}

/// Returns the voters that were restored from older copies and have continued without entries that this node has. `own`
/// is the index at which this node's log ends. Returns `None` unless all of this holds:
///
/// * Every voter that answers has restarted with a log that ends before both `own` and the index in `seen`, and does
///   not know that. Any other voter could have caught them up.
/// * Those of them that report a durable index again, and so have had a leader since, are a quorum.
pub(crate) fn forked_voters(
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
