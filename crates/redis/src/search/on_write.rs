//! What a step does about the indexes of the keys that it has changed.

use firn_store::txn::write_set::WriteSet;

use crate::context::Context;
use crate::error::{CommandResult, read_or_stop};

impl Context {
    #[inline(never)]
    fn count_marks(&self, writes: &WriteSet) {
        let redis = self.redis();
        let is_covered = |namespace, key| {
            redis
                .indexes
                .lock()
                .all
                .iter()
                .any(|index| index.covers(namespace, key))
        };
        let covered = writes
            .typed_or_deleted()
            .filter(|(ns, key, _)| is_covered(ns.name(), key));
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
