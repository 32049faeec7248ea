//! Conversion between stored streams and in-memory objects, for `DUMP` and `RESTORE`.

use std::collections::BTreeMap;

use firn_rdb::{GroupObject, PendingObject, StreamObject};
use firn_store::expiry::Expiry;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::BAD_DATA;
use crate::object::part::{PartSize, StreamPosition};
use crate::storage::stream::group::{ConsumerGroup, Pending};
use crate::storage::stream::id::Id;
use crate::storage::stream::{Stream, read_fields, size_of_fields};
use crate::txn::Transaction;

fn pair(id: Id) -> (u64, u64) {
    (id.ms, id.seq)
}

fn id((ms, seq): (u64, u64)) -> Id {
    Id { ms, seq }
}

impl Stream {
    /// Reads the part that begins at `from`, and returns where the next one begins. Entries come before groups.
    pub(crate) fn read_part(
        &self,
        txn: &mut Transaction,
        from: Option<StreamPosition>,
        size: &mut PartSize,
    ) -> Result<(StreamObject, Option<StreamPosition>), CommandError> {
        let mut part = StreamObject::default();
        let from = from.unwrap_or(StreamPosition {
            group: None,
            id: pair(Id::ZERO),
        });
        if from.group.is_none()
            && let Some(next) = self.read_entries(txn, id(from.id), size, &mut part)?
        {
            let position = StreamPosition {
                group: None,
                id: pair(next),
            };
            return Ok((part, Some(position)));
        }
        part.last = pair(self.last);
        part.max_deleted = pair(self.max_deleted);
        part.added = self.added;
        for group in self.groups(txn)? {
            let first = match &from.group {
                Some(name) if group.name < *name => continue,
                Some(name) if group.name == *name => id(from.id),
                _ => Id::ZERO,
            };
            let mut next = Some(first);
            if size.admit(group.name.len())? {
                next = self.read_group(txn, &group, first, size, &mut part)?;
            }
            if let Some(next) = next {
                let position = StreamPosition {
                    group: Some(group.name),
                    id: pair(next),
                };
                return Ok((part, Some(position)));
            }
        }
        Ok((part, None))
    }

    /// Adds entries until the part is full. Returns the ID of the first one that is left.
    fn read_entries(
        &self,
        txn: &mut Transaction,
        first: Id,
        size: &mut PartSize,
        part: &mut StreamObject,
    ) -> Result<Option<Id>, CommandError> {
        let mut next = None;
        self.each(txn, first, Id::MAX, false, u64::MAX, |id, value| {
            let fields = read_fields(value);
            if !size.admit(size_of_fields(&fields))? {
                next = Some(id);
                return Ok(false);
            }
            part.last = pair(id);
            part.entries.push((pair(id), fields));
            Ok(true)
        })?;
        Ok(next)
    }

    /// Adds a group and its pending entries from `first` on to `part`, until the part is full. Returns the ID of the
    /// first pending entry that did not fit. The group's first part lists all its consumers, and a later part only
    /// those that own its entries.
    fn read_group(
        &self,
        txn: &mut Transaction,
        group: &ConsumerGroup,
        first: Id,
        size: &mut PartSize,
        part: &mut StreamObject,
    ) -> Result<Option<Id>, CommandError> {
        let mut pending = Vec::new();
        let mut next = None;
        self.each_pending(txn, group, (first, Id::MAX), |id, one| {
            if !size.admit(size_of::<PendingObject>() + one.consumer.len())? && !pending.is_empty()
            {
                next = Some(id);
                return Ok(false);
            }
            pending.push(PendingObject {
                id: pair(id),
                consumer: one.consumer,
                delivered_ms: one.delivered_ms,
                delivery_count: one.delivery_count,
            });
            Ok(true)
        })?;
        let mut consumers = BTreeMap::new();
        if first == Id::ZERO {
            consumers = self.consumers(txn, group)?;
        }
        for one in &pending {
            if !consumers.contains_key(&one.consumer) {
                let owner = self.consumer(txn, group, &one.consumer)?;
                consumers.insert(one.consumer.clone(), owner.unwrap_or_default());
            }
        }
        let consumers = consumers.into_iter();
        part.groups.push(GroupObject {
            name: group.name.clone(),
            last: pair(group.last),
            read: group.read,
            pending,
            consumers: consumers
                .map(|(name, consumer)| (name, consumer.seen_ms, consumer.active_ms))
                .collect(),
        });
        Ok(next)
    }

    /// Adds a stream, or the next part of one, to this stream, and stores it.
    pub(crate) fn add_object(
        mut self,
        txn: &mut Transaction,
        object: &StreamObject,
        expiry: Option<Expiry>,
    ) -> CommandResult {
        let stream = &mut self;
        // Reject a part whose IDs do not follow the stream's last ID, because the stream's length and bounds would
        // become wrong. The decoder has already checked the order within the part.
        let first = object.entries.first().map_or(object.last, |(id, _)| *id);
        let is_repeated = first == pair(stream.last) && !object.entries.is_empty();
        if stream.len > 0 && (first < pair(stream.last) || is_repeated) {
            return Err(BAD_DATA);
        }
        stream.rows.0.expiry = expiry;
        for (at, fields) in &object.entries {
            let fields: Vec<&[u8]> = fields.iter().map(Vec::as_slice).collect();
            stream.add(txn, id(*at), &fields)?;
        }
        stream.last = id(object.last);
        stream.max_deleted = id(object.max_deleted);
        stream.added = object.added;
        for (index, given) in object.groups.iter().enumerate() {
            let mut group = match stream.group(txn, &given.name)? {
                None => ConsumerGroup::new(&given.name, id(given.last), given.read),
                // A part may continue the last group of the part before it.
                Some(group) if index == 0 => group,
                Some(_) => return Err(BAD_DATA),
            };
            // Start the counters while the group is empty.
            stream.save_group(txn, &mut group)?;
            for (name, seen_ms, active_ms) in &given.consumers {
                let (consumer, _) = stream.consumer_mut(txn, &mut group, name)?;
                consumer.seen_ms = *seen_ms;
                consumer.active_ms = *active_ms;
            }
            for one in &given.pending {
                let pending = Pending {
                    consumer: one.consumer.clone(),
                    delivered_ms: one.delivered_ms,
                    delivery_count: one.delivery_count,
                };
                let old = stream.pending(txn, &group, id(one.id))?;
                stream.put_pending(txn, &mut group, id(one.id), old.as_ref(), &pending)?;
            }
            stream.save_group(txn, &mut group)?;
        }
        stream.store(txn)
    }
}
