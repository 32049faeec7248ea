//! Errors of replicated operations, and how callers should react to them.

use std::fmt;

use crate::codec::DecodeError;
use crate::types::NodeId;

/// The result of an operation on a replica.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed operation. Each variant calls for a different reaction from the caller.
#[derive(Debug, derive_more::From)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid, or would cost the cluster its quorum. Do not retry.
    InvalidArgument(String),
    /// This node is not the leader and could not reach the leader. Nothing was written. Retry on the leader or later.
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// No quorum responded in time. Nothing was written. Retry later.
    NoQuorum,
    /// The outcome is unknown: the write may have reached the leader's log, and may or may not commit later.
    Unknown(String),
    /// Too many writes are pending, or the disks must first make room. Nothing was written. Retry later.
    Overloaded,
    /// The leader did not propose a forwarded write, because a transaction has priority on its keys.
    /// [`Replicator::propose`](crate::Replicator::propose) retries, and never returns this error.
    Delayed,
    /// Too many nodes have full disks. Nothing was written. Deletes are still accepted and free space.
    DiskFull,
    /// The disk that the text names is slow or has stopped. Nothing was written. Retry through another node, or later.
    SlowDisk(String),
    /// Another node sent an invalid response.
    Protocol(String),
    /// An I/O error or a corrupt file. If it occurs while opening, nothing was changed. If it occurs later, the node
    /// has failed.
    #[from]
    Io(firn_io::Error),
    /// The engine failed.
    #[from]
    Engine(firn_engine::Error),
    /// The node has failed, for the given reason, and no longer takes part in the cluster.
    Failed(String),
    /// The node was closed.
    Closed,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidArgument(detail) => f.write_str(detail),
            Self::NotLeader { leader: Some(id) } => write!(f, "node {id} is the leader"),
            Self::NotLeader { leader: None } => f.write_str("no leader is known"),
            Self::NoQuorum => f.write_str("no quorum responded in time; nothing was written"),
            Self::Unknown(detail) => write!(f, "the outcome of the write is unknown: {detail}"),
            Self::Overloaded => f.write_str("the cluster cannot store writes this fast; nothing was written"),
            Self::Delayed => {
                f.write_str("a transaction has priority on the keys; nothing was written")
            }
            Self::DiskFull => f.write_str(
                "the disks of too many nodes are full, or have no room for a write of this size: free some space; \
                 deletes are still accepted",
            ),
            Self::SlowDisk(detail) => write!(f, "{detail}; nothing was written"),
            Self::Protocol(detail) => write!(f, "unexpected response from another node: {detail}"),
            Self::Io(error) => error.fmt(f),
            Self::Engine(error) => error.fmt(f),
            Self::Failed(detail) => write!(f, "the node has failed: {detail}"),
            Self::Closed => f.write_str("the node was closed"),
        }
    }
}

impl Error {
    /// Whether the error was caused by this node's disk being full.
    pub fn is_out_of_space(&self) -> bool {
        match self {
            Self::Io(error) => error.is_out_of_space(),
            Self::Engine(error) => error.is_out_of_space(),
            _ => false,
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io(error) => Some(error),
            Self::Engine(error) => Some(error),
            _ => None,
        }
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::Protocol(error.to_string())
    }
}
