//! The `firn` dump format: the keys and values of one namespace as a checksummed byte stream, with an end marker to
//! detect truncation. All integers are little-endian.
//!
//! ```text
//! dump    = magic record* end
//! magic   = "FIRNDMP2"
//! record  = key_len u32 | value_len u32 | expires_at_ms u64 (0: never) | kind u8 | key | value | crc u32
//! kind    = 0: a string | 1: another type, and the value is what DUMP returns, or a part of a collection
//! end     = 0xffffffff  | 0xffffffff    | number of records u64              | crc u32
//! ```
//!
//! `crc` is the CRC-32C of the preceding bytes of the record or end marker. The reader checks lengths against the
//! store's limits and grows value buffers as data arrives, so a corrupt length cannot cause a large allocation.
//!
//! The checksums are not masked. The older `FIRNDMP1` has no kinds, and is still read. A build that supports only
//! `FIRNDMP1` refuses a `FIRNDMP2` file with an error that names the format.

use std::io::{self, BufRead, Read, Write};

use firn_engine::options::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use crate::error::{Cause, Failure, Result};

const MAGIC: [u8; 8] = *b"FIRNDMP2";
/// Magic of version 1, whose records have no `kind` byte.
const OLD_MAGIC: [u8; 8] = *b"FIRNDMP1";
const HEADER_BYTES: usize = 16;

/// Writes a dump.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    records: u64,
}

impl<W: Write> Writer<W> {
    /// Writes the start of a dump to `out`.
    pub fn new(mut out: W) -> Result<Self> {
        out.write_all(&MAGIC)?;
        Ok(Self { out, records: 0 })
    }

    /// Writes an entry. `is_typed` marks a `DUMP` payload, and `expires` is in Unix milliseconds.
    pub fn entry(
        &mut self,
        key: &[u8],
        value: &[u8],
        is_typed: bool,
        expires: Option<u64>,
    ) -> Result<()> {
        let len = value.len() as u64;
        Ok(self.entry_from(key, len, &mut &*value, is_typed, expires)?)
    }

    /// Like [`Writer::entry`], for a value of `len` bytes that need not be in memory.
    pub fn entry_from(
        &mut self,
        key: &[u8],
        len: u64,
        value: &mut dyn BufRead,
        is_typed: bool,
        expires: Option<u64>,
    ) -> io::Result<()> {
        let (Ok(key_len), Ok(value_len)) = (u32::try_from(key.len()), u32::try_from(len)) else {
            return Err(io::Error::other("an entry is too long for a dump"));
        };
        let head = head(key_len, value_len, expires.unwrap_or(0));
        let mut crc = 0;
        let mut put = |bytes: &[u8]| {
            crc = crc32c::crc32c_append(crc, bytes);
            self.out.write_all(bytes).map(|()| bytes.len())
        };
        for bytes in [&head[..], &[u8::from(is_typed)], key] {
            put(bytes)?;
        }
        while let len @ 1.. = put(value.fill_buf()?)? {
            value.consume(len);
        }
        self.out.write_all(&crc.to_le_bytes())?;
        self.records += 1;
        Ok(())
    }

    /// Writes the end marker and flushes.
    pub fn finish<E: From<std::io::Error>>(mut self) -> std::result::Result<(), E> {
        let head = head(u32::MAX, u32::MAX, self.records);
        self.out.write_all(&head)?;
        self.out.write_all(&crc32c::crc32c(&head).to_le_bytes())?;
        self.out.flush()?;
        Ok(())
    }
}

fn head(key_len: u32, value_len: u32, number: u64) -> [u8; HEADER_BYTES] {
    let mut head = [0; HEADER_BYTES];
    head[..4].copy_from_slice(&key_len.to_le_bytes());
    head[4..8].copy_from_slice(&value_len.to_le_bytes());
    head[8..].copy_from_slice(&number.to_le_bytes());
    head
}

/// One entry of a dump.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) is_typed: bool,
    pub(crate) expires_at_ms: Option<u64>,
}

/// Reads a dump.
pub(crate) struct Reader<R> {
    input: R,
    offset: u64,
    records: u64,
    is_finished: bool,
    has_kinds: bool,
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(input: R) -> Result<Self> {
        let mut reader = Self {
            input,
            offset: 0,
            records: 0,
            is_finished: false,
            has_kinds: true,
        };
        let mut magic = [0; 8];
        reader.fill(&mut magic)?;
        reader.has_kinds = magic == MAGIC;
        if !reader.has_kinds && magic != OLD_MAGIC {
            return Err(Failure::usage("this is not a firn dump of version 1 or 2"));
        }
        Ok(reader)
    }

    fn damaged(&self, detail: &str) -> Failure {
        Failure::new(
            Cause::Corruption,
            format!("dump: {detail} at offset {}", self.offset),
        )
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<()> {
        self.input
            .read_exact(buffer)
            .map_err(|error| match error.kind() {
                std::io::ErrorKind::UnexpectedEof => self.damaged("cut short"),
                _ => Failure::from(error),
            })
    }

    /// Returns the next entry, or `None` after a valid end marker.
    pub(crate) fn next(&mut self) -> Result<Option<Entry>> {
        if self.is_finished {
            return Ok(None);
        }
        let mut head = [0; HEADER_BYTES];
        self.fill(&mut head)?;
        let [a, b, c, d, e, f, g, h, number @ ..] = head;
        let key_len = u32::from_le_bytes([a, b, c, d]);
        let value_len = u32::from_le_bytes([e, f, g, h]);
        let number = u64::from_le_bytes(number);
        if (key_len, value_len) == (u32::MAX, u32::MAX) {
            self.check(crc32c::crc32c(&head))?;
            if number != self.records {
                let detail = format!("expected {number} records but found {}", self.records);
                return Err(self.damaged(&detail));
            }
            if self.input.read(&mut [0])? != 0 {
                return Err(self.damaged("unexpected data after the end marker"));
            }
            self.is_finished = true;
            return Ok(None);
        }
        let mut kind = [0];
        let kind = &mut kind[..usize::from(self.has_kinds)];
        self.fill(kind)?;
        let is_typed = kind == [1];
        // A serialized collection may exceed the value size limit.
        let max_value_len = if is_typed {
            usize::MAX
        } else {
            MAX_VALUE_BYTES
        };
        if key_len as usize > MAX_KEY_BYTES || value_len as usize > max_value_len {
            return Err(self.damaged("invalid length"));
        }
        let mut key = vec![0; key_len as usize];
        self.fill(&mut key)?;
        // Grow the buffer as data arrives, because the length may be corrupt.
        let mut value = Vec::new();
        let mut rest = self.input.by_ref().take(value_len.into());
        if rest.read_to_end(&mut value)? < value_len as usize {
            return Err(self.damaged("cut short"));
        }
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), kind);
        let crc = crc32c::crc32c_append(crc, &key);
        self.check(crc32c::crc32c_append(crc, &value))?;
        self.offset += HEADER_BYTES as u64
            + u64::from(key_len)
            + u64::from(value_len)
            + 4
            + u64::from(self.has_kinds);
        self.records += 1;
        Ok(Some(Entry {
            key,
            value,
            is_typed,
            expires_at_ms: (number != 0).then_some(number),
        }))
    }

    fn check(&mut self, computed: u32) -> Result<()> {
        let mut stored = [0; 4];
        self.fill(&mut stored)?;
        if u32::from_le_bytes(stored) == computed {
            Ok(())
        } else {
            Err(self.damaged("wrong checksum"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = Writer::new(&mut bytes).unwrap();
        writer.entry(b"", b"empty key", false, None).unwrap();
        writer.entry(b"k\0\xff", b"", false, Some(7)).unwrap();
        writer.entry(b"z", &[9; 3000], true, None).unwrap();
        writer.finish::<Failure>().unwrap();
        bytes
    }

    fn read_all(bytes: &[u8]) -> Result<Vec<Entry>> {
        let mut reader = Reader::new(bytes)?;
        let mut entries = Vec::new();
        while let Some(entry) = reader.next()? {
            entries.push(entry);
        }
        Ok(entries)
    }

    #[test]
    fn golden_bytes() {
        let mut bytes = Vec::new();
        let mut writer = Writer::new(&mut bytes).unwrap();
        writer.entry(b"k", b"va", false, Some(7)).unwrap();
        writer.finish::<Failure>().unwrap();
        let mut want = b"FIRNDMP2".to_vec();
        let record = b"\x01\0\0\0\x02\0\0\0\x07\0\0\0\0\0\0\0\0kva";
        let end = b"\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0\0\0\0\0";
        for part in [&record[..], end] {
            want.extend(part);
            want.extend(crc32c::crc32c(part).to_le_bytes());
        }
        assert_eq!(bytes, want);
    }

    #[test]
    fn round_trip() {
        let entries = read_all(&sample()).unwrap();
        assert_eq!(entries.len(), 3);
        assert_eq!(
            (&entries[1].key[..], entries[1].expires_at_ms),
            (&b"k\0\xff"[..], Some(7))
        );
        assert_eq!(entries[2].value, [9; 3000]);
        assert!(entries[2].is_typed && !entries[1].is_typed);
        // A dump in version 1 of the format.
        let mut old = b"FIRNDMP1".to_vec();
        let record = b"\x01\0\0\0\x02\0\0\0\x07\0\0\0\0\0\0\0kva";
        let end = b"\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0\0\0\0\0";
        for part in [&record[..], end] {
            old.extend(part);
            old.extend(crc32c::crc32c(part).to_le_bytes());
        }
        assert_eq!(read_all(&old).unwrap()[0].value, b"va");
    }

    #[test]
    fn truncation_and_bit_flips_are_detected() {
        let bytes = sample();
        for len in 0..bytes.len() {
            assert!(read_all(&bytes[..len]).is_err(), "cut at {len}");
        }
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            assert!(read_all(&damaged).is_err(), "flipped at {at}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(read_all(&longer).is_err());
    }
}
