//! Reads the changefeed once for all watches, and tells each watch which batches concern it.
//!
//! A watch that has caught up *subscribes* with its namespace and key range. One task, the *dispatcher*, reads every
//! batch and looks up its keys in an interval tree. It queues the batch's position for each matching
//! subscriber. A subscriber seeks from one queued position to the next, so it neither wakes up for other batches nor
//! reads them.
//!
//! **Invariant.** Every batch that matches a subscriber, from the version at which it subscribed up to the dispatcher's
//! position, is in its queue or was taken from it. So a watch can subscribe only if it is not behind the dispatcher.
//!
//! A subscriber is *detached* when its queue is full or the dispatcher fails. It then reads the log by itself from its
//! first unread batch, reports any error that it finds there, and subscribes again when it has caught up.

mod intervals;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use firn_api::code::Code;
use firn_common::task_report::TaskEvent;
use firn_common::{Span, tasks};
use firn_engine::watch::{Step, WatchPosition};
use firn_engine::{Change, SeqNo, Watch, WatchBatch, WatchEvent};
use firn_replica::shard::{Piece, rows};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::backend::is_system;
use crate::error::Result;
use crate::pool::Pool;
use crate::range::Range;
use crate::watch::index::intervals::Intervals;

/// The name of the dispatcher's task.
pub const DISPATCH_TASK: &str = "watch_dispatch";
/// Maximum number of positions queued for one subscriber.
const MAX_QUEUED: usize = 4_096;
/// Maximum number of batches that the dispatcher reads in one job of the blocking pool.
const MAX_BATCHES_PER_JOB: usize = 10_000;

/// A weak reference to the current index, which exists only while it has subscribers.
#[derive(Debug, Default)]
pub struct WatchIndex(Mutex<Weak<Index>>);

#[derive(Debug)]
struct Index {
    /// The [`Watch::database_id`] of the dispatcher. Installing a Raft snapshot replaces the database.
    database: usize,
    state: Mutex<State>,
    /// Dropped with the last subscription, which ends the dispatcher.
    _alive: oneshot::Sender<()>,
}

#[derive(Debug)]
struct State {
    /// The dispatcher has queued all batches before this position.
    position: WatchPosition,
    is_closed: bool,
    /// The ranges of the watches on all namespaces.
    everywhere: Intervals,
    by_namespace: BTreeMap<String, Intervals>,
    subscribers: BTreeMap<u64, Subscriber>,
    next_id: u64,
}

#[derive(Debug)]
struct Subscriber {
    /// The watch had read all earlier versions when it subscribed.
    from: SeqNo,
    queue: VecDeque<WatchPosition>,
    /// Set once the subscriber is detached: the position from which it must read the log itself, after its queued
    /// batches.
    detached_at: Option<WatchPosition>,
    wake: Arc<Notify>,
}

/// What a subscriber must do next. In each case, it has no unread matching batch before the given position.
#[derive(Clone, Copy, Debug)]
pub enum Next {
    /// Read the batch at this position.
    Batch(WatchPosition),
    /// Wait for [`Subscription::changed`].
    CaughtUp(WatchPosition),
    /// Drop the subscription, and read every batch from this position on.
    Detached(WatchPosition),
}

/// A watch's entry in the index, which is removed when this is dropped.
#[derive(Debug)]
pub struct Subscription {
    index: Arc<Index>,
    id: u64,
    namespace: Option<String>,
    start: Vec<u8>,
    wake: Arc<Notify>,
}

impl WatchIndex {
    /// Subscribes a watch that has just caught up. Returns `None` if the dispatcher has read further in the meantime.
    pub fn subscribe(
        &self,
        watch: &Watch,
        (namespace, range): (Option<&str>, &Range),
        (pool, runtime): (&Pool, &tokio::runtime::Handle),
    ) -> Option<Subscription> {
        let index = {
            let mut current = self.0.lock();
            let is_usable = |index: &Arc<Index>| {
                index.database == watch.database_id() && !index.state.lock().is_closed
            };
            current.upgrade().filter(is_usable).unwrap_or_else(|| {
                let index = Index::start(watch.fork_unfiltered(), pool, runtime);
                *current = Arc::downgrade(&index);
                index
            })
        };
        let mut state = index.state.lock();
        if state.is_closed || state.position.next > watch.next_version() {
            return None;
        }
        let id = state.next_id;
        let wake = Arc::new(Notify::new());
        state.next_id += 1;
        let subscriber = Subscriber {
            from: watch.next_version(),
            queue: VecDeque::new(),
            detached_at: None,
            wake: Arc::clone(&wake),
        };
        state.subscribers.insert(id, subscriber);
        let start = range.start.clone().unwrap_or_default();
        let ranges = match namespace {
            Some(name) => state.by_namespace.entry(name.to_owned()).or_default(),
            None => &mut state.everywhere,
        };
        ranges.insert(id, &start, range.end.as_deref());
        drop(state);
        Some(Subscription {
            index,
            id,
            namespace: namespace.map(str::to_owned),
            start,
            wake,
        })
    }
}

impl Subscription {
    /// Takes the next queued position.
    pub fn next(&self) -> Next {
        let mut state = self.index.state.lock();
        let position = state.position;
        let Some(subscriber) = state.subscribers.get_mut(&self.id) else {
            return Next::Detached(position);
        };
        if let Some(batch) = subscriber.queue.pop_front() {
            return Next::Batch(batch);
        }
        subscriber.queue.shrink_to(4);
        subscriber
            .detached_at
            .map_or(Next::CaughtUp(position), Next::Detached)
    }

    /// A position before which no unread batch concerns the subscriber.
    pub fn first_unread(&self) -> WatchPosition {
        let state = self.index.state.lock();
        let subscriber = state.subscribers.get(&self.id);
        let unread = subscriber.and_then(|it| it.queue.front().copied().or(it.detached_at));
        unread.unwrap_or(state.position)
    }

    /// Resolves when [`Subscription::next`] may have more than at its last call.
    pub async fn changed(&self) {
        self.wake.notified().await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.index.state.lock();
        state.subscribers.remove(&self.id);
        let Some(name) = &self.namespace else {
            return state.everywhere.remove(self.id, &self.start);
        };
        if let Some(ranges) = state.by_namespace.get_mut(name) {
            ranges.remove(self.id, &self.start);
            if ranges.is_empty() {
                state.by_namespace.remove(name);
            }
        }
    }
}

impl State {
    /// Queues the batch at `self.position` for the subscribers that it matches. `found` is scratch space.
    fn dispatch(&mut self, batch: &WatchBatch, found: &mut Vec<u64>) {
        let at = self.position;
        for event in batch.events() {
            if is_system(event.namespace) {
                self.dispatch_row(&event, found);
                continue;
            }
            let in_namespace = self.by_namespace.get(event.namespace);
            for ranges in in_namespace.into_iter().chain([&self.everywhere]) {
                match event.change {
                    Change::Put { key, .. } | Change::Delete { key } => {
                        ranges.containing(key, found);
                    }
                    Change::DeleteRange { start, end } => {
                        ranges.overlapping(start, Some(end), found);
                    }
                    Change::DropNamespace => ranges.overlapping(&[], None, found),
                }
            }
            for id in found.drain(..) {
                if let Some(subscriber) = self.subscribers.get_mut(&id) {
                    subscriber.push(at);
                }
            }
        }
    }

    /// Handles a change of the shard's own metadata. If it announces that a key range has moved here, queues the batch
    /// for the watches on that range. A change of the catalog or of the shard's identity is queued for all watches.
    fn dispatch_row(&mut self, event: &WatchEvent<'_>, found: &mut Vec<u64>) {
        let (rows::NAMESPACE, Change::Put { key, value, .. }) = (event.namespace, event.change)
        else {
            return;
        };
        let span = match str::from_utf8(key) {
            Ok(rows::CATALOG | rows::SELF) => Span::ALL,
            Ok(rows::ACCEPTED) => rows::decode(value).map_or(Span::ALL, |piece: Piece| piece.span),
            _ => return,
        };
        for ranges in self.by_namespace.values().chain([&self.everywhere]) {
            ranges.overlapping(&span.start, span.end.as_deref(), found);
        }
        for id in found.drain(..) {
            if let Some(subscriber) = self.subscribers.get_mut(&id) {
                subscriber.push(self.position);
            }
        }
    }
}

impl Subscriber {
    fn push(&mut self, at: WatchPosition) {
        let is_queued = self.queue.back().is_some_and(|last| last.next == at.next);
        if is_queued || at.next < self.from || self.detached_at.is_some() {
            return;
        }
        if self.queue.len() < MAX_QUEUED {
            self.queue.push_back(at);
        } else {
            self.detached_at = Some(at);
        }
        self.wake.notify_one();
    }
}

impl Index {
    /// Creates an index at the position of `watch`, and spawns its dispatcher.
    fn start(watch: Watch, pool: &Pool, runtime: &tokio::runtime::Handle) -> Arc<Self> {
        let (alive, dropped) = oneshot::channel();
        let index = Arc::new(Self {
            database: watch.database_id(),
            state: Mutex::new(State {
                position: watch.tell(),
                is_closed: false,
                everywhere: Intervals::default(),
                by_namespace: BTreeMap::new(),
                subscribers: BTreeMap::new(),
                next_id: 0,
            }),
            _alive: alive,
        });
        let dispatcher = Dispatcher {
            index: Arc::downgrade(&index),
            watch,
        };
        tasks::spawn_on(runtime, dispatcher.run(pool.clone(), dropped));
        index
    }
}

/// Reads the changefeed for an index. Dropping it detaches all subscribers.
struct Dispatcher {
    index: Weak<Index>,
    watch: Watch,
}

impl Dispatcher {
    /// Runs until the index is dropped or the changefeed fails.
    async fn run(mut self, pool: Pool, mut dropped: oneshot::Receiver<()>) -> Option<()> {
        loop {
            pool.tasks.report(DISPATCH_TASK, TaskEvent::Started);
            let read = pool.run(move || Ok(self.read()?.map(|is_caught_up| (self, is_caught_up))));
            let read = read.await.and_then(|read| read);
            let event = match &read {
                // Each subscriber is detached, and reads the log by itself.
                Err(error) if !matches!(error.code, Code::ShuttingDown | Code::VersionTooOld) => {
                    TaskEvent::FellBack(error.to_string())
                }
                _ => TaskEvent::Succeeded,
            };
            pool.tasks.report(DISPATCH_TASK, event);
            let is_caught_up;
            (self, is_caught_up) = read.ok()??;
            if is_caught_up {
                let (sender, ready) = oneshot::channel();
                self.watch.on_ready(Box::new(move || {
                    let _ = sender.send(());
                }));
                tokio::select! {
                    biased;
                    _ = &mut dropped => return None,
                    _ = ready => {}
                }
            }
        }
    }

    /// Dispatches the available batches. Returns whether it has caught up, or `None` if the index is gone. Blocks.
    fn read(&mut self) -> Result<Option<bool>> {
        let Some(index) = self.index.upgrade() else {
            return Ok(None);
        };
        let mut found = Vec::new();
        for _ in 0..MAX_BATCHES_PER_JOB {
            let step = self.watch.step()?;
            let mut state = index.state.lock();
            match step {
                Step::Batch(batch) => state.dispatch(&batch, &mut found),
                Step::Passed => {}
                Step::CaughtUp => return Ok(Some(true)),
            }
            state.position = self.watch.tell();
        }
        Ok(Some(false))
    }
}

impl Drop for Dispatcher {
    fn drop(&mut self) {
        let Some(index) = self.index.upgrade() else {
            return;
        };
        let mut state = index.state.lock();
        state.is_closed = true;
        let position = state.position;
        for subscriber in state.subscribers.values_mut() {
            subscriber.detached_at.get_or_insert(position);
            subscriber.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests;
