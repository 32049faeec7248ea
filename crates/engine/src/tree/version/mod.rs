//! Versions: immutable descriptions of a tree's files, and how changes to them are made durable.
//!
//! A [`Version`] lists one namespace's SSTables by level, and the blob files that they refer to. It never changes, so
//! readers may hold an `Arc` of it indefinitely. A flush or compaction describes its effect as a
//! [`VersionEdit`](crate::tree::version::edit::VersionEdit). [`crate::tree::version::set::VersionSet`] logs the edit to
//! the manifest ([`crate::tree::version::manifest`]), then applies it and publishes the next version.
//!
//! # Invariants of a version ([`Version::check`])
//!
//! * L0: files are ordered newest first. Two files whose key ranges overlap have disjoint ranges of sequence numbers,
//!   so the first file that has a key has its newest entry.
//! * L1 and below: files are in key order and do not overlap. Within a level, all entries of a user key are in one
//!   file.
//! * For every user key, each entry in a level is newer than every entry in a deeper level. (The metadata cannot show
//!   this; `compaction::pick` maintains it.)
//! * Every blob file that an SSTable refers to is in the version. The edit that removes the last reference to a blob
//!   file also removes the file from the version.
//!
//! # File lifecycle
//!
//! Successive versions share files through `Arc`. An edit that removes a file marks it obsolete once the manifest no
//! longer needs it. Dropping the last version that has the file calls the [`Purger`], which deletes it. A crash in
//! between leaves an orphan, which recovery detects because no version lists it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Acquire, Ordering::Release};
use std::sync::{Arc, OnceLock};

pub(crate) use self::disk_bytes::DiskBytes;
use crate::base::key::{FileId, SeqNo, window};
use crate::base::options::LEVELS;
use crate::table::range_del::RangeTombstones;
use crate::table::sstable::{self, ExpiryHistogram, Properties};

mod disk_bytes;
pub mod edit;
pub mod manifest;
mod replay;
pub mod set;

/// Which kind of data file a number belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileClass {
    /// An SSTable.
    Sstable,
    /// A blob file.
    Blob,
}

/// Called for an obsolete file once nothing refers to it. Runs inside a drop on any thread, so it must only queue the
/// deletion.
pub type Purger = Arc<dyn Fn(FileId, FileClass) + Send + Sync>;

/// An SSTable's references to one blob file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobRef {
    /// The blob file.
    pub file: FileId,
    /// Number of referenced values.
    pub count: u64,
    /// Bytes referenced, measured like [`BlobMeta::value_bytes`].
    pub bytes: u64,
}

/// An SSTable's metadata in the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileMeta {
    /// The file number.
    pub id: FileId,
    /// File size, in bytes.
    pub file_bytes: u64,
    /// Keys and values before compression, in bytes.
    pub raw_bytes: u64,
    /// Number of entries, including point tombstones but not range tombstones.
    pub entry_count: u64,
    /// Number of entries that are tombstones.
    pub tombstone_count: u64,
    /// Number of range tombstones.
    pub range_tombstone_count: u64,
    /// The smallest user key of an entry or start of a range tombstone.
    pub smallest: Box<[u8]>,
    /// The greatest user key of an entry or end of a range tombstone.
    pub largest: Box<[u8]>,
    /// Whether `largest` is exclusive, because it is the end of a range tombstone.
    pub largest_exclusive: bool,
    /// The smallest sequence number, including range tombstones.
    pub min_seqno: SeqNo,
    /// The greatest sequence number, including range tombstones.
    pub max_seqno: SeqNo,
    /// References to blob files, by ascending file number.
    pub blob_refs: Vec<BlobRef>,
    /// Expiry histogram of the entries, if known; see [`LevelFile::expiry`].
    pub expiry: Option<ExpiryHistogram>,
}

impl FileMeta {
    /// Builds the metadata from a table's properties and range tombstones.
    pub(crate) fn of_table(
        id: FileId,
        file_bytes: u64,
        properties: &Properties,
        tombstones: &RangeTombstones,
    ) -> Self {
        let raw: Vec<_> = tombstones
            .iter_raw()
            .map(|tombstone| tombstone.to_owned())
            .collect();
        let (smallest, largest, largest_exclusive) = sstable::writer::bounds(properties, &raw);
        let (min_seqno, max_seqno) = properties.seqnos.unwrap_or_default();
        let refs = properties.blob_refs.iter();
        Self {
            id,
            file_bytes,
            raw_bytes: properties
                .raw_key_bytes
                .saturating_add(properties.raw_value_bytes),
            entry_count: properties.entry_count(),
            tombstone_count: properties.tombstone_count(),
            range_tombstone_count: properties.range_tombstone_count,
            smallest: smallest.into(),
            largest: largest.into(),
            largest_exclusive,
            min_seqno,
            max_seqno,
            blob_refs: refs
                .map(|&(file, count, bytes)| BlobRef { file, count, bytes })
                .collect(),
            expiry: properties.known_expiry(),
        }
    }

    /// Whether both describe the same table. Ignores `expiry`, which may be known in only one of them.
    pub fn is_same_table(&self, other: &Self) -> bool {
        let without_expiry = |meta: &Self| Self {
            expiry: None,
            ..meta.clone()
        };
        without_expiry(self) == without_expiry(other)
    }

    /// Bytes of keys and values, including values in blob files.
    pub fn value_bytes(&self) -> u64 {
        let blobs = self.blob_refs.iter().map(|blob| blob.bytes);
        blobs.fold(self.raw_bytes, u64::saturating_add)
    }

    /// Whether every key of the file is before `key`.
    #[inline]
    pub fn ends_before(&self, key: &[u8]) -> bool {
        match self.largest[..].cmp(key) {
            Ordering::Less => true,
            Ordering::Equal => self.largest_exclusive,
            Ordering::Greater => false,
        }
    }

    /// Whether the file's key range contains `key`.
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        self.smallest[..] <= *key && !self.ends_before(key)
    }

    /// Whether the two key ranges have a key in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        !self.ends_before(&other.smallest) && !other.ends_before(&self.smallest)
    }

    /// Whether all sequence numbers of `self` are greater than those of `older`.
    pub fn is_newer_than(&self, older: &Self) -> bool {
        self.min_seqno > older.max_seqno
    }

    /// Number of point and range tombstones.
    pub fn tombstones(&self) -> u64 {
        self.tombstone_count
            .saturating_add(self.range_tombstone_count)
    }

    /// Checks that the fields are consistent with each other.
    pub fn check(&self) -> Result<(), String> {
        let wrong = |what: &str| Err(format!("SSTable {}: {what}", self.id));
        match self.smallest.cmp(&self.largest) {
            Ordering::Greater => return wrong("the smallest key is after the largest"),
            Ordering::Equal if self.largest_exclusive => return wrong("the key range is empty"),
            _ => {}
        }
        if self.min_seqno > self.max_seqno || self.max_seqno > SeqNo::MAX {
            return wrong("impossible sequence numbers");
        }
        if self.tombstone_count > self.entry_count {
            return wrong("more tombstones than entries");
        }
        if self
            .blob_refs
            .windows(2)
            .any(|pair| pair[0].file >= pair[1].file)
        {
            return wrong("blob references out of order");
        }
        Ok(())
    }
}

/// A blob file's metadata in the manifest. The amount of garbage is not stored; it is derived from the references of
/// the live SSTables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobMeta {
    /// The file number.
    pub id: FileId,
    /// File size, in bytes.
    pub file_bytes: u64,
    /// Number of values written to it.
    pub value_count: u64,
    /// Bytes of those values.
    pub value_bytes: u64,
}

/// A range of user keys. `end` is inclusive for most files, and exclusive for user-supplied ranges and for files that
/// end with a range tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key.
    pub start: Vec<u8>,
    /// The upper bound; `None` if unbounded.
    pub end: Option<Vec<u8>>,
    /// Whether `end` is exclusive.
    pub end_exclusive: bool,
}

impl KeyRange {
    /// Every key.
    pub fn all() -> Self {
        Self {
            start: Vec::new(),
            end: None,
            end_exclusive: false,
        }
    }

    /// The range from `start` (inclusive) to `end` (exclusive). `None` means unbounded.
    pub fn of_user(start: Option<&[u8]>, end: Option<&[u8]>) -> Self {
        Self {
            start: start.unwrap_or_default().to_vec(),
            end: end.map(<[u8]>::to_vec),
            end_exclusive: end.is_some(),
        }
    }

    /// The range of an SSTable.
    pub fn of_file(meta: &FileMeta) -> Self {
        Self {
            start: meta.smallest.to_vec(),
            end: Some(meta.largest.to_vec()),
            end_exclusive: meta.largest_exclusive,
        }
    }

    /// Whether every key of the range is before `key`.
    pub fn ends_before(&self, key: &[u8]) -> bool {
        match &self.end {
            None => false,
            Some(end) => match end[..].cmp(key) {
                Ordering::Less => true,
                Ordering::Equal => self.end_exclusive,
                Ordering::Greater => false,
            },
        }
    }

    /// Whether the two have a key in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        !self.ends_before(&other.start) && !other.ends_before(&self.start)
    }

    /// Whether this range overlaps the file's key range.
    pub fn overlaps_file(&self, meta: &FileMeta) -> bool {
        !self.ends_before(&meta.smallest) && !meta.ends_before(&self.start)
    }

    /// Whether this range contains the file's whole key range.
    pub fn contains_file(&self, meta: &FileMeta) -> bool {
        self.start[..] <= meta.smallest[..]
            && match &self.end {
                None => true,
                Some(end) => match end[..].cmp(&meta.largest) {
                    Ordering::Greater => true,
                    Ordering::Equal => !self.end_exclusive || meta.largest_exclusive,
                    Ordering::Less => false,
                },
            }
    }

    /// Extends this range to contain the file's key range.
    pub fn extend(&mut self, meta: &FileMeta) {
        if meta.smallest[..] < self.start[..] {
            self.start = meta.smallest.to_vec();
        }
        if !self.contains_file(meta) {
            self.end = Some(meta.largest.to_vec());
            self.end_exclusive = meta.largest_exclusive;
        }
    }

    /// The smallest range that contains all the files; `None` if there are none.
    pub fn hull<'a>(files: impl IntoIterator<Item = &'a FileMeta>) -> Option<Self> {
        let mut files = files.into_iter();
        let mut hull = Self::of_file(files.next()?);
        files.for_each(|meta| hull.extend(meta));
        Some(hull)
    }
}

/// Maximum number of range tombstone fragments that a `LevelFile` caches.
const MAX_CACHED_FRAGMENTS: usize = 4096;

/// An SSTable that belongs to one or more versions. `T` is its reader type; see [`LevelFile::table`].
pub struct LevelFile<T = ()> {
    /// The file's metadata in the manifest.
    pub meta: FileMeta,
    /// Set while the file is an input of a running compaction, so that no other compaction picks it.
    /// `compaction::run` sets and clears it under the work lock.
    pub being_compacted: AtomicBool,
    table: OnceLock<T>,
    /// Expiry histogram computed later, if the manifest has none.
    expiry: OnceLock<ExpiryHistogram>,
    /// The file's range tombstones, cached once the table has been opened, unless there are too many.
    range_tombstones: OnceLock<Arc<RangeTombstones>>,
    /// See [`LevelFile::covered_bytes`].
    covered_bytes: AtomicU64,
    /// See [`LevelFile::hidden_bytes`].
    hidden_bytes: OnceLock<DiskBytes>,
    /// See [`LevelFile::old_version_bytes`].
    old_version_bytes: OnceLock<u64>,
    /// See [`LevelFile::has_other_compression`].
    has_other_compression: OnceLock<bool>,
    /// The approximate number of times that scans have skipped an expired entry of this file.
    pub(crate) skipped_expired: AtomicU64,
    /// Set once skipping the file's expired entries has cost scans as much as rewriting the file would.
    pub(crate) slows_scans: AtomicBool,
    /// Whether a checkpoint has the file too, so that rewriting it frees nothing. Kept current while space is short.
    pub(crate) is_shared: AtomicBool,
    obsolete: AtomicBool,
    purger: Option<Purger>,
}

impl<T> LevelFile<T> {
    /// Creates the file's handle. `purger` is called once the file is obsolete and unused.
    pub fn new(meta: FileMeta, purger: Option<Purger>) -> Self {
        Self {
            meta,
            being_compacted: AtomicBool::new(false),
            table: OnceLock::new(),
            expiry: OnceLock::new(),
            range_tombstones: OnceLock::new(),
            covered_bytes: AtomicU64::new(0),
            hidden_bytes: OnceLock::new(),
            old_version_bytes: OnceLock::new(),
            has_other_compression: OnceLock::new(),
            skipped_expired: AtomicU64::new(0),
            slows_scans: AtomicBool::new(false),
            is_shared: AtomicBool::new(false),
            obsolete: AtomicBool::new(false),
            purger,
        }
    }

    /// Returns the table's reader, if it has been opened. Costs one atomic load.
    #[inline]
    pub fn table(&self) -> Option<&T> {
        self.table.get()
    }

    /// Returns the table's reader, creating it with `open` on first use. If two threads race, both may call `open` and
    /// one result is dropped.
    pub fn table_or_open<E>(&self, open: impl FnOnce(&FileMeta) -> Result<T, E>) -> Result<&T, E> {
        if let Some(table) = self.table.get() {
            return Ok(table);
        }
        let table = open(&self.meta)?;
        Ok(self.table.get_or_init(|| table))
    }

    /// Returns the expiry histogram. `None` for a table from an older build that has not been examined yet.
    pub fn expiry(&self) -> Option<&ExpiryHistogram> {
        self.meta.expiry.as_ref().or_else(|| self.expiry.get())
    }

    /// Sets the expiry histogram if it is not known yet.
    pub fn set_expiry(&self, expiry: ExpiryHistogram) {
        // If another thread was first, it computed the same value.
        let _ = self.expiry.set(expiry);
    }

    /// Returns the metadata to write to a new manifest, including an expiry histogram computed later.
    pub fn described(&self) -> FileMeta {
        FileMeta {
            expiry: self.expiry().cloned(),
            ..self.meta.clone()
        }
    }

    /// Whether the file has only tombstones and expired entries at time `now_ms`.
    pub fn is_gone_at(&self, now_ms: u64) -> bool {
        let dead = |expiry: &ExpiryHistogram| {
            expiry.last_ms() <= now_ms
                && expiry.count.saturating_add(self.meta.tombstone_count) >= self.meta.entry_count
        };
        self.expiry().is_some_and(dead)
    }

    /// Bytes of keys and values that have expired at `now_ms`, including values in blob files.
    pub fn expired_bytes(&self, now_ms: u64) -> u64 {
        self.expiry().map_or(0, |expiry| expiry.bytes_at(now_ms))
    }

    /// Returns the cached range tombstones, if any. Files that they cover can be dropped without being read.
    pub fn range_tombstones(&self) -> Option<&RangeTombstones> {
        self.range_tombstones.get().map(|set| &**set)
    }

    /// Caches the file's range tombstones in memory, unless there are too many.
    pub fn set_range_tombstones(&self, set: &Arc<RangeTombstones>) {
        if !set.is_empty() && set.len() <= MAX_CACHED_FRAGMENTS {
            self.range_tombstones.get_or_init(|| Arc::clone(set));
        }
    }

    /// Estimated bytes that this file's range tombstones delete in older files that they cover only partly.
    pub fn covered_bytes(&self) -> u64 {
        self.covered_bytes.load(Acquire)
    }

    /// Sets [`LevelFile::covered_bytes`].
    pub fn set_covered_bytes(&self, bytes: u64) {
        self.covered_bytes.store(bytes, Release);
    }

    /// Estimated bytes of older files that this file's entries and range tombstones make obsolete. `None` until
    /// `compaction::survey` has sampled the file.
    pub(crate) fn hidden_bytes(&self) -> Option<DiskBytes> {
        self.hidden_bytes.get().copied()
    }

    /// Sets [`LevelFile::hidden_bytes`], unless it is known.
    pub(crate) fn set_hidden_bytes(&self, bytes: DiskBytes) {
        self.hidden_bytes.get_or_init(|| bytes);
    }

    /// Estimated bytes on disk of the file's old versions: all but the newest version of each key. `None` until
    /// `compaction::survey` has measured them.
    pub(crate) fn old_version_bytes(&self) -> Option<u64> {
        self.old_version_bytes.get().copied()
    }

    /// Sets [`LevelFile::old_version_bytes`], unless it is known.
    pub(crate) fn set_old_version_bytes(&self, bytes: u64) {
        self.old_version_bytes.get_or_init(|| bytes);
    }

    /// Whether the file's compression differs from the one configured for the last level. `None` until
    /// `compaction::survey` has checked.
    pub(crate) fn has_other_compression(&self) -> Option<bool> {
        self.has_other_compression.get().copied()
    }

    /// Sets [`LevelFile::has_other_compression`], unless it is known.
    pub(crate) fn set_other_compression(&self, is_other: bool) {
        self.has_other_compression.get_or_init(|| is_other);
    }

    /// Whether the file is an input of a running compaction.
    pub fn is_being_compacted(&self) -> bool {
        self.being_compacted.load(Acquire)
    }

    /// Marks the file for deletion once the last reference to it is dropped.
    pub fn mark_obsolete(&self) {
        self.obsolete.store(true, Release);
    }

    /// Whether [`LevelFile::mark_obsolete`] was called.
    pub fn is_obsolete(&self) -> bool {
        self.obsolete.load(Acquire)
    }
}

impl<T> Drop for LevelFile<T> {
    fn drop(&mut self) {
        // Drop the reader first, so that the file is closed before it is deleted.
        self.table.take();
        if *self.obsolete.get_mut()
            && let Some(purger) = &self.purger
        {
            purger(self.meta.id, FileClass::Sstable);
        }
    }
}

impl<T> fmt::Debug for LevelFile<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = if self.meta.largest_exclusive {
            ')'
        } else {
            ']'
        };
        write!(
            f,
            "{}[{:?}, {:?}{end} {}..={}",
            self.meta.id,
            self.meta.smallest.escape_ascii().to_string(),
            self.meta.largest.escape_ascii().to_string(),
            self.meta.min_seqno,
            self.meta.max_seqno
        )
    }
}

/// A blob file that belongs to one or more versions. `B` is its reader type.
pub struct BlobFile<B = ()> {
    /// The file's metadata in the manifest.
    pub meta: BlobMeta,
    /// As [`LevelFile::is_shared`].
    pub(crate) is_shared: AtomicBool,
    reader: OnceLock<B>,
    obsolete: AtomicBool,
    purger: Option<Purger>,
}

impl<B> BlobFile<B> {
    /// Creates the file's handle. `purger` is called once the file is obsolete and unused.
    pub fn new(meta: BlobMeta, purger: Option<Purger>) -> Self {
        Self {
            meta,
            is_shared: AtomicBool::new(false),
            reader: OnceLock::new(),
            obsolete: AtomicBool::new(false),
            purger,
        }
    }

    /// Returns the file's reader, creating it with `open` on first use. If two threads race, both may call `open` and
    /// one result is dropped.
    pub fn reader_or_open<E>(&self, open: impl FnOnce(&BlobMeta) -> Result<B, E>) -> Result<&B, E> {
        if let Some(reader) = self.reader.get() {
            return Ok(reader);
        }
        let reader = open(&self.meta)?;
        Ok(self.reader.get_or_init(|| reader))
    }

    /// Marks the file for deletion once the last reference to it is dropped.
    pub fn mark_obsolete(&self) {
        self.obsolete.store(true, Release);
    }
}

impl<B> Drop for BlobFile<B> {
    fn drop(&mut self) {
        self.reader.take();
        if *self.obsolete.get_mut()
            && let Some(purger) = &self.purger
        {
            purger(self.meta.id, FileClass::Blob);
        }
    }
}

impl<B> fmt::Debug for BlobFile<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.meta.fmt(f)
    }
}

/// A blob file with its reference counts in one version.
pub struct BlobState<B = ()> {
    /// The file.
    pub file: Arc<BlobFile<B>>,
    /// Number of SSTables of the version that refer to it.
    pub table_count: u64,
    /// Number of values that SSTables of the version refer to.
    pub live_count: u64,
    /// Bytes of those values.
    pub live_bytes: u64,
}

impl<B> BlobState<B> {
    fn new(file: Arc<BlobFile<B>>) -> Self {
        Self {
            file,
            table_count: 0,
            live_count: 0,
            live_bytes: 0,
        }
    }

    /// Bytes of values that no SSTable refers to.
    pub fn garbage_bytes(&self) -> u64 {
        self.file.meta.value_bytes.saturating_sub(self.live_bytes)
    }

    /// The share of the value bytes that is garbage, 0 to 1.
    pub fn garbage_ratio(&self) -> f64 {
        let total = self.file.meta.value_bytes;
        if total == 0 {
            0.0
        } else {
            self.garbage_bytes() as f64 / total as f64
        }
    }
}

impl<B> Clone for BlobState<B> {
    fn clone(&self) -> Self {
        Self {
            file: self.file.clone(),
            ..*self
        }
    }
}

impl<B> fmt::Debug for BlobState<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} live {}/{}",
            self.file, self.live_count, self.live_bytes
        )
    }
}

/// The files of one level, with a search index over their bounds.
///
/// All file bounds of the level start with the prefix `common`. For each file, `ends` holds the next eight bytes of its
/// largest key as an order-preserving integer, and `starts` those of its smallest key. A search uses these dense arrays
/// and compares full keys only to break ties.
pub struct Level<T = ()> {
    files: Vec<Arc<LevelFile<T>>>,
    common: Box<[u8]>,
    ends: Box<[u64]>,
    starts: Box<[u64]>,
    bytes: u64,
    max_seqno: SeqNo,
    has_range_tombstones: bool,
    sorted: bool,
}

/// Up to this many files, a branch-free linear count is faster than a binary search, whose branches are mispredicted.
const LINEAR_SEARCH_MAX: usize = 32;

/// Compares two byte strings of equal length, which are usually short and equal.
///
/// Avoids slice comparison where possible. The C library's `memcmp` uses a masked 32-byte load, which took about 80 ns
/// on an EPYC for the dangling pointer of an empty slice.
#[inline]
fn cmp_prefixes(a: &[u8], b: &[u8]) -> Ordering {
    match (a.last_chunk::<8>(), b.last_chunk::<8>()) {
        (Some(end_a), Some(end_b)) if a.len() <= 16 => {
            let same_end = u64::from_le_bytes(*end_a) == u64::from_le_bytes(*end_b);
            if same_end && window(a, 0) == window(b, 0) {
                return Ordering::Equal;
            }
            a.cmp(b)
        }
        (None, None) => window(a, 0).cmp(&window(b, 0)),
        _ => a.cmp(b),
    }
}

impl<T> Level<T> {
    /// Builds level `number`, sorting the files: newest first in L0, by key in other levels.
    fn new(number: usize, mut files: Vec<Arc<LevelFile<T>>>) -> Self {
        let bytes = files
            .iter()
            .map(|f| f.meta.file_bytes)
            .fold(0, u64::saturating_add);
        let has_range_tombstones = files.iter().any(|f| f.meta.range_tombstone_count > 0);
        let max_seqno = files.iter().map(|f| f.meta.max_seqno).max();
        let max_seqno = max_seqno.unwrap_or_default();
        if number == 0 {
            files.sort_by_key(|file| std::cmp::Reverse((file.meta.max_seqno, file.meta.id)));
            return Self {
                files,
                common: [].into(),
                ends: [].into(),
                starts: [].into(),
                bytes,
                max_seqno,
                has_range_tombstones,
                sorted: false,
            };
        }
        files.sort_by(|a, b| a.meta.smallest.cmp(&b.meta.smallest));
        let common: Box<[u8]> = match (files.first(), files.last()) {
            (Some(first), Some(last)) => {
                let (a, b) = (&first.meta.smallest, &last.meta.largest);
                let len = a.iter().zip(b.iter()).take_while(|(x, y)| x == y).count();
                a[..len].into()
            }
            _ => [].into(),
        };
        let prefix_of = |key: &[u8]| window(key, common.len());
        let ends = files.iter().map(|f| prefix_of(&f.meta.largest)).collect();
        let starts = files.iter().map(|f| prefix_of(&f.meta.smallest));
        let starts = starts.collect();
        Self {
            files,
            common,
            ends,
            starts,
            bytes,
            max_seqno,
            has_range_tombstones,
            sorted: true,
        }
    }

    /// The files: L0 newest first, other levels by key.
    #[inline]
    pub fn files(&self) -> &[Arc<LevelFile<T>>] {
        &self.files
    }

    /// Number of files.
    pub fn len(&self) -> usize {
        self.files.len()
    }

    /// Whether there is no file.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Total size of the files on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the files are in key order and do not overlap. True for every level except L0.
    pub fn is_sorted(&self) -> bool {
        self.sorted
    }

    /// The greatest sequence number in the files; zero if there are none.
    pub(crate) fn max_seqno(&self) -> SeqNo {
        self.max_seqno
    }

    /// Whether any of the files holds range tombstones.
    #[inline]
    pub fn has_range_tombstones(&self) -> bool {
        self.has_range_tombstones
    }

    /// The position of the first file that does not end before `key`. REQUIRES: not L0.
    #[inline]
    pub fn position(&self, key: &[u8]) -> usize {
        match self.look_up(key) {
            Ok((low, wanted)) => self.break_ties(low, wanted, key),
            Err(outside) => outside,
        }
    }

    /// The first step of a search for `key`. Reads the key's eight bytes after `common` as an integer. Returns how many
    /// values in `ends` are below that integer, and the integer. A key that does not start with `common` sorts before
    /// or after all files; `Err` then holds its final position.
    #[inline]
    fn look_up(&self, key: &[u8]) -> Result<(usize, u64), usize> {
        debug_assert!(self.sorted || self.files.is_empty());
        let head = key.len().min(self.common.len());
        match cmp_prefixes(&key[..head], &self.common[..head]) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.files.len()),
            // A proper prefix of `common` sorts before every file bound.
            Ordering::Equal if key.len() < self.common.len() => return Err(0),
            Ordering::Equal => {}
        }
        let wanted = window(key, head);
        let low = if self.ends.len() <= LINEAR_SEARCH_MAX {
            self.ends.iter().filter(|&&end| end < wanted).count()
        } else {
            self.ends.partition_point(|&end| end < wanted)
        };
        Ok((low, wanted))
    }

    /// The second step of a search, given the result of `look_up`. Returns the position of the first file that does not
    /// end before `key`. Compares full keys only for the files whose `ends` value equals `wanted`. No `ends` value from
    /// `low` on may be below `wanted`.
    #[inline]
    fn break_ties(&self, low: usize, wanted: u64, key: &[u8]) -> usize {
        if self.ends.get(low) != Some(&wanted) {
            return low;
        }
        let equal = self.ends[low..].partition_point(|&end| end == wanted);
        low + self.files[low..low + equal].partition_point(|f| f.meta.ends_before(key))
    }

    /// Returns the file whose key range contains `key`. REQUIRES: not L0.
    #[inline]
    pub fn find(&self, key: &[u8]) -> Option<&Arc<LevelFile<T>>> {
        if self.files.is_empty() {
            return None;
        }
        let (low, wanted) = match self.look_up(key) {
            Ok(found) => found,
            Err(outside) => {
                let file = self.files.get(outside)?;
                return (file.meta.smallest[..] <= *key).then_some(file);
            }
        };
        let at = self.break_ties(low, wanted, key);
        let file = self.files.get(at)?;
        let starts = match self.starts[at].cmp(&wanted) {
            Ordering::Equal => file.meta.smallest[..] <= *key,
            order => order.is_lt(),
        };
        starts.then_some(file)
    }

    /// The positions of the files that overlap `range`. REQUIRES: not L0.
    pub fn overlapping(&self, range: &KeyRange) -> Range<usize> {
        let start = self.position(&range.start);
        let count = self.files[start..].partition_point(|f| !range.ends_before(&f.meta.smallest));
        start..start + count
    }
}

impl<T> fmt::Debug for Level<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.files).finish()
    }
}

/// An immutable list of one namespace's SSTables and blob files.
pub struct Version<T = (), B = ()> {
    levels: [Arc<Level<T>>; LEVELS],
    blobs: Arc<[BlobState<B>]>,
}

impl<T, B> Version<T, B> {
    /// A tree without files.
    pub fn empty() -> Self {
        Self {
            levels: std::array::from_fn(|number| Arc::new(Level::new(number, Vec::new()))),
            blobs: Arc::new([]),
        }
    }

    /// The levels, L0 first.
    #[inline]
    pub fn levels(&self) -> &[Arc<Level<T>>; LEVELS] {
        &self.levels
    }

    /// The files of level `number`: L0 newest first, other levels by key.
    #[inline]
    pub fn files(&self, number: usize) -> &[Arc<LevelFile<T>>] {
        &self.levels[number].files
    }

    /// All SSTables, with their levels.
    pub fn all_files(&self) -> impl Iterator<Item = (usize, &Arc<LevelFile<T>>)> {
        self.levels
            .iter()
            .enumerate()
            .flat_map(|(n, level)| level.files.iter().map(move |f| (n, f)))
    }

    /// The blob files, by ascending number.
    pub fn blobs(&self) -> &[BlobState<B>] {
        &self.blobs
    }

    /// The blob file with this number.
    pub fn blob(&self, id: FileId) -> Option<&Arc<BlobFile<B>>> {
        let at = self
            .blobs
            .binary_search_by_key(&id, |blob| blob.file.meta.id)
            .ok()?;
        Some(&self.blobs[at].file)
    }

    /// The files of a level that overlap `range`, in the level's order.
    pub fn overlapping(&self, number: usize, range: &KeyRange) -> Vec<Arc<LevelFile<T>>> {
        let level = &self.levels[number];
        if number == 0 {
            level
                .files
                .iter()
                .filter(|f| range.overlaps_file(&f.meta))
                .cloned()
                .collect()
        } else {
            level.files[level.overlapping(range)].to_vec()
        }
    }

    /// Bytes of all SSTables on disk.
    pub fn table_bytes(&self) -> u64 {
        self.levels
            .iter()
            .map(|level| level.bytes)
            .fold(0, u64::saturating_add)
    }

    /// Bytes of all blob files on disk.
    pub fn blob_bytes(&self) -> u64 {
        self.blobs
            .iter()
            .map(|b| b.file.meta.file_bytes)
            .fold(0, u64::saturating_add)
    }

    /// Whether there is no file.
    pub fn is_empty(&self) -> bool {
        self.levels.iter().all(|level| level.is_empty())
    }

    /// Checks the version invariants that the metadata can show: file order, overlap and uniqueness.
    pub fn check(&self) -> Result<(), String> {
        let mut ids = std::collections::BTreeSet::new();
        for (number, file) in self.all_files() {
            file.meta.check()?;
            if !ids.insert(file.meta.id) {
                return Err(format!(
                    "SSTable {} is in the tree twice (L{number})",
                    file.meta.id
                ));
            }
        }
        for number in 0..LEVELS {
            self.check_level(number)?;
        }
        Ok(())
    }

    fn check_level(&self, number: usize) -> Result<(), String> {
        let files = &self.levels[number].files;
        let clash = |a: &LevelFile<T>, b: &LevelFile<T>| {
            Err(format!("L{number}: SSTables {a:?} and {b:?} overlap"))
        };
        if number == 0 {
            for (i, newer) in files.iter().enumerate() {
                for older in &files[i + 1..] {
                    if !newer.meta.is_newer_than(&older.meta) && newer.meta.overlaps(&older.meta) {
                        return clash(newer, older);
                    }
                }
            }
            return Ok(());
        }
        for pair in files.windows(2) {
            if !pair[0].meta.ends_before(&pair[1].meta.smallest) {
                return clash(&pair[0], &pair[1]);
            }
        }
        Ok(())
    }
}

impl<T, B> fmt::Debug for Version<T, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        for (number, level) in self
            .levels
            .iter()
            .enumerate()
            .filter(|(_, l)| !l.is_empty())
        {
            map.entry(&format_args!("L{number}"), level);
        }
        map.entry(&"blobs", &self.blobs).finish()
    }
}

/// Builds the next version from a base version. Remove and add files, then call [`VersionBuilder::finish`] to sort and
/// validate. Unchanged levels are shared with the base.
pub struct VersionBuilder<T = (), B = ()> {
    base: Arc<Version<T, B>>,
    levels: [Option<BTreeMap<FileId, Arc<LevelFile<T>>>>; LEVELS],
    blobs: Option<BTreeMap<FileId, BlobState<B>>>,
    removed: BTreeMap<FileId, Arc<LevelFile<T>>>,
    purger: Option<Purger>,
}

/// The result of [`VersionBuilder::finish`].
pub struct Built<T = (), B = ()> {
    /// The next version.
    pub version: Version<T, B>,
    /// SSTables that are not in the new version.
    pub removed: Vec<Arc<LevelFile<T>>>,
    /// Blob files that are not in the new version.
    pub removed_blobs: Vec<Arc<BlobFile<B>>>,
}

impl<T, B> VersionBuilder<T, B> {
    /// Starts from `base`. Added files get `purger`.
    pub fn new(base: Arc<Version<T, B>>, purger: Option<Purger>) -> Self {
        Self {
            base,
            levels: std::array::from_fn(|_| None),
            blobs: None,
            removed: BTreeMap::new(),
            purger,
        }
    }

    fn level(&mut self, number: usize) -> &mut BTreeMap<FileId, Arc<LevelFile<T>>> {
        self.levels[number].get_or_insert_with(|| {
            self.base.levels[number]
                .files
                .iter()
                .map(|f| (f.meta.id, f.clone()))
                .collect()
        })
    }

    fn blobs(&mut self) -> &mut BTreeMap<FileId, BlobState<B>> {
        self.blobs.get_or_insert_with(|| {
            self.base
                .blobs
                .iter()
                .map(|b| (b.file.meta.id, b.clone()))
                .collect()
        })
    }

    /// Removes a file from a level.
    pub fn remove_file(&mut self, number: usize, id: FileId) -> Result<(), String> {
        if number >= LEVELS {
            return Err(format!("there is no level {number}"));
        }
        match self.level(number).remove(&id) {
            Some(file) => {
                self.removed.insert(id, file);
                Ok(())
            }
            None => Err(format!(
                "SSTable {id} is not in L{number}, so it cannot be removed"
            )),
        }
    }

    /// Adds a file to a level. A file that this builder removed earlier is moved.
    pub fn add_file(&mut self, number: usize, meta: FileMeta) -> Result<(), String> {
        if number >= LEVELS {
            return Err(format!("there is no level {number}"));
        }
        meta.check()?;
        let id = meta.id;
        let is_in_level = |n: usize| match &self.levels[n] {
            Some(files) => files.contains_key(&id),
            None => self.base.levels[n].files.iter().any(|f| f.meta.id == id),
        };
        if let Some(n) = (0..LEVELS).find(|&n| is_in_level(n)) {
            return Err(format!("SSTable {id} is already in L{n}"));
        }
        let file = match self.removed.remove(&id) {
            Some(file) if file.meta.is_same_table(&meta) => file,
            Some(_) => return Err(format!("SSTable {id} was moved with different metadata")),
            None => Arc::new(LevelFile::new(meta, self.purger.clone())),
        };
        self.level(number).insert(id, file);
        Ok(())
    }

    /// Adds a blob file.
    pub fn add_blob(&mut self, meta: BlobMeta) -> Result<(), String> {
        let (id, purger) = (meta.id, self.purger.clone());
        let blobs = self.blobs();
        if blobs.contains_key(&id) {
            return Err(format!("blob file {id} already exists"));
        }
        blobs.insert(id, BlobState::new(Arc::new(BlobFile::new(meta, purger))));
        Ok(())
    }

    /// Sorts the levels, counts blob references and validates the result. An error describes the inconsistency.
    pub fn finish(mut self) -> Result<Built<T, B>, String> {
        let mut levels = self.base.levels.clone();
        let touched: Vec<usize> = (0..LEVELS).filter(|&n| self.levels[n].is_some()).collect();
        for &number in &touched {
            let files = self.levels[number].take().unwrap_or_default();
            levels[number] = Arc::new(Level::new(number, files.into_values().collect()));
        }
        let mut version = Version {
            levels,
            blobs: self.base.blobs.clone(),
        };
        for number in touched {
            version.check_level(number)?;
        }
        let removed_blobs = self.finish_blobs(&mut version)?;
        Ok(Built {
            version,
            removed: self.removed.into_values().collect(),
            removed_blobs,
        })
    }

    fn finish_blobs(
        &mut self,
        version: &mut Version<T, B>,
    ) -> Result<Vec<Arc<BlobFile<B>>>, String> {
        if self.blobs.is_none() && self.base.blobs.is_empty() {
            if let Some((_, file)) = version
                .all_files()
                .find(|(_, file)| !file.meta.blob_refs.is_empty())
            {
                return Err(format!(
                    "SSTable {} refers to a missing blob file",
                    file.meta.id
                ));
            }
            return Ok(Vec::new());
        }
        let mut blobs = std::mem::take(self.blobs());
        for blob in blobs.values_mut() {
            *blob = BlobState::new(blob.file.clone());
        }
        for (_, file) in version.all_files() {
            for r in &file.meta.blob_refs {
                let Some(blob) = blobs.get_mut(&r.file) else {
                    let id = file.meta.id;
                    return Err(format!(
                        "SSTable {id} refers to missing blob file {}",
                        r.file
                    ));
                };
                blob.table_count += 1;
                blob.live_count = blob.live_count.saturating_add(r.count);
                blob.live_bytes = blob.live_bytes.saturating_add(r.bytes);
            }
        }
        let (live, dead): (Vec<_>, Vec<_>) =
            blobs.into_values().partition(|blob| blob.table_count > 0);
        version.blobs = live.into();
        Ok(dead.into_iter().map(|blob| blob.file).collect())
    }
}

impl<T, B> fmt::Debug for VersionBuilder<T, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VersionBuilder")
            .field("base", &self.base)
            .finish_non_exhaustive()
    }
}

impl<T, B> fmt::Debug for Built<T, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Built")
            .field("version", &self.version)
            .field("removed", &self.removed)
            .field("removed_blobs", &self.removed_blobs)
            .finish()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Mutex;

    use proptest::prelude::*;

    use super::*;

    /// A file without tombstones whose keys are `smallest..=largest`.
    pub(crate) fn meta(id: u64, smallest: &str, largest: &str, seqnos: (u64, u64)) -> FileMeta {
        FileMeta {
            id: FileId(id),
            file_bytes: 1000,
            raw_bytes: 2000,
            entry_count: 10,
            tombstone_count: 0,
            range_tombstone_count: 0,
            smallest: smallest.as_bytes().into(),
            largest: largest.as_bytes().into(),
            largest_exclusive: false,
            min_seqno: SeqNo(seqnos.0),
            max_seqno: SeqNo(seqnos.1),
            blob_refs: Vec::new(),
            expiry: Some(ExpiryHistogram::default()),
        }
    }

    pub(crate) fn build(files: &[(usize, FileMeta)]) -> Result<Version, String> {
        let mut builder = VersionBuilder::new(Arc::new(Version::empty()), None);
        for (level, meta) in files {
            builder.add_file(*level, meta.clone())?;
        }
        let version = builder.finish()?.version;
        version.check()?;
        Ok(version)
    }

    #[test]
    fn l0_is_newest_first_and_others_by_key() {
        let version = build(&[
            (0, meta(1, "a", "z", (1, 5))),
            (0, meta(2, "a", "z", (6, 9))),
            (2, meta(4, "m", "p", (0, 0))),
            (2, meta(3, "a", "c", (0, 0))),
        ])
        .unwrap();
        let ids = |n| {
            version
                .files(n)
                .iter()
                .map(|f| f.meta.id.0)
                .collect::<Vec<_>>()
        };
        assert_eq!((ids(0), ids(2)), (vec![2, 1], vec![3, 4]));
    }

    #[test]
    fn inconsistencies_are_named() {
        let overlap = [
            (1, meta(1, "a", "c", (1, 1))),
            (1, meta(2, "c", "d", (1, 1))),
        ];
        assert!(build(&overlap).unwrap_err().contains("overlap"));
        let mut exclusive = overlap.clone();
        exclusive[0].1.largest_exclusive = true;
        build(&exclusive).unwrap();
        let l0 = [
            (0, meta(1, "a", "c", (1, 5))),
            (0, meta(2, "b", "d", (5, 9))),
        ];
        assert!(build(&l0).unwrap_err().contains("overlap"));
        let twice = [
            (1, meta(1, "a", "c", (1, 1))),
            (2, meta(1, "a", "c", (1, 1))),
        ];
        assert!(build(&twice).unwrap_err().contains("already"));
        assert!(build(&[(7, meta(1, "a", "b", (1, 1)))]).is_err());
        assert!(build(&[(1, meta(1, "b", "a", (1, 1)))]).is_err());
        assert!(build(&[(1, meta(1, "a", "b", (2, 1)))]).is_err());
        let mut refers = meta(1, "a", "b", (1, 1));
        refers.blob_refs.push(BlobRef {
            file: FileId(9),
            count: 1,
            bytes: 1,
        });
        assert!(build(&[(1, refers)]).unwrap_err().contains("missing blob"));
        let mut builder = VersionBuilder::<(), ()>::new(Arc::new(Version::empty()), None);
        assert!(
            builder
                .remove_file(1, FileId(3))
                .unwrap_err()
                .contains("not in L1")
        );
    }

    #[test]
    fn a_removed_file_is_purged_after_its_last_user() {
        let purged = Arc::new(Mutex::new(Vec::new()));
        let seen = purged.clone();
        let purger: Purger = Arc::new(move |id, class| seen.lock().unwrap().push((id, class)));
        let mut builder =
            VersionBuilder::<(), ()>::new(Arc::new(Version::empty()), Some(purger.clone()));
        let mut file = meta(1, "a", "b", (1, 1));
        file.blob_refs.push(BlobRef {
            file: FileId(2),
            count: 3,
            bytes: 30,
        });
        builder.add_file(0, file.clone()).unwrap();
        let blob = BlobMeta {
            id: FileId(2),
            file_bytes: 99,
            value_count: 4,
            value_bytes: 40,
        };
        builder.add_blob(blob).unwrap();
        let first = Arc::new(builder.finish().unwrap().version);
        assert_eq!(first.blobs()[0].garbage_bytes(), 10);

        let mut builder = VersionBuilder::new(first.clone(), Some(purger.clone()));
        builder.remove_file(0, FileId(1)).unwrap();
        builder.add_file(3, file).unwrap();
        let moved = builder.finish().unwrap();
        assert!(moved.removed.is_empty() && moved.removed_blobs.is_empty());
        assert!(Arc::ptr_eq(&moved.version.files(3)[0], &first.files(0)[0]));

        let mut builder = VersionBuilder::new(Arc::new(moved.version), Some(purger));
        builder.remove_file(3, FileId(1)).unwrap();
        let built = builder.finish().unwrap();
        built.removed.iter().for_each(|f| f.mark_obsolete());
        built.removed_blobs.iter().for_each(|b| b.mark_obsolete());
        drop(built);
        assert!(
            purged.lock().unwrap().is_empty(),
            "the first version is still held"
        );
        drop(first);
        let mut purged = purged.lock().unwrap().clone();
        purged.sort();
        assert_eq!(
            purged,
            [
                (FileId(1), FileClass::Sstable),
                (FileId(2), FileClass::Blob)
            ]
        );
    }

    proptest! {
        #[test]
        fn search_agrees_with_a_linear_scan(
            bounds in proptest::collection::btree_set("[ab]{0,12}", 0..24),
            common in "[ab]{0,10}",
            exclusive: u32,
            probes in proptest::collection::vec("[ab]{0,24}", 1..20),
        ) {
            let bounds: Vec<String> = bounds.iter().map(|b| format!("{common}{b}")).collect();
            let files: Vec<_> = bounds.as_chunks().0.iter().enumerate().map(|(i, [first, last])| {
                let mut m = meta(i as u64 + 1, first, last, (1, 1));
                m.largest_exclusive = exclusive >> i & 1 == 1;
                (1, m)
            }).collect();
            let version = build(&files).unwrap();
            let level = &version.levels()[1];
            let mut probes = probes;
            probes.extend(bounds.clone());
            for (i, key) in probes.iter().enumerate() {
                let key = key.as_bytes();
                let want = files.iter().position(|(_, m)| !m.ends_before(key)).unwrap_or(files.len());
                prop_assert_eq!(level.position(key), want);
                let found = level.find(key).map(|f| f.meta.id);
                let want = files.iter().find(|(_, m)| m.covers(key)).map(|(_, m)| m.id);
                prop_assert_eq!(found, want);
                let other = probes[(i * 7 + 3) % probes.len()].as_bytes();
                let range = KeyRange {
                    start: key.min(other).to_vec(),
                    end: Some(key.max(other).to_vec()),
                    end_exclusive: i % 2 == 0 && key != other,
                };
                let found: Vec<_> = version.overlapping(1, &range).iter().map(|f| f.meta.id).collect();
                let want: Vec<_> = files.iter().filter(|(_, m)| range.overlaps_file(m)).map(|(_, m)| m.id).collect();
                prop_assert_eq!(found, want);
            }
        }
    }
}
