//! The values and expiry times of hash fields. **Stored.**
//!
//! A stored field value starts with a tag byte: 0, or 1 followed by the expiry time (u64, Unix milliseconds). A field
//! that expires also has an entry in the TTL index ([`ttl_index`]), and its hash's `meta` is the byte 1.

use firn_io::codec::get_u64;
use firn_rdb::ExpiringField;

use crate::error::{CommandError, CommandResult};
use crate::storage::hash::{Fields, expiry_of};
use crate::storage::short_bytes::{ShortBytes, concat};
use crate::storage::ttl_index;
use crate::txn::Transaction;

/// Decodes a stored field value. Returns `None` if the field has expired.
pub fn value_of(stored: &[u8], now_ms: u64) -> Option<&[u8]> {
    match stored.split_first()? {
        (0, value) => Some(value),
        (_, rest) => {
            let expires_at = get_u64(rest, 0)?;
            (expires_at > now_ms).then(|| &rest[8..])
        }
    }
}

/// The stored value of a field that expires, with another expiry.
pub fn with_expiry(expiring: &[u8], at_ms: u64) -> Vec<u8> {
    stored(&expiring[1 + size_of::<u64>()..], Some(at_ms)).to_vec()
}

/// Encodes a value with its deadline, in Unix milliseconds.
pub fn stored(value: &[u8], expires_at: Option<u64>) -> ShortBytes {
    match expires_at {
        Some(at) => concat([&[1], &at.to_le_bytes(), value]),
        None => concat([&[0], value]),
    }
}

/// Writes a field without an expiry. Returns whether it is new, or had expired.
pub fn put(
    txn: &mut Transaction,
    hash: &mut Fields,
    field: &[u8],
    value: &[u8],
) -> Result<bool, CommandError> {
    let has_expired = forget_expiry(txn, hash, field)?;
    Ok(hash.put(txn, field, &stored(value, None))? || has_expired)
}

/// Removes a field. Returns whether it existed and had not expired.
pub fn remove(
    txn: &mut Transaction,
    hash: &mut Fields,
    field: &[u8],
) -> Result<bool, CommandError> {
    let has_expired = forget_expiry(txn, hash, field)?;
    Ok(hash.remove(txn, field)? && !has_expired)
}

/// Removes a field's TTL index entry, before the field is deleted or overwritten. Returns whether it has expired.
fn forget_expiry(txn: &mut Transaction, hash: &Fields, field: &[u8]) -> Result<bool, CommandError> {
    if hash.0.meta.is_empty() {
        return Ok(false);
    }
    let Some(at) = hash.get(txn, field)?.as_deref().and_then(expiry_of) else {
        return Ok(false);
    };
    ttl_index::remove(txn, (&hash.0.key, field), at)?;
    Ok(at <= txn.field_time_ms())
}

/// Writes a field with an optional expiry time of the wall clock, unless it has already expired.
pub fn put_expiring(
    txn: &mut Transaction,
    hash: &mut Fields,
    (field, value, expires_at): &ExpiringField,
) -> CommandResult {
    let expires_at = expires_at.map(|at| txn.lead().to_store(at));
    if expires_at.is_none_or(|at| at > txn.time_ms()) {
        hash.put(txn, field, &stored(value, expires_at))?;
        index_expiry(txn, hash, field, None, expires_at)?;
    }
    Ok(())
}

/// Moves a field in the TTL index from the deadline `old` to `at`, if it has a new one.
pub fn index_expiry(
    txn: &mut Transaction,
    hash: &mut Fields,
    field: &[u8],
    old: Option<u64>,
    at: Option<u64>,
) -> CommandResult {
    let Some(at) = at else {
        return Ok(());
    };
    hash.0.meta = ShortBytes::from(&[1]);
    ttl_index::insert(txn, (&hash.0.key, field), old, at)
}
