//! Deleted ranges: key ranges of a tree that a scan has found to contain no live key.
//!
//! Reaching the first live key after many deleted ones costs one step per tombstone until compaction drops them, which
//! never happens if there are too few writes to trigger a flush. Queues have this pattern. A scan that meets many
//! consecutive deleted keys therefore finds where they end and records the range here, and later scans skip it. A
//! deleted range describes what readers see, so it is independent of what is stored and of flushes and compactions.
//!
//! A deleted range is valid for readers at or after both its sequence number and its time. Later deletes inside it are
//! harmless. A put inside it shrinks or splits it: writers report puts under the commit lock ([`DeletedRanges::fill`]).
//!
//! # Discovering a range
//!
//! 1. *Begin*, under the commit lock ([`DeletedRanges::begin`]). From now on, writers report puts beyond the start key;
//!    earlier puts are already in the tree. The range gets the last assigned sequence number.
//! 2. *Scan* from the start to the next key that is live at that sequence number, counting unpublished operations. A
//!    key deleted during this scan still counts as live, because readers at intermediate sequence numbers see it.
//! 3. *End* ([`Discovery::end`]). The range ends at that key, or at a nearer key that was put in the meantime.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::base::key::{SeqNo, window};

/// Maximum number of recorded ranges per tree.
const MAX_RANGES: usize = 16;

/// Start key (inclusive) and end key (exclusive). `None` means unbounded.
pub(crate) type Range = (Vec<u8>, Option<Vec<u8>>);

fn is_before_end(key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| key < end)
}

#[derive(Clone, Debug)]
struct DeletedRange {
    range: Range,
    seqno: SeqNo,
    now_ms: u64,
    /// The range was discovered by a reverse scan.
    reverse: bool,
    /// Value of `Inner::uses` when the range was last used, for LRU eviction.
    used: u64,
}

impl DeletedRange {
    fn contains(&self, key: &[u8]) -> bool {
        self.range.0[..] <= *key && is_before_end(key, self.range.1.as_deref())
    }

    fn is_range(&self) -> bool {
        is_before_end(&self.range.0, self.range.1.as_deref())
    }

    fn is_valid_for(&self, seqno: SeqNo, now_ms: u64) -> bool {
        self.seqno <= seqno && self.now_ms <= now_ms
    }
}

#[derive(Debug, Default)]
struct Inner {
    recorded: Vec<DeletedRange>,
    /// The range being discovered. It can only shrink.
    discovering: Option<DeletedRange>,
    uses: u64,
}

/// The known deleted ranges of one tree.
#[derive(Debug, Default)]
pub struct DeletedRanges {
    /// False if no range is recorded or being discovered, so that writers pay only one load.
    any: AtomicBool,
    /// Bounds on the first eight bytes of the keys in all ranges.
    least: AtomicU64,
    greatest: AtomicU64,
    inner: Mutex<Inner>,
}

impl DeletedRanges {
    /// Whether writers must report their puts. The caller must hold the commit lock.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Reports a put of `key`. The caller must hold the commit lock.
    pub fn fill(&self, key: &[u8]) {
        let prefix = window(key, 0);
        if self.least.load(Ordering::Relaxed) <= prefix
            && prefix <= self.greatest.load(Ordering::Relaxed)
        {
            let mut inner = self.inner.lock();
            inner.record_put(key);
            self.summarize(&inner);
        }
    }

    /// Starts discovering a range from `start` on, or up to `start` if `reverse`. Returns `None` if another discovery
    /// is running. The caller must hold the commit lock; `last` is the last assigned sequence number.
    pub fn begin(
        &self,
        start: &[u8],
        reverse: bool,
        last: SeqNo,
        now_ms: u64,
    ) -> Option<Discovery<'_>> {
        let mut inner = self.inner.lock();
        if inner.discovering.is_some() {
            return None;
        }
        let range = if reverse {
            (Vec::new(), Some(after(start)))
        } else {
            (start.to_vec(), None)
        };
        let seqno = last;
        inner.discovering = Some(DeletedRange {
            range,
            seqno,
            now_ms,
            reverse,
            used: 0,
        });
        self.summarize(&inner);
        Some(Discovery(Some(self)))
    }

    fn end(&self, scanned: Option<Range>) {
        let mut inner = self.inner.lock();
        if let (Some(mut deleted_range), Some((start, end))) = (inner.discovering.take(), scanned) {
            deleted_range.range.0 = deleted_range.range.0.max(start);
            if end
                .as_ref()
                .is_some_and(|end| is_before_end(end, deleted_range.range.1.as_deref()))
            {
                deleted_range.range.1 = end;
            }
            if deleted_range.is_range() {
                inner.merge_adjacent();
                inner.add(deleted_range);
            }
        }
        self.summarize(&inner);
    }

    /// Whether a recorded range contains `key` at time `now_ms`, whatever the range's sequence number.
    pub fn is_known(&self, key: &[u8], now_ms: u64) -> bool {
        let inner = self.inner.lock();
        // Ignore ranges with a time after `now_ms`: they were recorded before the clock was set back.
        let is_usable = |deleted_range: &DeletedRange| {
            deleted_range.now_ms <= now_ms && deleted_range.contains(key)
        };
        inner.recorded.iter().any(is_usable)
    }

    /// Returns where a reader at `key` can resume, past all adjacent recorded ranges that are valid for it. A forward
    /// scan resumes at the end of the range, a reverse scan at its first key. Returns `None` if no such range contains
    /// `key`.
    pub fn leap(&self, key: &[u8], reverse: bool, seqno: SeqNo, now_ms: u64) -> Option<SkipTarget> {
        if !self.any() {
            return None;
        }
        let mut inner = self.inner.lock();
        inner.uses += 1;
        let uses = inner.uses;
        let mut skip_target = None;
        let mut at = key.to_vec();
        // Follow adjacent ranges, using each at most once.
        for _ in 0..inner.recorded.len() {
            let holds = |deleted_range: &&mut DeletedRange| {
                deleted_range.used != uses
                    && deleted_range.is_valid_for(seqno, now_ms)
                    && deleted_range.contains(&at)
            };
            let Some(deleted_range) = inner.recorded.iter_mut().find(holds) else {
                break;
            };
            deleted_range.used = uses;
            match (reverse, &deleted_range.range.1) {
                (false, Some(end)) => at.clone_from(end),
                (false, None) => return Some(SkipTarget::End),
                (true, _) if deleted_range.range.0.is_empty() => return Some(SkipTarget::End),
                (true, _) => at.clone_from(&deleted_range.range.0),
            }
            skip_target = Some(SkipTarget::To(at.clone()));
        }
        skip_target
    }

    /// Discards all ranges, including the one being discovered.
    pub fn clear(&self) {
        let mut inner = self.inner.lock();
        inner.recorded.clear();
        if let Some(deleted_range) = &mut inner.discovering {
            // No key sorts before the empty key, so the range becomes empty.
            deleted_range.range.1 = Some(Vec::new());
        }
        self.summarize(&inner);
    }

    fn summarize(&self, inner: &Inner) {
        let all = || inner.recorded.iter().chain(&inner.discovering);
        let least = all()
            .map(|deleted_range| window(&deleted_range.range.0, 0))
            .min();
        let ends = all().map(|deleted_range| {
            deleted_range
                .range
                .1
                .as_ref()
                .map_or(u64::MAX, |end| window(end, 0))
        });
        let greatest = ends.max();
        self.least
            .store(least.unwrap_or(u64::MAX), Ordering::Relaxed);
        self.greatest
            .store(greatest.unwrap_or(0), Ordering::Relaxed);
        self.any.store(least.is_some(), Ordering::Relaxed);
    }
}

/// Guard for a discovery in progress. Dropping it cancels the discovery.
#[derive(Debug)]
pub struct Discovery<'a>(Option<&'a DeletedRanges>);

impl Discovery<'_> {
    /// Ends the discovery. `scanned` is the range found to have no live key, or `None` to record nothing.
    pub fn end(mut self, scanned: Option<Range>) {
        if let Some(deleted) = self.0.take() {
            deleted.end(scanned);
        }
    }
}

impl Drop for Discovery<'_> {
    fn drop(&mut self) {
        // Do nothing after `end`: a discovery in progress by then belongs to another scan.
        if let Some(deleted) = self.0.take() {
            deleted.end(None);
        }
    }
}

/// Where a scan resumes after skipping a deleted range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SkipTarget {
    /// At this key, or the next one in the direction of the scan.
    To(Vec<u8>),
    /// No live key remains in the direction of the scan.
    End,
}

/// Returns the immediate successor of `key`.
pub(crate) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl Inner {
    fn record_put(&mut self, key: &[u8]) {
        if let Some(deleted_range) = &mut self.discovering
            && deleted_range.contains(key)
        {
            // Keep the part between the start of the discovery and this key.
            if deleted_range.reverse {
                deleted_range.range.0 = after(key);
            } else {
                deleted_range.range.1 = Some(key.to_vec());
            }
        }
        // Several ranges, recorded at different sequence numbers, may contain the key.
        while let Some(at) = self
            .recorded
            .iter()
            .position(|deleted_range| deleted_range.contains(key))
        {
            let mut before = self.recorded.swap_remove(at);
            let mut after_key = before.clone();
            before.range.1 = Some(key.to_vec());
            after_key.range.0 = after(key);
            // Most tombstones are in the part where the discovery began. Keep the far part only if a scan has used it
            // since the last split; otherwise a writer of sequential keys would split it on every put.
            let (near, mut far) = if before.reverse {
                (after_key, before)
            } else {
                (before, after_key)
            };
            let is_used = std::mem::take(&mut far.used) > 0;
            if near.is_range() {
                self.add(near);
            }
            if is_used && far.is_range() {
                self.add(far);
            }
        }
    }

    fn add(&mut self, deleted_range: DeletedRange) {
        if self.recorded.len() >= MAX_RANGES {
            let used = self
                .recorded
                .iter()
                .map(|deleted_range| deleted_range.used)
                .enumerate();
            if let Some((oldest, _)) = used.min_by_key(|(_, used)| *used) {
                self.recorded.swap_remove(oldest);
            }
        }
        self.recorded.push(deleted_range);
    }

    /// Merges ranges that touch or overlap. Call this before adding a new range: its sequence number may not be
    /// published yet, and until it is, readers still need the older ranges.
    fn merge_adjacent(&mut self) {
        self.recorded.sort_by(|a, b| a.range.0.cmp(&b.range.0));
        let mut joined: Vec<DeletedRange> = Vec::new();
        for deleted_range in self.recorded.drain(..) {
            match joined.last_mut() {
                Some(last) if !has_gap(&deleted_range.range.0, last.range.1.as_deref()) => {
                    if !ends_later(last.range.1.as_deref(), deleted_range.range.1.as_deref()) {
                        last.range.1 = deleted_range.range.1;
                    }
                    last.seqno = last.seqno.max(deleted_range.seqno);
                    last.now_ms = last.now_ms.max(deleted_range.now_ms);
                    last.used = last.used.max(deleted_range.used);
                }
                _ => joined.push(deleted_range),
            }
        }
        self.recorded = joined;
    }
}

/// Whether there is a gap between a range that ends at `end` and one that begins at `start`.
fn has_gap(start: &[u8], end: Option<&[u8]>) -> bool {
    end.is_some_and(|end| start > end)
}

/// Whether end bound `a` is at or after end bound `b`.
fn ends_later(a: Option<&[u8]>, b: Option<&[u8]>) -> bool {
    match (a, b) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(a), Some(b)) => a >= b,
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(n: u8) -> Vec<u8> {
        vec![n]
    }

    #[derive(Clone, Debug)]
    enum Step {
        Put(u8),
        Begin(u8, bool),
        End,
        Read(u8, bool),
        Clear,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0u8..40).prop_map(Step::Put),
            4 => (0u8..40, any::<bool>()).prop_map(|(at, reverse)| Step::Begin(at, reverse)),
            4 => Just(Step::End),
            8 => (0u8..40, any::<bool>()).prop_map(|(at, reverse)| Step::Read(at, reverse)),
            1 => Just(Step::Clear),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        /// A set of keys models the tree, and each step takes one sequence number. A skip must make progress and must
        /// not pass over a live key.
        #[test]
        fn no_scan_skips_a_live_key(steps in proptest::collection::vec(step(), 1..80)) {
            let deleted = DeletedRanges::default();
            let mut keys = std::collections::BTreeSet::new();
            let mut in_progress: Option<(Discovery<'_>, Range)> = None;
            for (seqno, step) in steps.into_iter().enumerate() {
                let seqno = SeqNo(seqno as u64 + 1);
                match step {
                    Step::Put(at) => {
                        keys.insert(at);
                        if deleted.any() {
                            deleted.fill(&key(at));
                        }
                    }
                    Step::Begin(at, reverse) => {
                        let discovering = deleted.begin(&key(at), reverse, seqno, 0);
                        prop_assert_eq!(discovering.is_some(), in_progress.is_none());
                        if let Some(discovering) = discovering {
                            let range = if reverse {
                                let last = keys.range(..=at).next_back();
                                (last.map_or(vec![], |&at| after(&key(at))), Some(after(&key(at))))
                            } else {
                                (key(at), keys.range(at..).next().map(|&at| key(at)))
                            };
                            in_progress = Some((discovering, range));
                        }
                    }
                    Step::End => {
                        if let Some((discovering, range)) = in_progress.take() {
                            discovering.end(Some(range));
                        }
                    }
                    Step::Clear => deleted.clear(),
                    Step::Read(at, reverse) => {
                        let skip_target = deleted.leap(&key(at), reverse, seqno, 0);
                        let skipped_keys: Vec<u8> = match (skip_target, reverse) {
                            (None, _) => continue,
                            (Some(SkipTarget::End), false) => (at..=255).collect(),
                            (Some(SkipTarget::End), true) => (0..=at).collect(),
                            (Some(SkipTarget::To(to)), false) => {
                                prop_assert!(to > key(at));
                                (at..=255).filter(|&k| key(k) < to).collect()
                            }
                            (Some(SkipTarget::To(to)), true) => {
                                prop_assert!(to <= key(at));
                                (0..=at).filter(|&k| key(k) >= to).collect()
                            }
                        };
                        prop_assert!(skipped_keys.iter().all(|k| !keys.contains(k)), "{:?}", skipped_keys);
                    }
                }
            }
        }
    }

    #[test]
    fn later_writes_and_earlier_readers_are_seen() {
        let deleted = DeletedRanges::default();
        assert!(!deleted.any());
        let discovering = deleted.begin(b"b", false, SeqNo(7), 100).unwrap();
        assert!(deleted.begin(b"c", false, SeqNo(7), 100).is_none());
        deleted.fill(b"x");
        discovering.end(Some((b"b".to_vec(), None)));
        let skip_target = |seqno, now_ms| deleted.leap(b"c", false, SeqNo(seqno), now_ms);
        assert_eq!(skip_target(7, 100), Some(SkipTarget::To(b"x".to_vec())));
        assert_eq!((skip_target(6, 100), skip_target(7, 99)), (None, None));
        // The next range is adjacent: a reader that can use both skips them in one call.
        let discovering = deleted.begin(b"x", false, SeqNo(9), 100).unwrap();
        discovering.end(Some((b"x".to_vec(), Some(b"z".to_vec()))));
        assert_eq!(skip_target(8, 100), Some(SkipTarget::To(b"x".to_vec())));
        assert_eq!(skip_target(9, 100), Some(SkipTarget::To(b"z".to_vec())));
        deleted.clear();
        assert!(!deleted.any());
    }

    #[test]
    fn sequential_puts_do_not_split_a_range_forever() {
        let deleted = DeletedRanges::default();
        let discovering = deleted.begin(&key(1), false, SeqNo(7), 100).unwrap();
        discovering.end(Some((key(1), None)));
        assert!(deleted.is_known(&key(2), 100) && !deleted.is_known(&key(2), 99));
        assert_eq!(
            deleted.leap(&key(1), false, SeqNo(7), 100),
            Some(SkipTarget::End)
        );
        for n in 50..250 {
            deleted.fill(&key(n));
        }
        assert!(deleted.inner.lock().recorded.len() < 4);
        let skip_target = deleted.leap(&key(1), false, SeqNo(300), 100);
        assert_eq!(skip_target, Some(SkipTarget::To(key(50))));
    }
}
