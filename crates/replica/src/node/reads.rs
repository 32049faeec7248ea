//! Linearizable reads by ReadIndex: finds the log index that a node must have applied before it serves a read.
//!
//! The leader's commit index covers every acknowledged write under two conditions: the leader has committed an entry of
//! its own term, and no later leader existed when the read arrived. The second holds if a quorum still has the leader's
//! term at any moment after the arrival. There are three ways to show that:
//!
//! * **A quorum round.** The leader sends heartbeats, and waits for a quorum to respond.
//! * **A lease,** for `lease` reads on the leader (see `raft::lease`).
//! * **A vouched request.** A follower's request for a read index carries the term that the follower had after its
//!   reads arrived. If the follower and the leader are a quorum, the leader answers at once. This needs no clock, and
//!   is safe during a leadership transfer, whose target also needs the vote of one of the two. Learners, clusters of
//!   more than three voters, and membership changes still need the round.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::{RaftState, ReadPolicy, ServerState};
use openraft_rt::WatchReceiver;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::message::{Request, Response};
use crate::node::{Inner, Leader, Node, Queue};
use crate::planted::{self, Bug};
use crate::raft::config::{Types, log_id, vote};
use crate::raft::errors::{read_error, refusal, refused};
use crate::raft::lease::LeaseDemand;
use crate::replicator::{ReadLevel, Replicator};
use crate::transport::{Class, Peer};
use crate::types::NodeId;

/// Maximum number of a follower's unanswered requests for a read index.
const REQUESTS_IN_FLIGHT: u32 = 8;
/// Minimum interval between a follower's requests for a read index, while the previous one is unanswered. Reads that
/// arrive in the interval share the next request.
const MIN_REQUEST_DISTANCE: Duration = Duration::from_millis(1);

/// After a stale read, this many calls of `probe_reads` also make overdue keys expire. At the rate at which a server
/// probes, that is five minutes.
const FRESH_PROBES: u64 = 600;

pub(super) struct PendingRead {
    pub(super) is_forwarded: bool,
    /// Whether the read touches only data that never expires, so that it need not wait for a time entry.
    is_probe: bool,
    pub(super) answer: oneshot::Sender<Result<u64>>,
}

/// The reads that wait for a read index.
pub(super) struct Reads {
    queue: Queue<PendingRead>,
    /// How many more probes must make overdue keys expire, for the sake of stale reads. See [`Node::probe_reads`].
    fresh_probes_left: AtomicU64,
    lease_demand: Arc<LeaseDemand>,
}

impl Reads {
    pub(super) fn new(lease_demand: Arc<LeaseDemand>) -> Self {
        Self {
            queue: Queue::default(),
            fresh_probes_left: AtomicU64::new(0),
            lease_demand,
        }
    }

    /// Wakes the task that serves the reads, so that it notices a shutdown or a loss of the quorum.
    pub(super) fn wake(&self) {
        self.queue.notify.notify_one();
    }

    pub(super) fn take_all(&self) -> Vec<PendingRead> {
        self.queue.items.lock().drain(..).collect()
    }
}

impl Node {
    /// An index up to which the log has every write that was acknowledged before the call. Makes one attempt, and does
    /// not wait for this node to get those entries.
    ///
    /// # Errors
    /// No leader with a quorum has answered.
    pub async fn acknowledged_index(&self) -> Result<u64> {
        self.inner.queue_read(false, true).await
    }

    /// Runs a linearizable read barrier, to check that reads would work. If this node has recently served stale reads,
    /// the barrier also makes overdue keys expire, so that those reads stop seeing them. Otherwise it avoids that, so
    /// that an idle cluster writes nothing.
    ///
    /// # Errors
    /// The same as for a linearizable read.
    pub async fn probe_reads(&self) -> Result<()> {
        let left = &self.inner.reads.fresh_probes_left;
        let counted = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
        let level = match counted {
            Ok(_) => ReadLevel::Linearizable,
            Err(_) => ReadLevel::Metadata,
        };
        self.read_barrier(level).await.map(drop)
    }

    pub(super) fn record_stale_read(&self) {
        let left = &self.inner.reads.fresh_probes_left;
        // Store only if the value changes, so that concurrent reads do not contend for the cache line.
        if left.load(Ordering::Relaxed) != FRESH_PROBES {
            left.store(FRESH_PROBES, Ordering::Relaxed);
        }
    }

    /// Makes one attempt to get the read index. Also returns the term if the index came from the lease.
    pub(super) async fn read_index(&self, level: ReadLevel) -> Result<(u64, Option<u64>)> {
        // Without a valid lease, for example on a follower, fall back to a quorum read.
        if matches!(level, ReadLevel::Lease | ReadLevel::Unconfirmed)
            && self.inner.is_time_fresh(false)
            && let Ok((index, term)) = self.inner.lease_index(level)
        {
            return Ok((index, Some(term)));
        }
        let is_probe = level == ReadLevel::Metadata;
        Ok((self.inner.queue_read(false, is_probe).await?, None))
    }
}

impl Inner {
    /// Gets a read index from [`serve_read_indexes`].
    async fn queue_read(&self, is_forwarded: bool, is_probe: bool) -> Result<u64> {
        let (answer, answered) = oneshot::channel();
        self.reads.queue.push(PendingRead {
            is_forwarded,
            is_probe,
            answer,
        });
        answered.await.unwrap_or(Err(Error::Closed))
    }

    /// Confirms leadership with a quorum and returns the read index.
    pub(super) async fn quorum_index(&self) -> Result<u64> {
        if planted::is(Bug::LocalRead) {
            return Ok(self.machine.applied().map_or(0, |id| id.index));
        }
        let read = self.raft.get_read_log_id(ReadPolicy::ReadIndex).await;
        read.map(|(id, _)| id.index()).map_err(read_error)
    }

    /// Returns the read index and the term, based on the leader lease alone. Sends no messages and does not wait for
    /// the Raft task.
    ///
    /// While the lease holds there is no other leader. Once an entry of this term is committed, this node learns of
    /// every commit before any other node does.
    pub(super) fn lease_index(&self, level: ReadLevel) -> Result<(u64, u64)> {
        let (term, quorum_acked_at) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let (term, leader) = (metrics.current_term, metrics.current_leader);
            let is_leader = leader == Some(self.id) && metrics.state == ServerState::Leader;
            if !is_leader || metrics.membership_config.get_node(&self.id).is_none() {
                return Err(Error::NotLeader { leader });
            }
            (term, metrics.last_quorum_acked)
        };
        let committed = self.log.committed_in(term).ok_or(Error::NoQuorum)?;
        if planted::is(Bug::StaleLease) {
            return Ok((committed, term));
        }
        // The target of a leadership transfer does not wait for the lease to expire.
        if self.has_resigned(term) {
            return Err(Error::NoQuorum);
        }
        let quorum_acked_at = *quorum_acked_at.ok_or(Error::NoQuorum)?;
        if level == ReadLevel::Lease && quorum_acked_at <= self.reads.lease_demand.renew() {
            // The last acknowledged requests may have waived the lease. This read falls back to a quorum round, which
            // obtains the lease for later reads.
            return Err(Error::NoQuorum);
        }
        // Followers wait for a full `election_max`, counted from when they received the leader's message, which is
        // after it was sent. The remaining fifth is the margin for clock drift.
        let lease = self.options.timing.election_max * 4 / 5;
        if self.now() - quorum_acked_at >= lease {
            return Err(Error::NoQuorum);
        }
        Ok((committed, term))
    }

    /// Answers another node's request after a quorum round.
    pub(super) async fn handle_read_index(&self, is_probe: bool) -> Response {
        match self.queue_read(true, is_probe).await {
            Ok(index) => Response::ReadIndex(index),
            Err(error) => Response::Refused(refusal(error)),
        }
    }

    /// Answers a follower's request for a read index. `term` is the follower's term after its reads arrived. Skips the
    /// quorum round if that follower and this leader are a quorum.
    pub(super) async fn handle_vouched_read_index(
        &self,
        from: NodeId,
        term: u64,
        is_probe: bool,
    ) -> Response {
        if self.is_leader() && self.is_time_fresh(is_probe) {
            // Raft's metrics may lag behind a vote or a membership, so ask its task.
            let index = self
                .raft
                .with_raft_state(move |state| vouched_index(state, from, term));
            if let Ok(Some(index)) = index.await {
                return Response::ReadIndex(index);
            }
        }
        self.handle_read_index(is_probe).await
    }

    async fn ask_leader(&self, leader: &Peer, request: Request) -> Result<Response> {
        let time_limit = self.options.timing.election_max * 2;
        let call = self.call_peer(leader, Class::Urgent, &request, time_limit);
        let (term, _) = self.term_and_leader();
        tokio::select! {
            biased;
            answer = call => answer.map_err(|_| Error::NoQuorum),
            () = self.failed_over(term) => Err(Error::NoQuorum),
        }
    }
}

/// The read index, if this node leads in `term` and forms a quorum with `follower`.
fn vouched_index(state: &RaftState<Types>, follower: NodeId, term: u64) -> Option<u64> {
    let leader = vote(state.vote_ref());
    let committed = log_id(state.local_committed()?);
    if state.server_state != ServerState::Leader || leader.term != term || committed.term != term {
        return None;
    }
    let members = state.membership_state.effective();
    let [voters] = &members.membership().get_joint_config()[..] else {
        return None;
    };
    let is_settled = members.log_id().as_ref() <= state.local_committed();
    let confirming = voters
        .iter()
        .filter(|id| [leader.node, follower].contains(id));
    let is_quorum = confirming.count() > voters.len() / 2;
    (is_settled && is_quorum).then_some(committed.index)
}

/// A follower's requests for read indexes. They overlap, so that a read does not wait for the request before its own.
struct Requester {
    inner: Arc<Inner>,
    slots: Arc<Semaphore>,
    /// How long the last successful request took.
    latency_micros: AtomicU64,
}

impl Requester {
    /// Sends one request for `reads`, and returns when the next may follow.
    async fn send(
        self: &Arc<Self>,
        leader: Peer,
        reads: Vec<PendingRead>,
        slot: OwnedSemaphorePermit,
    ) {
        let this = Arc::clone(self);
        let request = self.inner.spawn(async move {
            let begin = this.inner.monotonic();
            let result = this.request_index(&leader, are_probes(&reads)).await;
            if result.is_ok() {
                let micros = this.inner.monotonic().saturating_sub(begin).as_micros() as u64;
                this.latency_micros.store(micros, Ordering::Relaxed);
            }
            answer_all(reads, &result);
            drop(slot);
        });
        let latency = Duration::from_micros(self.latency_micros.load(Ordering::Relaxed));
        let distance = MIN_REQUEST_DISTANCE.max(latency / REQUESTS_IN_FLIGHT);
        // Wait until the response arrives or the interval ends. The request continues in its own task.
        let _ = timeout(distance, request).await;
    }

    async fn request_index(&self, leader: &Peer, is_probe: bool) -> Result<u64> {
        let inner = &self.inner;
        // Take the term from the log, which records a vote before any other node learns of it.
        let term = inner.log.vote().ok_or(Error::NoQuorum)?.term;
        let request = Request::VouchedReadIndex {
            from: inner.id,
            term,
            is_probe,
        };
        index_of(inner.ask_leader(leader, request).await?)
    }
}

fn are_probes(reads: &[PendingRead]) -> bool {
    reads.iter().all(|read| read.is_probe)
}

fn index_of(response: Response) -> Result<u64> {
    match response {
        Response::ReadIndex(index) => Ok(index),
        Response::Refused(refusal) => Err(refused(refusal)),
        other => Err(Error::Protocol(format!("{other:?}"))),
    }
}

fn answer_all(reads: impl IntoIterator<Item = PendingRead>, result: &Result<u64>) {
    for read in reads {
        let outcome = match result {
            Ok(index) => Ok(*index),
            Err(Error::NotLeader { leader }) => Err(Error::NotLeader { leader: *leader }),
            Err(Error::Failed(detail)) => Err(Error::Failed(detail.clone())),
            Err(_) => Err(Error::NoQuorum),
        };
        // The caller may have dropped the receiver.
        let _ = read.answer.send(outcome);
    }
}

/// Task that serves read-index requests. One quorum round, or one request to the leader, serves all queued reads.
pub(super) async fn serve_read_indexes(inner: Arc<Inner>) {
    let requester = Arc::new(Requester {
        inner: Arc::clone(&inner),
        slots: Arc::new(Semaphore::new(REQUESTS_IN_FLIGHT as usize)),
        latency_micros: AtomicU64::new(0),
    });
    while inner
        .reads
        .queue
        .wait_non_empty(&inner.is_closed)
        .await
        .is_some()
    {
        // Wait for a free request slot before looking up the leader, which may change during the wait.
        let Ok(slot) = Arc::clone(&requester.slots).acquire_owned().await else {
            return;
        };
        let mut waiting: Vec<PendingRead> = inner.reads.take_all();
        match inner.leader() {
            Leader::Me => {
                let result = match inner.quorum_index().await {
                    Ok(index) => inner.fresh_read_index(index, are_probes(&waiting)).await,
                    refused => refused,
                };
                answer_all(waiting, &result);
            }
            Leader::Other(peer) => {
                // The nodes that forwarded these reads mistook this node for the leader. They must ask the leader
                // themselves.
                let forwarded = waiting.extract_if(.., |read| read.is_forwarded);
                let leader = Some(peer.id);
                answer_all(forwarded, &Err(Error::NotLeader { leader }));
                if !waiting.is_empty() {
                    requester.send(peer, waiting, slot).await;
                }
            }
            Leader::Unknown | Leader::Isolated => {
                answer_all(waiting, &Err(inner.no_leader_error()))
            }
        }
    }
}
