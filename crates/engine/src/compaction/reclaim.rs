//! Reclaims the space of expired and deleted data even while the database is idle.
//!
//! * The picker computes when enough of a file will have expired (see `compaction::pick`). A timer fires at that time.
//! * Deletes free space only after a flush, and an idle memtable never fills up. So a memtable is rotated some time
//!   after its first delete, if the flush frees more than it writes.
//! * What overwrites and scattered deletes have made obsolete is found by sampling (see `survey`).
//! * SSTables written by older builds have no expiry statistics. They are scanned once, in the background.
//!
//! With an external log, the log's owner polls [`wants_cut`] instead of using timers. Memtables are then rotated
//! between two log entries (a *cut*), on all nodes together, and compaction drops only values that had expired at a
//! cut.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_io::exec::{Priority, give_way};

use crate::base::error::Result;
use crate::base::key::SeqNo;
use crate::core::Core;
use crate::state_machine::state::External;
use crate::table::blob::BlobPointer;
use crate::table::iterator::InternalIterator;
use crate::table::memtable::Memtable;
use crate::table::range_del::RangeTombstones;
use crate::table::sstable::{ExpiryHistogram, ReadOptions, Table};
use crate::tree::version::{DiskBytes, KeyRange};
use crate::tree::{Levels, TableFile, TableSlot, Tree};

/// How long deletes accumulate in a memtable before a flush is considered.
const DELETE_FLUSH_DELAY: Duration = Duration::from_secs(5);
/// Bounds on the timer delay. The upper bound allows for adjustments of the wall clock.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(600);
/// Minimum net gain in bytes that justifies a flush.
const MIN_FREED_BYTES: u64 = 64 << 10;
/// Readahead when scanning an SSTable for expiry times.
const READAHEAD_BYTES: usize = 256 << 10;

/// Arms a timer for the next expiry, or for the time when pending deletes have waited long enough.
pub(crate) fn set_alarm(core: &Arc<Core>) {
    let (Some(schedule), None) = (core.schedule, &core.external) else {
        return;
    };
    let now = core.env.clock.monotonic();
    let until = |at_ms: u64| Duration::from_millis(at_ms.saturating_sub(core.env.clock.unix_ms()));
    let expiry = core.overview.next_expiry().map(|at_ms| now + until(at_ms));
    let deletes = core
        .overview
        .deletes_since()
        .map(|since| since + DELETE_FLUSH_DELAY);
    let Some(at) = expiry.into_iter().chain(deletes).min() else {
        return;
    };
    let at = at.clamp(now + MIN_DELAY, now + MAX_DELAY);
    if !core.overview.set_alarm(at) {
        return;
    }
    let weak = Arc::downgrade(core);
    let on_timer = move || {
        let Some(core) = weak.upgrade() else { return };
        core.overview.end_alarm(at);
        // Ignore errors: rotation fails only without a WAL, when nothing was written. The next delete retries.
        let _ = rotate_for_deletes(&core);
        schedule(&core);
    };
    let exec = &core.env.exec;
    exec.submit_after(at - now, Priority::Low, Box::new(on_timer));
}

/// Rotates memtables whose deletes have waited long enough and would free enough space.
fn rotate_for_deletes(core: &Arc<Core>) -> Result<()> {
    core.check_open()?;
    let due = core
        .env
        .clock
        .monotonic()
        .saturating_sub(DELETE_FLUSH_DELAY);
    for id in core.overview.take_deleting(due) {
        let trees = core.trees.load();
        let Some(tree) = trees.get(id) else { continue };
        tree.forget_deletes();
        if frees_enough(tree) {
            let commit = core.commit_lock();
            core.rotate(&commit, tree)?;
        }
    }
    Ok(())
}

/// Whether a database with an external log should be cut although no memtable is full: pending deletes would free
/// space or slow down scans, or data has expired between the last cut and the last applied entry.
pub(crate) fn wants_cut(core: &Core) -> bool {
    if core.scans_want_cut.swap(false, Ordering::Relaxed) {
        return true;
    }
    let cut_ms = core.external.as_ref().map_or(0, External::cut_ms);
    let has_expired = |at_ms| cut_ms < at_ms && at_ms <= core.env.clock.unix_ms();
    if core.overview.next_expiry().is_some_and(has_expired) {
        return true;
    }
    let due = core
        .env
        .clock
        .monotonic()
        .saturating_sub(DELETE_FLUSH_DELAY);
    let trees = core.trees.load();
    let mut frees = false;
    for id in core.overview.take_deleting(due) {
        let Some(tree) = trees.get(id) else { continue };
        tree.forget_deletes();
        if tree.survey.wants_cut.load(Ordering::Relaxed) || frees_enough(tree) {
            // The owner's attempt to cut may fail, so keep reporting this until the memtable is rotated.
            core.note_deletes(tree);
            frees = true;
        }
    }
    frees
}

/// Records on `file`, the flushed form of `memtable`, how many bytes its range tombstones delete from partly covered
/// files. Fully covered files do not count, because they are dropped unread (see `compaction::pick`).
pub(crate) fn note_covered(
    core: &Core,
    levels: &Levels,
    memtable: &Memtable,
    file: &Arc<TableFile>,
) {
    know_ranges(core, [file]);
    let sets = memtable.range_tombstone_sets(SeqNo::MAX);
    let covered = sets.iter().map(|set| covered_bytes(levels, set, false));
    file.set_covered_bytes(covered.fold(0, u64::saturating_add));
}

/// Opens the files that have range tombstones, so that the picker can see the deleted ranges.
pub(crate) fn know_ranges<'f>(core: &Core, files: impl IntoIterator<Item = &'f Arc<TableFile>>) {
    for file in files {
        if file.meta.range_tombstone_count > 0 && file.range_tombstones().is_none() {
            // Ignore errors: readers of the file will report them.
            let _ = core.table(file);
        }
    }
}

/// Whether the deletes in a tree's active memtable would free more bytes than its flush writes.
fn frees_enough(tree: &Tree) -> bool {
    let state = tree.state();
    let memtable = &state.active;
    let files = || state.levels.all_files().map(|(_, file)| &file.meta);
    let bytes = files()
        .map(|meta| meta.value_bytes())
        .fold(0, u64::saturating_add);
    let entries = files()
        .map(|meta| meta.entry_count)
        .fold(0, u64::saturating_add);
    let bytes_per_entry = bytes / entries.max(1);
    let deleted = (memtable.tombstone_count() as u64).saturating_mul(bytes_per_entry);
    let ranges = memtable.range_tombstone_sets(SeqNo::MAX);
    let ranges = ranges
        .iter()
        .map(|set| covered_bytes(&state.levels, set, true));
    let freed = ranges.fold(deleted.min(bytes), u64::saturating_add);
    freed > MIN_FREED_BYTES.saturating_add(memtable.memory_bytes() as u64)
}

/// Estimates the file bytes that `tombstones` delete. Fully covered files count only if `count_covered_files` is set.
fn covered_bytes(levels: &Levels, tombstones: &RangeTombstones, count_covered_files: bool) -> u64 {
    let mut bytes = 0u64;
    for fragment in tombstones.fragments() {
        let range = KeyRange::of_user(Some(&fragment.start), Some(&fragment.end));
        for level in levels.levels() {
            let files = if level.is_sorted() {
                &level.files()[level.overlapping(&range)]
            } else {
                level.files()
            };
            let counts = |file: &&Arc<TableFile>| {
                range.overlaps_file(&file.meta)
                    && (count_covered_files || !range.contains_file(&file.meta))
            };
            let files = files.iter().filter(counts);
            let covered = files.map(|file| covered_part(file, &range).total);
            bytes = covered.fold(bytes, u64::saturating_add);
        }
    }
    bytes
}

/// Estimates the bytes of `file` and of its blob values that lie in `range`.
pub(crate) fn covered_part(file: &TableFile, range: &KeyRange) -> DiskBytes {
    let meta = &file.meta;
    let blobs = meta.blob_refs.iter().map(|blob| blob.bytes);
    let in_blobs = blobs.fold(0, u64::saturating_add);
    let bytes = DiskBytes {
        total: in_blobs.saturating_add(meta.file_bytes),
        in_blobs,
    };
    if range.contains_file(meta) {
        return bytes;
    }
    // An estimate does not justify opening the table: assume that half is covered.
    let Some(table) = file.table().and_then(TableSlot::peek) else {
        return bytes.times(0.5);
    };
    let offset = |key: &[u8]| table.approximate_offset_of(key) as f64;
    let end = range.end.as_deref().map_or(meta.file_bytes as f64, offset);
    let part = (end - offset(&range.start)).max(0.0) / meta.file_bytes.max(1) as f64;
    bytes.times(part)
}

/// Computes expiry statistics for the SSTables that lack them, one table per background job.
pub(crate) fn learn_expiry(core: &Arc<Core>) {
    let mut pending = VecDeque::new();
    for tree in core.trees.load().iter() {
        let state = tree.state();
        let files = state.levels.all_files().map(|(_, file)| file);
        let files = files.filter(|file| file.expiry().is_none());
        pending.extend(files.map(|file| (Arc::downgrade(tree), Arc::downgrade(file))));
    }
    if !pending.is_empty() {
        backfill_next(core, pending);
    }
}

fn backfill_next(core: &Arc<Core>, mut pending: VecDeque<(Weak<Tree>, Weak<TableFile>)>) {
    let weak = Arc::downgrade(core);
    let backfill_job = move || {
        let Some(core) = weak.upgrade() else { return };
        let Some((tree, file)) = pending.pop_front() else {
            // Persist the statistics so that the scan is not repeated. On failure the next manifest includes them.
            let _ = core.run_as_job(|| core.versions.renew_manifest());
            if let Some(schedule) = core.schedule {
                schedule(&core);
            }
            return;
        };
        if let (Some(tree), Some(file)) = (tree.upgrade(), file.upgrade()) {
            // Skip a damaged table: its readers will report the error.
            if let Ok(Some(expiry)) = expiry_of(&core, &file) {
                file.set_expiry(expiry);
                core.overview.look_at(tree.id);
            }
        }
        if core.check_open().is_ok() {
            backfill_next(&core, pending);
        }
    };
    core.env.exec.submit(Priority::Low, Box::new(backfill_job));
}

/// Returns a table's expiry statistics, from its properties or by scanning it. Fails if the database closes meanwhile.
fn expiry_of(core: &Core, file: &TableFile) -> Result<Option<ExpiryHistogram>> {
    const YIELD_ENTRIES: u32 = 4096;
    let path = crate::base::filenames::sstable_path(&core.dir, file.meta.id);
    let handle = core.env.fs.open(&path, firn_io::fs::OpenMode::Read)?;
    let table = Arc::new(Table::open(handle, file.meta.id, Arc::clone(&core.cache))?);
    if let Some(expiry) = table.properties().known_expiry() {
        return Ok(Some(expiry));
    }
    let mut expiry = ExpiryHistogram::default();
    let mut entries = table.iter(ReadOptions::sequential(READAHEAD_BYTES));
    entries.seek_to_first()?;
    let mut entries_read = 0;
    while entries.valid() {
        let (key, value) = (entries.key(), entries.value());
        if let Some(kind) = entries.trailer().kind()
            && kind.is_expiring()
            && let Some((expires_at_ms, rest)) = value.split_first_chunk()
        {
            let blob = BlobPointer::decode(rest).filter(|_| kind.is_blob());
            let blob = blob.map_or(0, |pointer| pointer.record_bytes(key.len()));
            let bytes = (key.len() + value.len()) as u64 + blob;
            expiry.count += 1;
            expiry.add(u64::from_le_bytes(*expires_at_ms), bytes);
        }
        entries.next()?;
        entries_read += 1;
        if entries_read % YIELD_ENTRIES == 0 {
            core.check_open()?;
            give_way();
        }
    }
    Ok(Some(expiry.finish()))
}
