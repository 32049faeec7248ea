//! Sends requests to other nodes, and handles theirs: votes, appends, snapshots and leadership transfers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest,
};
use openraft_rt::WatchReceiver;

use crate::error::{Error, Result};
use crate::message::{
    AppendRequest, AppendResponse, Refusal, Request, Response, TransferRequest, TransferResponse,
};
use crate::node::Inner;
use crate::node::writes::Source;
use crate::raft::config::{self, RaftLogId, log_id, raft_log_id, raft_vote, vote};
use crate::raft::errors::refusal;
use crate::raft::machine::raft_snapshot;
use crate::raft::rt::LocalInstant;
use crate::snapshot::Snapshot;
use crate::transfer::Declined;
use crate::transport::{Class, Peer, TransportError};
use crate::types::{Entry, Vote};

impl Inner {
    /// Sends a request to another node at once, and returns a future for its response. A response that cannot be
    /// decoded counts as lost.
    pub(super) fn call_peer(
        &self,
        peer: &Peer,
        class: Class,
        request: &Request,
        time_limit: Duration,
    ) -> impl Future<Output = std::result::Result<Response, TransportError>> + use<> {
        let transport = &self.node_env.transport;
        let call = transport.call(peer, class, request.encode().into(), time_limit);
        async {
            Response::decode(&call.await?).map_err(|error| TransportError::Lost(error.to_string()))
        }
    }

    pub(super) async fn handle_request(self: &Arc<Self>, request: &Bytes) -> Response {
        let request = match Request::decode(request) {
            Ok(request) => request,
            Err(error) => return Response::Refused(Refusal::Malformed(error.to_string())),
        };
        let failed = |detail: String| Response::Refused(Refusal::Failed(detail));
        if let Some(reason) = self.history.divergence() {
            return failed(reason.clone());
        }
        match request {
            Request::Append(request) => match self.append(request).await {
                Ok(answer) => Response::Append(answer),
                Err(error) => failed(error.to_string()),
            },
            Request::Vote(request) => self.handle_vote(request).await,
            Request::PreVote(request) => self.handle_pre_vote(request).await,
            Request::Transfer(request) => self.begin_transfer(request).await,
            Request::VouchedReadIndex {
                from,
                term,
                is_probe,
            } => self.handle_vouched_read_index(from, term, is_probe).await,
            Request::Propose(writes) => {
                let _running = self.calls.begin_request();
                if let Err(error) = self.pass_write_gate(&writes).await {
                    return Response::Refused(refusal(error));
                }
                match self.submit(writes, Source::Forwarded).await {
                    Ok((id, outcomes)) => Response::Propose(id, outcomes),
                    Err(error) => Response::Refused(refusal(error)),
                }
            }
            Request::SnapshotOffer { vote, meta, files } => {
                let ids = meta.last.into_iter().chain(meta.membership_id);
                if let Err(error) = self.check_leader(vote, ids).await {
                    return failed(error.to_string());
                }
                if let Some(other) = self.higher_vote(vote) {
                    return Response::Installed(other);
                }
                let (state_dir, _) = self.machine.dirs();
                let offer = (vote, meta.clone(), files);
                let offered = self.snapshot_receiver.offer(offer, &state_dir).await;
                if let Err(Declined::NoSpace(shortage)) = &offered
                    && self.discard_for(&meta, shortage)
                {
                    return failed("it first discards its outdated data".to_owned());
                }
                offered.unwrap_or_else(|declined| Response::Refused(declined.into()))
            }
            Request::SnapshotChunk(chunk) => {
                let written = self.snapshot_receiver.chunk(chunk).await;
                written.unwrap_or_else(Response::Refused)
            }
            Request::SnapshotInstall { vote, last } => {
                let install = |snapshot| self.install(vote, snapshot);
                let installed = self.snapshot_receiver.install(vote, last, install).await;
                installed.unwrap_or_else(Response::Refused)
            }
            Request::ReadRange(range) => self.handle_read_range(range).await,
            Request::AddressUpdate(node, member) => {
                Response::AddressUpdate(self.handle_address_update(node, member).await)
            }
            Request::Time(leader_time) => self.handle_time_request(leader_time).await,
            Request::DiskSpace(cluster) => self.handle_space_request(cluster),
            Request::DiskHealth(reference) => self.handle_disk_query(reference),
            Request::Ping => self.handle_ping(),
            Request::LogSample(indexes) => self.handle_log_sample(&indexes).await,
            Request::VoterCount => Response::VoterCount(self.voter_count()),
            Request::Digest(request) => Response::Digest(self.digest(request).await),
            Request::Comparison(state) => self.handle_comparison(state),
            Request::Forward(call) => self.handle_forwarded_call(call).await,
        }
    }

    /// The end of a lease that this node may have granted before it restarted. `None` once that has passed.
    pub(super) fn restart_lease(&self) -> Option<LocalInstant> {
        let now = self.now();
        self.election
            .restart_lease_until()
            .filter(|until| now < *until)
    }

    /// Whether missing heartbeats can be taken as leader failure. Normally they can, unless this node's own thread has
    /// just stalled: heartbeats may then be waiting unread. If the node has heard no leader for four times
    /// `election_max`, or never, they can even then, so that a permanently overloaded node does not wait forever.
    pub(super) fn can_trust_silence(&self) -> bool {
        let silence = || self.stall_detector.silence(self.now());
        self.stall_detector.is_caught_up() || silence() > self.options.timing.election_max * 4
    }

    /// Returns this node's vote if it is higher than `offered`.
    fn higher_vote(&self, offered: Vote) -> Option<Vote> {
        let current = self.raft.metrics().borrow_watched().vote;
        (current > raft_vote(offered)).then(|| vote(&current))
    }

    /// Verifies a snapshot and installs it. Returns this node's resulting vote.
    pub(super) async fn install(&self, from: Vote, snapshot: Snapshot) -> Result<Vote> {
        if let Some(failure) = self.machine.failure() {
            return Err(Error::Failed(failure));
        }
        self.machine.check_snapshot(snapshot.clone()).await?;
        let failed = |error: std::io::Error| Error::Failed(error.to_string());
        let meta = snapshot.meta.clone();
        let snapshot = raft_snapshot(&meta, Some(snapshot)).map_err(failed)?;
        self.promise_lease(from).await;
        let installed = self.raft.install_full_snapshot(raft_vote(from), snapshot);
        let response = installed.await;
        let response = response.map_err(|error| Error::Failed(error.to_string()))?;
        Ok(vote(&response.vote))
    }

    async fn append(self: &Arc<Self>, request: AppendRequest) -> Result<AppendResponse> {
        let entry_ids = request.entries.iter().map(|entry| entry.id);
        let ids = entry_ids.chain(request.previous).chain(request.committed);
        self.check_leader(request.vote, ids).await?;
        let is_heartbeat = request.entries.is_empty();
        // A new leader resends entries that are already in the log. When disk space is tight, do not count those.
        let is_space_low = self.is_log_space_low();
        let is_new = |entry: &&Entry| !is_space_low || !self.log.has_entry(entry.id);
        let new = request.entries.iter().filter(is_new);
        let bytes = new.map(Entry::log_bytes).sum();
        let is_full = || self.machine.is_out_of_space() && self.machine.is_overfull();
        if let Some(committed) = request.committed {
            self.disk_monitor.record_commit(committed.index);
        }
        // Refuse entries while the log's disk has stalled. They would pile up in memory, because the leader resends
        // them after each timeout.
        let is_stalled = || self.log.waiting_time() >= self.options.timing.election_max * 2;
        if !is_heartbeat && (self.log_can_accept(bytes) != Some(true) || is_full() || is_stalled())
        {
            // The node keeps following and voting. The leader will retry.
            return Err(Error::Overloaded);
        }
        let _reservation = self.reserve_log_bytes(bytes);
        if !request.waives_lease {
            self.promise_lease(request.vote).await;
        }
        let committed = self.commit_within_log(&request);
        let entries = request.entries.into_iter().map(config::raft_entry);
        let rpc = AppendEntriesRequest {
            vote: raft_vote(request.vote),
            prev_log_id: request.previous.map(raft_log_id),
            leader_commit: committed.map(raft_log_id),
            entries: entries.collect::<Result<_>>()?,
        };
        self.record_leader_message(request.vote);
        let answer = self.raft.append_entries(rpc).await;
        let answer = answer.map_err(|error| Error::Failed(error.to_string()))?;
        if !matches!(answer, Err(AppendError::HigherVote(_))) {
            self.stall_detector.record_leader_contact(self.now());
        }
        Ok(match answer {
            Ok(_) => AppendResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(higher)) => AppendResponse::HigherVote(vote(&higher)),
        })
    }

    async fn begin_transfer(&self, request: TransferRequest) -> Response {
        if request.to == self.id && (self.handover.is_declined() || self.is_below_floor()) {
            return Response::Refused(Refusal::Failed("this node may not lead".into()));
        }
        let last = request.last.map(raft_log_id);
        let rpc = TransferLeaderRequest::new(raft_vote(request.from), request.to, last);
        match self.raft.handle_transfer_leader(rpc).await {
            Ok(Ok(())) => Response::Transfer(TransferResponse::Started),
            Ok(Err(TransferLeaderError::VoteChanged { actual, .. })) => {
                Response::Transfer(TransferResponse::VoteChanged(vote(&actual)))
            }
            Ok(Err(TransferLeaderError::LogNotFlushed { actual, .. })) => {
                let actual: Option<RaftLogId> = actual;
                Response::Transfer(TransferResponse::LogTooShort(actual.as_ref().map(log_id)))
            }
            Err(error) => Response::Refused(Refusal::Failed(error.to_string())),
        }
    }
}
