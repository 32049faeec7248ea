//! Runs the atomic steps of a job inside an attempt of the executor.

use firn_engine::ReadSet;
use firn_replica::shard::Span;
use firn_store::backend::history::may_have_written;
use firn_store::budget::COUNTED_REPLY_BYTES;
use firn_store::txn::scans::Examined;

use super::{Context, ErrorStats, Watched};
use crate::error::{CommandError, CommandResult, Wait, read_or_stop};

impl Context {
    /// Discards the replies, events and statistics of an earlier attempt.
    pub(crate) fn discard_results(&mut self) {
        self.txn.forget_attempt();
        self.out.bytes.clear();
        self.scripts.calls.clear();
        self.scripts.errors = ErrorStats::default();
        self.reply_with_version = false;
        self.lacks_indexes = false;
    }

    /// Runs an atomic step, and appends its writes to the batch. A step that fails leaves nothing but its reads.
    #[inline]
    pub fn run_step(&mut self, mut run: impl FnMut(&mut Self) -> CommandResult) -> CommandResult {
        self.txn.instant.advance();
        self.scripts.event_bytes = [0; 2];
        let mut savepoint = self.savepoint();
        let reply_at = self.out.bytes.len();
        let db = self.db;
        let mut done = run(self);
        if self.expired_fields.any()
            && !matches!(done, Err(CommandError::Wait(_) | CommandError::Fenced(_)))
        {
            self.rollback(savepoint);
            savepoint = self.savepoint();
            done = self.run_without_expired_fields(db, &mut run);
        }
        self.expired_fields.forget();
        let done = done.and_then(|()| self.update_indexes());
        let done = done.and_then(|()| match &mut self.txn.write_set {
            Some(writes) => Ok(writes.emit(&mut self.txn.batch)?),
            None => Ok(()),
        });
        match done {
            Ok(()) => self.release(savepoint),
            Err(_) => self.rollback(savepoint),
        }
        if !self.scripts.errors.last.is_empty() {
            let error = match &done {
                Err(CommandError::Error(text)) => Some(text.as_bytes()),
                _ => self.out.bytes[reply_at..].strip_prefix(b"-"),
            };
            self.scripts.errors.end_command(error);
        }
        done
    }

    /// Runs the commands of `MULTI`.
    pub(crate) fn nested(&mut self, run: impl FnOnce(&mut Self) -> CommandResult) -> CommandResult {
        self.unique_time_micros();
        self.depth += 1;
        let done = run(self);
        self.depth -= 1;
        done
    }

    /// Runs the work of a step that has no command, with the limits of one.
    pub(crate) fn run_without_command(
        &mut self,
        run: &mut dyn FnMut(&mut Self) -> CommandResult,
    ) -> CommandResult {
        self.meter.begin_command();
        let done = read_or_stop(self.may_block, || self.nested(run));
        let has_large_reply = self.out.bytes.len() > COUNTED_REPLY_BYTES;
        self.meter.end_command(has_large_reply && done.is_ok());
        self.snapshot = None;
        done
    }

    /// Whether the running command is part of `MULTI` or a script.
    pub(crate) fn is_nested(&self) -> bool {
        self.depth > 1
    }

    /// Whether a key that was absent when it was watched, and is absent now, may have existed in between. If not, the
    /// transaction depends on it staying unwritten.
    pub(crate) fn has_existed(&mut self, watched: &Watched) -> Result<bool, CommandError> {
        let Some(since) = watched.absent_at.filter(|_| self.txn.shard_reads.is_none()) else {
            return Ok(false);
        };
        let db = self.redis.store.engine();
        self.txn.scans.get_mut().begin(&db);
        let now = db.last_seqno();
        let mut reads = ReadSet::new();
        reads.add_key(watched.ns.namespace.id(), &watched.key, since);
        // A range delete that covers an absent key is no change.
        if !db.is_unchanged(&reads)? {
            if !self.may_block {
                return Err(Wait::Disk.into());
            }
            if may_have_written(&db, watched.ns.name(), &watched.key, since..now) {
                return Ok(true);
            }
        }
        let key = Examined::new(Span::of_key(&watched.key), false);
        self.txn
            .scans
            .get_mut()
            .add(watched.ns.namespace.id(), &key, now);
        Ok(false)
    }
}
