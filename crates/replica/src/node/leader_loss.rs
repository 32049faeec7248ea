//! Tells a follower when it has lost its leader, and waiting requests when there is a new one.
//!
//! A leader is *lost* if it has been silent for the election timeout, or if the transport finds its process
//! [gone](crate::transport::Transport::gone). Neither proves that it is dead, and its next message ends both.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft_rt::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::node::{Inner, Node};
use crate::raft::rt::LocalInstant;
use crate::transport::{BoxFuture, Peer};
use crate::types::{NodeId, Vote};

/// How often a node looks whether a leader that seemed gone has sent another message.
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

/// A follower's watch over its leader.
#[derive(Default)]
pub(super) struct LeaderWatch {
    evidence: Mutex<Option<Evidence>>,
    /// The last term whose leader was gone or late when the term ended. A transfer seldom takes that long.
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

    /// The evidence on the leader, while this node has voted for no other.
    fn leader_evidence(&self) -> Option<Evidence> {
        let evidence = (*self.leader_watch.evidence.lock())?;
        (self.log.vote() == Some(evidence.leader)).then_some(evidence)
    }

    /// The loss of this node's leader. Silence counts as a new loss, because it convinces more voters.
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

    /// Acts on the evidence. Called several times in each heartbeat interval.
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

    /// Resolves when the leader of `term` has failed and has a successor. Its responses are not worth waiting for.
    pub(super) async fn failed_over(&self, term: u64) {
        let has_failed = || *self.leader_watch.failed_term.lock() == Some(term);
        self.wait_for_leader(|current, _| current > term && has_failed())
            .await;
    }

    /// Like `failed_over`, but also resolves some time after a transfer. That leader may never respond, although its
    /// connections are alive: for example, if its disk has stopped.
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
        // These change less often, and together with the others.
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
            // A message ends the loss, even one that was sent before it.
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
