//! Starts an election as soon as the leader is [lost](super::leader_loss).
//!
//! openraft's own timer would wait for the leader's lease and then for a random time. It remains for the retries.
//!
//! 1. The voters that have lost the leader take turns in the order of their IDs, a few milliseconds apart.
//! 2. A candidate asks the others for pre-votes until a quorum has granted them. Each goes by its own evidence.
//! 3. It has Raft campaign. Voters that have lost the leader tell Raft to ignore that leader's lease for this vote.
//!
//! # Invariants
//!
//! 1. **No term begins without a quorum that has lost the leader,** so one bad link deposes nobody.
//! 2. **A node that has [promised](crate::raft::lease) a lease neither votes nor campaigns until that has ended.**
//!    It holds the promise's lock from the check until Raft has changed its vote, and Raft then rejects the leader.
//! 3. **Raft decides every vote.** The pre-votes here only choose a candidate, so a wrong one costs only time.
//!
//! Nothing is stored. After a restart, a former follower assumes that it has just made a promise.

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
use crate::raft::errors::{raft_vote_request, vote_response};
use crate::raft::rt::LocalInstant;
use crate::transport::{Class, Peer};
use crate::types::{LogId, Membership, NodeId, Vote};

/// So many voters get their turn within one heartbeat interval.
const TURNS_PER_HEARTBEAT: u32 = 8;
/// A voter stays with its favorite for this many heartbeat intervals.
const FAVORITE_HEARTBEATS: u32 = 2;
/// The least pause before a voter is asked again. It may have been a moment late in losing the leader.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(2);

/// Orders candidates, the best last.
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

/// A node's part in early elections.
pub(super) struct Election {
    /// The end of the last lease that this node has promised.
    promised_until: tokio::sync::Mutex<LocalInstant>,
    /// The best candidate that has this node's pre-vote, and until when. Refusing worse ones avoids split votes.
    favorite: Mutex<Option<Favorite>>,
    /// Signalled while the leader is lost.
    pub(super) is_due: Notify,
}

impl Election {
    pub(super) fn new(promised_until: LocalInstant) -> Self {
        Self {
            promised_until: tokio::sync::Mutex::new(promised_until),
            favorite: Mutex::default(),
            is_due: Notify::new(),
        }
    }
}

impl Inner {
    /// Promises `leader` a lease. Call this before Raft gets its request.
    pub(super) async fn promise_lease(&self, leader: Vote) {
        if leader.term >= self.current_term() {
            let mut promised_until = self.election.promised_until.lock().await;
            *promised_until = self.now() + self.options.timing.election_max;
        }
    }

    /// The loss of the leader, as far as a promise until this time lets the node act on it.
    fn loss_after(&self, promised_until: LocalInstant) -> Option<Loss> {
        let mut loss = self.leader_loss()?;
        loss.since = loss.since.max(promised_until);
        (self.now() >= loss.since).then_some(loss)
    }

    /// The leader that this node may replace, until openraft's timer takes over.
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
        let promised_until = self.election.promised_until.lock().await;
        let mut rpc = raft_vote_request(&request, self.log.vote());
        if let Some(loss) = self.loss_after(*promised_until) {
            rpc.leadership_transfer_from = Some(raft_vote(loss.leader));
        } else if let Some(refusal) = self.refused_vote(&request) {
            return refusal;
        } else {
            // Raft itself protects the lease.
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
            let bytes = Request::PreVote(request).encode().into();
            let transport = &self.node_env.transport;
            let call = transport.call(&voter, Class::Urgent, bytes, time_limit);
            if let Ok(answer) = call.await
                && let Ok(Response::Vote(answer)) = Response::decode(&answer)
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
            sleep(self.options.timing.heartbeat * rank as u32 / TURNS_PER_HEARTBEAT).await;
        }
        if !self.wins_pre_vote(leader, &status.membership).await || !self.may_replace(leader).await
        {
            return;
        }
        let promised_until = self.election.promised_until.lock().await;
        let loss = self.loss_after(*promised_until);
        if loss.is_some_and(|loss| loss.leader == leader) {
            // These fail only if Raft has stopped, which is reported elsewhere. The second call waits for the first.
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
