//! Runs the atomic steps of a job inside an attempt of the executor.

use firn_common::Span;
use firn_engine::ReadSet;
use firn_store::backend::history::may_have_written;
use firn_store::txn::scans::Examined;

use super::{Context, ErrorStats, Watched};
use crate::error::{CommandError, CommandResult, Wait, result_text};

impl Context {
    /// Discards the replies, events and statistics of an earlier attempt.
    pub(crate) fn discard_results(&mut self) {
        self.txn.forget_attempt();
        self.out.bytes.clear();
        self.scripts.calls.clear();
        self.scripts.errors = ErrorStats::default();
        self.reply_with_version = false;
    }

    /// Runs an atomic step, and appends its writes to the batch. A step that fails is rolled back, but its reads stay
    /// in the read set.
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
        if done.is_ok() {
            self.count_indexed_writes();
        }
        let done = done.and_then(|()| self.txn.end_step());
        match done {
            Ok(()) => self.release(savepoint),
            Err(_) => self.rollback(savepoint),
        }
        if !self.scripts.errors.last.is_empty() {
            let text = done.as_ref().err().and_then(result_text);
            let error = match &text {
                Some(text) => Some(text.as_bytes()),
                None => self.out.bytes[reply_at..].strip_prefix(b"-"),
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

    /// Whether the running command is part of `MULTI` or a script.
    pub(crate) fn is_nested(&self) -> bool {
        self.depth > 1
    }

    /// Whether a watched key may have been created and deleted again since `WATCH`. The key was absent then and is
    /// absent now. If the answer is no, adds the condition that the key is not written before the commit.
    pub(crate) fn has_existed(&mut self, watched: &Watched) -> Result<bool, CommandError> {
        let Some(since) = watched
            .absent_at
            .filter(|_| self.txn.shard_reads().is_none())
        else {
            return Ok(false);
        };
        let db = self.redis.store.engine();
        self.txn.attempt.scans().begin(&db);
        let now = db.last_seqno();
        let mut reads = ReadSet::new();
        reads.add_key(watched.ns.namespace.id(), &watched.key, since);
        // This check also reports a range delete that covers the absent key, which is no real change. So confirm it by
        // looking for an actual write of the key.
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
            .attempt
            .scans()
            .add(watched.ns.namespace.id(), &key, now);
        Ok(false)
    }
}
