//! Client sockets.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `bind_policy` | which addresses the server may listen on |
//! | `socket` | a socket that is bound before it listens |
//! | [`stream`] | a plaintext or TLS connection |
//! | `handshake` | the TLS handshake |
//! | `backlog` | the pace of new connections, and refusals for clients that have left |
//! | `reserve` | places for connections beyond the limit |
//! | `listen` | the connection limit and `accept` errors |
//! | [`timeouts`] | timeouts for slow HTTP clients |

pub(crate) mod backlog;
pub(crate) mod bind_policy;
pub(crate) mod handshake;
pub(crate) mod listen;
pub(crate) mod reserve;
pub(crate) mod socket;
pub mod stream;
pub mod timeouts;
