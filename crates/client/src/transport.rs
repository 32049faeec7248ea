//! Sends HTTP requests with a timeout, and retries them where that is safe.

mod addresses;
mod direct;
mod retry;

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::Problem;
use firn_api::text::base64_encode;
use firn_connect::{Connector, Timeouts};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER, SERVER};
use http::{Method, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::{Client as Pool, Error as PoolError};
use hyper_util::rt::{TokioExecutor, TokioTimer};

use crate::error::{Error, ErrorKind, Result};
use crate::routes::{RouteKey, Routes};
use crate::tls::{Pem, tls_failure};
use crate::transport::addresses::Addresses;
use crate::transport::direct::Direct;
use crate::transport::retry::KeySupport;
pub(crate) use crate::transport::retry::RetrySettings;

type HttpPool = Pool<Connector, Full<Bytes>>;

/// The value of the `Authorization` header. Omitted from `Debug` output.
#[derive(Clone)]
pub(crate) struct Credentials(String);

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    pub(crate) fn user(name: &str, password: &str) -> Self {
        let pair = format!("{name}:{password}");
        Self(format!("Basic {}", base64_encode(pair.as_bytes())))
    }

    pub(crate) fn token(token: &str) -> Self {
        Self(format!("Bearer {token}"))
    }

    fn header(self) -> Result<HeaderValue> {
        let header = HeaderValue::try_from(self.0);
        let mut header = header
            .map_err(|_| Error::new(ErrorKind::Usage, "the token contains invalid characters"))?;
        header.set_sensitive(true);
        Ok(header)
    }
}

/// The connection pool for one store, with timeout and retry settings.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    pool: HttpPool,
    /// `None` if all requests go to `addresses`.
    direct: Option<Arc<Direct>>,
    addresses: Arc<Addresses>,
    key_support: Arc<KeySupport>,
    pub(crate) settings: RetrySettings,
    authorization: Option<HeaderValue>,
}

/// An HTTP request.
#[derive(Clone, Debug)]
pub(crate) struct ApiRequest {
    pub(crate) method: Method,
    /// Path and query, encoded.
    pub(crate) target: String,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Bytes,
    /// The request is idempotent and always safe to retry.
    pub(crate) idempotent: bool,
    /// The request is an unconditional write: applying it twice is harmless unless another client writes in between.
    pub(crate) unconditional_write: bool,
    /// The request is a write whose route accepts an idempotency key.
    pub(crate) takes_idempotency_key: bool,
    /// The write goes without a key if the server finds its reply too large to store.
    pub(crate) may_have_large_reply: bool,
    /// Only the node that served the previous request can serve this one.
    pub(crate) stays_on_node: bool,
    /// In a sharded store, the owner of this key serves the request best.
    pub(crate) route: Option<RouteKey>,
}

impl ApiRequest {
    pub(crate) fn new(method: Method, target: String) -> Self {
        let is_idempotent = matches!(method, Method::GET | Method::HEAD);
        Self {
            method,
            target,
            headers: Vec::new(),
            body: Bytes::new(),
            idempotent: is_idempotent,
            unconditional_write: false,
            takes_idempotency_key: false,
            may_have_large_reply: false,
            stays_on_node: false,
            route: None,
        }
    }

    /// A write of data, which the server applies once for each idempotency key.
    pub(crate) fn write(method: Method, target: String) -> Self {
        Self {
            takes_idempotency_key: true,
            ..Self::new(method, target)
        }
    }
}

/// A successful response.
#[derive(Debug)]
pub(crate) struct ApiResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// Where one attempt of a request goes, and how long it waits.
#[derive(Clone, Copy, Debug)]
struct AttemptPlan {
    /// The index of the given address.
    address: usize,
    /// How long that address may be silent. With `None`, only the call's deadline applies.
    silence_limit: Option<Duration>,
    /// Whether another attempt follows if this one gets no response.
    may_be_repeated: bool,
}

/// The timeout for connecting to one of several given addresses, and for the TLS handshake with it.
const FAILOVER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for connecting to a node of a sharded store, and for the TLS handshake with it.
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

impl Transport {
    pub(crate) fn new(
        list: &str,
        pem: &Pem,
        settings: RetrySettings,
        credentials: Option<Credentials>,
        routes_directly: bool,
    ) -> Result<Self> {
        let addresses = Addresses::parse(list)?;
        let tls = if addresses.use_tls() {
            Some(pem.config()?)
        } else if pem.identity.is_some() {
            let detail = format!("{list}: a client certificate requires https://");
            return Err(Error::new(ErrorKind::Usage, detail));
        } else {
            None
        };
        let deadline = settings.deadline;
        // `call` applies the deadline to the handshake and to an idle connection.
        let mut timeouts = Timeouts {
            connect: deadline,
            handshake: None,
            idle: None,
        };
        if addresses.count() > 1 {
            timeouts.connect = FAILOVER_CONNECT_TIMEOUT.min(deadline / 4);
            timeouts.handshake = Some(timeouts.connect);
        }
        let mut pools = Pool::builder(TokioExecutor::new());
        pools
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(Duration::from_secs(60));
        let direct = routes_directly.then(|| {
            // Leave time for the given address.
            let limit = DIRECT_CONNECT_TIMEOUT.min(deadline / 4);
            let timeouts = Timeouts {
                connect: limit,
                handshake: Some(limit),
                idle: None,
            };
            // This pool connects again if an idle connection closes before any of the request is written. So a node
            // that has stopped counts as unreachable.
            Arc::new(Direct {
                pool: pools.build(Connector::new(tls.clone(), timeouts)),
                scheme: if tls.is_some() { "https" } else { "http" },
                routes: Routes::default(),
            })
        });
        // Only the module `retry` knows which requests are safe to retry.
        pools.retry_canceled_requests(false);
        Ok(Self {
            pool: pools.build(Connector::new(tls, timeouts)),
            direct,
            addresses: Arc::new(addresses),
            key_support: Arc::default(),
            settings,
            authorization: credentials.map(Credentials::header).transpose()?,
        })
    }

    /// The number of given addresses.
    pub(crate) fn address_count(&self) -> usize {
        self.addresses.count()
    }

    /// The index of the given address that new calls use first.
    pub(crate) fn current_address(&self) -> usize {
        self.addresses.current()
    }

    /// Records that an address has failed, and returns the one to use next.
    pub(crate) fn leave_address(&self, address: usize) -> usize {
        self.addresses.leave(address)
    }
}

fn timeout_error(base: &str, waited: Duration) -> Error {
    let detail = format!("no response from {base} within {} s", waited.as_secs_f64());
    Error::new(ErrorKind::Deadline, detail)
}

/// Sends `call` to `base`, with the headers that `request` has already.
async fn send(
    pool: &HttpPool,
    base: &str,
    request: http::request::Builder,
    call: &ApiRequest,
) -> std::result::Result<Response<Incoming>, AttemptError> {
    let mut request = request
        .method(call.method.clone())
        .uri(format!("{base}{}", call.target));
    for (name, value) in &call.headers {
        request = request.header(*name, value);
    }
    let request = request
        .body(Full::new(call.body.clone()))
        .map_err(|e| AttemptError::from(Error::new(ErrorKind::Usage, e)))?;
    let sent = pool.request(request).await;
    sent.map_err(|error| connection_error(base, &error).into())
}

/// Converts the failure of a connection. The outcome is unknown only if the connection has taken the request.
fn connection_error(base: &str, error: &PoolError) -> Error {
    if let Some(detail) = tls_failure(error, error.is_connect()) {
        return Error::new(ErrorKind::Tls, detail);
    }
    let detail = match error.source().filter(|_| error.is_connect()) {
        Some(cause) => format!("{base}: {}", chain(cause)),
        None => format!("{base}: {}", chain(error)),
    };
    let cause = error.source().and_then(|it| it.downcast_ref());
    if cause.is_some_and(hyper::Error::is_parse) {
        let detail = format!("the port may belong to another protocol: {detail}");
        return Error::new(ErrorKind::Protocol, detail);
    }
    let had_connection = error.connect_info().is_some();
    // hyper cancels only a request that it has not begun to write.
    if !had_connection || cause.is_some_and(hyper::Error::is_canceled) {
        return Error::new(ErrorKind::Unreachable, detail);
    }
    Error::new(ErrorKind::Unknown, detail)
}

/// Turns a response with an error status into an error.
async fn check(reply: Response<Incoming>) -> std::result::Result<Response<Incoming>, AttemptError> {
    if reply.status().is_success() || reply.status() == StatusCode::NOT_MODIFIED {
        return Ok(reply);
    }
    let (parts, body) = reply.into_parts();
    Err(failure(&parts, &read(body).await?))
}

async fn read(body: Incoming) -> std::result::Result<Bytes, AttemptError> {
    let read = body.collect().await;
    Ok(read
        .map_err(|e| AttemptError::from(Error::new(ErrorKind::Unknown, chain(&e))))?
        .to_bytes())
}

/// Like [`read`], but fails if no data arrives for `silence_limit`.
async fn read_unless_silent(
    mut body: Incoming,
    silence_limit: Duration,
) -> std::result::Result<Bytes, AttemptError> {
    let mut bytes = Vec::new();
    loop {
        let Ok(frame) = tokio::time::timeout(silence_limit, body.frame()).await else {
            return Err(Error::new(ErrorKind::Deadline, "the response stopped midway").into());
        };
        let Some(frame) = frame else {
            return Ok(bytes.into());
        };
        let frame = frame.map_err(|e| Error::new(ErrorKind::Unknown, chain(&e)))?;
        if let Some(data) = frame.data_ref() {
            bytes.extend_from_slice(data);
        }
    }
}

/// Converts an error response into a failed attempt.
fn failure(parts: &http::response::Parts, body: &[u8]) -> AttemptError {
    let retry_after = parts
        .headers
        .get(RETRY_AFTER)
        .and_then(|v| v.to_str().ok()?.parse().ok());
    let mut retry_after = retry_after.map(Duration::from_secs);
    let error = match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => {
            // More precise than `Retry-After`, which has whole seconds.
            retry_after = problem
                .retry_after_ms
                .map(Duration::from_millis)
                .or(retry_after);
            Error::api(problem)
        }
        Err(_) => non_problem_error(parts, body),
    };
    AttemptError { error, retry_after }
}

/// A failed attempt.
pub(crate) struct AttemptError {
    pub(crate) error: Error,
    /// Retry delay suggested by the server.
    pub(crate) retry_after: Option<Duration>,
}

impl AttemptError {
    /// Returns whether a write may have been applied despite the error.
    fn is_outcome_unknown(&self) -> bool {
        match self.error.kind {
            ErrorKind::Unknown | ErrorKind::Deadline | ErrorKind::Protocol => true,
            ErrorKind::Api(_) => matches!(
                self.error.code(),
                Some(Code::OutcomeUnknown | Code::DeadlineExceeded)
            ),
            _ => false,
        }
    }
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self {
            error,
            retry_after: None,
        }
    }
}

/// Converts an error response without a problem document, from a proxy or the server's HTTP parser.
fn non_problem_error(parts: &http::response::Parts, body: &[u8]) -> Error {
    let status = parts.status;
    let header = |name| {
        parts
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    let mut detail = status.to_string();
    if let Some(name) = header(SERVER) {
        detail.push_str(&format!(" (server: {name})"));
    }
    // An HTML error page only repeats the status.
    let is_page = header(CONTENT_TYPE).is_some_and(|kind| kind.starts_with("text/html"));
    let text = String::from_utf8_lossy(&body[..body.len().min(200)]);
    if !is_page && !text.trim().is_empty() {
        detail.push_str(&format!(": {}", text.trim()));
    }
    match status {
        // The proxy lost or could not reach the server. As with a broken connection, the outcome is unknown.
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
            Error::new(ErrorKind::Unknown, detail)
        }
        _ => Error::api(Problem {
            status: status.as_u16(),
            detail,
            ..Problem::default()
        }),
    }
}

/// Formats an error and its causes on one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(&format!(": {error}"));
        cause = error.source();
    }
    text
}
