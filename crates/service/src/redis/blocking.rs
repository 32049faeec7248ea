//! Blocking commands such as `BLPOP`: registering and waking clients.
//!
//! The front end first runs the command without blocking. If that finds nothing, the client is registered here and the
//! command runs again, to catch writes that arrived in between. The client then waits for one of its keys to change,
//! through any protocol or node. One shared task follows the changefeed and wakes the client that has waited longest. A
//! client that takes an element or leaves wakes the next one. No wakeup is lost, and a spurious one costs only a retry.
//! A new client does not overtake those already waiting.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::watch::Step;
use firn_engine::{Change, Watch, WatchOptions};
use tokio::sync::{Notify, oneshot};

use crate::blocking::{Waiter, wake};
use crate::service::{Core, Service};
use crate::store::ScopedNamespace;

/// How long the changefeed is still followed after the last blocked client has left.
const LINGER: Duration = Duration::from_secs(10);
/// Delay before the changefeed is reopened after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The registration of a blocked client. Dropping it wakes the next client.
#[derive(Debug)]
pub struct BlockedClient {
    core: Core,
    id: u64,
    namespace: String,
    keys: Vec<Vec<u8>>,
    wake: Arc<Notify>,
}

impl BlockedClient {
    /// Resolves when no further change can be missed. The caller must then retry its command.
    pub async fn ready(&self) {
        let mut hears = self.core.waiters().is_following.subscribe();
        // Cannot fail: the core owns the sender.
        let _ = hears.wait_for(|hears| *hears).await;
    }

    /// Whether this client may retry now: one of its queues starts with this client or with a shared waiter.
    pub fn is_next(&self) -> bool {
        let state = self.core.waiters().state.lock();
        let mut queues = self
            .keys
            .iter()
            .filter_map(|key| state.queue(&self.namespace, key));
        queues.any(|queue| {
            queue
                .front()
                .is_some_and(|first| first.shares || first.id == self.id)
        })
    }

    /// Wakes the clients at the head of this client's queues. If they cannot use the data, they pass the wakeup on.
    pub fn nudge(&self) {
        let state = self.core.waiters().state.lock();
        let queues = self.keys.iter();
        queues
            .filter_map(|key| state.queue(&self.namespace, key))
            .for_each(wake);
    }

    /// Resolves when a key has changed.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Wakes the next client in each queue, because this client could not use the change.
    pub fn pass_on(&self) {
        let state = self.core.waiters().state.lock();
        for key in &self.keys {
            let queue = state.queue(&self.namespace, key);
            let mut behind = queue.iter().flat_map(|queue| queue.iter());
            behind.find(|waiter| waiter.id == self.id);
            if let Some(next) = behind.next() {
                next.wake.notify_one();
            }
        }
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        let mut state = self.core.waiters().state.lock();
        state.count -= 1;
        for key in &self.keys {
            let Some(queues) = state.queues.get_mut(&self.namespace) else {
                continue;
            };
            if let Some(queue) = queues.get_mut(key) {
                queue.retain(|waiter| waiter.id != self.id);
                match queue.is_empty() {
                    true => drop(queues.remove(key)),
                    false => wake(queue),
                }
            }
        }
        state.queues.retain(|_, queues| !queues.is_empty());
    }
}

impl Service {
    /// Whether a client is already blocked on one of `keys`.
    pub fn is_waited_for<'a>(
        &self,
        place: &ScopedNamespace,
        mut keys: impl Iterator<Item = &'a [u8]>,
    ) -> bool {
        let state = self.waiters().state.lock();
        state.count > 0 && keys.any(|key| state.queue(place.name(), key).is_some())
    }

    /// Registers a client that blocks until one of `keys` changes.
    pub fn wait_for(
        &self,
        place: &ScopedNamespace,
        mut keys: Vec<Vec<u8>>,
        shares: bool,
    ) -> BlockedClient {
        keys.sort();
        keys.dedup();
        let wake = Arc::new(Notify::new());
        let mut state = self.waiters().state.lock();
        state.next += 1;
        state.count += 1;
        let (id, namespace) = (state.next, place.name().to_owned());
        let queues = state.queues.entry(namespace.clone()).or_default();
        for key in &keys {
            let wake = Arc::clone(&wake);
            let queue = queues.entry(key.clone()).or_default();
            queue.push_back(Waiter { id, shares, wake });
        }
        if !std::mem::replace(&mut state.is_followed, true) {
            tokio::spawn(follow(Core::clone(self)));
        }
        drop(state);
        BlockedClient {
            core: Core::clone(self),
            id,
            namespace,
            keys,
            wake,
        }
    }
}

impl Core {
    /// Wakes the clients that are blocked on these keys.
    pub(crate) fn wake(&self, keys: &[(String, Vec<u8>)]) {
        let state = self.waiters().state.lock();
        for (namespace, key) in keys {
            state.queue(namespace, key).into_iter().for_each(wake);
        }
    }

    /// The number of blocked clients.
    pub fn waiting_clients(&self) -> usize {
        self.waiters().state.lock().count
    }
}

/// Follows the changefeed while clients are blocked.
async fn follow(core: Core) {
    loop {
        let opener = core.clone();
        let opened = core
            .blocking(move || Ok(opener.engine().watch(WatchOptions::default())?))
            .await;
        let waiters = core.waiters();
        if let Ok(mut watch) = opened {
            waiters.is_following.send_replace(true);
            // Clients that registered earlier may have missed changes.
            waiters.state.lock().wake_all();
            while let Some(back) = tell(&core, watch).await {
                watch = back;
                let (tell, told) = oneshot::channel();
                watch.on_ready(Box::new(move || {
                    let _ = tell.send(());
                }));
                let is_idle = tokio::time::timeout(LINGER, told).await.is_err();
                let mut state = waiters.state.lock();
                if is_idle && state.count == 0 {
                    state.is_followed = false;
                    waiters.is_following.send_replace(false);
                    return;
                }
            }
            waiters.is_following.send_replace(false);
        }
        if core.is_draining() {
            waiters.state.lock().is_followed = false;
            return;
        }
        // The changefeed is briefly unavailable while a Raft snapshot replaces the database.
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Wakes the clients whose keys have changed. Returns `None` if the changefeed has ended.
async fn tell(core: &Core, mut watch: Watch) -> Option<Watch> {
    let own = core.clone();
    let told = core.run_blocking(move || {
        loop {
            match watch.step() {
                Ok(Step::Batch(batch)) => {
                    let state = own.waiters().state.lock();
                    for event in batch.events() {
                        match event.change {
                            Change::Put { key, .. } | Change::Delete { key } => {
                                state.queue(event.namespace, key).into_iter().for_each(wake);
                            }
                            Change::DeleteRange { start, end } => {
                                let queues = state.queues.get(event.namespace).into_iter();
                                let within =
                                    queues.flat_map(|q| q.range(start.to_vec()..end.to_vec()));
                                within.for_each(|(_, queue)| wake(queue));
                            }
                            Change::DropNamespace => state.wake_all(),
                        }
                    }
                }
                Ok(Step::Passed) => {}
                Ok(Step::CaughtUp) => return Some(watch),
                Err(_) => return None,
            }
        }
    });
    told.await.flatten()
}
