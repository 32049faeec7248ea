//! The table of query and header parameters.

/// A query or header parameter.
#[derive(Debug)]
pub struct Parameter {
    /// The parameter's name.
    pub name: &'static str,
    /// `query` or `header`.
    pub location: &'static str,
    /// A JSON Schema type.
    pub kind: &'static str,
    /// One or two sentences.
    pub help: &'static str,
}

const fn parameter(
    name: &'static str,
    location: &'static str,
    kind: &'static str,
    help: &'static str,
) -> Parameter {
    Parameter {
        name,
        location,
        kind,
        help,
    }
}

/// Every parameter of every route.
pub const PARAMETERS: &[Parameter] = &[
    parameter(
        "consistency",
        "query",
        "string",
        "Read consistency: `linearizable` (default), `lease` or `stale`. Echoed in `KV-Consistency`. All \
         levels behave alike on a standalone server.",
    ),
    parameter(
        "shard",
        "query",
        "integer",
        "The shard whose cluster is meant. Its leader answers, through this node. A cluster without shards is shard \
         0. Needs an administrator.",
    ),
    parameter(
        "durability",
        "query",
        "string",
        "`sync`: the acknowledged write survives power loss. `buffered`: it survives a process crash. Default: \
         the server's setting. Echoed in `KV-Durability`.",
    ),
    parameter(
        "Idempotency-Key",
        "header",
        "string",
        "A unique text of 1 to 255 printable ASCII characters. The write is applied once: for 10 minutes, a \
         repeat on any node gets the first result. A refusal, such as 429 or 503, is not such a result.",
    ),
    parameter(
        "idempotency_key",
        "query",
        "string",
        "The same as `Idempotency-Key`. A server that does not support it refuses the parameter, but would ignore \
         the header.",
    ),
    parameter(
        "group_id",
        "query",
        "string",
        "A random text for one request. It makes the writes that have no idempotency key safe to repeat.",
    ),
    parameter(
        "first_attempt",
        "query",
        "string",
        "Repeats a write of a group: its `group_id`, a hyphen, and the index of the operation.",
    ),
    parameter(
        "type",
        "query",
        "string",
        "`string` (default) stores the body as it is. `json` validates it, and stores a JSON document, which a \
         `GET` returns as `application/json`. Without `type`, a `PUT` with `If-Match` and `Content-Type: \
         application/json` keeps a document a document.",
    ),
    parameter(
        "ttl",
        "query",
        "string",
        "Time to live: `30s`, `500ms`, `5m`, `2h`, `7d`, or seconds.",
    ),
    parameter(
        "expires_at",
        "query",
        "string",
        "Expiry time in Unix seconds, with up to three decimals. Cannot be combined with `ttl`.",
    ),
    parameter(
        "wait",
        "query",
        "string",
        "How long a put [waits for its key to be absent](batches.md#puts-that-wait), such as `10s`.",
    ),
    parameter(
        "waited",
        "query",
        "string",
        "How long earlier requests have waited, to keep their place.",
    ),
    parameter(
        "key_enc",
        "query",
        "string",
        "Encoding of keys in the path and query: `percent` (default) or `base64url`.",
    ),
    parameter(
        "enc",
        "query",
        "string",
        "Encoding of keys and values in the response: `auto` (default: text if valid UTF-8, else `key_b64` and \
         `value_b64`), `utf8` (400 for invalid UTF-8) or `base64`.",
    ),
    parameter(
        "start",
        "query",
        "string",
        "First key of the range, inclusive.",
    ),
    parameter("end", "query", "string", "End of the range, exclusive."),
    parameter("include_end", "query", "boolean", "Make `end` inclusive."),
    parameter(
        "prefix",
        "query",
        "string",
        "Key prefix. Narrows `start` and `end`.",
    ),
    parameter(
        "reverse",
        "query",
        "boolean",
        "Scan in descending key order.",
    ),
    parameter(
        "limit",
        "query",
        "integer",
        "Maximum number of entries. For pages the default is 1,000 and the limit is `limits.page_entries`. \
         Streams are unlimited by default.",
    ),
    parameter(
        "max_bytes",
        "query",
        "string",
        "Maximum total size of keys and values, such as `1MiB`. The first entry is always returned.",
    ),
    parameter("keys_only", "query", "boolean", "Omit values."),
    parameter(
        "count_only",
        "query",
        "boolean",
        "Return no entries, only the `count` of the whole range, up to `limit` if that is given. It reads every \
         key.",
    ),
    parameter(
        "snapshot",
        "query",
        "boolean",
        "Read all pages from [one snapshot](#snapshots), and return a `watch_token`. Set it for each page.",
    ),
    parameter(
        "at",
        "query",
        "string",
        "Read from the [snapshot](#snapshots) with this ID. Set it for each page.",
    ),
    parameter(
        "Prefer",
        "header",
        "string",
        "[Hints](#hints), separated by commas.",
    ),
    parameter(
        "KV-Transaction",
        "header",
        "string",
        "`ID,AGE_MS,RESERVE_MS` of the [transaction](batches.md#precedence) that the batch commits.",
    ),
    parameter(
        "KV-Max-Wait",
        "header",
        "string",
        "How many milliseconds this or any other write may [wait for a transaction](batches.md#precedence).",
    ),
    parameter(
        "KV-Probe",
        "header",
        "string",
        "The ID of a client whose [running requests](#slow-requests) the reply should list.",
    ),
    parameter(
        "fingerprint",
        "query",
        "boolean",
        "Return a `fingerprint` of the part of the range that the page covers, for `check_range` in a batch.",
    ),
    parameter(
        "parts",
        "query",
        "boolean",
        "In a stream, send a collection of more than 1 MiB as several entries, whose values `firn import` joins. \
         `limit` then counts keys, and `count` lines. Without it, a collection must fit in `limits.inflight_bytes`.",
    ),
    parameter(
        "cursor",
        "query",
        "string",
        "The `next_cursor` of the previous page, used with the same bounds and direction. Send it in the \
         `KV-Cursor` header if it is too long for a query.",
    ),
    parameter(
        "both_ways",
        "query",
        "boolean",
        "Also return `previous_cursor`, except on the first page, and accept it as `cursor`. A cursor without a \
         snapshot never expires, and cannot lead outside its bounds.",
    ),
    parameter(
        "all",
        "query",
        "boolean",
        "Delete every key of the namespace. Required if no non-empty bound is given, and must have a value: \
         `all=true`.",
    ),
    parameter("ns", "query", "string", "The namespace; default `default`."),
    parameter("key", "query", "string", "The key."),
    parameter("to", "query", "integer", "Number of the target shard."),
    parameter(
        "all_ns",
        "query",
        "boolean",
        "Watch every namespace. Cannot be combined with `ns`.",
    ),
    parameter(
        "from",
        "query",
        "integer",
        "First version to report. Default: only changes committed from now on.",
    ),
    parameter(
        "token",
        "query",
        "string",
        "The `watch_token` of a range with the same bounds, or the `token` of the last line that the client \
         received. The watch continues after it.",
    ),
    parameter(
        "offset",
        "query",
        "integer",
        "Offset of the first byte. Default: 0.",
    ),
    parameter("bytes", "query", "integer", "Number of bytes to read."),
    parameter(
        "heartbeat",
        "query",
        "string",
        "Interval between progress lines while nothing changes: `100ms` to `5m`. Default: `15s`.",
    ),
    parameter(
        "Last-Event-ID",
        "header",
        "string",
        "Last version or token that the client received. The watch resumes after it and ignores `from` and `token`.",
    ),
    parameter("verbose", "query", "boolean", "List every check."),
    parameter(
        "exclude",
        "query",
        "string",
        "Check to skip: `shutdown`, `log`, `disk`, `background`, `resp` or `cluster`. May be repeated.",
    ),
    parameter(
        "If-Match",
        "header",
        "string",
        "Version that the key must have (`\"12\"`), or `*` if it must exist. Otherwise the status is 412.",
    ),
    parameter(
        "If-None-Match",
        "header",
        "string",
        "GET: 304 if the key still has this version. PUT: only `*`, which creates the key or answers 412.",
    ),
    parameter(
        "Accept",
        "header",
        "string",
        "`application/x-ndjson` streams the range: one object per line, then \
         `{\"end\":true,\"count\":n,\"next_cursor\":null}`. A stream without this last line is incomplete. \
         After an error the last line has `error` instead, and a `next_cursor` if the stream can be continued.",
    ),
];
