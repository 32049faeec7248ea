//! Batched lookups in one table.
//!
//! A lookup is a chain of dependent CPU cache misses: a filter line, an index line, a block cache slot, the block.
//! Running each step for all keys before the next step lets these misses overlap.
//!
//! Uncached blocks are read in file order.

use crate::base::error::Result;
use crate::base::key::SeqNo;
use crate::table::cache::Block;
use crate::table::lookup_counts::Count;
use crate::table::sstable::index::Index;
use crate::table::sstable::paging::BlockHandle;
use crate::table::sstable::reader::{Search, Table, TableEntry, newest_trailer};

/// The state of one key's lookup.
#[derive(Debug)]
pub(crate) struct KeyLookup<'k> {
    pub(crate) key: &'k [u8],
    /// Its [`key_hash`](crate::table::sstable::filter::key_hash).
    pub(crate) hash: u64,
    /// The result.
    pub(crate) found: Option<TableEntry>,
    /// The result of [`Index::descend`](crate::table::sstable::index::Index::descend); `Err(NONE)` if the filter
    /// rejected the key.
    index_result: std::result::Result<usize, usize>,
    /// The number of the block that may have the key, and the block itself if it is cached.
    block: usize,
    cached: Option<Block>,
    /// The range of entries in that block that may match.
    candidates: (usize, usize),
}

/// Block number that means that no block has the key.
const NONE: usize = usize::MAX;

impl<'k> KeyLookup<'k> {
    pub(crate) fn new(key: &'k [u8], hash: u64) -> Self {
        Self {
            key,
            hash,
            found: None,
            index_result: Err(NONE),
            block: NONE,
            cached: None,
            candidates: (0, 0),
        }
    }
}

impl Table {
    /// Batched [`Table::get`]: finds each key's newest entry at `snapshot`. The keys must be sorted. Ignores range
    /// tombstones. `is_last` says that no older table can have the keys.
    pub(crate) fn get_many(
        &self,
        wanted: &mut [KeyLookup<'_>],
        snapshot: SeqNo,
        is_last: bool,
    ) -> Result<()> {
        let Some(index) = self.resident_index().filter(|_| self.is_resident()) else {
            for w in wanted {
                w.found = self.get_paged(w.key, w.hash, snapshot, is_last)?;
            }
            return Ok(());
        };
        self.get_many_resident(index, wanted, snapshot)?;
        let passes = wanted.iter().filter(|w| w.block != NONE).count() as u64;
        let found = wanted.iter().filter(|w| w.found.is_some()).count() as u64;
        let lookups = self.cache().lookups();
        lookups.add(Count::ResidentNegatives, wanted.len() as u64 - passes);
        lookups.add(Count::ResidentPasses, passes);
        lookups.add(Count::FalsePositives, passes - found);
        Ok(())
    }

    fn get_many_resident(
        &self,
        index: &Index,
        wanted: &mut [KeyLookup<'_>],
        snapshot: SeqNo,
    ) -> Result<()> {
        let newest = newest_trailer(snapshot);
        for w in wanted.iter() {
            self.prefetch_filter(w.hash);
        }
        for w in wanted.iter_mut() {
            w.index_result = if self.may_contain(w.hash) {
                index.descend(w.key)
            } else {
                Err(NONE)
            };
        }
        let mut cache_lookups = Vec::with_capacity(wanted.len());
        let mut blocks = Vec::with_capacity(wanted.len());
        for (i, w) in wanted.iter_mut().enumerate() {
            w.block = index.finish_find(w.index_result, w.key);
            if w.block < index.len() {
                cache_lookups.push(i);
                blocks.push((index.block(w.block).0, index.hint(w.block)));
            }
        }
        let mut missing = Vec::new();
        self.cache().get_many(self.id(), &blocks, |i, block| {
            let w = &mut wanted[cache_lookups[i]];
            match block {
                Some(block) => {
                    w.candidates = block.candidates(w.key);
                    w.cached = Some(block);
                }
                None => missing.push((w.block, cache_lookups[i])),
            }
        });
        for w in wanted.iter_mut() {
            if let Some(block) = w.cached.take() {
                let found = block.search_among(w.candidates, w.key, newest);
                self.finish_lookup(index, w, found, snapshot)?;
            }
        }
        self.read_missing(index, wanted, &missing, snapshot)
    }

    /// Stores the result of a block search in `w`, continuing into later blocks if needed.
    fn finish_lookup(
        &self,
        index: &Index,
        w: &mut KeyLookup<'_>,
        found: Search,
        snapshot: SeqNo,
    ) -> Result<()> {
        w.found = match found {
            Search::Entry(entry) => Some(entry),
            // There are more versions in the next block.
            Search::PastEnd if index.separator_is(w.block, w.key) => {
                self.get_unfiltered(w.key, snapshot)?
            }
            Search::PastEnd | Search::Nothing => None,
        };
        Ok(())
    }

    /// Reads and searches uncached blocks, given as (block number, index in `wanted`).
    fn read_missing(
        &self,
        index: &Index,
        wanted: &mut [KeyLookup<'_>],
        missing: &[(usize, usize)],
        snapshot: SeqNo,
    ) -> Result<()> {
        let newest = newest_trailer(snapshot);
        // Adjacent keys may be in the same block.
        for same in missing.chunk_by(|(a, _), (b, _)| a == b) {
            let number = same[0].0;
            let (offset, len) = index.block(number);
            let handle = BlockHandle {
                number,
                offset,
                len,
            };
            let mut found = Vec::with_capacity(same.len());
            let keys = same.iter().map(|&(_, i)| wanted[i].key);
            self.cache().prefetch_admission(self.id(), offset);
            self.search_uncached(handle, keys, newest, &mut |search| found.push(search))?;
            for (&(_, i), found) in same.iter().zip(found) {
                self.finish_lookup(index, &mut wanted[i], found, snapshot)?;
            }
        }
        Ok(())
    }
}
