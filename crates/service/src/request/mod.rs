//! Client requests. Each checks the caller's permissions before it accesses the store.

pub mod admin;
pub mod batch;
pub(crate) mod command;
pub mod copy;
pub mod group;
pub(crate) mod key_versions;
pub mod kv;
mod login;
pub mod ns;
pub mod scan;
mod top;
pub mod users;
pub mod watch;
pub(crate) mod watch_stream;
mod watch_time;
