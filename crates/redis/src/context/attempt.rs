//! Runs commands inside a transaction attempt: reads are added to the read set, and writes to the write set.

use firn_engine::{Condition, ReadSet, SelectPart, SeqNo};
use firn_replica::shard::Span;
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::history::may_have_written;
use firn_store::budget::COUNTED_REPLY_BYTES;
use firn_store::limits;
use firn_store::txn::job::Txn;
use firn_store::txn::scans::Examined;

use super::{Context, ErrorStats, KeyEntry, KeyPart, Watched};
use crate::error::{CommandError, CommandResult, Wait, read_or_stop};

impl Context {
    /// Borrows the state of an attempt until [`give_back`](super::Transaction::give_back).
    #[inline]
    pub(crate) fn enter(&mut self, attempt: &mut Txn) {
        self.txn.borrow_from(attempt);
        self.may_block = attempt.may_block;
        self.load_fence();
        self.fence.is_strict = attempt.was_refused;
    }

    /// Discards the replies, events and statistics of an earlier attempt.
    pub(crate) fn discard_results(&mut self) {
        self.out.bytes.clear();
        self.events.clear();
        self.expired_fields.forget();
        self.first_deadline.take();
        self.txn.instant.rewind_random();
        self.scripts.calls.clear();
        self.lookups.hits = 0;
        self.lookups.misses = 0;
        self.scripts.errors = ErrorStats::default();
        self.txn.reply_with_version = false;
        self.txn.lacks_indexes = false;
        self.subkey_namespace_cache = None;
        self.meter.unfinished.clear();
        self.reset_work();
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

    /// Stops the command, to be rerun in the next attempt, if it needs the version of a write that has none yet.
    pub(crate) fn require_version(&self, key: &[u8]) -> CommandResult {
        self.require_version_in(&self.ns, key)
    }

    /// Like `require_version`, in another namespace.
    pub(crate) fn require_version_in(&self, ns: &ScopedNamespace, key: &[u8]) -> CommandResult {
        match &self.txn.write_set {
            Some(writes) if writes.is_written_earlier(ns.id(), key) => Err(Wait::Ack.into()),
            _ => Ok(()),
        }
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

    /// Reads the newest state of a key, and adds it to the read set. Requires `read` or `write` on the key.
    pub(crate) fn read_in_txn(
        &mut self,
        ns: &ScopedNamespace,
        key: &[u8],
    ) -> Result<Option<KeyEntry>, CommandError> {
        self.read_from(Some(ns), key)
    }

    /// Like `read_in_txn`. `None` is the selected database.
    #[inline]
    pub(super) fn read_from(
        &mut self,
        ns: Option<&ScopedNamespace>,
        key: &[u8],
    ) -> Result<Option<KeyEntry>, CommandError> {
        if let Some(known) = self.cached(ns.unwrap_or(&self.ns), key)? {
            self.record_deadline(known.as_ref());
            return Ok(known);
        }
        let scoped = ns.unwrap_or(&self.ns);
        if let Err(too_long) = limits::key(self.redis.store.limits(), key)
            && !scoped.is_system()
        {
            return Err(too_long.into());
        }
        let found = match self.shard_reads_of(scoped) {
            Some(reads) => reads
                .entry(scoped, key, &|len| 0..len)?
                .map(|part| part.entry),
            None => self
                .redis
                .store
                .get_newest(scoped, key)?
                .map(KeyEntry::from),
        };
        // The cached reply of a forwarded request may outlive its deadline.
        if ns.is_none_or(|ns| !ns.is_system()) {
            self.record_deadline(found.as_ref());
        }
        self.add_to_read_set(ns, key, &found)?;
        Ok(found)
    }

    /// Like `read_from` in the selected database, for a part of the value.
    pub(super) fn read_part_in_txn(
        &mut self,
        key: &[u8],
        select: SelectPart<'_>,
    ) -> Result<Option<KeyPart>, CommandError> {
        if let Some(known) = self.cached(&self.ns, key)? {
            return Ok(known.map(KeyPart::from));
        }
        let part = match self.shard_reads_of(&self.ns) {
            Some(reads) => reads.entry(&self.ns, key, select)?,
            None => self
                .redis
                .store
                .read_part(&self.ns, key, SeqNo::MAX, select)?
                .map(KeyPart::from),
        };
        match (part, &mut self.txn.write_set) {
            (Some(part), Some(writes)) if part.entry.value.len() < part.len => {
                if writes.record_partial_read(&self.ns, key, &part.entry) {
                    let condition = Condition::VersionEquals(SeqNo(part.entry.version));
                    self.txn.batch.require(&self.ns, key, condition)?;
                }
                Ok(Some(part))
            }
            (part, _) => {
                let found = part.map(|part| part.entry);
                self.add_to_read_set(None, key, &found)?;
                Ok(found.map(KeyPart::from))
            }
        }
    }

    /// Checks the permission to read a key in a transaction, and returns its entry if the attempt has cached it.
    #[inline]
    fn cached(
        &self,
        ns: &ScopedNamespace,
        key: &[u8],
    ) -> Result<Option<Option<KeyEntry>>, CommandError> {
        if ns.is_limited() && ns.need(Right::Write, key).is_err() {
            ns.need(Right::Read, key)?;
        }
        self.fence.check_key(ns, key, Right::Read)?;
        let writes = self.txn.write_set.as_ref();
        Ok(writes.and_then(|writes| writes.get(ns.id(), key)))
    }

    #[inline]
    fn add_to_read_set(
        &mut self,
        ns: Option<&ScopedNamespace>,
        key: &[u8],
        found: &Option<KeyEntry>,
    ) -> CommandResult {
        let ns = ns.unwrap_or(&self.ns);
        if let Some(writes) = &mut self.txn.write_set {
            if !self.txn.skips_read_set {
                let condition = found.as_ref().map_or(Condition::Absent, |found| {
                    Condition::VersionEquals(SeqNo(found.version))
                });
                self.txn.batch.require(ns, key, condition)?;
            }
            writes.record_read(ns, key, found);
        }
        Ok(())
    }
}
