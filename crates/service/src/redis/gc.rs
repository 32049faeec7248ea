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
//!
//! **On a sharded store** a pass writes no keys of users. The condition alone keeps expired metadata from reappearing,
//! because the log's time never goes back. Metadata that has moved to another shard needs no condition: it returns only
//! with a new id. A pass leaves alone the keys that an intent or a moving piece holds. It also deletes the TTL index
//! entries of keys that the shard does not own, each on the condition that no returning key has written it again.

use firn_api::code::Code;
use firn_engine::types::NamespaceId;
use firn_engine::{Condition, Durability, Scan, ScanOptions, Snapshot};
use firn_io::codec::Reader;
use firn_replica::planted::{self, Bug};
use firn_replica::shard::{ShardState, Span};

use crate::access::Scope;
use crate::data::system::owner_of_subkey_namespace;
use crate::error::Result;
use crate::redis::types::{Collection, chunks, read_prefix, ttl_index, unfinished};
use crate::service::Core;
use crate::store::ScopedNamespace;
use crate::store::batch::Batch;
use crate::store::ticket::WriteOutcome;
use crate::txn::write_set::KeyEntry;

/// Maximum collections, or TTL index entries, deleted per batch.
const BATCH_SIZE: usize = 1_000;
/// The subkeys of collections start here, after the TTL index, whose keys begin with `00 00`.
const FIRST_SUBKEY: [u8; 2] = [0, 1];

/// What background work may do about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Custody {
    /// The store is not sharded, or this shard owns the key and may write it.
    Owned,
    /// An intent or a frozen piece holds the key, or the shard is suspended.
    Locked,
    /// The key is in the incoming piece.
    Arriving,
    /// The key belongs to another shard.
    Foreign,
}

impl Custody {
    pub(super) fn of(state: Option<&ShardState>, namespace: NamespaceId, key: &[u8]) -> Self {
        let Some(state) = state else {
            return Self::Owned;
        };
        let holds = |piece: &firn_replica::shard::Piece| {
            piece.namespace == namespace && piece.span.contains(key)
        };
        if state.suspended.is_some() {
            return Self::Locked;
        }
        if !state.owns(namespace, key) {
            return match state.incoming.as_ref().is_some_and(|i| holds(&i.piece)) {
                true => Self::Arriving,
                false => Self::Foreign,
            };
        }
        match state.check_read(namespace, key).is_err() || state.frozen().is_some_and(holds) {
            true => Self::Locked,
            false => Self::Owned,
        }
    }
}

/// The pass over the subkeys of one namespace.
struct Pass {
    owner: ScopedNamespace,
    subkeys: ScopedNamespace,
    /// The subkey at which the next batch starts. `None` at the end.
    from: Option<Vec<u8>>,
}

/// Deletions that were decided from one snapshot.
#[derive(Default)]
struct Garbage {
    batch: Batch,
    collections: usize,
}

/// The number of collections that a batch has deleted.
fn count_deleted(garbage: &Garbage, outcome: WriteOutcome) -> Result<usize> {
    match outcome.commit {
        Ok(_) => Ok(garbage.collections),
        // One of the keys was written, locked or moved since the snapshot. The next pass retries.
        Err(error) if error.code == Code::ConditionFailed || error.is_fenced() => {
            tracing::debug!(%error, "garbage collection of subkeys was postponed");
            Ok(0)
        }
        Err(error) => Err(error),
    }
}

impl Core {
    /// Deletes the subkeys of all external collections whose metadata is gone. Returns the number of such collections.
    /// Blocks.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub fn collect_garbage(&self) -> Result<usize> {
        let (mut collected, (passes, orphans)) = (0, self.garbage_passes());
        for name in orphans {
            self.drop_subkey_namespace(&name)?;
        }
        for mut pass in passes {
            while let Some(mut garbage) = pass.next(self)? {
                let ticket = self.submit(&mut garbage.batch, Durability::Buffered)?;
                collected += count_deleted(&garbage, ticket.wait()?)?;
            }
        }
        Ok(collected)
    }

    /// Like [`Core::collect_garbage`], but no thread waits for a write. A simulated node needs that.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub async fn collect_garbage_async(&self) -> Result<usize> {
        let (mut collected, (passes, orphans)) = (0, self.garbage_passes());
        for name in orphans {
            self.inner.store.drop_namespace(self.pool(), &name).await?;
        }
        for mut pass in passes {
            loop {
                let core = self.clone();
                let found = self.blocking(move || Ok((pass.next(&core)?, pass)));
                let (garbage, rest) = found.await?;
                pass = rest;
                let Some(mut garbage) = garbage else { break };
                let ticket = self.submit(&mut garbage.batch, Durability::Buffered)?;
                collected += count_deleted(&garbage, ticket.acked().await?)?;
            }
        }
        Ok(collected)
    }

    /// A pass for each namespace with subkeys, and the names of the subkey namespaces whose owner was dropped.
    fn garbage_passes(&self) -> (Vec<Pass>, Vec<String>) {
        let (mut passes, mut orphans) = (Vec::new(), Vec::new());
        if !self.inner.store.is_leader() {
            return (passes, orphans);
        }
        let all = self.engine().namespaces();
        let scoped = |namespace: &firn_engine::Namespace| ScopedNamespace {
            namespace: namespace.clone(),
            scope: Scope::EVERYTHING,
        };
        for subkeys in &all {
            let Some(id) = owner_of_subkey_namespace(subkeys.name()) else {
                continue;
            };
            match all.iter().find(|ns| ns.id() == NamespaceId(id)) {
                Some(owner) => passes.push(Pass {
                    owner: scoped(owner),
                    subkeys: scoped(subkeys),
                    from: Some(Vec::new()),
                }),
                None => orphans.push(subkeys.name().to_owned()),
            }
        }
        (passes, orphans)
    }
}

impl Pass {
    /// Finds the next batch of garbage. Blocks.
    fn next(&mut self, core: &Core) -> Result<Option<Garbage>> {
        while let Some(from) = self.from.take() {
            let (snapshot, state) = match core.inner.store.node().and_then(|n| n.shard_view()) {
                Some(view) => (view.snapshot, Some(view.state)),
                None => (core.engine().snapshot(), None),
            };
            // A snapshot without a state must be from before the store was sharded.
            if state.is_none() && core.is_sharded() {
                break;
            }
            let mut garbage = Garbage::default();
            let (state, batch) = (state.as_deref(), &mut garbage.batch);
            if *from < FIRST_SUBKEY[..] {
                let next = self.find_foreign_entries(&snapshot, state, &from, batch)?;
                self.from = Some(next.unwrap_or_else(|| FIRST_SUBKEY.to_vec()));
            } else {
                self.from = self.find_collections(&snapshot, state, &from, &mut garbage)?;
            }
            if !garbage.batch.is_empty() {
                return Ok(Some(garbage));
            }
        }
        Ok(None)
    }

    /// Deletes TTL index entries of keys that belong to other shards. Returns where to continue.
    fn find_foreign_entries(
        &self,
        snapshot: &Snapshot,
        state: Option<&ShardState>,
        from: &[u8],
        batch: &mut Batch,
    ) -> Result<Option<Vec<u8>>> {
        let owner = self.owner.namespace.id();
        if state.is_none_or(|state| state.ranges(owner).covers(&Span::ALL)) {
            return Ok(None);
        }
        let index = Span::new(from, Some(&FIRST_SUBKEY));
        let mut scan = snapshot.scan(&self.subkeys.namespace, index.scan_options())?;
        while scan.next()? {
            if batch.len() == BATCH_SIZE {
                return Ok(Some(scan.key().to_vec()));
            }
            let entry = ttl_index::read(scan.key(), scan.value());
            if entry.is_some_and(|(key, _)| Custody::of(state, owner, key) == Custody::Foreign) {
                let unchanged = Condition::VersionEquals(scan.version());
                batch.require(&self.subkeys, scan.key(), unchanged)?;
                batch.delete(&self.subkeys, scan.key())?;
            }
        }
        Ok(None)
    }

    /// Deletes the subkeys of collections whose metadata is gone. Returns where to continue.
    fn find_collections(
        &self,
        snapshot: &Snapshot,
        state: Option<&ShardState>,
        from: &[u8],
        garbage: &mut Garbage,
    ) -> Result<Option<Vec<u8>>> {
        let mut scan = snapshot.scan(&self.subkeys.namespace, ScanOptions::all())?;
        scan.seek(from)?;
        while scan.next()? {
            let Some((key, id, len)) = read_prefix(scan.key()) else {
                // Not a subkey of a collection.
                continue;
            };
            let (start, batch) = (&scan.key()[..len], &mut garbage.batch);
            let (end, metadata_key) = ([start, &[0xff]].concat(), marked_key(&scan).unwrap_or(key));
            let is_garbage = if chunks::is_unfinished(&metadata_key) {
                let is_abandoned = !unfinished::contains(id);
                if is_abandoned {
                    let unchanged = Condition::VersionEquals(scan.version());
                    batch.require(&self.subkeys, start, unchanged)?;
                }
                is_abandoned
            } else {
                self.is_gone(snapshot, state, (&metadata_key, id), batch)?
            };
            if is_garbage {
                batch.delete_range(&self.subkeys, start, Some(&end))?;
                garbage.collections += 1;
            }
            if garbage.collections == BATCH_SIZE {
                return Ok(Some(end));
            }
            scan.seek(&end)?;
        }
        Ok(None)
    }

    /// Whether the collection with this key and id has no metadata. Adds to `batch` what keeps that true.
    fn is_gone(
        &self,
        snapshot: &Snapshot,
        state: Option<&ShardState>,
        (key, id): (&[u8], u64),
        batch: &mut Batch,
    ) -> Result<bool> {
        let custody = Custody::of(state, self.owner.namespace.id(), key);
        // The metadata of an arriving collection precedes its subkeys, but it may have expired, and the fence allows
        // no condition on it.
        let is_spared = custody == Custody::Arriving && !planted::is(Bug::RowsBeforeHead);
        if is_spared || custody == Custody::Locked {
            return Ok(false);
        }
        let entry = snapshot.get_entry(&self.owner.namespace, key)?;
        if entry.is_none() && custody == Custody::Owned {
            batch.require(&self.owner, key, Condition::Absent)?;
            if state.is_none() {
                batch.delete(&self.owner, key)?;
            }
        }
        Ok(!entry.map(KeyEntry::from).is_some_and(|entry| {
            let collection = Collection::of(key, &entry).ok();
            // Keep the subkeys if the metadata cannot be decoded, so that a repair can use them.
            entry.is_typed && collection.is_none_or(|collection| collection.id() == Some(id))
        }))
    }
}

/// The metadata key that the marker at `scan` names, if it differs from the key of the subkeys.
fn marked_key(scan: &Scan) -> Option<Vec<u8>> {
    let mut marker = Reader::new(scan.value());
    match marker.u8() {
        Some(1) => marker.bytes().map(<[u8]>::to_vec),
        _ => None,
    }
}
