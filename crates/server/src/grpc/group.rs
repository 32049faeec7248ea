//! Groups (many independent calls in one request) over gRPC. The reply is a stream of messages, each with the outcomes
//! of the calls that have finished since the last one.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use firn_service::error::{Error, Result};
use firn_service::request::group::{Call, CallGroup, Outcome};
use firn_service::{IdempotencyKey, Service};
use prost::Message as _;
use tonic::codegen::tokio_stream::Stream;
use tonic::{Response, Status};

use crate::grpc::proto::group_response::{Failure, Outcome as ProtoOutcome};
use crate::grpc::proto::{Entry, GroupRequest, GroupResponse, group_request};
use crate::grpc::streaming::{self, ResponseStream};
use crate::grpc::unary::{PREFIX_BYTES, finish_message};
use crate::grpc::{BufferedCall, Reply, batch, kv, status, subject};
use crate::http::RequestHandler;
use crate::http::body::Chunks as _;
use crate::http::group_reply::{GroupReply, Pieces};
use crate::http::request::Request;
use crate::http::write_headers::refuse_headers_of_one_write;

/// The memory of a call that has not started, apart from its key and value.
const WAITING_CALL_BYTES: usize = 512;

/// Serves `KV.Group`.
pub(super) async fn call(frontend: Arc<RequestHandler>, call: BufferedCall<'_>) -> Reply {
    if let Err(error) = refuse_headers_of_one_write(&call.parts.headers) {
        return streaming::fail(call.running, &error).into_http();
    }
    streaming::serve::<Responses>(frontend, call).await
}

/// The messages that are still to come. `None` after the last.
struct Responses(Option<Pieces>);

impl ResponseStream for Responses {
    type Message = GroupRequest;

    async fn start(
        frontend: &RequestHandler,
        request: GroupRequest,
        running: Arc<Request>,
    ) -> Result<Response<Self>> {
        let service = &frontend.service;
        let store = service.store();
        let durability = kv::durability(service, request.durability)?;
        let consistency = kv::consistency(request.consistency)?;
        // Reserve memory again for the calls. The request's own reservation ends when the reply begins, but calls may
        // run longer.
        let for_body = store.budget().reserve_body(request.encoded_len())?;
        let for_calls = store
            .budget()
            .reserve_buffer(request.calls.len() * WAITING_CALL_BYTES)?;
        let reservation = (for_body, for_calls);
        let calls = request.calls.into_iter();
        let calls = calls.map(|call| translate(service, call).map_err(|error| error.at(0)));
        let group = CallGroup {
            id: None,
            namespace: subject::namespace(&request.namespace).to_owned(),
            calls: calls.collect(),
            durability,
            consistency,
        };
        let durability = kv::durability_to_proto(store.effective_durability(durability));
        let render = move |outcomes: &[Outcome], _| render(outcomes, durability);
        let reply = GroupReply::new(frontend, &running, group, render);
        running.set_code("ok");
        Ok(Response::new(Self(Some(reply.start(reservation).await))))
    }
}

impl Stream for Responses {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = match &mut self.0 {
            None => return Poll::Ready(None),
            Some(Pieces::Whole(message)) => Ok(std::mem::take(message)),
            Some(Pieces::Stream(pieces)) => ready!(pieces.poll_chunk(cx, None)),
        };
        match polled {
            Ok(message) if !message.is_empty() => Poll::Ready(Some(Ok(message))),
            Ok(_) => {
                self.0 = None;
                Poll::Ready(None)
            }
            Err(_) => {
                self.0 = None;
                let stopped = Error::shutting_down().after_commit();
                Poll::Ready(Some(Err(status::from_error(&stopped))))
            }
        }
    }
}

fn translate(service: &Service, call: group_request::Call) -> Result<Call> {
    let mut idempotency_key = None;
    if !call.idempotency_key.is_empty() {
        idempotency_key = Some(IdempotencyKey::parse(call.idempotency_key.as_bytes())?);
    }
    Ok(Call {
        op: batch::operation(service, call.op.unwrap_or_default())?,
        idempotency_key,
    })
}

fn render(outcomes: &[Outcome], durability: i32) -> Bytes {
    let response = GroupResponse {
        outcomes: outcomes.iter().map(outcome_to_proto).collect(),
        durability,
    };
    let mut framed = vec![0; PREFIX_BYTES];
    // Neither step can fail: the buffer grows as needed, and a group's reply is far below the size limit of a message.
    let _ = response.encode(&mut framed);
    finish_message(framed).unwrap_or_default()
}

fn outcome_to_proto(outcome: &Outcome) -> ProtoOutcome {
    let mut message = ProtoOutcome {
        index: outcome.index as u32,
        ..ProtoOutcome::default()
    };
    match &outcome.result {
        Ok(answer) => {
            message.version = answer.version.unwrap_or_default();
            message.entry = answer.found.as_ref().map(|(key, found)| Entry {
                key: key.clone(),
                value: Bytes::copy_from_slice(&found.entry.value),
                version: found.entry.version.0,
                expires_at_ms: found.entry.expires_at_ms,
                r#type: kv::type_name(found.is_document),
            });
        }
        Err(error) => {
            message.error = Some(Failure {
                code: error.code.name().to_owned(),
                detail: error.detail.clone(),
                version: error.version,
                retry_after_ms: error.retry_after_ms,
            });
        }
    }
    message
}
