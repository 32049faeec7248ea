//! The map that lets a client send each request to the shard that owns its key, and the headers of such requests.
//!
//! The map is a hint. Every node serves every key, so a request with an outdated map is only slower. The structures may
//! gain fields. Build one from its default value.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// In every response of a node of a sharded store: the ID of the store. In a request: the store that the client means.
/// Any other server refuses the request with `wrong_shard`.
pub const KV_STORE: &str = "kv-store";
/// In a request: the key by which the client chose this node, as `NAMESPACE/KEY` with both parts percent-encoded.
pub const KV_ROUTE: &str = "kv-route";
/// In a response: this node is not the leader of the shard that owns the key in [`KV_ROUTE`]. The value is `1`.
pub const KV_MISROUTED: &str = "kv-misrouted";

/// The reply of `GET /v1/shards/map`: what one node knows about the owners of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ShardMap {
    /// The ID of the store, as 16 hexadecimal digits.
    pub store: String,
    /// The HTTP address of each shard's leader, by the shard's number. A shard without a known leader is left out.
    pub leaders: BTreeMap<u16, String>,
    /// The ranges of each namespace, in key order. Keys that the caller may not use, and keys whose owner is not known,
    /// are in no range.
    pub namespaces: BTreeMap<String, Vec<OwnedRange>>,
}

/// A key range and its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OwnedRange {
    /// The first key, percent-encoded.
    pub start: String,
    /// The end (exclusive), percent-encoded. `None` is unbounded.
    pub end: Option<String>,
    /// The shard that owns the range.
    pub shard: u16,
}
