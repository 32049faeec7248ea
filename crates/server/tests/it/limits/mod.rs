//! Limits on memory, on rates and on slow clients.

mod buffers;
mod connection_memory;
#[cfg(target_os = "linux")]
mod departed;
mod memory;
mod queue;
mod rate;
pub(crate) mod slow_clients;
mod tables;
