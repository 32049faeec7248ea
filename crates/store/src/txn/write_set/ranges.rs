//! The range deletes of an attempt in one namespace.

use std::collections::BTreeMap;
use std::ops::Bound;

/// A start and an end. An end of `None` is unbounded.
type KeyRange = (Vec<u8>, Option<Vec<u8>>);

#[derive(Debug, Default)]
pub(super) struct DeletedRanges {
    /// In the order of their deletion.
    ranges: Vec<KeyRange>,
    /// How many of `ranges` are in the batch.
    emitted: usize,
    /// The union of `ranges`: the start and the end of ranges that neither overlap nor touch.
    covered: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl DeletedRanges {
    #[inline]
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        if self.covered.is_empty() {
            return false;
        }
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        let last = self.covered.range::<[u8], _>(up_to_key).next_back();
        last.is_some_and(|(_, end)| end.as_deref().is_none_or(|end| key < end))
    }

    pub(super) fn contains_all_keys(&self) -> bool {
        let first = self.covered.first_key_value();
        first.is_some_and(|(start, end)| start.is_empty() && end.is_none())
    }

    pub(super) fn push(&mut self, start: Vec<u8>, end: Option<Vec<u8>>) {
        self.cover(start.clone(), end.clone());
        self.ranges.push((start, end));
    }

    /// Forgets the last range. Call [`DeletedRanges::recompute_union`] after the last call.
    pub(super) fn pop(&mut self) {
        self.ranges.pop();
        self.emitted = self.emitted.min(self.ranges.len());
    }

    pub(super) fn recompute_union(&mut self) {
        self.covered.clear();
        for (start, end) in self.ranges.clone() {
            self.cover(start, end);
        }
    }

    /// The ranges that are not in the batch yet.
    pub(super) fn unemitted(&self) -> &[KeyRange] {
        &self.ranges[self.emitted..]
    }

    pub(super) fn mark_emitted(&mut self) {
        self.emitted = self.ranges.len();
    }

    /// Adds a range to `covered`, joined with those that it overlaps or touches.
    fn cover(&mut self, mut start: Vec<u8>, mut end: Option<Vec<u8>>) {
        loop {
            let upper = end.as_deref().map_or(Bound::Unbounded, Bound::Included);
            let last = self
                .covered
                .range::<[u8], _>((Bound::Unbounded, upper))
                .next_back();
            let Some((other_start, other_end)) = last else {
                break;
            };
            if other_end
                .as_ref()
                .is_some_and(|other_end| *other_end < start)
            {
                break;
            }
            let other_start = other_start.clone();
            let other_end = other_end.clone();
            self.covered.remove(&other_start);
            start = start.min(other_start);
            end = end.zip(other_end).map(|(a, b)| a.max(b));
        }
        self.covered.insert(start, end);
    }
}
