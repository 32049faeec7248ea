//! Maps paths to routes. Paths are matched before percent-decoding, because a key may contain any byte and an encoded
//! slash in a namespace name is not a separator.

use firn_api::code::Code;
use firn_service::access::requirement::{READ, WRITE};
use firn_service::access::{Requirement, Right};
use firn_service::error::Error;
use http::Method;

/// The route of a path. Names and keys are still percent-encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target<'a> {
    Key {
        ns: Option<&'a str>,
        key: &'a str,
    },
    Range {
        ns: Option<&'a str>,
    },
    Batch {
        ns: Option<&'a str>,
    },
    Group {
        ns: Option<&'a str>,
    },
    Mget {
        ns: Option<&'a str>,
    },
    Command {
        ns: Option<&'a str>,
    },
    Watch {
        ns: Option<&'a str>,
    },
    Snapshots {
        ns: Option<&'a str>,
    },
    Snapshot {
        id: &'a str,
    },
    Namespaces,
    Namespace {
        ns: &'a str,
    },
    Flush,
    Compact,
    Checkpoint,
    TempCheckpoints,
    /// A temporary checkpoint, or one of its files if `file` is set.
    TempCheckpoint {
        name: &'a str,
        file: Option<&'a str>,
    },
    Verify,
    Stats,
    History,
    Top,
    Status,
    Cluster,
    Claim,
    Members,
    Promote,
    Demote,
    Remove,
    Transfer,
    Upgrade,
    Check,
    Shards(ShardRoute),
    Users,
    User {
        name: &'a str,
    },
    Roles,
    Role {
        name: &'a str,
    },
    Livez,
    Readyz,
    Metrics,
    OpenApi,
    Console {
        file: &'a str,
    },
    ConsolePermissions,
}

/// The routes under `/v1/shards`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardRoute {
    Status,
    Owner,
    Map,
    Enable,
    Disable,
    Add,
    Remove,
    ForceRemove,
    Balance,
    Repair,
    Drain,
    Moves,
    Cancel,
    Check,
    Candidate,
    Join,
}

impl<'a> Target<'a> {
    /// The target of a path, if it has one.
    pub(crate) fn parse(path: &'a str) -> Option<Self> {
        Some(match path {
            "/livez" => Self::Livez,
            "/readyz" | "/healthz" | "/health" => Self::Readyz,
            "/metrics" => Self::Metrics,
            "/openapi.json" => Self::OpenApi,
            "/ui" | "/ui/" => Self::Console { file: "" },
            "/ui/permissions" => Self::ConsolePermissions,
            _ if path.starts_with("/ui/") => Self::Console { file: &path[4..] },
            _ => {
                let rest = path.strip_prefix("/v1/")?;
                match rest {
                    "ns" => Self::Namespaces,
                    "admin/flush" => Self::Flush,
                    "admin/compact" => Self::Compact,
                    "admin/checkpoint" => Self::Checkpoint,
                    "admin/copies" => Self::TempCheckpoints,
                    "admin/verify" => Self::Verify,
                    "admin/stats" => Self::Stats,
                    "admin/history" => Self::History,
                    "admin/top" => Self::Top,
                    "status" => Self::Status,
                    "cluster" => Self::Cluster,
                    "cluster/claim" => Self::Claim,
                    "cluster/members" => Self::Members,
                    "cluster/promote" => Self::Promote,
                    "cluster/demote" => Self::Demote,
                    "cluster/remove" => Self::Remove,
                    "cluster/transfer" => Self::Transfer,
                    "cluster/upgrade" => Self::Upgrade,
                    "cluster/check" => Self::Check,
                    "shards" => Self::Shards(ShardRoute::Status),
                    "shards/owner" => Self::Shards(ShardRoute::Owner),
                    "shards/map" => Self::Shards(ShardRoute::Map),
                    "shards/enable" => Self::Shards(ShardRoute::Enable),
                    "shards/disable" => Self::Shards(ShardRoute::Disable),
                    "shards/force-remove" => Self::Shards(ShardRoute::ForceRemove),
                    "shards/balance" => Self::Shards(ShardRoute::Balance),
                    "shards/repair" => Self::Shards(ShardRoute::Repair),
                    "shards/add" => Self::Shards(ShardRoute::Add),
                    "shards/remove" => Self::Shards(ShardRoute::Remove),
                    "shards/drain" => Self::Shards(ShardRoute::Drain),
                    "shards/moves" => Self::Shards(ShardRoute::Moves),
                    "shards/cancel" => Self::Shards(ShardRoute::Cancel),
                    "shards/check" => Self::Shards(ShardRoute::Check),
                    "shards/candidate" => Self::Shards(ShardRoute::Candidate),
                    "shards/join" => Self::Shards(ShardRoute::Join),
                    "users" => Self::Users,
                    "roles" => Self::Roles,
                    _ => match rest.strip_prefix("ns/") {
                        None => Self::named(rest).or_else(|| Self::data(None, rest))?,
                        Some(rest) => match rest.split_once('/') {
                            None => Self::Namespace { ns: rest },
                            Some((ns, rest)) => Self::data(Some(ns), rest)?,
                        },
                    },
                }
            }
        })
    }

    fn named(rest: &'a str) -> Option<Self> {
        let (kind, name) = rest.split_once('/')?;
        match kind {
            "users" => Some(Self::User { name }),
            "snapshots" => Some(Self::Snapshot { id: name }),
            "roles" => Some(Self::Role { name }),
            "admin" => {
                let name = name.strip_prefix("copies/")?;
                let (name, file) = match name.split_once('/') {
                    None => (name, None),
                    Some((name, file)) => (name, Some(file)),
                };
                Some(Self::TempCheckpoint { name, file })
            }
            _ => None,
        }
    }

    fn data(ns: Option<&'a str>, rest: &'a str) -> Option<Self> {
        Some(match rest {
            "range" => Self::Range { ns },
            "batch" => Self::Batch { ns },
            "group" => Self::Group { ns },
            "mget" => Self::Mget { ns },
            "command" => Self::Command { ns },
            "snapshots" => Self::Snapshots { ns },
            "watch" => Self::Watch { ns },
            _ => Self::Key {
                ns,
                key: rest.strip_prefix("keys/")?,
            },
        })
    }

    /// Returns the methods that the route supports.
    pub(crate) fn methods(&self) -> &'static [Method] {
        match self {
            Self::Key { .. } => &[Method::GET, Method::HEAD, Method::PUT, Method::DELETE],
            Self::Namespace { .. } | Self::User { .. } | Self::Role { .. } => {
                &[Method::GET, Method::HEAD, Method::PUT, Method::DELETE]
            }
            Self::Range { .. } => &[Method::GET, Method::HEAD, Method::DELETE],
            Self::Watch { .. } | Self::TempCheckpoint { file: Some(_), .. } => &[Method::GET],
            Self::TempCheckpoint { file: None, .. } | Self::Snapshot { .. } => &[Method::DELETE],
            Self::Shards(ShardRoute::Status | ShardRoute::Owner) => &[Method::GET, Method::HEAD],
            Self::Shards(ShardRoute::Map) => &[Method::GET, Method::HEAD],
            Self::Shards(ShardRoute::Moves) => &[Method::GET, Method::HEAD, Method::POST],
            Self::Shards(_) => &[Method::POST],
            Self::Compact => &[Method::GET, Method::HEAD, Method::POST, Method::DELETE],
            Self::Batch { .. }
            | Self::Group { .. }
            | Self::Mget { .. }
            | Self::Snapshots { .. }
            | Self::Command { .. }
            | Self::Flush
            | Self::Checkpoint
            | Self::TempCheckpoints
            | Self::Verify
            | Self::Claim
            | Self::Members
            | Self::Promote
            | Self::Demote
            | Self::Remove
            | Self::Transfer
            | Self::Check
            | Self::Upgrade => &[Method::POST],
            Self::Namespaces
            | Self::Stats
            | Self::History
            | Self::Top
            | Self::Status
            | Self::Console { .. }
            | Self::ConsolePermissions
            | Self::Cluster
            | Self::Users
            | Self::Roles
            | Self::Livez
            | Self::Readyz
            | Self::Metrics
            | Self::OpenApi => &[Method::GET, Method::HEAD],
        }
    }

    /// Returns the permission that the request requires.
    pub(crate) fn requirement(&self, method: &Method) -> Requirement {
        let writes = matches!(*method, Method::PUT | Method::DELETE);
        match self {
            // The console holds no data. It fetches everything with its user's credentials.
            Self::Livez | Self::Readyz | Self::Console { .. } => Requirement::Open,
            Self::Metrics => Requirement::Metrics,
            // A snapshot belongs to its user.
            Self::Snapshot { .. } => Requirement::Authenticated,
            // It shows only what its user may see.
            Self::Top => Requirement::Authenticated,
            // Each command or call checks its own permissions.
            Self::Command { .. } | Self::Group { .. } => Requirement::Authenticated,
            Self::OpenApi | Self::Namespaces | Self::Status | Self::ConsolePermissions => {
                Requirement::Authenticated
            }
            Self::Key { .. } if writes => Requirement::Keys(WRITE),
            Self::Key { .. } | Self::Mget { .. } => Requirement::Keys(READ),
            Self::Snapshots { .. } => Requirement::AnyReadableKey,
            Self::Range { .. } if writes => Requirement::Range(Right::Write),
            Self::Range { .. } | Self::Watch { .. } => Requirement::Range(Right::Read),
            Self::Batch { .. } => Requirement::Keys(WRITE),
            Self::Namespace { .. } if writes => Requirement::Namespace,
            Self::Namespace { .. } => Requirement::Authenticated,
            Self::Compact if writes || *method == Method::POST => Requirement::Namespace,
            Self::Compact => Requirement::Authenticated,
            Self::Shards(ShardRoute::Candidate | ShardRoute::Join) => Requirement::Join,
            Self::Shards(ShardRoute::Map) => Requirement::Authenticated,
            Self::Shards(_) => Requirement::Admin,
            Self::Flush
            | Self::Checkpoint
            | Self::TempCheckpoints
            | Self::TempCheckpoint { .. }
            | Self::Verify
            | Self::Stats
            | Self::History
            | Self::Demote
            | Self::Remove
            | Self::Transfer
            | Self::Check
            | Self::Upgrade
            | Self::Users
            | Self::User { .. }
            | Self::Roles
            | Self::Role { .. } => Requirement::Admin,
            Self::Cluster | Self::Claim | Self::Members | Self::Promote => Requirement::Join,
        }
    }

    /// Returns the request's `op` label for metrics.
    pub(crate) fn op(&self, method: &Method) -> &'static str {
        match self {
            Self::Key { .. } if *method == Method::PUT => "put",
            Self::Key { .. } if *method == Method::DELETE => "delete",
            Self::Key { .. } => "get",
            Self::Range { .. } if *method == Method::DELETE => "delete_range",
            Self::Range { .. } => "range",
            Self::Snapshots { .. } => "snapshot",
            Self::Snapshot { .. } => "release_snapshot",
            Self::Batch { .. } => "batch",
            Self::Group { .. } => "group",
            Self::Mget { .. } => "mget",
            Self::Command { .. } => "command",
            Self::Watch { .. } => "watch",
            Self::Namespaces | Self::Namespace { .. } => "namespace",
            Self::Flush => "flush",
            Self::Compact => "compact",
            Self::Checkpoint => "checkpoint",
            Self::TempCheckpoints | Self::TempCheckpoint { .. } => "copy",
            Self::Verify => "verify",
            Self::Stats => "stats",
            Self::History => "history",
            Self::Top => "top",
            Self::Status => "status",
            Self::Console { .. } | Self::ConsolePermissions => "console",
            Self::Cluster => "cluster",
            Self::Claim => "cluster_claim",
            Self::Members => "cluster_join",
            Self::Promote => "cluster_promote",
            Self::Demote => "cluster_demote",
            Self::Remove => "cluster_remove",
            Self::Transfer => "cluster_transfer",
            Self::Upgrade => "cluster_upgrade",
            Self::Check => "cluster_check",
            Self::Shards(_) => "shards",
            Self::Users | Self::User { .. } | Self::Roles | Self::Role { .. } => "access",
            Self::Livez | Self::Readyz => "health",
            Self::Metrics => "metrics",
            Self::OpenApi => "openapi",
        }
    }
}

/// Whether a path belongs to one of the five legacy APIs, and not to the native one.
pub(crate) fn is_legacy_path(path: &str) -> bool {
    const PATHS: [&str; 9] = [
        "/",
        "/batchput",
        "/delete",
        "/health-check",
        "/kv",
        "/put",
        "/range",
        "/read",
        "/readrange",
    ];
    const KV_PREFIX: &str = "/kv/";
    if let Some(key) = path.strip_prefix("/v1/") {
        return !key.contains('/') && Target::parse(path).is_none();
    }
    let prefix = path.get(..KV_PREFIX.len()).unwrap_or_default();
    prefix.eq_ignore_ascii_case(KV_PREFIX)
        || PATHS.iter().any(|known| path.eq_ignore_ascii_case(known))
}

/// The error for a path that has no [`Target`].
pub(crate) fn not_found(path: &str) -> Error {
    let mut detail = String::from(
        "no route matches this path; the web console is at /ui, and /openapi.json lists all routes",
    );
    if is_legacy_path(path) {
        detail
            .push_str("; if this request is for a legacy API, start the server with --legacy-apis");
    }
    Error::new(Code::RouteNotFound, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_map_to_their_targets() {
        for (path, target) in [
            (
                "/v1/keys/a/b%2Fc",
                Some(Target::Key {
                    ns: None,
                    key: "a/b%2Fc",
                }),
            ),
            ("/v1/keys/", Some(Target::Key { ns: None, key: "" })),
            ("/v1/keys", None),
            (
                "/v1/ns/x/keys/range",
                Some(Target::Key {
                    ns: Some("x"),
                    key: "range",
                }),
            ),
            (
                "/v1/ns/x%2Fy/range",
                Some(Target::Range { ns: Some("x%2Fy") }),
            ),
            ("/v1/ns/x", Some(Target::Namespace { ns: "x" })),
            ("/v1/watch", Some(Target::Watch { ns: None })),
            ("/v1/ns", Some(Target::Namespaces)),
            ("/v1/ns/x/nonsense", None),
            ("/v1", None),
            ("/", None),
            ("/health", Some(Target::Readyz)),
            ("/ui", Some(Target::Console { file: "" })),
            ("/ui/app.js", Some(Target::Console { file: "app.js" })),
        ] {
            assert_eq!(Target::parse(path), target, "{path}");
        }
    }
}
