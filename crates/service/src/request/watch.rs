//! Watches: the engine's changefeed, adapted for the front ends.
//!
//! A [`Feed`] is a watch in progress. Like a [`crate::request::scan::RangeScan`], it reads on the blocking pool one
//! chunk at a time, and holds no thread while the front end sends the chunk or nothing changes. Changes go to the front
//! end's [`Sink`], which encodes them in place. Between chunks a feed holds at most one log batch (feeds share large
//! ones), so a slow client costs no more than a fast one. A client that falls behind the retained log gets
//! `version_too_old`.
//!
//! [`stream_changes`] is the loop that every front end uses. It calls [`Feed::fill`] and sends the result. Once caught
//! up, it waits for [`Feed::changed`], [`Core::draining`] or the next heartbeat. The front end's [`StreamEncoder`]
//! encodes the progress, end and error events. It also subscribes the feed to the watch index, so that
//! the feed costs nothing while other keys change. At most `limits.watches` feeds are open.
//!
//! A sharded store has no watches: one node's changefeed lacks the keys of other shards. Open watches end with an error
//! when the store becomes sharded.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::watch::{EventCursor, Step, WatchPosition};
use firn_engine::{Change, SeqNo, Watch, WatchBatch, WatchOptions};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;

use crate::access::Scope;
use crate::error::{Error, Result};
use crate::limits;
use crate::range::Range;
use crate::redis::string_value::value_at;
use crate::redis::types::segments::is_segmented;
use crate::redis::types::type_name;
use crate::request::permit::Permit;
use crate::service::{Consistency, Core, Service};
use crate::store::is_system;
use crate::watch_index::{Next, Subscription};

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

/// A change, as passed to a sink.
#[derive(Clone, Copy, Debug)]
pub struct ChangeRef<'a> {
    /// The sequence number of the change.
    pub version: u64,
    /// The last sequence number of its batch.
    pub commit: u64,
    /// Another change of the same batch follows.
    pub more: bool,
    /// The namespace of the change.
    pub namespace: &'a str,
    /// The change. For a collection the value is empty, and `kind` gives its type.
    pub change: Change<'a>,
    /// The type name, if the change writes a collection, or a segmented string whose value is no longer available.
    pub kind: Option<&'static str>,
}

/// Receives the changes of a watch.
pub trait Sink: Send + 'static {
    /// Receives one change.
    ///
    /// # Errors
    /// An error ends the watch.
    fn change(&mut self, change: ChangeRef<'_>) -> Result<()>;
    /// The number of bytes buffered in the sink.
    fn waiting_bytes(&self) -> usize;
    /// Whether the sink uses the values of changes. If not, they may be empty.
    fn wants_values(&self) -> bool;
}

/// A sink whose changes become chunks of a stream.
pub trait StreamEncoder: Sink {
    /// The unit that is sent to the client.
    type Chunk: Send + 'static;
    /// Reports that all changes up to `version` were delivered.
    fn progress(&mut self, version: u64);
    /// Reports that the server is shutting down, and that all changes up to `version` were delivered.
    fn end(&mut self, version: u64);
    /// Reports an error that ends the watch.
    fn failed(&mut self, error: Error);
    /// Removes and returns the next chunk to send.
    fn take(&mut self) -> Option<Self::Chunk>;
}

/// Size of a chunk in bytes, unless a single change is larger. One more chunk may be queued for the client.
pub const CHUNK_BYTES: usize = 64 << 10;

/// Interval between progress events while nothing changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat(Duration);

impl Heartbeat {
    const MIN: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(300);

    /// Validates the interval that the client requested. The default is 15 seconds.
    ///
    /// # Errors
    /// The interval is too short, or so long that proxies would close the connection.
    pub fn every(interval: Option<Duration>) -> Result<Self> {
        let Some(interval) = interval else {
            return Ok(Self(Duration::from_secs(15)));
        };
        if (Self::MIN..=Self::MAX).contains(&interval) {
            return Ok(Self(interval));
        }
        Err(Error::invalid("heartbeat must be from 100ms to 5m"))
    }
}

/// A watch in progress.
pub struct Feed<S> {
    /// The receiver of the changes.
    pub sink: S,
    core: Core,
    watch: Watch,
    /// Set while the index tells this feed which batches to read.
    subscription: Option<Subscription>,
    /// The partly delivered batch, and the position in it.
    batch: Option<(WatchBatch, EventCursor)>,
    /// All changes up to this version were delivered or filtered out. A watch that starts at the next version continues
    /// without gaps or duplicates.
    progress: u64,
    permit: Permit,
    _permit: OwnedSemaphorePermit,
}

impl Permit {
    /// Clips a range delete to the watched range if the caller's permissions are restricted.
    fn clipped<'a>(&'a self, change: Change<'a>) -> Change<'a> {
        match (change, &self.namespace) {
            (Change::DeleteRange { start, end }, Some(name))
                if self.caller.scope(name) != Scope::EVERYTHING =>
            {
                let first = self.range.start.as_deref().unwrap_or_default();
                let last = self.range.end.as_deref();
                Change::DeleteRange {
                    start: start.max(first),
                    end: last.map_or(end, |last| end.min(last)),
                }
            }
            (change, _) => change,
        }
    }
}

impl<S> std::fmt::Debug for Feed<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Feed")
            .field("watch", &self.watch)
            .finish_non_exhaustive()
    }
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
        // Reading a segmented string takes long even if it yields no value, so it ends the chunk.
        let mut has_read_string = false;
        loop {
            self.core.check_can_watch()?;
            if let Some((batch, cursor)) = self.batch.take() {
                let mut events = batch.events_at(cursor);
                while let Some(event) = events.next() {
                    if is_system(event.namespace) {
                        continue;
                    }
                    let (mut change, mut kind) = (event.change, None);
                    let string;
                    if let Change::Put { key, value, .. } = &mut change
                        && events.is_typed()
                    {
                        string = match is_segmented(value, true) {
                            true if self.sink.wants_values() => {
                                has_read_string = true;
                                let db = self.core.engine().clone();
                                value_at(&db, (event.namespace, key), value, event.version)?
                            }
                            true => Some(Vec::new()),
                            false => None,
                        };
                        kind = string.is_none().then(|| type_name(value, true));
                        *value = string.as_deref().unwrap_or_default();
                    }
                    let more = events.clone().any(|next| !is_system(next.namespace));
                    self.sink.change(ChangeRef {
                        version: event.version.0,
                        commit: batch.version().0,
                        more,
                        namespace: event.namespace,
                        change: self.permit.clipped(change),
                        kind,
                    })?;
                    self.progress = event.version.0;
                    if more && (has_read_string || self.sink.waiting_bytes() >= chunk_bytes) {
                        let cursor = events.place();
                        self.batch = Some((batch, cursor));
                        return Ok(false);
                    }
                }
                self.progress = batch.version().0;
            }
            if has_read_string
                || self.sink.waiting_bytes() >= chunk_bytes
                || skipped >= MAX_SKIPPED_BATCHES
            {
                return Ok(false);
            }
            match self.step()? {
                Step::Batch(batch) => {
                    let cursor = batch.events().place();
                    self.batch = Some((batch, cursor));
                }
                Step::Passed => {
                    skipped += 1;
                    self.progress = self.watch.next_version().0 - 1;
                }
                Step::CaughtUp => return Ok(true),
            }
        }
    }

    /// All changes up to this version were delivered or filtered out.
    pub fn progress(&self) -> u64 {
        self.progress
    }

    /// Reads the next batch that may match.
    fn step(&mut self) -> Result<Step> {
        match self.subscription.as_ref().map(Subscription::next) {
            None => {}
            Some(Next::Batch(position)) => self.skip_to(position),
            Some(Next::CaughtUp(position)) => {
                self.skip_to(position);
                return Ok(Step::CaughtUp);
            }
            Some(Next::Detached(position)) => {
                self.skip_to(position);
                self.subscription = None;
            }
        }
        Ok(self.watch.step()?)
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

    /// Subscribes a feed that has caught up to the index. Returns `false` if it has fallen behind again.
    fn subscribe(&mut self, runtime: &Handle) -> bool {
        if self.subscription.is_none() {
            let filter = (self.permit.namespace.as_deref(), &self.permit.range);
            let index = &self.core.inner.watch_index;
            self.subscription = index.subscribe(&self.watch, filter, (self.core.pool(), runtime));
        }
        self.subscription.is_some()
    }

    /// Resolves when there may be more than the last [`Feed::fill`] found.
    pub async fn changed(&self) {
        tokio::select! {
            biased;
            () = self.has_news() => {}
            () = self.core.became_sharded() => {}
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

/// Streams changes to a client until it disconnects, the watch fails or the server shuts down.
pub async fn stream_changes<S: StreamEncoder>(
    core: Core,
    mut feed: Feed<S>,
    Heartbeat(heartbeat): Heartbeat,
    chunks: mpsc::Sender<S::Chunk>,
) {
    feed.sink.progress(feed.progress);
    if send(&mut feed, &chunks).await.is_none() {
        return;
    }
    let mut last_sent = Instant::now();
    loop {
        let runtime = Handle::current();
        // The semaphore is never closed.
        let permit = core.inner.watches.polling.acquire().await;
        let filling = core.run_blocking(move || {
            let outcome = feed.fill(CHUNK_BYTES);
            let outcome = outcome.map(|caught_up| caught_up && feed.subscribe(&runtime));
            (feed, outcome)
        });
        // No result means that the server is shutting down. The stream closes without an end event.
        let Some((back, outcome)) = filling.await else {
            return;
        };
        drop(permit);
        feed = back;
        let (caught_up, has_ended) = match outcome {
            Ok(caught_up) if core.is_draining() && !caught_up => {
                feed.sink.end(feed.progress);
                (false, true)
            }
            Ok(caught_up) => (caught_up, false),
            // During shutdown, report the shutdown instead of the read error.
            Err(error) if error.code == Code::ShuttingDown || core.is_draining() => {
                feed.sink.end(feed.progress);
                (false, true)
            }
            Err(error) => {
                feed.sink.failed(error);
                (false, true)
            }
        };
        let generation = core.access().generation();
        if let Err(refused) = feed.permit.renew(core.access()) {
            while feed.sink.take().is_some() {}
            feed.sink.failed(refused);
            send(&mut feed, &chunks).await;
            return;
        }
        // Skipping filtered-out batches can take long, so keep sending heartbeats.
        if !caught_up && !has_ended && last_sent.elapsed() >= heartbeat {
            feed.sink.progress(feed.progress);
        }
        let Some(sent) = send(&mut feed, &chunks).await else {
            return;
        };
        if sent > 0 {
            last_sent = Instant::now();
        }
        if has_ended || chunks.is_closed() {
            return;
        }
        if !caught_up {
            continue;
        }
        feed.watch.rest();
        feed.watch.set_idle(true);
        tokio::select! {
            () = feed.changed() => {}
            () = core.access().changed_since(generation) => {}
            () = chunks.closed() => return,
            () = core.draining() => {
                let progress = feed.latest_progress();
                feed.sink.end(progress);
                send(&mut feed, &chunks).await;
                return;
            }
            () = tokio::time::sleep_until(last_sent + heartbeat) => {
                let progress = feed.latest_progress();
                feed.sink.progress(progress);
            }
        }
        feed.watch.set_idle(false);
    }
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
    fn check_can_watch(&self) -> Result<()> {
        let detail = "watches do not work in a sharded store yet; poll with scans, or keep the watched keys in a store \
                      without shards";
        match self.is_sharded() {
            true => Err(Error::new(Code::Unsupported, detail)),
            false => Ok(()),
        }
    }

    /// Resolves once the store is sharded.
    async fn became_sharded(&self) {
        let Some(node) = self.inner.store.node() else {
            return std::future::pending().await;
        };
        loop {
            let changed = node.fence().changed();
            if self.is_sharded() {
                return;
            }
            changed.await;
        }
    }
}

impl Service {
    /// Opens a watch.
    ///
    /// # Errors
    /// There is no leader; the version is too old (the error has the oldest available one) or does not exist
    /// yet; namespace not found; an empty range; too many watches; the store is sharded.
    pub async fn watch<S: Sink>(&self, query: WatchQuery, sink: S) -> Result<Feed<S>> {
        for bound in [&query.range.start, &query.range.end].into_iter().flatten() {
            limits::key(self.limits(), bound)?;
        }
        if let Some(name) = &query.namespace {
            self.check_name(name)?;
        }
        let permit = Permit {
            caller: self.caller().clone(),
            namespace: query.namespace.clone(),
            range: query.range.clone(),
        };
        permit.check()?;
        let Ok(slot) = Arc::clone(&self.inner.watches.permits).try_acquire_owned() else {
            let max = self.limits().watches;
            let detail = format!("too many open watches: limits.watches is {max}");
            return Err(Error {
                limit: Some(max),
                ..Error::overloaded(detail, 1_000)
            });
        };
        // After the barrier this node has every version that another node may have reported.
        self.inner
            .store
            .scan_barrier(Consistency::Linearizable)
            .await?;
        self.check_can_watch()?;
        let service = self.clone();
        self.blocking(move || {
            let watch = service.engine().watch(WatchOptions {
                from: query.from.map(SeqNo),
                namespace: query.namespace,
                start: query.range.start,
                end: query.range.end,
            });
            let watch = watch.map_err(|error| service.explain_closed(error.into()))?;
            Ok(Feed {
                sink,
                core: Core::clone(&service),
                subscription: None,
                progress: watch.next_version().0 - 1,
                watch,
                batch: None,
                permit,
                _permit: slot,
            })
        })
        .await
    }
}
