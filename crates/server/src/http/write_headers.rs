//! The request headers that all writes have in common.

use firn_api::http::IDEMPOTENCY_KEY;
use firn_service::IdempotencyKey;
use firn_service::error::{Error, Result};
use http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use http::{HeaderMap, HeaderName};

/// The same as the header. A server that does not know the parameter refuses it, whereas it would ignore the header.
pub(crate) const KEY_PARAMETER: &str = "idempotency_key";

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

/// Refuses the conditional headers on a write of anything but one key, because they would have no effect.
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
