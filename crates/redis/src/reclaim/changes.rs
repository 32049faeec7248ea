//! Reads the changefeed to learn which keys were written, because their old subkeys may be garbage. A plain write
//! therefore need not read the value that it replaces.

use std::collections::{BTreeMap, BTreeSet};

use firn_common::Span;
use firn_engine::watch::{Step, WatchPosition};
use firn_engine::{Change, Db, SeqNo, Watch, WatchOptions};
use firn_kv::storage::read_prefix;
use firn_store::range::successor;
use firn_store::store::system::owner_of_subkey_namespace;

use crate::reclaim::table::{Table, TableId, Tables};
use crate::reclaim::visit::{Source, Visit};

/// The memory limit for the spans that are waiting for a visit.
const MAX_BYTES: usize = 4 << 20;
/// The estimated memory of a span, besides its keys.
const SPAN_BYTES: usize = 80;
/// The maximum number of bytes of the changefeed that one call reads.
const MAX_READ_BYTES: usize = 64 << 20;

/// The start and the end of a span.
type Bounds = (Vec<u8>, Option<Vec<u8>>);

/// Rows that may have become garbage.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    by_table: BTreeMap<TableId, BTreeSet<Bounds>>,
    bytes: usize,
    /// Whether some spans were dropped, so that the audit must find their garbage.
    pub(super) is_incomplete: bool,
}

impl Suspects {
    pub(super) fn is_empty(&self) -> bool {
        self.by_table.is_empty() && !self.is_incomplete
    }

    /// Adds a span, which must have an end.
    pub(super) fn add(&mut self, table: TableId, span: Span) {
        let bytes = span.start.len() + span.end.as_ref().map_or(0, Vec::len) + SPAN_BYTES;
        if self.bytes > MAX_BYTES {
            self.is_incomplete = true;
        } else if self
            .by_table
            .entry(table)
            .or_default()
            .insert((span.start, span.end))
        {
            self.bytes += bytes;
        }
    }

    fn add_change(&mut self, id: TableId, change: Change<'_>) {
        let spans = match change {
            Change::Put { key, .. } | Change::Delete { key } => {
                Table::rows_about(key, &successor(key))
            }
            Change::DeleteRange { start, end } if start < end => Table::rows_about(start, end),
            // The subkeys of a dropped namespace need no visit, because their own namespace is dropped as a whole.
            _ => return,
        };
        for span in spans {
            self.add(id, span);
        }
    }

    pub(super) fn into_visits(self) -> Vec<Visit> {
        let mut visits = Vec::new();
        for (table, bounds) in self.by_table {
            let mut spans: Vec<Span> = Vec::new();
            for (start, end) in bounds {
                match spans.last_mut() {
                    Some(last) if last.ends_after(&start) => last.end = last.end.take().max(end),
                    _ => spans.push(Span { start, end }),
                }
            }
            visits.push(Visit::new(Source::Changes, table, spans));
        }
        visits
    }
}

/// The reclaimer's position in the changefeed.
#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The writes up to this version were read, or left to the audit.
    pub(super) version: SeqNo,
    /// The position of the next version in the WAL. If `None`, the WAL must be searched for that version.
    position: Option<WatchPosition>,
}

impl Follower {
    pub(super) fn after(version: SeqNo) -> Self {
        Self {
            version,
            position: None,
        }
    }

    /// Reads the writes up to version `last`, and adds the rows that belong to their keys to `suspects`. If there are
    /// more than `max_writes` writes, leaves them to the audit instead. `tables` must have been listed after `last` was
    /// written. Blocks.
    pub(super) fn read(
        &mut self,
        db: &Db,
        tables: &Tables,
        last: SeqNo,
        max_writes: u64,
        suspects: &mut Suspects,
    ) {
        if last == self.version {
            return;
        }
        let is_worthwhile = last > self.version && last.0 - self.version.0 <= max_writes;
        let before = std::mem::replace(self, Self::after(last));
        if tables.by_id.is_empty() {
            return;
        }
        if is_worthwhile && let Some(watch) = before.open(db) {
            self.position = read_up_to(watch, tables, last, suspects);
        }
        suspects.is_incomplete |= self.position.is_none();
    }

    fn open(&self, db: &Db) -> Option<Watch> {
        // Opening a watch at the end of the changefeed has the side effect of making buffered writes readable.
        let mut watch = db.watch_retained(WatchOptions::default()).ok()?.internal();
        let Some(position) = self.position else {
            let options = WatchOptions::from(SeqNo(self.version.0 + 1));
            return db.watch_retained(options).ok().map(Watch::internal);
        };
        watch.seek(position);
        Some(watch)
    }
}

/// Adds the rows for the changes up to version `last` to `suspects`, and returns the position after `last`. `None` if
/// the changefeed has already discarded the changes, or if they are too many.
fn read_up_to(
    mut watch: Watch,
    tables: &Tables,
    last: SeqNo,
    suspects: &mut Suspects,
) -> Option<WatchPosition> {
    let by_owner: BTreeMap<&str, TableId> = tables
        .by_id
        .iter()
        .map(|(id, table)| (table.owner.as_str(), *id))
        .collect();
    let mut read_bytes = 0;
    while watch.next_version() <= last {
        let batch = match watch.step().ok()? {
            Step::Batch(batch) => batch,
            Step::Passed => continue,
            Step::CaughtUp => return None,
        };
        for event in batch.events() {
            if let Some(id) = by_owner.get(event.namespace) {
                suspects.add_change(*id, event.change);
            }
            // A large collection is written in chunks before its key is, so writes of subkeys count as well.
            if let Change::Put { key, .. } = event.change
                && let Some(owner) = owner_of_subkey_namespace(event.namespace)
                && let Some((.., len)) = read_prefix(key)
            {
                let end = [&key[..len], &[0xff]].concat();
                suspects.add(
                    TableId::Subkeys { owner },
                    Span::new(&key[..len], Some(&end)),
                );
            }
        }
        read_bytes += batch.memory_bytes();
        if suspects.is_incomplete || read_bytes > MAX_READ_BYTES {
            return None;
        }
    }
    Some(watch.tell())
}
