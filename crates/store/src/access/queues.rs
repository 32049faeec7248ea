//! One first-in, first-out queue per key, to run one password check at a time for a user or an address.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// The lock of each key, and the number of tasks that hold it or wait for it.
type Locks<K> = Arc<Mutex<HashMap<K, (Arc<AsyncMutex<()>>, usize)>>>;

/// A queue takes memory only while a task is in it.
#[derive(Debug)]
pub struct Queues<K>(Locks<K>);

impl<K> Default for Queues<K> {
    fn default() -> Self {
        Self(Locks::default())
    }
}

/// The head of a queue. Dropping it admits the next task.
#[derive(derive_more::Debug)]
#[debug("QueuePermit")]
pub struct QueuePermit<K: Eq + Hash> {
    locks: Locks<K>,
    key: K,
    guard: Option<OwnedMutexGuard<()>>,
}

impl<K: Clone + Eq + Hash> Queues<K> {
    /// Waits for the tasks that entered the queue of `key` earlier. Dropping the future leaves the queue.
    pub async fn enter(&self, key: K) -> QueuePermit<K> {
        let lock = {
            let mut locks = self.0.lock();
            let (lock, tasks) = locks.entry(key.clone()).or_default();
            *tasks += 1;
            Arc::clone(lock)
        };
        let mut permit = QueuePermit {
            locks: Arc::clone(&self.0),
            key,
            guard: None,
        };
        permit.guard = Some(lock.lock_owned().await);
        permit
    }
}

impl<K: Eq + Hash> Drop for QueuePermit<K> {
    fn drop(&mut self) {
        let mut locks = self.locks.lock();
        if let Some((_, tasks)) = locks.get_mut(&self.key) {
            *tasks -= 1;
            if *tasks == 0 {
                locks.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn keys_are_independent_and_empty_queues_are_removed() {
        let queues = Queues::default();
        let mut cx = Context::from_waker(Waker::noop());
        let first = pin!(queues.enter("a")).poll(&mut cx);
        assert!(first.is_ready());
        assert!(pin!(queues.enter("a")).poll(&mut cx).is_pending());
        assert!(pin!(queues.enter("b")).poll(&mut cx).is_ready());
        let mut second = pin!(queues.enter("a"));
        assert!(second.as_mut().poll(&mut cx).is_pending());
        drop(first);
        assert!(second.poll(&mut cx).is_ready());
        assert!(queues.0.lock().is_empty());
    }
}
