//! The memtable: holds a namespace's newest entries, sorted in memory, until they are flushed to an SSTable.
//!
//! A [`Memtable`] maps each user key to the list of its versions, newest first. Its parts are:
//!
//! 1. `arena`: grow-only memory for keys, values and tree nodes. [`Memtable::memory_bytes`] counts it, and it is freed
//!    as a whole.
//! 2. `btree`: the sorted index. Inserts take a short lock; reads are lock-free.
//! 3. `load`: bulk loading of an empty memtable.
//! 4. `pool`: recycles the memory of flushed memtables.
//! 5. `ranges`: range tombstones, stored separately from the entries.
//! 6. This file: the counters and the iterator.
//!
//! Readers see every insert that returned before they began (for an iterator: before its last seek), and may see later
//! ones. Higher layers decide *visibility* by sequence number.
//!
//! Invariants: each (key, sequence number) appears at most once; a key's versions are in descending order of sequence
//! number, whatever the insertion order; nothing is removed.
//!
//! A memtable is not durable: recovery rebuilds it from the WAL.

mod arena;
mod btree;
mod load;
mod pool;
mod ranges;

use std::sync::{Arc, OnceLock};

use crate::base::error::Result;
use crate::base::key::{Kind, SeqNo, Trailer};
use crate::table::iterator::InternalIterator;
use crate::table::memtable::btree::Tree;
use crate::table::memtable::btree::cursor::Cursor;

pub(crate) use crate::table::memtable::btree::batch::Descent;
pub(crate) use crate::table::memtable::btree::position::{LOCATE_KEYS, Position};
use crate::table::memtable::ranges::Ranges;
use crate::table::range_del::{RangeTombstone, RangeTombstones};

pub(crate) use self::load::{Loader, Run};
pub(crate) use self::pool::ChunkPool;

/// Keys per leaf. A leaf occupies four cache lines.
const LEAF: usize = 15;
/// Children of an inner node.
const INNER: usize = 63;

/// A sorted table in memory. Inserts and reads may come from any number of threads.
#[derive(Debug)]
pub struct Memtable {
    tree: Arc<Tree<LEAF, INNER>>,
    /// Allocated when the first range tombstone is added.
    ranges: OnceLock<Box<Ranges>>,
}

impl Default for Memtable {
    fn default() -> Self {
        Self::new()
    }
}

impl Memtable {
    /// An empty memtable. Allocates its first few KiB at the first insert.
    pub fn new() -> Self {
        Self::of(None)
    }

    /// An empty memtable that recycles its memory through `pool`.
    pub fn in_pool(pool: &Arc<ChunkPool>) -> Self {
        Self::of(Some(Arc::clone(pool)))
    }

    fn of(pool: Option<Arc<ChunkPool>>) -> Self {
        Self {
            tree: Arc::new(Tree::new(pool)),
            ranges: OnceLock::new(),
        }
    }

    /// Inserts a version of a key. Versions may arrive in any order. Does nothing if the key already has a version with
    /// this sequence number.
    ///
    /// # Panics
    ///
    /// If key or value are 4 GiB or longer.
    pub fn insert(&self, key: &[u8], seqno: SeqNo, kind: Kind, value: &[u8]) {
        self.tree.insert(key, seqno, kind, [value, &[]]);
    }

    /// [`insert`](Self::insert) of a value given in two parts.
    ///
    /// # Panics
    ///
    /// If key or value are 4 GiB or longer.
    pub fn insert_parts(&self, key: &[u8], seqno: SeqNo, kind: Kind, value: [&[u8]; 2]) {
        self.tree.insert(key, seqno, kind, value);
    }

    /// Takes the lock for a series of inserts. [`memory_bytes`](Self::memory_bytes) includes them once it is released.
    #[inline]
    pub(crate) fn inserter(&self) -> Inserter<'_> {
        Inserter(self.tree.inserter())
    }

    /// Finds the positions of at most [`LOCATE_KEYS`] keys, without a lock. Calls `found` with the index of each key
    /// that has one.
    pub(crate) fn locate(&self, keys: &[&[u8]], found: impl FnMut(usize, Position)) {
        self.tree.locate(keys, found);
    }

    /// Whether most recent inserts went to the same leaf as the insert before them. Calling `locate` before such
    /// inserts costs more than it saves.
    #[inline]
    pub(crate) fn has_local_inserts(&self) -> bool {
        self.tree.is_local()
    }

    /// Like [`get`](Self::get), but skips the tree descent if `position` is still valid. REQUIRES: `position` is
    /// `Position::UNKNOWN`, or was found for this key in any memtable.
    #[inline]
    pub(crate) fn get_at(
        &self,
        position: &Position,
        key: &[u8],
        snapshot: SeqNo,
    ) -> Option<(Trailer, &[u8])> {
        let entry = self.tree.head_at(position, key)?.visible(snapshot)?;
        Some((entry.trailer(), entry.value()))
    }

    /// Returns the newest version of a key at or below `snapshot`, which may be a tombstone. Ignores range tombstones.
    /// Takes time logarithmic in the number of newer versions.
    #[inline]
    pub fn get(&self, key: &[u8], snapshot: SeqNo) -> Option<(Trailer, &[u8])> {
        let entry = self.tree.head(key)?.visible(snapshot)?;
        Some((entry.trailer(), entry.value()))
    }

    /// Batched [`get`](Self::get), faster than individual calls. Calls `found` with the index and result of each key.
    /// `descents` is scratch space.
    pub(crate) fn get_many<'a>(
        &'a self,
        keys: &[&[u8]],
        snapshot: SeqNo,
        descents: &mut Vec<Descent>,
        mut found: impl FnMut(usize, Option<(Trailer, &'a [u8])>),
    ) {
        self.tree.heads(keys, descents, |at, head| {
            let entry = head.and_then(|head| head.visible(snapshot));
            found(at, entry.map(|entry| (entry.trailer(), entry.value())));
        });
    }

    /// The sequence number of the newest version of a key. Ignores range tombstones.
    pub fn latest_seqno(&self, key: &[u8]) -> Option<SeqNo> {
        Some(self.tree.head(key)?.seqno())
    }

    /// Bytes allocated for keys, values, the index and range tombstones, including unused arena space.
    pub fn memory_bytes(&self) -> usize {
        self.tree.memory_bytes() + self.ranges.get().map_or(0, |ranges| ranges.bytes())
    }

    /// Number of entries, including all versions and point tombstones but not range tombstones.
    pub fn entry_count(&self) -> usize {
        self.tree.entry_count()
    }

    /// Number of user keys.
    pub fn key_count(&self) -> usize {
        self.tree.key_count()
    }

    /// Number of entries that are tombstones.
    pub fn tombstone_count(&self) -> usize {
        self.tree.tombstone_count()
    }

    /// Whether it has neither entries nor range tombstones.
    pub fn is_empty(&self) -> bool {
        self.entry_count() == 0 && !self.has_range_tombstones()
    }

    /// The smallest sequence number of an entry or range tombstone.
    pub fn min_seqno(&self) -> Option<SeqNo> {
        [self.tree.seqnos(), self.range_seqnos()]
            .into_iter()
            .flatten()
            .map(|(min, _)| min)
            .min()
    }

    /// The greatest sequence number of an entry or range tombstone.
    pub fn max_seqno(&self) -> Option<SeqNo> {
        [self.tree.seqnos(), self.range_seqnos()]
            .into_iter()
            .flatten()
            .map(|(_, max)| max)
            .max()
    }

    /// The greatest sequence number of an entry; zero if there is none.
    pub(crate) fn newest_entry(&self) -> SeqNo {
        self.tree.seqnos().map_or(SeqNo::ZERO, |(_, max)| max)
    }

    /// The greatest sequence number of a range tombstone; zero if there is none.
    pub(crate) fn newest_range_tombstone(&self) -> SeqNo {
        let ranges = self.ranges.get();
        ranges.map_or(SeqNo::ZERO, |ranges| ranges.newest())
    }

    /// An iterator over all entries. It keeps their memory alive.
    pub fn iter(self: &Arc<Self>) -> MemtableIter {
        MemtableIter {
            cursor: Cursor::new(Arc::clone(&self.tree)),
            reverse_snapshot: None,
        }
    }

    /// Adds a range tombstone: entries of `[start, end)` with smaller sequence numbers are deleted.
    /// An empty range is ignored.
    pub fn add_range_tombstone(&self, start: &[u8], end: &[u8], seqno: SeqNo) {
        if start < end {
            let (start, end) = (start.to_vec(), end.to_vec());
            let ranges = self.ranges.get_or_init(Box::default);
            ranges.add(RangeTombstone { start, end, seqno });
        }
    }

    /// Whether the memtable has range tombstones. Costs one load, so check this before querying them.
    #[inline]
    pub fn has_range_tombstones(&self) -> bool {
        self.ranges.get().is_some()
    }

    /// Builds a single set of all range tombstones.
    pub fn range_tombstones(&self) -> Arc<RangeTombstones> {
        // With an empty list of snapshots, every sequence number is kept.
        Arc::new(self.range_tombstones_at(&[]))
    }

    /// Like [`Self::range_tombstones`], but keeps only what is visible at the ascending snapshots `readers` or at any
    /// later sequence number.
    pub(crate) fn range_tombstones_at(&self, readers: &[SeqNo]) -> RangeTombstones {
        let ranges = self.ranges.get();
        ranges.map_or_else(RangeTombstones::default, |ranges| ranges.seen_at(readers))
    }

    /// Returns the sequence number of the newest range tombstone at or below `snapshot` that covers `key`. Takes time
    /// logarithmic in the number of range tombstones, however many were added since the last call.
    pub fn covering(&self, key: &[u8], snapshot: SeqNo) -> Option<SeqNo> {
        self.ranges.get()?.covering(key, snapshot)
    }

    /// Returns a few prebuilt sets that together contain the range tombstones visible at `snapshot`.
    pub fn range_tombstone_sets(&self, snapshot: SeqNo) -> Vec<Arc<RangeTombstones>> {
        let ranges = self.ranges.get();
        ranges.map_or_else(Vec::new, |ranges| ranges.sets(snapshot))
    }

    fn range_seqnos(&self) -> Option<(SeqNo, SeqNo)> {
        self.ranges.get()?.seqnos()
    }
}

/// Holds a memtable's lock for inserts.
pub(crate) struct Inserter<'a>(btree::insert::Inserter<'a, LEAF, INNER>);

impl Inserter<'_> {
    /// Like [`Memtable::insert`]. REQUIRES: `position` is unknown, or was found for this key in any memtable.
    #[inline]
    pub(crate) fn insert(
        &mut self,
        position: &Position,
        key: &[u8],
        seqno: SeqNo,
        kind: Kind,
        value: &[u8],
    ) {
        self.0.insert(position, key, seqno, kind, [value, &[]]);
    }
}

/// A bidirectional iterator over a memtable. Its moves never fail.
#[derive(Debug)]
pub struct MemtableIter {
    cursor: Cursor<LEAF, INNER>,
    /// Set by [`MemtableIter::reverse_at`].
    reverse_snapshot: Option<SeqNo>,
}

impl MemtableIter {
    /// Makes backward moves visit only one version of each key, so that their cost does not depend on how often a key
    /// was written. That version is the newest at or below `snapshot`, or the key's newest version if none is that old.
    /// The iterator must not move forward afterwards.
    pub(crate) fn reverse_at(mut self, snapshot: SeqNo) -> Self {
        self.reverse_snapshot = Some(snapshot);
        self
    }

    /// Moves to the newest entry of the previous user key. REQUIRES: valid. Unlike [`prev`](InternalIterator::prev),
    /// this does not visit every version, so it suits a reverse search for visible versions.
    pub fn prev_key(&mut self) {
        self.cursor.prev_key();
    }

    /// Moves to the newest version at or below `snapshot`, searching the current entry and older versions of its key.
    /// Returns `false` without moving if there is none. REQUIRES: valid. Logarithmic in the number of versions skipped.
    pub fn seek_version(&mut self, snapshot: SeqNo) -> bool {
        self.cursor.seek_version(snapshot)
    }
}

impl InternalIterator for MemtableIter {
    #[inline]
    fn valid(&self) -> bool {
        self.cursor.entry().is_some()
    }
    fn seek_to_first(&mut self) -> Result<()> {
        self.cursor.seek_to_first();
        Ok(())
    }
    fn seek_to_last(&mut self) -> Result<()> {
        match self.reverse_snapshot {
            Some(snapshot) => self.cursor.seek_version_before(None, snapshot),
            None => self.cursor.seek_to_last(),
        }
        Ok(())
    }
    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.cursor.seek(key);
        Ok(())
    }
    fn seek_before(&mut self, key: &[u8]) -> Result<()> {
        match self.reverse_snapshot {
            Some(snapshot) => self.cursor.seek_version_before(Some(key), snapshot),
            None => self.cursor.seek_before(key),
        }
        Ok(())
    }
    #[inline]
    fn next(&mut self) -> Result<()> {
        self.cursor.next();
        Ok(())
    }
    #[inline]
    fn prev(&mut self) -> Result<()> {
        match self.reverse_snapshot {
            Some(snapshot) => {
                self.cursor.prev_key();
                self.cursor.seek_version(snapshot);
            }
            None => self.cursor.prev(),
        }
        Ok(())
    }
    #[inline]
    fn key(&self) -> &[u8] {
        self.cursor.entry().map_or(&[], |entry| entry.key())
    }
    #[inline]
    fn trailer(&self) -> Trailer {
        self.cursor
            .entry()
            .map_or(Trailer(0), |entry| entry.trailer())
    }
    #[inline]
    fn value(&self) -> &[u8] {
        self.cursor.entry().map_or(&[], |entry| entry.value())
    }
    #[inline]
    fn next_key(&mut self) -> Result<()> {
        self.cursor.next_key();
        Ok(())
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests;

#[cfg(all(test, loom))]
mod loom_tests;
