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
//!
//! | Module | Contents |
//! |---|---|
//! | `id` | stream IDs |
//! | `entries` | the commands on entries |
//! | `delete`, `trim` | `XDEL`, `XDELEX`, `XACKDEL`; trimming |
//! | `group` | storage of consumer groups |
//! | `groups` | `XGROUP`, `XREADGROUP`, `XACK`, `XPENDING`, `XCLAIM`, `XAUTOCLAIM` |
//! | `info` | `XINFO` |
//! | `object` | streams and their parts, for `DUMP` and `RESTORE` |

pub(crate) mod delete;
pub(crate) mod entries;
mod group;
pub(crate) mod groups;
mod id;
pub(crate) mod info;
mod object;
pub(crate) mod trim;
mod watch;

use std::ops::Bound;

use firn_io::codec::{MAX_VARINT_U32_LEN, Reader, put_bytes, put_varint_u64};

use crate::commands::stream::id::Id;
use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::reply::ReplyBuffer;
use crate::storage::short_bytes::{ShortBytes, push_varint};
use crate::storage::stream::Ordered;
use crate::storage::{Collection, Type};

/// Minimum number of entries for which a range delete is used.
const MIN_RANGE_DELETE_ROWS: u64 = 64;

/// An entry: its id and its fields with their values.
pub(crate) type Entry = (Id, Vec<Vec<u8>>);

/// A stream that a command works on.
#[derive(Clone, Debug)]
pub(crate) struct Stream {
    rows: Ordered,
    pub(crate) last: Id,
    pub(crate) max_deleted: Id,
    /// Lower bound of the entries' IDs.
    pub(crate) first: Id,
    pub(crate) len: u64,
    pub(crate) added: u64,
}

/// The first byte of the rows of entries.
const ENTRY_TAG: u8 = b'x';

fn entry_row(id: Id) -> [u8; 1 + Id::BYTES] {
    let mut row = [ENTRY_TAG; 1 + Id::BYTES];
    row[1..].copy_from_slice(&id.bytes());
    row
}

/// The fields and values of a stored entry.
fn fields_of(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut r = Reader::new(value);
    let count = r.varint_u64().unwrap_or(0);
    (0..count).map_while(move |_| r.bytes())
}

fn read_fields(value: &[u8]) -> Vec<Vec<u8>> {
    fields_of(value).map(<[u8]>::to_vec).collect()
}

impl Stream {
    /// When the key expires, in Unix milliseconds.
    fn expires_at_ms(&self) -> Option<u64> {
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

    pub(crate) fn new(key: &[u8]) -> Self {
        Self::of(Collection::new(key, Type::Stream))
    }

    pub(crate) fn fetch(s: &mut Context, key: &[u8]) -> Result<Option<Self>, CommandError> {
        Ok(Collection::fetch(s, key, Type::Stream)?.map(Self::of))
    }

    pub(crate) fn view(s: &mut Context, key: &[u8]) -> Result<Option<Self>, CommandError> {
        Ok(Collection::view(s, key, Type::Stream)?.map(Self::of))
    }

    /// Writes the metadata. Unlike other collections, an empty stream is kept.
    pub(crate) fn store(&mut self, s: &mut Context) -> CommandResult {
        let ids = [self.last, self.max_deleted, self.first].map(Id::bytes);
        let meta = &mut self.rows.0.meta;
        *meta = ShortBytes::from_slice(ids.as_flattened());
        push_varint(meta, self.len);
        push_varint(meta, self.added);
        self.rows.0.store(s, false)
    }

    pub(crate) fn add(&mut self, s: &mut Context, id: Id, fields: &[&[u8]]) -> CommandResult {
        let bytes = fields.iter().map(|field| MAX_VARINT_U32_LEN + field.len());
        let mut value = Vec::with_capacity(MAX_VARINT_U32_LEN + bytes.sum::<usize>());
        put_varint_u64(&mut value, fields.len() as u64);
        fields.iter().for_each(|field| put_bytes(&mut value, field));
        self.rows.put(s, &entry_row(id), &value)?;
        if self.len == 0 {
            self.first = id;
        }
        self.last = id;
        self.len += 1;
        self.added = self.added.saturating_add(1);
        Ok(())
    }

    pub(crate) fn get(
        &self,
        s: &mut Context,
        id: Id,
    ) -> Result<Option<Vec<Vec<u8>>>, CommandError> {
        let Some(value) = self.rows.get(s, &entry_row(id))? else {
            return Ok(None);
        };
        let fields = read_fields(&value);
        s.memory().add(size_of_fields(&fields))?;
        Ok(Some(fields))
    }

    fn has(&self, s: &mut Context, id: Id) -> Result<bool, CommandError> {
        Ok(self.rows.get(s, &entry_row(id))?.is_some())
    }

    /// Deletes an entry. Returns whether it existed.
    pub(crate) fn delete(&mut self, s: &mut Context, id: Id) -> Result<bool, CommandError> {
        let exists = self.has(s, id)?;
        if exists {
            self.remove(s, id)?;
            self.max_deleted = self.max_deleted.max(id);
            if id == self.first {
                self.find_first(s)?;
            }
        }
        Ok(exists)
    }

    /// Removes an entry that exists. If it may be the first one, call [`Stream::find_first`] afterwards.
    fn remove(&mut self, s: &mut Context, id: Id) -> CommandResult {
        self.len = self.len.saturating_sub(1);
        self.rows.remove(s, &entry_row(id))
    }

    /// Advances `first` to the first entry, if there is one.
    fn find_first(&mut self, s: &mut Context) -> CommandResult {
        self.first = self.end_id(s, Id::ZERO, false)?.unwrap_or(self.first);
        Ok(())
    }

    /// The ID of the first entry from `from` on, or with `reverse` of the last one.
    fn end_id(&self, s: &mut Context, from: Id, reverse: bool) -> Result<Option<Id>, CommandError> {
        let mut found = None;
        self.each(s, from, Id::MAX, reverse, 1, |id, _| {
            found = Some(id);
            Ok(false)
        })?;
        Ok(found)
    }

    /// Visits the entries in `from..=to` until `visit` returns `false`.
    pub(crate) fn each(
        &self,
        s: &mut Context,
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
            Bound::Included(entry_row(from).to_vec()),
            Bound::Included(entry_row(to).to_vec()),
        );
        self.rows.walk(s, bounds, reverse, limit, |row, value| {
            visit(Id::read(&row[1..]), value)
        })
    }

    /// Visits the stored size of each entry until `visit` returns `false`.
    pub(crate) fn each_size(
        &self,
        s: &mut Context,
        size_hint: u64,
        mut visit: impl FnMut(usize) -> Result<bool, CommandError>,
    ) -> CommandResult {
        self.each(s, Id::ZERO, Id::MAX, false, size_hint, |_, value| {
            visit(size_of::<Id>() + value.len())
        })
    }

    /// Returns up to `limit` entries in `from..=to`.
    pub(crate) fn range(
        &self,
        s: &mut Context,
        (from, to): (Id, Id),
        reverse: bool,
        limit: u64,
    ) -> Result<Vec<Entry>, CommandError> {
        let mut found = Vec::new();
        let memory = s.memory();
        if limit > 0 {
            self.each(s, from, to, reverse, limit, |id, value| {
                let fields = read_fields(value);
                memory.add(size_of_fields(&fields))?;
                found.push((id, fields));
                Ok((found.len() as u64) < limit)
            })?;
        }
        Ok(found)
    }

    /// Replies with up to `limit` entries in `from..=to`. `limit` must not be 0. `are_last`: nothing follows them.
    pub(crate) fn write_range(
        &self,
        s: &mut Context,
        (from, to): (Id, Id),
        reverse: bool,
        limit: u64,
        are_last: bool,
    ) -> CommandResult {
        s.write_some_items(are_last, ReplyBuffer::array, |s, items| {
            let mut left = limit;
            self.each(s, from, to, reverse, limit, |id, value| {
                left -= 1;
                items.push(value.len(), |out| {
                    out.array(2);
                    out.bulk(&id.text());
                    out.array(fields_of(value).count());
                    fields_of(value).for_each(|field| out.bulk(field));
                })?;
                Ok(left > 0)
            })
        })
    }

    /// Removes the oldest `count` entries.
    pub(crate) fn remove_oldest(&mut self, s: &mut Context, count: u64) -> CommandResult {
        if count == 0 {
            return Ok(());
        }
        // A few entries are deleted one by one, and more by a range delete, which needs only the last ID.
        let mut first_ids = Vec::new();
        let mut found = 0;
        let mut last = None;
        let mut next = None;
        let size_hint = count.saturating_add(1);
        self.each(s, Id::ZERO, Id::MAX, false, size_hint, |id, _| {
            if found == count {
                next = Some(id);
                return Ok(false);
            }
            found += 1;
            last = Some(id);
            if found < MIN_RANGE_DELETE_ROWS {
                first_ids.push(id);
            }
            Ok(true)
        })?;
        let Some(last) = last else {
            return Ok(());
        };
        if found < MIN_RANGE_DELETE_ROWS {
            for id in first_ids {
                self.rows.remove(s, &entry_row(id))?;
            }
        } else {
            // The greatest ID has no successor, so use the successor of its subkey.
            let start = entry_row(self.first);
            let end = [&entry_row(last)[..], &[0]].concat();
            self.rows.remove_range(s, &start, &end)?;
        }
        self.len = self.len.saturating_sub(found);
        self.first = next.unwrap_or(last);
        Ok(())
    }

    /// Whether an entry between an id and the last one may have been deleted.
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
fn size_of_fields(fields: &[Vec<u8>]) -> usize {
    let sizes = fields
        .iter()
        .map(|field| field.len() + size_of::<Vec<u8>>());
    size_of::<Entry>() + sizes.sum::<usize>()
}

fn size_of_entries(entries: &[Entry]) -> usize {
    entries
        .iter()
        .map(|(_, fields)| size_of_fields(fields))
        .sum()
}

fn write_entry(s: &mut Context, (id, fields): &Entry) {
    s.out.array(2);
    s.out.bulk(&id.text());
    s.out.bulks(fields);
}

fn write_entries(s: &mut Context, entries: &[Entry]) {
    s.out.array(entries.len());
    entries.iter().for_each(|entry| write_entry(s, entry));
}
