//! The key ranges that the steps of an attempt have scanned.
//!
//! The commit fails if any key in such a range was written after the scan began. A range covers only what the scan has
//! examined: if a scan of `a..z` stops at `c`, a later write of `d` is no conflict.

use std::collections::BTreeMap;
use std::ops::Bound;

use firn_common::Span;
use firn_engine::key::NamespaceId;
use firn_engine::{Db, ReadSet, SeqNo, Snapshot};
use firn_replica::planted::{
    Bug, {self},
};

use crate::range::EntryRef;

/// The range that a running scan covers, and the expiry times of the entries that it has returned.
#[derive(Debug)]
pub struct Examined {
    span: Span,
    reverse: bool,
    /// The earliest expiry of a stored entry, in Unix milliseconds.
    expires_at_ms: Option<u64>,
    /// For a cross-shard scan, the expiry time of each stored entry. One minimum would not do, because each shard
    /// checks expiry against its own time.
    expiries: Option<BTreeMap<Vec<u8>, u64>>,
}

impl Examined {
    /// A scan that will examine all of `span`, unless it is stopped.
    pub fn new(span: Span, reverse: bool) -> Self {
        Self {
            span,
            reverse,
            expires_at_ms: None,
            expiries: None,
        }
    }

    /// Like `Examined::new`, for a cross-shard scan.
    pub fn over_shards(span: Span, reverse: bool) -> Self {
        Self {
            expiries: Some(BTreeMap::new()),
            ..Self::new(span, reverse)
        }
    }

    /// Records an entry that the scan has returned.
    #[inline]
    pub fn visit(&mut self, entry: &EntryRef<'_>) {
        // Version 0 marks the attempt's own uncommitted writes, which do not expire during the attempt.
        if let Some(at_ms) = entry.expires_at_ms.filter(|_| entry.version != 0) {
            self.expires_at_ms = Some(
                self.expires_at_ms
                    .map_or(at_ms, |earliest| earliest.min(at_ms)),
            );
            if let Some(expiries) = &mut self.expiries {
                expiries.insert(entry.key.to_vec(), at_ms);
            }
        }
    }

    /// Records that the scan has ended with this key.
    pub fn stop_at(&mut self, key: &[u8]) {
        if self.reverse {
            self.span.start = key.to_vec();
        } else {
            self.span.end = Span::of_key(key).end;
        }
    }

    /// The keys that the scan has examined.
    #[inline]
    pub fn span(&self) -> &Span {
        &self.span
    }

    /// The earliest expiry among the returned entries in `part`, in Unix milliseconds. Unless this is a cross-shard
    /// scan, `part` is ignored.
    pub fn first_expiry_ms_in(&self, part: &Span) -> Option<u64> {
        let Some(expiries) = &self.expiries else {
            return self.expires_at_ms;
        };
        let from_start = (Bound::Included(&part.start[..]), Bound::Unbounded);
        let later = expiries.range::<[u8], _>(from_start);
        let within = later.take_while(|(key, _)| part.ends_after(key));
        within.map(|(_, at_ms)| *at_ms).min()
    }
}

/// The finished scans of an attempt.
#[derive(Debug, Default)]
pub struct Scans {
    reads: ReadSet,
    /// The expiry horizon when the last scan began, in Unix milliseconds. The attempt's own time may be earlier.
    began_ms: u64,
    /// A snapshot taken before the first scan. Validation detects a delete by its tombstone, and the snapshot keeps
    /// compactions from dropping those tombstones.
    pin: Option<Snapshot>,
    count: usize,
}

impl Scans {
    /// Call this before a scan is opened.
    pub fn begin(&mut self, db: &Db) {
        self.pin.get_or_insert_with(|| db.snapshot());
        self.began_ms = db.expiry_horizon_ms();
    }

    /// Adds a scan that has seen every write up to the version `at`.
    pub fn add(&mut self, namespace: NamespaceId, scan: &Examined, at: SeqNo) {
        if planted::is(Bug::RangeLeftOut) {
            return;
        }
        self.count += 1;
        self.reads
            .add_range(namespace, &scan.span.start, scan.span.end.as_deref(), at);
        if let Some(at_ms) = scan.expires_at_ms {
            self.reads.note_expiry(at_ms);
        }
    }

    /// Whether there has been no scan.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.pin.is_none()
    }

    /// Whether the attempt has made exactly one scan, and none of its entries had expired when that scan began. The
    /// scan is then a consistent snapshot by itself.
    pub(crate) fn is_one_instant(&self) -> bool {
        self.count == 1
            && self
                .expires_at_ms()
                .is_none_or(|at_ms| self.began_ms < at_ms)
    }

    /// The earliest expiry of an entry that a scan has returned, in Unix milliseconds.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        self.reads.expires_at_ms()
    }

    /// The scanned ranges, which must be unchanged when the batch commits.
    pub(crate) fn read_set(&self) -> ReadSet {
        self.reads.clone()
    }
}
