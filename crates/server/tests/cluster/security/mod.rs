//! Logins and permissions on followers.

mod login;
mod permissions;
