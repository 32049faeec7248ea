//! `GET /v1/admin/top`: the keys with the most conflicts, and the load by user and namespace.

use serde::{Deserialize, Serialize};

/// What all nodes of the store have counted in the last one to two minutes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TopReply {
    /// The keys with the most conflicts come first. It has only keys that the caller may read.
    pub conflicts: Vec<ConflictBody>,
    /// The rows with the most time come first. Only an administrator sees those of other users.
    pub load: Vec<LoadBody>,
    /// The number of nodes that have not answered, whose counts are missing.
    pub missing_nodes: u64,
}

/// A key on which conditions have failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ConflictBody {
    /// The namespace.
    pub namespace: String,
    /// The key, or the start of a checked range, in base64. It is cut to 256 bytes.
    pub key_b64: String,
    /// The same key, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// How often a condition has failed on it, at least.
    pub conflicts: u64,
}

/// The requests of one user in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LoadBody {
    /// The user.
    pub user: String,
    /// The namespace. It is empty, as is `user`, in the row for all that found no room in a node's table.
    pub namespace: String,
    /// The number of requests. Each call of a group and each command of a pipeline counts.
    pub requests: u64,
    /// The sum of their processing times, in microseconds.
    pub time_us: u64,
}
