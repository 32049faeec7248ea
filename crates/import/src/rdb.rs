//! Imports Redis RDB files (`dump.rdb`): all data types except module types, with expiry times. Module values and keys
//! in other databases are skipped and counted.
//!
//! ```text
//! file   := "REDIS" version ( 0xfe database | 0xfd s u32 | 0xfc ms u64 | other | type key value )* 0xff crc64
//! string := length bytes | 0xc0 i8 | 0xc1 i16 | 0xc2 i32 | 0xc3 length length lzf-bytes
//! ```

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, Read};

use firn_engine::options::MAX_VALUE_BYTES;
use firn_service::redis::dump::{append_footer, crc64, lzf_decompress};

use crate::entry::{Entry, Expiry, OnEntry};
use crate::error::{Cause, Failure, Result};
use crate::input::Input;
use crate::messages::note;
use crate::text::count;

/// Advice for a Redis append-only file (AOF).
pub(crate) const AOF_ADVICE: &str =
    "save a snapshot with `redis-cli BGSAVE` and import dump.rdb instead";

/// Reads the keys of database `target_db`: all types except module types, with their expiry times.
pub(crate) fn read(input: Input, target_db: u64, on_entry: &mut OnEntry<'_>) -> Result<()> {
    let mut file = File {
        from: input,
        crc: 0,
        offset: 0,
        captured: None,
    };
    let mut skipped = BTreeMap::new();
    let read = entries(&mut file, target_db, &mut skipped, on_entry);
    for ((database, kind), number) in skipped {
        let number = count(number);
        match database == target_db {
            true => note(format_args!(
                "skipped {number} keys with a {kind}: module types are not supported"
            )),
            false => note(format_args!(
                "skipped {number} keys of database {database}: import them with --db {database}"
            )),
        }
    }
    read
}

type Skipped = BTreeMap<(u64, &'static str), u64>;

fn entries(
    file: &mut File,
    target_db: u64,
    skipped: &mut Skipped,
    on_entry: &mut OnEntry<'_>,
) -> Result<()> {
    let magic: [u8; 9] = file.array()?;
    if !magic.starts_with(b"REDIS") {
        return Err(Failure::usage(
            "not a Redis RDB file: it does not begin with REDIS",
        ));
    }
    let (mut database, mut expiry) = (0, None);
    loop {
        let start = file.offset;
        match file.byte()? {
            0xff => return file.end(&magic),
            0xfe => database = file.length()?,
            0xfd => expiry = Some(u64::from(u32::from_le_bytes(file.array()?)) * 1_000),
            0xfc => expiry = Some(u64::from_le_bytes(file.array()?)),
            // Skip metadata: table sizes, LFU and LRU data, slot info, functions, module data and auxiliary fields.
            0xfb => file.skip_lengths(2)?,
            0xf9 => file.skip(1)?,
            0xf8 => file.skip_lengths(1)?,
            0xf4 => file.skip_lengths(3)?,
            0xf5 => file.skip_strings(1)?,
            0xf7 => file.skip_module()?,
            0xfa => file.skip_strings(2)?,
            0 => {
                let (key, value) = (file.string()?, file.string()?);
                if database != target_db {
                    *skipped.entry((database, "string")).or_default() += 1;
                } else {
                    let entry = Entry::of(key, value, file.offset - start);
                    on_entry(Ok(Entry {
                        expiry: expiry.map(Expiry::AtMs),
                        ..entry
                    }))?;
                }
                expiry = None;
            }
            kind => {
                let key = file.string()?;
                let is_wanted = database == target_db && kind != 7;
                // Capture the serialized value, which is the body of a `DUMP` payload.
                file.captured = is_wanted.then(|| vec![kind]);
                let name = file.skip_value(kind)?;
                match file.captured.take() {
                    Some(value) => on_entry(Ok(Entry {
                        is_typed: true,
                        expiry: expiry.map(Expiry::AtMs),
                        ..Entry::of(key, append_footer(value), file.offset - start)
                    }))?,
                    None => *skipped.entry((database, name)).or_default() += 1,
                }
                expiry = None;
            }
        }
    }
}

/// A length, or the marker of a specially encoded string.
enum Length {
    Plain(u64),
    /// An integer of this many bytes.
    Number(usize),
    Compressed,
}

struct File {
    from: Input,
    crc: u64,
    offset: u64,
    /// If set, receives a copy of every byte read.
    captured: Option<Vec<u8>>,
}

impl File {
    fn damaged(&self, detail: &str) -> Failure {
        let offset = self.offset;
        Failure::new(
            Cause::Corruption,
            format!("{detail} at offset {offset} of the RDB file"),
        )
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.from
            .read_exact(&mut bytes)
            .map_err(|e| self.read_error(e))?;
        self.record_bytes(&bytes);
        self.offset += N as u64;
        Ok(bytes)
    }

    fn record_bytes(&mut self, bytes: &[u8]) {
        self.crc = crc64(self.crc, bytes);
        if let Some(captured) = &mut self.captured {
            captured.extend_from_slice(bytes);
        }
    }

    fn read_error(&self, error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged("cut short"),
            _ => error.into(),
        }
    }

    fn byte(&mut self) -> Result<u8> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads `len` bytes. The buffer grows as data arrives, because the length may be corrupt.
    fn bytes(&mut self, len: u64) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = self.from.by_ref().take(len).read_to_end(&mut bytes);
        read.map_err(|e| self.read_error(e))?;
        self.record_bytes(&bytes);
        self.offset += bytes.len() as u64;
        match bytes.len() as u64 == len {
            true => Ok(bytes),
            false => Err(self.damaged("cut short")),
        }
    }

    fn skip(&mut self, mut len: u64) -> Result<()> {
        while len > 0 {
            let chunk_len = len.min(1 << 20);
            self.bytes(chunk_len)?;
            len -= chunk_len;
        }
        Ok(())
    }

    fn any_length(&mut self) -> Result<Length> {
        let first = self.byte()?;
        Ok(match first {
            0..=0x3f => Length::Plain(first.into()),
            0x40..=0x7f => Length::Plain(u64::from(first & 0x3f) << 8 | u64::from(self.byte()?)),
            0x80 => Length::Plain(self.big_endian::<4>()?),
            0x81 => Length::Plain(self.big_endian::<8>()?),
            0xc0 => Length::Number(1),
            0xc1 => Length::Number(2),
            0xc2 => Length::Number(4),
            0xc3 => Length::Compressed,
            _ => return Err(self.damaged("invalid length encoding")),
        })
    }

    fn big_endian<const N: usize>(&mut self) -> Result<u64> {
        let bytes = self.array::<N>()?;
        Ok(bytes
            .iter()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
    }

    fn length(&mut self) -> Result<u64> {
        match self.any_length()? {
            Length::Plain(length) => Ok(length),
            _ => Err(self.damaged("expected a length")),
        }
    }

    fn string(&mut self) -> Result<Vec<u8>> {
        let number = match self.any_length()? {
            Length::Plain(len) => return self.bytes(len),
            Length::Compressed => {
                let (compressed, len) = (self.length()?, self.length()?);
                let compressed = self.bytes(compressed)?;
                let len = usize::try_from(len)
                    .ok()
                    .filter(|&len| len <= 2 * MAX_VALUE_BYTES);
                let bytes = len.and_then(|len| lzf_decompress(&compressed, len));
                return bytes.ok_or_else(|| self.damaged("invalid compressed string"));
            }
            Length::Number(1) => i32::from(i8::from_le_bytes(self.array()?)),
            Length::Number(2) => i32::from(i16::from_le_bytes(self.array()?)),
            Length::Number(_) => i32::from_le_bytes(self.array()?),
        };
        Ok(number.to_string().into_bytes())
    }

    fn skip_strings(&mut self, number: u64) -> Result<()> {
        for _ in 0..number {
            let len = match self.any_length()? {
                Length::Plain(len) => len,
                Length::Number(len) => len as u64,
                Length::Compressed => (self.length()?, self.length()?).0,
            };
            self.skip(len)?;
        }
        Ok(())
    }

    fn skip_lengths(&mut self, number: u64) -> Result<()> {
        for _ in 0..number {
            self.length()?;
        }
        Ok(())
    }

    /// Reads past a non-string value and returns its type name.
    fn skip_value(&mut self, kind: u8) -> Result<&'static str> {
        Ok(match kind {
            1 | 2 | 14 => {
                let number = self.length()?;
                self.skip_strings(number)?;
                if kind == 2 { "set" } else { "list" }
            }
            4 => {
                let number = self.length()?;
                self.skip_strings(number.saturating_mul(2))?;
                "hash"
            }
            3 | 5 => {
                for _ in 0..self.length()? {
                    self.skip_strings(1)?;
                    // Type 5 stores the score in eight bytes. Type 3 stores it as text, with lengths from 253 up for
                    // NaN and the infinities.
                    let len = if kind == 5 { 8 } else { self.byte()?.into() };
                    self.skip(if len > 252 { 0 } else { len })?;
                }
                "sorted set"
            }
            10 | 11 | 20 | 12 | 17 | 9 | 13 | 16 => {
                self.skip_strings(1)?;
                match kind {
                    10 => "list",
                    11 | 20 => "set",
                    12 | 17 => "sorted set",
                    _ => "hash",
                }
            }
            18 => {
                for _ in 0..self.length()? {
                    self.length()?;
                    self.skip_strings(1)?;
                }
                "list"
            }
            15 | 19 | 21 => {
                self.skip_stream(kind)?;
                "stream"
            }
            7 => {
                self.skip_module()?;
                "module value"
            }
            // Hashes with field expiry.
            24 => {
                self.skip(8)?;
                for _ in 0..self.length()? {
                    self.length()?;
                    self.skip_strings(2)?;
                }
                "hash"
            }
            25 => {
                self.skip(8)?;
                self.skip_strings(1)?;
                "hash"
            }
            _ => {
                let detail = format!("unknown value type {kind}");
                let advice =
                    "delete keys of this type on the source server and save the file again";
                return Err(self.damaged(&detail).advise(advice));
            }
        })
    }

    /// Skips module data: the module ID, then type-tagged values.
    fn skip_module(&mut self) -> Result<()> {
        self.length()?;
        loop {
            match self.length()? {
                0 => return Ok(()),
                1 | 2 => self.skip_lengths(1)?,
                3 => self.skip(4)?,
                4 => self.skip(8)?,
                5 => self.skip_strings(1)?,
                _ => return Err(self.damaged("invalid module value")),
            }
        }
    }

    fn skip_stream(&mut self, kind: u8) -> Result<()> {
        let blocks = self.length()?;
        self.skip_strings(blocks.saturating_mul(2))?;
        self.skip_lengths(if kind == 15 { 3 } else { 8 })?;
        for _ in 0..self.length()? {
            self.skip_strings(1)?;
            self.skip_lengths(if kind == 15 { 2 } else { 3 })?;
            for _ in 0..self.length()? {
                self.skip(16 + 8)?;
                self.length()?;
            }
            for _ in 0..self.length()? {
                self.skip_strings(1)?;
                self.skip(if kind == 21 { 16 } else { 8 })?;
                let pending = self.length()?;
                self.skip(pending.saturating_mul(16))?;
            }
        }
        Ok(())
    }

    /// Verifies the final checksum and that no data follows it. Files before version 5 have no checksum, and zero means
    /// that checksums were disabled.
    fn end(&mut self, magic: &[u8; 9]) -> Result<()> {
        if magic[5..] >= b"0005"[..] {
            let computed = self.crc;
            let stored = u64::from_le_bytes(self.array()?);
            if stored != 0 && stored != computed {
                return Err(self.damaged("wrong checksum"));
            }
        }
        match self.from.fill_buf()?.is_empty() {
            true => Ok(()),
            false => Err(Failure::usage(format!(
                "this is a Redis append-only file; the newer commands after its RDB preamble were not imported: \
                 {AOF_ADVICE}"
            ))),
        }
    }
}
