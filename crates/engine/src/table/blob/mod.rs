//! Blob files: store large values outside the tree, so that compaction rewrites only pointers.
//!
//! # File format
//!
//! ```text
//! header, 16 bytes   magic "FIRNBLB" 0 | format version u32 | CRC-32C of the 12 bytes before, masked, u32
//! record*
//! footer, 32 bytes   magic "FIRNEND" 0 | record count u64 | value bytes u64, uncompressed |
//!                    zeros u32 | CRC-32C u32
//! ```
//!
//! A record (all lengths in bytes):
//!
//! ```text
//!  0  crc32c           u32   over what follows in the record, seeded, masked
//!  4  key length       u32
//!  8  stored length    u32
//! 12  value length     u32
//! 16  compression      u8    0 none, 1 LZ4, 2 Zstd
//! 17  key, then the stored value
//! ```
//!
//! The checksums of records and the footer are seeded with the file number and the offset (both u64), so a misdirected
//! read or write is detected. Each record includes its key for verification, repair, and garbage collection, which
//! checks whether the tree still points to the record. A value is stored uncompressed if compression saves less than an
//! eighth.
//!
//! A tree's entry holds a [`BlobPointer`], encoded:
//!
//! ```text
//! file varint | offset varint | stored length varint | value length varint
//! ```
//!
//! # Lifecycle
//!
//! 1. [`BlobWriter`] writes the file sequentially, once, and [`BlobWriter::finish`] syncs it. The file must be durable
//!    before a version edit adds a table that points into it. A crash before that leaves an orphan, which recovery
//!    removes.
//! 2. [`BlobFile::read`] reads one value with a single read call, and verifies its checksum and key.
//! 3. [`BlobFile::records`] iterates over all records, for garbage collection and verification. A file without a valid
//!    footer is unfinished and fails to open; repair reads its records through [`BlobFile::salvage`].

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use firn_io::checksum::{crc32c, crc32c_append, mask};
use firn_io::codec::{Reader, get_u32, put_u32, put_u64, put_varint_u32, put_varint_u64};
use firn_io::fs::{Advice, File};

use crate::base::error::{Error, Result};
use crate::base::filenames::{BLOB_MAGIC, FORMAT_VERSION};
use crate::base::key::FileId;
use crate::base::options::{Compression, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::table::file_reader::read_exact;
use crate::table::file_writer::FileWriter;
use crate::table::sstable::envelope::{BlockError, Compressor, decompress};

#[cfg(test)]
mod tests;

const HEADER_BYTES: u64 = 16;
const FOOTER_BYTES: u64 = 32;
const FOOTER_MAGIC: [u8; 8] = *b"FIRNEND\0";
const RECORD_HEADER_BYTES: usize = 17;
/// Size of the write buffer, in bytes.
const WRITE_BYTES: usize = 512 << 10;
/// Bytes per read when iterating over records.
const SCAN_BUFFER_BYTES: usize = 512 << 10;

/// Maximum size of the read buffer that a thread keeps between reads, in bytes.
const MAX_READ_BUFFER_BYTES: usize = 256 << 10;

thread_local! {
    /// Read buffer for compressed records. Reusing it avoids zeroing and page faults.
    static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The location of a value in a blob file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BlobPointer {
    /// The blob file.
    pub file: FileId,
    /// File offset of the record.
    pub offset: u64,
    /// Bytes of the value as stored.
    pub stored_len: u32,
    /// Bytes of the value.
    pub value_len: u32,
}

impl BlobPointer {
    /// Maximum length of an encoded pointer.
    pub const MAX_ENCODED_BYTES: usize = 30;

    /// Appends the encoded pointer.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.file.0);
        put_varint_u64(out, self.offset);
        put_varint_u32(out, self.stored_len);
        put_varint_u32(out, self.value_len);
    }

    /// Decodes a pointer. Returns `None` unless `bytes` is exactly one encoded pointer.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let pointer = Self {
            file: FileId(reader.varint_u64()?),
            offset: reader.varint_u64()?,
            stored_len: reader.varint_u32()?,
            value_len: reader.varint_u32()?,
        };
        reader.is_empty().then_some(pointer)
    }

    /// Bytes of the whole record, for a key of this length.
    pub fn record_bytes(&self, key_len: usize) -> u64 {
        (RECORD_HEADER_BYTES + key_len) as u64 + u64::from(self.stored_len)
    }
}

/// A value that was read. Dereferences to its bytes.
#[derive(Clone)]
pub struct BlobValue {
    /// The read buffer. It may begin with the record's header and key, which avoids a copy.
    bytes: Vec<u8>,
    start: usize,
}

impl BlobValue {
    /// Converts into a vector, moving the value to the front of its buffer.
    pub fn into_vec(mut self) -> Vec<u8> {
        self.bytes.drain(..self.start);
        self.bytes
    }
}

impl std::ops::Deref for BlobValue {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl AsRef<[u8]> for BlobValue {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for BlobValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlobValue({} bytes)", self.len())
    }
}

/// Statistics of a blob file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobSummary {
    /// Number of records.
    pub count: u64,
    /// Total bytes of all records. The garbage ratio is relative to this.
    pub record_bytes: u64,
    /// Bytes of values, uncompressed.
    pub value_bytes: u64,
    /// Length of the file.
    pub file_bytes: u64,
}

fn compute_checksum(file: FileId, offset: u64, bytes: &[u8]) -> u32 {
    let seed = crc32c_append(crc32c(&file.0.to_le_bytes()), &offset.to_le_bytes());
    mask(crc32c_append(seed, bytes))
}

fn header() -> [u8; HEADER_BYTES as usize] {
    let mut header = [0; HEADER_BYTES as usize];
    header[..8].copy_from_slice(&BLOB_MAGIC);
    header[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    let crc = mask(crc32c(&header[..12]));
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Writes a blob file front to back.
pub struct BlobWriter {
    out: FileWriter,
    id: FileId,
    compressor: Compressor,
    summary: BlobSummary,
}

impl fmt::Debug for BlobWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlobWriter({}, {:?})", self.id, self.summary)
    }
}

impl BlobWriter {
    /// Creates a writer for `file`, which must be empty, writable and numbered `id`. Fails if this build does not
    /// support the compression.
    pub fn new(file: Arc<dyn File>, id: FileId, compression: Compression) -> Result<Self> {
        let compressor = Compressor::new(compression)?;
        let mut out = FileWriter::new(file, WRITE_BYTES);
        out.append(&header())?;
        Ok(Self {
            out,
            id,
            compressor,
            summary: BlobSummary::default(),
        })
    }

    /// Appends a value and returns the pointer to it.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<BlobPointer> {
        if key.len() > MAX_KEY_BYTES || value.len() > MAX_VALUE_BYTES {
            let key_too_long = key.len() > MAX_KEY_BYTES;
            return Err(Error::LimitExceeded {
                limit: if key_too_long {
                    "key_bytes"
                } else {
                    "value_bytes"
                },
                max: if key_too_long {
                    MAX_KEY_BYTES
                } else {
                    MAX_VALUE_BYTES
                } as u64,
                actual: if key_too_long { key.len() } else { value.len() } as u64,
            });
        }
        let (compression, stored) = self
            .compressor
            .compress(value)
            .unwrap_or((Compression::None, value));
        Self::append(
            &mut self.out,
            self.id,
            (key, stored, value.len() as u32, compression as u8),
            &mut self.summary,
        )
    }

    /// Appends a record from another file without recompressing it.
    pub fn add_record(&mut self, record: &BlobRecord<'_>) -> Result<BlobPointer> {
        Self::append(
            &mut self.out,
            self.id,
            (
                record.key,
                record.stored,
                record.value_len,
                record.compression,
            ),
            &mut self.summary,
        )
    }

    fn append(
        writer: &mut FileWriter,
        id: FileId,
        (key, stored, value_len, compression): (&[u8], &[u8], u32, u8),
        summary: &mut BlobSummary,
    ) -> Result<BlobPointer> {
        let offset = writer.position();
        let out = &mut writer.buf;
        let start = out.len();
        // Lengths are below 4 GiB by the limits on keys and values.
        let stored_len = stored.len() as u32;
        put_u32(out, 0);
        put_u32(out, key.len() as u32);
        put_u32(out, stored_len);
        put_u32(out, value_len);
        out.push(compression);
        out.extend_from_slice(key);
        out.extend_from_slice(stored);
        let crc = compute_checksum(id, offset, &out[start + 4..]);
        out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        summary.count += 1;
        summary.record_bytes += (out.len() - start) as u64;
        summary.value_bytes += u64::from(value_len);
        writer.write_chunks()?;
        Ok(BlobPointer {
            file: id,
            offset,
            stored_len,
            value_len,
        })
    }

    /// Bytes appended so far, excluding the footer.
    pub fn bytes(&self) -> u64 {
        self.out.position()
    }

    /// Number of records appended so far.
    pub fn count(&self) -> u64 {
        self.summary.count
    }

    /// Writes the buffered data and the footer, and syncs the file but not its directory.
    pub fn finish(mut self) -> Result<BlobSummary> {
        let offset = self.bytes();
        let out = &mut self.out.buf;
        let start = out.len();
        out.extend_from_slice(&FOOTER_MAGIC);
        put_u64(out, self.summary.count);
        put_u64(out, self.summary.value_bytes);
        put_u32(out, 0);
        let crc = compute_checksum(self.id, offset, &out[start..]);
        put_u32(out, crc);
        self.summary.file_bytes = self.out.finish()?;
        Ok(self.summary)
    }
}

/// A verified record in its stored form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlobRecord<'a> {
    /// File offset of the record.
    pub offset: u64,
    /// The user key.
    pub key: &'a [u8],
    /// The stored value.
    pub stored: &'a [u8],
    /// Length of the value, uncompressed.
    pub value_len: u32,
    /// The compression type code.
    pub compression: u8,
}

impl BlobRecord<'_> {
    /// Returns the pointer to this record, given its file number.
    pub fn pointer(&self, file: FileId) -> BlobPointer {
        let stored_len = self.stored.len() as u32;
        BlobPointer {
            file,
            offset: self.offset,
            stored_len,
            value_len: self.value_len,
        }
    }
}

/// The lengths in a record's header.
struct RecordHeader {
    key_len: usize,
    stored_len: usize,
    value_len: u32,
}

impl RecordHeader {
    /// Returns `None` if the header is truncated or a length exceeds its limit.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let head = Self {
            key_len: get_u32(bytes, 4)? as usize,
            stored_len: get_u32(bytes, 8)? as usize,
            value_len: get_u32(bytes, 12)?,
        };
        let sane = head.key_len <= MAX_KEY_BYTES
            && head.value_len as usize <= MAX_VALUE_BYTES
            && head.stored_len <= head.value_len as usize;
        sane.then_some(head)
    }

    fn record_bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.key_len + self.stored_len
    }
}

/// An open blob file. Safe to share between threads.
#[derive(Debug)]
pub struct BlobFile {
    file: Arc<dyn File>,
    id: FileId,
    /// Where the records end.
    end: u64,
    summary: BlobSummary,
}

impl BlobFile {
    /// Opens a finished file. Checks header and footer.
    pub fn open(file: Arc<dyn File>, id: FileId) -> Result<Self> {
        let file_bytes = file.len()?;
        let damaged = |offset, detail: &str| Error::corruption(file.path(), offset, detail);
        check_header(&*file)?;
        let Some(end) = file_bytes
            .checked_sub(FOOTER_BYTES)
            .filter(|&end| end >= HEADER_BYTES)
        else {
            return Err(damaged(0, "the file is too short for a blob file"));
        };
        let mut footer = [0; FOOTER_BYTES as usize];
        read_exact(&*file, &mut footer, end)?;
        let mut reader = Reader::new(&footer);
        let truncated = || damaged(end, "the footer is truncated");
        let magic = reader.array::<8>().ok_or_else(truncated)?;
        let count = reader.u64().ok_or_else(truncated)?;
        let value_bytes = reader.u64().ok_or_else(truncated)?;
        let _zeros = reader.u32().ok_or_else(truncated)?;
        let crc = reader.u32().ok_or_else(truncated)?;
        if magic != FOOTER_MAGIC {
            return Err(damaged(end, "the blob file has no valid footer"));
        }
        if crc != compute_checksum(id, end, &footer[..FOOTER_BYTES as usize - 4]) {
            return Err(damaged(end, "footer checksum mismatch"));
        }
        file.advise(0, 0, Advice::Random);
        let record_bytes = end - HEADER_BYTES;
        let summary = BlobSummary {
            count,
            record_bytes,
            value_bytes,
            file_bytes,
        };
        Ok(Self {
            file,
            id,
            end,
            summary,
        })
    }

    /// Opens a file for repair, tolerating a corrupt header or footer.
    pub fn salvage(file: Arc<dyn File>, id: FileId) -> Result<Self> {
        let file_bytes = file.len()?;
        match Self::open(Arc::clone(&file), id) {
            Err(Error::Corruption { .. }) => {
                let summary = BlobSummary {
                    file_bytes,
                    ..BlobSummary::default()
                };
                Ok(Self {
                    file,
                    id,
                    end: file_bytes,
                    summary,
                })
            }
            other => other,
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

    /// The file's statistics.
    pub fn summary(&self) -> BlobSummary {
        self.summary
    }

    fn damaged(&self, offset: u64, detail: &str) -> Error {
        Error::corruption(self.file.path(), offset, detail)
    }

    fn unusable(&self, offset: u64, cause: BlockError) -> Error {
        match cause {
            BlockError::Corrupt(detail) => self.damaged(offset, detail),
            BlockError::Unsupported(detail) => Error::UnsupportedFormat(format!(
                "{} at offset {offset}: {detail}",
                self.file.path().display()
            )),
        }
    }

    /// The value that `pointer` points to, whose key must be `key`.
    pub fn read(&self, pointer: &BlobPointer, key: &[u8]) -> Result<BlobValue> {
        let offset = pointer.offset;
        let len = pointer.record_bytes(key.len());
        self.check_inside(pointer, key)?;
        firn_io::read_gate::admit(pointer.value_len as usize);
        if pointer.stored_len < pointer.value_len {
            // The record is compressed, so read it into the reusable buffer and decompress from there.
            return READ_BUFFER.with_borrow_mut(|stored| {
                if stored.len() < len as usize {
                    stored.resize(len as usize, 0);
                }
                let bytes = &mut stored[..len as usize];
                let value = read_exact(&*self.file, bytes, offset)
                    .and_then(|()| self.checked(bytes, pointer, key))
                    .and_then(|record| self.value(&record));
                if stored.len() > MAX_READ_BUFFER_BYTES {
                    *stored = Vec::new();
                }
                Ok(BlobValue {
                    bytes: value?,
                    start: 0,
                })
            });
        }
        let mut bytes = vec![0; len as usize];
        read_exact(&*self.file, &mut bytes, offset)?;
        let record = self.checked(&bytes, pointer, key)?;
        if record.compression == Compression::None as u8 {
            return Ok(BlobValue {
                bytes,
                start: RECORD_HEADER_BYTES + key.len(),
            });
        }
        Ok(BlobValue {
            bytes: self.value(&record)?,
            start: 0,
        })
    }

    /// Like [`BlobFile::read`], but returns the verified record in its stored form.
    pub(crate) fn read_record<'a>(
        &self,
        pointer: &BlobPointer,
        key: &[u8],
        buffer: &'a mut Vec<u8>,
    ) -> Result<BlobRecord<'a>> {
        self.check_inside(pointer, key)?;
        buffer.resize(pointer.record_bytes(key.len()) as usize, 0);
        read_exact(&*self.file, buffer, pointer.offset)?;
        self.checked(buffer, pointer, key)
    }

    /// Verifies that `bytes` are the record that `pointer` and `key` describe.
    fn checked<'a>(
        &self,
        bytes: &'a [u8],
        pointer: &BlobPointer,
        key: &[u8],
    ) -> Result<BlobRecord<'a>> {
        let record = self.check(bytes, pointer.offset)?;
        if record.key != key
            || record.stored.len() != pointer.stored_len as usize
            || record.value_len != pointer.value_len
        {
            return Err(self.damaged(pointer.offset, "the record does not match its blob pointer"));
        }
        Ok(record)
    }

    /// Checks that `pointer` refers to a record with this key and matching lengths. Does not read the value;
    /// [`BlobFile::verify`] checks that.
    pub fn check_pointer(&self, pointer: &BlobPointer, key: &[u8]) -> Result<()> {
        let offset = pointer.offset;
        self.check_inside(pointer, key)?;
        let mut bytes = vec![0; RECORD_HEADER_BYTES + key.len()];
        read_exact(&*self.file, &mut bytes, offset)?;
        let fits = RecordHeader::decode(&bytes).is_some_and(|head| {
            head.key_len == key.len()
                && head.stored_len == pointer.stored_len as usize
                && head.value_len == pointer.value_len
        });
        if !fits || bytes[RECORD_HEADER_BYTES..] != *key {
            return Err(self.damaged(offset, "the record does not match its blob pointer"));
        }
        Ok(())
    }

    fn check_inside(&self, pointer: &BlobPointer, key: &[u8]) -> Result<()> {
        let offset = pointer.offset;
        let end = offset.checked_add(pointer.record_bytes(key.len()));
        let inside = offset >= HEADER_BYTES
            && end.is_some_and(|end| end <= self.end)
            && pointer.file == self.id;
        if !inside {
            return Err(self.damaged(offset, "a blob pointer is outside the blob file"));
        }
        Ok(())
    }

    /// Returns a record's value, decompressed.
    pub fn value(&self, record: &BlobRecord<'_>) -> Result<Vec<u8>> {
        if record.compression == Compression::None as u8 {
            return Ok(record.stored.to_vec());
        }
        let mut out = Vec::new();
        let len = record.value_len as usize;
        decompress(
            record.stored,
            record.compression,
            len,
            MAX_VALUE_BYTES,
            &mut out,
        )
        .map_err(|cause| self.unusable(record.offset, cause))?;
        Ok(out)
    }

    /// Checks the bytes of one record.
    fn check<'a>(&self, bytes: &'a [u8], offset: u64) -> Result<BlobRecord<'a>> {
        let head = RecordHeader::decode(bytes).filter(|head| head.record_bytes() == bytes.len());
        let (Some(head), Some(crc)) = (head, get_u32(bytes, 0)) else {
            return Err(self.damaged(offset, "invalid record lengths"));
        };
        if crc != compute_checksum(self.id, offset, &bytes[4..]) {
            return Err(self.damaged(offset, "record checksum mismatch"));
        }
        let compression = bytes[RECORD_HEADER_BYTES - 1];
        let (key, stored) = bytes[RECORD_HEADER_BYTES..].split_at(head.key_len);
        if compression == Compression::None as u8 && stored.len() != head.value_len as usize {
            return Err(self.damaged(offset, "invalid record lengths"));
        }
        Ok(BlobRecord {
            offset,
            key,
            stored,
            value_len: head.value_len,
            compression,
        })
    }

    /// Iterates over all records in file order.
    pub fn records(&self) -> BlobRecords<'_> {
        BlobRecords {
            blob: self,
            buf: Vec::new(),
            buf_offset: HEADER_BYTES,
            next: HEADER_BYTES,
            seen: BlobSummary::default(),
        }
    }

    /// Reads the whole file and checks every record's checksum, that values decompress, and that the footer's counts
    /// match. Calls `progress` with the bytes read since its last call. Returns the number of records.
    pub fn verify(&self, progress: &mut dyn FnMut(u64)) -> Result<u64> {
        Self::open(Arc::clone(&self.file), self.id)?;
        let mut records = self.records();
        while let Some(record) = records.next()? {
            self.value(&record)?;
            let bytes = RECORD_HEADER_BYTES + record.key.len() + record.stored.len();
            progress(bytes as u64);
        }
        let seen = records.seen;
        if (seen.count, seen.value_bytes) != (self.summary.count, self.summary.value_bytes) {
            return Err(self.damaged(self.end, "the footer's totals do not match the records"));
        }
        progress(HEADER_BYTES + FOOTER_BYTES);
        Ok(seen.count)
    }
}

fn check_header(file: &dyn File) -> Result<()> {
    let mut bytes = [0; HEADER_BYTES as usize];
    read_exact(file, &mut bytes, 0)?;
    if bytes == header() {
        return Ok(());
    }
    let version = get_u32(&bytes, 8).unwrap_or(0);
    let crc_fits = get_u32(&bytes, 12) == Some(mask(crc32c(&bytes[..12])));
    if bytes[..8] == BLOB_MAGIC && crc_fits && version > FORMAT_VERSION {
        let detail = format!("{} has format version {version}", file.path().display());
        return Err(Error::UnsupportedFormat(detail));
    }
    Err(Error::corruption(
        file.path(),
        0,
        "invalid blob file header",
    ))
}

/// Iterator returned by [`BlobFile::records`].
#[derive(Debug)]
pub struct BlobRecords<'a> {
    blob: &'a BlobFile,
    buf: Vec<u8>,
    buf_offset: u64,
    next: u64,
    seen: BlobSummary,
}

impl BlobRecords<'_> {
    /// Returns the next record, or `None` after the last. Does not advance past a corrupt record, because its length
    /// cannot be trusted.
    #[allow(
        clippy::should_implement_trait,
        reason = "a record borrows from the iterator's buffer"
    )]
    pub fn next(&mut self) -> Result<Option<BlobRecord<'_>>> {
        let (blob, offset) = (self.blob, self.next);
        if offset == blob.end {
            return Ok(None);
        }
        self.fill(RECORD_HEADER_BYTES)?;
        let from = (offset - self.buf_offset) as usize;
        let head = RecordHeader::decode(&self.buf[from..])
            .ok_or_else(|| blob.damaged(offset, "invalid record lengths"))?;
        let len = head.record_bytes();
        self.fill(len)?;
        let from = (offset - self.buf_offset) as usize;
        let record = blob.check(&self.buf[from..from + len], offset)?;
        self.next += len as u64;
        self.seen.count += 1;
        self.seen.record_bytes += len as u64;
        self.seen.value_bytes += u64::from(record.value_len);
        Ok(Some(record))
    }

    /// Ensures that the buffer holds `len` bytes from offset `next` on.
    fn fill(&mut self, len: usize) -> Result<()> {
        let need = self.next + len as u64;
        if need > self.blob.end {
            return Err(self.blob.damaged(self.next, "a record is truncated"));
        }
        if self.next < self.buf_offset || need > self.buf_offset + self.buf.len() as u64 {
            let read = (len.max(SCAN_BUFFER_BYTES) as u64).min(self.blob.end - self.next);
            self.buf.resize(read as usize, 0);
            self.buf_offset = self.next;
            if let Err(error) = read_exact(&*self.blob.file, &mut self.buf, self.next) {
                self.buf.clear();
                return Err(error);
            }
        }
        Ok(())
    }
}
