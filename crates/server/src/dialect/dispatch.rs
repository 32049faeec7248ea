//! Dispatches a request to its dialect, and handles authentication, limits and metrics for all dialects.

use std::sync::Arc;

use firn_api::code::Code;
use firn_service::line::require_client;
use firn_service::restrictions::Action;
use http::HeaderValue;
use http::header::{CONNECTION, CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use hyper::body::Incoming;

use crate::config::listen::Dialect;
use crate::dialect::rate_limit::Rate;
use crate::dialect::{
    Call, DialectHandler, DialectReply, Session, auto, kv_json, kv_verbs, put_read, query, v1_raw,
};
use crate::http::body::Upload;
use crate::http::request::Request;
use crate::http::route::Target;
use crate::http::subject::Keys;
use crate::http::{Reply, RequestHandler, coding, discard_body, problem, rate};
use crate::net::timeouts::Activity;

impl Dialect {
    /// Returns whether `path` is a health or metrics route, which is exempt from the rate limit.
    fn is_health(self, path: &str) -> bool {
        let all = self == Self::Auto;
        match path {
            "/health" => all || self == Self::KvJson,
            "/health-check" => all || self == Self::PutRead,
            "/healthz" | "/metrics" => all || self == Self::V1Raw,
            _ => false,
        }
    }
}

/// Adds headers that keep a browser from executing a reply, which may contain stored text. As a page of this origin,
/// such text could use the API and the console's login. It could also be loaded as a script by another page.
fn confine(reply: &mut Reply) {
    let headers = reply.headers_mut();
    headers.insert(
        CONTENT_SECURITY_POLICY,
        const { HeaderValue::from_static("sandbox") },
    );
    headers.insert(
        X_CONTENT_TYPE_OPTIONS,
        const { HeaderValue::from_static("nosniff") },
    );
}

impl DialectHandler {
    /// Handles a request. Errors are returned as replies.
    pub(crate) async fn handle(
        &self,
        frontend: &RequestHandler,
        request: http::Request<Incoming>,
        activity: Arc<Activity>,
        session: &Session,
    ) -> Reply {
        let (parts, incoming) = request.into_parts();
        let mut incoming = Upload::from(incoming);
        activity.set_has_content_length(incoming.is_sized());
        let service = frontend.core.clone();
        let metrics = Arc::clone(&frontend.metrics);
        let client = activity.client();
        let running = Request::begin(
            service,
            metrics,
            activity,
            "http",
            frontend.slow_request,
            parts.uri.clone(),
        );
        let admitted = if self.dialect.is_health(parts.uri.path()) {
            Ok(())
        } else {
            let target = Target::parse(parts.uri.path());
            require_client().and_then(|_| rate::admit(&frontend.service, target, &client).0)
        };
        let is_metrics = parts.uri.path() == "/metrics" && !frontend.has_open_metrics;
        let is_open = self.dialect.is_health(parts.uri.path()) && !is_metrics;
        let identified = match &admitted {
            // Browsers send CORS preflight requests without credentials.
            Ok(()) if !is_open && parts.method != http::Method::OPTIONS => {
                let identified = frontend.identify(&parts.headers, &client).await;
                identified.inspect(|_| running.authenticated())
            }
            _ => Ok(None),
        };
        let (handler, identified) = match &identified {
            Ok(handler) => (handler.as_deref().unwrap_or(frontend), Ok(())),
            Err(error) => (frontend, Err(error.clone())),
        };
        if identified.is_ok() && !is_open {
            running.set_caller(handler.service.caller());
            running.set_subject(&self.namespace, Keys::InUri);
        }
        let mut call = Call {
            frontend: handler,
            dialect_handler: self,
            parts: &parts,
            incoming: &mut incoming,
            received: None,
            op: "other",
        };
        let checked = admitted
            .and(identified)
            .and_then(|()| match parts.uri.path() {
                "/metrics" if self.dialect.is_health("/metrics") => Ok(()),
                _ => frontend.core.shards().members.permit(Action::Serve),
            })
            .and_then(|()| coding::check(&parts))
            .and_then(|()| coding::check_content(&parts));
        let answer = match checked {
            Ok(()) => call.answer(session).await,
            // Server-wide checks fail in the native error format, not the dialect's.
            Err(error) => {
                let mut reply = problem::reply(&error, parts.uri.path());
                if call.allows_cross_origin() {
                    v1_raw::add_cors_headers(&parts, &mut reply);
                }
                DialectReply::new(error.code, reply)
            }
        };
        let op = call.op;
        drop(call);
        let answer = answer.reserve_memory(&frontend.service, op, parts.uri.path());
        let DialectReply { mut reply, code } = answer;
        confine(&mut reply);
        let code = code.map_or("ok", Code::name);
        running.add_client_wait(incoming.client_wait());
        running.reply_started();
        if !discard_body(&parts, incoming, code).await {
            let close = HeaderValue::from_static("close");
            reply.headers_mut().insert(CONNECTION, close);
        }
        running.set_op(op);
        running.set_code(code);
        reply.body_mut().request = Some(running);
        reply
    }
}

impl Call<'_> {
    /// Returns whether cross-origin requests are allowed, which only `v1-raw` supports.
    fn allows_cross_origin(&self) -> bool {
        let dialect = self.dialect_handler.dialect;
        let is_v1_raw = dialect == Dialect::V1Raw || dialect == Dialect::Auto && self.is_v1();
        is_v1_raw && self.dialect_handler.allows_any_origin
    }

    async fn answer(&mut self, session: &Session) -> DialectReply {
        let dialect = self.dialect_handler.dialect;
        if !self.allows_cross_origin()
            && let Err(error) = self.frontend.check_origin(self.parts)
        {
            return DialectReply::new(error.code, problem::reply(&error, self.path()));
        }
        match dialect {
            Dialect::KvJson => {
                let dialect_limits = &self.dialect_handler.dialect_limits;
                let rate = Rate {
                    requests: dialect_limits.rate_requests,
                    window: dialect_limits.rate_window,
                };
                let now = self.frontend.service.store().clock().monotonic();
                if !session.0.take(rate, now) {
                    return kv_json::too_many();
                }
                kv_json::handle(self).await
            }
            Dialect::PutRead => put_read::handle(self).await,
            Dialect::V1Raw => v1_raw::handle(self).await,
            Dialect::Query => query::handle(self).await,
            Dialect::KvVerbs => kv_verbs::handle(self).await,
            Dialect::Auto => auto::handle(self).await,
        }
    }
}
