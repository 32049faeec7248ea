//! `kv-json`: a JSON object under `/kv/{key}`.
//!
//! | Request | Response |
//! |---|---|
//! | `POST /kv/{key}` `{"value":"x"}` | 201 |
//! | `GET /kv/{key}` | 200 `{"key":"k","value":"x"}` |
//! | `DELETE /kv/{key}` | 204; 500 if the key does not exist |
//! | `GET /kv/?start=a&end=b` | 200 `{"a":"1","b":"2"}`, both ends inclusive |
//! | `POST /kv/batch` `[{"key":"a","value":"1"}]` | 201, all or nothing |
//! | any `/health` | 200 `{"status": "ok"}` |
//!
//! The key is the second segment of the decoded path, and further segments are ignored. Empty values cannot be stored.
//! Each connection is limited to ten requests in five seconds ([`super::rate_limit`]).

use firn_api::code::Code;
use http::{HeaderValue, Method, StatusCode};

use crate::dialect::form::{BadEscape, Params, decode};
use crate::dialect::render::{Shape, push_html_safe, push_pair};
use crate::dialect::{Call, DialectReply, plain};
use crate::http::{empty, json_bytes};
use firn_api::lenient_json::{Json, Kind, SyntaxError, Utf8};

const FAILED_READ: &str = "Internal server error";
const FAILED_WRITE: &str = "SSTable Write Failed";
const FAILED_BATCH: &str = "Batch WAL Write Failed";
const FAILED_DELETE: &str = "Failed to delete key";
const JSON: HeaderValue = HeaderValue::from_static("application/json");

pub(super) fn too_many() -> DialectReply {
    // Counted as `overloaded`, but sent with the dialect's own status.
    let status = StatusCode::TOO_MANY_REQUESTS;
    plain::line(Code::Overloaded, status, "Too many requests")
}

pub(super) async fn handle(call: &mut Call<'_>) -> DialectReply {
    let path = call.path();
    let normalized = cleaned(path);
    if normalized != path || path == "/kv" {
        let mut to = if path == "/kv" {
            "/kv/".into()
        } else {
            normalized
        };
        if let Some(query) = call.parts.uri.query() {
            to = format!("{to}?{query}");
        }
        return plain::moved(&to, call.method() == Method::GET);
    }
    if path == "/health" {
        call.op = "health";
        return DialectReply::ok(plain::text(StatusCode::OK, "{\"status\": \"ok\"}"));
    }
    if !path.starts_with("/kv/") {
        return plain::route_not_found();
    }
    let not_allowed = || {
        let status = StatusCode::METHOD_NOT_ALLOWED;
        plain::line(Code::MethodNotAllowed, status, "Method Not Allowed")
    };
    let Some(decoded) = decode(path, false) else {
        return plain::bad_request(
            Code::InvalidEncoding,
            "400 Bad Request: invalid percent-encoding in the path",
        );
    };
    if path == "/kv/batch" {
        return match *call.method() {
            Method::POST => batch(call).await,
            _ => not_allowed(),
        };
    }
    let key = decoded.split(|&b| b == b'/').nth(2).unwrap_or_default();
    let key = key.to_vec();
    let no_key = || plain::bad_request(Code::InvalidArgument, "Missing key in URL");
    match *call.method() {
        Method::GET => {
            let params = Params::parse(call.raw_query(), BadEscape::Drop);
            if let (Some(start), Some(end)) = (params.get("start"), params.get("end")) {
                return range(call, start, end).await;
            }
            if key.is_empty() {
                return no_key();
            }
            get(call, key).await
        }
        Method::POST if key.is_empty() => no_key(),
        Method::POST => put(call, key).await,
        Method::DELETE if key.is_empty() => no_key(),
        Method::DELETE => match call.delete_existing(key).await {
            Ok(true) => DialectReply::ok(empty(StatusCode::NO_CONTENT)),
            Ok(false) => {
                let status = StatusCode::INTERNAL_SERVER_ERROR;
                plain::line(Code::NotFound, status, FAILED_DELETE)
            }
            Err(error) => plain::service_error(&error, FAILED_DELETE),
        },
        _ => not_allowed(),
    }
}

async fn get(call: &mut Call<'_>, key: Vec<u8>) -> DialectReply {
    match call.get(key.clone()).await {
        Ok(Some(value)) => {
            let reservation = match call.reserve_rendered(&key, &value) {
                Ok(reservation) => reservation,
                Err(error) => return plain::service_error(&error, FAILED_READ),
            };
            let mut body = Vec::with_capacity(key.len() + value.len() + 24);
            push_pair(&mut body, &key, &value, push_html_safe);
            drop(reservation);
            body.push(b'\n');
            DialectReply::ok(json_bytes(StatusCode::OK, body))
        }
        Ok(None) => plain::line(Code::NotFound, StatusCode::NOT_FOUND, "Key not found"),
        Err(error) => plain::service_error(&error, FAILED_READ),
    }
}

async fn range(call: &mut Call<'_>, start: &[u8], end: &[u8]) -> DialectReply {
    if start.is_empty() || end.is_empty() {
        let message = "Missing start or end key in query";
        return plain::bad_request(Code::InvalidArgument, message);
    }
    match call.range(start, end, Shape::Object).await {
        Ok(body) => DialectReply::ok(plain::with_body(StatusCode::OK, JSON, body)),
        Err(error) => plain::service_error(&error, FAILED_READ),
    }
}

fn not_json() -> DialectReply {
    plain::bad_request(Code::InvalidJson, "Invalid JSON request")
}

async fn put(call: &mut Call<'_>, key: Vec<u8>) -> DialectReply {
    // Data after the JSON value is ignored.
    let read = match call
        .parse_body(|body| fields(&mut Json::new(body, Utf8::EachByte), ["value"]))
        .await
    {
        Ok(read) => read,
        Err(error) => return plain::service_error(&error, FAILED_WRITE),
    };
    match read {
        Err(_) | Ok(Err(WrongType)) => not_json(),
        Ok(Ok([value])) if value.is_empty() => {
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            plain::line(Code::InvalidArgument, status, "WAL Write Failed")
        }
        Ok(Ok([value])) => match call.put(key, value).await {
            Ok(()) => DialectReply::ok(empty(StatusCode::CREATED)),
            Err(error) => plain::service_error(&error, FAILED_WRITE),
        },
    }
}

async fn batch(call: &mut Call<'_>) -> DialectReply {
    let fits_batch = call.fits_batch();
    let parse = move |body: &[u8]| {
        let mut json = Json::new(body, Utf8::EachByte);
        let mut entries = Vec::new();
        let mut wrong = false;
        let read = match json.kind() {
            Ok(Kind::Null) => json.skip(),
            _ => json.array(&mut |json| {
                match fields(json, ["key", "value"])? {
                    Ok([key, value]) if fits_batch(entries.len()) => entries.push((key, value)),
                    Ok(_) => {}
                    Err(WrongType) => wrong = true,
                }
                Ok(())
            }),
        };
        (read.is_ok() && !wrong).then_some(entries)
    };
    let entries = match call.parse_body(parse).await {
        Ok(Some(entries)) => entries,
        Ok(None) => return not_json(),
        Err(error) => return plain::service_error(&error, FAILED_BATCH),
    };
    let has_empty_field = |(key, value): &(String, String)| key.is_empty() || value.is_empty();
    if entries.iter().any(has_empty_field) {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return plain::line(Code::InvalidArgument, status, FAILED_BATCH);
    }
    let entries = entries.into_iter().map(|(key, value)| (key, Some(value)));
    match call.batch(entries.collect()).await {
        Ok(()) => DialectReply::ok(empty(StatusCode::CREATED)),
        Err(error) => plain::service_error(&error, FAILED_BATCH),
    }
}

/// A field is not a string.
#[derive(Debug)]
pub(super) struct WrongType;

/// Reads the named string fields of an object, matching names case-insensitively. Absent and null fields are empty, and
/// a top-level `null` counts as an empty object. Other fields are ignored.
pub(super) fn fields<const N: usize>(
    json: &mut Json<'_>,
    names: [&str; N],
) -> Result<Result<[String; N], WrongType>, SyntaxError> {
    let mut values = [const { String::new() }; N];
    let mut wrong = false;
    match json.kind()? {
        Kind::Object => json.object(&mut |json, name| {
            let at = names.iter().position(|n| n.eq_ignore_ascii_case(&name));
            let Some(at) = at else {
                return json.skip();
            };
            match json.string_or_kind()? {
                Ok(text) => values[at] = text,
                Err(Kind::Null) => {}
                Err(_) => wrong = true,
            }
            Ok(())
        })?,
        Kind::Null => json.skip()?,
        _ => {
            json.skip()?;
            wrong = true;
        }
    }
    Ok(if wrong { Err(WrongType) } else { Ok(values) })
}

/// The path without `//`, `/./` and `/../`.
fn cleaned(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    let mut out = String::with_capacity(path.len() + 1);
    for segment in &segments {
        out.push('/');
        out.push_str(segment);
    }
    if out.is_empty() || path.ends_with('/') {
        out.push('/');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized() {
        for (path, normalized) in [
            ("/", "/"),
            ("/kv/", "/kv/"),
            ("/kv//dbl", "/kv/dbl"),
            ("/kv/../x", "/x"),
            ("/kv/./x/", "/kv/x/"),
            ("/..", "/"),
            ("/kv/p/q", "/kv/p/q"),
        ] {
            assert_eq!(cleaned(path), normalized);
        }
    }

    #[test]
    fn fields_are_found_in_any_letter_case() {
        let read = |text: &str| fields(&mut Json::new(text.as_bytes(), Utf8::EachByte), ["value"]);
        assert_eq!(
            read("{\"VALUE\":\"x\",\"o\":[1]} rest").unwrap().unwrap(),
            ["x"]
        );
        assert_eq!(read("null").unwrap().unwrap(), [""]);
        assert!(read("{\"value\":5}").unwrap().is_err());
        assert!(read("[]").unwrap().is_err());
        assert!(read("{\"value\":\"x\"").is_err());
    }
}
