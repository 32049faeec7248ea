//! Savepoints: a command that fails changes nothing.
//!
//! [`Context::run`] takes a savepoint before every command. A savepoint is a few lengths and counters, so taking one
//! costs the same in a transaction of any size. A rollback keeps the read set: the error is a result like any other,
//! and the transaction commits only if the keys that led to it are unchanged.

use firn_engine::batch;
use firn_store::budget::UNCOUNTED_BUFFER_BYTES;
use firn_store::txn::write_set;

use super::Context;

/// The state of a [`Context`] before a command.
#[derive(Debug)]
pub(super) struct Savepoint {
    /// `None` outside a transaction.
    write_set: Option<write_set::Savepoint>,
    batch: batch::Savepoint,
    plain: batch::Savepoint,
    plain_events: usize,
    reply_bytes: usize,
    events: usize,
    script_event_bytes: [usize; 2],
    reply_with_version: bool,
}

impl Context {
    /// Opens a savepoint, which [`Context::release`] or [`Context::rollback`] must end.
    #[inline]
    pub(super) fn savepoint(&mut self) -> Savepoint {
        // Only writes outside a transaction touch watched keys, and savepoints nest only inside one.
        self.connection.newly_touched.clear();
        Savepoint {
            write_set: self.txn.write_set.as_mut().map(|writes| writes.savepoint()),
            batch: self.txn.batch.savepoint(),
            plain: self.connection.plain.batch.savepoint(),
            plain_events: self.connection.plain.events.len(),
            reply_bytes: self.out.bytes.len(),
            events: self.events.len(),
            script_event_bytes: self.scripts.event_bytes,
            reply_with_version: self.txn.reply_with_version,
        }
    }

    /// Keeps what the command did.
    #[inline]
    pub(super) fn release(&mut self, savepoint: Savepoint) {
        if let (Some(write_set), Some(savepoint)) = (&mut self.txn.write_set, savepoint.write_set) {
            write_set.release(savepoint);
        }
    }

    /// Undoes the command's writes, events and partial reply.
    #[cold]
    pub(super) fn rollback(&mut self, savepoint: Savepoint) {
        if let (Some(write_set), Some(savepoint)) = (&mut self.txn.write_set, savepoint.write_set) {
            write_set.rollback(savepoint);
        }
        self.txn.batch.rollback_to(savepoint.batch);
        self.connection.plain.batch.rollback_to(savepoint.plain);
        self.connection
            .plain
            .events
            .truncate(savepoint.plain_events);
        let has_large_reply = self.out.bytes.len() > savepoint.reply_bytes + UNCOUNTED_BUFFER_BYTES;
        self.out.bytes.truncate(savepoint.reply_bytes);
        if has_large_reply {
            // Nothing counts that memory any more.
            self.out.bytes.shrink_to_fit();
        }
        self.events.truncate(savepoint.events);
        self.scripts.event_bytes = savepoint.script_event_bytes;
        self.txn.reply_with_version = savepoint.reply_with_version;
        for at in self.connection.newly_touched.drain(..) {
            self.connection.watched[at].touched = false;
        }
    }
}
