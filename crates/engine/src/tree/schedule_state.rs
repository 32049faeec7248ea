//! Scheduling state for all trees. It is updated incrementally, so a change to one tree never requires a pass over all.
//!
//! * *Compaction.* Trees that may need one. A tree becomes a candidate when its levels change, when its read debt
//!   grows, when some of its data expires, and when a snapshot that kept its tombstones alive is released.
//! * *Flushes.* Trees with immutable memtables.
//! * *WAL.* The position of each memtable's oldest record.
//! * *Deletes.* Trees whose active memtable contains deletes, with the time of the first.
//!
//! The lock is the innermost in the lock order and protects only this bookkeeping.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use firn_io::wal::Lsn;
use parking_lot::Mutex;

use crate::base::key::{NamespaceId, SeqNo};
use crate::compaction::pick::NextCheck;
use crate::tree::Tree;

/// Maximum number of candidate trees examined at once. The most urgent of them is compacted first.
const MAX_CANDIDATES: usize = 64;

/// The compaction backlog of a tree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionBacklog {
    /// Number of L0 files.
    pub l0_files: usize,
    /// Pending compaction work, in bytes.
    pub debt_bytes: u64,
}

#[derive(Debug, Default)]
struct Inner {
    backlogs: BTreeMap<NamespaceId, CompactionBacklog>,
    /// Maps an L0 file count to the number of trees with that count.
    l0_files: BTreeMap<usize, usize>,
    debt_bytes: u64,
    /// Trees that may need a compaction, without duplicates.
    candidates: VecDeque<NamespaceId>,
    is_candidate: BTreeSet<NamespaceId>,
    by_time: BTreeSet<(u64, NamespaceId)>,
    by_seqno: BTreeSet<(SeqNo, NamespaceId)>,
    /// Each tree's entries in `by_time` and `by_seqno`. A tree has at most one entry in each.
    deferrals: BTreeMap<NamespaceId, NextCheck>,
    /// Trees with immutable memtables, with the size of those memtables in bytes.
    with_immutables: BTreeMap<NamespaceId, (Arc<Tree>, u64)>,
    immutable_bytes: u64,
    /// Trees in `with_immutables` for which no flush has been submitted since their last rotation or flush.
    due: Vec<Arc<Tree>>,
    /// Number of memtables per (position of the oldest WAL record, tree).
    wal_pins: BTreeMap<(Lsn, NamespaceId), usize>,
    /// Trees whose active memtable contains deletes, ordered by the time of the first. No duplicates.
    with_deletes: VecDeque<(Duration, NamespaceId)>,
    /// When the pending timer fires, on the monotonic clock.
    alarm: Option<Duration>,
}

/// Tracks which trees need a flush or a compaction, and which part of the WAL they need.
#[derive(Debug, Default)]
pub struct ScheduleState(Mutex<Inner>);

impl Inner {
    fn add_candidate(&mut self, id: NamespaceId) {
        if self.is_candidate.insert(id) {
            self.candidates.push_back(id);
        }
    }

    fn cancel_deferral(&mut self, id: NamespaceId) {
        let next_check = self.deferrals.remove(&id).unwrap_or_default();
        if let Some(at_ms) = next_check.at_ms {
            self.by_time.remove(&(at_ms, id));
        }
        if let Some(at_seqno) = next_check.at_seqno {
            self.by_seqno.remove(&(at_seqno, id));
        }
    }

    fn set_backlog(&mut self, id: NamespaceId, backlog: CompactionBacklog) {
        let before = if backlog == CompactionBacklog::default() {
            self.backlogs.remove(&id)
        } else {
            self.backlogs.insert(id, backlog)
        };
        let before = before.unwrap_or_default();
        self.debt_bytes = self.debt_bytes - before.debt_bytes + backlog.debt_bytes;
        if let Some(trees) = self.l0_files.get_mut(&before.l0_files) {
            *trees -= 1;
            if *trees == 0 {
                self.l0_files.remove(&before.l0_files);
            }
        }
        if backlog.l0_files > 0 {
            *self.l0_files.entry(backlog.l0_files).or_default() += 1;
        }
    }

    fn update_immutables(&mut self, tree: &Arc<Tree>) {
        let state = tree.state();
        let bytes = state
            .immutables
            .iter()
            .map(|i| i.memtable.memory_bytes() as u64);
        let bytes: u64 = bytes.sum();
        let before = if state.immutables.is_empty() || tree.is_dropped() {
            self.with_immutables.remove(&tree.id)
        } else {
            self.due.push(Arc::clone(tree));
            self.immutable_bytes += bytes;
            self.with_immutables
                .insert(tree.id, (Arc::clone(tree), bytes))
        };
        self.immutable_bytes -= before.map_or(0, |(_, bytes)| bytes);
    }

    fn unpin_wal(&mut self, lsn: Lsn, id: NamespaceId) {
        if let Some(memtables) = self.wal_pins.get_mut(&(lsn, id)) {
            *memtables -= 1;
            if *memtables == 0 {
                self.wal_pins.remove(&(lsn, id));
            }
        }
    }
}

impl ScheduleState {
    // ---- compaction -----------------------------------------------------------------------------

    /// Records a change to a tree's levels and makes the tree a compaction candidate.
    pub fn reshaped(&self, id: NamespaceId, backlog: CompactionBacklog) {
        let mut inner = self.0.lock();
        inner.set_backlog(id, backlog);
        inner.add_candidate(id);
    }

    /// Makes a tree a compaction candidate.
    pub fn look_at(&self, id: NamespaceId) {
        self.0.lock().add_candidate(id);
    }

    /// Removes and returns a batch of compaction candidates, given the current time and the oldest snapshot. Call
    /// [`look_at`](Self::look_at) to requeue a tree.
    pub fn take_candidates(&self, now_ms: u64, oldest: SeqNo) -> Vec<NamespaceId> {
        let mut inner = self.0.lock();
        while let Some(&(at_ms, id)) = inner.by_time.first()
            && at_ms <= now_ms
        {
            inner.by_time.pop_first();
            inner.add_candidate(id);
        }
        while let Some(&(at_seqno, id)) = inner.by_seqno.first()
            && at_seqno <= oldest
        {
            inner.by_seqno.pop_first();
            inner.add_candidate(id);
        }
        let count = inner.candidates.len().min(MAX_CANDIDATES);
        let taken: Vec<_> = inner.candidates.drain(..count).collect();
        for id in &taken {
            inner.is_candidate.remove(id);
        }
        taken
    }

    /// Defers a tree's next compaction check until `next_check`, replacing any earlier deferral.
    pub fn rest_until(&self, id: NamespaceId, next_check: NextCheck) {
        let mut inner = self.0.lock();
        inner.cancel_deferral(id);
        inner.by_time.extend(next_check.at_ms.map(|at| (at, id)));
        inner
            .by_seqno
            .extend(next_check.at_seqno.map(|at| (at, id)));
        if next_check != NextCheck::default() {
            inner.deferrals.insert(id, next_check);
        }
    }

    /// The earliest expiry time that will make a tree a candidate, in Unix milliseconds.
    pub fn next_expiry(&self) -> Option<u64> {
        self.0.lock().by_time.first().map(|(at_ms, _)| *at_ms)
    }

    /// Whether a deferred tree becomes a candidate now that `oldest` is the oldest snapshot.
    pub fn waited_for(&self, oldest: SeqNo) -> bool {
        let inner = self.0.lock();
        inner.by_seqno.first().is_some_and(|(at, _)| *at <= oldest)
    }

    /// Returns the highest L0 file count of any tree and the total compaction debt.
    pub fn shape(&self) -> CompactionBacklog {
        let inner = self.0.lock();
        CompactionBacklog {
            l0_files: inner
                .l0_files
                .last_key_value()
                .map_or(0, |(files, _)| *files),
            debt_bytes: inner.debt_bytes,
        }
    }

    // ---- flushes --------------------------------------------------------------------------------

    /// Updates a tree's entry after a memtable rotation or a finished flush.
    pub fn note_retired(&self, tree: &Arc<Tree>) {
        self.0.lock().update_immutables(tree);
    }

    /// Takes the trees that have become due for a flush since the last call.
    pub fn take_due(&self) -> Vec<Arc<Tree>> {
        std::mem::take(&mut self.0.lock().due)
    }

    /// Requeues trees whose flush could not start yet.
    pub fn give_back_due(&self, trees: Vec<Arc<Tree>>) {
        self.0.lock().due.extend(trees);
    }

    /// Whether any tree with immutable memtables satisfies `predicate`.
    pub fn any_retired(&self, mut predicate: impl FnMut(&Tree) -> bool) -> bool {
        self.0
            .lock()
            .with_immutables
            .values()
            .any(|(tree, _)| predicate(tree))
    }

    /// Total size of all immutable memtables, in bytes.
    pub fn retired_bytes(&self) -> u64 {
        self.0.lock().immutable_bytes
    }

    // ---- log ------------------------------------------------------------------------------------

    /// Records that a memtable needs the WAL from `lsn` on.
    pub fn note_need(&self, lsn: Lsn, id: NamespaceId) {
        *self.0.lock().wal_pins.entry((lsn, id)).or_default() += 1;
    }

    /// Records that the memtable whose first record is at `lsn` no longer needs the WAL.
    pub fn end_need(&self, lsn: Lsn, id: NamespaceId) {
        self.0.lock().unpin_wal(lsn, id);
    }

    /// Returns the oldest WAL position that a memtable needs, and its tree. If `without` is given, ignores one memtable
    /// with that position and tree.
    pub fn oldest_need(&self, without: Option<(Lsn, NamespaceId)>) -> Option<(Lsn, NamespaceId)> {
        let inner = self.0.lock();
        let mut needs = inner
            .wal_pins
            .iter()
            .map(|(need, memtables)| (*need, *memtables));
        let is_pinned =
            |(need, memtables): &(_, usize)| *memtables > usize::from(Some(*need) == without);
        needs.find(is_pinned).map(|(need, _)| need)
    }

    /// Whether memtables of more than one tree need the WAL.
    pub fn do_several_need(&self) -> bool {
        let inner = self.0.lock();
        let mut ids = inner.wal_pins.keys().map(|(_, id)| *id);
        let first = ids.next();
        ids.any(|id| Some(id) != first)
    }

    // ---- deletes --------------------------------------------------------------------------------

    /// Records the first delete in a tree's active memtable.
    pub fn note_deletes(&self, id: NamespaceId, now: Duration) {
        self.0.lock().with_deletes.push_back((now, id));
    }

    /// The time of the oldest recorded delete.
    pub fn deletes_since(&self) -> Option<Duration> {
        self.0.lock().with_deletes.front().map(|(since, _)| *since)
    }

    /// Removes and returns the trees whose first delete was recorded at or before `since`.
    pub fn take_deleting(&self, since: Duration) -> Vec<NamespaceId> {
        let mut inner = self.0.lock();
        let count = inner.with_deletes.partition_point(|(at, _)| *at <= since);
        inner
            .with_deletes
            .drain(..count)
            .map(|(_, id)| id)
            .collect()
    }

    // ---- all ------------------------------------------------------------------------------------

    /// Returns `true` if the caller must start a timer for `at`, because no pending timer fires earlier or within a
    /// second after it.
    pub fn set_alarm(&self, at: Duration) -> bool {
        const TIMER_SLACK: Duration = Duration::from_secs(1);
        let mut inner = self.0.lock();
        let is_set = inner.alarm.is_some_and(|alarm| alarm <= at + TIMER_SLACK);
        if !is_set {
            inner.alarm = Some(at);
        }
        !is_set
    }

    /// Records that the timer set for `at` has fired.
    pub fn end_alarm(&self, at: Duration) {
        let mut inner = self.0.lock();
        inner.alarm = inner.alarm.filter(|&alarm| alarm != at);
    }

    /// Removes the compaction and flush state of a dropped tree. Its WAL positions remain registered.
    pub fn forget(&self, tree: &Arc<Tree>) {
        let mut inner = self.0.lock();
        inner.set_backlog(tree.id, CompactionBacklog::default());
        inner.cancel_deferral(tree.id);
        inner.update_immutables(tree);
    }

    /// Releases the WAL positions of a dropped tree.
    pub fn forget_needs(&self, tree: &Tree, needs: &[Lsn]) {
        let mut inner = self.0.lock();
        for &lsn in needs {
            inner.unpin_wal(lsn, tree.id);
        }
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;

    #[test]
    fn a_tree_is_skipped_until_its_latest_deadline() {
        let schedule = ScheduleState::default();
        let id = NamespaceId(3);
        for at in 1000..2000 {
            let later = NextCheck {
                at_ms: Some(at),
                at_seqno: Some(SeqNo(at)),
            };
            schedule.rest_until(id, later);
        }
        assert_eq!(schedule.next_expiry(), Some(1999));
        assert!(!schedule.waited_for(SeqNo(1998)) && schedule.waited_for(SeqNo(1999)));
        assert_eq!(schedule.take_candidates(1998, SeqNo(1998)), []);
        assert_eq!(schedule.take_candidates(1999, SeqNo(1998)), [id]);
        schedule.rest_until(id, NextCheck::default());
        assert_eq!(schedule.take_candidates(u64::MAX, SeqNo::MAX), []);
        assert!(schedule.0.lock().deferrals.is_empty());
    }
}
