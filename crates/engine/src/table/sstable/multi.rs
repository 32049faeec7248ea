//! Batched lookups in one table.
//!
//! A lookup is a chain of dependent CPU cache misses: a filter line, an index line, a block cache slot, the block.
//! Running each step for all keys before the next step lets these misses overlap.
//!
//! Uncached blocks are read in file order, starting with those in the page cache. The kernel is then advised to
//! prefetch all the others before the first blocking read, so that the disk can serve them in parallel.

use firn_io::fs::Advice;

use crate::base::error::Result;
use crate::base::key::SeqNo;
use crate::table::cache::Block;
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
    /// tombstones.
    pub(crate) fn get_many(&self, wanted: &mut [KeyLookup<'_>], snapshot: SeqNo) -> Result<()> {
        let newest = newest_trailer(snapshot);
        let index = self.index();
        for w in wanted.iter() {
            self.prefetch_filter(w.hash);
        }
        for w in wanted.iter_mut() {
            w.index_result = match self.may_contain(w.hash) {
                true => index.descend(w.key),
                false => Err(NONE),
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
                self.finish_lookup(w, found, snapshot)?;
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let blocking = self.read_missing(wanted, &missing, snapshot, false)?;
        if blocking.len() > 1 {
            for &(block, _) in &blocking {
                let (offset, len) = self.index().block(block);
                self.file().advise(offset, len as u64, Advice::WillNeed);
            }
        }
        self.read_missing(wanted, &blocking, snapshot, true)?;
        Ok(())
    }

    /// Stores the result of a block search in `w`, continuing into later blocks if needed.
    fn finish_lookup(&self, w: &mut KeyLookup<'_>, found: Search, snapshot: SeqNo) -> Result<()> {
        w.found = match found {
            Search::Entry(entry) => Some(entry),
            // There are more versions in the next block.
            Search::PastEnd if self.index().separator_is(w.block, w.key) => {
                self.get_unfiltered(w.key, snapshot)?
            }
            Search::PastEnd | Search::Nothing => None,
        };
        Ok(())
    }

    /// Reads and searches uncached blocks, given as (block number, index in `wanted`). Unless `wait` is set, skips and
    /// returns the pairs whose block is not in the page cache.
    fn read_missing(
        &self,
        wanted: &mut [KeyLookup<'_>],
        missing: &[(usize, usize)],
        snapshot: SeqNo,
        wait: bool,
    ) -> Result<Vec<(usize, usize)>> {
        let newest = newest_trailer(snapshot);
        let mut blocking = Vec::new();
        // Adjacent keys may be in the same block.
        for same in missing.chunk_by(|(a, _), (b, _)| a == b) {
            let block = same[0].0;
            let mut found = Vec::with_capacity(same.len());
            let keys = same.iter().map(|&(_, i)| wanted[i].key);
            let mut push = |search| found.push(search);
            let cache = self.cache();
            cache.prefetch_admission(self.id(), self.index().block(block).0);
            if !self.search_uncached(block, keys, newest, wait, &mut push)? {
                blocking.extend_from_slice(same);
                continue;
            }
            for (&(_, i), found) in same.iter().zip(found) {
                self.finish_lookup(&mut wanted[i], found, snapshot)?;
            }
        }
        Ok(blocking)
    }
}
