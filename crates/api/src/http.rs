//! JSON bodies and custom headers of the HTTP API: errors (`application/problem+json`), range pages, batches,
//! multi-gets, namespaces and statistics.
//!
//! Keys and values in JSON come in two forms. `"key": "text"` is text; `"key_b64": "..."` is any
//! bytes in standard base64. Exactly one of the two is present; the same goes for `value`, `start`,
//! `end` and `prefix`.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::code::Code;
use crate::text::{self, Enc, NotUtf8};

/// The media type of errors.
pub const PROBLEM_JSON: &str = "application/problem+json";
/// The media type of streamed ranges: one JSON object a line.
pub const NDJSON: &str = "application/x-ndjson";
/// The media type of server-sent events.
pub const SSE: &str = "text/event-stream";
/// Reply header: the durability with which a write was acknowledged.
pub const KV_DURABILITY: &str = "kv-durability";
/// Reply header: the consistency with which a read was answered.
pub const KV_CONSISTENCY: &str = "kv-consistency";
/// Reply header: when the entry expires, in Unix seconds with up to three decimals.
pub const KV_EXPIRES_AT: &str = "kv-expires-at";
/// Response header: for how many milliseconds a put has waited for its key, at least.
pub const KV_WAITED: &str = "kv-waited";
/// Reply header of writes: the version (sequence number) of the write.
pub const KV_VERSION: &str = "kv-version";
/// Request header: a cursor that is too long for the query string.
pub const KV_CURSOR: &str = "kv-cursor";
/// Request header of writes, and gRPC metadata: a unique text, under which the write is applied at most once.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Request header: the request's ID, as `CLIENT-NUMBER`. A probe ([`KV_PROBE`]) lists the request by this number while
/// it runs.
pub const KV_CALL: &str = "kv-call";
/// Request header: how many milliseconds the client will wait for the reply.
pub const KV_TIMEOUT: &str = "kv-timeout";
/// Request header of `/livez`: the `CLIENT` whose running requests the reply should list.
pub const KV_PROBE: &str = "kv-probe";
/// Reply header of a probe ([`KV_PROBE`]): the numbers of the client's running requests, separated by commas.
pub const KV_CALLS: &str = "kv-calls";
/// Reply header of a probe ([`KV_PROBE`]): a text that identifies the server process.
pub const KV_NODE: &str = "kv-node";
/// Request header: hints that a server may ignore (RFC 7240).
pub const PREFER: &str = "prefer";
/// Reply header of a watch: the server follows [`PREFER_TIME`].
pub const PREFERENCE_APPLIED: &str = "preference-applied";
/// Hint of a range: the client will not use the watch token.
pub const PREFER_NO_WATCH_TOKEN: &str = "no-watch-token";
/// Hint of a range: the client wants no entry beyond the limit.
pub const PREFER_LAST_PAGE: &str = "last-page";
/// Hint of a watch: heartbeats should have the store's time.
pub const PREFER_TIME: &str = "time";

/// An RFC 9457 problem document with FirnDB's extension members. Absent members are not serialized.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// `urn:firn:error:` followed by the code.
    #[serde(rename = "type")]
    pub kind: String,
    /// One line, the same for every occurrence of the code.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// Description of this occurrence of the error.
    pub detail: String,
    /// The path of the request.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instance: String,
    /// The name of the code (see [`Code`]).
    pub code: String,
    /// The value of the limit that was exceeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// The actual value that exceeded the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actual: Option<u64>,
    /// For a failed condition, the key's current version. Absent if the key does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The position of the operation in the batch that failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
    /// The oldest version that a watch can begin at.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_version: Option<u64>,
    /// Suggested delay before a retry, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// The leader's HTTP address, if only the leader can serve the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
}

impl Problem {
    /// Creates a problem for `code`. The caller sets any optional members.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self {
            kind: code.type_uri(),
            title: code.title().into(),
            status: code.http_status(),
            detail: detail.into(),
            code: code.name().into(),
            ..Self::default()
        }
    }
}

/// A cluster member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReply {
    /// The node id.
    pub node: u64,
    /// `leader`, `voter` or `learner`.
    pub role: String,
    /// The peer address.
    pub peer: String,
    /// The HTTP address. Empty if unknown.
    pub http: String,
    /// The RESP address. Empty if the node does not serve RESP.
    pub resp: String,
    /// Replication lag in log entries, as seen by the leader. `null` if unknown.
    pub lag: Option<u64>,
    /// Milliseconds since the leader last heard from the node.
    pub heard_ms: Option<u64>,
    /// The latest format version that the node's build supports. `null` if the responding node has not connected to it.
    #[serde(default)]
    pub knows_level: Option<u16>,
}

/// `GET /v1/cluster`: the cluster status as seen by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterReply {
    /// The cluster id.
    pub cluster: String,
    /// The id of the responding node.
    pub node: u64,
    /// The node's role: `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub role: String,
    /// The id of the leader, if the node knows one.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// The index of the last entry in the node's log.
    pub last_index: Option<u64>,
    /// The highest index that the node knows to be committed.
    pub committed_index: Option<u64>,
    /// The index of the last entry applied to the node's state.
    pub applied_index: Option<u64>,
    /// The reason why the node is not ready or has stopped.
    pub trouble: Option<String>,
    /// The cluster's format version, which limits what members may store and send.
    #[serde(default = "default_format_version")]
    pub level: u16,
    /// All members, sorted by id.
    pub members: Vec<MemberReply>,
}

/// `POST /v1/cluster/claim`: during bootstrap, a node without a cluster asks whether another node belongs to one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimBody {
    /// The sender's claim to bootstrap the cluster. The lowest claim wins. Absent if the sender would not bootstrap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<u64>,
}

/// The reply to `POST /v1/cluster/claim`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimReply {
    /// The responding node belongs to a cluster.
    pub member: bool,
    /// The responding node has no cluster and lets the sender bootstrap one.
    pub yields: bool,
    /// The responding node's own claim, if it would bootstrap a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<u64>,
    /// The responding node's peer address.
    pub peer: String,
}

/// The format version of servers that do not report one.
fn default_format_version() -> u16 {
    1
}

/// The reply to `POST /v1/cluster/upgrade`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeReply {
    /// The cluster's format version after the upgrade.
    pub level: u16,
}

/// Request header in which a joining node sends the latest format version that it supports. It is a header because
/// older servers reject unknown members in the body.
pub const FORMAT_VERSION_HEADER: &str = "firn-level";

/// `POST /v1/cluster/members`: a request to join the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinBody {
    /// The joining node's peer address.
    pub peer: String,
    /// The joining node's HTTP address.
    #[serde(default)]
    pub http: String,
    /// The joining node's RESP address. Empty if it does not serve RESP.
    #[serde(default)]
    pub resp: String,
    /// The requested node id, which must never have been used. If absent, the cluster assigns one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
}

/// The reply to a join request. The node is now a learner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    /// The cluster id.
    pub cluster: String,
    /// The id of the new node.
    pub node: u64,
}

/// The body of `POST /v1/cluster/promote`, `demote`, `remove` and `transfer`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeBody {
    /// The id of the target node. Optional for `transfer`, which then picks the most up-to-date node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// Remove the node even if the remaining reachable voters are not a quorum.
    #[serde(default)]
    pub force: bool,
}

/// `PUT /v1/users/{name}`. Absent members keep their values.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UserBody {
    /// Whether the user may log in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// A password that replaces all of the user's passwords.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Whether the user can log in with any password or without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nopass: Option<bool>,
    /// Roles, by name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roles: Option<Vec<String>>,
    /// Permissions, such as `read:orders/2026`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grants: Option<Vec<String>>,
    /// Patterns of the channels that the user may use over RESP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub channels: Option<Vec<String>>,
    /// Create and return a token with this label, revoking any earlier token with the same label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_token: Option<String>,
    /// Revoke the token with this label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_token: Option<String>,
}

impl std::fmt::Debug for UserBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserBody").finish_non_exhaustive()
    }
}

/// The reply with a new token. The server does not store the token, so it cannot be retrieved again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenReply {
    /// The token.
    pub token: String,
}

/// A [`TokenReply`] with all its members.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NewToken {
    /// The token.
    pub token: String,
    /// Names the shards that have not confirmed the change. Until they have it, they accept a token that it replaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl std::fmt::Debug for NewToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewToken")
            .field("warning", &self.warning)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for TokenReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenReply").finish_non_exhaustive()
    }
}

/// A user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserReply {
    /// The name.
    pub name: String,
    /// Whether the user may log in.
    pub enabled: bool,
    /// Whether the user can log in with any password or without one.
    pub nopass: bool,
    /// How many passwords the user has.
    pub passwords: u64,
    /// The labels of the user's tokens.
    pub tokens: Vec<String>,
    /// Roles, by name.
    pub roles: Vec<String>,
    /// Permissions.
    pub grants: Vec<String>,
    /// Patterns of keys, as `ACL SETUSER` takes them.
    pub keys: Vec<String>,
    /// Rules for commands, as `ACL SETUSER` takes them.
    pub commands: Vec<String>,
    /// Patterns of channels.
    pub channels: Vec<String>,
}

/// `GET /v1/users`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsersReply {
    /// The users, sorted by name.
    pub users: Vec<UserReply>,
}

/// `PUT` and `GET /v1/roles/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleBody {
    /// Permissions, such as `read:orders/2026`.
    pub grants: Vec<String>,
}

/// `GET /v1/roles`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolesReply {
    /// The permissions of each role.
    pub roles: std::collections::BTreeMap<String, Vec<String>>,
}

/// Appends the JSON object of one entry, as pages, streams and multi-gets carry it:
/// `{"key":"a","value":"x","version":12,"expires_at_ms":1700000000000}`.
///
/// # Errors
/// [`NotUtf8`] if `enc` requires text and the bytes are not UTF-8. `out` then ends with a partial object.
pub fn push_entry(
    out: &mut Vec<u8>,
    key: &[u8],
    value: Option<&[u8]>,
    version: u64,
    expires_at_ms: Option<u64>,
    enc: Enc,
) -> Result<(), NotUtf8> {
    push_typed_entry(out, key, value, None, version, expires_at_ms, enc)
}

/// The type of a JSON document, as scans and watches name it. Its value there is its text.
pub const DOCUMENT_TYPE: &str = "ReJSON-RL";

/// Like [`push_entry`], for a value of any data type. A collection gets a member such as `"type":"hash"`, and its value
/// is in `DUMP` format. A document gets that member too.
///
/// # Errors
/// Fails like [`push_entry`].
pub fn push_typed_entry(
    out: &mut Vec<u8>,
    key: &[u8],
    value: Option<&[u8]>,
    kind: Option<&str>,
    version: u64,
    expires_at_ms: Option<u64>,
    enc: Enc,
) -> Result<(), NotUtf8> {
    out.push(b'{');
    text::push_member(out, "key", key, enc)?;
    if let Some(kind) = kind {
        out.extend_from_slice(b",\"type\":");
        text::push_json_string(out, kind);
    }
    if let Some(value) = value {
        out.push(b',');
        // A DUMP payload is binary, even if it happens to be valid UTF-8.
        let is_payload = kind.is_some_and(|kind| kind != DOCUMENT_TYPE);
        let enc = if is_payload { Enc::Base64 } else { enc };
        text::push_member(out, "value", value, enc)?;
    }
    out.extend_from_slice(b",\"version\":");
    text::push_number(out, version);
    if let Some(ms) = expires_at_ms {
        out.extend_from_slice(b",\"expires_at_ms\":");
        text::push_number(out, ms);
    }
    out.push(b'}');
    Ok(())
}

/// One entry of a page, a stream or a multi-get, as a client reads it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryBody {
    /// The key, if text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    /// The data type, unless it is a string: `hash`, `list`, `set`, `zset` or `stream`.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The value, if text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_b64: Option<String>,
    /// The sequence number of the write; absent if the key was not found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Expiry time in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// A page of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageBody {
    /// The entries, in scan order.
    pub entries: Vec<EntryBody>,
    /// The number of entries.
    pub count: u64,
    /// The cursor of the next page. `null` at the end of the range.
    pub next_cursor: Option<String>,
}

/// The trailer line of a streamed range. A stream without it was truncated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamEnd {
    /// Always true.
    pub end: bool,
    /// The number of entries before this line.
    pub count: u64,
    /// The cursor that resumes after the last entry. `null` at the end of the range.
    pub next_cursor: Option<String>,
}

/// A line of the changefeed, or the `data` of a server-sent event. Its members show which of four kinds it is: a change
/// (`op`), a progress report (`progress`), an orderly end (`end`) or an error (`error`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchLine {
    /// `put`, `delete`, `delete_range` or `drop_namespace`. Clients must skip unknown operations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub op: Option<String>,
    /// The sequence number of the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The last sequence number of the batch, shared by all changes in that batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<u64>,
    /// Another change of the same batch follows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// The namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ns: Option<String>,
    /// `put`, `delete`: the key, if text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// `put`, `delete`: the key in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    /// `put`: the value, if text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// `put`: the value in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_b64: Option<String>,
    /// `put`: the expiry time in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// `delete_range`: the inclusive start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// `delete_range`: the inclusive start in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_b64: Option<String>,
    /// `delete_range`: the exclusive end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// `delete_range`: the exclusive end in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_b64: Option<String>,
    /// All changes up to this version were delivered or filtered out. A new watch can resume at the next version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<u64>,
    /// The server is ending the stream. The client should reconnect and resume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub end: bool,
    /// The error that ended the stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Problem>,
}

/// An operation of a batch. `op` determines which other members apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchOp {
    /// `put`, `delete`, `delete_range`, or `check` (conditions only).
    pub op: String,
    /// The namespace, if it differs from the one in the request path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ns: Option<String>,
    /// The key, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    /// `put`: the value, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// `put`: the value, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_b64: Option<String>,
    /// `put`: time to live, as `30s` or in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Ttl>,
    /// `put`: the expiry time in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// `delete_range`: the inclusive start; absent: from the first key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// `delete_range`: the inclusive start in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_b64: Option<String>,
    /// `delete_range`: the exclusive end; absent: to the last key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// `delete_range`: the exclusive end in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_b64: Option<String>,
    /// `delete_range`: every key with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// `delete_range`: the prefix in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix_b64: Option<String>,
    /// Condition: the key must not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_absent: bool,
    /// Condition: the key must exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_exists: bool,
    /// Condition: the key must have this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_version: Option<u64>,
}

/// A time to live: a number of seconds, or a text like `30s`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "a ttl must be a number of seconds or a string such as \"30s\""
)]
pub enum Ttl {
    /// Seconds.
    Seconds(u64),
    /// A duration in the syntax of [`crate::duration::parse`].
    Text(String),
}

impl Eq for Ttl {}

/// Deserializes `T` only from a JSON object. By default serde also accepts an array of field values for a struct.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Members<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for Members<T> {
            type Value = Object<T>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }
        }
        from.deserialize_map(Members(PhantomData))
    }
}

fn objects<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    let list = Vec::<Object<T>>::deserialize(from)?;
    Ok(list.into_iter().map(|object| object.0).collect())
}

/// `POST /v1/batch`: an atomic group of operations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchBody {
    /// The operations, applied in order. Conditions are evaluated against the state before the batch.
    #[serde(deserialize_with = "objects")]
    pub ops: Vec<BatchOp>,
}

/// The reply to a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchReply {
    /// For each operation the version it wrote; `null` for `check`.
    pub versions: Vec<Option<u64>>,
    /// The durability with which the batch was acknowledged.
    pub durability: String,
}

/// A key in a list: text, or `{"b64": "..."}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "a key must be a string or {\"b64\": \"...\"}")]
pub enum KeyRef {
    /// As text.
    Text(String),
    /// Any bytes.
    Bytes {
        /// In base64.
        b64: String,
    },
}

impl KeyRef {
    /// Uses text for valid UTF-8 and base64 otherwise.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self::Text(text.into()),
            Err(_) => Self::Bytes {
                b64: text::base64_encode(bytes),
            },
        }
    }
}

/// `POST /v1/mget`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MgetBody {
    /// The keys, in any order. Duplicates are allowed.
    pub keys: Vec<KeyRef>,
}

/// The name or an argument of a Redis command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum CommandArg {
    /// Text.
    Text(String),
    /// A JSON number.
    Number(serde_json::Number),
    /// Any bytes.
    Bytes {
        /// In base64.
        b64: String,
    },
}

impl CommandArg {
    /// Uses text for valid UTF-8 and base64 otherwise.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self::Text(text.to_owned()),
            Err(_) => Self::Bytes {
                b64: text::base64_encode(bytes),
            },
        }
    }
}

/// `POST /v1/command`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "a command must be an array of arguments, and a transaction an array of commands"
)]
pub enum CommandBody {
    /// One command.
    One(Vec<CommandArg>),
    /// Several commands, run as one transaction.
    Many(Vec<Vec<CommandArg>>),
}

/// The reply to a multi-get. All keys are read from one snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MgetReply {
    /// One entry per key, in request order. `null` for a key that does not exist.
    pub entries: Vec<Option<EntryBody>>,
}

/// A namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceBody {
    /// The namespace name.
    pub name: String,
    /// Estimated number of keys.
    pub approximate_keys: u64,
    /// Bytes in SSTables.
    pub disk_bytes: u64,
    /// Bytes in memtables.
    pub memtable_bytes: u64,
}

/// `GET /v1/ns`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespacesReply {
    /// The namespaces, sorted by name.
    pub namespaces: Vec<NamespaceBody>,
}

/// `POST /v1/admin/checkpoint`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckpointBody {
    /// The checkpoint name: letters, digits, `-`, `_` and `.`. Default: the time of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// The reply to a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointReply {
    /// The checkpoint's path on the server.
    pub path: String,
}

/// The reply to a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyReply {
    /// Whether verification found no problems.
    pub clean: bool,
    /// Files read.
    pub files: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Entries of SSTables.
    pub entries: u64,
    /// Operations in the log.
    #[serde(default)]
    pub log_operations: u64,
    /// The problems found.
    pub problems: Vec<VerifyProblem>,
}

/// A problem found by verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyProblem {
    /// The path of the affected file.
    pub path: String,
    /// The byte offset in the file.
    pub offset: Option<u64>,
    /// Description of the problem.
    pub detail: String,
}

/// A level of the LSM tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelBody {
    /// The level number.
    pub level: u64,
    /// Number of SSTables.
    pub files: u64,
    /// Total size of the SSTables in bytes.
    pub bytes: u64,
}

/// `GET /v1/admin/stats`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatsReply {
    /// The server's version.
    pub server_version: String,
    /// Milliseconds since the server started.
    pub uptime_ms: u64,
    /// Open connections.
    pub connections: u64,
    /// The last sequence number.
    pub last_version: u64,
    /// Disk usage in bytes.
    pub disk_bytes: u64,
    /// Estimated bytes of pending compaction.
    pub compaction_debt_bytes: u64,
    /// Number of open snapshots.
    pub snapshots: u64,
    /// The version of the oldest open snapshot.
    pub oldest_snapshot_version: u64,
    /// Whether the disk is full.
    pub disk_full: bool,
    /// The error that caused writes to be rejected, if any.
    pub poisoned: Option<String>,
    /// The error that blocks background work, if any.
    pub background_error: Option<String>,
    /// Memory in bytes: `memtables`, `block_cache`, `tables` and `budget`.
    pub memory: BTreeMap<String, u64>,
    /// WAL gauges: `segments`, `disk_bytes`, `unsynced_bytes`.
    pub log: BTreeMap<String, u64>,
    /// Blob file gauges: `files`, `bytes`, `garbage_bytes`.
    pub blobs: BTreeMap<String, u64>,
    /// The levels, starting with L0.
    pub levels: Vec<LevelBody>,
    /// The namespaces, sorted by name.
    pub namespaces: Vec<NamespaceBody>,
    /// Cumulative counters since startup.
    pub counters: BTreeMap<String, u64>,
}

/// Decodes the bytes from a pair of JSON members, `name` (text) and `name_b64` (base64).
///
/// # Errors
/// Both members are present, or the base64 is invalid. The message names the member.
pub fn bytes_member(
    name: &str,
    text: Option<&str>,
    b64: Option<&str>,
) -> Result<Option<Vec<u8>>, String> {
    match (text, b64) {
        (Some(_), Some(_)) => Err(format!("{name} and {name}_b64 are mutually exclusive")),
        (Some(text), None) => Ok(Some(text.as_bytes().to_vec())),
        (None, Some(b64)) => text::base64_decode(b64)
            .map(Some)
            .map_err(|e| format!("{name}_b64 is {e}")),
        (None, None) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip() {
        let mut out = Vec::new();
        push_entry(&mut out, b"k\xff", Some(b"v"), 7, Some(9), Enc::Auto).unwrap();
        let entry: EntryBody = serde_json::from_slice(&out).unwrap();
        let key = bytes_member("key", entry.key.as_deref(), entry.key_b64.as_deref());
        assert_eq!(key, Ok(Some(b"k\xff".to_vec())));
        assert_eq!(entry.value.as_deref(), Some("v"));
        assert_eq!((entry.version, entry.expires_at_ms), (Some(7), Some(9)));
    }

    #[test]
    fn problems_omit_unset_fields() {
        let text = serde_json::to_string(&Problem::new(Code::NotFound, "no such key")).unwrap();
        assert_eq!(
            text,
            r#"{"type":"urn:firn:error:not_found","title":"The key does not exist","status":404,"detail":"no such key","code":"not_found"}"#
        );
    }

    #[test]
    fn unknown_members_are_refused() {
        let error = serde_json::from_str::<BatchBody>(r#"{"ops":[{"op":"put","kee":"a"}]}"#);
        assert!(
            error
                .unwrap_err()
                .to_string()
                .contains("unknown field `kee`")
        );
    }
}
