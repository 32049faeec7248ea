//! Jobs that wait for data, in one queue per key, longest waiter first.
//!
//! A job that may block has an entry from its start until its caller stops waiting. It joins the queues of its keys
//! when it first finds no data, before that read is validated. So a later write either fails the validation or finds
//! the job in the queue. A group *claims* a job to run it, and *parks* it again if there is still no data.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::txn::job::{Awaited, Member, QueuePosition, WaitKeys};

/// The name of a namespace, and a key in it.
pub(super) type KeyName = (String, Vec<u8>);

#[derive(Default)]
struct Waiter {
    /// The job, while it is parked. `None` while a group is running it.
    parked: Option<Member>,
    /// `None` until the job first finds no data.
    keys: Option<WaitKeys>,
    /// Whether one of the job's keys changed while a group was running it. The keys are then checked again when the job
    /// is parked.
    missed_change: bool,
    is_cancelled: bool,
}

/// The waiters of one key, indexed by [`Awaited`].
type Queue = [BTreeSet<QueuePosition>; Awaited::ALL.len()];

#[derive(Default)]
struct State {
    waiters: BTreeMap<QueuePosition, Waiter>,
    queues: BTreeMap<String, BTreeMap<Vec<u8>, Queue>>,
    last_number: u64,
}

impl State {
    fn queue(&self, namespace: &str, key: &[u8]) -> Option<&Queue> {
        self.queues.get(namespace)?.get(key)
    }
}

/// The blocked jobs of a server.
#[derive(Default)]
pub(super) struct Waiters {
    state: Mutex<State>,
    /// The number of jobs in queues, which writers read without the lock.
    queued: AtomicUsize,
}

impl Waiters {
    /// Whether any job waits.
    #[inline]
    pub(super) fn any(&self) -> bool {
        self.len() > 0
    }

    /// The number of jobs that wait.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.queued.load(Ordering::SeqCst)
    }

    /// Creates the entry of a job that may block.
    pub(super) fn add(&self, since_ms: u64) -> QueuePosition {
        let mut state = self.state.lock();
        state.last_number += 1;
        let position = (since_ms, state.last_number);
        state.waiters.insert(position, Waiter::default());
        position
    }

    /// Removes a job's entry, and drops the job if it is parked. Returns the keys for whose absence another job is now
    /// the first to wait. That job must run, because only the first one learns when a key expires.
    #[must_use]
    pub(super) fn remove(&self, position: QueuePosition) -> Vec<KeyName> {
        let mut passed_on = Vec::new();
        let mut state = self.state.lock();
        let Some(waiter) = state.waiters.remove(&position) else {
            return passed_on;
        };
        let Some(wait) = &waiter.keys else {
            return passed_on;
        };
        self.queued.fetch_sub(1, Ordering::SeqCst);
        if let Some(queues) = state.queues.get_mut(&wait.namespace) {
            for key in &wait.keys {
                let Some(queue) = queues.get_mut(key) else {
                    continue;
                };
                let positions = &mut queue[wait.awaited as usize];
                positions.remove(&position);
                if wait.awaited == Awaited::Absence && positions.first() > Some(&position) {
                    passed_on.push((wait.namespace.clone(), key.clone()));
                }
                if queue.iter().all(BTreeSet::is_empty) {
                    queues.remove(key);
                }
            }
            if queues.is_empty() {
                state.queues.remove(&wait.namespace);
            }
        }
        // Unlock first, so that the removed job is not dropped under the lock.
        drop(state);
        passed_on
    }

    /// Adds a job to the queues of its keys.
    pub(super) fn enqueue(&self, position: QueuePosition, wait: WaitKeys) {
        let state = &mut *self.state.lock();
        let Some(waiter) = state
            .waiters
            .get_mut(&position)
            .filter(|waiter| waiter.keys.is_none())
        else {
            return;
        };
        let queues = state.queues.entry(wait.namespace.clone()).or_default();
        for key in &wait.keys {
            queues.entry(key.clone()).or_default()[wait.awaited as usize].insert(position);
        }
        waiter.keys = Some(wait);
        self.queued.fetch_add(1, Ordering::SeqCst);
    }

    /// Keeps a job until one of its keys changes, or gives it back if it was cancelled. Returns the keys that must be
    /// checked again because the job may have missed a change.
    #[must_use]
    pub(super) fn park(&self, member: Member) -> Vec<KeyName> {
        let mut state = self.state.lock();
        let waiter = member
            .position
            .and_then(|position| state.waiters.get_mut(&position));
        let Some(waiter) = waiter.filter(|waiter| !waiter.is_cancelled) else {
            drop(state);
            member.complete(Ok(None));
            return Vec::new();
        };
        waiter.parked = Some(member);
        match (&waiter.keys, std::mem::take(&mut waiter.missed_change)) {
            (Some(wait), true) => wait
                .keys
                .iter()
                .map(|key| (wait.namespace.clone(), key.clone()))
                .collect(),
            _ => Vec::new(),
        }
    }

    /// Ends a job's wait. A parked job is returned to its caller at once. A job that a group is running is returned
    /// afterwards, unless it finds data.
    pub(super) fn cancel(&self, position: QueuePosition) {
        let parked = self
            .state
            .lock()
            .waiters
            .get_mut(&position)
            .and_then(|waiter| {
                waiter.is_cancelled = true;
                waiter.parked.take()
            });
        if let Some(member) = parked {
            member.complete(Ok(None));
        }
    }

    /// The next waiter in a key's queue after `after`, among those whose kind of wait `may_end`.
    pub(super) fn next(
        &self,
        (namespace, key): &KeyName,
        after: Option<QueuePosition>,
        may_end: impl Fn(Awaited) -> bool,
    ) -> Option<(QueuePosition, Awaited)> {
        let state = self.state.lock();
        let behind = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let kinds = state.queue(namespace, key)?.iter().zip(Awaited::ALL);
        kinds
            .filter(|(_, awaited)| may_end(*awaited))
            .filter_map(|(positions, awaited)| Some((*positions.range(behind).next()?, awaited)))
            .min_by_key(|(position, _)| *position)
    }

    /// Takes a parked job. If another group has it, its keys are checked again when that group parks it.
    pub(super) fn claim(&self, position: QueuePosition) -> Option<Member> {
        let mut state = self.state.lock();
        let waiter = state.waiters.get_mut(&position)?;
        waiter.missed_change = waiter.parked.is_none();
        waiter.parked.take()
    }

    /// The subset of `keys` for which a job waits.
    pub(super) fn filter<'k>(
        &self,
        keys: impl Iterator<Item = (&'k str, &'k [u8])>,
    ) -> Vec<KeyName> {
        let state = self.state.lock();
        let awaited = keys.filter(|(namespace, key)| state.queue(namespace, key).is_some());
        awaited
            .map(|(namespace, key)| (namespace.to_owned(), key.to_vec()))
            .collect()
    }

    /// The keys for which a job waits and that satisfy `is_wanted`.
    pub(super) fn select(&self, is_wanted: impl Fn(&str, &[u8]) -> bool) -> Vec<KeyName> {
        let state = self.state.lock();
        let all = state
            .queues
            .iter()
            .flat_map(|(namespace, queues)| queues.keys().map(move |key| (namespace, key)));
        let wanted = all.filter(|(namespace, key)| is_wanted(namespace, key));
        wanted
            .map(|(namespace, key)| (namespace.clone(), key.clone()))
            .collect()
    }
}
