//! Garbage collection of subkeys whose collection metadata is gone.
//!
//! A command that deletes a collection also deletes its subkeys. But a key can also expire, be overwritten without a
//! read, or be covered by a range delete. So a periodic pass reads the marker subkey of each collection and checks that
//! its metadata still exists. That costs one seek and one read per collection, whatever its size. In a cluster the
//! leader runs the pass. A [`Tracker`] limits it to the collections that may have changed since the last one.
//!
//! Each batch is decided from one snapshot. Metadata that is missing there never returns, with one exception: expired
//! metadata reappears if the clock is set back. So the batch also deletes such metadata, on the condition that the key
//! is absent.
//!
//! The metadata of a collection that is being written in chunks is still to come. Its
//! subkeys are spared while this process writes them, and otherwise deleted on the condition that its marker is
//! unchanged.
//!
//! **On a sharded store** a pass writes no keys of users. The condition alone keeps expired metadata from reappearing,
//! because the log's time never goes back. Metadata that has moved to another shard needs no condition: it returns only
//! with a new id. A pass leaves alone the keys that an intent or a moving piece holds. It also deletes the TTL index
//! entries of keys that the shard does not own, each on the condition that no returning key has written it again.

#[cfg(test)]
mod tests;
pub mod tracker;

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::types::NamespaceId;
use firn_engine::{Condition, Db, Durability, Scan, ScanOptions, SeqNo, Snapshot};
use firn_io::codec::Reader;
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::{ShardState, Span};
use firn_store::access::Scope;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::Batch;
use firn_store::backend::ticket::WriteOutcome;
use firn_store::error::Result;
use firn_store::store::system::owner_of_subkey_namespace;
use firn_store::txn::write_set::KeyEntry;

use crate::state::Redis;
use crate::storage::gc::tracker::{Ledger, Tracker};
use crate::storage::{Collection, chunks, page_prefix, read_prefix, ttl_index, unfinished};

/// Maximum collections, or TTL index entries, deleted per batch.
const BATCH_SIZE: usize = 1_000;
/// A batch with this many writes takes no further collection. Each page needs one.
const MAX_BATCH_WRITES: usize = 4 * BATCH_SIZE;
/// The subkeys of collections start here, after the TTL index, whose keys begin with `00 00`.
const FIRST_SUBKEY: [u8; 2] = [0, 1];

/// What background work may do about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Custody {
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
    /// The custody of a key. `state` is `None` if the store is not sharded.
    pub fn of(state: Option<&ShardState>, namespace: NamespaceId, key: &[u8]) -> Self {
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
            return if state.incoming.as_ref().is_some_and(|i| holds(&i.piece)) {
                Self::Arriving
            } else {
                Self::Foreign
            };
        }
        if state.check_read(namespace, key).is_err() || state.frozen().is_some_and(holds) {
            Self::Locked
        } else {
            Self::Owned
        }
    }
}

/// The pass over the subkeys of one namespace.
struct Pass {
    db: Db,
    owner: ScopedNamespace,
    subkeys: ScopedNamespace,
    /// The subkeys that are left to visit, in descending order.
    spans: Vec<Span>,
    /// Whether the pass visits all subkeys.
    is_full: bool,
    /// What the pass learns. `None` if it leaves something undone, so that the next pass must visit everything.
    ledger: Option<Ledger>,
    /// The version up to which `spans` reflects the writes.
    version: SeqNo,
}

/// Deletions that were decided from one snapshot.
#[derive(Default)]
struct Garbage {
    batch: Batch,
    collections: usize,
}

/// What a pass finds out about a collection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Garbage,
    /// Its metadata exists, until this time if it expires.
    Live {
        expires_at_ms: Option<u64>,
    },
    /// It is being written, locked or moved, so the next pass must look again.
    Undecided,
}

impl Redis {
    /// Deletes the subkeys of all external collections whose metadata is gone. Returns the number of such collections.
    /// Blocks.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub fn collect_garbage(&self) -> Result<usize> {
        self.run_passes(&mut Tracker::default())
    }

    /// Like [`Redis::collect_garbage`], but visits only the collections that may have changed since the call that
    /// returned `last`. Blocks.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub fn collect_new_garbage(&self, last: Option<Tracker>) -> Result<(usize, Tracker)> {
        let db = self.store.engine();
        let has_subkeys =
            |ns: &firn_engine::Namespace| owner_of_subkey_namespace(ns.name()).is_some();
        let mut tracker = Tracker::default();
        if self.store.backend.is_leader() && db.namespaces().iter().any(has_subkeys) {
            tracker = last.unwrap_or_default();
            tracker.advance(&db);
        }
        Ok((self.run_passes(&mut tracker)?, tracker))
    }

    fn run_passes(&self, tracker: &mut Tracker) -> Result<usize> {
        let mut collected = 0;
        let (passes, orphans) = self.garbage_passes(tracker);
        for name in orphans {
            self.store.drop_subkey_namespace(&name)?;
        }
        for mut pass in passes {
            while let Some(mut garbage) = pass.next(self)? {
                let ticket = self
                    .store
                    .submit(&mut garbage.batch, Durability::Buffered)?;
                collected += pass.count_deleted(&garbage, ticket.wait()?)?;
            }
            if let Some(ledger) = pass.ledger {
                tracker.keep(pass.owner.namespace.id().0, ledger);
            }
        }
        Ok(collected)
    }

    /// Like [`Redis::collect_garbage`], but no thread waits for a write. A simulated node needs that.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub async fn collect_garbage_async(self: &Arc<Self>) -> Result<usize> {
        let mut collected = 0;
        let (passes, orphans) = self.garbage_passes(&mut Tracker::default());
        for name in orphans {
            self.store
                .backend
                .drop_namespace(self.store.pool(), &name)
                .await?;
        }
        for mut pass in passes {
            loop {
                let redis = Arc::clone(self);
                let found = self.store.blocking(move || Ok((pass.next(&redis)?, pass)));
                let (garbage, rest) = found.await?;
                pass = rest;
                let Some(mut garbage) = garbage else { break };
                let ticket = self
                    .store
                    .submit(&mut garbage.batch, Durability::Buffered)?;
                collected += pass.count_deleted(&garbage, ticket.acked().await?)?;
            }
        }
        Ok(collected)
    }

    /// A pass for each namespace with subkeys, and the names of the subkey namespaces whose owner was dropped.
    fn garbage_passes(&self, tracker: &mut Tracker) -> (Vec<Pass>, Vec<String>) {
        let mut passes = Vec::new();
        let mut orphans = Vec::new();
        if !self.store.backend.is_leader() {
            tracker.forget_unplanned();
            return (passes, orphans);
        }
        let all = self.store.engine().namespaces();
        let state = self
            .store
            .backend
            .node()
            .and_then(|node| node.fence().state());
        let scoped = |namespace: &firn_engine::Namespace| ScopedNamespace {
            namespace: namespace.clone(),
            scope: Scope::EVERYTHING,
        };
        for subkeys in &all {
            let Some(id) = owner_of_subkey_namespace(subkeys.name()) else {
                continue;
            };
            match all.iter().find(|ns| ns.id() == NamespaceId(id)) {
                Some(owner) => {
                    let ranges = state.as_ref().map(|state| state.ranges(owner.id()));
                    let (ledger, spans) = tracker.plan(id, ranges, self.store.time_ms());
                    passes.push(Pass {
                        db: self.store.engine().clone(),
                        owner: scoped(owner),
                        subkeys: scoped(subkeys),
                        is_full: spans.is_none(),
                        spans: spans.unwrap_or_else(|| vec![Span::ALL]),
                        ledger: Some(ledger),
                        version: tracker.version(),
                    });
                }
                None => orphans.push(subkeys.name().to_owned()),
            }
        }
        tracker.forget_unplanned();
        (passes, orphans)
    }
}

impl Pass {
    /// The number of collections that a batch has deleted.
    fn count_deleted(&mut self, garbage: &Garbage, outcome: WriteOutcome) -> Result<usize> {
        match outcome.commit {
            Ok(_) => Ok(garbage.collections),
            // One of the keys was written, locked or moved since the snapshot. The next pass retries.
            Err(error) if error.code == Code::ConditionFailed || error.is_fenced() => {
                tracing::debug!(%error, "garbage collection of subkeys was postponed");
                self.ledger = None;
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }

    /// Finds the next batch of garbage. Blocks.
    fn next(&mut self, redis: &Redis) -> Result<Option<Garbage>> {
        while !self.spans.is_empty() {
            let (snapshot, state) = match redis.store.backend.node().and_then(|n| n.shard_view()) {
                Some(view) => (view.snapshot, Some(view.state)),
                None => (redis.store.engine().snapshot(), None),
            };
            // A snapshot without a state must be from before the store was sharded.
            if state.is_none() && redis.store.is_sharded() {
                self.ledger = None;
                break;
            }
            if snapshot.seqno() < self.version {
                self.ledger = None;
            }
            let mut garbage = Garbage::default();
            let state = state.as_deref();
            while garbage.batch.len() < BATCH_SIZE
                && let Some(span) = self.spans.pop()
            {
                let is_index = *span.start < FIRST_SUBKEY[..];
                let next = if is_index {
                    let next = self.find_foreign_entries(
                        &snapshot,
                        state,
                        &span.start,
                        &mut garbage.batch,
                    )?;
                    Some(next.unwrap_or_else(|| FIRST_SUBKEY.to_vec()))
                } else {
                    self.find_collections(&snapshot, state, &span, &mut garbage)?
                };
                self.spans.extend(next.map(|start| Span { start, ..span }));
                if is_index {
                    // A conflict over an index entry must not postpone the collections.
                    break;
                }
            }
            if !garbage.batch.is_empty() {
                return Ok(Some(garbage));
            }
        }
        Ok(None)
    }

    /// Deletes TTL index entries of keys that belong to other shards. Returns where to continue.
    fn find_foreign_entries(
        &mut self,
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
            let custody = entry.map(|(key, _)| Custody::of(state, owner, key));
            if custody == Some(Custody::Arriving) {
                // The entry becomes foreign if the move is aborted.
                self.ledger = None;
            }
            if custody == Some(Custody::Foreign) {
                let unchanged = Condition::VersionEquals(scan.version());
                batch.require(&self.subkeys, scan.key(), unchanged)?;
                batch.delete(&self.subkeys, scan.key())?;
            }
        }
        Ok(None)
    }

    /// Deletes the subkeys of collections whose metadata is gone. Returns where to continue.
    fn find_collections(
        &mut self,
        snapshot: &Snapshot,
        state: Option<&ShardState>,
        span: &Span,
        garbage: &mut Garbage,
    ) -> Result<Option<Vec<u8>>> {
        let mut scan = snapshot.scan(&self.subkeys.namespace, span.scan_options())?;
        while scan.next()? {
            let Some((owner, id, len)) = read_prefix(scan.key()) else {
                // Not a subkey of a collection.
                continue;
            };
            let start = &scan.key()[..len];
            let batch = &mut garbage.batch;
            let end = [start, &[0xff]].concat();
            let marked = marked_key(&scan);
            let metadata_key = marked.as_deref().unwrap_or(&owner);
            let verdict = if !chunks::is_unfinished(metadata_key) {
                self.judge(snapshot, state, metadata_key, id, batch)?
            } else if unfinished::contains(id) {
                Verdict::Undecided
            } else {
                let unchanged = Condition::VersionEquals(scan.version());
                batch.require(&self.subkeys, start, unchanged)?;
                Verdict::Garbage
            };
            if verdict == Verdict::Garbage {
                self.delete_subkeys(snapshot, start, &end, batch)?;
                garbage.collections += 1;
            } else if let Some(ledger) = &mut self.ledger {
                ledger.collections += u64::from(self.is_full);
                if metadata_key != owner && verdict != Verdict::Undecided {
                    ledger.add_renamed(metadata_key, &owner);
                }
                match verdict {
                    Verdict::Live {
                        expires_at_ms: Some(at),
                    } => ledger.visit_at(at, &owner),
                    Verdict::Undecided => ledger.visit_at(0, &owner),
                    _ => {}
                }
            }
            if garbage.collections == BATCH_SIZE || garbage.batch.len() >= MAX_BATCH_WRITES {
                return Ok(Some(end));
            }
            scan.seek(&end)?;
        }
        Ok(None)
    }

    /// Deletes the subkeys of one collection, which are `marker..end`. Pages are deleted one by one: small collections
    /// can expire by the million, and as many range tombstones would slow down every scan.
    fn delete_subkeys(
        &self,
        snapshot: &Snapshot,
        marker: &[u8],
        end: &[u8],
        batch: &mut Batch,
    ) -> Result<()> {
        let options = ScanOptions::prefix(&page_prefix(marker));
        let mut pages = snapshot.scan(&self.subkeys.namespace, options)?;
        let mut is_paged = false;
        while pages.next()? {
            batch.delete(&self.subkeys, pages.key())?;
            is_paged = true;
        }
        if is_paged {
            batch.delete(&self.subkeys, marker)
        } else {
            batch.delete_range(&self.subkeys, marker, Some(end))
        }
    }

    /// Whether an absent key has an expired value. A delete of any other absent key would abort a `WATCH` of it.
    fn is_still_stored(&self, snapshot: &Snapshot, key: &[u8]) -> Result<bool> {
        let _expired = self.db.show_expired();
        Ok(snapshot
            .get_part(&self.owner.namespace, key, &|_| 0..0)?
            .is_some())
    }

    /// Decides about the collection with this key and id. If it has no metadata, adds to `batch` what keeps that true.
    fn judge(
        &self,
        snapshot: &Snapshot,
        state: Option<&ShardState>,
        key: &[u8],
        id: u64,
        batch: &mut Batch,
    ) -> Result<Verdict> {
        let custody = Custody::of(state, self.owner.namespace.id(), key);
        // The metadata of an arriving collection precedes its subkeys, but it may have expired, and the fence allows
        // no condition on it.
        let is_spared = custody == Custody::Arriving && !planted::is(Bug::RowsBeforeHead);
        if is_spared || custody == Custody::Locked {
            return Ok(Verdict::Undecided);
        }
        let entry = snapshot.get_entry(&self.owner.namespace, key)?;
        if entry.is_none() && custody == Custody::Owned {
            batch.require(&self.owner, key, Condition::Absent)?;
            if state.is_none() && self.is_still_stored(snapshot, key)? {
                batch.delete(&self.owner, key)?;
            }
        }
        let expires_at_ms = entry.as_ref().and_then(|entry| entry.expires_at_ms);
        let is_live = entry.map(KeyEntry::from).is_some_and(|entry| {
            let collection = Collection::of(key, &entry).ok();
            // Keep the subkeys if the metadata cannot be decoded, so that a repair can use them.
            entry.is_typed && collection.is_none_or(|collection| collection.id() == Some(id))
        });
        Ok(if is_live {
            Verdict::Live { expires_at_ms }
        } else {
            Verdict::Garbage
        })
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
