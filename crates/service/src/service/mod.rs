//! [`Core`] is the state that all callers share. [`Service`] binds it to one caller, and its methods are the requests.
//!
//! For anything else, callers name the component: `core.store().limits()`. A component that checks permissions takes
//! the caller as an argument.

mod members;
mod other_nodes;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use firn_common::BoxFuture;
pub use firn_engine::DEFAULT_NAMESPACE;
use firn_engine::{Db, Stats};
use firn_kv::Kv;
use firn_redis::Redis;
use firn_shard::Shards;
use firn_store::Store;
use firn_store::access::Caller;
use firn_store::access::rate_limit::{BucketState, Client, RateLimit};
pub use firn_store::backend::Consistency;
use firn_store::backend::Node;
use firn_store::backend::cold::try_read;
pub use firn_store::backend::write::{INLINE_WRITE_BYTES, durability_name};
use firn_store::error::Result;
use firn_store::pool::WorkKind;
pub use firn_store::store::Parts;
use tokio::sync::Semaphore;

use crate::command::blocking::Waiters;
use crate::command::coordinator::Coordinator;
use crate::command::coordinator::absences::{BeginWatchCall, CheckAbsencesCall};
use crate::command::coordinator::moved_watches::TraceKeysCall;
use crate::command::counts::{CountCall, KeyCounter, KeyspaceCall};
use crate::command::forward::Forwarder;
use crate::command::publish::{PublishCall, Publisher};
use crate::command::router::CommandRouter;
use crate::command::router::remote::CommandCall;
use crate::command::router::scripts::ScriptsCall;
use crate::command::router::search::{PhaseCall, SearchCall};
use crate::compactions::Compactions;
use crate::namespaces::Namespaces;
use crate::precedence::{Precedence, ReserveCall};
use crate::range_scan::RangeReader;
use crate::range_scan::snapshots::SnapshotCall;
use crate::service::members::MembersCall;
use crate::temp_checkpoints::TempCheckpoints;
use crate::traffic_counts::TrafficCall;
use crate::watched::{Watched, WatchedCall};

/// The service without a caller: its components, but no requests. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Core({:?})", self.store().parts)]
pub struct Core {
    pub(crate) inner: Arc<Inner>,
}

/// The service bound to one caller and its permissions. Cheap to clone.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct Service {
    #[deref]
    core: Core,
    pub(crate) caller: Caller,
}

/// The components of the service. Each holds only components that precede it here.
pub(crate) struct Inner {
    store: Arc<Store>,
    redis: Arc<Redis>,
    shards: Arc<Shards>,
    pub(crate) namespaces: Arc<Namespaces>,
    pub(crate) range_reader: Arc<RangeReader>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) key_counter: Arc<KeyCounter>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) command_router: Arc<CommandRouter>,
    pub(crate) waiters: Arc<Waiters>,
    precedence: Arc<Precedence>,
    pub(crate) watched: Arc<Watched>,
    /// Its references count the groups whose calls share no work.
    pub(crate) busy_groups: Arc<()>,
    /// One permit for each put of this node's clients that may wait for its key.
    pub(crate) waiting_puts: Semaphore,
    /// `None` if there is no rate limit.
    rate: Option<RateLimit>,
    /// The server reports that it is not ready, so that traffic moves elsewhere, but still serves requests.
    is_leaving: AtomicBool,
    is_stuck: AtomicBool,
    pub(crate) verify_problems: AtomicU64,
    pub(crate) temp_checkpoints: TempCheckpoints,
    pub(crate) compactions: Compactions,
    pub(crate) checkpoint_hook: OnceLock<CheckpointHook>,
    pub(crate) admin_handler: OnceLock<AdminHandler>,
}

impl Inner {
    /// Serves the calls between shards that concern snapshots, Redis commands and members.
    fn register_calls(self: &Arc<Self>) {
        let rpc = &self.shards.rpc;
        rpc.register::<MembersCall>(self);
        rpc.register::<SnapshotCall>(&self.range_reader.snapshots);
        rpc.register::<PublishCall>(&self.publisher);
        rpc.register::<ReserveCall>(&self.precedence);
        rpc.register::<WatchedCall>(&self.watched);
        rpc.register::<TrafficCall>(&self.store);
        rpc.register::<CountCall>(&self.key_counter);
        rpc.register::<KeyspaceCall>(&self.key_counter);
        rpc.register::<BeginWatchCall>(&self.coordinator);
        rpc.register::<CheckAbsencesCall>(&self.coordinator);
        rpc.register::<TraceKeysCall>(&self.coordinator);
        rpc.register::<CommandCall>(&self.command_router);
        rpc.register::<SearchCall>(&self.command_router);
        rpc.register::<PhaseCall>(&self.command_router);
        rpc.register::<ScriptsCall>(&self.command_router);
    }
}

/// Answers another member's call for a change of the cluster. `None` if it does not know the call.
pub(crate) type AdminHandler =
    Box<dyn for<'a> Fn(&'a Core, &'a [u8]) -> BoxFuture<'a, Option<Vec<u8>>> + Send + Sync>;

/// Runs before a checkpoint, and may block.
pub(crate) type CheckpointHook =
    Arc<dyn Fn(&Core) -> crate::data_time::CheckpointOrigin + Send + Sync>;

impl Core {
    /// The names of the background tasks that the service starts on demand.
    pub const TASKS: [&str; 2] = Store::TASKS;

    /// The names of the background tasks of shards. They report only once the store is sharded.
    pub const SHARD_TASKS: &[&str] = Shards::SHARD_TASKS;

    /// Creates the core of a standalone server.
    pub fn new(db: Db, parts: Parts) -> Self {
        Self::of(Store::standalone(db, parts))
    }

    /// Creates the core of a cluster node.
    pub fn on_node(node: Arc<dyn Node>, parts: Parts) -> Self {
        Self::of(Store::on_node(node, parts))
    }

    fn of(store: Arc<Store>) -> Self {
        let kv = Kv::new(Arc::clone(&store));
        let redis = Redis::new(Arc::clone(&kv));
        let shards = Shards::new(kv, Arc::<Redis>::clone(&redis));
        let namespaces = Namespaces::new(&shards);
        let range_reader = RangeReader::new(&shards);
        let publisher = Publisher::new(&redis, &shards);
        let key_counter = KeyCounter::new(&shards);
        let forwarder = Forwarder::new(&redis);
        let coordinator = Coordinator::new(&redis, &shards, &key_counter);
        let command_router = CommandRouter::new(
            &redis,
            &shards,
            &range_reader,
            &key_counter,
            &forwarder,
            &coordinator,
        );
        let waiters = Waiters::new(&redis, &shards, &command_router);
        if store.is_node() {
            redis.set_namespace_creator(Arc::<Namespaces>::downgrade(&namespaces));
        }
        let inner = Inner {
            precedence: Precedence::new(&shards, &publisher),
            watched: Watched::new(&store),
            busy_groups: Arc::default(),
            waiting_puts: Semaphore::new(
                Semaphore::MAX_PERMITS.min(store.limits().waiters as usize),
            ),
            rate: RateLimit::new(store.limits(), store.shared_clock()),
            store,
            redis,
            shards,
            namespaces,
            range_reader,
            publisher,
            key_counter,
            forwarder,
            coordinator,
            command_router,
            waiters,
            is_leaving: AtomicBool::new(false),
            is_stuck: AtomicBool::new(false),
            verify_problems: AtomicU64::new(0),
            temp_checkpoints: TempCheckpoints::default(),
            compactions: Compactions::default(),
            checkpoint_hook: OnceLock::new(),
            admin_handler: OnceLock::new(),
        };
        let inner = Arc::new(inner);
        inner.register_calls();
        Self { inner }
    }

    /// Orders the transactions of clients that conflict.
    #[inline]
    pub fn precedence(&self) -> &Precedence {
        &self.inner.precedence
    }

    /// Records when the store is watched.
    pub fn watched(&self) -> &Watched {
        &self.inner.watched
    }

    /// This server's own data, with its limits, clocks and users.
    #[inline]
    pub fn store(&self) -> &Arc<Store> {
        &self.inner.store
    }

    /// The Redis commands on that data.
    #[inline]
    pub fn redis(&self) -> &Arc<Redis> {
        &self.inner.redis
    }

    /// The typed values, the counts of keys and the limit on their size.
    #[inline]
    pub fn kv(&self) -> &Arc<Kv> {
        &self.inner.redis.kv
    }

    /// The components of a sharded store.
    #[inline]
    pub fn shards(&self) -> &Arc<Shards> {
        &self.inner.shards
    }

    /// Runs transactions over shards, and reads what `WATCH` records from the owners of the keys.
    pub fn coordinator(&self) -> &Coordinator {
        &self.inner.coordinator
    }

    /// Counts the keys of all shards.
    pub fn key_counter(&self) -> &KeyCounter {
        &self.inner.key_counter
    }

    /// Reaches the front ends of the nodes of other shards.
    pub fn publisher(&self) -> &Publisher {
        &self.inner.publisher
    }

    /// The service for this caller.
    pub fn serve(&self, caller: Caller) -> Service {
        let core = self.clone();
        Service { core, caller }
    }

    /// The engine's stats.
    pub fn engine_stats(&self) -> Stats {
        let mut stats = self.store().engine().stats();
        self.shards().watcher.add_to_stats(&mut stats);
        stats
    }

    /// Marks the server as not ready, without changing how it serves requests.
    pub fn leave(&self) {
        self.inner.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Whether traffic should move to other servers.
    pub fn is_leaving(&self) -> bool {
        self.inner.is_leaving.load(Ordering::Relaxed) || self.store().is_draining()
    }

    /// Records whether a thread that serves RESP connections is stuck.
    pub fn set_stuck(&self, is_stuck: bool) {
        self.inner.is_stuck.store(is_stuck, Ordering::Relaxed);
    }

    /// Whether a thread that serves RESP connections is stuck.
    pub fn is_stuck(&self) -> bool {
        self.inner.is_stuck.load(Ordering::Relaxed)
    }

    /// Counts a request against the rate limit of `client`. Front ends call this once per request. Returns `None` if
    /// there is no limit.
    ///
    /// # Errors
    /// Rate limited, with the time after which it may try again.
    pub fn admit(&self, client: &Client) -> Result<Option<BucketState>> {
        match &self.inner.rate {
            Some(rate) => rate.admit(client).map(Some),
            None => Ok(None),
        }
    }

    /// The number of puts of this node's clients that wait for their keys.
    pub fn waiting_puts(&self) -> u64 {
        let limit = self
            .store()
            .limits()
            .waiters
            .min(Semaphore::MAX_PERMITS as u64);
        limit - self.inner.waiting_puts.available_permits() as u64
    }

    /// The number of clients in the rate limiter's table.
    pub fn rate_clients(&self) -> u64 {
        self.inner.rate.as_ref().map_or(0, RateLimit::clients)
    }

    /// The number of problems that verification requests have found. The engine does not count them as corruptions.
    pub fn verify_problems(&self) -> u64 {
        self.inner.verify_problems.load(Ordering::Relaxed)
    }

    /// Runs `work` inline if it handles at most [`INLINE_WRITE_BYTES`], and on the blocking pool otherwise.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn inline_or_blocking<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if bytes <= INLINE_WRITE_BYTES {
            return work(self);
        }
        let core = self.clone();
        self.store()
            .queue(WorkKind::Write, move || work(&core))
            .await
    }

    /// Like [`Core::inline_or_blocking`], for the first step of a request, which may still be refused as overloaded.
    pub async fn parse<T: Send + 'static>(
        &self,
        bytes: usize,
        parse: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if bytes <= INLINE_WRITE_BYTES {
            return parse(self);
        }
        let core = self.clone();
        self.store()
            .queue(WorkKind::Parse(bytes), move || parse(&core))
            .await
    }

    /// Runs `read` inline if its data is in memory, and on the blocking pool otherwise. It may run twice.
    ///
    /// # Errors
    /// An error of `read`, or the server is shutting down.
    pub async fn read_inline_or_blocking<T: Send + 'static>(
        &self,
        read: impl Fn(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if let Some(result) = try_read(|| read(self)) {
            return result;
        }
        let core = self.clone();
        self.store()
            .queue(WorkKind::Small, move || read(&core))
            .await
    }
}

impl Service {
    /// The caller whose permissions apply.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }
}

#[cfg(test)]
mod tests;
