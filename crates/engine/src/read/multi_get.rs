//! Reads several keys of one tree at one sequence number.
//!
//! Sources are searched in the same order as in a point read (see `read`), but each source is searched for all pending
//! keys before the next. A table runs each lookup step for the whole batch (see `table::sstable::multi`) and reads
//! uncached blocks in file order.
//!
//! This batched search uses only data that is in memory. If it would have to wait for the disk, the keys are instead
//! looked up one by one in several rounds. Each round starts one disk read per key, so that the reads run in parallel.

use std::sync::Arc;

use crate::base::error::{Error, Result};
use crate::base::key::SeqNo;
use crate::core::{Core, Now};
use crate::read::part::SelectPart;
use crate::read::value::Entry;
use crate::read::{GET_DEBT_BYTES, StoredVersion};
use crate::table::file_reader::{self, Request};
use crate::table::sstable::{KeyLookup, key_hash};
use crate::tree::{TableFile, Tree, TreeState};

/// Up to this many keys are read with individual point reads.
const MAX_UNBATCHED_KEYS: usize = 3;
/// Maximum keys per batch, so that the lookup state stays in the CPU caches.
const BATCH_SIZE: usize = 256;
/// Maximum rounds of parallel disk reads. A lookup may need four reads in sequence (a filter page, an index partition,
/// a data block and a blob), and one more round collects the last read.
const OVERLAPPED_ROUNDS: u32 = 5;

/// A key whose lookup is still pending.
struct PendingKey<'k> {
    /// Index of the key in the results.
    result_index: usize,
    key: &'k [u8],
    hash: u64,
    /// Sequence number of the newest range tombstone over the key in the sources searched so far.
    covered: SeqNo,
    /// Number of tables probed.
    probed: u64,
}

/// Runs `lookup` for each index below `count`, repeating it until it succeeds, so that the disk reads of all lookups
/// run in parallel.
///
/// In the first round, each lookup starts its first disk read in the background and returns. In each later round it
/// waits for that read and starts its next one. So a round takes about as long as one read.
pub(super) fn overlap(count: usize, mut lookup: impl FnMut(usize) -> Result<()>) -> Result<()> {
    for first in (0..count).step_by(BATCH_SIZE) {
        let indexes = first..count.min(first + BATCH_SIZE);
        let mut pending: Vec<_> = indexes.map(|i| (i, Request::default())).collect();
        for _ in 0..OVERLAPPED_ROUNDS {
            let mut unfinished = Vec::new();
            for (i, mut request) in pending {
                match file_reader::overlapped(&mut request, || lookup(i)) {
                    Err(Error::WouldWait) => unfinished.push((i, request)),
                    result => result?,
                }
            }
            pending = unfinished;
        }
        pending.into_iter().try_for_each(|(i, _)| lookup(i))?;
    }
    Ok(())
}

impl Core {
    /// Loads the data that point reads of `keys` will need into the caches, with parallel disk reads.
    pub(crate) fn prefetch(self: &Arc<Self>, tree: &Tree, keys: &[&[u8]]) -> Result<()> {
        file_reader::check_may_wait()?;
        let state = tree.state();
        let snapshot = self.snapshots.published();
        overlap(keys.len(), |i| {
            self.get_at(tree, &state, keys[i], snapshot).map(drop)
        })
    }

    /// Like [`prefetch`](Self::prefetch), for reads of a part of each value.
    pub(crate) fn prefetch_parts(
        self: &Arc<Self>,
        tree: &Tree,
        keys: &[&[u8]],
        select: SelectPart<'_>,
    ) -> Result<()> {
        file_reader::check_may_wait()?;
        let state = tree.state();
        let snapshot = self.snapshots.published();
        overlap(keys.len(), |i| {
            self.get_part_at(tree, &state, (keys[i], snapshot), select)
                .map(drop)
        })
    }

    /// Reads `keys` from the given state of `tree` at sequence number `snapshot`. Results are in the order of `keys`.
    pub fn multi_get_at(
        self: &Arc<Self>,
        tree: &Tree,
        state: &TreeState,
        keys: &[&[u8]],
        snapshot: SeqNo,
    ) -> Result<Vec<Option<Entry>>> {
        if keys.len() > 1 && file_reader::waits_freely() {
            let read = || self.multi_get_at(tree, state, keys, snapshot);
            match file_reader::overlapped(&mut Request::default(), read) {
                Err(Error::WouldWait) => {}
                in_memory => return in_memory,
            }
            let mut answers = Vec::new();
            answers.resize_with(keys.len(), || None);
            overlap(keys.len(), |i| {
                answers[i] = self.get_at(tree, state, keys[i], snapshot)?;
                Ok(())
            })?;
            return Ok(answers);
        }
        if keys.len() <= MAX_UNBATCHED_KEYS {
            let one = |key: &&[u8]| self.get_at(tree, state, key, snapshot);
            return keys.iter().map(one).collect();
        }
        let mut answers = Vec::with_capacity(keys.len());
        for part in keys.chunks(BATCH_SIZE) {
            let found = self.get_batch(tree, state, part, snapshot);
            answers.extend(found.inspect_err(|e| self.note_error(e))?);
        }
        Ok(answers)
    }

    fn get_batch(
        self: &Arc<Self>,
        tree: &Tree,
        state: &TreeState,
        keys: &[&[u8]],
        snapshot: SeqNo,
    ) -> Result<Vec<Option<Entry>>> {
        let now = Now::of(self);
        let mut answers: Vec<Option<Entry>> = Vec::new();
        answers.resize_with(keys.len(), || None);
        let mut pending = Vec::with_capacity(keys.len());
        let waiting = state.immutables.iter().map(|i| &i.memtable);
        let memtables = std::iter::once(&state.active).chain(waiting);
        let memtables: Vec<_> = memtables.filter(|m| !m.is_empty()).collect();
        // Keys not yet found in a memtable, each with its result index and its newest covering range tombstone.
        let mut left: Vec<&[u8]> = keys.to_vec();
        let mut lookups: Vec<(usize, SeqNo)> = (0..keys.len())
            .map(|result_index| (result_index, SeqNo::ZERO))
            .collect();
        let mut descents = Vec::new();
        for memtable in &memtables {
            if memtable.has_range_tombstones() {
                for (key, (_, covered)) in left.iter().zip(&mut lookups) {
                    let covering = memtable.covering(key, snapshot);
                    *covered = (*covered).max(covering.unwrap_or_default());
                }
            }
            let mut kept = 0;
            let mut failed = None;
            let mut misses = Vec::with_capacity(left.len());
            memtable.get_many(&left, snapshot, &mut descents, |at, found| {
                let Some((trailer, value)) = found else {
                    misses.push(at);
                    return;
                };
                let (result_index, covered) = lookups[at];
                if trailer.seqno() > covered {
                    let found = StoredVersion::Memtable(trailer, value);
                    match self.materialize(&state.levels, keys[result_index], found, &now) {
                        Ok(answer) => answers[result_index] = answer,
                        Err(error) => failed = Some(error),
                    }
                }
            });
            if let Some(error) = failed {
                return Err(error);
            }
            for at in misses {
                (left[kept], lookups[kept]) = (left[at], lookups[at]);
                kept += 1;
            }
            left.truncate(kept);
            lookups.truncate(kept);
            if left.is_empty() {
                break;
            }
        }
        pending.extend(
            left.into_iter()
                .zip(lookups)
                .map(|(key, (result_index, covered))| PendingKey {
                    result_index,
                    key,
                    hash: key_hash(key),
                    covered,
                    probed: 0,
                }),
        );
        if !state.levels.is_empty() {
            pending.sort_unstable_by_key(|o| o.key);
            self.search_tables(state, &mut pending, snapshot, &mut |pending, found| {
                answers[pending.result_index] =
                    self.materialize(&state.levels, pending.key, found, &now)?;
                Ok(())
            })?;
        }
        let hits = answers.iter().flatten().count() as u64;
        self.observer
            .counters
            .reading
            .reads(keys.len() as u64, hits);
        let extra_probes = pending
            .iter()
            .map(|o| o.probed.saturating_sub(1))
            .sum::<u64>();
        self.add_read_debt(tree, GET_DEBT_BYTES * extra_probes);
        Ok(answers)
    }

    /// Searches the SSTables for the pending keys, which must be sorted. Calls `answer` for each version found that no
    /// range tombstone covers.
    fn search_tables<'k>(
        &self,
        state: &TreeState,
        pending: &mut [PendingKey<'k>],
        snapshot: SeqNo,
        answer: &mut impl FnMut(&PendingKey<'k>, StoredVersion<'static>) -> Result<()>,
    ) -> Result<()> {
        // The first `left` elements of `pending` are the pending keys, in order.
        let mut left = pending.len();
        let mut wanted = Vec::with_capacity(left);
        let mut search_file =
            |file: &Arc<TableFile>, pending: &mut [PendingKey<'k>], is_last| -> Result<bool> {
                let table = self.table(file)?;
                let tombstones = table.range_tombstones();
                for o in &mut *pending {
                    if !tombstones.is_empty() {
                        let covering = tombstones.covering(o.key, snapshot);
                        o.covered = o.covered.max(covering.unwrap_or_default());
                    }
                    o.probed += 1;
                }
                wanted.clear();
                wanted.extend(pending.iter().map(|o| KeyLookup::new(o.key, o.hash)));
                table.get_many(&mut wanted, snapshot, is_last)?;
                let mut any = false;
                for (o, w) in pending.iter_mut().zip(&mut wanted) {
                    let Some(entry) = w.found.take() else {
                        continue;
                    };
                    any = true;
                    if entry.trailer.seqno() > o.covered {
                        answer(o, StoredVersion::Table(entry.trailer, entry.value.into()))?;
                    }
                    o.result_index = DONE;
                }
                Ok(any)
            };
        for file in state.levels.files(0) {
            let from = pending[..left].partition_point(|o| *o.key < *file.meta.smallest);
            let len = pending[from..left].partition_point(|o| file.meta.covers(o.key));
            if len > 0 && search_file(file, &mut pending[from..from + len], false)? {
                left = retain_pending(&mut pending[..left]);
            }
        }
        let levels = state.levels.levels();
        let deepest = levels.iter().rposition(|level| !level.is_empty());
        for (number, level) in levels.iter().enumerate().skip(1) {
            if level.is_empty() {
                continue;
            }
            let mut any = false;
            let mut at = 0;
            while at < left {
                let Some(file) = level.files().get(level.position(pending[at].key)) else {
                    break;
                };
                let inside = |o: &PendingKey<'_>| file.meta.covers(o.key);
                let before = |o: &PendingKey<'_>| *o.key < *file.meta.smallest;
                let from = at + pending[at..left].partition_point(before);
                let to = from + pending[from..left].partition_point(inside);
                if from < to {
                    any |= search_file(file, &mut pending[from..to], Some(number) == deepest)?;
                }
                at = to;
            }
            if any {
                left = retain_pending(&mut pending[..left]);
            }
        }
        Ok(())
    }
}

/// Value of `PendingKey::result_index` for a key that has been resolved.
const DONE: usize = usize::MAX;

/// Moves the pending keys to the front, preserving their order, and returns their count.
fn retain_pending(pending: &mut [PendingKey<'_>]) -> usize {
    let mut left = 0;
    for i in 0..pending.len() {
        if pending[i].result_index != DONE {
            pending.swap(i, left);
            left += 1;
        }
    }
    left
}
