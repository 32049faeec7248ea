//! When a connection may read the keys of its next `GET`s in one [multi-get](super::multi_get), and keep the results.

use firn_store::budget::{UNCOUNTED_BUFFER_BYTES, Usage};

use super::{Context, KeyEntry};
use crate::error::Wait;

impl Context {
    /// Whether a prefetch may start: no transaction, pending write or prefetched entry is outstanding.
    #[inline]
    pub fn can_prefetch(&self) -> bool {
        !self.txn.has_write_set()
            && self.is_acked()
            && self.connection.plain.batch.is_empty()
            && self.connection.prefetched.can_load()
    }

    /// Prefetches the keys of `GET`s that were received together. The current values are valid replies for all of them.
    ///
    /// # Errors
    /// A key is not in memory, and this thread must not wait for it.
    #[inline]
    pub fn prefetch(&mut self, keys: &[&[u8]]) -> Result<(), Wait> {
        self.connection
            .prefetched
            .load(&self.redis, &self.txn.ns, keys, self.txn.may_block)
    }

    /// Call before waiting for the client to read. Charges the prefetched values as unsent replies. Discards them
    /// instead if they do not fit into the half of the memory budget that pipelines may use.
    pub fn hold_prefetched(&mut self) {
        let prefetched_bytes = self.connection.prefetched.value_bytes();
        if prefetched_bytes <= UNCOUNTED_BUFFER_BYTES / 2 {
            return;
        }
        let bytes = self.out.unsent_len() + prefetched_bytes;
        let is_held = self.store().budget().fits_in_half(prefetched_bytes)
            && self.memory().raise(Usage::Replies, bytes).is_ok();
        if !is_held {
            self.connection.prefetched.suspend();
        }
    }

    /// Discards prefetched entries. Call before any other command runs, because it may make them stale.
    #[inline]
    pub fn clear_prefetch(&mut self) {
        self.connection.prefetched.clear();
    }

    /// Takes the entry that [`Context::prefetch`] prefetched for the running `GET`.
    #[inline]
    pub(crate) fn take_prefetched(&mut self, key: &[u8]) -> Option<Option<KeyEntry>> {
        let found = self.connection.prefetched.take(key)?;
        self.lookups.record(key, found.is_some());
        self.first_deadline
            .record(found.as_ref().and_then(|entry| entry.expires_at_ms));
        Some(found.map(KeyEntry::from))
    }
}
