//! Client sockets.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `bind_policy` | which addresses the server may listen on |
//! | `socket` | a socket that is bound before it listens |
//! | [`stream`] | a plaintext or TLS connection |
//! | `handshake` | the TLS handshake |
//! | `listen` | the connection limit and `accept` errors |
//! | [`timeouts`] | timeouts for slow HTTP clients |
//! | `reserved_bytes` | output that counts against the memory budget |
//! | `input_buffer` | input buffering for clients that pipeline requests without reading replies |

pub(crate) mod bind_policy;
pub(crate) mod handshake;
pub(crate) mod input_buffer;
pub(crate) mod listen;
pub(crate) mod reserved_bytes;
pub(crate) mod socket;
pub mod stream;
pub mod timeouts;
