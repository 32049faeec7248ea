//! A watch over shards in progress.
//!
//! Each shard has at most one call that waits for changes, and one that asks for everything up to now. A shard is asked
//! again only when its items are delivered, so a slow client costs about one page for each shard. A page with large
//! values counts against the budget (see `firn_store::watch::memory`).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{Span, tasks};
use firn_engine::Change;
use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::error::{Error, Result};
use firn_store::permit::Permit;
use firn_store::watch::client::WatchClient;
use firn_store::watch::memory::{HugeChange, Reservation, UNCOUNTED_BYTES};
use firn_store::watch::sink::{ChangeRef, ShardOrigin, Sink};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::members::list::Phase;
use crate::watch::Watcher;
use crate::watch::changes::{ChangePage, ChangesCall, Filter, Mode, Operation};
use crate::watch::merge::{Delivery, Merge, Role};
use crate::watch::token::Token;

/// The first and the longest pause after a failed call.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A shard counts as unreachable once its calls have failed or gone unanswered for this long.
const SILENCE_LIMIT: Duration = Duration::from_millis(1_500);
/// The watch gives up on a removed shard after this many failed calls in a row, or once the shard says that it lacks
/// the changes.
const REMOVED_TRIES: u32 = 8;

/// A call in a task of its own, so that it finishes while the client is slow.
#[derive(Debug)]
struct Fetch(JoinHandle<Result<(ChangePage, Option<Reservation>)>>);

impl Drop for Fetch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What the calls to one shard share with their feed.
#[derive(Debug, Default)]
struct Backpressure {
    /// Set while a page from another shard cannot be delivered until the next page of this shard arrives.
    is_awaited: AtomicBool,
    /// Set if a call has waited for memory since the last answer. The shard is then not reported as unreachable.
    has_paused: AtomicBool,
}

/// Fetches a page, and reserves memory for its values. If none is free, drops the page, waits for memory and fetches it
/// again.
///
/// The exception is a watch that already holds memory, and can release it only after this page. Waiting would deadlock,
/// so it takes the page without a reservation.
async fn fetch_counted(
    watcher: &Watcher,
    shard: ShardId,
    (call, due_ms): (ChangesCall, Option<u64>),
    client: &WatchClient,
    backpressure: &Backpressure,
) -> Result<(ChangePage, Option<Reservation>)> {
    let memory = &watcher.store.watch_memory;
    let may_wait = || !(backpressure.is_awaited.load(Ordering::Relaxed) && client.holds_memory());
    let mut granted: Option<Reservation> = None;
    loop {
        let page = match due_ms {
            Some(due_ms) => {
                watcher
                    .fetch_timed_changes(shard, call.clone(), due_ms)
                    .await?
            }
            None => watcher.fetch_changes(shard, call.clone()).await?,
        };
        let bytes = page.value_bytes();
        if bytes <= UNCOUNTED_BYTES {
            return Ok((page, None));
        }
        let covering = granted.take().filter(|granted| granted.covers(bytes));
        let reservation = covering.or_else(|| memory.try_reserve(bytes, client));
        if reservation.is_some() || !may_wait() {
            return Ok((page, reservation));
        }
        drop(page);
        backpressure.has_paused.store(true, Ordering::Relaxed);
        while granted.is_none() && may_wait() {
            granted = timeout(RETRY_INTERVAL, memory.reserve(bytes, client))
                .await
                .ok();
        }
    }
}

/// The calls to one shard.
#[derive(Debug, Default)]
struct Source {
    waiting: Option<Fetch>,
    /// The call that asks for all changes up to now, with the number of the catch-up round in which it was sent.
    current: Option<(u64, Fetch)>,
    /// The last round whose changes are all fetched.
    round: u64,
    /// The memory of the fetched changes that are not delivered yet.
    reservation: Option<Reservation>,
    huge_change: Option<HugeChange>,
    backpressure: Arc<Backpressure>,
    has_answered: bool,
    /// The shard's expiry horizon in the last round, in Unix milliseconds, if it has sent one.
    horizon_ms: Option<u64>,
    failures: u32,
    silent_since: Option<Instant>,
}

impl Source {
    /// The pause before the next call. Any node can serve it, so the first retries need not wait for an election.
    fn pause(&self, is_removed: bool) -> Option<Duration> {
        let doublings = self.failures.checked_sub(1)?;
        if is_removed {
            // A removed shard gets only `REMOVED_TRIES` attempts. Use the longest pause, so that they outlast an
            // election.
            return Some(RETRY_INTERVAL);
        }
        Some(RETRY_INTERVAL.min(FIRST_RETRY_PAUSE * 2_u32.saturating_pow(doublings)))
    }

    fn is_unreachable(&self) -> bool {
        self.silent_since
            .is_some_and(|since| since.elapsed() >= SILENCE_LIMIT)
    }
}

/// A watch over all shards. It holds no thread, and none of its methods blocks.
#[derive(derive_more::Debug)]
#[debug("ShardFeed")]
pub struct ShardFeed<S> {
    /// The receiver of the changes.
    pub sink: S,
    watcher: Arc<Watcher>,
    filter: Filter,
    merge: Merge,
    sources: BTreeMap<ShardId, Source>,
    /// The version of this node's catalog from which the shards' roles were read.
    catalog: Option<u64>,
    /// The number of the last round of catching up, and whether it waits for prepared transactions.
    round: (u64, bool),
    /// The caller and the watched keys.
    pub permit: Permit,
    _slot: Slot,
}

/// Counts an open watch.
struct Slot {
    watcher: Arc<Watcher>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let open = &self.watcher.open;
        open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<S: Sink> ShardFeed<S> {
    /// Starts a watch at the position of a token.
    pub fn new(
        watcher: &Arc<Watcher>,
        token: Token,
        (permit, slot): (Permit, OwnedSemaphorePermit),
        sink: S,
    ) -> Self {
        let start = permit.range.start.as_deref();
        let end = permit.range.end.as_deref();
        let open = &watcher.open;
        open.fetch_add(1, Ordering::Relaxed);
        Self {
            filter: Filter {
                namespace: permit.namespace.clone(),
                span: Span::new(start.unwrap_or_default(), end),
                has_values: sink.wants_values(),
            },
            sink,
            watcher: watcher.clone(),
            merge: Merge::new(token),
            sources: BTreeMap::new(),
            catalog: None,
            round: (0, false),
            permit,
            _slot: Slot {
                watcher: watcher.clone(),
                _permit: slot,
            },
        }
    }

    /// Waits for an answer from each reachable shard, so that the watch fails at once if a shard does not retain its
    /// position.
    pub async fn check_position(&mut self) -> Result<()> {
        self.begin_catching_up(false);
        loop {
            self.read_roles()?;
            self.ask_shards();
            let is_settled = |source: &Source| source.has_answered || source.is_unreachable();
            if self.serving().all(|(_, source)| is_settled(source)) {
                return Ok(());
            }
            timeout(RETRY_INTERVAL, self.changed())
                .await
                .unwrap_or(Ok(()))?;
        }
    }

    /// The token from which a new watch continues without gaps or duplicates.
    pub fn token(&self) -> String {
        self.merge.token().encode()
    }

    /// The version up to which the changes of shard 0 were delivered.
    pub fn progress(&self) -> u64 {
        self.merge.progress()
    }

    fn serving(&self) -> impl Iterator<Item = (ShardId, &Source)> {
        let streams = self.merge.streams.iter();
        let serving = streams.filter(|(_, stream)| stream.role == Role::Serving);
        serving.filter_map(|(shard, _)| Some((*shard, self.sources.get(shard)?)))
    }

    /// Whether the last call to this node's own shard has failed. On a stopping node, that happens once the watch has
    /// read all its changes.
    pub fn has_own_shard_failed(&self) -> bool {
        let own = self
            .watcher
            .members
            .shard_identity()
            .map(|identity| identity.shard);
        let source = own.and_then(|own| self.sources.get(&own));
        source.is_none_or(|source| source.failures > 0)
    }

    /// The shards that do not answer. The watch delivers their changes when they return.
    pub fn unreachable(&self) -> Vec<ShardId> {
        let has_paused = |source: &Source| source.backpressure.has_paused.load(Ordering::Relaxed);
        let unreachable = self
            .serving()
            .filter(|(_, source)| source.is_unreachable() && !has_paused(source));
        unreachable.map(|(shard, _)| shard).collect()
    }

    /// Whether the changes of a shard are delayed, because it is unreachable or they wait for memory.
    pub fn lacks_a_shard(&self) -> bool {
        self.serving().any(|(_, source)| source.is_unreachable())
    }

    /// When a shard that is silent now will count as unreachable.
    pub fn next_unreachable_at(&self) -> Option<Instant> {
        let reachable = self
            .sources
            .values()
            .filter(|source| !source.is_unreachable());
        let earliest = reachable.filter_map(|source| source.silent_since).min()?;
        Some(earliest + SILENCE_LIMIT)
    }

    /// Asks all shards for the writes that they have acknowledged by now. With `awaits_intents`, they also wait briefly
    /// for their parts of transactions, so that all parts arrive together.
    pub fn begin_catching_up(&mut self, awaits_intents: bool) {
        self.round = (self.round.0 + 1, awaits_intents);
    }

    /// Whether all writes from before `begin_catching_up` are delivered, apart from those that an unreachable shard has
    /// or delays. Valid after a [`ShardFeed::fill`] that has returned `true`.
    pub fn has_caught_up(&self) -> bool {
        let may_be_held = self.lacks_a_shard();
        self.serving().all(|(shard, source)| {
            source.is_unreachable()
                || if self.merge.streams[&shard].is_empty() {
                    source.round == self.round.0
                } else {
                    may_be_held
                }
        })
    }

    /// Whether a key with this deadline has expired in its shard, and all of its earlier writes are delivered. That is
    /// known as of [`ShardFeed::begin_catching_up`].
    pub fn has_expired(&self, namespace: &str, key: &[u8], deadline_ms: u64) -> bool {
        let has_passed = |(shard, source): (ShardId, &Source)| {
            source.round == self.round.0
                && self.merge.streams[&shard].is_empty()
                && source.horizon_ms.is_none_or(|at_ms| deadline_ms <= at_ms)
        };
        self.serving().all(has_passed)
            || self
                .watcher
                .router
                .owner_by_name(namespace, key)
                .is_ok_and(|owner| self.serving().any(|it| it.0 == owner && has_passed(it)))
    }

    /// Delivers changes until the sink holds `chunk_bytes`. Returns `true` if no more have arrived.
    ///
    /// # Errors
    /// An error of the sink; this node has left the store; needed changes are gone.
    pub fn fill(&mut self, chunk_bytes: usize) -> Result<bool> {
        self.read_roles()?;
        while self.sink.waiting_bytes() < chunk_bytes {
            let Some(delivery) = self.merge.pop().map_err(|error| self.counted(error))? else {
                self.ask_shards();
                return Ok(true);
            };
            self.deliver(&delivery)?;
        }
        Ok(false)
    }

    /// Counts an error that ends the watch.
    fn counted(&self, error: Error) -> Error {
        let too_old = &self.watcher.too_old;
        too_old.fetch_add(
            (error.code == Code::VersionTooOld).into(),
            Ordering::Relaxed,
        );
        error
    }

    fn deliver(&mut self, delivery: &Delivery) -> Result<()> {
        let watching = &self.watcher;
        let ends_batch = !matches!(delivery, Delivery::Change(_, _, change) if change.more);
        watching.events.fetch_add(1, Ordering::Relaxed);
        watching
            .batches
            .fetch_add(ends_batch.into(), Ordering::Relaxed);
        let token = self.sink.wants_tokens().then(|| self.token());
        let origin = |shard, txn| {
            let token = token.as_deref().unwrap_or_default();
            Some(ShardOrigin { shard, txn, token })
        };
        let (shard, version, found) = match delivery {
            Delivery::Change(shard, version, change) => (*shard, *version, change),
            Delivery::Drop(drop) => {
                return self.sink.change(ChangeRef {
                    version: drop.version,
                    commit: drop.version,
                    more: false,
                    namespace: &drop.namespace,
                    change: Change::DropNamespace,
                    kind: None,
                    time_ms: None,
                    origin: origin(CATALOG_SHARD, None),
                });
            }
        };
        if let Some(source) = self.sources.get(&shard)
            && let Some(reservation) = &source.reservation
        {
            self.sink.hold(reservation);
        }
        let key = &found.key[..];
        let (change, kind) = match &found.operation {
            Operation::Put {
                value,
                expires_at_ms,
                kind,
            } => {
                let put = Change::Put {
                    key,
                    value,
                    expires_at_ms: *expires_at_ms,
                };
                (put, kind.as_deref())
            }
            Operation::Delete => (Change::Delete { key }, None),
            Operation::DeleteUpTo { end } => (Change::DeleteRange { start: key, end }, None),
        };
        self.sink.change(ChangeRef {
            version,
            commit: found.commit,
            more: found.more,
            namespace: &found.namespace,
            change: self.permit.clipped(change),
            kind,
            time_ms: found.time_ms.0,
            origin: origin(shard, found.txn.as_deref()),
        })
    }

    /// Follows this node's copy of the list of shards.
    fn read_roles(&mut self) -> Result<()> {
        let state = self.watcher.members.shard_state()?;
        if state.identity.store != self.merge.store {
            return Err(other_store());
        }
        self.watcher.members.require_membership()?;
        if self.catalog == Some(state.catalog.number) {
            return Ok(());
        }
        for info in self.watcher.members.shard_list()? {
            self.merge.learn_of(info.shard);
            let stream = self.merge.streams.get_mut(&info.shard);
            if let Some(stream) = stream.filter(|stream| !stream.is_gone()) {
                stream.role = match info.phase {
                    Phase::Joining => stream.role,
                    Phase::Active | Phase::Removing => Role::Serving,
                    Phase::Removed => Role::Removed,
                };
            }
        }
        self.catalog = Some(state.catalog.number);
        Ok(())
    }

    /// Starts the calls that are needed and not in flight.
    fn ask_shards(&mut self) {
        let merge = &self.merge;
        let (round, awaits_intents) = self.round;
        self.sources
            .retain(|shard, _| merge.streams.contains_key(shard));
        for (&shard, stream) in &merge.streams {
            let awaited = merge.awaited(shard).filter(|at| *at >= stream.fetched);
            if stream.is_empty()
                && let Some(source) = self.sources.get_mut(&shard)
            {
                source.reservation = None;
            }
            let is_idle = stream.role == Role::Joining && awaited.is_none();
            if is_idle || stream.is_gone() || !stream.is_empty() {
                continue;
            }
            let source = self.sources.entry(shard).or_default();
            let pause = source.pause(stream.role == Role::Removed);
            let huge_change = source.huge_change.take().filter(|_| awaited.is_none());
            let backpressure = &source.backpressure;
            backpressure
                .is_awaited
                .store(awaited.is_some(), Ordering::Relaxed);
            let fetch = |mode| {
                let client = self.sink.client();
                let backpressure = Arc::clone(backpressure);
                let watcher = self.watcher.clone();
                let filter = self.filter.clone();
                let from = Some(stream.fetched);
                let call = (ChangesCall { filter, from, mode }, self.sink.due_ms());
                Fetch(tasks::spawn(async move {
                    if let Some(change) = huge_change {
                        watcher.store.watch_memory.sent(&change).await;
                    }
                    if let Some(pause) = pause {
                        sleep(pause).await;
                    }
                    fetch_counted(&watcher, shard, call, &client, &backpressure).await
                }))
            };
            if awaited.is_none() && source.round == round {
                source.waiting.get_or_insert_with(|| fetch(Mode::Wait));
            } else if source.current.is_none() {
                let mode = Mode::Current {
                    at_least: awaited.unwrap_or(0),
                    awaits_intents,
                };
                source.current = Some((round, fetch(mode)));
                source.silent_since.get_or_insert_with(Instant::now);
            }
        }
    }

    /// Resolves when there may be more than the last [`ShardFeed::fill`] found. Safe to cancel.
    ///
    /// # Errors
    /// A shard no longer has the watch's position, or never had it.
    pub async fn changed(&mut self) -> Result<()> {
        let (shard, round, answer) = poll_fn(|cx| {
            for (&shard, source) in &mut self.sources {
                if let Some((round, fetch)) = &mut source.current
                    && let Poll::Ready(answer) = Pin::new(&mut fetch.0).poll(cx)
                {
                    let round = *round;
                    source.current = None;
                    return Poll::Ready((shard, Some(round), answer));
                }
                if let Some(fetch) = &mut source.waiting
                    && let Poll::Ready(answer) = Pin::new(&mut fetch.0).poll(cx)
                {
                    source.waiting = None;
                    return Poll::Ready((shard, None, answer));
                }
            }
            Poll::Pending
        })
        .await;
        let answer = answer.unwrap_or_else(|_| Err(self.watcher.store.pool().lost_job()));
        let is_alone = self.merge.streams.len() == 1;
        let (Some(source), Some(stream)) = (
            self.sources.get_mut(&shard),
            self.merge.streams.get_mut(&shard),
        ) else {
            return Ok(());
        };
        source
            .backpressure
            .has_paused
            .store(false, Ordering::Relaxed);
        match answer {
            Ok((page, reservation)) => {
                source.has_answered = true;
                source.failures = 0;
                if round.is_some() && page.is_caught_up {
                    source.horizon_ms = page.horizon_ms.0;
                }
                source.round = round.filter(|_| page.is_caught_up).unwrap_or(source.round);
                if round.is_some() || source.current.is_none() && source.round == self.round.0 {
                    source.silent_since = None;
                }
                stream.add(page);
                if reservation.is_some() && !stream.is_empty() {
                    source.huge_change = reservation.as_ref().and_then(Reservation::huge_change);
                    source.reservation = reservation;
                }
            }
            Err(error) if stream.role == Role::Removed || is_passing(&error) => {
                source.failures += 1;
                source.silent_since.get_or_insert_with(Instant::now);
                let is_final =
                    error.code == Code::VersionTooOld || source.failures >= REMOVED_TRIES;
                if stream.role == Role::Removed && is_final {
                    stream.role = Role::Gone(self.catalog.unwrap_or(u64::MAX));
                }
            }
            Err(error) if error.code == Code::VersionTooOld && !is_alone => {
                let detail = format!(
                    "shard {shard} no longer retains the changes after the watch's token: they exceed \
                     changefeed.bytes or changefeed.age; read the current state, and start a new watch"
                );
                return Err(self.counted(Error::new(Code::VersionTooOld, detail)));
            }
            Err(error) => return Err(self.counted(error)),
        }
        Ok(())
    }
}

/// Whether the error is transient, so that a retry may succeed.
pub(super) fn is_passing(error: &Error) -> bool {
    error.code.is_transient() || matches!(error.code, Code::OutcomeUnknown | Code::ShuttingDown)
}

/// The error for a token that this store has not made.
pub fn other_store() -> Error {
    Error::invalid(
        "the watch token belongs to another store, or to this one before a restore or a change of sharding; read the \
         current state, and watch without a token",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_retries_are_quick_unless_they_are_counted() {
        let mut source = Source::default();
        assert_eq!(source.pause(false), None);
        for (failures, pause_ms) in [(1, 4), (2, 8), (6, 100), (u32::MAX, 100)] {
            source.failures = failures;
            assert_eq!(source.pause(false), Some(Duration::from_millis(pause_ms)));
            assert_eq!(source.pause(true), Some(RETRY_INTERVAL));
        }
    }
}
