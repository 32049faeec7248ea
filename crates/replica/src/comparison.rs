//! The state of the comparison of replicas, and the majority vote on their digests. `node::comparison` runs the
//! comparison.

use std::collections::{BTreeMap, BTreeSet};

use firn_common::{wire_enum, wire_struct};

use crate::digest::{Cursor, Digest};
use crate::types::{LogId, NodeId};

/// Asks a node for a digest of its contents as of a marker entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DigestRequest {
    /// The marker entry.
    pub marker: LogId,
    /// Where the range starts.
    pub from: Cursor,
    /// The range ends once this many bytes have been hashed.
    pub max_bytes: u64,
    /// The most bytes to read per second.
    pub rate: u64,
}
wire_struct!(DigestRequest {
    marker,
    from,
    max_bytes,
    rate
});

/// Why a member has not been compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The member was down or behind, or could not read its files.
    Unavailable,
}
wire_enum!(Absence {
    2 => Unavailable {},
});

/// One pass over all namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// When the round began, in Unix milliseconds. A later round always has a greater value.
    pub started_ms: u64,
    /// When the round ended, in Unix milliseconds. 0 while it runs.
    pub finished_ms: u64,
    /// The position at which the next step starts.
    pub cursor: Cursor,
    /// The entries compared so far.
    pub entries: u64,
    /// The bytes compared so far, including the overhead that each entry counts toward the rate limit.
    pub bytes: u64,
    /// The members that have taken part in every step.
    pub compared: Vec<NodeId>,
    /// The members that have dropped out.
    pub absent: BTreeMap<NodeId, Absence>,
}
wire_struct!(Round {
    started_ms,
    finished_ms,
    cursor,
    entries,
    bytes,
    compared,
    absent
});

/// The finding that a member's contents differ from those of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The marker entry as of which the contents differed.
    pub marker: LogId,
    /// The `started_ms` of the round that found the difference.
    pub round_started_ms: u64,
    /// Whether a majority of the voters agrees against this member.
    pub is_outvoted: bool,
}
wire_struct!(Difference {
    marker,
    round_started_ms,
    is_outvoted
});

/// What a cluster knows about its replicas. The leader changes it, and sends it to all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComparisonState {
    /// The leader's term and a counter, by which a member keeps the newest state.
    pub revision: (u64, u64),
    /// The round in progress.
    pub running: Option<Round>,
    /// The last round that has ended.
    pub last: Option<Round>,
    /// The end of the last round that compared all members, in Unix milliseconds.
    pub compared_at_ms: Option<u64>,
    /// The members whose contents differ. A member stays listed until it leaves the cluster, or matches for a whole
    /// round.
    pub differences: BTreeMap<NodeId, Difference>,
}
wire_struct!(ComparisonState {
    revision,
    running,
    last,
    compared_at_ms,
    differences
});

impl ComparisonState {
    /// Starts a round from the beginning, in place of any that is running. Returns its `started_ms`.
    pub(crate) fn begin(&mut self, now_ms: u64, members: Vec<NodeId>) -> u64 {
        let previous = self.running.as_ref().or(self.last.as_ref());
        let started_ms = now_ms.max(previous.map_or(0, |round| round.started_ms + 1));
        self.running = Some(Round {
            started_ms,
            compared: members,
            ..Round::default()
        });
        started_ms
    }

    /// Ends the running round.
    pub(crate) fn finish(&mut self, now_ms: u64) {
        let Some(mut round) = self.running.take() else {
            return;
        };
        round.finished_ms = now_ms;
        round.cursor = Cursor::default();
        if round.absent.is_empty() {
            self.compared_at_ms = Some(now_ms);
        }
        if round.compared.len() > 1 {
            self.differences.retain(|node, difference| {
                difference.round_started_ms == round.started_ms || !round.compared.contains(node)
            });
        }
        self.last = Some(round);
    }
}

/// The digest on which a majority of the voters agrees. One node alone is no majority, because it may be the wrong one.
pub(crate) fn majority<'a>(
    digests: &'a BTreeMap<NodeId, Digest>,
    voters: &BTreeSet<NodeId>,
) -> Option<&'a Digest> {
    digests.values().find(|candidate| {
        let agreeing = digests.iter().filter(|(_, digest)| digest == candidate);
        let votes = agreeing.clone().filter(|(node, _)| voters.contains(node));
        votes.count() > voters.len() / 2 && agreeing.count() > 1
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_all_voters_outvotes_a_node() {
        let winner = |hashes: &[u64], voters: u64| {
            let digest = |&hash| Digest {
                hash,
                ..Digest::default()
            };
            let digests = (1..).zip(hashes.iter().map(digest)).collect();
            majority(&digests, &(1..=voters).collect()).map(|digest| digest.hash)
        };
        assert_eq!(winner(&[7, 8, 8], 3), Some(8));
        assert_eq!(winner(&[7, 8, 9], 3), None);
        assert_eq!(winner(&[7, 8], 3), None, "the third voter is down");
        assert_eq!(winner(&[7, 8, 8], 5), None);
        assert_eq!(winner(&[7, 8], 1), None, "one voter and one learner");
        assert_eq!(winner(&[7, 8, 8], 1), None, "learners do not vote");
    }

    #[test]
    fn a_difference_stays_until_the_node_passes_a_whole_round() {
        let mut state = ComparisonState::default();
        let difference = Difference {
            marker: LogId::default(),
            round_started_ms: state.begin(10, vec![1, 2, 3]),
            is_outvoted: true,
        };
        state.differences.insert(3, difference);
        state.finish(20);
        for (members, remains) in [(vec![1, 2], true), (vec![3], true), (vec![1, 3], false)] {
            state.begin(5, members);
            state.finish(30);
            assert_eq!(state.differences.contains_key(&3), remains);
        }
    }
}
