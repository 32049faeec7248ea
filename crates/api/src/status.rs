//! `GET /v1/status`: the health of a cluster's members and of a server's background tasks.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::migration::Migration;

/// The reply to `GET /v1/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusReply {
    /// The health of the cluster, or `None` on a standalone server.
    pub cluster: Option<ClusterHealth>,
    /// The server's background tasks, sorted by name.
    pub tasks: Vec<TaskStatus>,
    /// In a sharded store, the shards that do not answer this node, have no leader or are suspended. `cluster` says
    /// whether the node's own shard has a leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards_down: Vec<u16>,
    /// The unfinished migrations from Redis. In a sharded store, only the nodes of shard 0 list them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub migrations: Vec<Migration>,
    /// Whether the store is a clone: a separate copy of another store, as for a drill or for staging.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_clone: bool,
    /// Whether the server was built without `--release`, and so is many times slower.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_debug_build: bool,
    /// About how many bytes can still be written to this server's disk, without the space that it can still free.
    /// `None` if the file system does not report its size, in the first seconds, and in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writable_bytes: Option<u64>,
}

/// The health of a cluster, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// The overall state.
    pub state: ClusterState,
    /// The state and its cause, in a few sentences.
    pub summary: String,
    /// How many more voters may fail before the cluster loses its quorum.
    pub failures_tolerated: u64,
    /// All members, sorted by id.
    pub members: Vec<MemberHealth>,
    /// Whether the members have equal contents. `None` on a node that is no member, and in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<ReplicaCheck>,
}

/// The result of comparing the contents of a cluster's members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReplicaCheck {
    /// The result.
    pub state: ReplicaState,
    /// The result and its age, in a few sentences.
    pub summary: String,
    /// Milliseconds since the last comparison ended. `None` if none has.
    pub age_ms: Option<u64>,
    /// The members whose contents differ.
    pub differing: Vec<u64>,
    /// The members that the last comparison has left out.
    pub not_compared: Vec<u64>,
    /// The last comparison that has ended.
    pub last: Option<CheckProgress>,
    /// The comparison in progress.
    pub running: Option<CheckProgress>,
}

/// How much a comparison of replicas has covered. Also the reply to `POST /v1/cluster/check`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CheckProgress {
    /// Identifies the comparison. A later one has a greater ID.
    pub id: u64,
    /// The keys, and the elements of large collections.
    pub entries: u64,
    /// Their size, with 64 bytes of overhead each.
    pub bytes: u64,
}

/// The health of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberHealth {
    /// The node id.
    pub node: u64,
    /// Whether the member counts toward the quorum.
    pub voter: bool,
    /// Whether the member is a standby: a learner that is never promoted.
    #[serde(default)]
    pub standby: bool,
    /// For a standby, the age in milliseconds of the oldest acknowledged write that it may lack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_lag_ms: Option<u64>,
    /// The member's state.
    pub state: MemberState,
    /// Why the member is not live.
    pub reason: Option<String>,
    /// Milliseconds since the member last responded. `None` if it never has.
    pub silent_ms: Option<u64>,
    /// Log entries by which the member lags behind the leader, if known.
    pub lag: Option<u64>,
    /// The member's server version. `None` if it never responded, or runs a release that does not report it.
    pub version: Option<String>,
    /// What needs attention on the member although it responds, such as late backups or a failing task.
    #[serde(default)]
    pub problems: Vec<String>,
    /// The member's disk. `None` unless the member is live and reports it.
    #[serde(default)]
    pub disk: Option<DiskSpace>,
}

/// The disk that holds a node's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DiskSpace {
    /// The size of the node's SSTables, blob files and Raft log.
    pub used_bytes: u64,
    /// The space that the node may still allocate.
    pub free_bytes: u64,
    /// The size of the file system.
    pub capacity_bytes: u64,
}

/// The health of one background task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskStatus {
    /// The task's name, which is also its label in metrics.
    pub name: String,
    /// The task's state.
    pub state: TaskState,
    /// Failures since the server started.
    pub failures: u64,
    /// Milliseconds since the task was last in the state `ok`, or `None` if it is now.
    pub failing_ms: Option<u64>,
    /// The most recent error, even if the task has recovered. Only administrators get it.
    pub last_error: Option<String>,
}

/// Defines an enum of states, each with its name in JSON and in text.
macro_rules! states {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)*
            /// A state that this release does not know.
            #[default]
            #[serde(other, rename = "unknown")]
            Unknown,
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Self::$variant => $text,)*
                    Self::Unknown => "unknown",
                })
            }
        }
    };
}

states! {
    /// The overall state of a cluster.
    ClusterState {
        /// There is a leader, and all members are live and report no problem.
        Healthy = "healthy",
        /// There is a leader with a quorum, but a member is suspect or dead, or reports a problem, or a shard is down.
        Degraded = "degraded",
        /// The node reaches a quorum of voters, but no leader.
        NoLeader = "no_leader",
        /// The node does not reach a quorum of voters.
        NoQuorum = "no_quorum",
        /// The node was removed from the cluster, or has not finished joining it.
        NotMember = "not_member",
    }
}

states! {
    /// The state of a cluster member.
    MemberState {
        /// The member responds.
        Live = "live",
        /// The member has recently stopped responding, or it is not ready although the leader is.
        Suspect = "suspect",
        /// The member has not responded for a long time.
        Dead = "dead",
    }
}

states! {
    /// Whether the members of a cluster have equal contents.
    ReplicaState {
        /// The members that were compared are equal.
        Equal = "equal",
        /// At least one member differs.
        Different = "different",
        /// No comparison has ended yet, or the last one had fewer than two members.
        Unchecked = "unchecked",
        /// The cluster has one member.
        Single = "single",
    }
}

states! {
    /// The state of a background task.
    TaskState {
        /// The last run succeeded, or there has been nothing to do.
        Ok = "ok",
        /// The last run failed.
        Failing = "failing",
        /// A run has exceeded its time limit.
        Stuck = "stuck",
        /// The task has panicked. It does not run again until the server is restarted.
        Panicked = "panicked",
    }
}
