//! A leader's count of the keys that its shard owns: their number, size and writes, in small *buckets* of key ranges.
//!
//! The engine's estimates cannot tell which keys to move. They include keys that have moved away, and leave out
//! memtables, blobs and the elements of collections. So the leader reads its ranges once, and reads a bucket again
//! after the changefeed has shown writes to it. A restart loses the count, and only the balancer's start is delayed by
//! that.
//!
//! # Invariants
//!
//! 1. After [`Ranges::set_owned`], the buckets of a namespace cover exactly its owned spans, in key order.
//! 2. A collection that cannot be moved has a bucket of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use firn_common::{Span, SpanMap};
use firn_engine::SeqNo;
use firn_engine::key::NamespaceId;

/// Adjacent keys of one namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyBucket {
    pub(crate) span: Span,
    pub(crate) keys: u64,
    /// The size of the keys, values and subkeys.
    pub(crate) bytes: u64,
    /// Whether its key is a large or a damaged collection, which the balancer leaves alone.
    pub(crate) is_stuck: bool,
    /// When it was counted, in monotonic time. `None` if it never was.
    pub(crate) counted_at: Option<Duration>,
    /// When its first key expires.
    pub(crate) expires_at_ms: Option<u64>,
    /// About how many bytes have been written since the bucket was counted. At least 1 if it may have changed at all.
    pub(crate) changed_bytes: u64,
    /// The average number of writes per second.
    pub(crate) rate: f64,
    /// The writes that the average does not include yet.
    pub(crate) new_writes: u64,
}

impl KeyBucket {
    pub(crate) fn uncounted(span: Span) -> Self {
        Self {
            span,
            ..Self::default()
        }
    }

    /// Merges the following bucket into this one, if it is adjacent and both together are within the limits.
    fn absorb(&mut self, next: &Self, (max_bytes, max_rate): (u64, f64)) -> bool {
        let is_plain = |bucket: &Self| bucket.counted_at.is_some() && !bucket.is_stuck;
        let fits = is_plain(self)
            && is_plain(next)
            && self.span.end.as_ref() == Some(&next.span.start)
            && self.bytes + next.bytes <= max_bytes
            && self.rate + next.rate <= max_rate;
        if fits {
            self.span.end.clone_from(&next.span.end);
            self.keys += next.keys;
            self.bytes += next.bytes;
            self.counted_at = self.counted_at.min(next.counted_at);
            self.expires_at_ms = self
                .expires_at_ms
                .into_iter()
                .chain(next.expires_at_ms)
                .min();
            self.changed_bytes += next.changed_bytes;
            self.rate += next.rate;
        }
        fits
    }
}

/// The buckets of one namespace.
#[derive(Debug)]
pub(crate) struct Ranges {
    pub(crate) id: NamespaceId,
    owned: SpanMap<u64>,
    pub(crate) buckets: Vec<KeyBucket>,
}

impl Ranges {
    pub(crate) fn new(id: NamespaceId) -> Self {
        Self {
            id,
            owned: SpanMap::default(),
            buckets: Vec::new(),
        }
    }

    /// Adapts the buckets to the ranges that the shard owns. Keys that have left are dropped. Keys that have arrived,
    /// and what remains of a bucket that has partly left, become uncounted buckets.
    pub(crate) fn set_owned(&mut self, owned: &SpanMap<u64>) {
        if self.owned == *owned {
            return;
        }
        self.owned = owned.clone();
        let old = std::mem::take(&mut self.buckets);
        for (span, _) in owned.spans() {
            let mut rest = Some(span.start.clone());
            let first = old.partition_point(|bucket| !bucket.span.ends_after(&span.start));
            for bucket in &old[first..] {
                let Some(part) = bucket.span.intersect(span) else {
                    break;
                };
                self.add_uncounted(rest, Some(&part.start));
                rest = part.end.clone();
                self.buckets.push(if part == bucket.span {
                    bucket.clone()
                } else {
                    KeyBucket::uncounted(part)
                });
            }
            self.add_uncounted(rest, span.end.as_deref());
        }
    }

    fn add_uncounted(&mut self, start: Option<Vec<u8>>, end: Option<&[u8]>) {
        let span = start.map(|start| Span::new(&start, end));
        self.buckets.extend(
            span.filter(|span| !span.is_empty())
                .map(KeyBucket::uncounted),
        );
    }

    /// The buckets that have keys from `start` up to `end`, or only the key `start`.
    pub(crate) fn buckets_at<'a>(
        &'a mut self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = &'a mut KeyBucket> {
        let first = self
            .buckets
            .partition_point(|bucket| !bucket.span.ends_after(start));
        self.buckets[first..].iter_mut().take_while(move |bucket| {
            *bucket.span.start <= *start || end.is_some_and(|end| *bucket.span.start < *end)
        })
    }

    /// Replaces a bucket by the `parts` into which counting has divided it. Its write rate is shared among them by
    /// their numbers of keys, until their own writes are observed.
    pub(crate) fn replace(&mut self, index: usize, mut parts: Vec<KeyBucket>) {
        let weight: u64 = parts.iter().map(|part| part.keys + 1).sum();
        for part in &mut parts {
            part.rate = self.buckets[index].rate * (part.keys + 1) as f64 / weight as f64;
        }
        self.buckets.splice(index..=index, parts);
    }

    /// Joins adjacent buckets up to these limits of size and rate.
    pub(crate) fn join(&mut self, limits: (u64, f64)) {
        self.buckets
            .dedup_by(|next, bucket| bucket.absorb(next, limits));
    }

    /// Like [`Ranges::join`], into a copy.
    pub(crate) fn joined(&self, limits: (u64, f64)) -> Vec<KeyBucket> {
        let mut joined: Vec<KeyBucket> = Vec::new();
        for bucket in &self.buckets {
            if !joined
                .last_mut()
                .is_some_and(|last| last.absorb(bucket, limits))
            {
                joined.push(bucket.clone());
            }
        }
        joined
    }
}

/// Where the census stopped reading the changefeed. Times are monotonic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) version: SeqNo,
    pub(crate) at: Duration,
    /// When the census began to read the changefeed.
    pub(crate) since: Duration,
}

/// The count of all namespaces.
#[derive(Debug, Default)]
pub(crate) struct Census {
    pub(crate) namespaces: BTreeMap<String, Ranges>,
    pub(crate) position: Option<Position>,
    /// A token bucket of the bytes that may be read to recount changed buckets. It goes negative if a bucket was larger
    /// than what was left.
    pub(crate) credit: i64,
}

impl Census {
    /// Starts again if the shard has changed, and the census has not followed it for over `max_gap`.
    ///
    /// That happens to a leader that was a follower in between, while shard 0 is down, and while sharding is disabled.
    /// Counting changed buckets again is slow, so the old sizes would pass as current for a long time.
    pub(crate) fn forget_if_outdated(&mut self, version: SeqNo, now: Duration, max_gap: Duration) {
        let is_outdated = |last: Position| last.version != version && now > last.at + max_gap;
        if self.position.is_some_and(is_outdated) {
            *self = Self::default();
        }
    }

    pub(crate) fn buckets(&self) -> impl Iterator<Item = &KeyBucket> {
        self.namespaces.values().flat_map(|ranges| &ranges.buckets)
    }

    pub(crate) fn buckets_mut(&mut self) -> impl Iterator<Item = &mut KeyBucket> {
        self.namespaces
            .values_mut()
            .flat_map(|ranges| &mut ranges.buckets)
    }

    /// The size and the rate of all buckets.
    pub(crate) fn totals(&self) -> (u64, f64) {
        let add = |(bytes, rate), bucket: &KeyBucket| (bytes + bucket.bytes, rate + bucket.rate);
        self.buckets().fold((0, 0.0), add)
    }
}

#[cfg(test)]
mod tests {
    use firn_io::rng::Rng;

    use super::*;

    #[test]
    fn a_count_is_forgotten_if_the_shard_has_changed_during_a_long_gap() {
        let at = Duration::from_secs(5);
        let max_gap = Duration::from_secs(60);
        let is_kept = |(version, seconds): (u64, u64)| {
            let mut census = Census {
                namespaces: [("ns".to_owned(), Ranges::new(NamespaceId(0)))].into(),
                position: Some(Position {
                    version: SeqNo(7),
                    at,
                    since: at,
                }),
                credit: 0,
            };
            census.forget_if_outdated(SeqNo(version), at + Duration::from_secs(seconds), max_gap);
            !census.namespaces.is_empty()
        };
        assert_eq!(
            [(7, 61), (8, 60), (8, 61)].map(is_kept),
            [true, true, false]
        );
    }

    /// Each key has one byte, so a counted bucket must have as many as it has keys.
    #[test]
    fn buckets_cover_the_owned_keys_while_ranges_come_and_go() {
        const KEYS: u8 = 24;
        let span = |start: u8, end: u8| Span::new(&[start], Some(&[end]));
        let bounds = |span: &Span| (span.start[0], span.end.as_ref().unwrap()[0]);
        let mut rng = Rng::new(3);
        let mut owned = SpanMap::default();
        let mut ranges = Ranges::new(NamespaceId(0));
        for _ in 0..2_000 {
            let start = rng.below(u64::from(KEYS)) as u8;
            let changed = span(start, start + rng.between(1, 8) as u8);
            if rng.one_in(2) {
                owned.insert(changed, 0);
            } else {
                owned.remove(&changed);
            }
            owned.join_adjacent(|a, _| Some(a));
            ranges.set_owned(&owned);
            while let Some(at) = ranges.buckets.iter().position(|c| c.counted_at.is_none()) {
                let (start, end) = bounds(&ranges.buckets[at].span);
                let counted = (start..end).map(|key| KeyBucket {
                    bytes: 1,
                    counted_at: Some(Duration::ZERO),
                    ..KeyBucket::uncounted(span(key, key + 1))
                });
                ranges.replace(at, counted.collect());
            }
            ranges.join((rng.between(1, 5), 0.0));
            let mut covered = Vec::new();
            for bucket in &ranges.buckets {
                let (start, end) = bounds(&bucket.span);
                assert_eq!(bucket.bytes, u64::from(end - start));
                covered.extend(start..end);
            }
            let keys = (0..2 * KEYS).filter(|key| owned.get(&[*key]).is_some());
            assert_eq!(covered, Vec::from_iter(keys));
            let found = ranges.buckets_at(&[start], None).count();
            assert_eq!(found, usize::from(owned.get(&[start]).is_some()));
        }
    }
}
