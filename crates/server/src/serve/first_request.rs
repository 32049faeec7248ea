//! Classifies an HTTP/1 request from its first bytes, without a full parse. Its type, urgency and timeout decide how it
//! is queued under overload.

use std::time::Duration;

use firn_api::http::KV_TIMEOUT;
use firn_service::line::Class;
use http::Method;

use crate::http::route::Target;
use crate::net::acceptor::FirstRequest;

/// Path prefixes of the requests that skip the queue under overload: health probes, metrics and cluster management.
const URGENT_PATHS: [&str; 5] = ["/livez", "/readyz", "/health", "/metrics", "/v1/cluster"];

/// Extracts the method and the path, which may be truncated if `input` is. An invalid method counts as `PUT`.
pub(super) fn request_line(input: &[u8]) -> (Method, &str) {
    let mut words = input.split(|byte| matches!(byte, b' ' | b'?'));
    let method = Method::from_bytes(words.next().unwrap_or_default());
    let path = str::from_utf8(words.next().unwrap_or_default());
    (method.unwrap_or(Method::PUT), path.unwrap_or_default())
}

pub(super) fn is_urgent(path: &str) -> bool {
    URGENT_PATHS.iter().any(|urgent| path.starts_with(urgent))
}

pub(super) fn class_of(method: &Method, path: &str) -> Class {
    let other = if method.is_safe() { "read" } else { "write" };
    Class::named(Target::parse(path).map_or(other, |target| target.op(method)))
}

pub(super) fn inspect(input: &[u8]) -> FirstRequest {
    let (_, path) = request_line(input);
    FirstRequest {
        is_urgent: is_urgent(path),
        timeout: timeout_in(input),
    }
}

/// The `KV-Timeout` of a request.
fn timeout_in(input: &[u8]) -> Option<Duration> {
    let mut lines = input.split_inclusive(|byte| *byte == b'\n');
    if !lines.next()?.ends_with(b" HTTP/1.1\r\n") {
        return None;
    }
    for line in lines {
        // The head ends with a line that has no colon.
        let (name, value) = str::from_utf8(line)
            .ok()?
            .strip_suffix("\r\n")?
            .split_once(':')?;
        if name.eq_ignore_ascii_case(KV_TIMEOUT) {
            return value.trim().parse().ok().map(Duration::from_millis);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_header_states_a_timeout() {
        let head = "PUT / HTTP/1.1\r\nHost: a\r\n";
        let timeout = |rest| timeout_in(format!("{head}{rest}").as_bytes());
        assert_eq!(
            timeout("KV-Timeout: 250\r\n"),
            Some(Duration::from_millis(250))
        );
        assert_eq!(timeout("KV-Timeout: 25"), None);
        assert_eq!(timeout("\r\nKV-Timeout: 250\r\n"), None);
        assert_eq!(timeout_in(b"PING\r\nKV-Timeout: 250\r\n"), None);
    }

    #[test]
    fn probes_are_urgent_and_ranges_do_not_share_the_class_of_gets() {
        assert!(inspect(b"GET /readyz?verbose HTTP/1.1\r\n").is_urgent);
        assert!(!inspect(b"GET /v1/keys/readyz HTTP/1.1\r\n").is_urgent);
        let class = |input| {
            let (method, path) = request_line(input);
            class_of(&method, path)
        };
        assert_eq!(class(b"GET /v1/keys/a HT"), Class::named("get"));
        assert_eq!(class(b"GET /v1/range?limit"), Class::named("range"));
        assert_eq!(class(b"\x16\x03\x01 \xff"), Class::named("write"));
    }
}
