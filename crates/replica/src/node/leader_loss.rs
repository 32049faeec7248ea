//! Failure detection: finds out when a follower has lost its leader, and wakes waiting requests when there is a new
//! one.
//!
//! A leader is *lost* if it has been silent for the election timeout, or if the transport finds its process
//! [gone](crate::transport::Transport::gone). Neither proves that the leader is dead, and its next message cancels the
//! loss.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_common::BoxFuture;
use openraft_rt::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::node::{Inner, Node};
use crate::raft::rt::LocalInstant;
use crate::transport::Peer;
use crate::types::{NodeId, Vote};

/// While the leader's process seems gone, a node checks this many times per heartbeat interval whether the leader has
/// sent another message.
const CHECKS_PER_HEARTBEAT: u32 = 8;

/// A node's view of who leads. It changes with each election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership((u64, Option<NodeId>));

/// A leader that a follower has lost.
#[derive(Clone, Copy)]
pub(super) struct Loss {
    pub(super) leader: Vote,
    pub(super) since: LocalInstant,
}

/// What a follower knows about its last leader.
#[derive(Clone, Copy)]
struct Evidence {
    leader: Vote,
    heard_at: LocalInstant,
    gone_at: Option<LocalInstant>,
}

/// A follower's state for detecting the failure of its leader.
#[derive(Default)]
pub(super) struct LeaderWatch {
    evidence: Mutex<Option<Evidence>>,
    /// The last term whose leader seemed to fail: its process was gone, or it was silent for `election_min`. This tells
    /// a failover from a leadership transfer, which seldom takes that long.
    failed_term: Mutex<Option<u64>>,
    /// Signalled when the term or the leader may have changed.
    changed: Notify,
}

impl Node {
    /// The current term and leader, as this node sees them.
    pub fn leadership(&self) -> Leadership {
        Leadership(self.inner.term_and_leader())
    }

    /// Resolves when there is a leader, and the leadership differs from `before`.
    pub fn new_leader(&self, before: Leadership) -> BoxFuture<'_, ()> {
        Box::pin(self.inner.new_leader(before.0))
    }
}

impl Inner {
    /// Records a message of `leader` that Raft is about to get.
    pub(super) fn record_leader_message(&self, leader: Vote) {
        if leader.term < self.current_term() {
            return;
        }
        let watch = &self.leader_watch;
        *watch.evidence.lock() = Some(Evidence {
            leader,
            heard_at: self.now(),
            gone_at: None,
        });
        watch
            .failed_term
            .lock()
            .take_if(|term| *term == leader.term);
    }

    /// Drops the evidence on a leader against which this node has campaigned.
    pub(super) fn forget_leader(&self, leader: Vote) {
        let mut evidence = self.leader_watch.evidence.lock();
        evidence.take_if(|evidence| evidence.leader == leader);
    }

    /// What this node knows about its last leader. `None` once the node has voted for another.
    fn leader_evidence(&self) -> Option<Evidence> {
        let evidence = (*self.leader_watch.evidence.lock())?;
        (self.log.vote() == Some(evidence.leader)).then_some(evidence)
    }

    /// Returns which leader this node has lost and since when, if any. If a leader whose process is gone also reaches
    /// the election timeout, the loss is dated anew, because voters that missed the first sign may agree then.
    pub(super) fn leader_loss(&self) -> Option<Loss> {
        let evidence = self.leader_evidence()?;
        let timeout_at = evidence.heard_at + self.options.timing.election_max;
        let since = if self.now() >= timeout_at && self.can_trust_silence() {
            timeout_at
        } else {
            evidence.gone_at?
        };
        let leader = evidence.leader;
        Some(Loss { leader, since })
    }

    /// If the leader is gone or has been silent for `election_min`, marks its term as failed and wakes the election
    /// task. Called several times in each heartbeat interval.
    pub(super) fn check_leader_loss(&self) {
        let Some(evidence) = self.leader_evidence() else {
            return;
        };
        // The others may elect a leader just before this node's own timeout ends.
        let is_late = self.now() >= evidence.heard_at + self.options.timing.election_min;
        if is_late || evidence.gone_at.is_some() {
            *self.leader_watch.failed_term.lock() = Some(evidence.leader.term);
            self.election.is_due.notify_one();
        }
    }

    /// Waits until `is_done` accepts the current term and leader.
    async fn wait_for_leader(&self, is_done: impl Fn(u64, NodeId) -> bool) {
        loop {
            let changed = self.leader_watch.changed.notified();
            let (term, leader) = self.term_and_leader();
            if leader.is_some_and(|leader| is_done(term, leader)) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until there is a leader and the term or the leader differs from `before`.
    pub(super) async fn new_leader(&self, before: (u64, Option<NodeId>)) {
        self.wait_for_leader(|term, leader| (term, Some(leader)) != before)
            .await;
    }

    /// Resolves when the leader of `term` has failed and a later term has a leader. Callers then stop waiting for the
    /// old leader's responses.
    pub(super) async fn failed_over(&self, term: u64) {
        let has_failed = || *self.leader_watch.failed_term.lock() == Some(term);
        self.wait_for_leader(|current, _| current > term && has_failed())
            .await;
    }

    /// Like `failed_over`, but also resolves `election_min` after a leadership transfer. The old leader may never
    /// respond although its connections are alive, for example if its disk has stopped.
    pub(super) async fn leader_replaced(&self, term: u64) {
        self.wait_for_leader(|current, _| current > term).await;
        let has_failed = *self.leader_watch.failed_term.lock() == Some(term);
        if !has_failed {
            sleep(self.options.timing.election_min).await;
        }
    }

    /// Waits until the term, the leader or the members change. Returns false if Raft stops.
    async fn wait_for_change(&self) -> bool {
        let metrics = self.raft.metrics();
        // Wait on the server metrics, which change with the term, leader and members, but less often than the full
        // metrics.
        let mut changes = self.raft.server_metrics();
        let mut before = None;
        loop {
            let current = {
                let metrics = metrics.borrow_watched();
                let members = *metrics.membership_config.log_id();
                (metrics.current_term, metrics.current_leader, members)
            };
            if *before.get_or_insert(current) != current {
                return true;
            }
            if changes.changed().await.is_err() {
                return false;
            }
        }
    }

    /// Records each time that the process of the current leader is found gone. Never returns.
    async fn watch_leader_process(&self) {
        let mut status = self.status();
        let leader = status.leader.filter(|id| *id != self.id);
        let Some((id, member)) = leader.and_then(|id| status.membership.nodes.remove_entry(&id))
        else {
            return pending().await;
        };
        let address = member.address;
        let peer = Peer { id, address };
        loop {
            self.node_env.transport.gone(&peer).await;
            if let Some(evidence) = &mut *self.leader_watch.evidence.lock()
                && evidence.leader.node == id
            {
                evidence.gone_at = Some(self.now());
            }
            self.check_leader_loss();
            // Wait until a message from the leader cancels the loss. Even a message that was sent before the loss does
            // that.
            loop {
                sleep(self.options.timing.heartbeat / CHECKS_PER_HEARTBEAT).await;
                if self
                    .leader_evidence()
                    .is_some_and(|it| it.gone_at.is_none())
                {
                    break;
                }
            }
        }
    }
}

/// Task that watches the process of each leader, and announces new leaders. It ends with Raft.
pub(super) async fn watch_leaders(inner: Arc<Inner>) {
    while !inner.is_closed.load(Ordering::Acquire) {
        inner.leader_watch.changed.notify_waiters();
        let has_stopped = tokio::select! {
            biased;
            has_changed = inner.wait_for_change() => !has_changed,
            () = inner.watch_leader_process() => false,
        };
        if has_stopped {
            return;
        }
    }
}
