//! Reads and writes of subkeys, through the command's snapshot or transaction.

use firn_engine::ScanOptions;
use firn_engine::options::MAX_KEY_BYTES;

use crate::range::{Bounds, EntryRef, RangeIter};
use crate::redis::context::Context;
use crate::redis::error::{CommandError, CommandResult, command_error_with};
use crate::store::ScopedNamespace;
use crate::txn::write_set::{Bytes, PendingWrite};

impl Context {
    /// Takes a snapshot for the command's remaining reads. Does nothing inside a transaction.
    pub(crate) fn take_snapshot(&mut self) -> CommandResult {
        if self.write_set.is_none() && self.snapshot.is_none() {
            self.need_acked()?;
            self.snapshot = Some(self.service().snapshot_of(&self.ns)?);
            self.confirm_fence()?;
        }
        Ok(())
    }

    /// The hidden namespace with the subkeys of the selected database, if it exists.
    fn subkey_namespace(&mut self) -> Result<Option<ScopedNamespace>, CommandError> {
        let is_current = |(id, _): &&(u32, ScopedNamespace)| *id == self.ns.id();
        if let Some((_, scoped)) = self.subkey_namespace_cache.as_ref().filter(is_current) {
            return Ok(Some(scoped.clone()));
        }
        let scoped = self.service().subkeys_of(&self.ns)?;
        self.subkey_namespace_cache = scoped.clone().map(|scoped| (self.ns.id(), scoped));
        Ok(scoped)
    }

    pub(super) fn row(&mut self, key: &[u8]) -> Result<Option<Bytes>, CommandError> {
        if let Some(snapshot) = &self.snapshot {
            return Ok(snapshot
                .subkey(key)?
                .map(|entry| Bytes::Stored(entry.value)));
        }
        let Some(scoped) = self.subkey_namespace()? else {
            return Ok(None);
        };
        if let Some(write_set) = &self.write_set
            && let Some(pending_entry) = write_set.get(scoped.id(), key, || 0)
        {
            return Ok(pending_entry.map(|found| found.value));
        }
        let entry = self.service().get_newest(&scoped, key)?;
        Ok(entry.map(|entry| Bytes::Stored(entry.value)))
    }

    pub(super) fn put_row(&mut self, key: &[u8], value: &[u8]) -> CommandResult {
        // Check the key size now. The batch would reject the key only at the end of the transaction, which would fail
        // the other commands too.
        if key.len() > MAX_KEY_BYTES {
            return Err(command_error_with(format!(
                "ERR the key and the name of the element need {} bytes together, the limit is {MAX_KEY_BYTES}: use shorter names",
                key.len()
            )));
        }
        let scoped = match self.subkey_namespace()? {
            Some(scoped) => scoped,
            None => {
                self.need_blocking_pool()?;
                self.service().create_subkey_namespace(&self.ns)?
            }
        };
        let write = PendingWrite {
            value: Some(value.to_vec()),
            ..PendingWrite::DELETED
        };
        self.write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?
            .insert(&scoped, key, write);
        self.check_write_set()
    }

    pub(super) fn delete_row(&mut self, key: &[u8]) -> CommandResult {
        let Some(scoped) = self.subkey_namespace()? else {
            return Ok(());
        };
        self.write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?
            .insert(&scoped, key, PendingWrite::DELETED);
        Ok(())
    }

    pub(super) fn delete_rows(&mut self, start: Vec<u8>, end: Vec<u8>) -> CommandResult {
        let Some(scoped) = self.subkey_namespace()? else {
            return Ok(());
        };
        self.delete_range(&scoped, start, Some(end))
    }

    pub(super) fn walk_rows(
        &mut self,
        bounds: Bounds,
        reverse: bool,
        keys_only: bool,
        mut visit: impl FnMut(EntryRef<'_>) -> Result<bool, CommandError>,
    ) -> CommandResult {
        if crate::range::is_empty(&bounds) {
            return Ok(());
        }
        let options = |(start, end): Bounds| ScanOptions {
            start,
            end,
            reverse,
            keys_only,
        };
        let scoped = self.subkey_namespace()?;
        let iter = match (&self.snapshot, &scoped) {
            (Some(snapshot), _) => {
                let scan = snapshot.scan(options(bounds))?;
                scan.map(|scan| RangeIter::from_pending_writes(None, reverse, keys_only).with(scan))
            }
            (None, Some(scoped)) => {
                let write_set = self.write_set.as_ref();
                let pending = write_set.and_then(|writes| writes.within(scoped.id(), &bounds, 0));
                let iter = RangeIter::from_pending_writes(pending, reverse, keys_only);
                Some(
                    match write_set.is_some_and(|writes| writes.is_emptied(scoped.id())) {
                        true => iter,
                        false => iter.with(self.service().scan_subkeys(scoped, options(bounds))?),
                    },
                )
            }
            (None, None) => None,
        };
        let Some(mut iter) = iter else {
            return Ok(());
        };
        let id = scoped.map_or(0, |scoped| scoped.id());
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
