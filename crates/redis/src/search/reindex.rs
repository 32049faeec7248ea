//! Brings the entries of keys up to date, outside a transaction. A batch is decided from one snapshot, and is
//! conditional on the definitions and on each document and record that it changes.

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::{Condition, Db, Durability, Namespace, Scan, SeqNo, Snapshot};
use firn_replica::index_marks::{DEFINITIONS, ENTRIES, STAMP, mark_of};
use firn_replica::shard::{ShardState, Span};
use firn_search::entries::{self, Entries, changes};
use firn_store::access::Scope;
use firn_store::backend::batch::Batch;
use firn_store::backend::{ScopedNamespace, find_namespace};
use firn_store::budget::Usage;
use firn_store::error::Result;

use crate::context::Context;
use crate::search::corpus::{reader, unreadable};
use crate::search::index::{Definitions, Index};
use crate::state::Redis;
use crate::storage::gc::Custody;

/// A batch takes no further key once it has this many bytes.
const MAX_BATCH_BYTES: usize = 256 << 10;

fn unrestricted(namespace: Namespace) -> ScopedNamespace {
    ScopedNamespace {
        namespace,
        scope: Scope::EVERYTHING,
    }
}

fn unchanged(version: Option<SeqNo>) -> Condition {
    version.map_or(Condition::Absent, Condition::VersionEquals)
}

/// A snapshot, and the batch that is decided from it.
pub(super) struct Reindexer<'a> {
    redis: &'a Arc<Redis>,
    pub(super) db: Db,
    pub(super) snapshot: Snapshot,
    state: Option<Arc<ShardState>>,
    pub(super) definitions: Arc<Definitions>,
    pub(super) entries: ScopedNamespace,
    pub(super) batch: Batch,
    /// Reads the namespace of the last key.
    reader: Option<Box<Context>>,
}

impl<'a> Reindexer<'a> {
    /// `None` if no index was ever built here, or the store is just becoming sharded.
    pub(super) fn new(redis: &'a Arc<Redis>) -> Result<Option<Self>> {
        let store = &redis.store;
        let (db, snapshot, state) = match store.backend.node().and_then(|node| node.shard_view()) {
            Some(view) => (view.db, view.snapshot, Some(view.state)),
            None => {
                let db = store.engine().clone();
                let snapshot = db.snapshot();
                (db, snapshot, None)
            }
        };
        let entries =
            find_namespace(&db, ENTRIES)?.filter(|_| state.is_some() || !store.is_sharded());
        let Some(entries) = entries.map(unrestricted) else {
            return Ok(None);
        };
        let definitions = redis.definitions_in(&db, &snapshot)?;
        Ok(Some(Self {
            redis,
            db,
            snapshot,
            state,
            definitions,
            entries,
            batch: Batch::default(),
            reader: None,
        }))
    }

    pub(super) fn is_full(&self) -> bool {
        self.batch.encoded_len() >= MAX_BATCH_BYTES
    }

    pub(super) fn custody(&self, namespace: &Namespace, key: &[u8]) -> Custody {
        Custody::of(self.state.as_deref(), namespace.id(), key)
    }

    /// Scans the namespace of entries.
    pub(super) fn scan(&self, span: &Span) -> Result<Scan> {
        Ok(self
            .snapshot
            .scan(&self.entries.namespace, span.scan_options())?)
    }

    /// Writes or deletes a key in the namespace of entries, on the condition that it is unchanged.
    pub(super) fn replace(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let old = self.snapshot.get_entry(&self.entries.namespace, key)?;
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
    pub(super) fn mark(&mut self, namespace: &Namespace, key: &[u8]) -> Result<()> {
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
            None => reader(self.redis, &self.db, &self.snapshot, namespace)?,
        };
        let context = self.reader.insert(context);
        let found = context.entries_of(&index.schema, key);
        context.meter.release(Usage::Intermediate);
        found.map_err(|failure| unreadable(key, failure))
    }

    /// Makes the batch depend on the document at a key of this shard.
    fn require_document(
        &mut self,
        namespace: &Namespace,
        key: &[u8],
        had_expiry: bool,
    ) -> Result<()> {
        let found = self.snapshot.get_part(namespace, key, &|_| 0..0)?;
        let ns = unrestricted(namespace.clone());
        self.batch.require(
            &ns,
            key,
            unchanged(found.as_ref().map(|it| it.entry.version)),
        )?;
        // On a single server, an expired document would reappear if the clock were set back.
        if found.is_none() && had_expiry && !self.redis.store.is_node() {
            self.batch.delete(&ns, key)?;
        }
        Ok(())
    }

    /// Gives a key its entries, or removes them if it is not owned. With `always`, the record is written even if it is
    /// right, so that no earlier decision to remove it can still commit.
    pub(super) fn reindex(
        &mut self,
        index: &Index,
        namespace: &Namespace,
        key: &[u8],
        always: bool,
    ) -> Result<()> {
        let is_owned = self.custody(namespace, key) == Custody::Owned;
        let new = if is_owned {
            self.entries_of(index, namespace, key)?
        } else {
            None
        };
        let record_key = index.record_key(key);
        let record = self
            .snapshot
            .get_entry(&self.entries.namespace, &record_key)?;
        let old = record.as_ref().map(|record| &*record.value);
        if !always && old == new.as_ref().map(Entries::record) {
            return Ok(());
        }
        if is_owned {
            self.require_document(namespace, key, old.is_some_and(entries::expires))?;
        }
        self.batch.require(
            &self.entries,
            &record_key,
            unchanged(record.as_ref().map(|it| it.version)),
        )?;
        let mut changes = changes(key, old, new.as_ref()).into_iter();
        changes.try_for_each(|(parts, value)| self.write(&index.key(parts), value))
    }

    /// Writes the batch. Returns `false` if something that it depends on has changed. Blocks.
    pub(super) fn commit(&mut self) -> Result<bool> {
        let mut batch = std::mem::take(&mut self.batch);
        if batch.is_empty() {
            return Ok(true);
        }
        if let Some(definitions) = find_namespace(&self.db, DEFINITIONS)? {
            let stamp = self.snapshot.get_entry(&definitions, STAMP)?;
            batch.require(
                &unrestricted(definitions),
                STAMP,
                unchanged(stamp.map(|it| it.version)),
            )?;
        }
        let ticket = self.redis.store.submit(&mut batch, Durability::Buffered);
        match ticket.and_then(|ticket| ticket.wait()?.commit) {
            Ok(_) => Ok(true),
            Err(error) if error.code == Code::ConditionFailed || error.is_fenced() => Ok(false),
            Err(error) => Err(error),
        }
    }
}
