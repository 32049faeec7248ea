//! Point reads, multi-gets and range scans.
//!
//! A point read searches the sources of a tree from newest to oldest (active memtable, immutable memtables, L0 files by
//! age, one file of each deeper level) and stops at the first that has the key. Bloom filters rule out most tables at
//! the cost of one cache line each. A source's range tombstones apply to everything in older sources and, by sequence
//! number, to entries of the same source.
//!
//! One read in 64 is sampled to estimate the cost of probing several tables. This *read debt* is summed per tree. Once
//! it reaches the cost of a compaction that would remove a sorted run, that compaction is picked (see
//! `compaction::pick`).
//!
//! A read loads the tree state first and the published sequence number second. The state then holds everything that the
//! read needs at that sequence number, and none of it can be freed during the read (see `snapshot`).

pub(crate) mod both_ends;
pub(crate) mod key_bounds;
pub(crate) mod multi_get;
mod pairs;
pub(crate) mod part;
mod scan_ahead;
mod scan_blobs;
mod skip_deleted;
pub(crate) mod unchanged;
pub(crate) mod value;
pub mod watch;

use std::cell::Cell;
use std::ops::{Bound, Range};
use std::sync::Arc;

use arc_swap::Guard;

use crate::base::error::{Error, Result};
use crate::base::key::{Kind, SeqNo, Trailer, prefix_end};
use crate::base::options::LEVELS;
use crate::core::{Core, Now};
pub use crate::read::pairs::Pairs;
use crate::read::skip_deleted::{PAUSE_INTERVAL, SkipState};
use crate::read::value::{Entry, Value};
use crate::table::blob::BlobPointer;
use crate::table::file_reader;
use crate::table::iterator::InternalIterator;
use crate::table::lookup_counts::Count;
use crate::table::memtable::MemtableIter;
use crate::table::memtable::Position;
use crate::table::merge::concat::{ConcatIter, RunSource};
use crate::table::merge::merging::MergingIter;
use crate::table::merge::visible::{StepResult, View, VisibleIter};
use crate::table::range_del::RangeTombstones;
use crate::table::sstable::{IndexSearch, ReadOptions, Table, TableEntry, TableIter, key_hash};
use crate::tree::version::{KeyRange, Level};
use crate::tree::{Levels, TableFile, TableSlot, Tree, TreeState};

/// The newest visible version of a key, before its value is materialized.
#[derive(Debug)]
pub(crate) enum StoredVersion<'a> {
    /// Found in a memtable; borrows from the tree state.
    Memtable(Trailer, &'a [u8]),
    /// Found in an SSTable.
    Table(Trailer, Value),
}

/// Number of tables whose filters are prefetched together.
const PROBE_BATCH_SIZE: usize = 4;

/// A table that a point read will probe.
struct Candidate<'s> {
    file: &'s Arc<TableFile>,
    open: Option<Guard<Option<Arc<Table>>>>,
}

impl<'s> Candidate<'s> {
    /// Creates the candidate and prefetches its filter's cache line.
    #[inline]
    fn new(file: &'s Arc<TableFile>, hash: u64) -> Self {
        let open = file.table().map(TableSlot::borrow_unnoted);
        let candidate = Self { file, open };
        if let Some(table) = candidate.table() {
            table.prefetch_filter(hash);
        }
        candidate
    }

    /// The table, if it is open.
    #[inline]
    fn table(&self) -> Option<&Table> {
        self.open.as_ref()?.as_deref()
    }

    #[inline]
    fn start_index_search(&self, key: &[u8]) -> Option<IndexSearch> {
        self.table()?.start_search(key)
    }
}

/// A point read's progress through the tables of a tree.
struct Lookup<'k> {
    key: &'k [u8],
    hash: u64,
    snapshot: SeqNo,
    /// Sequence number of the newest range tombstone over the key in the sources searched so far.
    covered: SeqNo,
    /// The number of in-memory Bloom filters that have ruled the key out, for statistics.
    negatives: u64,
}

/// Bound on the absolute value of [`FILTER_HIT_SCORE`].
const MAX_FILTER_HIT_SCORE: i8 = 4;

thread_local! {
    /// Predicts whether the oldest table's Bloom filter will pass the key. The counter saturates, and is positive if
    /// that filter passed most of this thread's recent lookups, in any tree. A lookup then starts searching that
    /// table's index while the filter's cache line is still loading. The search is wasted if the filter rejects the
    /// key.
    static FILTER_HIT_SCORE: Cell<i8> = const { Cell::new(0) };
}

impl StoredVersion<'_> {
    fn trailer(&self) -> Trailer {
        match self {
            Self::Memtable(trailer, _) | Self::Table(trailer, _) => *trailer,
        }
    }

    fn raw(&self) -> &[u8] {
        match self {
            Self::Memtable(_, value) => value,
            Self::Table(_, value) => value,
        }
    }
}

/// The version and the expiry of a key.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// The version of its last write.
    pub version: SeqNo,
    /// When it expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

impl Core {
    /// Returns the newest version of `key` at or before `snapshot`, which may be a point tombstone. Returns `None` if
    /// there is no such version or a range tombstone covers it. `position` must be `Position::UNKNOWN`, or have been
    /// found for this key.
    fn newest<'a>(
        &self,
        state: &'a TreeState,
        position: &Position,
        key: &[u8],
        snapshot: SeqNo,
        probed: &mut u64,
    ) -> Result<Option<StoredVersion<'a>>> {
        let mut covered = SeqNo::ZERO;
        let uncovered = |trailer: Trailer, covered: SeqNo| trailer.seqno() > covered;

        let waiting = state.immutables.iter().map(|i| &i.memtable);
        for memtable in std::iter::once(&state.active).chain(waiting) {
            if memtable.has_range_tombstones() {
                covered = covered.max(memtable.covering(key, snapshot).unwrap_or_default());
            }
            if let Some((trailer, value)) = memtable.get_at(position, key, snapshot) {
                let found = StoredVersion::Memtable(trailer, value);
                return Ok(uncovered(trailer, covered).then_some(found));
            }
        }
        if state.levels.is_empty() {
            return Ok(None);
        }
        let mut lookup = Lookup {
            key,
            hash: key_hash(key),
            snapshot,
            covered,
            negatives: 0,
        };
        let found = self.newest_in_tables(state, &mut lookup, probed)?;
        let lookups = self.cache.lookups();
        lookups.add(Count::ResidentNegatives, lookup.negatives);
        Ok(found.filter(|found| uncovered(found.trailer(), lookup.covered)))
    }

    /// The newest version of the key in the SSTables, whether a range tombstone covers it or not.
    #[inline]
    fn newest_in_tables(
        &self,
        state: &TreeState,
        lookup: &mut Lookup<'_>,
        probed: &mut u64,
    ) -> Result<Option<StoredVersion<'static>>> {
        let Lookup { key, hash, .. } = *lookup;
        // Skip the key range check for L0 files: a filter probe is no more expensive.
        let deeper = &state.levels.levels()[1..LEVELS];
        let deeper = deeper.iter().filter_map(|level| level.find(key));
        let mut files = state.levels.files(0).iter().chain(deeper).peekable();
        loop {
            // Prefetch the filters of the whole batch, so that the cache misses overlap.
            let mut candidates = [const { None }; PROBE_BATCH_SIZE];
            let mut count = 0_usize;
            for (candidate, file) in candidates.iter_mut().zip(&mut files) {
                *candidate = Some(Candidate::new(file, hash));
                count += 1;
            }
            let Some(last) = count.checked_sub(1) else {
                return Ok(None);
            };
            // Also start the index search in the oldest table, which most likely has the key.
            let is_oldest = count < PROBE_BATCH_SIZE || files.peek().is_none();
            let mut index_search = match &candidates[last] {
                Some(candidate) if is_oldest && FILTER_HIT_SCORE.get() > 0 => {
                    candidate.start_index_search(key)
                }
                _ => None,
            };
            for (i, candidate) in candidates.iter().flatten().enumerate() {
                *probed += 1;
                let index_search = if i == last { index_search.take() } else { None };
                let is_last = i == last && is_oldest;
                let (passed, found) = self.probe(candidate, lookup, index_search, is_last)?;
                if is_last {
                    let step = if passed { 1 } else { -1 };
                    FILTER_HIT_SCORE.set(
                        (FILTER_HIT_SCORE.get() + step)
                            .clamp(-MAX_FILTER_HIT_SCORE, MAX_FILTER_HIT_SCORE),
                    );
                }
                if found.is_some() {
                    return Ok(found);
                }
            }
        }
    }

    /// Looks up the key in one table. Returns whether an in-memory filter passed the key, and the version found. Also
    /// raises `lookup.covered` to the table's newest range tombstone over the key. `is_last` means that no older table
    /// can have the key.
    #[inline]
    fn probe(
        &self,
        candidate: &Candidate<'_>,
        lookup: &mut Lookup<'_>,
        index_search: Option<IndexSearch>,
        is_last: bool,
    ) -> Result<(bool, Option<StoredVersion<'static>>)> {
        let Lookup {
            key,
            hash,
            snapshot,
            ..
        } = *lookup;
        let opened;
        let table: &Table = match candidate.table() {
            Some(table) => {
                if let Some(slot) = candidate.file.table() {
                    slot.note_use();
                }
                table
            }
            // L0 files become candidates without a key range check. Check the range here, to avoid opening a file that
            // cannot have the key.
            None if *key < *candidate.file.meta.smallest
                || candidate.file.meta.ends_before(key) =>
            {
                return Ok((false, None));
            }
            None => {
                opened = self.table(candidate.file)?;
                &opened
            }
        };
        let tombstones = table.range_tombstones();
        if !tombstones.is_empty() {
            let covering = tombstones.covering(key, snapshot);
            lookup.covered = lookup.covered.max(covering.unwrap_or_default());
        }
        let stored = |entry: TableEntry| StoredVersion::Table(entry.trailer, entry.value.into());
        if !table.is_resident() {
            let entry = table.get_paged(key, hash, snapshot, is_last)?;
            return Ok((false, entry.map(stored)));
        }
        if !table.may_contain(hash) {
            lookup.negatives += 1;
            return Ok((false, None));
        }
        let entry = table.finish_get(index_search, key, snapshot)?;
        let lookups = self.cache.lookups();
        lookups.add(Count::ResidentPasses, 1);
        lookups.add(Count::FalsePositives, u64::from(entry.is_none()));
        Ok((true, entry.map(stored)))
    }

    /// Finds the stored version of `key` for a point read, and accounts for the read.
    #[inline]
    fn find<'a>(
        self: &Arc<Self>,
        tree: &Tree,
        state: &'a TreeState,
        key: &[u8],
        snapshot: SeqNo,
    ) -> Result<Option<StoredVersion<'a>>> {
        let mut probed = 0;
        let found = self
            .newest(state, &Position::UNKNOWN, key, snapshot, &mut probed)
            .inspect_err(|e| self.note_error(e))?;
        let count = self.observer.counters.reading.read();
        if probed > 1 && count.is_multiple_of(SAMPLE_INTERVAL) {
            self.add_read_debt(tree, SAMPLE_INTERVAL * GET_DEBT_BYTES * (probed - 1));
        }
        Ok(found)
    }

    /// Reads `key` from the given state of `tree` at sequence number `snapshot`.
    pub fn get_at(
        self: &Arc<Self>,
        tree: &Tree,
        state: &TreeState,
        key: &[u8],
        snapshot: SeqNo,
    ) -> Result<Option<Entry>> {
        self.get_at_time(tree, state, key, snapshot, &Now::of(self))
    }

    /// Reads `key` at a pinned sequence number and a pinned time.
    pub(crate) fn get_as_of(
        self: &Arc<Self>,
        tree: &Tree,
        key: &[u8],
        snapshot: SeqNo,
        now_ms: u64,
    ) -> Result<Option<Entry>> {
        let now = Now::fixed(&self.env, now_ms);
        self.get_at_time(tree, &tree.state(), key, snapshot, &now)
    }

    #[inline]
    fn get_at_time(
        self: &Arc<Self>,
        tree: &Tree,
        state: &TreeState,
        key: &[u8],
        snapshot: SeqNo,
        now: &Now<'_>,
    ) -> Result<Option<Entry>> {
        let Some(found) = self.find(tree, state, key, snapshot)? else {
            return Ok(None);
        };
        let entry = self.materialize(&state.levels, key, found, now);
        let entry = entry.inspect_err(|e| self.note_error(e))?;
        if entry.is_some() {
            self.observer.counters.reading.hit();
        }
        Ok(entry)
    }

    /// Reads `key` at the latest published sequence number.
    pub fn get_now(self: &Arc<Self>, tree: &Tree, key: &[u8]) -> Result<Option<Entry>> {
        self.check_tree(tree)?;
        let state = tree.state();
        let snapshot = self.snapshots.published();
        self.get_at(tree, &state, key, snapshot)
    }

    /// Adds `bytes` to the tree's read debt, the cost of probing several tables. Schedules a compaction check once the
    /// debt has grown enough.
    #[cold]
    pub(crate) fn add_read_debt(self: &Arc<Self>, tree: &Tree, bytes: u64) {
        if bytes == 0 {
            return;
        }
        if tree.read_debt.add(bytes) {
            self.overview.look_at(tree.id);
            self.schedule_soon();
        }
    }

    /// Reads `key` at the latest published sequence number, or at `at_least` if that is greater. The result may be an
    /// unpublished write.
    pub fn get_at_least(
        self: &Arc<Self>,
        tree: &Tree,
        key: &[u8],
        at_least: SeqNo,
    ) -> Result<Option<Entry>> {
        self.check_tree(tree)?;
        // Load the tree state before the sequence number. Compaction drops a version only after a newer one is
        // published, so this state has every version that is visible at the sequence number loaded next.
        let state = tree.state();
        let snapshot = self.snapshots.published().max(at_least);
        self.get_at(tree, &state, key, snapshot)
    }

    /// The version of `key` at `snapshot`, without its value; `None` if it does not exist.
    pub fn version_at(
        &self,
        state: &TreeState,
        key: &[u8],
        snapshot: SeqNo,
    ) -> Result<Option<SeqNo>> {
        let found = self.key_version_at(state, key, snapshot)?;
        Ok(found.map(|found| found.version))
    }

    /// Like [`Core::version_at`], with the expiry.
    #[inline]
    pub(crate) fn key_version_at(
        &self,
        state: &TreeState,
        key: &[u8],
        snapshot: SeqNo,
    ) -> Result<Option<KeyVersion>> {
        self.key_version_from(state, &Position::UNKNOWN, key, snapshot)
    }

    /// Like [`Core::key_version_at`], but uses the key's known `position` in the active memtable to skip the search
    /// there.
    #[inline]
    pub(crate) fn key_version_from(
        &self,
        state: &TreeState,
        position: &Position,
        key: &[u8],
        snapshot: SeqNo,
    ) -> Result<Option<KeyVersion>> {
        let Some(found) = self.newest(state, position, key, snapshot, &mut 0)? else {
            return Ok(None);
        };
        let trailer = found.trailer();
        let expires_at_ms = match stored_kind(&self.dir, trailer)? {
            Kind::Delete => return Ok(None),
            kind if kind.is_expiring() => Some(split_expiry(&self.dir, found.raw())?.0),
            _ => None,
        };
        let is_live = expires_at_ms.is_none_or(|at_ms| at_ms > Now::of(self).unix_ms());
        Ok(is_live.then_some(KeyVersion {
            version: trailer.seqno(),
            expires_at_ms,
        }))
    }

    /// Whether any memtable of `state` has an entry for `key` or a range tombstone that covers it.
    pub fn memtables_know(&self, state: &TreeState, key: &[u8]) -> bool {
        let waiting = state.immutables.iter().map(|i| &i.memtable);
        std::iter::once(&state.active)
            .chain(waiting)
            .any(|memtable| {
                memtable.latest_seqno(key).is_some() || memtable.covering(key, SeqNo::MAX).is_some()
            })
    }

    /// Converts a stored version into the entry that the user sees. Returns `None` for a tombstone or an expired value,
    /// and follows a blob pointer.
    pub(crate) fn materialize(
        &self,
        levels: &Levels,
        key: &[u8],
        found: StoredVersion<'_>,
        now: &Now<'_>,
    ) -> Result<Option<Entry>> {
        let trailer = found.trailer();
        let kind = stored_kind(&self.dir, trailer)?;
        if kind == Kind::Delete {
            return Ok(None);
        }
        let mut skip = 0;
        let mut expires_at_ms = None;
        if kind.is_expiring() {
            let (expiry, _) = split_expiry(&self.dir, found.raw())?;
            if expiry <= now.unix_ms() {
                return Ok(None);
            }
            skip = 8;
            expires_at_ms = Some(expiry);
        }
        let value = if kind.is_blob() {
            self.read_blob(levels, key, &found.raw()[skip..])?
        } else {
            match found {
                StoredVersion::Memtable(_, raw) => {
                    file_reader::check_may_copy(raw.len())?;
                    Value::copied(&raw[skip..])
                }
                StoredVersion::Table(_, value) => value.skip(skip),
            }
        };
        Ok(Some(Entry {
            value: value.typed(kind.is_typed()),
            version: trailer.seqno(),
            expires_at_ms,
        }))
    }

    /// Reads a value that is stored in a blob file.
    fn read_blob(&self, levels: &Levels, key: &[u8], pointer: &[u8]) -> Result<Value> {
        let pointer = BlobPointer::decode(pointer)
            .ok_or_else(|| Error::corruption(&self.dir, 0, "invalid blob pointer"))?;
        let value = self.with_blob(levels, &pointer, |blob| blob.read(&pointer, key))?;
        Ok(Value::from(value))
    }

    /// Opens a scan of `state` at `snapshot`. The scan keeps `state` alive, and may also keep the database open.
    pub(crate) fn scan_holding(
        self: &Arc<Self>,
        tree: &Arc<Tree>,
        state: Arc<TreeState>,
        snapshot: SeqNo,
        holds: Holds,
        options: ScanOptions,
    ) -> Result<Scan> {
        let now_ms = self.expiry_horizon.time_ms();
        self.scan_at_time(tree, state, snapshot, holds, options, now_ms)
            .inspect_err(|e| self.note_error(e))
    }

    /// Like `scan_holding`, but also returns expired entries.
    pub fn scan_regardless(
        self: &Arc<Self>,
        tree: &Arc<Tree>,
        state: Arc<TreeState>,
        snapshot: SeqNo,
        pin: Option<SeqNo>,
        options: ScanOptions,
    ) -> Result<Scan> {
        self.scan_at_time(
            tree,
            state,
            snapshot,
            Holds { pin, owner: None },
            options,
            0,
        )
        .inspect_err(|e| self.note_error(e))
    }

    pub(crate) fn scan_at_time(
        self: &Arc<Self>,
        tree: &Arc<Tree>,
        state: Arc<TreeState>,
        snapshot: SeqNo,
        holds: Holds,
        options: ScanOptions,
        now_ms: u64,
    ) -> Result<Scan> {
        let at = ScanAt {
            snapshot,
            now_ms,
            read: ReadOptions::default(),
        };
        self.open_scan(tree, state, holds, options, at)
    }

    pub(crate) fn open_scan(
        self: &Arc<Self>,
        tree: &Arc<Tree>,
        state: Arc<TreeState>,
        Holds { pin, owner }: Holds,
        options: ScanOptions,
        at: ScanAt,
    ) -> Result<Scan> {
        let ScanAt {
            snapshot,
            now_ms,
            read,
        } = at;
        let count = self.observer.counters.reading.scan();
        let mut sources = Vec::with_capacity(4);
        let mut tombstones = Vec::new();
        let waiting = state.immutables.iter().map(|i| &i.memtable);
        for memtable in std::iter::once(&state.active).chain(waiting) {
            let has_tombstones = memtable.has_range_tombstones();
            if has_tombstones {
                let sets = memtable.range_tombstone_sets(snapshot);
                tombstones.extend(sets.into_iter().map(|set| (sources.len(), set)));
            }
            if has_tombstones || !memtable.is_empty() {
                sources.push(Source::Memtable(if options.reverse {
                    memtable.iter().reverse_at(snapshot)
                } else {
                    memtable.iter()
                }));
            }
        }
        let (range, bounds) = Bounds::take(options.start, options.end);
        for file in state.levels.files(0) {
            if range.overlaps_file(&file.meta) {
                let table = self.table(file)?;
                if !table.range_tombstones().is_empty() {
                    tombstones.push((sources.len(), Arc::clone(table.range_tombstones())));
                }
                sources.push(Source::Table(table.iter(read)));
            }
        }
        let levels = state.levels.levels();
        let deepest = (1..LEVELS).rev().find(|&level| !levels[level].is_empty());
        for (number, level) in levels.iter().enumerate().skip(1) {
            let part = level.overlapping(&range);
            if part.is_empty() {
                continue;
            }
            if level.has_range_tombstones() {
                let files = level.files()[part.clone()].iter();
                let mut covering = Vec::new();
                for file in files.filter(|f| f.meta.range_tombstone_count > 0) {
                    covering.push(Arc::clone(self.table(file)?.range_tombstones()));
                }
                let sets: Vec<&RangeTombstones> = covering.iter().map(|t| &**t).collect();
                match sets.len() {
                    0 => {}
                    1 => tombstones.push((sources.len(), covering.swap_remove(0))),
                    _ => tombstones.push((sources.len(), Arc::new(RangeTombstones::merge(&sets)))),
                }
            }
            let mut read = read;
            if deepest == Some(number) {
                // Most results come from the deepest level, so the scan will probably need the next block too.
                read.seek_bytes = SEEK_BYTES;
            }
            let files = RunFiles::Level(Arc::clone(level), part);
            let run = Run::new(Arc::clone(self), files, read);
            sources.push(Source::Level(ConcatIter::new(run)));
        }
        let tables = sources.iter().filter(|s| !matches!(s, Source::Memtable(_)));
        let extra_sources = tables.count().saturating_sub(1) as u64;
        if extra_sources > 0 && count.is_multiple_of(SAMPLE_INTERVAL) {
            self.add_read_debt(tree, SAMPLE_INTERVAL * SCAN_DEBT_BYTES * extra_sources);
        }
        let (start, end) = bounds.restore(range);
        let view = View {
            snapshot,
            now_ms,
            start,
            end,
            reverse: options.reverse,
        };
        let mut merge = MergingIter::with_tombstones(sources, tombstones, snapshot);
        let far_bound = if view.reverse { &view.start } else { &view.end };
        if let Bound::Included(key) | Bound::Excluded(key) = far_bound {
            merge.end_after(key);
        }
        let mut inner = VisibleIter::new(merge, view);
        inner.pause_after(PAUSE_INTERVAL);
        Ok(Scan {
            core: Arc::clone(self),
            tree: Arc::clone(tree),
            state,
            inner,
            pin,
            keys_only: options.keys_only,
            blob: None,
            blobs_read: 0,
            entries: 0,
            pauses: SkipState::default(),
            _owner: owner,
        })
    }
}

/// One in this many reads is sampled for read debt.
const SAMPLE_INTERVAL: u64 = 64;
/// Read debt, in bytes of compaction work, that a point read adds per extra table probed, and that a scan adds per
/// extra source.
///
/// Measured on two cores at 2.8 GHz with LZ4 and 100-byte values: compaction takes about 4 ns per byte, a negative
/// filter probe about 0.03 us, and an extra source 2 us in a ten-entry scan (9 us with three sources, 6 us with one).
/// The constants are four times those costs, because foreground latency matters more than background work. They affect
/// only when compaction runs, never what a read returns.
pub(crate) const GET_DEBT_BYTES: u64 = 32;
const SCAN_DEBT_BYTES: u64 = 2 << 10;

/// Bytes that a seek in the deepest level reads on a block cache miss: usually two blocks. More than half of all
/// ten-entry scans need the second block, and reading it now is cheaper than another system call.
const SEEK_BYTES: usize = 4 << 10;

/// Remembers the kind of a scan's start bound while a [`KeyRange`] owns the keys of the bounds.
struct Bounds {
    start_excluded: bool,
    has_start: bool,
}

impl Bounds {
    /// Moves the bounds into a range that contains every key of the scan. The range is used to select files.
    fn take(start: Bound<Vec<u8>>, end: Bound<Vec<u8>>) -> (KeyRange, Self) {
        let bounds = Self {
            start_excluded: matches!(start, Bound::Excluded(_)),
            // An inclusive start at the empty key is the same as no start bound, because no key sorts before it.
            has_start: match &start {
                Bound::Included(key) => !key.is_empty(),
                Bound::Excluded(_) => true,
                Bound::Unbounded => false,
            },
        };
        let end_exclusive = matches!(end, Bound::Excluded(_));
        let key = |bound| match bound {
            Bound::Included(key) | Bound::Excluded(key) => Some(key),
            Bound::Unbounded => None,
        };
        let range = KeyRange {
            start: key(start).unwrap_or_default(),
            end: key(end),
            end_exclusive,
        };
        (range, bounds)
    }

    /// Rebuilds the bounds that were passed to [`take`](Self::take).
    fn restore(&self, range: KeyRange) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
        let start = match (self.has_start, self.start_excluded) {
            (false, _) => Bound::Unbounded,
            (true, true) => Bound::Excluded(range.start),
            (true, false) => Bound::Included(range.start),
        };
        let end = match (range.end, range.end_exclusive) {
            (None, _) => Bound::Unbounded,
            (Some(end), true) => Bound::Excluded(end),
            (Some(end), false) => Bound::Included(end),
        };
        (start, end)
    }
}

/// Decodes the kind of a stored trailer. An unknown kind is corruption.
fn stored_kind(dir: &std::path::Path, trailer: Trailer) -> Result<Kind> {
    trailer
        .kind()
        .ok_or_else(|| Error::corruption(dir, 0, "an entry has an unknown kind"))
}

/// Splits the expiry from a stored value.
fn split_expiry<'a>(dir: &std::path::Path, raw: &'a [u8]) -> Result<(u64, &'a [u8])> {
    let (expiry, rest) = raw
        .split_first_chunk::<8>()
        .ok_or_else(|| Error::corruption(dir, 0, "an expiring value is shorter than its expiry"))?;
    Ok((u64::from_le_bytes(*expiry), rest))
}

/// The key range and direction of a scan.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
/// use firn_engine::ScanOptions;
///
/// for key in ["a/1", "a/2", "b/1"] {
///     db.put(key.as_bytes(), b"")?;
/// }
/// let all = db.default_namespace();
/// let count = |options| db.scan(&all, options).map(|scan| scan.into_iter().count());
/// assert_eq!(count(ScanOptions::prefix(b"a/"))?, 2);
/// assert_eq!(count(ScanOptions::range("a/2", "c").keys_only())?, 2);
///
/// let mut last = db.scan(&all, ScanOptions::all().reverse())?;
/// assert!(last.next()? && last.key() == b"b/1");
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct ScanOptions {
    /// Lower bound of the range.
    pub start: Bound<Vec<u8>>,
    /// Upper bound of the range.
    pub end: Bound<Vec<u8>>,
    /// Return keys in descending order.
    pub reverse: bool,
    /// Omit values. Blob files are then not read at all.
    pub keys_only: bool,
}

impl Default for ScanOptions {
    fn default() -> Self {
        Self::all()
    }
}

impl ScanOptions {
    /// Every key.
    pub fn all() -> Self {
        Self {
            start: Bound::Unbounded,
            end: Bound::Unbounded,
            reverse: false,
            keys_only: false,
        }
    }

    /// From `start` (inclusive) to `end` (exclusive).
    pub fn range(start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> Self {
        let (start, end) = (Bound::Included(start.into()), Bound::Excluded(end.into()));
        Self {
            start,
            end,
            ..Self::all()
        }
    }

    /// Every key that starts with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Self {
        let end = prefix_end(prefix).map_or(Bound::Unbounded, Bound::Excluded);
        Self {
            start: Bound::Included(prefix.to_vec()),
            end,
            ..Self::all()
        }
    }

    /// Makes the scan return keys in descending order.
    #[must_use]
    pub fn reverse(self) -> Self {
        Self {
            reverse: true,
            ..self
        }
    }

    /// Makes the scan omit values.
    #[must_use]
    pub fn keys_only(self) -> Self {
        Self {
            keys_only: true,
            ..self
        }
    }
}

/// Files in key order that do not overlap.
#[derive(Debug)]
pub(crate) enum RunFiles {
    /// A slice of a level. Creating it takes constant time, whatever the number of files.
    Level(Arc<Level<TableSlot>>, Range<usize>),
    /// An explicit list of files.
    List(Vec<Arc<TableFile>>),
}

/// A sorted run whose tables are opened on demand.
pub(crate) struct Run {
    core: Arc<Core>,
    files: RunFiles,
    options: ReadOptions,
}

impl Run {
    /// A run of these files.
    pub(crate) fn new(core: Arc<Core>, files: RunFiles, options: ReadOptions) -> Self {
        Self {
            core,
            files,
            options,
        }
    }

    #[inline]
    fn files(&self) -> &[Arc<TableFile>] {
        match &self.files {
            RunFiles::Level(level, part) => &level.files()[part.clone()],
            RunFiles::List(files) => files,
        }
    }
}

impl RunSource for Run {
    type Iter = TableIter;

    fn len(&self) -> usize {
        self.files().len()
    }

    fn smallest(&self, index: usize) -> &[u8] {
        &self.files()[index].meta.smallest
    }

    fn largest(&self, index: usize) -> (&[u8], bool) {
        let meta = &self.files()[index].meta;
        (&meta.largest, meta.largest_exclusive)
    }

    fn open(&mut self, index: usize) -> Result<TableIter> {
        let table = self.core.table(&self.files()[index])?;
        Ok(table.iter(self.options))
    }
}

/// One source of a scan.
#[allow(
    clippy::large_enum_variant,
    reason = "few exist at a time, and boxing would add a cache miss to every step"
)]
pub(crate) enum Source {
    /// A memtable.
    Memtable(MemtableIter),
    /// An L0 file.
    Table(TableIter),
    /// A deeper level.
    Level(ConcatIter<Run>),
}

macro_rules! each {
    ($self:expr, $source:ident => $call:expr) => {
        match $self {
            Source::Memtable($source) => $call,
            Source::Table($source) => $call,
            Source::Level($source) => $call,
        }
    };
}

impl InternalIterator for Source {
    #[inline]
    fn valid(&self) -> bool {
        each!(self, s => s.valid())
    }
    fn seek_to_first(&mut self) -> Result<()> {
        each!(self, s => s.seek_to_first())
    }
    fn seek_to_last(&mut self) -> Result<()> {
        each!(self, s => s.seek_to_last())
    }
    fn seek(&mut self, key: &[u8]) -> Result<()> {
        each!(self, s => s.seek(key))
    }
    fn seek_before(&mut self, key: &[u8]) -> Result<()> {
        each!(self, s => s.seek_before(key))
    }
    #[inline]
    fn next(&mut self) -> Result<()> {
        each!(self, s => s.next())
    }
    #[inline]
    fn prev(&mut self) -> Result<()> {
        each!(self, s => s.prev())
    }
    #[inline]
    fn key(&self) -> &[u8] {
        each!(self, s => s.key())
    }
    #[inline]
    fn trailer(&self) -> Trailer {
        each!(self, s => s.trailer())
    }
    #[inline]
    fn value(&self) -> &[u8] {
        each!(self, s => s.value())
    }
    #[inline]
    fn next_key(&mut self) -> Result<()> {
        each!(self, s => s.next_key())
    }
}

/// A consistent, one-directional scan over a range of keys. Until it is dropped, it keeps the memtables and files that
/// it reads, and the database stays open unless it is closed explicitly.
pub struct Scan {
    core: Arc<Core>,
    tree: Arc<Tree>,
    state: Arc<TreeState>,
    inner: VisibleIter<MergingIter<Source>>,
    pin: Option<SeqNo>,
    keys_only: bool,
    /// The current value, if it was read from a blob file.
    blob: Option<Value>,
    /// The number of values read from blob files.
    blobs_read: u64,
    entries: u64,
    pauses: SkipState,
    /// Keeps the database open. Dropping the last such reference closes the database, so this field must be dropped
    /// last.
    _owner: Option<Arc<dyn Send + Sync>>,
}

/// The snapshot that a scan reads, the time (Unix milliseconds) by which it judges expiry, and its SSTable read
/// options.
#[derive(Clone, Copy)]
pub(crate) struct ScanAt {
    pub(crate) snapshot: SeqNo,
    pub(crate) now_ms: u64,
    pub(crate) read: ReadOptions,
}

/// What a scan holds until it is dropped, besides its memtables and files.
#[derive(Default)]
pub(crate) struct Holds {
    /// A pinned sequence number, which the scan releases.
    pub(crate) pin: Option<SeqNo>,
    /// The handle that keeps the database open.
    pub(crate) owner: Option<Arc<dyn Send + Sync>>,
}

impl Scan {
    /// Advances; `false` at the end. Must be called before the first entry. After an error the scan
    /// may be continued by [`Scan::seek`] only.
    #[allow(
        clippy::should_implement_trait,
        reason = "a lending iterator cannot implement Iterator"
    )]
    #[inline]
    pub fn next(&mut self) -> Result<bool> {
        self.blob = None;
        let mut more = self.inner.next().inspect_err(|e| self.core.note_error(e))?;
        if !more && self.inner.is_paused() {
            more = self.resume().inspect_err(|e| self.core.note_error(e))?;
        }
        if more {
            self.load_current()?;
        }
        Ok(more)
    }

    /// Sets the total step budget of [`Scan::next_within_budget`]; see [`VisibleIter::allow`].
    pub(crate) fn set_budget(&mut self, steps: u64) -> Result<()> {
        let allowed = self.inner.allow(steps);
        allowed.inspect_err(|e| self.core.note_error(e))
    }

    /// Advances within the step budget; see [`VisibleIter::next_allowed`].
    pub(crate) fn next_within_budget(&mut self) -> Result<StepResult> {
        self.blob = None;
        let moved = self.inner.next_allowed();
        let moved = moved.inspect_err(|e| self.core.note_error(e))?;
        if moved == StepResult::Found {
            self.load_current()?;
        }
        Ok(moved)
    }

    /// Counts the current entry and loads its value from a blob file if needed.
    #[inline]
    fn load_current(&mut self) -> Result<()> {
        self.entries += 1;
        if self.inner.kind().is_blob() && !self.keys_only {
            let value = self.read_blob();
            self.blob = Some(value.inspect_err(|e| self.core.note_error(e))?);
        }
        Ok(())
    }

    /// The current key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.inner.key()
    }

    /// The current value; empty in a keys-only scan.
    #[inline]
    pub fn value(&self) -> &[u8] {
        match &self.blob {
            Some(value) => value,
            None if self.keys_only => &[],
            None => self.inner.raw_value(),
        }
    }

    /// Whether the value is typed, see [`Value::is_typed`].
    #[doc(hidden)]
    pub fn is_typed(&self) -> bool {
        self.inner.kind().is_typed()
    }

    /// The sequence number of the operation that wrote the current entry.
    pub fn version(&self) -> SeqNo {
        self.inner.trailer().seqno()
    }

    /// The current entry's expiry time in Unix milliseconds, if it has one.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.inner.expires_at_ms()
    }

    /// Repositions the scan: the next [`Scan::next`] moves to the first key within the bounds that is at or after `key`
    /// (at or before `key` in a reverse scan).
    pub fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.blob = None;
        self.pauses = SkipState::default();
        self.inner.pause_after(PAUSE_INTERVAL);
        self.inner
            .seek(key)
            .inspect_err(|e| self.core.note_error(e))
    }
}

impl Drop for Scan {
    fn drop(&mut self) {
        self.core.observer.counters.reading.entries(self.entries);
        self.record_skipped_keys();
        if let Some(seqno) = self.pin {
            self.core.unpin(seqno);
        }
    }
}

impl std::fmt::Debug for Scan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scan")
            .field("namespace", &self.tree.name)
            .finish_non_exhaustive()
    }
}
