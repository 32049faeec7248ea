//! Sends HTTP requests with a timeout, and retries them where that is safe.
//!
//! | Module | Job |
//! |---|---|
//! | `call` | makes the attempts of a call, alone or in groups |
//! | `attempts`, `deadline`, `settings` | the state of a call, its time left, and what the caller has chosen |
//! | `policy`, `budget` | whether, where and when a call is retried |
//! | `dispatcher` | which request gets the next connection |
//! | `gather`, `group`, `group_reply` | collect waiting calls in a group, send it, and decode its reply |
//! | `suspension` | turns groups, their IDs or idempotency keys off for a while after the server has refused them |
//! | `direct`, `addresses` | which node gets a request |
//! | `pool`, `silence` | connections, and the probes that distinguish a slow attempt from a lost one |

mod addresses;
mod attempts;
mod budget;
mod call;
mod deadline;
mod direct;
mod dispatcher;
mod gather;
mod group;
mod group_reply;
mod policy;
mod pool;
mod settings;
mod silence;
mod suspension;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::Problem;
use firn_api::text::{base64_encode, percent_encode};
use http::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderValue, RETRY_AFTER, SERVER, USER_AGENT};
use http::{Method, Response, StatusCode};
use http_body_util::Full;
use tokio::time::Instant;

use crate::error::{Error, ErrorKind, Result};
use crate::routes::{RouteKey, Routes};
use crate::task::locked;
use crate::tls::Pem;
use crate::transport::addresses::Addresses;
use crate::transport::budget::Budget;
pub(crate) use crate::transport::call::OpReply;
use crate::transport::direct::Direct;
use crate::transport::dispatcher::Dispatcher;
use crate::transport::gather::Groups;
pub(crate) use crate::transport::pool::Body;
use crate::transport::pool::Pool;
use crate::transport::settings::MIN_SILENCE_LIMIT;
pub(crate) use crate::transport::settings::{CallSettings, Purpose};
use crate::transport::silence::Prober;
use crate::transport::suspension::Suspension;

const CLIENT_NAME: &str = concat!("firn-client-rust/", env!("CARGO_PKG_VERSION"));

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
    /// Routes requests directly to shard leaders. `None` if all requests go to the configured addresses.
    direct: Option<Arc<Direct>>,
    pub(crate) settings: CallSettings,
    /// The idempotency key that the caller has chosen.
    pub(crate) own_key: Option<Arc<str>>,
}

/// What the clones of a client have in common.
#[derive(Debug)]
struct Shared {
    addresses: Addresses,
    authorization: Option<HeaderValue>,
    pool: Pool,
    dispatcher: Dispatcher,
    groups: Groups,
    prober: Prober,
    budget: Mutex<Budget>,
    /// Active for a while after the store has refused an idempotency key. Writes then carry no generated key.
    keyless: Suspension,
    /// Whether any configured address has ever responded. Until one has, the addresses may simply be wrong.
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
    /// Whether to retry the write without its generated idempotency key if the server finds the reply too large to
    /// store.
    pub(crate) may_have_large_reply: bool,
    /// The request opens a snapshot, so the server may refuse it until other calls have freed theirs.
    pub(crate) opens_snapshot: bool,
    /// Only the node that served the previous request can serve this one.
    pub(crate) stays_on_node: bool,
    /// The key by which the request is routed in a sharded store: the request goes to the leader of that key's shard.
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

    pub(crate) fn add_parameter(&mut self, name: &str, value: &str) {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        let value = percent_encode(value.as_bytes(), false);
        self.target += &format!("{separator}{name}={value}");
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
    /// The index into the client's configured addresses.
    address: usize,
    /// How long the call will wait for a response. A busy server refuses what it cannot answer in that time.
    time_left: Duration,
    silence_policy: SilencePolicy,
}

/// The rules that decide when an attempt without a response counts as lost, and is abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SilencePolicy {
    /// How long the attempt may go without a response or another sign of life.
    silence_limit: Duration,
    /// Whether any reply to a probe counts as a sign of life, even if it does not list the attempt as running. This
    /// applies only while all replies come from the same node.
    is_trusting: bool,
    /// Whether the call renews a lock, and so has few attempts to reach a live node.
    is_renewal: bool,
    /// Whether another attempt follows if this one gets no response.
    may_be_repeated: bool,
    /// Whether the client has no other address and no retries.
    is_only_chance: bool,
}

impl SilencePolicy {
    /// Rounds the silence limit down, so that calls whose timeouts differ a little can share a group.
    fn rounded(mut self) -> Self {
        let steps = self.silence_limit.div_duration_f64(MIN_SILENCE_LIMIT) as u32;
        self.silence_limit = MIN_SILENCE_LIMIT * steps;
        self
    }
}

impl AttemptPlan {
    /// The timeout for connecting, and for the TLS handshake: two thirds of the silence limit. It must fire first, so
    /// that a write that was never sent fails as unreachable, and not with an unknown outcome.
    fn connect_limit(&self) -> Duration {
        // There is no other address and no retry, so giving up early would gain nothing.
        if self.silence_policy.is_only_chance {
            return self.time_left;
        }
        let limit = self.silence_policy.silence_limit;
        limit - limit / 3
    }
}

impl Transport {
    pub(crate) fn new(
        list: &str,
        pem: &Pem,
        settings: CallSettings,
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
            dispatcher: Dispatcher::new(connections),
            groups: Groups::default(),
            prober: Prober::new(),
            budget: Mutex::new(Budget::new(Instant::now())),
            keyless: Suspension::default(),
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

    /// The number of addresses with which the client was configured.
    pub(crate) fn address_count(&self) -> usize {
        self.shared.addresses.count()
    }

    /// The index of the configured address that new calls try first.
    pub(crate) fn current_address(&self) -> usize {
        self.shared.addresses.current()
    }

    /// Returns the configured address with this index, as `http://host:port` or `https://host:port`.
    pub(crate) fn base(&self, address: usize) -> &str {
        self.shared.addresses.base(address)
    }

    /// Records that an address has failed, and returns the one to use next.
    pub(crate) fn leave_address(&self, address: usize) -> usize {
        self.shared.addresses.leave(address)
    }

    fn is_renewal(&self) -> bool {
        matches!(self.settings.purpose, Purpose::Renewal(_))
    }

    fn has_only_one_chance(&self) -> bool {
        self.address_count() == 1 && self.settings.retries == Some(0)
    }

    fn answered_at(&self) -> Instant {
        *locked(&self.shared.answered_at)
    }

    fn record_answer(&self) {
        *locked(&self.shared.answered_at) = Instant::now();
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
    let host = host.trim_suffix(default_port);
    http::Request::builder()
        .uri(target)
        .header(HOST, host)
        .header(USER_AGENT, HeaderValue::from_static(CLIENT_NAME))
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
    let problem = serde_json::from_slice::<Problem>(body).ok();
    // A gateway's 429 may look like a problem of the store, but has another code.
    let is_gateway_refusal = match parts.status {
        StatusCode::TOO_MANY_REQUESTS => problem
            .as_ref()
            .is_none_or(|problem| problem.code != Code::RateLimited.name()),
        StatusCode::SERVICE_UNAVAILABLE => problem.is_none(),
        _ => false,
    };
    let error = match problem {
        Some(problem) if !is_gateway_refusal => {
            // More precise than `Retry-After`, which has whole seconds.
            retry_after = problem
                .retry_after_ms
                .map(Duration::from_millis)
                .or(retry_after);
            Error::api(problem)
        }
        _ => non_problem_error(parts, body),
    };
    AttemptError {
        error,
        retry_after,
        is_of_one_op: false,
        is_gateway_refusal,
    }
}

/// A failed attempt.
#[derive(Clone)]
pub(crate) struct AttemptError {
    pub(crate) error: Error,
    /// Retry delay suggested by the server.
    pub(crate) retry_after: Option<Duration>,
    /// Whether the error concerns only one operation of a grouped request, and not the request as a whole.
    is_of_one_op: bool,
    /// Whether a proxy has answered with 429 or 503 in place of the store.
    is_gateway_refusal: bool,
}

impl AttemptError {
    /// Whether the store's rate limit has refused. That counts operations, so groups would only be refused faster. A
    /// gateway's limit counts requests.
    fn is_rate_limit_of_store(&self) -> bool {
        self.error.code() == Some(Code::RateLimited) && !self.is_gateway_refusal
    }

    /// Whether the error is a definite answer of the server, which a retry would get again.
    fn is_final(&self) -> bool {
        let may_pass =
            self.retry_after.is_some() || self.error.code().is_some_and(Code::is_transient);
        self.error.problem().is_some() && !may_pass && !self.error.is_outcome_unknown()
    }
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self {
            error,
            retry_after: None,
            is_of_one_op: false,
            is_gateway_refusal: false,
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
        StatusCode::TOO_MANY_REQUESTS => Error::api(Problem::new(Code::RateLimited, detail)),
        _ => Error::api(Problem {
            status: status.as_u16(),
            detail,
            ..Problem::default()
        }),
    }
}

#[cfg(test)]
mod tests {
    use crate::Client;
    use crate::mock::Mock;

    #[tokio::test]
    async fn requests_name_the_version_of_the_manifest() {
        let mut mock = Mock::start().await;
        let client = Client::connect(&mock.address).unwrap();
        let _call = tokio::spawn(async move { client.get("a").await });
        let expected = format!("firn-client-rust/{}", env!("CARGO_PKG_VERSION"));
        assert_eq!(mock.next().await.header("user-agent"), Some(&*expected));
    }
}
