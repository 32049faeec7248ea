//! What the front end needs of the program that runs it: the server, or the simulator.

use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use firn_api::http::ClusterReply;
use firn_api::migration::Migration;
use firn_common::BoxFuture;
use firn_replica::transport::Transport;
use firn_replica::{Node, NodeId};
use firn_service::Caller;
use firn_service::error::Result;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

/// The resources that the process uses.
#[derive(Clone, Copy, Debug)]
pub struct ProcessUsage {
    /// CPU time in user mode.
    pub user: Duration,
    /// CPU time in the kernel.
    pub system: Duration,
    /// The resident set size.
    pub resident_bytes: u64,
}

/// The metrics that the front end updates, and those that `INFO` shows. By default nothing is kept.
pub trait Telemetry: Debug + Send + Sync {
    /// The counter of the calls of a command that end with a code.
    fn requests(&self, _command: &'static str, _code: &'static str) -> Counter {
        Counter::default()
    }

    /// The latencies of a command, in seconds.
    fn durations(&self, _command: &'static str) -> Histogram {
        Histogram::new([])
    }

    /// Adds commands that were answered together to the history of the console.
    fn record_history(&self, _ok: u64, _failed: u64, _elapsed: Duration) {}

    /// The counter of published messages that another node has missed.
    fn dropped_messages(&self) -> Counter {
        Counter::default()
    }

    /// The number of connections that the connection limit has refused.
    fn refused_connections(&self) -> u64 {
        0
    }

    /// The unfinished migrations that a caller may see.
    fn migrations(&self, _caller: &Caller) -> Vec<Migration> {
        Vec::new()
    }

    /// The CPU time and memory of this process. `None` if the operating system does not report them.
    fn process_usage(&self) -> Option<ProcessUsage> {
        None
    }
}

/// Keeps no metrics.
#[derive(Debug)]
pub struct NoTelemetry;

impl Telemetry for NoTelemetry {}

/// The cluster of which this server is a node.
pub trait Cluster: Debug + Send + Sync {
    /// This node.
    fn node(&self) -> &Node;

    /// The connections to the other nodes.
    fn transport(&self) -> Arc<dyn Transport>;

    /// The members and their state, as this node sees them.
    fn describe(&self) -> ClusterReply;

    /// Whether a member is a standby.
    fn is_standby(&self, node: NodeId) -> bool;

    /// Transfers this node's leadership, and returns the new leader.
    fn transfer_leadership(&self) -> BoxFuture<'_, Result<NodeId>>;
}

/// Receives the health of a background task.
pub trait Task: Send + Sync {
    /// Records a run that has succeeded, or had nothing to do.
    fn skip(&self);

    /// Records a run that has failed.
    fn fail(&self, error: &dyn Display);
}
