//! Conversions between openraft's errors and responses, this crate's errors, and wire messages.

use openraft::errors::{
    ChangeMembershipError, ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError,
};
use openraft::raft::VoteRequest as RaftVoteRequest;

use crate::error::Error;
use crate::message::{Refusal, Response, VoteRequest, VoteResponse};
use crate::raft::config::{Types, log_id, raft_log_id, raft_vote, vote};
use crate::types::Vote;

/// The text of the [`Refusal::Failed`] that stands for [`Error::Delayed`]. **Sent between nodes: never change it.**
const DELAYED: &str = "delayed";
/// The prefix of the [`Refusal::Failed`] that stands for [`Error::SlowDisk`]. **Sent between nodes: never change it.**
const SLOW_DISK: &str = "slow disk: ";

/// Converts a redirect to the leader.
pub(crate) fn not_leader(forward: &ForwardToLeader<Types>) -> Error {
    Error::NotLeader {
        leader: forward.leader_id,
    }
}

/// Converts the error of a proposal, including fatal Raft errors.
pub(crate) fn write_error(error: RaftError<Types, ClientWriteError<Types>>) -> Error {
    match error {
        RaftError::Fatal(error) => Error::Failed(error.to_string()),
        RaftError::APIError(error) => client_error(error),
    }
}

/// Converts the non-fatal error of a proposal.
pub(crate) fn client_error(error: ClientWriteError<Types>) -> Error {
    match error {
        ClientWriteError::ForwardToLeader(forward) => not_leader(&forward),
        ClientWriteError::LogEntryDiscarded(_) => Error::Unknown("the leader changed".into()),
        // Another membership change is in progress, or the leader has not committed an entry yet.
        ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ) => Error::Overloaded,
        ClientWriteError::ChangeMembershipError(error) => Error::InvalidArgument(error.to_string()),
        ClientWriteError::PreconditionFailed(error) => Error::InvalidArgument(error.to_string()),
    }
}

/// Converts another node's refusal to a local error.
pub(crate) fn refused(refusal: Refusal) -> Error {
    match refusal {
        Refusal::NotLeader(leader) => Error::NotLeader { leader },
        Refusal::NoQuorum => Error::NoQuorum,
        Refusal::Unknown(detail) => Error::Unknown(detail),
        Refusal::Overloaded => Error::Overloaded,
        Refusal::Malformed(detail) => Error::Protocol(detail),
        Refusal::Failed(detail) if detail == DELAYED => Error::Delayed,
        Refusal::Failed(detail) => match detail.strip_prefix(SLOW_DISK) {
            Some(reason) => Error::SlowDisk(reason.into()),
            // The failed node wrote nothing, and another node will become leader.
            None => Error::NotLeader { leader: None },
        },
    }
}

/// Converts a local error to a refusal for the requesting node.
pub(crate) fn refusal(error: Error) -> Refusal {
    match error {
        Error::NotLeader { leader } => Refusal::NotLeader(leader),
        Error::NoQuorum => Refusal::NoQuorum,
        Error::Unknown(detail) => Refusal::Unknown(detail),
        // There is no refusal for a full disk. The leader announces full disks separately.
        Error::Overloaded | Error::DiskFull => Refusal::Overloaded,
        Error::Delayed => Refusal::Failed(DELAYED.into()),
        Error::SlowDisk(reason) => Refusal::Failed(format!("{SLOW_DISK}{reason}")),
        Error::InvalidArgument(detail) => Refusal::Malformed(detail),
        error => Refusal::Failed(error.to_string()),
    }
}

/// Converts the error of a linearizable read.
pub(crate) fn read_error(error: RaftError<Types, LinearizableReadError<Types>>) -> Error {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
            not_leader(&forward)
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => Error::NoQuorum,
        RaftError::Fatal(error) => Error::Failed(error.to_string()),
    }
}

/// Converts a vote request to openraft's type. `own` is the receiver's vote.
///
/// For a leadership transfer, openraft needs the leader that asked for it, which the message does not carry. Using the
/// receiver's own leader is safe: either that leader asked, or a later one did, whose election has already ended the
/// earlier lease.
pub(crate) fn raft_vote_request(
    request: &VoteRequest,
    own: Option<Vote>,
) -> RaftVoteRequest<Types> {
    let last = request.last.map(raft_log_id);
    let mut rpc = RaftVoteRequest::new(raft_vote(request.vote), last);
    if request.transfer {
        let leader = own.filter(|own| own.committed && own.term < request.vote.term);
        rpc.leadership_transfer_from = leader.map(raft_vote);
    }
    rpc
}

/// Converts openraft's vote response to a wire message.
pub(crate) fn vote_response(answer: &openraft::raft::VoteResponse<Types>) -> Response {
    Response::Vote(VoteResponse {
        vote: vote(&answer.vote),
        granted: answer.vote_granted,
        last: answer.last_log_id.as_ref().map(log_id),
    })
}
