//! Sharded stores.

mod routing;
pub(crate) mod scenarios;
mod users;
