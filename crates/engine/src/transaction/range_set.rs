//! A set of keys that is given by ranges, such as those that a transaction has deleted.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::tree::deleted_ranges::after;

/// The keys from `start` (inclusive) to `end` (exclusive). An `end` of `None` is unbounded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key.
    pub start: Vec<u8>,
    /// The end.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    pub(super) fn is_empty(&self) -> bool {
        !is_before(&self.start, self.end.as_deref())
    }
}

fn is_before(key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| key < end)
}

/// Ranges of keys, as a map from start key to exclusive end key. No two overlap or touch.
#[derive(Debug, Default)]
pub struct RangeSet(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl RangeSet {
    /// The range that contains `key`.
    fn around(&self, key: &[u8]) -> Option<KeyRange> {
        let mut earlier = self.0.range::<[u8], _>((Unbounded, Included(key)));
        let (start, end) = earlier.next_back()?;
        is_before(key, end.as_deref()).then(|| KeyRange {
            start: start.clone(),
            end: end.clone(),
        })
    }

    /// Whether a range contains `key`.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let mut earlier = self.0.range::<[u8], _>((Unbounded, Included(key)));
        let last = earlier.next_back();
        last.is_some_and(|(_, end)| is_before(key, end.as_deref()))
    }

    /// Whether the set has every key.
    pub fn contains_all_keys(&self) -> bool {
        let first = self.0.first_key_value();
        first.is_some_and(|(start, end)| start.is_empty() && end.is_none())
    }

    /// Adds a range, joined with those that it overlaps or touches.
    pub fn add(&mut self, mut range: KeyRange) {
        loop {
            let up_to_end = (Unbounded, range.end.as_deref().map_or(Unbounded, Included));
            let last = self.0.range::<[u8], _>(up_to_end).next_back();
            let touching =
                last.filter(|(_, end)| end.as_ref().is_none_or(|end| *end >= range.start));
            let Some((start, end)) = touching.map(|(start, end)| (start.clone(), end.clone()))
            else {
                break;
            };
            self.0.remove(&start);
            range.start = range.start.min(start);
            range.end = range.end.zip(end).map(|(own, other)| own.max(other));
        }
        self.0.insert(range.start, range.end);
    }

    /// Removes `key` from the range that contains it.
    pub(super) fn split_at(&mut self, key: &[u8]) {
        let Some(KeyRange { start, end }) = self.around(key) else {
            return;
        };
        self.0.remove(&start);
        let before = KeyRange {
            start,
            end: Some(key.to_vec()),
        };
        let start = after(key);
        for part in [before, KeyRange { start, end }] {
            if !part.is_empty() {
                self.0.insert(part.start, part.end);
            }
        }
    }

    /// Cuts the keys of the set off both ends of `range`.
    pub(super) fn trim(&self, mut range: KeyRange) -> KeyRange {
        let before_end = (Unbounded, range.end.as_deref().map_or(Unbounded, Excluded));
        if let Some((start, end)) = self.0.range::<[u8], _>(before_end).next_back() {
            let reaches = |end: &Vec<u8>| range.end.as_ref().is_some_and(|own| own <= end);
            if end.as_ref().is_none_or(reaches) {
                range.end = Some(start.clone());
            }
        }
        if let Some(end) = self.around(&range.start).and_then(|first| first.end) {
            range.start = end;
        }
        range
    }
}
