//! Write holds: a leader briefly stops proposing, so that a read over several shards can take snapshots at a common
//! instant.
//!
//! # Invariants
//!
//! 1. **A hold provides progress, not safety.** It may expire at any time. Its owner must check afterwards that nothing
//!    was written, with [`Node::confirm_applied`].
//! 2. **Writers wait for at most [`MAX_HOLD`]** after the entries in flight have completed, however many holds overlap.
//! 3. **Waiting writers go before the next hold.** When the last hold ends, the proposer gets its permit directly, so a
//!    new hold cannot get in between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::node::{Inner, Node};

/// The time after which a hold lapses.
const MAX_HOLD: Duration = Duration::from_millis(100);

/// What the proposer task is doing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Proposer {
    #[default]
    Idle,
    /// The proposer has writes, and waits for the holds to end.
    Waiting,
    /// The proposer is building an entry, which does not count as in flight yet.
    Proposing,
}

#[derive(Default)]
struct State {
    /// The monotonic time at which each hold lapses. `Duration::MAX` while it waits for entries in flight.
    active: BTreeMap<u64, Duration>,
    next_id: u64,
    proposer: Proposer,
}

/// The write holds of a node.
#[derive(Default)]
pub(super) struct Holds {
    state: Mutex<State>,
    changed: Notify,
}

impl Holds {
    /// Whether the proposer is building an entry that does not count as in flight yet.
    pub(super) fn is_proposing(&self) -> bool {
        self.state.lock().proposer == Proposer::Proposing
    }

    /// Called when an entry in flight has completed.
    pub(super) fn entry_completed(&self) {
        self.changed.notify_waiters();
    }
}

/// The proposer's permission to propose one entry. New holds wait until it is dropped.
pub(super) struct ProposalPermit<'a>(&'a Holds);

impl Drop for ProposalPermit<'_> {
    fn drop(&mut self) {
        self.0.state.lock().proposer = Proposer::Idle;
        self.0.changed.notify_waiters();
    }
}

/// Keeps the leader from proposing writes until it is dropped, or for 100 ms.
#[derive(derive_more::Debug)]
#[debug("WriteHold")]
pub struct WriteHold {
    inner: Arc<Inner>,
    id: u64,
    /// The monotonic time at which the hold was requested.
    since: Duration,
}

/// What a [`WriteHold`] has cost.
#[derive(Clone, Copy, Debug, Default)]
pub struct HoldCost {
    /// How long the hold was in effect.
    pub duration: Duration,
    /// Whether any write had to wait for the hold.
    pub has_delayed_writes: bool,
}

impl WriteHold {
    /// Ends the hold.
    pub fn release(self) -> HoldCost {
        let (now, writes) = (self.inner.monotonic(), &self.inner.writes);
        let lapses_at = writes.holds.state.lock().active.get(&self.id).copied();
        // If the hold is missing from `active`, the proposer has ended it, which means that writes waited for the
        // maximum time.
        let end = now.min(lapses_at.unwrap_or(self.since + MAX_HOLD));
        HoldCost {
            duration: end.saturating_sub(self.since),
            has_delayed_writes: lapses_at.is_none() || writes.count() > 0,
        }
    }
}

impl Drop for WriteHold {
    fn drop(&mut self) {
        let holds = &self.inner.writes.holds;
        let mut state = holds.state.lock();
        state.active.remove(&self.id);
        if state.active.is_empty() && state.proposer == Proposer::Waiting {
            state.proposer = Proposer::Proposing;
        }
        drop(state);
        holds.changed.notify_waiters();
    }
}

impl Node {
    /// Stops proposing writes, and waits until the entries in flight are applied. Run any read barrier before this
    /// call, because a barrier may need a new entry, which the hold would block.
    pub fn hold_writes(&self) -> BoxFuture<'_, Result<WriteHold>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            let holds = &self.inner.writes.holds;
            let id = {
                let mut state = holds.state.lock();
                let id = state.next_id;
                state.next_id += 1;
                state.active.insert(id, Duration::MAX);
                id
            };
            let since = inner.monotonic();
            let hold = WriteHold { inner, id, since };
            loop {
                let changed = holds.changed.notified();
                if !self.inner.is_leader() {
                    return Err(self.inner.no_leader_error());
                }
                {
                    let mut state = holds.state.lock();
                    if state.proposer != Proposer::Proposing && self.inner.writes.is_idle() {
                        state.active.insert(id, self.inner.monotonic() + MAX_HOLD);
                        return Ok(hold);
                    }
                    // Register the hold again: the proposer may have removed it together with older ones.
                    state.active.insert(id, Duration::MAX);
                }
                // Wake up periodically, because the entries of a partitioned leader never complete.
                let _ = timeout(MAX_HOLD, changed).await;
            }
        })
    }

    /// Confirms with a quorum that this node leads, and waits until it has applied everything that was committed before
    /// the call. Unlike a read barrier it never needs a new entry, so it completes during a [`WriteHold`].
    pub fn confirm_applied(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            let index = self.on_runtime(async move {
                let confirmed = timeout(inner.options.request_timeout, inner.quorum_index()).await;
                confirmed.unwrap_or(Err(Error::NoQuorum))
            });
            self.wait_applied(index.await?).await
        })
    }

    /// The time of the last applied entry, by which reads judge expiry, in Unix milliseconds.
    pub fn applied_time_ms(&self) -> u64 {
        self.inner.machine.time_ms()
    }
}

impl Inner {
    /// Waits until the proposer may propose an entry.
    pub(super) async fn wait_for_holds(&self) -> ProposalPermit<'_> {
        let holds = &self.writes.holds;
        let mut limit = Duration::MAX;
        loop {
            let changed = holds.changed.notified();
            let remaining = {
                let mut state = holds.state.lock();
                let last = state.active.values().max().copied();
                let Some(last) = last.filter(|_| state.proposer != Proposer::Proposing) else {
                    state.proposer = Proposer::Proposing;
                    return ProposalPermit(holds);
                };
                let now = self.monotonic();
                if self.writes.is_idle() {
                    limit = limit.min(now + MAX_HOLD);
                }
                if now >= last.min(limit) || !self.is_leader() {
                    state.active.clear();
                    continue;
                }
                state.proposer = Proposer::Waiting;
                last.min(limit) - now
            };
            let _ = timeout(remaining.min(MAX_HOLD), changed).await;
        }
    }
}
