//! Framing, status and trailers of calls that have one request, as specified in
//! <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
//!
//! tonic runs unary calls through its streaming code, which allocates two 8 KiB buffers and 3 KiB of state per call.
//! That was a quarter of the cost of a `Get`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use firn_api::code::Code;
use firn_service::error::Error;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::{Body, Frame, SizeHint};
use prost::Message;
use tonic::Status;
use tonic::codegen::tokio_stream::Stream;
use tonic::metadata::MetadataValue;

use crate::grpc::{Reply, status};

/// Size of the message prefix: a compression flag (1 if compressed) and the length.
pub(super) const PREFIX_BYTES: usize = 5;
const ENCODING: &str = "grpc-encoding";
const ACCEPTED: &str = "grpc-accept-encoding";
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const OK: HeaderValue = HeaderValue::from_static("0");

/// Decodes the single message of a request.
pub(crate) fn read<M: Message + Default>(headers: &HeaderMap, body: Bytes) -> Result<M, Status> {
    M::decode(without_prefix(headers, body)?).map_err(|e| {
        let detail = format!("the message cannot be read: {e}");
        status::from_error(&Error::new(Code::InvalidEncoding, detail))
    })
}

/// The encoded message in a body.
fn without_prefix(headers: &HeaderMap, mut body: Bytes) -> Result<Bytes, Status> {
    if let Some(encoding) = headers.get(ENCODING)
        && encoding != "identity"
    {
        let shown = encoding.as_bytes().escape_ascii();
        let detail = format!("{ENCODING}: {shown} is not supported; send messages uncompressed");
        let mut status = Status::unimplemented(detail);
        // Tells the client which encoding to use instead.
        let identity = MetadataValue::from_static("identity");
        status.metadata_mut().insert(ACCEPTED, identity);
        return Err(status);
    }
    let broken = |detail: String| {
        Err(status::from_error(&Error::new(
            Code::InvalidEncoding,
            detail,
        )))
    };
    if body.len() < PREFIX_BYTES {
        return broken(format!(
            "the request has {} bytes, but the message prefix requires {PREFIX_BYTES}",
            body.len()
        ));
    }
    let is_compressed = body.get_u8() != 0;
    let len = body.get_u32();
    if is_compressed {
        // The gRPC compression specification requires this status code.
        let detail = "the message is marked as compressed, but grpc-encoding names no compression";
        return Err(Status::internal(detail));
    }
    if body.len() as u64 != u64::from(len) {
        return broken(format!(
            "the message prefix declares {len} bytes, {} follow; this call has exactly one message",
            body.len()
        ));
    }
    Ok(body)
}

/// Builds a reply that contains `message`.
pub(crate) fn reply(message: &impl Message) -> Reply {
    let len = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + len);
    framed.put_u8(0);
    let Ok(len) = u32::try_from(len) else {
        let detail = format!(
            "the reply has {len} bytes, but the limit for a message is {}",
            u32::MAX
        );
        return Status::resource_exhausted(detail).into_http();
    };
    framed.put_u32(len);
    // Not expected to fail: the buffer grows as needed.
    if let Err(error) = message.encode(&mut framed) {
        return Status::internal(error.to_string()).into_http();
    }
    with_body(CallBody::Message(framed.freeze()))
}

/// Fills in the prefix of a message that was encoded behind [`PREFIX_BYTES`] zeros.
pub(super) fn finish_message(mut framed: Vec<u8>) -> Result<Bytes, Status> {
    let len = u32::try_from(framed.len() - PREFIX_BYTES);
    let len =
        len.map_err(|_| Status::resource_exhausted("a message of the reply exceeds 4 GiB"))?;
    (&mut framed[1..]).put_u32(len);
    Ok(framed.into())
}

pub(super) fn with_body(body: CallBody) -> Reply {
    let mut reply = Response::new(body);
    let kind = HeaderValue::from_static("application/grpc");
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    reply
}

/// Messages with their prefixes. An error is the status of the call.
#[derive(derive_more::Debug)]
#[debug("Messages")]
pub(crate) struct Messages(pub(super) Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>);

/// The body of a reply.
#[derive(Debug, Default)]
pub(crate) enum CallBody {
    /// A message that is yet to be sent.
    Message(Bytes),
    /// The message was sent, and the trailers are next.
    Trailers,
    /// Nothing is left to send. If no message was sent, the headers carry the status.
    #[default]
    Ended,
    /// A stream of messages.
    Messages(Messages),
    /// The reply of one of tonic's services.
    Stream(tonic::body::Body),
}

impl Body for CallBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        match this {
            Self::Message(message) => {
                let message = std::mem::take(message);
                *this = Self::Trailers;
                Poll::Ready(Some(Ok(Frame::data(message))))
            }
            Self::Trailers => {
                *this = Self::Ended;
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(STATUS, OK);
                Poll::Ready(Some(Ok(Frame::trailers(trailers))))
            }
            Self::Messages(messages) => match ready!(messages.0.as_mut().poll_next(cx)) {
                Some(Ok(message)) => Poll::Ready(Some(Ok(Frame::data(message)))),
                Some(Err(status)) => {
                    *this = Self::Ended;
                    let mut trailers = HeaderMap::new();
                    status.add_header(&mut trailers)?;
                    Poll::Ready(Some(Ok(Frame::trailers(trailers))))
                }
                None => {
                    *this = Self::Trailers;
                    self.poll_frame(cx)
                }
            },
            Self::Ended => Poll::Ready(None),
            Self::Stream(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Message(_) | Self::Messages(_) | Self::Trailers => false,
            Self::Ended => true,
            Self::Stream(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            // An exact size would be sent as `content-length`, but the deadline may still cut the body short.
            Self::Message(_) | Self::Messages(_) | Self::Trailers => SizeHint::default(),
            Self::Ended => SizeHint::with_exact(0),
            Self::Stream(body) => body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::grpc::proto::GetRequest;

    fn framed(flag: u8, len: u32, message: &[u8]) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(flag);
        out.put_u32(len);
        out.put_slice(message);
        out.freeze()
    }

    #[test]
    fn a_request_is_one_whole_message() {
        let request = GetRequest {
            key: Bytes::from_static(b"k"),
            ..GetRequest::default()
        };
        let message = request.encode_to_vec();
        let len = message.len() as u32;
        let none = HeaderMap::new();
        let of = |headers: &HeaderMap, body: Bytes| {
            let read: Result<GetRequest, _> = read(headers, body);
            read.map_err(|status| (status.code(), status.message().to_owned()))
        };
        assert_eq!(of(&none, framed(0, len, &message)), Ok(request.clone()));
        let twice = [&message[..], &framed(0, len, &message)].concat();
        for (body, named) in [
            (Bytes::new(), "0 bytes"),
            (Bytes::from_static(&[0; 4]), "4 bytes"),
            (framed(0, len + 1, &message), "4 bytes, 3 follow"),
            (framed(0, u32::MAX, &message), "4294967295 bytes"),
            (framed(0, len, &twice), "one message"),
            (framed(0, 1, &[0xff]), "cannot be read"),
        ] {
            let (code, detail) = of(&none, body).unwrap_err();
            assert_eq!(code, tonic::Code::InvalidArgument);
            assert!(detail.contains(named), "{detail}");
        }
        let (code, detail) = of(&none, framed(1, len, &message)).unwrap_err();
        assert_eq!(code, tonic::Code::Internal);
        assert!(detail.contains("compressed"), "{detail}");
        let mut headers = HeaderMap::new();
        headers.insert(ENCODING, HeaderValue::from_static("identity"));
        assert_eq!(of(&headers, framed(0, len, &message)), Ok(request));
        headers.insert(ENCODING, HeaderValue::from_static("gzip"));
        let (code, detail) = of(&headers, framed(0, len, &message)).unwrap_err();
        assert_eq!(code, tonic::Code::Unimplemented);
        assert!(detail.contains("gzip"), "{detail}");
        let status = read::<GetRequest>(&headers, Bytes::new()).unwrap_err();
        assert_eq!(status.metadata().get(ACCEPTED).unwrap(), "identity");
    }

    #[tokio::test]
    async fn a_reply_is_a_message_and_its_status() {
        let message = GetRequest {
            namespace: "n".into(),
            ..GetRequest::default()
        };
        let reply = reply(&message);
        assert_eq!(reply.headers()[CONTENT_TYPE], "application/grpc");
        let mut body = reply.into_body();
        assert_eq!(body.size_hint().exact(), None);
        let mut next = async || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        let sent = next().await.unwrap().unwrap().into_data().unwrap();
        let encoded = message.encode_to_vec();
        assert_eq!(sent, framed(0, encoded.len() as u32, &encoded));
        let trailers = next().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers.get(&STATUS), Some(&OK));
        assert_eq!(trailers.len(), 1);
        assert!(next().await.is_none() && body.is_end_stream());
    }
}
