//! Adapters for the openraft library. Only this module and `node` use its types. Files, messages and the public API
//! have their own.
//!
//! * [`watch`], [`rt`]: the async runtime that openraft runs on.
//! * [`config`]: its type configuration, and its settings with their rationale.
//! * [`log`], [`machine`]: its storage traits, implemented on [`crate::log_store`] and [`crate::machine`].
//! * [`election_backoff`]: the delay that lets an election finish on slow disks.
//! * [`lease`]: whether a leader asks its followers for a lease.
//! * [`net`]: its network traits, implemented on [`crate::transport`].

pub(crate) mod config;
pub(crate) mod election_backoff;
pub(crate) mod errors;
pub(crate) mod learners;
pub(crate) mod lease;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod net;
pub(crate) mod rt;
pub(crate) mod snapshot_transfers;
pub(crate) mod watch;

#[cfg(test)]
mod suite_tests;
