//! Leadership transfer that fails no write, and works even if the old leader's disk has stopped.
//!
//! 1. The leader stops proposing. New writes stay in its queue.
//! 2. It waits until the entries in flight are applied and the target has its whole log, so that their clients get
//!    their results. The wait is bounded, because a transfer that leaves some outcomes unknown is better than none.
//! 3. It tells the target to campaign. From then on it behaves like a node that knows no leader, even if it cannot save
//!    the new leader's vote. The queued writes are retried like any others.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft_rt::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::message::{Request, Response};
use crate::node::{Inner, Node};
use crate::planted::{self, Bug};
use crate::types::NodeId;

/// Poll interval while a handover waits for its own steps.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Keeps the leader from proposing until it is dropped.
struct Pause<'a>(&'a Inner);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.handover.is_running.store(false, Ordering::Release);
        self.0.writes.wake();
    }
}

/// The state of a node's handover.
#[derive(Debug)]
pub(super) struct Handover {
    /// The last term in which this node started a leadership transfer. It has no lease in that term.
    transfer_term: Arc<AtomicU64>,
    is_running: AtomicBool,
    is_declined: AtomicBool,
}

impl Handover {
    pub(super) fn new(transfer_term: Arc<AtomicU64>) -> Self {
        Self {
            transfer_term,
            is_running: AtomicBool::new(false),
            is_declined: AtomicBool::new(false),
        }
    }

    /// Whether this node has been told not to lead.
    pub(super) fn is_declined(&self) -> bool {
        self.is_declined.load(Ordering::Acquire)
    }

    /// Whether the leader must not propose.
    pub(super) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Acquire)
    }
}

impl Node {
    /// Allows or forbids this node to lead. A forbidden node neither campaigns nor accepts a transfer, and hands over
    /// if it is the leader. It still votes and replicates.
    pub fn set_may_lead(&self, may_lead: bool) {
        let is_declined = &self.inner.handover.is_declined;
        is_declined.store(!may_lead, Ordering::Release);
    }

    /// On the leader, the voter that is best placed to take over: one that responds, has a sound disk with free space,
    /// and has the most of the log.
    pub fn successor(&self) -> Option<NodeId> {
        self.inner.successor()
    }
}

impl Inner {
    /// Whether this node has begun to transfer the lead that it had in `term`.
    pub(super) fn has_resigned(&self, term: u64) -> bool {
        self.handover.transfer_term.load(Ordering::Acquire) >= term
    }

    /// Whether the leader knows that this voter's disk is slow or has stopped.
    pub(super) fn has_bad_disk(&self, node: NodeId) -> bool {
        let report = self.disk_reports().remove(&node);
        report.is_some_and(|report| report.is_sick || report.is_stalled)
            && !planted::is(Bug::HandoverWithoutComparing)
    }

    /// Whether the leader knows that this voter may not lead.
    fn declines_lead(&self, node: NodeId) -> bool {
        let report = self.disk_reports().remove(&node);
        report.is_some_and(|report| report.declines_lead)
    }

    fn successor(&self) -> Option<NodeId> {
        let status = self.status();
        let others = status.voters().into_iter().filter(|id| *id != self.id);
        let candidates = others.filter(|id| {
            self.responds(&status, *id) && !self.has_bad_disk(*id) && !self.declines_lead(*id)
        });
        // Prefer voters that responded within two heartbeats. Log length alone would not rule out a voter that has just
        // gone down.
        let is_in_touch = |id: &NodeId| {
            let last_contact = status.last_contact.get(id).copied().flatten();
            last_contact.is_some_and(|age| age < self.options.timing.heartbeat * 2)
        };
        candidates.max_by_key(|id| {
            let matched = status.progress.get(id).copied().flatten();
            let has_space = !self.disk_space.was_reported_full(*id);
            (is_in_touch(id), has_space, matched, Reverse(*id))
        })
    }

    /// Starts a handover to the best successor, unless one is running or there is none.
    pub(super) fn hand_over_soon(self: &Arc<Self>) {
        if let Some(to) = self.successor().filter(|_| !self.handover.is_running()) {
            let inner = Arc::clone(self);
            // Ignore a failure: the caller calls again for as long as it wants to hand over.
            self.spawn(async move { drop(inner.hand_over(to).await) });
        }
    }

    /// Whether a member answers a ping within an election timeout. Retries, because the member may have just started.
    async fn answers_ping(&self, id: NodeId) -> bool {
        let timing = &self.options.timing;
        let asking = async {
            loop {
                let answer = self.ask_member(id, Request::Ping).await;
                if let Some(Response::Ping(_)) = answer {
                    return;
                }
                sleep(timing.heartbeat).await;
            }
        };
        timeout(timing.election_max, asking).await.is_ok()
    }

    /// Transfers the lead at an operator's request, and waits until `to` has it.
    pub(super) async fn transfer(&self, to: NodeId) -> Result<()> {
        let status = self.status();
        if status.leader != Some(self.id) {
            return Err(Error::NotLeader {
                leader: status.leader,
            });
        }
        if !status.membership.is_voter(to) {
            return Err(Error::InvalidArgument(format!("node {to} is not a voter")));
        }
        if to == self.id {
            return Ok(());
        }
        if self.has_bad_disk(to) {
            return Err(Error::InvalidArgument(format!(
                "the disk of node {to} is slow or has stalled: choose another node, or wait until it is ready"
            )));
        }
        if self.declines_lead(to) {
            return Err(Error::InvalidArgument(format!(
                "node {to} may not lead, and `firn cluster status` tells why: choose another node"
            )));
        }
        if !self.answers_ping(to).await {
            return Err(Error::InvalidArgument(format!(
                "node {to} is down or cannot be reached: choose another node, or wait until it is ready"
            )));
        }
        self.check_next_leader(to).await?;
        self.hand_over(to).await?;
        let mut metrics = self.raft.metrics();
        let became_leader = async {
            while metrics.borrow_watched().current_leader != Some(to) {
                if metrics.changed().await.is_err() {
                    return Err(Error::Closed);
                }
            }
            Ok(())
        };
        let time_limit = self.options.timing.election_max * 3;
        timeout(time_limit, became_leader)
            .await
            .unwrap_or(Err(Error::NoQuorum))
    }

    /// Runs the steps in the [module documentation](self). Returns when the target has been told.
    pub(super) async fn hand_over(&self, to: NodeId) -> Result<()> {
        while self.handover.is_running.swap(true, Ordering::AcqRel) {
            sleep(POLL_INTERVAL).await;
        }
        let _pause = Pause(self);
        let (term, _) = self.term_and_leader();
        let time_limit = self.options.timing.election_min;
        let is_ready = || {
            let status = self.status();
            let matched = status.progress.get(&to).copied().flatten();
            let is_idle = self.writes.is_idle() && !self.writes.holds.is_proposing();
            is_idle && matched >= status.last_index
        };
        poll_until(time_limit, || is_ready() || !self.is_leader()).await;
        // Reset the time since the last leader contact. A node with a slow disk campaigns only after a long silence,
        // which must count from this handover.
        self.stall_detector.record_leader_contact(self.now());
        let triggered = self.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|error| Error::Failed(error.to_string()))?;
        poll_until(time_limit, || self.has_resigned(term) || !self.is_leader()).await;
        Ok(())
    }
}

/// Waits until `is_done` holds, or for `time_limit`.
async fn poll_until(time_limit: Duration, is_done: impl Fn() -> bool) {
    let polling = async {
        while !is_done() {
            sleep(POLL_INTERVAL).await;
        }
    };
    // The caller goes on in either case.
    let _ = timeout(time_limit, polling).await;
}
