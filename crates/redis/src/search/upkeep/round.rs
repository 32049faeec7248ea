//! One round of the background indexer: a snapshot, and the batch that is computed from that snapshot.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::wire::Wire;
use firn_engine::{Durability, Namespace, SeqNo};
use firn_kv::storage::view::{View, is_written, unchanged};
use firn_replica::index_marks::{COVERAGE, Coverage};
use firn_store::backend::batch::Batch;
use firn_store::backend::{ScopedNamespace, find_namespace};
use firn_store::error::{Error, Result};

use crate::search::generation::{self, Generations, LAST_BATCH};
use crate::search::index::{Definitions, Index, span_of};
use crate::state::Redis;

/// The state whose change gives the indexer new work. The only other sources of work are marks and expiring documents.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) definitions: Arc<Definitions>,
    /// The namespace of each index in `definitions`. `None` if that namespace does not exist.
    pub(super) namespaces: Vec<Option<Namespace>>,
    /// The version of the indexer's last batch.
    last_batch: Option<SeqNo>,
}

impl Inputs {
    pub(super) fn read(redis: &Redis, view: &View, entries: &Namespace) -> Result<Self> {
        let definitions = redis.definitions_in(&view.db, &view.snapshot)?;
        let namespaces = definitions
            .all
            .iter()
            .map(|index| find_namespace(&view.db, &index.namespace));
        Ok(Self {
            namespaces: namespaces.collect::<Result<_>>()?,
            last_batch: view
                .snapshot
                .get_entry(entries, LAST_BATCH)?
                .map(|entry| entry.version),
            definitions,
        })
    }
}

impl PartialEq for Inputs {
    fn eq(&self, other: &Self) -> bool {
        let id_of = |namespace: &Option<Namespace>| namespace.as_ref().map(Namespace::id);
        self.last_batch == other.last_batch
            && self.definitions.stamp == other.definitions.stamp
            && self
                .namespaces
                .iter()
                .map(id_of)
                .eq(other.namespaces.iter().map(id_of))
    }
}

pub(super) struct Round<'a> {
    pub(super) redis: &'a Arc<Redis>,
    pub(super) view: &'a View,
    pub(super) entries: ScopedNamespace,
    pub(super) inputs: Inputs,
    /// The key prefixes for which writes store marks, as of the snapshot.
    pub(super) coverage: Coverage,
    pub(super) generations: Generations,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        redis: &'a Arc<Redis>,
        view: &'a View,
        entries: ScopedNamespace,
        inputs: Inputs,
    ) -> Result<Self> {
        let coverage = view.snapshot.get(&entries.namespace, COVERAGE)?;
        Ok(Self {
            coverage: coverage
                .and_then(|value| Coverage::from_bytes(&value))
                .unwrap_or_default(),
            generations: generation::read_all(&view.snapshot, &entries.namespace)?,
            redis,
            view,
            entries,
            inputs,
        })
    }

    pub(super) fn is_dropping(&self, index: &Index) -> bool {
        let now = self.redis.store.clock().monotonic();
        self.redis.dropping.contains(index.id, now)
    }

    pub(super) fn delete_prefix(&self, batch: &mut Batch, prefix: &[u8]) -> Result<()> {
        batch.delete_range(&self.entries, prefix, span_of(prefix).end.as_deref())
    }

    /// Writes `batch` together with the `next` generations, unless another batch of the indexer was written since the
    /// snapshot. `coverage` is the coverage that `batch` stores, if any. Returns whether there was anything to write.
    /// Blocks.
    pub(super) fn commit(
        &self,
        mut batch: Batch,
        next: &Generations,
        coverage: Option<Coverage>,
    ) -> Result<bool> {
        for id in self.generations.keys().filter(|id| !next.contains_key(id)) {
            batch.delete(&self.entries, &generation::key_of(*id))?;
        }
        for (id, own) in next
            .iter()
            .filter(|(id, own)| self.generations.get(id) != Some(own))
        {
            batch.put(
                &self.entries,
                &generation::key_of(*id),
                &own.to_bytes(),
                None,
            )?;
        }
        if batch.is_empty() {
            return Ok(false);
        }
        batch.require(&self.entries, LAST_BATCH, unchanged(self.inputs.last_batch))?;
        batch.put(&self.entries, LAST_BATCH, &[], None)?;
        let store = &self.redis.store;
        if coverage.is_some() {
            // This only changes which indexes exist. A full disk needs it to free the rows of a dropped one.
            batch.0.count_as_deletes();
        }
        let ticket = match coverage {
            Some(coverage) => store.backend.submit_coverage(&mut batch, coverage),
            None => store.submit(&mut batch, Durability::Buffered),
        };
        if !is_written(ticket.and_then(|ticket| ticket.wait()))? {
            return Err(Error::new(
                Code::Overloaded,
                "the upkeep of indexes has lost its turn",
            ));
        }
        Ok(true)
    }
}
