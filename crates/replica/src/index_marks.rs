//! Marks the keys whose entries in secondary indexes may be outdated. **Stored.**
//!
//! Secondary indexes are updated in the background. The code that applies a write adds a *mark* for each key and
//! deleted range within the [`Coverage`], the key prefixes that have indexes. A search reads the marked keys directly,
//! until background work has indexed them. So no write can escape an index, even if it was prepared before the index
//! existed.
//!
//! ```text
//! in ENTRIES   2 u8                            -> the coverage
//!              3 u8 | version u64 | number u64 -> mark*                 a queue, so big-endian
//!              0 u8 | namespace u32 | key      -> nothing               a legacy mark; big-endian
//!              1 u8 | index ID | ...           -> the rows of a legacy index
//! mark := (1 u8 for a typed value, else 0) | namespace | key bytes
//!       | 2 u8 | namespace | start bytes | end bytes, empty if unbounded
//! ```
//!
//! # Invariants
//!
//! 1. Marks are never stored after their write, and become visible with it.
//! 2. A new coverage must be the first operation of its batch, and takes effect from the next batch.
//! 3. Each row of the queue has a key that was never used before. So the row can be deleted without a condition on any
//!    document.
//!
//! Releases up to 0.1.5 update the *legacy* indexes of format version 8 in the writing transaction, which then has a
//! condition on the [`STAMP`] of the definitions. Every other write of a typed value gets a legacy mark, until a
//! coverage says that no legacy index is left. This release reads no legacy mark. It writes them because all replicas
//! must apply a log entry alike, and because they keep the searches of 0.1.5 right.
//!
//! At 20,000 legacy marks, one range delete removes them together with the legacy rows. Release 0.1.5 then reads the
//! documents, and builds its indexes again. At format version 9, the batch that creates the first generations deletes
//! both kinds of rows, and stores a coverage that ends the legacy marks.
#![allow(
    clippy::big_endian_bytes,
    reason = "byte order must equal numeric order"
)]

use std::sync::atomic::{AtomicU64, Ordering};

use firn_common::wire::Wire;
use firn_common::wire_struct;
use firn_engine::batch::{BatchReader, Operation, Requirement};
use firn_engine::key::{Kind, NamespaceId, prefix_end};
use firn_engine::{Db, Error, Result, SeqNo, WriteBatch};
use firn_io::codec::{Reader, put_bytes};

/// The system namespace that has the definitions of all indexes.
pub const DEFINITIONS: &str = "\u{1}indexes";
/// The key in `DEFINITIONS` that is rewritten whenever an index definition changes.
pub const STAMP: &[u8] = b"stamp";
/// The system namespace that has the entries of all indexes, and the marks.
pub const ENTRIES: &str = "\u{1}entries";
/// The first byte of a legacy mark.
pub const MARK: u8 = 0;
/// The first byte of the rows of a legacy index.
pub const LEGACY_ROWS: u8 = 1;
/// The key of the [`Coverage`].
pub const COVERAGE: &[u8] = &[2];
/// The first byte of the key of a row in the queue of marks.
pub const QUEUE: u8 = 3;
/// Keys longer than this many bytes are never indexed.
pub const MAX_KEY_BYTES: usize = 16 << 10;
/// A row of the queue takes no further marks once it has this many bytes.
const ROW_BYTES: usize = 3 << 10;
/// The bounds of a deleted range are cut to this many bytes in its mark, in a way that only widens the range.
const MAX_BOUND_BYTES: usize = 1 << 10;

const PLAIN: u8 = 0;
const TYPED: u8 = 1;
const RANGE: u8 = 2;

/// The legacy mark of a key.
pub fn mark_of(namespace: NamespaceId, key: &[u8]) -> Vec<u8> {
    [&[MARK][..], &namespace.0.to_be_bytes(), key].concat()
}

/// Extracts the version from the key of a queue row: the store's last version before the row was written. Zero if the
/// key is damaged.
pub fn version_of_row(key: &[u8]) -> SeqNo {
    let version = key.get(1..).and_then(<[u8]>::first_chunk);
    SeqNo(version.copied().map_or(0, u64::from_be_bytes))
}

/// What a write has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark<'a> {
    /// The write has deleted this key, or given it a value that is not a document.
    Plain(&'a [u8]),
    /// The write has given this key a typed value.
    Typed(&'a [u8]),
    /// The write has deleted the keys from the first bound (inclusive) to the second (exclusive, `None` if unbounded).
    Range(&'a [u8], Option<&'a [u8]>),
}

impl<'a> Mark<'a> {
    /// Reads the next mark of a row, with its namespace.
    pub fn read(row: &mut Reader<'a>) -> Option<(NamespaceId, Self)> {
        let kind = row.u8()?;
        let namespace = NamespaceId::get(row)?;
        let key = row.bytes()?;
        let mark = match kind {
            PLAIN => Self::Plain(key),
            TYPED => Self::Typed(key),
            RANGE => Self::Range(key, Some(row.bytes()?).filter(|end| !end.is_empty())),
            _ => return None,
        };
        Some((namespace, mark))
    }
}

#[inline(never)]
fn add_mark(operation: &Operation<'_>, rows: &mut Vec<Vec<u8>>) {
    let Operation {
        kind,
        namespace,
        key,
        value: end,
    } = *operation;
    let mut row = rows.pop_if(|row| row.len() < ROW_BYTES).unwrap_or_default();
    if kind == Kind::RangeDelete {
        row.push(RANGE);
        namespace.put(&mut row);
        put_bytes(&mut row, key.get(..MAX_BOUND_BYTES).unwrap_or(key));
        let widened = end
            .get(..MAX_BOUND_BYTES)
            .map(|start| prefix_end(start).unwrap_or_default());
        put_bytes(&mut row, widened.as_deref().unwrap_or(end));
    } else {
        row.push(if kind.is_typed() { TYPED } else { PLAIN });
        namespace.put(&mut row);
        put_bytes(&mut row, key);
    }
    rows.push(row);
}

#[inline]
fn is_under(prefix: &[u8], key: &[u8]) -> bool {
    // Compare byte by byte. Most keys differ from the prefix in their first bytes, so this is faster than calling
    // `memcmp`.
    prefix.iter().zip(key).all(|(a, b)| a == b)
        && (prefix.len()..=MAX_KEY_BYTES).contains(&key.len())
}

/// Whether `key` starts with one of the sorted `prefixes` and is short enough to be indexed. Uses binary search.
#[inline]
fn is_under_any(mut prefixes: &[Vec<u8>], key: &[u8]) -> bool {
    while let (before, [prefix, after @ ..]) = prefixes.split_at(prefixes.len() / 2) {
        prefixes = match prefix.iter().zip(key).find(|(a, b)| a != b) {
            Some((a, b)) if a < b => after,
            None if prefix.len() <= key.len() => return key.len() <= MAX_KEY_BYTES,
            _ => before,
        };
    }
    false
}

fn meets_range(prefixes: &[Vec<u8>], start: &[u8], end: &[u8]) -> bool {
    prefixes
        .iter()
        .any(|prefix| start.starts_with(prefix) || (start..end).contains(&&prefix[..]))
}

/// The key prefixes that have secondary indexes. Writes under them get marks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Whether no legacy index is left.
    pub ends_legacy: bool,
    /// The covered prefixes of each namespace that has any, sorted. No prefix starts with another.
    pub prefixes: Vec<(NamespaceId, Vec<Vec<u8>>)>,
}
wire_struct!(Coverage {
    ends_legacy,
    prefixes
});

/// The rows that one write adds to [`ENTRIES`].
#[derive(Debug, Default)]
pub(crate) struct Marks {
    legacy: Vec<Vec<u8>>,
    queued: Vec<Vec<u8>>,
}

impl Marks {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.legacy.len() + self.queued.len()
    }

    /// Converts the marks to keys and values. Queue rows are keyed by `version` and by numbers from `first_number` on,
    /// and the caller must make sure that no other write uses the same pairs.
    pub(crate) fn into_rows(self, version: SeqNo, first_number: u64) -> Vec<(Vec<u8>, Vec<u8>)> {
        let key_of = |number: u64| {
            [
                &[QUEUE][..],
                &version.0.to_be_bytes(),
                &number.to_be_bytes(),
            ]
            .concat()
        };
        let legacy = self.legacy.into_iter().map(|key| (key, Vec::new()));
        legacy
            .chain((first_number..).map(key_of).zip(self.queued))
            .collect()
    }
}

impl Coverage {
    /// Reads the coverage that is stored in `db`. Blocks.
    pub fn load(db: &Db) -> Result<Self> {
        let stored = match db.namespace(ENTRIES) {
            Err(Error::NamespaceNotFound(_)) => None,
            entries => db.get_entry(&entries?, COVERAGE)?,
        };
        Ok(stored
            .and_then(|entry| Self::from_bytes(&entry.value))
            .unwrap_or_default())
    }

    /// A coverage of all keys in the users' namespaces. It is the fallback if the stored coverage cannot be read.
    pub fn everything(db: &Db) -> Self {
        let namespaces = db
            .namespaces()
            .into_iter()
            .filter(|it| !it.name().starts_with(char::is_control));
        Self {
            ends_legacy: false,
            prefixes: namespaces.map(|it| (it.id(), vec![Vec::new()])).collect(),
        }
    }

    /// The new coverage that `batch` stores, if any. `entries` is the ID of [`ENTRIES`].
    pub(crate) fn stored_by(batch: &BatchReader<'_>, entries: NamespaceId) -> Option<Self> {
        let first = batch.clone().operations().next()?.ok()?;
        if first.namespace != entries || first.key != COVERAGE {
            return None;
        }
        Some(Self::from_bytes(first.value).unwrap_or_default())
    }

    #[inline(always)]
    fn covers(&self, operation: &Operation<'_>) -> bool {
        let Operation {
            kind,
            namespace,
            key,
            value,
        } = *operation;
        let Some((_, prefixes)) = self.prefixes.iter().find(|(id, _)| *id == namespace) else {
            return false;
        };
        match &prefixes[..] {
            all if kind == Kind::RangeDelete => meets_range(all, key, value),
            [only] => is_under(only, key),
            all => is_under_any(all, key),
        }
    }

    /// Whether a batch surely gets no [marks](Self::mark).
    #[inline]
    pub fn ignores(&self, db: &Db, batch: &WriteBatch, may_be_typed: bool) -> bool {
        if may_be_typed && !self.ends_legacy && db.namespace(ENTRIES).is_ok() {
            return false;
        }
        if self.prefixes.is_empty() {
            return true;
        }
        let mut operations = batch.operations();
        while let Some(Ok(operation)) = operations.next() {
            if self.covers(&operation) {
                return false;
            }
        }
        true
    }

    /// Whether a write with these conditions needs legacy marks. `id_of` finds a namespace.
    #[inline]
    pub(crate) fn needs_legacy_marks(
        &self,
        conditions: &[Requirement],
        id_of: &dyn Fn(&str) -> Option<NamespaceId>,
    ) -> bool {
        let is_on_stamp =
            |it: &Requirement| it.key == STAMP && Some(it.namespace) == id_of(DEFINITIONS);
        !self.ends_legacy && id_of(ENTRIES).is_some() && !conditions.iter().any(is_on_stamp)
    }

    #[inline]
    pub(crate) fn marks_of(&self, batch: &BatchReader<'_>, needs_legacy: bool) -> Marks {
        let mut marks = Marks::default();
        let mut operations = batch.clone().operations();
        while let Some(Ok(operation)) = operations.next() {
            if needs_legacy && operation.kind.is_typed() && operation.key.len() <= MAX_KEY_BYTES {
                marks
                    .legacy
                    .push(mark_of(operation.namespace, operation.key));
            }
            if self.covers(&operation) {
                add_mark(&operation, &mut marks.queued);
            }
        }
        marks
    }

    /// Appends a batch's marks to the batch. For a standalone database, which has its own WAL. Returns the number of
    /// added operations.
    pub fn mark(&self, db: &Db, batch: &mut WriteBatch, may_be_typed: bool) -> Result<u64> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let id_of = |name: &str| db.namespace(name).ok().map(|it| it.id());
        let needs_legacy = may_be_typed && self.needs_legacy_marks(batch.requirements(), &id_of);
        let Ok(reader) = BatchReader::new(batch.seal(SeqNo::ZERO)) else {
            return Ok(0);
        };
        let marks = self.marks_of(&reader, needs_legacy);
        let count = marks.len() as u64;
        if count > 0 {
            let entries = db.namespace(ENTRIES)?.id();
            // `NEXT_NUMBER` restarts at 0 in each process. The keys are still unique, because the rows of an earlier
            // process have lower versions.
            for (key, value) in marks.into_rows(
                db.last_seqno(),
                NEXT_NUMBER.fetch_add(count, Ordering::Relaxed),
            ) {
                batch.put_beside_deletes(entries, &key, &value)?;
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_among_prefixes_agrees_with_trying_each() {
        let all = ["aa", "ab", "b", "caa", "cb", "cca"].map(Vec::from);
        for len in 0..=4 {
            for number in 0..=u8::MAX {
                let key = Vec::from_iter((0..len).map(|at| b'a' + (number >> (2 * at)) % 4));
                for prefixes in (0..=all.len()).map(|count| &all[..count]) {
                    let expected = prefixes.iter().any(|prefix| key.starts_with(prefix));
                    assert_eq!(is_under_any(prefixes, &key), expected, "{key:?}");
                }
            }
        }
        assert!(!is_under_any(&all, &[b'b'; MAX_KEY_BYTES + 1]));
    }

    #[test]
    fn golden_marks() {
        let coverage = Coverage::from_bytes(b"\x01\x01\x05\x02\x02b:\x01d").unwrap();
        let covered = NamespaceId(5);
        let mut batch = WriteBatch::new();
        for key in ["a", "b", "b:1", "c", "e"] {
            batch.delete(covered, key.as_bytes()).unwrap();
            batch.delete(NamespaceId(6), key.as_bytes()).unwrap();
        }
        batch.put_typed(covered, b"d", b"v", None).unwrap();
        batch.delete_range(covered, b"c", b"d").unwrap();
        batch.delete_range(covered, b"b:1", b"b:2").unwrap();
        batch.delete_range(covered, b"c", &[0xff; 2_000]).unwrap();
        let marks = coverage.marks_of(&BatchReader::new(batch.seal(SeqNo::ZERO)).unwrap(), false);
        let key = b"\x03\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01";
        let value = b"\0\x05\x03b:1\x01\x05\x01d\x02\x05\x03b:1\x03b:2\x02\x05\x01c\0";
        assert_eq!(
            marks.into_rows(SeqNo(7), 1),
            [(key.to_vec(), value.to_vec())]
        );
    }
}
