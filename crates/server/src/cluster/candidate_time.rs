//! Keeps a cluster that was started with a wrong clock from becoming a shard. Its cluster time would take hours to
//! converge with the store's. The cluster is still empty at this point, so it is easier to create it again.

use firn_service::Core;
use firn_service::error::{Error, Result};
use http::HeaderMap;

/// The header with the cluster time and the wall clock of the store that asks, in Unix milliseconds.
pub(crate) const TIME_HEADER: &str = "firn-time";
/// The largest accepted difference, in milliseconds. It includes the time that the request has taken.
const MAX_DIFFERENCE_MS: u64 = 10_000;

/// The value of [`TIME_HEADER`].
pub(super) fn to_header(core: &Core) -> String {
    format!(
        "{} {}",
        core.store().time_ms(),
        core.store().clock().unix_ms()
    )
}

/// Fails if this cluster's time is more than `MAX_DIFFERENCE_MS` from both the store's cluster time and its wall clock.
/// Passes without the header.
pub(super) fn check(core: &Core, headers: &HeaderMap) -> Result<()> {
    let header = headers
        .get(TIME_HEADER)
        .and_then(|value| value.to_str().ok());
    let store_clocks = header.unwrap_or_default().split(' ');
    let own_ms = core
        .store()
        .known_time_ms()
        .unwrap_or_else(|| core.store().clock().unix_ms());
    let differences = store_clocks.filter_map(|text| Some(own_ms.abs_diff(text.parse().ok()?)));
    match differences.min() {
        Some(difference_ms) if difference_ms > MAX_DIFFERENCE_MS => Err(Error::invalid(format!(
            "its time differs from the store's by {difference_ms} ms, the limit is {MAX_DIFFERENCE_MS} ms; \
             synchronize the clocks of all nodes. A cluster keeps a wrong time for long, so then stop the new \
             cluster, and start it with new data directories"
        ))),
        _ => Ok(()),
    }
}
