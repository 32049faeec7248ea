//! The pending writes and cached reads of an attempt.
//!
//! What an attempt has written does not expire during the attempt.
//!
//! A step sees the writes of earlier steps and its own. Within a step, the last write of a key replaces earlier ones;
//! `emit` then moves the step's writes to the batch. Reads of whole values are repeatable. A read of a part is not
//! cached: if a second one finds another version, the batch has two conditions that cannot both hold.
//!
//! While a savepoint is open, each write adds a record to an undo log. A rollback therefore costs as much as the writes
//! that it undoes, whatever the size of the transaction. Reads are never undone.
//!
//! Keys and written values are copied into two buffers that the next attempt reuses, and a hash table finds the keys.
//! So a write allocates nothing. Keys are put in order only in a namespace that the attempt scans.

mod compact;
mod emit;
mod entry;
mod ranges;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::{Bound, Range};
use std::sync::{LazyLock, OnceLock};

use emit::LastMetadata;
pub use entry::{Bytes, KeyEntry, KeyPart};
use hashbrown::HashTable;
use ranges::DeletedRanges;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::access::Scope;
use crate::backend::ScopedNamespace;
use crate::expiry::Expiry;
use crate::range::{Bounds, EntryRef, PendingWrites};

/// The capacity of the key buffer and of the value buffer that is kept for the next attempt, in bytes.
const KEPT_BUFFER_BYTES: usize = 256 << 10;
/// The next attempt reuses a hash table of up to this many keys. Clearing a larger one takes too long.
const KEPT_KEYS: usize = 1_024;

/// Seed of the key hashes, so that clients cannot choose keys that collide.
static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

/// What a written value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A string, or a subkey.
    Plain,
    /// A segmented string or a JSON document. Watches report every version of it, so a later step never replaces it in
    /// the batch.
    Content,
    /// The metadata of a collection. The next step of the same job may replace it in the batch.
    Collection,
}

/// A write of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct PendingWrite<'a> {
    /// The value; `None`: deleted.
    pub value: Option<&'a [u8]>,
    /// What the value is.
    pub kind: ValueKind,
    /// When it expires.
    pub expiry: Option<Expiry>,
}

impl<'a> PendingWrite<'a> {
    /// A delete.
    pub const DELETED: Self = Self {
        value: None,
        kind: ValueKind::Plain,
        expiry: None,
    };

    /// A plain value that does not expire.
    #[inline]
    pub fn plain(value: &'a [u8]) -> Self {
        Self {
            value: Some(value),
            ..Self::DELETED
        }
    }
}

/// A [`PendingWrite`] whose value is in [`WriteSet::values`].
#[derive(Clone, Debug)]
struct Write {
    value: Option<Range<usize>>,
    kind: ValueKind,
    expiry: Option<Expiry>,
}

impl Write {
    const DELETED: Self = Self {
        value: None,
        kind: ValueKind::Plain,
        expiry: None,
    };

    /// The value, unless it is deleted.
    #[inline]
    fn value_in<'v>(&self, values: &'v [u8]) -> Option<&'v [u8]> {
        Some(&values[self.value.clone()?])
    }

    fn is_typed(&self) -> bool {
        self.kind != ValueKind::Plain
    }
}

/// What an attempt knows about a key.
#[derive(Debug)]
enum State {
    /// Nothing, because its only write was rolled back.
    Unknown,
    Read(Option<KeyEntry>),
    /// Only a part of the value was read, so nothing is cached. The number is the version that is in the read set.
    ReadPart(u64),
    /// Written by the running step.
    Dirty(Write),
    /// Written, and in the batch or covered by a range delete.
    Clean(Write),
    /// A string that is in the batch. Its bytes are shared with its request.
    Shared(bytes::Bytes, Option<Expiry>),
}

#[derive(Debug)]
struct Slot {
    /// Index into [`WriteSet::namespaces`].
    space: usize,
    /// Position in [`WriteSet::keys`].
    key: Range<usize>,
    hash: u64,
    state: State,
}

/// The keys and deleted ranges of one namespace.
#[derive(Debug)]
struct NamespaceWrites {
    id: u32,
    /// A handle with all permissions. The steps have different callers, so each write is checked before it gets here.
    namespace: ScopedNamespace,
    is_system: bool,
    /// Indexes into [`WriteSet::slots`], by key. Built by the first scan or range delete, and then kept up to date.
    ordered: OnceLock<BTreeMap<Box<[u8]>, usize>>,
    deleted: DeletedRanges,
}

#[derive(Debug)]
enum Undo {
    /// Give a slot its previous state.
    Slot(usize, State),
    /// Forget the last range delete of the namespace with this index.
    Range(usize),
}

/// A state of a [`WriteSet`] that it can return to.
#[derive(Debug)]
pub struct Savepoint {
    bytes: usize,
}

/// The lengths of the undo log and of the values when a savepoint was opened.
#[derive(Clone, Copy, Debug, Default)]
struct Lengths {
    undo: usize,
    values: usize,
}

/// The writes of an attempt, and the values that it has read.
#[derive(Debug, Default)]
pub struct WriteSet {
    namespaces: Vec<NamespaceWrites>,
    slots: Vec<Slot>,
    /// Indexes into `slots`, by the hash of the namespace and the key.
    index: HashTable<usize>,
    /// The keys of all slots.
    keys: Vec<u8>,
    /// All values that were written and not rolled back, including some that were overwritten.
    values: Vec<u8>,
    /// The slots that the running step has written. It may also list slots that were rolled back.
    dirty: Vec<usize>,
    /// The slots of users' keys that were emitted and not yet taken by `take_changed`.
    changed: Vec<usize>,
    /// Bytes that the running step has written, without those that it has overwritten.
    pub bytes: usize,
    /// An estimate of the bytes that overwritten values and their undo records still occupy.
    overwritten_bytes: usize,
    /// Changes since the outermost open savepoint, oldest first.
    undo: Vec<Undo>,
    savepoints: Vec<Lengths>,
    last_metadata: Option<LastMetadata>,
    /// The number of reads whose result cannot expire: the key was absent or had no expiry.
    pub(super) lasting_reads: usize,
    /// The earliest expiry among the keys that were read, in Unix milliseconds.
    pub(super) first_expiry_ms: Option<u64>,
}

#[inline]
fn hash_of(space: usize, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, SEED.wrapping_add(space as u64))
}

impl WriteSet {
    /// Forgets everything, and keeps the memory that a usual attempt needs.
    pub(super) fn clear(&mut self) {
        self.namespaces.clear();
        self.slots.clear();
        if self.index.capacity() > KEPT_KEYS {
            self.index = HashTable::new();
        }
        self.index.clear();
        for buffer in [&mut self.keys, &mut self.values] {
            buffer.clear();
            buffer.shrink_to(KEPT_BUFFER_BYTES);
        }
        self.dirty.clear();
        self.changed.clear();
        self.undo.clear();
        self.bytes = 0;
        self.savepoints.clear();
        self.last_metadata = None;
        self.lasting_reads = 0;
        self.first_expiry_ms = None;
        self.overwritten_bytes = 0;
    }

    /// Whether each write is in the batch or rolled back, and no savepoint is open.
    pub(super) fn is_between_steps(&self) -> bool {
        let is_dirty = |&slot: &usize| matches!(self.slots[slot].state, State::Dirty(_));
        self.savepoints.is_empty() && !self.dirty.iter().any(is_dirty)
    }

    /// The size of all values that the attempt has written, including those that never reach the batch.
    pub(super) fn value_bytes(&self) -> usize {
        self.values.len()
    }

    /// Opens a savepoint. Savepoints end in reverse order, by [`WriteSet::release`] or [`WriteSet::rollback`].
    #[inline]
    pub fn savepoint(&mut self) -> Savepoint {
        self.savepoints.push(Lengths {
            undo: self.undo.len(),
            values: self.values.len(),
        });
        Savepoint { bytes: self.bytes }
    }

    /// Ends a savepoint and keeps its writes. An enclosing savepoint can still undo them.
    #[inline]
    pub fn release(&mut self, _: Savepoint) {
        self.savepoints.pop();
        if self.savepoints.is_empty() {
            self.undo.clear();
        }
    }

    /// Ends a savepoint and undoes its writes.
    pub fn rollback(&mut self, savepoint: Savepoint) {
        let lengths = self.savepoints.last().copied().unwrap_or_default();
        let mut has_lost_ranges = false;
        for undo in self.undo.drain(lengths.undo..).rev() {
            match undo {
                Undo::Slot(slot, state) => self.slots[slot].state = state,
                Undo::Range(space) => {
                    self.namespaces[space].deleted.pop();
                    has_lost_ranges = true;
                }
            }
        }
        if has_lost_ranges {
            for space in &mut self.namespaces {
                space.deleted.recompute_union();
            }
        }
        self.values.truncate(lengths.values);
        self.bytes = savepoint.bytes;
        self.release(savepoint);
    }

    /// The index of a namespace in `namespaces`.
    #[inline]
    fn find_space(&self, id: u32) -> Option<usize> {
        self.namespaces.iter().position(|space| space.id == id)
    }

    /// The index of a namespace in `namespaces`, to which it is added if necessary.
    #[inline]
    fn add_space(&mut self, namespace: &ScopedNamespace) -> usize {
        let id = namespace.id();
        self.find_space(id).unwrap_or_else(|| {
            self.namespaces.push(NamespaceWrites {
                id,
                namespace: ScopedNamespace {
                    namespace: namespace.namespace.clone(),
                    scope: Scope::EVERYTHING,
                },
                is_system: namespace.is_system(),
                ordered: OnceLock::new(),
                deleted: DeletedRanges::default(),
            });
            self.namespaces.len() - 1
        })
    }

    #[inline]
    fn key_of(&self, slot: usize) -> &[u8] {
        &self.keys[self.slots[slot].key.clone()]
    }

    #[inline]
    fn find_slot(&self, space: usize, key: &[u8], hash: u64) -> Option<usize> {
        let is_it = |&slot: &usize| self.slots[slot].space == space && self.key_of(slot) == key;
        self.index.find(hash, is_it).copied()
    }

    #[inline]
    fn state_of(&self, space: usize, key: &[u8]) -> Option<&State> {
        let slot = self.find_slot(space, key, hash_of(space, key))?;
        Some(&self.slots[slot].state)
    }

    /// The index of a key in `slots`, to which it is added if necessary.
    fn add_slot(&mut self, namespace: &ScopedNamespace, key: &[u8]) -> usize {
        let space = self.add_space(namespace);
        let hash = hash_of(space, key);
        if let Some(slot) = self.find_slot(space, key, hash) {
            return slot;
        }
        let slot = self.slots.len();
        self.slots.push(Slot {
            space,
            key: append(&mut self.keys, key),
            hash,
            state: State::Unknown,
        });
        let slots = &self.slots;
        self.index
            .insert_unique(hash, slot, |&other| slots[other].hash);
        if let Some(ordered) = self.namespaces[space].ordered.get_mut() {
            ordered.insert(key.into(), slot);
        }
        slot
    }

    /// The slots of a namespace, by key.
    fn ordered(&self, space: usize) -> &BTreeMap<Box<[u8]>, usize> {
        self.namespaces[space].ordered.get_or_init(|| {
            let slots = (0..self.slots.len()).filter(|&slot| self.slots[slot].space == space);
            slots.map(|slot| (self.key_of(slot).into(), slot)).collect()
        })
    }

    #[inline]
    fn set(&mut self, slot: usize, state: State) {
        let previous = std::mem::replace(&mut self.slots[slot].state, state);
        if !self.savepoints.is_empty() {
            self.undo.push(Undo::Slot(slot, previous));
        }
    }

    /// Whether all keys of the namespace were deleted.
    #[inline]
    pub fn is_emptied(&self, id: u32) -> bool {
        self.find_space(id)
            .is_some_and(|space| self.namespaces[space].deleted.contains_all_keys())
    }

    /// Whether a range delete of the attempt covers `key`.
    #[inline]
    pub fn is_range_deleted(&self, id: u32, key: &[u8]) -> bool {
        self.find_space(id)
            .is_some_and(|space| self.namespaces[space].deleted.contains(key))
    }

    /// Looks up a key. `Some(None)` means that it is absent, `None` that the caller must read it from the store.
    pub fn get(&self, id: u32, key: &[u8]) -> Option<Option<KeyEntry>> {
        let space = self.find_space(id)?;
        match self.state_of(space, key) {
            Some(State::Dirty(write) | State::Clean(write)) => {
                let value = write.value_in(&self.values);
                Some(value.map(|value| KeyEntry {
                    value: Bytes::Written(value.to_vec()),
                    is_typed: write.is_typed(),
                    expiry: write.expiry,
                    version: 0,
                }))
            }
            Some(State::Shared(value, expiry)) => Some(Some(KeyEntry {
                value: Bytes::Written(value.to_vec()),
                is_typed: false,
                expiry: *expiry,
                version: 0,
            })),
            Some(State::Read(found)) => Some(found.clone()),
            Some(State::Unknown | State::ReadPart(_)) | None => {
                self.namespaces[space].deleted.contains(key).then_some(None)
            }
        }
    }

    /// Whether the attempt has deleted the key, or has read that it is absent.
    pub(super) fn is_known_absent(&self, namespace: &str, key: &[u8]) -> bool {
        let mut spaces = self.namespaces.iter();
        let space = spaces.position(|space| space.namespace.name() == namespace);
        match space.and_then(|space| self.state_of(space, key)) {
            Some(State::Dirty(write) | State::Clean(write)) => write.value.is_none(),
            Some(State::Read(found)) => found.is_none(),
            Some(State::Unknown | State::ReadPart(_) | State::Shared(..)) | None => false,
        }
    }

    /// Whether an earlier step has written the key, so that its version is not known yet.
    #[inline]
    pub fn is_written_earlier(&self, id: u32, key: &[u8]) -> bool {
        let state = self.find_space(id).and_then(|at| self.state_of(at, key));
        matches!(
            state,
            Some(State::Clean(Write { value: Some(_), .. }) | State::Shared(..))
        )
    }

    /// Caches the result of a read.
    #[inline]
    pub fn record_read(
        &mut self,
        namespace: &ScopedNamespace,
        key: &[u8],
        found: &Option<KeyEntry>,
    ) {
        let slot = self.add_slot(namespace, key);
        self.slots[slot].state = State::Read(found.clone());
        self.record_expiry(found.as_ref().and_then(|found| found.expiry));
    }

    #[inline]
    fn record_expiry(&mut self, expiry: Option<Expiry>) {
        let Some(Expiry { at_ms, .. }) = expiry else {
            self.lasting_reads += 1;
            return;
        };
        let first_ms = self.first_expiry_ms.get_or_insert(at_ms);
        *first_ms = at_ms.min(*first_ms);
    }

    /// Records that a part of a value was read. Returns `false` if this version of the key is already in the read set.
    pub fn record_partial_read(
        &mut self,
        namespace: &ScopedNamespace,
        key: &[u8],
        found: &KeyEntry,
    ) -> bool {
        let slot = self.add_slot(namespace, key);
        let state = &mut self.slots[slot].state;
        if matches!(state, State::ReadPart(version) if *version == found.version) {
            return false;
        }
        *state = State::ReadPart(found.version);
        self.record_expiry(found.expiry);
        true
    }

    /// The attempt's writes within a range, in key order. `None` if it has none in the namespace.
    pub fn within(&self, id: u32, range: &Bounds) -> Option<PendingWrites<'_>> {
        if crate::range::is_empty(range) {
            return None;
        }
        let space = self.find_space(id)?;
        let start = range.0.as_ref().map(Vec::as_slice);
        let end = range.1.as_ref().map(Vec::as_slice);
        let slots = self.ordered(space).range::<[u8], _>((start, end));
        let written = slots.filter_map(move |(key, &slot)| {
            let (value, is_typed, expiry) = match &self.slots[slot].state {
                State::Dirty(write) | State::Clean(write) => {
                    (write.value_in(&self.values), write.is_typed(), write.expiry)
                }
                State::Shared(value, expiry) => (Some(&value[..]), false, *expiry),
                State::Unknown | State::Read(_) | State::ReadPart(_) => return None,
            };
            let entry = value.map(|value| EntryRef {
                key,
                value: Some(value),
                is_typed,
                kind: None,
                version: 0,
                expires_at_ms: expiry.map(|expiry| expiry.at_ms),
            });
            Some((&**key, entry))
        });
        Some(Box::new(written))
    }

    /// The keys of users that the running step has deleted, or given a typed value. A key may come twice.
    #[inline]
    pub fn typed_or_deleted(
        &self,
    ) -> impl Iterator<Item = (&ScopedNamespace, &[u8], Option<&[u8]>)> {
        self.dirty.iter().filter_map(|&at| {
            let space = &self.namespaces[self.slots[at].space];
            let State::Dirty(write) = &self.slots[at].state else {
                return None;
            };
            let is_wanted = !space.is_system && (write.is_typed() || write.value.is_none());
            is_wanted.then(|| {
                (
                    &space.namespace,
                    self.key_of(at),
                    write.value_in(&self.values),
                )
            })
        })
    }

    /// Records a write.
    pub fn insert(&mut self, namespace: &ScopedNamespace, key: &[u8], write: PendingWrite<'_>) {
        self.bytes += key.len() + write.value.map_or(0, <[u8]>::len);
        let slot = self.add_slot(namespace, key);
        if let State::Dirty(old) = &self.slots[slot].state {
            let old_len = old.value.as_ref().map_or(0, Range::len);
            self.bytes = self.bytes.saturating_sub(key.len() + old_len);
            self.overwritten_bytes += old_len + size_of::<Undo>();
            if self.overwritten_bytes > KEPT_BUFFER_BYTES + self.bytes + self.keys.len() {
                self.drop_overwritten();
            }
        } else {
            self.dirty.push(slot);
        }
        let write = Write {
            value: write.value.map(|value| append(&mut self.values, value)),
            kind: write.kind,
            expiry: write.expiry,
        };
        self.set(slot, State::Dirty(write));
    }

    /// Records a range delete. An `end` of `None` is unbounded.
    pub fn remove_range(
        &mut self,
        namespace: &ScopedNamespace,
        start: Vec<u8>,
        end: Option<Vec<u8>>,
    ) {
        let space = self.add_space(namespace);
        let bounds = (
            Bound::Included(&start[..]),
            end.as_deref().map_or(Bound::Unbounded, Bound::Excluded),
        );
        let covered = self.ordered(space).range::<[u8], _>(bounds);
        let covered: Vec<usize> = covered.map(|(_, &slot)| slot).collect();
        for slot in covered {
            self.set(slot, State::Clean(Write::DELETED));
        }
        self.namespaces[space].deleted.push(start, end);
        if !self.savepoints.is_empty() {
            self.undo.push(Undo::Range(space));
        }
    }
}

/// Appends `bytes` to `buffer`, and returns their position.
#[inline]
fn append(buffer: &mut Vec<u8>, bytes: &[u8]) -> Range<usize> {
    let start = buffer.len();
    buffer.extend_from_slice(bytes);
    start..buffer.len()
}
