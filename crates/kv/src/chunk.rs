//! Entries in the form in which shards send them to each other.
//!
//! ```text
//! chunk   rows (byte string) | count | total bytes of keys and values
//! row     type u8 | key | optional value | version | optional expiry time
//! ```
//!
//! The type is 0 for a string, the stored number of a collection's type, or 255 for a typed value whose type was not
//! looked up. The other fields have the [encoding](firn_common::wire) of their types.

use firn_api::code::Code;
use firn_api::limits::DEFAULT_PAGE_BYTES;
use firn_common::wire::Reader;
use firn_common::wire_struct;
use firn_io::codec::{put_bytes, put_varint_u64};
use firn_store::cost;
use firn_store::error::{Error, Result};
use firn_store::line::Class;
use firn_store::range::EntryRef;

use crate::object::part::NextPart;
use crate::storage::Type;

const UNNAMED_TYPE: u8 = u8::MAX;

/// A sequence of encoded entries.
#[derive(Debug, Default)]
pub struct EntryChunk {
    rows: Vec<u8>,
    count: u64,
    bytes: u64,
}
wire_struct!(EntryChunk { rows, count, bytes });

impl EntryChunk {
    /// Appends an entry.
    pub fn push(&mut self, entry: EntryRef<'_>) {
        let kind = entry.kind.and_then(Type::named);
        self.rows.push(match (entry.is_typed, kind) {
            (false, _) => 0,
            (true, Some(kind)) => kind as u8,
            (true, None) => UNNAMED_TYPE,
        });
        put_bytes(&mut self.rows, entry.key);
        self.rows.push(u8::from(entry.value.is_some()));
        if let Some(value) = entry.value {
            put_bytes(&mut self.rows, value);
        }
        put_varint_u64(&mut self.rows, entry.version);
        self.rows.push(u8::from(entry.expires_at_ms.is_some()));
        if let Some(at_ms) = entry.expires_at_ms {
            put_varint_u64(&mut self.rows, at_ms);
        }
        // The parts of a collection count as one entry.
        self.count += u64::from(NextPart::after(&entry).is_none());
        self.bytes += entry.bytes();
    }

    /// Adds the entries of another chunk.
    pub fn append(&mut self, other: &Self) {
        self.rows.extend_from_slice(&other.rows);
        self.count += other.count;
        self.bytes += other.bytes;
    }

    /// Whether it has no entries.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The estimated CPU time of encoding the entries for a client, in nanoseconds.
    pub fn nanos_to_encode(&self) -> usize {
        (self.count as usize)
            .saturating_mul(cost::ENTRY)
            .saturating_add(cost::bytes(self.bytes as usize))
    }

    /// The size of the encoded entries.
    pub fn encoded_bytes(&self) -> usize {
        self.rows.len()
    }

    /// If the chunk ends in the middle of a large collection, the part of that collection that must come next.
    ///
    /// # Errors
    /// An entry is malformed.
    pub fn next_part(&self) -> Result<Option<NextPart>> {
        let mut offset = 0;
        let mut last = None;
        while let Some(entry) = self.read(&mut offset)? {
            last = Some(entry);
        }
        Ok(last.and_then(|entry| NextPart::after(&entry)))
    }

    /// The entry at `offset`, which then moves to the next one. `None` at the end.
    ///
    /// # Errors
    /// The entry is malformed.
    pub fn read(&self, offset: &mut usize) -> Result<Option<EntryRef<'_>>> {
        let mut r = Reader::new(&self.rows[*offset..]);
        if r.is_empty() {
            return Ok(None);
        }
        let malformed = || Error::new(Code::Internal, "a shard sent a malformed entry");
        let entry = read_row(&mut r).ok_or_else(malformed)?;
        *offset = self.rows.len() - r.remaining();
        Ok(Some(entry))
    }
}

fn read_row<'a>(r: &mut Reader<'a>) -> Option<EntryRef<'a>> {
    let number = r.u8()?;
    let key = r.bytes()?;
    let value = match r.u8()? {
        0 => None,
        1 => Some(r.bytes()?),
        _ => return None,
    };
    let version = r.varint_u64()?;
    let expires_at_ms = match r.u8()? {
        0 => None,
        1 => Some(r.varint_u64()?),
        _ => return None,
    };
    Some(EntryRef {
        key,
        value,
        is_typed: number != 0,
        kind: Type::from_u8(number).map(Type::name),
        version,
        expires_at_ms,
    })
}

/// How many more entries and bytes a scan needs. It asks for one entry beyond its limits, to learn whether there is a
/// next page.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    entries: u64,
    bytes: u64,
    /// How many entries are still needed even if the byte limit is reached. A page always returns its first entry,
    /// whatever its size.
    at_least: u64,
}
wire_struct!(Demand {
    entries,
    bytes,
    at_least
});

impl Demand {
    /// The demand of a scan with these limits.
    pub fn new(limit: Option<u64>, max_bytes: Option<u64>) -> Self {
        let beyond = |limit: Option<u64>| limit.unwrap_or(u64::MAX).saturating_add(1);
        Self {
            entries: beyond(limit),
            bytes: beyond(max_bytes),
            at_least: 2,
        }
    }

    /// This demand, limited to `bytes`. The entry that reaches that limit is still included.
    pub fn up_to(self, bytes: u64) -> Self {
        Self {
            bytes: self.bytes.min(bytes),
            at_least: self.at_least.min(1),
            ..self
        }
    }

    /// The class under which a read with this demand waits in the admission queue.
    pub fn class(&self) -> Class {
        Class::sized("entries", self.entries.min(self.bytes))
    }

    /// How many entries a scan should read ahead. None if a low limit on bytes may end it long before.
    pub fn entries_to_read_ahead(&self) -> u64 {
        if self.bytes < DEFAULT_PAGE_BYTES {
            return 0;
        }
        self.entries
    }

    /// Whether no more entries are needed.
    pub fn is_met(&self) -> bool {
        self.entries == 0 || (self.bytes == 0 && self.at_least == 0)
    }

    /// What is still needed after the entries of `chunk`.
    pub fn after(self, chunk: &EntryChunk) -> Self {
        Self {
            entries: self.entries.saturating_sub(chunk.count),
            bytes: self.bytes.saturating_sub(chunk.bytes),
            at_least: self.at_least.saturating_sub(chunk.count),
        }
    }
}

/// What a multi-get over shards finds under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    /// The bytes of a string, or the text of a document. Empty for a collection.
    pub value: Vec<u8>,
    /// The name of a collection's type, as `TYPE` reports it. `None` for a string.
    pub kind: Option<String>,
    /// The version of the key.
    pub version: u64,
    /// The expiry time, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}
wire_struct!(KeyValue {
    value,
    kind,
    version,
    expires_at_ms
});

impl KeyValue {
    /// Whether the key holds a collection.
    pub fn is_typed(&self) -> bool {
        self.kind.is_some()
    }
}
