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
        if self.overlay.is_none() && self.snapshot.is_none() {
            self.need_acked()?;
            self.snapshot = Some(self.service().freeze(&self.ns)?);
        }
        Ok(())
    }

    /// The hidden namespace with the subkeys of the selected database, if it exists.
    fn rows_place(&mut self) -> Result<Option<ScopedNamespace>, CommandError> {
        let is_it = |(id, _): &&(u32, ScopedNamespace)| *id == self.ns.id();
        if let Some((_, place)) = self.rows.as_ref().filter(is_it) {
            return Ok(Some(place.clone()));
        }
        let place = self.service().subkeys_of(&self.ns)?;
        self.rows = place.clone().map(|place| (self.ns.id(), place));
        Ok(place)
    }

    pub(super) fn row(&mut self, key: &[u8]) -> Result<Option<Bytes>, CommandError> {
        if let Some(frozen) = &self.snapshot {
            return Ok(frozen.subkey(key)?.map(|entry| Bytes::Stored(entry.value)));
        }
        let Some(place) = self.rows_place()? else {
            return Ok(None);
        };
        if let Some(overlay) = &self.overlay
            && let Some(known) = overlay.get(place.id(), key, || 0)
        {
            return Ok(known.map(|found| found.value));
        }
        let entry = self.service().row(&place, key)?;
        Ok(entry.map(|entry| Bytes::Stored(entry.value)))
    }

    pub(super) fn put_row(&mut self, key: &[u8], value: &[u8]) -> CommandResult {
        // The batch would refuse it only at the end of the transaction, and fail the other commands too.
        if key.len() > MAX_KEY_BYTES {
            return Err(command_error_with(format!(
                "ERR the key and the name of the element need {} bytes together, the limit is {MAX_KEY_BYTES}: use shorter names",
                key.len()
            )));
        }
        let place = match self.rows_place()? {
            Some(place) => place,
            None => {
                self.need_blocking_pool()?;
                self.service().make_rows_of(&self.ns)?
            }
        };
        let write = PendingWrite {
            value: Some(value.to_vec()),
            ..PendingWrite::DELETED
        };
        self.overlay
            .as_mut()
            .ok_or(CommandError::Lock)?
            .insert(&place, key, write);
        self.check_overlay()
    }

    pub(super) fn delete_row(&mut self, key: &[u8]) -> CommandResult {
        let Some(place) = self.rows_place()? else {
            return Ok(());
        };
        self.overlay
            .as_mut()
            .ok_or(CommandError::Lock)?
            .insert(&place, key, PendingWrite::DELETED);
        Ok(())
    }

    pub(super) fn delete_rows(&mut self, start: Vec<u8>, end: Vec<u8>) -> CommandResult {
        let Some(place) = self.rows_place()? else {
            return Ok(());
        };
        self.delete_range(&place, start, Some(end))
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
        let place = self.rows_place()?;
        let steps = match (&self.snapshot, &place) {
            (Some(frozen), _) => {
                let scan = frozen.scan(options(bounds))?;
                scan.map(|scan| RangeIter::of_own(Vec::new(), reverse, keys_only).with(scan))
            }
            (None, Some(place)) => {
                let overlay = self.overlay.as_ref();
                let own = overlay.map_or_else(Vec::new, |o| o.within(place.id(), &bounds, 0));
                let steps = RangeIter::of_own(own, reverse, keys_only);
                Some(match overlay.is_some_and(|o| o.is_emptied(place.id())) {
                    true => steps,
                    false => steps.with(self.service().scan_rows(place, options(bounds))?),
                })
            }
            (None, None) => None,
        };
        let Some(mut steps) = steps else {
            return Ok(());
        };
        let id = place.map_or(0, |place| place.id());
        while let Some(row) = steps.next()? {
            let is_stored = row.version != 0;
            if is_stored
                && self
                    .overlay
                    .as_ref()
                    .is_some_and(|o| o.is_range_deleted(id, row.key))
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
