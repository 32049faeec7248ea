//! Key ranges and their iterator.
//!
//! A client names a [`Range`], a scan takes [`Bounds`], and a shard owns a [`Span`]. This module converts between them.
//!
//! Pages, streams and Redis commands all read entries through `RangeIter`: in key order, forward or in reverse, from
//! one snapshot of the namespace. Inside a transaction, its uncommitted writes override the stored entries.

use std::cmp::Ordering;
use std::ops::Bound;

use firn_common::Span;
use firn_engine::Scan;
use firn_engine::key::prefix_end;
use firn_engine::options::MAX_KEY_BYTES;
use firn_io::lead::Lead;

use crate::cost;
use crate::error::Result;
use crate::pool::spend;

/// The lower and upper bound of a key range.
pub type Bounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// The bounds of all keys with a prefix.
pub fn bounds_of(prefix: &[u8]) -> Bounds {
    Range::new(None, None, Some(prefix.to_vec())).bounds()
}

/// The smallest key that is greater than `key`.
pub fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The exclusive end of a range whose last key is `key`. Unlike [`successor`], it is never too long for the engine.
pub fn end_after(key: &[u8]) -> Option<Vec<u8>> {
    if key.len() == MAX_KEY_BYTES {
        prefix_end(key)
    } else {
        Some(successor(key))
    }
}

/// The keys within `bounds`.
pub fn span_of((start, end): &Bounds) -> Span {
    Span {
        start: match start {
            Bound::Unbounded => Vec::new(),
            Bound::Included(key) => key.clone(),
            Bound::Excluded(key) => successor(key),
        },
        end: match end {
            Bound::Unbounded => None,
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(key.clone()),
        },
    }
}

/// The bounds of the keys in `span`.
pub fn bounds_of_span(span: &Span) -> Bounds {
    let end = span.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(span.start.clone()), end)
}

/// Whether the bounds contain no key. The engine's scans require the start to precede the end.
pub fn is_empty((start, end): &Bounds) -> bool {
    match (start, end) {
        (Bound::Unbounded, Bound::Excluded(end)) => end.is_empty(),
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (
            Bound::Included(start) | Bound::Excluded(start),
            Bound::Included(end) | Bound::Excluded(end),
        ) => start >= end,
    }
}

/// A key range. An absent bound is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// The inclusive lower bound.
    pub start: Option<Vec<u8>>,
    /// The exclusive upper bound.
    pub end: Option<Vec<u8>>,
}

impl Range {
    /// The keys between `start` and `end` that begin with `prefix`.
    pub fn new(start: Option<Vec<u8>>, end: Option<Vec<u8>>, prefix: Option<Vec<u8>>) -> Self {
        let Some(prefix) = prefix else {
            return Self { start, end };
        };
        let after = prefix_end(&prefix);
        let start = start.map_or_else(|| prefix.clone(), |start| start.max(prefix.clone()));
        let end = match (end, after) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        Self {
            start: Some(start),
            end,
        }
    }

    /// Whether the range is empty.
    pub fn is_empty(&self) -> bool {
        is_empty(&self.bounds())
    }

    /// The range as the bounds of a scan.
    pub fn bounds(&self) -> Bounds {
        let start = self.start.clone().filter(|start| !start.is_empty());
        let end = self.end.clone();
        (
            start.map_or(Bound::Unbounded, Bound::Included),
            end.map_or(Bound::Unbounded, Bound::Excluded),
        )
    }
}

/// An entry returned by a scan.
#[derive(Clone, Copy, Debug)]
pub struct EntryRef<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value, unless only keys were asked for.
    pub value: Option<&'a [u8]>,
    /// Whether the value is a collection instead of a string.
    pub is_typed: bool,
    /// The type name of a collection, set for sinks. `value` is then in `DUMP` format.
    pub kind: Option<&'static str>,
    /// Sequence number of the write, or 0 for an uncommitted write of the current transaction.
    pub version: u64,
    /// The expiry time, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

impl EntryRef<'_> {
    /// The entry as a client sees it: with an expiry time of the wall clock.
    #[inline]
    #[must_use]
    pub fn shown_with(self, lead: Lead) -> Self {
        Self {
            expires_at_ms: lead.show(self.expires_at_ms),
            ..self
        }
    }

    /// The bytes that count against the limit of a page.
    #[inline]
    pub fn bytes(&self) -> u64 {
        (self.key.len() + self.value.map_or(0, <[u8]>::len)) as u64
    }
}

#[inline(always)]
fn stored_entry(scan: &Scan, keys_only: bool) -> EntryRef<'_> {
    EntryRef {
        key: scan.key(),
        value: (!keys_only).then(|| scan.value()),
        is_typed: scan.is_typed(),
        kind: None,
        version: scan.version().0,
        expires_at_ms: scan.expires_at_ms(),
    }
}

/// A transaction's uncommitted write: the key and its entry, or `None` for a delete.
type PendingEntry<'w> = (&'w [u8], Option<EntryRef<'w>>);

/// Uncommitted writes in key order. They are read on demand, so a scan pays only for those that it reaches.
pub type PendingWrites<'w> =
    Box<dyn DoubleEndedIterator<Item = PendingEntry<'w>> + Send + Sync + 'w>;

/// The position of the engine's scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// Before the first entry, or at an entry that was already consumed.
    Consumed,
    /// At an entry that has not been consumed yet.
    At,
    End,
}

/// An iterator that merges a scan of the store with a transaction's uncommitted writes.
#[derive(derive_more::Debug)]
#[debug("RangeIter")]
pub struct RangeIter<'w> {
    scan: Option<Scan>,
    position: Position,
    reverse: bool,
    keys_only: bool,
    /// The next uncommitted write, and those after it.
    next_pending: Option<PendingEntry<'w>>,
    pending: Option<PendingWrites<'w>>,
}

impl<'w> RangeIter<'w> {
    /// An iterator over uncommitted writes alone.
    pub fn from_pending_writes(
        pending: Option<PendingWrites<'w>>,
        reverse: bool,
        keys_only: bool,
    ) -> Self {
        let mut iter = Self {
            scan: None,
            position: Position::End,
            reverse,
            keys_only,
            next_pending: None,
            pending,
        };
        iter.take_pending();
        iter
    }

    /// Returns the next uncommitted write, and loads the one after it.
    fn take_pending(&mut self) -> Option<PendingEntry<'w>> {
        let following = self.pending.as_mut().and_then(|pending| {
            if self.reverse {
                pending.next_back()
            } else {
                pending.next()
            }
        });
        std::mem::replace(&mut self.next_pending, following)
    }

    /// Merges in the entries of `scan`.
    pub fn with(self, scan: Scan) -> Self {
        Self {
            scan: Some(scan),
            position: Position::Consumed,
            ..self
        }
    }

    /// Starts the disk reads for about so many entries together. Call it before the first one.
    pub fn read_ahead(&self, entries: u64) {
        if let Some(scan) = &self.scan {
            scan.read_ahead(entries);
        }
    }

    /// Leaves only the uncommitted writes.
    pub fn without_stored(self) -> Self {
        Self {
            scan: None,
            position: Position::End,
            ..self
        }
    }

    /// Returns the next entry. May block on disk I/O.
    ///
    /// # Errors
    /// Any error of the engine's scan.
    #[inline]
    #[allow(
        clippy::should_implement_trait,
        reason = "the entry borrows from the iterator"
    )]
    pub fn next(&mut self) -> Result<Option<EntryRef<'_>>> {
        loop {
            if let (Position::Consumed, Some(scan)) = (self.position, &mut self.scan) {
                self.position = if scan.next()? {
                    let value_bytes = if self.keys_only {
                        0
                    } else {
                        scan.value().len()
                    };
                    spend(cost::ENTRY + cost::bytes(scan.key().len() + value_bytes))?;
                    Position::At
                } else {
                    Position::End
                };
            }
            let stored = match self.position {
                Position::At => self.scan.as_ref().map(Scan::key),
                Position::Consumed | Position::End => None,
            };
            // An uncommitted write goes first if its key comes first, and replaces a stored entry with the same key.
            let order = match (stored, self.next_pending.as_ref()) {
                (None, None) => return Ok(None),
                (None, Some(_)) => Ordering::Less,
                (Some(_), None) => Ordering::Greater,
                (Some(stored), Some((pending, _))) if self.reverse => stored.cmp(pending),
                (Some(stored), Some((pending, _))) => (*pending).cmp(stored),
            };
            if order.is_ge() {
                self.position = Position::Consumed;
            }
            if order.is_gt() {
                return Ok(self
                    .scan
                    .as_ref()
                    .map(|scan| stored_entry(scan, self.keys_only)));
            }
            if let Some((_, Some(pending))) = self.take_pending() {
                let value = pending.value.filter(|_| !self.keys_only);
                return Ok(Some(EntryRef { value, ..pending }));
            }
        }
    }

    /// Passes stored entries to `take` until it returns false. This is much faster than calling [`RangeIter::next`] for
    /// each. The next call of `next` returns the declined entry. Does nothing while uncommitted writes remain to be
    /// merged.
    ///
    /// # Errors
    /// As [`RangeIter::next`], and those of `take`.
    #[inline]
    pub fn take_stored(
        &mut self,
        mut take: impl FnMut(EntryRef<'_>) -> Result<bool>,
    ) -> Result<()> {
        let (Position::Consumed, None, Some(scan)) =
            (self.position, &self.next_pending, &mut self.scan)
        else {
            return Ok(());
        };
        while scan.next()? {
            let entry = stored_entry(scan, self.keys_only);
            spend(cost::ENTRY + cost::bytes(entry.bytes() as usize))?;
            if !take(entry)? {
                self.position = Position::At;
                return Ok(());
            }
        }
        self.position = Position::End;
        Ok(())
    }

    /// Makes [`RangeIter::next`] repeat the stored entry that it has just returned.
    pub fn put_back(&mut self) {
        self.position = Position::At;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_after_a_longest_key_is_no_longer() {
        assert_eq!(end_after(b"a"), Some(b"a\0".to_vec()));
        let mut longest = vec![0xff; MAX_KEY_BYTES];
        assert_eq!(end_after(&longest), None);
        longest[0] = b'a';
        assert_eq!(end_after(&longest), Some(b"b".to_vec()));
    }

    #[test]
    fn a_prefix_narrows_the_bounds() {
        let bytes = |s: &str| Some(s.as_bytes().to_vec());
        let range = Range::new(bytes("a"), bytes("z"), bytes("k"));
        assert_eq!(
            range,
            Range {
                start: bytes("k"),
                end: bytes("l")
            }
        );
        let range = Range::new(bytes("kk"), bytes("kz"), bytes("k"));
        assert_eq!(
            range,
            Range {
                start: bytes("kk"),
                end: bytes("kz")
            }
        );
        assert!(Range::new(bytes("m"), None, bytes("k")).is_empty());
        assert_eq!(
            Range::new(None, None, Some(vec![0xff])),
            Range {
                start: Some(vec![0xff]),
                end: None
            }
        );
        assert!(Range::new(None, bytes(""), None).is_empty());
        assert!(!Range::default().is_empty());
    }
}
