//! What a write does about the indexes of its keys.

use std::sync::Arc;
use std::time::Duration;

use firn_replica::shard::Span;
use firn_replica::transport::BoxFuture;
use firn_store::txn::write_set::WriteSet;

use crate::context::Context;
use crate::error::{CommandResult, read_or_stop};
use crate::search::pace::Admission;
use crate::state::Redis;

/// What a write from another shard can spare. Its other parts may hold locks meanwhile.
const TIME_TO_SPARE: Duration = Duration::from_secs(2);

impl Redis {
    /// Waits until the indexes can take this shard's part of a write over shards, which has `bytes`.
    pub fn wait_for_indexes(
        &self,
        bytes: usize,
        request_timeout: Duration,
    ) -> BoxFuture<'_, Admission<'_>> {
        let max_wait = TIME_TO_SPARE.min(request_timeout / 2);
        Box::pin(
            self.index_pace
                .admit(bytes, &[], Some(max_wait), &self.backlog),
        )
    }

    /// Whether an index that this node has seen covers a key.
    pub fn is_indexed(&self, namespace: &str, key: &[u8]) -> bool {
        self.indexes
            .lock()
            .all
            .iter()
            .any(|index| index.covers(namespace, key))
    }

    /// Whether an index that this node maintains covers some keys of a span.
    pub fn has_index_in(&self, namespace: &str, span: &Span) -> bool {
        if !self.index_pace.is_on() {
            return false;
        }
        let definitions = Arc::clone(&self.indexes.lock());
        let indexes = definitions
            .all
            .iter()
            .filter(|index| index.namespace == namespace);
        indexes
            .flat_map(|index| index.spans())
            .any(|covered| covered.overlaps(span))
    }
}

impl Context {
    #[inline(never)]
    fn count_marks(&self, writes: &WriteSet) {
        let redis = self.redis();
        let covered = writes
            .typed_or_deleted()
            .filter(|(ns, key, _)| redis.is_indexed(ns.name(), key));
        redis.index_pace.record_marked(covered.count());
    }

    /// Call this at the end of a step.
    #[inline]
    pub(crate) fn update_indexes(&mut self) -> CommandResult {
        let txn = &self.txn;
        let Some(writes) = &txn.write_set else {
            return Ok(());
        };
        if self.redis().index_pace.is_on() {
            self.count_marks(writes);
        }
        // Writes over shards get legacy marks instead of entries.
        if txn.shard_reads.is_some() || txn.is_spread {
            return Ok(());
        }
        if !txn.lacks_indexes
            && writes.typed_or_deleted().next().is_some()
            && self.writes_legacy_entries()
        {
            read_or_stop(self.may_block, || self.write_entries())?;
        }
        if let Some(writes) = &mut self.txn.write_set {
            writes.assumes_no_indexes |= self.txn.lacks_indexes;
        }
        Ok(())
    }
}
