//! Background deletion of expired hash fields.
//!
//! Reads never return an expired field, but it counts towards the hash's length and takes space until it is deleted. So
//! the TTL index ([`crate::redis::types::ttl_index`]) is scanned every second, in a cluster by the leader. A crash
//! between deleting a field and deleting its index entry is harmless: the field is checked again.

use std::collections::BTreeMap;

use firn_engine::types::NamespaceId;
use firn_engine::{Durability, ScanOptions};

use crate::access::{Caller, Scope};
use crate::data::system::owner_of_subkey_namespace;
use crate::error::Result;
use crate::redis::types::ttl_index;
use crate::service::Core;
use crate::store::ScopedNamespace;
use crate::store::batch::Batch;

/// Maximum index entries per namespace in one pass.
const BATCH_SIZE: usize = 5_000;
/// Maximum hashes per transaction.
const HASHES_PER_TXN: usize = 200;
/// Delay after expiry before a field is deleted. Must exceed the clock skew between two leaders.
const MAX_CLOCK_SKEW_MS: u64 = 1_000;

/// The expired fields of one namespace.
struct ExpiredFields {
    subkeys: ScopedNamespace,
    namespace: String,
    /// Keys of the index entries.
    keys: Vec<Vec<u8>>,
    /// Expired fields, grouped by the key of their hash.
    fields: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
}

impl Core {
    /// Deletes a batch of expired fields. Returns whether more may remain.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub async fn expire_fields(&self) -> Result<bool> {
        if !self.inner.store.is_leader() {
            return Ok(false);
        }
        let core = self.clone();
        let all = self.blocking(move || core.find_expired()).await?;
        let mut is_full = false;
        for expired in all {
            is_full |= expired.keys.len() == BATCH_SIZE;
            let purge = expired.fields.into_iter().map(|(key, mut fields)| {
                let mut words = vec![b"firn.hpurge".to_vec(), key];
                words.append(&mut fields);
                words
            });
            let all: Vec<_> = purge.collect();
            // Each chunk is one transaction.
            for commands in all.chunks(HASHES_PER_TXN) {
                let service = self.serve(Caller::UNRESTRICTED);
                let purged = service.command(&expired.namespace, commands).await;
                // Ignore client errors: a key may hold another type by now.
                if let Err(error) = purged
                    && error.code.http_status() >= 500
                {
                    return Err(error);
                }
            }
            let core = self.clone();
            self.blocking(move || {
                let mut batch = Batch::default();
                for key in &expired.keys {
                    batch.delete(&expired.subkeys, key)?;
                }
                let ticket = core.submit(&mut batch, Durability::Buffered)?;
                ticket.wait()?.commit.map(drop)
            })
            .await?;
        }
        Ok(is_full)
    }

    fn find_expired(&self) -> Result<Vec<ExpiredFields>> {
        let (start, end) = ttl_index::before(self.time_ms().saturating_sub(MAX_CLOCK_SKEW_MS));
        let db = self.engine();
        let (namespaces, mut all) = (db.namespaces(), Vec::new());
        for subkeys in &namespaces {
            let id = owner_of_subkey_namespace(subkeys.name()).map(NamespaceId);
            let Some(owner) = namespaces.iter().find(|ns| Some(ns.id()) == id) else {
                continue;
            };
            let (mut keys, mut fields) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
            let mut scan = db.scan(
                subkeys,
                ScanOptions {
                    start: start.clone(),
                    end: end.clone(),
                    ..ScanOptions::all()
                },
            )?;
            while keys.len() < BATCH_SIZE && scan.next()? {
                if let Some((key, field)) = ttl_index::read(scan.key(), scan.value()) {
                    fields.entry(key.to_vec()).or_default().push(field.to_vec());
                }
                keys.push(scan.key().to_vec());
            }
            if !keys.is_empty() {
                let namespace = subkeys.clone();
                let scope = Scope::EVERYTHING;
                all.push(ExpiredFields {
                    subkeys: ScopedNamespace { namespace, scope },
                    namespace: owner.name().to_owned(),
                    keys,
                    fields,
                });
            }
        }
        Ok(all)
    }
}
