//! Non-blocking connections on loopback, with or without TLS.
#![allow(unsafe_code, reason = "socket2 lacks IP_BIND_ADDRESS_NO_PORT")]

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use socket2::{Domain, Socket, Type};

use super::tls::HOST;
use crate::Result;

/// The ports of one address would run out, because a closed connection keeps its port for a while.
const SOURCE_ADDRESSES: usize = 64;
const FIRST_SOURCE: u8 = 2;

pub(super) trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

/// Lets `connect` choose the port. A port that `bind` chooses is lost to the machine's other outgoing connections.
#[cfg(target_os = "linux")]
fn defer_port(socket: &Socket) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;

    let enabled: libc::c_int = 1;
    // SAFETY: the descriptor is open, and the pointer and the length are those of `enabled`.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_BIND_ADDRESS_NO_PORT,
            (&raw const enabled).cast(),
            size_of_val(&enabled) as libc::socklen_t,
        )
    };
    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

impl Target {
    /// Begins to connect. `None` if this process has too many open files.
    pub(super) fn connect(
        &self,
        registry: &Registry,
        token: Token,
    ) -> Result<Option<Box<dyn Stream>>> {
        let socket = match Socket::new(Domain::IPV4, Type::STREAM, None) {
            Err(error) if error.raw_os_error() == Some(libc::EMFILE) => return Ok(None),
            socket => socket?,
        };
        socket.set_nonblocking(true)?;
        socket.set_tcp_nodelay(true)?;
        #[cfg(target_os = "linux")]
        defer_port(&socket)?;
        let source = FIRST_SOURCE + (token.0 % SOURCE_ADDRESSES) as u8;
        socket.bind(&SocketAddr::from(([127, 0, 0, source], 0)).into())?;
        if let Err(error) = socket.connect(&self.address.into())
            && error.raw_os_error() != Some(libc::EINPROGRESS)
        {
            return Err(format!("cannot connect to {}: {error}", self.address).into());
        }
        let mut stream = TcpStream::from_std(socket.into());
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        let Some(config) = &self.tls else {
            return Ok(Some(Box::new(stream)));
        };
        let session = ClientConnection::new(Arc::clone(config), HOST.try_into()?)?;
        Ok(Some(Box::new(StreamOwned::new(session, stream))))
    }
}
