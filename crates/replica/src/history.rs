//! Decides whether two logs belong to one history.
//!
//! Raft assumes that no disk goes back in time. If a quorum is restored from older copies, it writes new entries at
//! positions that another node has already committed, and may even reuse a term. Log IDs then no longer identify
//! entries, so the nodes also compare hashes of a few entries.

use firn_common::wire_struct;

use crate::types::LogId;

/// A summary of a node's log, which another node compares with its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogSample {
    /// The last entry.
    pub last: Option<LogId>,
    /// Some entries that are known to be committed, including the last such one.
    pub committed: Vec<LogId>,
    /// Some entries, each with the hash of its command.
    pub hashes: Vec<(LogId, u64)>,
    /// Set if the node was the leader for the whole time that it took this sample. Holds its term.
    pub leader_term: Option<u64>,
    /// Whether the node leads, has committed an entry in its term, and is still in contact with a quorum.
    pub has_quorum: bool,
}
wire_struct!(LogSample {
    last,
    committed,
    hashes,
    leader_term,
    has_quorum
});

/// Whether no log can contain both entries. Terms never decrease along a log.
pub(crate) fn exclude_each_other(a: LogId, b: LogId) -> bool {
    a.index <= b.index && a.term > b.term || b.index <= a.index && b.term > a.term
}

/// Whether a cluster of `voters` still has a quorum after a quorum of `other_voters` has left it for another history.
/// For example, 5 voters outnumber 3: without 2 of them, 3 remain. This is never true in both directions.
pub fn outnumber(voters: u64, other_voters: u64) -> bool {
    let quorum = |voters: u64| voters / 2 + 1;
    voters.saturating_sub(quorum(other_voters)) >= quorum(voters)
}

impl LogSample {
    fn commit_index(&self) -> Option<u64> {
        self.committed.iter().map(|id| id.index).max()
    }

    fn all_ids(&self) -> impl Iterator<Item = LogId> + '_ {
        let hashed = self.hashes.iter().map(|(id, _)| *id);
        self.committed
            .iter()
            .copied()
            .chain(hashed)
            .chain(self.last)
    }

    fn committed_ids(&self) -> impl Iterator<Item = LogId> + '_ {
        let commit_index = self.commit_index();
        self.all_ids()
            .filter(move |id| Some(id.index) <= commit_index)
    }

    /// An entry of this log which proves that `other` has another history, whatever the roles of the two nodes.
    pub(crate) fn conflict_with(&self, other: &Self) -> Option<LogId> {
        for (id, hash) in &self.hashes {
            let mut others = other.hashes.iter();
            if others.any(|(other_id, other_hash)| other_id == id && other_hash != hash) {
                return Some(*id);
            }
        }
        self.committed_ids().find(|own| {
            let mut others = other.committed_ids();
            others.any(|id| exclude_each_other(*own, id))
        })
    }

    /// Whether `other` has committed an entry that contradicts an entry of this log. This node must then not become its
    /// leader.
    pub(crate) fn is_superseded_by(&self, other: &Self) -> bool {
        let mut committed = other.committed_ids();
        committed.any(|id| self.all_ids().any(|own| exclude_each_other(own, id)))
    }

    /// Finds an entry of this log that `leader` must have but lacks. A leader whose term is at least this node's must
    /// have every committed entry, and every entry of its own term. `self` must have been sampled before `leader`.
    pub(crate) fn missing_on(&self, leader: &Self) -> Option<LogId> {
        let is_missing = |own: &LogId| {
            let is_beyond_end = leader.last.is_none_or(|last| last.index < own.index);
            is_beyond_end || leader.all_ids().any(|id| exclude_each_other(*own, id))
        };
        let of_its_term = self.last.filter(|id| Some(id.term) == leader.leader_term);
        self.committed_ids().chain(of_its_term).find(is_missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log whose entries have these terms and hashes, of which the first `committed` are committed.
    fn log(entries: &[(u64, u64)], committed: usize) -> LogSample {
        let with_index = entries.iter().zip(0..);
        let hashes = with_index.map(|(&(term, hash), index)| (LogId { term, index }, hash));
        let hashes: Vec<_> = hashes.collect();
        let last = hashes.last().map(|(id, _)| *id);
        LogSample {
            last,
            committed: vec![hashes[committed - 1].0],
            hashes,
            leader_term: last.map(|id| id.term),
            has_quorum: true,
        }
    }

    #[test]
    fn an_uncommitted_tail_and_a_shorter_log_are_one_history() {
        let leader = log(&[(1, 10), (1, 11), (2, 0), (2, 20)], 4);
        for own in [log(&[(1, 10)], 1), log(&[(1, 10), (1, 11), (1, 12)], 2)] {
            assert_eq!(own.conflict_with(&leader), None);
            assert_eq!(own.missing_on(&leader), None);
        }
    }

    #[test]
    fn an_uncommitted_entry_of_a_later_term_does_not_outrank_a_committed_one() {
        let own = log(&[(1, 10), (3, 0)], 1);
        let other = log(&[(1, 10), (2, 20)], 2);
        assert_eq!(own.conflict_with(&other), None);
        assert!(own.is_superseded_by(&other));
        assert!(!other.is_superseded_by(&own));
    }

    #[test]
    fn a_replaced_entry_is_found_by_its_term_or_by_its_hash() {
        let own = log(&[(1, 10), (1, 11), (1, 12)], 3);
        let entry = Some(LogId { term: 1, index: 2 });
        let later_term = log(&[(1, 10), (1, 11), (2, 0)], 3);
        assert_eq!(own.conflict_with(&later_term), entry);
        let same_term = log(&[(1, 10), (1, 11), (1, 99)], 2);
        assert_eq!(own.conflict_with(&same_term), entry);
    }

    #[test]
    fn a_leader_must_have_what_is_committed_and_all_of_its_term() {
        let entries = [(1, 10), (2, 0), (2, 20)];
        let entry = Some(LogId { term: 2, index: 2 });
        let shorter = log(&entries[..2], 1);
        assert_eq!(log(&entries, 3).conflict_with(&shorter), None);
        assert_eq!(log(&entries, 3).missing_on(&shorter), entry);
        assert_eq!(log(&entries, 1).missing_on(&shorter), entry);
        let just_elected = log(&[(1, 10), (2, 0), (3, 0)], 1);
        assert_eq!(log(&entries, 3).missing_on(&just_elected), entry);
        assert_eq!(log(&entries, 2).missing_on(&just_elected), None);
    }
}
