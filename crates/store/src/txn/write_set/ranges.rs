//! The range deletes of an attempt in one namespace.

use firn_engine::{KeyRange, RangeSet};

#[derive(Debug, Default)]
pub(super) struct DeletedRanges {
    /// In the order of their deletion.
    ranges: Vec<KeyRange>,
    /// How many of `ranges` are in the batch.
    emitted: usize,
    /// The union of `ranges`.
    covered: RangeSet,
}

impl DeletedRanges {
    #[inline]
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.covered.contains(key)
    }

    pub(super) fn contains_all_keys(&self) -> bool {
        self.covered.contains_all_keys()
    }

    pub(super) fn push(&mut self, start: Vec<u8>, end: Option<Vec<u8>>) {
        let range = KeyRange { start, end };
        self.covered.add(range.clone());
        self.ranges.push(range);
    }

    /// Forgets the last range. Call [`DeletedRanges::recompute_union`] after the last call.
    pub(super) fn pop(&mut self) {
        self.ranges.pop();
        self.emitted = self.emitted.min(self.ranges.len());
    }

    pub(super) fn recompute_union(&mut self) {
        self.covered = RangeSet::default();
        for range in &self.ranges {
            self.covered.add(range.clone());
        }
    }

    /// The ranges that are not in the batch yet.
    pub(super) fn unemitted(&self) -> &[KeyRange] {
        &self.ranges[self.emitted..]
    }

    pub(super) fn mark_emitted(&mut self) {
        self.emitted = self.ranges.len();
    }
}
