//! Reads the versions and expiry times of keys, which client-side caching needs before it can track their changes.

use bytes::Bytes;
use firn_kv::chunk::KeyValue;
use firn_store::access::Right;
use firn_store::backend::{Consistency, ScopedNamespace};
use firn_store::error::Result;

use crate::service::Service;

impl Service {
    /// The version (0: none) and the expiry time of each key, from its owner. The time is one of this store.
    ///
    /// # Errors
    /// Permission denied, key too large, or a shard is unavailable.
    pub async fn versions_and_expiries(
        &self,
        ns: &ScopedNamespace,
        keys: &[Vec<u8>],
    ) -> Result<Vec<(u64, Option<u64>)>> {
        for key in keys {
            ns.need(Right::Read, key)?;
            self.store().check_size(key, 0)?;
        }
        let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
        let found = self.shards().scanner.read_metadata_over_shards(
            ns.name(),
            keys,
            Consistency::Linearizable,
        );
        let found = found.await?.into_iter();
        let lead = self.store().lead();
        let describe = |entry: KeyValue| {
            let expires_at_ms = entry.expires_at_ms.map(|wall_ms| lead.to_store(wall_ms));
            (entry.version, expires_at_ms)
        };
        Ok(found
            .map(|entry| entry.map_or((0, None), describe))
            .collect())
    }
}
