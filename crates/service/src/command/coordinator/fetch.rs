//! Serves the reads of an attempt from the cache, and fetches what the cache lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::Span;
use firn_common::tasks::{self, try_join_all};
use firn_engine::{ScanOptions, SelectPart};
use firn_io::work::waiting;
use firn_kv::chunk::{Demand, EntryChunk};
use firn_kv::storage::read_prefix;
use firn_kv::txn::shard_reads::{KeyScan, Page, ShardReads};
use firn_kv::view::collections::Detail;
use firn_redis::context::KeyPart;
use firn_redis::error::{CommandError, CommandResult, Fenced};
use firn_replica::shard::ShardId;
use firn_shard::commit::owner::{ChunkCall, EntriesCall, LeaveCall, first_entries};
use firn_shard::commit::ranges::{BeginScanCall, ScanLog};
use firn_shard::rpc::link::ClockReading;
use firn_shard::rpc::message::Call;
use firn_shard::scan::range::{ScanReader, ShardedEntries, ShardedScan};
use firn_store::backend::batch::Batch;
use firn_store::backend::{Consistency, ScopedNamespace};
use firn_store::budget::{Account, Usage};
use firn_store::error::{Error, Result};
use firn_store::pool::WorkKind;
use firn_store::range::RangeIter;
use firn_store::store::system::subkey_namespace_name;
use firn_store::txn::scans::Examined;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::command::coordinator::Coordinator;
use crate::command::coordinator::cache::{Cache, Fetched, MAX_PAGE_BYTES, Need, Origin};

/// The most keys in one call.
const MAX_CALL_KEYS: usize = 4_096;
/// The first fetch of a scan takes this many keys, and each later one [`SCAN_GROWTH`] times as many.
const FIRST_SCAN_KEYS: u64 = 256;
const SCAN_GROWTH: u64 = 16;
/// The byte limit of a scan's fetch is its key limit multiplied by this.
const SCAN_BYTES_PER_KEY: u64 = 4 << 10;
/// The most memory that the scans of one transaction may take, unless the budget is smaller.
const MAX_SCAN_BYTES: usize = 256 << 20;
/// The maximum number of reasons for stopping, such as cache misses, that one attempt records.
const MAX_STOPS: usize = 256;

/// The priority that a transaction gets after a conflict. Dropping it releases the keys that it has reserved.
#[derive(Debug)]
pub(super) struct PriorityTicket {
    coordinator: Arc<Coordinator>,
    pub(super) number: u64,
    /// The shards to which the ticket has been sent.
    shards: Mutex<BTreeSet<ShardId>>,
}

impl PriorityTicket {
    pub(super) fn new(coordinator: &Arc<Coordinator>) -> Self {
        Self {
            coordinator: coordinator.clone(),
            number: firn_shard::commit::tickets::ticket(
                coordinator.store.time_ms(),
                coordinator.store.random(),
            ),
            shards: Mutex::default(),
        }
    }

    /// Releases the ticket's reservations in all shards, in the background.
    pub(super) fn leave(&self) {
        // This is best effort. If a call is not sent or fails, the reservation ends when its lease expires.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        let shards = std::mem::take(&mut *self.shards.lock());
        for shard in shards {
            let coordinator = self.coordinator.clone();
            let ticket = self.number;
            tasks::spawn_on(&runtime, async move {
                coordinator
                    .rpc
                    .try_shard(shard, &LeaveCall { ticket })
                    .await
            });
        }
    }
}

impl Drop for PriorityTicket {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Why an attempt was stopped.
#[derive(Debug)]
pub(super) enum Stop {
    Lacks(Need),
    /// An error has occurred that ends the whole round.
    Failed(Error),
}

/// The source of data for one round of a transaction: its cache, and the state of its fetches.
#[derive(Debug)]
pub(super) struct Reads {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) cache: Mutex<Cache>,
    /// Charges the size of the cache to the memory budget. It is updated after each fetch.
    memory: Account,
    /// The ticket for which keys are reserved, and how long each reservation lasts.
    pub(super) ticket: Option<(Arc<PriorityTicket>, Duration)>,
    /// Whether the attempt's thread may wait for a fetch.
    pub(super) may_wait: AtomicBool,
    /// How much longer the attempt may block on fetches of keys. After that, a cache miss stops the attempt.
    pub(super) wait_left: Mutex<Duration>,
    /// Whether a call has had to be repeated because the ticket was still queued behind older ones.
    pub(super) has_queued: AtomicBool,
    /// The monotonic time at which the ticket stops waiting for older ones.
    pub(super) deadline: Mutex<Duration>,
    pub(super) scans: Mutex<ScanLog>,
    /// The reasons for which requests of the current attempt were stopped. If there is any, all results of the attempt
    /// are discarded.
    pub(super) stops: Mutex<Vec<Stop>>,
    /// This node's clocks at the beginning of the round.
    own_clocks: ClockReading,
    /// The results of [`Reads::offset_ms`].
    offsets_ms: Mutex<BTreeMap<ShardId, i64>>,
}

impl Reads {
    pub(super) fn new(
        coordinator: &Arc<Coordinator>,
        ticket: Option<(Arc<PriorityTicket>, Duration)>,
        deadline: Duration,
    ) -> Self {
        Self {
            coordinator: coordinator.clone(),
            cache: Mutex::default(),
            memory: coordinator.store.budget().account(),
            ticket,
            may_wait: AtomicBool::new(false),
            wait_left: Mutex::new(Duration::MAX),
            has_queued: AtomicBool::new(false),
            deadline: Mutex::new(deadline),
            scans: Mutex::default(),
            stops: Mutex::default(),
            own_clocks: coordinator.agreement.own_clocks(),
            offsets_ms: Mutex::default(),
        }
    }

    /// How far a shard's time is ahead of this node's, in milliseconds. The result is cached for the whole round.
    pub(super) async fn offset_ms(&self, shard: ShardId) -> Result<i64> {
        if let Some(&known) = self.offsets_ms.lock().get(&shard) {
            return Ok(known);
        }
        let clocks = self.coordinator.agreement.clocks_of(shard).await?;
        let offset_ms = clocks.time_ahead_of(&self.own_clocks);
        Ok(*self.offsets_ms.lock().entry(shard).or_insert(offset_ms))
    }

    fn budget_bytes(&self) -> usize {
        usize::try_from(self.coordinator.store.limits().inflight_bytes).unwrap_or(usize::MAX)
    }

    fn count_memory(&self, cache: &Cache) -> Result<()> {
        let bytes = cache.counted_bytes(self.budget_bytes());
        self.memory.set(Usage::WriteSet, bytes)
    }

    fn stop(&self, stop: Stop) -> CommandError {
        let mut stops = self.stops.lock();
        if stops.len() < MAX_STOPS {
            stops.push(stop);
        }
        Fenced::outdated("")
    }

    pub(super) fn has_waited_enough(&self) -> bool {
        self.wait_left.lock().is_zero()
    }

    /// Looks something up in the cache. If it is missing, fetches it or stops the attempt.
    fn look_up<T>(&self, find: impl Fn(&mut Cache) -> Result<T, Need>) -> Result<T, CommandError> {
        loop {
            let found = find(&mut self.cache.lock());
            match found {
                Ok(found) => return Ok(found),
                Err(need @ Need::Entries(..)) if self.has_waited_enough() => {
                    return Err(self.stop(Stop::Lacks(need)));
                }
                Err(need) if self.may_wait.load(Ordering::Relaxed) => {
                    // Only fetches of keys use up `wait_left`. Restarting would not help with pages of collections,
                    // because the next attempt may have to fetch them again.
                    let counts = matches!(need, Need::Entries(..));
                    let begin = self.coordinator.store.clock().monotonic();
                    let fetched = waiting(|| Handle::current().block_on(self.fetch(need)));
                    if counts {
                        let waited = self
                            .coordinator
                            .store
                            .clock()
                            .monotonic()
                            .saturating_sub(begin);
                        let mut left = self.wait_left.lock();
                        *left = left.saturating_sub(waited);
                    }
                    fetched.map_err(|error| self.stop(Stop::Failed(error)))?;
                }
                Err(need) => return Err(self.stop(Stop::Lacks(need))),
            }
        }
    }

    pub(super) fn owner_of(&self, ns: &ScopedNamespace, key: &[u8]) -> Result<ShardId> {
        self.coordinator.router.owner_of(
            &*self.coordinator.members.shard_state()?,
            &ns.namespace,
            key,
        )
    }

    /// Fetches the missing data of several requests concurrently. Of several `needs` that begin with the same key, only
    /// the first is fetched.
    pub(super) async fn fetch_all(&self, mut needs: Vec<Need>) -> Result<()> {
        let mut pages = BTreeMap::<u64, BTreeSet<_>>::new();
        let mut first_keys = BTreeSet::new();
        let mut has_other = false;
        needs.retain(|need| match need {
            Need::Entries(ns, keys, _) => first_keys.insert((ns.id(), keys.first().cloned())),
            Need::Subkeys(id, _, call) => {
                let page = (call.span.start.clone(), call.span.end.clone(), call.reverse);
                pages.entry(*id).or_default().insert(page)
            }
            Need::Keys(_) | Need::Count(_) | Need::Thread => {
                !std::mem::replace(&mut has_other, true)
            }
        });
        for need in &mut needs {
            // Each fetch reads ahead, so divide the byte limit among the concurrent fetches of one collection.
            if let Need::Subkeys(id, _, call) = need
                && let Some(pages) = pages.get(id)
                && pages.len() > 1
            {
                call.demand = call.demand.up_to(MAX_PAGE_BYTES / pages.len() as u64);
            }
        }
        let mut fetches = Vec::with_capacity(needs.len());
        for need in needs {
            fetches.push(self.fetch(need));
        }
        try_join_all(fetches).await.map(drop)
    }

    /// Adds what an attempt needs to the cache.
    async fn fetch(&self, need: Need) -> Result<()> {
        match need {
            Need::Entries(ns, keys, needs_value) => {
                self.fetch_entries(&ns, keys, needs_value).await
            }
            Need::Subkeys(id, shard, call) => {
                let chunk = self.coordinator.rpc.call_shard(shard, &call).await?;
                let chunk = chunk.ok_or_else(Error::conflict)?;
                let is_complete = !call.demand.after(&chunk).is_met();
                let page = Page::new(call.span, chunk, call.reverse, is_complete)?;
                let mut cache = self.cache.lock();
                cache.add_subkeys(id, page, self.budget_bytes());
                self.count_memory(&cache)
            }
            Need::Keys(scan) => Box::pin(self.fetch_keys(&scan)).await,
            Need::Count(ns) => {
                let count = Box::pin(self.coordinator.key_counter.count_over_shards(&ns)).await?;
                self.cache.lock().counts.insert(ns.id(), count);
                Ok(())
            }
            Need::Thread => Ok(()),
        }
    }

    pub(super) async fn fetch_entries(
        &self,
        ns: &ScopedNamespace,
        keys: Vec<Bytes>,
        needs_first_value: bool,
    ) -> Result<()> {
        let needed = keys.first().filter(|_| needs_first_value).cloned();
        let mut by_shard = BTreeMap::<ShardId, Vec<Bytes>>::new();
        for key in keys {
            let shard = self.owner_of(ns, &key)?;
            by_shard.entry(shard).or_default().push(key);
        }
        let mut calls = Vec::with_capacity(by_shard.len());
        for (shard, keys) in by_shard {
            calls.push(self.fetch_from(shard, ns, keys, needed.as_ref()));
        }
        try_join_all(calls).await.map(drop)
    }

    /// The ticket to send to a shard, and its lease in milliseconds.
    fn ticket_for(&self, shard: ShardId) -> Option<(u64, u64)> {
        let (ticket, lease) = self.ticket.as_ref()?;
        ticket.shards.lock().insert(shard);
        Some((ticket.number, lease.as_millis() as u64))
    }

    /// Sends `call` to a shard, and repeats it while the shard answers that older tickets are still ahead.
    async fn call_until_admitted<T, C: Call<Reply = Option<T>>>(
        &self,
        shard: ShardId,
        call: &C,
    ) -> Result<T> {
        loop {
            match self.coordinator.rpc.call_shard(shard, call).await? {
                Some(reply) => return Ok(reply),
                None if self.ticket.is_none() => return Err(Error::conflict()),
                None if self.coordinator.store.is_draining() => return Err(Error::shutting_down()),
                None => self.has_queued.store(true, Ordering::Relaxed),
            }
            if self.coordinator.store.clock().monotonic() >= *self.deadline.lock() {
                return Err(Error::conflict());
            }
        }
    }

    /// Asks the owners of a scan's keys for their versions. Leaves out shards that are down: the scan may end before it
    /// needs them.
    async fn begin_scan(&self, scan: &KeyScan) -> Result<()> {
        let namespace = scan.ns.name();
        let state = self.coordinator.members.shard_state()?;

        let mut owners =
            self.coordinator
                .router
                .known_owners(&state, &scan.ns.namespace, &scan.span);
        owners.retain(|shard| {
            shard == state.identity.shard
                || self.coordinator.rpc.link(shard, |link| link.is_reachable)
        });
        let mut calls = Vec::new();
        for (span, shard) in owners.spans().iter().cloned() {
            if self.scans.lock().has_begun(namespace, &span) {
                continue;
            }
            let call = BeginScanCall {
                namespace: namespace.to_owned(),
                span,
                ticket: self.ticket_for(shard),
            };
            calls.push(async move {
                let version = self.call_until_admitted(shard, &call).await?;
                self.scans
                    .lock()
                    .begin(namespace, call.span, (shard, version));
                Ok(())
            });
        }
        try_join_all(calls).await.map(drop)
    }

    async fn fetch_from(
        &self,
        shard: ShardId,
        ns: &ScopedNamespace,
        keys: Vec<Bytes>,
        needed: Option<&Bytes>,
    ) -> Result<()> {
        let ticket = self.ticket_for(shard);
        for keys in keys.chunks(MAX_CALL_KEYS) {
            let call = EntriesCall {
                namespace: ns.name().to_owned(),
                keys: keys.to_vec(),
                needs_first_value: keys.first() == needed,
                ticket,
            };
            let (at, mut entries) = self.call_until_admitted(shard, &call).await?;
            if entries.len() != keys.len() {
                let detail = format!("shard {shard} did not answer for every key");
                return Err(Error::new(Code::Internal, detail));
            }
            if entries.iter().flatten().any(|stored| stored.is_typed) {
                // The write set stores subkeys under this node's own subkey namespace, so that namespace must exist.
                let subkeys = subkey_namespace_name(ns.id());
                self.coordinator
                    .store
                    .ensure_system_namespace(&subkeys)
                    .await?;
            }
            for stored in entries.iter_mut().flatten() {
                if let Some(at_ms) = &mut stored.expires_at_ms {
                    *at_ms = at_ms.saturating_add_signed(-self.offset_ms(shard).await?);
                }
            }
            let mut cache = self.cache.lock();
            for (key, stored) in call.keys.into_iter().zip(entries) {
                let fetched = Fetched {
                    shard,
                    at,
                    stored,
                    is_used: false,
                };
                if !cache.add_entry(ns, key, fetched) {
                    return Err(Error::conflict());
                }
            }
            self.count_memory(&cache)?;
        }
        Ok(())
    }

    /// Reads a scan from its beginning, so that all its keys are from one instant.
    async fn fetch_keys(&self, scan: &KeyScan) -> Result<()> {
        let (fetches, used_bytes) = {
            let cache = self.cache.lock();
            // A fetch that is too small restarts the attempt. So fetch more at once for the later pages of a long
            // `SCAN` loop.
            let fetches = match cache.scan(scan) {
                Some((_, fetches)) => fetches,
                None => u32::from(cache.continues_long_scan(scan)),
            };
            (fetches, cache.scan_bytes)
        };
        let max_scan_bytes = self.budget_bytes().min(MAX_SCAN_BYTES);
        if used_bytes >= max_scan_bytes {
            let detail = format!(
                "a transaction or script over shards scans at most {max_scan_bytes} bytes of keys and values; nothing \
                 was written. Scan outside of it, and pass the keys in batches"
            );
            return Err(Error::new(Code::LimitExceeded, detail));
        }
        self.begin_scan(scan).await?;
        let limit = FIRST_SCAN_KEYS.saturating_mul(SCAN_GROWTH.saturating_pow(fetches));
        let max_bytes = limit
            .saturating_mul(SCAN_BYTES_PER_KEY)
            .min(max_scan_bytes as u64);
        let reverse = scan.reverse;
        let keys_only = scan.keys_only;
        let request = ShardedScan {
            namespace: scan.ns.name().to_owned(),
            span: scan.span.clone(),
            reverse,
            detail: if keys_only {
                Detail::Keys
            } else {
                Detail::Stored
            },
            limit: Some(limit),
            max_bytes: Some(max_bytes),
            consistency: Consistency::Linearizable,
            is_page: true,
            reader: match self.ticket {
                Some(_) => ScanReader::ExpiryHolder,
                None => ScanReader::Transaction,
            },
        };
        let entries = self.coordinator.scanner.scan_shards(&request).await?;
        let span = request.span;
        let demand = Demand::new(request.limit, request.max_bytes);
        let page = self.coordinator.store.queue(WorkKind::Small, move || {
            let mut all = EntryChunk::default();
            match entries {
                ShardedEntries::Local(snapshot) => {
                    let options = ScanOptions {
                        reverse,
                        keys_only,
                        ..span.scan_options()
                    };
                    let iter = RangeIter::from_pending_writes(None, reverse, keys_only);
                    all = first_entries(iter.with(snapshot.scan_keys(options)?), demand)?;
                }
                ShardedEntries::Complete(chunks) => chunks.into_iter().for_each(|c| all.append(&c)),
                ShardedEntries::Streamed(_) => {
                    return Err(Error::new(Code::Internal, "a page was read as a stream"));
                }
            }
            let is_complete = !demand.after(&all).is_met();
            Page::new(span, all, reverse, is_complete)
        });
        let page = page.await?;
        let mut cache = self.cache.lock();
        cache.add_scan(scan, page, fetches + 1);
        self.count_memory(&cache)
    }

    async fn send_chunk(
        &self,
        id: u64,
        (ns, key): (&ScopedNamespace, &[u8]),
        batch: &mut Batch,
    ) -> Result<()> {
        let origin = Origin::new(self.owner_of(ns, key)?, ns);
        self.cache.lock().collections.entry(id).or_insert(origin);
        for (shard, share) in self.split(batch)?.0 {
            let part = share.part;
            match self
                .coordinator
                .rpc
                .call_shard(shard, &ChunkCall { id, part })
                .await
            {
                // The chunk is invisible until the commit, so report a conflict whatever its outcome. The retry uses a
                // new collection ID.
                Err(error) if error.code == Code::OutcomeUnknown => return Err(Error::conflict()),
                written => written?,
            }
        }
        Ok(())
    }
}

impl ShardReads for Reads {
    fn entry(
        &self,
        ns: &ScopedNamespace,
        key: &[u8],
        select: SelectPart<'_>,
    ) -> Result<Option<KeyPart>, CommandError> {
        if !ns.is_system() {
            self.coordinator.store.check_size(key, 0)?;
        }
        self.look_up(|cache| cache.entry(ns, key, select))
    }

    fn prefetch(&self, ns: &ScopedNamespace, keys: &[Vec<u8>]) -> CommandResult {
        self.look_up(|cache| cache.require_entries(ns, keys))
    }

    fn subkeys(
        &self,
        id: u64,
        span: &Span,
        reverse: bool,
    ) -> Result<Option<Arc<Page>>, CommandError> {
        let prefix = &span.start[..read_prefix(&span.start).map_or(0, |(.., len)| len)];
        self.look_up(|cache| {
            let page = cache.collections.get(&id).map(|origin| {
                let page = origin.page(prefix, span, reverse);
                page.map_err(|call| Need::Subkeys(id, origin.shard, call))
            });
            page.transpose()
        })
    }

    fn keys(&self, scan: &KeyScan) -> Result<Arc<Page>, CommandError> {
        self.look_up(|cache| match cache.scan(scan) {
            Some((page, _)) => Ok(page),
            None => Err(Need::Keys(scan.clone())),
        })
    }

    fn add_scan(&self, ns: &ScopedNamespace, scan: Examined) {
        self.scans.lock().add(ns.name(), &scan);
    }

    fn request_more_keys(&self, scan: KeyScan) -> CommandError {
        self.stop(Stop::Lacks(Need::Keys(scan)))
    }

    fn count(&self, ns: &ScopedNamespace) -> Result<u64, CommandError> {
        self.look_up(|cache| {
            let count = cache.counts.get(&ns.id()).copied();
            count.ok_or_else(|| Need::Count(ns.clone()))
        })
    }

    fn is_apart(&self, id: u64, ns: &ScopedNamespace, key: &[u8]) -> Result<bool, CommandError> {
        let owner = self.owner_of(ns, key);
        let owner = owner.map_err(|error| self.stop(Stop::Failed(error)))?;
        let cache = self.cache.lock();
        Ok(cache
            .collections
            .get(&id)
            .is_some_and(|origin| origin.shard != owner))
    }

    fn write_chunk(
        &self,
        id: u64,
        key: (&ScopedNamespace, &[u8]),
        batch: &mut Batch,
    ) -> CommandResult {
        if !self.may_wait.load(Ordering::Relaxed) {
            return Err(self.stop(Stop::Lacks(Need::Thread)));
        }
        let sent = waiting(|| Handle::current().block_on(self.send_chunk(id, key, batch)));
        sent.map_err(|error| self.stop(Stop::Failed(error)))
    }
}
