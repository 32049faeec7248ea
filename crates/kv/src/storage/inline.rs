//! Inline encoding of a small collection: all rows in a single value.
//!
//! ```text
//! table := n varint | n * (length of the key varint | length of the value varint | key | value)
//! ```

use std::cell::Cell;
use std::mem;

use firn_io::codec::{MAX_VARINT_U32_LEN, Reader, put_varint_u64};

use crate::storage::short_bytes::ShortBytes;

/// A table with more rows or more bytes than these limits moves to subkeys.
pub(super) const MAX_ROWS: usize = 128;
const MAX_BYTES: usize = 4 << 10;
/// The usual size of the two lengths of an encoded row.
const LENGTHS_BYTES: usize = 2;

/// A dropped table's buffers are kept for reuse only if they have at most this many bytes.
const MAX_KEPT_BYTES: usize = 16 << 10;

thread_local! {
    /// The empty buffers of the last table that was dropped on this thread.
    static SPARE: Cell<(Vec<u8>, Vec<Row>)> = const { Cell::new((Vec::new(), Vec::new())) };
}

/// Where a row is stored. Neighbouring rows of a [page](super::pages) have consecutive origins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin(u32);

impl Origin {
    /// The row is not stored yet, because the running command has just written it.
    pub(super) const NEW: Self = Self(u32::MAX);
    /// The row is stored in the collection's metadata.
    pub(super) const METADATA: Self = Self(u32::MAX - 1);

    #[inline]
    pub(super) fn in_page(page: u8, index: u16) -> Self {
        Self(u32::from(page) << u16::BITS | u32::from(index))
    }

    /// The page, and the row's index in it.
    #[inline]
    pub(super) fn page(self) -> Option<(u8, u16)> {
        let page = u8::try_from(self.0 >> u16::BITS).ok()?;
        Some((page, self.0 as u16))
    }

    /// The origin of a later row of the same page.
    #[inline]
    pub(super) fn after(self, rows: usize) -> Self {
        Self(self.0 + rows as u32)
    }
}

/// A row of a table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    /// The position of the encoded row in the bytes of its table.
    pub(super) at: u32,
    pub(super) origin: Origin,
}

/// The parts of the encoded row at the start of `bytes`: its lengths, its key and its value.
#[inline]
pub(super) fn split_row(bytes: &[u8]) -> Option<[&[u8]; 3]> {
    let (key, value, lengths) = match *bytes {
        [key @ ..0x80, value @ ..0x80, ..] => (key.into(), value.into(), LENGTHS_BYTES),
        _ => read_long_lengths(bytes)?,
    };
    let (lengths, rest) = bytes.split_at_checked(lengths)?;
    let (key, rest) = rest.split_at_checked(key)?;
    Some([lengths, key, rest.get(..value)?])
}

/// Decodes the two varint lengths at the start of a row. Returns the key's length, the value's length, and the size of
/// the two varints.
#[inline(never)]
fn read_long_lengths(row: &[u8]) -> Option<(usize, usize, usize)> {
    let mut r = Reader::new(row);
    let key = r.varint_u32()? as usize;
    let value = r.varint_u32()? as usize;
    Some((key, value, r.position()))
}

/// Whether the encoded row at a position of `bytes` has this key.
#[inline(always)]
pub(super) fn has_key(bytes: &[u8], at: usize, key: &[u8]) -> bool {
    match bytes.get(at..at + LENGTHS_BYTES + key.len()) {
        Some([len @ 0..0x80, 0..0x80, other @ ..]) => {
            // Names in one collection often have the same length and the same beginning, so compare their ends first.
            other.last_chunk::<2>() == key.last_chunk()
                && usize::from(*len) == key.len()
                && other == key
        }
        Some(_) => split_row(&bytes[at..]).is_some_and(|[_, other, _]| other == key),
        None => false,
    }
}

/// Appends an encoded row.
#[inline]
pub(super) fn put_subkey(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    out.reserve(2 * MAX_VARINT_U32_LEN + key.len() + value.len());
    put_varint_u64(out, key.len() as u64);
    put_varint_u64(out, value.len() as u64);
    out.extend_from_slice(key);
    out.extend_from_slice(value);
}

/// The size of the encoded row at the start of `bytes`.
#[inline]
pub(super) fn row_bytes(bytes: &[u8]) -> Option<usize> {
    let [lengths, key, value] = split_row(bytes)?;
    Some(lengths.len() + key.len() + value.len())
}

/// Key/value rows, in an order that the caller maintains. A row is decoded only when it is used.
#[derive(Clone, Debug, Default)]
pub struct InlineTable {
    /// Encoded rows, including removed ones.
    pub(super) bytes: Vec<u8>,
    pub(super) rows: Vec<Row>,
    /// The encoded size of `rows`.
    pub(super) encoded_bytes: usize,
}

impl Drop for InlineTable {
    fn drop(&mut self) {
        if (1..=MAX_KEPT_BYTES).contains(&self.memory_bytes()) {
            self.bytes.clear();
            self.rows.clear();
            let buffers = (mem::take(&mut self.bytes), mem::take(&mut self.rows));
            // This fails only while the thread ends.
            let _ = SPARE.try_with(|spare| spare.set(buffers));
        }
    }
}

impl InlineTable {
    /// An empty table with the buffers of an earlier one.
    pub(super) fn recycled() -> Self {
        let (bytes, rows) = SPARE.take();
        Self {
            bytes,
            rows,
            encoded_bytes: 0,
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Option<Self> {
        let count = r.varint_u64()?;
        let mut table = Self::recycled();
        let bytes = r.rest();
        let mut end = 0;
        for _ in 0..count {
            table.rows.push(Row {
                at: end as u32,
                origin: Origin::METADATA,
            });
            end += row_bytes(&bytes[end..])?;
        }
        table.bytes.extend_from_slice(r.take(end)?);
        table.encoded_bytes = end;
        Some(table)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(MAX_VARINT_U32_LEN + self.encoded_bytes);
        put_varint_u64(out, self.rows.len() as u64);
        for row in &self.rows {
            out.extend_from_slice(self.encoded(*row));
        }
    }

    /// The table's bytes from the start of `row` to the end of the buffer.
    #[inline]
    fn bytes_from(&self, row: Row) -> &[u8] {
        self.bytes.get(row.at as usize..).unwrap_or_default()
    }

    /// The encoded form of a row.
    #[inline]
    pub(super) fn encoded(&self, row: Row) -> &[u8] {
        let bytes = self.bytes_from(row);
        // Only a damaged page has a row that cannot be decoded. It counts as an empty one.
        row_bytes(bytes).map_or(&[0; LENGTHS_BYTES], |len| &bytes[..len])
    }

    /// The key and the value of a row.
    #[inline]
    fn entry(&self, row: Row) -> (&[u8], &[u8]) {
        let [_, key, value] = split_row(self.bytes_from(row)).unwrap_or_default();
        (key, value)
    }

    /// Marks all rows as newly written, so that they are stored again instead of referring to a page.
    pub(super) fn mark_all_new(&mut self) {
        for row in &mut self.rows {
            row.origin = Origin::NEW;
        }
    }

    /// Whether the table is too large to stay inline.
    pub(crate) fn is_large(&self) -> bool {
        self.len() > MAX_ROWS || self.encoded_bytes > MAX_BYTES + LENGTHS_BYTES * self.len()
    }

    /// Bytes that the table has allocated.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + self.rows.capacity() * size_of::<Row>()
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn key(&self, index: usize) -> &[u8] {
        self.entry(self.rows[index]).0
    }

    pub fn value(&self, index: usize) -> &[u8] {
        self.entry(self.rows[index]).1
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> + ExactSizeIterator {
        self.rows.iter().map(|row| self.entry(*row))
    }

    /// Index of the row with this key.
    pub(crate) fn find(&self, key: &[u8]) -> Option<usize> {
        let is_it = |row: &Row| has_key(&self.bytes, row.at as usize, key);
        self.rows.iter().position(is_it)
    }

    /// The index of the first row for which `is_before` is false. All rows for which it is true must come first.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&[u8], &[u8]) -> bool) -> usize {
        self.rows.partition_point(|row| {
            let (key, value) = self.entry(*row);
            is_before(key, value)
        })
    }

    pub(crate) fn insert(&mut self, index: usize, key: &[u8], value: &[u8]) {
        let row = self.row_of(key, value);
        self.rows.insert(index, row);
    }

    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) {
        self.insert(self.len(), key, value);
    }

    pub fn set_value(&mut self, index: usize, value: &[u8]) {
        let old = self.rows[index];
        let (key, old_value) = self.entry(old);
        if old_value == value {
            return;
        }
        if old_value.len() == value.len() {
            let end = old.at as usize + self.encoded(old).len();
            self.bytes[end - value.len()..end].copy_from_slice(value);
            self.rows[index].origin = Origin::NEW;
            return;
        }
        let key = ShortBytes::from(key);
        self.uncount(old);
        self.rows[index] = self.row_of(&key, value);
    }

    pub(crate) fn remove(&mut self, index: usize) {
        let old = self.rows.remove(index);
        self.uncount(old);
    }

    fn uncount(&mut self, row: Row) {
        let bytes = self.encoded(row).len();
        self.encoded_bytes = self.encoded_bytes.saturating_sub(bytes);
    }

    /// Keeps only the rows in `start..end`.
    pub(crate) fn keep(&mut self, start: usize, end: usize) {
        self.rows.truncate(end);
        self.rows.drain(..start.min(self.rows.len()));
        let sizes = self.rows.iter().map(|row| self.encoded(*row).len());
        self.encoded_bytes = sizes.sum();
    }

    fn row_of(&mut self, key: &[u8], value: &[u8]) -> Row {
        // Offsets fit in a `u32`: a request is far smaller than 4 GiB, and the bytes of removed rows are dropped at 1
        // GiB.
        if self.bytes.len() + key.len() + value.len() > 1 << 30 {
            self.compact();
        }
        let at = self.bytes.len();
        put_subkey(&mut self.bytes, key, value);
        self.encoded_bytes += self.bytes.len() - at;
        Row {
            at: at as u32,
            origin: Origin::NEW,
        }
    }

    fn compact(&mut self) {
        let mut bytes = Vec::with_capacity(self.encoded_bytes);
        for index in 0..self.len() {
            let at = bytes.len() as u32;
            bytes.extend_from_slice(self.encoded(self.rows[index]));
            self.rows[index].at = at;
        }
        self.bytes = bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut table = InlineTable::default();
        table.push(b"b", b"22");
        table.insert(0, b"a", b"");
        table.push(b"gone", b"gone");
        table.remove(2);
        table.set_value(0, b"1");
        let mut bytes = Vec::new();
        table.encode(&mut bytes);
        assert_eq!(bytes, b"\x02\x01\x01a1\x01\x02b22");
        let mut reader = Reader::new(&bytes);
        let read = InlineTable::decode(&mut reader).unwrap();
        assert!(reader.is_empty());
        assert_eq!(
            read.iter().collect::<Vec<_>>(),
            table.iter().collect::<Vec<_>>()
        );
        assert_eq!((read.encoded_bytes, read.find(b"b")), (9, Some(1)));
        for cut in 0..bytes.len() {
            assert!(InlineTable::decode(&mut Reader::new(&bytes[..cut])).is_none());
        }
    }
}
