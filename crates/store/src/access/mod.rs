//! Authentication, permissions and rate limits.
//!
//! A [`Caller`] is created once per connection, and its [`Scope`] once per namespace. A request then costs one
//! comparison instead of a pass over the rules.

//! Users are kept in a file or in the store itself, where they are replicated and backed up. If there are no users,
//! authentication is off and every client has every permission.

pub mod absence;
pub mod caller;
mod configured;
pub mod credential;
pub mod directory;
mod failures;
pub mod queues;
pub mod rate_limit;
pub mod requirement;
pub mod rights;
pub mod secret;
pub mod user;

pub use caller::Caller;
pub use configured::Configured;
pub use directory::{ADMIN, Access, Credentials, DEFAULT_USER, Settings};
pub use requirement::Requirement;
pub use rights::{Grant, Right, Scope};
pub use user::{Role, User, UserSet};

/// The system namespace that stores users and roles.
pub const USERS: &str = firn_replica::shard::rows::USERS_NAMESPACE;
