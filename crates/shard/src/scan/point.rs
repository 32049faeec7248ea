//! Reads keys from this node's data: for gets and multi-gets, in a shard, in a snapshot, or in a store without shards.
//!
//! A read passes the read barrier, and then runs under [the pool's budget](firn_store::pool). The disk reads of several
//! keys overlap on one thread. A single cold key usually needs no thread, because it is
//! [tried again](firn_store::backend::cold::ColdRetries) on its event loop.
//!
//! In a shard, a get waits for the intent that locks its key after the barrier, because that transaction may have
//! committed before the get began. It ignores later intents: they were prepared after the get began, so the get can be
//! ordered before them.

use std::sync::Arc;

use bytes::Bytes;
use firn_engine::{Db, Namespace, Snapshot};
use firn_kv::view::collections::require_content;
use firn_kv::view::content::{Content, content_of, get_content};
use firn_replica::planted::{self, Bug};
use firn_replica::shard::{Blocker, ShardState};
use firn_store::backend::cold::{Depth, read_overlapped};
use firn_store::backend::{Consistency, DbRef, read_error};
use firn_store::cost;
use firn_store::error::{Error, Result};
use firn_store::limits::check_reply_bytes;
use firn_store::line::Class;
use firn_store::pool::{Obstacle, spend, try_inline};
use firn_store::store::overdue::MAX_EXPIRY_WAIT;
use smallvec::SmallVec;

use crate::scan::Scanner;

/// What a read has found, in the order of its keys.
pub type Entries = SmallVec<Option<Content>, 1>;

/// Which keys this node may answer for.
#[derive(Clone)]
enum Scope {
    /// All, because the store has no shards.
    Store,
    /// Those that its shard owns.
    Shard,
    /// Those that its shard owned in this state. Only a planted bug uses it.
    FormerShard(Arc<ShardState>),
}

/// The state from which keys are read.
pub(super) struct Source {
    pub(super) db: Db,
    pub(super) snapshot: Snapshot,
    pub(super) namespace: Namespace,
    /// `None` if the store is not sharded.
    pub(super) shard: Option<Arc<ShardState>>,
}

impl Source {
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Content>> {
        get_content(&self.db, &self.snapshot, &self.namespace, key)
    }
}

impl Scanner {
    /// Reads keys of a store without shards at one instant. The caller has checked permissions. It must discard the
    /// result if the store is sharded afterwards.
    ///
    /// # Errors
    /// A key holds a collection, the reply is too large, or the read fails.
    pub fn read_unsharded<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
        keys: &'a [Bytes],
        level: Consistency,
    ) -> impl Future<Output = Result<Entries>> + Send + 'a {
        self.read_here(name, keys, level, Scope::Store)
    }

    /// Reads a string or a document of this shard. The caller has checked permissions.
    ///
    /// # Errors
    /// `wrong_shard` if another shard owns it.
    pub async fn get_owned(
        self: &Arc<Self>,
        name: &str,
        key: &Bytes,
        level: Consistency,
    ) -> Result<Option<Content>> {
        let scope = if planted::is(Bug::OwnerCheckedEarly) {
            Scope::FormerShard(self.members.shard_state()?)
        } else {
            Scope::Shard
        };
        let read = self.read_here(name, std::slice::from_ref(key), level, scope);
        Ok(read.await.map_err(Error::without_index)?.pop().flatten())
    }

    /// If a key is past its expiry time but still visible, waits until it has expired, and reads again.
    async fn read_here(
        self: &Arc<Self>,
        name: &str,
        keys: &[Bytes],
        level: Consistency,
        scope: Scope,
    ) -> Result<Entries> {
        let backend = &self.store.backend;
        let mut has_waited = false;
        loop {
            let read = |db, namespace| self.read_after_barrier(db, namespace, keys, level, &scope);
            let entries = backend.read_consistently(name, level, read).await?;
            let found = entries.iter().flatten();
            let first_deadline_ms = found.filter_map(|it| it.entry.expires_at_ms).min();
            let overdue = self.store.overdue_at(first_deadline_ms, level);
            let Some(time) = overdue.filter(|_| !has_waited) else {
                return self.show(entries);
            };
            drop(entries);
            let limit = match scope {
                Scope::Store => MAX_EXPIRY_WAIT,
                _ => self.members.request_timeout(),
            };
            self.store.wait_for_expiry(time, limit).await?;
            has_waited = true;
        }
    }

    async fn read_after_barrier(
        self: &Arc<Self>,
        db: DbRef<'_>,
        namespace: Namespace,
        keys: &[Bytes],
        level: Consistency,
        scope: &Scope,
    ) -> Result<Entries> {
        if !matches!(scope, Scope::Store)
            && level != Consistency::Stale
            && let Some(lock) = self.intent_on(&namespace, keys)?
        {
            let deadline = self.store.clock().monotonic() + self.members.request_timeout();
            Box::pin(self.committer.wait_for_unlock(&lock, deadline)).await?;
        }
        let db = Db::clone(&db);
        let scope = scope.clone();
        let read = move |this: &Self, keys: &[Bytes]| this.read_now(&db, &namespace, keys, &scope);
        self.read_within_budget(keys, read).await
    }

    fn intent_on(&self, namespace: &Namespace, keys: &[Bytes]) -> Result<Option<Blocker>> {
        let state = self.members.shard_view()?.state;
        let blocker_of = |key: &Bytes| state.check_read(namespace.id(), key).err();
        let mut blockers = keys.iter().filter_map(blocker_of);
        let intent = blockers.find(|blocker| matches!(blocker, Blocker::Intent(_)));
        Ok(intent.filter(|_| !planted::is(Bug::ReaderIgnoresIntent)))
    }

    /// Runs `read` on the event loop if it can, and otherwise on the blocking pool.
    pub(super) async fn read_within_budget(
        self: &Arc<Self>,
        keys: &[Bytes],
        read: impl Fn(&Self, &[Bytes]) -> Result<Entries> + Send + Sync + 'static,
    ) -> Result<Entries> {
        let mut cold_retries = None;
        let obstacle = loop {
            let obstacle = match try_inline(|| read(self, keys)) {
                Ok(entries) => return entries.map_err(|error| self.store.explain_closed(error)),
                Err(obstacle) => obstacle,
            };
            if obstacle != Obstacle::Disk || keys.len() != 1 {
                break obstacle;
            }
            let retries = cold_retries.get_or_insert_with(|| self.cold_readers.join());
            if !retries.wait_for_turn(self.store.clock()).await {
                break obstacle;
            }
        };
        let class = Class::sized("keys", keys.len() as u64);
        let scanner = Arc::clone(self);
        let keys = keys.to_vec();
        let read = Arc::new(move || read(&scanner, &keys));
        let entries = self.store.pool().continue_read(class, obstacle, read).await;
        entries.map_err(|error| self.store.explain_closed(error))
    }

    fn read_now(
        &self,
        db: &Db,
        namespace: &Namespace,
        keys: &[Bytes],
        scope: &Scope,
    ) -> Result<Entries> {
        // One value needs no snapshot, unless it must be assembled from subkeys.
        if let (Scope::Store, [key]) = (scope, keys) {
            match db.get_entry(namespace, key)?.map(content_of) {
                Some(None) => {}
                found => return Ok([found.flatten()].into()),
            }
        }
        let source = self.source(db, namespace, !matches!(scope, Scope::Store))?;
        let state = match scope {
            Scope::FormerShard(state) => Some(state),
            _ => source.shard.as_ref(),
        };
        if state.is_some_and(|state| !keys.iter().all(|key| state.owns(namespace.id(), key))) {
            return Err(Error::wrong_shard());
        }
        self.read_source(&source, keys)
    }

    /// The current state of a namespace, which was looked up at the read barrier.
    pub(super) fn source(&self, db: &Db, namespace: &Namespace, is_shard: bool) -> Result<Source> {
        if !is_shard {
            return Ok(Source {
                db: db.clone(),
                snapshot: db.snapshot(),
                namespace: namespace.clone(),
                shard: None,
            });
        }
        let view = self.members.shard_view()?;
        // Look up the namespace again: a Raft snapshot may have replaced the database since the read barrier.
        let current = view.db.namespace(namespace.name()).map_err(read_error)?;
        if current.id() != namespace.id() {
            return Err(Error::wrong_shard());
        }
        Ok(Source {
            db: view.db,
            snapshot: view.snapshot,
            namespace: current,
            shard: Some(view.state),
        })
    }

    /// Reads the keys one by one, in order to stop as soon as the reply exceeds its limit.
    pub(super) fn read_source(&self, source: &Source, keys: &[Bytes]) -> Result<Entries> {
        spend(keys.len() * cost::LOOKUP)?;
        read_overlapped(&source.db, &source.namespace, keys, Depth::Value, || {
            let mut reply_bytes = 0;
            let mut entries = Entries::with_capacity(keys.len());
            for key in keys {
                let found = source.get(key)?;
                // One value is not copied into its reply, and may exceed the limit of a body.
                if keys.len() > 1 {
                    let bytes = found.as_ref().map(|it| key.len() + it.entry.value.len());
                    spend(cost::ENTRY + cost::bytes(bytes.unwrap_or(0)))?;
                    reply_bytes += bytes.unwrap_or(0) as u64;
                    check_reply_bytes(self.store.limits(), reply_bytes)?;
                }
                entries.push(found);
            }
            Ok(entries)
        })
    }

    /// Refuses collections, and converts expiry times to the wall clock.
    pub(super) fn show(&self, mut entries: Entries) -> Result<Entries> {
        for (index, found) in entries.iter_mut().enumerate() {
            require_content(found.as_ref()).map_err(|error| error.at(index))?;
            if let Some(Content { entry, .. }) = found {
                entry.expires_at_ms = self.store.show_expiry(entry.expires_at_ms);
            }
        }
        Ok(entries)
    }
}
