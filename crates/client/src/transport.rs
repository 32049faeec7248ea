//! Sends HTTP requests with a timeout, and retries them where that is safe.

mod direct;

use std::error::Error as _;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::Problem;
use firn_api::text::base64_encode;
use firn_connect::{Connector, Timeouts};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER, SERVER};
use http::{Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::rt::{TokioExecutor, TokioTimer};

use crate::error::{Error, ErrorKind, Result};
use crate::routes::{RouteKey, Routes};
use crate::tls::{Pem, tls_failure};
use crate::transport::direct::Direct;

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

/// The connection pool for one server, with timeout and retry settings.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    pool: HttpPool,
    /// `None` if all requests go to `base`.
    direct: Option<Arc<Direct>>,
    /// `http://host:port` or `https://host:port`
    base: String,
    deadline: Duration,
    retries: u32,
    repeat_writes: bool,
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
            route: None,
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

/// A `no_leader` error that took at least this long is not retried.
const NO_LEADER_RETRY_LIMIT: Duration = Duration::from_secs(5);
/// Initial backoff if the server suggests no delay. Doubles after each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// The timeout for connecting to a node of a sharded store, and for the TLS handshake with it.
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

impl Transport {
    pub(crate) fn new(
        base: &str,
        pem: &Pem,
        deadline: Duration,
        retries: u32,
        repeat_writes: bool,
        credentials: Option<Credentials>,
        routes_directly: bool,
    ) -> Result<Self> {
        let uri = address(base)?;
        let (scheme, authority) = match (uri.scheme_str(), uri.authority()) {
            (Some(scheme @ ("http" | "https")), Some(authority)) => (scheme, authority),
            _ => {
                let detail = format!(
                    "{base:?} is not an address: use host:port, http://host:port or \
                     https://host:port"
                );
                return Err(Error::new(ErrorKind::Usage, detail));
            }
        };
        let tls = match scheme {
            "https" => Some(pem.config()?),
            _ if pem.identity.is_some() => {
                let detail = format!("{base}: a client certificate requires https://");
                return Err(Error::new(ErrorKind::Usage, detail));
            }
            _ => None,
        };
        // `call` applies the deadline to the handshake and to an idle connection.
        let timeouts = Timeouts {
            connect: deadline,
            handshake: None,
            idle: None,
        };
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
        // Only `call_with_retries` knows which requests are safe to retry.
        pools.retry_canceled_requests(false);
        Ok(Self {
            pool: pools.build(Connector::new(tls, timeouts)),
            direct,
            base: format!("{scheme}://{authority}"),
            deadline,
            retries,
            repeat_writes,
            authorization: credentials.map(Credentials::header).transpose()?,
        })
    }

    /// Builds the timeout error.
    fn timeout_error(&self) -> Error {
        let (base, time) = (&self.base, self.deadline.as_secs_f64());
        Error::new(
            ErrorKind::Deadline,
            format!("no response from {base} within {time} s"),
        )
    }

    pub(crate) fn with_deadline(&self, deadline: Duration) -> Self {
        Self {
            deadline,
            ..self.clone()
        }
    }

    pub(crate) async fn call(&self, call: ApiRequest) -> Result<ApiResponse> {
        match tokio::time::timeout(self.deadline, self.call_with_retries(&call)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(self.timeout_error()),
        }
    }

    async fn call_with_retries(&self, call: &ApiRequest) -> Result<ApiResponse> {
        let mut pause = INITIAL_BACKOFF;
        // The error of an earlier attempt whose write may have been applied.
        let mut in_doubt: Option<Error> = None;
        for retries_left in (0..=self.retries).rev() {
            let started_at = tokio::time::Instant::now();
            let failed = match self.call_once(call).await {
                Ok(answer) => return Ok(answer),
                Err(failed) => failed,
            };
            let retries_left = useful_retries(retries_left, &failed, started_at);
            let is_in_doubt = !call.idempotent && failed.is_outcome_unknown();
            let in_doubt_error = is_in_doubt.then(|| failed.error.clone());
            if let Err(error) = self.back_off(call, failed, retries_left, &mut pause).await {
                // A rejection of this attempt does not prove that earlier attempts were not applied.
                return Err(match in_doubt {
                    Some(in_doubt_error) if !is_in_doubt => Error {
                        detail: format!("{}; the retry failed: {error}", in_doubt_error.detail),
                        ..in_doubt_error
                    },
                    _ => error,
                });
            }
            in_doubt = in_doubt_error.or(in_doubt);
        }
        // Unreachable: the last iteration always returns.
        Err(Error::new(ErrorKind::Usage, "no attempt was allowed"))
    }

    /// Calls [`Transport::open`], with retries where they are safe.
    pub(crate) async fn open_with_retries(&self, call: &ApiRequest) -> Result<Incoming> {
        let mut pause = INITIAL_BACKOFF;
        for retries_left in (0..=self.retries).rev() {
            let started_at = tokio::time::Instant::now();
            let failed = match self.open(call).await {
                Ok(body) => return Ok(body),
                Err(failed) => failed,
            };
            let retries_left = useful_retries(retries_left, &failed, started_at);
            self.back_off(call, failed, retries_left, &mut pause)
                .await?;
        }
        // Unreachable: the last iteration always returns.
        Err(Error::new(ErrorKind::Usage, "no attempt was allowed"))
    }

    /// Idle timeout of a streaming response.
    pub(crate) fn idle_timeout(&self) -> Duration {
        self.deadline
    }

    /// Sleeps for the backoff before a retry. Returns the attempt's error if the call is not retryable or
    /// `retries_left` is 0.
    async fn back_off(
        &self,
        call: &ApiRequest,
        failed: AttemptError,
        retries_left: u32,
        pause: &mut Duration,
    ) -> Result<()> {
        let (should_retry, wait) = match &failed.error.kind {
            ErrorKind::Unreachable => (true, *pause),
            ErrorKind::Unknown => {
                let should_retry =
                    call.idempotent || call.unconditional_write && self.repeat_writes;
                (should_retry, failed.retry_after.unwrap_or(*pause))
            }
            ErrorKind::Api(_) if failed.error.code() == Some(Code::OutcomeUnknown) => {
                let should_retry =
                    call.idempotent || call.unconditional_write && self.repeat_writes;
                (should_retry, *pause)
            }
            // A server error with a retry delay means that nothing was written, so writes can be retried too. A
            // poisoned log is permanent. A proxy's error has no code and gives no such guarantee.
            ErrorKind::Api(_) if failed.error.code() != Some(Code::LogPoisoned) => {
                let is_safe = call.idempotent || failed.error.code().is_some();
                let should_retry = is_safe && failed.retry_after.is_some();
                (should_retry, failed.retry_after.unwrap_or(*pause))
            }
            _ => (false, *pause),
        };
        if !should_retry || retries_left == 0 {
            return Err(failed.error);
        }
        tokio::time::sleep(with_jitter(wait)).await;
        *pause = (*pause * 2).min(Duration::from_secs(2));
        Ok(())
    }

    /// Opens a streaming response. Returns when the headers arrive or the timeout expires. Does not retry.
    pub(crate) async fn open(
        &self,
        call: &ApiRequest,
    ) -> std::result::Result<Incoming, AttemptError> {
        match tokio::time::timeout(self.deadline, self.send(call)).await {
            Ok(outcome) => outcome.map(Response::into_body),
            Err(_) => Err(self.timeout_error().into()),
        }
    }

    async fn call_once(&self, call: &ApiRequest) -> std::result::Result<ApiResponse, AttemptError> {
        let (parts, body) = self.send(call).await?.into_parts();
        Ok(ApiResponse {
            status: parts.status,
            headers: parts.headers,
            body: read(body).await?,
        })
    }
}

/// How many of the retries that are `left` may help after a failed attempt. None does if the server has already waited
/// for a leader.
fn useful_retries(left: u32, failed: &AttemptError, started_at: tokio::time::Instant) -> u32 {
    let has_waited = started_at.elapsed() >= NO_LEADER_RETRY_LIMIT;
    if has_waited && failed.error.code() == Some(Code::NoLeader) {
        0
    } else {
        left
    }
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
    pool.request(request).await.map_err(|e| {
        if let Some(detail) = tls_failure(&e, e.is_connect()) {
            return AttemptError::from(Error::new(ErrorKind::Tls, detail));
        }
        let detail = match e.source().filter(|_| e.is_connect()) {
            Some(cause) => format!("{base}: {}", chain(cause)),
            None => format!("{base}: {}", chain(&e)),
        };
        let hyper_error = e.source().and_then(|e| e.downcast_ref::<hyper::Error>());
        AttemptError::from(if e.is_connect() {
            Error::new(ErrorKind::Unreachable, detail)
        } else if hyper_error.is_some_and(hyper::Error::is_parse) {
            let detail = format!("the port may belong to another protocol: {detail}");
            Error::new(ErrorKind::Protocol, detail)
        } else {
            Error::new(ErrorKind::Unknown, detail)
        })
    })
}

/// Turns a response with an error status into an error.
async fn check(reply: Response<Incoming>) -> std::result::Result<Response<Incoming>, AttemptError> {
    if reply.status().is_success() || reply.status() == StatusCode::NOT_MODIFIED {
        return Ok(reply);
    }
    let (parts, body) = reply.into_parts();
    Err(failure(&parts, &read(body).await?))
}

/// Parses a server address. Rejects credentials, paths and queries instead of silently ignoring them.
fn address(base: &str) -> Result<Uri> {
    let wrong = |detail: String| Error::new(ErrorKind::Usage, detail);
    // Do not echo the address in the error: it may contain a password.
    if base.contains('@') {
        let detail = "the server address cannot contain credentials: use Builder::user, or --user and \
             --password-file";
        return Err(wrong(detail.into()));
    }
    // A bare port number would be parsed as a 32-bit IPv4 address.
    if !base.is_empty() && base.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(wrong(format!(
            "{base:?} has no host: for a local server, use 127.0.0.1:{base}"
        )));
    }
    let with_scheme = if base.contains("://") {
        base.to_owned()
    } else {
        format!("http://{base}")
    };
    let uri: Uri = with_scheme
        .parse()
        .map_err(|error| wrong(format!("{base:?} is not an address: {error}")))?;
    match uri.path_and_query() {
        Some(rest) if rest.as_str() != "/" => Err(wrong(format!(
            "{base:?} must contain only scheme, host and port: a path prefix is not supported, \
             even behind a proxy"
        ))),
        _ => Ok(uri),
    }
}

/// Adds up to 50% random jitter to `time`, so that clients rejected together do not retry together.
pub(crate) fn with_jitter(time: Duration) -> Duration {
    let random = RandomState::new().build_hasher().finish();
    time + time.mul_f64((random >> 32) as f64 / f64::from(u32::MAX) / 2.0)
}

async fn read(body: Incoming) -> std::result::Result<Bytes, AttemptError> {
    let read = body.collect().await;
    Ok(read
        .map_err(|e| AttemptError::from(Error::new(ErrorKind::Unknown, chain(&e))))?
        .to_bytes())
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
