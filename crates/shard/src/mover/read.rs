//! Chooses the bounds of a piece, and reads its keys and subkeys as batches for the target. All of it blocks.
//!
//! A batch has the engine's format, with the namespace IDs [`KEYS`], [`SUBKEYS`] and [`RESULTS`]. Expiry times are
//! absolute, in the target's time. A collection keeps the key under which its subkeys are stored, so they keep their
//! lengths, and only its ID changes. A paged collection is small, and travels inline.
//! The TTL index is ordered by time, so a hash's entries are not copied but derived from its fields.

use std::ops::Bound;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::text::percent_encode;
use firn_common::Span;
use firn_engine::key::NamespaceId;
use firn_engine::{Db, Namespace, Scan, ScanOptions, SeqNo, Snapshot, WriteBatch, formats};
use firn_kv::storage::field::with_expiry;
use firn_kv::storage::hash::{self, expiry_of};
use firn_kv::storage::{Collection, Elements, read_prefix, transfer, ttl_index};
use firn_replica::planted::{self, Bug};
use firn_replica::shard::{ShardView, results};
use firn_store::Store;
use firn_store::backend::{find_namespace, read_error};
use firn_store::error::{Error, Result};
use firn_store::idempotency::{StoredResult, WrittenVersions};
use firn_store::store::system::subkey_namespace_name;

use crate::catalog::jobs::MoveProgress;

/// Stands for the piece's namespace in a batch.
pub(super) const KEYS: NamespaceId = NamespaceId(1);
/// Stands for the namespace of its subkeys.
pub(super) const SUBKEYS: NamespaceId = NamespaceId(2);
/// Stands for the namespace of [results]. From format version 9.
pub(super) const RESULTS: NamespaceId = NamespaceId(3);

/// The size of a key with its value and its subkeys.
pub(crate) struct KeySize {
    pub(crate) bytes: u64,
    /// The part of `bytes` that was read. The rest is an estimate.
    pub(crate) read_bytes: u64,
    /// Whether the key is a collection above `shards.largest_move`, or a damaged one.
    pub(crate) is_stuck: bool,
}

/// A namespace and its subkeys in a snapshot.
pub(crate) struct Source {
    pub(super) db: Db,
    pub(super) snapshot: Snapshot,
    pub(super) keys: Namespace,
    subkeys: Option<Namespace>,
    /// The setting `shards.largest_move`.
    pub(super) largest_move: u64,
}

/// The keys that move next.
#[derive(Debug)]
pub(super) struct NextPiece {
    pub(super) span: Span,
    /// The piece's only key, if that is a large collection that must be [staged](super::stage) first.
    pub(super) large_key: Option<Vec<u8>>,
}

/// A collection whose subkeys the target already has.
#[derive(Debug)]
pub(super) struct Sealed {
    pub(super) key: Vec<u8>,
    /// Its ID in the target.
    pub(super) id: u64,
    /// The TTL index entries of its fields.
    pub(super) index: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Source {
    pub(super) fn new(view: ShardView, keys: Namespace, largest_move: u64) -> Result<Self> {
        Ok(Self {
            subkeys: find_namespace(&view.db, &subkey_namespace_name(keys.id().0))?,
            db: view.db,
            snapshot: view.snapshot,
            keys,
            largest_move,
        })
    }

    /// Like [`Source::new`], for a view that stays in use.
    pub(crate) fn within(view: &ShardView, keys: Namespace, largest_move: u64) -> Result<Self> {
        let db = view.db.clone();
        let snapshot = view.snapshot.clone();
        let state = view.state.clone();
        Self::new(
            ShardView {
                db,
                snapshot,
                state,
            },
            keys,
            largest_move,
        )
    }

    pub(crate) fn scan_keys(&self, span: &Span) -> Result<Scan> {
        let scan = self.snapshot.scan(&self.keys, span.scan_options());
        scan.map_err(read_error)
    }

    /// Scans the results whose positions are in `span`, if the store has any.
    fn scan_results(&self, span: &Span) -> Result<Option<Scan>> {
        // Ignore the results in an older format version. The cluster may have some from its time as a standalone
        // server, but the other shards may not know this kind of row.
        if self.db.format_level() < formats::RECEIPTS {
            return Ok(None);
        }
        let Some(rows) = find_namespace(&self.db, results::NAMESPACE)? else {
            return Ok(None);
        };
        let options = results::rows_within(self.keys.name(), span).scan_options();
        self.snapshot
            .scan(&rows, options)
            .map(Some)
            .map_err(read_error)
    }

    /// Shortens a piece so that it has about `bytes` of stored results of idempotent requests. A key that is written
    /// often has many of them.
    pub(super) fn limit_results(&self, mut piece: NextPiece, bytes: u64) -> Result<NextPiece> {
        let Some(mut rows) = self.scan_results(&piece.span)? else {
            return Ok(piece);
        };
        let mut total = 0;
        while rows.next().map_err(read_error)? {
            if total > bytes
                && let Some((_, position)) = results::position_of(rows.key())
            {
                piece.span.end = Some(position.to_vec());
                piece.large_key.take_if(|key| !piece.span.contains(key));
                break;
            }
            total += size_at(&rows);
        }
        Ok(piece)
    }

    /// The namespace of the subkeys, which exists if there is an external collection at `key`.
    pub(super) fn subkeys_of(&self, key: &[u8]) -> Result<&Namespace> {
        self.subkeys.as_ref().ok_or_else(|| damaged(key))
    }

    /// The collection at `key`, if there is one.
    pub(super) fn collection(&self, key: &[u8]) -> Result<Option<Collection>> {
        let entry = self.snapshot.get_entry(&self.keys, key);
        let entry = entry.map_err(read_error)?;
        let Some(entry) = entry.filter(|entry| entry.value.is_typed()) else {
            return Ok(None);
        };
        let collection = Collection::from_metadata(key, &entry.value);
        let mut collection = collection.ok_or_else(|| damaged(key))?;
        self.inline_pages(&mut collection)?;
        Ok(Some(collection))
    }

    /// Reads the pages of a collection that has any, and makes it inline.
    fn inline_pages(&self, collection: &mut Collection) -> Result<()> {
        if !collection.has_unread_pages() {
            return Ok(());
        }
        let subkeys = self.subkeys_of(&collection.key)?;
        let read = |subkey: &[u8]| {
            let entry = self.snapshot.get_entry(subkeys, subkey);
            entry.map(|entry| Some(entry?.value)).map_err(read_error)
        };
        if collection.inline_pages(read)? {
            Ok(())
        } else {
            Err(damaged(&collection.key))
        }
    }

    /// Scans the marker and the other subkeys with this prefix.
    fn scan_subkeys(&self, key: &[u8], prefix: &[u8]) -> Result<Scan> {
        let subkeys = self.subkeys_of(key)?;
        let options = ScanOptions {
            start: Bound::Included(prefix.to_vec()),
            end: Bound::Excluded(prefix_end(prefix)),
            ..ScanOptions::all()
        };
        self.snapshot.scan(subkeys, options).map_err(read_error)
    }

    /// The size of the subkeys of the key at `keys`. Stops counting above `limit`.
    fn subkey_bytes(&self, keys: &Scan, limit: u64) -> Result<u64> {
        let Some(mut collection) = collection_at(keys)? else {
            return Ok(0);
        };
        if collection.has_unread_pages() {
            self.inline_pages(&mut collection)?;
            // A paged collection moves as one entry, so it never counts as too large to move.
            let bytes = collection.metadata().len() as u64;
            return Ok(bytes.min(self.largest_move));
        }
        let Some(prefix) = collection.subkey_prefix() else {
            return Ok(0);
        };
        let mut subkeys = self.scan_subkeys(keys.key(), prefix)?;
        let mut bytes = 0;
        while bytes <= limit && subkeys.next().map_err(read_error)? {
            bytes += size_at(&subkeys);
        }
        Ok(bytes)
    }

    /// The size of the key at `keys`. Beyond `largest_move`, a collection is estimated by its size on disk.
    pub(crate) fn measure(&self, keys: &Scan) -> Result<KeySize> {
        let (counted, is_stuck) = match self.subkey_bytes(keys, self.largest_move) {
            Ok(bytes) => (bytes, bytes > self.largest_move),
            Err(error) if error.code == Code::Corruption => (0, true),
            Err(error) => return Err(error),
        };
        let on_disk = || {
            let collection = collection_at(keys).ok()??;
            let subkeys = self.subkeys.as_ref()?;
            let start = collection.subkey_prefix()?;
            let end = prefix_end(start);
            self.db
                .approximate_size(subkeys, Some(start), Some(&end))
                .ok()
        };
        let estimated = is_stuck.then(on_disk).flatten().unwrap_or(0);
        Ok(KeySize {
            bytes: size_at(keys) + counted.max(estimated),
            read_bytes: size_at(keys) + counted,
            is_stuck,
        })
    }

    /// Chooses the next piece: the start of `span`, with up to `bytes` of data but at least one key. If `span` has no
    /// keys, the piece is all of it. `staged` is a key that is known to be a large collection.
    ///
    /// # Errors
    /// `corruption` if the first key cannot be read.
    pub(super) fn first_piece(
        &self,
        span: &Span,
        bytes: u64,
        staged: Option<&[u8]>,
    ) -> Result<NextPiece> {
        let mut keys = self.scan_keys(span)?;
        let mut piece = NextPiece {
            span: span.clone(),
            large_key: None,
        };
        let mut total = 0;
        if !keys.next().map_err(read_error)? {
            return Ok(piece);
        }
        let is_staged = staged == Some(keys.key());
        if !is_staged {
            total = self.subkey_bytes(&keys, self.largest_move)?;
        }
        if is_staged || total > self.largest_move {
            piece.large_key = Some(keys.key().to_vec());
        }
        total += size_at(&keys);
        while keys.next().map_err(read_error)? {
            total += size_at(&keys);
            if piece.large_key.is_none() && total <= bytes && staged != Some(keys.key()) {
                let limit = (bytes - total).min(self.largest_move);
                // A key that cannot be read ends this piece. Its error is reported when it is the first key of the next
                // one.
                if let Ok(more) = self.subkey_bytes(&keys, limit)
                    && more <= limit
                {
                    total += more;
                    continue;
                }
            }
            piece.span.end = Some(keys.key().to_vec());
            break;
        }
        Ok(piece)
    }
}

/// The end of the subkeys with this prefix. Every suffix starts with a tag below 0xff.
pub(super) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    [prefix, &[0xff]].concat()
}

/// The error for a collection that has become large since its piece was chosen. The next attempt stages it.
fn outgrown(key: &[u8]) -> Error {
    let key = show(key);
    let detail = format!("the collection {key} has grown beyond shards.largest_move");
    Error::new(Code::KeyLocked, detail)
}

/// A key for a message.
pub(super) fn show(key: &[u8]) -> String {
    const MAX_SHOWN_BYTES: usize = 256;
    match key.get(..MAX_SHOWN_BYTES) {
        Some(start) => format!("\"{}...\"", percent_encode(start, true)),
        None => format!("\"{}\"", percent_encode(key, true)),
    }
}

fn damaged(key: &[u8]) -> Error {
    let key = show(key);
    let detail =
        format!("the collection {key} cannot be read; verify the store, or delete the key");
    Error::new(Code::Corruption, detail)
}

fn size_at(scan: &Scan) -> u64 {
    (scan.key().len() + scan.value().len()) as u64
}

/// The collection at the position of `keys`, if moving it takes more than copying that entry.
#[inline]
fn collection_at(keys: &Scan) -> Result<Option<Collection>> {
    if !keys.is_typed() || transfer::is_self_contained(keys.value()) {
        return Ok(None);
    }
    let collection = Collection::from_metadata(keys.key(), keys.value());
    collection.map(Some).ok_or_else(|| damaged(keys.key()))
}

/// An external collection whose subkeys are being read.
struct OpenCollection {
    /// The collection, with the new ID that it has in the target.
    collection: Collection,
    expires_at_ms: Option<u64>,
    subkeys: Scan,
    bytes: u64,
}

/// Reads a piece of any size with bounded memory.
pub(super) struct PieceReader {
    source: Source,
    span: Span,
    /// How far the target's time is ahead of this shard's, in milliseconds.
    shift_ms: i64,
    keys: Option<Scan>,
    /// The scan of the stored results of idempotent requests. Set once all keys have been read.
    results: Option<Scan>,
    open: Option<OpenCollection>,
    sealed: Option<Sealed>,
    /// The TTL index entries that follow the metadata of the sealed collection.
    index: Vec<(Vec<u8>, Vec<u8>)>,
    batch: WriteBatch,
    /// What has been read so far.
    pub(super) read: MoveProgress,
    /// Nothing that has been read so far expires before this time, in Unix milliseconds of the source.
    pub(super) first_deadline_ms: u64,
    /// Whether the last batch has been returned.
    pub(super) is_at_end: bool,
}

impl PieceReader {
    pub(super) fn new(source: Source, span: Span, shift_ms: i64, sealed: Option<Sealed>) -> Self {
        Self {
            source,
            span,
            shift_ms,
            keys: None,
            results: None,
            open: None,
            sealed,
            index: Vec::new(),
            batch: WriteBatch::new(),
            read: MoveProgress::default(),
            first_deadline_ms: u64::MAX,
            is_at_end: false,
        }
    }

    /// The next batch, which ends with the first entry that reaches `bytes`. `None` if it would be empty.
    pub(super) fn next_batch(&mut self, store: &Store, bytes: usize) -> Result<Option<Bytes>> {
        let mut keys = match self.keys.take() {
            Some(keys) => keys,
            None => self.source.scan_keys(&self.span)?,
        };
        self.batch.clear();
        while !self.is_at_end && (self.batch.is_empty() || self.batch.encoded_len() < bytes) {
            if self.open.is_some() {
                self.add_subkey()?;
            } else if let Some((subkey, value)) = self.index.pop() {
                self.batch.put(SUBKEYS, &subkey, &value)?;
            } else if self.results.is_some() {
                self.add_result()?;
            } else if keys.next().map_err(read_error)? {
                self.add_key(store, &keys)?;
            } else {
                self.results = self.source.scan_results(&self.span)?;
                self.is_at_end = self.results.is_none();
            }
        }
        self.keys = Some(keys);
        let has_writes = !self.batch.is_empty();
        Ok(has_writes.then(|| Bytes::copy_from_slice(self.batch.seal(SeqNo::ZERO))))
    }

    fn add_key(&mut self, store: &Store, keys: &Scan) -> Result<()> {
        let key = keys.key();
        let value = keys.value();
        let expires_at_ms = keys
            .expires_at_ms()
            .map(|at_ms| at_ms.saturating_add_signed(self.shift_ms));
        if let Some(at_ms) = keys.expires_at_ms() {
            self.first_deadline_ms = self.first_deadline_ms.min(at_ms);
        }
        self.read.keys += 1;
        self.read.bytes += size_at(keys);
        let Some(mut collection) = collection_at(keys)? else {
            match expires_at_ms {
                at if keys.is_typed() => {
                    self.batch
                        .put_typed(KEYS, key, value, at.map(|at| (None, at)))
                }
                Some(at) => self.batch.put_expiring(KEYS, key, value, at),
                None => self.batch.put(KEYS, key, value),
            }?;
            return Ok(());
        };
        if collection.has_expiring_fields() {
            self.first_deadline_ms = 0;
        }
        self.source.inline_pages(&mut collection)?;
        let Some(prefix) = collection.subkey_prefix() else {
            if let Elements::Inline(table) = &mut collection.rows {
                for index in 0..table.len() {
                    if let Some(shifted) = shift_field(table.value(index), self.shift_ms) {
                        table.set_value(index, &shifted);
                    }
                }
            }
            put_metadata(&mut self.batch, &collection, expires_at_ms)?;
            if let Elements::Inline(table) = &collection.rows {
                for (field, stored) in table.iter() {
                    index_field(&mut self.batch, key, field, stored)?;
                }
            }
            return Ok(());
        };
        if let Some(sealed) = self.sealed.take_if(|sealed| sealed.key == key) {
            collection.change_id(sealed.id);
            self.index = sealed.index;
            return put_metadata(&mut self.batch, &collection, expires_at_ms);
        }
        let subkeys = self.source.scan_subkeys(key, prefix)?;
        let is_skipped = planted::is(Bug::RowsByKeyRange)
            && read_prefix(prefix).is_some_and(|(owner, ..)| !self.span.contains(&owner));
        if !planted::is(Bug::RowsUnderOldId) {
            collection.change_id(store.random());
        }
        if !planted::is(Bug::RowsBeforeHead) {
            put_metadata(&mut self.batch, &collection, expires_at_ms)?;
        }
        self.open = (!is_skipped).then_some(OpenCollection {
            collection,
            expires_at_ms,
            subkeys,
            bytes: 0,
        });
        Ok(())
    }

    fn add_result(&mut self) -> Result<()> {
        let Some(rows) = &mut self.results else {
            return Ok(());
        };
        if !rows.next().map_err(read_error)? {
            self.is_at_end = true;
            return Ok(());
        }
        self.read.bytes += size_at(rows);
        // A result may store its versions relative to that of its own row. The row gets another version in the target,
        // so make them absolute.
        let mut result = StoredResult::decode(rows.value())?;
        result.versions = WrittenVersions::exactly(&result.versions.resolve(rows.version().0));
        let at_ms = rows.expires_at_ms().unwrap_or_default();
        let at_ms = at_ms.saturating_add_signed(self.shift_ms);
        self.batch
            .put_expiring(RESULTS, rows.key(), &result.encode(), at_ms)?;
        Ok(())
    }

    fn add_subkey(&mut self) -> Result<()> {
        let Some(open) = &mut self.open else {
            return Ok(());
        };
        let collection = &open.collection;
        let subkeys = &mut open.subkeys;
        if !subkeys.next().map_err(read_error)? {
            if planted::is(Bug::RowsBeforeHead) {
                put_metadata(&mut self.batch, collection, open.expires_at_ms)?;
            }
            self.read.bytes += open.bytes;
            self.open = None;
            return Ok(());
        }
        open.bytes += size_at(subkeys);
        // The collection may have grown after the bounds of the piece were chosen.
        if open.bytes > self.source.largest_move {
            return Err(outgrown(&collection.key));
        }
        let prefix = collection.subkey_prefix().unwrap_or_default();
        let suffix = &subkeys.key()[prefix.len()..];
        let value = subkeys.value();
        let subkey = [prefix, suffix].concat();
        let field = hash::read_row(suffix, value).filter(|_| collection.has_expiring_fields());
        let Some((name, stored)) = field else {
            self.batch.put(SUBKEYS, &subkey, value)?;
            return Ok(());
        };
        // If the field's name is long, the subkey's value starts with that name. Keep this part unchanged.
        let head = &value[..value.len() - stored.len()];
        let shifted = shift_field(stored, self.shift_ms);
        let stored = shifted.as_deref().unwrap_or(stored);
        self.batch.put(SUBKEYS, &subkey, &[head, stored].concat())?;
        index_field(&mut self.batch, &collection.key, name, stored)
    }
}

fn put_metadata(batch: &mut WriteBatch, collection: &Collection, at_ms: Option<u64>) -> Result<()> {
    let expiry = at_ms.map(|at_ms| (None, at_ms));
    batch.put_typed(KEYS, &collection.key, &collection.metadata(), expiry)?;
    Ok(())
}

/// The stored value of a hash's field, with its expiry shifted by `by_ms`. `None` if the value does not change.
pub(super) fn shift_field(stored: &[u8], by_ms: i64) -> Option<Vec<u8>> {
    let at_ms = expiry_of(stored).filter(|_| by_ms != 0)?;
    Some(with_expiry(stored, at_ms.saturating_add_signed(by_ms)))
}

/// Adds the TTL index entry of a hash's field, if the field expires.
fn index_field(batch: &mut WriteBatch, key: &[u8], field: &[u8], stored: &[u8]) -> Result<()> {
    if let Some(at_ms) = expiry_of(stored) {
        let (subkey, value) = ttl_index::row(key, field, at_ms);
        batch.put(SUBKEYS, &subkey, &value)?;
    }
    Ok(())
}
