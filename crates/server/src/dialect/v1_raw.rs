//! `v1-raw`: the value is the body, the key one segment of the path.
//!
//! | Request | Response |
//! |---|---|
//! | `PUT /v1/{key}` | 201; 400 if key or value are longer than 1,024 bytes |
//! | `GET /v1/{key}` | 200 and the bytes, with a guessed media type; 404 |
//! | `DELETE /v1/{key}` | 204, whether or not the key existed |
//! | `GET /healthz` | 200 |
//! | `GET /metrics` | Prometheus: this dialect's series and the server's |
//!
//! A key is percent-decoded only if the path is escaped exactly as Go escapes paths, and is used literally otherwise:
//! `/v1/sp%20ace` is `sp ace`, but `/v1/a%2Fb` is the five characters `a%2Fb`. CORS allows every origin, so this
//! dialect should be enabled only on request.

use std::time::Duration;

use firn_api::code::Code;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ALLOW, CONTENT_TYPE, ORIGIN,
    VARY,
};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::dialect::form::decode;
use crate::dialect::{Call, DialectReply, plain, sniff};
use crate::http::body::ReplyBody;
use crate::http::{Reply, empty};
use crate::telemetry::metrics;

const FAILED: &str = "Internal Server Error";

pub(super) async fn handle(call: &mut Call<'_>) -> DialectReply {
    let requested = call.parts.headers.get(ACCESS_CONTROL_REQUEST_METHOD);
    let has_origin = call.parts.headers.contains_key(ORIGIN);
    let mut answer = match requested {
        Some(method) if has_origin && call.method() == Method::OPTIONS => {
            let mut reply = empty(StatusCode::OK);
            let headers = reply.headers_mut();
            headers.insert(ACCESS_CONTROL_ALLOW_METHODS, method.clone());
            if let Some(names) = call.parts.headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
                headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
            }
            for name in [
                ACCESS_CONTROL_REQUEST_METHOD,
                ACCESS_CONTROL_REQUEST_HEADERS,
            ] {
                headers.append(VARY, HeaderValue::from(name));
            }
            DialectReply::ok(reply)
        }
        _ => route(call).await,
    };
    add_cors_headers(call.parts, &mut answer.reply);
    answer
}

/// Adds CORS headers that let any origin read the reply.
pub(super) fn add_cors_headers(parts: &Parts, reply: &mut Reply) {
    let headers = reply.headers_mut();
    headers.append(VARY, HeaderValue::from(ORIGIN));
    if parts.headers.contains_key(ORIGIN) {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    }
}

async fn route(call: &mut Call<'_>) -> DialectReply {
    match call.path() {
        "/healthz" => {
            call.op = "health";
            if call.method() != Method::GET {
                return not_allowed(&[Method::GET]);
            }
            DialectReply::ok(plain::text(StatusCode::OK, "kv-store up and healthy"))
        }
        "/metrics" => {
            call.op = "metrics";
            if call.method() != Method::GET {
                return not_allowed(&[Method::GET]);
            }
            metrics_page(call).await
        }
        path => match key_of(path) {
            Ok(Some(key)) => {
                let begin = call.frontend.service.store().clock().monotonic();
                let answer = handle_key(call, key).await;
                let end = call.frontend.service.store().clock().monotonic();
                let elapsed = end.saturating_sub(begin);
                let counters = &call.dialect_handler.counters;
                counters.record_request(call.op, call.method(), &answer, elapsed);
                answer
            }
            Ok(None) => plain::route_not_found(),
            Err(()) => {
                let message = "400 Bad Request: invalid percent-encoding in the path";
                plain::bad_request(Code::InvalidEncoding, message)
            }
        },
    }
}

async fn handle_key(call: &mut Call<'_>, key: Vec<u8>) -> DialectReply {
    match *call.method() {
        Method::PUT => {
            call.op = "put";
            let dialect_limits = &call.dialect_handler.dialect_limits;
            if key.len() as u64 > dialect_limits.key_bytes {
                return plain::bad_request(Code::KeyTooLarge, "key too large");
            }
            let value = match call
                .body(super::RAW_VALUE_LIMIT, dialect_limits.value_bytes)
                .await
            {
                Ok(value) => value,
                Err(error) if error.code == Code::BodyTooLarge => {
                    return plain::bad_request(Code::ValueTooLarge, "value too large");
                }
                Err(error) => return plain::service_error(&error, FAILED),
            };
            match call.put(key, value).await {
                Ok(()) => DialectReply::ok(empty(StatusCode::CREATED)),
                Err(error) => plain::service_error(&error, FAILED),
            }
        }
        Method::GET => match call.get(key).await {
            Ok(Some(value)) => {
                let kind = (!value.is_empty()).then(|| sniff::media_type(&value));
                let mut reply = Reply::new(ReplyBody::full(value));
                if let Some(kind) = kind {
                    let kind = HeaderValue::from_static(kind);
                    reply.headers_mut().insert(CONTENT_TYPE, kind);
                }
                DialectReply::ok(reply)
            }
            // An oversized key cannot exist, so it is reported as not found.
            Ok(None) => key_not_found(),
            Err(error) if error.code == Code::KeyTooLarge => key_not_found(),
            Err(error) => plain::service_error(&error, FAILED),
        },
        Method::DELETE => match call.delete(key).await {
            Ok(()) => DialectReply::ok(empty(StatusCode::NO_CONTENT)),
            Err(error) if error.code == Code::KeyTooLarge => {
                DialectReply::ok(empty(StatusCode::NO_CONTENT))
            }
            Err(error) => plain::service_error(&error, FAILED),
        },
        _ => not_allowed(&[Method::PUT, Method::GET, Method::DELETE]),
    }
}

fn key_not_found() -> DialectReply {
    DialectReply {
        code: Some(Code::NotFound),
        ..plain::route_not_found()
    }
}

fn not_allowed(methods: &[Method]) -> DialectReply {
    let mut reply = empty(StatusCode::METHOD_NOT_ALLOWED);
    for method in methods {
        // One header per method, as in the original store.
        if let Ok(name) = HeaderValue::from_str(method.as_str()) {
            reply.headers_mut().append(ALLOW, name);
        }
    }
    DialectReply::new(Code::MethodNotAllowed, reply)
}

/// Extracts the key from a path under `/v1/`. Returns `None` if there is no key, and an error for an invalid escape.
fn key_of(path: &str) -> Result<Option<Vec<u8>>, ()> {
    let decoded = decode(path, false).ok_or(())?;
    let is_canonical = escape(&decoded) == path;
    let full_key = if is_canonical {
        decoded
    } else {
        path.as_bytes().to_vec()
    };
    let key = full_key.strip_prefix(b"/v1/").unwrap_or_default();
    let is_single_segment = !key.is_empty() && !key.contains(&b'/');
    Ok(is_single_segment.then(|| key.to_vec()))
}

/// Escapes a path as Go's `net/url` does by default.
fn escape(path: &[u8]) -> String {
    let mut out = String::with_capacity(path.len());
    for &byte in path {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' => out.push(char::from(byte)),
            b'-' | b'_' | b'.' | b'~' | b'$' | b'&' | b'+' | b',' | b'/' | b':' | b';' | b'='
            | b'@' => out.push(char::from(byte)),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

async fn metrics_page(call: &Call<'_>) -> DialectReply {
    let metrics = std::sync::Arc::clone(&call.frontend.metrics);
    let dialect_metrics = call.dialect_handler.counters.page();
    let page = call.frontend.service.store().blocking(move || {
        let internal =
            |e: std::fmt::Error| firn_service::error::Error::new(Code::Internal, e.to_string());
        Ok(dialect_metrics.map_err(internal)? + &metrics.prometheus_page().map_err(internal)?)
    });
    match page.await {
        Ok(page) => {
            let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
            DialectReply::ok(plain::with_body(
                StatusCode::OK,
                kind,
                ReplyBody::full(page),
            ))
        }
        Err(error) => plain::service_error(&error, FAILED),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OpLabels {
    transport: &'static str,
    operation: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    transport: &'static str,
    code: u16,
    method: &'static str,
    endpoint: &'static str,
}

type Histograms<L> = Family<L, Histogram, fn() -> Histogram>;

/// The metrics that existing dashboards of this dialect use. Keys are not used as labels, to bound the number of
/// series.
#[derive(Debug)]
pub(crate) struct Counters {
    registry: Registry,
    operations: Family<OpLabels, Counter>,
    latencies: Histograms<OpLabels>,
    requests: Family<RequestLabels, Counter>,
    durations: Histograms<RequestLabels>,
}

fn histogram() -> Histogram {
    Histogram::new([
        0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        5.0, 10.0,
    ])
}

impl Default for Counters {
    fn default() -> Self {
        let mut registry = Registry::default();
        let operations = Family::default();
        let requests = Family::default();
        let latencies: Histograms<_> = Family::new_with_constructor(histogram);
        let durations: Histograms<_> = Family::new_with_constructor(histogram);
        registry.register(
            "kv_operations",
            "Operations that succeeded",
            operations.clone(),
        );
        let help = "Time of operations that succeeded";
        registry.register("kv_operations_latency_seconds", help, latencies.clone());
        registry.register("requests", "Requests below /v1/", requests.clone());
        let help = "Time of requests below /v1/";
        registry.register("requests_seconds", help, durations.clone());
        Self {
            registry,
            operations,
            latencies,
            requests,
            durations,
        }
    }
}

impl Counters {
    fn record_request(
        &self,
        op: &'static str,
        method: &Method,
        answer: &DialectReply,
        elapsed: Duration,
    ) {
        let elapsed = elapsed.as_secs_f64();
        let transport = "http";
        if answer.code.is_none() {
            let labels = OpLabels {
                transport,
                operation: op,
            };
            self.operations.get_or_create(&labels).inc();
            self.latencies.get_or_create(&labels).observe(elapsed);
        }
        // Clients can send arbitrary methods, but label values must be bounded.
        let known = ["PUT", "GET", "DELETE", "POST", "HEAD", "OPTIONS", "PATCH"];
        let method = known.iter().find(|name| method == **name);
        let labels = RequestLabels {
            transport,
            code: answer.reply.status().as_u16(),
            method: method.copied().unwrap_or("other"),
            endpoint: "/v1/{key}",
        };
        self.requests.get_or_create(&labels).inc();
        self.durations.get_or_create(&labels).observe(elapsed);
    }

    fn page(&self) -> Result<String, std::fmt::Error> {
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &self.registry)?;
        Ok(metrics::to_prometheus(&page))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_decoded_only_if_canonically_escaped() {
        for (path, key) in [
            ("/v1/a%2Fb", Some(&b"a%2Fb"[..])),
            ("/v1/sp%20ace", Some(b"sp ace")),
            ("/v1/sp+ace", Some(b"sp+ace")),
            ("/v1/%C3%A9", Some("\u{e9}".as_bytes())),
            ("/v1/%c3%a9", Some(b"%c3%a9")),
            ("/v1/%FF", Some(b"\xff")),
            ("/v1/a!b", Some(b"a!b")),
            ("/v1/a:b", Some(b"a:b")),
            ("/v1/", None),
            ("/v1", None),
            ("/v1/a/b", None),
            ("/nope", None),
        ] {
            assert_eq!(key_of(path), Ok(key.map(<[u8]>::to_vec)), "{path}");
        }
        assert_eq!(key_of("/v1/%zz"), Err(()));
    }
}
