//! Client requests. Each checks the caller's permissions before it accesses the store.

pub mod admin;
pub mod batch;
pub mod copy;
pub mod kv;
mod login;
pub mod ns;
pub(crate) mod permit;
pub mod scan;
pub mod users;
pub mod watch;
