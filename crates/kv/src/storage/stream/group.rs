//! Storage of consumer groups: the group, its consumers and its pending entries.
//!
//! A group of an external stream has `Counters`, so that its statistics need no scan of the pending entries. A group
//! that was stored without them gains them step by step: each write counts `COUNT_STEP` more pending entries, in the
//! order of their IDs, and reads scan only the rest.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use firn_io::codec::{Reader, put_bytes, put_u64, put_varint_u64};

use crate::error::{CommandError, CommandResult};
use crate::storage::prefix_bounds;
use crate::storage::stream::id::Id;
use crate::storage::stream::{Stream, tagged_subkey};
use crate::txn::Transaction;

/// Number of uncounted pending entries that one write adds to the counters.
const COUNT_STEP: usize = 1_000;
/// Maximum number of a consumer's pending IDs that are read at once.
const PAGE_IDS: u64 = 256;

/// A consumer group. Changes to it and to its consumers are written by [`Stream::save_group`].
#[derive(Clone, Debug)]
pub struct ConsumerGroup {
    /// Its name.
    pub name: Vec<u8>,
    /// The last ID that was delivered.
    pub last: Id,
    /// Number of entries that the group has read, if known.
    pub read: Option<u64>,
    counters: Option<Counters>,
    /// The stored value, to skip a write that changes nothing.
    stored: Vec<u8>,
    changed_consumers: BTreeMap<Vec<u8>, Consumer>,
    /// Whether the pending entry at [`Counters::first`] was removed.
    is_first_removed: bool,
    has_removed_pending: bool,
}

/// The statistics of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Counters {
    consumers: u64,
    /// Number of pending entries below `uncounted`.
    pending: u64,
    /// Lower bound of the pending IDs, so that scans skip the tombstones of acknowledged entries.
    first: Id,
    /// The pending entries from this ID on are in neither the group's nor the consumers' counters.
    uncounted: Option<Id>,
}

/// An entry that a consumer has not acknowledged.
#[derive(Clone, Debug)]
pub struct Pending {
    /// The name of the consumer that has it.
    pub consumer: Vec<u8>,
    /// The time of its last delivery, in Unix milliseconds.
    pub delivered_ms: u64,
    /// How often the entry was delivered.
    pub delivery_count: u64,
}

/// A consumer of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    /// Time of the last attempt to read or claim, in Unix milliseconds.
    pub seen_ms: u64,
    /// Time of the last successful read or claim, in Unix milliseconds.
    pub active_ms: Option<u64>,
    /// The number of this consumer's pending entries that the group's counters cover. [`Stream::consumers`] adds those
    /// that are not counted yet.
    pub pending: u64,
}

fn pending_subkey(group: &[u8], id: Id) -> Vec<u8> {
    [&tagged_subkey(b'p', &[group])[..], &id.bytes()].concat()
}

fn consumer_pending_subkey(group: &[u8], consumer: &[u8], id: Id) -> Vec<u8> {
    [&tagged_subkey(b'q', &[group, consumer])[..], &id.bytes()].concat()
}

/// The ID at the end of a subkey.
fn id_of(row: &[u8]) -> Id {
    Id::read(&row[row.len().saturating_sub(Id::BYTES)..])
}

impl Pending {
    fn decode(value: &[u8]) -> Option<Self> {
        let mut r = Reader::new(value);
        Some(Self {
            consumer: r.bytes()?.to_vec(),
            delivered_ms: r.u64()?,
            delivery_count: r.varint_u64()?,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, &self.consumer);
        put_u64(&mut out, self.delivered_ms);
        put_varint_u64(&mut out, self.delivery_count);
        out
    }
}

impl Consumer {
    fn decode(value: &[u8]) -> Self {
        let mut r = Reader::new(value);
        Self {
            seen_ms: r.u64().unwrap_or(0),
            active_ms: r.u64().and_then(|ms| ms.checked_sub(1)),
            pending: r.varint_u64().unwrap_or(0),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u64(&mut out, self.seen_ms);
        put_u64(
            &mut out,
            self.active_ms.map_or(0, |ms| ms.saturating_add(1)),
        );
        if self.pending > 0 {
            put_varint_u64(&mut out, self.pending);
        }
        out
    }
}

impl Counters {
    fn decode(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            consumers: r.varint_u64()?,
            pending: r.varint_u64()?,
            first: Id::read(r.take(Id::BYTES)?),
            uncounted: r.take(Id::BYTES).map(Id::read),
        })
    }

    fn counts(&self, id: Id) -> bool {
        self.uncounted.is_none_or(|uncounted| id < uncounted)
    }
}

impl ConsumerGroup {
    /// A group without consumers.
    pub fn new(name: &[u8], last: Id, read: Option<u64>) -> Self {
        Self {
            name: name.to_vec(),
            last,
            read,
            counters: None,
            stored: Vec::new(),
            changed_consumers: BTreeMap::new(),
            is_first_removed: false,
            has_removed_pending: false,
        }
    }

    fn decode(name: &[u8], value: &[u8]) -> Self {
        let mut r = Reader::new(value);
        let last = r.take(Id::BYTES).map_or(Id::ZERO, Id::read);
        let read = r.varint_u64().and_then(|read| read.checked_sub(1));
        Self {
            counters: Counters::decode(&mut r),
            stored: value.to_vec(),
            ..Self::new(name, last, read)
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = self.last.bytes().to_vec();
        put_varint_u64(&mut out, self.read.map_or(0, |read| read.saturating_add(1)));
        if let Some(counters) = &self.counters {
            put_varint_u64(&mut out, counters.consumers);
            put_varint_u64(&mut out, counters.pending);
            out.extend(counters.first.bytes());
            out.extend(counters.uncounted.into_iter().flat_map(Id::bytes));
        }
        out
    }

    /// The ID from which pending entries are not counted, or `None` if all are.
    fn uncounted(&self) -> Option<Id> {
        self.counters.map_or(Some(Id::ZERO), |c| c.uncounted)
    }

    /// The number of pending entries, if all are counted.
    fn counted(&self) -> Option<u64> {
        let complete = self.counters.filter(|c| c.uncounted.is_none());
        complete.map(|counters| counters.pending)
    }

    fn first(&self) -> Id {
        self.counters.map_or(Id::ZERO, |counters| counters.first)
    }

    /// Whether a pending entry was removed since the group was loaded.
    pub fn has_removed_pending(&self) -> bool {
        self.has_removed_pending
    }

    /// Number of entries not yet delivered to the group, if known.
    pub fn lag(&self, stream: &Stream) -> Option<u64> {
        if stream.added == 0 || stream.len == 0 {
            return Some(0);
        }
        if self.last < stream.first && stream.max_deleted < stream.first {
            return Some(stream.len);
        }
        let read = match self.read.filter(|_| !stream.has_gaps(self.last)) {
            Some(read) => read,
            None => stream.read_up_to(self.last)?,
        };
        Some(stream.added.saturating_sub(read))
    }

    /// Records that the entry `id`, the next one after [`ConsumerGroup::last`], is delivered.
    pub fn advance(&mut self, stream: &Stream, id: Id) {
        // Increment the counter only if no entry can have been trimmed or deleted before `id`, because such entries
        // count as read too. Otherwise, and at the end of the stream, recompute it. That also corrects a counter that
        // was stored too low.
        let skips_none = self.last >= stream.first && !stream.has_gaps(self.last);
        self.read = match self.read.filter(|_| skips_none && id < stream.last) {
            Some(read) => read.checked_add(1),
            None => stream.read_up_to(id),
        };
        self.last = id;
    }
}

// ---- groups -------------------------------------------------------------------------------------

impl Stream {
    /// Reads the group with this name.
    pub fn group(
        &self,
        txn: &mut Transaction,
        name: &[u8],
    ) -> Result<Option<ConsumerGroup>, CommandError> {
        let value = self.rows.get(txn, &tagged_subkey(b'g', &[name]))?;
        Ok(value.map(|value| ConsumerGroup::decode(name, &value)))
    }

    /// All groups, ordered by name.
    pub fn groups(&self, txn: &mut Transaction) -> Result<Vec<ConsumerGroup>, CommandError> {
        let mut found = Vec::new();
        let memory = txn.memory();
        self.rows
            .scan(txn, prefix_bounds(b"g"), false, 1, |row, value| {
                memory.add_element(size_of::<ConsumerGroup>() + row.len() + value.len())?;
                let name = Reader::new(&row[1..]).bytes().unwrap_or_default();
                found.push(ConsumerGroup::decode(name, value));
                Ok(true)
            })?;
        // Subkeys start with the length of the name, so they are not in name order.
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    /// Writes a group and its changed consumers. The caller must also call [`Stream::store`].
    pub fn save_group(
        &mut self,
        txn: &mut Transaction,
        group: &mut ConsumerGroup,
    ) -> CommandResult {
        if group.counters.is_none()
            && self.rows.0.external().is_some()
            && txn.may_write_indexed()?
        {
            self.save_consumers(txn, group)?;
            group.counters = Some(Counters {
                consumers: self.consumer_count(txn, group)?,
                pending: 0,
                first: Id::ZERO,
                uncounted: Some(Id::ZERO),
            });
            group.is_first_removed = true;
        }
        self.count_more(txn, group)?;
        if std::mem::take(&mut group.is_first_removed)
            && let Some(first) = self.first_pending(txn, group)?
            && let Some(counters) = &mut group.counters
        {
            counters.first = first;
        }
        self.save_consumers(txn, group)?;
        let value = group.encode();
        if value != group.stored {
            self.rows
                .put(txn, &tagged_subkey(b'g', &[&group.name]), &value)?;
            group.stored = value;
        }
        Ok(())
    }

    /// Adds the next [`COUNT_STEP`] uncounted pending entries to the counters.
    fn count_more(&self, txn: &mut Transaction, group: &mut ConsumerGroup) -> CommandResult {
        let Some(from) = group.counters.and_then(|counters| counters.uncounted) else {
            return Ok(());
        };
        let mut owners = BTreeMap::<_, u64>::new();
        let mut count = 0;
        let mut rest = None;
        self.each_pending(txn, group, (from, Id::MAX), |id, pending| {
            if count == COUNT_STEP {
                rest = Some(id);
                return Ok(false);
            }
            count += 1;
            *owners.entry(pending.consumer).or_default() += 1;
            Ok(true)
        })?;
        for (name, count) in owners {
            self.consumer_mut(txn, group, &name)?.0.pending += count;
        }
        if let Some(counters) = &mut group.counters {
            counters.pending += count as u64;
            counters.uncounted = rest;
        }
        Ok(())
    }

    /// Removes a group with its consumers and pending entries.
    pub fn remove_group(&mut self, txn: &mut Transaction, name: &[u8]) -> CommandResult {
        self.rows.remove(txn, &tagged_subkey(b'g', &[name]))?;
        for kind in *b"cpq" {
            let start = tagged_subkey(kind, &[name]);
            if let (_, Bound::Excluded(end)) = prefix_bounds(&start) {
                self.rows.remove_range(txn, &start, &end)?;
            }
        }
        Ok(())
    }
}

// ---- consumers ----------------------------------------------------------------------------------

impl Stream {
    /// The stored consumers of a group, ordered by name, each with its full number of pending entries.
    pub fn consumers(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
    ) -> Result<BTreeMap<Vec<u8>, Consumer>, CommandError> {
        let start = tagged_subkey(b'c', &[&group.name]);
        let mut found = BTreeMap::new();
        let memory = txn.memory();
        self.rows
            .scan(txn, prefix_bounds(&start), false, 1, |row, value| {
                memory.add_element(size_of::<Consumer>() + row.len())?;
                let name = Reader::new(&row[start.len()..]).bytes().unwrap_or_default();
                found.insert(name.to_vec(), Consumer::decode(value));
                Ok(true)
            })?;
        if let Some(from) = group.uncounted() {
            self.each_pending(txn, group, (from, Id::MAX), |_, pending| {
                found.entry(pending.consumer).or_default().pending += 1;
                Ok(true)
            })?;
        }
        Ok(found)
    }

    /// The number of a group's consumers.
    pub fn consumer_count(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
    ) -> Result<u64, CommandError> {
        if let Some(counters) = &group.counters {
            return Ok(counters.consumers);
        }
        let all = prefix_bounds(&tagged_subkey(b'c', &[&group.name]));
        let mut count = 0;
        self.rows.scan(txn, all, false, 1, |_, _| {
            count += 1;
            Ok(true)
        })?;
        Ok(count)
    }

    /// Reads one consumer of a group.
    pub fn consumer(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
        name: &[u8],
    ) -> Result<Option<Consumer>, CommandError> {
        if let Some(changed) = group.changed_consumers.get(name) {
            return Ok(Some(*changed));
        }
        let value = self
            .rows
            .get(txn, &tagged_subkey(b'c', &[&group.name, name]))?;
        Ok(value.map(|value| Consumer::decode(&value)))
    }

    /// Returns a consumer for changing it, and creates it if it is missing. The flag says whether it was created.
    pub fn consumer_mut<'g>(
        &self,
        txn: &mut Transaction,
        group: &'g mut ConsumerGroup,
        name: &[u8],
    ) -> Result<(&'g mut Consumer, bool), CommandError> {
        let slot = match group.changed_consumers.entry(name.to_vec()) {
            Entry::Occupied(changed) => return Ok((changed.into_mut(), false)),
            Entry::Vacant(slot) => slot,
        };
        txn.memory()
            .add_element(size_of::<Consumer>() + name.len())?;
        let stored = self
            .rows
            .get(txn, &tagged_subkey(b'c', &[&group.name, name]))?;
        if let (None, Some(counters)) = (&stored, &mut group.counters) {
            counters.consumers += 1;
        }
        let consumer = stored.as_deref().map(Consumer::decode).unwrap_or_default();
        Ok((slot.insert(consumer), stored.is_none()))
    }

    fn save_consumers(
        &mut self,
        txn: &mut Transaction,
        group: &mut ConsumerGroup,
    ) -> CommandResult {
        for (name, consumer) in std::mem::take(&mut group.changed_consumers) {
            let row = tagged_subkey(b'c', &[&group.name, &name]);
            self.rows.put(txn, &row, &consumer.encode())?;
        }
        Ok(())
    }

    /// Removes a consumer that exists. Returns the number of pending entries that were removed with it.
    pub fn remove_consumer(
        &mut self,
        txn: &mut Transaction,
        group: &mut ConsumerGroup,
        name: &[u8],
    ) -> Result<usize, CommandError> {
        let ids = self.consumer_pending_ids(txn, group, name, Id::ZERO, Id::MAX, u64::MAX)?;
        for id in &ids {
            self.remove_pending(txn, group, *id, name)?;
        }
        group.changed_consumers.remove(name);
        if let Some(counters) = &mut group.counters {
            counters.consumers = counters.consumers.saturating_sub(1);
        }
        self.rows
            .remove(txn, &tagged_subkey(b'c', &[&group.name, name]))?;
        Ok(ids.len())
    }
}

// ---- pending entries ----------------------------------------------------------------------------

impl Stream {
    /// Reads one pending entry of a group.
    pub fn pending(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
        id: Id,
    ) -> Result<Option<Pending>, CommandError> {
        if group.counted() == Some(0) || id < group.first() {
            return Ok(None);
        }
        let value = self.rows.get(txn, &pending_subkey(&group.name, id))?;
        Ok(value.and_then(|value| Pending::decode(&value)))
    }

    /// Writes a pending entry. `old` must be its current state, if it is pending already.
    pub fn put_pending(
        &mut self,
        txn: &mut Transaction,
        group: &mut ConsumerGroup,
        id: Id,
        old: Option<&Pending>,
        new: &Pending,
    ) -> CommandResult {
        self.rows
            .put(txn, &pending_subkey(&group.name, id), &new.encode())?;
        match old {
            Some(old) if old.consumer == new.consumer => return Ok(()),
            Some(old) => {
                self.rows.remove(
                    txn,
                    &consumer_pending_subkey(&group.name, &old.consumer, id),
                )?;
                self.count(txn, group, id, &old.consumer, -1)?;
            }
            None => {
                let is_only = group.counted() == Some(0);
                if let Some(counters) = &mut group.counters {
                    counters.first = if is_only { id } else { counters.first.min(id) };
                }
            }
        }
        self.count(txn, group, id, &new.consumer, 1)?;
        self.rows.put(
            txn,
            &consumer_pending_subkey(&group.name, &new.consumer, id),
            b"",
        )
    }

    /// Removes an entry that is pending for `consumer`.
    pub fn remove_pending(
        &mut self,
        txn: &mut Transaction,
        group: &mut ConsumerGroup,
        id: Id,
        consumer: &[u8],
    ) -> CommandResult {
        group.has_removed_pending = true;
        group.is_first_removed |= group.counters.is_some_and(|counters| counters.first == id);
        self.count(txn, group, id, consumer, -1)?;
        self.rows.remove(txn, &pending_subkey(&group.name, id))?;
        self.rows
            .remove(txn, &consumer_pending_subkey(&group.name, consumer, id))
    }

    /// Removes an entry from the pending entries. Returns whether it was one.
    pub fn acknowledge(
        &mut self,
        txn: &mut Transaction,
        group: &mut ConsumerGroup,
        id: Id,
    ) -> Result<bool, CommandError> {
        let Some(pending) = self.pending(txn, group, id)? else {
            return Ok(false);
        };
        self.remove_pending(txn, group, id, &pending.consumer)?;
        Ok(true)
    }

    /// Adjusts the counters of the group and a consumer, if they cover `id`.
    fn count(
        &self,
        txn: &mut Transaction,
        group: &mut ConsumerGroup,
        id: Id,
        consumer: &[u8],
        by: i64,
    ) -> CommandResult {
        if let Some(counters) = group.counters.as_mut().filter(|c| c.counts(id)) {
            counters.pending = counters.pending.saturating_add_signed(by);
            let (consumer, _) = self.consumer_mut(txn, group, consumer)?;
            consumer.pending = consumer.pending.saturating_add_signed(by);
        }
        Ok(())
    }

    /// The number of a group's pending entries.
    pub fn pending_count(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
    ) -> Result<u64, CommandError> {
        let mut count = group.counters.map_or(0, |counters| counters.pending);
        if let Some(from) = group.uncounted() {
            self.each_pending(txn, group, (from, Id::MAX), |_, _| {
                count += 1;
                Ok(true)
            })?;
        }
        Ok(count)
    }

    fn first_pending(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
    ) -> Result<Option<Id>, CommandError> {
        let mut first = None;
        self.each_pending(txn, group, (Id::ZERO, Id::MAX), |id, _| {
            first = Some(id);
            Ok(false)
        })?;
        Ok(first)
    }

    /// The lowest and the highest pending ID.
    pub fn pending_bounds(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
    ) -> Result<Option<(Id, Id)>, CommandError> {
        let Some(first) = self.first_pending(txn, group)? else {
            return Ok(None);
        };
        let mut last = first;
        if group.counted() != Some(1) {
            let bound = |id| Bound::Included(pending_subkey(&group.name, id));
            self.rows
                .scan(txn, (bound(first), bound(Id::MAX)), true, 1, |row, _| {
                    last = id_of(row);
                    Ok(false)
                })?;
        }
        Ok(Some((first, last)))
    }

    /// Visits a group's pending entries in `from..=to` until `visit` returns `false`.
    pub fn each_pending(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
        (from, to): (Id, Id),
        mut visit: impl FnMut(Id, Pending) -> Result<bool, CommandError>,
    ) -> CommandResult {
        // Stop after the known number of pending entries, to avoid scanning the tombstones that follow them.
        let from = from.max(group.first());
        let mut left = group.counted().unwrap_or(u64::MAX);
        if from > to || left == 0 {
            return Ok(());
        }
        let bound = |id| Bound::Included(pending_subkey(&group.name, id));
        self.rows
            .scan(txn, (bound(from), bound(to)), false, 1, |row, value| {
                left -= 1;
                let should_continue =
                    Pending::decode(value).map_or(Ok(true), |one| visit(id_of(row), one))?;
                Ok(should_continue && left > 0)
            })
    }

    /// Up to `max` pending IDs of a consumer in `from..=to`.
    pub fn consumer_pending_ids(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
        consumer: &[u8],
        from: Id,
        to: Id,
        mut max: u64,
    ) -> Result<Vec<Id>, CommandError> {
        if group.counted().is_some() {
            max = max.min(
                self.consumer(txn, group, consumer)?
                    .map_or(0, |c| c.pending),
            );
        }
        let from = from.max(group.first());
        let mut found = Vec::new();
        let memory = txn.memory();
        if from <= to && max > 0 {
            let bound = |id| Bound::Included(consumer_pending_subkey(&group.name, consumer, id));
            self.rows
                .scan(txn, (bound(from), bound(to)), false, max, |row, _| {
                    if max > PAGE_IDS {
                        memory.add(size_of::<Id>())?;
                    }
                    found.push(id_of(row));
                    Ok((found.len() as u64) < max)
                })?;
        }
        Ok(found)
    }

    /// Like [`Stream::each_pending`], for the entries of one consumer. `size_hint` estimates how many are visited.
    pub fn each_consumer_pending(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
        consumer: &[u8],
        (mut from, to): (Id, Id),
        size_hint: u64,
        mut visit: impl FnMut(Id, Pending) -> Result<bool, CommandError>,
    ) -> CommandResult {
        let mut page = size_hint.clamp(1, PAGE_IDS);
        loop {
            let ids = self.consumer_pending_ids(txn, group, consumer, from, to, page)?;
            for &id in &ids {
                if let Some(pending) = self.pending(txn, group, id)?
                    && !visit(id, pending)?
                {
                    return Ok(());
                }
            }
            match ids.last() {
                Some(&last) if ids.len() as u64 == page && last < to => from = last.next(),
                _ => return Ok(()),
            }
            page = PAGE_IDS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_groups() {
        let id = |ms| Id { ms, seq: 1 };
        let counters = Counters {
            consumers: 2,
            pending: 300,
            first: id(3),
            uncounted: None,
        };
        let partial = Counters {
            uncounted: Some(id(5)),
            ..counters
        };
        let old = b"\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01\x0a";
        let counted = b"\x02\xac\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01";
        let uncounted = b"\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x01";
        for (counters, bytes) in [
            (None, old.to_vec()),
            (Some(counters), [&old[..], counted].concat()),
            (Some(partial), [&old[..], counted, uncounted].concat()),
        ] {
            let group = ConsumerGroup::decode(b"g", &bytes);
            assert_eq!(
                (group.last, group.read, group.counters),
                (id(7), Some(9), counters)
            );
            assert_eq!(group.encode(), bytes);
        }
    }

    #[test]
    fn golden_consumers() {
        let old = b"\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0";
        for (pending, bytes) in [(0, old.to_vec()), (300, [&old[..], b"\xac\x02"].concat())] {
            let consumer = Consumer {
                seen_ms: 2,
                active_ms: Some(1),
                pending,
            };
            assert_eq!(Consumer::decode(&bytes), consumer);
            assert_eq!(consumer.encode(), bytes);
        }
    }
}
