//! Warms the block cache after a compaction has moved hot data into new files.
//!
//! After a compaction the cache holds useless blocks of the inputs and none of the outputs. Reads are slow until the
//! old blocks are evicted and each hot block has missed twice (see Teng et al., *LSbM-tree*, ICDCS 2017, and Yang et
//! al., *Leaper*, PVLDB 2020). So the input blocks are evicted at once, and each is replaced by the output block that
//! contains its last key. Only blocks of the deepest input level are replaced: that level has most of the data, and its
//! adjacent keys stay adjacent. Hot keys that end up in a neighbouring block are admitted on their first miss, since
//! the cache has free space.
//!
//! Warming starts after the outputs are visible, so no reader needs the evicted blocks. It costs one read from the OS
//! page cache per cached block, and nothing if there are no reads. Errors are ignored; readers will report them.
//!
//! Tables with a paged index take no part, because they do not record which of their blocks are cached.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_io::exec::give_way;

use crate::compaction::pick::Plan;
use crate::core::Core;
use crate::table::sstable::Table;
use crate::table::sstable::paging::BlockHandle;
use crate::tree::{TableFile, TableSlot, Tree};

/// Warming yields the CPU once per this many blocks, which is a fraction of a millisecond of work.
const YIELD_BLOCKS: usize = 64;

/// Replaces the cached blocks of a plan's inputs by the matching blocks of `outputs`, which must be in key order.
pub(crate) fn warm(core: &Core, tree: &Tree, plan: &Plan<TableSlot>, outputs: &[&Arc<TableFile>]) {
    let mut keys = evict_inputs(core, plan);
    if keys.is_empty() {
        return;
    }
    // New blocks are allocated in this thread's allocator arena, which cannot reuse memory freed to the readers'
    // arenas. Without trimming, the process would hold memory for two caches.
    core.trim_memory();
    keys.sort_unstable();
    let mut last = None;
    for (count, key) in (1usize..).zip(keys) {
        if count.is_multiple_of(YIELD_BLOCKS) {
            give_way();
        }
        let at = outputs.partition_point(|file| file.meta.ends_before(&key));
        // Opening the table here costs nothing extra: the next reader would open it.
        let Some(Ok(table)) = outputs.get(at).map(|file| core.table(file)) else {
            continue;
        };
        let Some(index) = table.resident_index() else {
            continue;
        };
        let number = index.find(&key);
        if number == index.len() || last.replace((at, number)) == Some((at, number)) {
            continue;
        }
        let (offset, len) = index.block(number);
        let block = BlockHandle {
            number,
            offset,
            len,
        };
        let should_stop = core.closed.load(Ordering::Relaxed) || tree.is_dropped();
        if should_stop || table.warm(block).is_err() {
            return;
        }
    }
}

/// Evicts the blocks of the inputs. Returns the last key of each evicted block of the deepest input level.
fn evict_inputs(core: &Core, plan: &Plan<TableSlot>) -> Vec<Vec<u8>> {
    let deepest = plan.inputs.last().map(|(level, _)| *level);
    let open = |(level, file)| Some((level, open(file)?));
    let tables: Vec<(usize, Arc<Table>)> = plan.files_with_levels().filter_map(open).collect();
    let mut locations = Vec::new();
    let mut blocks = Vec::new();
    for (level, table) in &tables {
        let Some(index) = table.resident_index() else {
            continue;
        };
        for block in (0..index.len()).filter(|&block| index.hint(block).was_cached()) {
            locations.push((level, index, block));
            blocks.push((table.id(), index.block(block).0));
        }
    }
    let found = core.cache.remove(&blocks).into_iter();
    let found = found.map(|position| locations[position]);
    found
        .filter(|(level, ..)| Some(**level) == deepest)
        .map(|(_, index, block)| index.separator(block))
        .collect()
}

/// A file's table, if it is open.
fn open(file: &Arc<TableFile>) -> Option<Arc<Table>> {
    file.table().and_then(TableSlot::peek)
}
