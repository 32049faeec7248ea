//! Key ranges, and maps from disjoint ranges to values.

use std::ops::Bound;

use firn_engine::ScanOptions;
use firn_engine::types::ReadRange;

use crate::wire::{Reader, Wire, end_of};
use crate::wire_struct;

/// The keys from `start` (inclusive) to `end` (exclusive). The default is all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// The first key.
    pub start: Vec<u8>,
    /// The end. `None` is unbounded.
    pub end: Option<Vec<u8>>,
}
wire_struct!(Span { start, end });

impl Span {
    /// All keys.
    pub const ALL: Self = Self {
        start: Vec::new(),
        end: None,
    };

    /// The keys in `start..end`.
    pub fn new(start: &[u8], end: Option<&[u8]>) -> Self {
        let (start, end) = (start.to_vec(), end.map(<[u8]>::to_vec));
        Self { start, end }
    }

    /// The keys of a range of a read set.
    pub fn of_read(range: &ReadRange<'_>) -> Self {
        Self {
            start: range.start.to_vec(),
            end: end_of(range),
        }
    }

    /// The span that holds only `key`.
    pub fn of_key(key: &[u8]) -> Self {
        Self::new(key, Some(&[key, &[0]].concat()))
    }

    /// Whether the span starts at or before `key`.
    #[inline]
    fn starts_by(&self, key: &[u8]) -> bool {
        // Test for an empty start first. An empty vector has a dangling pointer, which makes a vectorized `memcmp` take
        // hundreds of nanoseconds.
        self.start.is_empty() || *self.start <= *key
    }

    /// Whether the span ends after `key`.
    #[inline]
    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }

    /// Whether the span holds no key.
    pub fn is_empty(&self) -> bool {
        !self.ends_after(&self.start)
    }

    /// Whether the span holds `key`.
    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.starts_by(key) && self.ends_after(key)
    }

    /// Whether both spans hold a common key.
    pub fn overlaps(&self, other: &Self) -> bool {
        let start = (&self.start).max(&other.start);
        self.ends_after(start) && other.ends_after(start)
    }

    /// The keys that both spans hold, if there are any.
    pub fn intersect(&self, other: &Self) -> Option<Self> {
        self.overlaps(other).then(|| Self {
            start: (&self.start).max(&other.start).clone(),
            end: self.end.iter().chain(&other.end).min().cloned(),
        })
    }

    /// The options of a forward scan over the span, which must not be empty.
    pub fn scan_options(&self) -> ScanOptions {
        ScanOptions {
            start: Bound::Included(self.start.clone()),
            end: self.end.clone().map_or(Bound::Unbounded, Bound::Excluded),
            ..ScanOptions::all()
        }
    }
}

/// Disjoint spans in key order, each with a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanMap<T>(Vec<(Span, T)>);

impl<T> Default for SpanMap<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Copy> SpanMap<T> {
    /// A map of one span.
    pub fn of(span: Span, value: T) -> Self {
        let mut map = Self::default();
        map.insert(span, value);
        map
    }

    /// The spans in key order.
    pub fn spans(&self) -> &[(Span, T)] {
        &self.0
    }

    /// Whether the map has no span.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The index of the first span that ends after `key`.
    fn index_of(&self, key: &[u8]) -> usize {
        self.0.partition_point(|(span, _)| !span.ends_after(key))
    }

    /// The value of the span that holds `key`.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<T> {
        let (span, value) = self.0.get(self.index_of(key))?;
        span.starts_by(key).then_some(*value)
    }

    /// The parts of the spans that lie within `span`, in key order.
    pub fn within<'a>(&'a self, span: &'a Span) -> impl Iterator<Item = (Span, T)> + 'a {
        let from = self.0[self.index_of(&span.start)..].iter();
        from.map_while(|(other, value)| Some((other.intersect(span)?, *value)))
    }

    /// Whether every key of `span` is in the map.
    pub fn covers(&self, span: &Span) -> bool {
        let mut next = Some(span.start.clone());
        for (part, _) in self.within(span) {
            if next.as_ref() != Some(&part.start) {
                return false;
            }
            next = part.end;
        }
        span.is_empty() || next == span.end
    }

    /// Removes the keys of `span`.
    pub fn remove(&mut self, span: &Span) {
        let from = self.index_of(&span.start);
        let overlapping = self.0[from..].iter();
        let count = overlapping
            .take_while(|(other, _)| other.overlaps(span))
            .count();
        let before = Span::new(&[], Some(&span.start));
        let after = span.end.as_deref().map(|end| Span::new(end, None));
        let mut kept = Vec::new();
        for (other, value) in &self.0[from..from + count] {
            let sides = std::iter::once(&before).chain(&after);
            kept.extend(sides.filter_map(|side| Some((other.intersect(side)?, *value))));
        }
        self.0.splice(from..from + count, kept);
    }

    /// Gives the keys of `span` this value.
    pub fn insert(&mut self, span: Span, value: T) {
        if !span.is_empty() {
            self.remove(&span);
            self.0.insert(self.index_of(&span.start), (span, value));
        }
    }

    /// Removes the spans whose value is not wanted.
    pub fn retain(&mut self, is_wanted: impl Fn(T) -> bool) {
        self.0.retain(|(_, value)| is_wanted(*value));
    }

    /// Merges adjacent spans if `join` returns `Some` for their values. That result is the value of the merged span.
    pub fn join_adjacent(&mut self, join: impl Fn(T, T) -> Option<T>) {
        self.0.dedup_by(|(later, later_value), (earlier, value)| {
            let is_adjacent = earlier.end.as_ref() == Some(&later.start);
            let Some(joined) = join(*value, *later_value).filter(|_| is_adjacent) else {
                return false;
            };
            (earlier.end, *value) = (later.end.take(), joined);
            true
        });
    }
}

impl<T: Wire> Wire for SpanMap<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let spans = Vec::<(Span, T)>::get(r)?;
        let is_valid = spans.iter().all(|(span, _)| !span.is_empty())
            && spans.is_sorted_by(|(a, _), (b, _)| !a.ends_after(&b.start));
        is_valid.then_some(Self(spans))
    }
}

#[cfg(test)]
mod tests {
    use firn_io::rng::Rng;

    use super::*;

    /// The key with this number. Number 0 is the empty key.
    fn key(number: usize) -> Vec<u8> {
        vec![b'k'; number]
    }

    #[test]
    fn a_map_equals_an_array_of_owners() {
        const KEYS: usize = 10;
        let mut rng = Rng::new(1);
        let (mut map, mut model) = (SpanMap::<u64>::default(), [None; KEYS]);
        for _ in 0..3_000 {
            let (start, end) = (rng.index(KEYS), rng.index(KEYS + 1));
            let span = Span::new(&key(start), (end < KEYS).then(|| key(end)).as_deref());
            let keys = start..end.max(start);
            let covered = model[keys.clone()].iter().flatten().count();
            assert_eq!(map.covers(&span), covered == keys.len(), "{span:?} {map:?}");
            assert_eq!(map.within(&span).next().is_some(), covered > 0);
            let value = Some(rng.index(3) as u64).filter(|value| *value > 0);
            match value {
                Some(value) => map.insert(span, value),
                None => map.remove(&span),
            }
            model[keys].fill(value);
            map.join_adjacent(|a, b| (a == b).then_some(a));
            let found: Vec<_> = (0..KEYS).map(|number| map.get(&key(number))).collect();
            assert_eq!(found, model);
            let runs = model.chunk_by(|a, b| a == b).filter(|run| run[0].is_some());
            assert_eq!(map.spans().len(), runs.count());
            assert_eq!(SpanMap::from_bytes(&map.to_bytes()).as_ref(), Some(&map));
        }
    }
}
