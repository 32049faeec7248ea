//! The block cache: decoded blocks of SSTables, shared by all tables of a database.
//!
//! The key is (file number, block offset). File numbers are never reused, so an entry is never stale, and blocks of
//! deleted files simply age out. The value is a reference-counted [`Block`], so a reader can keep using an evicted
//! block. An entry's weight is its memory use. The total weight stays within the capacity, which can change at run time
//! as the memory budget shifts between memtables and the cache.
//!
//! The cache does not borrow unused memtable memory, because evicting its small blocks would not free whole pages.
//!
//! # Design
//!
//! Keys are spread over shards, each with its own lock and an equal share of the capacity. A hit takes the read lock,
//! probes a hash table of integers (linear probing), clones the block and increments a two-bit use counter. Each shard
//! evicts in FIFO order, but requeues an entry that has been used (second chance).
//!
//! *Hints.* A table keeps a [`Hint`] for each of its blocks: the slot where the block was last seen, or that it is
//! absent. For both hits and misses this saves the hash table probe, which is usually a CPU cache miss. A stale hint
//! never returns the wrong block, because the slot's key is checked.
//!
//! *Admission.* While there is free space, every block is admitted. After that, a block is admitted only on its second
//! miss within about as many misses as there are entries. The first miss leaves a fingerprint in the *ghost* table,
//! where newer fingerprints overwrite others (the ghost queue of Johnson and Shasha, *2Q*, VLDB 1994, without the first
//! queue). So scans, and random reads of a data set far larger than the cache, do not evict hot blocks. A miss on a
//! block that is not reused costs no allocation, no eviction and no write to memory outside the CPU caches.
//!
//! Even a second miss does not evict a block that has been used since it was last considered for eviction. That block
//! is requeued with half its use count, and the new block must miss again. Under uniform access, replacing blocks would
//! add a tenth to the cost of a read and gain nothing.
//!
//! *Pages* of indexes and filters have priority, since each serves hundreds of data blocks. They are admitted on their
//! first miss, and start out as used.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};

use crate::base::key::FileId;
use crate::base::prefetch::{prefetch_lines, prefetch_span};
use crate::table::lookup_counts::LookupCounts;

/// Memory overhead per block, in bytes: that of the allocation, and the block's share of the shard's tables.
const ENTRY_OVERHEAD_BYTES: usize = 32 + 64;

/// Bytes prefetched from the end of a block. The block's index is there (eight bytes per entry) and is searched first.
const INDEX_BYTES: usize = 256;

/// A shared, decoded data block. `table::sstable::block` describes its layout and how it is searched.
#[derive(Clone)]
pub struct Block(Arc<[u8]>);

impl Block {
    /// Copies a block image built by `table::sstable::block`.
    pub(crate) fn new(image: &[u8]) -> Self {
        Self(image.into())
    }

    /// The block image built by `table::sstable::block`.
    #[inline]
    pub(crate) fn image(&self) -> &[u8] {
        &self.0
    }

    /// Prefetches the parts of the block that a lookup reads first.
    #[inline]
    fn prefetch(&self) {
        let image = self.image();
        // The `Arc`'s reference counts precede the image.
        prefetch_span(image.as_ptr().wrapping_sub(16), 64);
        let index = image.len().saturating_sub(INDEX_BYTES);
        prefetch_span(image.as_ptr().wrapping_add(index), INDEX_BYTES);
    }

    /// Memory charged for this block, in bytes.
    pub fn weight(&self) -> usize {
        self.0.len() + ENTRY_OVERHEAD_BYTES
    }
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Block({} bytes)", self.0.len())
    }
}

/// A byte range of a cached block. Keeps the block alive.
#[derive(Clone)]
pub struct BlockSlice {
    block: Block,
    start: u32,
    end: u32,
}

impl BlockSlice {
    /// Creates a slice of the block's image from `start` to `end`, which must be in bounds.
    pub(crate) fn new(block: Block, start: usize, end: usize) -> Self {
        debug_assert!(start <= end && end <= block.0.len());
        // Blocks are far smaller than 4 GiB (see `table::sstable::block::MAX_BLOCK_BYTES`).
        Self {
            block,
            start: start as u32,
            end: end as u32,
        }
    }

    /// Drops the first `n` bytes, or all bytes if the slice is shorter.
    #[must_use]
    pub fn skip(mut self, n: usize) -> Self {
        self.start = self.end.min(
            self.start
                .saturating_add(u32::try_from(n).unwrap_or(u32::MAX)),
        );
        self
    }
}

impl std::ops::Deref for BlockSlice {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        &self.block.0[self.start as usize..self.end as usize]
    }
}

impl AsRef<[u8]> for BlockSlice {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for BlockSlice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", &**self)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Key {
    file: FileId,
    offset: u64,
}

impl Key {
    /// A multiplicative hash, which is strong enough for file numbers and offsets.
    #[inline]
    fn hash(self) -> u64 {
        let mix = |state: u64, n: u64| {
            let product =
                u128::from(state ^ n ^ 0x9e37_79b9_7f4a_7c15) * 0xd6e8_feb8_6659_fd93_u128;
            product as u64 ^ (product >> 64) as u64
        };
        mix(mix(0, self.file.0), self.offset)
    }
}

/// The cache slot in which a block was last seen, so that a lookup can skip the hash table. The block's SSTable stores
/// the hint. It is modified only under the lock of the block's shard.
#[derive(Debug, Default)]
pub struct Hint(AtomicU16);

/// The decoded value of a [`Hint`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum HintState {
    /// No information: probe the shard's index.
    Unknown,
    /// The block was last seen in this slot.
    Slot(usize),
    /// The block is not cached, unless it was inserted through a different hint.
    Absent,
}

impl Hint {
    /// The default.
    const UNKNOWN: u16 = 0;
    const ABSENT: u16 = u16::MAX;

    #[inline]
    fn read(&self) -> HintState {
        match self.0.load(Ordering::Relaxed) {
            Self::UNKNOWN => HintState::Unknown,
            Self::ABSENT => HintState::Absent,
            slot => HintState::Slot(usize::from(slot - 1)),
        }
    }

    /// Whether the block was cached at its last lookup.
    pub(crate) fn was_cached(&self) -> bool {
        matches!(self.read(), HintState::Slot(_))
    }

    /// Records the block's slot, or `None` for absent. A slot number that does not fit is stored as unknown.
    #[inline]
    fn set(&self, slot: Option<usize>) {
        let new = match slot {
            None => Self::ABSENT,
            Some(slot) => match u16::try_from(slot + 1) {
                Ok(number) if number != Self::ABSENT => number,
                _ => Self::UNKNOWN,
            },
        };
        // Store only on change: readers on all cores share this cache line.
        if self.0.load(Ordering::Relaxed) != new {
            self.0.store(new, Ordering::Relaxed);
        }
    }
}

/// A slot of a shard: either an entry or free.
struct Slot {
    key: Key,
    /// `None` if the slot is free.
    block: Option<Block>,
    /// The low 32 bits of the key's hash, under which `Shard::index` stores this slot.
    tag: u32,
    /// Use counter, at most [`MAX_USES`]. Hits increment it and requeueing reduces it.
    uses: AtomicU8,
}

/// The use counter saturates at this value.
const MAX_USES: u8 = 3;
/// Fingerprints per row of the ghost table.
const GHOST_ROW: usize = 4;
/// Marks an empty bucket of the index.
const FREE: u64 = 0;

/// One independently locked part of the cache.
struct Shard {
    capacity: u64,
    /// The weight of all entries.
    weight: u64,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Hash table of (tag, slot number + 1) with linear probing. Its length is a power of two and its load factor at
    /// most 3/4.
    index: Vec<u64>,
    /// The slots of all entries, with the next eviction candidate first.
    queue: VecDeque<u32>,
    /// The ghost table: 16-bit fingerprints of blocks that missed once and were not admitted. A block whose fingerprint
    /// is here is admitted on its next miss.
    ///
    /// The upper half of a tag selects the row, and the lower half is the fingerprint. The number of rows is a power of
    /// two. Each miss reads a different row, so the whole table should fit in the CPU caches.
    ghosts: Vec<[AtomicU16; GHOST_ROW]>,
    /// State of the random generator that picks which fingerprint to overwrite.
    random: AtomicU16,
}

impl Shard {
    fn new(capacity: u64) -> Self {
        Self {
            capacity,
            weight: 0,
            slots: Vec::new(),
            free: Vec::new(),
            index: vec![FREE; 64],
            queue: VecDeque::new(),
            ghosts: empty_ghost_table(64),
            random: AtomicU16::new(0),
        }
    }

    fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    #[inline]
    fn mask(&self) -> usize {
        self.index.len() - 1
    }

    /// Iterates over the slots with this tag, in probe order.
    #[inline]
    fn probe(&self, tag: u32) -> impl Iterator<Item = usize> {
        let mask = self.mask();
        let mut position = tag as usize & mask;
        std::iter::from_fn(move || {
            loop {
                let entry = self.index[position];
                if entry == FREE {
                    return None;
                }
                position = (position + 1) & mask;
                if (entry >> 32) as u32 == tag {
                    return Some((entry as u32 - 1) as usize);
                }
            }
        })
    }

    /// The slot of a key.
    #[inline]
    fn find(&self, key: Key, tag: u32) -> Option<usize> {
        self.probe(tag).find(|&slot| self.slots[slot].key == key)
    }

    /// Returns the slot of `key` and updates `hint`. Tries the slot `guess` first. If that is wrong, probes the hash
    /// table, unless the hint says that the block is absent.
    #[inline]
    fn confirm(&self, guess: Option<usize>, key: Key, tag: u32, hint: &Hint) -> Option<usize> {
        let guess = guess.filter(|&slot| {
            let slot = self.slots.get(slot);
            slot.is_some_and(|slot| slot.key == key && slot.block.is_some())
        });
        let slot = match guess {
            Some(slot) => Some(slot),
            None if hint.read() == HintState::Absent => return None,
            None => self.find(key, tag),
        };
        hint.set(slot);
        slot
    }

    #[inline]
    fn get(&self, key: Key, tag: u32, hint: &Hint) -> Option<Block> {
        let guess = match hint.read() {
            HintState::Slot(slot) => Some(slot),
            HintState::Unknown | HintState::Absent => None,
        };
        let Some(slot) = self.confirm(guess, key, tag, hint) else {
            self.prefetch_admission(tag);
            return None;
        };
        if let Some(block) = &self.slots[slot].block {
            block.prefetch();
        }
        self.take(slot)
    }

    /// Prefetches what [`admits`](Self::admits) will read after a miss, while the block is read from its file.
    #[inline]
    fn prefetch_admission(&self, tag: u32) {
        prefetch_lines(self.ghosts_of(tag), 1);
        if let Some(&slot) = self.queue.front() {
            self.prefetch_slot(slot as usize);
        }
    }

    /// Prefetches a slot, if it exists.
    #[inline]
    fn prefetch_slot(&self, slot: usize) {
        if let Some(slot) = self.slots.get(slot) {
            // A slot may span two cache lines.
            prefetch_lines(&slot.key, 1);
            prefetch_lines(&slot.block, 1);
        }
    }

    /// Prefetches the memory that an insertion with this tag will touch, including that of the likely eviction victim.
    #[inline]
    fn prefetch_insertion(&self, tag: u32) {
        prefetch_lines(&self.index[tag as usize & self.mask()], 1);
        let front = self.queue.front().map(|&slot| &self.slots[slot as usize]);
        if let Some(slot) = front
            && let Some(block) = &slot.block
        {
            prefetch_lines(&self.index[slot.tag as usize & self.mask()], 1);
            // Prefetch what freeing the evicted block touches: its reference counts before the image, and the
            // allocator's metadata after it.
            let image = block.image();
            prefetch_span(image.as_ptr().wrapping_sub(16), 1);
            prefetch_span(image.as_ptr().wrapping_add(image.len() + 8), 1);
        }
    }

    /// Returns the block in a slot and counts the use.
    #[inline]
    fn take(&self, slot: usize) -> Option<Block> {
        let slot = &self.slots[slot];
        let uses = slot.uses.load(Ordering::Relaxed);
        // Store only on change: readers on all cores share this cache line.
        if uses < MAX_USES {
            slot.uses.store(uses + 1, Ordering::Relaxed);
        }
        slot.block.clone()
    }

    fn index_insert(&mut self, tag: u32, slot: u32) {
        let mask = self.mask();
        let mut position = tag as usize & mask;
        while self.index[position] != FREE {
            position = (position + 1) & mask;
        }
        self.index[position] = u64::from(tag) << 32 | u64::from(slot + 1);
    }

    /// Removes a slot from the index by backward-shift deletion, so that no probe sequence ends early.
    fn index_remove(&mut self, tag: u32, slot: u32) {
        let mask = self.mask();
        let wanted = u64::from(tag) << 32 | u64::from(slot + 1);
        let mut hole = tag as usize & mask;
        while self.index[hole] != wanted {
            if self.index[hole] == FREE {
                debug_assert!(false, "a slot is not in the index");
                return;
            }
            hole = (hole + 1) & mask;
        }
        let mut position = hole;
        loop {
            position = (position + 1) & mask;
            let entry = self.index[position];
            if entry == FREE {
                break;
            }
            let ideal_slot = (entry >> 32) as usize & mask;
            // Move the entry into the hole, unless its ideal bucket lies after the hole: a probe that starts there
            // would then miss it.
            if position.wrapping_sub(ideal_slot) & mask >= position.wrapping_sub(hole) & mask {
                self.index[hole] = entry;
                hole = position;
            }
        }
        self.index[hole] = FREE;
    }

    fn grow_index(&mut self) {
        let len = 2 * self.index.len();
        let old = std::mem::replace(&mut self.index, vec![FREE; len]);
        for entry in old.into_iter().filter(|&entry| entry != FREE) {
            self.index_insert((entry >> 32) as u32, entry as u32 - 1);
        }
        // Keep about as many fingerprints as entries.
        self.ghosts = empty_ghost_table(len / 2);
    }

    /// Inserts a block and returns its slot, or `None` if it exceeds the capacity. Evicted blocks are appended to
    /// `evicted`, so that the caller can drop them after releasing the lock.
    fn insert(
        &mut self,
        key: Key,
        tag: u32,
        block: Block,
        evicted: &mut Vec<Block>,
    ) -> Option<usize> {
        let weight = block.weight() as u64;
        if weight > self.capacity {
            return None;
        }
        if let Some(slot) = self.find(key, tag) {
            return Some(slot);
        }
        self.evict_to(self.capacity - weight, evicted);
        if 4 * (self.len() + 1) > 3 * self.index.len() {
            self.grow_index();
        }
        let new = Slot {
            key,
            block: Some(block),
            tag,
            uses: AtomicU8::new(0),
        };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = new;
                slot
            }
            None => {
                self.slots.push(new);
                // Far fewer than 2^32 blocks fit into any memory: each weighs at least 100 bytes.
                (self.slots.len() - 1) as u32
            }
        };
        self.index_insert(tag, slot);
        self.weight += weight;
        self.queue.push_back(slot);
        Some(slot as usize)
    }

    /// Evicts until the weight is at most `weight`.
    fn evict_to(&mut self, weight: u64, evicted: &mut Vec<Block>) {
        while self.weight > weight {
            let Some(slot) = self.queue.pop_front() else {
                break;
            };
            let entry = &mut self.slots[slot as usize];
            let uses = entry.uses.get_mut();
            if *uses > 0 {
                *uses -= 1;
                self.queue.push_back(slot);
                continue;
            }
            let (tag, block) = (entry.tag, entry.block.take());
            self.weight -= block.as_ref().map_or(0, Block::weight) as u64;
            evicted.extend(block);
            self.free.push(slot);
            self.index_remove(tag, slot);
        }
    }

    /// Removes the cached blocks among `blocks`, each given as (key, tag, position in the caller's list). Calls `found`
    /// with the position of each block that was removed.
    fn remove(
        &mut self,
        blocks: &[(Key, u32, usize)],
        removed: &mut Vec<Block>,
        mut found: impl FnMut(usize),
    ) {
        for &(key, tag, position) in blocks {
            let Some(slot) = self.find(key, tag) else {
                continue;
            };
            let block = self.slots[slot].block.take();
            self.weight -= block.as_ref().map_or(0, Block::weight) as u64;
            removed.extend(block);
            // There are fewer than 2^32 slots.
            self.free.push(slot as u32);
            self.index_remove(tag, slot as u32);
            found(position);
        }
        let slots = &self.slots;
        self.queue
            .retain(|&slot| slots[slot as usize].block.is_some());
    }

    /// Whether to admit a block of this weight after a miss. If not, records its fingerprint in the ghost table.
    #[inline]
    fn admits(&self, tag: u32, weight: u64) -> bool {
        if self.weight + weight <= self.capacity {
            return true;
        }
        let (row, tag) = (self.ghosts_of(tag), tag as u16);
        if row.iter().any(|ghost| ghost.load(Ordering::Relaxed) == tag) {
            return true;
        }
        // Overwrite a random fingerprint of the row. With FIFO replacement, more than four blocks that miss in rotation
        // would always overwrite each other, and none would be admitted. Concurrent readers may lose a fingerprint,
        // which costs one more miss.
        let random = self
            .random
            .load(Ordering::Relaxed)
            .wrapping_mul(25173)
            .wrapping_add(13849);
        self.random.store(random, Ordering::Relaxed);
        row[usize::from(random >> 8) % GHOST_ROW].store(tag, Ordering::Relaxed);
        false
    }

    /// Whether a new block of this weight may be inserted. Returns `false` if that would evict a block that was used
    /// recently. That block then moves to the back of the queue with half its use count.
    fn can_evict_next(&mut self, tag: u32, weight: u64) -> bool {
        if self.weight + weight > self.capacity
            && let Some(&slot) = self.queue.front()
        {
            let uses = self.slots[slot as usize].uses.get_mut();
            if *uses > 0 {
                *uses /= 2;
                self.queue.rotate_left(1);
                return false;
            }
            self.prefetch_insertion(tag);
        }
        true
    }

    /// The row of the ghost table for this tag.
    #[inline]
    fn ghosts_of(&self, tag: u32) -> &[AtomicU16; GHOST_ROW] {
        // Use different bits than the index, so that keys that collide there do not collide here.
        &self.ghosts[tag.rotate_left(16) as usize & (self.ghosts.len() - 1)]
    }
}

fn empty_ghost_table(count: usize) -> Vec<[AtomicU16; GHOST_ROW]> {
    (0..count.div_ceil(GHOST_ROW))
        .map(|_| Default::default())
        .collect()
}

/// State of one lookup in [`BlockCache::get_many`].
struct Lookup<'c> {
    shard: RwLockReadGuard<'c, Shard>,
    key: Key,
    tag: u32,
    hint: &'c Hint,
    slot: Option<usize>,
}

impl Lookup<'_> {
    /// Prefetches the slot.
    fn prefetch(&self) {
        if let Some(slot) = self.slot {
            self.shard.prefetch_slot(slot);
        }
    }
}

/// Number of interleaved lookups: about as many cache misses as the CPU can have outstanding.
const LOOKUP_BATCH_SIZE: usize = 16;

/// Number of counter stripes, so that threads rarely share a cache line.
const STRIPES: usize = 8;

#[derive(Default)]
#[repr(align(64))]
struct Counts {
    hits: AtomicU64,
    misses: AtomicU64,
    reads: AtomicU64,
    read_bytes: AtomicU64,
}

/// Block cache statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// Lookups that found their block.
    pub hits: u64,
    /// Lookups that did not find their block.
    pub misses: u64,
    /// File reads of blocks and pages by tables that use this cache. One read may fetch several blocks.
    pub reads: u64,
    /// Bytes fetched by those reads, before decompression.
    pub read_bytes: u64,
    /// Current memory use, in bytes.
    pub bytes: u64,
    /// Maximum memory use, in bytes.
    pub capacity_bytes: u64,
    /// Number of cached blocks.
    pub blocks: u64,
}

/// A sharded, scan-resistant cache of decoded SSTable blocks.
pub struct BlockCache {
    /// The number of shards is a power of two.
    shards: Box<[RwLock<Shard>]>,
    counts: [Counts; STRIPES],
    lookups: LookupCounts,
}

/// Minimum shard capacity if there are several shards. A block is cached only if it fits in its shard.
const MIN_SHARD_BYTES: u64 = 2 << 20;
/// The shard count exceeds this only to keep each shard within [`MAX_SHARD_BYTES`].
const SOFT_MAX_SHARDS: u64 = 64;
/// Target maximum capacity of a shard, in bytes. It keeps slot numbers within the 16 bits of a [`Hint`], unless blocks
/// are far smaller than usual.
const MAX_SHARD_BYTES: u64 = 64 << 20;
/// Hard limit on the shard count: enough for a terabyte.
const HARD_MAX_SHARDS: u64 = 16 << 10;

impl BlockCache {
    /// A cache that holds at most `capacity_bytes`; 0 holds nothing.
    pub fn new(capacity_bytes: u64) -> Self {
        let max_shards = capacity_bytes.div_ceil(MAX_SHARD_BYTES).next_power_of_two();
        let max_shards = max_shards.clamp(SOFT_MAX_SHARDS, HARD_MAX_SHARDS);
        let shards = (capacity_bytes / MIN_SHARD_BYTES).clamp(1, max_shards);
        let shards = 1 << shards.ilog2();
        let cache = Self {
            shards: (0..shards).map(|_| RwLock::new(Shard::new(0))).collect(),
            counts: Default::default(),
            lookups: LookupCounts::default(),
        };
        cache.set_capacity(capacity_bytes);
        cache
    }

    /// Returns the shard that a key's hash selects, and the key's tag (the low 32 bits of the hash).
    #[inline]
    fn shard(&self, hash: u64) -> (&RwLock<Shard>, u32) {
        (&self.shards[self.shard_number(hash)], hash as u32)
    }

    #[inline]
    fn shard_number(&self, hash: u64) -> usize {
        (hash >> 32) as usize & (self.shards.len() - 1)
    }

    /// Returns the block at `offset` of `file`, if it is cached.
    #[inline]
    pub fn get(&self, file: FileId, offset: u64, hint: &Hint) -> Option<Block> {
        let found = self.get_uncounted(file, offset, hint);
        let hits = u64::from(found.is_some());
        self.count(offset, hits, 1 - hits);
        found
    }

    /// Like [`get`](Self::get), but does not update the hit and miss counters.
    #[inline]
    pub(crate) fn get_uncounted(&self, file: FileId, offset: u64, hint: &Hint) -> Option<Block> {
        let key = Key { file, offset };
        let (shard, tag) = self.shard(key.hash());
        shard.read().get(key, tag, hint)
    }

    /// Counts hits and misses. `offset` is that of one of the blocks, and selects the counter stripe.
    #[inline]
    pub(crate) fn count(&self, offset: u64, hits: u64, misses: u64) {
        // Choose the counter stripe by block offset. A hot block always uses the same stripe, but contention is still
        // lower than with a single shared counter.
        let counts = &self.counts[(offset >> 10) as usize % STRIPES];
        for (count, n) in [(&counts.hits, hits), (&counts.misses, misses)] {
            if n > 0 {
                count.fetch_add(n, Ordering::Relaxed);
            }
        }
    }

    /// Like [`get`](Self::get) for several blocks of one file, given by offset. Runs each lookup step for up to
    /// [`LOOKUP_BATCH_SIZE`] blocks before the next step, so that CPU cache misses overlap. Calls `found` with the
    /// index and result of each block, in order. Counts only the hits.
    pub(crate) fn get_many(
        &self,
        file: FileId,
        blocks: &[(u64, &Hint)],
        mut found: impl FnMut(usize, Option<Block>),
    ) {
        for (chunk, blocks) in blocks.chunks(LOOKUP_BATCH_SIZE).enumerate() {
            let mut lookups: [Option<Lookup<'_>>; LOOKUP_BATCH_SIZE] =
                [const { None }; LOOKUP_BATCH_SIZE];
            for (lookup, &(offset, hint)) in lookups.iter_mut().zip(blocks) {
                let key = Key { file, offset };
                let (shard, tag) = self.shard(key.hash());
                // Use `try_read`, because blocking could deadlock: this call may already hold the shard's read lock for
                // another block, with a writer queued behind it.
                *lookup = shard.try_read().map(|shard| {
                    let slot = match hint.read() {
                        HintState::Slot(slot) => Some(slot),
                        HintState::Absent => None,
                        HintState::Unknown => {
                            prefetch_lines(&shard.index[tag as usize & shard.mask()], 1);
                            None
                        }
                    };
                    let lookup = Lookup {
                        shard,
                        key,
                        tag,
                        hint,
                        slot,
                    };
                    lookup.prefetch();
                    lookup
                });
            }
            for lookup in lookups.iter_mut().flatten() {
                if lookup.hint.read() == HintState::Unknown {
                    lookup.slot = lookup.shard.probe(lookup.tag).next();
                    lookup.prefetch();
                }
            }
            for lookup in lookups.iter_mut().flatten() {
                let (key, tag, hint) = (lookup.key, lookup.tag, lookup.hint);
                lookup.slot = lookup.shard.confirm(lookup.slot, key, tag, hint);
                let slot = lookup.slot.map(|slot| &lookup.shard.slots[slot]);
                if let Some(block) = slot.and_then(|slot| slot.block.as_ref()) {
                    block.prefetch();
                }
            }
            // Release all locks before calling `found`.
            let taken = lookups.map(|lookup| {
                lookup.map(|Lookup { shard, slot, .. }| slot.and_then(|slot| shard.take(slot)))
            });
            let mut hits = 0;
            for (i, (block, &(offset, hint))) in taken.into_iter().zip(blocks).enumerate() {
                let block = match block {
                    Some(block) => block,
                    None => self.get_uncounted(file, offset, hint),
                };
                hits += u64::from(block.is_some());
                found(LOOKUP_BATCH_SIZE * chunk + i, block);
            }
            self.count(blocks[0].0, hits, 0);
        }
    }

    /// Inserts `block`, evicting other blocks if necessary.
    pub fn insert(&self, file: FileId, offset: u64, hint: &Hint, block: Block) {
        let key = Key { file, offset };
        let (shard, tag) = self.shard(key.hash());
        let mut evicted = Vec::new();
        let mut shard = shard.write();
        let slot = shard.insert(key, tag, block, &mut evicted);
        hint.set(slot);
        drop(shard);
    }

    /// Inserts a page of an index or a filter. The page starts with a use count of 1, so it survives one more round of
    /// evictions than a data block.
    pub(crate) fn insert_page(&self, file: FileId, offset: u64, hint: &Hint, page: Block) {
        let key = Key { file, offset };
        let (shard, tag) = self.shard(key.hash());
        let mut evicted = Vec::new();
        let mut shard = shard.write();
        let slot = shard.insert(key, tag, page, &mut evicted);
        if let Some(slot) = slot {
            *shard.slots[slot].uses.get_mut() = 1;
        }
        hint.set(slot);
        drop(shard);
    }

    /// The counters of the indexes and filters of the tables that use this cache.
    #[inline]
    pub(crate) fn lookups(&self) -> &LookupCounts {
        &self.lookups
    }

    /// Removes blocks that are unlikely to be read again, given by file and offset. Returns the ascending indexes of
    /// those that were cached. The cost includes a term proportional to the size of the cache, however few blocks are
    /// given.
    pub(crate) fn remove(&self, blocks: &[(FileId, u64)]) -> Vec<usize> {
        let mut by_shard = vec![Vec::new(); self.shards.len()];
        for (position, &(file, offset)) in blocks.iter().enumerate() {
            let key = Key { file, offset };
            let hash = key.hash();
            by_shard[self.shard_number(hash)].push((key, hash as u32, position));
        }
        let mut found = Vec::new();
        for (shard, blocks) in self.shards.iter().zip(by_shard) {
            if !blocks.is_empty() {
                let mut removed = Vec::new();
                let mut shard = shard.write();
                shard.remove(&blocks, &mut removed, |position| found.push(position));
                drop(shard);
            }
        }
        found.sort_unstable();
        found
    }

    /// Prefetches what [`admits`](Self::admits) reads, for a block that is about to be read from its file. A miss in
    /// [`get`](Self::get) does this too, but those lines may since have left the CPU cache.
    pub(crate) fn prefetch_admission(&self, file: FileId, offset: u64) {
        let (shard, tag) = self.shard(Key { file, offset }.hash());
        shard.read().prefetch_admission(tag);
    }

    /// Applies the admission policy: whether to cache a block of this size after a miss.
    #[inline]
    pub(crate) fn admits(&self, file: FileId, offset: u64, bytes: usize) -> bool {
        let (shard, tag) = self.shard(Key { file, offset }.hash());
        let weight = (bytes + ENTRY_OVERHEAD_BYTES) as u64;
        shard.read().admits(tag, weight) && shard.write().can_evict_next(tag, weight)
    }

    /// Whether a block is cached. Does not count as a use.
    pub(crate) fn contains(&self, file: FileId, offset: u64, hint: &Hint) -> bool {
        let key = Key { file, offset };
        let (shard, tag) = self.shard(key.hash());
        hint.read() != HintState::Absent && shard.read().find(key, tag).is_some()
    }

    /// Whether a block of this size fits without an eviction.
    pub(crate) fn has_room(&self, file: FileId, offset: u64, bytes: usize) -> bool {
        let (shard, _) = self.shard(Key { file, offset }.hash());
        let weight = (bytes + ENTRY_OVERHEAD_BYTES) as u64;
        let shard = shard.read();
        shard.weight + weight <= shard.capacity
    }

    /// Counts a read of data blocks from a file.
    pub(crate) fn count_read(&self, offset: u64, bytes: usize) {
        let counts = &self.counts[(offset >> 10) as usize % STRIPES];
        counts.reads.fetch_add(1, Ordering::Relaxed);
        counts.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Changes the capacity. Shrinking evicts immediately.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        let shard_capacity = capacity_bytes / self.shards.len() as u64;
        for shard in &self.shards {
            let mut evicted = Vec::new();
            let mut shard = shard.write();
            shard.capacity = shard_capacity;
            shard.evict_to(shard_capacity, &mut evicted);
            drop(shard);
        }
    }

    /// Removes everything.
    pub fn clear(&self) {
        for shard in &self.shards {
            let mut shard = shard.write();
            let empty = Shard::new(shard.capacity);
            let full = std::mem::replace(&mut *shard, empty);
            drop(shard);
            drop(full);
        }
    }

    /// Counters and sizes.
    pub fn stats(&self) -> CacheStats {
        let sum = |pick: fn(&Counts) -> &AtomicU64| {
            self.counts
                .iter()
                .map(|c| pick(c).load(Ordering::Relaxed))
                .sum()
        };
        let mut stats = CacheStats {
            hits: sum(|c| &c.hits),
            misses: sum(|c| &c.misses),
            reads: sum(|c| &c.reads),
            read_bytes: sum(|c| &c.read_bytes),
            ..CacheStats::default()
        };
        for shard in &self.shards {
            let shard = shard.read();
            stats.bytes += shard.weight;
            stats.capacity_bytes += shard.capacity;
            stats.blocks += shard.len() as u64;
        }
        stats
    }
}

impl fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlockCache({:?})", self.stats())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Inserts a block with a throwaway hint.
    fn put(cache: &BlockCache, file: u64, offset: u64, block: Block) {
        cache.insert(FileId(file), offset, &Hint::default(), block);
    }

    fn get(cache: &BlockCache, file: u64, offset: u64) -> Option<Block> {
        cache.get(FileId(file), offset, &Hint::default())
    }

    fn block(len: usize) -> Block {
        Block::new(&vec![7; len])
    }

    #[test]
    fn caches_blocks_up_to_capacity_and_tracks_stats() {
        let cache = BlockCache::new(1 << 20);
        assert!(get(&cache, 1, 0).is_none());
        put(&cache, 1, 0, block(4000));
        put(&cache, 2, 0, block(100));
        assert_eq!(get(&cache, 1, 0).map(|b| b.image().len()), Some(4000));
        assert_eq!(get(&cache, 2, 0).map(|b| b.image().len()), Some(100));
        assert!(get(&cache, 1, 1).is_none());
        let stats = cache.stats();
        assert_eq!((stats.hits, stats.misses, stats.blocks), (2, 2, 2));
        assert!(stats.bytes >= 4100);
        cache.clear();
        assert_eq!(cache.stats().bytes, 0);
    }

    #[test]
    fn the_capacity_is_never_exceeded_and_may_change() {
        let cache = BlockCache::new(1 << 20);
        for i in 0..2000 {
            put(&cache, i % 7, i * 4096, block(4096));
            assert!(cache.stats().bytes <= 1 << 20);
        }
        let before = cache.stats().bytes;
        assert!(before > 1 << 19);
        cache.set_capacity(1 << 18);
        assert!(cache.stats().bytes <= 1 << 18);
        cache.set_capacity(1 << 20);
        for i in 0..2000 {
            put(&cache, 9, i * 4096, block(4096));
        }
        assert!(cache.stats().bytes > 1 << 19);
    }

    #[test]
    fn a_hint_follows_its_block() {
        let cache = BlockCache::new(1 << 20);
        let (file, hint) = (FileId(1), Hint::default());
        assert!(cache.get(file, 0, &hint).is_none());
        assert!(hint.read() == HintState::Absent);
        cache.insert(file, 0, &hint, block(1000));
        assert!(hint.read() == HintState::Slot(0));
        assert!(cache.get(file, 0, &hint).is_some());
        // Another block takes the slot.
        cache.set_capacity(0);
        cache.set_capacity(1 << 20);
        put(&cache, 2, 0, block(1000));
        assert!(hint.read() == HintState::Slot(0));
        assert!(cache.get(file, 0, &hint).is_none());
        assert!(hint.read() == HintState::Absent);
        // The hint gets the new slot, even if another caller inserted the block first.
        let late = Hint::default();
        for hint in [&hint, &late] {
            cache.insert(file, 0, hint, block(1000));
            assert!(hint.read() == HintState::Slot(1));
        }
        cache.clear();
        assert!(cache.get(file, 0, &hint).is_none());
        // A hint that points to a freed slot is a miss.
        put(&cache, 1, 0, block(1000));
        cache.set_capacity(0);
        hint.set(Some(0));
        assert!(cache.get(file, 0, &hint).is_none());
        // A slot number too large for a hint is stored as unknown.
        for (slot, hinted) in [
            (65_533, HintState::Slot(65_533)),
            (65_534, HintState::Unknown),
            (1 << 20, HintState::Unknown),
        ] {
            hint.set(Some(slot));
            assert!(hint.read() == hinted);
        }
    }

    #[test]
    fn shards_are_neither_small_nor_large() {
        for (capacity, shards) in [
            (0, 1),
            (4 << 20, 2),
            (1 << 30, 64),
            (5 << 30, 128),
            (8 << 30, 128),
            (u64::MAX / 4, HARD_MAX_SHARDS as usize),
        ] {
            assert_eq!(BlockCache::new(capacity).shards.len(), shards, "{capacity}");
        }
    }

    #[test]
    fn nothing_is_kept_without_capacity() {
        let cache = BlockCache::new(0);
        put(&cache, 1, 0, block(10));
        assert!(get(&cache, 1, 0).is_none());
    }

    #[test]
    fn a_batched_lookup_equals_single_lookups() {
        let cache = BlockCache::new(8 << 20);
        // Every third block belongs to file 1. Blocks of other files at the requested offsets must not match.
        for i in 0..300 {
            put(&cache, 1 + i % 3, i * 4096, block(1 + i as usize));
        }
        let offsets: Vec<u64> = (0..300).rev().map(|i| i * 4096).collect();
        let one = |offset| get(&cache, 1, offset).map(|b| b.image().len());
        let expected: Vec<_> = offsets.iter().map(|&o| one(o)).enumerate().collect();
        let hints: Vec<Hint> = offsets.iter().map(|_| Hint::default()).collect();
        let blocks: Vec<_> = offsets.iter().copied().zip(&hints).collect();
        // Without hints, with them, and with hints that lead to other blocks.
        for round in 0..3 {
            if round == 2 {
                for (i, hint) in hints.iter().enumerate() {
                    hint.set(Some(i * 7 % 300));
                }
            }
            let before = cache.stats();
            let mut reported = Vec::new();
            cache.get_many(FileId(1), &blocks, |i, found| {
                reported.push((i, found.map(|b| b.image().len())));
            });
            assert_eq!(reported, expected);
            let after = cache.stats();
            assert_eq!(
                (after.hits - before.hits, after.misses - before.misses),
                (100, 0)
            );
        }
        cache.get_many(FileId(1), &[], |_, _| panic!("no block was requested"));
    }

    /// Blocks in a locked shard are found once the lock is released.
    #[test]
    fn batched_lookups_with_concurrent_writers() {
        let cache = BlockCache::new(4 << 20);
        assert_eq!(cache.shards.len(), 2);
        let offsets: Vec<u64> = (0..64).map(|i| i * 4096).collect();
        for (i, &offset) in offsets.iter().enumerate() {
            put(&cache, 1, offset, block(1 + i));
        }
        let hint = Hint::default();
        let blocks: Vec<_> = offsets.iter().map(|&offset| (offset, &hint)).collect();
        let locked = cache.shards[0].write();
        std::thread::scope(|scope| {
            let (request_sender, request_receiver) = std::sync::mpsc::channel();
            let (cache, blocks) = (&cache, &blocks);
            let reader = scope.spawn(move || {
                request_sender.send(()).unwrap();
                let mut reported = Vec::new();
                cache.get_many(FileId(1), blocks, |i, found| {
                    reported.push((i, found.map(|b| b.image().len())));
                });
                reported
            });
            request_receiver.recv().unwrap();
            // The reader waits without holding the other shard's lock.
            for _ in 0..1000 {
                let longest = std::time::Duration::from_secs(60);
                assert!(cache.shards[1].try_write_for(longest).is_some());
            }
            drop(locked);
            let all = (0..offsets.len()).map(|i| (i, Some(1 + i)));
            assert_eq!(reader.join().unwrap(), all.collect::<Vec<_>>());
        });
        let stats = cache.stats();
        assert_eq!((stats.hits, stats.misses), (64, 0));
    }

    /// Checks that a shard's slots, queue, index and weight are consistent.
    fn check(shard: &Shard) {
        let slots = shard.queue.iter().map(|&i| &shard.slots[i as usize]);
        let weights = slots.map(|s| s.block.as_ref().unwrap().weight() as u64);
        assert_eq!(weights.sum::<u64>(), shard.weight);
        assert!(shard.weight <= shard.capacity);
        assert_eq!(shard.queue.len(), shard.len());
        assert_eq!(
            shard.index.iter().filter(|&&e| e != FREE).count(),
            shard.len()
        );
        for (i, slot) in shard.slots.iter().enumerate() {
            if slot.block.is_some() {
                assert_eq!(shard.find(slot.key, slot.tag), Some(i));
                let first = shard.probe(slot.tag).next().unwrap();
                let hint = Hint::default();
                assert_eq!(
                    shard.confirm(Some(first), slot.key, slot.tag, &hint),
                    Some(i)
                );
            } else {
                assert!(shard.free.contains(&(i as u32)));
            }
        }
    }

    proptest! {
        #[test]
        fn shard_state_is_consistent_and_lookups_return_no_wrong_block(
            ops in proptest::collection::vec((0_u64..120, 0_u32..40, 0_u8..20), 1..600),
            tags in 1_u32..40,
        ) {
            // Use few tags, so that many keys collide.
            let tag = |n: u64| (n as u32 % tags).wrapping_mul(0x4000_0001);
            let mut shard = Shard::new(5000);
            let hints: Vec<Hint> = (0..120).map(|_| Hint::default()).collect();
            for (n, len, op) in ops {
                let key = Key { file: FileId(n), offset: 2 * n };
                match op {
                    0 => {
                        shard.capacity = 1000 + 100 * u64::from(len);
                        shard.evict_to(shard.capacity, &mut Vec::new());
                    }
                    1..10 => {
                        let block = Block::new(&vec![n as u8; len as usize]);
                        let slot = shard.insert(key, tag(n), block, &mut Vec::new());
                        hints[n as usize].set(slot);
                    }
                    10 => {
                        let keys = (n..n + u64::from(len % 5)).map(|n| {
                            let key = Key { file: FileId(n), offset: 2 * n };
                            (key, tag(n), n as usize)
                        });
                        let keys: Vec<_> = keys.collect();
                        let cached = keys.iter().filter(|(key, tag, _)| shard.find(*key, *tag).is_some());
                        let cached: Vec<_> = cached.map(|key| key.2).collect();
                        let (mut removed, mut found) = (Vec::new(), Vec::new());
                        shard.remove(&keys, &mut removed, |position| found.push(position));
                        prop_assert_eq!(removed.len(), cached.len());
                        prop_assert_eq!(found, cached);
                    }
                    _ => {
                        let cached = shard.find(key, tag(n)).is_some();
                        let found = shard.get(key, tag(n), &hints[n as usize]);
                        prop_assert_eq!(found.is_some(), cached);
                        if let Some(block) = found {
                            prop_assert!(block.image().iter().all(|&b| b == n as u8));
                        }
                    }
                }
                check(&shard);
            }
        }
    }

    #[test]
    fn only_a_block_that_is_read_again_evicts_another() {
        let cache = BlockCache::new(8 << 20);
        // Reads a block as a table would. Returns whether it was a hit.
        let read = |file: u64, i: u64| {
            let (file, offset) = (FileId(file), i << 10);
            let block = block(1000);
            let hint = Hint::default();
            let found = cache.get(file, offset, &hint).is_some();
            if !found && cache.admits(file, offset, block.image().len()) {
                cache.insert(file, offset, &hint, block);
            }
            found
        };
        for round in 0..3 {
            let found = (0..2000).filter(|&i| read(1, i)).count();
            assert!(round == 0 || found == 2000);
        }
        // A scan much larger than the cache.
        for i in 0..100_000 {
            assert!(!read(2, i));
        }
        let kept = (0..2000).filter(|&i| read(1, i)).count();
        assert_eq!(kept, 2000);
        // The working set changes.
        for _ in 0..8 {
            (0..6000).for_each(|i| {
                read(3, i);
            });
        }
        let found = (0..6000).filter(|&i| read(3, i)).count();
        assert!(found > 5400, "{found} of 6000");
    }

    #[test]
    fn blocks_that_are_read_equally_often_do_not_evict_each_other() {
        let cache = BlockCache::new(4 << 20);
        let block = block(1000);
        let mut random = 1_u64;
        let (mut found, mut kept) = (0, 0);
        for i in 0..200_000 {
            random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            // The data set is four times the capacity.
            let (file, offset) = (FileId(1), ((random >> 33) % 15_000) << 10);
            let hint = Hint::default();
            let is_cached = cache.get(file, offset, &hint).is_some();
            let is_kept = !is_cached && cache.admits(file, offset, block.image().len());
            if is_kept {
                cache.insert(file, offset, &hint, block.clone());
            }
            if i >= 100_000 {
                found += u32::from(is_cached);
                kept += u32::from(is_kept);
            }
        }
        assert!(found > 24_000, "{found} of 100000 found");
        assert!(kept < 8_000, "{kept} of 100000 kept");
    }

    #[test]
    fn a_slice_outlives_eviction_and_skips() {
        let cache = BlockCache::new(1 << 20);
        put(&cache, 1, 0, Block::new(b"abcdef"));
        let slice = BlockSlice::new(get(&cache, 1, 0).unwrap(), 1, 5);
        cache.clear();
        assert_eq!(&*slice, b"bcde");
        assert_eq!(&*slice.clone().skip(2), b"de");
        assert_eq!(&*slice.skip(9), b"");
    }
}
