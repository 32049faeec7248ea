//! Background deletion of expired hash fields.
//!
//! A command deletes the expired fields that it meets. For the others, the TTL index
//! ([`firn_redis::storage::ttl_index`]) is scanned ten times a second, in a cluster by the leader. A crash between
//! deleting a field and deleting its index entry is harmless: the field is checked again.
//!
//! On a sharded store a pass takes only the entries of keys that its shard owns and may write. The others stay: an
//! arriving or locked key gets its turn later, and garbage collection deletes the entries of keys that have left.

use std::collections::BTreeMap;

use firn_engine::types::NamespaceId;
use firn_engine::{Durability, ScanOptions};
use firn_redis::storage::gc::Custody;
use firn_redis::storage::ttl_index;
use firn_replica::transport::BoxFuture;
use firn_store::access::{Caller, Scope};
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::Batch;
use firn_store::error::Result;
use firn_store::store::system::owner_of_subkey_namespace;

use crate::service::Core;

/// Maximum index entries per namespace in one pass.
const BATCH_SIZE: usize = 5_000;
/// Maximum hashes per transaction.
const HASHES_PER_TXN: usize = 200;

/// The expired fields of one namespace.
struct ExpiredFields {
    subkeys: ScopedNamespace,
    namespace: String,
    /// The number of index entries.
    count: usize,
    /// By the key of the hash.
    hashes: BTreeMap<Vec<u8>, ExpiredHash>,
}

/// The expired fields of one hash.
#[derive(Default)]
struct ExpiredHash {
    /// Keys of the index entries.
    entries: Vec<Vec<u8>>,
    fields: Vec<Vec<u8>>,
}

impl Core {
    /// Deletes a batch of expired fields. Returns whether more may remain.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub fn expire_fields(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            if !self.store().backend.is_leader() {
                return Ok(false);
            }
            let core = self.clone();
            let all = self.store().blocking(move || core.find_expired()).await?;
            let mut is_full = false;
            for expired in all {
                let mut commands = Vec::new();
                let mut entries = Vec::new();
                for (key, mut hash) in expired.hashes {
                    let mut words = vec![b"firn.hpurge".to_vec(), key];
                    words.append(&mut hash.fields);
                    commands.push(words);
                    entries.push(hash.entries);
                }
                let mut batch = Batch::default();
                let service = self.serve(Caller::UNRESTRICTED);
                // Each chunk is one transaction.
                let chunks = commands.chunks(HASHES_PER_TXN);
                for (commands, entries) in chunks.zip(entries.chunks(HASHES_PER_TXN)) {
                    match service.command(&expired.namespace, commands).await {
                        // A key has moved since the scan. The next pass leaves it out.
                        Err(error) if error.is_fenced() => continue,
                        Err(error) if error.is_server_error() => return Err(error),
                        // Ignore client errors: a key may hold another type by now.
                        _ => {}
                    }
                    // By the time of another leader, the fields may not have expired yet.
                    if !self.store().backend.is_leader() {
                        return Ok(false);
                    }
                    for entry in entries.iter().flatten() {
                        batch.delete(&expired.subkeys, entry)?;
                    }
                }
                if !batch.is_empty() {
                    is_full |= expired.count == BATCH_SIZE;
                    let core = self.clone();
                    let submit = move || core.store().submit(&mut batch, Durability::Buffered);
                    self.store().blocking(submit).await?.acked().await?.commit?;
                }
            }
            Ok(is_full)
        })
    }

    fn find_expired(&self) -> Result<Vec<ExpiredFields>> {
        let (start, end) = ttl_index::before(self.store().time_ms() + 1);
        let db = self.store().engine();
        // The state may be older than the entries. That only postpones some, because the commands are routed.
        let state = self
            .store()
            .backend
            .node()
            .and_then(|node| node.fence().state());
        let namespaces = db.namespaces();
        let mut all = Vec::new();
        for subkeys in &namespaces {
            let id = owner_of_subkey_namespace(subkeys.name()).map(NamespaceId);
            let Some(owner) = namespaces.iter().find(|ns| Some(ns.id()) == id) else {
                continue;
            };
            let mut count = 0;
            let mut hashes = BTreeMap::<_, ExpiredHash>::new();
            let mut scan = db.scan(
                subkeys,
                ScanOptions {
                    start: start.clone(),
                    end: end.clone(),
                    ..ScanOptions::all()
                },
            )?;
            while count < BATCH_SIZE && scan.next()? {
                // An entry that cannot be decoded names nothing that has expired, and is deleted like the others.
                let (key, field) = ttl_index::read(scan.key(), scan.value()).unwrap_or_default();
                // A reserved hash would keep the others waiting.
                if Custody::of(state.as_deref(), owner.id(), key) == Custody::Owned
                    && !self
                        .store()
                        .executor()
                        .reservations
                        .has_key(owner.id(), key)
                {
                    let hash = hashes.entry(key.to_vec()).or_default();
                    hash.fields.push(field.to_vec());
                    hash.entries.push(scan.key().to_vec());
                    count += 1;
                }
            }
            if count > 0 {
                let namespace = subkeys.clone();
                let scope = Scope::EVERYTHING;
                all.push(ExpiredFields {
                    subkeys: ScopedNamespace { namespace, scope },
                    namespace: owner.name().to_owned(),
                    count,
                    hashes,
                });
            }
        }
        Ok(all)
    }
}
