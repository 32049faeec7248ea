//! Brings the entries of keys up to date, outside a transaction. A batch is decided from one snapshot, and is
//! conditional on the definitions and on each document and record that it changes.

use std::sync::Arc;

use firn_engine::{Condition, Durability, Namespace, Scan};
use firn_kv::storage::view::{Custody, View, is_written, unchanged, unrestricted};
use firn_replica::index_marks::{DEFINITIONS, ENTRIES, STAMP, mark_of};
use firn_replica::shard::Span;
use firn_search::legacy::entries::{Entries, changes};
use firn_store::backend::batch::Batch;
use firn_store::backend::{ScopedNamespace, find_namespace};
use firn_store::budget::Usage;
use firn_store::error::Result;

use crate::context::Context;
use crate::search::corpus::{reader, unreadable};
use crate::search::index::{Definitions, Index};
use crate::state::Redis;

/// A batch takes no further key once it has this many bytes.
const MAX_BATCH_BYTES: usize = 256 << 10;

/// A snapshot, and the batch that is decided from it.
pub(crate) struct Reindexer<'a> {
    redis: &'a Arc<Redis>,
    pub(crate) view: View,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) entries: ScopedNamespace,
    pub(crate) batch: Batch,
    /// Reads the namespace of the last key.
    reader: Option<Box<Context>>,
}

impl<'a> Reindexer<'a> {
    /// `None` if no index was ever built here.
    pub(crate) fn new(redis: &'a Arc<Redis>, view: View) -> Result<Option<Self>> {
        let Some(entries) = find_namespace(&view.db, ENTRIES)?.map(unrestricted) else {
            return Ok(None);
        };
        let definitions = redis.definitions_in(&view.db, &view.snapshot)?;
        Ok(Some(Self {
            redis,
            view,
            definitions,
            entries,
            batch: Batch::default(),
            reader: None,
        }))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.batch.encoded_len() >= MAX_BATCH_BYTES
    }

    /// Scans the namespace of entries.
    pub(crate) fn scan(&self, span: &Span) -> Result<Scan> {
        Ok(self
            .view
            .snapshot
            .scan(&self.entries.namespace, span.scan_options())?)
    }

    /// Writes or deletes a key in the namespace of entries, on the condition that it is unchanged.
    pub(crate) fn replace(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let old = self.view.snapshot.get_entry(&self.entries.namespace, key)?;
        self.batch
            .require(&self.entries, key, unchanged(old.map(|old| old.version)))?;
        self.write(key, value)
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        match value {
            Some(value) => self.batch.put(&self.entries, key, value, None),
            None => self.batch.delete(&self.entries, key),
        }
    }

    /// Leaves a key to later work.
    pub(crate) fn mark(&mut self, namespace: &Namespace, key: &[u8]) -> Result<()> {
        self.write(&mark_of(namespace.id(), key), Some(&[]))
    }

    fn entries_of(
        &mut self,
        index: &Index,
        namespace: &Namespace,
        key: &[u8],
    ) -> Result<Option<Entries>> {
        let context = match self
            .reader
            .take()
            .filter(|it| it.ns.namespace.id() == namespace.id())
        {
            Some(context) => context,
            None => reader(self.redis, &self.view.db, &self.view.snapshot, namespace)?,
        };
        let context = self.reader.insert(context);
        let found = context.entries_of(index.legacy_schema(), key);
        context.meter.release(Usage::Intermediate);
        found.map_err(|failure| unreadable(key, failure))
    }

    /// Makes the batch depend on the document at a key of this shard.
    fn require_document(&mut self, namespace: &Namespace, key: &[u8]) -> Result<()> {
        let Some(found) = self.view.snapshot.get_part(namespace, key, &|_| 0..0)? else {
            return self.view.keep_absent(namespace, key, &mut self.batch);
        };
        let condition = Condition::VersionEquals(found.entry.version);
        self.batch
            .require(&unrestricted(namespace.clone()), key, condition)
    }

    /// Gives a key its entries, or removes them if it is not owned. With `always`, the record is written even if it is
    /// right, so that no earlier decision to remove it can still commit.
    pub(crate) fn reindex(
        &mut self,
        index: &Index,
        namespace: &Namespace,
        key: &[u8],
        always: bool,
    ) -> Result<()> {
        let is_owned = self.view.custody(namespace, key) == Custody::Owned;
        let new = if is_owned {
            self.entries_of(index, namespace, key)?
        } else {
            None
        };
        let record_key = index.record_key(key);
        let record = self
            .view
            .snapshot
            .get_entry(&self.entries.namespace, &record_key)?;
        let old = record.as_ref().map(|record| &*record.value);
        if !always && old == new.as_ref().map(Entries::record) {
            return Ok(());
        }
        if is_owned {
            self.require_document(namespace, key)?;
        }
        self.batch.require(
            &self.entries,
            &record_key,
            unchanged(record.as_ref().map(|it| it.version)),
        )?;
        let mut changes = changes(key, old, new.as_ref()).into_iter();
        changes.try_for_each(|(parts, value)| self.write(&index.key(parts), value))
    }

    /// Takes the batch, and makes it depend on the definitions.
    pub(crate) fn take_batch(&mut self) -> Result<Batch> {
        let mut batch = std::mem::take(&mut self.batch);
        if let Some(definitions) = find_namespace(&self.view.db, DEFINITIONS)? {
            let stamp = self.view.snapshot.get_entry(&definitions, STAMP)?;
            batch.require(
                &unrestricted(definitions),
                STAMP,
                unchanged(stamp.map(|it| it.version)),
            )?;
        }
        Ok(batch)
    }

    /// Writes the batch. Returns `false` if something that it depends on has changed. Blocks.
    pub(crate) fn commit(&mut self) -> Result<bool> {
        if self.batch.is_empty() {
            self.batch.clear();
            return Ok(true);
        }
        let mut batch = self.take_batch()?;
        let ticket = self.redis.store.submit(&mut batch, Durability::Buffered);
        is_written(ticket.and_then(|ticket| ticket.wait()))
    }
}
