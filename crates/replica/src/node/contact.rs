//! Detects that this node no longer receives its cluster's writes. Without this, a watch could not tell a partition
//! from an idle store.
//!
//! While there are listeners, one task *probes* as a linearizable read would: a quorum must confirm a leader, and this
//! node must apply what that leader has committed. The node counts as *cut off* from a failed probe until one succeeds.
//! A probe starts as soon as the node misses its leader, and waits long enough for an election to finish. Probes also
//! run periodically, because a node may hear a leader that has no quorum, or be unable to store the entries that it
//! receives.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_common::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::node::Node;
use crate::node::monitoring::CONSENSUS;

/// The time between two probes while the node has a leader.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A probe waits for a quorum for this many election timeouts, and at least for [`MIN_QUORUM_WAIT`].
const QUORUM_WAIT_ELECTIONS: u32 = 5;
const MIN_QUORUM_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Contact {
    interest: Mutex<Interest>,
    is_cut_off: AtomicBool,
    probe_failed: Notify,
}

#[derive(Debug, Default)]
struct Interest {
    listeners: usize,
    /// Whether `is_cut_off` or `cut_off` was called since the probing task last checked.
    was_asked: bool,
    has_task: bool,
}

/// Counts a listener until it is dropped.
struct Listener<'a>(&'a Contact);

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        self.0.interest.lock().listeners -= 1;
    }
}

impl Contact {
    /// Whether the probing task must continue. If it ends, the next call of `is_cut_off` or `cut_off` starts a new one.
    fn keeps_task(&self) -> bool {
        let mut interest = self.interest.lock();
        let was_asked = std::mem::take(&mut interest.was_asked);
        interest.has_task =
            was_asked || interest.listeners > 0 || self.is_cut_off.load(Ordering::Relaxed);
        interest.has_task
    }
}

impl Node {
    /// Whether this node was last found to be cut off from its cluster's writes. The answer is current only for a
    /// caller that asks every few seconds.
    pub fn is_cut_off(&self) -> bool {
        self.start_probing();
        self.inner.contact.is_cut_off.load(Ordering::Relaxed)
    }

    /// Resolves when this node is next found to be cut off. An ordinary election does not count.
    pub fn cut_off(&self) -> BoxFuture<'_, ()> {
        let contact = &self.inner.contact;
        let probe_failed = contact.probe_failed.notified();
        contact.interest.lock().listeners += 1;
        let listener = Listener(contact);
        self.start_probing();
        Box::pin(async move {
            probe_failed.await;
            drop(listener);
        })
    }

    fn start_probing(&self) {
        let mut interest = self.inner.contact.interest.lock();
        interest.was_asked = true;
        let has_task = std::mem::replace(&mut interest.has_task, true);
        drop(interest);
        if !has_task {
            self.inner.spawn_task(CONSENSUS, self.clone().run_probes());
        }
    }

    async fn run_probes(self) {
        let contact = &self.inner.contact;
        let mut due = Instant::now() + PROBE_INTERVAL;
        while !self.inner.is_closed.load(Ordering::Acquire) {
            sleep(self.inner.options.timing.election_max / 2).await;
            let is_due = Instant::now() >= due;
            if is_due && !contact.keeps_task() {
                return;
            }
            if is_due || self.is_interrupted() || contact.is_cut_off.load(Ordering::Relaxed) {
                let is_cut_off = !self.probe().await;
                contact.is_cut_off.store(is_cut_off, Ordering::Relaxed);
                if is_cut_off {
                    contact.probe_failed.notify_waiters();
                }
                due = Instant::now() + PROBE_INTERVAL;
            }
        }
    }

    /// Whether a quorum confirms a leader in time, and this node then applies every write that was acknowledged before
    /// the call.
    async fn probe(&self) -> bool {
        let timing = &self.inner.options.timing;
        let confirmed = async {
            loop {
                match self.acknowledged_index().await {
                    Ok(index) => return index,
                    Err(_) => sleep(timing.heartbeat).await,
                }
            }
        };
        let time_limit = MIN_QUORUM_WAIT.max(timing.election_max * QUORUM_WAIT_ELECTIONS);
        match timeout(time_limit, confirmed).await {
            Ok(index) => self.wait_applied(index).await.is_ok(),
            Err(_) => false,
        }
    }
}
