//! openraft's type configuration and settings, and conversions between its types and ours.
//!
//! # Settings
//!
//! * `enable_leader_restore` is off. It makes a restarted leader campaign at once, although elections are disabled
//!   until the node knows that it may lead (see `stall_detector`).
//! * Pre-vote is on, so a node that cannot win an election does not disrupt a working leader.
//! * `quorum_loss_probe_interval` is twice the maximum election timeout. A leader without a quorum pauses its
//!   messages for that long, so that the followers it still reaches can elect a new one.
//! * `allow_log_reversion` is on, because a follower can lose the end of its log through corruption that looks like an
//!   unsynced tail. The leader detects this with its next heartbeat, which names the entry that the follower should
//!   have. It then resets the follower's progress and searches for the last matching entry. Committed entries stay
//!   committed, and the follower counts toward new commits only after it has caught up. Without this setting the leader
//!   would never resend the lost entries.
//! * Automatic snapshots are off. The node triggers one, with a flush, when its log has grown.
//! * Each term has at most one leader, as in the Raft paper. A vote names one node, and a log ID is a term and an
//!   index.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use openraft::impls::leader_id_std;
use openraft::raft::responder::Responder;
use openraft::{Config, RaftTypeConfig, SnapshotPolicy, StepDownPolicy};

use crate::error::{Error, Result};
use crate::outcome::Outcome;
use crate::raft::rt::Runtime;
use crate::types::{Entry, LogId, Member, Membership, NodeId, Payload, Vote};

/// The application data of an entry: an encoded command.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{} bytes", _0.len())]
pub(crate) struct Data(pub(crate) Bytes);

/// Callback for the result of a proposal. Dropped without being called if the result will never be known.
pub(crate) struct Reply<T>(pub(crate) Box<dyn FnOnce(T) + Send>);

impl<T: Send + 'static> Responder<Types, T> for Reply<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

/// openraft's type configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

pub(crate) type RaftLeaderId = leader_id_std::LeaderId<u64, NodeId>;
pub(crate) type RaftVote = openraft::Vote<RaftLeaderId>;
pub(crate) type CommittedLeaderId = <RaftLeaderId as openraft::vote::RaftLeaderId>::Committed;
pub(crate) type RaftLogId = openraft::LogId<CommittedLeaderId>;
pub(crate) type RaftPayload = openraft::EntryPayload<Data, RaftMembership>;
pub(crate) type RaftEntry = openraft::Entry<CommittedLeaderId, RaftPayload>;
pub(crate) type RaftMembership = openraft::Membership<NodeId, Member>;
pub(crate) type RaftStoredMembership =
    openraft::StoredMembership<CommittedLeaderId, RaftMembership>;
pub(crate) type RaftSnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, RaftMembership>;

impl RaftTypeConfig for Types {
    type D = Data;
    type R = Vec<Outcome>;
    type NodeId = NodeId;
    type Node = Member;
    type Term = u64;
    type LeaderId = RaftLeaderId;
    type Vote = RaftVote;
    type Membership = RaftMembership;
    type MembershipEdit = openraft::ChangeMembers<NodeId, Member>;
    type Payload = RaftPayload;
    type Entry = RaftEntry;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = Reply<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// Raft's heartbeat interval and election timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Lower bound of the random wait before an election is tried again.
    pub election_min: Duration,
    /// Upper bound of that wait. Also the silence after which an election begins, and the duration of a lease.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(400),
            election_max: Duration::from_millis(800),
        }
    }
}

/// Backoff for replication to an unreachable node. It grows because each attempt reads entries from the log. It is
/// reset when the node answers heartbeats again (see `RecoveredPeers`).
const RETRY: &str = "50ms 100ms ...500ms";

/// Builds openraft's settings. The [module documentation](self) explains them.
pub(crate) fn config(timing: &Timing) -> Result<Config> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "firn".into(),
        heartbeat_interval: ms(timing.heartbeat),
        election_timeout_min: ms(timing.election_min),
        election_timeout_max: ms(timing.election_max),
        enable_leader_restore: Some(false),
        enable_pre_vote: Some(true),
        quorum_loss_probe_interval: Some(2 * ms(timing.election_max)),
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::Never,
        // The node triggers purges itself (see `log_retention`).
        max_in_snapshot_log_to_keep: u64::MAX,
        // Effectively no timeout: a snapshot transfer can take arbitrarily long, and the transport detects dead
        // connections.
        install_snapshot_timeout: 24 * 60 * 60 * 1000,
        removed_leader_step_down: StepDownPolicy::After(ms(timing.election_min)),
        max_payload_entries: 1024,
        // Effectively unbounded. If this channel were full, Raft's task would block on a state machine that is waiting
        // for the disk.
        state_machine_channel_size: Some(1 << 20),
        backoff: Some(RETRY.into()),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| Error::InvalidArgument(format!("timing: {error}")))
}

pub(crate) fn log_id(id: &RaftLogId) -> LogId {
    LogId {
        term: id.leader_id.term,
        index: id.index,
    }
}

pub(crate) fn raft_log_id(id: LogId) -> RaftLogId {
    RaftLogId::new_term_index(id.term, id.index)
}

pub(crate) fn vote(vote: &RaftVote) -> Vote {
    Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn raft_vote(vote: Vote) -> RaftVote {
    RaftVote {
        leader_id: RaftLeaderId {
            term: vote.term,
            voted_for: vote.node,
        },
        committed: vote.committed,
    }
}

pub(crate) fn membership(membership: &RaftMembership) -> Membership {
    let nodes = membership.nodes();
    Membership {
        voters: membership.get_joint_config().clone(),
        nodes: nodes.map(|(id, member)| (*id, member.clone())).collect(),
    }
}

pub(crate) fn raft_membership(membership: &Membership) -> Result<RaftMembership> {
    let voters: Vec<BTreeSet<NodeId>> = membership.voters.clone();
    if voters.is_empty() && membership.nodes.is_empty() {
        return Ok(RaftMembership::default());
    }
    RaftMembership::new(voters, membership.nodes.clone())
        .map_err(|error| Error::Protocol(format!("invalid membership: {error}")))
}

pub(crate) fn entry(entry: &RaftEntry) -> Entry {
    let payload = match &entry.payload {
        RaftPayload::Blank => Payload::Blank,
        RaftPayload::Normal(data) => Payload::Command(data.0.clone()),
        RaftPayload::Membership(m) => Payload::Membership(membership(m)),
    };
    Entry {
        id: log_id(&entry.log_id),
        payload,
    }
}

pub(crate) fn raft_entry(entry: Entry) -> Result<RaftEntry> {
    let payload = match entry.payload {
        Payload::Blank => RaftPayload::Blank,
        Payload::Command(bytes) => RaftPayload::Normal(Data(bytes)),
        Payload::Membership(m) => RaftPayload::Membership(raft_membership(&m)?),
    };
    Ok(RaftEntry {
        log_id: raft_log_id(entry.id),
        payload,
    })
}
