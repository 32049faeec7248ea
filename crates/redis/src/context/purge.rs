//! Records the [expired fields](super::expired_fields) that a step meets, deletes them, and runs the step again.

use firn_replica::planted::{self, Bug};
use firn_store::access::Scope;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::expiry::RETRY_LIMIT;
use firn_store::txn::job::Upkeep;

use super::Context;
use super::expired_fields::{MAX_DELETED_FIELDS, Met, PURGE};
use crate::error::{CommandResult, read_or_stop};
use crate::pubsub::event::Event;
use crate::syntax::args::ArgBuffer;

impl Context {
    /// The time by which fields expire, in Unix milliseconds.
    #[inline]
    pub(crate) fn field_time_ms(&self) -> u64 {
        match self.expired_fields.upkeep {
            _ if self.expired_fields.is_deleting => self.time_ms(),
            Upkeep::Allowed | Upkeep::Skipped => self.time_ms(),
            Upkeep::Refused => self
                .time_ms()
                .saturating_sub(RETRY_LIMIT.as_millis() as u64),
        }
    }

    /// Whether [`Context::meet_expired_field`] makes the running step start over.
    pub(crate) fn deletes_expired_fields(&self) -> bool {
        let expired = &self.expired_fields;
        expired.upkeep == Upkeep::Allowed && !expired.is_deleting && !planted::is(Bug::HiddenField)
    }

    /// Reports an expired field of the hash at `key`, which the command leaves out.
    #[cold]
    pub(crate) fn meet_expired_field(&mut self, key: &[u8], field: Option<&[u8]>) {
        if !self.deletes_expired_fields() {
            return;
        }
        let hashes = &mut self.expired_fields.hashes;
        let met = hashes
            .entry((self.ns.id(), key.to_vec()))
            .or_insert_with(|| Met {
                db: self.db,
                // A user who may only read causes this write too.
                ns: ScopedNamespace {
                    namespace: self.ns.namespace.clone(),
                    scope: Scope::EVERYTHING,
                },
                fields: Vec::new(),
            });
        if met.fields.len() < MAX_DELETED_FIELDS {
            met.fields.extend(field.map(<[u8]>::to_vec));
        }
    }

    /// Runs `work`, which deletes the expired fields that it meets.
    pub(crate) fn deleting_fields<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let before = std::mem::replace(&mut self.expired_fields.is_deleting, true);
        let result = work(self);
        self.expired_fields.is_deleting = before;
        result
    }

    /// Deletes the fields that a step has met, and runs it again. It began in the database `db`, and was rolled back.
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
        // The second run may have taken another path.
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
        self.txn.has_upkeep = true;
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
