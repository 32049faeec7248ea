//! Scans of keys, which a transaction adds to its read set.

use std::ops::Bound;

use firn_engine::ScanOptions;
use firn_store::backend::ScopedNamespace;
use firn_store::range::{Bounds, EntryRef, span_of};
use firn_store::txn::scans::Examined;

use crate::error::{CommandError, CommandResult};
use crate::txn::Transaction;
use crate::txn::shard_reads::KeyScan;

/// `RANDOMKEY` picks one of this many consecutive keys.
const SAMPLE_WINDOW: usize = 64;

/// Visits the keys in a range until `visit` returns `false`. Inside a transaction, includes its own writes. If
/// the command has a snapshot, reads from that, and `ns` must be the selected database.
pub fn scan_range(
    txn: &Transaction,
    ns: &ScopedNamespace,
    bounds: Bounds,
    reverse: bool,
    keys_only: bool,
    visit: &mut dyn FnMut(EntryRef<'_>) -> Result<bool, CommandError>,
) -> CommandResult {
    txn.attempt.require_fresh_state();
    if let Some(reads) = txn.shard_reads_of(ns) {
        let scan = KeyScan {
            ns: ns.clone(),
            span: span_of(&bounds),
            reverse,
            keys_only,
        };
        return txn.scan_shard_keys(reads, scan, visit);
    }
    let write_set = txn.write_set.as_ref();
    let pending_writes = write_set.map(|writes| writes.within(ns.id(), &bounds));
    let is_emptied = write_set.is_some_and(|write_set| write_set.is_emptied(ns.id()));
    let mut examined = Examined::new(span_of(&bounds), reverse);
    let read_at = write_set.filter(|_| !is_emptied).map(|_| {
        let db = txn.store().engine();
        txn.attempt.scans().begin(&db);
        db.newest_seqno()
    });
    let mut iter = txn.open_fenced(ns, bounds, |(start, end)| {
        let options = ScanOptions {
            start,
            end,
            reverse,
            keys_only,
        };
        Ok(match &txn.snapshot {
            Some(snapshot) => txn.store().iter_snapshot(ns, options, snapshot)?,
            None => txn.store().iter_range(ns, options, pending_writes)?,
        })
    })?;
    if is_emptied {
        // The namespace was emptied in this attempt, so drop the stored entries. The scan was still opened, to check
        // permissions: the pending writes may be another user's.
        iter = iter.without_stored();
    }
    let mut visited = Ok(true);
    while let Some(entry) = iter.next()? {
        let is_stored = entry.version != 0;
        if is_stored
            && write_set.is_some_and(|write_set| write_set.is_range_deleted(ns.id(), entry.key))
        {
            continue;
        }
        examined.visit(&entry);
        txn.first_deadline.record(entry.expires_at_ms);
        visited = visit(entry);
        if !matches!(visited, Ok(true)) {
            examined.stop_at(entry.key);
            break;
        }
    }
    // Add the range to the read set even if `visit` has failed, because that error also depends on what was read.
    if let Some(at) = read_at {
        txn.attempt.scans().add(ns.namespace.id(), &examined, at);
    }
    visited.map(drop)
}

/// A random key of the selected database within `bounds`, if there is one.
pub fn random_key(txn: &Transaction, bounds: &Bounds) -> Result<Option<Vec<u8>>, CommandError> {
    let ns = txn.ns.clone();
    let mut ends = [None, None];
    for (end, reverse) in ends.iter_mut().zip([false, true]) {
        scan_range(txn, &ns, bounds.clone(), reverse, true, &mut |entry| {
            *end = Some(entry.key.to_vec());
            Ok(false)
        })?;
    }
    let [Some(first), Some(last)] = ends else {
        return Ok(None);
    };
    // Seek to a random point between the first and the last key, then pick among the next few keys. This roughly evens
    // out the odds of clustered and isolated keys.
    let common = first.iter().zip(&last).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let bytes = key[common..].iter().copied().chain(std::iter::repeat(0));
        bytes
            .take(8)
            .fold(0_u64, |value, byte| value << 8 | u64::from(byte))
    };
    let low = number(&first);
    let high = number(&last).max(number(&first));
    let random = txn.store().random();
    let span = u128::from(high - low) + 1;
    let point = low + (u128::from(random) % span) as u64;
    let mut from = first[..common].to_vec();
    from.extend((0..8).rev().map(|i| (point >> (8 * i)) as u8));
    // Collect candidates from that point on, wrapping around to the first key if there are too few.
    let mut candidates: Vec<Vec<u8>> = Vec::new();
    let from = from.max(first.clone());
    for (start, is_second) in [(from.clone(), false), (first, true)] {
        let rest = (Bound::Included(start), bounds.1.clone());
        scan_range(txn, &ns, rest, false, true, &mut |entry| {
            if candidates.len() == SAMPLE_WINDOW || is_second && entry.key >= from.as_slice() {
                return Ok(false);
            }
            candidates.push(entry.key.to_vec());
            Ok(true)
        })?;
    }
    let at = txn.store().random() as usize % candidates.len().max(1);
    Ok(candidates.into_iter().nth(at))
}
