//! Rate limit headers: `RateLimit` and `RateLimit-Policy` (draft-ietf-httpapi-ratelimit-headers) on every reply, and
//! `Retry-After` on a 429.
//!
//! `RateLimit-Policy: "client";q=40;w=2` means a burst of 40 requests that refills in 2 seconds. `RateLimit:
//! "client";r=39;t=1` means that 39 remain and the quota is full again in 1 second.

use std::time::Duration;

use firn_api::limits::Limits;
use firn_service::Core;
use firn_service::access::rate_limit::{BucketState, Client};
use firn_service::error::{Error, Result};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::http::route::Target;

const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// Applies the rate limit to a request from `client`. Health checks and metrics are exempt.
pub(crate) fn admit(
    service: &Core,
    target: Option<Target<'_>>,
    client: &Client,
) -> (Result<()>, Option<BucketState>) {
    if matches!(
        target,
        Some(Target::Livez | Target::Readyz | Target::Metrics)
    ) {
        return (Ok(()), None);
    }
    match service.admit(client) {
        Ok(bucket) => (Ok(()), bucket),
        Err(refused) => {
            let empty_bucket = empty_bucket(&refused, service.store().limits());
            (Err(refused), Some(empty_bucket))
        }
    }
}

fn empty_bucket(refused: &Error, limits: &Limits) -> BucketState {
    let burst = burst(limits);
    let full = f64::from(burst) / limits.rate.max(1) as f64;
    BucketState {
        burst,
        remaining: 0,
        full_in: Duration::from_secs_f64(full)
            .max(Duration::from_millis(refused.retry_after_ms.unwrap_or(0))),
    }
}

fn burst(limits: &Limits) -> u32 {
    let burst = if limits.rate_burst == 0 {
        limits.rate
    } else {
        limits.rate_burst
    };
    u32::try_from(burst).unwrap_or(u32::MAX)
}

/// Adds the headers that report the client's remaining quota.
pub(crate) fn describe(bucket: BucketState, limits: &Limits, headers: &mut HeaderMap) {
    let window = u64::from(bucket.burst).div_ceil(limits.rate.max(1));
    let policy = format!("\"client\";q={};w={}", bucket.burst, window.max(1));
    let reset = bucket.full_in.as_secs_f64().ceil() as u64;
    let state = format!("\"client\";r={};t={reset}", bucket.remaining);
    for (name, text) in [(RATE_LIMIT_POLICY, policy), (RATE_LIMIT, state)] {
        if let Ok(value) = HeaderValue::try_from(text) {
            headers.insert(name, value);
        }
    }
}
