//! Users, tokens and certificates.

mod revocations;
mod rotation;
mod tls;
mod users;
