//! Begins the generations that the definitions ask for, and deletes those that no search needs.

use std::collections::{BTreeMap, BTreeSet};

use firn_engine::key::NamespaceId;
use firn_engine::{Namespace, ScanOptions};
use firn_replica::index_marks::{COVERAGE, Coverage, MARK, QUEUE};
use firn_replica::wire::Wire;
use firn_store::backend::batch::Batch;
use firn_store::error::Result;

use crate::search::generation::{Generation, Generations, ROWS};
use crate::search::index::{INDEX, Index, span_of};
use crate::search::upkeep::turn::Turn;

/// Only blind writes can leave more marks, because nothing slows them. No search could read so many.
const MAX_QUEUE_BYTES: usize = if cfg!(test) { 4 << 10 } else { 256 << 20 };

impl Turn<'_> {
    /// If the marks exceed their limit, deletes them with all generations, which the next turn begins again. Returns
    /// whether it has.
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

    /// The current generation of an index, behind the last complete one while it is being built.
    fn generations_for(&self, index: &Index, namespace: Option<NamespaceId>) -> Vec<Generation> {
        let mut all = self.generations.get(&index.id).cloned().unwrap_or_default();
        // After a delete of all keys, a new one costs less than removing each record.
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
            .setting
            .definitions
            .all
            .iter()
            .zip(&self.setting.namespaces)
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

    /// Deletes the rows of all generations and legacy indexes whose prefixes are not `kept`.
    fn delete_others(&self, batch: &mut Batch, kept: &BTreeSet<Vec<u8>>) -> Result<()> {
        for kind in [INDEX, ROWS] {
            let mut scan = self.view.snapshot.scan(
                &self.entries.namespace,
                ScanOptions::prefix(&[kind]).keys_only(),
            )?;
            while scan.next()? {
                let rows = span_of(scan.key().get(..Index::PREFIX_BYTES).unwrap_or(scan.key()));
                if !kept.contains(&rows.start) {
                    self.delete_prefix(batch, &rows.start)?;
                }
                scan.seek(&rows.end.unwrap_or_default())?;
            }
        }
        Ok(())
    }

    /// Returns whether it has changed something, which ends the turn.
    pub(super) fn follow_definitions(&self) -> Result<bool> {
        let mut next = Generations::new();
        let mut kept = BTreeSet::new();
        let mut coverage = Coverage {
            ends_legacy: true,
            prefixes: self.covered_prefixes(),
        };
        let mut has_unused_legacy = false;
        for (index, namespace) in self
            .setting
            .definitions
            .all
            .iter()
            .zip(&self.setting.namespaces)
        {
            let own = self.generations_for(index, namespace.as_ref().map(Namespace::id));
            if !self.coverage.ends_legacy
                && self
                    .view
                    .snapshot
                    .get(&self.entries.namespace, &index.build_key())?
                    .is_some()
            {
                if index.amendments.is_altered || own.iter().any(|it| it.is_built) {
                    has_unused_legacy = true;
                } else {
                    coverage.ends_legacy = false;
                    kept.insert(index.key([&[], &[]]));
                }
            }
            kept.extend(own.iter().map(Generation::prefix));
            next.insert(index.id, own);
        }
        if next == self.generations && coverage == self.coverage && !has_unused_legacy {
            return Ok(false);
        }
        let mut batch = Batch::default();
        batch.put(&self.entries, COVERAGE, &coverage.to_bytes(), None)?;
        if coverage.ends_legacy && !self.coverage.ends_legacy {
            self.delete_prefix(&mut batch, &[MARK])?;
        }
        self.delete_others(&mut batch, &kept)?;
        self.commit(batch, &next, Some(coverage))
    }
}
