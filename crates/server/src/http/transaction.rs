//! The header with which a batch names the transaction that it commits.

use std::time::Duration;

use firn_service::precedence::Contender;
use http::HeaderMap;

const KV_TRANSACTION: &str = "kv-transaction";
const HEXADECIMAL: u32 = 16;

/// Reads `ID,AGE_MS,RESERVE_MS`. A header that cannot be parsed is ignored, like any hint.
pub(super) fn contender_of(request: &HeaderMap) -> Option<Contender> {
    let mut fields = request
        .get(KV_TRANSACTION)?
        .to_str()
        .ok()?
        .split(',')
        .map(str::trim);
    Some(Contender {
        id: u64::from_str_radix(fields.next()?, HEXADECIMAL).ok()?,
        age: Duration::from_millis(fields.next()?.parse().ok()?),
        reserve: Duration::from_millis(fields.next()?.parse().ok()?),
    })
}
