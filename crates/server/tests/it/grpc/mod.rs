//! The gRPC API.

mod limits;
pub(crate) mod methods;
mod watch;
