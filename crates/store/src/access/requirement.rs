//! The permissions that requests require. Each protocol's table of requests must declare them for every entry.

use std::fmt;

use crate::access::caller::Caller;
use crate::access::rights::Right;
use crate::error::Result;

/// The `read` permission.
pub const READ: &[Right] = &[Right::Read];
/// The `write` permission.
pub const WRITE: &[Right] = &[Right::Write];
/// The `read` and `write` permissions.
pub const READ_AND_WRITE: &[Right] = &[Right::Read, Right::Write];

/// The permission that a request requires. It is displayed in the terms of `docs/reference/access-control.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// No authentication.
    Open,
    /// Authentication, unless `metrics_open` is set.
    Metrics,
    /// Authentication, but no permission.
    Authenticated,
    /// These permissions on each key of the request.
    Keys(&'static [Right]),
    /// `write` on the keys, and `read` if an option reveals their values.
    KeysReadIfRequested,
    /// One set of permissions on the first key, and another on the other keys.
    Pair(&'static [Right], &'static [Right]),
    /// This permission on all keys in the request's range.
    Range(Right),
    /// `read` on at least one key of the namespace.
    AnyReadableKey,
    /// Access to the channels of the request.
    Channels,
    /// `admin` on the namespace of the request.
    Namespace,
    /// `admin` on the server.
    Admin,
    /// `admin` on the server, or a command rule that names the command or `@diagnostics`.
    Diagnostics,
    /// The join token, or `admin` on the server.
    Join,
}

impl Requirement {
    /// Checks the permissions that do not depend on the request's arguments. Keys, channels and namespaces are checked
    /// later, once they are known.
    ///
    /// # Errors
    /// Permission denied.
    pub fn check(self, caller: &Caller) -> Result<()> {
        match self {
            Self::Join if caller.is_node() => Ok(()),
            Self::Admin | Self::Diagnostics | Self::Join => caller.require_global(Right::Admin),
            _ => Ok(()),
        }
    }
}

fn names(rights: &[Right]) -> String {
    let names: Vec<_> = rights.iter().map(|right| format!("`{right}`")).collect();
    names.join(" and ")
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open => f.write_str("none, and no credentials"),
            Self::Metrics => f.write_str("none, and no credentials with `metrics_open`"),
            Self::Authenticated => f.write_str("none"),
            Self::Keys(rights) => write!(f, "{} on the keys", names(rights)),
            Self::KeysReadIfRequested => {
                f.write_str("`write` on the keys, and `read` with an option that reveals values")
            }
            Self::Pair(first, second) => {
                let first = names(first);
                let second = names(second);
                write!(f, "{first} on the first key, {second} on the others")
            }
            Self::Range(right) => write!(f, "`{right}` on the range"),
            Self::AnyReadableKey => f.write_str("`read` on any key of the namespace"),
            Self::Channels => f.write_str("the channels"),
            Self::Namespace => f.write_str("`admin` on the namespace"),
            Self::Admin => f.write_str("`admin` everywhere"),
            Self::Diagnostics => f.write_str("`admin` everywhere, or `+@diagnostics`"),
            Self::Join => f.write_str("`admin` everywhere, or the join token"),
        }
    }
}
