//! Client sockets.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`stream`] | a plaintext or TLS connection |
//! | `handshake` | the TLS handshake |
//! | `listen` | the connection limit and `accept` errors |

pub(crate) mod handshake;
pub(crate) mod listen;
pub mod stream;
