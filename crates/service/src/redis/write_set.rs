//! The write set and read cache of a transaction.
//!
//! Commands see the transaction's own writes. Reads are repeatable: a later command gets the same value, and the final
//! batch is conditional on it ([`crate::redis::context`]).
//!
//! While a savepoint is open, each write adds a record to an undo log. A rollback therefore costs as much as the writes
//! that it undoes, whatever the size of the transaction. Reads are never undone.

use std::collections::BTreeMap;

use firn_engine::{Entry, Value};

use crate::expiry::Expiry;
use crate::range::{Bounds, EntryRef, PendingEntry};
use crate::store::ScopedNamespace;

/// A value that a transaction has written and not submitted.
#[derive(Clone, Debug)]
pub(crate) struct PendingWrite {
    /// The value; `None`: deleted.
    pub(crate) value: Option<Vec<u8>>,
    /// Whether it is a collection.
    pub(crate) is_typed: bool,
    /// When it expires.
    pub(crate) expiry: Option<Expiry>,
}

/// The entry that a read found under a key.
#[derive(Clone, Debug)]
pub struct KeyEntry {
    /// Its value.
    pub value: Bytes,
    /// Whether the value is a collection rather than a string.
    pub is_typed: bool,
    /// When it expires.
    pub expiry: Option<Expiry>,
    /// Its version; 0 if a transaction has written it and not yet submitted.
    pub version: u64,
}

/// A value from the engine, or from a transaction.
#[derive(Clone, Debug)]
pub enum Bytes {
    /// Read from the engine.
    Stored(Value),
    /// Written by the transaction.
    Written(Vec<u8>),
}

impl std::ops::Deref for Bytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Stored(value) => value,
            Self::Written(bytes) => bytes,
        }
    }
}

impl Bytes {
    /// Converts to a `Vec`, copying only if necessary.
    pub fn into_vec(self) -> Vec<u8> {
        match self {
            Self::Stored(value) => value.into_vec(),
            Self::Written(bytes) => bytes,
        }
    }
}

impl From<Entry> for KeyEntry {
    #[inline]
    fn from(entry: Entry) -> Self {
        Self {
            is_typed: entry.value.is_typed(),
            value: Bytes::Stored(entry.value),
            expiry: entry.expires_at_ms.map(Expiry::at),
            version: entry.version.0,
        }
    }
}

impl PendingWrite {
    pub(crate) const DELETED: Self = Self {
        value: None,
        is_typed: false,
        expiry: None,
    };

    fn is_live(&self, now_ms: u64) -> bool {
        self.value.is_some() && self.expiry.is_none_or(|expiry| expiry.at_ms > now_ms)
    }

    fn entry<'s>(&'s self, key: &'s [u8], now_ms: u64) -> Option<EntryRef<'s>> {
        self.is_live(now_ms).then_some(EntryRef {
            key,
            value: self.value.as_deref(),
            is_typed: self.is_typed,
            kind: None,
            version: 0,
            expires_at_ms: self.expiry.map(|expiry| expiry.at_ms),
        })
    }

    fn found(&self, now_ms: u64) -> Option<KeyEntry> {
        let value = self.value.as_ref().filter(|_| self.is_live(now_ms))?;
        Some(KeyEntry {
            value: Bytes::Written(value.clone()),
            is_typed: self.is_typed,
            expiry: self.expiry,
            version: 0,
        })
    }
}

/// A transaction's reads and writes in one namespace.
#[derive(Clone, Debug)]
pub(crate) struct NamespaceWrites {
    pub(crate) place: ScopedNamespace,
    /// Whether the namespace was flushed before the writes in `slots`.
    pub(crate) is_emptied: bool,
    pub(crate) slots: BTreeMap<Vec<u8>, PendingWrite>,
    /// Ranges that were deleted before the writes in `slots`.
    pub(crate) deleted_ranges: Vec<(Vec<u8>, Vec<u8>)>,
    read: BTreeMap<Vec<u8>, Option<KeyEntry>>,
}

impl NamespaceWrites {
    fn is_gone(&self, key: &[u8]) -> bool {
        let mut gone = self.deleted_ranges.iter();
        gone.any(|(start, end)| start.as_slice() <= key && key < end.as_slice())
    }
}

/// Undo record for one change of a [`NamespaceWrites`].
#[derive(Clone, Debug)]
enum Undo {
    /// Give a key its previous slot; `None`: the transaction had not written the key.
    Slot(Vec<u8>, Option<PendingWrite>),
    /// Forget the most recently deleted range.
    Range,
    /// Restore the writes that emptying the namespace discarded.
    Empty {
        was_emptied: bool,
        slots: BTreeMap<Vec<u8>, PendingWrite>,
        gone: Vec<(Vec<u8>, Vec<u8>)>,
    },
}

/// A state of an [`WriteSet`] that it can return to.
#[derive(Debug)]
pub(crate) struct Savepoint {
    undo_len: usize,
    bytes: usize,
}

/// The write set of a transaction, and the values that it has read.
#[derive(Clone, Debug, Default)]
pub struct WriteSet {
    pub(crate) spaces: Vec<NamespaceWrites>,
    /// Bytes that were written.
    pub(crate) bytes: usize,
    /// Changes since the outermost open savepoint, oldest first, each with its index in `spaces`.
    undo: Vec<(usize, Undo)>,
    /// Open savepoints: one for a command, two for a command of a script inside `MULTI`.
    savepoints: usize,
}

impl WriteSet {
    /// Opens a savepoint. Savepoints end in reverse order, by [`WriteSet::release`] or [`WriteSet::rollback`].
    pub(crate) fn savepoint(&mut self) -> Savepoint {
        self.savepoints += 1;
        Savepoint {
            undo_len: self.undo.len(),
            bytes: self.bytes,
        }
    }

    /// Ends a savepoint and keeps its writes. An enclosing savepoint can still undo them.
    pub(crate) fn release(&mut self, _: Savepoint) {
        self.savepoints -= 1;
        if self.savepoints == 0 {
            self.undo.clear();
        }
    }

    /// Ends a savepoint and undoes its writes.
    pub(crate) fn rollback(&mut self, savepoint: Savepoint) {
        for (at, undo) in self.undo.drain(savepoint.undo_len..).rev() {
            let space = &mut self.spaces[at];
            match undo {
                Undo::Slot(key, Some(slot)) => drop(space.slots.insert(key, slot)),
                Undo::Slot(key, None) => drop(space.slots.remove(&key)),
                Undo::Range => drop(space.deleted_ranges.pop()),
                Undo::Empty {
                    was_emptied,
                    slots,
                    gone,
                } => {
                    (space.is_emptied, space.slots, space.deleted_ranges) =
                        (was_emptied, slots, gone)
                }
            }
        }
        self.bytes = savepoint.bytes;
        self.release(savepoint);
    }

    fn record(&mut self, space: usize, undo: impl FnOnce() -> Undo) {
        if self.savepoints > 0 {
            self.undo.push((space, undo()));
        }
    }

    pub(crate) fn space(&self, id: u32) -> Option<&NamespaceWrites> {
        self.spaces.iter().find(|space| space.place.id() == id)
    }

    /// The index of a namespace in `spaces`, to which it is added if necessary.
    fn index_of(&mut self, place: &ScopedNamespace) -> usize {
        let known = self.spaces.iter().position(|s| s.place.id() == place.id());
        known.unwrap_or_else(|| {
            self.spaces.push(NamespaceWrites {
                place: place.clone(),
                is_emptied: false,
                slots: BTreeMap::new(),
                deleted_ranges: Vec::new(),
                read: BTreeMap::new(),
            });
            self.spaces.len() - 1
        })
    }

    /// Whether the namespace was emptied.
    pub(crate) fn is_emptied(&self, id: u32) -> bool {
        self.space(id).is_some_and(|space| space.is_emptied)
    }

    /// Looks up a key. `Some(None)` means that it is absent, `None` that the caller must read it from the store.
    pub(crate) fn get(&self, id: u32, key: &[u8], now_ms: u64) -> Option<Option<KeyEntry>> {
        let space = self.space(id)?;
        if let Some(slot) = space.slots.get(key) {
            return Some(slot.found(now_ms));
        }
        if space.is_emptied || space.is_gone(key) {
            return Some(None);
        }
        space.read.get(key).cloned()
    }

    /// Whether a range delete of the transaction covers `key`.
    pub(crate) fn is_range_deleted(&self, id: u32, key: &[u8]) -> bool {
        self.space(id).is_some_and(|space| space.is_gone(key))
    }

    /// Caches the result of a read.
    pub(crate) fn record_read(
        &mut self,
        place: &ScopedNamespace,
        key: &[u8],
        found: &Option<KeyEntry>,
    ) {
        let at = self.index_of(place);
        self.spaces[at].read.insert(key.to_vec(), found.clone());
    }

    /// The transaction's writes within a range, in key order.
    pub(crate) fn within(&self, id: u32, range: &Bounds, now_ms: u64) -> Vec<PendingEntry<'_>> {
        let Some(space) = self.space(id) else {
            return Vec::new();
        };
        if crate::range::is_empty(range) {
            return Vec::new();
        }
        let own = space.slots.range::<Vec<u8>, _>(range.clone());
        own.map(|(key, slot)| (key.as_slice(), slot.entry(key, now_ms)))
            .collect()
    }

    /// Records a write.
    pub(crate) fn insert(&mut self, place: &ScopedNamespace, key: &[u8], slot: PendingWrite) {
        self.bytes += key.len() + slot.value.as_ref().map_or(0, Vec::len);
        let at = self.index_of(place);
        let previous = self.spaces[at].slots.insert(key.to_vec(), slot);
        self.record(at, || Undo::Slot(key.to_vec(), previous));
    }

    /// Records that all keys of a namespace were deleted.
    pub(crate) fn flush(&mut self, place: &ScopedNamespace) {
        let at = self.index_of(place);
        let space = &mut self.spaces[at];
        let undo = Undo::Empty {
            was_emptied: std::mem::replace(&mut space.is_emptied, true),
            slots: std::mem::take(&mut space.slots),
            gone: std::mem::take(&mut space.deleted_ranges),
        };
        self.record(at, || undo);
    }

    /// Records a range delete.
    pub(crate) fn remove_range(&mut self, place: &ScopedNamespace, start: Vec<u8>, end: Vec<u8>) {
        let at = self.index_of(place);
        let written = self.spaces[at].slots.range(start.clone()..end.clone());
        let written: Vec<Vec<u8>> = written.map(|(key, _)| key.clone()).collect();
        for key in written {
            let previous = self.spaces[at].slots.remove(&key);
            self.record(at, || Undo::Slot(key, previous));
        }
        self.spaces[at].deleted_ranges.push((start, end));
        self.record(at, || Undo::Range);
    }
}
