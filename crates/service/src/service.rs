//! [`Core`]: what all callers share. [`Service`]: the core as one caller may use it; requests are its methods.
//!
//! **Threads.** The engine is synchronous, the doors are not, and no worker of the runtime may wait for a disk:
//!
//! * *Writes* are submitted on the worker (encoding and an append to a buffer) and acknowledged by a call-back
//!   from the log's thread. When the engine asks for a slower pace, the worker is given back and the write is
//!   submitted again after the delay (`txn`). Batches above [`INLINE_WRITE_BYTES`] are encoded on a blocking
//!   thread; so are those with conditions, which the engine may have to read from disk, and whose failure it may
//!   have to sync the log for.
//! * *Point reads* run on the worker while they are cheap, and on a blocking thread when the recent ones were
//!   not: a read from memory costs a microsecond, which a hop between threads would multiply; a read from disk
//!   costs a hundred (`ReadCost`).
//! * *Everything else* (scans, multi-gets, administration) runs on blocking threads, a scan one chunk at a time,
//!   so that a slow reader holds no thread.
//!
//! Blocking threads are those of [`Parts::exec`]: in tests they may be one that takes one step at a time.

use std::fmt;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::limits::Limits;
use firn_engine::{Db, Durability, Stats};
use firn_io::clock::Clock;
use firn_io::exec::{Executor, Priority};
use firn_io::fs::Fs;
use firn_io::rng::Entropy;
use firn_replica::transport::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch::Sender;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::access::rate::{Allowance, Client, Rate};
use crate::access::{Access, Caller, Scope, Settings};
use crate::ceiling::Ceiling;
use crate::copies::Copies;
use crate::cursors::Cursors;
use crate::encodings::Encodings;
use crate::error::{Error, Result};
use crate::limits::Watches;
use crate::message::Message;
use crate::once::Slots;
use crate::scripts::Scripts;
use crate::store::{DbRef, Node, Place, Store, is_hidden};
use crate::waiters::Waiters;

pub use crate::store::Consistency;
pub use firn_engine::DEFAULT_NAMESPACE;

/// Batches up to this many bytes are encoded on the worker.
pub const INLINE_WRITE_BYTES: usize = 128 << 10;
/// Replies from this size on are counted among the bytes in flight.
const COUNTED_REPLY_BYTES: usize = 64 << 10;
/// Point reads stay on the worker while they take no longer than this on average.
const INLINE_READ: Duration = Duration::from_micros(30);

/// The name of a durability, as doors spell it.
pub fn durability_name(durability: Durability) -> &'static str {
    match durability {
        Durability::Sync => "sync",
        Durability::Buffered => "buffered",
    }
}

/// What a service is made of.
#[derive(Debug)]
pub struct Parts {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The file system that checkpoints are made on.
    pub fs: Arc<dyn Fs>,
    /// Runs what may wait for a disk. It needs a thread for each: one may wait for another.
    pub exec: Arc<dyn Executor>,
    /// The limits of requests.
    pub limits: Limits,
    /// What a write gets that does not ask.
    pub durability: Durability,
    /// How long a write may wait for the disk to catch up.
    pub write_delay: Duration,
    /// Where checkpoints go.
    pub checkpoint_dir: PathBuf,
    /// Who may use the server.
    pub access: Settings,
    /// Chance.
    pub entropy: Arc<dyn Entropy>,
}

/// The service without a caller: limits, clocks, figures, but no data. Cheap to clone.
#[derive(Clone)]
pub struct Core {
    pub(crate) inner: Arc<Inner>,
}

/// The service as one caller may use it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Service {
    core: Core,
    caller: Caller,
}

/// Is given messages.
pub(crate) type Listener = Box<dyn Fn(Message<'_>) + Send + Sync>;

pub(crate) struct Inner {
    pub(crate) store: Store,
    pub(crate) parts: Parts,
    read_cost: ReadCost,
    inflight: Arc<Semaphore>,
    /// `None`: clients may send as many requests as they like.
    rate: Option<Rate>,
    /// Writes that were told to wait, and for how many microseconds together they did.
    stalls: AtomicU64,
    stall_micros: AtomicU64,
    /// Others shall be sent the requests; those that come are served as before.
    is_leaving: AtomicBool,
    is_stuck: AtomicBool,
    draining: Sender<bool>,
    pub(crate) locks: crate::locks::Locks,
    cursors: Cursors,
    waiters: Waiters,
    encodings: Encodings,
    ceiling: Ceiling,
    scripts: Scripts,
    pub(crate) slots: Slots,
    /// Takes messages that clients of other nodes publish.
    pub(crate) listener: OnceLock<Listener>,
    pub(crate) watches: Watches,
    access: Access,
    pub(crate) copies: Copies,
}

impl fmt::Debug for Core {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Core")
            .field("parts", &self.inner.parts)
            .finish_non_exhaustive()
    }
}

impl Deref for Service {
    type Target = Core;

    #[inline]
    fn deref(&self) -> &Core {
        &self.core
    }
}

impl Core {
    /// The core of a server with this database.
    pub fn new(db: Db, parts: Parts) -> Self {
        let default = db.default_namespace();
        Self::of(Store::Own { db, default }, parts)
    }

    /// The core of a server that is a node of a cluster.
    pub fn on_node(node: Arc<dyn Node>, parts: Parts) -> Self {
        Self::of(Store::Node(node), parts)
    }

    /// From now on this node, when it leads, does the calls of the others with `answer`. They run where this is
    /// called, not on the thread of consensus.
    pub(crate) fn take_calls<F>(&self, answer: impl Fn(Self, Bytes) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Vec<u8>> + Send + 'static,
    {
        let (inner, runtime) = (Arc::downgrade(&self.inner), Handle::current());
        let serve = move |request: Bytes| -> BoxFuture<'static, Option<Bytes>> {
            let Some(inner) = inner.upgrade() else {
                return Box::pin(std::future::ready(None));
            };
            let answered = runtime.spawn(answer(Self { inner }, request));
            Box::pin(async move { answered.await.ok().map(Bytes::from) })
        };
        if let Some(node) = self.inner.store.node() {
            node.take_calls(Arc::new(serve));
        }
    }

    fn of(store: Store, parts: Parts) -> Self {
        let inflight = usize::try_from(parts.limits.inflight_bytes).unwrap_or(usize::MAX);
        let inner = Inner {
            store,
            read_cost: ReadCost::default(),
            inflight: Arc::new(Semaphore::new(inflight.min(Semaphore::MAX_PERMITS))),
            rate: Rate::new(&parts.limits, Arc::clone(&parts.clock)),
            stalls: AtomicU64::new(0),
            stall_micros: AtomicU64::new(0),
            is_leaving: AtomicBool::new(false),
            is_stuck: AtomicBool::new(false),
            draining: Sender::new(false),
            locks: crate::locks::Locks::default(),
            cursors: Cursors::default(),
            waiters: Waiters::default(),
            encodings: Encodings::default(),
            ceiling: Ceiling::default(),
            scripts: Scripts::default(),
            slots: Slots::default(),
            listener: OnceLock::new(),
            watches: Watches::new(parts.limits.watches),
            access: Access::new(parts.access.clone()),
            copies: Copies::default(),
            parts,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// The service for this caller.
    pub fn serve(&self, caller: Caller) -> Service {
        let core = self.clone();
        Service { core, caller }
    }

    /// The database, for who starts, watches and stops the server. On a node of a cluster it may be replaced at
    /// any time, so it is not to be kept. Requests have no business with it: nothing here asks who calls.
    #[inline]
    pub fn engine(&self) -> DbRef<'_> {
        self.inner.store.db()
    }

    /// The figures of the engine.
    pub fn figures(&self) -> Stats {
        self.engine().stats()
    }

    /// Whether the server is a node of a cluster.
    #[inline]
    pub fn is_node(&self) -> bool {
        self.inner.store.node().is_some()
    }

    /// Who may use the server.
    #[inline]
    pub fn access(&self) -> &Access {
        &self.inner.access
    }

    /// Whether this server has had any state of its cluster.
    pub fn has_state(&self) -> bool {
        let node = self.inner.store.node();
        node.is_none_or(|node| node.status().applied.is_some())
    }

    /// The limits of requests.
    pub fn limits(&self) -> &Limits {
        &self.inner.parts.limits
    }

    /// What a write gets that does not ask.
    pub fn default_durability(&self) -> Durability {
        self.promised(self.inner.parts.durability)
    }

    /// What is promised to who asks for this: what a cluster acknowledges is on the disks of a majority, whatever
    /// was asked for.
    pub fn promised(&self, asked: Durability) -> Durability {
        match &self.inner.store {
            Store::Own { .. } => asked,
            Store::Node(_) => Durability::Sync,
        }
    }

    /// Any number.
    pub(crate) fn chance(&self) -> u64 {
        self.inner.parts.entropy.next_u64()
    }

    /// Who waits for a key.
    pub(crate) fn waiters(&self) -> &Waiters {
        &self.inner.waiters
    }

    /// The scripts of this server.
    pub fn scripts(&self) -> &Scripts {
        &self.inner.scripts
    }

    /// By which limits `OBJECT ENCODING` answers.
    pub fn encodings(&self) -> &Encodings {
        &self.inner.encodings
    }

    /// From which size on commands that add to the store are refused.
    pub fn ceiling(&self) -> &Ceiling {
        &self.inner.ceiling
    }

    /// Whether that size is reached.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.inner.ceiling.bytes().is_some() && self.is_at_ceiling()
    }

    #[cold]
    fn is_at_ceiling(&self) -> bool {
        let (ceiling, now) = (&self.inner.ceiling, self.clock().monotonic());
        let is_reached = ceiling.is_reached(now, || self.figures());
        if is_reached && ceiling.wants_flush(now) {
            let core = self.clone();
            let flush = move || {
                if let Err(error) = core.engine().flush() {
                    tracing::debug!(%error, "no flush at the limit of the store");
                }
            };
            self.inner
                .parts
                .exec
                .submit(Priority::High, Box::new(flush));
        }
        is_reached
    }

    /// Where scans go on.
    pub(crate) fn cursors(&self) -> &Cursors {
        &self.inner.cursors
    }

    /// The clock.
    pub fn clock(&self) -> &dyn Clock {
        &*self.inner.parts.clock
    }

    /// The same for who keeps it.
    pub fn shared_clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.inner.parts.clock)
    }

    /// The time by which values expire, in Unix milliseconds: the cluster's, or that of this server's clock.
    #[inline]
    pub fn time_ms(&self) -> u64 {
        match &self.inner.store {
            Store::Own { .. } => self.clock().unix_ms(),
            Store::Node(node) => node.time_ms(),
        }
    }

    /// From now on the service is not ready. Requests that arrive all the same are still served.
    pub fn begin_drain(&self) {
        self.inner.draining.send_replace(true);
    }

    /// From now on the service is not ready, and works as before.
    pub fn leave(&self) {
        self.inner.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Whether others should be sent the requests.
    pub fn is_leaving(&self) -> bool {
        self.inner.is_leaving.load(Ordering::Relaxed) || self.is_draining()
    }

    /// Records whether a thread that serves RESP connections is stuck.
    pub fn set_stuck(&self, is_stuck: bool) {
        self.inner.is_stuck.store(is_stuck, Ordering::Relaxed);
    }

    /// Whether a thread that serves RESP connections is stuck.
    pub fn is_stuck(&self) -> bool {
        self.inner.is_stuck.load(Ordering::Relaxed)
    }

    /// Whether the server is about to stop.
    pub fn is_draining(&self) -> bool {
        *self.inner.draining.borrow()
    }

    /// Resolves when the server is about to stop: what waits for events ends then.
    pub async fn draining(&self) {
        let mut draining = self.inner.draining.subscribe();
        // The sender lives as long as the service, which `self` is.
        let _ = draining.wait_for(|draining| *draining).await;
    }

    /// Takes `bytes` of the memory that request bodies and large replies may hold.
    ///
    /// # Errors
    /// Overloaded, if it is all taken.
    pub fn reserve_body(&self, bytes: usize) -> Result<OwnedSemaphorePermit> {
        let amount = u32::try_from(bytes).unwrap_or(u32::MAX);
        Arc::clone(&self.inner.inflight)
            .try_acquire_many_owned(amount)
            .map_err(|_| {
                let limit = self.inner.parts.limits.inflight_bytes;
                let detail = format!("requests in flight take limits.inflight_bytes ({limit})");
                Error {
                    limit: Some(limit),
                    ..Error::overloaded(detail, 1_000)
                }
            })
    }

    /// The same for a reply until it is sent; `None` for one so small that connections are the limit. A value that
    /// is larger than all of it, because the limit was lowered since, can still be read when nothing else is in
    /// flight.
    ///
    /// # Errors
    /// Overloaded, if it is all taken.
    pub fn reserve_reply(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        if bytes < COUNTED_REPLY_BYTES {
            return Ok(None);
        }
        let all = usize::try_from(self.inner.parts.limits.inflight_bytes).unwrap_or(usize::MAX);
        self.reserve_body(bytes.min(all)).map(Some)
    }

    /// Counts a request of `client`; a door calls it once for each. `None`: there is no limit.
    ///
    /// # Errors
    /// Rate limited, with the time after which it may try again.
    pub fn admit(&self, client: &Client) -> Result<Option<Allowance>> {
        match &self.inner.rate {
            Some(rate) => rate.admit(client).map(Some),
            None => Ok(None),
        }
    }

    /// How many clients' rates are remembered now.
    pub fn rate_clients(&self) -> u64 {
        self.inner.rate.as_ref().map_or(0, Rate::len)
    }

    /// Bytes of request bodies and large replies in memory now.
    pub fn inflight_bytes(&self) -> u64 {
        let limit = self.inner.parts.limits.inflight_bytes;
        limit.saturating_sub(self.inner.inflight.available_permits() as u64)
    }

    /// How long a write may be tried again before it is refused.
    pub fn write_delay(&self) -> Duration {
        self.inner.parts.write_delay
    }

    /// Counts a write that waited for the engine.
    pub fn note_stall(&self, pause: Duration) {
        self.inner.stalls.fetch_add(1, Ordering::Relaxed);
        let micros = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        self.inner.stall_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// How often writes waited here for the engine, and how many microseconds together. The engine counts only
    /// the waiting that it does itself.
    pub fn stalls(&self) -> (u64, u64) {
        let (count, micros) = (&self.inner.stalls, &self.inner.stall_micros);
        (
            count.load(Ordering::Relaxed),
            micros.load(Ordering::Relaxed),
        )
    }

    /// Whether reads may be expected not to wait for a disk.
    pub fn reads_are_cheap(&self) -> bool {
        self.inner.read_cost.is_low()
    }

    /// What a read took; decides about the next ones.
    pub fn note_read(&self, took: Duration) {
        self.inner.read_cost.note(took);
    }

    /// Runs `work` in place if it handles at most [`INLINE_WRITE_BYTES`], otherwise on a thread that may wait.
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
        self.blocking(move || work(&core)).await
    }

    /// Runs `work` on a thread that may wait.
    ///
    /// # Errors
    /// Those of `work`; the server stops.
    pub async fn blocking<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> Result<T> + Send + 'static,
    {
        match self.elsewhere(work).await {
            Some(outcome) => outcome,
            None if self.is_draining() => Err(Error::shutting_down()),
            None => Err(Error::new(
                Code::Internal,
                "the work ended without a result",
            )),
        }
    }

    /// The same for work that cannot fail. `None`: it panicked, or the server stops.
    pub(crate) async fn elsewhere<T, F>(&self, work: F) -> Option<T>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (tell, told) = oneshot::channel();
        let job = move || {
            // Whoever asked may be gone.
            let _ = tell.send(work());
        };
        self.inner.parts.exec.submit(Priority::High, Box::new(job));
        told.await.ok()
    }
}

impl Service {
    /// Who calls.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// A namespace as the caller may use it.
    ///
    /// # Errors
    /// There is none of this name.
    pub fn place(&self, name: &str) -> Result<Place> {
        self.check_name(name)?;
        let namespace = self.inner.store.namespace(name)?;
        Ok(self.place_of(namespace))
    }

    /// The one that paths without a name mean.
    pub fn default_place(&self) -> Place {
        self.place_of(self.engine().default_namespace())
    }

    /// A namespace of another caller, as this one may use it.
    pub fn enter(&self, place: &Place) -> Place {
        self.place_of(place.namespace.clone())
    }

    pub(crate) fn place_of(&self, namespace: firn_engine::Namespace) -> Place {
        let scope = self.caller.scope(namespace.name());
        Place { namespace, scope }
    }

    /// As [`Service::place`], for a write: on a node of a cluster a name that is not known may be new.
    pub(crate) async fn place_to_write(&self, name: &str) -> Result<Place> {
        let scope = self.scope_of(name)?;
        let namespace = self.inner.store.namespace_to_write(name).await?;
        Ok(Place { namespace, scope })
    }

    /// What the caller may do in a namespace, which need not exist: whoever may do nothing there is not told.
    pub(crate) fn scope_of(&self, name: &str) -> Result<Scope> {
        self.check_name(name)?;
        let scope = self.caller.scope(name);
        if scope.is_empty() {
            let who = self.caller.name();
            let detail = format!("{who} may do nothing in the namespace {name:?}");
            return Err(Error::denied(detail));
        }
        Ok(scope)
    }

    /// Refuses the names of namespaces that the server keeps for itself.
    pub(crate) fn check_name(&self, name: &str) -> Result<()> {
        if is_hidden(name) {
            let detail = format!("namespace {name:?} does not exist");
            return Err(Error::new(Code::NamespaceNotFound, detail));
        }
        Ok(())
    }

    /// The namespace as it is now, if it was replaced by another of its name.
    pub fn replaced(&self, place: &Place) -> Option<Place> {
        let (_, now) = self.inner.store.pinned(&place.namespace).ok()?;
        (now.id() != place.namespace.id()).then(|| self.place_of(now))
    }
}

/// What point reads cost of late: an exponentially weighted average of nanoseconds. Lost updates between threads
/// do no harm.
#[derive(Debug, Default)]
struct ReadCost {
    average_ns: AtomicU64,
}

impl ReadCost {
    fn is_low(&self) -> bool {
        u128::from(self.average_ns.load(Ordering::Relaxed)) <= INLINE_READ.as_nanos()
    }

    /// One long read by itself does not count as much as it took, lest a thread that the system put aside for a
    /// while is taken for a slow disk.
    fn note(&self, elapsed: Duration) {
        let ns = elapsed.min(INLINE_READ * 12).as_nanos() as u64;
        let old = self.average_ns.load(Ordering::Relaxed);
        self.average_ns
            .store(old - old / 16 + ns / 16, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_leave_the_worker_when_they_get_slow_and_come_back() {
        let cost = ReadCost::default();
        for _ in 0..100 {
            cost.note(Duration::from_micros(1));
        }
        assert!(cost.is_low());
        cost.note(Duration::from_secs(1));
        assert!(cost.is_low(), "one is not many");
        for _ in 0..16 {
            cost.note(Duration::from_micros(100));
        }
        assert!(!cost.is_low());
        for _ in 0..100 {
            cost.note(Duration::from_micros(1));
        }
        assert!(cost.is_low());
    }
}
