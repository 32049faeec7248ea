//! TTL index of hash fields: tells the server which fields to delete, and when.
//!
//! ```text
//! 00 00 | expiry time u64, big-endian | XXH3 of the value, u64 -> key of the hash bytes | field
//! ```
//!
//! Each expiring field has one entry, even in an inline hash. The expiry time is in Unix milliseconds.
//!
//! Index entries share a namespace with the subkeys of large collections, none of which starts with `00 00`. Deleting a
//! whole hash leaves its entries to the reclaimer. They have no effect when they become due.

use std::ops::{Bound, Range};

use firn_io::codec::{Reader, put_bytes};
use firn_store::range::Bounds;

use crate::error::{CommandError, CommandResult};
use crate::storage::{from_ordered, ordered};
use crate::txn::Transaction;

/// The prefix of all its subkeys.
pub const PREFIX: [u8; 2] = [0, 0];

/// The subkey and the value of the entry for a field that expires at `at_ms`.
pub fn row(key: &[u8], field: &[u8], at_ms: u64) -> (Vec<u8>, Vec<u8>) {
    let mut value = Vec::with_capacity(key.len() + field.len() + 4);
    put_bytes(&mut value, key);
    value.extend_from_slice(field);
    let name = ordered(xxhash_rust::xxh3::xxh3_64(&value));
    ([&PREFIX[..], &ordered(at_ms), &name].concat(), value)
}

/// Indexes a field's expiry time and removes the entry for its `old` one.
pub fn insert(
    txn: &mut Transaction,
    (key, field): (&[u8], &[u8]),
    old: Option<u64>,
    at_ms: u64,
) -> CommandResult {
    if old == Some(at_ms) {
        return Ok(());
    }
    match old {
        Some(old) => remove(txn, (key, field), old)?,
        None => txn.kv().backlog.record_queued(),
    }
    let (row, value) = row(key, field, at_ms);
    txn.put_subkey(&row, &value)
}

/// Removes the index entry of a field that was to expire at `at_ms`.
pub fn remove(txn: &mut Transaction, (key, field): (&[u8], &[u8]), at_ms: u64) -> CommandResult {
    txn.delete_subkey(&row(key, field, at_ms).0)
}

/// Key range of the entries that are due before `at_ms`.
pub fn before(at_ms: u64) -> Bounds {
    let end = [&PREFIX[..], &ordered(at_ms)].concat();
    (Bound::Included(PREFIX.to_vec()), Bound::Excluded(end))
}

/// An index entry: its subkey and its value.
pub(crate) type Entry = (Vec<u8>, Vec<u8>);

/// The first `limit` entries that are due within `times_ms` and do not precede the subkey `from`.
pub fn entries(
    txn: &mut Transaction,
    times_ms: Range<u64>,
    from: &[u8],
    limit: usize,
) -> Result<Vec<Entry>, CommandError> {
    let start = [&PREFIX[..], &ordered(times_ms.start)].concat();
    let bounds = (
        Bound::Included(start.max(from.to_vec())),
        before(times_ms.end).1,
    );
    let mut found = Vec::new();
    let memory = txn.memory();
    txn.visit_subkeys(bounds, false, false, |subkey, value| {
        memory.add_element(value.len())?;
        found.push((subkey.to_vec(), value.to_vec()));
        Ok(found.len() < limit)
    })?;
    Ok(found)
}

/// The expiry time of an index entry, in Unix milliseconds.
pub fn expiry_ms(row: &[u8]) -> Option<u64> {
    from_ordered(row.strip_prefix(&PREFIX)?)
}

/// Decodes an index entry into the hash's key and the field.
pub fn read<'r>(row: &[u8], value: &'r [u8]) -> Option<(&'r [u8], &'r [u8])> {
    expiry_ms(row)?;
    let mut r = Reader::new(value);
    Some((r.bytes()?, r.rest()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::read_prefix;

    #[test]
    fn entries_sort_by_expiry_time_and_belong_to_no_collection() {
        let row = |at: u64| [&PREFIX[..], &ordered(at), &ordered(7)].concat();
        let (Bound::Included(start), Bound::Excluded(end)) = before(300) else {
            panic!("a range");
        };
        assert!(start < row(0) && row(299) < end && end < row(300));
        assert_eq!(read_prefix(&row(300)), None);
        assert_eq!(
            read(&row(300), b"\x01kfield"),
            Some((&b"k"[..], &b"field"[..]))
        );
        assert_eq!(read(b"a", b"\x01kfield"), None);
    }
}
