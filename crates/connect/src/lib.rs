//! Outgoing connections for `firn-client`, `firn-backup` and `firn-import`. This crate is not a stable API.
//!
//! [`Connector`] opens TCP and TLS connections for hyper's connection pool. [`tls`] builds its TLS configuration.
//! [`blocking`] has connections without an async runtime.
#![deny(missing_docs)]

pub mod blocking;
mod stream;
pub mod tls;
mod verify;

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::uri::Scheme;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower_service::Service;

pub use crate::stream::Stream;

/// Connection timeouts. A caller that limits the time of each request can leave the optional ones out.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Time to open the TCP connection. It is divided among a host's addresses, so an unresponsive address leaves
    /// time for the others.
    pub connect: Duration,
    /// Time for the TLS handshake.
    pub handshake: Option<Duration>,
    /// Time without a byte sent or received.
    pub idle: Option<Duration>,
}

/// An HTTP proxy.
#[derive(Clone, Debug)]
pub struct Proxy {
    /// The proxy's `http://` address.
    pub address: Uri,
    /// The value of `Proxy-Authorization`. The connector sends it for `https` only; add it to `http` requests.
    pub authorization: Option<HeaderValue>,
}

/// Chooses proxies.
pub trait ProxyRules: std::fmt::Debug + Send + Sync {
    /// The proxy for requests to `target`, or `None` for a direct connection.
    fn proxy_for(&self, target: &Uri) -> Option<Proxy>;
}

/// Opens a [`Stream`] to the host of a URI, with TLS if the scheme is `https`.
#[derive(Clone, Debug)]
pub struct Connector {
    tcp: HttpConnector,
    tls: Option<Arc<ClientConfig>>,
    timeouts: Timeouts,
    proxies: Option<Arc<dyn ProxyRules>>,
}

impl Connector {
    /// Creates a connector. Without `tls`, connecting to an `https` URI fails.
    pub fn new(tls: Option<Arc<ClientConfig>>, timeouts: Timeouts) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(timeouts.connect));
        Self {
            tcp,
            tls,
            timeouts,
            proxies: None,
        }
    }

    /// Opens one connection, for a caller that has a pool of its own.
    pub fn open(mut self, target: Uri) -> <Self as Service<Uri>>::Future {
        self.call(target)
    }

    /// Connects through the proxies that `rules` choose.
    #[must_use]
    pub fn with_proxies(self, rules: Arc<dyn ProxyRules>) -> Self {
        Self {
            proxies: Some(rules),
            ..self
        }
    }
}

/// Opens a TCP connection that leads to `target`: directly, through a `CONNECT` tunnel for `https`, or to a proxy that
/// forwards `http` requests.
async fn connect(
    mut tcp: HttpConnector,
    target: Uri,
    proxy: Option<Proxy>,
    limit: Duration,
) -> Result<TcpStream, Box<dyn Error + Send + Sync>> {
    let Some(Proxy {
        address,
        authorization,
    }) = proxy
    else {
        return Ok(tcp.call(target).await?.into_inner());
    };
    let failed = |error: &(dyn Error + 'static)| {
        let cause = error
            .source()
            .map(|cause| format!(": {cause}"))
            .unwrap_or_default();
        format!("the proxy {address}: {error}{cause}")
    };
    if target.scheme() != Some(&Scheme::HTTPS) {
        return Ok(tcp
            .call(address.clone())
            .await
            .map_err(|error| failed(&error))?
            .into_inner());
    }
    let mut tunnel = Tunnel::new(address.clone(), tcp);
    if let Some(authorization) = authorization {
        tunnel = tunnel.with_auth(authorization);
    }
    let opened = timeout(limit * 2, tunnel.call(target)).await;
    let opened = opened.map_err(|_| failed(&timed_out("no tunnel within", limit * 2)))?;
    Ok(opened.map_err(|error| failed(&error))?.into_inner())
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream<Either<TcpStream, Box<TlsStream<TcpStream>>>>>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let proxy = self
            .proxies
            .as_ref()
            .and_then(|rules| rules.proxy_for(&uri));
        let is_forwarded = proxy.is_some() && uri.scheme() != Some(&Scheme::HTTPS);
        let connecting = connect(self.tcp.clone(), uri.clone(), proxy, self.timeouts.connect);
        let (config, timeouts) = (self.tls.clone(), self.timeouts);
        Box::pin(async move {
            let tcp = connecting.await?;
            let stream = if uri.scheme() == Some(&Scheme::HTTPS) {
                let config = config.ok_or("https:// requires a TLS configuration")?;
                let handshake = tls::handshake(config, &uri, tcp);
                Either::Right(match timeouts.handshake {
                    None => handshake.await?,
                    Some(limit) => timeout(limit, handshake)
                        .await
                        .map_err(|_| timed_out("no TLS handshake within", limit))??,
                })
            } else {
                Either::Left(tcp)
            };
            let mut stream = Stream::new(stream, timeouts.idle);
            stream.is_forwarded = is_forwarded;
            Ok(TokioIo::new(stream))
        })
    }
}

fn timed_out(operation: &str, limit: Duration) -> io::Error {
    let detail = format!("{operation} {} s", limit.as_secs_f32());
    io::Error::new(io::ErrorKind::TimedOut, detail)
}
