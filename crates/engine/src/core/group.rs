//! Group commit: one of the threads that wait for the same slow operation performs it for all.
//!
//! Each thread adds its item to a queue. The first becomes the *leader*: it takes the whole queue, processes it and
//! returns the items to their owners. Threads that arrive meanwhile form the next group, led by the first of them.
//!
//! Sharing only the fsync took 50% more CPU time with sixteen writers on two cores: all writers woke at once to contend
//! for the same locks, and each made a system call for its record. With group commit, one call wakes them after all
//! work is done.
//!
//! Invariants: there is one leader at a time. Each item is returned exactly once. While a thread waits, a leader is
//! active or has been signalled. If the leader panics, the items are returned in their current state.
//!
//! `cargo xtask loom` model-checks this module.

use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;

use firn_io::clock::Clock;

use crate::base::batch::{Commit, WriteBatch};
use crate::base::error::Result;
use crate::base::key::SeqNo;
use crate::base::sync::{AtomicUsize, Mutex, OnceSignal, Ordering, thread};
use crate::core::watched_reads::WatchedRead;
use crate::table::memtable::Position;
use crate::tree::TreeState;

/// The version of a condition's key, read before the commit lock was taken, and the tree state it was read from.
#[derive(Debug)]
pub(crate) struct ConditionRead {
    pub(crate) state: Arc<TreeState>,
    /// The read saw every write up to this sequence number, and may have seen later ones.
    pub(crate) seen: SeqNo,
    /// The key's position in the active memtable of `state`.
    pub(crate) position: Position,
    pub(crate) version: Option<SeqNo>,
    /// When `version` expires, in Unix milliseconds.
    pub(crate) expires_at_ms: Option<u64>,
}

/// A queued batch and, once processed, its result.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) batch: WriteBatch,
    pub(crate) reads: Vec<ConditionRead>,
    /// The registration of the batch's read set, if it has one.
    pub(crate) watched: Option<Arc<WatchedRead>>,
    /// The writer's thread, as long as the write may still yield to a transaction that runs alone (see
    /// `commit::admission`).
    pub(crate) yielding_thread: Option<ThreadId>,
    /// The write has yielded to a transaction that runs alone. Nothing was written, and the writer must retry.
    pub(crate) has_yielded: bool,
    pub(crate) result: Option<Result<Commit>>,
}

/// How many times a leader yields the CPU, for each expected member, while it waits for its group to gather.
const YIELDS_PER_MEMBER: usize = 4;
/// The longest time that a leader waits for its group to gather. One yield can take long if other threads are busy with
/// long computations.
const GATHER_TIMEOUT: Duration = Duration::from_micros(500);

/// A group commit queue, in which one thread processes the items of all waiting threads.
#[derive(Debug)]
pub(crate) struct GroupCommit<T> {
    queue: Mutex<Queue<T>>,
    /// Items in the queue.
    waiting: AtomicUsize,
}

#[derive(Debug)]
struct Queue<T> {
    has_leader: bool,
    items: Vec<T>,
    /// The signals of the group that the queued items will form.
    signals: Arc<GroupSignals<T>>,
    /// Expected group size: the last group plus the items that were queued when it finished.
    expected: usize,
}

/// What the threads of one group wait for.
#[derive(Debug)]
struct GroupSignals<T> {
    /// Set when the thread that queued the group's first item may start as the leader.
    leader_signal: OnceSignal<()>,
    /// The processed items, in queue order.
    done: OnceSignal<Vec<Mutex<Option<T>>>>,
}

impl<T> GroupSignals<T> {
    /// Waits until the group is done, then takes the item at index `slot`.
    fn take(&self, slot: usize) -> T {
        let item = self.done.wait().get(slot).and_then(|i| i.lock().take());
        #[expect(
            clippy::expect_used,
            reason = "a group returns its items in order, and each member takes its own exactly once"
        )]
        item.expect("the group returns each item at its original index")
    }
}

/// A leader's guard. Dropping it returns the items and signals the next leader, even after a panic.
struct LeaderGuard<'a, T> {
    group: &'a GroupCommit<T>,
    items: Vec<T>,
    signals: &'a GroupSignals<T>,
}

impl<T> Default for GroupSignals<T> {
    fn default() -> Self {
        Self {
            leader_signal: OnceSignal::new(),
            done: OnceSignal::new(),
        }
    }
}

impl<T> Default for GroupCommit<T> {
    fn default() -> Self {
        Self {
            queue: Mutex::new(Queue {
                has_leader: false,
                items: Vec::new(),
                signals: Arc::default(),
                expected: 0,
            }),
            waiting: AtomicUsize::new(0),
        }
    }
}

impl<T> GroupCommit<T> {
    /// Queues `item` and returns it once a leader has processed it. If this thread becomes the leader, it calls `work`
    /// with the group's items in arrival order.
    pub(crate) fn run(&self, item: T, clock: &dyn Clock, work: impl FnOnce(&mut [T])) -> T {
        let (signals, slot, has_leader) = {
            let mut queue = self.queue.lock();
            let slot = queue.items.len();
            queue.items.push(item);
            self.waiting.store(slot + 1, Ordering::Relaxed);
            let has_leader = std::mem::replace(&mut queue.has_leader, true);
            (Arc::clone(&queue.signals), slot, has_leader)
        };
        if slot == 0 {
            if has_leader {
                signals.leader_signal.wait();
            }
            let mut guard = self.begin(&signals, clock);
            work(&mut guard.items);
        }
        signals.take(slot)
    }

    fn begin<'a>(&'a self, signals: &'a GroupSignals<T>, clock: &dyn Clock) -> LeaderGuard<'a, T> {
        self.wait_for_members(clock);
        let mut queue = self.queue.lock();
        self.waiting.store(0, Ordering::Relaxed);
        queue.signals = Arc::default();
        LeaderGuard {
            group: self,
            items: std::mem::take(&mut queue.items),
            signals,
        }
    }

    /// Yields so that the members of the last group can queue their next items. They were woken together, and without
    /// this the first to return would form a group alone and make the others wait for two commits.
    ///
    /// Stops when the expected number has arrived, or after a bounded number of yields. A yield takes 1 to 2 µs while
    /// other threads have a little work, and less if they are idle.
    fn wait_for_members(&self, clock: &dyn Clock) {
        let expected = self.queue.lock().expected;
        if expected < 2 {
            return;
        }
        let begin = clock.monotonic();
        for _ in 0..YIELDS_PER_MEMBER * expected {
            let is_complete = self.waiting.load(Ordering::Relaxed) >= expected;
            if is_complete || clock.monotonic().saturating_sub(begin) > GATHER_TIMEOUT {
                break;
            }
            thread::yield_now();
        }
    }
}

impl<T> Drop for LeaderGuard<'_, T> {
    fn drop(&mut self) {
        let next = {
            let mut queue = self.group.queue.lock();
            queue.expected = self.items.len() + queue.items.len();
            queue.has_leader = !queue.items.is_empty();
            queue.has_leader.then(|| Arc::clone(&queue.signals))
        };
        if let Some(next) = next {
            next.leader_signal.set(());
        }
        let items = self.items.drain(..).map(|item| Mutex::new(Some(item)));
        self.signals.done.set(items.collect());
    }
}

#[cfg(all(test, loom))]
mod loom_tests;

#[cfg(all(test, not(loom)))]
mod tests;
