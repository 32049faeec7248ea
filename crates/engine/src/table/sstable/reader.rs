//! Reads an SSTable: point lookups, and block reads for iterators.
//!
//! [`Table::open`] reads, verifies and keeps in memory the footer, index, filter, range tombstones and properties. Data
//! blocks are read on demand, verified, decompressed, indexed (see `table::sstable::block`) and offered to the block
//! cache.
//!
//! [`Table::get`] probes the filter (one cache line), finds the block in the index, gets it from the cache and searches
//! it. Both searches run over dense integer arrays. The result is a slice of the cached block, not a copy. A block that
//! the cache does not admit is decompressed only up to the entry, which is copied.

use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, OnceLock};

use firn_io::codec::Reader;
use firn_io::fs::{Advice, File};

use crate::base::error::{Error, Result};
use crate::base::key::{FileId, SeqNo, Trailer};
use crate::base::options::MAX_KEY_BYTES;
use crate::table::cache::{Block, BlockCache, BlockSlice};
use crate::table::file_reader::{self, read_exact};
use crate::table::range_del::{RangeTombstone, RangeTombstones};
use crate::table::sstable::block::{
    BlockBuf, BlockSearch, MAX_BLOCK_BYTES, View, block_bytes, in_image,
};
use crate::table::sstable::envelope::{self, BlockError};
use crate::table::sstable::filter::Filter;
use crate::table::sstable::footer::{BadFooter, FOOTER_BYTES, Footer, Handle};
use crate::table::sstable::index::Index;
use crate::table::sstable::iter::{ReadOptions, TableIter};
use crate::table::sstable::mapped::Mapped;
use crate::table::sstable::properties::Properties;
use crate::table::sstable::salvage::{SalvageIter, SalvagedTable};
use crate::table::sstable::writer::bounds;

/// The result of searching a block for one key; see [`BlockSearch`].
pub(crate) enum Search {
    Entry(TableEntry),
    Nothing,
    PastEnd,
}

impl Block {
    /// Searches a cached block for a key. The value returned is a slice of the block.
    #[inline]
    pub(crate) fn search(self, key: &[u8], newest: u64) -> Search {
        let found = View::new(self.image()).get(key, newest);
        self.into_search(found)
    }

    /// First phase of [`search`](Self::search): returns the range of entries that may match the key, and prefetches
    /// what the second phase reads.
    #[inline]
    pub(crate) fn candidates(&self, key: &[u8]) -> (usize, usize) {
        let view = View::new(self.image());
        let range = view.candidates(key);
        view.prefetch(range);
        range
    }

    /// Second phase of the search, among the key's [`candidates`](Self::candidates) in this block.
    #[inline]
    pub(crate) fn search_among(self, range: (usize, usize), key: &[u8], newest: u64) -> Search {
        let found = View::new(self.image()).get_among(range, key, newest);
        self.into_search(found)
    }

    #[inline]
    fn into_search(self, found: BlockSearch) -> Search {
        match found {
            BlockSearch::Entry(entry) => {
                let (start, end) = in_image(&entry);
                Search::Entry(TableEntry {
                    trailer: Trailer(entry.trailer),
                    value: TableValue::Slice(BlockSlice::new(self, start, end)),
                })
            }
            BlockSearch::Nothing => Search::Nothing,
            BlockSearch::PastEnd => Search::PastEnd,
        }
    }
}

/// Converts the result of searching an uncached block, copying the value.
#[inline]
fn copied(found: BlockSearch, bytes: &[u8]) -> Search {
    match found {
        BlockSearch::Entry(entry) => Search::Entry(TableEntry {
            trailer: Trailer(entry.trailer),
            value: TableValue::Copy(bytes[entry.value..entry.end].into()),
        }),
        BlockSearch::Nothing => Search::Nothing,
        BlockSearch::PastEnd => Search::PastEnd,
    }
}

/// The greatest trailer (sequence number and kind) that is visible at `snapshot`.
#[inline]
pub(crate) const fn newest_trailer(snapshot: SeqNo) -> u64 {
    snapshot.0 << 8 | 0xff
}

/// A read buffer larger than this is freed instead of reused.
const MAX_SCRATCH_BYTES: usize = 1 << 20;

/// A partly completed index search; see [`Table::start_search`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexSearch(std::result::Result<usize, usize>);

/// Per-thread buffers for reading and decoding blocks.
#[derive(Default)]
struct Scratch {
    stored: Vec<u8>,
    buf: BlockBuf,
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// An entry found by [`Table::get`].
#[derive(Clone, Debug)]
pub struct TableEntry {
    /// Sequence number and kind.
    pub trailer: Trailer,
    /// The stored value.
    pub value: TableValue,
}

/// A stored value. Dereferences to its bytes.
#[derive(Clone, Debug)]
pub enum TableValue {
    /// A slice of a block that is in the cache.
    Slice(BlockSlice),
    /// A copy from an uncached block.
    Copy(Box<[u8]>),
}

impl std::ops::Deref for TableValue {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Slice(slice) => slice,
            Self::Copy(bytes) => bytes,
        }
    }
}

/// Counts reported by [`Table::verify`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableCheck {
    /// Entries read.
    pub entries: u64,
    /// Data blocks read.
    pub blocks: u64,
    /// Bytes read.
    pub bytes: u64,
}

/// An open SSTable. Safe to share between threads.
pub struct Table {
    file: Arc<dyn File>,
    mapped: OnceLock<Mapped>,
    id: FileId,
    cache: Arc<BlockCache>,
    index: Index,
    filter: Option<Filter>,
    range_tombstones: Arc<RangeTombstones>,
    properties: Properties,
    smallest: Vec<u8>,
    largest: Vec<u8>,
    largest_exclusive: bool,
    file_bytes: u64,
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Table({}, {} bytes)", self.id, self.file_bytes)
    }
}

pub(crate) fn block_error(file: &dyn File, offset: u64, cause: BlockError) -> Error {
    match cause {
        BlockError::Corrupt(detail) => Error::corruption(file.path(), offset, detail),
        BlockError::Unsupported(detail) => Error::UnsupportedFormat(format!(
            "{} at offset {offset}: {detail}",
            file.path().display()
        )),
    }
}

/// Reads and checks the footer of a file of this length.
pub(crate) fn read_footer(file: &dyn File, file_bytes: u64) -> Result<Footer> {
    let Some(offset) = file_bytes.checked_sub(FOOTER_BYTES as u64) else {
        let detail = "the file is too short for an SSTable";
        return Err(Error::corruption(file.path(), 0, detail));
    };
    let mut bytes = [0; FOOTER_BYTES];
    read_exact(file, &mut bytes, offset)?;
    Footer::decode(&bytes, file_bytes).map_err(|cause| match cause {
        BadFooter::Damaged(detail) => Error::corruption(file.path(), offset, detail),
        BadFooter::Version(version) => Error::UnsupportedFormat(format!(
            "{} has format version {version}",
            file.path().display()
        )),
    })
}

/// Reads and verifies a metadata block.
pub(crate) fn read_meta(file: &dyn File, handle: Handle) -> Result<Vec<u8>> {
    // The footer was checked against the length of the file.
    let mut bytes = vec![0; handle.len as usize];
    read_exact(file, &mut bytes, handle.offset)?;
    let (payload, compression) = envelope::open(&bytes, handle.offset)
        .map_err(|cause| block_error(file, handle.offset, cause))?;
    if compression == 0 {
        let len = payload.len();
        bytes.truncate(len);
        return Ok(bytes);
    }
    let mut out = Vec::new();
    envelope::decode_payload(payload, compression, MAX_BLOCK_BYTES, &mut out)
        .map_err(|cause| block_error(file, handle.offset, cause))?;
    Ok(out)
}

pub(crate) fn decode_range_tombstones(
    bytes: &[u8],
) -> std::result::Result<Vec<RangeTombstone>, &'static str> {
    const BAD: &str = "the range tombstones are malformed";
    let mut reader = Reader::new(bytes);
    let count = reader.varint_u64().ok_or(BAD)?;
    // Each tombstone takes at least ten bytes.
    if count > reader.remaining() as u64 / 10 {
        return Err(BAD);
    }
    let mut tombstones = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let start = reader.bytes().ok_or(BAD)?;
        let end = reader.bytes().ok_or(BAD)?;
        let seqno = SeqNo(reader.u64().ok_or(BAD)?);
        if start >= end || end.len() > MAX_KEY_BYTES || seqno > SeqNo::MAX {
            return Err(BAD);
        }
        tombstones.push(RangeTombstone {
            start: start.to_vec(),
            end: end.to_vec(),
            seqno,
        });
    }
    if reader.is_empty() {
        Ok(tombstones)
    } else {
        Err(BAD)
    }
}

impl Table {
    /// Opens a finished table. Reads and verifies everything except the data blocks.
    pub fn open(file: Arc<dyn File>, id: FileId, cache: Arc<BlockCache>) -> Result<Self> {
        let file_bytes = file.len()?;
        let footer = read_footer(&*file, file_bytes)?;
        let damaged =
            |handle: Handle, detail| Error::corruption(file.path(), handle.offset, detail);

        let properties = Properties::decode(&read_meta(&*file, footer.properties)?)
            .map_err(|detail| damaged(footer.properties, detail))?;
        let index = Index::decode(&read_meta(&*file, footer.index)?, footer.data_bytes())
            .map_err(|detail| damaged(footer.index, detail))?;
        let filter = match footer.filter {
            Some(handle) => Some(
                Filter::decode(&read_meta(&*file, handle)?)
                    .map_err(|detail| damaged(handle, detail))?,
            ),
            None => None,
        };
        let tombstones = match footer.range_tombstones {
            Some(handle) => decode_range_tombstones(&read_meta(&*file, handle)?)
                .map_err(|detail| damaged(handle, detail))?,
            None => Vec::new(),
        };
        if properties.block_count != index.len() as u64
            || properties.keys.is_some() != (index.len() > 0)
            || properties.range_tombstone_count != tombstones.len() as u64
            || properties.data_bytes != footer.data_bytes()
        {
            let detail = "the properties do not match the other blocks";
            return Err(damaged(footer.properties, detail));
        }
        let (smallest, largest, largest_exclusive) = bounds(&properties, &tombstones);
        file.advise(0, footer.data_bytes(), Advice::Random);
        Ok(Self {
            id,
            cache,
            index,
            filter,
            range_tombstones: Arc::new(RangeTombstones::from_unfragmented(tombstones)),
            properties,
            smallest,
            largest,
            largest_exclusive,
            file_bytes,
            file,
            mapped: OnceLock::new(),
        })
    }

    /// Enables memory-mapped block reads, if the file can be mapped. The mapping is used only where it is faster.
    pub(crate) fn map(&self) {
        if let Some(mapped) = Mapped::new(&*self.file) {
            // Keep an existing mapping.
            let _ = self.mapped.set(mapped);
        }
    }

    /// The file number.
    pub fn id(&self) -> FileId {
        self.id
    }

    /// The underlying file.
    pub fn file(&self) -> &Arc<dyn File> {
        &self.file
    }

    /// Length of the file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The table's properties.
    pub fn properties(&self) -> &Properties {
        &self.properties
    }

    /// The smallest key of entries and range tombstones.
    pub fn smallest(&self) -> &[u8] {
        &self.smallest
    }

    /// The largest key of entries and ends of range tombstones, and whether it is exclusive.
    pub fn largest(&self) -> (&[u8], bool) {
        (&self.largest, self.largest_exclusive)
    }

    /// The table's range tombstones.
    pub fn range_tombstones(&self) -> &Arc<RangeTombstones> {
        &self.range_tombstones
    }

    /// Memory held outside the block cache, in bytes.
    pub fn pinned_bytes(&self) -> usize {
        self.index.memory_bytes()
            + self.filter.as_ref().map_or(0, Filter::memory_bytes)
            + self.range_tombstones.memory_bytes()
            + size_of::<Self>()
    }

    /// Whether the key with this hash (see [`key_hash`](crate::table::sstable::filter::key_hash)) may have an entry.
    /// There are no false negatives.
    #[inline]
    pub fn may_contain(&self, hash: u64) -> bool {
        self.filter
            .as_ref()
            .is_none_or(|filter| filter.may_contain(hash))
    }

    /// Prefetches the cache line that [`may_contain`](Self::may_contain) reads.
    #[inline]
    pub(crate) fn prefetch_filter(&self, hash: u64) {
        if let Some(filter) = &self.filter {
            filter.prefetch(hash);
        }
    }

    /// The newest entry of `key` that a reader at `snapshot` sees; `hash` is its
    /// [`key_hash`](crate::table::sstable::filter::key_hash). Does not look at range tombstones.
    #[inline]
    pub fn get(&self, key: &[u8], hash: u64, snapshot: SeqNo) -> Result<Option<TableEntry>> {
        if self.may_contain(hash) {
            self.get_unfiltered(key, snapshot)
        } else {
            Ok(None)
        }
    }

    /// First phase of a lookup: descends the upper levels of the index and prefetches what the second phase reads
    /// first.
    #[inline]
    pub(crate) fn start_search(&self, key: &[u8]) -> IndexSearch {
        IndexSearch(self.index.descend(key))
    }

    /// Like [`get`](Self::get), for a key that has already passed [`may_contain`](Self::may_contain).
    pub fn get_unfiltered(&self, key: &[u8], snapshot: SeqNo) -> Result<Option<TableEntry>> {
        self.finish_get(self.start_search(key), key, snapshot)
    }

    /// Completes [`get_unfiltered`](Self::get_unfiltered), given the result of [`Self::start_search`] for the same key.
    pub(crate) fn finish_get(
        &self,
        IndexSearch(index_result): IndexSearch,
        key: &[u8],
        snapshot: SeqNo,
    ) -> Result<Option<TableEntry>> {
        let newest = newest_trailer(snapshot);
        let mut i = self.index.finish_find(index_result, key);
        while i < self.index.len() {
            let found = match self.cached(i) {
                Some(block) => block.search(key, newest),
                None => {
                    let mut found = Search::Nothing;
                    let keys = std::iter::once(key);
                    self.search_uncached(i, keys, newest, true, &mut |search| found = search)?;
                    found
                }
            };
            match found {
                Search::Entry(entry) => return Ok(Some(entry)),
                // All versions in this block are too new; there may be more in the next.
                Search::PastEnd if self.index.separator_is(i, key) => {
                    i = self.skip_versions(i + 1, key, newest)?;
                }
                Search::PastEnd | Search::Nothing => break,
            }
        }
        Ok(None)
    }

    /// Binary-searches the blocks of a key with very many versions. Block `low` must start with a version of `key` or
    /// after all of them. Returns the last block that starts with a version newer than `newest`, or `low` if there is
    /// none.
    #[cold]
    fn skip_versions(&self, mut low: usize, key: &[u8], newest: u64) -> Result<usize> {
        // The last block that can start with a version of the key is the first whose separator is
        // after it.
        let after = self.index.find(&[key, &[0]].concat());
        let mut high = after.min(self.index.len().saturating_sub(1));
        while low < high {
            let middle = (low + high).div_ceil(2);
            let starts_newer = |image: &[u8]| {
                let block = View::new(image);
                let first = block.entry(0);
                block.suffix(&first) == key && first.trailer > newest
            };
            let starts_newer = match self.cached(middle) {
                Some(block) => starts_newer(block.image()),
                None => self
                    .with_block(middle, true, starts_newer)?
                    .unwrap_or(false),
            };
            if starts_newer {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        Ok(low)
    }

    /// An iterator over the entries.
    pub fn iter(self: &Arc<Self>, options: ReadOptions) -> TableIter {
        TableIter::new(Arc::clone(self), options)
    }

    /// About how many bytes of the file are before `key`.
    pub fn approximate_offset_of(&self, key: &[u8]) -> u64 {
        let i = self.index.find(key);
        if i < self.index.len() {
            self.index.block(i).0
        } else {
            self.index.data_end()
        }
    }

    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    pub(crate) fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// Block `i`, if the cache has it.
    #[inline]
    pub(crate) fn cached(&self, i: usize) -> Option<Block> {
        let (offset, _) = self.index.block(i);
        self.cache.get(self.id, offset, self.index.hint(i))
    }

    /// Loads block `i` into the block cache if it is absent, fits without an eviction, and can be read without blocking
    /// on the disk.
    pub(crate) fn warm(&self, i: usize) -> Result<()> {
        let ((offset, stored), hint) = (self.index.block(i), self.index.hint(i));
        if self.cache.contains(self.id, offset, hint)
            || !self.cache.has_room(self.id, offset, stored)
        {
            return Ok(());
        }
        self.with_block(i, false, |image| {
            if self.cache.has_room(self.id, offset, image.len()) {
                self.cache.insert(self.id, offset, hint, Block::new(image));
            }
        })?;
        Ok(())
    }

    /// Reads uncached block `i`, searches it for each key, and inserts it into the cache if it is admitted. Returns
    /// `false` if the read would block and `wait` is not set.
    #[inline(never)]
    pub(crate) fn search_uncached<'k>(
        &self,
        i: usize,
        mut keys: impl ExactSizeIterator<Item = &'k [u8]>,
        newest: u64,
        wait: bool,
        found: &mut impl FnMut(Search),
    ) -> Result<bool> {
        let offset = self.index.block(i).0;
        let done = self.with_payload(i, wait, |(payload, compression), buf| {
            let len = envelope::uncompressed_len(payload, compression, MAX_BLOCK_BYTES)?;
            // The index of a typical block adds less than an eighth to its size.
            if self.cache.admits(self.id, offset, len + len / 8) {
                buf.decompress(payload, compression)?;
                let block = Block::new(buf.image());
                self.cache
                    .insert(self.id, offset, self.index.hint(i), block.clone());
                keys.for_each(|key| found(block.clone().search(key, newest)));
            } else if keys.len() > 1 {
                buf.decompress(payload, compression)?;
                let (view, bytes) = (buf.view(), block_bytes(buf.image()));
                keys.for_each(|key| found(copied(view.get(key, newest), bytes)));
            } else if let Some(key) = keys.next() {
                let (entry, bytes) = buf.search_partial((payload, compression), key, newest)?;
                found(copied(entry, bytes));
            }
            Ok(())
        })?;
        Ok(done.is_some())
    }

    /// Like [`with_payload`](Self::with_payload), but decodes the block and passes the result to `f`.
    fn with_block<T>(&self, i: usize, wait: bool, f: impl FnOnce(&[u8]) -> T) -> Result<Option<T>> {
        self.with_payload(i, wait, |(payload, compression), buf| {
            buf.decompress(payload, compression)?;
            Ok(f(buf.image()))
        })
    }

    /// Reads block `i` into a thread-local buffer and verifies it. Calls `f` with its payload and compression type, and
    /// a buffer for decoding. Returns `None` if the read would block and `wait` is not set.
    fn with_payload<T>(
        &self,
        i: usize,
        wait: bool,
        f: impl FnOnce((&[u8], u8), &mut BlockBuf) -> std::result::Result<T, BlockError>,
    ) -> Result<Option<T>> {
        let (offset, len) = self.index.block(i);
        SCRATCH.with_borrow_mut(|Scratch { stored, buf }| {
            if stored.len() > MAX_SCRATCH_BYTES {
                *stored = Vec::new();
            }
            if stored.len() < len {
                stored.resize(len, 0);
            }
            let bytes = &mut stored[..len];
            if wait {
                self.read_data(bytes, offset)?;
            } else if self.read_at_once(bytes, offset)? {
                self.cache.count_read(offset, len);
            } else {
                return Ok(None);
            }
            let done = envelope::open(bytes, offset).and_then(|payload| f(payload, buf));
            done.map(Some)
                .map_err(|cause| block_error(&*self.file, offset, cause))
        })
    }

    /// Checks and decodes the stored bytes of the block at `offset`.
    pub(crate) fn decode_block(&self, bytes: &[u8], offset: u64, buf: &mut BlockBuf) -> Result<()> {
        buf.clear();
        envelope::open(bytes, offset)
            .and_then(|(payload, compression)| buf.decompress(payload, compression))
            .map_err(|cause| block_error(&*self.file, offset, cause))
    }

    /// Reads a range of the data blocks.
    pub(crate) fn read_data(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let is_read = self.mapped.get().is_some() && self.read_at_once(buf, offset)?;
        if !is_read {
            read_exact(&*self.file, buf, offset)?;
        }
        self.cache.count_read(offset, buf.len());
        Ok(())
    }

    /// Reads a range without blocking on the disk. Returns `false` if it may not be in the page cache.
    #[inline]
    fn read_at_once(&self, buf: &mut [u8], offset: u64) -> Result<bool> {
        match self.mapped.get() {
            // A mapped read may wait for the disk.
            Some(mapped) if file_reader::waits_freely() => {
                mapped.try_read(&*self.file, buf, offset)
            }
            _ => Ok(self.file.read_at_once(buf, offset)?),
        }
    }

    /// Reads the whole table, bypassing the block cache, and runs all checks of `table::sstable::salvage`. Returns the
    /// first corruption found as the error. Calls `progress` with the bytes read since its last call.
    pub fn verify(&self, progress: &mut dyn FnMut(u64)) -> Result<TableCheck> {
        let mut parts = SalvagedTable::read(Arc::clone(&self.file), self.id)?;
        if !parts.errors.is_empty() {
            return Err(parts.errors.swap_remove(0));
        }
        let mut iter = SalvageIter::new(parts);
        let mut error = None;
        let mut reported = 0;
        while error.is_none()
            && iter.next(&mut |e| {
                error.get_or_insert(e);
            })
        {
            if iter.bytes() > reported {
                progress(iter.bytes() - reported);
                reported = iter.bytes();
            }
        }
        if let Some(error) = error {
            return Err(error);
        }
        progress(iter.bytes() - reported);
        Ok(TableCheck {
            entries: iter.entries(),
            blocks: iter.blocks(),
            bytes: iter.bytes(),
        })
    }
}
