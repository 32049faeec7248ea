//! Per-key queues of blocked clients. [`crate::redis::blocking`] adds and wakes the clients.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) id: u64,
    /// Whether the client waits for data that it does not consume, such as stream entries. All such clients are woken.
    pub(crate) shares: bool,
    pub(crate) wake: Arc<Notify>,
}

pub(crate) type Queues = BTreeMap<Vec<u8>, VecDeque<Waiter>>;

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) next: u64,
    /// By namespace and key.
    pub(crate) queues: BTreeMap<String, Queues>,
    pub(crate) count: usize,
    pub(crate) is_followed: bool,
}

/// All blocked clients of the server.
#[derive(Debug)]
pub(crate) struct Waiters {
    pub(crate) state: Mutex<State>,
    /// Whether the changefeed is being followed, so that no further change can be missed.
    pub(crate) is_following: watch::Sender<bool>,
}

impl Default for Waiters {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            is_following: watch::Sender::new(false),
        }
    }
}

/// Wakes the first exclusive waiter and all shared waiters.
pub(crate) fn wake(queue: &VecDeque<Waiter>) {
    let mut is_first = true;
    for waiter in queue {
        if waiter.shares || std::mem::take(&mut is_first) {
            waiter.wake.notify_one();
        }
    }
}

impl State {
    pub(crate) fn queue(&self, namespace: &str, key: &[u8]) -> Option<&VecDeque<Waiter>> {
        self.queues.get(namespace)?.get(key)
    }

    pub(crate) fn wake_all(&self) {
        let queues = self.queues.values().flat_map(BTreeMap::values);
        queues.flatten().for_each(|waiter| waiter.wake.notify_one());
    }
}
