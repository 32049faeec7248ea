//! Clusters of processes: faults, and changes of their members.

mod address_changes;
mod bootstrap;
pub(crate) mod failover;
mod identity;
mod member_health;
mod rejoin;
mod resize;
