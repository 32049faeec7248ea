//! Creates the generations that the index definitions require, and deletes the generations that no search needs.

use std::collections::{BTreeMap, BTreeSet};

use firn_common::wire::Wire;
use firn_engine::key::NamespaceId;
use firn_engine::{Namespace, ScanOptions};
use firn_replica::index_marks::{COVERAGE, Coverage, LEGACY_ROWS, MARK, QUEUE};
use firn_store::backend::batch::Batch;
use firn_store::error::Result;

use crate::search::generation::{Generation, Generations, PREFIX_BYTES, ROWS};
use crate::search::index::{Index, span_of};
use crate::search::upkeep::round::Round;

/// The size limit of the queue of marks. Only blind writes can exceed it, because they get no backpressure. No search
/// could read that many marked keys.
const MAX_QUEUE_BYTES: usize = if cfg!(test) { 4 << 10 } else { 256 << 20 };

impl Round<'_> {
    /// If the queue of marks exceeds its limit, deletes the queue and all generations. The next round then starts to
    /// build each index again. Returns whether it has deleted them.
    pub(super) fn drop_long_queue(&self) -> Result<bool> {
        let mut scan = self
            .view
            .snapshot
            .scan(&self.entries.namespace, ScanOptions::prefix(&[QUEUE]))?;
        let mut bytes = 0;
        while bytes <= MAX_QUEUE_BYTES {
            if !scan.next()? {
                return Ok(false);
            }
            bytes += scan.key().len() + scan.value().len();
        }
        let mut batch = Batch::default();
        self.delete_prefix(&mut batch, &[QUEUE])?;
        self.delete_prefix(&mut batch, &[ROWS])?;
        self.commit(batch, &Generations::new(), None)
    }

    /// The generations that an index should have: the current one, preceded by the last complete one while the current
    /// one is still being built.
    fn generations_for(&self, index: &Index, namespace: Option<NamespaceId>) -> Vec<Generation> {
        let mut all = self.generations.get(&index.id).cloned().unwrap_or_default();
        // After a range delete of all keys, building a new generation costs less than removing each record from the
        // old.
        all.retain(|it| it.is_usable(namespace) && !(it.is_built && it.is_all_outdated(index)));
        if namespace.is_some() && self.is_dropping(index) {
            all.retain(|it| it.is_all_outdated(index));
        }
        let current = all.pop_if(|last| last.is_current(index));
        let current =
            current.unwrap_or_else(|| Generation::new(index, namespace, self.redis.store.random()));
        if current.is_built {
            return vec![current];
        }
        all.into_iter()
            .rfind(|it| it.is_built)
            .into_iter()
            .chain([current])
            .collect()
    }

    fn covered_prefixes(&self) -> Vec<(NamespaceId, Vec<Vec<u8>>)> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (index, namespace) in self
            .inputs
            .definitions
            .all
            .iter()
            .zip(&self.inputs.namespaces)
        {
            if let Some(namespace) = namespace {
                all.entry(namespace.id())
                    .or_default()
                    .extend_from_slice(&index.schema.prefixes);
            }
        }
        for prefixes in all.values_mut() {
            prefixes.sort_unstable();
            prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        }
        all.into_iter().collect()
    }

    /// Deletes the rows of all legacy indexes, and of the generations whose prefixes are not `kept`.
    fn delete_others(&self, batch: &mut Batch, kept: &BTreeSet<Vec<u8>>) -> Result<()> {
        for kind in [LEGACY_ROWS, ROWS] {
            let mut scan = self.view.snapshot.scan(
                &self.entries.namespace,
                ScanOptions::prefix(&[kind]).keys_only(),
            )?;
            while scan.next()? {
                let rows = span_of(scan.key().get(..PREFIX_BYTES).unwrap_or(scan.key()));
                if !kept.contains(&rows.start) {
                    self.delete_prefix(batch, &rows.start)?;
                }
                scan.seek(&rows.end.unwrap_or_default())?;
            }
        }
        Ok(())
    }

    /// Creates and deletes generations to match the definitions. Returns whether it has changed any, which ends the
    /// round.
    pub(super) fn follow_definitions(&self) -> Result<bool> {
        let mut next = Generations::new();
        let mut kept = BTreeSet::new();
        let coverage = Coverage {
            ends_legacy: true,
            prefixes: self.covered_prefixes(),
        };
        for (index, namespace) in self
            .inputs
            .definitions
            .all
            .iter()
            .zip(&self.inputs.namespaces)
        {
            let own = self.generations_for(index, namespace.as_ref().map(Namespace::id));
            kept.extend(own.iter().map(Generation::prefix));
            next.insert(index.id, own);
        }
        if next == self.generations && coverage == self.coverage {
            return Ok(false);
        }
        let mut batch = Batch::default();
        batch.put(&self.entries, COVERAGE, &coverage.to_bytes(), None)?;
        if !self.coverage.ends_legacy {
            self.delete_prefix(&mut batch, &[MARK])?;
        }
        self.delete_others(&mut batch, &kept)?;
        self.commit(batch, &next, Some(coverage))
    }
}
