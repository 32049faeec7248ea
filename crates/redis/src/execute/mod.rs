//! Runs a [`CommandRequest`](crate::CommandRequest) as a job of the executor.

mod batch;
pub mod detached;
pub(crate) mod job;
pub mod local;
pub mod read_ahead;
mod stored_result;
