//! Streams: entries ordered by ID, and consumer groups.
//!
//! ```text
//! meta     := last id | greatest deleted id | lower bound of ids | length varint | entries added varint
//! 'x' id                            -> fields: n varint | n * bytes
//! 'g' group bytes                   -> last id | entries read varint, plus 1 (0: unknown) | [counters]
//! 'c' group bytes | consumer bytes  -> seen u64 | active u64, plus 1 (0: never) | [pending varint]
//! 'p' group bytes | id              -> consumer bytes | delivered u64 | times varint
//! 'q' group bytes | consumer bytes | id -> empty: index of a consumer's pending entries
//! id       := milliseconds u64 | sequence u64, big-endian
//! counters := consumers varint | pending varint | lower bound of pending ids | [first id that is not counted]
//! ```
//!
//! Times are Unix milliseconds. The parts in brackets are optional, and belong to format version 4.

pub mod group;
pub mod id;
mod object;
mod ordered;

use std::ops::Bound;

use firn_io::codec::{MAX_VARINT_U32_LEN, Reader, put_bytes, put_varint_u64};

use crate::error::{CommandError, CommandResult};
use crate::storage::short_bytes::{ShortBytes, push_varint};
use crate::storage::stream::id::Id;
use crate::storage::stream::ordered::Ordered;
use crate::storage::{Collection, Elements, Type};
use crate::txn::Transaction;

/// Minimum number of entries for which a range delete is used.
const MIN_RANGE_DELETE_SUBKEYS: u64 = 64;

/// An entry: its id and its fields with their values.
pub type Entry = (Id, Vec<Vec<u8>>);

/// A stream that a command works on.
#[derive(Clone, Debug)]
pub struct Stream {
    /// Its stored entries and groups.
    pub rows: Ordered,
    /// The greatest ID that was ever added.
    pub last: Id,
    /// The greatest ID that was deleted.
    pub max_deleted: Id,
    /// Lower bound of the entries' IDs.
    pub first: Id,
    /// The number of entries.
    pub len: u64,
    /// The number of entries that were ever added.
    pub added: u64,
}

/// The first byte of the rows of entries.
const ENTRY_TAG: u8 = b'x';

fn entry_subkey(id: Id) -> [u8; 1 + Id::BYTES] {
    let mut row = [ENTRY_TAG; 1 + Id::BYTES];
    row[1..].copy_from_slice(&id.bytes());
    row
}

/// The fields and values of a stored entry.
pub fn fields_of(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut r = Reader::new(value);
    let count = r.varint_u64().unwrap_or(0);
    (0..count).map_while(move |_| r.bytes())
}

fn read_fields(value: &[u8]) -> Vec<Vec<u8>> {
    fields_of(value).map(<[u8]>::to_vec).collect()
}

impl Stream {
    /// When the key expires, in Unix milliseconds.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.rows.0.expiry.map(|expiry| expiry.at_ms)
    }

    pub(crate) fn of(c: Box<Collection>) -> Self {
        let mut r = Reader::new(&c.meta);
        let mut id = || r.take(Id::BYTES).map_or(Id::ZERO, Id::read);
        let last = id();
        let max_deleted = id();
        let first = id();
        let len = r.varint_u64().unwrap_or(0);
        let added = r.varint_u64().unwrap_or(0);
        Self {
            last,
            max_deleted,
            first,
            len,
            added,
            rows: Ordered(c),
        }
    }

    /// An empty stream, which is not stored yet.
    pub fn new(key: &[u8]) -> Self {
        Self::of(Collection::new(key, Type::Stream))
    }

    /// Loads the stream at `key` to change it.
    pub fn fetch(txn: &mut Transaction, key: &[u8]) -> Result<Option<Self>, CommandError> {
        Ok(Collection::fetch(txn, key, Type::Stream)?.map(Self::of))
    }

    /// Loads the stream at `key` to read it.
    pub fn view(txn: &mut Transaction, key: &[u8]) -> Result<Option<Self>, CommandError> {
        Ok(Collection::view(txn, key, Type::Stream)?.map(Self::of))
    }

    /// Writes the metadata. Unlike other collections, an empty stream is kept.
    pub fn store(&mut self, txn: &mut Transaction) -> CommandResult {
        let ids = [self.last, self.max_deleted, self.first].map(Id::bytes);
        let meta = &mut self.rows.0.meta;
        *meta = ShortBytes::from(ids.as_flattened());
        push_varint(meta, self.len);
        push_varint(meta, self.added);
        self.rows.0.store(txn, false)
    }

    /// Appends an entry. Its ID must be greater than [`Stream::last`].
    pub fn add(&mut self, txn: &mut Transaction, id: Id, fields: &[&[u8]]) -> CommandResult {
        let bytes = fields.iter().map(|field| MAX_VARINT_U32_LEN + field.len());
        let mut value = Vec::with_capacity(MAX_VARINT_U32_LEN + bytes.sum::<usize>());
        put_varint_u64(&mut value, fields.len() as u64);
        fields.iter().for_each(|field| put_bytes(&mut value, field));
        self.rows.put(txn, &entry_subkey(id), &value)?;
        if self.len == 0 {
            self.first = id;
        }
        self.last = id;
        self.len += 1;
        self.added = self.added.saturating_add(1);
        Ok(())
    }

    /// The fields and values of an entry.
    pub fn get(&self, txn: &mut Transaction, id: Id) -> Result<Option<Vec<Vec<u8>>>, CommandError> {
        let Some(value) = self.rows.get(txn, &entry_subkey(id))? else {
            return Ok(None);
        };
        let fields = read_fields(&value);
        txn.memory().add(size_of_fields(&fields))?;
        Ok(Some(fields))
    }

    /// Whether an entry exists.
    pub fn has(&self, txn: &mut Transaction, id: Id) -> Result<bool, CommandError> {
        Ok(self.rows.get(txn, &entry_subkey(id))?.is_some())
    }

    /// Deletes an entry. Returns whether it existed.
    pub fn delete(&mut self, txn: &mut Transaction, id: Id) -> Result<bool, CommandError> {
        let exists = self.has(txn, id)?;
        if exists {
            self.remove(txn, id)?;
            self.max_deleted = self.max_deleted.max(id);
            if id == self.first {
                self.find_first(txn)?;
            }
        }
        Ok(exists)
    }

    /// Removes an entry that exists. If it may be the first one, call [`Stream::find_first`] afterwards.
    pub fn remove(&mut self, txn: &mut Transaction, id: Id) -> CommandResult {
        self.len = self.len.saturating_sub(1);
        self.rows.remove(txn, &entry_subkey(id))
    }

    /// Advances `first` to the first entry, if there is one.
    pub fn find_first(&mut self, txn: &mut Transaction) -> CommandResult {
        self.first = self.end_id(txn, Id::ZERO, false)?.unwrap_or(self.first);
        Ok(())
    }

    /// The ID of the first entry from `from` on, or with `reverse` of the last one.
    pub fn end_id(
        &self,
        txn: &mut Transaction,
        from: Id,
        reverse: bool,
    ) -> Result<Option<Id>, CommandError> {
        let mut found = None;
        self.each(txn, from, Id::MAX, reverse, 1, |id, _| {
            found = Some(id);
            Ok(false)
        })?;
        Ok(found)
    }

    /// Visits the entries in `from..=to` until `visit` returns `false`.
    pub fn each(
        &self,
        txn: &mut Transaction,
        from: Id,
        to: Id,
        reverse: bool,
        limit: u64,
        mut visit: impl FnMut(Id, &[u8]) -> Result<bool, CommandError>,
    ) -> CommandResult {
        let from = from.max(self.first);
        if from > to || self.len == 0 {
            return Ok(());
        }
        let bounds = (
            Bound::Included(entry_subkey(from).to_vec()),
            Bound::Included(entry_subkey(to).to_vec()),
        );
        self.rows.scan(txn, bounds, reverse, limit, |row, value| {
            visit(Id::read(&row[1..]), value)
        })
    }

    /// Visits the stored size of each entry until `visit` returns `false`.
    pub(crate) fn each_size(
        &self,
        txn: &mut Transaction,
        size_hint: u64,
        mut visit: impl FnMut(usize) -> Result<bool, CommandError>,
    ) -> CommandResult {
        self.each(txn, Id::ZERO, Id::MAX, false, size_hint, |_, value| {
            visit(size_of::<Id>() + value.len())
        })
    }

    /// Returns up to `limit` entries in `from..=to`.
    pub fn range(
        &self,
        txn: &mut Transaction,
        (from, to): (Id, Id),
        reverse: bool,
        limit: u64,
    ) -> Result<Vec<Entry>, CommandError> {
        let mut found = Vec::new();
        let memory = txn.memory();
        if limit > 0 {
            self.each(txn, from, to, reverse, limit, |id, value| {
                let fields = read_fields(value);
                memory.add(size_of_fields(&fields))?;
                found.push((id, fields));
                Ok((found.len() as u64) < limit)
            })?;
        }
        Ok(found)
    }

    /// Removes the oldest `count` entries.
    pub fn remove_oldest(&mut self, txn: &mut Transaction, count: u64) -> CommandResult {
        if count == 0 {
            return Ok(());
        }
        // A few entries are deleted one by one, and more by a range delete, which needs only the last ID.
        let mut first_ids = Vec::new();
        let mut found = 0;
        let mut last = None;
        let mut next = None;
        let size_hint = count.saturating_add(1);
        self.each(txn, Id::ZERO, Id::MAX, false, size_hint, |id, _| {
            if found == count {
                next = Some(id);
                return Ok(false);
            }
            found += 1;
            last = Some(id);
            if found < MIN_RANGE_DELETE_SUBKEYS {
                first_ids.push(id);
            }
            Ok(true)
        })?;
        let Some(last) = last else {
            return Ok(());
        };
        if found < MIN_RANGE_DELETE_SUBKEYS {
            for id in first_ids {
                self.rows.remove(txn, &entry_subkey(id))?;
            }
        } else {
            // The greatest ID has no successor, so use the successor of its subkey.
            let start = entry_subkey(self.first);
            let end = [&entry_subkey(last)[..], &[0]].concat();
            self.rows.remove_range(txn, &start, &end)?;
        }
        self.len = self.len.saturating_sub(found);
        self.first = next.unwrap_or(last);
        Ok(())
    }

    /// A hash of the stream's metadata and expiry, for detecting changes. For a small stream it also covers the
    /// entries. For a large one it covers the collection's id, which differs if the stream was deleted and created
    /// again.
    pub fn digest(&self) -> u64 {
        let collection = &self.rows.0;
        let mut summary = collection.meta.to_vec();
        put_varint_u64(&mut summary, self.expires_at_ms().unwrap_or(0));
        put_varint_u64(&mut summary, collection.id().unwrap_or(0));
        if let Elements::Inline(table) = &collection.rows {
            let entries = table
                .iter()
                .filter(|(row, _)| row.starts_with(&[ENTRY_TAG]));
            for (row, value) in entries {
                put_bytes(&mut summary, row);
                put_bytes(&mut summary, value);
            }
        }
        xxhash_rust::xxh3::xxh3_64(&summary)
    }

    /// Whether an entry with an ID at or after `from` may have been deleted.
    fn has_gaps(&self, from: Id) -> bool {
        self.len > 0 && self.max_deleted != Id::ZERO && from <= self.max_deleted
    }

    /// Number of entries ever added up to and including `id`, if known.
    pub(crate) fn read_up_to(&self, id: Id) -> Option<u64> {
        if self.added == 0 {
            return Some(0);
        }
        if self.len == 0 && id <= self.last {
            return Some(self.added);
        }
        if id != Id::ZERO && id < self.max_deleted {
            return None;
        }
        if id >= self.last {
            return (id == self.last).then_some(self.added);
        }
        let has_no_gaps = self.max_deleted == Id::ZERO || self.max_deleted < self.first;
        let trimmed = self.added.checked_sub(self.len)?;
        match id.cmp(&self.first) {
            std::cmp::Ordering::Less if has_no_gaps => Some(trimmed),
            std::cmp::Ordering::Equal if has_no_gaps => trimmed.checked_add(1),
            _ => None,
        }
    }
}

/// Builds a subkey or subkey prefix from a tag and length-prefixed names.
fn tagged_subkey(kind: u8, names: &[&[u8]]) -> Vec<u8> {
    let mut row = vec![kind];
    names.iter().for_each(|name| put_bytes(&mut row, name));
    row
}

/// About how many bytes of memory the fields of an entry take.
pub fn size_of_fields(fields: &[Vec<u8>]) -> usize {
    let sizes = fields
        .iter()
        .map(|field| field.len() + size_of::<Vec<u8>>());
    size_of::<Entry>() + sizes.sum::<usize>()
}
