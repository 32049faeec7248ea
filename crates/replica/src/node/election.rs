//! Fast failover: starts an election as soon as the leader is [lost](super::leader_loss).
//!
//! # The problem
//!
//! openraft's election timer waits for the leader's lease (`election_max`, 800 ms by default) and then for a random
//! time (400 to 800 ms). Writes stop for all that time, even if the followers saw the leader's process die at once. But
//! campaigning at once risks split votes, deposing a healthy leader, and breaking a lease.
//!
//! # The technique
//!
//! This is Pre-Vote (Ongaro's dissertation, "Consensus: Bridging Theory and Practice", section "Preventing disruptions
//! when a server rejoins the cluster"), with fixed delays by node ID instead of random timeouts. A follower has *lost*
//! its leader if the leader has been silent for `election_max`, or if its connections have closed and its address
//! refuses a new one. If the follower has promised a lease, the loss counts only from the end of that promise.
//!
//! 1. The voters other than the leader are ranked by ID. Each waits for its rank × 1/8 of a heartbeat interval.
//! 2. The candidate asks the other voters for pre-votes, and repeats refused requests until a quorum has granted them.
//!    A voter that has lost the leader itself grants one if the candidate's log is at least as recent as its own.
//! 3. Each voter remembers the best candidate that it has supported, its *favorite*, for two heartbeat intervals.
//!    Meanwhile it refuses worse candidates and does not campaign against the favorite. The higher term wins, then the
//!    more recent log, then the lower ID.
//! 4. With a quorum of pre-votes, the candidate starts a real Raft election. openraft would refuse to vote for
//!    `election_max` after any message of the leader, even one that asked for no lease. A voter that has lost the
//!    leader tells openraft to skip that wait. That is safe, because any lease that it did promise has ended.
//!
//! Steps 1 to 3 apply only for `election_min` (400 ms) after the loss. If they fail, openraft's timer retries, also
//! with pre-votes.
//!
//! # Example
//!
//! ```text
//!  ms    Node 1 leads in term 7, and has asked for no lease. Logs are equal. The heartbeat interval is 100 ms.
//!   0    The process of node 1 dies.
//!   1    Node 2 finds it gone. Node 2 has rank 0, and at once asks node 3 for a pre-vote for term 8.
//!   2    Node 3 has not noticed the loss yet, and refuses. Node 2 will ask again after 2 ms.
//!   3    Node 3 finds node 1 gone. It has rank 1, so it would campaign 12.5 ms later.
//!   5    Node 3 grants the pre-vote. Node 2 is its favorite until 205.
//!   6    Nodes 2 and 3 are a quorum. Node 2 starts term 8, and leads once both have synced their votes.
//!  15.5  Node 3 does not campaign.
//! ```
//!
//! If node 1 had asked for a lease with its last heartbeat at 0, or had only fallen silent, the same steps would begin
//! at about 800 ms.
//!
//! # Invariants
//!
//! 1. **No term begins here without a quorum that has lost the leader,** so one bad link deposes nobody.
//! 2. **A node that has [promised](crate::raft::lease) a lease neither votes nor campaigns until the promise has
//!    ended,** except in a leadership transfer. A lock guards the promise's end time. A node that acts on the loss of
//!    its leader holds that lock from reading the time until Raft has changed its vote. So it cannot make a new promise
//!    in between, and afterwards Raft rejects the old leader.
//! 3. **Raft decides every vote.** Pre-votes only choose a candidate, so a wrong one costs only time.
//!
//! This module stores nothing; Raft stores the votes. After a crash, a former follower assumes that it has just
//! promised a lease, and neither votes nor campaigns for `election_max`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::message::{Refusal, Request, Response, VoteRequest, VoteResponse};
use crate::node::leader_loss::Loss;
use crate::node::{Inner, MAINTENANCE_INTERVAL};
use crate::raft::config::raft_vote;
use crate::raft::election_backoff::ElectionBackoff;
use crate::raft::errors::{raft_vote_request, vote_response};
use crate::raft::rt::LocalInstant;
use crate::transport::{Class, Peer};
use crate::types::{LogId, Membership, NodeId, Vote};

/// Candidates start one after the other, in the order of their IDs. This many start within one heartbeat interval.
const CANDIDATES_PER_HEARTBEAT: u32 = 8;
/// After granting a pre-vote, a voter refuses worse candidates for this many heartbeat intervals.
const FAVORITE_HEARTBEATS: u32 = 2;
/// Minimum backoff before asking a voter for its pre-vote again. A voter that refused may notice the loss of the leader
/// a moment later.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(2);

/// A candidate for election. A greater value is a better candidate: higher term, then more recent log, then lower ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    term: u64,
    last: Option<LogId>,
    id: Reverse<NodeId>,
}

#[derive(Clone, Copy)]
struct Favorite {
    candidate: Candidate,
    until: LocalInstant,
}

/// When a node may vote and campaign.
pub(super) struct Election {
    /// The end of the last lease that this node has promised.
    promised_until: tokio::sync::Mutex<LocalInstant>,
    /// The best candidate that has this node's pre-vote, and until when. Refusing worse ones avoids split votes.
    favorite: Mutex<Option<Favorite>>,
    /// Signalled while the leader is lost.
    pub(super) is_due: Notify,
    /// Until this instant, a leader may hold a lease that this node granted before it restarted.
    restart_lease_until: Option<LocalInstant>,
    /// If the node had discarded its data when it started, the entry that a log must reach to get its vote.
    floor: Option<LogId>,
    backoff: Arc<ElectionBackoff>,
}

impl Election {
    pub(super) fn new(
        started: LocalInstant,
        restart_lease_until: Option<LocalInstant>,
        floor: Option<LogId>,
        backoff: Arc<ElectionBackoff>,
    ) -> Self {
        Self {
            promised_until: tokio::sync::Mutex::new(restart_lease_until.unwrap_or(started)),
            restart_lease_until,
            floor,
            backoff,
            favorite: Mutex::default(),
            is_due: Notify::new(),
        }
    }

    /// The entry that a log must reach to get this node's vote, if the node had discarded its data when it started.
    pub(super) fn floor(&self) -> Option<LogId> {
        self.floor
    }

    /// The end of a lease that this node may have granted before it restarted, even if that has passed.
    pub(super) fn restart_lease_until(&self) -> Option<LocalInstant> {
        self.restart_lease_until
    }

    pub(super) fn is_backoff_over(&self) -> bool {
        self.backoff.is_over()
    }
}

impl Inner {
    /// Promises `leader` not to vote or campaign for `election_max`. Call this before passing the leader's request to
    /// Raft.
    pub(super) async fn promise_lease(&self, leader: Vote) {
        if leader.term >= self.current_term() {
            let mut promised_until = self.election.promised_until.lock().await;
            *promised_until = self.now() + self.options.timing.election_max;
        }
    }

    /// Returns the loss of the leader, dated no earlier than `promised_until`. `None` if the leader is not lost, or if
    /// the lease that this node promised has not ended.
    fn loss_after(&self, promised_until: LocalInstant) -> Option<Loss> {
        let mut loss = self.leader_loss()?;
        loss.since = loss.since.max(promised_until);
        (self.now() >= loss.since).then_some(loss)
    }

    /// The leader that this node lost less than `election_min` ago, if any. After that time, elections are left to
    /// openraft's timer.
    async fn newly_lost_leader(&self) -> Option<Vote> {
        let loss = self.loss_after(*self.election.promised_until.lock().await)?;
        let is_new = self.now() < loss.since + self.options.timing.election_min;
        is_new.then_some(loss.leader)
    }

    fn favorite(&self) -> Option<Candidate> {
        let favorite = (*self.election.favorite.lock())?;
        (self.now() < favorite.until).then_some(favorite.candidate)
    }

    /// Makes a candidate this node's favorite, unless it has a better one.
    fn favor(&self, request: &VoteRequest) -> bool {
        let candidate = Candidate {
            term: request.vote.term,
            last: request.last,
            id: Reverse(request.vote.node),
        };
        if self.favorite() > Some(candidate) {
            return false;
        }
        let until = self.now() + self.options.timing.heartbeat * FAVORITE_HEARTBEATS;
        *self.election.favorite.lock() = Some(Favorite { candidate, until });
        true
    }

    pub(super) async fn handle_pre_vote(&self, request: VoteRequest) -> Response {
        if let Some(refusal) = self.vote_below_floor(&request) {
            return refusal;
        }
        if let Some(leader) = self.newly_lost_leader().await {
            let last = self.log.bounds().1;
            let is_eligible = request.vote.term > leader.term && request.last >= last;
            return Response::Vote(VoteResponse {
                vote: leader,
                granted: is_eligible && self.favor(&request),
                last,
            });
        }
        if let Some(refusal) = self.refused_vote(&request) {
            return refusal;
        }
        let rpc = raft_vote_request(&request, self.log.vote());
        match self.raft.pre_vote(rpc).await {
            Ok(answer) => vote_response(&answer),
            Err(error) => Response::Refused(Refusal::Failed(error.to_string())),
        }
    }

    pub(super) async fn handle_vote(&self, request: VoteRequest) -> Response {
        if let Some(refusal) = self.vote_below_floor(&request) {
            return refusal;
        }
        let promised_until = self.election.promised_until.lock().await;
        let mut rpc = raft_vote_request(&request, self.log.vote());
        if let Some(loss) = self.loss_after(*promised_until) {
            rpc.leadership_transfer_from = Some(raft_vote(loss.leader));
        } else if let Some(refusal) = self.refused_vote(&request) {
            return refusal;
        } else {
            // The leader is not lost, so openraft enforces the lease itself, and the lock is not needed.
            drop(promised_until);
        }
        match self.raft.vote(rpc).await {
            Ok(answer) => vote_response(&answer),
            Err(error) => Response::Refused(Refusal::Failed(error.to_string())),
        }
    }

    /// Returns a vote rejection if a lease from before the restart may still hold, or if heartbeats may be unread after
    /// a stall. Raft sends the same rejection while it has a live leader.
    fn refused_vote(&self, request: &VoteRequest) -> Option<Response> {
        if request.transfer || self.restart_lease().is_none() && self.can_trust_silence() {
            return None;
        }
        Some(Response::Vote(VoteResponse {
            vote: self.log.vote()?,
            granted: false,
            last: self.log.bounds().1,
        }))
    }

    /// Whether this node should try, or go on trying, to replace `leader`.
    async fn may_replace(&self, leader: Vote) -> bool {
        let is_rival = |other: Candidate| other.term > leader.term && other.id.0 != self.id;
        self.newly_lost_leader().await == Some(leader)
            && self.may_campaign()
            && !self.favorite().is_some_and(is_rival)
    }

    /// Asks a voter until it grants a pre-vote, and returns its ID. `None` if this node gives up.
    async fn ask_for_pre_vote(
        &self,
        voter: Peer,
        leader: Vote,
        request: VoteRequest,
    ) -> Option<NodeId> {
        let began = Instant::now();
        let time_limit = self.options.timing.election_min;
        while self.may_replace(leader).await {
            let call = self.call_peer(
                &voter,
                Class::Urgent,
                &Request::PreVote(request),
                time_limit,
            );
            if let Ok(Response::Vote(answer)) = call.await
                && answer.granted
            {
                return Some(voter.id);
            }
            sleep(MIN_RETRY_PAUSE.max(began.elapsed() / 4)).await;
        }
        None
    }

    /// Whether a quorum without `leader` would vote for this node.
    async fn wins_pre_vote(&self, leader: Vote, membership: &Membership) -> bool {
        let request = VoteRequest {
            vote: Vote {
                term: leader.term + 1,
                node: self.id,
                committed: false,
            },
            last: self.log.bounds().1,
            transfer: false,
        };
        if !self.may_replace(leader).await || !self.favor(&request) {
            return false;
        }
        let mut calls = FuturesUnordered::new();
        for (&id, member) in &membership.nodes {
            if membership.is_voter(id) && id != self.id && id != leader.node {
                let address = member.address.clone();
                calls.push(self.ask_for_pre_vote(Peer { id, address }, leader, request));
            }
        }
        let mut granted = BTreeSet::from([self.id]);
        while !is_quorum(membership, &granted) {
            let Some(Some(voter)) = calls.next().await else {
                return false;
            };
            granted.insert(voter);
        }
        true
    }

    /// Runs the steps in the [module documentation](self).
    async fn campaign(&self, leader: Vote) {
        let status = self.status();
        let mut voters = status.voters();
        voters.remove(&leader.node);
        let Some(rank) = voters.iter().position(|id| *id == self.id) else {
            return;
        };
        if rank > 0 {
            sleep(self.options.timing.heartbeat * rank as u32 / CANDIDATES_PER_HEARTBEAT).await;
        }
        if !self.wins_pre_vote(leader, &status.membership).await || !self.may_replace(leader).await
        {
            return;
        }
        let promised_until = self.election.promised_until.lock().await;
        let loss = self.loss_after(*promised_until);
        if loss.is_some_and(|loss| loss.leader == leader) {
            // These calls fail only if Raft has stopped, which is reported elsewhere. The second call returns once Raft
            // has handled the first, so the promise stays locked until the vote has changed.
            let _ = self.raft.trigger().elect(false).await;
            let _ = self.raft.with_raft_state(|_| ()).await;
            self.forget_leader(leader);
        }
    }
}

/// Whether `nodes` are a majority of each set of voters.
fn is_quorum(membership: &Membership, nodes: &BTreeSet<NodeId>) -> bool {
    let mut sets = membership.voters.iter();
    sets.all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
}

/// Task that campaigns when the leader is lost.
pub(super) async fn replace_lost_leaders(inner: Arc<Inner>) {
    while !inner.is_closed.load(Ordering::Acquire) {
        // Wake up periodically to notice shutdown.
        let signal = timeout(MAINTENANCE_INTERVAL, inner.election.is_due.notified());
        if signal.await.is_ok()
            && let Some(leader) = inner.newly_lost_leader().await
        {
            inner.campaign(leader).await;
        }
    }
}
