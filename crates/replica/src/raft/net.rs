//! openraft's network traits, implemented on [`Transport`].

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::Env;
use firn_io::exec::{Executor, Priority};
use futures_util::stream::{self, FusedStream, StreamExt};
use futures_util::{FutureExt, Stream};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest as RaftVoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Sleep, sleep};

use crate::command;
use crate::error::Error;
use crate::machine::{DAMAGED_SNAPSHOT, StateMachine};
use crate::message::{
    AppendRequest, AppendResponse, Request, Response, TransferRequest, TransferResponse,
    VoteRequest,
};
use crate::planted::{self, Bug};
use crate::raft::config::{
    RaftEntry, RaftLogId, RaftPayload, RaftVote, Types, entry, log_id, raft_log_id, raft_vote, vote,
};
use crate::raft::learners::{InFlightBytes, Learners};
use crate::raft::lease::LeaseDemand;
use crate::raft::machine::RaftSnapshot;
use crate::raft::snapshot_transfers::{SnapshotTransfers, TransferFailure};
use crate::snapshot::Snapshot;
use crate::transfer::{NO_SPACE, Sender, TransferOptions};
use crate::transport::{Class, Peer, Transport, TransportError};
use crate::types::{Member, NodeId};

/// Maximum number of in-flight append requests per follower.
const PIPELINE: usize = 32;
/// Bounds of [`RaftNet::pipeline_bytes`]. The minimum fits two full append requests, and the maximum is twice a
/// connection's flow-control window.
const MIN_PIPELINE_BYTES: usize = 4 << 20;
const MAX_PIPELINE_BYTES: usize = 32 << 20;
/// Append requests with more entry bytes than this are encoded in the background.
const INLINE_BYTES: usize = 256 << 10;
/// The timeout of a vote request, in election timeouts. It is long because the voter must sync its vote first, and a
/// late vote still counts while the election runs.
const VOTE_TIMEOUTS: u32 = 12;
/// How long a commit notification for an up-to-date follower is delayed. If new entries arrive in that time they carry
/// the commit index, which saves a round trip.
const LINGER: Duration = Duration::from_millis(1);

/// Creates a [`RaftPeer`] for each target node.
#[derive(Debug)]
pub(crate) struct RaftNet {
    pub(crate) id: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    /// Base timeout for an append request, which allows for a slow disk.
    pub(crate) log_timeout: Duration,
    /// Maximum bytes of the in-flight append requests per follower. The rest of its backlog waits in the log.
    pub(crate) pipeline_bytes: usize,
    /// The term in which this leader sends no appends or heartbeats, so that the other nodes can elect a leader that
    /// has a quorum.
    pub(crate) silenced_term: Arc<AtomicU64>,
    /// The last term in which this node started a leadership transfer. Set before the request is sent. openraft also
    /// starts transfers on its own when the leader is removed from the membership.
    pub(crate) transfer_term: Arc<AtomicU64>,
    /// Nodes that have become reachable again.
    pub(crate) recovered_peers: Arc<RecoveredPeers>,
    /// Snapshot transfers in progress.
    pub(crate) snapshot_transfers: Arc<SnapshotTransfers>,
    pub(crate) learners: Arc<Learners>,
    pub(crate) lease_demand: Arc<LeaseDemand>,
    /// Supplies snapshots, and is marked as failed if one turns out to be corrupt.
    pub(crate) machine: StateMachine,
    /// Environment for reading snapshot files and for background encoding.
    pub(crate) env: Env,
    /// Encodes large requests.
    pub(crate) compute: Arc<dyn Executor>,
    pub(crate) transfer: TransferOptions,
}

/// RPC client for one node and request class.
#[derive(Debug)]
pub(crate) struct RaftPeer {
    from: NodeId,
    peer: Peer,
    class: Class,
    transport: Arc<dyn Transport>,
    log_timeout: Duration,
    pipeline_bytes: usize,
    silenced_term: Arc<AtomicU64>,
    transfer_term: Arc<AtomicU64>,
    recovered_peers: Arc<RecoveredPeers>,
    snapshot_transfers: Arc<SnapshotTransfers>,
    learners: Arc<Learners>,
    lease_demand: Arc<LeaseDemand>,
    /// The entry bytes of the unanswered requests to a learner.
    in_flight_bytes: Arc<AtomicU64>,
    /// Whether the last append or heartbeat failed.
    is_unreachable: Arc<AtomicBool>,
    machine: StateMachine,
    env: Env,
    compute: Arc<dyn Executor>,
    transfer: TransferOptions,
}

/// Nodes that answer heartbeats again after being unreachable. Their replication backoff can be reset.
#[derive(Debug, Default)]
pub(crate) struct RecoveredPeers {
    nodes: Mutex<BTreeSet<NodeId>>,
    notify: Notify,
}

impl RecoveredPeers {
    fn push(&self, node: NodeId) {
        self.nodes.lock().insert(node);
        self.notify.notify_one();
    }

    /// Waits until the set is not empty, then takes all its nodes.
    pub(crate) async fn wait_for_any(&self) -> BTreeSet<NodeId> {
        loop {
            let nodes = std::mem::take(&mut *self.nodes.lock());
            if !nodes.is_empty() {
                return nodes;
            }
            self.notify.notified().await;
        }
    }
}

impl RaftNet {
    fn peer(&self, target: NodeId, member: &Member, class: Class) -> RaftPeer {
        RaftPeer {
            from: self.id,
            peer: Peer {
                id: target,
                address: member.address.clone(),
            },
            class,
            transport: Arc::clone(&self.transport),
            log_timeout: self.log_timeout,
            pipeline_bytes: self
                .pipeline_bytes
                .clamp(MIN_PIPELINE_BYTES, MAX_PIPELINE_BYTES),
            silenced_term: Arc::clone(&self.silenced_term),
            transfer_term: Arc::clone(&self.transfer_term),
            recovered_peers: Arc::clone(&self.recovered_peers),
            snapshot_transfers: Arc::clone(&self.snapshot_transfers),
            learners: Arc::clone(&self.learners),
            lease_demand: Arc::clone(&self.lease_demand),
            in_flight_bytes: Arc::default(),
            is_unreachable: Arc::default(),
            machine: self.machine.clone(),
            env: self.env.clone(),
            compute: Arc::clone(&self.compute),
            transfer: self.transfer,
        }
    }
}

impl RaftNetworkFactory<Types> for RaftNet {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> RaftPeer {
        self.peer(target, node, Class::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> RaftPeer {
        self.peer(target, node, Class::Urgent)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Member) -> RaftPeer {
        self.peer(target, node, Class::Bulk)
    }
}

fn unexpected_response(answer: &Response) -> RPCError<Types> {
    match answer {
        // `Unreachable` makes openraft back off. An immediate retry would be refused too.
        Response::Refused(refusal) => Unreachable::from_string(format!("{refusal:?}")).into(),
        answer => NetworkError::from_string(format!("unexpected response: {answer:?}")).into(),
    }
}

fn payload_bytes(entry: &RaftEntry) -> usize {
    match &entry.payload {
        RaftPayload::Normal(data) => data.0.len(),
        RaftPayload::Blank | RaftPayload::Membership(_) => 0,
    }
}

/// Returns the target format version if `entry` is an upgrade.
fn upgrade_target(entry: &RaftEntry) -> Option<u16> {
    match &entry.payload {
        RaftPayload::Normal(data) => command::upgrade_target(&data.0),
        RaftPayload::Blank | RaftPayload::Membership(_) => None,
    }
}

/// Extra timeout for a request of `bytes`, assuming at least 16 MB/s of network and disk throughput.
fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 / 16)
}

impl RaftPeer {
    /// Sends a request. Its order within the class is fixed when this method returns.
    fn call(
        &self,
        class: Class,
        request: &Request,
        timeout: Duration,
        action: RPCTypes,
    ) -> BoxFuture<'static, Result<Response, RPCError<Types>>> {
        self.call_encoded(class, request.encode().into(), timeout, action)
    }

    fn call_encoded(
        &self,
        class: Class,
        request: Bytes,
        timeout: Duration,
        action: RPCTypes,
    ) -> BoxFuture<'static, Result<Response, RPCError<Types>>> {
        let answer = self.transport.call(&self.peer, class, request, timeout);
        let (from, to) = (self.from, self.peer.id);
        let decode = move |answer| match answer {
            Ok(bytes) => {
                let bytes: Bytes = bytes;
                Response::decode(&bytes).map_err(|error| NetworkError::new(&error).into())
            }
            Err(TransportError::Timeout) => Err(RPCError::Timeout(Timeout {
                action,
                id: from,
                target: to,
                timeout,
            })),
            Err(error) => Err(RPCError::Unreachable(Unreachable::new(&error))),
        };
        answer.map(decode).boxed()
    }

    /// Encodes an append request, in the background if it is large.
    async fn prepare(&self, rpc: AppendEntriesRequest<Types>) -> Prepared {
        // Raise the minimum protocol version before sending an upgrade entry. The entry may not be applied here yet,
        // and a recently added node may run a build that would halt on it.
        let raised = rpc.entries.iter().filter_map(upgrade_target).max();
        if let Some(format_version) = raised.filter(|_| !planted::is(Bug::BlindUpgrade)) {
            self.transport.raise_min_version(format_version);
        }
        let term = vote(&rpc.vote).term;
        let previous = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(previous);
        let bytes: usize = rpc.entries.iter().map(payload_bytes).sum();
        let waives_lease = self.lease_demand.may_waive();
        let encode = move || -> Bytes {
            let request = Request::Append(AppendRequest {
                vote: vote(&rpc.vote),
                previous: rpc.prev_log_id.as_ref().map(log_id),
                committed: rpc.leader_commit.as_ref().map(log_id),
                entries: rpc.entries.iter().map(entry).collect(),
                waives_lease,
            });
            request.encode().into()
        };
        let request = if bytes <= INLINE_BYTES {
            Some(encode())
        } else {
            let (sender, receiver) = oneshot::channel();
            let job = move || {
                // The receiver is gone if the node has stopped.
                let _ = sender.send(encode());
            };
            self.compute.submit(Priority::High, Box::new(job));
            receiver.await.ok()
        };
        Prepared {
            term,
            previous,
            last,
            bytes,
            request,
        }
    }

    /// Fails if a snapshot for the peer would be made in vain. A snapshot keeps the files that compactions replace, so
    /// one that waits for an absent peer would fill the disk.
    async fn check_ready_for_snapshot(&self) -> Result<(), TransportError> {
        if self.snapshot_transfers.is_silent(self.peer.id) {
            // A peer that is far away may miss its heartbeats, and still answer within this timeout.
            let ping = Request::Ping.encode().into();
            let timeout = self.transfer.timeout;
            self.transport
                .call(&self.peer, Class::Bulk, ping, timeout)
                .await?;
        }
        if !self.snapshot_transfers.admit_offer(self.peer.id) {
            let reason = "a smaller snapshot is being made";
            return Err(TransportError::Unreachable(reason.to_owned()));
        }
        Ok(())
    }

    /// Resolves once the space that the snapshot up to `last` holds is needed more than its transfer.
    async fn until_snapshot_is_a_burden(&self, last: u64) -> TransportError {
        let transfers = &self.snapshot_transfers;
        let reason = loop {
            if last < transfers.min_index() {
                break "writers need the disk space that the snapshot holds";
            }
            if transfers.is_silent(self.peer.id) && self.machine.is_out_of_space() {
                break "it misses its heartbeats";
            }
            transfers.bad_news().await;
        };
        TransportError::Unreachable(reason.to_owned())
    }

    fn append(
        &self,
        prepared: Prepared,
        option: &RPCOption,
    ) -> BoxFuture<'static, Result<AppendResult<Types>, RPCError<Types>>> {
        if self.silenced_term.load(Ordering::Relaxed) == prepared.term {
            let silenced = Unreachable::from_string("the leader has lost contact with a quorum");
            return std::future::ready(Err(silenced.into())).boxed();
        }
        let Some(request) = prepared.request else {
            let closed = Unreachable::from_string("this node is shutting down");
            return std::future::ready(Err(closed.into())).boxed();
        };
        let is_learner = self.learners.contains(self.peer.id);
        let is_given_up = |id: RaftLogId| self.learners.is_given_up(id.index);
        if is_learner && self.class == Class::Log && prepared.previous.is_some_and(is_given_up) {
            let behind = Unreachable::from_string("the learner is too far behind for the log");
            return std::future::ready(Err(behind.into())).boxed();
        }
        let in_flight =
            is_learner.then(|| InFlightBytes::new(&self.in_flight_bytes, prepared.bytes as u64));
        let timeout = match (&in_flight, self.class) {
            (Some(in_flight), _) => self.log_timeout + in_flight.transfer_time(),
            // A heartbeat gets extra time, because a late response still proves contact. But the next heartbeat waits
            // for this one, so the timeout stays well below the election timeout.
            (None, Class::Urgent) => option.soft_ttl().max(self.log_timeout / 4),
            (None, Class::Log | Class::Bulk | Class::Call) => {
                self.log_timeout + transfer_time(prepared.bytes)
            }
        };
        let previous = prepared.previous;
        let last = prepared.last;
        let answer = self.call_encoded(self.class, request, timeout, RPCTypes::AppendEntries);
        let (is_unreachable, recovered_peers) = (
            Arc::clone(&self.is_unreachable),
            Arc::clone(&self.recovered_peers),
        );
        let to = self.peer.id;
        let is_heartbeat = self.class == Class::Urgent;
        let transfers = is_heartbeat.then(|| Arc::clone(&self.snapshot_transfers));
        let track_reachability = move |answer: &Result<Response, RPCError<Types>>| {
            drop(in_flight);
            if let Some(transfers) = transfers {
                transfers.record_heartbeat(to, answer.is_ok());
            }
            let was_unreachable = is_unreachable.swap(answer.is_err(), Ordering::Relaxed);
            if was_unreachable && answer.is_ok() && is_heartbeat {
                recovered_peers.push(to);
            }
        };
        let convert = move |answer: Result<Response, _>| match (answer?, previous) {
            (Response::Append(AppendResponse::Success), _) => Ok(Ok(last)),
            (Response::Append(AppendResponse::PartialSuccess(id)), _) => {
                Ok(Ok(id.map(raft_log_id)))
            }
            // A request without a previous entry cannot conflict.
            (Response::Append(AppendResponse::Conflict), Some(log_id)) => {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            (Response::Append(AppendResponse::HigherVote(vote)), _) => {
                Ok(Err(AppendError::HigherVote(raft_vote(vote))))
            }
            (answer, _) => Err(unexpected_response(&answer)),
        };
        answer.inspect(track_reachability).map(convert).boxed()
    }

    async fn request_vote(&self, request: Request) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let timeout = self.log_timeout * VOTE_TIMEOUTS;
        let answer = self.call(Class::Urgent, &request, timeout, RPCTypes::Vote);
        match answer.await? {
            Response::Vote(answer) => Ok(VoteResponse::new(
                raft_vote(answer.vote),
                answer.last.map(raft_log_id),
                answer.granted,
            )),
            answer => Err(unexpected_response(&answer)),
        }
    }
}

fn vote_request(rpc: &RaftVoteRequest<Types>) -> VoteRequest {
    VoteRequest {
        vote: vote(&rpc.vote),
        last: rpc.last_log_id.as_ref().map(log_id),
        transfer: rpc.leadership_transfer_from.is_some(),
    }
}

/// A follower's stream of append requests, in which a commit-only request is delayed and then dropped if another
/// request follows soon.
///
/// No request is delayed while another is unanswered. openraft credits a response to all earlier requests that end at
/// the same entry, and dates it from the creation of the last of them. With a delayed request, the follower's last
/// contact would then appear more recent than it is.
struct Lingering<S> {
    requests: S,
    /// Number of unanswered requests.
    unanswered: Arc<AtomicUsize>,
    /// The last entry covered by the previous request.
    sent: Option<RaftLogId>,
    held: Option<(AppendEntriesRequest<Types>, Pin<Box<Sleep>>)>,
}

impl<S> Lingering<S> {
    fn new(requests: S, unanswered: Arc<AtomicUsize>) -> Self {
        Self {
            requests,
            unanswered,
            sent: None,
            held: None,
        }
    }
}

impl<S: FusedStream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Lingering<S> {
    type Item = AppendEntriesRequest<Types>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while !this.requests.is_terminated() {
            let Poll::Ready(next) = Pin::new(&mut this.requests).poll_next(cx) else {
                let is_due = match &mut this.held {
                    Some((_, timer)) => timer.as_mut().poll(cx).is_ready(),
                    None => false,
                };
                if is_due {
                    break;
                }
                return Poll::Pending;
            };
            let Some(request) = next else { break };
            let is_up_to_date = this.sent.is_some() && request.prev_log_id == this.sent;
            let is_answered = this.unanswered.load(Ordering::Relaxed) == 0;
            if request.entries.is_empty() && is_up_to_date && is_answered {
                match &mut this.held {
                    Some((held, _)) => *held = request,
                    None => this.held = Some((request, Box::pin(sleep(LINGER)))),
                }
                continue;
            }
            this.held = None;
            this.unanswered.fetch_add(1, Ordering::Relaxed);
            let last = request.entries.last().map(|entry| entry.log_id);
            this.sent = last.or(request.prev_log_id);
            return Poll::Ready(Some(request));
        }
        let held = this.held.take();
        if held.is_some() {
            this.unanswered.fetch_add(1, Ordering::Relaxed);
        }
        Poll::Ready(held.map(|(request, _)| request))
    }
}

/// An encoded append request.
struct Prepared {
    term: u64,
    previous: Option<RaftLogId>,
    last: Option<RaftLogId>,
    /// Payload bytes of the entries.
    bytes: usize,
    /// `None` if the node is closing.
    request: Option<Bytes>,
}

/// A completed append request.
struct Appended {
    previous: Option<RaftLogId>,
    last: Option<RaftLogId>,
    answer: Result<AppendResult<Types>, RPCError<Types>>,
}

impl Appended {
    /// Returns the result for openraft and whether the stream continues. `accepted` is the last entry that the follower
    /// has acknowledged on this stream.
    fn into_stream_item(
        self,
        accepted: &mut Option<RaftLogId>,
    ) -> (Result<AppendResult<Types>, RPCError<Types>>, bool) {
        let answer = match self.answer {
            Ok(answer) => answer,
            Err(error) => return (Err(error), false),
        };
        let is_fully_accepted = match &answer {
            Ok(upto) => *upto == self.last,
            // A conflict at an acknowledged entry means that the requests arrived out of order. openraft would conclude
            // that the follower has lost entries.
            Err(AppendError::Conflict { .. }) if self.previous <= *accepted => {
                let late = NetworkError::from_string("requests arrived out of order");
                return (Err(late.into()), false);
            }
            Err(_) => false,
        };
        if is_fully_accepted {
            *accepted = self.last.max(*accepted);
        }
        (Ok(answer), is_fully_accepted)
    }
}

impl RaftNetworkV2<Types> for RaftPeer {
    type SnapshotData = Option<Snapshot>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let prepared = self.prepare(rpc).await;
        self.append(prepared, &option).await
    }

    /// Pipelines append requests. Responses are yielded in request order.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> openraft::base::BoxFuture<
        's,
        Result<
            openraft::base::BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>,
            RPCError<Types>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let peer: &'s Self = self;
        let unanswered = Arc::new(AtomicUsize::new(0));
        let stream_unanswered = Arc::clone(&unanswered);
        let send = move |(prepared, room): (Prepared, Option<OwnedSemaphorePermit>)| {
            let (previous, last) = (prepared.previous, prepared.last);
            let answer = peer.append(prepared, &option);
            let unanswered = Arc::clone(&stream_unanswered);
            answer.map(move |answer| -> Appended {
                drop(room);
                unanswered.fetch_sub(1, Ordering::Relaxed);
                Appended {
                    previous,
                    last,
                    answer,
                }
            })
        };
        let requests = Lingering::new(input.fuse(), Arc::clone(&unanswered));
        let free = Arc::new(Semaphore::new(peer.pipeline_bytes));
        let prepare = move |rpc: AppendEntriesRequest<Types>| {
            let bytes: usize = rpc.entries.iter().map(payload_bytes).sum();
            let room = Arc::clone(&free).acquire_many_owned(bytes.min(peer.pipeline_bytes) as u32);
            async move {
                let room = room.await.ok();
                (peer.prepare(rpc).await, room)
            }
        };
        // Encode sequentially to preserve the order.
        let prepared = requests.then(prepare).boxed();
        let answers = prepared.map(send).buffered(PIPELINE);
        let next_item = |state: Option<_>| async move {
            let (mut answers, mut accepted) = state?;
            let next: Option<Appended> = StreamExt::next(&mut answers).await;
            let (item, should_continue) = next?.into_stream_item(&mut accepted);
            Some((item, should_continue.then_some((answers, accepted))))
        };
        let stream = stream::unfold(Some((answers, None)), next_item).boxed();
        async move { Ok(stream) }.boxed()
    }

    async fn vote(
        &mut self,
        rpc: RaftVoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = Request::Vote(vote_request(&rpc));
        self.request_vote(request).await
    }

    async fn pre_vote(
        &mut self,
        rpc: RaftVoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = Request::PreVote(vote_request(&rpc));
        self.request_vote(request).await
    }

    async fn full_snapshot(
        &mut self,
        leader: RaftVote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let mut cancel = std::pin::pin!(cancel);
        tokio::select! {
            biased;
            checked = self.check_ready_for_snapshot() => {
                checked.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))?;
            }
            closed = &mut cancel => return Err(closed.into()),
        }
        let sender = Sender {
            env: self.env.clone(),
            transport: Arc::clone(&self.transport),
            options: self.transfer,
        };
        let wanted = snapshot.meta.last_log_id.as_ref().map(log_id);
        let last = wanted.map_or(0, |id| id.index);
        // Retain the log after `last`, although the snapshot that is sent may be newer.
        let _sending = self.snapshot_transfers.begin(self.peer.id, last);
        let sent = async {
            let failed = |error: Error| {
                TransportError::Unreachable(format!("cannot get a snapshot to send: {error}"))
            };
            let local_snapshot = self.machine.snapshot_with(wanted).await.map_err(failed)?;
            self.transport
                .raise_min_version(self.machine.format_version());
            let sent = sender.send(self.peer.clone(), vote(&leader), local_snapshot);
            let sent = sent.await;
            if let Err(error) = &sent
                && error.to_string().contains(DAMAGED_SNAPSHOT)
            {
                self.machine.fail_if_damaged().await;
            }
            sent
        };
        let sent = async {
            tokio::select! {
                biased;
                error = self.until_snapshot_is_a_burden(last) => Err(error),
                sent = sent => sent,
            }
        };
        let sent = std::pin::pin!(sent);
        match futures_util::future::select(sent, cancel).await {
            futures_util::future::Either::Left((Ok(follower_vote), _)) => {
                self.snapshot_transfers.failed.lock().remove(&self.peer.id);
                // It was cached only for resuming. A transfer to another node keeps its own reference.
                self.machine.release_snapshot();
                Ok(SnapshotResponse {
                    vote: raft_vote(follower_vote),
                })
            }
            futures_util::future::Either::Left((Err(error), _)) => {
                let text = error.to_string();
                let failure = TransferFailure {
                    lacks_space: text.contains(NO_SPACE),
                    unreported: Some(text),
                };
                let mut failed = self.snapshot_transfers.failed.lock();
                failed.insert(self.peer.id, failure);
                Err(StreamingError::Unreachable(Unreachable::new(&error)))
            }
            futures_util::future::Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let expected = *request.from_leader();
        self.transfer_term
            .fetch_max(expected.leader_id.term, Ordering::AcqRel);
        let last = request.last_log_id().copied();
        let message = Request::Transfer(TransferRequest {
            from: vote(&expected),
            to: *request.to_node_id(),
            last: last.as_ref().map(log_id),
        });
        let timeout = option.soft_ttl();
        let answer = self.call(Class::Urgent, &message, timeout, RPCTypes::TransferLeader);
        match answer.await? {
            Response::Transfer(TransferResponse::Started) => Ok(Ok(())),
            Response::Transfer(TransferResponse::VoteChanged(actual)) => {
                let actual = raft_vote(actual);
                Ok(Err(TransferLeaderError::VoteChanged { expected, actual }))
            }
            Response::Transfer(TransferResponse::LogTooShort(actual)) => {
                let actual = actual.map(raft_log_id);
                let expected = last;
                Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual }))
            }
            answer => Err(unexpected_response(&answer)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogId;

    #[test]
    fn a_conflict_with_accepted_entries_is_treated_as_reordering() {
        let id = |index| raft_log_id(LogId { term: 1, index });
        let success = |previous, last| Appended {
            previous: Some(id(previous)),
            last: Some(id(last)),
            answer: Ok(Ok(Some(id(last)))),
        };
        let conflict = |previous, last| Appended {
            answer: Ok(Err(AppendError::Conflict {
                log_id: id(previous),
                hint: None,
            })),
            ..success(previous, last)
        };
        let mut accepted = None;
        let (item, should_continue) = conflict(4, 5).into_stream_item(&mut accepted);
        assert!(
            item.unwrap().is_err() && !should_continue,
            "the first conflict is trusted"
        );
        let (item, should_continue) = success(4, 5).into_stream_item(&mut accepted);
        assert!(item.unwrap().is_ok() && should_continue);
        let (item, should_continue) = conflict(5, 6).into_stream_item(&mut accepted);
        assert!(matches!(item, Err(RPCError::Network(_))) && !should_continue);
        let (item, should_continue) = conflict(7, 8).into_stream_item(&mut accepted);
        assert!(
            item.unwrap().is_err() && !should_continue,
            "those entries were not accepted"
        );
    }
}

#[cfg(test)]
mod linger_tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::raft::config::raft_entry;
    use crate::types::{Entry, LogId, Payload, Vote};

    /// Builds a request with the entries after `previous` up to `last`, and the commit index `committed`.
    fn request(previous: u64, last: u64, committed: u64) -> AppendEntriesRequest<Types> {
        let id = |index| LogId { term: 1, index };
        let entries = (previous + 1..=last).map(|index| {
            raft_entry(Entry {
                id: id(index),
                payload: Payload::Blank,
            })
        });
        AppendEntriesRequest {
            vote: raft_vote(Vote {
                term: 1,
                node: 1,
                committed: true,
            }),
            prev_log_id: Some(raft_log_id(id(previous))),
            leader_commit: Some(raft_log_id(id(committed))),
            entries: entries.collect::<Result<_, _>>().unwrap(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_index_is_piggybacked_or_sent_after_a_delay() {
        let (send, requests) = mpsc::unbounded_channel();
        let requests = stream::unfold(requests, |mut requests: mpsc::UnboundedReceiver<_>| async {
            let request = requests.recv().await?;
            Some((request, requests))
        });
        let unanswered = Arc::new(AtomicUsize::new(0));
        let mut lingering = Lingering::new(requests.boxed().fuse(), Arc::clone(&unanswered));
        let answered = || unanswered.store(0, Ordering::Relaxed);
        let shape = |request: AppendEntriesRequest<Types>| {
            let committed = request.leader_commit.unwrap().index();
            (request.entries.len(), committed)
        };
        let begin = tokio::time::Instant::now();
        let mut next = async || lingering.next().await.map(shape);
        // A probe for the matching entry is not delayed.
        send.send(request(4, 4, 3)).unwrap();
        assert_eq!(next().await, Some((0, 3)));
        answered();
        send.send(request(4, 6, 4)).unwrap();
        assert_eq!(next().await, Some((2, 4)));
        // A commit-only request is not delayed while another request is unanswered.
        send.send(request(6, 6, 4)).unwrap();
        assert_eq!(next().await, Some((0, 4)));
        answered();
        // Two commit-only requests are superseded by a request with entries.
        send.send(request(6, 6, 5)).unwrap();
        send.send(request(6, 6, 6)).unwrap();
        send.send(request(6, 7, 6)).unwrap();
        assert_eq!(next().await, Some((1, 6)));
        assert_eq!(begin.elapsed(), Duration::ZERO);
        answered();
        // A commit-only request with no successor is sent after the delay.
        send.send(request(7, 7, 7)).unwrap();
        assert_eq!(next().await, Some((0, 7)));
        assert!(begin.elapsed() >= LINGER);
        answered();
        // A commit-only request at the end of the stream is still sent.
        send.send(request(7, 7, 7)).unwrap();
        drop(send);
        assert_eq!(next().await, Some((0, 7)));
        assert_eq!(next().await, None);
    }
}
