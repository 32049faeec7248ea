//! The table of error codes, shared by all protocols. HTTP uses a code's status and name, RESP its prefix, gRPC its
//! status, and the command line its exit code. `docs/reference/errors.md` is generated from the table, and a test
//! checks that it is up to date.
//!
//! Codes are public API: a name never changes its meaning, and a new code goes at the end of its group.

use std::fmt;

/// A gRPC status code, with its standard number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
#[allow(missing_docs)] // the names are gRPC's own
pub enum Grpc {
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

macro_rules! codes {
    ($($variant:ident $name:literal $http:literal $resp:literal $grpc:ident $exit:literal
       $title:literal, $advice:literal;)*) => {
        /// What went wrong, for machines.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Code { $(#[doc = $title] $variant,)* }

        impl Code {
            /// Every code, in the order of the table.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// The name in replies and in metrics: `snake_case`, never changed.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
            /// The status of an HTTP reply.
            pub const fn http_status(self) -> u16 {
                match self { $(Self::$variant => $http,)* }
            }
            /// The first word of a RESP error.
            pub const fn resp_prefix(self) -> &'static str {
                match self { $(Self::$variant => $resp,)* }
            }
            /// The status of a gRPC reply.
            pub const fn grpc_status(self) -> Grpc {
                match self { $(Self::$variant => Grpc::$grpc,)* }
            }
            /// The exit code of the command line.
            pub const fn exit_code(self) -> u8 {
                match self { $(Self::$variant => $exit,)* }
            }
            /// One line for people, the same for every occurrence.
            pub const fn title(self) -> &'static str {
                match self { $(Self::$variant => $title,)* }
            }
            /// What the caller should do.
            pub const fn advice(self) -> &'static str {
                match self { $(Self::$variant => $advice,)* }
            }
        }
    };
}

codes! {
    InvalidArgument "invalid_argument" 400 "ERR" InvalidArgument 2
        "Invalid argument",
        "Correct the argument named in the detail. Retrying the request unchanged will fail again.";
    UnknownParameter "unknown_parameter" 400 "ERR" InvalidArgument 2
        "Unknown query parameter",
        "Remove or correct the parameter. The detail lists the parameters that the route accepts.";
    InvalidEncoding "invalid_encoding" 400 "ERR" InvalidArgument 2
        "Invalid percent-encoding, base64 or UTF-8",
        "Encode every byte outside the unreserved set as %XX, or use key_enc=base64url.";
    InvalidJson "invalid_json" 400 "ERR" InvalidArgument 2
        "Invalid JSON body",
        "Correct the body at the line and column given in the detail.";
    InvalidCursor "invalid_cursor" 400 "ERR" InvalidArgument 2
        "The cursor is invalid or belongs to another query",
        "Pass next_cursor unchanged with the parameters of the first page, or restart without a cursor.";
    NotUtf8 "not_utf8" 400 "ERR" InvalidArgument 2
        "A key or value is not valid UTF-8",
        "Use enc=auto or enc=base64.";
    BodyIncomplete "body_incomplete" 400 "ERR" InvalidArgument 3
        "The request body ended early",
        "Send as many bytes as Content-Length declares. Nothing was written.";
    Unauthenticated "unauthenticated" 401 "NOAUTH" Unauthenticated 2
        "Authentication required",
        "Send a user name and password, or a token. See docs/reference/access-control.md for each protocol.";
    PermissionDenied "permission_denied" 403 "NOPERM" PermissionDenied 2
        "Permission denied",
        "Ask an administrator for the permission named in the detail.";
    ForeignOrigin "foreign_origin" 403 "ERR" PermissionDenied 2
        "Cross-origin request rejected",
        "Connect to the server as localhost or by its IP address, and not from a web page.";
    NotFound "not_found" 404 "ERR" NotFound 1
        "The key does not exist",
        "No action is needed: the key was never written, was deleted, or has expired.";
    NamespaceNotFound "namespace_not_found" 404 "ERR" NotFound 1
        "The namespace does not exist",
        "Create it first: PUT /v1/ns/{ns}.";
    RouteNotFound "route_not_found" 404 "ERR" Unimplemented 2
        "Unknown path",
        "See /openapi.json for the paths of this server.";
    MethodNotAllowed "method_not_allowed" 405 "ERR" Unimplemented 2
        "Method not allowed for this path",
        "Use one of the methods in the Allow header.";
    RequestTimeout "request_timeout" 408 "ERR" DeadlineExceeded 3
        "The request arrived too slowly",
        "Retry over a faster connection. Nothing was written.";
    NamespaceExists "namespace_exists" 409 "ERR" AlreadyExists 1
        "The namespace already exists",
        "Use it, or choose another name.";
    CheckpointExists "checkpoint_exists" 409 "ERR" AlreadyExists 1
        "A checkpoint with this name already exists",
        "Choose another name.";
    WrongType "wrong_type" 409 "WRONGTYPE" FailedPrecondition 1
        "The key holds a value of another type",
        "Use the commands for the key's type, over the Redis protocol or with POST /v1/command. TYPE \
         or a range request shows the type.";
    VersionTooOld "version_too_old" 410 "ERR" OutOfRange 1
        "The changefeed no longer has this version",
        "Read the current state with a range request or an export, then watch from the next version. \
         The oldest_version field is the earliest version that a watch can start at.";
    ConditionFailed "condition_failed" 412 "ERR" FailedPrecondition 1
        "A condition failed; nothing was written",
        "Read the key again, then retry if the write still applies. The version field is the key's current version.";
    KeyTooLarge "key_too_large" 413 "ERR" InvalidArgument 4
        "The key is too long",
        "Use a shorter key. The limit and actual fields are in bytes.";
    ValueTooLarge "value_too_large" 413 "ERR" InvalidArgument 4
        "The value is too large",
        "Split the value, or raise limits.value_bytes on the server.";
    BodyTooLarge "body_too_large" 413 "ERR" InvalidArgument 4
        "The request body is too large",
        "Split the data into smaller requests.";
    LimitExceeded "limit_exceeded" 413 "ERR" InvalidArgument 4
        "Limit exceeded",
        "The detail names the limit. Reduce the value in the actual field to at most the limit field.";
    UnsupportedEncoding "unsupported_encoding" 415 "ERR" InvalidArgument 2
        "Content-Encoding is not supported",
        "Send the body without Content-Encoding. Compressed values are stored unchanged, so record \
         their encoding in the key if you need it.";
    RateLimited "rate_limited" 429 "TRYAGAIN" ResourceExhausted 4
        "Rate limit exceeded",
        "Retry after the Retry-After delay. limits.rate and limits.rate_burst set the limit.";
    Unsupported "unsupported" 409 "ERR" Unimplemented 2
        "Not supported in this server configuration",
        "The detail says what is required.";
    Internal "internal" 500 "ERR" Internal 3
        "Internal server error",
        "Report a bug and include the server log from that time.";
    OutcomeUnknown "outcome_unknown" 500 "ERR" Unavailable 3
        "The server, its leader or its disk failed before the write was acknowledged",
        "The write may have been applied, or may still be: a read that does not show it proves nothing. Send it again \
         with the same idempotency key, or if it had none, with a condition on the version that it was based on.";
    IoError "io_error" 500 "ERR" Internal 4
        "Disk I/O error",
        "Check the server log and the disk.";
    Corruption "corruption" 500 "ERR" DataLoss 5
        "Stored data is corrupt",
        "Run verify, then restore the file or run repair. The detail names the file and offset.";
    Overloaded "overloaded" 503 "TRYAGAIN" ResourceExhausted 4
        "The server is overloaded",
        "Retry after the Retry-After delay. Nothing was written.";
    TooManyConnections "too_many_connections" 503 "ERR" ResourceExhausted 4
        "Too many connections",
        "Close idle connections, or raise limits.connections on the server.";
    ShuttingDown "shutting_down" 503 "ERR" Unavailable 3
        "The server is starting or shutting down",
        "Retry after the Retry-After delay, or on another node.";
    NoLeader "no_leader" 503 "CLUSTERDOWN" Unavailable 3
        "The cluster has no leader with a quorum, or this node cannot keep up with it",
        "Retry after the Retry-After delay, or on another node. Nothing was written.";
    NotLeader "not_leader" 503 "TRYAGAIN" Unavailable 3
        "This node is not the leader",
        "Send the request to the node in the leader field, or retry later. No data was written. Repeating a \
         change of members completes it.";
    WrongShard "wrong_shard" 503 "TRYAGAIN" Unavailable 3
        "No shard owns the key at the moment",
        "Retry after the Retry-After delay. If that does not help, run firn shards status. Nothing was written.";
    KeyLocked "key_locked" 503 "TRYAGAIN" Unavailable 3
        "A move or a write over several shards holds the key",
        "Retry after the Retry-After delay. Nothing was written.";
    LogPoisoned "log_poisoned" 503 "ERR" Unavailable 4
        "Writes are disabled after a write-ahead log failure",
        "Fix the disk and restart the server. Nothing was written. Reads still work, and no \
         acknowledged write is lost.";
    DeadlineExceeded "deadline_exceeded" 504 "ERR" DeadlineExceeded 3
        "The request deadline was exceeded",
        "Increase the timeout. A write may have been applied, or may still be: a read that does not show it proves \
         nothing. Send it again with the same idempotency key, or if it had none, with a condition on the version \
         that it was based on.";
    DiskFull "disk_full" 507 "OOM" ResourceExhausted 4
        "The disk is full",
        "Delete data or add disk space. Deletes are still accepted, and writes resume automatically.";
    Cancelled "cancelled" 409 "ERR" FailedPrecondition 1
        "The request was cancelled",
        "An administrator has stopped it, and nothing is lost. Send it again to do the rest.";
    SnapshotExpired "snapshot_expired" 410 "ERR" OutOfRange 1
        "The snapshot of this cursor is gone",
        "Discard the earlier pages, and read the range again without a cursor.";
    IdempotencyKeyReused "idempotency_key_reused" 422 "ERR" InvalidArgument 2
        "The idempotency key belongs to a different request",
        "Use a new idempotency key for each write, and repeat a request unchanged. Nothing was written.";
    LockBusy "lock_busy" 409 "ERR" FailedPrecondition 1
        "A put has waited for its key to be free, in vain",
        "Nothing was written. Send it again to wait longer. It may keep its idempotency key.";
}

impl Code {
    /// Looks up a code by name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// The URI that identifies this code in the `type` member of a problem document.
    pub fn type_uri(self) -> String {
        format!("urn:firn:error:{}", self.name())
    }

    /// Whether retrying the same request later may succeed.
    pub const fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Overloaded
                | Self::RateLimited
                | Self::TooManyConnections
                | Self::ShuttingDown
                | Self::NoLeader
                | Self::WrongShard
                | Self::KeyLocked
        )
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Generates the contents of `docs/reference/errors.md`.
pub fn errors_page() -> String {
    let mut page = String::from(
        "# Error codes\n\n\
         <!-- Generated from crates/api/src/code.rs. See CONTRIBUTING.md. -->\n\n\
         An HTTP error is `application/problem+json` (RFC 9457) with the fields `type`, `title`, \
         `status`, `detail`, `instance`, and `code` from the table below. Where they apply, it \
         also has `limit` and `actual` (the limit and the value that exceeded it), `version` (the \
         key's current version), `index` (the position in a batch), `oldest_version` (the oldest \
         version in the changefeed) and `retry_after_ms`. Responses with status 429 and 503 \
         always carry `Retry-After` in seconds.\n\n\
         | Code | HTTP | RESP | gRPC | Exit | Meaning | What to do |\n\
         |---|---|---|---|---|---|---|\n",
    );
    for code in Code::ALL {
        page.push_str(&format!(
            "| `{}` | {} | `{}` | {:?} ({}) | {} | {} | {} |\n",
            code.name(),
            code.http_status(),
            code.resp_prefix(),
            code.grpc_status(),
            code.grpc_status() as u8,
            code.exit_code(),
            code.title(),
            code.advice()
        ));
    }
    page
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "the test reads and writes a page of docs"
    )]
    use super::*;

    #[test]
    fn code_names_are_unique_and_parse() {
        for code in Code::ALL {
            assert_eq!(Code::from_name(code.name()), Some(*code));
            assert!((400..600).contains(&code.http_status()));
        }
        let mut names: Vec<_> = Code::ALL.iter().map(|c| c.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Code::ALL.len());
        assert_eq!(Code::from_name("nonsense"), None);
    }

    #[test]
    fn the_error_page_is_fresh() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/reference/errors.md"
        );
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, errors_page()).unwrap();
        }
        let page = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            page == errors_page(),
            "docs/reference/errors.md is stale: UPDATE=1 rewrites it"
        );
    }
}
