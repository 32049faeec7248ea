//! `GET /v1/admin/history`: a server's metrics and events of the last hour.

use serde::{Deserialize, Serialize};

use crate::http::LevelBody;

/// The reply to `GET /v1/admin/history`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryReply {
    /// The sampling interval in milliseconds.
    pub every_ms: u64,
    /// Metric samples, oldest first.
    pub samples: Vec<SampleBody>,
    /// Recent slow requests, newest first.
    pub slow: Vec<SlowRequestBody>,
    /// Recent events, newest first.
    pub events: Vec<EventBody>,
    /// Running compactions.
    pub merges: Vec<CompactionBody>,
    /// Each namespace with its levels.
    pub trees: Vec<TreeBody>,
    /// Backup status, if backups are configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupBody>,
}

/// Backup status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupBody {
    /// Whether this server uploads the backups. If not, the leader does, and only the leader knows the other fields.
    pub sends: bool,
    /// Age in milliseconds of the oldest write that has not been uploaded.
    pub lag_ms: u64,
    /// Age in milliseconds of the newest base backup, or `None` if there is none.
    pub age_ms: Option<u64>,
    /// Whether the lag or the age is well beyond its configured limit.
    pub late: bool,
}

/// How far the backups of a whole store reach, with all its shards. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RestorePointBody {
    /// The latest time to which the store could be restored when that was last checked. `None` while a shard has no
    /// complete backup.
    pub restorable_until_ms: Option<u64>,
    /// The shard whose backups are missing, or end well before those of another.
    pub shard_behind: Option<u16>,
    /// Whether `restorable_until_ms` is much older than the backup settings allow for.
    pub late: bool,
}

/// Metrics of one sampling interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampleBody {
    /// End of the interval, in Unix milliseconds.
    pub at_ms: u64,
    /// Requests completed, over all protocols.
    pub requests: u64,
    /// Requests that failed. A request for a missing key does not count as failed.
    pub errors: u64,
    /// Median request latency in microseconds.
    pub p50_us: u64,
    /// 99th percentile of request latency in microseconds.
    pub p99_us: u64,
    /// Memtables, cache, indexes and filters.
    pub memory_bytes: u64,
    /// Tables, blob files and the log.
    pub disk_bytes: u64,
    /// Number of WAL fsyncs.
    pub syncs: u64,
    /// Mean duration of a WAL fsync in microseconds.
    pub sync_us: u64,
}

/// A slow request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequestBody {
    /// Completion time in Unix milliseconds.
    pub at_ms: u64,
    /// The protocol: `http`, `grpc`, `resp`.
    pub proto: String,
    /// The operation, as named in the metrics.
    pub op: String,
    /// `ok`, or the code of the error.
    pub code: String,
    /// The path. Empty for a Redis command.
    pub path: String,
    /// Processing time on the server, in milliseconds.
    pub took_ms: u64,
    /// The user who sent it.
    #[serde(default)]
    pub user: String,
    /// The client's address.
    #[serde(default)]
    pub address: String,
    /// The operation with its namespace and its key or bounds, or the words of a Redis command.
    #[serde(default)]
    pub request: String,
}

/// A server event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBody {
    /// Time of the event in Unix milliseconds.
    pub at_ms: u64,
    /// `info`, `warning` or `error`.
    pub severity: String,
    /// Description of the event.
    pub text: String,
}

/// A running compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionBody {
    /// The namespace id.
    pub namespace: u32,
    /// The input level.
    pub from: u64,
    /// The output level.
    pub to: u64,
    /// Input size in bytes.
    pub bytes: u64,
    /// Start time in Unix milliseconds.
    pub since_ms: u64,
}

/// The LSM tree of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeBody {
    /// The namespace id.
    pub id: u32,
    /// The namespace name.
    pub name: String,
    /// The levels, starting with L0.
    pub levels: Vec<LevelBody>,
}
