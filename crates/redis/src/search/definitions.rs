//! Reads and changes the definitions of indexes. Each change also writes a new random *stamp*, and a node caches the
//! parsed definitions until the stamp changes.

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::{Db, Snapshot};
use firn_replica::index_marks::{DEFINITIONS, STAMP};
use firn_store::access::Right;
use firn_store::backend::{ScopedNamespace, find_namespace};
use firn_store::error::{Error, Result};
use firn_store::txn::write_set::PendingWrite;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error_with};
use crate::search::index::{Definitions, Index, LIST};
use crate::state::Redis;

/// Limits on the definitions. They must stay small, because each change rewrites the whole list, and each write of a
/// hash or document checks every definition.
const MAX_INDEXES: usize = 1_024;
const MAX_LIST_BYTES: usize = 2 << 20;

impl Redis {
    fn cached_definitions(&self, stamp: &[u8]) -> Option<Arc<Definitions>> {
        let cached = self.indexes.lock();
        (cached.stamp == stamp).then(|| Arc::clone(&cached))
    }

    fn parse_definitions(&self, list: &[u8]) -> Result<Arc<Definitions>> {
        let damaged = || {
            Error::new(
                Code::Corruption,
                "the definitions of indexes cannot be read: verify the store",
            )
        };
        let definitions = Arc::new(Definitions::decode(list).ok_or_else(damaged)?);
        *self.indexes.lock() = Arc::clone(&definitions);
        Ok(definitions)
    }

    /// The definitions in a snapshot of `db`. May block.
    pub(crate) fn definitions_in(&self, db: &Db, snapshot: &Snapshot) -> Result<Arc<Definitions>> {
        let Some(namespace) = find_namespace(db, DEFINITIONS)? else {
            return Ok(Arc::default());
        };
        let stamp = snapshot.get(&namespace, STAMP)?;
        if let Some(cached) = stamp.and_then(|stamp| self.cached_definitions(&stamp)) {
            return Ok(cached);
        }
        let list = snapshot.get(&namespace, LIST)?;
        list.map_or(Ok(Arc::default()), |list| self.parse_definitions(&list))
    }

    /// Defines an index without raising the format version, as release 0.1.2 does.
    #[cfg(test)]
    pub(crate) fn create_legacy_index(&self, namespace: &str, line: &str) {
        let store = &self.store;
        let db = store.engine();
        let mut words: Vec<_> = line.split(' ').map(Vec::from).collect();
        let mut all = self
            .definitions_in(&db, &db.snapshot())
            .unwrap()
            .all
            .clone();
        all.push(Index::new(store.random(), namespace.into(), words.remove(0), words).unwrap());
        let definitions = Definitions {
            stamp: store.random().to_le_bytes().into(),
            all,
        };
        for row in [
            (LIST, &definitions.encode()[..]),
            (STAMP, &definitions.stamp),
        ] {
            store.write_system_entry(DEFINITIONS, row, false).unwrap();
        }
    }

    /// Whether an index has ever been defined in this store, as far as this node knows.
    pub fn has_had_indexes(&self) -> bool {
        matches!(self.store.system_namespace(DEFINITIONS), Ok(Some(_)))
    }
}

/// Fails if the caller has `right` on no key of the namespace. That caller must not learn which indexes exist.
pub(crate) fn require_some_key(ns: &ScopedNamespace, right: Right) -> Result<()> {
    if ns.is_limited() && ns.scope.prefixes(right).is_empty() {
        ns.scope.need_range(right, &[], None)?;
    }
    Ok(())
}

impl Index {
    /// Requires a permission on all keys that the index covers.
    pub(crate) fn require(&self, ns: &ScopedNamespace, right: Right) -> Result<()> {
        if !ns.is_limited() {
            return Ok(());
        }
        let spans = self.spans();
        spans
            .iter()
            .try_for_each(|span| ns.scope.need_range(right, &span.start, span.end.as_deref()))
    }
}

impl Context {
    /// The definitions of all indexes. In a transaction they are added to the read set.
    pub(crate) fn definitions(&mut self) -> Result<Arc<Definitions>, CommandError> {
        let Some(namespace) = self.store().system_namespace(DEFINITIONS)? else {
            return Ok(Arc::default());
        };
        if !self.txn.has_write_set() {
            let db = self.store().engine();
            return Ok(self.redis().definitions_in(&db, &db.snapshot())?);
        }
        // Do not read the stamp. A condition on it declares that the batch has its own legacy index entries.
        match self.read_in_txn(&namespace, LIST)? {
            Some(list) => Ok(self.redis().parse_definitions(&list.value)?),
            None => Ok(Arc::default()),
        }
    }

    /// Replaces the definitions, which the transaction has read.
    pub(crate) fn store_definitions(&mut self, all: Vec<Index>) -> CommandResult {
        self.require_catalog_shard()?;
        let namespace = self.store().create_system_namespace(DEFINITIONS)?;
        // Use the store's random numbers. The command's own repeat on a retry, which could give two different lists the
        // same stamp.
        let stamp = self.store().random().to_le_bytes().to_vec();
        let definitions = Definitions { stamp, all };
        let list = definitions.encode();
        if definitions.all.len() > MAX_INDEXES || list.len() > MAX_LIST_BYTES {
            return Err(command_error_with(format!(
                "ERR a store has at most {MAX_INDEXES} indexes, with {MAX_LIST_BYTES} bytes of definitions: drop one"
            )));
        }
        let writes = self
            .txn
            .write_set_mut()
            .ok_or(CommandError::NeedsTransaction)?;
        writes.insert(&namespace, LIST, PendingWrite::plain(&list));
        writes.insert(&namespace, STAMP, PendingWrite::plain(&definitions.stamp));
        Ok(())
    }

    /// Drops the indexes of namespaces that are flushed, as Redis does.
    pub(crate) fn drop_indexes_of(&mut self, flushed: &[ScopedNamespace]) -> CommandResult {
        if self.is_spread {
            return Ok(());
        }
        let definitions = self.definitions()?;
        let mut kept = definitions.all.clone();
        kept.retain(|index| flushed.iter().all(|ns| ns.name() != index.namespace));
        if kept.len() == definitions.all.len() {
            return Ok(());
        }
        self.store_definitions(kept)
    }
}
