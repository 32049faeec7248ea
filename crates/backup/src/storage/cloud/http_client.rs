//! The HTTP client below `object_store`: connection pooling, TLS with `rustls`, and timeouts.

use std::error::Error as StdError;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use chrono::DateTime;
use firn_connect::{ProxyRules, Timeouts};
use http::header::{PROXY_AUTHORIZATION, USER_AGENT};
use http::uri::Scheme;
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::ClientConfig;

/// Idle connections are closed after this time, before the server closes them.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// A transport error with its chain of causes.
#[derive(Debug, derive_more::Display)]
#[display("{text}")]
pub(super) struct TransportError {
    text: String,
    /// The server's certificate is not trusted, or the server does not use TLS.
    pub(super) is_tls_error: bool,
}

impl StdError for TransportError {}

impl TransportError {
    fn of(error: &(dyn StdError + 'static), is_connect: bool) -> Self {
        let mut text = String::new();
        let mut next = Some(error);
        while let Some(error) = next {
            let part = error.to_string();
            // Many errors already include the text of their cause.
            if !text.ends_with(&part) {
                text.push_str(if text.is_empty() { "" } else { ": " });
                text.push_str(&part);
            }
            next = error.source();
        }
        Self {
            text,
            is_tls_error: is_connect && firn_connect::tls::cause(error).is_some(),
        }
    }

    /// Marks the failure as retryable, which is safe for all our requests (see [`Attempts`]). TLS trust failures are
    /// permanent.
    fn into_http(self) -> HttpError {
        let kind = if self.is_tls_error {
            HttpErrorKind::Unknown
        } else {
            HttpErrorKind::Request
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

/// Marks a response that Amazon served from the temporary copy of an archived object.
#[derive(Clone, Copy, Debug)]
pub(super) struct FromArchive;

/// The lock that a response shows for its object.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShownLock {
    pub(super) until_ms: u64,
    pub(super) is_strict: bool,
}

impl ShownLock {
    /// Reads the headers of S3 Object Lock, or those of Azure's version-level immutability.
    fn of(headers: &HeaderMap) -> Option<Self> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let (until, mode) = match text("x-amz-object-lock-retain-until-date") {
            Some(date) => (
                DateTime::parse_from_rfc3339(date),
                text("x-amz-object-lock-mode"),
            ),
            None => (
                DateTime::parse_from_rfc2822(text("x-ms-immutability-policy-until-date")?),
                text("x-ms-immutability-policy-mode"),
            ),
        };
        let mode = mode.unwrap_or_default().to_ascii_lowercase();
        Some(Self {
            until_ms: until.ok()?.timestamp_millis().try_into().ok()?,
            is_strict: mode == "compliance" || mode == "locked",
        })
    }
}

/// Creates HTTP clients for `object_store` that share one connection pool.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    client: Client<firn_connect::Connector, HttpRequestBody>,
    proxies: Arc<dyn ProxyRules>,
}

impl Connector {
    pub(super) fn new(
        tls: Arc<ClientConfig>,
        timeouts: Timeouts,
        proxies: Arc<dyn ProxyRules>,
    ) -> Self {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .build(
                firn_connect::Connector::new(Some(tls), timeouts)
                    .with_proxies(Arc::clone(&proxies)),
            );
        Self { client, proxies }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let allowed = options.get_config_value(&ClientConfigKey::AllowHttp);
        Ok(HttpClient::new(PooledHttpService {
            connector: self.clone(),
            is_http_allowed: allowed.as_deref() == Some("true"),
        }))
    }
}

/// Sends requests.
#[derive(Debug)]
struct PooledHttpService {
    connector: Connector,
    /// Whether requests without TLS are allowed.
    is_http_allowed: bool,
}

#[async_trait]
impl HttpService for PooledHttpService {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.uri().scheme() != Some(&Scheme::HTTPS) && !self.is_http_allowed {
            let text = "only https:// is allowed here".to_owned();
            let failure = TransportError {
                text,
                is_tls_error: true,
            };
            return Err(failure.into_http());
        }
        if let Some(Attempts(count)) = request.extensions().get() {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let is_plain = request.uri().scheme() != Some(&Scheme::HTTPS);
        let proxy = self
            .connector
            .proxies
            .proxy_for(request.uri())
            .filter(|_| is_plain);
        let headers = request.headers_mut();
        if let Some(authorization) = proxy.and_then(|proxy| proxy.authorization) {
            headers.insert(PROXY_AUTHORIZATION, authorization);
        }
        headers
            .entry(USER_AGENT)
            .or_insert(HeaderValue::from_static("firn"));
        let response = self.connector.client.request(request).await;
        let mut response =
            response.map_err(|error| TransportError::of(&error, error.is_connect()).into_http())?;
        let class = response.headers().get("x-amz-storage-class");
        if class.is_some_and(|class| class == "GLACIER" || class == "DEEP_ARCHIVE") {
            response.extensions_mut().insert(FromArchive);
        }
        if let Some(lock) = ShownLock::of(response.headers()) {
            response.extensions_mut().insert(lock);
        }
        let body = |body: hyper::body::Incoming| {
            HttpResponseBody::new(
                body.map_err(|error| TransportError::of(&error, false).into_http()),
            )
        };
        correct_status(response.map(body)).await
    }
}

/// Rewrites the status of some error responses, because the library decides on retries by status alone. Temporary
/// failures that Amazon reports as 400 or 409 become 408, which is retried. The permanent 501 and 507 become 400, which
/// is not.
async fn correct_status(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    if !matches!(response.status().as_u16(), 400 | 409 | 501 | 507) {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let mut body = String::from_utf8_lossy(&body.bytes().await?).into_owned();
    let temporary = [
        "RequestTimeout",
        "RequestTimeoutException",
        "IncompleteBody",
        "BadDigest",
        "OperationAborted",
    ];
    let code = match head.status {
        StatusCode::NOT_IMPLEMENTED => "NotImplemented",
        StatusCode::INSUFFICIENT_STORAGE => "InsufficientStorage",
        _ => {
            if temporary
                .iter()
                .any(|code| body.contains(&format!("<Code>{code}</Code>")))
            {
                head.status = StatusCode::REQUEST_TIMEOUT;
            }
            return Ok(HttpResponse::from_parts(head, body.into()));
        }
    };
    head.status = StatusCode::BAD_REQUEST;
    body.insert_str(0, &format!("<Code>{code}</Code>"));
    Ok(HttpResponse::from_parts(head, body.into()))
}
