//! The replication interface that the rest of FirnDB uses. It hides the consensus implementation.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_engine::Db;

use crate::command::Write;
use crate::error::Result;
use crate::outcome::Outcome;
use crate::types::{LogId, Member, Membership, NodeId};

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadLevel {
    /// Sees every write that any node acknowledged before the read began. The leader confirms its leadership with a
    /// quorum. The default.
    #[default]
    Linearizable,
    /// Linearizable provided that no clock runs more than 10% faster than another. The leader relies on its lease and
    /// skips the quorum round trip. The caller must [confirm](Replicator::confirm_lease) the lease after the read.
    Lease,
    /// Like [`Self::Lease`], but may succeed on a leader that has just been replaced. For a caller that confirms the
    /// leader with a quorum afterwards. It does not make the leader ask for a lease, which would delay a failover.
    Unconfirmed,
    /// Reads local state, which may lack recent writes.
    Stale,
    /// Linearizable for data that never expires. Periodic tasks use it, so that an idle cluster writes nothing.
    Metadata,
}

/// The result of a read barrier: a database that is recent enough for the requested level.
#[derive(Clone, Debug)]
pub struct ReadPoint {
    /// The database to read.
    pub db: Db,
    /// The log index up to which `db` is known to be applied. `None` for a stale read.
    pub index: Option<u64>,
    /// The term of the lease, if the read relies on one. See [`ReadLevel::Lease`].
    pub lease_term: Option<u64>,
}

/// A committed and applied write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The log entry that holds the write, or a later one if its response was lost. Several writes may share an entry.
    pub id: LogId,
    /// The result of applying the write.
    pub outcome: Outcome,
}

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner, which receives the log but does not vote.
    AddLearner(NodeId, Member),
    /// Promotes learners to voters. They must have caught up.
    Promote(BTreeSet<NodeId>),
    /// Demotes voters to learners.
    Demote(BTreeSet<NodeId>),
    /// Removes voters or learners.
    Remove(BTreeSet<NodeId>),
    /// Updates a node's addresses without changing its role.
    UpdateAddresses(NodeId, Member),
    /// Removes nodes even if no quorum of the remaining voters is reachable. The cluster may then be unavailable until
    /// enough of them return.
    ForceRemove(BTreeSet<NodeId>),
}

/// A node's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives the log but does not vote.
    Learner,
    /// A voter that follows a leader.
    Follower,
    /// Campaigning for election. Also reported by a leader that has lost contact with its quorum.
    Candidate,
    /// The leader.
    Leader,
    /// The node has failed or was shut down.
    Stopped,
}

/// A point-in-time view of a node's Raft state.
#[derive(Clone, Debug)]
pub struct Status {
    /// This node's ID.
    pub node: NodeId,
    /// This node's role.
    pub role: Role,
    /// The fatal error that stopped the node, if any.
    pub failure: Option<String>,
    /// The current term.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// Index of the last entry in the local log.
    pub last_index: Option<u64>,
    /// The last entry that this node knows to be committed.
    pub committed: Option<LogId>,
    /// The last entry applied to the state machine.
    pub applied: Option<LogId>,
    /// The last entry purged from the log.
    pub purged: Option<LogId>,
    /// The current membership.
    pub membership: Membership,
    /// Leader only: the last log index known to be replicated on each node.
    pub progress: BTreeMap<NodeId, Option<u64>>,
    /// Leader only: the time since each node last responded.
    pub last_contact: BTreeMap<NodeId, Option<Duration>>,
}

impl Status {
    /// The IDs of all voters, from both sets during a joint configuration.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let membership: &Membership = &self.membership;
        membership.voters.iter().flatten().copied().collect()
    }
}

/// A replicated database, accessed through one of its nodes.
pub trait Replicator: Send + Sync {
    /// Proposes a write, forwarding it to the leader if necessary. Completes when the write is durable on a quorum and
    /// the leader has applied it. The error tells whether the write may still take effect.
    fn propose(&self, write: Write) -> BoxFuture<'_, Result<Written>>;

    /// Waits until this node can serve a read at `level`.
    fn read_barrier(&self, level: ReadLevel) -> BoxFuture<'_, Result<ReadPoint>>;

    /// Checks after a read that the lease it relied on is still valid, since the process may have been paused in
    /// between. On error the caller must repeat the read.
    fn confirm_lease(&self, point: &ReadPoint) -> BoxFuture<'_, Result<()>>;

    /// Changes the membership and waits for the change to commit. Leader only.
    fn change_members(&self, change: MemberChange) -> BoxFuture<'_, Result<()>>;

    /// Transfers leadership to the voter `to` and waits until it is the leader. Leader only.
    fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<()>>;

    /// Returns the node's current status.
    fn status(&self) -> Status;
}
