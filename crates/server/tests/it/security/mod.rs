//! Users, permissions, TLS and the sandbox of scripts.

mod access;
mod advisories;
mod login;
mod permissions;
mod sandbox;
pub(crate) mod tls;
