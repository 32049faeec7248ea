//! Sends HTTP requests with a timeout, and retries them where that is safe.

mod addresses;
mod budget;
mod direct;
mod pool;
mod retry;
mod silence;
mod slots;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::Problem;
use firn_api::text::base64_encode;
use http::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderValue, RETRY_AFTER, SERVER};
use http::{Method, Response, StatusCode};
use http_body_util::Full;
use tokio::time::Instant;

use crate::error::{Error, ErrorKind, Result};
use crate::routes::{RouteKey, Routes};
use crate::tls::Pem;
use crate::transport::addresses::Addresses;
use crate::transport::budget::Budget;
use crate::transport::direct::Direct;
pub(crate) use crate::transport::pool::Body;
use crate::transport::pool::Pool;
use crate::transport::retry::KeySupport;
pub(crate) use crate::transport::retry::RetrySettings;
use crate::transport::silence::Prober;
pub(crate) use crate::transport::slots::Priority;
use crate::transport::slots::Slots;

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
    shared: Arc<Shared>,
    /// `None` if all requests go to the given addresses.
    direct: Option<Arc<Direct>>,
    pub(crate) settings: RetrySettings,
    /// The idempotency key that the caller has chosen.
    pub(crate) own_key: Option<Arc<str>>,
}

/// What the clones of a client have in common.
#[derive(Debug)]
struct Shared {
    addresses: Addresses,
    authorization: Option<HeaderValue>,
    pool: Pool,
    slots: Slots,
    prober: Prober,
    budget: Mutex<Budget>,
    key_support: KeySupport,
    /// Whether an address has ever responded. Until then, they may all be wrong.
    has_had_response: AtomicBool,
    /// When a call last got its result.
    answered_at: Mutex<Instant>,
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
    /// The request may be refused until other calls have freed their snapshots.
    pub(crate) opens_snapshot: bool,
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
            opens_snapshot: false,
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
    /// How long the call will wait for a response. A busy server refuses what it cannot answer in that time.
    time_left: Duration,
    /// How long nothing may be heard of the attempt.
    silence_limit: Duration,
    /// Whether an earlier attempt of the call was given up for that.
    follows_silence: bool,
    /// Whether another attempt follows if this one gets no response.
    may_be_repeated: bool,
}

impl AttemptPlan {
    /// The timeout for connecting, and for the TLS handshake. It ends before the silence limit, so that a write that
    /// was never sent is not in doubt.
    fn connect_limit(&self) -> Duration {
        self.silence_limit - self.silence_limit / 3
    }
}

impl Transport {
    pub(crate) fn new(
        list: &str,
        pem: &Pem,
        settings: RetrySettings,
        credentials: Option<Credentials>,
        routes_directly: bool,
        connections: usize,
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
        if connections == 0 {
            return Err(Error::new(
                ErrorKind::Usage,
                "connections must be at least 1",
            ));
        }
        let direct = routes_directly.then(|| {
            Arc::new(Direct {
                scheme: if tls.is_some() { "https" } else { "http" },
                routes: Routes::default(),
            })
        });
        let shared = Shared {
            addresses,
            authorization: credentials.map(Credentials::header).transpose()?,
            pool: Pool::new(tls),
            slots: Slots::new(connections),
            prober: Prober::new(),
            budget: Mutex::new(Budget::new(Instant::now())),
            key_support: KeySupport::default(),
            has_had_response: AtomicBool::default(),
            answered_at: Mutex::new(Instant::now()),
        };
        Ok(Self {
            shared: Arc::new(shared),
            direct,
            settings,
            own_key: None,
        })
    }

    /// The number of given addresses.
    pub(crate) fn address_count(&self) -> usize {
        self.shared.addresses.count()
    }

    /// The index of the given address that new calls use first.
    pub(crate) fn current_address(&self) -> usize {
        self.shared.addresses.current()
    }

    /// Records that an address has failed, and returns the one to use next.
    pub(crate) fn leave_address(&self, address: usize) -> usize {
        self.shared.addresses.leave(address)
    }
}

fn timeout_error(base: &str, waited: Duration) -> Error {
    let detail = format!("no response from {base} within {} s", waited.as_secs_f64());
    Error::new(ErrorKind::Deadline, detail)
}

/// Begins a `GET` of a path and a query.
fn request_to(base: &str, target: &str) -> http::request::Builder {
    let (scheme, host) = base.split_once("://").unwrap_or_default();
    let default_port = if scheme == "https" { ":443" } else { ":80" };
    let host = host.strip_suffix(default_port).unwrap_or(host);
    http::Request::builder().uri(target).header(HOST, host)
}

/// Adds the method, the headers and the body of `call` to a request.
fn complete(
    mut request: http::request::Builder,
    call: &ApiRequest,
) -> Result<http::Request<Full<Bytes>>> {
    for (name, value) in &call.headers {
        request = request.header(*name, value);
    }
    let request = request
        .method(call.method.clone())
        .body(Full::new(call.body.clone()));
    request.map_err(|error| Error::new(ErrorKind::Usage, error))
}

/// Turns a response with an error status into an error.
async fn check(reply: Response<Body>) -> std::result::Result<Response<Body>, AttemptError> {
    if reply.status().is_success() || reply.status() == StatusCode::NOT_MODIFIED {
        return Ok(reply);
    }
    let (parts, body) = reply.into_parts();
    Err(failure(&parts, &body.read(Duration::MAX).await?))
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
