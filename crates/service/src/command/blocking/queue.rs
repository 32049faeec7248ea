//! The queues of blocked commands, and the tasks that wake them.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_common::{Span, tasks};
use firn_replica::shard::ShardId;
use firn_shard::watch::changes::{ChangesCall, Event, Filter, Mode};
use firn_store::backoff::Backoff;
use firn_store::range::successor;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::command::blocking::Waiters;
use crate::command::blocking::state::{KeyName, Queue, QueuePosition, Waiter, WakeReceipt, Wakeup};

/// How long a queue waits for a woken command to begin its attempt. A client that reads its replies slowly can delay
/// that.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The first and the longest backoff delay while the shard that owns a key cannot be reached.
const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// The shard whose changefeed a queue follows, and the next version in it.
type Cursor = (ShardId, u64);

/// A command's entry in the queues of its keys. Dropping it removes the command.
pub(super) struct QueueEntry<'a> {
    waiters: &'a Arc<Waiters>,
    position: QueuePosition,
    keys: Vec<KeyName>,
    pub(super) wakeups: mpsc::UnboundedReceiver<Wakeup>,
    /// Whether older commands wait for one of the keys. The command then makes its first attempt only when it is woken.
    pub(super) is_behind_others: bool,
    pub(super) is_trying: Arc<AtomicBool>,
}

impl<'a> QueueEntry<'a> {
    pub(super) fn new(
        waiters: &'a Arc<Waiters>,
        since_ms: u64,
        keys: Vec<KeyName>,
        consumes: bool,
    ) -> Self {
        let watching = &waiters;
        let position = (
            since_ms,
            watching.next_number.fetch_add(1, Ordering::Relaxed),
        );
        let (sender, wakeups) = mpsc::unbounded_channel();
        let is_trying = Arc::new(AtomicBool::new(false));
        let mut queues = watching.queues.lock();
        let mut is_behind_others = false;
        watching.blocked.fetch_add(1, Ordering::SeqCst);
        for key in &keys {
            let queue = queues.entry(key.clone()).or_default();
            let waiter = Waiter {
                wakeups: sender.clone(),
                class: None,
                consumes,
                is_trying: Arc::clone(&is_trying),
                is_failing: false,
            };
            queue.waiters.insert(position, waiter);
            if consumes
                && queue
                    .waiters
                    .range(..position)
                    .any(|(_, it)| it.consumes && !it.is_failing)
            {
                is_behind_others = true;
                queue.arriving.insert(position, Vec::new());
                waiters.wake(key, queue, &[]);
            }
        }
        Self {
            waiters,
            position,
            keys,
            wakeups,
            is_behind_others,
            is_trying,
        }
    }

    /// Records that the command has found no data, and starts the tasks that watch its keys if they are not running.
    pub(super) fn block(&self, class: Option<u64>) {
        let mut queues = self.waiters.queues.lock();
        for key in &self.keys {
            if let Some(queue) = queues.get_mut(key) {
                queue
                    .waiters
                    .entry(self.position)
                    .and_modify(|waiter| waiter.class = class);
                queue.arriving.remove(&self.position);
                self.waiters.task_of(key, queue);
            }
        }
    }

    /// Stops or resumes the wakeups of the command.
    pub(super) fn set_failing(&mut self, is_failing: bool) {
        let mut queues = self.waiters.queues.lock();
        for key in &self.keys {
            if let Some(waiter) = queues
                .get_mut(key)
                .and_then(|it| it.waiters.get_mut(&self.position))
            {
                waiter.is_failing = is_failing;
            }
        }
        while is_failing && self.wakeups.try_recv().is_ok() {}
    }

    /// The receipts of all writers whose data the attempt after `wakeup` may find. Those writers wait while the
    /// receipts exist.
    pub(super) fn writers(&self, wakeup: &Wakeup) -> Vec<WakeReceipt> {
        let queues = self.waiters.queues.lock();
        let own = self.keys.iter().filter_map(|key| queues.get(key));
        let later = own.flat_map(|queue| queue.writes.values().chain(&queue.receipts));
        later.flatten().chain(&wakeup.receipts).cloned().collect()
    }
}

/// Registers a write in flight with the queues of its keys. Keep it until the commands in those queues have been woken.
pub(super) struct AwaitedWrite<'a> {
    waiters: &'a Arc<Waiters>,
    number: u64,
    keys: Vec<KeyName>,
}

impl<'a> AwaitedWrite<'a> {
    pub(super) fn begin(
        waiters: &'a Arc<Waiters>,
        keys: &[&[u8]],
        receipts: &[WakeReceipt],
    ) -> Self {
        let watching = &waiters;
        let number = watching.next_number.fetch_add(1, Ordering::Relaxed);
        let mut queues = watching.queues.lock();
        let mut awaited = Vec::new();
        for key in keys {
            for (name, queue) in queues.range_mut(names_of(key)) {
                queue.writes.insert(number, receipts.to_vec());
                awaited.push(name.clone());
            }
        }
        Self {
            waiters,
            number,
            keys: awaited,
        }
    }
}

impl Drop for AwaitedWrite<'_> {
    fn drop(&mut self) {
        let mut queues = self.waiters.queues.lock();
        for key in &self.keys {
            if let Some(queue) = queues.get_mut(key) {
                queue.writes.remove(&self.number);
            }
        }
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        let watching = &self.waiters;
        let mut queues = watching.queues.lock();
        watching.blocked.fetch_sub(1, Ordering::SeqCst);
        for key in &self.keys {
            if let Some(queue) = queues.get_mut(key) {
                queue.waiters.remove(&self.position);
                queue.arriving.remove(&self.position);
                if queue.waiters.is_empty() && queue.task.is_none() {
                    queues.remove(key);
                }
            }
        }
    }
}

/// The range of queue names that covers `key` in all namespaces, because a transaction or `MOVE` may write to any of
/// them.
fn names_of(key: &[u8]) -> std::ops::Range<KeyName> {
    (key.to_vec(), String::new())..(successor(key), String::new())
}

impl Waiters {
    /// Whether a client of this node waits for any key.
    pub(super) fn has_waiters(&self) -> bool {
        self.blocked.load(Ordering::SeqCst) > 0
    }

    /// Whether a client of this node waits for `key`, in any namespace.
    pub(super) fn is_awaited(&self, key: &[u8]) -> bool {
        let queues = self.queues.lock();
        queues
            .range(names_of(key))
            .any(|(_, queue)| !queue.waiters.is_empty())
    }

    /// Holds a clone of `receipt` for each newly queued command on `keys`, until that command has made its first
    /// attempt.
    pub(super) fn await_arrivals(&self, keys: &[&[u8]], receipt: &WakeReceipt) {
        let mut queues = self.queues.lock();
        for key in keys {
            for (_, queue) in queues.range_mut(names_of(key)) {
                queue
                    .arriving
                    .values_mut()
                    .for_each(|kept| kept.push(receipt.clone()));
            }
        }
    }

    /// Wakes the commands that wait for `keys`. Clones of `receipts` are held until those commands have made their
    /// attempts.
    pub(super) fn wake_keys<'k>(
        self: &Arc<Self>,
        keys: impl Iterator<Item = &'k [u8]>,
        receipts: &[WakeReceipt],
    ) {
        let mut queues = self.queues.lock();
        for key in keys {
            for (name, queue) in queues.range_mut(names_of(key)) {
                if !queue.waiters.is_empty() {
                    self.wake(name, queue, receipts);
                }
            }
        }
    }

    fn wake(self: &Arc<Self>, key: &KeyName, queue: &mut Queue, receipts: &[WakeReceipt]) {
        let kept = queue.receipts.get_or_insert_default();
        for receipt in receipts.iter().filter(|receipt| !receipt.is_closed()) {
            if !kept.iter().any(|other| other.same_channel(receipt)) {
                kept.push(receipt.clone());
            }
        }
        self.task_of(key, queue).notify_one();
    }

    /// Starts the task of a queue, unless it is running.
    fn task_of<'q>(self: &Arc<Self>, key: &KeyName, queue: &'q mut Queue) -> &'q Notify {
        queue.task.get_or_insert_with(|| {
            let woken = Arc::new(Notify::new());
            let waiters = Arc::clone(self);
            let key = key.clone();
            let own = Arc::clone(&woken);
            tasks::spawn(async move {
                tokio::select! {
                    biased;
                    () = waiters.store.draining() => {}
                    () = waiters.serve_queue(&key, &own) => {}
                }
            });
            woken
        })
    }

    /// Wakes the commands of a queue until it is empty.
    async fn serve_queue(self: &Arc<Self>, key: &KeyName, woken: &Notify) {
        let mut cursor = None;
        loop {
            // Long-poll the key's shard in a separate task. Local wakeups then do not cancel the call, which would
            // leave abandoned calls on that shard.
            let waiters = Arc::clone(self);
            let name = key.clone();
            let mut call = tasks::spawn(async move { waiters.await_change(&name, cursor).await });
            let answer = loop {
                tokio::select! {
                    biased;
                    answer = &mut call => break answer,
                    () = woken.notified() => self.wake_in_order(key).await,
                }
            };
            let is_changed;
            (cursor, is_changed) = answer.unwrap_or((None, true));
            if is_changed {
                self.wake_in_order(key).await;
            }
            let mut queues = self.queues.lock();
            if queues.get(key).is_none_or(|queue| queue.waiters.is_empty()) {
                queues.remove(key);
                return;
            }
        }
    }

    /// Wakes the commands of a queue in FIFO order. Skips a command if an older one of the same class has just found no
    /// data.
    async fn wake_in_order(&self, key: &KeyName) {
        let (waiters, receipts) = {
            let mut queues = self.queues.lock();
            let Some(queue) = queues.get_mut(key) else {
                return;
            };
            let waiters = queue.waiters.values().filter(|it| !it.is_failing);
            let waiters: Vec<Waiter> = waiters.cloned().collect();
            (waiters, queue.receipts.take().unwrap_or_default())
        };
        let mut failed = BTreeSet::<u64>::new();
        let mut readers = Vec::new();
        for waiter in waiters {
            if waiter.class.is_some_and(|class| failed.contains(&class)) {
                continue;
            }
            let (found_nothing, mut result) = oneshot::channel();
            // A command that has left drops the wakeup.
            let _ = waiter.wakeups.send(Wakeup {
                receipts: receipts.clone(),
                failed: failed.clone(),
                found_nothing,
            });
            if !waiter.consumes {
                readers.push(result);
                continue;
            }
            let deadline = Instant::now() + self.members.request_timeout();
            let mut tried = timeout(MAX_DELAY, &mut result).await;
            while tried.is_err()
                && waiter.is_trying.load(Ordering::Relaxed)
                && Instant::now() < deadline
            {
                tried = timeout(MAX_DELAY, &mut result).await;
            }
            if let Ok(Ok(Some(class))) = tried {
                failed.insert(class);
            }
        }
        let deadline = Instant::now() + MAX_DELAY;
        for result in readers {
            let _ = timeout_at(deadline, result).await;
        }
    }

    /// Long-polls the changefeed of the key's shard. Returns the new cursor, and whether the key may have changed since
    /// `cursor`.
    async fn await_change(&self, name: &KeyName, cursor: Option<Cursor>) -> (Option<Cursor>, bool) {
        let (key, namespace) = name;
        let owner = || self.router.owner_by_name(namespace, key).ok();
        let filter = Filter {
            namespace: Some(namespace.clone()),
            span: Span::of_key(key),
            has_values: false,
        };
        if let Some((shard, next)) = cursor {
            let from = Some(next);
            let mode = Mode::Wait;
            let call = ChangesCall { filter, from, mode };
            let mut fetched = pin!(self.watcher.fetch_changes(shard, call));
            loop {
                let rerouted = self.router.routes_changed.notified();
                if owner() != Some(shard) {
                    return (None, false);
                }
                let page = tokio::select! {
                    biased;
                    page = &mut fetched => page,
                    () = rerouted => continue,
                };
                let Ok(page) = page else {
                    return (None, false);
                };
                let has = |is_it: fn(&Event) -> bool| page.items.iter().any(|it| is_it(&it.event));
                if has(|event| matches!(event, Event::Release)) {
                    self.router.refresh_routes();
                }
                let is_changed = has(|event| !matches!(event, Event::Catalog { .. }));
                return (Some((shard, page.next)), is_changed);
            }
        }
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        while !backoff.is_at_limit() {
            let filter = filter.clone();
            let from = None;
            let mode = Mode::Applied;
            if let Some(shard) = owner()
                && let Ok(page) = self
                    .watcher
                    .fetch_changes(shard, ChangesCall { filter, from, mode })
                    .await
            {
                return (Some((shard, page.next)), true);
            }
            self.router.refresh_routes();
            sleep(backoff.next_delay()).await;
        }
        // The namespace may have been dropped, which the commands must learn.
        (None, self.store.backend.namespace(namespace).is_err())
    }
}
