//! A socket that is bound to its address before it starts listening.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 4_096;

/// A bound socket, which may or may not be listening yet.
#[derive(Debug)]
pub(crate) enum Bound {
    /// Bound only: connections are refused.
    Silent(TcpSocket),
    /// Listening: connections queue until they are accepted.
    Listens(TcpListener),
}

impl Bound {
    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Silent(socket) => socket.local_addr(),
            Self::Listens(listener) => listener.local_addr(),
        }
    }

    /// Starts listening, if the socket is not listening yet.
    pub(crate) fn listen(self) -> io::Result<TcpListener> {
        match self {
            Self::Silent(socket) => socket.listen(BACKLOG),
            Self::Listens(listener) => Ok(listener),
        }
    }
}
