//! One key over HTTP: the value is the body, the version is the `ETag`.

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{KV_EXPIRES_AT, KV_WAITED, PREFER};
use firn_service::error::{Error, Result};
use firn_service::expiry::checked_expiry;
use firn_service::request::kv::{Condition, ValueType, Write, WriteOptions};
use http::header::{
    ACCEPT, CONTENT_TYPE, ETAG, HeaderName, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE,
};
use http::request::Parts;
use http::{HeaderValue, StatusCode};

use crate::http::body::{ReplyBody, Upload, receive};
use crate::http::problem::etag;
use crate::http::query::{Params, key_of};
use crate::http::request::Request;
use crate::http::write_headers::{ATTEMPT_PARAMETER, KEY_PARAMETER, key_or_first_attempt};
use crate::http::{Reply, RequestHandler, add_consistency, empty, written};

/// `GET` and `HEAD`: hyper leaves the body of a `HEAD` reply out.
pub(crate) async fn get(
    frontend: &RequestHandler,
    ns: &str,
    raw: &str,
    parts: &Parts,
) -> Result<Reply> {
    let params = Params::parse(parts.uri.query(), &["consistency", "key_enc", "at"])?;
    let consistency = params.consistency()?;
    let must_match = tags(parts, IF_MATCH)?;
    let must_differ = tags(parts, IF_NONE_MATCH)?;
    let key = key_of(raw, params.keys_are_base64()?)?;
    let found = match params.text("at")? {
        None => frontend.service.get_content(ns, key, consistency).await?,
        Some(id) => frontend
            .service
            .multi_get_at(ns, &[key], id)
            .await?
            .pop()
            .flatten(),
    };
    let is_document = found.as_ref().is_some_and(|found| found.is_document);
    let entry = found.map(|found| found.entry);
    let version = entry.as_ref().map(|e| e.version.0);
    // A missing key is reported before conditions are evaluated (RFC 9110, 13.2.1).
    if let (Some(tags), Some(_)) = (must_match, version)
        && !tags.iter().any(|tag| !tag.weak && tag.matches(version))
    {
        let detail = "the key's version does not match If-Match";
        return Err(Error {
            version,
            ..Error::new(Code::ConditionFailed, detail)
        });
    }
    let Some(entry) = entry else {
        return Err(Error::new(Code::NotFound, "the key does not exist"));
    };
    let unchanged = must_differ.is_some_and(|tags| tags.iter().any(|tag| tag.matches(version)));
    let mut reply = if unchanged {
        empty(StatusCode::NOT_MODIFIED)
    } else {
        // Zero-copy: the value, possibly in a cached block, is referenced until the socket has taken it.
        let mut reply = Reply::new(ReplyBody::full(Bytes::from_owner(entry.value)));
        let kind = if is_document {
            const { HeaderValue::from_static("application/json") }
        } else {
            const { HeaderValue::from_static("application/octet-stream") }
        };
        reply.headers_mut().insert(CONTENT_TYPE, kind);
        reply
    };
    reply.headers_mut().insert(ETAG, etag(entry.version.0));
    add_consistency(&mut reply, consistency);
    if let Some(ms) = entry.expires_at_ms {
        let seconds = format!("{}.{:03}", ms / 1_000, ms % 1_000);
        if let Ok(value) =
            HeaderValue::from_str(seconds.trim_end_matches('0').trim_end_matches('.'))
        {
            reply.headers_mut().insert(KV_EXPIRES_AT, value);
        }
    }
    Ok(reply)
}

/// `PUT`: 204, or 201 where `If-None-Match: *` shows that the key is new.
pub(crate) async fn put(
    frontend: &RequestHandler,
    ns: &str,
    raw: &str,
    parts: &Parts,
    body: &mut Upload,
    running: &Request,
) -> Result<Reply> {
    let allowed_params = [
        "ttl",
        "expires_at",
        "durability",
        "key_enc",
        "type",
        "wait",
        "waited",
        KEY_PARAMETER,
        ATTEMPT_PARAMETER,
    ];
    let params = Params::parse(parts.uri.query(), &allowed_params)?;
    let durability = params.durability(&frontend.service)?;
    let expiry = match (params.ttl()?, params.parsed("expires_at", unix_seconds)?) {
        (Some(_), Some(_)) => return Err(Error::invalid("ttl and expires_at exclude each other")),
        (Some(ttl), None) => Some(frontend.service.store().expiry_of(ttl)?),
        (None, Some(ms)) => Some(checked_expiry(ms)?),
        (None, None) => None,
    };
    let condition = condition(parts)?;
    let options = WriteOptions {
        value_type: value_type(&params, parts, condition)?,
        idempotency_key: key_or_first_attempt(&parts.headers, &params)?,
        wait: params.wait()?,
    };
    let key = key_of(raw, params.keys_are_base64()?)?;
    firn_service::limits::key(frontend.service.store().limits(), &key)?;
    let limit = frontend.service.store().limits().value_bytes;
    let code = Code::ValueTooLarge;
    let name = "limits.value_bytes";
    let mut value = receive(
        &frontend.service,
        body,
        frontend.body_timeout,
        code,
        name,
        limit,
    )
    .await?;
    let write = Write {
        key,
        value: Some(value.take()),
        expiry,
        condition,
        durability,
    };
    running.set_wait(options.wait);
    let done = frontend.service.write_with(ns, write, options).await?;
    let created = condition == Some(Condition::Absent);
    let status = if created {
        StatusCode::CREATED
    } else {
        StatusCode::NO_CONTENT
    };
    let mut reply = written(empty(status), done.version, done.durability);
    reply.headers_mut().insert(ETAG, etag(done.version));
    if let Some(waited_ms) = done.waited_ms {
        reply.headers_mut().insert(KV_WAITED, waited_ms.into());
    }
    Ok(reply)
}

/// `DELETE`: 204, whether or not the key existed.
pub(crate) async fn delete(
    frontend: &RequestHandler,
    ns: &str,
    raw: &str,
    parts: &Parts,
) -> Result<Reply> {
    let allowed_params = ["durability", "key_enc", KEY_PARAMETER, ATTEMPT_PARAMETER];
    let params = Params::parse(parts.uri.query(), &allowed_params)?;
    let durability = params.durability(&frontend.service)?;
    let condition = condition(parts)?;
    if condition == Some(Condition::Absent) {
        return Err(Error::invalid("If-None-Match cannot be used with DELETE"));
    }
    let key = key_of(raw, params.keys_are_base64()?)?;
    let write = Write {
        key,
        value: None,
        expiry: None,
        condition,
        durability,
    };
    let options = WriteOptions {
        idempotency_key: key_or_first_attempt(&parts.headers, &params)?,
        ..WriteOptions::default()
    };
    let done = frontend.service.write_with(ns, write, options).await?;
    Ok(written(
        empty(StatusCode::NO_CONTENT),
        done.version,
        done.durability,
    ))
}

/// Returns whether `Accept` lists `media_type` explicitly. Wildcards do not count.
pub(crate) fn accepts(parts: &Parts, media_type: &str) -> bool {
    let list = parts
        .headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    list.flat_map(|value| value.split(',')).any(|item| {
        let mut parts = item.split(';').map(str::trim);
        let is_listed = parts
            .next()
            .is_some_and(|t| t.eq_ignore_ascii_case(media_type));
        is_listed && !parts.any(is_refusal)
    })
}

/// Returns whether `Prefer` lists a hint.
pub(crate) fn prefers(parts: &Parts, hint: &str) -> bool {
    let lists = parts
        .headers
        .get_all(PREFER)
        .iter()
        .filter_map(|value| value.to_str().ok());
    lists
        .flat_map(|list| list.split(','))
        .any(|item| item.trim().eq_ignore_ascii_case(hint))
}

/// Returns whether a media type parameter is `q=0`, which means "not acceptable".
fn is_refusal(parameter: &str) -> bool {
    let weight = parameter
        .split_once('=')
        .filter(|(name, _)| name.trim().eq_ignore_ascii_case("q"));
    weight.is_some_and(|(_, weight)| weight.trim().parse() == Ok(0.0))
}

/// Decides whether a `PUT` stores a string or a document. Without the parameter `type`, a conditional `PUT` of
/// `application/json` keeps the key's type. So a client that reads a document and writes it back with its `ETag` keeps
/// it a document.
fn value_type(
    params: &Params<'_>,
    parts: &Parts,
    condition: Option<Condition>,
) -> Result<ValueType> {
    if let Some(name) = params.text("type")? {
        return ValueType::parse(name);
    }
    if matches!(condition, Some(Condition::Exists | Condition::Version(_)))
        && let Some(Ok(content_type)) = parts.headers.get(CONTENT_TYPE).map(HeaderValue::to_str)
        && let Some(media_type) = content_type.split(';').next()
        && media_type.trim().eq_ignore_ascii_case("application/json")
    {
        return Ok(ValueType::Unchanged);
    }
    Ok(ValueType::String)
}

/// Parses Unix seconds with up to three decimals into milliseconds.
fn unix_seconds(text: &str) -> std::result::Result<u64, String> {
    let bad =
        || format!("{text:?} is not a time: write Unix seconds, as 1800000000 or 1800000000.250");
    if !text.bytes().all(|b| b.is_ascii_digit() || b == b'.') {
        return Err(bad());
    }
    let time = firn_api::duration::parse(text).map_err(|_| bad())?;
    u64::try_from(time.as_millis()).map_err(|_| bad())
}

/// An entity tag in a conditional header. `any` stands for `*`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tag {
    weak: bool,
    any: bool,
    /// `None` for a tag that this server did not issue, which matches nothing.
    version: Option<u64>,
}

impl Tag {
    fn matches(&self, version: Option<u64>) -> bool {
        version.is_some() && (self.any || self.version == version)
    }
}

/// Parses the entity tags of a header. Returns `None` if the header is absent.
fn tags(parts: &Parts, name: HeaderName) -> Result<Option<Vec<Tag>>> {
    let mut tags = Vec::new();
    let mut present = false;
    for value in parts.headers.get_all(&name) {
        present = true;
        let bad = || {
            let shown = value.as_bytes().escape_ascii();
            Error::invalid(format!(
                "{name}: {shown} is not a list of entity tags, as \"12\", or *"
            ))
        };
        let text = value.to_str().map_err(|_| bad())?;
        for item in text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
        {
            if item == "*" {
                tags.push(Tag {
                    weak: false,
                    any: true,
                    version: None,
                });
                continue;
            }
            let (weak, quoted) = match item.strip_prefix("W/") {
                Some(rest) => (true, rest),
                None => (false, item),
            };
            let inner = quoted
                .strip_prefix('"')
                .and_then(|rest| rest.strip_suffix('"'));
            tags.push(Tag {
                weak,
                any: false,
                // Tags are compared as text: `"07"` and `"+7"` do not match version 7.
                version: inner
                    .ok_or_else(bad)?
                    .parse()
                    .ok()
                    .filter(|version: &u64| inner == Some(version.to_string().as_str())),
            });
        }
        if tags.is_empty() {
            return Err(bad());
        }
    }
    Ok(present.then_some(tags))
}

/// The condition of a write.
fn condition(parts: &Parts) -> Result<Option<Condition>> {
    match (tags(parts, IF_MATCH)?, tags(parts, IF_NONE_MATCH)?) {
        (None, _) if parts.headers.contains_key(IF_UNMODIFIED_SINCE) => Err(Error::invalid(
            "keys have no modification time, so If-Unmodified-Since cannot guard a write; use If-Match with the ETag",
        )),
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(Error::invalid(
            "If-Match and If-None-Match exclude each other",
        )),
        (None, Some(tags)) => match tags.as_slice() {
            [Tag { any: true, .. }] => Ok(Some(Condition::Absent)),
            _ => Err(Error::invalid("a write supports only If-None-Match: *")),
        },
        (Some(tags), None) => match tags.as_slice() {
            [Tag { any: true, .. }] => Ok(Some(Condition::Exists)),
            [
                Tag {
                    weak: false,
                    version: Some(version),
                    ..
                },
            ] => Ok(Some(Condition::Version(*version))),
            [_] => {
                let detail = "If-Match does not name a version: no key has this tag";
                Err(Error::new(Code::ConditionFailed, detail))
            }
            _ => Err(Error::invalid(
                "a write supports only a single tag in If-Match",
            )),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(headers: &[(HeaderName, &'static str)]) -> Parts {
        let mut request = http::Request::new(());
        for (name, value) in headers {
            request
                .headers_mut()
                .append(name, HeaderValue::from_static(value));
        }
        request.into_parts().0
    }

    #[test]
    fn conditions_of_writes() {
        let of = |headers: &[_]| condition(&parts(headers)).map_err(|e| e.code);
        assert_eq!(of(&[]), Ok(None));
        assert_eq!(of(&[(IF_MATCH, "\"7\"")]), Ok(Some(Condition::Version(7))));
        assert_eq!(of(&[(IF_MATCH, "*")]), Ok(Some(Condition::Exists)));
        assert_eq!(of(&[(IF_NONE_MATCH, "*")]), Ok(Some(Condition::Absent)));
        assert_eq!(of(&[(IF_MATCH, "W/\"7\"")]), Err(Code::ConditionFailed));
        assert_eq!(of(&[(IF_MATCH, "\"abc\"")]), Err(Code::ConditionFailed));
        assert_eq!(of(&[(IF_MATCH, "\"+7\"")]), Err(Code::ConditionFailed));
        assert_eq!(of(&[(IF_MATCH, "\"07\"")]), Err(Code::ConditionFailed));
        assert_eq!(of(&[(IF_MATCH, "7")]), Err(Code::InvalidArgument));
        assert_eq!(of(&[(IF_MATCH, "")]), Err(Code::InvalidArgument));
        assert_eq!(
            of(&[(IF_MATCH, "\"1\", \"2\"")]),
            Err(Code::InvalidArgument)
        );
        assert_eq!(of(&[(IF_NONE_MATCH, "\"1\"")]), Err(Code::InvalidArgument));
        assert_eq!(
            of(&[(IF_MATCH, "*"), (IF_NONE_MATCH, "*")]),
            Err(Code::InvalidArgument)
        );
    }

    #[test]
    fn a_zero_accept_weight_excludes_the_type() {
        let is_accepted = |accept| accepts(&parts(&[(ACCEPT, accept)]), "text/x");
        assert!(is_accepted("a/b, text/x;q=0.5") && is_accepted("Text/X"));
        assert!(
            !is_accepted("text/x; Q=0")
                && !is_accepted("text/x;a=1;q=0.000")
                && !is_accepted("*/*")
        );
    }

    #[test]
    fn times_are_unix_seconds() {
        assert_eq!(unix_seconds("1800000000"), Ok(1_800_000_000_000));
        assert_eq!(unix_seconds("1800000000.25"), Ok(1_800_000_000_250));
        for bad in ["", "1h", "-1", "now", "2026-01-01", "1.2.3"] {
            assert!(unix_seconds(bad).is_err(), "{bad}");
        }
    }
}
