//! Watches: the engine's changefeed, adapted for the front ends.
//!
//! A [`Feed`] is a watch in progress. Like a [`crate::range_scan::RangeScan`], it reads on the blocking pool one
//! chunk at a time, and holds no thread while the front end sends the chunk or nothing changes. Changes go to the front
//! end's [`Sink`], which encodes them in place. Between chunks a feed holds at most one log batch (feeds share large
//! ones). A feed that streams to a client reserves memory for large changes, and pauses until it has it (see
//! `firn_store::watch::memory`). A client that falls behind the retained log gets `version_too_old`.
//!
//! `stream_changes` is the loop that every front end uses. It calls [`Feed::fill`] and sends the result. Once caught
//! up, it waits for [`Feed::changed`], [`firn_store::Store::draining`] or the next heartbeat. The front end's
//! [`StreamEncoder`] encodes the progress, end and error events. It also subscribes the feed to the watch index, so
//! that the feed costs nothing while other keys change. At most `limits.watches` feeds are open. On a node that
//! is cut off from its cluster, the loop delivers what the node has, and fails with `no_leader`.
//!
//! A feed reads one server's changefeed, so it ends when the store becomes sharded. Front ends open and stream watches
//! through `watch_stream`, which then continues over all shards.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::watch::{EventCursor, Step, WatchPosition};
use firn_engine::{Change, SeqNo, Watch, WatchBatch, WatchEvent, WatchOptions};
use firn_io::{nowait, work};
use firn_kv::view::collections::typed_value;
use firn_kv::view::content::has_content_in_subkeys;
use firn_store::backend::is_system;
use firn_store::cost;
use firn_store::error::{Error, RETRY_LATER_MS, Result};
use firn_store::limits;
use firn_store::permit::Permit;
use firn_store::pool::try_inline;
use firn_store::range::Range;
pub use firn_store::watch::client::{Transport, WatchClient};
use firn_store::watch::contact::{catch_up, cut_off};
use firn_store::watch::index::{Next, Subscription};
use firn_store::watch::memory::{HugeChange, UNCOUNTED_BYTES};
pub use firn_store::watch::memory::{Reservation, Reservations};
use firn_store::watch::sink::is_step;
pub use firn_store::watch::sink::{ChangeRef, Progress, ShardOrigin, Sink, StreamEncoder};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;

use crate::request::watch_time::TimeReports;
use crate::service::{Core, Service};

/// The parameters of a watch.
#[derive(Clone, Debug, Default)]
pub struct WatchQuery {
    /// The namespace, or `None` for all namespaces.
    pub namespace: Option<String>,
    /// The key range.
    pub range: Range,
    /// The first version to deliver, or `None` for new changes only.
    pub from: Option<u64>,
}

/// Size of a chunk in bytes, unless a single change is larger. One more chunk may be queued for the client.
pub const CHUNK_BYTES: usize = 64 << 10;

/// The timeout of the read barrier that precedes a watch's report of the store's time.
const MAX_BARRIER_WAIT: Duration = Duration::from_secs(1);

/// Interval between progress events while nothing changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat(pub(crate) Duration);

impl Heartbeat {
    const DEFAULT: Duration = Duration::from_secs(15);
    const MIN: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(300);

    /// Validates the interval that the client requested. The default is 15 seconds.
    ///
    /// # Errors
    /// The interval is too short, or so long that proxies would close the connection.
    pub fn every(interval: Option<Duration>) -> Result<Self> {
        let Some(interval) = interval else {
            return Ok(Self(Self::DEFAULT));
        };
        if (Self::MIN..=Self::MAX).contains(&interval) {
            return Ok(Self(interval));
        }
        Err(Error::invalid("heartbeat must be from 100ms to 5m"))
    }
}

/// A watch in progress.
#[derive(derive_more::Debug)]
#[debug("Feed({watch:?})")]
pub struct Feed<S> {
    /// The receiver of the changes.
    pub sink: S,
    core: Core,
    watch: Watch,
    /// Set while the index tells this feed which batches to read.
    subscription: Option<Subscription>,
    /// Whether the batch that the index has selected is still unread, because the last read failed, for example for
    /// needing the disk.
    is_step_due: bool,
    batch: Option<OpenBatch>,
    memory: Memory,
    huge_change: Option<HugeChange>,
    /// All changes up to this version were delivered or filtered out. A watch that starts at the next version continues
    /// without gaps or duplicates.
    progress: u64,
    permit: Permit,
    slot: OwnedSemaphorePermit,
}

/// A partly delivered batch.
struct OpenBatch {
    batch: WatchBatch,
    cursor: EventCursor,
    /// Where the watch reads the batch again after a pause.
    start: WatchPosition,
    /// The bytes that count against the budget, and their reservation.
    counted_bytes: usize,
    reservation: Option<Reservation>,
}

/// How a feed gets the memory for large changes.
enum Memory {
    /// The feed reserves no memory, because it has no client that could stall it.
    Uncounted,
    /// The feed reserves memory for each large change.
    Counted,
    /// The feed is paused until it gets a reservation of this many bytes.
    Wanted(usize),
    /// The feed has got the reservation that it waited for. The next [`Feed::fill`] uses it.
    Granted(Reservation),
}

/// The bytes of a batch that count against the memory budget. 0 for a small batch, and for a large one whose output
/// fits into one chunk, because that is dropped at once.
fn counted_bytes(batch: &WatchBatch, has_values: bool) -> usize {
    /// About the size of an encoded change without its keys and value.
    const CHANGE_BYTES: usize = 64;
    if batch.memory_bytes() <= UNCOUNTED_BYTES {
        return 0;
    }
    let bytes_of = |event: WatchEvent<'_>| match event.change {
        Change::Put { key, value, .. } if has_values => key.len() + value.len(),
        Change::Put { key, .. } | Change::Delete { key } => key.len(),
        Change::DeleteRange { start, end } => start.len() + end.len(),
        Change::DropNamespace => 0,
    };
    let sizes = batch.events().map(|event| CHANGE_BYTES + bytes_of(event));
    if sizes.sum::<usize>() < CHUNK_BYTES {
        return 0;
    }
    batch.memory_bytes()
}

/// Maximum number of filtered-out batches that one `Feed::fill` skips.
const MAX_SKIPPED_BATCHES: usize = 10_000;

impl<S: Sink> Feed<S> {
    /// Delivers changes until the sink holds `chunk_bytes` or the feed has caught up. Returns `true` if it has caught
    /// up. Blocks.
    ///
    /// # Errors
    /// Any error of the engine or of the sink.
    pub fn fill(&mut self, chunk_bytes: usize) -> Result<bool> {
        let mut skipped = 0;
        loop {
            self.core.check_unsharded()?;
            if let Some(open) = self.batch.take()
                && !self.deliver(open, chunk_bytes)?
            {
                return Ok(false);
            }
            if self.sink.waiting_bytes() >= chunk_bytes || skipped >= MAX_SKIPPED_BATCHES {
                return Ok(false);
            }
            if !self.is_step_due && self.follow_index() {
                return Ok(true);
            }
            let start = self.watch.tell();
            let step = self.watch.step();
            self.is_step_due = step.is_err();
            match step? {
                Step::Batch(batch) => {
                    self.batch = Some(OpenBatch {
                        cursor: batch.events().place(),
                        start,
                        counted_bytes: counted_bytes(&batch, self.sink.wants_values()),
                        reservation: None,
                        batch,
                    });
                }
                Step::Passed => {
                    skipped += 1;
                    self.progress = self.watch.next_version().0 - 1;
                }
                Step::CaughtUp => return Ok(true),
            }
        }
    }

    /// Delivers the changes of a batch. Returns `false` if the chunk ends here.
    fn deliver(&mut self, mut open: OpenBatch, chunk_bytes: usize) -> Result<bool> {
        if !work::fits_limit(cost::bytes(open.batch.memory_bytes())) {
            self.batch = Some(open);
            return Ok(false);
        }
        if open.reservation.is_none() && self.must_reserve(open.counted_bytes) {
            open.reservation = self.try_reserve(open.counted_bytes);
            if open.reservation.is_none() {
                self.pause(open.start, open.counted_bytes);
                return Ok(false);
            }
        }
        // End the chunk after a value that had to be read from subkeys. That read is slow even if it yields nothing.
        let mut has_read_string = false;
        let may_keep_batch = open.counted_bytes > 0 || open.batch.memory_bytes() <= UNCOUNTED_BYTES;
        let mut events = open.batch.events_at(open.cursor);
        while let Some(event) = events.next() {
            let is_delivered = event.version.0 <= self.progress;
            if is_delivered || is_system(event.namespace) {
                continue;
            }
            if is_step(&open.batch) {
                let detail = "the store had shards at that version; read the current state, and start a new watch";
                return Err(Error::new(Code::VersionTooOld, detail));
            }
            let mut change = event.change;
            if let Change::Put { expires_at_ms, .. } = &mut change
                && self.sink.due_ms().is_none()
            {
                *expires_at_ms = self.core.store().show_expiry(*expires_at_ms);
            }
            let mut kind = None;
            let string;
            if let Change::Put { key, value, .. } = &mut change
                && events.is_typed()
            {
                let has_values = self.sink.wants_values();
                has_read_string = has_values && has_content_in_subkeys(value);
                if has_read_string && nowait::is_active() {
                    nowait::refuse();
                    self.batch = Some(open);
                    return Ok(false);
                }
                (string, kind) =
                    typed_value(&self.core.store().engine(), &event, key, value, has_values)?;
                *value = &string;
                if self.must_reserve(string.len()) {
                    let Some(reservation) = self.try_reserve(string.len()) else {
                        self.pause(open.start, open.counted_bytes + string.len());
                        return Ok(false);
                    };
                    self.sink.hold(&reservation);
                }
            }
            if let Some(reservation) = &open.reservation {
                self.sink.hold(reservation);
            }
            let more = events.clone().any(|next| !is_system(next.namespace));
            self.sink.change(ChangeRef {
                version: event.version.0,
                commit: open.batch.version().0,
                more,
                namespace: event.namespace,
                change: self.permit.clipped(change),
                kind,
                time_ms: Some(open.batch.record().time_ms).filter(|time_ms| *time_ms > 0),
                origin: None,
            })?;
            self.progress = event.version.0;
            let is_full = may_keep_batch && self.sink.waiting_bytes() >= chunk_bytes;
            if more && (has_read_string || is_full) {
                open.cursor = events.place();
                self.batch = Some(open);
                return Ok(false);
            }
        }
        self.progress = open.batch.version().0;
        Ok(!has_read_string)
    }

    fn must_reserve(&self, bytes: usize) -> bool {
        bytes > UNCOUNTED_BYTES && !matches!(self.memory, Memory::Uncounted)
    }

    fn try_reserve(&mut self, bytes: usize) -> Option<Reservation> {
        let reservation = match &self.memory {
            Memory::Granted(reservation) if reservation.covers(bytes) => reservation.clone(),
            _ => self
                .core
                .store()
                .watch_memory
                .try_reserve(bytes, &self.sink.client())?,
        };
        self.huge_change = reservation.huge_change();
        Some(reservation)
    }

    /// Goes back to the batch at `start`, which needs a reservation of `bytes`.
    fn pause(&mut self, start: WatchPosition, bytes: usize) {
        // The index has already handed out this batch and will not do so again, so unsubscribe and read the log
        // directly.
        self.subscription = None;
        self.watch.seek(start);
        self.memory = Memory::Wanted(bytes);
    }

    /// All changes up to this version were delivered or filtered out.
    pub fn progress(&self) -> u64 {
        self.progress
    }

    /// Takes the feed apart, for a watch that continues it: the next version to deliver, the permits, and the sink.
    pub(crate) fn into_parts(self) -> (u64, (Permit, OwnedSemaphorePermit), S) {
        (self.progress + 1, (self.permit, self.slot), self.sink)
    }

    /// Advances to the next batch that may match. Returns `true` if there is none.
    fn follow_index(&mut self) -> bool {
        match self.subscription.as_ref().map(Subscription::next) {
            None => {}
            Some(Next::Batch(position)) => self.skip_to(position),
            Some(Next::CaughtUp(position)) => {
                self.skip_to(position);
                return true;
            }
            Some(Next::Detached(position)) => {
                self.skip_to(position);
                self.subscription = None;
            }
        }
        false
    }

    /// Advances over batches that do not match. No batch may be partly delivered.
    fn skip_to(&mut self, position: WatchPosition) {
        if position.next > self.watch.next_version() {
            self.watch.seek(position);
            self.progress = position.next.0 - 1;
        }
    }

    /// The newest version up to which all changes were delivered. The feed must have caught up.
    fn latest_progress(&mut self) -> u64 {
        if let Some(position) = self.subscription.as_ref().map(Subscription::first_unread) {
            self.skip_to(position);
        }
        self.progress
    }

    /// Passes a read barrier, so that the feed has delivered all writes acknowledged so far once [`Feed::fill`] next
    /// catches up. Returns `false` if the cluster does not answer.
    async fn aim_at_present(&mut self) -> bool {
        let barrier = Box::pin(self.core.store().metadata_barrier());
        if !matches!(
            tokio::time::timeout(MAX_BARRIER_WAIT, barrier).await,
            Ok(Ok(()))
        ) {
            return false;
        }
        // The index may be behind the log, so the feed reads the rest by itself.
        if self.batch.is_none() {
            self.follow_index();
        }
        self.subscription = None;
        true
    }

    fn fill_if_room(&mut self) -> Result<bool> {
        match self.memory {
            Memory::Wanted(_) => Ok(false),
            _ => self.fill(CHUNK_BYTES),
        }
    }

    /// Releases the memory that `Feed::fill` has used. Returns whether the feed has caught up and is subscribed to
    /// new changes.
    fn end_fill(&mut self, filled: Result<bool>, runtime: &Handle) -> Result<bool> {
        if matches!(self.memory, Memory::Granted(_)) {
            self.memory = Memory::Counted;
        }
        if self.core.store().is_node() {
            // Release the cached Raft log entries. If all idle feeds kept theirs, they would use too much memory.
            self.watch.rest();
        }
        Ok(filled? && self.subscribe(runtime))
    }

    /// Subscribes a feed that has caught up to the index. Returns `false` if it has fallen behind again.
    fn subscribe(&mut self, runtime: &Handle) -> bool {
        if self.subscription.is_none() {
            let filter = (self.permit.namespace.as_deref(), &self.permit.range);
            let index = &self.core.store().watch_index;
            self.subscription =
                index.subscribe(&self.watch, filter, (self.core.store().pool(), runtime));
        }
        self.subscription.is_some()
    }

    /// Resolves when there may be more than the last [`Feed::fill`] found.
    pub async fn changed(&self) {
        tokio::select! {
            biased;
            () = self.has_news() => {}
            () = self.core.store().became_sharded() => {}
        }
    }

    async fn has_news(&self) {
        if let Some(subscription) = &self.subscription {
            return subscription.changed().await;
        }
        let (sender, receiver) = oneshot::channel();
        self.watch.on_ready(Box::new(move || {
            let _ = sender.send(());
        }));
        let _ = receiver.await;
    }
}

/// Streams changes to a client until it disconnects, the watch fails or the server shuts down. Returns the feed
/// if the store has become sharded.
pub(crate) async fn stream_changes<S: StreamEncoder>(
    core: &Core,
    mut feed: Feed<S>,
    Heartbeat(heartbeat): Heartbeat,
    chunks: &mpsc::Sender<S::Chunk>,
) -> Option<Feed<S>> {
    feed.sink.progress(feed.progress.into());
    send(&mut feed, chunks).await?;
    let mut last_sent = Instant::now();
    let mut cut_off = cut_off(&core.store().backend);
    feed.memory = Memory::Counted;
    let mut times = TimeReports::new(core.store(), feed.sink.wants_time(), heartbeat);
    loop {
        if times.begin(core.store()) && !feed.aim_at_present().await {
            times.postpone();
        }
        let runtime = Handle::current();
        let outcome;
        if let Ok(filled) = try_inline(|| feed.fill_if_room()) {
            outcome = feed.end_fill(filled, &runtime);
        } else {
            // The semaphore is never closed.
            let _permit = core.store().watches.polling.acquire().await;
            let filling = core.store().run_blocking(move || {
                let filled = feed.fill_if_room();
                let outcome = feed.end_fill(filled, &runtime);
                (feed, outcome)
            });
            // No result means that the server is shutting down. The stream closes without an end event.
            (feed, outcome) = filling.await?;
        }
        let (caught_up, has_ended) = match outcome {
            Ok(caught_up) if core.store().is_draining() && !caught_up => {
                feed.sink.end(feed.progress.into());
                (false, true)
            }
            Ok(caught_up) => (caught_up, false),
            Err(error) if error.code == Code::WrongShard => return Some(feed),
            // During shutdown, report the shutdown instead of the read error.
            Err(error) if error.code == Code::ShuttingDown || core.store().is_draining() => {
                feed.sink.end(feed.progress.into());
                (false, true)
            }
            Err(error) => {
                feed.sink.failed(error);
                (false, true)
            }
        };
        let generation = core.store().access().generation();
        if !check_output(core, &mut feed.permit, &mut feed.sink).await {
            send(&mut feed, chunks).await;
            return None;
        }
        if !has_ended && let Err(error) = times.check_clock(core.store()) {
            feed.sink.failed(error);
            send(&mut feed, chunks).await;
            return None;
        }
        if caught_up && let Some(time_ms) = times.finish() {
            let mut progress = Progress::from(feed.progress);
            progress.time_ms = Some(time_ms);
            feed.sink.progress(progress);
        }
        // Skipping filtered-out batches can take long, so keep sending heartbeats.
        if !caught_up && !has_ended && last_sent.elapsed() >= heartbeat {
            feed.sink.progress(feed.progress.into());
        }
        if send(&mut feed, chunks).await? > 0 {
            last_sent = Instant::now();
        }
        if has_ended || chunks.is_closed() {
            return None;
        }
        if feed.batch.is_none()
            && let Some(change) = feed.huge_change.take()
        {
            feed.watch.rest();
            tokio::select! {
                () = core.store().watch_memory.sent(&change) => {}
                () = chunks.closed() => return None,
                () = core.store().draining() => {}
            }
        }
        if let Memory::Wanted(bytes) = feed.memory {
            let client = feed.sink.client();
            tokio::select! {
                reservation = core.store().watch_memory.reserve(bytes, &client) => {
                    feed.memory = Memory::Granted(reservation);
                }
                () = core.store().access().changed_since(generation) => {}
                () = chunks.closed() => return None,
                () = core.store().draining() => {}
                () = tokio::time::sleep_until(last_sent + heartbeat) => {}
            }
        }
        if !caught_up {
            tokio::task::yield_now().await;
            continue;
        }
        feed.watch.rest();
        feed.watch.set_idle(true);
        tokio::select! {
            () = feed.changed() => {}
            () = times.due() => {}
            error = &mut cut_off => {
                let progress = feed.latest_progress();
                feed.sink.progress(progress.into());
                feed.sink.failed(error);
                send(&mut feed, chunks).await;
                return None;
            }
            () = core.store().access().changed_since(generation) => {}
            () = chunks.closed() => return None,
            () = core.store().draining() => {
                let progress = feed.latest_progress();
                feed.sink.end(progress.into());
                send(&mut feed, chunks).await;
                return None;
            }
            () = tokio::time::sleep_until(last_sent + heartbeat) => {
                let progress = feed.latest_progress();
                feed.sink.progress(progress.into());
            }
        }
        feed.watch.set_idle(false);
    }
}

/// Checks the permit against users that are at least as new as this node's changes in the sink. If that fails, replaces
/// the sink's content by the error, and returns `false`.
pub(crate) async fn check_output<S: StreamEncoder>(
    core: &Core,
    permit: &mut Permit,
    sink: &mut S,
) -> bool {
    let store = core.store();
    let mut loaded = Ok(());
    if sink.waiting_bytes() > 0 && permit.caller.users_stamp().is_some() {
        loaded = store.load_applied_users().await;
    }
    let Err(refused) = loaded.and_then(|()| permit.renew(store.access())) else {
        return true;
    };
    while sink.take().is_some() {}
    sink.failed(refused);
    false
}

/// Sends all buffered chunks and returns their number, or `None` if the receiver is gone.
async fn send<S: StreamEncoder>(
    feed: &mut Feed<S>,
    chunks: &mpsc::Sender<S::Chunk>,
) -> Option<usize> {
    let mut sent = 0;
    while let Some(chunk) = feed.sink.take() {
        let slot = match chunks.try_reserve() {
            Ok(slot) => slot,
            Err(_) => {
                feed.watch.rest();
                chunks.reserve().await.ok()?
            }
        };
        slot.send(chunk);
        sent += 1;
    }
    Some(sent)
}

impl Core {
    fn check_unsharded(&self) -> Result<()> {
        if self.store().is_sharded() {
            Err(Error::wrong_shard())
        } else {
            Ok(())
        }
    }
}

impl Service {
    /// Opens a watch.
    ///
    /// # Errors
    /// There is no leader; the version is too old (the error has the oldest available one) or does not exist
    /// yet; namespace not found; an empty range; too many watches. In a sharded store, the feed fails with
    /// `wrong_shard`.
    pub async fn watch<S: Sink>(&self, query: WatchQuery, sink: S) -> Result<Feed<S>> {
        let admitted = self.admit_watch(&query).await?;
        self.open_feed(query, admitted, sink).await
    }

    /// Checks the parameters, permissions and limits of a watch, and passes a read barrier.
    pub(crate) async fn admit_watch(
        &self,
        query: &WatchQuery,
    ) -> Result<(Permit, OwnedSemaphorePermit)> {
        for bound in [&query.range.start, &query.range.end].into_iter().flatten() {
            limits::bound(self.store().limits(), bound)?;
        }
        if let Some(name) = &query.namespace {
            self.store().check_name(name)?;
        }
        self.store().confirm_login(self.caller()).await?;
        let permit = Permit {
            caller: self.caller().clone(),
            namespace: query.namespace.clone(),
            range: query.range.clone(),
        };
        permit.check()?;
        let Ok(slot) = Arc::clone(&self.store().watches.permits).try_acquire_owned() else {
            let max = self.store().limits().watches;
            let detail = format!("too many open watches: limits.watches is {max}");
            return Err(Error {
                limit: Some(max),
                ..Error::overloaded(detail, RETRY_LATER_MS)
            });
        };
        self.watched().record_own();
        // After the barrier this node has every version that another node may have reported.
        catch_up(&self.store().backend).await?;
        Ok((permit, slot))
    }

    pub(crate) async fn open_feed<S: Sink>(
        &self,
        query: WatchQuery,
        (permit, slot): (Permit, OwnedSemaphorePermit),
        sink: S,
    ) -> Result<Feed<S>> {
        let service = self.clone();
        self.store()
            .blocking(move || {
                let watch = service.store().engine().watch_retained(WatchOptions {
                    from: query.from.map(SeqNo),
                    namespace: query.namespace,
                    start: query.range.start,
                    end: query.range.end,
                });
                let watch = watch.map_err(|error| service.store().explain_closed(error.into()))?;
                Ok(Feed {
                    sink,
                    core: Core::clone(&service),
                    subscription: None,
                    is_step_due: false,
                    progress: watch.next_version().0 - 1,
                    watch,
                    batch: None,
                    memory: Memory::Uncounted,
                    huge_change: None,
                    permit,
                    slot,
                })
            })
            .await
    }
}
