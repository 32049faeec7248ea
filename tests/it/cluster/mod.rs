//! Clusters of processes: faults, and changes of their members.

mod address_changes;
mod bootstrap;
mod drills;
mod emulated;
pub(crate) mod failover;
mod identity;
mod lost_versions;
mod member_health;
mod rejoin;
// Only Linux has all of 127.0.0.0/8 on its loopback interface.
#[cfg(target_os = "linux")]
mod resize;
