//! Deletes the [expired fields](firn_kv::txn::expired_fields) that a step has found, and runs the step again.

use firn_kv::txn::expired_fields::Met;

use super::Context;
use crate::error::{CommandResult, read_or_stop};
use crate::pubsub::event::{Event, RedisEvent};
use crate::syntax::args::ArgBuffer;

/// The command that deletes expired fields.
pub(crate) const PURGE: &[u8] = b"firn.hpurge";

impl Context {
    /// Runs `work` in a mode in which it deletes expired fields itself, instead of only recording them.
    pub(crate) fn deleting_fields<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let before = std::mem::replace(&mut self.expired_fields.is_deleting, true);
        let result = work(self);
        self.expired_fields.is_deleting = before;
        result
    }

    /// Deletes the expired fields that a step has found, and runs the step again. The first run began in database `db`,
    /// and must have been rolled back.
    #[cold]
    pub(super) fn run_without_expired_fields(
        &mut self,
        db: usize,
        run: &mut dyn FnMut(&mut Self) -> CommandResult,
    ) -> CommandResult {
        if self.db != db {
            self.select_existing(db)?;
        }
        self.delete_expired_fields()?;
        run(self)?;
        // The second run may have taken another path, and found other expired fields.
        self.delete_expired_fields()
    }

    fn delete_expired_fields(&mut self) -> CommandResult {
        let mut hashes = std::mem::take(&mut self.expired_fields.hashes).into_iter();
        let reply_at = self.out.bytes.len();
        let time = Event::take_time(&mut self.events);
        let may_wait = self.may_block;
        let delete = || hashes.try_for_each(|((_, key), met)| self.purge(&key, met));
        let done = read_or_stop(may_wait, delete);
        self.events.extend(time.map(Event::of_time));
        self.out.bytes.truncate(reply_at);
        self.txn.attempt.record_upkeep();
        done
    }

    fn purge(&mut self, key: &[u8], met: Met) -> CommandResult {
        let fields = met.fields.iter().map(Vec::as_slice);
        let words: ArgBuffer = [PURGE, key].into_iter().chain(fields).collect();
        let Some(row) = self.commands.row_of(words.args()) else {
            return Ok(());
        };
        let selected_ns = std::mem::replace(&mut self.ns, met.ns);
        let selected_db = std::mem::replace(&mut self.db, met.db);
        let done = (self.commands.rows[usize::from(row)].run)(self, words.args());
        self.ns = selected_ns;
        self.db = selected_db;
        done
    }
}
