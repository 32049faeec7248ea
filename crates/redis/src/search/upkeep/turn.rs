//! One snapshot, and the batch of the upkeep that is decided from it.

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::{Durability, Namespace, SeqNo};
use firn_kv::storage::view::{View, is_written, unchanged};
use firn_replica::index_marks::{COVERAGE, Coverage};
use firn_replica::wire::Wire;
use firn_store::backend::batch::Batch;
use firn_store::backend::{ScopedNamespace, find_namespace};
use firn_store::error::{Error, Result};

use crate::search::generation::{self, Generations, TURN};
use crate::search::index::{Definitions, Index, span_of};
use crate::state::Redis;

/// All that can give the upkeep work, besides marks and deadlines.
#[derive(Debug)]
pub(super) struct Setting {
    pub(super) definitions: Arc<Definitions>,
    /// For each index.
    pub(super) namespaces: Vec<Option<Namespace>>,
    /// The version of the last batch.
    turn: Option<SeqNo>,
}

impl Setting {
    pub(super) fn read(redis: &Redis, view: &View, entries: &Namespace) -> Result<Self> {
        let definitions = redis.definitions_in(&view.db, &view.snapshot)?;
        let namespaces = definitions
            .all
            .iter()
            .map(|index| find_namespace(&view.db, &index.namespace));
        Ok(Self {
            namespaces: namespaces.collect::<Result<_>>()?,
            turn: view
                .snapshot
                .get_entry(entries, TURN)?
                .map(|entry| entry.version),
            definitions,
        })
    }
}

impl PartialEq for Setting {
    fn eq(&self, other: &Self) -> bool {
        let id_of = |namespace: &Option<Namespace>| namespace.as_ref().map(Namespace::id);
        self.turn == other.turn
            && self.definitions.stamp == other.definitions.stamp
            && self
                .namespaces
                .iter()
                .map(id_of)
                .eq(other.namespaces.iter().map(id_of))
    }
}

pub(super) struct Turn<'a> {
    pub(super) redis: &'a Arc<Redis>,
    pub(super) view: &'a View,
    pub(super) entries: ScopedNamespace,
    pub(super) setting: Setting,
    /// As the snapshot has them.
    pub(super) coverage: Coverage,
    pub(super) generations: Generations,
}

impl<'a> Turn<'a> {
    pub(super) fn new(
        redis: &'a Arc<Redis>,
        view: &'a View,
        entries: ScopedNamespace,
        setting: Setting,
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
            setting,
        })
    }

    pub(super) fn is_dropping(&self, index: &Index) -> bool {
        let now = self.redis.store.clock().monotonic();
        self.redis.dropping.contains(index.id, now)
    }

    pub(super) fn delete_prefix(&self, batch: &mut Batch, prefix: &[u8]) -> Result<()> {
        batch.delete_range(&self.entries, prefix, span_of(prefix).end.as_deref())
    }

    /// Writes a batch with the next generations, unless another has come first. `coverage` is the one that it stores.
    /// Returns whether there was anything to write. Blocks.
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
        batch.require(&self.entries, TURN, unchanged(self.setting.turn))?;
        batch.put(&self.entries, TURN, &[], None)?;
        let store = &self.redis.store;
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
