//! What a client's connection keeps between its commands: watched keys, unacknowledged writes and prefetched values.

use std::sync::Arc;

use firn_engine::SeqNo;
use firn_store::backend::ScopedNamespace;
use firn_store::budget::{COUNTED_REPLY_BYTES, Usage};

use super::pending::{PlainWrites, Unsynced};
use super::{Context, KeyEntry};
use crate::context::multi_get::Prefetch;
use crate::error::Wait;
use crate::pubsub::recent_writes::RecentWrites;

/// What tells the work of a stream's consumers from other changes.
#[derive(Clone, Copy, Debug)]
pub struct WatchedStream {
    /// A digest of everything but the consumer groups.
    pub digest: u64,
    /// A version of the store from before the stream was read.
    pub since: SeqNo,
}

/// A watched key.
#[derive(Clone, Debug)]
pub struct Watched {
    /// The key's namespace.
    pub ns: ScopedNamespace,
    /// The key.
    pub key: Vec<u8>,
    /// Its version when it was watched.
    pub version: Option<SeqNo>,
    /// If it was absent: a version of the store at which it was, so that a later write can be found even if the key
    /// has been deleted again. `None` if the leader could not use that.
    pub absent_at: Option<SeqNo>,
    /// The shard whose version that is. `None` stands for this node's.
    pub absent_in: Option<firn_replica::shard::ShardId>,
    /// Set if it is a stream, whose consumer groups may change.
    pub stream: Option<WatchedStream>,
    /// Whether this client has written the key since `WATCH`, even if the key is back in its old state.
    pub touched: bool,
}

impl Watched {
    /// A key that has this version, or is absent.
    pub fn new(ns: ScopedNamespace, key: Vec<u8>, version: Option<SeqNo>) -> Self {
        Self {
            ns,
            key,
            version,
            absent_at: None,
            absent_in: None,
            stream: None,
            touched: false,
        }
    }
}

/// The state of a connection. In the context of a job it stays empty.
#[derive(Debug, Default)]
pub struct Connection {
    /// Keys that the next transaction depends on.
    pub watched: Vec<Watched>,
    /// Indexes in `watched` of the keys that the running command was the first to write.
    pub(super) newly_touched: Vec<usize>,
    /// Records the versions that this client writes, if the front end needs them.
    pub recent_writes: Option<Arc<RecentWrites>>,
    /// The plain writes that are not submitted yet.
    pub plain: PlainWrites,
    prefetched: Prefetch,
    pub(super) unsynced: Option<Unsynced>,
    /// Sequence number of the client's last unacknowledged write. Its reads must see that write.
    pub(super) last_unacked: SeqNo,
}

impl Context {
    pub(super) fn touch_watched_key(&mut self, key: &[u8]) {
        for (at, watched) in self.connection.watched.iter_mut().enumerate() {
            if !watched.touched && watched.key == key && watched.ns.id() == self.ns.id() {
                watched.touched = true;
                self.connection.newly_touched.push(at);
            }
        }
    }

    /// Whether a prefetch may start: no transaction, pending write or prefetched entry is outstanding.
    #[inline]
    pub fn can_prefetch(&self) -> bool {
        self.txn.write_set.is_none()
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
            .load(&self.redis, &self.ns, keys, self.may_block)
    }

    /// Call before waiting for the client to read. Counts the prefetched entries as unsent replies, or discards them if
    /// they do not fit into the half of the budget that pipelines may use.
    pub fn hold_prefetched(&mut self) {
        let prefetched_bytes = self.connection.prefetched.value_bytes();
        if prefetched_bytes <= COUNTED_REPLY_BYTES / 2 {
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
