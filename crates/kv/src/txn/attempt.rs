//! A transaction inside an attempt of the executor: its reads are added to the read set.

use firn_engine::{Condition, SelectPart, SeqNo};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::limits;
use firn_store::txn::job::Txn;
use firn_store::txn::write_set::{KeyEntry, KeyPart};

use crate::error::{CommandError, CommandResult, Wait};
use crate::txn::Transaction;

impl Transaction {
    /// Borrows the state of an attempt until [`Transaction::give_back`].
    #[inline]
    pub fn enter(&mut self, attempt: &mut Txn) {
        std::mem::swap(&mut self.batch, &mut attempt.batch);
        let spare = self.spare_write_set.take().unwrap_or_default();
        self.write_set = Some(std::mem::replace(&mut attempt.writes, spare));
        self.attempt.borrow_from(attempt);
        self.may_block = attempt.may_block;
        self.load_fence();
        self.fence.is_strict = attempt.was_refused;
    }

    /// Ends [`Transaction::enter`].
    #[inline]
    pub fn give_back(&mut self, attempt: &mut Txn) {
        std::mem::swap(&mut self.batch, &mut attempt.batch);
        let writes = self.write_set.take().unwrap_or_default();
        self.spare_write_set = Some(std::mem::replace(&mut attempt.writes, writes));
        self.attempt.give_back(attempt);
    }

    /// Discards the events and statistics of an earlier attempt.
    #[inline]
    pub fn forget_attempt(&mut self) {
        self.events.clear();
        self.expired_fields.forget();
        self.first_deadline.take();
        self.instant.rewind_random();
        self.lookups.hits = 0;
        self.lookups.misses = 0;
        self.collections.subkey_namespace = None;
        self.meter.unfinished.clear();
        self.reset_work();
    }

    /// Stops the command if an earlier step of this attempt has written `key`. That write has no version until it
    /// commits, so the command is rerun in the next attempt.
    pub fn require_version(&self, key: &[u8]) -> CommandResult {
        self.require_version_in(&self.ns, key)
    }

    /// Like `require_version`, in another namespace.
    pub fn require_version_in(&self, ns: &ScopedNamespace, key: &[u8]) -> CommandResult {
        match &self.write_set {
            Some(writes) if writes.is_written_earlier(ns.id(), key) => Err(Wait::Ack.into()),
            _ => Ok(()),
        }
    }

    /// Reads the newest state of a key, and adds it to the read set. Requires `read` or `write` on the key.
    pub fn read_in_txn(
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
        if let Err(too_long) = limits::key(self.kv.store.limits(), key)
            && !scoped.is_system()
        {
            return Err(too_long.into());
        }
        let found = match self.shard_reads_of(scoped) {
            Some(reads) => reads
                .entry(scoped, key, &|len| 0..len)?
                .map(|part| part.entry),
            None => self.kv.store.get_newest(scoped, key)?.map(KeyEntry::from),
        };
        // Only users' keys must not be read after their expiry time. A system entry, such as a cached reply, may be.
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
                .kv
                .store
                .read_part(&self.ns, key, SeqNo::MAX, select)?
                .map(KeyPart::from),
        };
        match (part, &mut self.write_set) {
            (Some(part), Some(writes)) if part.entry.value.len() < part.len => {
                if writes.record_partial_read(&self.ns, key, &part.entry) {
                    let condition = Condition::VersionEquals(SeqNo(part.entry.version));
                    self.batch.require(&self.ns, key, condition)?;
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
        let writes = self.write_set.as_ref();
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
        if let Some(writes) = &mut self.write_set {
            if !self.attempt.skips_read_set {
                let condition = found.as_ref().map_or(Condition::Absent, |found| {
                    Condition::VersionEquals(SeqNo(found.version))
                });
                self.batch.require(ns, key, condition)?;
            }
            writes.record_read(ns, key, found);
        }
        Ok(())
    }
}
