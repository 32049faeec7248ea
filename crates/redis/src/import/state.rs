//! The stored state of a follower, and the record of which writes were its own.
//!
//! A hidden namespace has these entries, where `ns` is the ID of the namespace that the follower names:
//!
//! ```text
//! ns u64 | 's'             -> owner bytes | sequence varint | writes varint | run: first, last varint | state bytes
//! ns u64 | 'v' | last u64  -> first u64              an earlier run of versions that followers wrote
//! ```
//!
//! # Invariants
//!
//! * The state is the last write of the batch that it describes. A crash leaves both or neither, and the state's
//!   version and `writes` give the versions of the whole batch.
//! * A batch is applied only for the current owner, and only with the next sequence number. Repeating the last batch
//!   has no effect. So a replaced follower cannot write, and a request that is retried or delayed applies at most once.
//! * The runs and the last batch cover exactly the versions that followers wrote. A run ends when any other write comes
//!   between two batches. A sharded store records no runs, and its last batch covers only the state.

use std::ops::{Bound, RangeInclusive};

use firn_io::codec::{Reader, put_bytes, put_varint_u64};
use firn_kv::storage::{from_ordered, ordered};
use firn_kv::txn::scan::scan_range;
use firn_store::backend::ScopedNamespace;
use firn_store::txn::write_set::PendingWrite;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error, command_error_with};
use crate::import::page::{MAX_SCANNED_KEYS, Page};

/// The system namespace that holds the state of imports.
pub const NAMESPACE: &str = "\u{1}import";

/// What follows the ID of the namespace in the key of the state.
pub(super) const SUFFIX: &[u8] = b"s";

/// The error for a follower after another one has claimed the namespace.
pub const FENCED: &str = "another follower has taken over";
/// The error for a batch that does not follow the stored one, because the store has lost buffered writes.
pub const OUT_OF_SEQUENCE: &str = "the import batch is out of sequence";
/// The error of `FOREIGN` in a sharded store, for a namespace that has keys.
pub const UNKNOWN_WRITER: &str = "a sharded store does not record who wrote its keys";

#[derive(Debug, Default)]
struct Stored {
    owner: Vec<u8>,
    sequence: u64,
    /// The number of writes in the last batch that precede the write of this state.
    writes: u64,
    /// The first and last version of the newest *run* before the last batch. A run is a range of consecutive versions
    /// that were all written by followers.
    run: (u64, u64),
    state: Vec<u8>,
    /// The version of this entry, or 0 if there is none.
    pub version: u64,
}

impl Stored {
    fn decode(value: &[u8], version: u64) -> Option<Self> {
        let mut r = Reader::new(value);
        Some(Self {
            owner: r.bytes()?.to_vec(),
            sequence: r.varint_u64()?,
            writes: r.varint_u64()?,
            run: (r.varint_u64()?, r.varint_u64()?),
            state: r.bytes()?.to_vec(),
            version,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, &self.owner);
        for number in [self.sequence, self.writes, self.run.0, self.run.1] {
            put_varint_u64(&mut out, number);
        }
        put_bytes(&mut out, &self.state);
        out
    }

    fn last_batch(&self) -> RangeInclusive<u64> {
        self.version.saturating_sub(self.writes)..=self.version
    }
}

/// Extracts the follower's own state from a stored entry.
pub(super) fn state_in(value: &[u8]) -> Option<Vec<u8>> {
    Stored::decode(value, 0).map(|stored| stored.state)
}

pub(super) fn key(s: &Context, suffix: &[u8]) -> Vec<u8> {
    [&ordered(s.ns.id().into()), suffix].concat()
}

fn run_key(s: &Context, last: u64) -> Vec<u8> {
    key(s, &[&b"v"[..], &ordered(last)].concat())
}

fn load(s: &mut Context, hidden: &ScopedNamespace) -> Result<Stored, CommandError> {
    let key = key(s, SUFFIX);
    s.require_version_in(hidden, &key)?;
    match s.read_in_txn(hidden, &key)? {
        Some(found) => Stored::decode(&found.value, found.version).ok_or(command_error(
            "ERR the state of the import cannot be read: verify the store",
        )),
        None => Ok(Stored::default()),
    }
}

/// Writes an entry, and moves all pending writes to the batch.
fn emit(s: &mut Context, entry: Option<(&ScopedNamespace, Vec<u8>, Vec<u8>)>) -> CommandResult {
    let writes = s
        .txn
        .write_set_mut()
        .ok_or(CommandError::NeedsTransaction)?;
    if let Some((hidden, key, value)) = entry {
        writes.insert(hidden, &key, PendingWrite::plain(&value));
    }
    s.txn.end_step()
}

/// Appends the pending writes and then `stored` to the batch.
fn store(s: &mut Context, hidden: &ScopedNamespace, mut stored: Stored) -> CommandResult {
    if s.store().is_sharded() {
        stored.writes = 0;
        stored.run = (0, 0);
        return emit(s, Some((hidden, key(s, SUFFIX), stored.encode())));
    }
    let before = s.txn.batch.len();
    let last_batch = stored.last_batch();
    let mut closed = None;
    if *last_batch.start() != stored.run.1 + 1 {
        let first = ordered(stored.run.0).to_vec();
        closed = Some((hidden, run_key(s, stored.run.1), first));
        stored.run.0 = *last_batch.start();
    }
    stored.run.1 = *last_batch.end();
    emit(s, closed)?;
    stored.writes = (s.txn.batch.len() - before) as u64;
    emit(s, Some((hidden, key(s, SUFFIX), stored.encode())))
}

/// The state that the last batch stored. Empty if there was none.
pub(super) fn read(s: &mut Context) -> Result<Vec<u8>, CommandError> {
    s.txn.attempt.require_fresh_state();
    match s.store().system_namespace(NAMESPACE)? {
        Some(hidden) => Ok(load(s, &hidden)?.state),
        None => Ok(Vec::new()),
    }
}

/// Makes `owner` the follower, and returns the state.
pub(super) fn claim(s: &mut Context, owner: &[u8]) -> Result<Vec<u8>, CommandError> {
    let hidden = s.store().create_system_namespace(NAMESPACE)?;
    let mut stored = load(s, &hidden)?;
    let state = stored.state.clone();
    stored.owner = owner.to_vec();
    stored.sequence = 0;
    store(s, &hidden, stored).map(|()| state)
}

/// Runs `apply` and stores `state`, if this is the owner's next batch.
pub(super) fn advance(
    s: &mut Context,
    (owner, sequence): (&[u8], u64),
    state: &[u8],
    apply: impl FnOnce(&mut Context) -> CommandResult,
) -> CommandResult {
    let hidden = s.store().create_system_namespace(NAMESPACE)?;
    let mut stored = load(s, &hidden)?;
    if stored.owner != owner {
        return Err(command_error_with(format!("ERR {FENCED}")));
    } else if stored.sequence == sequence && stored.state == state {
        return Ok(());
    } else if stored.sequence + 1 != sequence {
        return Err(command_error_with(format!("ERR {OUT_OF_SEQUENCE}")));
    }
    apply(s)?;
    stored.sequence = sequence;
    stored.state = state.to_vec();
    store(s, &hidden, stored)
}

/// Scans the next part of `ns`, starting at `from`, for a key that was last written by someone other than a follower.
pub(super) fn find_foreign(
    s: &mut Context,
    ns: &ScopedNamespace,
    from: &[u8],
) -> Result<Page, CommandError> {
    if s.store().is_sharded() {
        let everything = (Bound::Unbounded, Bound::Unbounded);
        let mut has_keys = false;
        scan_range(s, ns, everything, false, true, &mut |_| {
            has_keys = true;
            Ok(false)
        })?;
        if has_keys {
            return Err(command_error_with(format!("ERR {UNKNOWN_WRITER}")));
        }
        return Ok(Page::default());
    }
    let hidden = s.store().create_system_namespace(NAMESPACE)?;
    let stored = load(s, &hidden)?;
    let s = &*s;
    let mut page = Page::default();
    let mut scanned = 0;
    let mut run = stored.run.0..=stored.run.1;
    let bounds = (Bound::Included(from.to_vec()), Bound::Unbounded);
    scan_range(s, ns, bounds, false, true, &mut |entry| {
        if scanned == MAX_SCANNED_KEYS {
            page.cursor = entry.key.to_vec();
            return Ok(false);
        }
        scanned += 1;
        let version = entry.version;
        let is_recent = stored.last_batch().contains(&version)
            || (stored.run.0..=stored.run.1).contains(&version);
        if !is_recent && !run.contains(&version) {
            let start = run_key(s, version);
            let end = run_key(s, u64::MAX);
            let later_runs = (Bound::Included(start), Bound::Excluded(end));
            scan_range(s, &hidden, later_runs, false, false, &mut |row| {
                let first = row.value.and_then(from_ordered).unwrap_or(u64::MAX);
                run = first..=from_ordered(&row.key[9..]).unwrap_or(0);
                Ok(false)
            })?;
            if !run.contains(&version) {
                page.found = 1;
                page.key = entry.key.to_vec();
            }
        }
        Ok(page.found == 0)
    })?;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_state() {
        let bytes = b"\x02me\x01\x02\x03\x04\x01s";
        let stored = Stored::decode(bytes, 9).unwrap();
        assert_eq!((stored.sequence, stored.run), (1, (3, 4)));
        assert_eq!(stored.last_batch(), 7..=9);
        assert_eq!(stored.encode(), bytes);
    }
}
