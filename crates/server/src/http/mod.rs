//! The HTTP front end: routes, headers and bodies. It only translates; the operations are in [`firn_service`].
//!
//! It uses hyper directly. Keys are arbitrary bytes, so paths are matched undecoded. A web framework would need
//! workarounds for that, and would cost more than the read itself.
//!
//! Every error is `application/problem+json`, except for malformed HTTP: hyper responds to that itself with an empty
//! 400, 414 or 431, and closes the connection.

mod admin;
mod batch;
mod batch_body;
mod batch_op;
pub mod body;
mod caller;
pub(crate) mod calls;
mod cluster;
pub(crate) mod coding;
mod command;
mod console;
pub mod cors;
mod dispatch;
pub(crate) mod filling;
mod group;
pub(crate) mod group_reply;
mod hints;
pub(crate) mod items;
pub(crate) mod kv;
pub mod offline_batch;
pub mod openapi;
pub(crate) mod origin;
mod permissions;
pub(crate) mod problem;
mod query;
mod range;
pub(crate) mod rate;
pub(crate) mod request;
pub(crate) mod route;
mod routing;
mod shards;
pub(crate) mod subject;
mod transaction;
mod users;
mod watch;
pub(crate) mod write_headers;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{KV_CONSISTENCY, KV_DURABILITY, KV_VERSION, Object, StatsReply};
use firn_api::text;
use firn_common::tasks;
use firn_engine::Durability;
use firn_service::error::Result;
use firn_service::{Caller, Consistency, Core, Service, durability_name};
use http::header::{CONTENT_TYPE, EXPECT};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode, Version};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::Cluster;
use crate::http::body::{Received, ReplyBody, Upload, drain, receive};
use crate::http::calls::Calls;
use crate::http::cors::AllowedOrigins;
use crate::http::problem::invalid_json;
use crate::telemetry::metrics::Metrics;

pub(crate) type Reply = Response<ReplyBody>;

/// State of the HTTP front end, shared by all requests.
#[derive(Debug)]
pub struct HttpFrontend {
    pub(crate) core: Core,
    /// The node, if the server is part of a cluster.
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) calls: Calls,
    pub(crate) body_timeout: Duration,
    pub(crate) slow_request: Duration,
    /// The server is meant to be reachable from this machine only.
    pub(crate) local: bool,
    /// Origins allowed by CORS.
    pub(crate) allowed_origins: AllowedOrigins,
    /// `/metrics` needs no credentials.
    pub(crate) has_open_metrics: bool,
    /// Clients reach this server and the other nodes over HTTPS.
    pub(crate) is_encrypted: bool,
    /// Whether the store is a clone of another. A background task caches this here, because `/v1/status` must not wait
    /// for the disk.
    pub(crate) is_clone: AtomicBool,
    pub(crate) started: Duration,
}

/// The HTTP front end bound to one caller. Requests run with that caller's permissions.
#[derive(Debug, derive_more::Deref)]
pub(crate) struct RequestHandler {
    pub(crate) service: Service,
    #[deref(forward)]
    frontend: Arc<HttpFrontend>,
    /// The name in the client's certificate.
    certificate_name: Option<Arc<str>>,
    /// The listener's user for requests without credentials, if it has one.
    user: Option<Arc<str>>,
    cached_login: Mutex<Option<CachedLogin>>,
}

/// The last valid credentials on a connection, and the handler for their caller.
#[derive(Debug)]
struct CachedLogin {
    header: Option<HeaderValue>,
    /// Generation of the user database when the credentials were checked.
    generation: u64,
    handler: Arc<RequestHandler>,
}

impl HttpFrontend {
    /// Rejects requests from web pages of origins that are not allowed.
    pub(crate) fn check_origin(&self, parts: &Parts) -> Result<()> {
        origin::check(parts, self.is_local(), &self.allowed_origins)
    }

    /// Returns whether the `Host` header must name this machine. See [`origin`].
    pub(crate) fn is_local(&self) -> bool {
        self.local && !self.core.store().access().is_on()
    }
}

impl RequestHandler {
    pub(crate) fn new(frontend: &Arc<HttpFrontend>, caller: Caller) -> Self {
        Self {
            service: frontend.core.serve(caller),
            frontend: Arc::clone(frontend),
            certificate_name: None,
            user: None,
            cached_login: Mutex::default(),
        }
    }

    /// Creates the handler for a new connection. Each request authenticates itself.
    pub(crate) fn unauthenticated(
        frontend: &Arc<HttpFrontend>,
        certificate_name: Option<Arc<str>>,
        user: Option<Arc<str>>,
    ) -> Self {
        // Without access control, every client has all permissions.
        let caller = if frontend.core.store().access().is_on() {
            Caller::unauthenticated()
        } else {
            Caller::UNRESTRICTED
        };
        Self {
            certificate_name,
            user,
            ..Self::new(frontend, caller)
        }
    }

    pub(crate) fn frontend(&self) -> &Arc<HttpFrontend> {
        &self.frontend
    }

    /// Returns the service's statistics, plus the uptime and connection count. On a cluster node, the figures of the
    /// log are those of the Raft log.
    pub(crate) async fn stats(&self) -> Result<StatsReply> {
        let mut stats = self.service.stats().await?;
        let uptime = self.service.store().clock().monotonic();
        let uptime = uptime.saturating_sub(self.started);
        stats.uptime_ms = u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX);
        stats.connections = u64::try_from(self.metrics.connections.get()).unwrap_or(0);
        if let Some(cluster) = self.cluster.clone() {
            let log = self
                .service
                .store()
                .blocking(move || Ok(cluster.node().stats().log))
                .await?;
            let figures = [
                ("segments", log.segments),
                ("disk_bytes", log.disk_bytes),
                ("unsynced_bytes", log.unsynced_bytes),
            ];
            stats
                .log
                .extend(figures.map(|(name, value)| (name.to_owned(), value)));
        }
        Ok(stats)
    }

    /// Reads a JSON object from the body and converts it with `handle`. The returned [`Received`] holds the body's
    /// memory reservation.
    async fn json_body<T: DeserializeOwned, U: Send + 'static>(
        &self,
        body: &mut Upload,
        handle: impl FnOnce(&Core, T) -> Result<U> + Send + 'static,
    ) -> Result<(U, Received)> {
        let parse = |core: &Core, json: &Bytes| {
            let object =
                serde_json::from_slice::<Object<T>>(json).map_err(|e| invalid_json(json, &e))?;
            handle(core, object.0)
        };
        self.parse_body(body, items::Form::Object, parse).await
    }

    /// Reads a JSON body, waits for the memory of its items, and parses it.
    async fn parse_body<U: Send + 'static>(
        &self,
        body: &mut Upload,
        form: items::Form,
        parse: impl FnOnce(&Core, &Bytes) -> Result<U> + Send + 'static,
    ) -> Result<(U, Received)> {
        let limit = self.service.store().limits().body_bytes;
        let code = Code::BodyTooLarge;
        let name = "limits.body_bytes";
        let body_timeout = self.body_timeout;
        let mut received = receive(&self.service, body, body_timeout, code, name, limit).await?;
        let bytes = received.take();
        let len = bytes.len();
        received.for_items = items::reserve_for_json(&self.service, &bytes, form).await?;
        let parse = move |core: &Core| parse(core, &bytes.slice_ref(text::without_mark(&bytes)));
        let parse_result = self.service.parse(len, parse).await;
        Ok((parse_result?, received))
    }
}

/// Discards the unread rest of a request body, so that the client sees the reply instead of a connection reset. Returns
/// `false` if the connection cannot be reused.
///
/// On HTTP/2 the body is drained concurrently with the reply. Resetting the stream right after the reply would not
/// affect other streams, but some clients (curl 7.88) then discard the reply.
pub(crate) async fn discard_body(parts: &Parts, mut body: Upload, code: &str) -> bool {
    if parts.version == Version::HTTP_2 {
        if !body.is_end() {
            tasks::spawn(async move { drain(&mut body).await });
        }
        return true;
    }
    if coding::check(parts).is_err() {
        return false;
    }
    if body.is_end() {
        return true;
    }
    let fatal_codes = [
        Code::RequestTimeout,
        Code::BodyIncomplete,
        Code::ShuttingDown,
    ];
    // A client that waits for `100 Continue` has sent no body yet. Reading would make hyper send that response.
    if parts.headers.contains_key(EXPECT) || fatal_codes.iter().any(|fatal| fatal.name() == code) {
        return false;
    }
    drain(&mut body).await
}

pub(crate) fn empty(status: StatusCode) -> Reply {
    let mut reply = Response::new(ReplyBody::empty());
    *reply.status_mut() = status;
    reply
}

pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Reply {
    // Cannot fail: reply bodies are plain structs with string keys.
    let bytes = serde_json::to_vec(value).unwrap_or_default();
    json_bytes(status, bytes)
}

pub(crate) fn json_bytes(status: StatusCode, bytes: Vec<u8>) -> Reply {
    let mut reply = Response::new(ReplyBody::full(bytes));
    *reply.status_mut() = status;
    reply
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    reply
}

pub(crate) fn text_page(status: StatusCode, page: String) -> Reply {
    let mut reply = Response::new(ReplyBody::full(page));
    *reply.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    reply
}

/// Adds the header that reports a read's consistency.
pub(crate) fn add_consistency(reply: &mut Reply, consistency: Consistency) {
    // A name that is given as a string would be parsed again for each reply.
    const CONSISTENCY: HeaderName = HeaderName::from_static(KV_CONSISTENCY);
    let value = HeaderValue::from_static(consistency.name());
    reply.headers_mut().insert(CONSISTENCY, value);
}

/// Adds the headers that report a write's version and durability.
pub(crate) fn written(mut reply: Reply, version: u64, durability: Durability) -> Reply {
    const VERSION: HeaderName = HeaderName::from_static(KV_VERSION);
    const DURABILITY: HeaderName = HeaderName::from_static(KV_DURABILITY);
    let headers = reply.headers_mut();
    // `HeaderValue::from` would allocate twice.
    if let Ok(version) = HeaderValue::from_str(itoa::Buffer::new().format(version)) {
        headers.insert(VERSION, version);
    }
    headers.insert(
        DURABILITY,
        HeaderValue::from_static(durability_name(durability)),
    );
    reply
}
