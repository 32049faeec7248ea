//! Decides which subkeys a pass of garbage collection must visit, so that its work follows what has changed.
//!
//! The first pass over a namespace visits every collection. After that a collection can become garbage only if its
//! metadata key is written, deleted or expires, or if the shard's ranges change. The changefeed shows the writes. The
//! pass records in a `Ledger` what the changefeed cannot show: when collections expire, which are renamed, and which
//! it could not decide.
//!
//! Whenever that is not enough, or would cost more than visiting everything, the next pass visits everything. Nothing
//! here is stored, and nothing here decides what is deleted: a mistake could only leave garbage until the next restart.

use std::collections::{BTreeMap, BTreeSet};

use firn_engine::watch::{Step, WatchPosition};
use firn_engine::{Change, Db, SeqNo, Watch, WatchOptions};
use firn_replica::shard::{Span, SpanMap};
use firn_store::store::system::owner_of_subkey_namespace;

use super::FIRST_SUBKEY;
use crate::storage::{read_prefix, ttl_index};

/// With fewer collections than this, visiting all of them is cheaper than reading the changefeed.
const MIN_TRACKED_COLLECTIONS: u64 = 64;
/// The memory for the changed keys of one pass.
const MAX_CHANGE_BYTES: usize = 8 << 20;
/// The memory for the expiry times of a ledger, and again for its renamed collections.
const MAX_LEDGER_BYTES: usize = 2 << 20;
/// The estimated memory of a remembered key, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// What the passes over one namespace have learned. An *owner* is the key under which subkeys are stored.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The number of collections at the last pass over all of them.
    pub(super) collections: u64,
    /// The shard's ranges at that pass.
    ranges: Option<SpanMap<u64>>,
    /// Owners to visit at a time, in Unix milliseconds. Only the earliest are kept.
    due: BTreeSet<(u64, Vec<u8>)>,
    due_bytes: usize,
    /// The earliest time that `due` had no room for.
    horizon_ms: Option<u64>,
    /// The metadata keys and the owners of renamed collections.
    renamed: BTreeSet<(Vec<u8>, Vec<u8>)>,
    renamed_bytes: usize,
    lacks_renamed: bool,
}

impl Ledger {
    /// Has a pass visit `owner` once `time_ms` has come.
    pub(super) fn visit_at(&mut self, time_ms: u64, owner: &[u8]) {
        if self.due.insert((time_ms, owner.to_vec())) {
            self.due_bytes += owner.len() + KEY_OVERHEAD_BYTES;
        }
        while self.due_bytes > MAX_LEDGER_BYTES
            && let Some((time_ms, owner)) = self.due.pop_last()
        {
            self.due_bytes -= owner.len() + KEY_OVERHEAD_BYTES;
            self.horizon_ms = Some(time_ms.min(self.horizon_ms.unwrap_or(u64::MAX)));
        }
    }

    /// Has a pass visit `owner` when `key` changes.
    pub(super) fn add_renamed(&mut self, key: &[u8], owner: &[u8]) {
        if self.renamed_bytes > MAX_LEDGER_BYTES {
            self.lacks_renamed = true;
        } else if self.renamed.insert((key.to_vec(), owner.to_vec())) {
            self.renamed_bytes += key.len() + owner.len() + KEY_OVERHEAD_BYTES;
        }
    }

    /// The subkeys to visit after `changes`, in descending order. `None` means all of them.
    fn spans_after(&mut self, changes: &Changes, now_ms: u64) -> Option<Vec<Span>> {
        let has_changed = !changes.keys.is_empty() || !changes.ranges.is_empty();
        let is_beyond_horizon = self.horizon_ms.is_some_and(|at| at <= now_ms);
        if is_beyond_horizon || has_changed && self.lacks_renamed || changes.has_foreign_entries {
            return None;
        }
        let mut spans = Vec::new();
        while self.due.first().is_some_and(|(at, _)| *at <= now_ms)
            && let Some((_, owner)) = self.due.pop_first()
        {
            self.due_bytes -= owner.len() + KEY_OVERHEAD_BYTES;
            spans.push(subkeys_of(&Span::of_key(&owner)));
        }
        let keys = changes.keys.iter().map(|key| Span::of_key(key));
        for changed in keys.chain(changes.ranges.iter().cloned()) {
            let renamed = self.renamed.range((changed.start.clone(), Vec::new())..);
            let renamed = renamed.take_while(|(key, _)| changed.contains(key));
            spans.extend(renamed.map(|(_, owner)| subkeys_of(&Span::of_key(owner))));
            spans.push(subkeys_of(&changed));
        }
        spans.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        spans.dedup_by(|next, span| {
            let overlaps = span.ends_after(&next.start);
            if overlaps {
                span.end = span.end.take().max(next.end.take());
            }
            overlaps
        });
        spans.reverse();
        Some(spans)
    }
}

/// The subkeys of the owners in `owners`, which must have an end.
fn subkeys_of(owners: &Span) -> Span {
    // The escaped key without its terminator sorts before the subkeys of that key, and after those of smaller keys.
    let bound = |key: &[u8]| {
        let mut escaped = Vec::with_capacity(key.len());
        for &byte in key {
            escaped.push(byte);
            if byte == 0 {
                escaped.push(0xff);
            }
        }
        escaped.max(FIRST_SUBKEY.to_vec())
    };
    Span {
        start: bound(&owners.start),
        end: owners.end.as_deref().map(bound),
    }
}

/// The writes to a namespace and its subkeys since the last pass.
#[derive(Debug, Default)]
struct Changes {
    /// Metadata keys and owners.
    keys: BTreeSet<Vec<u8>>,
    ranges: Vec<Span>,
    /// Whether the TTL index got entries of keys that the shard does not own, which an aborted move leaves behind.
    has_foreign_entries: bool,
}

/// What garbage collection remembers from one pass to the next. The default knows nothing.
#[derive(Debug, Default)]
pub struct Tracker {
    /// By the id of the namespace that owns the subkeys.
    ledgers: BTreeMap<u32, Ledger>,
    changes: BTreeMap<u32, Changes>,
    /// The changefeed has been read up to this position.
    position: Option<WatchPosition>,
    /// The version before that position.
    version: SeqNo,
}

impl Tracker {
    /// A pass must read from a snapshot of at least this version, or it would miss changes.
    pub(super) fn version(&self) -> SeqNo {
        self.version
    }

    /// Reads the changes since the last call. Blocks.
    pub(super) fn advance(&mut self, db: &Db) {
        if self.position.is_some() && db.snapshot().seqno() == self.version {
            return;
        }
        let Ok(mut watch) = db.watch(WatchOptions::default()).map(Watch::internal) else {
            *self = Self::default();
            return;
        };
        let version = SeqNo(watch.next_version().0.saturating_sub(1));
        let writes = version.0.abs_diff(self.version.0);
        self.version = version;
        let collections: u64 = self.ledgers.values().map(|ledger| ledger.collections).sum();
        let is_worthwhile = collections >= MIN_TRACKED_COLLECTIONS.max(writes);
        let changes = match self.position.replace(watch.tell()) {
            Some(position) if is_worthwhile => {
                watch.seek(position);
                self.read_changes(db, watch)
            }
            _ => None,
        };
        match changes {
            Some(changes) => self.changes = changes,
            None => self.ledgers.clear(),
        }
    }

    /// The changes up to `self.version`. `None` if the changefeed no longer has them, or if they are too many.
    fn read_changes(&self, db: &Db, mut watch: Watch) -> Option<BTreeMap<u32, Changes>> {
        let namespaces = db.namespaces();
        let ids: BTreeMap<_, _> = namespaces.iter().map(|ns| (ns.name(), ns.id().0)).collect();
        let mut all = BTreeMap::<u32, Changes>::new();
        let mut bytes = 0;
        while watch.next_version() <= self.version {
            let batch = match watch.step().ok()? {
                Step::Batch(batch) => batch,
                Step::Passed => continue,
                Step::CaughtUp => return None,
            };
            for event in batch.events() {
                let subkey_owner = owner_of_subkey_namespace(event.namespace);
                let id = subkey_owner.or_else(|| ids.get(event.namespace).copied());
                let Some((&id, ledger)) = id.and_then(|id| self.ledgers.get_key_value(&id)) else {
                    continue;
                };
                let changes = all.entry(id).or_default();
                let key = match event.change {
                    Change::Put { key, value, .. } if subkey_owner.is_some() => {
                        if let Some(ranges) = &ledger.ranges
                            && key < &FIRST_SUBKEY[..]
                            && let Some((key, _)) = ttl_index::read(key, value)
                        {
                            changes.has_foreign_entries |= ranges.get(key).is_none();
                        }
                        read_prefix(key).map(|(owner, ..)| owner)
                    }
                    // Deleting subkeys makes no garbage.
                    _ if subkey_owner.is_some() => None,
                    Change::Put { key, .. } | Change::Delete { key } => Some(key.to_vec()),
                    Change::DeleteRange { start, end } => {
                        bytes += start.len() + end.len() + KEY_OVERHEAD_BYTES;
                        changes.ranges.push(Span::new(start, Some(end)));
                        None
                    }
                    Change::DropNamespace => None,
                };
                if let Some(key) = key.filter(|key| !changes.keys.contains(key)) {
                    bytes += key.len() + KEY_OVERHEAD_BYTES;
                    changes.keys.insert(key);
                }
                if bytes > MAX_CHANGE_BYTES {
                    return None;
                }
            }
        }
        Some(all)
    }

    /// Takes the ledger of a namespace, with the subkeys to visit in descending order. `None` means all of them.
    /// `ranges` are those that the shard owns, if the store is sharded.
    pub(super) fn plan(
        &mut self,
        id: u32,
        ranges: Option<&SpanMap<u64>>,
        now_ms: u64,
    ) -> (Ledger, Option<Vec<Span>>) {
        let changes = self.changes.remove(&id).unwrap_or_default();
        if let Some(mut ledger) = self.ledgers.remove(&id)
            && ledger.ranges.as_ref() == ranges
            && let Some(spans) = ledger.spans_after(&changes, now_ms)
        {
            return (ledger, Some(spans));
        }
        let ledger = Ledger {
            ranges: ranges.cloned(),
            ..Ledger::default()
        };
        (ledger, None)
    }

    /// Forgets the namespaces that [`Tracker::plan`] has not taken, because they were dropped.
    pub(super) fn forget_unplanned(&mut self) {
        self.ledgers.clear();
        self.changes.clear();
    }

    /// Puts back the ledger of a pass that has ended and left nothing undone.
    pub(super) fn keep(&mut self, id: u32, ledger: Ledger) {
        self.ledgers.insert(id, ledger);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_that_is_full_asks_for_a_pass_over_everything_in_time() {
        let mut ledger = Ledger::default();
        for n in (1..=50_000_u64).rev() {
            ledger.visit_at(n, n.to_string().as_bytes());
        }
        assert!(ledger.due_bytes <= MAX_LEDGER_BYTES);
        let kept = ledger.due.len();
        let unchanged = Changes::default();
        assert_eq!(
            ledger.spans_after(&unchanged, kept as u64).unwrap().len(),
            kept
        );
        assert_eq!(ledger.spans_after(&unchanged, kept as u64 + 1), None);

        let mut ledger = Ledger::default();
        for n in 0..50_000 {
            ledger.add_renamed(n.to_string().as_bytes(), b"old");
        }
        assert_eq!(ledger.spans_after(&unchanged, 0), Some(Vec::new()));
        let changes = Changes {
            keys: [b"49999".to_vec()].into(),
            ..Changes::default()
        };
        assert_eq!(ledger.spans_after(&changes, 0), None);
    }
}
