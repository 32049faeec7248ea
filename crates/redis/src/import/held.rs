//! Suspends expiry while `firn import` follows a Redis server as its replica.
//!
//! A replica must not expire keys by its own clock: a write that it has not applied yet may change the key or extend
//! its life. The source sends a deletion when the key expires there. So the import stores each expiry time with 2^45 ms
//! (1,115 years) added. Such a time is *held*. The cut-over *releases* it by subtracting the offset again. The stored
//! format is unchanged, and a held time is recognized by its value alone: it lies in the years 3084 to 3642.

use std::ops::{Bound, Range};

use firn_io::codec::{Reader, put_varint_u64};
use firn_kv::storage::hash::{Fields, expiry_of};
use firn_kv::storage::{field, ttl_index};
use firn_kv::txn::scan::scan_range;
use firn_store::expiry::Expiry;

use crate::commands::hash;
use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::import::page::{MAX_SCANNED_KEYS, Page};

/// Held times, in Unix milliseconds. They stay below 2^46, the limit for hash fields.
const HELD: Range<u64> = 1 << 45..(1 << 45) + (1 << 44);
/// A step ends after changing `MAX_CHANGES` expiry times, or after writing `MAX_WRITTEN_BYTES` bytes.
const MAX_CHANGES: usize = 1_000;
const MAX_WRITTEN_BYTES: usize = 1 << 20;
/// The first byte of a cursor. The rest is the next key, or the next entry of the TTL index.
const KEYS: u8 = b'k';
const FIELDS: u8 = b'f';
/// The first byte of a cursor through the hashes of a sharded store. The rest is a cursor within a hash, and its key.
const HASHES: u8 = b'h';
/// The most keys that one step scans in a sharded store, where they are fetched from their owners.
const MAX_FETCHED_KEYS: usize = 4_000;
/// How many fields of a hash are read at once.
const FIELDS_PER_READ: u64 = 128;

/// The time to store for an expiry at `at_ms`. A time after the year 2527 needs no holding. Returns `None` for a time
/// that would be mistaken for a held one.
pub fn hold(at_ms: u64) -> Option<u64> {
    if at_ms < HELD.end - HELD.start {
        Some(at_ms + HELD.start)
    } else {
        (!HELD.contains(&at_ms)).then_some(at_ms)
    }
}

/// Whether a stored time is a held one.
pub fn is_held(stored_ms: u64) -> bool {
    HELD.contains(&stored_ms)
}

/// Converts a stored expiry time back to the real one.
pub fn release(stored_ms: u64) -> u64 {
    if HELD.contains(&stored_ms) {
        stored_ms - HELD.start
    } else {
        stored_ms
    }
}

fn is_full(s: &Context) -> bool {
    s.txn
        .write_set()
        .is_some_and(|writes| writes.bytes > MAX_WRITTEN_BYTES)
}

/// Restores the real expiry times of the next keys or fields of the selected database. Clients may write meanwhile.
pub(super) fn release_page(s: &mut Context, cursor: &[u8]) -> Result<Page, CommandError> {
    match cursor {
        // Each shard has its own TTL index, which a transaction over shards cannot read.
        [FIELDS, ..] if s.store().is_sharded() => release_hashes(s, &[], 0),
        [FIELDS, from @ ..] => release_fields(s, from),
        [HASHES, position @ ..] => {
            let mut r = Reader::new(position);
            let within = r.varint_u64().unwrap_or(0);
            release_hashes(s, r.rest(), within)
        }
        _ => release_keys(s, cursor.get(1..).unwrap_or_default()),
    }
}

fn release_keys(s: &mut Context, from: &[u8]) -> Result<Page, CommandError> {
    let max_scanned = if s.store().is_sharded() {
        MAX_FETCHED_KEYS
    } else {
        MAX_SCANNED_KEYS
    };
    let mut keys = Vec::new();
    let mut scanned = 0;
    let mut page = Page {
        cursor: vec![FIELDS],
        ..Page::default()
    };
    let bounds = (Bound::Included(from.to_vec()), Bound::Unbounded);
    scan_range(s, &s.ns, bounds, false, true, &mut |entry| {
        if scanned == max_scanned || keys.len() == MAX_CHANGES {
            page.cursor = [&[KEYS], entry.key].concat();
            return Ok(false);
        }
        scanned += 1;
        if entry.expires_at_ms.is_some_and(|at| HELD.contains(&at)) {
            keys.push(entry.key.to_vec());
        }
        Ok(true)
    })?;
    for key in keys {
        if is_full(s) {
            page.cursor = [&[KEYS], &key[..]].concat();
            break;
        }
        page.found += 1;
        // Read the key again, to make the change conditional on its version.
        if let Some(found) = s.fetch_metadata(&key)?
            && let Some(expiry) = found.expiry.filter(|expiry| HELD.contains(&expiry.at_ms))
        {
            match s.lead().to_store(release(expiry.at_ms)) {
                at if at <= s.time_ms() => s.delete_found(&key, &found)?,
                at => s.set_expiry(&key, Some(Expiry::at(at)))?,
            }
        }
    }
    Ok(page)
}

fn release_fields(s: &mut Context, from: &[u8]) -> Result<Page, CommandError> {
    s.txn.attempt.require_fresh_state();
    let mut page = Page::default();
    for (row, value) in ttl_index::entries(s, HELD, from, MAX_CHANGES + 1)? {
        if page.found == MAX_CHANGES as u64 || is_full(s) {
            page.cursor = [&[FIELDS], &row[..]].concat();
            break;
        }
        if let Some((name, at)) = ttl_index::read(&row, &value).zip(ttl_index::expiry_ms(&row)) {
            page.found += 1;
            release_field(s, name, at)?;
        }
    }
    Ok(page)
}

fn hash_cursor(key: &[u8], within: u64) -> Vec<u8> {
    let mut cursor = vec![HASHES];
    put_varint_u64(&mut cursor, within);
    cursor.extend_from_slice(key);
    cursor
}

/// Restores the real expiry times of hash fields by scanning the hashes instead of the TTL index. Starts at the cursor
/// `within` in the hash at the key `from`.
fn release_hashes(s: &mut Context, from: &[u8], within: u64) -> Result<Page, CommandError> {
    let mut collections = Vec::new();
    let mut scanned = 0;
    let mut page = Page::default();
    let bounds = (Bound::Included(from.to_vec()), Bound::Unbounded);
    scan_range(s, &s.ns, bounds, false, true, &mut |entry| {
        if scanned == MAX_FETCHED_KEYS || collections.len() == MAX_CHANGES {
            page.cursor = hash_cursor(entry.key, 0);
            return Ok(false);
        }
        scanned += 1;
        if entry.is_typed {
            collections.push(entry.key.to_vec());
        }
        Ok(true)
    })?;
    let mut read_fields = 0;
    for key in collections {
        let mut within = if key == from { within } else { 0 };
        while let Some(fields) = fetch_hash(s, &key)?
            && fields.0.has_expiring_fields()
        {
            if read_fields >= MAX_CHANGES || is_full(s) {
                page.cursor = hash_cursor(&key, within);
                return Ok(page);
            }
            let (next, pairs) = fields.page(s, within, FIELDS_PER_READ)?;
            read_fields += pairs.len();
            for (field, stored) in pairs {
                if let Some(at) = expiry_of(&stored).filter(|at| is_held(*at)) {
                    // The next step reads these fields again, and finds those that are still held.
                    if is_full(s) {
                        page.cursor = hash_cursor(&key, within);
                        return Ok(page);
                    }
                    page.found += 1;
                    release_field(s, (&key, &field), at)?;
                }
            }
            if next == 0 {
                break;
            }
            within = next;
        }
    }
    Ok(page)
}

/// `None` if the key is missing or has another type.
fn fetch_hash(s: &mut Context, key: &[u8]) -> Result<Option<Fields>, CommandError> {
    match hash::fetch(s, key) {
        Err(error) if error.is_result() => Ok(None),
        fetched => fetched,
    }
}

fn release_field(s: &mut Context, (key, field): (&[u8], &[u8]), held_ms: u64) -> CommandResult {
    ttl_index::remove(s, (key, field), held_ms)?;
    // The index may have entries of hashes that were deleted or replaced.
    let Some(mut fields) = fetch_hash(s, key)? else {
        return Ok(());
    };
    let stored = fields.get(s, field)?.unwrap_or_default();
    if expiry_of(&stored) != Some(held_ms) {
        return Ok(());
    }
    let value = field::value_of(&stored, 0).unwrap_or_default().to_vec();
    match release(held_ms) {
        at if s.lead().to_store(at) <= s.time_ms() => drop(fields.remove(s, field)?),
        at => field::put_expiring(s, &mut fields, &(field.to_vec(), value, Some(at)))?,
    }
    fields.store(s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_held_time_is_released_unchanged() {
        for at in [
            0,
            1_800_000_000_000,
            (1 << 44) - 1,
            1 << 44,
            HELD.end,
            u64::MAX,
        ] {
            let held = hold(at).unwrap();
            assert!(held >= 1 << 44);
            assert_eq!(release(held), at);
        }
        assert_eq!(hold(HELD.start), None);
    }
}
