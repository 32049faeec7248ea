//! Storage of collections: hashes, lists, sets, sorted sets and streams.
//!
//! **The metadata** is the entry under the user's key. It is a [typed value](firn_engine::Value::is_typed), so a key
//! has one type, and existence, expiry and key scans work as for any other key.
//!
//! **Small collections are inline** in the metadata, as an `InlineTable`: one read, one write, one condition. Once
//! a command changes a small part of a larger table, its unchanged rows move to `pages`.
//!
//! **Large collections are external**: each element is a subkey (a *row*) in a hidden namespace that belongs to the
//! user's namespace. Every command that changes a subkey also writes the metadata. The metadata's version is therefore
//! the version of the whole collection, and a condition on it guards everything that a command has read.
//!
//! ```text
//! metadata := type u8 | 0 u8 | meta bytes | table                                 (inline)
//!           | type u8 | 1 u8 | id u64 | owner | count varint | meta bytes         (external)
//!           | type u8 | 2 u8 | the same fields | index                            (external, with a rank index)
//!           | type u8 | 3 u8 | the same fields | layout                           (paged)
//! owner    := 0 u8: the metadata's key | 1 u8, the key bytes under which the subkeys are stored
//! subkey   := encoded owner key | id, big-endian | type-specific suffix -> type-specific value
//! marker   := encoded owner key | id -> 0 u8 | 1 u8, the metadata's key bytes, if it differs from the owner
//!
//! type: 1 hash, 2 list, 3 set, 4 sorted set, 5 stream, 6 segmented string, 7 JSON document
//! ```
//!
//! The key encoding preserves order and is prefix-free: `00` is written as `00 ff`, and the terminator is `00 01`. A
//! range of owner keys therefore maps to one range that holds all their subkeys.
//!
//! **The id** is chosen at random when the collection becomes external and is never reused. Deleting a collection also
//! deletes its subkeys, with one range delete if there are many. If the key is removed without being read (by a plain
//! `SET`, expiry or a range delete), the subkeys stay until the reclaimer finds that their
//! metadata is gone. [`pointers`] lead it to collections that expire or were renamed.
//!
//! `COPY` and the `*STORE` commands write the subkeys of a large result ahead of its metadata, in `chunks`.
//!
//! Sorted sets and lists find ranks with an index (`ranked`). A small collection with many deletions is moved to a
//! new id now and then, away from its `tombstones`.
//!
//! A large string that is changed in parts is stored like an external collection of [`segments`]. A JSON
//! [`document`] is inline or external, by its size.
//!
//! Subkeys that start with two zero bytes are the [TTL index of hash fields](ttl_index).
//!
//! `RENAME` writes the metadata under the new key. The subkeys do not move, and the marker points to the new key.

pub mod chunks;
pub mod cursor;
pub mod document;
mod external;
pub mod field;
mod format;
pub mod hash;
pub(crate) mod inline;
pub mod kind;
pub mod list;
mod long_members;
mod paged;
mod pages;
pub mod pointers;
mod position;
pub mod rank_index;
mod ranked;
pub mod script_receipt;
pub mod segments;
pub mod short_bytes;
pub mod stream;
pub mod string_value;
mod subkeys;
mod tombstones;
pub mod transfer;
pub mod ttl_index;
pub mod unfinished;
pub mod view;
pub mod zset;

use std::cell::Cell;
use std::ops::Bound;
use std::sync::Arc;

pub use external::{External, read_prefix};
use firn_io::codec::{Reader, put_bytes, put_u8, put_u64, put_varint_u64};
use firn_store::backend::ScopedNamespace;
use firn_store::cost;
use firn_store::expiry::Expiry;
use firn_store::range::Bounds;
use firn_store::txn::write_set::Bytes;
pub(crate) use inline::InlineTable;
pub use kind::type_name;
pub use kind::{Type, value_kind};
use parking_lot::Mutex;
pub use short_bytes::{from_ordered, ordered};

use crate::data_error::{DamagedPart, DataError};
use crate::error::{CommandError, CommandResult, WRONG_TYPE};
use crate::event::notify;
use crate::storage::chunks::ChunkWriter;
use crate::storage::cursor::{Cursor, PAGE_BYTES};
use crate::storage::pages::{Layout, Pages};
use crate::storage::pointers::Pointers;
use crate::storage::rank_index::RankIndex;
use crate::storage::short_bytes::ShortBytes;
use crate::storage::tombstones::Deletions;
use crate::txn::{KeyEntry, Transaction};

const DAMAGED: CommandError = CommandError::Data(DataError::Damaged(DamagedPart::Collection));
/// Maximum length of the subkey prefix. A longer one would leave no room for the suffix.
const MAX_PREFIX_BYTES: usize = 60_000;
/// The initial capacity of the buffer in which metadata is encoded, in bytes. Most metadata fits.
const METADATA_BYTES: usize = 512;
/// A collection with fewer elements is deleted subkey by subkey, because range tombstones slow down every scan.
const MIN_RANGE_DELETE_SUBKEYS: u64 = 64;
/// A scan over more subkeys must run on the blocking pool.
const MAX_NONBLOCKING_SCAN_SUBKEYS: u64 = 1_000;

/// Takes a subkey and its value, and returns whether to go on. It is not generic, so that a scan is compiled once.
type SubkeyVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<bool, CommandError> + 'a;

/// The second byte of a collection's metadata. **Stored.**
const INLINE_FORM: u8 = 0;
const EXTERNAL_FORM: u8 = 1;
/// External, with a rank index.
const INDEXED_FORM: u8 = 2;
const PAGED_FORM: u8 = 3;

/// Where the elements are stored: inline or in subkeys.
#[derive(Clone, Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "the collection is in a box already"
)]
pub enum Elements {
    /// They are in the metadata, or in pages that have been read.
    Inline(InlineTable),
    /// They are subkeys.
    External(External),
}

/// A collection that a command works on. It is passed around in a box, because moving it would cost more than the rest
/// of a small command.
#[derive(Clone, Debug)]
pub struct Collection {
    /// Its data type.
    pub kind: Type,
    /// The user's key.
    pub key: ShortBytes,
    /// When its key expires.
    pub expiry: Option<Expiry>,
    /// Type-specific metadata.
    pub meta: ShortBytes,
    /// Where the elements are stored.
    pub rows: Elements,
    /// The pages in which the rows of an inline table are stored.
    pages: Option<Box<Pages>>,
    /// Set by [`Collection::write_in_chunks`].
    chunks: Option<Arc<Mutex<ChunkWriter>>>,
    deletions: Cell<Deletions>,
    /// The reclaimer's pointers to this collection, as they exist for its stored metadata.
    pub pointers: Pointers,
}

impl Collection {
    /// Creates an empty collection that is not stored yet.
    pub(crate) fn new(key: &[u8], kind: Type) -> Box<Self> {
        Box::new(Self {
            kind,
            key: ShortBytes::from(key),
            expiry: None,
            meta: ShortBytes::new(),
            rows: Elements::Inline(InlineTable::default()),
            pages: None,
            chunks: None,
            deletions: Cell::default(),
            pointers: Pointers::default(),
        })
    }

    /// Lets a new collection of any size be written, in [`chunks`]. Until [`Collection::store`], each subkey may be
    /// written only once, and none may be read or deleted.
    pub fn write_in_chunks(&mut self) {
        self.chunks = Some(Arc::default());
    }

    /// About how many bytes of memory this value takes.
    pub fn memory_bytes(&self) -> usize {
        let rows = match &self.rows {
            Elements::Inline(table) => table.memory_bytes(),
            Elements::External(external) => external.prefix().len(),
        };
        size_of::<Self>() + self.key.len() + self.meta.len() + rows
    }

    fn decode(key: &[u8], found: &KeyEntry) -> Option<Box<Self>> {
        Self::decode_value(key, &found.value, found.expiry, found.version)
    }

    /// The type-specific part of stored metadata.
    pub fn meta_of(key: &[u8], value: &[u8]) -> Option<ShortBytes> {
        Some(Self::decode_value(key, value, None, 0)?.meta)
    }

    fn decode_value(
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
        version: u64,
    ) -> Option<Box<Self>> {
        let mut r = Reader::new(value);
        let mut collection = Self::new(key, Type::from_u8(r.u8()?)?);
        collection.expiry = expiry;
        collection.deletions.set(Deletions::new(version));
        let form = r.u8()?;
        if form == INLINE_FORM {
            collection.meta = ShortBytes::from(r.bytes()?);
            collection.rows = Elements::Inline(InlineTable::decode(&mut r)?);
            return r.is_empty().then_some(collection);
        }
        let id = r.u64()?;
        let owner = match r.u8()? {
            0 => None,
            _ => Some(r.bytes()?.to_vec()),
        };
        collection.pointers = Pointers::new(id, expiry.map(|it| it.at_ms), owner.is_some());
        let mut external = External::new(key, id, owner, r.varint_u64()?);
        collection.meta = ShortBytes::from(r.bytes()?);
        match form {
            EXTERNAL_FORM => {}
            INDEXED_FORM => external.index = Some(Box::new(RankIndex::decode(&mut r)?)),
            PAGED_FORM => external.layout = Some(Layout::decode(&mut r)?),
            _ => return None,
        }
        collection.rows = Elements::External(external);
        r.is_empty().then_some(collection)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_to(&mut out);
        out
    }

    fn encode_to(&self, out: &mut Vec<u8>) {
        put_u8(out, self.kind as u8);
        match (&self.rows, &self.pages) {
            (Elements::Inline(table), None) => {
                put_u8(out, INLINE_FORM);
                put_bytes(out, &self.meta);
                table.encode(out);
            }
            (Elements::Inline(table), Some(pages)) => {
                put_u8(out, PAGED_FORM);
                self.encode_header(pages.location.id, None, table.len() as u64, out);
                pages.encode(table, out);
            }
            (Elements::External(external), _) => {
                let form = match (&external.index, &external.layout) {
                    (Some(_), _) => INDEXED_FORM,
                    (None, Some(_)) => PAGED_FORM,
                    (None, None) => EXTERNAL_FORM,
                };
                put_u8(out, form);
                let owner = external.owner.as_deref();
                self.encode_header(external.id(), owner, external.count, out);
                if let Some(index) = &external.index {
                    index.encode(out);
                } else if let Some(layout) = &external.layout {
                    layout.encode(out);
                }
            }
        }
    }

    /// Appends the fields that all forms with subkeys have.
    fn encode_header(&self, id: u64, owner: Option<&[u8]>, count: u64, out: &mut Vec<u8>) {
        put_u64(out, id);
        put_u8(out, u8::from(owner.is_some()));
        if let Some(owner) = owner {
            put_bytes(out, owner);
        }
        put_varint_u64(out, count);
        put_bytes(out, &self.meta);
    }

    /// Decodes the metadata stored under `key`. The result can locate and delete the subkeys. To read the elements of a
    /// paged collection, use [`Collection::load`] instead.
    pub fn of(key: &[u8], found: &KeyEntry) -> Result<Box<Self>, CommandError> {
        if found.is_typed {
            Self::decode(key, found).ok_or(DAMAGED)
        } else {
            Err(WRONG_TYPE)
        }
    }

    /// Loads the collection stored under `key` in the selected database, in a transaction or from a snapshot.
    pub fn load(
        txn: &mut Transaction,
        key: &[u8],
        found: &KeyEntry,
    ) -> Result<Box<Self>, CommandError> {
        Self::of(key, found)?.with_pages(txn)
    }

    /// Reads the pages, if there are any.
    #[inline]
    pub fn with_pages(
        mut self: Box<Self>,
        txn: &mut Transaction,
    ) -> Result<Box<Self>, CommandError> {
        if self.read_pages(txn)? {
            Ok(self)
        } else {
            Err(DAMAGED)
        }
    }

    /// Loads a collection to change it, and adds its key to the read set.
    pub(crate) fn fetch(
        txn: &mut Transaction,
        key: &[u8],
        kind: Type,
    ) -> Result<Option<Box<Self>>, CommandError> {
        let found = Self::fetch_without_pages(txn, key, kind)?;
        found.map(|found| found.with_pages(txn)).transpose()
    }

    /// Like `Collection::fetch`, but does not read the pages. Call [`Collection::with_pages`] before using the
    /// elements.
    #[inline]
    pub fn fetch_without_pages(
        txn: &mut Transaction,
        key: &[u8],
        kind: Type,
    ) -> Result<Option<Box<Self>>, CommandError> {
        txn.spend(cost::ACCESS)?;
        let Some(found) = txn.fetch(key)? else {
            return Ok(None);
        };
        require_type(&found, kind)?;
        Self::of(key, &found).map(Some)
    }

    /// Loads a collection to read it.
    pub fn view(
        txn: &mut Transaction,
        key: &[u8],
        kind: Type,
    ) -> Result<Option<Box<Self>>, CommandError> {
        Self::view_as(txn, key, Some(kind))
    }

    /// Loads a collection of any type to read it.
    pub fn view_any(txn: &mut Transaction, key: &[u8]) -> Result<Option<Box<Self>>, CommandError> {
        Self::view_as(txn, key, None)
    }

    fn view_as(
        txn: &mut Transaction,
        key: &[u8],
        kind: Option<Type>,
    ) -> Result<Option<Box<Self>>, CommandError> {
        txn.spend(cost::ACCESS)?;
        if txn.collections.expects_subkeys && txn.require_acked().is_ok() {
            txn.check_size(key, 0)?;
            txn.take_snapshot()?;
        }
        let Some(found) = txn.view(key)? else {
            txn.collections.expects_subkeys = false;
            return Ok(None);
        };
        txn.record_read(Some(&found));
        if let Some(kind) = kind {
            require_type(&found, kind)?;
        }
        let is_external = matches!(*found.value, [_, EXTERNAL_FORM | INDEXED_FORM, ..]);
        txn.collections.expects_subkeys = found.is_typed && is_external;
        if txn.write_set.is_some() || txn.snapshot.is_some() {
            return Self::load(txn, key, &found).map(Some);
        }
        if !txn.collections.expects_subkeys {
            let mut collection = Self::of(key, &found)?;
            if collection.read_pages(txn)? {
                return Ok(Some(collection));
            }
        }
        // Read again from a snapshot. Metadata and subkeys must come from the same one, and a missing page may just
        // have been merged by a concurrent write.
        txn.take_snapshot()?;
        Self::view_as(txn, key, kind)
    }

    /// The id in the subkey prefix, or `None` for an inline collection.
    pub fn id(&self) -> Option<u64> {
        self.external().map(External::id)
    }

    /// The description of the subkeys. `None` for an inline collection.
    pub fn external(&self) -> Option<&External> {
        match &self.rows {
            Elements::Inline(_) => None,
            Elements::External(external) => Some(external),
        }
    }

    /// Adjusts the element count of an external collection.
    pub(crate) fn add_count(&mut self, by: i64) {
        if let Elements::External(external) = &mut self.rows {
            external.count = external.count.saturating_add_signed(by);
        }
    }

    /// Sets the element count of an external collection.
    fn set_count(&mut self, count: u64) {
        if let Elements::External(external) = &mut self.rows {
            external.count = count;
        }
    }

    /// Length in bytes of the subkey prefix.
    fn prefix_len(&self) -> usize {
        self.external()
            .map_or(0, |external| external.prefix().len())
    }

    /// Makes the collection external if its inline table is too large. Returns that table, whose rows the caller must
    /// write as subkeys in its type's layout.
    pub(crate) fn externalize_if_large(
        &mut self,
        txn: &mut Transaction,
    ) -> Result<Option<InlineTable>, CommandError> {
        match &self.rows {
            Elements::Inline(table) if table.is_large() => {}
            _ => return Ok(None),
        }
        self.drop_pages(txn)?;
        let id = txn.store().random();
        let external = External::new(&self.key, id, None, 0);
        if external.prefix().len() > MAX_PREFIX_BYTES {
            let error = DataError::CollectionKeyTooLong {
                bytes: external.prefix().len() as u32,
                max_bytes: MAX_PREFIX_BYTES as u32,
            };
            return Err(error.into());
        }
        let marker = external.prefix().to_vec();
        let before = std::mem::replace(&mut self.rows, Elements::External(external));
        txn.put_subkey(&marker, &[0])?;
        match before {
            Elements::Inline(table) => Ok(Some(table)),
            Elements::External(_) => Ok(None),
        }
    }

    /// Writes the metadata, or deletes the collection if it is empty.
    pub fn store(&mut self, txn: &mut Transaction, is_empty: bool) -> CommandResult {
        if is_empty {
            self.drop_pages(txn)?;
            return self.delete(txn);
        }
        if let Some(chunks) = &self.chunks {
            chunks.lock().finish(txn)?;
        }
        self.move_if_due(txn)?;
        self.update_pages(txn)?;
        self.update_pointers(txn)?;
        let mut metadata = std::mem::take(&mut txn.collections.metadata_buffer);
        metadata.clear();
        metadata.reserve(METADATA_BYTES);
        self.encode_to(&mut metadata);
        let kind = value_kind(&metadata, true);
        let written = txn.put_as(&self.key, &metadata, self.expiry, kind);
        txn.collections.metadata_buffer = metadata;
        written
    }

    /// Updates the reclaimer's pointers to match the collection's expiry and name. The caller must then store the
    /// metadata.
    #[inline]
    fn update_pointers(&mut self, txn: &mut Transaction) -> CommandResult {
        let deadline_ms = self.expiry.map(|expiry| expiry.at_ms);
        let (new, marker) = match (&self.rows, &self.pages) {
            (Elements::External(external), _) => {
                let is_renamed = external.owner.is_some();
                (
                    Pointers::new(external.id(), deadline_ms, is_renamed),
                    external.prefix(),
                )
            }
            (_, Some(pages)) => (
                Pointers::new(pages.location.id, deadline_ms, false),
                &pages.location.prefix[..],
            ),
            (_, None) => (Pointers::default(), &[][..]),
        };
        if new != self.pointers {
            self.pointers.replace(txn, &self.key, new, marker)?;
            self.pointers = new;
        }
        Ok(())
    }

    /// Deletes the metadata and all subkeys.
    pub fn delete(&self, txn: &mut Transaction) -> CommandResult {
        txn.delete(&self.key)?;
        self.delete_subkeys(txn)
    }

    fn delete_subkeys(&self, txn: &mut Transaction) -> CommandResult {
        self.pointers.delete(txn, &self.key)?;
        if let Some(pages) = self.pages.as_ref().or(self.unread_pages().as_ref()) {
            return pages.delete(txn);
        }
        let Some(external) = self.external() else {
            return Ok(());
        };
        let start = external.prefix().to_vec();
        let mut end = external.prefix().to_vec();
        if external.count < MIN_RANGE_DELETE_SUBKEYS {
            let mut keys = Vec::new();
            txn.visit_subkeys(prefix_bounds(&start), false, true, |key, _| {
                keys.push(key.to_vec());
                Ok(keys.len() as u64 <= 4 * MIN_RANGE_DELETE_SUBKEYS)
            })?;
            if keys.len() as u64 <= 4 * MIN_RANGE_DELETE_SUBKEYS {
                return keys.iter().try_for_each(|key| txn.delete_subkey(key));
            }
        }
        // Every suffix starts with a tag below 0xff.
        end.push(0xff);
        txn.delete_subkeys(start, end)
    }

    // ---- subkeys --------------------------------------------------------------------------------

    pub(crate) fn row(
        &self,
        txn: &mut Transaction,
        row: &[u8],
    ) -> Result<Option<Bytes>, CommandError> {
        let Some(external) = self.external() else {
            return Ok(None);
        };
        txn.spend(cost::ACCESS)?;
        let found = txn.row(&external.key(row))?;
        let len = found.as_ref().map_or(0, |value| value.len());
        txn.meter.work.record(cost::bytes(len));
        Ok(found)
    }

    pub(crate) fn put_subkey(
        &self,
        txn: &mut Transaction,
        row: &[u8],
        value: &[u8],
    ) -> CommandResult {
        let Some(external) = self.external() else {
            return Ok(());
        };
        let subkey = external.key(row);
        txn.spend(cost::ACCESS + cost::bytes(subkey.len() + value.len()))?;
        if let Some(chunks) = &self.chunks
            && chunks.lock().put(
                txn,
                (&self.key, external.id(), external.prefix()),
                &subkey,
                value,
            )?
        {
            return Ok(());
        }
        txn.put_subkey(&subkey, value)
    }

    pub(crate) fn delete_subkey(&self, txn: &mut Transaction, row: &[u8]) -> CommandResult {
        let Some(external) = self.external() else {
            return Ok(());
        };
        txn.spend(cost::ACCESS)?;
        let subkey = external.key(row);
        self.deletions.set(self.deletions.get().with(&subkey));
        txn.delete_subkey(&subkey)
    }

    /// Deletes the subkeys in `start..end`.
    pub(crate) fn delete_range(
        &self,
        txn: &mut Transaction,
        start: &[u8],
        end: &[u8],
    ) -> CommandResult {
        match self.external() {
            Some(external) if start < end => {
                txn.delete_subkeys(external.key(start).to_vec(), external.key(end).to_vec())
            }
            _ => Ok(()),
        }
    }

    /// Visits subkeys, without their prefix, until `visit` returns `false`. `size_hint` is the expected number.
    pub(crate) fn scan(
        &self,
        txn: &mut Transaction,
        bounds: Bounds,
        reverse: bool,
        size_hint: u64,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, CommandError>,
    ) -> CommandResult {
        self.scan_with(txn, bounds, reverse, false, size_hint, &mut visit)
    }

    /// Like [`Collection::scan`], for a visitor that needs the transaction.
    pub(crate) fn visit_paged(
        &self,
        txn: &mut Transaction,
        bounds: Bounds,
        reverse: bool,
        mut visit: impl FnMut(&mut Transaction, &[u8], &[u8]) -> Result<bool, CommandError>,
    ) -> CommandResult {
        let mut cursor = Cursor::new(self, bounds, reverse, PAGE_BYTES);
        while cursor.advance(txn)? {
            let (row, value) = cursor.current();
            if !visit(txn, row, value)? {
                break;
            }
        }
        Ok(())
    }

    /// Visits all rows in a range without reading their values.
    fn visit_keys(
        &self,
        txn: &mut Transaction,
        bounds: Bounds,
        mut visit: impl FnMut(&[u8]),
    ) -> CommandResult {
        self.scan_with(txn, bounds, false, true, u64::MAX, &mut |row, _| {
            visit(row);
            Ok(true)
        })
    }

    fn scan_with(
        &self,
        txn: &mut Transaction,
        (start, end): Bounds,
        reverse: bool,
        keys_only: bool,
        size_hint: u64,
        visit: &mut SubkeyVisitor<'_>,
    ) -> CommandResult {
        let Some(external) = self.external() else {
            return Ok(());
        };
        if size_hint.min(external.count) > MAX_NONBLOCKING_SCAN_SUBKEYS {
            txn.require_blocking_pool()?;
        }
        let with_prefix = |bound: Bound<Vec<u8>>| match bound {
            Bound::Included(row) => Bound::Included(external.key(&row).to_vec()),
            Bound::Excluded(row) => Bound::Excluded(external.key(&row).to_vec()),
            Bound::Unbounded => Bound::Unbounded,
        };
        txn.spend(2 * cost::ACCESS)?;
        let skip = external.prefix().len();
        let mut work = txn.meter.work;
        let may_block = txn.may_block;
        let done = txn.visit_subkeys(
            (with_prefix(start), with_prefix(end)),
            reverse,
            keys_only,
            |key, value| {
                let bytes = key.len() + value.len();
                work.spend(cost::ELEMENT + cost::bytes(bytes), may_block)?;
                visit(key.get(skip..).unwrap_or_default(), value)
            },
        );
        txn.meter.work = work;
        done
    }

    /// A copy of this collection's metadata under the key `to`. A paged collection becomes inline, because pages belong
    /// to the old key.
    fn with_key(&self, to: &[u8]) -> Box<Self> {
        let mut other = Box::new(self.clone());
        other.key = ShortBytes::from(to);
        other.pages = None;
        other.pointers = Pointers::default();
        if let Elements::Inline(table) = &mut other.rows {
            table.mark_all_new();
        }
        other
    }

    /// Returns the loaded collection under the key `to`, and updates the marker subkey or deletes the pages.
    pub fn renamed(&self, txn: &mut Transaction, to: &[u8]) -> Result<Box<Self>, CommandError> {
        self.pointers.delete(txn, &self.key)?;
        if let Some(pages) = &self.pages {
            pages.delete(txn)?;
        }
        let mut other = self.with_key(to);
        if let Elements::External(external) = &mut other.rows {
            let owner = external.owner.take().unwrap_or_else(|| self.key.to_vec());
            let mut marker = vec![0];
            if owner != to {
                marker[0] = 1;
                put_bytes(&mut marker, to);
                external.owner = Some(owner);
            }
            txn.put_subkey(external.prefix(), &marker)?;
        }
        Ok(other)
    }

    /// Copies the loaded collection from the namespace `from` to the key `to` in the selected database.
    pub fn copied(
        &self,
        txn: &mut Transaction,
        from: &ScopedNamespace,
        to: &[u8],
    ) -> Result<Box<Self>, CommandError> {
        let mut other = self.with_key(to);
        let Some(external) = self.external() else {
            return Ok(other);
        };
        txn.require_blocking_pool()?;
        let mut copy = External::new(to, txn.store().random(), None, external.count);
        copy.index.clone_from(&external.index);
        txn.put_subkey(copy.prefix(), &[0])?;
        other.rows = Elements::External(copy);
        other.write_in_chunks();
        // Copy all subkeys except the marker, whose suffix is empty. Every other suffix starts with a tag below 0xff.
        let all = (Bound::Excluded(Vec::new()), Bound::Excluded(vec![0xff]));
        let mut target = std::mem::replace(&mut txn.ns, from.clone());
        let copied = self.visit_paged(txn, all, false, |txn, row, value| {
            std::mem::swap(&mut txn.ns, &mut target);
            let written = other.put_subkey(txn, row, value);
            std::mem::swap(&mut txn.ns, &mut target);
            written.map(|()| true)
        });
        txn.ns = target;
        copied?;
        Ok(other)
    }
}

/// Fails if `found` is a string or a collection of another type. An unknown type is left to the decoder.
fn require_type(found: &KeyEntry, kind: Type) -> CommandResult {
    let stored = Type::of(&found.value);
    if found.is_typed && stored.is_none_or(|stored| stored == kind) {
        Ok(())
    } else {
        Err(WRONG_TYPE)
    }
}

/// Bounds of all keys that start with `prefix`.
pub fn prefix_bounds(prefix: &[u8]) -> Bounds {
    firn_store::range::bounds_of(prefix)
}

impl Transaction {
    /// Updates the pointers of a key that was read as `found`, and whose value is about to get another expiry.
    fn move_deadline(
        &mut self,
        key: &[u8],
        found: &KeyEntry,
        expiry: Option<Expiry>,
    ) -> CommandResult {
        let has_subkeys = found.is_typed && !matches!(*found.value, [_, INLINE_FORM, ..]);
        if has_subkeys && let Some(mut collection) = Collection::decode(key, found) {
            collection.expiry = expiry;
            collection.update_pointers(self)?;
        }
        Ok(())
    }

    /// Deletes a key that was read as `found`, including any subkeys.
    pub fn delete_found(&mut self, key: &[u8], found: &KeyEntry) -> CommandResult {
        if found.is_typed {
            Collection::of(key, found)?.delete(self)
        } else {
            self.delete(key)
        }
    }

    /// Deletes the destination of a `*STORE` command, after its result of `len` elements was computed: it may have been
    /// an input. Returns whether there is a result to store.
    pub fn clear_destination(&mut self, key: &[u8], len: u64) -> Result<bool, CommandError> {
        if let Some(old) = self.fetch_metadata(key)? {
            self.delete_found(key, &old)?;
            if len == 0 {
                self.event(notify::GENERIC, "del", key);
            }
        }
        Ok(len > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_metadata() {
        let mut inline = Collection::new(b"k", Type::Hash);
        if let Elements::Inline(table) = &mut inline.rows {
            table.push(b"f", b"\0v");
        }
        let mut external = Collection::new(b"k", Type::List);
        external.meta.push(9);
        external.rows = Elements::External(External::new(b"k", 0x0102, Some(b"o".to_vec()), 300));
        let mut indexed = Collection::new(b"k", Type::SortedSet);
        indexed.rows = Elements::External(External::new(b"k", 0x0102, None, 300));
        let index = RankIndex::decode(&mut Reader::new(b"\x05\0\0\x01s"));
        indexed.replace_index(index);
        indexed.count_subkey(b"sa", 1);
        for (one, bytes) in [
            (
                indexed,
                &b"\x04\x02\x02\x01\0\0\0\0\0\0\0\xad\x02\0\x05\0\x04\x02\x02sa\x03sa\0"[..],
            ),
            (inline, b"\x01\0\0\x01\x01\x02f\0v"),
            (
                external,
                b"\x02\x01\x02\x01\0\0\0\0\0\0\x01\x01o\xac\x02\x01\x09",
            ),
        ] {
            assert_eq!(one.encode(), bytes);
            let found = |bytes: &[u8]| KeyEntry {
                value: Bytes::Written(bytes.to_vec()),
                is_typed: true,
                expiry: None,
                version: 1,
            };
            assert_eq!(
                Collection::decode(b"k", &found(bytes)).map(|c| c.encode()),
                Some(bytes.to_vec())
            );
            for cut in 0..bytes.len() {
                assert!(Collection::decode(b"k", &found(&bytes[..cut])).is_none());
            }
        }
    }
}
