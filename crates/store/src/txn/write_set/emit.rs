//! Moves the writes of a finished step to the batch.
//!
//! Every change of a collection rewrites its metadata. If consecutive steps of one job change the same collection and
//! no other user key, each step removes the previous step's metadata from the end of the batch. So a pipeline of 16
//! pushes logs 16 elements and one metadata entry. No reader misses the removed entries, because a batch is atomic.
//! Metadata is not removed if the next step changes its expiry, because `WATCH` on a stream looks for that change in
//! the changefeed.

use bytes::Bytes;
use firn_engine::KeyRange;
use firn_engine::batch::Savepoint;
use firn_replica::planted::{self, Bug};

use super::{State, ValueKind, Write, WriteSet};
use crate::backend::ScopedNamespace;
use crate::backend::batch::Batch;
use crate::error::Result;
use crate::expiry::Expiry;

/// A step may replace the previous step's metadata only if the step and the batch together have fewer bytes than this.
/// Adding the step's writes then cannot exceed the batch's size limit. That matters because a rollback could not bring
/// the replaced entry back.
const MAX_REPLACING_BYTES: usize = 2 << 20;

/// The metadata of a collection that a step has left at the end of the batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastMetadata {
    slot: usize,
    expiry: Option<Expiry>,
    /// A savepoint of the batch just before the metadata entry. `batch_len` is the number of writes just after it.
    before: Savepoint,
    batch_len: usize,
    /// Whether the running step may replace it.
    is_replaceable: bool,
}

impl WriteSet {
    /// Announces a step. It `is_continuation` if the step before it belongs to the same job.
    #[inline]
    pub(in crate::txn) fn begin_step(&mut self, is_continuation: bool) {
        match &mut self.last_metadata {
            Some(last) if is_continuation => last.is_replaceable = true,
            _ => self.last_metadata = None,
        }
    }

    /// Ends a step: appends its writes to `batch`. After an error, roll back both to before the step.
    pub fn emit(&mut self, batch: &mut Batch) -> Result<()> {
        if let Some(last) = self.last_metadata.take()
            && self.replaces(&last, batch)
        {
            batch.rollback_to(last.before);
        }
        for space in &mut self.namespaces {
            for KeyRange { start, end } in space.deleted.unemitted() {
                batch.delete_range(&space.namespace, start, end.as_deref())?;
            }
            space.deleted.mark_emitted();
        }
        // Subkeys go first: a reader that sees the metadata before the batch is published must also see the subkeys.
        self.emit_keys(batch, true)?;
        self.emit_keys(batch, false)?;
        self.dirty.clear();
        self.bytes = 0;
        Ok(())
    }

    /// Appends the put of a string to `batch` at once, and keeps no copy of it. Emit the step's earlier writes first.
    pub fn put_shared(
        &mut self,
        batch: &mut Batch,
        namespace: &ScopedNamespace,
        key: &[u8],
        value: &Bytes,
        expiry: Option<Expiry>,
    ) -> Result<()> {
        batch.put(namespace, key, value, expiry)?;
        let slot = self.add_slot(namespace, key);
        debug_assert!(
            !matches!(self.slots[slot].state, State::Dirty(_)),
            "an earlier write of the key is not in the batch"
        );
        self.set(slot, State::Shared(value.clone(), expiry));
        self.changed.push(slot);
        Ok(())
    }

    /// Makes a key absent for the rest of the attempt, because its put in the batch has expired already.
    pub fn hide(&mut self, namespace: &ScopedNamespace, key: &[u8]) {
        let slot = self.add_slot(namespace, key);
        self.set(slot, State::Clean(Write::DELETED));
    }

    /// Whether the step has written a new value of `last` with the same expiry, and otherwise only single subkeys.
    fn replaces(&self, last: &LastMetadata, batch: &Batch) -> bool {
        let is_overwritten = matches!(
            &self.slots[last.slot].state,
            State::Dirty(write) if write.kind == ValueKind::Collection && write.expiry == last.expiry
        );
        let is_subkey = |slot: usize| self.namespaces[self.slots[slot].space].is_system;
        let mut spaces = self.namespaces.iter();
        last.is_replaceable
            && is_overwritten
            && batch.len() == last.batch_len
            && batch.encoded_len() + self.bytes < MAX_REPLACING_BYTES
            && self
                .dirty
                .iter()
                .all(|&at| at == last.slot || is_subkey(at))
            && spaces.all(|space| space.deleted.unemitted().is_empty())
    }

    /// Appends the step's writes to `batch`: those in system namespaces if `is_system`, otherwise those in user
    /// namespaces.
    fn emit_keys(&mut self, batch: &mut Batch, is_system: bool) -> Result<()> {
        for &index in &self.dirty {
            let slot = &mut self.slots[index];
            let space = &self.namespaces[slot.space];
            let State::Dirty(write) = &slot.state else {
                continue;
            };
            if space.is_system != is_system {
                continue;
            }
            let namespace = &space.namespace;
            let key = &self.keys[slot.key.clone()];
            let before = batch.savepoint();
            match write.value.clone().map(|value| &self.values[value]) {
                Some(value) if write.is_typed() => {
                    batch.put_typed(namespace, key, value, write.expiry)?
                }
                Some(value) => batch.put(namespace, key, value, write.expiry)?,
                None => batch.delete(namespace, key)?,
            }
            if write.kind == ValueKind::Collection {
                self.last_metadata = Some(LastMetadata {
                    slot: index,
                    expiry: write.expiry,
                    before,
                    batch_len: batch.len(),
                    is_replaceable: false,
                });
            }
            slot.state = State::Clean(write.clone());
            if !is_system {
                self.changed.push(index);
                if planted::is(Bug::HalfTransaction) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Takes the namespace names and keys that were emitted since the last call.
    pub(in crate::txn) fn take_changed(&mut self) -> impl Iterator<Item = (&str, &[u8])> {
        let slots = &self.slots;
        let keys = &self.keys;
        let namespaces = &self.namespaces;
        self.changed.drain(..).map(|slot| {
            let slot = &slots[slot];
            let name = namespaces[slot.space].namespace.name();
            (name, &keys[slot.key.clone()])
        })
    }
}
