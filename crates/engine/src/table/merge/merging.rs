//! Merges overlapping sources into one stream in internal order.
//!
//! 1. The valid children are kept in a small array, sorted by their current entries. The first child is the position of
//!    the merge.
//! 2. A step advances the first child and reinserts it. If it stays first, that costs one comparison, which is the
//!    common case because most entries are in the oldest level. The array caches eight bytes of each key as an integer,
//!    so most comparisons touch no key. These are the first eight bytes or, if all current keys share a prefix, the
//!    eight around their first difference. The array was benchmarked against a loser tree over the same integers. With
//!    2 to 12 evenly interleaved sources it costs 8 to 13 ns per step and the tree 6 to 19 (5 to 9 if branch-free,
//!    which rules out full key comparisons). With 90% of the entries in one source it costs 2.4 to 4.1 ns and the tree
//!    2.4 to 5.7 (5.0 to 8.5 if branch-free).
//! 3. A change of direction repositions all other children around the first child's entry.
//! 4. *Range tombstones.* The merge skips an entry that is covered by a tombstone with a greater sequence number that
//!    is visible at the snapshot. If the tombstone comes from a newer source, it deletes everything that the older
//!    source has in the range, so the child *seeks* past the range: skipping a million deleted keys costs one seek per
//!    source. Tombstones from the entry's own source are checked entry by entry.
//!
//! Rank 0 is the newest source. Flush and compaction maintain the required invariant: if two sources hold the same key,
//! the newer source's entries and covering tombstones all have greater sequence numbers than the older source's.
//!
//! With one child and no tombstones, every call is delegated to the child.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::base::error::Result;
use crate::base::key::{SeqNo, Trailer, window};
use crate::table::iterator::InternalIterator;
use crate::table::merge::prefix_of;
use crate::table::range_del::{Fragment, RangeTombstones};

/// The number of `next` calls to try before seeking past a deleted range. Short ranges are common, and stepping over
/// them is cheaper than a seek.
const STEPS_BEFORE_SEEK: usize = 4;

/// Number of full key comparisons after which the common prefix is recomputed.
const FULL_COMPARISONS: u32 = if cfg!(test) { 2 } else { 64 };

/// `common` is kept this many bytes shorter than the prefix that the keys really share. The last shared bytes change
/// often as a scan advances, and each change within `common` forces a recomputation.
const SLACK_BYTES: usize = 3;

/// Maximum length of the common prefix, because every seek recomputes it.
const MAX_COMMON_BYTES: usize = 256;

/// A child with the sort key of its current entry.
#[derive(Clone, Copy, Debug)]
struct Slot {
    /// The eight key bytes after the common prefix, as an integer (see [`prefix_of`]). In a reverse scan the bits are
    /// inverted, so that the smaller value always comes first.
    prefix: u64,
    child: u32,
}

/// A non-empty set of range tombstones from one source.
#[derive(Debug)]
struct RankedTombstones {
    /// Index of the child that reads the same source.
    rank: usize,
    set: Arc<RangeTombstones>,
}

/// The result of checking an entry against the range tombstones.
enum Coverage {
    Live,
    /// A tombstone from the entry's own source deletes it.
    Deleted,
    /// Tombstones from a newer source delete the entry. Fragments `first..=last` of `sets[set]` cover everything that
    /// the entry's source has in their key range, so the child can seek past them.
    RangeDeleted {
        set: usize,
        first: usize,
        last: usize,
    },
}

/// Merges child iterators, ordered newest source first, into one stream in internal order.
#[derive(Debug)]
pub(crate) struct MergingIter<I> {
    children: Vec<I>,
    /// The valid children, sorted in iteration order; unused if `single`.
    order: Vec<Slot>,
    /// The child of `order[0]`.
    top: usize,
    /// A prefix shared by the current keys of all children in `order`.
    common: Vec<u8>,
    /// Full key comparisons since `common` was last computed.
    full_comparisons: u32,
    /// There is only one child and no range tombstone, so every call is delegated to that child.
    single: bool,
    /// The direction of `order`.
    reverse: bool,
    snapshot: SeqNo,
    /// Ascending by rank.
    sets: Vec<RankedTombstones>,
    /// For each child and each set, the fragment index found by the last lookup.
    hints: Vec<usize>,
    /// For each child, the [`prefix_of`] value of the next range tombstone in the scan direction (with inverted bits in
    /// reverse). An entry with a smaller value cannot be covered, and needs no tombstone lookup.
    live_below: Vec<u64>,
    /// Remaining budget of deleted entries and ranges to skip; see [`MergingIter::allow`].
    budget: u64,
    /// Whether the iterator becomes invalid when the budget is spent; see [`MergingIter::pause_after`].
    pauses: bool,
    /// Holds `order` during a pause.
    paused: Vec<Slot>,
    /// The current key during a change of direction. Also scratch space for seeks.
    pivot: Vec<u8>,
    /// See [`MergingIter::end_after`].
    last_key: Option<Vec<u8>>,
}

impl<I: InternalIterator> MergingIter<I> {
    /// Merges all entries of the children, newest source first; no range tombstones.
    pub(crate) fn new(children: Vec<I>) -> Self {
        Self::build(children, Vec::new(), SeqNo::MAX)
    }

    /// Merges the children, newest source first, for a reader at `snapshot`. `tombstones` pairs child indexes, in
    /// ascending order, with the range tombstones of their sources; a child may have any number of sets. Entries
    /// deleted by a tombstone at or below the snapshot are skipped. Entries newer than the snapshot are still returned.
    pub(crate) fn with_tombstones(
        children: Vec<I>,
        tombstones: impl IntoIterator<Item = (usize, Arc<RangeTombstones>)>,
        snapshot: SeqNo,
    ) -> Self {
        let sets = tombstones.into_iter().filter(|(_, set)| !set.is_empty());
        let sets = sets.map(|(rank, set)| RankedTombstones { rank, set });
        Self::build(children, sets.collect(), snapshot)
    }

    fn build(children: Vec<I>, sets: Vec<RankedTombstones>, snapshot: SeqNo) -> Self {
        Self {
            order: Vec::with_capacity(children.len()),
            top: 0,
            common: Vec::new(),
            full_comparisons: 0,
            single: children.len() == 1 && sets.is_empty(),
            reverse: false,
            snapshot,
            hints: vec![0; children.len() * sets.len()],
            live_below: vec![0; if sets.is_empty() { 0 } else { children.len() }],
            sets,
            budget: u64::MAX,
            pauses: false,
            paused: Vec::new(),
            pivot: Vec::new(),
            last_key: None,
            children,
        }
    }

    /// Makes the iterator end when it meets a range-deleted entry beyond `key`. Use this for a reader that moves in one
    /// direction and needs nothing beyond `key`. Otherwise the reader's last step could skip any number of deleted
    /// entries outside its range.
    pub(crate) fn end_after(&mut self, key: &[u8]) {
        self.last_key = (!self.sets.is_empty()).then(|| key.to_vec());
    }

    /// Sets the budget of deleted entries and ranges to skip. Once it is [spent](Self::is_spent), the iterator stops
    /// where it is, possibly on a deleted entry, until it gets a new budget.
    ///
    /// # Errors
    /// Propagates errors from the children.
    pub(crate) fn allow(&mut self, steps: u64) -> Result<()> {
        self.pauses = false;
        self.resume(steps)
    }

    /// Makes the iterator pause after skipping `steps` deleted entries and ranges. Until it is [resumed](Self::resume)
    /// or repositioned, it is not valid, but its current key can still be read.
    pub(crate) fn pause_after(&mut self, steps: u64) {
        self.pauses = true;
        self.budget = steps;
    }

    /// Whether the iterator is paused.
    pub(crate) fn is_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    /// Ends the pause, if any, and continues with a budget of `steps`.
    ///
    /// # Errors
    /// Propagates errors from the children.
    pub(crate) fn resume(&mut self, steps: u64) -> Result<()> {
        self.budget = steps;
        if self.is_paused() {
            self.order = std::mem::take(&mut self.paused);
        }
        self.skip_deleted()
    }

    /// Deducts one step from the budget.
    pub(crate) fn spend(&mut self) {
        self.budget = self.budget.saturating_sub(1);
    }

    /// Whether the budget is spent.
    pub(crate) fn is_spent(&self) -> bool {
        self.budget == 0
    }

    #[inline]
    fn slot(&self, child: usize) -> Slot {
        let prefix = window(self.children[child].key(), self.common.len());
        Slot {
            prefix: if self.reverse { !prefix } else { prefix },
            child: child as u32,
        }
    }

    #[inline]
    fn comes_before(&mut self, a: Slot, b: Slot) -> bool {
        if a.prefix != b.prefix {
            return a.prefix < b.prefix;
        }
        self.full_comparisons += 1;
        self.comes_before_in_full(a, b)
    }

    fn comes_before_in_full(&self, a: Slot, b: Slot) -> bool {
        let (x, y) = (
            &self.children[a.child as usize],
            &self.children[b.child as usize],
        );
        let order = x
            .key()
            .cmp(y.key())
            .then_with(|| y.trailer().cmp(&x.trailer()))
            .then_with(|| a.child.cmp(&b.child));
        order
            == if self.reverse {
                Ordering::Greater
            } else {
                Ordering::Less
            }
    }

    /// Reinserts the child at index `rank` of `order` among the later children, after it has moved.
    #[inline]
    fn requeue(&mut self, rank: usize) {
        let child = self.order[rank].child as usize;
        if !self.children[child].valid() {
            self.order.remove(rank);
        } else {
            // Check `is_empty` first, for speed: `memcmp` may use masked loads, which take a slow CPU path on an empty
            // vector's dangling pointer.
            if !self.common.is_empty() && !self.children[child].key().starts_with(&self.common) {
                self.find_common();
            }
            let moved = self.slot(child);
            let mut free = rank;
            while let Some(&next) = self.order.get(free + 1)
                && self.comes_before(next, moved)
            {
                self.order[free] = next;
                free += 1;
            }
            self.order[free] = moved;
            if self.full_comparisons >= FULL_COMPARISONS {
                self.find_common();
            }
        }
        self.top = self.order.first().map_or(0, |s| s.child as usize);
    }

    /// Recomputes the common prefix of the children's keys, up to [`MAX_COMMON_BYTES`], and refills the slots without
    /// changing their order.
    fn find_common(&mut self) {
        self.full_comparisons = 0;
        self.common.clear();
        let mut keys = self
            .order
            .iter()
            .map(|slot| self.children[slot.child as usize].key());
        // A single child needs no comparisons, and so no common prefix.
        if let Some(first) = keys.next()
            && keys.len() > 0
        {
            let shared = |len, key: &[u8]| {
                first
                    .iter()
                    .zip(key)
                    .take(len)
                    .take_while(|(a, b)| a == b)
                    .count()
            };
            let max_len = first.len().min(MAX_COMMON_BYTES);
            let len = keys.fold(max_len, shared).saturating_sub(SLACK_BYTES);
            self.common
                .extend_from_slice(first.get(..len).unwrap_or_default());
        }
        for i in 0..self.order.len() {
            self.order[i] = self.slot(self.order[i].child as usize);
        }
    }

    /// Rebuilds `order` after all children were positioned for this direction.
    fn rebuild(&mut self, reverse: bool) {
        self.reverse = reverse;
        self.live_below.fill(0);
        self.paused.clear();
        if self.pauses {
            // Allow at least one step. With a budget of 0, `skip_deleted` would neither skip a deleted entry nor pause,
            // and the iterator would return that entry.
            self.budget = self.budget.max(1);
        }
        let valid = (0..self.children.len()).filter(|&child| self.children[child].valid());
        // `find_common` fills in the prefixes below.
        let unordered = valid.map(|child| Slot {
            prefix: 0,
            child: child as u32,
        });
        self.order.clear();
        self.order.extend(unordered);
        // After a seek all children are near one key. Compute their common prefix now, or a short scan would compare
        // full keys throughout.
        self.find_common();
        for sorted in 1..self.order.len() {
            let slot = self.order[sorted];
            let mut free = sorted;
            while free > 0 && self.comes_before(slot, self.order[free - 1]) {
                self.order[free] = self.order[free - 1];
                free -= 1;
            }
            self.order[free] = slot;
        }
        self.top = self.order.first().map_or(0, |s| s.child as usize);
    }

    /// Invalidates the iterator if `result` is an error.
    #[inline]
    fn check<T>(&mut self, result: Result<T>) -> Result<T> {
        if result.is_err() {
            self.invalidate();
        }
        result
    }

    #[cold]
    fn invalidate(&mut self) {
        self.order.clear();
        self.paused.clear();
    }

    /// Positions every child with `position`, then rebuilds the order and skips deleted entries.
    fn position(
        &mut self,
        reverse: bool,
        position: impl FnMut(&mut I) -> Result<()>,
    ) -> Result<()> {
        let moved = self.children.iter_mut().try_for_each(position);
        self.check(moved)?;
        self.rebuild(reverse);
        self.skip_deleted()
    }

    /// Changes the direction. The first child stays where it is, and stays first.
    fn switch_direction(&mut self) -> Result<()> {
        let reverse = !self.reverse;
        let trailer = self.children[self.top].trailer();
        self.pivot.clear();
        self.pivot.extend_from_slice(self.children[self.top].key());
        let repositioned = self.reverse_others(reverse, trailer);
        self.check(repositioned)?;
        self.rebuild(reverse);
        Ok(())
    }

    fn reverse_others(&mut self, reverse: bool, trailer: Trailer) -> Result<()> {
        for (i, child) in self.children.iter_mut().enumerate() {
            if i == self.top {
                continue;
            }
            // Move the child to its first entry after the top child's entry, in internal order.
            let comes_first =
                |child: &I| child.key() == self.pivot && (child.trailer(), self.top) > (trailer, i);
            child.seek(&self.pivot)?;
            while child.valid() && comes_first(child) {
                child.next()?;
            }
            // In reverse, step back to the last entry before the top child's. Also step back over entries that a
            // memtable has received since the seek.
            if reverse {
                if child.valid() {
                    child.prev()?
                } else {
                    child.seek_to_last()?
                }
                while child.valid() && child.key() >= &self.pivot[..] && !comes_first(child) {
                    child.prev()?;
                }
            }
        }
        Ok(())
    }

    /// Advances past entries that range tombstones delete.
    #[inline]
    fn skip_deleted(&mut self) -> Result<()> {
        if self.sets.is_empty() {
            return Ok(());
        }
        let skipped = self.skip_deleted_entries();
        self.check(skipped)
    }

    fn skip_deleted_entries(&mut self) -> Result<()> {
        while !self.order.is_empty() && self.budget > 0 {
            let coverage = self.coverage(self.top);
            let child = &mut self.children[self.top];
            let is_beyond = |last: &Vec<u8>| {
                if self.reverse {
                    child.key() < &last[..]
                } else {
                    child.key() > &last[..]
                }
            };
            match coverage {
                Coverage::Live => break,
                _ if self.last_key.as_ref().is_some_and(is_beyond) => {
                    self.order.clear();
                    break;
                }
                Coverage::Deleted if self.reverse => child.prev()?,
                // The tombstone also deletes the key's older versions.
                Coverage::Deleted => child.next_key()?,
                Coverage::RangeDeleted { set, first, last } => {
                    let fragments = self.sets[set].set.fragments();
                    if self.reverse {
                        skip_backward(child, &fragments[first].start)?;
                    } else {
                        skip_forward(child, &fragments[last].end)?;
                    }
                }
            }
            self.requeue(0);
            self.spend();
            if self.pauses && self.is_spent() {
                self.paused = std::mem::take(&mut self.order);
            }
        }
        Ok(())
    }

    #[inline]
    fn coverage(&mut self, child: usize) -> Coverage {
        let prefix = prefix_of(self.children[child].key());
        let prefix = if self.reverse { !prefix } else { prefix };
        if prefix < self.live_below[child] {
            Coverage::Live
        } else {
            self.look_up_coverage(child)
        }
    }

    fn look_up_coverage(&mut self, child: usize) -> Coverage {
        let (key, seqno) = (
            self.children[child].key(),
            self.children[child].trailer().seqno(),
        );
        let hints = &mut self.hints[child * self.sets.len()..][..self.sets.len()];
        let mut live_below = u64::MAX;
        for (i, (RankedTombstones { rank, set }, hint)) in self.sets.iter().zip(hints).enumerate() {
            if *rank > child {
                break; // tombstones of older sources cannot delete entries of newer ones
            }
            *hint = first_ending_after(set, key, *hint);
            let fragments = set.fragments();
            let Some(fragment) = fragments.get(*hint).filter(|f| f.start.as_slice() <= key) else {
                // The key is not inside any fragment. Find where the next fragment in the scan direction begins.
                let ahead = if self.reverse {
                    hint.checked_sub(1).map(|i| !prefix_of(&fragments[i].end))
                } else {
                    fragments.get(*hint).map(|f| prefix_of(&f.start))
                };
                live_below = live_below.min(ahead.unwrap_or(u64::MAX));
                continue;
            };
            if fragment
                .newest_at(self.snapshot)
                .is_none_or(|newest| newest <= seqno)
            {
                live_below = 0;
                continue;
            }
            if *rank == child {
                return Coverage::Deleted;
            }
            let (first, last) = if self.reverse {
                (run_start(fragments, *hint, self.snapshot), *hint)
            } else {
                (*hint, run_end(fragments, *hint, self.snapshot))
            };
            return Coverage::RangeDeleted {
                set: i,
                first,
                last,
            };
        }
        self.live_below[child] = live_below;
        Coverage::Live
    }
}

/// As [`RangeTombstones::first_ending_after`]; tries near `hint` first.
fn first_ending_after(set: &RangeTombstones, key: &[u8], hint: usize) -> usize {
    let fragments = set.fragments();
    let ends_after_key = |i: usize| fragments.get(i).is_none_or(|f| f.end.as_slice() > key);
    let is_boundary = |i: usize| ends_after_key(i) && (i == 0 || !ends_after_key(i - 1));
    if is_boundary(hint) {
        hint
    } else if is_boundary(hint + 1) {
        hint + 1
    } else {
        set.first_ending_after(key)
    }
}

/// Returns the last fragment of the contiguous run from `i` on that is visible at `snapshot`.
fn run_end(fragments: &[Fragment], mut i: usize, snapshot: SeqNo) -> usize {
    while let Some(next) = fragments.get(i + 1)
        && next.start == fragments[i].end
        && next.newest_at(snapshot).is_some()
    {
        i += 1;
    }
    i
}

/// Returns the first fragment of the contiguous run up to `i` that is visible at `snapshot`.
fn run_start(fragments: &[Fragment], mut i: usize, snapshot: SeqNo) -> usize {
    while i > 0
        && fragments[i - 1].end == fragments[i].start
        && fragments[i - 1].newest_at(snapshot).is_some()
    {
        i -= 1;
    }
    i
}

/// Moves `child` to the first entry at or after `end`.
fn skip_forward(child: &mut impl InternalIterator, end: &[u8]) -> Result<()> {
    for _ in 0..STEPS_BEFORE_SEEK {
        child.next()?;
        if !child.valid() || child.key() >= end {
            return Ok(());
        }
    }
    child.seek(end)
}

/// Moves `child` to the last entry before `start`.
fn skip_backward(child: &mut impl InternalIterator, start: &[u8]) -> Result<()> {
    for _ in 0..STEPS_BEFORE_SEEK {
        child.prev()?;
        if !child.valid() || child.key() < start {
            return Ok(());
        }
    }
    child.seek_before(start)
}

impl<I: InternalIterator> InternalIterator for MergingIter<I> {
    #[inline]
    fn valid(&self) -> bool {
        if self.single {
            self.children[0].valid()
        } else {
            !self.order.is_empty()
        }
    }

    fn seek_to_first(&mut self) -> Result<()> {
        if self.single {
            return self.children[0].seek_to_first();
        }
        self.position(false, I::seek_to_first)
    }

    fn seek_to_last(&mut self) -> Result<()> {
        if self.single {
            return self.children[0].seek_to_last();
        }
        self.position(true, I::seek_to_last)
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        if self.single {
            return self.children[0].seek(key);
        }
        if self.sets.is_empty() {
            return self.position(false, |child| child.seek(key));
        }
        // If a newer source's tombstones cover the key, seek the older sources directly past the deleted range.
        let mut target = std::mem::take(&mut self.pivot);
        target.clear();
        target.extend_from_slice(key);
        let mut sets = self.sets.iter().peekable();
        let mut moved = Ok(());
        for (i, child) in self.children.iter_mut().enumerate() {
            while let Some(RankedTombstones { set, .. }) = sets.next_if(|s| s.rank < i) {
                let at = set.first_ending_after(&target);
                if set
                    .fragments()
                    .get(at)
                    .is_some_and(|f| f.start <= target && f.newest_at(self.snapshot).is_some())
                {
                    let last = run_end(set.fragments(), at, self.snapshot);
                    target.clone_from(&set.fragments()[last].end);
                }
            }
            moved = moved.and_then(|()| child.seek(&target));
        }
        self.pivot = target;
        self.check(moved)?;
        self.rebuild(false);
        self.skip_deleted()
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<()> {
        if self.single {
            return self.children[0].seek_before(key);
        }
        self.position(true, |child| child.seek_before(key))
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        if self.single {
            return self.children[0].next();
        }
        if self.reverse {
            self.switch_direction()?;
        }
        let moved = self.children[self.top].next();
        self.check(moved)?;
        self.requeue(0);
        self.skip_deleted()
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        if self.single {
            return self.children[0].prev();
        }
        if !self.reverse {
            self.switch_direction()?;
        }
        let moved = self.children[self.top].prev();
        self.check(moved)?;
        self.requeue(0);
        self.skip_deleted()
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.children[self.top].key()
    }

    #[inline]
    fn trailer(&self) -> Trailer {
        self.children[self.top].trailer()
    }

    #[inline]
    fn value(&self) -> &[u8] {
        self.children[self.top].value()
    }

    #[inline]
    fn next_key(&mut self) -> Result<()> {
        if self.single {
            return self.children[0].next_key();
        }
        if self.reverse {
            self.switch_direction()?;
        }
        // Several children may be at the current key, and they are at the front of `order`. Advance and reinsert them
        // from last to first, so that the array behind each one is always sorted.
        let mut same = 1;
        while let Some(slot) = self.order.get(same)
            && slot.prefix == self.order[0].prefix
            && self.children[slot.child as usize].key() == self.children[self.top].key()
        {
            same += 1;
        }
        for rank in (0..same).rev() {
            let child = self.order[rank].child as usize;
            let moved = self.children[child].next_key();
            self.check(moved)?;
            self.requeue(rank);
        }
        self.skip_deleted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::merge::testing::{
        Entry, History, Moves, VecIter, entry, history, sort, split, walk_like_model,
    };
    use crate::table::range_del::RangeTombstone;
    use proptest::prelude::*;
    use std::sync::atomic::Ordering::Relaxed;

    fn merging(parts: &[(Vec<Entry>, RangeTombstones)], snapshot: SeqNo) -> MergingIter<VecIter> {
        MergingIter::with_tombstones(
            parts.iter().map(|(e, _)| VecIter::new(e.clone())).collect(),
            parts.iter().map(|(_, t)| Arc::new(t.clone())).enumerate(),
            snapshot,
        )
    }

    /// All entries that are not deleted by a tombstone visible at `snapshot`.
    fn live(history: &History, snapshot: SeqNo) -> Vec<Entry> {
        let mut entries = history.entries.clone();
        entries.retain(|e| {
            !history.tombstones.iter().any(|t| {
                t.seqno <= snapshot
                    && t.seqno > e.trailer.seqno()
                    && (t.start.as_slice()..t.end.as_slice()).contains(&e.key.as_slice())
            })
        });
        sort(&mut entries);
        entries
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn iterates_like_one_sorted_list(
            history in history(40, 0),
            cuts in proptest::collection::vec(0u64..42, 0..12),
            moves in Moves::strategy(80),
        ) {
            let parts = split(&history, &cuts);
            let mut iter =
                MergingIter::new(parts.iter().map(|(e, _)| VecIter::new(e.clone())).collect());
            walk_like_model(&mut iter, &live(&history, SeqNo::ZERO), &moves)?;
        }

        #[test]
        #[ignore = "slow: cargo xtask test"]
        fn iterates_like_the_list_of_live_entries(
            history in history(50, 30),
            cuts in proptest::collection::vec(0u64..52, 0..8),
            snapshot in 0u64..52,
            moves in Moves::strategy(80),
        ) {
            let mut iter = merging(&split(&history, &cuts), SeqNo(snapshot));
            walk_like_model(&mut iter, &live(&history, SeqNo(snapshot)), &moves)?;
        }

        #[test]
        fn an_error_invalidates_the_iterator_until_a_seek(
            history in history(40, 20),
            cuts in proptest::collection::vec(0u64..42, 0..5),
            moves in Moves::strategy(40),
            broken: proptest::sample::Index,
            after in 0usize..20,
        ) {
            let mut iter = merging(&split(&history, &cuts), SeqNo::MAX);
            let child = broken.index(iter.children.len());
            iter.children[child].fail_after = Some(after);
            for step in &moves {
                let moved = match step {
                    Moves::First => iter.seek_to_first(),
                    Moves::Last => iter.seek_to_last(),
                    Moves::Seek(key) => iter.seek(key),
                    Moves::SeekBefore(key) => iter.seek_before(key),
                    _ if !iter.valid() => continue,
                    Moves::Next => iter.next(),
                    Moves::Prev => iter.prev(),
                    Moves::NextKey => iter.next_key(),
                };
                if moved.is_err() {
                    prop_assert!(!iter.valid());
                    iter.children[child].fail_after = None;
                    walk_like_model(&mut iter, &live(&history, SeqNo::MAX), &moves)?;
                    break;
                }
            }
        }
    }

    #[test]
    fn an_error_ends_a_pause() {
        let entries: Vec<_> = (b'a'..b'y').map(|key| entry(&[key], 1, b"")).collect();
        let all = RangeTombstone {
            start: b"a".to_vec(),
            end: b"x".to_vec(),
            seqno: SeqNo(9),
        };
        let tombstones = RangeTombstones::from_unfragmented(vec![all]);
        let mut iter = merging(&[(entries, tombstones)], SeqNo::MAX);
        iter.pause_after(3);
        iter.seek_to_first().unwrap();
        assert!(iter.is_paused() && !iter.valid());
        iter.children[0].fail_after = Some(0);
        assert!(iter.seek(b"b").is_err());
        assert!(!iter.is_paused() && !iter.valid());
    }

    /// The keys share one long prefix, then another, and finally only one source is left.
    #[test]
    fn keys_with_a_common_prefix() {
        let mut entries = vec![];
        for i in 0..3000u64 {
            let path = ["shared/by/all/of/a/kind/", "shared/by/all/of/another/", "x"];
            let key = format!("{}{:05}", path[i as usize / 1000], i * 7919 % 1000);
            entries.push(entry(key.as_bytes(), i + 1, b"v"));
        }
        let mut parts = vec![vec![]; 4];
        for (i, e) in entries.iter().enumerate() {
            parts[if i > 2500 { 3 } else { i * i % 4 }].push(e.clone());
        }
        parts.iter_mut().for_each(|p| sort(p));
        sort(&mut entries);
        let mut iter = MergingIter::new(parts.into_iter().map(VecIter::new).collect());
        iter.seek_to_first().unwrap();
        for e in &entries {
            assert_eq!((iter.key(), iter.trailer()), (&e.key[..], e.trailer));
            iter.next_key().unwrap();
        }
        assert!(!iter.valid());
        iter.seek_to_last().unwrap();
        for e in entries.iter().rev() {
            assert_eq!((iter.key(), iter.trailer()), (&e.key[..], e.trailer));
            iter.prev().unwrap();
        }
        assert!(!iter.valid());
    }

    #[test]
    fn no_children() {
        let mut iter = MergingIter::<VecIter>::new(vec![]);
        for _ in 0..2 {
            assert!(!iter.valid());
            iter.seek_to_first().unwrap();
            iter.seek_to_last().unwrap();
            iter.seek(b"k").unwrap();
            iter.seek_before(b"k").unwrap();
        }
        assert!(iter.children.is_empty());
    }

    #[test]
    fn equal_entries_are_all_returned_newer_source_first() {
        let mut iter = MergingIter::new(vec![
            VecIter::new(vec![entry(b"k", 5, b"new")]),
            VecIter::new(vec![entry(b"k", 5, b"old")]),
        ]);
        iter.seek_to_first().unwrap();
        assert_eq!(iter.value(), b"new");
        iter.next().unwrap();
        assert_eq!(iter.value(), b"old");
        iter.prev().unwrap();
        assert_eq!(iter.value(), b"new");
        iter.prev().unwrap();
        assert!(!iter.valid());
    }

    /// A range delete over many keys, split into adjacent fragments, costs a few calls per source.
    #[test]
    fn a_deleted_range_is_skipped() {
        const KEYS: u32 = 100_000;
        let key = |i: u32| i.to_string().into_bytes();
        let mut old: Vec<_> = (0..KEYS)
            .map(|i| entry(&key(i), u64::from(i) + 1, b"v"))
            .collect();
        sort(&mut old);
        let mut older = old.clone();
        older.retain(|e| e.key.len() > 2);
        let last = old.last().unwrap().key.clone();
        let tombstone = |start: &[u8], end: &[u8], seqno| RangeTombstone {
            start: start.to_vec(),
            end: end.to_vec(),
            seqno: SeqNo(seqno),
        };
        // Two overlapping tombstones cover all keys except the first and the last.
        let set = RangeTombstones::from_unfragmented(vec![
            tombstone(b"1", b"5", 1_000_001),
            tombstone(b"4", &last, 1_000_002),
        ]);
        let mut iter = merging(
            &[
                (vec![], set),
                (old, RangeTombstones::default()),
                (older, RangeTombstones::default()),
            ],
            SeqNo::MAX,
        );
        let calls = |iter: &MergingIter<VecIter>| -> usize {
            iter.children
                .iter()
                .map(|c| c.steps.load(Relaxed) + c.seeks.load(Relaxed))
                .sum()
        };
        iter.seek_to_first().unwrap();
        assert_eq!(iter.key(), b"0");
        iter.next().unwrap();
        assert_eq!(iter.key(), last);
        iter.next().unwrap();
        assert_eq!(iter.key(), last, "of the other source");
        iter.next().unwrap();
        assert!(!iter.valid());
        assert!(calls(&iter) < 30, "{} calls forward", calls(&iter));

        let before = calls(&iter);
        iter.seek_to_last().unwrap();
        let mut count = 0;
        while iter.valid() {
            iter.prev().unwrap();
            count += 1;
        }
        assert_eq!(count, 3);
        assert!(
            calls(&iter) - before < 40,
            "{} calls backward",
            calls(&iter) - before
        );

        let before = calls(&iter);
        iter.seek(b"3").unwrap();
        assert_eq!(iter.key(), last);
        assert!(
            calls(&iter) - before < 4,
            "{} calls for a seek",
            calls(&iter) - before
        );
    }

    #[test]
    fn consecutive_entries_of_one_source_advance_no_other_source() {
        let left: Vec<_> = (0..100u8).map(|i| entry(&[i], 1, b"")).collect();
        let right = vec![entry(&[200], 2, b"")];
        let mut iter = MergingIter::new(vec![VecIter::new(right), VecIter::new(left)]);
        iter.seek_to_first().unwrap();
        for _ in 0..100 {
            iter.next().unwrap();
        }
        assert_eq!(iter.key(), [200]);
        assert_eq!(iter.children[0].steps.load(Relaxed), 0);
    }
}
