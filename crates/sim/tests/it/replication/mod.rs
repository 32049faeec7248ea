//! The log, failovers and the agreement of replicas.

mod address_changes;
mod agreement;
mod batching;
mod elections;
mod expiry;
mod failover;
mod format_versions;
mod log;
mod next_voters;
pub(crate) mod revocations;
mod round_trips;
mod stalled_state;
pub(crate) mod users;
pub(crate) mod validation;
