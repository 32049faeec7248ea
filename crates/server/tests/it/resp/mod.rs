//! The Redis protocol: connections, and the commands about the server.

mod against_redis;
mod handshakes;
mod info;
mod notifications;
mod programs;
mod protocol;
mod roles;
mod sentinel;
mod settings;
mod tracking;
