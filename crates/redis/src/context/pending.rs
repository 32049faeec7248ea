//! A connection's pending writes: plain writes that are not submitted yet, and applied writes that are not synced yet.
//!
//! A *plain* write, such as `SET` without a condition, only adds to a batch and writes no reply. The front end replies
//! once the outcome of the batch is known.
//!
//! A standalone server applies a write before syncing it, and cannot refuse the write after that. The engine
//! acknowledges writes in order, so only the [`Ticket`] of the last write is kept.

use std::borrow::Cow;

use firn_engine::Ticket;
use firn_store::expiry::Expiry;

use super::Context;
use super::connection::{PlainWrites, Unsynced};
use crate::error::CommandResult;
use crate::pubsub::event::{Event, notify};

/// The buffer of a batch above this size is freed after use, even if the connection may keep large buffers.
const MAX_KEPT_BATCH_BYTES: usize = 128 << 10;

impl Context {
    fn touch_watched_key(&mut self, key: &[u8]) {
        for (at, watched) in self.connection.watched.iter_mut().enumerate() {
            if !watched.touched && watched.key == key && watched.ns.id() == self.txn.ns.id() {
                watched.touched = true;
                self.connection.newly_touched.push(at);
            }
        }
    }

    /// Writes a string without reading the key, as a plain write if possible. Call [`Context::end_blind_write`] after
    /// the command's last put.
    #[inline]
    pub(crate) fn blind_put(
        &mut self,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
    ) -> CommandResult {
        if self.txn.has_write_set() {
            return self.put(key, value, expiry);
        }
        if self.notify_flags & notify::NEW != 0 {
            // The `new` notification requires reading the key.
            return self.require_transaction();
        }
        self.check_size(key, value.len())?;
        self.touch_watched_key(key);
        Ok(self
            .connection
            .plain
            .batch
            .put(&self.txn.ns, key, value, expiry)?)
    }

    /// Like [`Context::event`], for a write that may be plain. The event then belongs to the batch.
    #[inline]
    pub(crate) fn blind_event(&mut self, class: u32, name: &'static str, key: &[u8]) {
        if self.txn.has_write_set() {
            self.event(class, name, key);
        } else if self.notify_flags & class != 0 {
            self.connection.plain.events.push(Event {
                db: self.db,
                class,
                name: Cow::Borrowed(name),
                key: key.to_vec(),
            });
        }
    }

    /// Replies `OK` to a blind write that runs in a job. A plain write gets its reply later, from the outcome of its
    /// batch.
    #[inline]
    pub(crate) fn end_blind_write(&mut self) {
        if self.txn.has_write_set() {
            self.out.ok();
        }
    }

    /// Call once the plain writes are applied: queues their events, and clears the batch.
    #[inline]
    pub fn confirm_plain(&mut self) {
        if !self.connection.plain.events.is_empty() {
            self.txn
                .events
                .extend(std::mem::take(&mut self.connection.plain.events));
        }
        self.discard_plain();
    }

    /// Drops the plain writes and their events.
    #[inline]
    pub fn discard_plain(&mut self) {
        let plain = &mut self.connection.plain;
        if plain.batch.encoded_len() > MAX_KEPT_BATCH_BYTES || !plain.events.is_empty() {
            *plain = PlainWrites::default();
        } else {
            plain.batch.clear();
        }
    }

    /// Frees the buffers that are empty.
    pub fn free_buffers(&mut self) {
        self.out.bytes.shrink_to_fit();
        if self.connection.plain.batch.is_empty() {
            self.connection.plain = PlainWrites::default();
        }
    }

    /// Holds back all later replies and events until `ticket` is acknowledged.
    #[inline]
    pub fn wait_for_ticket(&mut self, ticket: Ticket) {
        if ticket.is_acked() {
            self.take_unsynced();
            return;
        }
        self.txn.set_last_unacked(Some(ticket.commit().last));
        if let Some(unsynced) = &mut self.connection.unsynced {
            unsynced.ticket = ticket;
            return;
        }
        self.connection.unsynced = Some(Unsynced {
            ticket,
            earlier_reply_bytes: self.out.bytes.len(),
            earlier_events: self.txn.events.len(),
        });
    }

    /// Takes the writes that the buffered replies wait for.
    #[inline]
    pub fn take_unsynced(&mut self) -> Option<Unsynced> {
        self.txn.set_last_unacked(None);
        self.connection.unsynced.take()
    }

    /// Whether all of the client's applied writes are acknowledged.
    #[inline]
    pub fn is_acked(&self) -> bool {
        self.connection.unsynced.is_none()
    }

    /// Takes the queued events. Call only after their writes are acknowledged.
    #[inline]
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.txn.events)
    }

    /// Queues the events of commands that ran in another context, such as on the leader.
    #[inline]
    pub fn add_events(&mut self, events: Vec<Event>) {
        self.txn.events.extend(events);
    }

    /// Whether there are events.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.txn.events.is_empty()
    }

    /// Drops the events beyond the first `count`.
    pub fn truncate_events(&mut self, count: usize) {
        self.txn.events.truncate(count);
    }
}
