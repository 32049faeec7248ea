//! The table of operations, with their paths and permissions.

use firn_service::access::Requirement;

use crate::http::route::Target;

/// One HTTP method on one path.
#[derive(Debug)]
pub struct Operation {
    /// The method.
    pub method: &'static str,
    /// The path; `{ns}` and `{key}` stand for a name and a key.
    pub path: &'static str,
    /// One sentence.
    pub summary: &'static str,
    /// Names of [`PARAMETERS`](super::PARAMETERS).
    pub parameters: &'static [&'static str],
    /// The type of the request body, if any: `bytes` or the name of a schema.
    pub body: Option<&'static str>,
    /// Each response's status, description and body type (as for `body`, or `text`, or empty).
    pub replies: &'static [(u16, &'static str, &'static str)],
}

const NOT_SHARDED: &str = "The store is not sharded.";
const KEY_REUSED: (u16, &str, &str) = (
    422,
    "The idempotency key belongs to a different request.",
    "Problem",
);
const LOCK_BUSY: (u16, &str, &str) = (409, "The key still exists after `wait`.", "Problem");
const READ: &[&str] = &["consistency", "key_enc", "at", "If-Match", "If-None-Match"];
const RANGE: &[&str] = &[
    "start",
    "end",
    "include_end",
    "prefix",
    "reverse",
    "limit",
    "max_bytes",
    "keys_only",
    "count_only",
    "snapshot",
    "at",
    "fingerprint",
    "parts",
    "cursor",
    "both_ways",
    "enc",
    "key_enc",
    "consistency",
    "Accept",
    "Prefer",
];

/// Every operation. Data operations also exist under `/v1/ns/{ns}`, for other namespaces.
pub const OPERATIONS: &[Operation] = &[
    Operation {
        method: "get",
        path: "/v1/keys/{key}",
        summary: "Read a value.",
        parameters: READ,
        body: None,
        replies: &[
            (
                200,
                "The value. `ETag` is its version and `KV-Expires-At` its expiry time.",
                "bytes",
            ),
            (304, "Not modified.", ""),
            (404, "No such key.", "Problem"),
            (412, "The `If-Match` condition failed.", "Problem"),
        ],
    },
    Operation {
        method: "head",
        path: "/v1/keys/{key}",
        summary: "Read a key's headers without its value.",
        parameters: READ,
        body: None,
        replies: &[
            (200, "The key exists.", ""),
            (304, "Not modified.", ""),
            (404, "No such key.", ""),
            (412, "The `If-Match` condition failed.", ""),
        ],
    },
    Operation {
        method: "put",
        path: "/v1/keys/{key}",
        summary: "Write a value.",
        parameters: &[
            "ttl",
            "expires_at",
            "type",
            "wait",
            "waited",
            "durability",
            "key_enc",
            "If-Match",
            "If-None-Match",
            "Idempotency-Key",
            "idempotency_key",
            "first_attempt",
        ],
        body: Some("bytes"),
        replies: &[
            (201, "Created (with `If-None-Match: *`).", ""),
            (204, "Written; `ETag` is the version.", ""),
            LOCK_BUSY,
            (412, "The condition failed.", "Problem"),
            (413, "Key or value too large.", "Problem"),
            (415, "The body has a `Content-Encoding`.", "Problem"),
            KEY_REUSED,
            (507, "The disk is full.", "Problem"),
        ],
    },
    Operation {
        method: "delete",
        path: "/v1/keys/{key}",
        summary: "Delete a key. Succeeds even if the key does not exist.",
        parameters: &[
            "durability",
            "key_enc",
            "If-Match",
            "Idempotency-Key",
            "idempotency_key",
            "first_attempt",
        ],
        body: None,
        replies: &[
            (204, "The key no longer exists.", ""),
            (412, "The `If-Match` condition failed.", "Problem"),
            KEY_REUSED,
        ],
    },
    Operation {
        method: "get",
        path: "/v1/range",
        summary: "Scan a range in key order, as a page or a stream.",
        parameters: RANGE,
        body: None,
        replies: &[
            (
                200,
                "A page (`application/json`) or a stream (`application/x-ndjson`).",
                "Page",
            ),
            (400, "Invalid parameter or cursor.", "Problem"),
            (
                410,
                "The snapshot is gone. Read the range again without a cursor.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/snapshots",
        summary: "Take a snapshot of the namespace, which gets and ranges can name in `at`.",
        parameters: &[],
        body: None,
        replies: &[(201, "The ID of the snapshot.", "Snapshot")],
    },
    Operation {
        method: "delete",
        path: "/v1/snapshots/{snapshot}",
        summary: "Release a snapshot that is no longer needed.",
        parameters: &[],
        body: None,
        replies: &[(204, "Released, or there was no such snapshot.", "")],
    },
    Operation {
        method: "delete",
        path: "/v1/range",
        summary: "Delete all keys in a range atomically.",
        parameters: &[
            "start",
            "end",
            "include_end",
            "prefix",
            "all",
            "durability",
            "key_enc",
            "Idempotency-Key",
            "idempotency_key",
        ],
        body: None,
        replies: &[
            (204, "The keys no longer exist.", ""),
            (400, "No bound, or an empty range.", "Problem"),
            KEY_REUSED,
        ],
    },
    Operation {
        method: "post",
        path: "/v1/batch",
        summary: "Read and write several keys atomically, with optional conditions.",
        parameters: &[
            "durability",
            "wait",
            "waited",
            "Idempotency-Key",
            "idempotency_key",
            "first_attempt",
            "KV-Transaction",
            "KV-Max-Wait",
        ],
        body: Some("Batch"),
        replies: &[
            (200, "The whole batch was applied.", "BatchReply"),
            LOCK_BUSY,
            (412, "A condition failed. Nothing was written.", "Problem"),
            KEY_REUSED,
        ],
    },
    Operation {
        method: "post",
        path: "/v1/group",
        summary: "Run up to 256 independent operations, each with its own outcome.",
        parameters: &["durability", "consistency", "group_id"],
        body: Some("Group"),
        replies: &[
            (
                200,
                "The outcomes, in the order in which the operations finish. With `Accept: application/x-ndjson`, \
                 each is a line of its own, which can be read before the others arrive.",
                "GroupReply",
            ),
            (413, "Too many operations. None was run.", "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/mget",
        summary: "Read several keys from one snapshot.",
        parameters: &["consistency", "enc", "at"],
        body: Some("Mget"),
        replies: &[
            (200, "An entry or null for each key.", "MgetReply"),
            (
                413,
                "Too many keys, or the response is too large.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/command",
        summary: "Run a Redis data command, or several as one transaction.",
        parameters: &["Idempotency-Key", "idempotency_key"],
        body: Some("Command"),
        replies: &[
            (200, "The command's reply.", "CommandReply"),
            (400, "Unknown command or invalid arguments.", "Problem"),
            (409, "The key holds a value of another type.", "Problem"),
            KEY_REUSED,
        ],
    },
    Operation {
        method: "get",
        path: "/v1/watch",
        summary: "Watch the changefeed: every durable change from a given version on, in order and without gaps.",
        parameters: &[
            "ns",
            "all_ns",
            "prefix",
            "start",
            "end",
            "include_end",
            "from",
            "token",
            "keys_only",
            "heartbeat",
            "enc",
            "key_enc",
            "Last-Event-ID",
            "Prefer",
        ],
        body: None,
        replies: &[
            (
                200,
                "JSON lines (`application/x-ndjson`) or server-sent events (with `Accept: text/event-stream`), \
                 until the client or the server ends the stream. See watch.md.",
                "WatchLine",
            ),
            (
                400,
                "Invalid parameter or token, a version that does not exist yet, or `from` with several shards.",
                "Problem",
            ),
            (404, "No such namespace.", "Problem"),
            (
                410,
                "The version is no longer retained. `oldest_version` is the oldest available one.",
                "Problem",
            ),
            (
                503,
                "`limits.watches` is reached, or this node has no quorum.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "get",
        path: "/v1/ns",
        summary: "List namespaces.",
        parameters: &[],
        body: None,
        replies: &[(200, "The namespaces, sorted by name.", "Namespaces")],
    },
    Operation {
        method: "get",
        path: "/v1/ns/{ns}",
        summary: "Get a namespace's statistics.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "Estimated key count and sizes.", "Namespace"),
            (404, "No such namespace.", "Problem"),
        ],
    },
    Operation {
        method: "put",
        path: "/v1/ns/{ns}",
        summary: "Create a namespace.",
        parameters: &[],
        body: None,
        replies: &[
            (201, "Created.", ""),
            (204, "The namespace already exists.", ""),
        ],
    },
    Operation {
        method: "delete",
        path: "/v1/ns/{ns}",
        summary: "Drop a namespace and all its keys.",
        parameters: &[],
        body: None,
        replies: &[
            (204, "Dropped.", ""),
            (404, "No such namespace.", "Problem"),
        ],
    },
    Operation {
        method: "get",
        path: "/v1/cluster",
        summary: "Get the cluster's status as this node sees it.",
        parameters: &["shard"],
        body: None,
        replies: &[
            (
                200,
                "The status. Only the leader reports `lag` and `heard_ms`.",
                "Cluster",
            ),
            (409, "The server is not a cluster node.", "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/claim",
        summary: "Ask a node for its membership and its vote on which node bootstraps \
            the cluster. Nodes use this during bootstrap.",
        parameters: &[],
        body: Some("Claim"),
        replies: &[
            (
                200,
                "The node's membership and its bootstrap vote.",
                "Claimed",
            ),
            (409, "The server is standalone.", "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/members",
        summary: "Add a new node as a learner. `firn serve --join` uses this.",
        parameters: &[],
        body: Some("Join"),
        replies: &[
            (201, "The new node's ID.", "Joined"),
            (
                400,
                "The address belongs to a member, or the format version in the `firn-level` header is missing, below \
                 9 or below the cluster's.",
                "Problem",
            ),
            (
                503,
                "This node is not the leader. Retry at the address in `leader`.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/promote",
        summary: "Promote a learner that has caught up to voter.",
        parameters: &["shard"],
        body: Some("Node"),
        replies: &[
            (204, "The node is a voter.", ""),
            (
                400,
                "The node is not a member or has not caught up.",
                "Problem",
            ),
            (
                503,
                "This node cannot pass the request to a leader. Retry, at the address in `leader` if set.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/demote",
        summary: "Demote a voter to a learner.",
        parameters: &["shard"],
        body: Some("Node"),
        replies: &[
            (204, "The node is a learner.", ""),
            (
                400,
                "The node is not a member, or the remaining voters would have no quorum.",
                "Problem",
            ),
            (
                503,
                "This node cannot pass the request to a leader. Retry, at the address in `leader` if set.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/remove",
        summary: "Remove a node permanently.",
        parameters: &["shard"],
        body: Some("Node"),
        replies: &[
            (204, "The node was removed.", ""),
            (
                400,
                "The node is not a member, or the remaining voters would have no quorum. `force` skips the \
                 quorum check.",
                "Problem",
            ),
            (
                503,
                "This node cannot pass the request to a leader. Retry, at the address in `leader` if set.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/transfer",
        summary: "Transfer leadership to `node`, or by default to the voter with the longest log.",
        parameters: &["shard"],
        body: Some("Node"),
        replies: &[
            (200, "The new leader.", "Node"),
            (400, "No other voter can become leader.", "Problem"),
            (
                503,
                "This node cannot pass the request to a leader. Retry, at the address in `leader` if set.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/check",
        summary: "Start a comparison of the contents of all members. `/v1/status` has its progress and its result.",
        parameters: &["shard"],
        body: None,
        replies: &[
            (202, "The comparison has started.", "CheckProgress"),
            (
                503,
                "This node cannot pass the request to a leader. Retry, at the address in `leader` if set.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/cluster/upgrade",
        summary: "Upgrade the cluster, or all shards, to the newest format version. Older builds are \
            rejected afterwards. Going back then needs an earlier copy, or an export.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "The current format version.", "Level"),
            (
                409,
                "A member is unreachable or does not support the next format version. `detail` names the member.",
                "Problem",
            ),
            (
                503,
                "This node cannot pass the request to a leader. Retry, at the address in `leader` if set.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "get",
        path: "/v1/shards",
        summary: "Get the shards with their nodes and ranges, the move jobs and the state of the balancer.",
        parameters: &[],
        body: None,
        replies: &[
            (
                200,
                "The status. A shard that cannot be reached has `error`.",
                "Shards",
            ),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "get",
        path: "/v1/shards/map",
        summary: "List the presumed owners of the keys that the user may use, and the addresses of their leaders.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "What this node knows. It may be outdated.", "ShardMap"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "get",
        path: "/v1/shards/owner",
        summary: "Find the shard that owns a key.",
        parameters: &["ns", "key", "key_enc"],
        body: None,
        replies: &[
            (200, "The owner.", "ShardNumber"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/enable",
        summary: "Make this cluster shard 0 of a sharded store. This changes some guarantees.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "The store is sharded.", "Shards"),
            (
                409,
                "The server is standalone, or a member runs an older build.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/add",
        summary: "Add an empty cluster as a shard, or record the addresses of a known one. Safe to repeat.",
        parameters: &[],
        body: Some("AddShard"),
        replies: &[
            (200, "The shard is active.", "Shard"),
            (
                400,
                "The cluster cannot be reached or cannot become a shard.",
                "Problem",
            ),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/remove",
        summary: "Remove a shard that owns no ranges.",
        parameters: &[],
        body: Some("ShardNumber"),
        replies: &[
            (200, "The remaining shards.", "Shards"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/drain",
        summary: "Start jobs that move all ranges of a shard to other shards.",
        parameters: &[],
        body: Some("ShardNumber"),
        replies: &[
            (200, "The jobs.", "MoveJobs"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "get",
        path: "/v1/shards/moves",
        summary: "List the unfinished move jobs and the most recent finished ones.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "The jobs, oldest first.", "MoveJobs"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/moves",
        summary: "Start a job that moves a key range, by default the whole namespace, to a shard.",
        parameters: &["ns", "start", "end", "prefix", "key_enc", "to"],
        body: None,
        replies: &[(201, "The job.", "MoveJob"), (409, NOT_SHARDED, "Problem")],
    },
    Operation {
        method: "post",
        path: "/v1/shards/cancel",
        summary: "Stop a move job after its current piece.",
        parameters: &[],
        body: Some("JobNumber"),
        replies: &[(200, "The job.", "MoveJob"), (409, NOT_SHARDED, "Problem")],
    },
    Operation {
        method: "post",
        path: "/v1/shards/check",
        summary: "Verify the ownership of all keys and the copies of the catalog.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "The report.", "ShardCheck"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/repair",
        summary: "Give every key one owner after a recovery, resume the suspended shards, and check the store.",
        parameters: &[],
        body: None,
        replies: &[
            (
                200,
                "The changes, and the problems that are left.",
                "ShardCheck",
            ),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/force-remove",
        summary: "Remove a shard that is lost for good, and repair the store. Its keys are lost.",
        parameters: &[],
        body: Some("ForceRemove"),
        replies: &[
            (
                200,
                "The changes. With `dry_run`, nothing was changed.",
                "ShardCheck",
            ),
            (400, "The shard answers, or is shard 0.", "Problem"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/balance",
        summary: "Switch the balancer on or off.",
        parameters: &[],
        body: Some("Balancing"),
        replies: &[
            (200, "The state of the balancer.", "Balancer"),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/disable",
        summary: "Make a store that has only shard 0 an ordinary cluster again.",
        parameters: &[],
        body: None,
        replies: &[
            (204, "The store is not sharded.", ""),
            (
                400,
                "The store has other shards, or needs a repair.",
                "Problem",
            ),
            (409, NOT_SHARDED, "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/shards/candidate",
        summary: "Ask a cluster whether it can become a shard. `/v1/shards/add` uses this.",
        parameters: &[],
        body: None,
        replies: &[(200, "The cluster's ID and nodes.", "Candidate")],
    },
    Operation {
        method: "post",
        path: "/v1/shards/join",
        summary: "Make a cluster a shard of the caller's store. `/v1/shards/add` uses this.",
        parameters: &[],
        body: Some("Invitation"),
        replies: &[(204, "The cluster is a shard.", "")],
    },
    Operation {
        method: "get",
        path: "/v1/users",
        summary: "List users, without their secrets.",
        parameters: &[],
        body: None,
        replies: &[(200, "The users, sorted by name.", "Users")],
    },
    Operation {
        method: "get",
        path: "/v1/users/{name}",
        summary: "Get a user.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "The user.", "User"),
            (404, "No such user.", "Problem"),
        ],
    },
    Operation {
        method: "put",
        path: "/v1/users/{name}",
        summary: "Create or update a user. Omitted fields keep their values.",
        parameters: &[],
        body: Some("UserChange"),
        replies: &[
            (
                200,
                "The new token, if one was requested. It is shown only once.",
                "Token",
            ),
            (204, "Done.", ""),
            (
                409,
                "Users are defined in a file, or the cluster needs `firn cluster upgrade` first.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "delete",
        path: "/v1/users/{name}",
        summary: "Delete a user.",
        parameters: &[],
        body: None,
        replies: &[(204, "The user no longer exists.", "")],
    },
    Operation {
        method: "get",
        path: "/v1/roles",
        summary: "List roles and their permissions.",
        parameters: &[],
        body: None,
        replies: &[(200, "The roles, sorted by name.", "Roles")],
    },
    Operation {
        method: "get",
        path: "/v1/roles/{name}",
        summary: "Get a role.",
        parameters: &[],
        body: None,
        replies: &[
            (200, "The role's permissions.", "Role"),
            (404, "No such role.", "Problem"),
        ],
    },
    Operation {
        method: "put",
        path: "/v1/roles/{name}",
        summary: "Create or replace a role.",
        parameters: &[],
        body: Some("Role"),
        replies: &[(204, "Done.", "")],
    },
    Operation {
        method: "delete",
        path: "/v1/roles/{name}",
        summary: "Delete a role. Users who have it lose its permissions.",
        parameters: &[],
        body: None,
        replies: &[(204, "The role no longer exists.", "")],
    },
    Operation {
        method: "post",
        path: "/v1/admin/flush",
        summary: "Write memtables to SSTables.",
        parameters: &[],
        body: None,
        replies: &[(204, "Done.", "")],
    },
    Operation {
        method: "post",
        path: "/v1/admin/compact",
        summary: "Compact a range to the bottom level on this server, in bounded steps. Without a range, that \
            includes the elements of large collections. It goes on if the client leaves.",
        parameters: &["ns", "start", "end", "prefix", "key_enc"],
        body: None,
        replies: &[(204, "Done.", ""), (409, "It was cancelled.", "Problem")],
    },
    Operation {
        method: "get",
        path: "/v1/admin/compact",
        summary: "Get the progress of the requested compactions on this server.",
        parameters: &[],
        body: None,
        replies: &[(
            200,
            "Those that run in the namespaces that the user administers: each with its start in Unix milliseconds, \
                the bytes that it has read, and an estimate of those that it has not reached.",
            "Compactions",
        )],
    },
    Operation {
        method: "delete",
        path: "/v1/admin/compact",
        summary: "Cancel the requested compactions of a namespace on this server. They keep what they have gained.",
        parameters: &["ns"],
        body: None,
        replies: &[(204, "They end after their current steps.", "")],
    },
    Operation {
        method: "post",
        path: "/v1/admin/checkpoint",
        summary: "Create a checkpoint: a consistent copy on the server's disk that uses hard links where possible.",
        parameters: &[],
        body: Some("Checkpoint"),
        replies: &[
            (201, "Created.", "CheckpointReply"),
            (409, "The name is taken.", "Problem"),
        ],
    },
    Operation {
        method: "post",
        path: "/v1/admin/copies",
        summary: "Create a temporary checkpoint whose files can be downloaded. `firn backup` uses this.",
        parameters: &[],
        body: None,
        replies: &[(
            201,
            "Created. The temporary checkpoint is deleted after ten minutes without a request.",
            "Copy",
        )],
    },
    Operation {
        method: "get",
        path: "/v1/admin/copies/{copy}/{file}",
        summary: "Read up to 16 MiB of a file in the temporary checkpoint.",
        parameters: &["offset", "bytes"],
        body: None,
        replies: &[
            (200, "The bytes.", "file"),
            (
                404,
                "There is no such temporary checkpoint or file.",
                "Problem",
            ),
        ],
    },
    Operation {
        method: "delete",
        path: "/v1/admin/copies/{copy}",
        summary: "Remove the temporary checkpoint.",
        parameters: &[],
        body: None,
        replies: &[(204, "Removed.", "")],
    },
    Operation {
        method: "post",
        path: "/v1/admin/verify",
        summary: "Check every checksum and invariant, online.",
        parameters: &[],
        body: None,
        replies: &[(200, "The verification report.", "VerifyReply")],
    },
    Operation {
        method: "get",
        path: "/v1/admin/stats",
        summary: "Get the storage engine's gauges and counters.",
        parameters: &[],
        body: None,
        replies: &[(200, "The statistics.", "Stats")],
    },
    Operation {
        method: "get",
        path: "/v1/admin/history",
        summary: "Get the last hour's history: request counts, latencies and sizes every five seconds, slow \
            requests, events, compactions and levels.",
        parameters: &[],
        body: None,
        replies: &[(200, "This server's history.", "History")],
    },
    Operation {
        method: "get",
        path: "/v1/admin/top",
        summary: "Get the keys with the most conflicts, and the load by user and namespace, of the last one to two \
            minutes. Each list has 20 rows, unless `limit` is given.",
        parameters: &["limit"],
        body: None,
        replies: &[(200, "What the caller may see of all nodes.", "Top")],
    },
    Operation {
        method: "get",
        path: "/v1/status",
        summary: "Get the health of each cluster member, the number of further failures that the cluster tolerates, \
            the shards that are down, and the health of this server's background tasks.",
        parameters: &["shard"],
        body: None,
        replies: &[(
            200,
            "The status. `cluster` is null on a standalone server. Only administrators get the errors of tasks.",
            "Status",
        )],
    },
    Operation {
        method: "get",
        path: "/ui",
        summary: "Open the web console.",
        parameters: &[],
        body: None,
        replies: &[(200, "The page.", "page")],
    },
    Operation {
        method: "get",
        path: "/livez",
        summary: "Check liveness.",
        parameters: &["verbose", "exclude", "KV-Probe"],
        body: None,
        replies: &[(200, "The process is live.", "text")],
    },
    Operation {
        method: "get",
        path: "/readyz",
        summary: "Check readiness. Also served at `/healthz` and `/health`.",
        parameters: &["verbose", "exclude"],
        body: None,
        replies: &[
            (200, "The server is ready.", "text"),
            (
                503,
                "The server is not ready. The body lists the failed checks.",
                "text",
            ),
        ],
    },
    Operation {
        method: "get",
        path: "/metrics",
        summary: "Get metrics in the Prometheus text format, or in OpenMetrics if `Accept` requests it.",
        parameters: &[],
        body: None,
        replies: &[(200, "The metrics.", "text")],
    },
    Operation {
        method: "get",
        path: "/openapi.json",
        summary: "Get this API description.",
        parameters: &[],
        body: None,
        replies: &[(200, "OpenAPI 3.1.", "any")],
    },
];

/// Returns whether the route also exists under `/v1/ns/{ns}`.
pub(super) fn has_namespaced_route(path: &str) -> bool {
    [
        "/v1/keys/{key}",
        "/v1/range",
        "/v1/batch",
        "/v1/group",
        "/v1/mget",
        "/v1/snapshots",
        "/v1/command",
        "/v1/watch",
    ]
    .contains(&path)
}

/// Returns every method and path with its required permission.
pub fn permissions() -> impl Iterator<Item = (&'static str, String, Requirement)> {
    OPERATIONS.iter().flat_map(|operation| {
        let need = need(operation);
        let paths = paths_of(operation).into_iter();
        paths.map(move |path| (operation.method, path, need))
    })
}

pub(super) fn need(operation: &Operation) -> Requirement {
    let method = http::Method::from_bytes(operation.method.to_uppercase().as_bytes());
    let target = Target::parse(operation.path);
    // A test checks that every operation has a target.
    target.map_or(Requirement::Admin, |target| {
        target.requirement(&method.unwrap_or_default())
    })
}

pub(super) fn paths_of(operation: &Operation) -> Vec<String> {
    let namespaced_path = operation.path.replacen("/v1/", "/v1/ns/{ns}/", 1);
    let mut paths = vec![operation.path.to_owned()];
    paths.extend(has_namespaced_route(operation.path).then_some(namespaced_path));
    paths
}
