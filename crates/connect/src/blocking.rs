//! Blocking TCP and TLS connections, for protocols other than HTTP.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::tls;
use crate::verify::Accepted;

/// What proves a server's identity. Certificates are in PEM.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// A certificate from one of these CAs, or else from one of the system's.
    Authorities(Option<&'a [u8]>),
    /// One of these certificates.
    Pinned(&'a [u8]),
}

/// The client's TLS settings.
#[derive(Clone, Debug)]
pub struct Tls {
    config: Arc<ClientConfig>,
    host: String,
    name: ServerName<'static>,
}

impl Tls {
    /// Creates the TLS settings for connecting to `host`, whose certificate must be for `name`. If the same settings
    /// are used for another host, its certificate may be for `name` or for that host. `identity` is a client
    /// certificate and its key, in PEM.
    ///
    /// # Errors
    /// A message: the name, a certificate or the key is invalid.
    pub fn new(
        host: &str,
        name: &str,
        trust: Trust<'_>,
        identity: Option<(&[u8], &[u8])>,
    ) -> Result<Self, String> {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| "the name for TLS is neither a host name nor an IP address")?;
        let mut config = Arc::unwrap_or_clone(tls::config(RootCertStore::empty(), identity)?);
        config.alpn_protocols.clear();
        let provider = Arc::clone(config.crypto_provider());
        let accepted = match trust {
            Trust::Pinned(pem) => Accepted::Pinned(tls::certificates("pinned certificate", pem)?),
            Trust::Authorities(pem) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(match pem {
                    Some(pem) => tls::certificates("CA bundle", pem)?,
                    None => rustls_native_certs::load_native_certs().certs,
                });
                let usual = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
                let usual = usual.build().map_err(|_| "no CA certificate can be used")?;
                Accepted::Issued(usual, name.clone())
            }
        };
        accepted.install(&mut config);
        Ok(Self {
            config: Arc::new(config),
            host: host.to_owned(),
            name,
        })
    }
}

/// A connection.
#[derive(Debug)]
pub enum Socket {
    /// Without TLS.
    Plain(TcpStream),
    /// With TLS. The first read or write performs the handshake.
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Socket {
    /// Connects to the first address of `host` that answers. `timeout` also applies to each read and write.
    ///
    /// # Errors
    /// The host is unknown or unreachable.
    pub fn connect(
        host: &str,
        port: u16,
        tls: Option<&Tls>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let mut tcp = Err(io::Error::other("the host has no address"));
        for address in (host, port).to_socket_addrs()? {
            tcp = tcp.or_else(|_| TcpStream::connect_timeout(&address, timeout));
        }
        let tcp = tcp?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(timeout))?;
        tcp.set_write_timeout(Some(timeout))?;
        let Some(tls) = tls else {
            return Ok(Self::Plain(tcp));
        };
        let name = if host == tls.host {
            tls.name.clone()
        } else {
            ServerName::try_from(host.to_owned()).map_err(io::Error::other)?
        };
        let session = ClientConnection::new(Arc::clone(&tls.config), name);
        let session = session.map_err(io::Error::other)?;
        Ok(Self::Tls(Box::new(StreamOwned::new(session, tcp))))
    }

    /// The underlying TCP connection.
    pub fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(tcp) => tcp,
            Self::Tls(stream) => &stream.sock,
        }
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let outcome = match self {
                Self::Plain(tcp) => tcp.read(buffer),
                Self::Tls(stream) => stream.read(buffer),
            };
            // Linux interrupts a read with a timeout when its process is stopped and continued, as by Ctrl-Z and `fg`.
            match outcome {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                outcome => return outcome,
            }
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(tcp) => tcp.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(tcp) => tcp.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;

    /// Stops and continues the parent, once its thread `$1` sleeps. Then waits until that sleeps again.
    const INTERRUPT: &str = r#"
        status=/proc/$1/status
        wait_for_sleep() { until grep -q '^State:.S' "$status"; do sleep 0.01; done; }
        trap '' INT TERM HUP
        wait_for_sleep
        kill -STOP $PPID
        sleep 0.1
        kill -CONT $PPID
        wait_for_sleep"#;

    #[test]
    #[allow(
        clippy::disallowed_methods,
        reason = "needs a real thread and a real signal"
    )]
    fn a_read_goes_on_after_the_process_was_stopped() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut socket =
            Socket::connect("127.0.0.1", port, None, Duration::from_secs(600)).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let reading_thread = std::fs::read_link("/proc/thread-self").unwrap();
        let interrupting = std::thread::spawn(move || {
            let mut sh = Command::new("sh");
            sh.args(["-c", INTERRUPT, "sh"]).arg(reading_thread);
            assert!(sh.status().unwrap().success());
            server.write_all(b"x").unwrap();
        });
        let outcome = socket.read(&mut [0]);
        interrupting.join().unwrap();
        assert_eq!(outcome.unwrap(), 1);
    }
}
