//! The permissions that requests require. Each protocol's table of requests must declare them for every entry.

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Requirement {
    /// No authentication.
    #[display("none, and no credentials")]
    Open,
    /// Authentication, unless `metrics_open` is set.
    #[display("none, and no credentials with `metrics_open`")]
    Metrics,
    /// Authentication, but no permission.
    #[display("none")]
    Authenticated,
    /// These permissions on each key of the request.
    #[display("{} on the keys", names(_0))]
    Keys(&'static [Right]),
    /// `write` on the keys, and `read` if an option reveals their values.
    #[display("`write` on the keys, and `read` with an option that reveals values")]
    KeysReadIfRequested,
    /// One set of permissions on the first key, and another on the other keys.
    #[display("{} on the first key, {} on the others", names(_0), names(_1))]
    Pair(&'static [Right], &'static [Right]),
    /// This permission on all keys in the request's range.
    #[display("`{_0}` on the range")]
    Range(Right),
    /// `read` on at least one key of the namespace.
    #[display("`read` on any key of the namespace")]
    AnyReadableKey,
    /// Access to the channels of the request.
    #[display("the channels")]
    Channels,
    /// `admin` on the namespace of the request.
    #[display("`admin` on the namespace")]
    Namespace,
    /// `admin` on the server.
    #[display("`admin` everywhere")]
    Admin,
    /// `admin` on the server, or a command rule that names the command or `@diagnostics`.
    #[display("`admin` everywhere, or `+@diagnostics`")]
    Diagnostics,
    /// The join token, or `admin` on the server.
    #[display("`admin` everywhere, or the join token")]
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
