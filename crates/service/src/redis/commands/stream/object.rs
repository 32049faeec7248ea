//! Conversion between stored streams and in-memory objects, for `DUMP` and `RESTORE`.

use crate::expiry::Expiry;
use crate::redis::commands::stream::Stream;
use crate::redis::commands::stream::group::{Group, Pending};
use crate::redis::commands::stream::id::Id;
use crate::redis::context::Context;
use crate::redis::error::{CommandError, CommandResult, command_error};
use crate::redis::rdb::{GroupObject, PendingObject, StreamObject};

const BAD_DATA: CommandError = command_error("ERR Bad data format");

fn pair(id: Id) -> (u64, u64) {
    (id.ms, id.seq)
}

fn id((ms, seq): (u64, u64)) -> Id {
    Id { ms, seq }
}

impl Stream {
    pub(crate) fn to_object(&self, s: &mut Context) -> Result<StreamObject, CommandError> {
        let entries = self.range(s, (Id::ZERO, Id::MAX), false, u64::MAX)?;
        let mut groups = Vec::new();
        for group in self.groups(s)? {
            let (mut pending, memory) = (Vec::new(), s.memory());
            self.each_pending(s, &group, (Id::ZERO, Id::MAX), |id, one| {
                memory.add_element(one.consumer.len())?;
                pending.push(PendingObject {
                    id: pair(id),
                    consumer: one.consumer,
                    delivered_ms: one.delivered_ms,
                    delivery_count: one.delivery_count,
                });
                Ok(true)
            })?;
            let consumers = self.consumers(s, &group)?.into_iter();
            groups.push(GroupObject {
                consumers: consumers
                    .map(|(name, c)| (name, c.seen_ms, c.active_ms))
                    .collect(),
                name: group.name,
                last: pair(group.last),
                read: group.read,
                pending,
            });
        }
        Ok(StreamObject {
            entries: entries
                .into_iter()
                .map(|(id, fields)| (pair(id), fields))
                .collect(),
            last: pair(self.last),
            max_deleted: pair(self.max_deleted),
            added: self.added,
            groups,
        })
    }

    pub(crate) fn from_object(
        s: &mut Context,
        key: &[u8],
        object: &StreamObject,
        expiry: Option<Expiry>,
    ) -> CommandResult {
        // Repeated or unordered ids would give a length and bounds that disagree with the entries.
        let ids = || object.entries.iter().map(|(id, _)| *id);
        if !ids().is_sorted_by(|a, b| a < b) || ids().next_back() > Some(object.last) {
            return Err(BAD_DATA);
        }
        let mut stream = Self::new(key);
        stream.rows.0.expiry = expiry;
        for (at, fields) in &object.entries {
            let fields: Vec<&[u8]> = fields.iter().map(Vec::as_slice).collect();
            stream.add(s, id(*at), &fields)?;
        }
        (stream.last, stream.max_deleted) = (id(object.last), id(object.max_deleted));
        stream.added = object.added;
        for given in &object.groups {
            if stream.group(s, &given.name)?.is_some() {
                return Err(BAD_DATA);
            }
            let mut group = Group::new(&given.name, id(given.last), given.read);
            // Start the counters while the group is empty.
            stream.save_group(s, &mut group)?;
            for (name, seen_ms, active_ms) in &given.consumers {
                let (consumer, _) = stream.consumer_mut(s, &mut group, name)?;
                (consumer.seen_ms, consumer.active_ms) = (*seen_ms, *active_ms);
            }
            for one in &given.pending {
                let pending = Pending {
                    consumer: one.consumer.clone(),
                    delivered_ms: one.delivered_ms,
                    delivery_count: one.delivery_count,
                };
                let old = stream.pending(s, &group, id(one.id))?;
                stream.put_pending(s, &mut group, id(one.id), old.as_ref(), &pending)?;
            }
            stream.save_group(s, &mut group)?;
        }
        stream.store(s)
    }
}
