//! The request headers that all writes have in common.

use firn_api::http::IDEMPOTENCY_KEY;
use firn_service::IdempotencyKey;
use firn_service::error::{Error, Result};
use http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use http::{HeaderMap, HeaderName};

use crate::http::query::Params;

/// The query parameter that can replace the header `Idempotency-Key`. A server without support for keys refuses the
/// parameter, whereas it would silently ignore the header.
pub(crate) const KEY_PARAMETER: &str = "idempotency_key";

/// The query parameter with which the retry of a write names its place in a group that had an ID.
pub(crate) const ATTEMPT_PARAMETER: &str = "first_attempt";

static KEY_HEADER: HeaderName = HeaderName::from_static(IDEMPOTENCY_KEY);

/// The idempotency key of an HTTP request or a gRPC call. `parameter` is the one in its query.
pub(crate) fn idempotency_key(
    headers: &HeaderMap,
    parameter: Option<&[u8]>,
) -> Result<Option<IdempotencyKey>> {
    let mut key = parameter.map(IdempotencyKey::parse).transpose()?;
    for value in headers.get_all(&KEY_HEADER) {
        let other = IdempotencyKey::parse(value.as_bytes())?;
        if *key.get_or_insert(other) != other {
            return Err(Error::invalid(
                "the request has two idempotency keys; send one",
            ));
        }
    }
    Ok(key)
}

/// Like [`idempotency_key`], for a write that may have been sent in a group before.
pub(crate) fn key_or_first_attempt(
    headers: &HeaderMap,
    params: &Params<'_>,
) -> Result<Option<IdempotencyKey>> {
    let key = idempotency_key(headers, params.bytes(KEY_PARAMETER))?;
    or_first_attempt(key, params.bytes(ATTEMPT_PARAMETER))
}

/// Returns whichever of the two identifies a write.
pub(crate) fn or_first_attempt(
    key: Option<IdempotencyKey>,
    first_attempt: Option<&[u8]>,
) -> Result<Option<IdempotencyKey>> {
    match (key, first_attempt) {
        (key, None) => Ok(key),
        (None, Some(text)) => IdempotencyKey::parse_first_attempt(text).map(Some),
        (Some(_), Some(_)) => Err(Error::invalid(
            "the write has an idempotency key and a first_attempt; send one",
        )),
    }
}

/// Refuses conditional headers such as `If-Match` on a write of several keys, where they would have no effect.
pub(crate) fn refuse_conditions(headers: &HeaderMap) -> Result<()> {
    for name in [IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE] {
        if headers.contains_key(&name) {
            return Err(Error::invalid(format!(
                "the header {name} cannot guard this request; nothing was written. Send a batch whose operations \
                 have if_version, if_exists or if_absent, or that has a check_range"
            )));
        }
    }
    Ok(())
}

/// Refuses, on a group request, the headers that apply to a single write, because they would have no effect.
pub(crate) fn refuse_headers_of_one_write(headers: &HeaderMap) -> Result<()> {
    if headers.contains_key(&KEY_HEADER) {
        return Err(Error::invalid(
            "a group takes no idempotency key; nothing was written. Give each write its own idempotency_key",
        ));
    }
    refuse_conditions(headers)
}
