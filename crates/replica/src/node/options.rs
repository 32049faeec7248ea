//! The options and the environment with which a node starts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::Options;
use firn_io::Env;
use firn_io::exec::Executor;

use crate::log_store::LogStoreOptions;
use crate::machine::ApplyListener;
use crate::raft::config::Timing;
use crate::transfer::TransferOptions;
use crate::transport::Transport;
use crate::types::NodeId;

/// Options for starting a node.
#[derive(Clone, derive_more::Debug)]
#[debug("NodeOptions({id:?}, {root:?})")]
pub struct NodeOptions {
    /// The node's ID. No other node of the cluster may ever have used it.
    pub id: NodeId,
    /// The node's data directory.
    pub root: PathBuf,
    /// Engine options. The engine needs at least two background threads.
    pub engine: Options,
    /// Raft log options.
    pub log: LogStoreOptions,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
    /// Log size in bytes above which the node takes a snapshot and purges old entries. Default: 256 MiB.
    pub log_bytes: u64,
    /// Number of entries retained behind the snapshot. Fewer are retained if the log exceeds `log_bytes`. Default
    /// (`None`): 10,000, or more if watches may need them.
    pub kept_entries: Option<u64>,
    /// Timeout for a write or read, including retries. Default: 10 s.
    pub request_timeout: Duration,
    /// Maximum bytes of queued writes. Further writes are rejected. Default: 64 MiB.
    pub queue_bytes: usize,
    /// How long a write may be queued on an overloaded leader before it is rejected. At most half of `request_timeout`
    /// is used. Default: 5 s.
    pub write_delay: Duration,
    /// The pause between two comparisons of the replicas. Zero means that none starts by itself. Default: 6 h.
    pub comparison_interval: Duration,
    /// The bytes per second that each node reads for a comparison. Default: 8 MiB.
    pub comparison_rate: u64,
    /// Entries larger than this are applied on [`NodeEnv::compute`], so that they do not block the node's thread.
    /// Default: 256 KiB.
    pub inline_apply_bytes: usize,
    /// Snapshot transfer options.
    pub transfer: TransferOptions,
    /// Called for every applied entry.
    pub listener: Option<ApplyListener>,
}

impl NodeOptions {
    /// Creates options with default values.
    pub fn new(id: NodeId, root: impl Into<PathBuf>) -> Self {
        Self {
            id,
            root: root.into(),
            engine: Options::default(),
            log: LogStoreOptions::default(),
            timing: Timing::default(),
            log_bytes: 256 << 20,
            kept_entries: None,
            request_timeout: Duration::from_secs(10),
            queue_bytes: 64 << 20,
            write_delay: Duration::from_secs(5),
            comparison_interval: Duration::from_secs(6 * 60 * 60),
            comparison_rate: 8 << 20,
            inline_apply_bytes: 256 << 10,
            transfer: TransferOptions::default(),
            listener: None,
        }
    }
}

/// A node's external dependencies.
#[derive(Clone, Debug)]
pub struct NodeEnv {
    /// The engine's environment.
    pub env: Env,
    /// The log's environment. Uses the same disk but its own executor, so that syncs never queue behind other work.
    pub log_env: Env,
    /// Runs work that is too large for the node's thread and needs no disk, so that it goes on when the disk stops.
    /// That work has high priority. The compaction for a smaller snapshot runs here too, with medium priority.
    pub compute: Arc<dyn Executor>,
    /// The transport to the other nodes.
    pub transport: Arc<dyn Transport>,
}
