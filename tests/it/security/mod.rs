//! Users, tokens and certificates.

mod rotation;
mod tls;
mod users;
