//! [`Store`]: reads and writes of one database or one cluster, with permissions and the limits of requests.
//!
//! **Threads.** The engine is synchronous and the front ends are async. No runtime worker may wait for the disk:
//!
//! * *Writes* are encoded and appended to a buffer on the worker, and acknowledged by a callback from the log thread.
//!   Under backpressure the task waits in a queue (`backpressure`). Batches above `INLINE_WRITE_BYTES` are encoded on
//!   the blocking pool. Batches with a client's conditions are submitted there too, because the engine syncs the log if
//!   one fails.
//! * *Point reads* and commands are tried on the worker, and run again on the blocking pool if a read would wait
//!   ([`cold`](crate::backend::cold)). A read from memory takes about 1 µs, far less than a thread switch.
//! * *Everything else* (scans, multi-gets, administration) runs on the blocking pool. A scan runs one chunk at a time,
//!   so that a slow reader holds no thread.
//!
//! The blocking pool is [`Parts::exec`]. Tests may supply an executor that runs one step at a time.

pub(crate) mod namespaces;
pub mod overdue;
pub mod read;
pub mod recent_users;
pub mod system;
mod traffic;
pub mod users;
pub mod write;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::Limits;
use firn_common::task_report::TaskReporter;
use firn_engine::{Db, Durability};
use firn_io::clock::Clock;
use firn_io::exec::Executor;
use firn_io::fs::Fs;
use firn_io::lead::Lead;
use firn_io::read_gate::ReadGate;
use firn_io::rng::Entropy;
use firn_replica::index_marks::Coverage;

use crate::access::{Access, DEFAULT_USER, Settings};
use crate::agreement::{ACCESS_CONTROL, NodeSettings, PASSWORD_FILE, USERS_FILE};
use crate::backend::write::INLINE_WRITE_BYTES;
use crate::backend::{Backend, DbRef, Node};
use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::expiry::{Expiry, checked_expiry};
use crate::limits::Watches;
use crate::pool::{Pool, WorkKind};
use crate::restrictions::Restrictions;
use crate::traffic::Traffic;
use crate::txn::executor::{Executor as TxnExecutor, WAKEUP_TASK};
use crate::watch::index::{DISPATCH_TASK, WatchIndex};
use crate::watch::memory::WatchMemory;

/// Jobs on the blocking pool may together be reading at most `limits.inflight_bytes / READ_GATE_DIVISOR` bytes of large
/// values.
const READ_GATE_DIVISOR: u64 = 2;

/// The dependencies and settings of a service.
#[derive(Clone, Debug)]
pub struct Parts {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The file system that checkpoints are made on.
    pub fs: Arc<dyn Fs>,
    /// The blocking pool. It needs a thread per job, because one job may wait for another.
    pub exec: Arc<dyn Executor>,
    /// The limits of requests.
    pub limits: Limits,
    /// The default durability of writes.
    pub durability: Durability,
    /// How long a write may be stalled by backpressure.
    pub write_delay: Duration,
    /// The directory of checkpoints.
    pub checkpoint_dir: PathBuf,
    /// The access control settings.
    pub access: Settings,
    /// The source of random numbers.
    pub entropy: Arc<dyn Entropy>,
}

/// One database or one cluster node, with the limits, users and threads of its server.
#[derive(derive_more::Debug)]
#[debug("Store({parts:?})")]
pub struct Store {
    /// The data.
    pub backend: Backend,
    /// The dependencies and settings.
    pub parts: Parts,
    budget: Budget,
    pool: Pool,
    executor: Arc<TxnExecutor>,
    restrictions: Arc<Restrictions>,
    settings: OnceLock<NodeSettings>,
    /// Which keys and callers cause load and trouble.
    pub traffic: Traffic,
    /// Limits the open watches.
    pub watches: Watches,
    /// Finds the watches that a change concerns.
    pub watch_index: WatchIndex,
    /// The watches' part of the budget.
    pub watch_memory: WatchMemory,
    access: Access,
}

impl Store {
    /// The names of the background tasks that the store starts on demand.
    pub const TASKS: [&str; 2] = [WAKEUP_TASK, DISPATCH_TASK];

    /// Creates the store of a standalone server.
    pub fn standalone(db: Db, parts: Parts) -> Arc<Self> {
        let coverage = Coverage::load(&db).unwrap_or_else(|_| Coverage::everything(&db));
        let backend = Backend::Local {
            default: db.default_namespace(),
            db,
            last_sync: Arc::default(),
            stalled_ms: Arc::default(),
            marking: Arc::new(coverage.into()),
            has_held_expiry: Arc::default(),
        };
        Self::new(backend, parts)
    }

    /// Creates the store of a cluster node.
    pub fn on_node(node: Arc<dyn Node>, parts: Parts) -> Arc<Self> {
        Self::new(Backend::Node(node), parts)
    }

    fn new(backend: Backend, parts: Parts) -> Arc<Self> {
        let gate_bytes = parts.limits.inflight_bytes / READ_GATE_DIVISOR;
        let gate = ReadGate::new(usize::try_from(gate_bytes).unwrap_or(usize::MAX));
        let pool = Pool::new(Arc::clone(&parts.exec), gate);
        let clock = Arc::clone(&parts.clock);
        let executor = TxnExecutor::new(backend.clone(), pool.clone(), clock, parts.write_delay);
        let budget = Budget::with_memory(&parts.limits, backend.db().stats().memory.budget);
        Arc::new(Self {
            backend,
            watch_memory: WatchMemory::new(&budget),
            budget,
            pool,
            executor: Arc::new(executor),
            restrictions: Arc::default(),
            settings: OnceLock::new(),
            traffic: Traffic::default(),
            watches: Watches::new(parts.limits.watches),
            watch_index: WatchIndex::default(),
            access: Access::new(parts.access.clone()),
            parts,
        })
    }

    /// Receives the status of the store's background tasks.
    #[inline]
    pub fn tasks(&self) -> &TaskReporter {
        &self.pool.tasks
    }

    /// The database, for code that starts, monitors and stops the server. On a cluster node it can be replaced at any
    /// time, so do not keep it. It bypasses permission checks, so requests must not use it unchecked.
    #[inline]
    pub fn engine(&self) -> DbRef<'_> {
        self.backend.db()
    }

    /// A version that is at least that of every acknowledged `sync` write, and that the changefeed has reached or will
    /// reach shortly.
    pub fn durable_version(&self) -> u64 {
        let published = self.engine().last_seqno().0;
        match &self.backend {
            Backend::Local { last_sync, .. } => published.min(last_sync.load(Ordering::Acquire)),
            Backend::Node(_) => published,
        }
    }

    /// Whether the server is a node of a cluster.
    #[inline]
    pub fn is_node(&self) -> bool {
        self.backend.node().is_some()
    }

    /// Whether the server is a node of a sharded store.
    ///
    /// A lagging node may learn that the store is sharded only during a read barrier, so a read must call this after
    /// its barrier.
    #[inline]
    pub fn is_sharded(&self) -> bool {
        let node = self.backend.node();
        node.is_some_and(|node| node.fence().is_sharded())
    }

    /// Corrects the error of a read from a closed database. Unless the server is shutting down, the store is replacing
    /// its database, and the client may retry.
    pub fn explain_closed(&self, error: Error) -> Error {
        match error.code {
            Code::ShuttingDown if !self.is_draining() => {
                self.backend.closed_error().unwrap_or(error)
            }
            _ => error,
        }
    }

    /// What this node is forbidden to do, for example because it does not belong to its store.
    #[inline]
    pub fn restrictions(&self) -> &Arc<Restrictions> {
        &self.restrictions
    }

    /// Sets the settings that this node reports to others. Only the first call has an effect.
    #[inline]
    pub fn set_node_settings(&self, settings: NodeSettings) {
        let _ = self.settings.set(settings);
    }

    /// Whether this node lacks the login setting `setting`, and as a result accepts clients that a node with the
    /// setting would reject.
    pub fn admits_more_without(&self, setting: &str) -> bool {
        let settings = self.node_settings();
        let is_open = !settings.has(ACCESS_CONTROL) && !settings.has_stored_users;
        // A users file replaces all stored users, and a password file the stored user `default`.
        let uses_replaced_users = match setting {
            USERS_FILE => settings.has_stored_users,
            PASSWORD_FILE => settings.has_stored_users && self.access().has_user(DEFAULT_USER),
            _ => false,
        };
        !settings.has(setting) && (is_open || uses_replaced_users)
    }

    /// The settings on which this node must agree with the others, with the users that are in effect now.
    pub fn node_settings(&self) -> NodeSettings {
        let mut settings = self.settings.get().cloned().unwrap_or_default();
        let directory = self.access().directory();
        let users = &directory.user_set;
        if self.access().is_from_file() {
            settings.set_hidden(USERS_FILE, serde_json::to_string(users).ok().as_deref());
        } else {
            settings.has_stored_users = directory.has_own_users;
        }
        settings
    }

    /// The authentication state.
    #[inline]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Whether this node has applied any of its cluster's log. Always `true` on a standalone server.
    #[inline]
    pub fn has_state(&self) -> bool {
        let node = self.backend.node();
        node.is_none_or(|node| node.status().applied.is_some())
    }

    /// The limits of requests.
    #[inline]
    pub fn limits(&self) -> &Limits {
        &self.parts.limits
    }

    /// The durability of a write that requests none.
    #[inline]
    pub fn default_durability(&self) -> Durability {
        self.effective_durability(self.parts.durability)
    }

    /// The effective durability of a write, given the `requested` one. A cluster always syncs a write on a quorum
    /// before it acknowledges it.
    #[inline]
    pub fn effective_durability(&self, requested: Durability) -> Durability {
        match &self.backend {
            Backend::Local { .. } => requested,
            Backend::Node(_) => Durability::Sync,
        }
    }

    /// A random number.
    #[inline]
    pub fn random(&self) -> u64 {
        self.parts.entropy.next_u64()
    }

    /// The transaction executor.
    #[inline]
    pub fn executor(&self) -> &Arc<TxnExecutor> {
        &self.executor
    }

    /// The blocking pool.
    #[inline]
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// The machine's clock. Expiry goes by [`Store::time_ms`] instead.
    pub fn clock(&self) -> &dyn Clock {
        &*self.parts.clock
    }

    /// An owned handle to the clock.
    pub fn shared_clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.parts.clock)
    }

    /// The time from which TTLs count, in Unix milliseconds: the cluster time, or that of a standalone server.
    #[inline]
    pub fn time_ms(&self) -> u64 {
        match &self.backend {
            Backend::Local { db, .. } => db.clock().unix_ms(),
            Backend::Node(node) => node.time_ms(),
        }
    }

    /// Like [`Store::time_ms`], in microseconds.
    #[inline]
    pub fn time_micros(&self) -> u64 {
        match &self.backend {
            Backend::Local { db, .. } => db.clock().unix_micros(),
            Backend::Node(node) => node.time_micros(),
        }
    }

    /// How far [`Store::time_ms`] is ahead of the wall clock.
    #[inline]
    pub fn lead(&self) -> Lead {
        match &self.backend {
            Backend::Local { db, .. } => Lead::of(db.clock()),
            Backend::Node(node) => node.lead(),
        }
    }

    /// Like [`Store::lead`], but quicker, for a caller that has just read the time `now_ms`.
    #[inline]
    pub fn lead_at(&self, now_ms: u64) -> Lead {
        match &self.backend {
            Backend::Local { db, .. } => db.clock().lead().at(now_ms),
            Backend::Node(node) => node.lead().at(now_ms),
        }
    }

    /// The lead in milliseconds, for a caller that has just read the time.
    #[inline]
    pub fn lead_ms(&self) -> u64 {
        self.lead_at(0).ms()
    }

    /// Converts an expiry that a client has given to the store's time.
    #[inline]
    pub fn accept_expiry(&self, expiry: Expiry) -> Expiry {
        match expiry.ttl_ms {
            Some(_) => expiry,
            None => Expiry::at(self.lead().to_store(expiry.at_ms)),
        }
    }

    /// Converts a stored expiry time to the wall clock's time, for a client.
    #[inline]
    pub fn show_expiry(&self, expires_at_ms: Option<u64>) -> Option<u64> {
        expires_at_ms.map(|at_ms| self.lead().to_wall(at_ms))
    }

    /// The current version, which `WATCH` records for an absent key. `None` while the cluster's format version allows a
    /// leader of an older release, which would not understand it.
    #[inline]
    pub fn version_for_watch(&self) -> Option<firn_engine::SeqNo> {
        let db = self.engine();
        let is_understood = !self.is_node() || db.format_level() >= firn_engine::formats::OBSERVED;
        is_understood.then(|| db.last_seqno())
    }

    /// Like [`Store::time_ms`], but `None` until a cluster node has learned the time after its start.
    pub fn known_time_ms(&self) -> Option<u64> {
        match &self.backend {
            Backend::Local { db, .. } => Some(db.clock().unix_ms()),
            Backend::Node(node) => node.known_time_ms(),
        }
    }

    /// Converts a TTL to an expiry.
    ///
    /// # Errors
    /// If it is zero or ends beyond the year 9999.
    pub fn expiry_of(&self, ttl: Duration) -> Result<Expiry> {
        if ttl.is_zero() {
            return Err(Error::invalid("ttl must be more than 0"));
        }
        let ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let expiry = Expiry::after(ms, self.time_ms());
        checked_expiry(expiry.at_ms).map(|_| expiry)
    }

    /// Begins shutdown. The server is no longer ready, but still serves requests that arrive.
    #[inline]
    pub fn begin_drain(&self) {
        self.pool.begin_drain();
    }

    /// Whether the server is shutting down.
    #[inline]
    pub fn is_draining(&self) -> bool {
        self.pool.is_draining()
    }

    /// Resolves when shutdown begins. Tasks that wait for events must end then.
    pub async fn draining(&self) {
        self.pool.draining().await;
    }

    /// The memory budget.
    #[inline]
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// The limit on large values that are read at once. All work on the blocking pool must run inside its scope.
    #[inline]
    pub fn read_gate(&self) -> &ReadGate {
        &self.pool.gate
    }

    /// The number of writes that backpressure has delayed in the service, and their total delay in microseconds.
    #[inline]
    pub fn stalls(&self) -> (u64, u64) {
        self.executor.backpressure.stalls()
    }

    /// On a standalone server, measures how long the WAL has been waiting for the disk, and counts a wait of `interval`
    /// or more as a write stall. Call this once in each `interval`.
    pub fn measure_stall(&self, interval: Duration) {
        let was_stalled = self.backend.stalled_for() >= interval;
        self.backend.measure_stall(interval);
        if self.backend.stalled_for() >= interval {
            let backpressure = &self.executor.backpressure;
            backpressure.record_stall(!was_stalled, interval);
        }
    }

    /// Runs the fallible `work` of a request in the [work queue](Pool::queue).
    ///
    /// # Errors
    /// Those of `work` and of the queue.
    pub async fn queue<T: Send + 'static>(
        &self,
        kind: WorkKind,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.pool.queue(kind, work).await?
    }

    /// Runs the server's own `work` on the blocking pool, outside the work queue.
    ///
    /// # Errors
    /// An error of `work`, or the server is shutting down.
    pub async fn blocking<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T> + Send + 'static,
    {
        self.pool.run_boxed(Box::new(work)).await?
    }

    /// Runs infallible `work` on the blocking pool. Returns `None` if it panicked or the server is shutting down.
    pub async fn run_blocking<T, F>(&self, work: F) -> Option<T>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.pool.run_boxed(Box::new(work)).await.ok()
    }

    /// Runs `work` inline if it handles at most [`INLINE_WRITE_BYTES`], and in the work queue otherwise.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn inline_or_blocking<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if bytes <= INLINE_WRITE_BYTES {
            return work();
        }
        self.queue(WorkKind::Write, work).await
    }
}

#[cfg(test)]
mod tests;
