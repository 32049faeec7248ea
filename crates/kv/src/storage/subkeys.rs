//! Reads and writes of subkeys, through the command's snapshot or transaction.

use firn_engine::ScanOptions;
use firn_engine::options::MAX_KEY_BYTES;
use firn_store::backend::ScopedNamespace;
use firn_store::error::Error;
use firn_store::range::{Bounds, EntryRef, RangeIter, span_of};
use firn_store::txn::write_set::{Bytes, PendingWrite};

use crate::data_error::DataError;
use crate::error::{CommandError, CommandResult};
use crate::storage::read_prefix;
use crate::txn::Transaction;
use crate::txn::shard_reads::read_subkey;

impl Transaction {
    /// Takes a snapshot for the command's remaining reads. Does nothing inside a transaction.
    pub fn take_snapshot(&mut self) -> CommandResult {
        if self.write_set.is_none() && self.snapshot.is_none() {
            self.require_acked()?;
            self.snapshot = Some(self.store().snapshot_of(&self.ns)?);
            self.confirm_fence()?;
        }
        Ok(())
    }

    /// Puts the hidden namespace with the subkeys of the selected database into the cache, or `None` if it does not
    /// exist.
    #[inline]
    fn cache_subkey_namespace(&mut self) -> CommandResult {
        let id = self.ns.id();
        if !matches!(self.collections.subkey_namespace, Some((cached, _)) if cached == id) {
            let scoped = self.store().subkeys_of(&self.ns)?;
            self.collections.subkey_namespace = scoped.map(|scoped| (id, scoped));
        }
        Ok(())
    }

    /// The hidden namespace with the subkeys of the selected database, if it exists.
    fn subkey_namespace(&mut self) -> Result<Option<ScopedNamespace>, CommandError> {
        self.cache_subkey_namespace()?;
        let cached = self.collections.subkey_namespace.as_ref();
        Ok(cached.map(|(_, scoped)| scoped.clone()))
    }

    pub(super) fn row(&mut self, key: &[u8]) -> Result<Option<Bytes>, CommandError> {
        let mut subkeys = None;
        if self.write_set.is_some() || self.snapshot.is_none() {
            self.cache_subkey_namespace()?;
            subkeys = self.collections.subkey_namespace.as_ref().map(|(_, it)| it);
        }
        if let Some((write_set, subkeys)) = self.write_set.as_ref().zip(subkeys)
            && let Some(pending_entry) = write_set.get(subkeys.id(), key)
        {
            return Ok(pending_entry.map(|found| found.value));
        }
        let entry = match (&self.snapshot, &self.shard_reads, subkeys) {
            (Some(snapshot), ..) => snapshot.subkey(key)?,
            (None, Some(reads), _) => {
                let id = read_prefix(key).map(|(_, id, _)| id);
                return id.map_or(Ok(None), |id| read_subkey(&**reads, id, key));
            }
            (None, None, Some(subkeys)) => self.store().get_newest(subkeys, key)?,
            (None, None, None) => None,
        };
        Ok(entry.map(|entry| Bytes::Stored(entry.value)))
    }

    /// Adds a write to the cached subkey namespace, if it exists.
    #[inline]
    fn write_subkey(&mut self, key: &[u8], write: PendingWrite<'_>) -> CommandResult {
        if let Some((_, subkeys)) = &self.collections.subkey_namespace {
            let writes = self.write_set.as_mut();
            let writes = writes.ok_or(CommandError::NeedsTransaction)?;
            writes.insert(subkeys, key, write);
        }
        Ok(())
    }

    pub(super) fn put_subkey(&mut self, key: &[u8], value: &[u8]) -> CommandResult {
        // Check the key size now. The batch would reject the key only at the end of the transaction, which would fail
        // the other commands too.
        if key.len() > MAX_KEY_BYTES {
            let error = DataError::SubkeyTooLong {
                bytes: key.len() as u32,
                max_bytes: MAX_KEY_BYTES as u32,
            };
            return Err(error.into());
        }
        self.cache_subkey_namespace()?;
        if self.collections.subkey_namespace.is_none() {
            self.require_blocking_pool()?;
            let created = self.store().create_subkey_namespace(&self.ns)?;
            self.collections.subkey_namespace = Some((self.ns.id(), created));
        }
        self.write_subkey(key, PendingWrite::plain(value))?;
        self.check_write_set()
    }

    pub(super) fn delete_subkey(&mut self, key: &[u8]) -> CommandResult {
        self.cache_subkey_namespace()?;
        self.write_subkey(key, PendingWrite::DELETED)
    }

    pub(super) fn delete_subkeys(&mut self, start: Vec<u8>, end: Vec<u8>) -> CommandResult {
        let Some(scoped) = self.subkey_namespace()? else {
            return Ok(());
        };
        self.delete_range(&scoped, start, Some(end))
    }

    /// Visits subkeys and their values until `visit` returns `false`. With `keys_only`, values may be empty.
    pub(super) fn visit_subkeys(
        &mut self,
        bounds: Bounds,
        reverse: bool,
        keys_only: bool,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, CommandError>,
    ) -> CommandResult {
        if firn_store::range::is_empty(&bounds) {
            return Ok(());
        }
        let options = |(start, end): Bounds| ScanOptions {
            start,
            end,
            reverse,
            keys_only,
        };
        if let Some(snapshot) = &self.snapshot
            && self.write_set.is_none()
        {
            // There are no uncommitted writes to merge in.
            if let Some(scan) = &mut snapshot.scan(options(bounds))? {
                while scan.next().map_err(Error::from)? && visit(scan.key(), scan.value())? {}
            }
            return Ok(());
        }
        let mut visit = |row: EntryRef<'_>| visit(row.key, row.value.unwrap_or_default());
        let scoped = self.subkey_namespace()?;
        if let Some((reads, subkeys)) = self.shard_reads.as_deref().zip(scoped.as_ref()) {
            let start = span_of(&bounds).start;
            let Some((_, id, len)) = read_prefix(&start) else {
                return Ok(());
            };
            let collection = (id, &start[..len]);
            let scan = (&bounds, reverse);
            return self.scan_shard_subkeys(reads, subkeys, collection, scan, visit);
        }
        let writes = self.write_set.as_ref().zip(scoped.as_ref());
        let pending = writes.and_then(|(writes, scoped)| writes.within(scoped.id(), &bounds));
        let iter = RangeIter::from_pending_writes(pending, reverse, keys_only);
        let iter = match (&self.snapshot, &scoped) {
            (Some(snapshot), _) => snapshot.scan(options(bounds))?.map(|scan| iter.with(scan)),
            _ if writes.is_some_and(|(writes, scoped)| writes.is_emptied(scoped.id())) => {
                Some(iter)
            }
            (None, Some(scoped)) => {
                Some(iter.with(self.store().scan_subkeys(scoped, options(bounds))?))
            }
            (None, None) => None,
        };
        let Some(mut iter) = iter else {
            return Ok(());
        };
        let id = scoped.as_ref().map_or(0, |scoped| scoped.id());
        while let Some(row) = iter.next()? {
            let is_stored = row.version != 0;
            if is_stored
                && self
                    .write_set
                    .as_ref()
                    .is_some_and(|writes| writes.is_range_deleted(id, row.key))
            {
                continue;
            }
            if !visit(row)? {
                break;
            }
        }
        Ok(())
    }
}
