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
mod round_trips;
mod stalled_state;
mod users;
pub(crate) mod validation;
