//! Data blocks: sorted, prefix-compressed entries that can be searched without decoding them all.
//!
//! # Format before compression
//!
//! ```text
//! count varint | restart interval varint | common varint | widths u8 | least sequence number varint
//! shared      * count     1, 2 or 4 bytes each, by bits 0-1 of `widths` (0, 1 or 2)
//! suffix len  * count     same width as `shared`
//! value len   * count     1, 2 or 4 bytes each, by bits 2-3
//! kind        * count     1 byte each
//! sequence no * count     delta from the least; 0 to 7 bytes each, by bits 4-6
//! (suffix | value) * count
//! ```
//!
//! Every `restart interval`-th entry, starting with the first, is a *restart point* and stores its whole key (`shared`
//! is 0). Any other key is the first `shared` bytes of **the restart point's** key, followed by the suffix. (LevelDB
//! shares with the previous entry instead. Sharing with the restart point costs a few bytes, which LZ4 recovers, and
//! lets any entry be decoded on its own.) Because keys ascend, `shared` never grows within an interval, so forward
//! iteration can truncate and extend one key buffer. `common` is the length of the prefix that all keys share.
//!
//! Entry metadata is stored in columns. Lengths and kinds barely vary between entries and compress to almost nothing,
//! and sequence numbers take only as many bytes as their range needs. Interleaving these fields with the keys and
//! values cost 6% more space after LZ4, and more decompression time.
//!
//! # In memory
//!
//! Decoding a block validates all lengths in one pass and builds an index with 64 bits per entry. The lower half is the
//! offset of the entry's suffix. The upper half is the four key bytes after the common prefix, zero-padded, as an
//! order-preserving integer. A search runs over this dense array and compares keys only to break ties. All later
//! accesses rely on the validation and cannot fail.
//!
//! The decoded form is one byte string, the *image*, so a cached block is a single allocation of exactly its size:
//!
//! ```text
//! layout (see `Layout::put`), 36 bytes | the block | index: count x u64
//! ```
//!
//! [`BlockBuf`] builds images in a reusable buffer, and [`View`] reads them. A block that is searched only once gets no
//! image: see `partial`.

mod partial;

use std::cmp::Ordering;

use firn_io::codec::{
    get_u32, get_u64, get_varint_u32, get_varint_u64, put_varint_u32, put_varint_u64,
};

use crate::base::key::{SeqNo, window};
use crate::base::options::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::base::prefetch::prefetch_span;
use crate::table::sstable::envelope::{self, BlockError};
use crate::table::sstable::zstandard::Dictionary;

/// Minimum size of an entry: three lengths and a kind.
const MIN_ENTRY_BYTES: usize = 4;
/// Maximum size of the header before the columns.
const MAX_HEAD_BYTES: usize = 3 * 5 + 1 + 10;
/// Bytes of an entry to prefetch: a short key and a short value.
const BODY_BYTES: usize = 128;
/// Maximum block size: one entry with the longest key and value, preceded by a block's worth of other entries.
pub(crate) const MAX_BLOCK_BYTES: usize = MAX_VALUE_BYTES + 2 * MAX_KEY_BYTES + (16 << 20);

/// How many leading bytes `a` and `b` have in common.
#[inline]
pub(crate) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let max = a.len().min(b.len());
    let mut n = 0;
    while let (Some(x), Some(y)) = (a[n..].first_chunk::<8>(), b[n..].first_chunk::<8>()) {
        let differ = u64::from_le_bytes(*x) ^ u64::from_le_bytes(*y);
        if differ != 0 {
            return n + differ.trailing_zeros() as usize / 8;
        }
        n += 8;
    }
    while n < max && a[n] == b[n] {
        n += 1;
    }
    n
}

/// Returns the `widths` code (log2 of the byte width) for a column of lengths up to `largest`.
#[inline]
fn length_width(largest: usize) -> u8 {
    match largest {
        0..=0xff => 0,
        0x100..=0xffff => 1,
        _ => 2,
    }
}

/// Appends a column of lengths.
fn put_lengths(out: &mut Vec<u8>, lengths: impl Iterator<Item = u32>, width: u8) {
    match width {
        0 => out.extend(lengths.map(|n| n as u8)),
        1 => lengths.for_each(|n| out.extend_from_slice(&(n as u16).to_le_bytes())),
        _ => lengths.for_each(|n| out.extend_from_slice(&n.to_le_bytes())),
    }
}

/// The column values of an entry in a block under construction.
#[derive(Clone, Copy, Debug)]
struct Added {
    shared: u32,
    suffix_len: u32,
    value_len: u32,
    trailer: u64,
}

/// Encodes a block.
#[derive(Debug)]
pub(crate) struct BlockBuilder {
    entries: Vec<Added>,
    /// Suffixes and values.
    bodies: Vec<u8>,
    /// The finished block.
    out: Vec<u8>,
    restart_interval: u32,
    /// Entries until the next restart point.
    left: u32,
    /// Byte range of the current restart point's key in `bodies`.
    restart_key: (usize, usize),
    first_key_len: usize,
    longest_key: usize,
    longest_value: usize,
    /// The least and the greatest sequence number.
    seqnos: (u64, u64),
}

impl BlockBuilder {
    pub(crate) fn new(restart_interval: u32) -> Self {
        Self {
            entries: Vec::new(),
            bodies: Vec::new(),
            out: Vec::new(),
            restart_interval: restart_interval.max(1),
            left: 0,
            restart_key: (0, 0),
            first_key_len: 0,
            longest_key: 0,
            longest_value: 0,
            seqnos: (u64::MAX, 0),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn count(&self) -> u32 {
        self.entries.len() as u32
    }

    fn widths(&self) -> (u8, u8, usize) {
        let spread = self.seqnos.1.saturating_sub(self.seqnos.0);
        let seqno = (u64::BITS - spread.leading_zeros()).div_ceil(8) as usize;
        let (key, value) = (
            length_width(self.longest_key),
            length_width(self.longest_value),
        );
        (key, value, seqno)
    }

    /// Approximate size of the block if it were finished now, in bytes.
    pub(crate) fn len(&self) -> usize {
        let (key, value, seqno) = self.widths();
        let column_bytes_per_entry = (2 << key) + (1 << value) + 1 + seqno;
        MAX_HEAD_BYTES / 2 + self.entries.len() * column_bytes_per_entry + self.bodies.len()
    }

    /// Appends an entry, which must sort after all previous ones.
    #[inline]
    pub(crate) fn add(&mut self, key: &[u8], trailer: u64, value: &[u8]) {
        let restart = self.left == 0;
        let shared = if restart {
            self.left = self.restart_interval;
            0
        } else {
            common_prefix(&self.bodies[self.restart_key.0..self.restart_key.1], key)
        };
        self.left -= 1;
        let suffix = &key[shared..];
        let start = self.bodies.len();
        self.bodies.extend_from_slice(suffix);
        if restart {
            self.restart_key = (start, self.bodies.len());
        }
        self.bodies.extend_from_slice(value);
        if self.entries.is_empty() {
            self.first_key_len = key.len();
        }
        // Lengths are below 4 GiB by the limits on keys and values.
        self.entries.push(Added {
            shared: shared as u32,
            suffix_len: suffix.len() as u32,
            value_len: value.len() as u32,
            trailer,
        });
        self.longest_key = self.longest_key.max(key.len());
        self.longest_value = self.longest_value.max(value.len());
        let seqno = trailer >> 8;
        self.seqnos = (self.seqnos.0.min(seqno), self.seqnos.1.max(seqno));
    }

    /// Completes the block, whose last entry has the key `last_key`.
    pub(crate) fn finish(&mut self, last_key: &[u8]) -> &[u8] {
        let common = common_prefix(&self.bodies[..self.first_key_len], last_key);
        let (key, value, seqno) = self.widths();
        let (entries, out) = (&self.entries, &mut self.out);
        out.clear();
        put_varint_u32(out, entries.len() as u32);
        put_varint_u32(out, self.restart_interval);
        put_varint_u32(out, common as u32);
        out.push(key | value << 2 | (seqno as u8) << 4);
        put_varint_u64(out, self.seqnos.0);
        put_lengths(out, entries.iter().map(|e| e.shared), key);
        put_lengths(out, entries.iter().map(|e| e.suffix_len), key);
        put_lengths(out, entries.iter().map(|e| e.value_len), value);
        out.extend(entries.iter().map(|e| e.trailer as u8));
        for entry in entries {
            let delta = (entry.trailer >> 8) - self.seqnos.0;
            out.extend_from_slice(&delta.to_le_bytes()[..seqno]);
        }
        out.extend_from_slice(&self.bodies);
        out
    }

    /// Starts the next block.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.bodies.clear();
        self.left = 0;
        self.first_key_len = 0;
        (self.longest_key, self.longest_value) = (0, 0);
        self.seqnos = (u64::MAX, 0);
    }
}

/// An entry's trailer and the offsets of its parts in the block.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Entry {
    pub(crate) trailer: u64,
    pub(crate) shared: usize,
    pub(crate) suffix: usize,
    /// The offset of the value, which is also the end of the key suffix.
    pub(crate) value: usize,
    /// The end of the value, where the next entry starts.
    pub(crate) end: usize,
}

/// The header fields and column offsets of a decoded block.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Layout {
    /// Number of entries.
    count: u32,
    /// Entries from one restart point to the next.
    restart_interval: u32,
    /// Length of the prefix that all keys share.
    common: u32,
    /// Length of the block, in bytes. The index follows it.
    len: u32,
    /// Where the columns start.
    columns: u32,
    /// Offset of the suffixes and values, which begin with the first key.
    bodies: u32,
    /// The widths of the columns' elements. `key_width` and `value_width` are log2 of the size in bytes, and
    /// `seqno_width` is the size in bytes.
    key_width: u8,
    value_width: u8,
    seqno_width: u8,
    /// The least sequence number.
    seqno: u64,
}

/// Length of the image header that precedes the block.
pub(crate) const IMAGE_HEADER_BYTES: usize = 36;

/// Reads element `i` of the length column at offset `column`.
#[inline]
fn length(bytes: &[u8], column: usize, width: u8, i: usize) -> usize {
    if width == 0 {
        return usize::from(bytes[column + i]);
    }
    wide_length(bytes, column, width, i)
}

#[inline(never)]
fn wide_length(bytes: &[u8], column: usize, width: u8, i: usize) -> usize {
    let at = column + (i << width);
    if width == 1 {
        usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]))
    } else {
        get_u32(bytes, at).unwrap_or_default() as usize
    }
}

impl Layout {
    /// Parses the header from the first bytes of a block of `block_len` bytes, and checks that the columns fit.
    #[inline]
    fn read(bytes: &[u8], block_len: usize) -> Result<Self, &'static str> {
        const SHORT: &str = "the block is too short";
        let mut at = 0;
        let mut number = || {
            let (number, len) = get_varint_u32(bytes.get(at..)?)?;
            at += len;
            Some(number)
        };
        let count = number().ok_or(SHORT)?;
        let restart_interval = number().ok_or(SHORT)?;
        let common = number().ok_or(SHORT)?;
        let widths = *bytes.get(at).ok_or(SHORT)?;
        let (seqno, len) = get_varint_u64(&bytes[at + 1..]).ok_or(SHORT)?;
        let columns = at + 1 + len;
        if count == 0 || restart_interval == 0 {
            return Err("the block has no entries or no restart points");
        }
        if count as usize > block_len / MIN_ENTRY_BYTES || block_len > MAX_BLOCK_BYTES {
            return Err("the block length does not match its entry count");
        }
        let (key_width, value_width, seqno_width) = (widths & 3, widths >> 2 & 3, widths >> 4);
        if key_width > 2 || value_width > 2 || seqno_width > 7 {
            return Err("the block has an unknown integer width");
        }
        let column_bytes_per_entry =
            (2 << key_width) + (1 << value_width) + 1 + usize::from(seqno_width);
        let bodies = columns + count as usize * column_bytes_per_entry;
        if bodies > block_len {
            return Err("the block is too short for its entry count");
        }
        Ok(Self {
            count,
            restart_interval,
            common,
            // The casts cannot truncate: all three values are at most `MAX_BLOCK_BYTES`.
            len: block_len as u32,
            columns: columns as u32,
            bodies: bodies as u32,
            key_width,
            value_width,
            seqno_width,
            seqno,
        })
    }

    /// Checks the column of sequence numbers.
    #[inline]
    fn check_seqnos(&self, bytes: &[u8]) -> Result<(), &'static str> {
        let least = self.seqno;
        let highest = least.saturating_add((1 << (8 * self.seqno_width)) - 1);
        let is_valid = |i| self.seqno_delta(bytes, i) <= SeqNo::MAX.0 - least;
        if least > SeqNo::MAX.0 || highest > SeqNo::MAX.0 && !(0..self.count()).all(is_valid) {
            return Err("a sequence number is too large");
        }
        Ok(())
    }

    /// Writes the layout to the header of an image.
    fn put(&self, image: &mut [u8]) {
        let numbers = [
            self.count,
            self.restart_interval,
            self.common,
            self.len,
            self.columns,
            self.bodies,
            u32::from_le_bytes([self.key_width, self.value_width, self.seqno_width, 0]),
            self.seqno as u32,
            (self.seqno >> 32) as u32,
        ];
        for (slot, number) in image.as_chunks_mut::<4>().0.iter_mut().zip(numbers) {
            *slot = number.to_le_bytes();
        }
    }

    /// Reads the layout from an image. An empty image gives the layout of an empty block.
    #[inline]
    pub(crate) fn of(image: &[u8]) -> Self {
        let Some(header) = image.first_chunk::<IMAGE_HEADER_BYTES>() else {
            return Self {
                restart_interval: 1,
                ..Self::default()
            };
        };
        let (numbers, _) = header.as_chunks::<4>();
        let number = |i: usize| u32::from_le_bytes(numbers[i]);
        let [key_width, value_width, seqno_width, _] = numbers[6];
        Self {
            count: number(0),
            restart_interval: number(1),
            common: number(2),
            len: number(3),
            columns: number(4),
            bodies: number(5),
            key_width,
            value_width,
            seqno_width,
            seqno: u64::from(number(8)) << 32 | u64::from(number(7)),
        }
    }

    /// Number of entries.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.count as usize
    }

    #[inline]
    fn shared(&self, bytes: &[u8], i: usize) -> usize {
        length(bytes, self.columns as usize, self.key_width, i)
    }

    #[inline]
    fn suffix_len(&self, bytes: &[u8], i: usize) -> usize {
        let column = self.columns as usize + (self.count() << self.key_width);
        length(bytes, column, self.key_width, i)
    }

    #[inline]
    fn value_len(&self, bytes: &[u8], i: usize) -> usize {
        let column = self.columns as usize + (self.count() << (self.key_width + 1));
        length(bytes, column, self.value_width, i)
    }

    /// Where the kinds start.
    #[inline]
    fn kinds(&self) -> usize {
        let count = self.count();
        self.columns as usize + (count << (self.key_width + 1)) + (count << self.value_width)
    }

    /// The delta between entry `i`'s sequence number and the block's smallest.
    #[inline]
    fn seqno_delta(&self, bytes: &[u8], i: usize) -> u64 {
        let width = usize::from(self.seqno_width);
        let at = self.kinds() + self.count() + width * i;
        let mask = (1 << (8 * width)) - 1;
        match get_u64(bytes, at) {
            Some(number) => number & mask,
            None => {
                let mut number = [0; 8];
                number[..width].copy_from_slice(&bytes[at..at + width]);
                u64::from_le_bytes(number)
            }
        }
    }

    /// Where the suffix of entry `i` starts.
    #[inline]
    fn offset(&self, bytes: &[u8], i: usize) -> usize {
        // The index has an element for every entry.
        get_u32(bytes, self.len as usize + 8 * i).unwrap_or_default() as usize
    }

    /// The entry `i` of a decoded block; `bytes` are the block and its index.
    #[inline]
    pub(crate) fn entry(&self, bytes: &[u8], i: usize) -> Entry {
        let end = if i + 1 < self.count() {
            self.offset(bytes, i + 1)
        } else {
            self.len as usize
        };
        self.entry_between(bytes, i, self.offset(bytes, i), end)
    }

    /// Like `entry`, given the offset `start` at which the previous entry ends.
    #[inline]
    pub(crate) fn entry_from(&self, bytes: &[u8], i: usize, start: usize) -> Entry {
        let end = start + self.suffix_len(bytes, i) + self.value_len(bytes, i);
        self.entry_between(bytes, i, start, end)
    }

    #[inline(always)]
    fn entry_between(&self, bytes: &[u8], i: usize, start: usize, end: usize) -> Entry {
        let kind = bytes[self.kinds() + i];
        let seqno = self.seqno + self.seqno_delta(bytes, i);
        Entry {
            trailer: seqno << 8 | u64::from(kind),
            shared: self.shared(bytes, i),
            suffix: start,
            value: start + self.suffix_len(bytes, i),
            end,
        }
    }
}

/// Reads four bytes at `offset` as a big-endian integer. Only the first `len` bytes count; the rest read as zero.
#[inline]
fn ordered_prefix(bytes: &[u8], offset: usize, len: usize) -> u32 {
    let word = match bytes.get(offset..).and_then(|b| b.first_chunk()) {
        Some(chunk) => u32::from_le_bytes(*chunk).swap_bytes(),
        None => {
            let rest = bytes.get(offset..).unwrap_or_default();
            return first_window(&rest[..len.min(rest.len())], 0);
        }
    };
    if len >= 4 {
        word
    } else {
        word & !(u32::MAX >> (8 * len))
    }
}

/// The four bytes of `bytes` from offset `skip`, as a big-endian integer: the upper half of [`window`].
#[inline]
fn first_window(bytes: &[u8], skip: usize) -> u32 {
    (window(bytes, skip) >> 32) as u32
}

/// The result of searching a block for one key.
#[derive(Debug)]
pub(crate) enum BlockSearch {
    /// The newest visible version of the key.
    Entry(Entry),
    /// Neither this block nor a later one has a visible version of the key.
    Nothing,
    /// The search ran past the block's last entry. If the block's separator in the index equals the key, the key's
    /// versions may continue in the next block.
    PastEnd,
}

/// A buffer larger than this is freed instead of reused.
const MAX_RETAINED_BYTES: usize = 1 << 20;

/// A reusable buffer for decoding blocks.
#[derive(Default)]
pub(crate) struct BlockBuf {
    /// The buffer. It is not truncated between blocks, so that reusing it needs no zeroing.
    bytes: Vec<u8>,
    /// Length of the current image; 0 if there is none.
    len: usize,
}

impl BlockBuf {
    /// Decodes a block from its uncompressed bytes.
    #[cfg(test)]
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let mut buf = Self::default();
        buf.bytes.resize(IMAGE_HEADER_BYTES, 0);
        buf.bytes.extend_from_slice(bytes);
        buf.build(bytes.len())?;
        Ok(buf)
    }

    /// Decompresses the payload of a stored block and decodes it. After an error the buffer holds no
    /// block.
    pub(crate) fn decompress(&mut self, payload: &[u8], compression: u8) -> Result<(), BlockError> {
        self.decompress_with(payload, compression, None)
    }

    /// Like [`decompress`](Self::decompress), for a block of a table that may have a dictionary.
    pub(crate) fn decompress_with(
        &mut self,
        payload: &[u8],
        compression: u8,
        dictionary: Option<&Dictionary>,
    ) -> Result<(), BlockError> {
        self.len = 0;
        let len = envelope::uncompressed_len(payload, compression, MAX_BLOCK_BYTES)?;
        envelope::decode_payload_into(payload, compression, dictionary, self.reserve_block(len))?;
        self.build(len).map_err(BlockError::Corrupt)
    }

    /// Discards the current block and returns the space for the next one, of `len` bytes.
    #[inline]
    fn reserve_block(&mut self, len: usize) -> &mut [u8] {
        self.len = 0;
        if self.bytes.len() > MAX_RETAINED_BYTES {
            self.bytes = Vec::new();
        }
        let end = IMAGE_HEADER_BYTES + len;
        if self.bytes.len() < end {
            // Leave room for the index of a typical block.
            self.bytes.resize(end + end / 4, 0);
        }
        &mut self.bytes[IMAGE_HEADER_BYTES..end]
    }

    /// The image; empty if there is none.
    #[inline]
    pub(crate) fn image(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// Memory use, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Discards the current block.
    pub(crate) fn clear(&mut self) {
        self.len = 0;
    }

    /// A view of the current block, which is empty if there is none.
    #[inline]
    pub(crate) fn view(&self) -> View<'_> {
        View::new(self.image())
    }

    /// Validates the block of `len` bytes after the image header, then writes the header and the index.
    fn build(&mut self, len: usize) -> Result<(), &'static str> {
        let block_end = IMAGE_HEADER_BYTES + len;
        let block = &self.bytes[IMAGE_HEADER_BYTES..block_end];
        let layout = Layout::read(block, len)?;
        layout.check_seqnos(block)?;
        let image_end = block_end + 8 * layout.count();
        if self.bytes.len() < image_end {
            self.bytes.resize(image_end, 0);
        }
        let (front, index) = self.bytes.split_at_mut(block_end);
        let (header, bytes) = front.split_at_mut(IMAGE_HEADER_BYTES);
        let (index, _) = index[..8 * layout.count()].as_chunks_mut::<8>();
        if layout.key_width == 0 && layout.value_width == 0 {
            // Fast path: all length columns have one-byte elements, and `Layout::read` has checked that they fit.
            let (shared, rest) = bytes[layout.columns as usize..].split_at(layout.count());
            let (suffix, rest) = rest.split_at(layout.count());
            let value = &rest[..layout.count()];
            let lengths = shared.iter().zip(suffix).zip(value);
            let lengths =
                lengths.map(|((a, b), c)| (usize::from(*a), usize::from(*b), usize::from(*c)));
            build_index(bytes, &layout, lengths, index)?;
        } else {
            let lengths = (0..layout.count()).map(|i| {
                let suffix_len = layout.suffix_len(bytes, i);
                (
                    layout.shared(bytes, i),
                    suffix_len,
                    layout.value_len(bytes, i),
                )
            });
            build_index(bytes, &layout, lengths, index)?;
        }
        layout.put(header);
        self.len = image_end;
        Ok(())
    }
}

/// Validates each entry's (shared, suffix, value) lengths and writes the index.
#[inline]
fn build_index(
    bytes: &[u8],
    layout: &Layout,
    lengths: impl Iterator<Item = (usize, usize, usize)>,
    index: &mut [[u8; 8]],
) -> Result<(), &'static str> {
    let common = layout.common as usize;
    let first_key = layout.bodies as usize;
    let mut offset = first_key;
    let mut left = 0;
    let mut max_shared = 0;
    let mut restart_prefix = 0;
    for (slot, (shared, suffix_len, value_len)) in index.iter_mut().zip(lengths) {
        let end = offset + suffix_len + value_len;
        if end > bytes.len() {
            return Err("an entry is longer than the block");
        }
        let prefix = if left == 0 {
            left = layout.restart_interval;
            if shared != 0 || suffix_len < common {
                return Err("a restart point does not contain its full key");
            }
            if bytes[offset..offset + common] != bytes[first_key..first_key + common] {
                return Err("a key does not have the block's common prefix");
            }
            max_shared = suffix_len;
            restart_prefix = ordered_prefix(bytes, offset + common, suffix_len - common);
            restart_prefix
        } else {
            if shared > max_shared || shared < common {
                return Err("an entry has an invalid shared prefix length");
            }
            max_shared = shared;
            let from_restart = shared - common;
            if from_restart >= 4 {
                restart_prefix
            } else {
                let bits = 8 * from_restart;
                let kept = restart_prefix & !(u32::MAX >> bits);
                kept | ordered_prefix(bytes, offset, suffix_len) >> bits
            }
        };
        left -= 1;
        *slot = (u64::from(prefix) << 32 | offset as u64).to_le_bytes();
        offset = end;
    }
    if offset != bytes.len() {
        return Err("trailing bytes after the last entry");
    }
    Ok(())
}

/// Read access to the block in an image.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    /// The block and its index.
    bytes: &'a [u8],
    /// For each entry, four bytes of its key (upper half) and its offset (lower half).
    index: &'a [[u8; 8]],
    layout: Layout,
}

/// Extracts the key bytes from an index element.
#[inline]
fn prefix_in(slot: &[u8; 8]) -> u32 {
    (u64::from_le_bytes(*slot) >> 32) as u32
}

/// The start and end of an entry's value, as offsets into the image.
#[inline]
pub(crate) fn in_image(entry: &Entry) -> (usize, usize) {
    (
        IMAGE_HEADER_BYTES + entry.value,
        IMAGE_HEADER_BYTES + entry.end,
    )
}

/// The image without its header: the block and its index. Entry offsets are relative to this slice.
#[inline]
pub(crate) fn block_bytes(image: &[u8]) -> &[u8] {
    image.get(IMAGE_HEADER_BYTES..).unwrap_or_default()
}

impl<'a> View<'a> {
    /// Reads an image made by [`BlockBuf`]; an empty one is a block without entries.
    #[inline]
    pub(crate) fn new(image: &'a [u8]) -> Self {
        let layout = Layout::of(image);
        let bytes = block_bytes(image);
        Self {
            bytes,
            index: bytes[layout.len as usize..].as_chunks().0,
            layout,
        }
    }

    /// Number of entries.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.index.len()
    }

    /// The entry `i`.
    #[inline]
    pub(crate) fn entry(&self, i: usize) -> Entry {
        self.layout.entry(self.bytes, i)
    }

    /// The whole key of the restart point of entry `i`.
    #[inline]
    fn restart_key(&self, i: usize) -> &'a [u8] {
        let restart = i - i % self.layout.restart_interval as usize;
        let offset = self.layout.offset(self.bytes, restart);
        &self.bytes[offset..offset + self.layout.suffix_len(self.bytes, restart)]
    }

    /// The unshared suffix of an entry's key.
    #[inline]
    pub(crate) fn suffix(&self, entry: &Entry) -> &'a [u8] {
        &self.bytes[entry.suffix..entry.value]
    }

    /// An entry's value.
    #[inline]
    pub(crate) fn value(&self, entry: &Entry) -> &'a [u8] {
        &self.bytes[entry.value..entry.end]
    }

    /// Writes the key of `entry`, which is entry `i`, to `key`.
    #[inline]
    pub(crate) fn key_into(&self, i: usize, entry: &Entry, key: &mut Vec<u8>) {
        key.clear();
        if entry.shared > 0 {
            key.extend_from_slice(&self.restart_key(i)[..entry.shared]);
        }
        key.extend_from_slice(self.suffix(entry));
    }

    /// Compares the key of entry `i` with the key that consists of the block's common prefix and `tail`.
    #[inline]
    fn cmp_tail(&self, i: usize, entry: &Entry, tail: &[u8]) -> Ordering {
        let common = self.layout.common as usize;
        let suffix = self.suffix(entry);
        if entry.shared == 0 {
            return suffix[common..].cmp(tail);
        }
        let start = &self.restart_key(i)[common..entry.shared];
        match tail.split_at_checked(start.len()) {
            Some((head, rest)) => start.cmp(head).then_with(|| suffix.cmp(rest)),
            // `tail` is shorter than the part that the entry shares with its restart point, so that part alone decides
            // the order.
            None => start.cmp(tail),
        }
    }

    /// Returns the range of entries whose indexed key bytes match those of `key`. The key must be at least as long as
    /// the common prefix.
    #[inline]
    fn same_prefix(&self, key: &[u8]) -> (usize, usize) {
        let wanted = first_window(key, self.layout.common as usize);
        let from = self.index.partition_point(|p| prefix_in(p) < wanted);
        // Usually at most one entry matches, so scan a few before falling back to binary search.
        let rest = &self.index[from..];
        let same = |p: &[u8; 8]| prefix_in(p) == wanted;
        let near = rest.iter().take(8).take_while(|p| same(p)).count();
        if near < 8 {
            return (from, from + near);
        }
        (from, from + rest.partition_point(same))
    }

    /// Binary-searches `low..high` for the first entry at or after (common prefix + `tail`, `trailer`). Returns its
    /// index and, if that is below `high`, the entry and whether its key matches.
    #[inline]
    fn binary_search(
        &self,
        (mut low, mut high): (usize, usize),
        tail: &[u8],
        trailer: u64,
    ) -> (usize, Option<(Entry, bool)>) {
        let mut found = None;
        while low < high {
            let middle = low.midpoint(high);
            let entry = self.entry(middle);
            let order = self.cmp_tail(middle, &entry, tail);
            let before = match order {
                Ordering::Less => true,
                Ordering::Equal => entry.trailer > trailer,
                Ordering::Greater => false,
            };
            if before {
                low = middle + 1;
            } else {
                high = middle;
                // The last assignment to `found` is the result of the search.
                found = Some((entry, order == Ordering::Equal));
            }
        }
        (low, found)
    }

    /// Returns the index of the first entry at or after (`key`, `trailer`), or the number of entries if there is none.
    #[inline]
    pub(crate) fn lower_bound(&self, key: &[u8], trailer: u64) -> usize {
        let n = self.count();
        let first = self.layout.bodies as usize;
        let prefix = &self.bytes[first..first + self.layout.common as usize];
        let Some((head, tail)) = key.split_at_checked(prefix.len()) else {
            return if key < prefix { 0 } else { n };
        };
        match head.cmp(prefix) {
            Ordering::Less => 0,
            Ordering::Greater => n,
            Ordering::Equal => self.binary_search(self.same_prefix(key), tail, trailer).0,
        }
    }

    /// The newest entry of `key` whose trailer is at most `trailer`.
    #[inline]
    pub(crate) fn get(&self, key: &[u8], trailer: u64) -> BlockSearch {
        self.get_among(self.candidates(key), key, trailer)
    }

    /// Returns the range of entries that may match `key`, using only the index.
    #[inline]
    pub(crate) fn candidates(&self, key: &[u8]) -> (usize, usize) {
        if key.len() < self.layout.common as usize {
            return (0, 0);
        }
        self.same_prefix(key)
    }

    /// Prefetches the first candidate's value and what [`get_among`](Self::get_among) reads for it.
    #[inline]
    pub(crate) fn prefetch(&self, (from, to): (usize, usize)) {
        if from < to {
            let layout = &self.layout;
            let base = self.bytes.as_ptr();
            // Prefetch the candidate's element in each of the five columns.
            let (columns, count) = (layout.columns as usize, layout.count());
            let (key_width, value_width) = (layout.key_width, layout.value_width);
            for at in [
                columns + (from << key_width),
                columns + ((count + from) << key_width),
                columns + (count << (key_width + 1)) + (from << value_width),
                layout.kinds() + from,
                layout.kinds() + count + usize::from(layout.seqno_width) * from,
            ] {
                prefetch_span(base.wrapping_add(at), 1);
            }
            let restart = from - from % self.layout.restart_interval as usize;
            for i in [restart, from] {
                let at = self.layout.offset(self.bytes, i);
                prefetch_span(base.wrapping_add(at), BODY_BYTES);
            }
        }
    }

    /// Like [`get`](Self::get), but searches only `range`, the result of [`candidates`](Self::candidates).
    ///
    /// The block's common prefix is compared with `key` last, and is read from the restart point of the entry found.
    /// Reading it from the block's first key would touch one more cache line.
    #[inline]
    pub(crate) fn get_among(&self, range: (usize, usize), key: &[u8], trailer: u64) -> BlockSearch {
        let Some((head, tail)) = key.split_at_checked(self.layout.common as usize) else {
            return BlockSearch::Nothing;
        };
        if range.0 == range.1 {
            return BlockSearch::Nothing;
        }
        match self.binary_search(range, tail, trailer) {
            (i, Some((entry, true))) => {
                let stored_key = if entry.shared == 0 {
                    self.suffix(&entry)
                } else {
                    self.restart_key(i)
                };
                if stored_key.starts_with(head) {
                    BlockSearch::Entry(entry)
                } else {
                    BlockSearch::Nothing
                }
            }
            (i, None) if i == self.count() => BlockSearch::PastEnd,
            _ => BlockSearch::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::options::Compression;

    type Entries = Vec<(Vec<u8>, u64, Vec<u8>)>;

    fn build(entries: &[(Vec<u8>, u64, Vec<u8>)], interval: u32) -> Vec<u8> {
        let mut builder = BlockBuilder::new(interval);
        for (key, trailer, value) in entries {
            builder.add(key, *trailer, value);
        }
        builder.finish(&entries.last().unwrap().0).to_vec()
    }

    fn sorted(mut entries: Entries) -> Entries {
        entries.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
        entries.dedup_by(|a, b| a.0 == b.0 && a.1 == b.1);
        entries
    }

    fn key_of(block: &View<'_>, i: usize) -> Vec<u8> {
        let mut key = Vec::new();
        block.key_into(i, &block.entry(i), &mut key);
        key
    }

    /// Returns the block's uncompressed and LZ4 payloads, each with its compression code.
    fn payloads(bytes: &[u8]) -> [(Vec<u8>, u8); 2] {
        let compressed = lz4_flex::block::compress_prepend_size(bytes);
        [
            (bytes.to_vec(), Compression::None as u8),
            (compressed, Compression::Lz4 as u8),
        ]
    }

    #[test]
    fn a_partial_search_decompresses_only_up_to_its_entry() {
        let entries: Entries = (0..40).map(|i| (vec![i], 0x0101, vec![i; 100])).collect();
        let bytes = build(&entries, 16);
        let [_, (payload, lz4)] = payloads(&bytes);
        let mut buf = BlockBuf::default();
        let (found, read) = buf
            .search_partial((&payload, lz4), &[10], u64::MAX)
            .unwrap();
        assert!(matches!(found, BlockSearch::Entry(e) if read[e.value..e.end] == [10; 100]));
        assert!(read.len() < bytes.len() / 2, "{}", read.len());
        // Leftover bytes of an earlier block must not hide that this block is truncated.
        buf.decompress(&payload, lz4).unwrap();
        let mut short = payload[..4].to_vec();
        short.extend(lz4_flex::block::compress(&bytes[..bytes.len() - 50]));
        assert!(buf.search_partial((&short, lz4), &[39], u64::MAX).is_err());
    }

    #[test]
    fn golden_bytes() {
        let entries = vec![
            (b"apple".to_vec(), 0x0201, b"1".to_vec()),
            (b"apply".to_vec(), 0x0301, b"".to_vec()),
            (b"apt".to_vec(), 0x0400, b"xyz".to_vec()),
        ];
        let expected = [
            // 3 entries, restart interval 2, common prefix of 2 bytes, one-byte sequence number deltas from base 2.
            &[3, 2, 2, 0x10, 2][..],
            &[0, 4, 0],
            &[5, 1, 3],
            &[1, 0, 3],
            &[1, 1, 0],
            &[0, 1, 2],
            b"apple1yaptxyz",
        ]
        .concat();
        assert_eq!(build(&entries, 2), expected);
    }

    #[test]
    fn field_widths_depend_on_the_stored_values() {
        let long = [b"long".to_vec(), vec![b'k'; 300]].concat();
        let entries = vec![
            (b"a".to_vec(), u64::MAX, vec![7; 70_000]),
            (b"b".to_vec(), 0x01, b"".to_vec()),
            (long.clone(), 0x0101, vec![8; 200]),
        ];
        let bytes = build(&entries, 16);
        // Widths: two bytes per key length, four per value length, seven per sequence number.
        assert_eq!(bytes[3], 0x79);
        let buf = BlockBuf::decode(&bytes).unwrap();
        let block = buf.view();
        for (i, (key, trailer, value)) in entries.iter().enumerate() {
            let entry = block.entry(i);
            assert_eq!(&key_of(&block, i), key);
            assert_eq!((entry.trailer, block.value(&entry)), (*trailer, &value[..]));
        }
        // If all sequence numbers are equal, their column is empty.
        let one = vec![
            (b"a".to_vec(), 0x0501, b"1".to_vec()),
            (b"b".to_vec(), 0x0501, b"2".to_vec()),
        ];
        assert_eq!(build(&one, 16)[3..5], [0, 5]);
    }

    #[test]
    fn sequence_numbers_above_the_maximum_are_refused() {
        let one = vec![
            (b"a".to_vec(), u64::MAX, b"1".to_vec()),
            (b"b".to_vec(), (u64::MAX << 8) - 0xff, b"".to_vec()),
        ];
        let mut bytes = build(&one, 16);
        assert!(BlockBuf::decode(&bytes).is_ok());
        // Skip three header fields, the widths, an eight-byte varint, three length columns and the kinds.
        let above = 4 + 8 + 3 * 2 + 2;
        assert_eq!(bytes[above..above + 2], [1, 0]);
        bytes[above] = 2;
        assert_eq!(
            BlockBuf::decode(&bytes).err(),
            Some("a sequence number is too large")
        );
    }

    #[test]
    fn prefixes_keep_the_order_of_bytes() {
        assert_eq!(first_window(b"\x01\x02\x03\x04\x05", 1), 0x0203_0405);
        assert_eq!(ordered_prefix(b"\x01\x02\x03\x04\x05", 1, 2), 0x0203_0000);
        assert_eq!(ordered_prefix(b"\x01\x02\x03\x04\x05", 1, 0), 0);
        assert_eq!(common_prefix(b"abcdefghij", b"abcdefghiX"), 9);
        assert_eq!(common_prefix(b"abcdefghij", b"abcXefghiX"), 3);
        assert_eq!(common_prefix(b"abc", b"abcd"), 3);
    }

    fn entries() -> impl Strategy<Value = Entries> {
        let key = prop_oneof![
            proptest::collection::vec(
                prop_oneof![Just(0_u8), Just(1), Just(255), any::<u8>()],
                0..7
            ),
            "[ab]{0,12}".prop_map(String::into_bytes),
            "prefix/[a-c]{0,4}".prop_map(String::into_bytes),
        ];
        let value = proptest::collection::vec(any::<u8>(), 0..200);
        proptest::collection::vec((key, 0_u64..2000, value), 1..60).prop_map(sorted)
    }

    proptest! {
        #[test]
        fn search_finds_every_added_entry(entries in entries(), interval in 1_u32..20, probes: Vec<(Vec<u8>, u64)>) {
            let buf = BlockBuf::decode(&build(&entries, interval)).unwrap();
            let block = buf.view();
            prop_assert_eq!(block.count(), entries.len());
            let mut offset = block.layout.bodies as usize;
            for (i, (key, trailer, value)) in entries.iter().enumerate() {
                let entry = block.entry(i);
                let next = block.layout.entry_from(block.bytes, i, offset);
                prop_assert_eq!((next.trailer, next.shared, next.value, next.end),
                    (entry.trailer, entry.shared, entry.value, entry.end));
                prop_assert_eq!(&key_of(&block, i), key);
                prop_assert_eq!(entry.trailer, *trailer);
                prop_assert_eq!(block.value(&entry), &value[..]);
                prop_assert_eq!(entry.suffix, offset);
                offset = entry.end;
            }
            let around = entries.iter().flat_map(|(k, t, _)| {
                let longer = [&k[..], &[0]].concat();
                let shorter = k[..k.len() / 2].to_vec();
                [(k.clone(), *t), (k.clone(), t + 1), (k.clone(), t.saturating_sub(1)), (k.clone(), u64::MAX),
                 (longer, 5), (shorter, 5)]
            });
            let (payloads, mut other) = (payloads(&build(&entries, interval)), BlockBuf::default());
            for (key, trailer) in around.chain(probes) {
                let wanted = (&key, std::cmp::Reverse(&trailer));
                let before = entries.partition_point(|(k, t, _)| (k, std::cmp::Reverse(t)) < wanted);
                prop_assert_eq!(block.lower_bound(&key, trailer), before);
                for (payload, compression) in &payloads {
                    let (found, bytes) = other.search_partial((payload, *compression), &key, trailer).unwrap();
                    match (found, entries.get(before)) {
                        (BlockSearch::PastEnd, None) => {}
                        (BlockSearch::Nothing, Some((k, ..))) => prop_assert_ne!(k, &key),
                        (BlockSearch::Entry(e), Some((k, t, value))) => {
                            prop_assert_eq!((&key, e.trailer, &bytes[e.value..e.end]), (k, *t, &value[..]));
                        }
                        wrong => prop_assert!(false, "{:?}", wrong),
                    }
                }
                let found = block.get(&key, trailer);
                match entries.get(before) {
                    None => {
                        let is_last = entries.last().unwrap().0 == key;
                        prop_assert!(matches!(found, BlockSearch::PastEnd)
                            || !is_last && matches!(found, BlockSearch::Nothing));
                    }
                    Some((k, t, _)) if *k == key => match found {
                        BlockSearch::Entry(entry) => prop_assert_eq!(entry.trailer, *t),
                        other => prop_assert!(false, "{:?}", other),
                    },
                    Some(_) => prop_assert!(!matches!(found, BlockSearch::Entry(_))),
                }
            }
        }

        #[test]
        fn any_bytes_decode_or_are_refused(
            mut bytes: Vec<u8>,
            count in 0_u32..4,
            common in 0_u32..3,
            flip: (usize, u8),
        ) {
            check_decodes_safely(bytes.clone());
            let head = [count as u8, 2, common as u8, flip.1, 9];
            check_decodes_safely([&head[..], &bytes].concat());
            let good = sorted(vec![(b"ab".to_vec(), 9, b"1".to_vec()), (b"abc".to_vec(), 8, b"2".to_vec()), (b"b".to_vec(), 8, vec![1; 300])]);
            let mut bytes = build(&good, 2);
            let at = flip.0 % bytes.len();
            bytes[at] ^= flip.1;
            check_decodes_safely(bytes);
        }
    }

    fn check_decodes_safely(bytes: Vec<u8>) {
        for (payload, compression) in payloads(&bytes) {
            for key in [&b""[..], b"ab", b"abc", b"b", b"\xff"] {
                let mut buf = BlockBuf::default();
                if let Ok((BlockSearch::Entry(entry), read)) =
                    buf.search_partial((&payload, compression), key, 8)
                {
                    assert_eq!(read[entry.value..entry.end], bytes[entry.value..entry.end]);
                }
            }
        }
        let Ok(buf) = BlockBuf::decode(&bytes) else {
            return;
        };
        let block = buf.view();
        for i in 0..block.count() {
            let key = key_of(&block, i);
            let _ = (
                block.value(&block.entry(i)),
                block.get(&key, 3),
                block.lower_bound(b"ab", 1),
            );
        }
    }
}
