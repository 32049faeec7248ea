//! A socket that is bound to its address before it starts listening.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections waiting to be accepted.
pub(super) const BACKLOG: u32 = 4_096;

/// A bound socket, which may or may not be listening yet.
#[derive(Debug)]
pub(crate) enum Socket {
    /// Bound only: connections are refused.
    Bound(TcpSocket),
    /// Listening: connections queue until they are accepted.
    Listening(TcpListener),
}

impl Socket {
    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Bound(socket) => socket.local_addr(),
            Self::Listening(listener) => listener.local_addr(),
        }
    }

    /// Starts listening, if the socket is not listening yet.
    pub(crate) fn listen(self) -> io::Result<TcpListener> {
        match self {
            Self::Bound(socket) => socket.listen(BACKLOG),
            Self::Listening(listener) => Ok(listener),
        }
    }
}
