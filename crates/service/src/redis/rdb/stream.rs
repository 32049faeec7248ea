//! RDB encoding of streams: the entries in listpacks, followed by the consumer groups.

use std::collections::BTreeMap;

use crate::redis::dump::{Reader, put_length, put_string};
use crate::redis::rdb::budget::Budget;
use crate::redis::rdb::packed::{listpack, to_listpack};

/// Maximum entries per listpack.
const ENTRIES_PER_LISTPACK: usize = 100;

/// A stream ID: milliseconds and sequence number.
type Id = (u64, u64);

/// A stream in memory, independent of any store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamObject {
    /// Each entry's ID and its alternating fields and values.
    pub entries: Vec<(Id, Vec<Vec<u8>>)>,
    /// The last generated ID.
    pub last: Id,
    /// The greatest deleted ID.
    pub max_deleted: Id,
    /// Number of entries ever added.
    pub added: u64,
    /// The consumer groups.
    pub groups: Vec<GroupObject>,
}

/// A consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupObject {
    /// The group's name.
    pub name: Vec<u8>,
    /// The last delivered ID.
    pub last: Id,
    /// Number of entries that the group has read, if known.
    pub read: Option<u64>,
    /// The pending entries list.
    pub pending: Vec<PendingObject>,
    /// Each consumer's name, last-seen time and last-active time, in Unix milliseconds.
    pub consumers: Vec<(Vec<u8>, u64, Option<u64>)>,
}

/// An entry that was delivered but not acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingObject {
    /// The entry's ID.
    pub id: Id,
    /// The consumer that owns the entry.
    pub consumer: Vec<u8>,
    /// Time of the last delivery, in Unix milliseconds.
    pub delivered_ms: u64,
    /// Number of deliveries.
    pub delivery_count: u64,
}

fn put_number(out: &mut Vec<u8>, number: u64) {
    match u32::try_from(number) {
        Ok(small) => put_length(out, small as usize),
        Err(_) => {
            out.push(0x81);
            out.extend_from_slice(&number.swap_bytes().to_le_bytes());
        }
    }
}

fn put_id(out: &mut Vec<u8>, id: Id) {
    out.extend_from_slice(&id.0.swap_bytes().to_le_bytes());
    out.extend_from_slice(&id.1.swap_bytes().to_le_bytes());
}

fn id_of(bytes: &[u8]) -> Option<Id> {
    let half = |at: usize| {
        let half = bytes.get(at..)?.first_chunk()?;
        Some(u64::from_le_bytes(*half).swap_bytes())
    };
    Some((half(0)?, half(8)?))
}

fn number(text: &[u8]) -> Option<u64> {
    let number: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    Some(number as u64)
}

impl StreamObject {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_length(out, self.entries.len().div_ceil(ENTRIES_PER_LISTPACK));
        for entries in self.entries.chunks(ENTRIES_PER_LISTPACK) {
            let master = entries[0].0;
            let mut key = Vec::new();
            put_id(&mut key, master);
            put_string(out, &key);
            // Master entry: entry count, deleted count, number of shared fields (none), terminator.
            let text = |number: u64| (number as i64).to_string().into_bytes();
            let mut all = vec![text(entries.len() as u64), text(0), text(0), text(0)];
            for (id, fields) in entries {
                all.extend([
                    text(0),
                    text(id.0.wrapping_sub(master.0)),
                    text(id.1.wrapping_sub(master.1)),
                ]);
                all.push(text(fields.len() as u64 / 2));
                all.extend(fields.iter().cloned());
                all.push(text(fields.len() as u64 + 4));
            }
            put_string(out, &to_listpack(&all));
        }
        let first = self.entries.first().map_or((0, 0), |(id, _)| *id);
        put_number(out, self.entries.len() as u64);
        for id in [self.last, first, self.max_deleted] {
            put_number(out, id.0);
            put_number(out, id.1);
        }
        put_number(out, self.added);
        put_length(out, self.groups.len());
        for group in &self.groups {
            put_string(out, &group.name);
            put_number(out, group.last.0);
            put_number(out, group.last.1);
            put_number(out, group.read.unwrap_or(u64::MAX));
            put_length(out, group.pending.len());
            for pending in &group.pending {
                put_id(out, pending.id);
                out.extend_from_slice(&pending.delivered_ms.to_le_bytes());
                put_number(out, pending.delivery_count);
            }
            put_length(out, group.consumers.len());
            for (name, seen_ms, _) in &group.consumers {
                put_string(out, name);
                out.extend_from_slice(&seen_ms.to_le_bytes());
                let consumer_pending = group
                    .pending
                    .iter()
                    .filter(|pending| pending.consumer == *name);
                put_length(out, consumer_pending.clone().count());
                consumer_pending.for_each(|pending| put_id(out, pending.id));
            }
        }
    }

    fn decode_listpack(
        key: &[u8],
        packed: &[u8],
        budget: &mut Budget,
        into: &mut Vec<(Id, Vec<Vec<u8>>)>,
    ) -> Option<()> {
        const DELETED: u64 = 1;
        const SAME_FIELDS: u64 = 2;
        let master = id_of(key)?;
        let all = listpack(packed, budget)?;
        let mut all = all.into_iter();
        let count = number(&all.next()?)?.checked_add(number(&all.next()?)?)?;
        let common = number(&all.next()?)?;
        let common: Vec<Vec<u8>> = (0..common).map_while(|_| all.next()).collect();
        all.next()?;
        for _ in 0..count {
            let flags = number(&all.next()?)?;
            let (ms, seq) = (number(&all.next()?)?, number(&all.next()?)?);
            let id = (master.0.wrapping_add(ms), master.1.wrapping_add(seq));
            let mut fields = Vec::new();
            if flags & SAME_FIELDS != 0 {
                for field in &common {
                    fields.extend([budget.charge(field.clone())?, all.next()?]);
                }
            } else {
                for _ in 0..number(&all.next()?)? {
                    fields.extend([all.next()?, all.next()?]);
                }
            }
            all.next()?;
            if flags & DELETED == 0 {
                into.push((id, fields));
            }
        }
        Some(())
    }

    /// Infers a group's entries-read counter from its last delivered ID, for the old encoding that lacks the counter.
    /// Assumes that no entry was deleted.
    fn read_up_to(&self, last: Id) -> Option<u64> {
        let first = self.entries.first().map(|(id, _)| *id);
        match first {
            _ if last == self.last => Some(self.added),
            None => (last < self.last).then_some(self.added),
            Some(first) if last < first => Some(0),
            Some(first) if last == first => Some(1),
            Some(_) => None,
        }
    }

    pub(super) fn decode(kind: u8, r: &mut Reader<'_>, budget: &mut Budget) -> Option<Self> {
        let mut stream = Self::default();
        for _ in 0..r.len()? {
            let (key, packed) = (r.container(budget)?, r.container(budget)?);
            Self::decode_listpack(&key, &packed, budget, &mut stream.entries)?;
        }
        let len = r.number()?;
        stream.last = (r.number()?, r.number()?);
        stream.added = len;
        if kind > 15 {
            let _first = (r.number()?, r.number()?);
            stream.max_deleted = (r.number()?, r.number()?);
            stream.added = r.number()?;
        }
        for _ in 0..r.len()? {
            let mut group = GroupObject {
                name: r.element(budget)?,
                last: (r.number()?, r.number()?),
                ..GroupObject::default()
            };
            group.read = match kind > 15 {
                true => Some(r.number()?).filter(|read| *read != u64::MAX),
                false => stream.read_up_to(group.last),
            };
            for _ in 0..r.len()? {
                group.pending.push(PendingObject {
                    id: id_of(r.take(16)?)?,
                    delivered_ms: u64::from_le_bytes(r.array()?),
                    delivery_count: r.number()?,
                    consumer: Vec::new(),
                });
            }
            let pending = group.pending.iter().enumerate();
            let index: BTreeMap<Id, usize> = pending.map(|(at, one)| (one.id, at)).collect();
            for _ in 0..r.len()? {
                let name = r.element(budget)?;
                let seen_ms = u64::from_le_bytes(r.array()?);
                let active_ms = match kind > 19 {
                    true => {
                        Some(i64::from_le_bytes(r.array()?)).and_then(|ms| u64::try_from(ms).ok())
                    }
                    false => Some(seen_ms),
                };
                for _ in 0..r.len()? {
                    let id = id_of(r.take(16)?)?;
                    group.pending[*index.get(&id)?].consumer = budget.charge(name.clone())?;
                }
                group.consumers.push((name, seen_ms, active_ms));
            }
            stream.groups.push(group);
        }
        Some(stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_round_trips() {
        let text = |text: &str| text.as_bytes().to_vec();
        let entries = (0..250).map(|i| ((1_000 + i / 3, i), vec![text("f"), text(&i.to_string())]));
        let stream = StreamObject {
            entries: entries.collect(),
            last: (u64::MAX, 7),
            max_deleted: (5, 5),
            added: 300,
            groups: vec![GroupObject {
                name: text("g"),
                last: (1_001, 4),
                read: None,
                pending: vec![PendingObject {
                    id: (1_001, 4),
                    consumer: text("c"),
                    delivered_ms: 77,
                    delivery_count: 2,
                }],
                consumers: vec![(text("c"), 78, Some(78))],
            }],
        };
        let mut bytes = Vec::new();
        stream.encode(&mut bytes);
        let mut r = Reader(&bytes);
        assert_eq!(
            StreamObject::decode(19, &mut r, &mut Budget::new(1 << 20, usize::MAX)),
            Some(stream)
        );
        assert!(r.0.is_empty());
    }
}
