//! A bidirectional iterator over an SSTable.
//!
//! The iterator holds its current block, so moves within a block touch no shared state. Blocks come from the block
//! cache. On a miss during sequential iteration, one call reads a readahead *window* of several blocks. The window
//! doubles as the scan continues, and the kernel is advised to prefetch the next window once it is large. Blocks in the
//! window are decoded without a cache lookup.
//!
//! Blocks are decoded into the iterator's own buffer, and copied into the cache if it admits them. A long scan never
//! evicts from a full cache. With `fill_cache` off (compaction, verification of copies), the cache is bypassed
//! entirely. Buffers of dropped iterators are reused by later iterators on the same thread.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use firn_io::exec::give_way;
use firn_io::fs::Advice;
use firn_io::nowait;

use crate::base::error::Result;
use crate::base::key::Trailer;
use crate::table::cache::Block;
use crate::table::iterator::InternalIterator;
use crate::table::sstable::block::{BlockBuf, Entry, Layout, View, block_bytes};
use crate::table::sstable::paging::{BlockHandle, IndexCursor};
use crate::table::sstable::reader::Table;

/// Initial and maximum size of the readahead window, in bytes.
pub(super) const MIN_WINDOW_BYTES: usize = 8 << 10;
const MAX_WINDOW_BYTES: usize = 256 << 10;
/// From this window size on, the kernel is advised to prefetch the next window.
const MIN_ADVISE_BYTES: usize = 64 << 10;
/// A scan that has crossed this many blocks caches further blocks only in free space.
const LONG_SCAN_BLOCKS: u32 = 128;

/// Caching and readahead options of an iterator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// Use the block cache. If false, the cache is neither consulted nor filled.
    pub fill_cache: bool,
    /// Bytes per read, from the first block on. With 0, readahead starts only once access is sequential, and grows.
    pub readahead_bytes: usize,
    /// Bytes to read when a seek misses the block cache. At least the whole block is read.
    pub seek_bytes: usize,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self {
            fill_cache: true,
            readahead_bytes: 0,
            seek_bytes: 0,
        }
    }
}

impl ReadOptions {
    /// For reading a table once from front to back.
    pub fn sequential(readahead_bytes: usize) -> Self {
        Self {
            fill_cache: false,
            readahead_bytes,
            seek_bytes: 0,
        }
    }
}

/// The iterator's current block.
enum Current {
    /// A block shared with the cache.
    Shared(Block),
    /// The block in the iterator's own buffer.
    Own,
}

/// A bidirectional iterator over the entries of an SSTable, with readahead.
pub struct TableIter {
    table: Arc<Table>,
    options: ReadOptions,
    cursor: IndexCursor,
    current: Current,
    buf: BlockBuf,
    /// The number of the current block; `usize::MAX` if there is none.
    block_no: usize,
    /// Layout of the current block.
    layout: Layout,
    i: usize,
    valid: bool,
    entry: Entry,
    key: Vec<u8>,
    /// The readahead buffer: its first `ahead_len` bytes are the file's contents at `ahead_offset`.
    readahead: Vec<u8>,
    ahead_len: usize,
    ahead_offset: u64,
    /// Size of the next readahead window, in bytes; 0 if access is not sequential.
    window: usize,
    /// Number of consecutive moves to the adjacent block, in the direction given by `forward`.
    run: u32,
    forward: bool,
}

impl fmt::Debug for TableIter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "TableIter({:?}, block {}, entry {})",
            self.table, self.block_no, self.i
        )
    }
}

/// Buffers that a dropped iterator leaves for reuse.
#[derive(Default)]
struct Buffers {
    buf: BlockBuf,
    readahead: Vec<u8>,
    key: Vec<u8>,
}

/// Maximum number of buffer sets pooled per thread, and maximum size of a pooled buffer.
const POOLED: usize = 8;
const POOLED_BYTES: usize = 32 << 10;

thread_local! {
    static POOL: RefCell<Vec<Buffers>> = const { RefCell::new(Vec::new()) };
}

impl Drop for TableIter {
    fn drop(&mut self) {
        let mut buf = std::mem::take(&mut self.buf);
        buf.clear();
        let readahead = std::mem::take(&mut self.readahead);
        let key = std::mem::take(&mut self.key);
        if buf
            .memory_bytes()
            .max(readahead.capacity())
            .max(key.capacity())
            > POOLED_BYTES
        {
            return;
        }
        // The pool may already be destroyed if the thread is exiting.
        let _ = POOL.try_with(|pool| {
            let mut pool = pool.borrow_mut();
            if pool.len() < POOLED {
                pool.push(Buffers {
                    buf,
                    readahead,
                    key,
                });
            }
        });
    }
}

impl TableIter {
    pub(crate) fn new(table: Arc<Table>, options: ReadOptions) -> Self {
        let Buffers {
            buf,
            readahead,
            key,
        } = POOL
            .try_with(|pool| pool.borrow_mut().pop().unwrap_or_default())
            .unwrap_or_default();
        Self {
            table,
            options,
            cursor: IndexCursor::new(options.fill_cache),
            current: Current::Own,
            buf,
            block_no: usize::MAX,
            layout: Layout::default(),
            i: 0,
            valid: false,
            entry: Entry::default(),
            key,
            readahead,
            ahead_len: 0,
            ahead_offset: 0,
            window: 0,
            run: 0,
            forward: true,
        }
    }

    /// The table being read.
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    #[inline]
    fn image(&self) -> &[u8] {
        match &self.current {
            Current::Shared(block) => block.image(),
            Current::Own => self.buf.image(),
        }
    }

    /// The current block.
    #[inline]
    fn view(&self) -> View<'_> {
        View::new(self.image())
    }

    /// The entry after the current one.
    #[inline(always)]
    fn entry_after(&self) -> Entry {
        let bytes = block_bytes(self.image());
        self.layout.entry_from(bytes, self.i + 1, self.entry.end)
    }

    /// The number of data blocks of the table.
    pub(crate) fn blocks(&self) -> usize {
        self.table.block_count()
    }

    /// Moves to the first entry of block `no`, and returns the number of entries in that block.
    pub(crate) fn seek_to_block(&mut self, no: usize) -> Result<usize> {
        self.load(no, true)?;
        self.set_position(0);
        Ok(self.layout.count())
    }

    /// Makes block `no` the current one. After an error there is none.
    fn load(&mut self, no: usize, forward: bool) -> Result<()> {
        if self.block_no == no {
            return Ok(());
        }
        self.valid = false;
        let before = std::mem::replace(&mut self.block_no, usize::MAX);
        let next = if forward {
            before.wrapping_add(1)
        } else {
            before.wrapping_sub(1)
        };
        // Check `before != usize::MAX` explicitly. That value means that no block was loaded, but it wraps to 0, so
        // loading block 0 first would look like a sequential move.
        if no == next && before != usize::MAX && forward == self.forward {
            self.run = self.run.saturating_add(1);
            self.window = self.window.max(MIN_WINDOW_BYTES);
        } else {
            self.run = 0;
            self.window = 0;
        }
        self.forward = forward;
        let handle = self.table.block_handle(&mut self.cursor, no)?;
        let BlockHandle { offset, len, .. } = handle;
        if !self.is_in_window(offset, len) {
            if self.options.fill_cache
                && let Some(block) = self.table.cached(handle)
            {
                self.current = Current::Shared(block);
                self.loaded(no);
                return Ok(());
            }
            self.read_ahead(handle)?;
            if self.options.fill_cache {
                self.table.cache().count(offset, 0, 1);
            }
        } else if self.options.fill_cache && self.run < LONG_SCAN_BLOCKS {
            let table = &self.table;
            table.cache().prefetch_admission(table.id(), offset);
        }
        let from = (offset - self.ahead_offset) as usize;
        let bytes = &self.readahead[from..from + len];
        self.current = Current::Own;
        self.table.decode_block(bytes, offset, &mut self.buf)?;
        if self.options.fill_cache {
            let (cache, id, image) = (self.table.cache(), self.table.id(), self.buf.image());
            let keep = if self.run < LONG_SCAN_BLOCKS {
                cache.admits(id, offset, image.len())
            } else {
                cache.has_room(id, offset, image.len())
            };
            if keep {
                self.table.insert(handle, Block::new(image));
            }
        }
        self.loaded(no);
        Ok(())
    }

    fn loaded(&mut self, no: usize) {
        self.block_no = no;
        self.layout = Layout::of(self.image());
    }

    /// Whether the stored bytes of a block are in the window.
    fn is_in_window(&self, offset: u64, len: usize) -> bool {
        let end = self.ahead_offset + self.ahead_len as u64;
        self.ahead_offset <= offset && offset + len as u64 <= end
    }

    /// Reads a block's stored bytes, plus any readahead in the direction of iteration.
    fn read_ahead(&mut self, handle: BlockHandle) -> Result<()> {
        let BlockHandle { offset, len, .. } = handle;
        let index = self.table.resident_index();
        let data_end = self.table.properties().data_bytes;
        let end = offset + len as u64;
        let window = if self.options.readahead_bytes > 0 {
            self.options.readahead_bytes
        } else if self.run == 0 {
            self.options.seek_bytes
        } else {
            self.window
        };
        self.window = (2 * self.window).min(MAX_WINDOW_BYTES);
        let (mut from, mut to) = (offset, end);
        if window > len {
            // If the index is resident, trim the readahead to a block boundary, so that no byte is read twice.
            if self.forward {
                to = data_end.min(offset + window as u64);
                to = index.map_or(to, |index| index.end_within(handle.number, to));
            } else {
                from = end.saturating_sub(window as u64);
                from = index.map_or(from, |index| index.start_within(handle.number, from));
            }
        }
        let wanted = (to - from) as usize;
        if self.readahead.len() < wanted {
            self.readahead.reserve_exact(wanted - self.readahead.len());
            self.readahead.resize(wanted, 0);
        }
        self.ahead_len = 0;
        self.ahead_offset = from;
        let result = self.table.read_data(&mut self.readahead[..wanted], from);
        if result.is_ok() {
            self.ahead_len = wanted;
        }
        // Skip the prefetch advice on a thread that must not wait: even starting a read can block if the disk's queue
        // is full.
        if result.is_ok() && window >= MIN_ADVISE_BYTES && !nowait::is_active() {
            let next = if self.forward {
                to..to + window as u64
            } else {
                from.saturating_sub(window as u64)..from
            };
            let next = next.start..next.end.min(data_end);
            if next.start < next.end {
                let (file, len) = (self.table.file(), next.end - next.start);
                file.advise(next.start, len, Advice::WillNeed);
            }
        }
        if self.options.readahead_bytes > 0 {
            // Yield the CPU: fixed readahead means a background job, which issues many of these reads when it starts.
            give_way();
        }
        result
    }

    /// Positions the iterator at entry `i` of the current block.
    #[inline]
    fn set_position(&mut self, i: usize) {
        self.i = i;
        let mut key = std::mem::take(&mut self.key);
        let view = self.view();
        let entry = view.entry(i);
        view.key_into(i, &entry, &mut key);
        self.key = key;
        self.entry = entry;
        self.valid = true;
    }

    /// Positions the iterator at `entry`. The current key must start with the entry's shared bytes.
    #[inline]
    fn step(&mut self, entry: Entry) {
        self.key.truncate(entry.shared);
        let image = match &self.current {
            Current::Shared(block) => block.image(),
            Current::Own => self.buf.image(),
        };
        let suffix = &block_bytes(image)[entry.suffix..entry.value];
        self.key.extend_from_slice(suffix);
        self.entry = entry;
    }

    #[inline(never)]
    fn next_block(&mut self) -> Result<()> {
        self.valid = false;
        let no = self.block_no + 1;
        if no < self.blocks() {
            self.load(no, true)?;
            self.set_position(0);
        }
        Ok(())
    }

    #[inline(never)]
    fn prev_block(&mut self) -> Result<()> {
        self.valid = false;
        if let Some(no) = self.block_no.checked_sub(1) {
            self.load(no, false)?;
            self.set_position(self.layout.count() - 1);
        }
        Ok(())
    }
}

impl InternalIterator for TableIter {
    #[inline]
    fn valid(&self) -> bool {
        self.valid
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.valid = false;
        if self.blocks() > 0 {
            self.load(0, true)?;
            self.set_position(0);
        }
        Ok(())
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.valid = false;
        if let Some(last) = self.blocks().checked_sub(1) {
            self.load(last, false)?;
            self.set_position(self.layout.count() - 1);
        }
        Ok(())
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.valid = false;
        let no = self.table.find_block(&mut self.cursor, key)?;
        if no < self.blocks() {
            self.load(no, true)?;
            let i = self.view().lower_bound(key, u64::MAX);
            if i < self.layout.count() {
                self.set_position(i);
            } else {
                self.next_block()?;
            }
        }
        Ok(())
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<()> {
        self.valid = false;
        let Some(last) = self.blocks().checked_sub(1) else {
            return Ok(());
        };
        let no = self.table.find_block(&mut self.cursor, key)?;
        self.load(no.min(last), false)?;
        match self.view().lower_bound(key, u64::MAX).checked_sub(1) {
            Some(i) => self.set_position(i),
            None => self.prev_block()?,
        }
        Ok(())
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        debug_assert!(self.valid);
        if self.i + 1 >= self.layout.count() {
            return self.next_block();
        }
        let entry = self.entry_after();
        self.i += 1;
        self.step(entry);
        Ok(())
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        debug_assert!(self.valid);
        let Some(i) = self.i.checked_sub(1) else {
            return self.prev_block();
        };
        let entry = self.layout.entry(block_bytes(self.image()), i);
        if entry.shared == self.entry.shared {
            // The key buffer already holds the shared bytes, if there are any.
            self.i = i;
            self.step(entry);
        } else {
            self.set_position(i);
        }
        Ok(())
    }

    #[inline]
    fn key(&self) -> &[u8] {
        &self.key
    }

    #[inline]
    fn trailer(&self) -> Trailer {
        Trailer(self.entry.trailer)
    }

    #[inline]
    fn value(&self) -> &[u8] {
        &block_bytes(self.image())[self.entry.value..self.entry.end]
    }

    fn next_key(&mut self) -> Result<()> {
        debug_assert!(self.valid);
        let mut steps = 0;
        loop {
            let (i, entry) = if self.i + 1 < self.layout.count() {
                (self.i + 1, self.entry_after())
            } else {
                let no = self.block_no + 1;
                if no >= self.blocks() {
                    self.valid = false;
                    return Ok(());
                }
                self.load(no, true)?;
                self.valid = true;
                (0, self.view().entry(0))
            };
            // Check whether the entry is another version of the current key. Both share the entry's first `shared`
            // bytes (none at a restart point), so only the suffix needs comparing.
            let suffix = &block_bytes(self.image())[entry.suffix..entry.value];
            // Adjacent keys usually differ in their last byte. Checking it first avoids a `memcmp` call.
            let same = self
                .key
                .get(entry.shared..)
                .is_some_and(|present| present.last() == suffix.last() && present == suffix);
            self.i = i;
            if !same {
                self.step(entry);
                return Ok(());
            }
            self.entry = entry;
            steps += 1;
            if steps == 4 {
                // Many versions: jump to the oldest of them in this block.
                steps = 0;
                let end = self.view().lower_bound(&self.key, 0);
                if end > self.i + 1 {
                    self.i = end - 1;
                    self.entry = self.view().entry(self.i);
                }
            }
        }
    }
}
