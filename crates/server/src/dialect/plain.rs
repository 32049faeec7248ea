//! Replies of the dialects whose errors are lines of plain text: `kv-json`, `put-read`, `v1-raw`.

use firn_api::code::Code;
use firn_service::error::Error;
use http::header::{CONTENT_TYPE, HeaderName, LOCATION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};

use crate::dialect::{DialectReply, retry_after};
use crate::http::body::ReplyBody;
use crate::http::{Reply, empty};

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Builds a plain text reply.
pub(crate) fn text(status: StatusCode, body: &'static str) -> Reply {
    with_body(status, TEXT, ReplyBody::full(body))
}

/// Builds a reply with the given content type.
pub(crate) fn with_body(status: StatusCode, kind: HeaderValue, body: ReplyBody) -> Reply {
    let mut reply = Reply::new(body);
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    reply
}

/// Builds a one-line error reply, with `nosniff` so that browsers treat it as text.
pub(crate) fn line(code: Code, status: StatusCode, message: &str) -> DialectReply {
    let mut reply = with_body(status, TEXT, ReplyBody::full(format!("{message}\n")));
    let nosniff = HeaderValue::from_static("nosniff");
    reply.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    DialectReply::new(code, reply)
}

/// Builds a 400 reply.
pub(crate) fn bad_request(code: Code, message: &str) -> DialectReply {
    line(code, StatusCode::BAD_REQUEST, message)
}

/// Builds the 404 reply for an unknown path.
pub(crate) fn route_not_found() -> DialectReply {
    line(
        Code::RouteNotFound,
        StatusCode::NOT_FOUND,
        "404 page not found",
    )
}

/// Builds the reply for a service error. Internal errors use `internal_message`, the original store's message. Errors
/// that the original store did not have (disk full, overload, limits) keep their own status and message.
pub(crate) fn service_error(error: &Error, internal_message: &str) -> DialectReply {
    error.log("request failed");
    let status = error.code.http_status();
    let message = match status {
        500 => internal_message,
        _ => error.detail.as_str(),
    };
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut answer = line(error.code, status, message);
    retry_after(&mut answer.reply, error);
    answer
}

/// Builds a 301 redirect.
pub(crate) fn moved(to: &str, with_link: bool) -> DialectReply {
    let mut reply = empty(StatusCode::MOVED_PERMANENTLY);
    if with_link {
        let mut link = String::from("<a href=\"");
        for c in to.chars() {
            match c {
                '&' => link.push_str("&amp;"),
                '<' => link.push_str("&lt;"),
                '>' => link.push_str("&gt;"),
                '"' => link.push_str("&#34;"),
                '\'' => link.push_str("&#39;"),
                _ => link.push(c),
            }
        }
        link.push_str("\">Moved Permanently</a>.\n\n");
        let kind = HeaderValue::from_static("text/html; charset=utf-8");
        reply = with_body(StatusCode::MOVED_PERMANENTLY, kind, ReplyBody::full(link));
    }
    set(&mut reply, LOCATION, to);
    DialectReply::ok(reply)
}

/// Sets a header, unless `text` is not a valid header value.
pub(crate) fn set(reply: &mut Reply, name: HeaderName, text: &str) {
    if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
        reply.headers_mut().insert(name, value);
    }
}
