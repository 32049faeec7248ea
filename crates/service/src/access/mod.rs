//! Who calls, what they may do, and how often.
//!
//! A [`Caller`] is made once for a connection. What it may do in a namespace is a [`Scope`], made once for
//! each pair of both: a request then costs a comparison, and no walk over rules.

//! Users are in the store itself, so that every node has them and backups carry them, or in a file. Where there are
//! none, nobody is asked, and everybody may do everything.

pub mod caller;
pub(crate) mod credential;
pub mod directory;
mod failures;
pub mod need;
pub(crate) mod queues;
pub mod rate;
pub mod rights;
pub mod secret;
pub mod user;

pub use caller::Caller;
pub use directory::{ADMIN, Access, Credentials, DEFAULT_USER, Settings};
pub use need::Need;
pub use rights::{Grant, Right, Scope};
pub use user::{Book, Role, User};

/// The namespace of users.
pub(crate) const USERS: &str = "\u{1}access";
