//! Peer repair: restores the lost entries of a damaged SSTable from another replica, while both are in use.
//!
//! Replicas that applied the same operations (see [`crate::state_machine`]) hold the same keys and versions,
//! in different files. The corrupt or unreadable parts of an SSTable ([`Damage`]) are requested by key range. A peer
//! returns the entries visible in that range at some sequence number ([`RangeView`]). [`refill`] then rewrites the
//! table in its level with:
//!
//! * every readable entry of the old table;
//! * each version in the view that is missing locally. It must have been in the table, because the local files are at
//!   least as new as the view and nothing else is damaged in that range;
//! * a tombstone for each key that is visible locally but absent from the view, or one range tombstone for several
//!   consecutive keys. It gets the table's highest sequence number: the lost tombstone was no newer, and all data above
//!   the table is newer.
//!
//! A damaged blob file is repaired through the tables that point into it. Each such table counts as damaged: a value
//! that cannot be read is a lost entry, and the others are copied. The blob file goes with its last reference.
//!
//! Nothing is salvaged from a file that holds a different table than the manifest describes.
//!
//! The table's other lost entries (older versions, and tombstones that cover nothing) are not restored, because no
//! reader can see them.
//!
//! # Preconditions
//!
//! * The view is at least as new as the table. Otherwise the table could have entries that the view has not seen.
//! * The local files are at least as new as the view ([`RepairOutcome::NotYet`] until then). After a crash the external
//!   log is replayed onto the files, so they must hold the exact state after one entry. An overwritten version that the
//!   view omits would be missing from that state.
//! * No snapshot is older than the files ([`RepairOutcome::Busy`]), because it too could need an overwritten version
//!   that the view omits.
//! * The local files have reached [`RangeView::time_ms`]. Replicas drop expired values at different times, so a view
//!   includes those that the peer still has, and may lack any that expired up to that time.
//!
//! If the view contradicts the local data (it lacks a version that it must have, or has one that the table cannot have
//! held), there is some other fault, and nothing is changed.
//!
//! A crash before the manifest edit leaves the old table and an orphan file. A crash after it leaves the new table.

mod salvage;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, atomic};

use crate::base::error::{Error, Result};
use crate::base::event::Event;
use crate::base::filenames;
use crate::base::key::{FileId, Kind, NamespaceId, SeqNo, Trailer};
use crate::base::options::LEVELS;
use crate::compaction::output::{OutputOptions, Outputs, Written};
use crate::compaction::run::pointer_of;
use crate::compaction::scheduler::CompactionPause;
use crate::core::{Core, closing, remove_quietly};
use crate::integrity::peer_repair::salvage::{Salvage, damaged_blobs};
use crate::read::ScanOptions;
use crate::table::iterator::InternalIterator;
use crate::table::merge::visible::StepResult;
use crate::table::range_del::{RangeTombstone, RangeTombstones};
use crate::table::sstable::ReadOptions;
use crate::table::sstable::salvage::show_key;
use crate::tree::version::edit::{Op, VersionEdit};
use crate::tree::version::{FileMeta, KeyRange, VersionBuilder};
use crate::tree::{Tree, TreeState};

/// An SSTable that is partly or entirely unreadable, or that points into a damaged blob file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The table's namespace.
    pub namespace: NamespaceId,
    /// The table's file number.
    pub file: FileId,
    /// The table's highest sequence number. A view must be at least this new.
    pub newest: SeqNo,
    /// The key ranges in which entries may be missing, in ascending order.
    pub ranges: Vec<KeyRange>,
}

/// An entry of a [`RangeView`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewEntry {
    /// The key.
    pub key: Vec<u8>,
    /// The sequence number of the write.
    pub version: SeqNo,
    /// The expiry time in Unix milliseconds, possibly in the past.
    pub expires_at_ms: Option<u64>,
    /// The value.
    pub value: Vec<u8>,
    /// Whether the value is typed.
    pub is_typed: bool,
}

/// The entries that a replica has in a key range, at one snapshot. A peer sends this for the repair of a damaged table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeView {
    /// The range covered: the requested range or a prefix of it.
    pub range: KeyRange,
    /// The snapshot's sequence number.
    pub seqno: SeqNo,
    /// Entries that expired by this time (Unix milliseconds) may be missing.
    pub time_ms: u64,
    /// The visible entries, in key order.
    pub entries: Vec<ViewEntry>,
    /// The start of the next view, if this one covers only a prefix of the requested range.
    pub next: Option<Vec<u8>>,
}

impl RangeView {
    /// Whether the keys ascend and lie in the range, and no entry is newer than the view.
    fn is_ordered(&self) -> bool {
        let keys = || self.entries.iter().map(|entry| &entry.key[..]);
        let ascend = keys().zip(keys().skip(1)).all(|(a, b)| a < b);
        let starts_in_range = keys()
            .next()
            .is_none_or(|first| first >= &self.range.start[..]);
        let none_newer = self.entries.iter().all(|entry| entry.version <= self.seqno);
        ascend
            && none_newer
            && starts_in_range
            && keys()
                .next_back()
                .is_none_or(|last| !self.range.ends_before(last))
    }
}

/// The outcome of repairing a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The table was repaired with this many entries from the peer.
    Done(u64),
    /// The table is no longer in use.
    Gone,
    /// The local files are older than the view. Flush and retry. Nothing was changed.
    NotYet,
    /// A snapshot is older than the files, or a compaction is running. Retry later. Nothing was changed.
    Busy,
}

/// Maximum number of keys and tombstones, visible or not, that are examined to build one view. This bounds the work in
/// a range that is mostly deleted.
const MAX_VIEW_STEPS: u64 = if cfg!(test) { 8 } else { 64 << 10 };

/// Returns the visible entries in `range`, up to about `limit` bytes of keys and values. The view always advances by at
/// least one key, but may have no entries.
pub(crate) fn view(
    core: &Arc<Core>,
    tree: &Arc<Tree>,
    range: KeyRange,
    limit: usize,
) -> Result<RangeView> {
    // The order matters. Pin the sequence number first, so that the tree state has every write up to it and compaction
    // preserves them. Read `time_ms` last, so that the state still has every entry that expires after that time.
    let seqno = core.snapshots.pin();
    let state = tree.pin_state();
    let time_ms = core.droppable_ms();
    let scan = core.scan_regardless(tree, state, seqno, Some(seqno), scan_options(&range));
    let mut scan = scan.inspect_err(|_| core.snapshots.unpin(seqno))?;
    let mut found = RangeView {
        range,
        seqno,
        time_ms,
        entries: Vec::new(),
        next: None,
    };
    let mut bytes = 0;
    scan.set_budget(MAX_VIEW_STEPS)?;
    loop {
        let moved = scan.next_within_budget()?;
        if moved == StepResult::Ended {
            break;
        }
        if moved == StepResult::Spent || (bytes >= limit && !found.entries.is_empty()) {
            let next = scan.key().to_vec();
            found.range.end = Some(next.clone());
            found.range.end_exclusive = true;
            found.next = Some(next);
            break;
        }
        bytes += scan.key().len() + scan.value().len();
        found.entries.push(ViewEntry {
            key: scan.key().to_vec(),
            version: scan.version(),
            expires_at_ms: scan.expires_at_ms(),
            value: scan.value().to_vec(),
            is_typed: scan.is_typed(),
        });
    }
    Ok(found)
}

fn scan_options(range: &KeyRange) -> ScanOptions {
    ScanOptions {
        start: Bound::Included(range.start.clone()),
        end: match (&range.end, range.end_exclusive) {
            (None, _) => Bound::Unbounded,
            (Some(end), true) => Bound::Excluded(end.clone()),
            (Some(end), false) => Bound::Included(end.clone()),
        },
        ..ScanOptions::all()
    }
}

/// Returns the SSTables that need a repair, with their damaged key ranges. To find them, rereads each live SSTable that
/// was reported as damaged, or that points into a blob file that was.
pub(crate) fn damages(core: &Core) -> Result<Vec<Damage>> {
    let known_damaged = core.damaged.lock().clone();
    let mut damages = Vec::new();
    let mut still_damaged = BTreeSet::new();
    for tree in core
        .trees
        .load()
        .iter()
        .filter(|_| !known_damaged.is_empty())
    {
        let levels = Arc::clone(&tree.state().levels);
        for (_, file) in levels.all_files() {
            let blobs = damaged_blobs(core, &file.meta);
            if blobs.is_empty() && !known_damaged.contains_key(&file.meta.id) {
                continue;
            }
            still_damaged.extend(blobs);
            let mut salvage = Salvage::open(core, &levels, &file.meta);
            if let Err(error) = salvage.for_each_entry(|_, _, _| Ok(())) {
                still_damaged.insert(file.meta.id); // Unsupported format.
                core.note_not_refilled(file.meta.id, &error.to_string());
                continue;
            }
            // A table that now reads without errors needs no repair: the reported read error was transient.
            if salvage.is_damaged {
                still_damaged.insert(file.meta.id);
                core.damaged.lock().entry(file.meta.id).or_default();
                damages.push(Damage {
                    namespace: tree.id,
                    file: file.meta.id,
                    newest: file.meta.max_seqno,
                    ranges: salvage.ranges(),
                });
            }
        }
    }
    let mut damaged = core.damaged.lock();
    damaged.retain(|id, _| still_damaged.contains(id) || !known_damaged.contains_key(id));
    Ok(damages)
}

/// Temporary tables, removed on drop.
struct Scratch<'a> {
    core: &'a Core,
    written: Written,
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        for table in &self.written.tables {
            remove_quietly(
                &self.core.env,
                &filenames::sstable_path(&self.core.dir, table.id),
            );
        }
    }
}

/// The entries to add to a damaged table.
#[derive(Default)]
struct Patch {
    /// In key order.
    entries: Vec<(Vec<u8>, Trailer, Vec<u8>)>,
    /// Range tombstones for runs of deleted keys. A lost range tombstone may have covered any number of keys.
    tombstones: Vec<RangeTombstone>,
    /// The current run of consecutive deleted keys, for which no tombstone was emitted yet: its first key, and its last
    /// key if it has more than one.
    deleted: Option<(Vec<u8>, Option<Vec<u8>>)>,
}

impl Patch {
    fn delete(&mut self, key: &[u8]) {
        match &mut self.deleted {
            None => self.deleted = Some((key.to_vec(), None)),
            Some((_, Some(last))) => {
                last.clear();
                last.extend_from_slice(key);
            }
            Some((_, last)) => *last = Some(key.to_vec()),
        }
    }

    /// Ends the pending run of deleted keys, and emits its tombstones with `seqno`.
    fn end_deleted_run(&mut self, seqno: SeqNo) {
        let Some((start, last)) = self.deleted.take() else {
            return;
        };
        let key = match last {
            Some(end) => {
                let last = end.clone();
                self.tombstones.push(RangeTombstone { start, end, seqno });
                last
            }
            None => start,
        };
        let trailer = Trailer::new(seqno, Kind::Delete);
        self.entries.push((key, trailer, Vec::new()));
    }
}

/// Rewrites a damaged table using a peer's views, which must cover all [`Damage::ranges`] in order.
///
/// Errors: the views are older than the table, do not match its ranges or contradict the local data; an I/O error.
pub(crate) fn refill(
    core: &Arc<Core>,
    tree: &Arc<Tree>,
    damage: &Damage,
    views: &[RangeView],
) -> Result<RepairOutcome> {
    core.check_open()?;
    if core.external.is_none() {
        return Err(invalid("repair from a peer requires a replicated database"));
    }
    if views.iter().any(|view| view.seqno < damage.newest) {
        return Err(invalid("a view is older than the table"));
    }
    if !views.iter().all(RangeView::is_ordered) {
        return Err(invalid("a view has keys out of order or out of range"));
    }
    if let Some(wait) = must_wait(core, views) {
        return Ok(wait);
    }
    let Some(_exclusive) = CompactionPause::now(core) else {
        return Ok(RepairOutcome::Busy);
    };
    let result = core.run_as_job(|| rewrite(core, tree, damage, views));
    // Shrink the table cache only now, because the rewrite kept the replaced table open.
    core.shrink_tables();
    match result {
        // The namespace was dropped concurrently.
        Err(_) if tree.is_dropped() => Ok(RepairOutcome::Gone),
        result => result,
    }
}

/// Returns the reason to retry later, if the local files or snapshots are too old.
fn must_wait(core: &Core, views: &[RangeView]) -> Option<RepairOutcome> {
    let newest = views.iter().map(|view| view.seqno).max();
    let time_ms = views.iter().map(|view| view.time_ms).max();
    let durable = core.versions.last_seqno();
    if Some(durable) < newest || Some(core.droppable_ms()) < time_ms {
        return Some(RepairOutcome::NotYet);
    }
    // Wait for snapshots that are older than the SSTables. They could need an overwritten version that the peer's view
    // lacks.
    (core.snapshots.oldest() < durable).then_some(RepairOutcome::Busy)
}

/// REQUIRES: compaction is paused.
fn rewrite(
    core: &Arc<Core>,
    tree: &Arc<Tree>,
    damage: &Damage,
    views: &[RangeView],
) -> Result<RepairOutcome> {
    // Check `must_wait` on both sides of loading the levels. The first check ensures that the levels are at least as
    // new as the views. The second ensures that no snapshot is older than the levels.
    if let Some(wait) = must_wait(core, views) {
        return Ok(wait);
    }
    let levels = core.versions.current(tree.id);
    if let Some(wait) = must_wait(core, views) {
        return Ok(wait);
    }
    let mut files = levels.all_files();
    let Some((level, file)) = files.find(|(_, file)| file.meta.id == damage.file) else {
        return Ok(RepairOutcome::Gone);
    };
    let mut options = OutputOptions {
        table: core.settings.table_options(level + 1 == LEVELS),
        table_bytes: u64::MAX,
        min_blob_bytes: usize::MAX,
        namespace: tree.id,
        namespace_name: Arc::clone(&tree.name),
    };

    // Copy the readable entries into a temporary table.
    let mut salvage = Salvage::open(core, &levels, &file.meta);
    let tombstones = (*salvage.tombstones).clone();
    let mut outputs = Outputs::of(core, options.clone(), tombstones.clone())?;
    salvage.for_each_entry(|key, trailer, value| copy(core, &mut outputs, key, trailer, value))?;
    if !covers(views, &salvage.ranges()) {
        return Err(invalid("the views do not cover the table's damaged ranges"));
    }
    let scratch = Scratch {
        core,
        written: outputs.finish()?,
    };
    let mut builder = VersionBuilder::new(Arc::clone(&levels), None);
    let inconsistent = |detail: String| Error::corruption(&core.dir, 0, detail);
    builder
        .remove_file(level, damage.file)
        .map_err(inconsistent)?;
    for meta in &scratch.written.tables {
        builder
            .add_file(level, meta.clone())
            .map_err(inconsistent)?;
    }
    let readable = Arc::new(builder.finish().map_err(inconsistent)?.version);

    // Compare the views with the tree in which the temporary table replaces the damaged one.
    let state = Arc::new(TreeState {
        active: Arc::default(),
        immutables: Vec::new(),
        levels: Arc::clone(&readable),
    });
    let mut patch = Patch::default();
    for view in views {
        compare(core, tree, &state, &file.meta, view, &mut patch)?;
        // The last view of a damaged range ends the run of deleted keys. Keys between this range and the next were not
        // compared, so no range tombstone may span them.
        if view.next.is_none() {
            patch.end_deleted_run(file.meta.max_seqno);
        }
    }
    let count = patch.entries.len() as u64;

    options.min_blob_bytes = core.settings.given.min_blob_bytes;
    let missing = RangeTombstones::from_unfragmented(patch.tombstones);
    let tombstones = RangeTombstones::merge(&[&tombstones, &missing]);
    let mut outputs = Outputs::of(core, options, tombstones)?;
    let mut patch = patch.entries.into_iter().peekable();
    for meta in &scratch.written.tables {
        let rewritten = readable.files(level).iter().find(|f| f.meta.id == meta.id);
        let Some(rewritten) = rewritten else { continue };
        let mut entries = core
            .table(rewritten)?
            .iter(ReadOptions::sequential(READAHEAD_BYTES));
        entries.seek_to_first()?;
        while entries.valid() {
            let (key, trailer) = (entries.key(), entries.trailer());
            let order = |(other, at, _): &(Vec<u8>, Trailer, Vec<u8>)| {
                other[..].cmp(key).then(trailer.seqno().cmp(&at.seqno()))
            };
            while let Some((key, trailer, value)) = patch.next_if(|p| order(p).is_lt()) {
                outputs.add(&key, trailer, &value)?;
            }
            // The patch can repeat an entry that the table still has, if a later local delete hid that entry from the
            // comparison. Skip the duplicate.
            patch.next_if(|p| order(p).is_eq());
            copy(core, &mut outputs, key, trailer, entries.value())?;
            entries.next()?;
        }
    }
    for (key, trailer, value) in patch {
        outputs.add(&key, trailer, &value)?;
    }
    let written = outputs.finish()?;

    let namespace = tree.id;
    let id = damage.file;
    let mut ops = vec![Op::RemoveFile {
        namespace,
        level,
        id,
    }];
    let blobs = written.blobs.into_iter();
    ops.extend(blobs.map(|meta| Op::AddBlob { namespace, meta }));
    let tables = written.tables.into_iter();
    ops.extend(tables.map(|meta| Op::AddFile {
        namespace,
        level,
        meta,
    }));
    // Some lost tombstones are not restored, so conflict checks can no longer see every write up to `damage.newest`.
    tree.raise_horizon(damage.newest);
    core.versions.apply(VersionEdit::of(ops))?;
    core.install_levels(tree);
    core.reshaped(tree);
    tree.voids.clear();
    core.damaged.lock().remove(&damage.file);
    core.observer.counters.tables_refilled.add(1);
    core.observer.emit(Event::TableRefilled {
        path: filenames::sstable_path(&core.dir, damage.file),
        entries: count,
    });
    Ok(RepairOutcome::Done(count))
}

/// The same readahead as in compactions.
const READAHEAD_BYTES: usize = 256 << 10;

fn invalid(detail: &str) -> Error {
    Error::InvalidArgument(detail.into())
}

fn copy(
    core: &Core,
    outputs: &mut Outputs<'_>,
    key: &[u8],
    trailer: Trailer,
    value: &[u8],
) -> Result<()> {
    if core.closed.load(atomic::Ordering::Relaxed) {
        return Err(closing());
    }
    if trailer.kind().is_some_and(Kind::is_blob) {
        let (expiry, pointer) = pointer_of(core, trailer, value)?;
        return outputs.add_pointer(key, trailer, expiry, &pointer);
    }
    outputs.add(key, trailer, value)
}

/// Whether consecutive views cover exactly the given ranges.
fn covers(views: &[RangeView], ranges: &[KeyRange]) -> bool {
    let mut views = views.iter();
    ranges.iter().all(|range| {
        let mut from = range.start.clone();
        loop {
            let Some(view) = views.next().filter(|view| view.range.start == from) else {
                return false;
            };
            let end = (view.range.end.as_ref(), view.range.end_exclusive);
            match &view.next {
                Some(next) if end == (Some(next), true) && *next > from => from.clone_from(next),
                Some(_) => return false,
                None => return end == (range.end.as_ref(), range.end_exclusive),
            }
        }
    })
}

/// Adds to `patch` the entries and deletions of `view` that `state` lacks. `meta` describes the damaged table.
fn compare(
    core: &Arc<Core>,
    tree: &Arc<Tree>,
    state: &Arc<TreeState>,
    meta: &FileMeta,
    view: &RangeView,
    patch: &mut Patch,
) -> Result<()> {
    let options = scan_options(&view.range).keys_only();
    let mut local_scan =
        core.scan_regardless(tree, Arc::clone(state), SeqNo::MAX, None, options)?;
    let contradiction = |key: &[u8], local: Option<SeqNo>, remote: Option<SeqNo>| {
        let path = filenames::sstable_path(&core.dir, meta.id);
        let show_version =
            |version: Option<SeqNo>| version.map_or("none".into(), |v| v.0.to_string());
        let (key, local, remote) = (show_key(key), show_version(local), show_version(remote));
        let detail =
            format!("cannot repair: {key} has version {local} here and {remote} on the peer");
        let error = Error::corruption(path, 0, detail);
        core.note_error(&error);
        Err(error)
    };
    let mut has_local_entry = local_scan.next()?;
    let mut entries = view.entries.iter().peekable();
    loop {
        let order = match (has_local_entry, entries.peek()) {
            (false, None) => return Ok(()),
            (true, None) => Ordering::Less,
            (false, Some(_)) => Ordering::Greater,
            (true, Some(entry)) => local_scan.key().cmp(&entry.key),
        };
        // A tombstone must not cover a key that the view has.
        if order != Ordering::Less {
            patch.end_deleted_run(meta.max_seqno);
        }
        let local_version = (order != Ordering::Greater).then(|| local_scan.version());
        let peer_entry = match order {
            Ordering::Less => None,
            _ => entries.next(),
        };
        let in_table = |version: SeqNo| meta.min_seqno <= version && version <= meta.max_seqno;
        match (local_version, peer_entry) {
            // The local version was written after the peer's view was taken, so nothing is missing.
            (Some(local_version), _) if local_version > view.seqno => {}
            (Some(local_version), Some(peer_entry)) if local_version == peer_entry.version => {}
            // The value has expired on both replicas.
            (Some(local_version), peer_entry)
                if peer_entry.is_none_or(|peer_entry| peer_entry.version < local_version)
                    && local_scan
                        .expires_at_ms()
                        .is_some_and(|at| at <= view.time_ms) => {}
            // Only the peer has the key, but its version is outside the damaged table's sequence numbers, so it was not
            // lost with that table. Locally it was deleted after the view, or it expired and was dropped. By contrast,
            // a version within the table's range is safe to restore (next arm): a later tombstone for it still exists,
            // because compaction cannot move a tombstone past a damaged table.
            (None, Some(peer_entry)) if !in_table(peer_entry.version) => {}
            (local_version, Some(peer_entry)) => {
                let version = peer_entry.version;
                if !in_table(version)
                    || local_version.is_some_and(|local_version| local_version > version)
                {
                    return contradiction(&peer_entry.key, local_version, Some(version));
                }
                let (kind, value) = match peer_entry.expires_at_ms {
                    Some(at) => {
                        let value = [&at.to_le_bytes()[..], &peer_entry.value].concat();
                        let kind = if peer_entry.is_typed {
                            Kind::PutTypedExpiring
                        } else {
                            Kind::PutExpiring
                        };
                        (kind, value)
                    }
                    None if peer_entry.is_typed => (Kind::PutTyped, peer_entry.value.clone()),
                    None => (Kind::Put, peer_entry.value.clone()),
                };
                let trailer = Trailer::new(version, kind);
                patch.entries.push((peer_entry.key.clone(), trailer, value));
            }
            (Some(local_version), None) => {
                if local_version >= meta.max_seqno {
                    return contradiction(local_scan.key(), Some(local_version), None);
                }
                patch.delete(local_scan.key());
            }
            (None, None) => {}
        }
        if order != Ordering::Greater {
            has_local_entry = local_scan.next()?;
        }
    }
}
