//! Runs a [`CommandRequest`](crate::CommandRequest) as a job of the executor.

pub mod detached;
mod job;
pub mod local;
pub mod read_ahead;
