//! [`Redis`]: the state that the commands of all clients share.

pub mod backlog;
pub mod cursors;
pub mod key_counts;
pub mod keyspace;
pub mod maxmemory;
pub mod parameters;
pub(crate) mod result_quota;
pub mod script_registry;

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use firn_api::code::Code;
use firn_io::exec::Priority;
use firn_replica::transport::BoxFuture;
use firn_store::Store;
use firn_store::access::Caller;
use firn_store::backend::ScopedNamespace;
use firn_store::error::{Error, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::pubsub::message::Subscribers;
use crate::search::dropping::Dropping;
use crate::search::index::Definitions;
use crate::search::pace::Pace;
use crate::state::backlog::Backlog;
use crate::state::cursors::Cursors;
use crate::state::key_counts::KeyCounts;
use crate::state::key_counts::summary::Summaries;
use crate::state::maxmemory::MaxMemory;
use crate::state::parameters::Parameters;
use crate::state::result_quota::ResultQuota;
use crate::state::script_registry::Scripts;
use crate::storage::rank_index::NodeCache;
use crate::syntax::databases::{DATABASES, MAX_DATABASES, database_among};

/// Creates a namespace in a store that may have other shards. `SELECT` and `MOVE` create databases on first use.
pub trait CreateNamespace: Send + Sync {
    /// Returns `false` if the namespace exists.
    fn create<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>>;
}

/// Runs Redis commands on one store.
pub struct Redis {
    /// The data.
    pub store: Arc<Store>,
    /// How far the reclaimer is behind.
    pub backlog: Backlog,
    cursors: Cursors,
    pub(crate) key_counts: KeyCounts,
    pub(crate) key_summaries: Summaries,
    pub(crate) rank_nodes: NodeCache,
    /// The definitions of indexes that were last parsed.
    pub(crate) indexes: Mutex<Arc<Definitions>>,
    /// How far the upkeep of indexes is behind.
    pub index_pace: Pace,
    pub(crate) dropping: Dropping,
    /// How many keys the read-only commands of jobs have found, and not found.
    pub(crate) job_lookups: [AtomicU64; 2],
    /// The number of this server's clients that wait in a blocking command.
    pub(crate) blocked_clients: AtomicUsize,
    database_count: AtomicUsize,
    parameters: Parameters,
    max_memory: MaxMemory,
    pub(crate) result_quota: ResultQuota,
    scripts: Scripts,
    /// Set if the server has a front end for pub/sub.
    pub subscribers: OnceLock<Box<dyn Subscribers>>,
    notify_flags: AtomicU32,
    /// The last result of [`Redis::unique_time_micros`].
    last_time_micros: AtomicU64,
    namespace_creator: OnceLock<Weak<dyn CreateNamespace>>,
    instance_id: OnceLock<String>,
}

impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redis")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

impl Redis {
    /// Creates the state, without scripts or cursors.
    pub fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self {
            backlog: Backlog::default(),
            cursors: Cursors::new(store.budget()),
            key_counts: KeyCounts::new(store.budget()),
            key_summaries: Summaries::default(),
            rank_nodes: NodeCache::default(),
            indexes: Mutex::default(),
            index_pace: Pace::default(),
            dropping: Dropping::default(),
            job_lookups: Default::default(),
            blocked_clients: AtomicUsize::new(0),
            database_count: AtomicUsize::new(DATABASES),
            parameters: Parameters::default(),
            max_memory: MaxMemory::default(),
            result_quota: ResultQuota::default(),
            scripts: Scripts::new(store.budget()),
            subscribers: OnceLock::new(),
            notify_flags: AtomicU32::new(0),
            last_time_micros: AtomicU64::new(0),
            namespace_creator: OnceLock::new(),
            instance_id: OnceLock::new(),
            store,
        })
    }

    /// Sets the ID that all nodes of this node's cluster share. Call it before the node serves clients.
    pub fn set_instance_id(&self, id: String) {
        let _ = self.instance_id.set(id);
    }

    /// The ID of the cluster, or a random one for this run of a single server.
    pub(crate) fn instance_id(&self) -> &str {
        self.instance_id
            .get_or_init(|| format!("{:016x}", self.store.random()))
    }

    /// The time in Unix microseconds. No two calls get the same, because programs name requests by it.
    pub fn unique_time_micros(&self) -> u64 {
        /// If the clock is this far behind the last result, it was set back.
        const MAX_LEAD_MICROS: u64 = 1_000_000;
        let now = self.store.time_micros();
        let next = |last: u64| match last.checked_sub(now) {
            Some(..MAX_LEAD_MICROS) => last + 1,
            _ => now,
        };
        let order = Ordering::Relaxed;
        let last = &self.last_time_micros;
        let (Ok(last) | Err(last)) = last.fetch_update(order, order, |last| Some(next(last)));
        next(last)
    }

    /// Has `creator` create the namespaces that commands need. Only the first call has an effect.
    #[inline]
    pub fn set_namespace_creator(&self, creator: Weak<dyn CreateNamespace>) {
        let _ = self.namespace_creator.set(creator);
    }

    /// Sets the number of databases, which is between 1 and [`MAX_DATABASES`]. Call it before clients are served.
    pub fn set_database_count(&self, count: usize) {
        let count = count.clamp(1, MAX_DATABASES);
        self.database_count.store(count, Ordering::Relaxed);
    }

    /// The number of databases.
    #[inline]
    pub fn database_count(&self) -> usize {
        self.database_count.load(Ordering::Relaxed)
    }

    /// The database whose namespace has this name.
    pub fn database_of(&self, name: &str) -> Option<usize> {
        database_among(name, self.database_count())
    }

    /// The scripts of this server.
    #[inline]
    pub fn scripts(&self) -> &Scripts {
        &self.scripts
    }

    /// The thresholds that `OBJECT ENCODING` uses.
    #[inline]
    pub fn parameters(&self) -> &Parameters {
        &self.parameters
    }

    /// The `maxmemory` limit.
    #[inline]
    pub fn maxmemory(&self) -> &MaxMemory {
        &self.max_memory
    }

    /// Whether the store exceeds `maxmemory`.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.max_memory.bytes().is_some() && self.is_at_maxmemory()
    }

    /// Refuses a write that adds data and is no Redis command, while the store exceeds its configured size limit.
    ///
    /// # Errors
    /// Disk full.
    #[inline]
    pub fn require_room(&self) -> Result<()> {
        if !self.max_memory.is_configured() || !self.is_full() {
            return Ok(());
        }
        let limit = firn_api::size::print(self.max_memory.bytes().unwrap_or(0));
        let detail = format!(
            "the store is larger than limits.store_bytes, which is {limit}: delete data, or raise that setting"
        );
        Err(Error::new(Code::DiskFull, detail))
    }

    #[cold]
    fn is_at_maxmemory(&self) -> bool {
        let max_memory = &self.max_memory;
        let now = self.store.clock().monotonic();
        let is_reached = max_memory.is_reached(now, || self.store.engine().stats());
        if is_reached && max_memory.wants_flush(now) {
            let store = Arc::clone(&self.store);
            let flush = move || {
                if let Err(error) = store.engine().flush() {
                    tracing::debug!(%error, "flush at maxmemory failed");
                }
            };
            self.store
                .parts
                .exec
                .submit(Priority::High, Box::new(flush));
        }
        is_reached
    }

    /// The `SCAN` cursors.
    #[inline]
    pub fn cursors(&self) -> &Cursors {
        &self.cursors
    }

    /// Registers the front end for pub/sub. Only the first registration takes effect.
    pub fn set_subscribers(&self, subscribers: impl Subscribers + 'static) {
        let _ = self.subscribers.set(Box::new(subscribers));
    }

    /// The enabled keyspace notifications, as flags of [`crate::pubsub::event::notify`]. 0 if none is sent.
    #[inline]
    pub fn notify_flags(&self) -> u32 {
        self.notify_flags.load(Ordering::Relaxed)
    }

    /// Sets [`Redis::notify_flags`]. The front end for pub/sub calls this when `notify-keyspace-events` changes.
    pub fn set_notify_flags(&self, flags: u32) {
        self.notify_flags.store(flags, Ordering::Relaxed);
    }

    /// Looks up a namespace and creates it if it is missing. Creating it blocks on the disk.
    ///
    /// # Errors
    /// A write failure, or permission denied if the caller has no permission in the namespace.
    pub fn namespace_or_create(&self, caller: &Caller, name: &str) -> Result<ScopedNamespace> {
        match self.store.scoped_namespace(caller, name) {
            Err(error) if error.code == Code::NamespaceNotFound => {
                let scope = caller.scope(name);
                if scope.is_empty() {
                    scope.need_admin()?;
                }
                if let Some(creator) = self.namespace_creator.get() {
                    let creator = creator.upgrade().ok_or_else(Error::shutting_down)?;
                    Handle::current().block_on(creator.create(name))?;
                } else {
                    self.store.backend.create_namespace_blocking(name)?;
                }
                self.store.scoped_namespace(caller, name)
            }
            found => found,
        }
    }
}
