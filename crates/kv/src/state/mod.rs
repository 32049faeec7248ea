//! [`Kv`]: the state that all transactions share.

pub mod backlog;
pub mod key_counts;
pub mod keyspace;
pub mod maxmemory;
mod remote_writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use firn_api::code::Code;
use firn_io::exec::Priority;
use firn_store::Store;
use firn_store::error::{Error, Result};

use crate::databases::{DATABASES, MAX_DATABASES, database_among};
use crate::state::backlog::Backlog;
use crate::state::key_counts::KeyCounts;
use crate::state::key_counts::summary::Summaries;
use crate::state::maxmemory::MaxMemory;
use crate::storage::rank_index::NodeCache;

/// The keys and typed values of one store.
#[derive(derive_more::Debug)]
#[debug("Kv({store:?})")]
pub struct Kv {
    /// The data.
    pub store: Arc<Store>,
    /// How far the reclaimer is behind.
    pub backlog: Backlog,
    pub(crate) key_counts: KeyCounts,
    pub(crate) key_summaries: Summaries,
    pub(crate) rank_nodes: NodeCache,
    database_count: AtomicUsize,
    max_memory: MaxMemory,
    /// The last result of [`Kv::unique_time`].
    last_time_micros: AtomicU64,
}

/// An instant that no other caller of [`Kv::unique_time`] gets.
#[derive(Clone, Copy, Debug)]
pub struct UniqueTime {
    /// The wall clock's time, in Unix microseconds.
    pub wall_micros: u64,
    /// The store's time, in Unix milliseconds.
    pub store_ms: u64,
}

impl Kv {
    /// Creates the state, with empty caches and no limit on the store's size.
    pub fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self {
            backlog: Backlog::default(),
            key_counts: KeyCounts::new(store.budget()),
            key_summaries: Summaries::default(),
            rank_nodes: NodeCache::default(),
            database_count: AtomicUsize::new(DATABASES),
            max_memory: MaxMemory::default(),
            last_time_micros: AtomicU64::new(0),
            store,
        })
    }

    /// The time. Calls within one microsecond get distinct values, because programs use the time as a request ID.
    pub fn unique_time(&self) -> UniqueTime {
        /// If the clock is this far behind the last result, it was set back.
        const MAX_LEAD_MICROS: u64 = 1_000_000;
        let store_micros = self.store.time_micros();
        let lead_ms = self.store.lead_ms();
        let now = store_micros.saturating_sub(lead_ms * 1_000);
        let next = |last: u64| match last.checked_sub(now) {
            Some(..MAX_LEAD_MICROS) => last + 1,
            _ => now,
        };
        let order = Ordering::Relaxed;
        let last = &self.last_time_micros;
        let (Ok(last) | Err(last)) = last.try_update(order, order, |last| Some(next(last)));
        let wall_micros = next(last);
        UniqueTime {
            wall_micros,
            store_ms: wall_micros / 1_000 + lead_ms,
        }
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
}
