//! Backups of a cluster.

mod disaster_recovery;
mod uploads;
