//! A connection's writes that are not acknowledged yet, and the replies that wait for them.
//!
//! Consecutive plain writes form one batch, which the front end submits before it runs any other command. The engine
//! acknowledges writes in order, so only the last [`Ticket`] is kept.

use firn_api::code::Code;
use firn_engine::{Durability, SeqNo};
use firn_store::backend::batch::Batch;
use firn_store::backend::ticket::Ticket;
use firn_store::backend::write::{INLINE_WRITE_BYTES, WriteMode};
use firn_store::backpressure::is_overload;
use firn_store::error::Error;
use firn_store::expiry::Expiry;

use super::Context;
use crate::error::{CommandResult, Wait, fault_of};
use crate::event::{Event, notify};

/// The buffer of a larger batch is freed, because no budget counts what an idle connection keeps.
const MAX_KEPT_BATCH_BYTES: usize = 128 << 10;

impl Context {
    /// Writes a string without reading it, as a plain write if possible. Call [`Context::end_plain_write`] after the
    /// last one.
    pub fn blind_put(&mut self, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> CommandResult {
        if self.txn.write_set.is_some() {
            return self.put(key, value, expiry);
        }
        if self.notify_flags & notify::NEW != 0 {
            // The `new` notification requires reading the key.
            return self.need_transaction();
        }
        self.check_size(key, value.len())?;
        self.touch_watched_key(key);
        if self.connection.plain.batch.is_empty() {
            self.connection.plain.events = self.events.len();
        }
        self.connection
            .plain
            .batch
            .put(&self.ns, key, value, expiry)?;
        Ok(())
    }

    /// Ends a command's plain writes. Call before writing its reply.
    pub fn end_plain_write(&mut self) {
        if self.txn.write_set.is_some() {
            return;
        }
        if self.connection.plain.commands == 0 {
            self.connection.plain.from = (self.out.bytes.len(), self.replies);
        }
        self.connection.plain.commands += 1;
    }

    /// Size in bytes of the pending plain writes, or `None` if there are none.
    #[inline]
    pub fn plain_bytes(&self) -> Option<usize> {
        (self.connection.plain.commands > 0).then(|| self.connection.plain.batch.encoded_len())
    }

    /// Whether a transaction has priority on a key of the plain writes, so that they must wait.
    #[inline]
    pub fn is_plain_reserved(&mut self) -> bool {
        let reservations = &self.redis.store.executor().reservations;
        reservations.any() && reservations.blocks(self.connection.plain.batch.reader(), None)
    }

    /// Waits until no transaction has priority on a key of the plain writes.
    pub async fn admit_plain(&mut self) {
        self.redis
            .store
            .executor()
            .reservations
            .admit(&mut self.connection.plain.batch, None)
            .await;
    }

    /// Passes the plain writes to `submit`, which must not block. If they fail, the error replaces their replies.
    ///
    /// # Errors
    /// The writes stay pending, for [`Context::submit_plain_in_turn`].
    #[inline]
    pub fn submit_plain_with(
        &mut self,
        submit: impl FnOnce(&mut Batch, Durability) -> Result<Ticket, Error>,
    ) -> Result<(), Wait> {
        let redis = &self.redis;
        if redis.store.executor().backpressure.is_on() && !redis.store.is_node() {
            return Err(Wait::Backpressure);
        }
        match submit(&mut self.connection.plain.batch, self.durability) {
            Ok(ticket) => self.end_plain(ticket),
            Err(error) if is_overload(&error) && !redis.store.is_node() => {
                return Err(Wait::Backpressure);
            }
            Err(error) => self.fail_plain(&error),
        }
        Ok(())
    }

    /// Submits the plain writes of a standalone server behind the writers that already wait. If they fail, the error
    /// replaces their replies.
    pub async fn submit_plain_in_turn(&mut self) {
        let may_block = self.connection.plain.batch.encoded_len() > INLINE_WRITE_BYTES;
        let mode = WriteMode::plain(self.durability, may_block);
        let mut batch = Some(std::mem::take(&mut self.connection.plain.batch));
        let written = self.redis.store.executor().write(&mut batch, mode).await;
        self.connection.plain.batch = batch.unwrap_or_default();
        match written.map(|receipt| receipt.ack) {
            Ok(Some(ticket)) => self.end_plain(Ticket::Local(ticket)),
            Ok(None) => self.clear_plain(),
            Err(error) => self.fail_plain(&error),
        }
    }

    /// Makes the replies of the plain writes wait for the ticket of their batch.
    fn end_plain(&mut self, ticket: Ticket) {
        if let (Some(recent_writes), Some(commit)) =
            (&self.connection.recent_writes, ticket.commit())
        {
            recent_writes.record(commit);
        }
        let (from, replies) = self.connection.plain.from;
        self.connection.submitted_replies = self.replies;
        self.record_ticket(ticket, (from, replies), self.connection.plain.events);
        self.clear_plain();
    }

    /// Discards the pending plain writes and replaces their replies with `error`.
    fn fail_plain(&mut self, error: &Error) {
        let (from, before) = self.connection.plain.from;
        self.out.bytes.truncate(from);
        for _ in before..self.replies {
            self.write_failure(error);
        }
        self.events.truncate(self.connection.plain.events);
        self.record_failed_writes(fault_of(error), self.connection.plain.commands as u64);
        self.clear_plain();
    }

    #[cold]
    fn record_failed_writes(&mut self, fault: Option<Code>, commands: u64) {
        // A write whose reply is suppressed has failed all the same.
        let commands = u32::try_from(commands.max(1)).unwrap_or(u32::MAX);
        let mut known = self.connection.failed_writes.iter_mut();
        match known.find(|(code, _)| *code == fault) {
            Some((_, count)) => *count = count.saturating_add(commands),
            None => self.connection.failed_writes.push((fault, commands)),
        }
    }

    /// Whether [`Context::take_failed_writes`] would return anything.
    #[inline]
    pub fn has_failed_writes(&self) -> bool {
        !self.connection.failed_writes.is_empty()
    }

    /// Takes the numbers of commands that lost their replies because a write failed later, each with the code if that
    /// was a [fault](crate::error::CommandError::fault).
    pub fn take_failed_writes(&mut self) -> Vec<(Option<Code>, u32)> {
        std::mem::take(&mut self.connection.failed_writes)
    }

    fn clear_plain(&mut self) {
        if self.connection.plain.batch.encoded_len() > MAX_KEPT_BATCH_BYTES {
            self.connection.plain.batch = Batch::default();
        } else {
            self.connection.plain.batch.clear();
        }
        self.connection.plain.commands = 0;
    }

    /// Makes the replies from here on wait for a ticket.
    pub fn wait_for_ticket(&mut self, ticket: Ticket) {
        self.record_ticket(
            ticket,
            (self.out.bytes.len(), self.replies),
            self.events.len(),
        );
    }

    /// Whether a transaction that starts now sees all of the client's writes.
    #[inline]
    pub fn are_writes_visible(&self) -> bool {
        self.connection
            .ticket
            .as_ref()
            .is_none_or(Ticket::is_visible)
    }

    fn record_ticket(&mut self, ticket: Ticket, first_reply: (usize, u64), events: usize) {
        if ticket.is_acked() {
            // Acknowledgements are in order, so all earlier writes are acknowledged too.
            self.take_ticket();
            return;
        }
        if self.connection.ticket.is_none() {
            self.connection.unacked = first_reply;
            self.connection.acked_events = events;
        }
        self.connection.last_unacked = ticket.commit().map_or(SeqNo::ZERO, |commit| commit.last);
        self.connection.ticket = Some(ticket);
    }

    /// Takes the ticket that the buffered replies wait for.
    #[inline]
    pub fn take_ticket(&mut self) -> Option<Ticket> {
        self.connection.last_unacked = SeqNo::ZERO;
        self.connection.ticket.take()
    }

    /// Whether all of the client's writes are acknowledged.
    #[inline]
    pub fn is_acked(&self) -> bool {
        self.connection.ticket.is_none()
    }

    /// Takes the queued events. Call only after their writes are acknowledged.
    #[inline]
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Queues the events of commands that ran in another context, such as on the leader.
    #[inline]
    pub fn add_events(&mut self, events: Vec<Event>) {
        self.events.extend(events);
    }

    /// Whether there are events.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Whether a command has run since the last batch of plain writes was submitted.
    pub fn has_run_since_submit(&self) -> bool {
        self.replies != self.connection.submitted_replies || self.connection.plain.commands > 0
    }

    /// Drops the events and the replies that depend on writes whose outcome is unknown.
    #[inline]
    pub fn forget_unacked(&mut self) {
        let commands = self.replies.saturating_sub(self.connection.unacked.1);
        self.record_failed_writes(Some(Code::OutcomeUnknown), commands);
        self.out.bytes.truncate(self.connection.unacked.0);
        self.clear_plain();
        self.events.truncate(self.connection.acked_events);
    }

    /// Handles a WAL failure: replaces the replies that wait for the ticket with `error`.
    pub fn ack_failed(&mut self, error: &Error) {
        let (from, before) = self.connection.unacked;
        self.record_failed_writes(fault_of(error), self.replies.saturating_sub(before));
        self.out.bytes.truncate(from);
        for _ in before..self.replies {
            self.write_failure(error);
        }
        self.events.truncate(self.connection.acked_events);
    }
}
