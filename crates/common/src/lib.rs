//! What all layers of the server use, and none of them owns. Nothing here knows of Raft or of a client protocol.
//!
//! Module order, bottom first (a module uses only modules before it in this list): `tasks`, `cancellation`,
//! `task_report`, `wire`, `span`.
#![deny(missing_docs)]

pub mod cancellation;
mod span;
pub mod task_report;
pub mod tasks;
pub mod wire;

pub use futures_util::future::BoxFuture;

pub use crate::span::{Span, SpanMap};
