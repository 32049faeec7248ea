//! The gRPC front end: `firn.v1`, health and reflection. It only translates; the operations are in [`firn_service`].
//!
//! gRPC shares the HTTP port: an HTTP/2 POST with the content type `application/grpc` is routed here. `unary`
//! implements the protocol for unary calls, tonic handles streaming calls, and prost encodes messages. The message code
//! is generated from `proto/` into `generated` (`cargo xtask proto` regenerates it, and a test checks it). Calls bypass
//! tonic's server and follow the same steps as HTTP requests, so that limits apply equally to both:
//!
//! 1. The method is looked up in `table`, which gives its permission, metrics label and maximum request size.
//! 2. The rate limit is applied, except to health checks, and the caller is authenticated.
//! 3. The request is read with the timeout and memory reservations of HTTP bodies.
//! 4. The handler runs. `grpc-timeout` bounds this step and the sending of the reply.
//!
//! A handler returns a message or a [`firn_service::error::Error`], which `status` converts to a status with details.
//! `GrpcBody` ends the request when its trailers are sent.

mod admin;
mod batch;
mod command;
mod dispatch;
pub mod docgen;
mod group;
mod health;
mod items;
mod kv;
#[doc(hidden)]
pub mod loopback;
mod range;
mod status;
mod streaming;
mod subject;
mod table;
mod unary;
mod watch;

/// The messages of `proto/`.
#[allow(
    missing_docs,
    clippy::all,
    unreachable_pub,
    reason = "generated code; the .proto files document it"
)]
pub mod proto {
    include!("generated/firn.v1.rs");

    /// Descriptors of the .proto files, for reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!("generated/firn.v1.bin");
}

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_service::error::{Error, Result};
use firn_service::{Core, INLINE_WRITE_BYTES, IdempotencyKey};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, Method, Response, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use prost::Message;
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body as TonicBody;
use tonic::codegen::{BoxFuture, Service as _};

use crate::grpc::subject::Described;
use crate::grpc::unary::CallBody;
use crate::http::body::ReplyBody;
use crate::http::request::Request;
use crate::http::write_headers;

const TIMEOUT: &str = "grpc-timeout";
/// Maximum request size of methods that carry no values.
const MAX_SMALL_BYTES: u64 = 256 << 10;
/// Maximum message size of methods that require no credentials.
const MAX_OPEN_BYTES: u64 = 4 << 10;
/// Bytes that a message may have in addition to its key and value.
const FRAMING_BYTES: u64 = 4 << 10;

type Reply = Response<CallBody>;
type Reflection = Box<
    dyn Fn(http::Request<LimitedRequestStream>) -> BoxFuture<Response<TonicBody>, Status>
        + Send
        + Sync,
>;

/// The gRPC front end. It holds the reflection services.
#[derive(derive_more::Debug)]
#[debug("GrpcFrontend")]
pub(crate) struct GrpcFrontend {
    reflection_v1: Option<Reflection>,
    reflection_v1alpha: Option<Reflection>,
}

/// Returns whether `request` is a gRPC call.
pub(crate) fn is_grpc<B>(request: &http::Request<B>) -> bool {
    let kind = request.headers().get(CONTENT_TYPE).map(|v| v.as_bytes());
    let plain = |kind: &[u8]| {
        let rest = kind.strip_prefix(b"application/grpc");
        rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
    };
    request.version() == Version::HTTP_2
        && request.method() == Method::POST
        && kind.is_some_and(plain)
}

macro_rules! reflection {
    ($build:ident) => {{
        let built = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .$build();
        // The descriptors are compiled in, and a test checks that they load.
        built.ok().map(|server| -> Reflection {
            let server = server.max_decoding_message_size(MAX_OPEN_BYTES as usize);
            Box::new(move |call| {
                let mut server = server.clone();
                Box::pin(async move {
                    match server.call(call).await {
                        Ok(reply) => Ok(reply),
                        Err(never) => match never {},
                    }
                })
            })
        })
    }};
}

impl GrpcFrontend {
    /// Creates the gRPC front end.
    pub(crate) fn new() -> Self {
        Self {
            reflection_v1: reflection!(build_v1),
            reflection_v1alpha: reflection!(build_v1alpha),
        }
    }
}

/// A call whose request is in memory.
pub(crate) struct BufferedCall<'a> {
    parts: Parts,
    bytes: Bytes,
    running: &'a Arc<Request>,
    core: &'a Core,
}

impl BufferedCall<'_> {
    /// Converts the call to a request for tonic.
    fn into_request(self) -> http::Request<ReplyBody> {
        http::Request::from_parts(self.parts, ReplyBody::full(self.bytes))
    }

    /// The idempotency key in the metadata.
    fn idempotency_key(&self) -> Result<Option<IdempotencyKey>> {
        write_headers::idempotency_key(&self.parts.headers, None)
    }

    /// Decodes the request, runs the handler and encodes its response.
    async fn unary<M, R, F, Fut>(self, handler: F) -> Reply
    where
        M: Message + Default + Described + 'static,
        R: Message,
        F: FnOnce(M) -> Fut,
        Fut: Future<Output = Result<R>>,
    {
        let bytes = self.bytes.len();
        let read = move |_: &Core| Ok(unary::read(&self.parts.headers, self.bytes));
        let read = if bytes <= INLINE_WRITE_BYTES {
            read(self.core)
        } else {
            Box::pin(self.core.parse(bytes, read)).await
        };
        let request: M = match read {
            Ok(Ok(request)) => request,
            Ok(Err(invalid)) => {
                self.running.set_code(Code::InvalidArgument.name());
                return invalid.into_http();
            }
            Err(error) => {
                self.running.set_code(error.code.name());
                return status::from_error(&error).into_http();
            }
        };
        request.describe(self.running);
        match handler(request).await {
            Ok(answer) => {
                self.running.set_code("ok");
                unary::reply(&answer)
            }
            Err(error) => {
                self.running.set_code(error.code.name());
                status::from_error(&error).into_http()
            }
        }
    }
}

/// Parses `grpc-timeout`: up to eight digits and a unit.
fn timeout(headers: &HeaderMap) -> Result<Option<Duration>> {
    let Some(value) = headers.get(TIMEOUT) else {
        return Ok(None);
    };
    let bad = || {
        let shown = value.as_bytes().escape_ascii();
        Error::invalid(format!(
            "{TIMEOUT}: {shown} is invalid: expected up to eight digits followed by H, M, S, m, u or n"
        ))
    };
    let (unit, digits) = value.as_bytes().split_last().ok_or_else(bad)?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return Err(bad());
    }
    let number = digits
        .iter()
        .fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'));
    Ok(Some(match unit {
        b'H' => Duration::from_secs(number * 3_600),
        b'M' => Duration::from_secs(number * 60),
        b'S' => Duration::from_secs(number),
        b'm' => Duration::from_millis(number),
        b'u' => Duration::from_micros(number),
        b'n' => Duration::from_nanos(number),
        _ => return Err(bad()),
    }))
}

/// A reply body. Dropping it ends the call, whether or not it was sent.
#[derive(Debug)]
pub(crate) struct GrpcBody {
    /// `None` once the trailers have been sent.
    inner: Option<CallBody>,
    deadline: Option<Pin<Box<Sleep>>>,
    running: Arc<Request>,
}

impl Body for GrpcBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(inner) = &mut this.inner else {
            return Poll::Ready(None);
        };
        if let Some(deadline) = &mut this.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            let error = status::deadline_exceeded();
            this.running.reached_deadline();
            this.inner = None;
            let mut trailers = HeaderMap::new();
            // Cannot fail: the status built here is valid in a header.
            let _ = status::from_error(&error).add_header(&mut trailers);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        Pin::new(inner).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner
            .as_ref()
            .map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

/// A client's request stream. Each frame must arrive within the body timeout, and the total size is limited to
/// [`MAX_SMALL_BYTES`].
pub(crate) struct LimitedRequestStream {
    body: Incoming,
    idle_timeout: Duration,
    timer: Pin<Box<Sleep>>,
    left: u64,
}

impl LimitedRequestStream {
    fn new(body: Incoming, idle_timeout: Duration) -> Self {
        Self {
            body,
            idle_timeout,
            timer: Box::pin(tokio::time::sleep(idle_timeout)),
            left: MAX_SMALL_BYTES,
        }
    }
}

impl Body for LimitedRequestStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            if this.timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            let error = Error::new(Code::RequestTimeout, "see limits.body_timeout");
            return Poll::Ready(Some(Err(status::from_error(&error))));
        };
        this.timer
            .as_mut()
            .reset(Instant::now() + this.idle_timeout);
        let Some(Ok(frame)) = frame else {
            return Poll::Ready(
                frame.map(|frame| frame.map_err(|e| Status::unknown(e.to_string()))),
            );
        };
        let arrived = frame.data_ref().map_or(0, Bytes::len) as u64;
        if arrived > this.left {
            let name = "the size of all requests on a stream";
            let error = Error::limit(
                Code::BodyTooLarge,
                name,
                MAX_SMALL_BYTES,
                MAX_SMALL_BYTES + 1,
            );
            return Poll::Ready(Some(Err(status::from_error(&error))));
        }
        this.left -= arrived;
        Poll::Ready(Some(Ok(frame)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn timeouts_have_eight_digits_and_a_unit() {
        let read = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(TIMEOUT, HeaderValue::from_static(text));
            timeout(&headers).map_err(|e| e.code)
        };
        assert_eq!(timeout(&HeaderMap::new()), Ok(None));
        assert_eq!(read("1H"), Ok(Some(Duration::from_secs(3_600))));
        assert_eq!(read("2M"), Ok(Some(Duration::from_secs(120))));
        assert_eq!(read("3S"), Ok(Some(Duration::from_secs(3))));
        assert_eq!(
            read("99999999m"),
            Ok(Some(Duration::from_millis(99_999_999)))
        );
        assert_eq!(read("5u"), Ok(Some(Duration::from_micros(5))));
        assert_eq!(read("0n"), Ok(Some(Duration::ZERO)));
        for bad in [
            "",
            "S",
            "1",
            "1s",
            "123456789m",
            "-1S",
            "1.5S",
            "+1S",
            " 1S",
        ] {
            assert_eq!(read(bad), Err(Code::InvalidArgument), "{bad}");
        }
    }

    #[test]
    fn grpc_requests_are_recognized() {
        let of = |version, method: &str, kind: &str| {
            let request = http::Request::builder()
                .version(version)
                .method(method)
                .header(CONTENT_TYPE, kind)
                .body(())
                .unwrap();
            is_grpc(&request)
        };
        let one = Version::HTTP_11;
        let two = Version::HTTP_2;
        assert!(of(two, "POST", "application/grpc"));
        assert!(of(two, "POST", "application/grpc+proto"));
        assert!(of(two, "POST", "application/grpc;x=y"));
        assert!(!of(two, "POST", "application/grpc-web"));
        assert!(!of(two, "POST", "application/json"));
        assert!(!of(two, "GET", "application/grpc"));
        assert!(!of(one, "POST", "application/grpc"));
    }
}
