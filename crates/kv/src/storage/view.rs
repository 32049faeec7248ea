//! Support for background work, such as garbage collection, that reads a snapshot and then writes a batch. Conditions
//! on the batch make sure that what it read still holds.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::Span;
use firn_engine::types::NamespaceId;
use firn_engine::{Condition, Db, Namespace, SeqNo, Snapshot};
use firn_replica::shard::ShardState;
use firn_store::Store;
use firn_store::access::Scope;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::Batch;
use firn_store::backend::ticket::WriteOutcome;
use firn_store::error::Result;

/// What background work may do about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Custody {
    /// The store is not sharded, or this shard owns the key and may write it.
    Owned,
    /// A two-phase commit or a move has locked the key, or the shard is suspended.
    Locked,
    /// The key is in the range that is being moved to this shard, so its value may be incomplete.
    Arriving,
    /// The key belongs to another shard.
    Foreign,
}

impl Custody {
    /// The custody of a key. `state` is `None` if the store is not sharded.
    fn of(state: Option<&ShardState>, namespace: NamespaceId, key: &[u8]) -> Self {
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

/// A namespace with all permissions.
pub fn unrestricted(namespace: Namespace) -> ScopedNamespace {
    ScopedNamespace {
        namespace,
        scope: Scope::EVERYTHING,
    }
}

/// The condition that a key still has this version, or is still absent.
pub fn unchanged(version: Option<SeqNo>) -> Condition {
    version.map_or(Condition::Absent, Condition::VersionEquals)
}

/// Whether a batch was written. `false` if something that it depends on was written, locked or moved.
pub fn is_written(outcome: Result<WriteOutcome>) -> Result<bool> {
    match outcome.and_then(|outcome| outcome.commit) {
        Ok(_) => Ok(true),
        Err(error) if error.code == Code::ConditionFailed || error.is_fenced() => Ok(false),
        Err(error) => Err(error),
    }
}

/// A snapshot, with the state that its shard had then.
#[derive(Debug, Clone)]
pub struct View {
    /// The database.
    pub db: Db,
    /// The snapshot of `db`.
    pub snapshot: Snapshot,
    state: Option<Arc<ShardState>>,
}

impl View {
    /// Takes a snapshot together with the shard's state. `None` if the store is just becoming sharded.
    pub fn of(store: &Store) -> Option<Self> {
        if let Some(view) = store.backend.node().and_then(|node| node.shard_view()) {
            return Some(Self {
                db: view.db,
                snapshot: view.snapshot,
                state: Some(view.state),
            });
        }
        let db = store.engine().clone();
        let snapshot = db.snapshot();
        // A snapshot without a state must be from before the store was sharded.
        if store.is_sharded() {
            return None;
        }
        Some(Self {
            db,
            snapshot,
            state: None,
        })
    }

    /// Whether this shard owns a key, and whether the key is locked or being moved here.
    pub fn custody(&self, namespace: &Namespace, key: &[u8]) -> Custody {
        Custody::of(self.state.as_deref(), namespace.id(), key)
    }

    /// The keys of a namespace that are being copied here, so that their values may be incomplete.
    pub fn arriving(&self, namespace: NamespaceId) -> Option<&Span> {
        let piece = &self.state.as_ref()?.incoming.as_ref()?.piece;
        (piece.namespace == namespace).then_some(&piece.span)
    }

    /// Makes `batch` conditional on `key` being absent. If the key has merely expired, also deletes it, so that it
    /// cannot reappear when the clock is set back.
    pub fn keep_absent(&self, namespace: &Namespace, key: &[u8], batch: &mut Batch) -> Result<()> {
        let scoped = unrestricted(namespace.clone());
        batch.require(&scoped, key, Condition::Absent)?;
        // A shard needs no delete, because its time never goes back. It might also refuse the delete. Only a server's
        // clock can be set back.
        if self.state.is_some() {
            return Ok(());
        }
        // Delete the key only if an expired value is stored. Deleting a key that is really absent would abort a `WATCH`
        // of it.
        let _expired = self.db.show_expired();
        if self.snapshot.get_part(namespace, key, &|_| 0..0)?.is_some() {
            batch.delete(&scoped, key)?;
        }
        Ok(())
    }
}
