//! Garbage collection of subkeys whose collection metadata is gone.
//!
//! A command that deletes a collection also deletes its subkeys. But a key can also expire, be overwritten without a
//! read, or be covered by a range delete. So a periodic pass reads the marker subkey of each collection and checks that
//! its metadata still exists. That costs one seek and one read per collection, whatever its size. In a cluster the
//! leader runs the pass.
//!
//! Each batch is decided from one snapshot. Metadata that is missing there never returns, with one exception: expired
//! metadata reappears if the clock is set back. So the batch also deletes the metadata key, on the condition that it is
//! absent.
//!
//! The metadata of a collection that is being written in [chunks](crate::redis::types::chunks) is still to come. Its
//! subkeys are spared while this process writes them, and otherwise deleted on the condition that its marker is
//! unchanged.

use firn_api::code::Code;
use firn_engine::types::NamespaceId;
use firn_engine::{Condition, Durability, ScanOptions};
use firn_io::codec::Reader;

use crate::access::Scope;
use crate::data::system::owner_of_subkey_namespace;
use crate::error::Result;
use crate::redis::types::{Collection, chunks, read_prefix, unfinished};
use crate::service::Core;
use crate::store::ScopedNamespace;
use crate::store::batch::Batch;
use crate::txn::write_set::KeyEntry;

/// Maximum collections deleted per batch.
const BATCH_SIZE: usize = 1_000;

impl Core {
    /// Deletes the subkeys of all external collections whose metadata is gone. Returns the number of such collections.
    /// Blocks.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub fn collect_garbage(&self) -> Result<usize> {
        if !self.inner.store.is_leader() {
            return Ok(0);
        }
        let mut collected = 0;
        let all = self.engine().namespaces();
        for subkeys in &all {
            let Some(id) = owner_of_subkey_namespace(subkeys.name()) else {
                continue;
            };
            let scoped = |namespace: &firn_engine::Namespace| ScopedNamespace {
                namespace: namespace.clone(),
                scope: Scope::EVERYTHING,
            };
            let owner = all.iter().find(|ns| ns.id() == NamespaceId(id));
            match owner {
                Some(owner) => {
                    collected += self.collect_namespace(&scoped(owner), &scoped(subkeys))?
                }
                None => self.drop_subkey_namespace(subkeys.name())?,
            }
        }
        Ok(collected)
    }

    fn collect_namespace(
        &self,
        owner: &ScopedNamespace,
        subkeys: &ScopedNamespace,
    ) -> Result<usize> {
        // Start after the TTL index, whose keys begin with `00 00`.
        let (mut collected, mut from) = (0, vec![0, 1]);
        loop {
            let (mut batch, mut found) = (Batch::default(), 0);
            let db = self.engine();
            let snapshot = db.snapshot();
            let mut scan = snapshot.scan(&subkeys.namespace, ScanOptions::all())?;
            scan.seek(&from)?;
            let mut is_end = true;
            while scan.next()? {
                let Some((key, id, len)) = read_prefix(scan.key()) else {
                    // Not a subkey of a collection.
                    continue;
                };
                let mut marker = Reader::new(scan.value());
                let metadata_key = match marker.u8() {
                    Some(1) => marker.bytes().map(<[u8]>::to_vec),
                    _ => None,
                };
                let metadata_key = metadata_key.unwrap_or(key);
                let (start, mut end) = (scan.key()[..len].to_vec(), scan.key()[..len].to_vec());
                end.push(0xff);
                let is_garbage = if chunks::is_unfinished(&metadata_key) {
                    let is_abandoned = !unfinished::contains(id);
                    if is_abandoned {
                        batch.require(subkeys, &start, Condition::VersionEquals(scan.version()))?;
                    }
                    is_abandoned
                } else {
                    let entry = snapshot.get_entry(&owner.namespace, &metadata_key)?;
                    if entry.is_none() {
                        batch.require(owner, &metadata_key, Condition::Absent)?;
                        batch.delete(owner, &metadata_key)?;
                    }
                    !entry.map(KeyEntry::from).is_some_and(|entry| {
                        let collection = Collection::of(&metadata_key, &entry).ok();
                        // Keep the subkeys if the metadata cannot be decoded, so that a repair can use them.
                        entry.is_typed
                            && collection.is_none_or(|collection| collection.id() == Some(id))
                    })
                };
                if is_garbage {
                    batch.delete_range(subkeys, &start, Some(&end))?;
                    found += 1;
                }
                from = end;
                if found == BATCH_SIZE {
                    is_end = false;
                    break;
                }
                scan.seek(&from)?;
            }
            if found > 0 {
                match self
                    .submit(&mut batch, Durability::Buffered)?
                    .wait()?
                    .commit
                {
                    Ok(_) => collected += found,
                    // One of the keys was written since the snapshot. The next pass retries.
                    Err(error) if error.code == Code::ConditionFailed => {
                        tracing::debug!(%error, "garbage collection of subkeys was postponed")
                    }
                    Err(error) => return Err(error),
                }
            }
            if is_end {
                return Ok(collected);
            }
        }
    }
}
