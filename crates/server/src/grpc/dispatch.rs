//! Dispatches a gRPC call to its handler, and handles authentication, limits, deadlines and metrics.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_service::Caller;
use firn_service::access::Requirement;
use firn_service::error::{Error, Result};
use firn_service::reserved_bytes::ReservedBytes;
use firn_service::restrictions::Action;
use http::Response;
use http::request::Parts;
use hyper::body::Incoming;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::grpc::items::count_items;
use crate::grpc::table::{self, Dispatch, Method, Size};
use crate::grpc::unary::CallBody;
use crate::grpc::{
    BufferedCall, FRAMING_BYTES, GrpcBody, GrpcFrontend, LimitedRequestStream, MAX_OPEN_BYTES,
    MAX_SMALL_BYTES, Reply, kv, status, timeout,
};
use crate::http::body::{Upload, receive};
use crate::http::request::Request;
use crate::http::{RequestHandler, items};
use crate::net::timeouts::Activity;

impl GrpcFrontend {
    /// Handles a call. Errors are returned as replies.
    pub(crate) async fn handle(
        &self,
        frontend: &Arc<RequestHandler>,
        request: http::Request<Incoming>,
        activity: Arc<Activity>,
    ) -> Response<GrpcBody> {
        let (parts, body) = request.into_parts();
        let core = frontend.core.clone();
        let metrics = Arc::clone(&frontend.metrics);
        let slow = frontend.slow_request;
        let client = activity.client();
        let uri = parts.uri.clone();
        let running = Request::begin(core, metrics, activity, "grpc", slow, uri);
        let method = table::method(parts.uri.path());
        let mut deadline = None;
        let answer = async {
            let Some(method) = method else {
                let detail = format!(
                    "there is no method {:?}; use reflection to list the methods",
                    truncate(parts.uri.path())
                );
                return Err(Error::new(Code::RouteNotFound, detail));
            };
            running.set_op(method.op);
            if method.is_long_lived() {
                running.set_long_lived();
            }
            frontend.check_origin(&parts)?;
            if method.op != "health" {
                frontend.core.admit(&client)?;
            }
            deadline = match timeout(&parts.headers)? {
                Some(time) => Instant::now().checked_add(time),
                None => None,
            };
            let identified = match method.requirement {
                Requirement::Open => None,
                _ => frontend.identify(&parts.headers, &client).await?,
            };
            let frontend = identified.as_ref().unwrap_or(frontend);
            running.set_caller(frontend.service.caller());
            method.requirement.check(frontend.service.caller())?;
            if method.requirement != Requirement::Open {
                let action = match method.op {
                    "stats" | "verify" => Action::Administer,
                    _ => Action::Serve,
                };
                frontend.core.shards().members.permit(action)?;
            }
            let work = pin!(self.dispatch(frontend, parts, body, method, &running));
            match deadline {
                None => work.await,
                Some(at) => timeout_at(
                    at,
                    Cancellation::current().with_deadline(deadline).scope(work),
                )
                .await
                .unwrap_or_else(|_| Err(status::deadline_exceeded())),
            }
        };
        let answer = answer.await;
        let reply = answer.unwrap_or_else(|error| {
            error.log("call failed");
            running.set_code(error.code.name());
            status::from_error(&error).into_http()
        });
        running.reply_started();
        reply.map(|inner| GrpcBody {
            inner: Some(inner),
            deadline: deadline.map(|at| Box::pin(tokio::time::sleep_until(at))),
            running,
        })
    }

    async fn dispatch(
        &self,
        frontend: &Arc<RequestHandler>,
        parts: Parts,
        body: Incoming,
        method: &Method,
        running: &Arc<Request>,
    ) -> Result<Reply> {
        if let Dispatch::Reflection(get_service) = method.run {
            let missing = || Error::new(Code::Internal, "the descriptors cannot be read");
            let reflection = get_service(self).ok_or_else(missing)?;
            let body = LimitedRequestStream::new(body, frontend.body_timeout);
            let reply = reflection(http::Request::from_parts(parts, body)).await;
            running.set_code("ok");
            return Ok(reply.map_or_else(Status::into_http, |reply| reply.map(CallBody::Stream)));
        }
        let limits = frontend.core.store().limits();
        let (code, name, limit) = match method.size {
            _ if method.requirement == Requirement::Open => (
                Code::BodyTooLarge,
                "the request size limit of this method",
                MAX_OPEN_BYTES,
            ),
            Size::Small => (
                Code::BodyTooLarge,
                "the request size limit of this method",
                MAX_SMALL_BYTES,
            ),
            Size::Value => (
                Code::ValueTooLarge,
                "limits.value_bytes plus the key",
                limits.value_bytes + limits.key_bytes + FRAMING_BYTES,
            ),
            Size::Body => (Code::BodyTooLarge, "limits.body_bytes", limits.body_bytes),
        };
        // Run methods that need no credentials as the unauthenticated caller. The connection's own caller is stale if
        // the connection was opened before the first user was created.
        let anonymous_service = (method.requirement == Requirement::Open)
            .then(|| frontend.core.serve(Caller::unauthenticated()));
        let service = anonymous_service.as_ref().unwrap_or(&frontend.service);
        let body_timeout = frontend.body_timeout;
        let mut body = Upload::from(body);
        let received = receive(service, &mut body, body_timeout, code, name, limit).await;
        running.add_client_wait(body.client_wait());
        let mut received = received?;
        if matches!(method.size, Size::Body) {
            let item_count = count_items(service, method.op, &received.bytes)?;
            received.for_items = items::reserve(service, item_count).await?;
        }
        let budget = frontend.core.store().budget();
        if matches!(method.op, "batch" | "group" | "command") {
            budget.require_room_for_reply()?;
        }
        let reply = Self::answer(frontend, parts, received.bytes.clone(), method, running);
        let mut reply = reply.await;
        // The request message borrowed the received bytes, but the reply does not.
        drop(received);
        if let CallBody::Message(message) = reply.body_mut() {
            let reservation = match method.op {
                "get" | "mget" => budget.reserve_reply(message.len())?,
                _ => budget.reserve_reply_of_write(message.len()),
            };
            *message = ReservedBytes::wrap(std::mem::take(message), reservation);
        }
        Ok(reply)
    }

    /// Handles a call whose request has been read into memory.
    pub(super) async fn answer(
        frontend: &Arc<RequestHandler>,
        parts: Parts,
        bytes: Bytes,
        method: &Method,
        running: &Arc<Request>,
    ) -> Reply {
        let call = BufferedCall {
            parts,
            bytes,
            running,
            core: &frontend.core,
        };
        match method.run {
            Dispatch::Get => call.unary(|request| kv::get(frontend, request)).await,
            Dispatch::Put => {
                let key = call.idempotency_key();
                call.unary(|request| kv::put(frontend, request, key, running))
                    .await
            }
            Dispatch::Boxed(run) | Dispatch::LongLived(run) => run(frontend, call).await,
            Dispatch::Reflection(_) => {
                let detail = "this method requires a request stream";
                status::from_error(&Error::new(Code::Unsupported, detail)).into_http()
            }
        }
    }
}

/// Truncates a path for use in an error message.
fn truncate(path: &str) -> &str {
    let mut end = path.len().min(128);
    while !path.is_char_boundary(end) {
        end -= 1;
    }
    &path[..end]
}
