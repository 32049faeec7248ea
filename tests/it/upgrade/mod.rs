//! The data, the backups and the nodes of earlier releases.

mod client;
mod format_version;
mod old_backups;
mod old_data;
pub(crate) mod releases;
