//! Limits on memory, on rates and on slow clients.

mod abandoned;
mod buffers;
mod memory;
mod queue;
mod rate;
pub(crate) mod slow_clients;
mod tables;
mod turns;
