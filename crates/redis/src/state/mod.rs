//! [`Redis`]: the state that the commands of all clients share.

pub mod cursors;
pub mod parameters;
pub(crate) mod result_quota;
pub mod script_registry;

use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_io::work::waiting;
use firn_kv::Kv;
use firn_kv::txn::lookups::Lookups;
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
use crate::state::cursors::Cursors;
use crate::state::parameters::Parameters;
use crate::state::result_quota::ResultQuota;
use crate::state::script_registry::Scripts;

/// Creates a namespace in a store that may have other shards. `SELECT` and `MOVE` create databases on first use.
pub trait CreateNamespace: Send + Sync {
    /// Returns `false` if the namespace exists.
    fn create<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>>;
}

/// Runs Redis commands on one store.
#[derive(derive_more::Debug)]
#[debug("Redis({store:?})")]
pub struct Redis {
    /// The data.
    pub store: Arc<Store>,
    /// The key/value store on which the commands run.
    pub kv: Arc<Kv>,
    cursors: Cursors,
    /// The definitions of indexes that were last parsed.
    pub(crate) indexes: Mutex<Arc<Definitions>>,
    /// The backpressure of the background indexer.
    pub index_pace: Pace,
    pub(crate) dropping: Dropping,
    /// The key hits and misses of the read-only commands that have run in the executor.
    pub(crate) job_lookups: [AtomicU64; 2],
    /// The number of this server's clients that wait in a blocking command.
    pub(crate) blocked_clients: AtomicUsize,
    parameters: Parameters,
    pub(crate) result_quota: ResultQuota,
    scripts: Scripts,
    /// Set if the server has a front end for pub/sub.
    pub subscribers: OnceLock<Box<dyn Subscribers>>,
    notify_flags: AtomicU32,
    namespace_creator: OnceLock<Weak<dyn CreateNamespace>>,
    instance_id: OnceLock<String>,
}

impl Redis {
    /// Creates the state, without scripts or cursors.
    pub fn new(kv: Arc<Kv>) -> Arc<Self> {
        let store = Arc::clone(&kv.store);
        Arc::new(Self {
            cursors: Cursors::new(store.budget()),
            indexes: Mutex::default(),
            index_pace: Pace::default(),
            dropping: Dropping::default(),
            job_lookups: Default::default(),
            blocked_clients: AtomicUsize::new(0),
            parameters: Parameters::default(),
            result_quota: ResultQuota::default(),
            scripts: Scripts::new(store.budget()),
            subscribers: OnceLock::new(),
            notify_flags: AtomicU32::new(0),
            namespace_creator: OnceLock::new(),
            instance_id: OnceLock::new(),
            store,
            kv,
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

    /// Registers `creator` to create the namespaces that commands need. Only the first call has an effect.
    #[inline]
    pub fn set_namespace_creator(&self, creator: Weak<dyn CreateNamespace>) {
        let _ = self.namespace_creator.set(creator);
    }

    /// The hits and misses of the read-only commands that this server's executor has run, such as those in scripts.
    pub fn job_lookups(&self) -> (u64, u64) {
        let [hits, misses] = &self.job_lookups;
        (hits.load(Ordering::Relaxed), misses.load(Ordering::Relaxed))
    }

    /// Adds a job's hits and misses to [`Redis::job_lookups`].
    pub fn add_job_lookups(&self, lookups: &Lookups) {
        let counters = self.job_lookups.iter();
        for (counter, more) in counters.zip([lookups.hits, lookups.misses]) {
            if more > 0 {
                counter.fetch_add(more, Ordering::Relaxed);
            }
        }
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
                    waiting(|| Handle::current().block_on(creator.create(name)))?;
                } else {
                    self.store.backend.create_namespace_blocking(name)?;
                }
                self.store.scoped_namespace(caller, name)
            }
            found => found,
        }
    }
}
