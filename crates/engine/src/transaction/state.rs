//! What a transaction has written and read.
//!
//! Writes are numbered in the order of the batch, and are never removed. A scan sees only the writes that were made
//! before it was opened, so writing during a scan does not affect the scan.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::Range;

use crate::base::batch::WriteBatch;
use crate::base::error::Result;
use crate::base::key::{NamespaceId, SeqNo};
use crate::base::read_set::ReadSet;
use crate::read::ScanOptions;
use crate::transaction::range_set::{KeyRange, RangeSet};
use crate::tree::deleted_ranges::after;

/// One operation of the batch.
#[derive(Debug)]
struct Write {
    /// Where the value is in the batch; `None` for a delete, or a value that had expired when the transaction began.
    value: Option<Range<usize>>,
    expires_at_ms: Option<u64>,
    /// The number of the previous write of this key.
    previous: Option<usize>,
}

/// A copy of a write, for a scan.
#[derive(Debug)]
pub(super) struct OwnEntry {
    pub(super) key: Vec<u8>,
    /// `None` if the key is deleted.
    pub(super) value: Option<Vec<u8>>,
    pub(super) expires_at_ms: Option<u64>,
}

/// How far a scan has got.
#[derive(Debug)]
enum Progress {
    Unstarted,
    /// The scan has returned the entries up to and including this key.
    At(Vec<u8>),
    Finished,
}

#[derive(Debug)]
struct ScanRecord {
    namespace: NamespaceId,
    requested: KeyRange,
    /// The range that is actually scanned: `requested`, less the ranges at either end in which the transaction has
    /// deleted every key.
    trimmed: KeyRange,
    reverse: bool,
    keys_only: bool,
    /// The number of writes before the scan was opened.
    writes_seen: usize,
    progress: Progress,
}

impl ScanRecord {
    /// Adds the key range that the scan has covered so far to `reads`, as read at version `at`.
    fn add_to(&self, reads: &mut ReadSet, at: SeqNo) {
        let Self { namespace, .. } = *self;
        let start = &self.requested.start;
        let end = self.requested.end.as_deref();
        match &self.progress {
            Progress::Unstarted => {}
            Progress::At(key) if self.reverse => reads.add_range(namespace, key, end, at),
            Progress::At(key) => reads.add_range(namespace, start, Some(&after(key)), at),
            Progress::Finished => reads.add_range(namespace, start, end, at),
        }
    }

    /// The bounds of the keys that follow `last` in the scan's direction; `None` if the scan's range is empty.
    fn rest<'a>(&'a self, last: Option<&'a [u8]>) -> Option<KeyBounds<'a>> {
        if self.trimmed.is_empty() {
            return None;
        }
        let start = Included(&self.trimmed.start[..]);
        let end = self.trimmed.end.as_deref().map_or(Unbounded, Excluded);
        Some(match last {
            None => (start, end),
            Some(last) if self.reverse => (start, Excluded(last)),
            Some(last) => (Excluded(last), end),
        })
    }
}

type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

#[derive(Debug)]
pub(super) struct State {
    version: SeqNo,
    now_ms: u64,
    batch: WriteBatch,
    writes: Vec<Write>,
    /// For each namespace and key, the index in `writes` of the key's last write.
    written: BTreeMap<NamespaceId, BTreeMap<Vec<u8>, usize>>,
    /// The index in `writes` after the last put. All later writes are deletes.
    puts_end: usize,
    /// The ranges in which the transaction has deleted every key. A loop that scans for the first key and deletes it
    /// would take quadratic time, because each scan steps over all earlier deletes. So later scans start after these.
    emptied: BTreeMap<NamespaceId, RangeSet>,
    /// The keys read so far. The ranges that `scans` have covered are added when the transaction ends.
    reads: ReadSet,
    scans: Vec<ScanRecord>,
    /// The transaction was committed or dropped. Its scans must not use this state any more.
    pub(super) is_ended: bool,
}

impl State {
    pub(super) fn new(version: SeqNo, now_ms: u64) -> Self {
        Self {
            version,
            now_ms,
            batch: WriteBatch::new(),
            writes: Vec::new(),
            written: BTreeMap::new(),
            puts_end: 0,
            emptied: BTreeMap::new(),
            reads: ReadSet::new(),
            scans: Vec::new(),
            is_ended: false,
        }
    }

    /// Adds a put, or a delete if there is no value. Changes nothing if it fails.
    pub(super) fn write(
        &mut self,
        namespace: NamespaceId,
        key: &[u8],
        value: Option<&[u8]>,
        expires_at_ms: Option<u64>,
    ) -> Result<()> {
        match (value, expires_at_ms) {
            (None, _) => self.batch.delete(namespace, key),
            (Some(value), None) => self.batch.put(namespace, key, value),
            (Some(value), Some(at_ms)) => self.batch.put_expiring(namespace, key, value, at_ms),
        }?;
        let live = value.filter(|_| expires_at_ms.is_none_or(|at_ms| at_ms > self.now_ms));
        // The value is the last part of an encoded operation, so it ends where the batch's buffer ends.
        let end = self.batch.buffer().len();
        let keys = self.written.entry(namespace).or_default();
        let previous = keys.insert(key.to_vec(), self.writes.len());
        self.writes.push(Write {
            value: live.map(|value| end - value.len()..end),
            expires_at_ms,
            previous,
        });
        if live.is_some() {
            self.puts_end = self.writes.len();
            if let Some(emptied) = self.emptied.get_mut(&namespace) {
                emptied.split_at(key);
            }
        }
        Ok(())
    }

    fn value_of(&self, write: &Write) -> Option<&[u8]> {
        Some(&self.batch.buffer()[write.value.clone()?])
    }

    /// The transaction's own write of `key`: `Some(Some(value))` for a put, `Some(None)` for a delete, and `None` if it
    /// has not written the key.
    pub(super) fn own_value(&self, namespace: NamespaceId, key: &[u8]) -> Option<Option<&[u8]>> {
        let number = *self.written.get(&namespace)?.get(key)?;
        Some(self.value_of(&self.writes[number]))
    }

    /// Records a read of the snapshot.
    pub(super) fn record_key(&mut self, id: NamespaceId, key: &[u8], expires_at_ms: Option<u64>) {
        self.reads.add_key(id, key, self.version);
        self.note_expiry(expires_at_ms);
    }

    pub(super) fn note_expiry(&mut self, expires_at_ms: Option<u64>) {
        if let Some(expires_at_ms) = expires_at_ms {
            self.reads.note_expiry(expires_at_ms);
        }
    }

    /// Records a new scan. Returns its number, and the options for its scan of the snapshot.
    pub(super) fn open_scan(
        &mut self,
        namespace: NamespaceId,
        mut options: ScanOptions,
    ) -> (usize, ScanOptions) {
        let requested = KeyRange {
            start: match &options.start {
                Included(key) => key.clone(),
                Excluded(key) => after(key),
                Unbounded => Vec::new(),
            },
            end: match &options.end {
                Included(key) => Some(after(key)),
                Excluded(key) => Some(key.clone()),
                Unbounded => None,
            },
        };
        let mut trimmed = requested.clone();
        if let Some(emptied) = self.emptied.get(&namespace) {
            trimmed = emptied.trim(trimmed);
            options.start = Included(trimmed.start.clone());
            options.end = trimmed.end.clone().map_or(Unbounded, Excluded);
        }
        self.scans.push(ScanRecord {
            namespace,
            requested,
            trimmed,
            reverse: options.reverse,
            keys_only: options.keys_only,
            writes_seen: self.writes.len(),
            progress: Progress::Unstarted,
        });
        (self.scans.len() - 1, options)
    }

    /// Registers a scan of the same range and the same own writes as `scan`, in the other direction.
    pub(super) fn open_opposite_scan(&mut self, scan: usize) -> usize {
        let scan = &self.scans[scan];
        let opposite = ScanRecord {
            requested: scan.requested.clone(),
            trimmed: scan.trimmed.clone(),
            reverse: !scan.reverse,
            progress: Progress::Unstarted,
            ..*scan
        };
        self.scans.push(opposite);
        self.scans.len() - 1
    }

    /// Records that the transaction has deleted every key from the start of a scan up to `key`, or up to the scan's end
    /// if `key` is `None`. Call this before [`State::record_progress`].
    pub(super) fn record_emptied(&mut self, scan: usize, key: Option<&[u8]>) {
        let scan = &self.scans[scan];
        // Record nothing if the scan has already returned a key, or if there were puts after it was opened. The scan
        // does not see those puts, so the range may not be empty.
        if !matches!(scan.progress, Progress::Unstarted) || scan.writes_seen < self.puts_end {
            return;
        }
        let mut range = scan.trimmed.clone();
        match key {
            Some(key) if scan.reverse => range.start = after(key),
            Some(key) => range.end = Some(key.to_vec()),
            None => {}
        }
        self.emptied.entry(scan.namespace).or_default().add(range);
    }

    /// Records that a scan returns `key`, or reports its end.
    pub(super) fn record_progress(&mut self, scan: usize, key: Option<&[u8]>) {
        match (&mut self.scans[scan].progress, key) {
            (Progress::At(last), Some(key)) => key.clone_into(last),
            (progress, Some(key)) => *progress = Progress::At(key.to_vec()),
            (progress, None) => *progress = Progress::Finished,
        }
    }

    /// The transaction's next own write that a scan sees after the key `last`, or its first if `last` is `None`. `last`
    /// must be within the scan's range.
    pub(super) fn next_own(&self, scan: usize, last: Option<&[u8]>) -> Option<OwnEntry> {
        let scan = &self.scans[scan];
        let keys = self.written.get(&scan.namespace)?;
        let keys = keys.range::<[u8], _>(scan.rest(last)?);
        let mut seen = keys.filter_map(|(key, &newest)| {
            let mut number = newest;
            while number >= scan.writes_seen {
                number = self.writes[number].previous?;
            }
            Some((key, &self.writes[number]))
        });
        let (key, write) = if scan.reverse {
            seen.next_back()?
        } else {
            seen.next()?
        };
        let copy = |value: &[u8]| if scan.keys_only { &[] } else { value }.to_vec();
        Some(OwnEntry {
            key: key.clone(),
            value: self.value_of(write).map(copy),
            expires_at_ms: write.expires_at_ms,
        })
    }

    /// Ends the transaction. Returns its writes as a batch that can be written only if its reads are unchanged.
    pub(super) fn end(&mut self) -> WriteBatch {
        self.is_ended = true;
        let mut batch = std::mem::take(&mut self.batch);
        if !batch.is_empty() {
            for scan in &self.scans {
                scan.add_to(&mut self.reads, self.version);
            }
            batch.require_unchanged(std::mem::take(&mut self.reads));
        }
        batch
    }
}
