//! The HTTP client below `object_store`: connection pooling, TLS with `rustls`, and timeouts.

use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use http::header::USER_AGENT;
use http::uri::Scheme;
use http::{HeaderValue, Uri};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector as Tcp;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower_service::Service;

use super::connection::TimeoutStream;

/// Connection timeouts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Time to connect, including the TLS handshake.
    pub(super) connect: Duration,
    /// Time without a byte sent or received.
    pub(super) idle: Duration,
}

/// Idle connections are closed after this time, before the server closes them.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// A transport error with its chain of causes.
#[derive(Debug)]
pub(super) struct TransportError {
    text: String,
    /// The server's certificate is not trusted, or the server does not use TLS.
    pub(super) is_trust: bool,
}

impl fmt::Display for TransportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl StdError for TransportError {}

impl TransportError {
    fn of(error: &(dyn StdError + 'static), is_connect: bool) -> Self {
        let (mut text, mut is_trust) = (String::new(), false);
        let mut next = Some(error);
        while let Some(error) = next {
            let part = error.to_string();
            // Many errors already include the text of their cause.
            if !text.ends_with(&part) {
                text.push_str(if text.is_empty() { "" } else { ": " });
                text.push_str(&part);
            }
            let inner = error.downcast_ref().and_then(io::Error::get_ref);
            is_trust |= error.is::<rustls::Error>()
                || inner.is_some_and(|inner| inner.is::<rustls::Error>());
            next = error.source();
        }
        Self {
            text,
            is_trust: is_trust && is_connect,
        }
    }

    /// Marks the failure as retryable, which is safe for all our requests (see [`Attempts`]). TLS trust failures are
    /// permanent.
    fn into_http(self) -> HttpError {
        let kind = match self.is_trust {
            true => HttpErrorKind::Unknown,
            false => HttpErrorKind::Request,
        };
        HttpError::new(kind, self)
    }
}

/// Counts how often a request was sent. Attached to requests whose retry may get a different response.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts(Arc<AtomicU32>);

impl Attempts {
    /// Number of attempts so far.
    pub(super) fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

type Stream = TimeoutStream<Either<TcpStream, Box<TlsStream<TcpStream>>>>;
type Connecting<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

/// Opens TCP and TLS connections.
#[derive(Clone, Debug)]
struct Dialer {
    tcp: Tcp,
    tls: Arc<ClientConfig>,
    timeouts: Timeouts,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Connecting<Self::Response, Self::Error>;

    fn poll_ready(
        &mut self,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(cx).map_err(io::Error::other)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connecting, tls) = (self.tcp.call(uri.clone()), self.tls.clone());
        let Timeouts { connect, idle } = self.timeouts;
        let connecting = async move {
            let stream = connecting.await.map_err(io::Error::other)?.into_inner();
            let stream = match uri.scheme() == Some(&Scheme::HTTPS) {
                false => Either::Left(stream),
                true => Either::Right(encrypt(tls, &uri, stream).await?),
            };
            Ok(TokioIo::new(TimeoutStream::new(stream, idle)))
        };
        Box::pin(async move {
            timeout(connect, connecting).await.unwrap_or_else(|_| {
                let detail = format!("no connection after {} s", connect.as_secs_f32());
                Err(io::Error::new(io::ErrorKind::TimedOut, detail))
            })
        })
    }
}

async fn encrypt(
    config: Arc<ClientConfig>,
    uri: &Uri,
    stream: TcpStream,
) -> io::Result<Box<TlsStream<TcpStream>>> {
    let host = uri.host().unwrap_or_default();
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    Ok(Box::new(stream))
}

/// Creates HTTP clients for `object_store` that share one connection pool.
#[derive(Clone, Debug)]
pub(super) struct Connector(Client<Dialer, HttpRequestBody>);

impl Connector {
    pub(super) fn new(tls: Arc<ClientConfig>, timeouts: Timeouts) -> Self {
        let mut tcp = Tcp::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // The timeout is divided among a host's addresses, so an unresponsive one leaves time for the others.
        tcp.set_connect_timeout(Some(timeouts.connect));
        let dialer = Dialer { tcp, tls, timeouts };
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .build(dialer);
        Self(client)
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allowed = options.get_config_value(&ClientConfigKey::AllowHttp);
        Ok(HttpClient::new(Exchange {
            client: self.0.clone(),
            is_http_allowed: allowed.as_deref() == Some("true"),
        }))
    }
}

/// Sends requests.
#[derive(Debug)]
struct Exchange {
    client: Client<Dialer, HttpRequestBody>,
    /// Whether requests without TLS are allowed.
    is_http_allowed: bool,
}

#[async_trait]
impl HttpService for Exchange {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.uri().scheme() != Some(&Scheme::HTTPS) && !self.is_http_allowed {
            let text = "only https:// is allowed here".to_owned();
            let failure = TransportError {
                text,
                is_trust: true,
            };
            return Err(failure.into_http());
        }
        if let Some(Attempts(count)) = request.extensions().get() {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let headers = request.headers_mut();
        headers
            .entry(USER_AGENT)
            .or_insert(HeaderValue::from_static("firn"));
        let response = self.client.request(request).await;
        let response =
            response.map_err(|error| TransportError::of(&error, error.is_connect()).into_http())?;
        let body = |body: hyper::body::Incoming| {
            HttpResponseBody::new(
                body.map_err(|error| TransportError::of(&error, false).into_http()),
            )
        };
        Ok(response.map(body))
    }
}
