//! The keyspace notifications of puts, which need no read. A range delete causes none, as in the Redis protocol.

use std::borrow::Cow;

use firn_store::expiry::Expiry;

use crate::batch::{Action, KvBatch};
use crate::event::{Event, notify};
use crate::state::Kv;

/// The class and the name of each event that the put of a string causes, apart from `new`.
pub(super) fn events_of_put(expiry: Option<Expiry>) -> impl Iterator<Item = (u32, &'static str)> {
    let expire = expiry.map(|_| (notify::GENERIC, "expire"));
    std::iter::once((notify::STRING, "set")).chain(expire)
}

impl KvBatch {
    /// The events of a batch that is [plain](Self::is_plain) under these flags.
    pub fn plain_events(&self, kv: &Kv, notify_flags: u32) -> Vec<Event> {
        let mut events = Vec::new();
        if notify_flags == 0 {
            return events;
        }
        for op in &self.ops {
            if let Action::Put { expiry, .. } = op.action
                && let Some(db) = kv.database_of(self.namespace_of(op))
            {
                let enabled = events_of_put(expiry).filter(|(class, _)| notify_flags & class != 0);
                events.extend(enabled.map(|(class, name)| Event {
                    db,
                    class,
                    name: Cow::Borrowed(name),
                    key: op.key.to_vec(),
                }));
            }
        }
        events
    }
}
