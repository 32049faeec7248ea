//! The work that a write must do for the indexes that cover its keys.

use firn_store::txn::write_set::WriteSet;

use crate::context::Context;
use crate::state::Redis;

impl Redis {
    /// Whether an index covers the key, according to this node's cached definitions.
    pub fn is_indexed(&self, namespace: &str, key: &[u8]) -> bool {
        self.indexes
            .lock()
            .all
            .iter()
            .any(|index| index.covers(namespace, key))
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

    /// Counts the step's indexed keys for backpressure. Call it at the end of each step.
    #[inline]
    pub(crate) fn count_indexed_writes(&self) {
        if let Some(writes) = self.txn.write_set()
            && self.redis().index_pace.is_on()
        {
            self.count_marks(writes);
        }
    }
}
