//! Reads and writes of single keys, and range deletes.

use firn_api::code::Code;
use firn_engine::{SelectPart, formats};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::budget::{UNCOUNTED_BYTES, Usage};
use firn_store::cost;
use firn_store::error::Error;
use firn_store::expiry::Expiry;
use firn_store::txn::write_set::{KeyEntry, KeyPart, PendingWrite, ValueKind};

use crate::data_error::DataError;
use crate::error::{CommandError, CommandResult};
use crate::event::notify;
use crate::limits::max_request;
use crate::storage::Type;
use crate::txn::Transaction;

impl Transaction {
    /// Reads a key of any type for a read-only command.
    #[inline]
    pub fn view(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        let found = if self.write_set.is_some() {
            self.fetch(key)?
        } else if let Some(snapshot) = &self.snapshot {
            self.ns.need(Right::Read, key)?;
            self.fence.check_key(&self.ns, key, Right::Read)?;
            snapshot.get(key)?.map(KeyEntry::from)
        } else {
            let entry = self
                .kv
                .store
                .read(&self.ns, key, self.last_unacked.unwrap_or_default())?;
            self.fence.check_key(&self.ns, key, Right::Read)?;
            self.confirm_fence()?;
            entry.map(KeyEntry::from)
        };
        self.lookups.record(key, found.is_some());
        self.record_deadline(found.as_ref());
        Ok(found)
    }

    /// Like [`Transaction::view`], for the part of the value that `select` chooses.
    pub fn view_part(
        &mut self,
        key: &[u8],
        select: SelectPart<'_>,
    ) -> Result<Option<KeyPart>, CommandError> {
        if self.write_set.is_some() {
            self.require_read_if_revealed(key)?;
            let part = self.read_part_in_txn(key, select)?;
            self.lookups.record(key, part.is_some());
            self.record_deadline(part.as_ref().map(|part| &part.entry));
            return Ok(part);
        }
        self.ns.need(Right::Read, key)?;
        self.fence.check_key(&self.ns, key, Right::Read)?;
        let part = match &self.snapshot {
            Some(snapshot) => snapshot.get_part(key, select)?,
            None => {
                let part = self.kv.store.read_part(
                    &self.ns,
                    key,
                    self.last_unacked.unwrap_or_default(),
                    select,
                )?;
                self.confirm_fence()?;
                part
            }
        };
        self.lookups.record(key, part.is_some());
        self.first_deadline
            .record(part.as_ref().and_then(|part| part.entry.expires_at_ms));
        Ok(part.map(KeyPart::from))
    }

    /// Like [`Transaction::view`], but may omit the bytes of a string. Use it to read a key's existence, type, expiry
    /// or version.
    pub fn view_metadata(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        Ok(self.view_part(key, &|_| 0..0)?.map(|part| part.entry))
    }

    /// Like [`Transaction::fetch`], but may leave out the bytes of a string.
    pub fn fetch_metadata(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        self.require_transaction()?;
        self.view_metadata(key)
    }

    /// Reads a key of any type and adds it to the read set.
    #[inline]
    pub fn fetch(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        self.require_read_if_revealed(key)?;
        self.read_from(None, key)
    }

    /// Requires read permission if the running command's reply reveals the value of `key`.
    #[inline]
    fn require_read_if_revealed(&self, key: &[u8]) -> CommandResult {
        if self.ns.is_limited() && self.shows_values {
            self.ns.need(Right::Read, key)?;
        }
        Ok(())
    }

    /// Emits the `new` notification if `key` did not exist.
    fn record_new(&mut self, key: &[u8]) -> CommandResult {
        if self.fetch_metadata(key)?.is_none() {
            self.event(notify::NEW, "new", key);
        }
        Ok(())
    }

    /// Writes a string.
    #[inline]
    pub fn put(&mut self, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> CommandResult {
        self.put_as(key, value, expiry, ValueKind::Plain)
    }

    /// Like [`Transaction::put`], but appends the write directly to the batch, without copying the value into the write
    /// set. The step's earlier writes must already be in the batch.
    pub(crate) fn put_shared(
        &mut self,
        key: &[u8],
        value: &bytes::Bytes,
        expiry: Option<Expiry>,
    ) -> CommandResult {
        self.check_size(key, value.len())?;
        self.spend(cost::bytes(value.len()))?;
        if self.notify_flags & notify::NEW != 0 {
            self.record_new(key)?;
        }
        self.fence.check_key(&self.ns, key, Right::Write)?;
        let has_expired = self.has_passed(expiry);
        let writes = self
            .write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?;
        writes.put_shared(&mut self.batch, &self.ns, key, value, expiry)?;
        if has_expired {
            writes.hide(&self.ns, key);
        }
        Ok(())
    }

    /// Moves the writes of a step that has ended to the batch.
    #[inline]
    pub fn end_step(&mut self) -> CommandResult {
        match &mut self.write_set {
            Some(writes) => Ok(writes.emit(&mut self.batch)?),
            None => Ok(()),
        }
    }

    /// Moves the writes of the running step to the batch, so that its later ones cannot replace or overtake them.
    pub(crate) fn emit_writes(&mut self) -> CommandResult {
        let writes = self
            .write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?;
        // `emit` resets the byte count. Restore it, because these writes still count against the step's size limit.
        let step_bytes = writes.bytes;
        writes.emit(&mut self.batch)?;
        writes.bytes = step_bytes;
        Ok(())
    }

    /// Writes a string or a collection.
    pub(crate) fn put_as(
        &mut self,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
        kind: ValueKind,
    ) -> CommandResult {
        self.check_size(key, value.len())?;
        self.spend(cost::bytes(value.len()))?;
        if kind != ValueKind::Plain {
            self.require_format_version(
                Type::of(value).map_or(formats::TYPED, Type::format_version),
            )?;
        }
        if self.notify_flags & notify::NEW != 0 {
            self.record_new(key)?;
        }
        let write = PendingWrite {
            value: Some(value),
            kind,
            expiry,
        };
        self.write(key, write)?;
        self.check_write_set()
    }

    #[inline]
    fn write(&mut self, key: &[u8], write: PendingWrite<'_>) -> CommandResult {
        self.ns.need(Right::Write, key)?;
        self.fence.check_key(&self.ns, key, Right::Write)?;
        let writes = self
            .write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?;
        writes.insert(&self.ns, key, write);
        Ok(())
    }

    /// Fails if the transaction's write set exceeds the size limit.
    pub fn check_write_set(&self) -> CommandResult {
        let limit = max_request(self.kv.store.limits());
        match &self.write_set {
            Some(write_set) if write_set.bytes > limit => {
                Err(DataError::TransactionTooLarge { max_bytes: limit }.into())
            }
            // Reserve three times the size: the write set, its undo log and the batch each hold a copy.
            Some(write_set) if write_set.bytes > UNCOUNTED_BYTES / 4 => {
                Ok(self.memory().raise(Usage::WriteSet, 3 * write_set.bytes)?)
            }
            _ => Ok(()),
        }
    }

    /// Requires a format version. A standalone store is upgraded if necessary. A cluster is upgraded automatically only
    /// to the version of collections. Later versions need `firn cluster upgrade`, because the operator may still want
    /// to roll back, and all shards must have the same version.
    #[inline]
    pub fn require_format_version(&mut self, version: u16) -> CommandResult {
        if self.known_format_version >= version {
            return Ok(());
        }
        let store = &self.kv.store;
        let current = store.engine().format_level();
        if current < version {
            if version > formats::TYPED && store.backend.node().is_some() {
                let detail = format!(
                    "this command needs format version {version}, but the cluster has {current}: once all nodes run \
                     this release, run `firn cluster upgrade`"
                );
                return Err(Error::new(Code::Unsupported, detail).into());
            }
            self.require_blocking_pool()?;
            store.require_format_version(version)?;
        }
        self.known_format_version = current.max(version);
        Ok(())
    }

    /// Deletes a key.
    #[inline]
    pub fn delete(&mut self, key: &[u8]) -> CommandResult {
        self.write(key, PendingWrite::DELETED)
    }

    /// Deletes the keys of a namespace in `start..end`. An `end` of `None` is unbounded.
    pub fn delete_range(
        &mut self,
        ns: &ScopedNamespace,
        start: Vec<u8>,
        end: Option<Vec<u8>>,
    ) -> CommandResult {
        ns.scope.need_range(Right::Write, &start, end.as_deref())?;
        self.fence.check_range_delete(ns, &start, end.as_deref())?;
        self.write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?
            .remove_range(ns, start, end);
        Ok(())
    }

    /// Deletes every key of a namespace.
    pub fn clear_namespace(&mut self, ns: &ScopedNamespace) -> CommandResult {
        self.delete_range(ns, Vec::new(), None)?;
        // Require a read barrier, because this depends on which namespaces exist, which the read set does not cover.
        self.attempt.require_fresh_state();
        match self.kv.store.subkeys_of(ns)? {
            // A shard leaves the subkeys to garbage collection. Deleting them all would also hit collections that are
            // being moved here.
            Some(subkeys) if !self.kv.store.is_sharded() => {
                self.delete_range(&subkeys, Vec::new(), None)
            }
            _ => Ok(()),
        }
    }

    /// Fails if the key or the value is too large.
    #[inline]
    pub fn check_size(&self, key: &[u8], value_len: usize) -> CommandResult {
        Ok(self.kv.store.check_size(key, value_len)?)
    }
}
