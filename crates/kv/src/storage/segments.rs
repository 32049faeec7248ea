//! Storage of a large string that is changed in parts: a *segmented string*.
//!
//! It is stored like an external collection, so a change writes only the metadata and the segments that it touches.
//!
//! ```text
//! meta    := length varint | digest u64
//! subkey  := prefix | 's' | segment number u32, big-endian -> at most 1,024 bytes
//! ```
//!
//! Segment `n` starts at offset `1024 * n`. Bytes below the length that no segment holds are zero, so a sparse bitmap
//! takes little space. The element count in the metadata is the length in segments, rounded up.
//!
//! **The digest** is the XOR of the XXH3-64 hashes of all stored segments, each seeded with its number. Reading the
//! whole string checks it. This tells a lost segment from one that was never written, and lets a watch detect that the
//! segments of an earlier version are gone.

use std::ops::{Bound, Range};

use firn_engine::{Scan, ScanOptions};
use firn_io::codec::Reader;
use firn_store::cost;
use firn_store::expiry::Expiry;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::data_error::{DamagedPart, DataError};
use crate::error::{CommandError, CommandResult};
use crate::storage::short_bytes::push_varint;
use crate::storage::{Collection, Elements, External, Type};
use crate::txn::Transaction;

const SEGMENT_BYTES: usize = 1 << 10;
const TAG: u8 = b's';
/// The error for a string whose segments cannot be read.
pub const DAMAGED: CommandError = CommandError::Data(DataError::Damaged(DamagedPart::String));

/// Whether a stored value is the metadata of a segmented string.
#[inline]
pub fn is_segmented(value: &[u8], is_typed: bool) -> bool {
    is_typed && value.first() == Some(&(Type::String as u8))
}

fn subkey(number: usize) -> [u8; 5] {
    // A string has at most 2^18 segments.
    let [_, _, _, _, a, b, c, d] = super::ordered(number as u64);
    [TAG, a, b, c, d]
}

fn number_of(subkey: &[u8]) -> Option<usize> {
    let &[TAG, a, b, c, d] = subkey else {
        return None;
    };
    let number = super::from_ordered(&[0, 0, 0, 0, a, b, c, d])?;
    usize::try_from(number).ok()
}

fn hash(number: usize, segment: &[u8]) -> u64 {
    xxh3_64_with_seed(segment, number as u64)
}

/// The segments that hold the bytes in `range`.
fn numbers(range: &Range<usize>) -> Range<usize> {
    range.start / SEGMENT_BYTES..range.end.div_ceil(SEGMENT_BYTES)
}

/// Copies a range of a string out of its segments.
struct Assembly {
    offset: usize,
    bytes: Vec<u8>,
    digest: u64,
}

impl Assembly {
    fn new(range: &Range<usize>) -> Self {
        Self {
            offset: range.start,
            bytes: vec![0; range.len()],
            digest: 0,
        }
    }

    fn add(&mut self, number: usize, segment: &[u8]) {
        self.digest ^= hash(number, segment);
        let start = number * SEGMENT_BYTES;
        let source = segment.get(self.offset.saturating_sub(start)..);
        let target = self.bytes.get_mut(start.saturating_sub(self.offset)..);
        if let (Some(source), Some(target)) = (source, target) {
            let len = source.len().min(target.len());
            target[..len].copy_from_slice(&source[..len]);
        }
    }
}

/// A segmented string that a command works on.
#[derive(Debug)]
pub struct Segmented {
    collection: Box<Collection>,
    len: usize,
    digest: u64,
}

impl Segmented {
    /// Decodes the metadata stored under `key`.
    pub fn decode(key: &[u8], metadata: &[u8], expiry: Option<Expiry>) -> Option<Self> {
        let collection = Collection::decode_value(key, metadata, expiry, 0)?;
        let mut reader = Reader::new(&collection.meta);
        let len = usize::try_from(reader.varint_u64()?).ok()?;
        let digest = reader.u64()?;
        let is_valid = reader.is_empty()
            && len <= firn_engine::options::MAX_VALUE_BYTES
            && collection.kind == Type::String
            && collection.external().is_some();
        is_valid.then_some(Self {
            collection,
            len,
            digest,
        })
    }

    /// Stores `value` under `key` as a new segmented string.
    pub(crate) fn create(
        txn: &mut Transaction,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
    ) -> CommandResult {
        txn.check_size(key, value.len())?;
        txn.spend(cost::bytes(value.len()))?;
        let external = External::new(key, txn.store().random(), None, 0);
        txn.put_subkey(external.prefix(), &[0])?;
        let mut collection = Collection::new(key, Type::String);
        collection.rows = Elements::External(external);
        collection.expiry = expiry;
        collection.write_in_chunks();
        let len = value.len();
        let mut digest = 0;
        for (number, segment) in value.chunks(SEGMENT_BYTES).enumerate() {
            if segment != &[0; SEGMENT_BYTES][..segment.len()] {
                digest ^= hash(number, segment);
                collection.put_subkey(txn, &subkey(number), segment)?;
            }
        }
        Self {
            collection,
            len,
            digest,
        }
        .store(txn)
    }

    /// The length of the whole string, in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Reads the bytes in `range`. Bytes beyond the end are zero.
    pub(crate) fn read(
        &self,
        txn: &mut Transaction,
        range: Range<usize>,
    ) -> Result<Vec<u8>, CommandError> {
        txn.spend(cost::bytes(range.len()))?;
        let mut assembly = Assembly::new(&range);
        let numbers = numbers(&range);
        if range.is_empty() {
            return Ok(assembly.bytes);
        }
        if numbers.len() <= 2 {
            for number in numbers {
                if let Some(segment) = self.collection.row(txn, &subkey(number))? {
                    assembly.add(number, &segment);
                }
            }
        } else {
            let start = Bound::Included(subkey(numbers.start).to_vec());
            let end = Bound::Excluded(subkey(numbers.end).to_vec());
            let size_hint = numbers.len() as u64;
            self.collection
                .scan(txn, (start, end), false, size_hint, |subkey, segment| {
                    assembly.add(number_of(subkey).ok_or(DAMAGED)?, segment);
                    Ok(true)
                })?;
        }
        if range == (0..self.len) && assembly.digest != self.digest {
            return Err(DAMAGED);
        }
        Ok(assembly.bytes)
    }

    /// Reads the whole string without a transaction. `open` scans the namespace of subkeys. Returns `None` if the
    /// segments do not match the digest.
    pub(crate) fn assemble(
        &self,
        open: impl FnOnce(ScanOptions) -> firn_engine::Result<Scan>,
    ) -> firn_engine::Result<Option<Vec<u8>>> {
        let prefix = self.collection.external().map_or(&[][..], External::prefix);
        let mut scan = open(ScanOptions::prefix(&[prefix, &[TAG]].concat()))?;
        let mut assembly = Assembly::new(&(0..self.len));
        while scan.next()? {
            let Some(number) = number_of(&scan.key()[prefix.len()..]) else {
                return Ok(None);
            };
            assembly.add(number, scan.value());
        }
        Ok((assembly.digest == self.digest).then_some(assembly.bytes))
    }

    /// Extends the string with zeros to at least `len` bytes.
    pub(crate) fn grow(&mut self, len: usize) {
        self.len = self.len.max(len);
    }

    /// Overwrites the bytes from `offset` on, and extends the string if necessary.
    pub(crate) fn write(
        &mut self,
        txn: &mut Transaction,
        offset: usize,
        bytes: &[u8],
    ) -> CommandResult {
        let range = offset..offset + bytes.len();
        for number in numbers(&range) {
            let start = number * SEGMENT_BYTES;
            let old = if start < self.len {
                self.collection.row(txn, &subkey(number))?
            } else {
                None
            };
            self.digest ^= old.as_ref().map_or(0, |old| hash(number, old));
            let mut segment = old.map_or_else(Vec::new, |old| old.into_vec());
            let from = range.start.max(start);
            let to = range.end.min(start + SEGMENT_BYTES);
            segment.resize(segment.len().max(to - start), 0);
            segment[from - start..to - start].copy_from_slice(&bytes[from - offset..to - offset]);
            self.digest ^= hash(number, &segment);
            self.collection.put_subkey(txn, &subkey(number), &segment)?;
        }
        self.grow(range.end);
        Ok(())
    }

    /// Writes the metadata. Fails if the string has grown beyond `limits.value_bytes`.
    pub(crate) fn store(mut self, txn: &mut Transaction) -> CommandResult {
        txn.check_size(&self.collection.key, self.len)?;
        self.encode_meta();
        self.collection.store(txn, false)
    }

    fn encode_meta(&mut self) {
        let collection = &mut self.collection;
        collection.set_count(self.len.div_ceil(SEGMENT_BYTES) as u64);
        collection.meta.clear();
        push_varint(&mut collection.meta, self.len as u64);
        let digest = self.digest.to_le_bytes();
        collection.meta.extend_from_slice_copy(&digest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut collection = Collection::new(b"k", Type::String);
        collection.rows = Elements::External(External::new(b"k", 0x0102, None, 0));
        let mut string = Segmented {
            collection,
            len: 2_049,
            digest: 0x0807_0605_0403_0201,
        };
        string.encode_meta();
        let golden =
            b"\x06\x01\x02\x01\0\0\0\0\0\0\0\x03\x0a\x81\x10\x01\x02\x03\x04\x05\x06\x07\x08";
        assert_eq!(string.collection.encode(), golden);
        let decoded = Segmented::decode(b"k", golden, None).unwrap();
        assert_eq!((decoded.len, decoded.digest), (string.len, string.digest));
        for cut in 0..golden.len() {
            assert!(Segmented::decode(b"k", &golden[..cut], None).is_none());
        }
        assert_eq!(subkey(0x01_0203), *b"s\0\x01\x02\x03");
        assert_eq!(number_of(b"s\0\x01\x02\x03"), Some(0x01_0203));
        assert_eq!(hash(1, b"abc"), 0x6b44_67b4_43c7_6228);
    }
}
