//! Starting, stopping, monitoring and backing up a server.

mod admin;
mod backups;
mod lifecycle;
