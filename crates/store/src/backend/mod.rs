//! One interface to the data, whether it is in a local database or replicated in a cluster.
//!
//! On a cluster node:
//!
//! * *Writes* are forwarded to the leader, and acknowledged once a quorum has synced them and they are applied. Their
//!   conditions are evaluated at apply time, in log order.
//! * *Reads* obtain a read index ([`Consistency`]), wait until this node has applied it, and then read locally.
//!   Concurrent reads share one request for the index.
//! * *Scans* pass one read barrier and then read a local snapshot; `lease` is treated as `linearizable`. A cursor holds
//!   a key and no node-local state, so any node can serve the next page, from a state at least as new as that of the
//!   previous page.
//!
//! A Raft snapshot can replace the database at any time. No reference to the database is kept between requests, and
//! namespace handles are looked up again (`Backend::resolve_namespace`).

pub mod batch;
pub mod cold;
pub mod expiry;
pub mod history;
mod namespaces;
pub(crate) mod read_point;
pub mod ticket;
pub mod write;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::wire_enum;
use firn_engine::{
    Commit, DEFAULT_NAMESPACE, Db, Entry, EntryPart, ExpiryHold, Namespace, Scan, ScanOptions,
    SelectPart, SeqNo,
};
use firn_io::lead::Lead;
use firn_replica::index_marks::Coverage;
use firn_replica::node::{CallHandler, WriteGate, WriteHold};
pub use firn_replica::shard::rows::is_system;
use firn_replica::shard::{Fence, ShardView};
use firn_replica::{Error as ReplicaError, NodeId, Outcome, ReadLevel, Replicator, Write, Written};

use crate::access::{Right, Scope};
use crate::error::{Error, RETRY_LATER_MS, RETRY_SOON_MS, Result};

/// How often `wait_thawed` checks whether the node has recovered from a pause of its process.
const THAW_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Consistency {
    /// The read sees every write acknowledged before it began.
    #[default]
    Linearizable,
    /// Linearizable as long as the leader's lease is valid.
    Lease,
    /// The read may see an older state.
    Stale,
}

impl Consistency {
    /// Parses the name of a level.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "linearizable" => Self::Linearizable,
            "lease" => Self::Lease,
            "stale" => Self::Stale,
            _ => return None,
        })
    }

    /// The name of the level.
    pub fn name(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Lease => "lease",
            Self::Stale => "stale",
        }
    }

    pub(crate) fn level(self) -> ReadLevel {
        match self {
            Self::Linearizable => ReadLevel::Linearizable,
            Self::Lease => ReadLevel::Lease,
            Self::Stale => ReadLevel::Stale,
        }
    }
}

/// The operations that the service needs from a cluster node.
pub trait Node: Replicator + fmt::Debug {
    /// The current database.
    fn db(&self) -> Db;
    /// The cluster's time, in Unix milliseconds.
    fn time_ms(&self) -> u64;
    /// Like [`Node::time_ms`], but `None` until the node has learned the time after its start.
    fn known_time_ms(&self) -> Option<u64> {
        Some(self.time_ms())
    }
    /// Like [`Node::time_ms`], in microseconds.
    fn time_micros(&self) -> u64 {
        self.time_ms().saturating_mul(1_000)
    }
    /// How far the cluster's time is ahead of the wall clocks.
    fn lead(&self) -> Lead {
        Lead::default()
    }
    /// The time that a log entry would get from this node now, in Unix milliseconds.
    fn next_entry_time_ms(&self) -> u64 {
        self.time_ms()
    }
    /// Keeps values from expiring while this node leads, for at most `limit`.
    fn hold_expiry(&self, limit: Duration) -> ExpiryHold;
    /// Whether the log entry at `index` has been applied.
    fn is_applied(&self, index: u64) -> bool;
    /// Resolves when the log entry at `index` has been applied.
    fn wait_applied(&self, index: u64) -> BoxFuture<'_, firn_replica::Result<()>>;
    /// Blocks until this node's log is synced to disk.
    ///
    /// # Errors
    /// I/O.
    fn sync_log(&self) -> firn_replica::Result<()>;
    /// Whether this node is the leader.
    fn is_leader(&self) -> bool;
    /// Like [`Replicator::propose`], but fails instead of forwarding the write if this node is not the leader.
    fn propose_as_leader(&self, write: Write) -> BoxFuture<'_, firn_replica::Result<Written>>;
    /// Whether the node's process has just resumed from a pause, during which the clients of its requests may have
    /// left.
    fn is_thawing(&self) -> bool;
    /// See [`firn_replica::Node::is_cut_off`].
    fn is_cut_off(&self) -> bool;
    /// See [`firn_replica::Node::cut_off`].
    fn cut_off(&self) -> BoxFuture<'_, ()>;
    /// Resolves once this node knows a leader that it did not know at this call.
    fn next_leader(&self) -> BoxFuture<'_, ()>;
    /// The timeout of requests to the cluster.
    fn request_timeout(&self) -> Duration;
    /// Upgrades the cluster to the format version `needed`, if this node is the leader and all members support it.
    fn upgrade(&self, needed: u16) -> BoxFuture<'_, firn_replica::Result<u16>>;
    /// Whether another node is the leader and accepts forwarded requests.
    fn can_forward(&self) -> bool;
    /// Forwards a request to the leader. `None` means that it was not delivered, and so not applied. If `may_be_slow`,
    /// the request timeout does not apply as long as the leader stays the same.
    fn forward(
        &self,
        message: Bytes,
        may_be_slow: bool,
    ) -> BoxFuture<'_, firn_replica::Result<Option<Bytes>>>;
    /// Sends a message once to another node. Without an answer, it may or may not have arrived.
    fn call_member(&self, id: NodeId, message: Bytes) -> BoxFuture<'_, Option<Bytes>>;
    /// Broadcasts a message to all other nodes. Unreachable nodes miss it.
    fn broadcast(&self, message: &Bytes);
    /// Registers the handler of requests that other nodes forward.
    fn register_call_handler(&self, serve: CallHandler);
    /// Registers the check that may delay the writes that other nodes forward.
    fn set_write_gate(&self, gate: WriteGate);
    /// This node's ID.
    fn id(&self) -> NodeId;
    /// The leader's ID, if it is known.
    fn leader_id(&self) -> Option<NodeId>;
    /// The state of the shard, if the cluster is one.
    fn fence(&self) -> &Fence;
    /// The data and the state of the shard as of one log entry.
    fn shard_view(&self) -> Option<ShardView>;
    /// Stops proposing writes for a moment, and waits for those in flight.
    fn hold_writes(&self) -> BoxFuture<'_, firn_replica::Result<WriteHold>>;
    /// Confirms leadership with a quorum, and waits until all committed entries are applied. Works during a hold.
    fn confirm_applied(&self) -> BoxFuture<'_, firn_replica::Result<()>>;
    /// The time by which reads judge expiry, in Unix milliseconds.
    fn applied_time_ms(&self) -> u64;
}

impl Node for firn_replica::Node {
    fn db(&self) -> Db {
        self.db()
    }

    fn time_ms(&self) -> u64 {
        self.time_ms()
    }

    fn known_time_ms(&self) -> Option<u64> {
        self.known_time_ms()
    }

    fn time_micros(&self) -> u64 {
        self.time_micros()
    }

    fn lead(&self) -> Lead {
        self.lead()
    }

    fn next_entry_time_ms(&self) -> u64 {
        self.next_entry_time_ms()
    }

    fn hold_expiry(&self, limit: Duration) -> ExpiryHold {
        self.hold_expiry(limit)
    }

    fn is_applied(&self, index: u64) -> bool {
        self.is_applied(index)
    }

    fn wait_applied(&self, index: u64) -> BoxFuture<'_, firn_replica::Result<()>> {
        Box::pin(self.wait_applied(index))
    }

    fn sync_log(&self) -> firn_replica::Result<()> {
        self.sync_log()
    }

    fn is_leader(&self) -> bool {
        self.is_leader()
    }

    fn propose_as_leader(&self, write: Write) -> BoxFuture<'_, firn_replica::Result<Written>> {
        Box::pin(self.propose_as_leader(write))
    }

    fn is_thawing(&self) -> bool {
        self.is_thawing()
    }

    fn is_cut_off(&self) -> bool {
        self.is_cut_off()
    }

    fn cut_off(&self) -> BoxFuture<'_, ()> {
        self.cut_off()
    }

    fn next_leader(&self) -> BoxFuture<'_, ()> {
        self.new_leader(self.leadership())
    }

    fn request_timeout(&self) -> Duration {
        self.request_timeout()
    }

    fn upgrade(&self, needed: u16) -> BoxFuture<'_, firn_replica::Result<u16>> {
        self.upgrade_to(needed)
    }

    fn can_forward(&self) -> bool {
        self.can_forward()
    }

    fn call_member(&self, id: NodeId, message: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        self.call_member(id, message)
    }

    fn broadcast(&self, message: &Bytes) {
        self.broadcast(message);
    }

    fn forward(
        &self,
        message: Bytes,
        may_be_slow: bool,
    ) -> BoxFuture<'_, firn_replica::Result<Option<Bytes>>> {
        self.forward_until_failover(message, may_be_slow)
    }

    fn register_call_handler(&self, serve: CallHandler) {
        self.set_call_handler(serve);
    }

    fn set_write_gate(&self, gate: WriteGate) {
        self.set_write_gate(gate);
    }

    fn id(&self) -> NodeId {
        self.id()
    }

    fn leader_id(&self) -> Option<NodeId> {
        self.leader_id()
    }

    fn fence(&self) -> &Fence {
        self.fence()
    }

    fn shard_view(&self) -> Option<ShardView> {
        self.shard_view()
    }

    fn hold_writes(&self) -> BoxFuture<'_, firn_replica::Result<WriteHold>> {
        self.hold_writes()
    }

    fn confirm_applied(&self) -> BoxFuture<'_, firn_replica::Result<()>> {
        self.confirm_applied()
    }

    fn applied_time_ms(&self) -> u64 {
        self.applied_time_ms()
    }
}

/// The storage backend of a server.
#[derive(Clone, Debug)]
pub enum Backend {
    /// The database of a standalone server.
    Local {
        /// The open database.
        db: Db,
        /// Its default namespace.
        default: Namespace,
        /// The last version of the newest batch that was submitted with `sync` durability.
        last_sync: Arc<AtomicU64>,
        /// The last result of `measure_stall`, in milliseconds.
        stalled_ms: Arc<AtomicU64>,
        /// The keys that search indexes cover. A write holds the read lock from computing its index marks until it is
        /// submitted, so the coverage cannot change in between.
        marking: Arc<parking_lot::RwLock<Coverage>>,
        /// Whether a transaction has ever held expiry back.
        has_held_expiry: Arc<AtomicBool>,
    },
    /// A node of a cluster.
    Node(Arc<dyn Node>),
}

/// A short-lived reference to the database.
#[derive(Debug)]
pub enum DbRef<'a> {
    /// The database of a standalone server.
    Local(&'a Db),
    /// The current database of a cluster node.
    Node(Db),
}

impl Deref for DbRef<'_> {
    type Target = Db;

    #[inline]
    fn deref(&self) -> &Db {
        match self {
            Self::Local(db) => db,
            Self::Node(db) => db,
        }
    }
}

/// A namespace together with a caller's permissions in it.
#[derive(Clone, Debug)]
pub struct ScopedNamespace {
    /// The engine's handle. Access through it is not checked against `scope`.
    pub namespace: Namespace,
    /// The caller's permissions.
    pub scope: Scope,
}

impl ScopedNamespace {
    /// The ID of the namespace.
    #[inline]
    pub fn id(&self) -> u32 {
        self.namespace.id().0
    }

    /// The name of the namespace.
    #[inline]
    pub fn name(&self) -> &str {
        self.namespace.name()
    }

    /// Whether this is a system namespace.
    #[inline]
    pub fn is_system(&self) -> bool {
        is_system(self.name())
    }

    /// Whether the caller lacks `read` or `write` on some keys of the namespace.
    #[inline]
    pub fn is_limited(&self) -> bool {
        !self.scope.has_all_keys()
    }

    /// Checks that the caller has `right` on `key`.
    ///
    /// # Errors
    /// Permission denied.
    #[inline]
    pub fn need(&self, right: Right, key: &[u8]) -> Result<()> {
        self.scope.need(right, key)
    }
}

impl Backend {
    #[inline]
    pub(crate) fn db(&self) -> DbRef<'_> {
        match self {
            Self::Local { db, .. } => DbRef::Local(db),
            Self::Node(node) => DbRef::Node(node.db()),
        }
    }

    /// The cluster node. `None` on a standalone server.
    #[inline]
    pub fn node(&self) -> Option<&Arc<dyn Node>> {
        match self {
            Self::Local { .. } => None,
            Self::Node(node) => Some(node),
        }
    }

    /// Looks up a namespace in the current database.
    #[inline]
    pub fn namespace(&self, name: &str) -> Result<Namespace> {
        self.namespace_in(&self.db(), name)
    }

    pub(crate) fn namespace_in(&self, db: &DbRef<'_>, name: &str) -> Result<Namespace> {
        match (db, self) {
            (DbRef::Local(_), Self::Local { default, .. }) if name == DEFAULT_NAMESPACE => {
                Ok(default.clone())
            }
            (DbRef::Local(db), _) => Ok(db.namespace(name)?),
            (DbRef::Node(db), _) => db.namespace(name).map_err(read_error),
        }
    }

    /// Looks up a namespace for a write. If it is missing on this node, catches up first, because it may be new.
    pub async fn namespace_to_write(&self, name: &str) -> Result<Namespace> {
        match (self.namespace(name), self) {
            (Err(error), Self::Node(node)) if error.code == Code::NamespaceNotFound => {
                node.read_barrier(ReadLevel::Linearizable).await?;
                self.namespace(name)
            }
            (found, _) => found,
        }
    }

    /// Resolves a namespace handle against the current database, which a Raft snapshot may have replaced.
    pub fn resolve_namespace(&self, namespace: &Namespace) -> Result<(DbRef<'_>, Namespace)> {
        match self {
            Self::Local { db, .. } => Ok((DbRef::Local(db), namespace.clone())),
            Self::Node(node) => {
                let db = node.db();
                let namespace = db.namespace(namespace.name()).map_err(read_error)?;
                Ok((DbRef::Node(db), namespace))
            }
        }
    }

    /// Reads the published state of a key, or its state at `at_least` if that is later.
    #[inline]
    pub fn get(&self, namespace: &Namespace, key: &[u8], at_least: SeqNo) -> Result<Option<Entry>> {
        if let Self::Local { db, .. } = self {
            return Ok(db.get_entry_at_least(namespace, key, at_least)?);
        }
        let (db, namespace) = self.resolve_namespace(namespace)?;
        db.get_entry(&namespace, key).map_err(read_error)
    }

    /// Like [`Backend::get`], for a part of the value.
    pub(crate) fn get_part(
        &self,
        namespace: &Namespace,
        key: &[u8],
        at_least: SeqNo,
        select: SelectPart<'_>,
    ) -> Result<Option<EntryPart>> {
        if let Self::Local { db, .. } = self {
            return Ok(db.get_part(namespace, key, at_least, select)?);
        }
        let (db, namespace) = self.resolve_namespace(namespace)?;
        let part = db.get_part(&namespace, key, SeqNo::ZERO, select);
        part.map_err(read_error)
    }

    /// Scans the newest versions of keys, published or not.
    pub(crate) fn scan_newest(&self, namespace: &Namespace, options: ScanOptions) -> Result<Scan> {
        if let Self::Local { db, .. } = self {
            return Ok(db.scan_newest(namespace, options)?);
        }
        let (db, namespace) = self.resolve_namespace(namespace)?;
        db.scan(&namespace, options).map_err(read_error)
    }

    /// Whether the local state can lack acknowledged writes.
    #[inline]
    pub(crate) fn needs_read_barrier(&self) -> bool {
        matches!(self, Self::Node(_))
    }

    /// Waits for a read barrier, unless `stale`, and until the log is applied up to `at_least`.
    pub async fn read_barrier(&self, stale: bool, at_least: Option<u64>) -> Result<()> {
        let Self::Node(node) = self else {
            return Ok(());
        };
        let level = if stale {
            ReadLevel::Stale
        } else {
            ReadLevel::Linearizable
        };
        node.read_barrier(level).await?;
        if let Some(index) = at_least {
            node.wait_applied(index).await?;
        }
        Ok(())
    }

    /// The error for a read that finds the database closed. `None` on a standalone server, which closes its database
    /// only at shutdown.
    pub(crate) fn closed_error(&self) -> Option<Error> {
        self.node()
            .map(|_| read_error(firn_engine::Error::Closed("replaced")))
    }

    /// Whether the log entry at `index` is applied.
    pub(crate) fn has_applied(&self, index: u64) -> bool {
        self.node().is_none_or(|node| node.is_applied(index))
    }

    /// Whether this server orders the writes, and so runs the background tasks that write.
    #[inline]
    pub fn is_leader(&self) -> bool {
        self.node().is_none_or(|node| node.is_leader())
    }

    /// Whether this is a cluster node whose process has just resumed from a pause.
    #[inline]
    pub fn is_thawing(&self) -> bool {
        self.node().is_some_and(|node| node.is_thawing())
    }

    /// After a pause of the process, waits until the front ends have had time to drop the requests of clients that
    /// left.
    pub async fn wait_thawed(&self) {
        while self.is_thawing() {
            tokio::time::sleep(THAW_POLL_INTERVAL).await;
        }
    }

    /// On a standalone server, measures how long the WAL has been waiting for the disk. Call this once in each
    /// `interval`.
    pub(crate) fn measure_stall(&self, interval: Duration) {
        if let Self::Local { db, stalled_ms, .. } = self {
            // Grow by at most two intervals per call. If this call is late, the process was paused, which is not the
            // disk's fault.
            let stalled_for = db.stalled_for().min(self.stalled_for() + interval * 2);
            stalled_ms.store(stalled_for.as_millis() as u64, Ordering::Relaxed);
        }
    }

    /// How long the WAL had been waiting for the disk when that was last measured. Zero on a node, which watches its
    /// disk itself.
    #[inline]
    pub fn stalled_for(&self) -> Duration {
        match self {
            Self::Local { stalled_ms, .. } => {
                Duration::from_millis(stalled_ms.load(Ordering::Relaxed))
            }
            Self::Node(_) => Duration::ZERO,
        }
    }

    /// This node, if another node is the leader and accepts forwarded requests.
    #[inline]
    pub fn follower(&self) -> Option<&Arc<dyn Node>> {
        self.node().filter(|node| node.can_forward())
    }

    /// Waits for the read barrier that a scan requires.
    pub async fn scan_barrier(&self, consistency: Consistency) -> Result<()> {
        self.read_barrier(consistency == Consistency::Stale, None)
            .await
    }
}

/// Looks up a namespace. `None` means that it does not exist, never that the lookup failed.
pub fn find_namespace(db: &Db, name: &str) -> Result<Option<Namespace>> {
    match db.namespace(name) {
        Ok(namespace) => Ok(Some(namespace)),
        Err(firn_engine::Error::NamespaceNotFound(_)) => Ok(None),
        Err(error) => Err(read_error(error)),
    }
}

/// Converts a read error on a cluster node. The database is briefly closed while a Raft snapshot replaces it.
pub fn read_error(error: firn_engine::Error) -> Error {
    match error {
        firn_engine::Error::Closed(_) => Error {
            retry_after_ms: Some(RETRY_SOON_MS),
            ..Error::new(Code::NoLeader, "the node's state is being replaced")
        },
        error => error.into(),
    }
}

impl From<ReplicaError> for Error {
    fn from(error: ReplicaError) -> Self {
        let detail = error.to_string();
        let later = |code, detail: String| Self {
            retry_after_ms: Some(RETRY_LATER_MS),
            ..Self::new(code, detail)
        };
        match error {
            ReplicaError::InvalidArgument(_) => Self::invalid(detail),
            ReplicaError::NotLeader { .. } | ReplicaError::NoQuorum | ReplicaError::SlowDisk(_) => {
                later(Code::NoLeader, detail)
            }
            ReplicaError::Unknown(_) => Self::new(Code::OutcomeUnknown, detail),
            ReplicaError::Overloaded => Self::overloaded(detail, RETRY_SOON_MS),
            ReplicaError::DiskFull => Self::new(Code::DiskFull, detail),
            ReplicaError::Engine(error) => read_error(error),
            ReplicaError::Failed(_) => later(Code::NoLeader, detail),
            ReplicaError::Closed => Self::shutting_down(),
            ReplicaError::Io(_) => Self::new(Code::IoError, detail),
            _ => Self::new(Code::Internal, detail),
        }
    }
}

/// Converts the outcome of a replicated batch to the result of a local write.
pub fn commit_of(outcome: Outcome) -> Result<Commit> {
    match outcome {
        Outcome::WrongShard => Err(Error::wrong_shard()),
        Outcome::Locked => Err(Error::key_locked()),
        Outcome::Written { first, last } => Ok(Commit { first, last }),
        Outcome::ConditionFailed { index, actual } => Err(Error {
            version: actual.map(|version| version.0),
            index: Some(index),
            ..Error::new(Code::ConditionFailed, "a condition failed")
        }),
        Outcome::NamespaceNotFound => Err(Error::new(
            Code::NamespaceNotFound,
            "the namespace was dropped",
        )),
        other => Err(Error::new(
            Code::Internal,
            format!("unexpected outcome of a batch: {other:?}"),
        )),
    }
}

wire_enum!(Consistency { 0 => Linearizable {}, 1 => Lease {}, 2 => Stale {} });
