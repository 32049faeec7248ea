//! The *survey*: estimates by sampling how many bytes of older files a tree's newer entries have made obsolete.
//!
//! # The problem
//!
//! An overwritten or deleted value keeps its disk space until a compaction merges it with the newer entry that *hides*
//! it. Flushes and compactions are triggered by size, but a few small entries can hide any number of bytes. If writes
//! then stop, no size trigger fires, and the space amplification stays.
//!
//! # The technique
//!
//! A background job attaches statistics to files, and the picker uses them. Pebble does this to estimate what range
//! deletions would free (`table_stats.go`). The survey also covers overwrites and point deletes: it looks up a sample
//! of the new entries in the older files, and scales up the sizes that it finds.
//!
//! A write, a flush or a compaction schedules a survey for 3 s later, unless one is already scheduled or there is
//! nothing to find. After a compaction in a quiet tree, it runs at once. The tree is *quiet* if, since the survey was
//! scheduled, its memtable was not rotated and grew by less than an eighth of the memtable size. In a quiet tree:
//!
//! * If the memtable hides over 256 KiB more than its own size, its flush is requested.
//! * Each SSTable above other files gets an estimate, and the picker compacts it if that frees enough for what it
//!   rewrites (see `pick::hidden`). The outputs are surveyed at once, until the entries reach the data that they hide.
//! * An SSTable that kept old versions for a snapshot is read to measure them, and the picker rewrites it in place. No
//!   table is opened for this, so after a restart only tables that are preloaded or opened by reads are found.
//! * The compression of each SSTable in the last level is read once. The picker rewrites those that differ from the
//!   configured one.
//!
//! A busy tree is surveyed again every 3 s. It is flushed anyway, so only its SSTables get estimates, and those that
//! need a large sample only if the tree has many blob bytes. All of that is put off while the tree has levels over
//! their target size, because compacting those moves the entries down too.
//!
//! # Example
//!
//! ```text
//! A tree has 10,000 values of 1 MiB in blob files.
//!
//! 0 s   A client overwrites 4,800 of them with 10-byte values. The memtable has under 1 MiB, so no flush is due.
//! 3 s   The tree is quiet. The survey looks up every 101st new key: 48 lookups, each of which finds 1 MiB.
//!       The estimate is 48 * 101 MiB = 4,848 MiB, far more than the memtable plus 256 KiB. The memtable is flushed.
//! 6 s   The next survey samples the new L0 file, and attaches a similar estimate to it. The picker compacts the
//!       file, which drops the old pointers. Their values now count as blob garbage, and are collected.
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! * Only a write, a flush, a compaction, the opening of the database or a survey that found the tree busy schedules a
//!   survey. So a tree that stays idle has no timer.
//! * An SSTable that has been measured for old versions, or sampled, keeps the result, and is not read for it again. A
//!   memtable entry is sampled at most once. Each sample has a bounded number of lookups.
//! * Estimates only steer flushes and the picker. A wrong one costs space or work, never data.
//! * Estimates exist only in memory. After a crash, surveys compute them again, beginning at the next open.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_io::exec::Priority;

use crate::base::error::Result;
use crate::base::filenames;
use crate::base::key::{Kind, SeqNo, Trailer};
use crate::base::options::LEVELS;
use crate::compaction::bisect::last_key_where;
use crate::compaction::{pick, reclaim};
use crate::core::Core;
use crate::table::blob::BlobPointer;
use crate::table::iterator::InternalIterator;
use crate::table::memtable::Memtable;
use crate::table::sstable::{ReadOptions, Table, TableOpening, key_hash};
use crate::tree::version::{DiskBytes, KeyRange};
use crate::tree::{Levels, MemtableSurvey, TableFile, TableSlot, Tree, TreeState};

/// A tree is quiet if, for this long, its memtable was not rotated and grew by less than `1 / QUIET_DIVISOR` of the
/// memtable size.
const QUIET_TIME: Duration = Duration::from_secs(3);
const QUIET_DIVISOR: usize = 8;
/// About this many entries are looked up for an SSTable, and for the new entries of a memtable.
const SAMPLES: u64 = 48;
/// The largest sample, in lookups. In a tree with blob files, a few entries among many can hide most of the bytes. So
/// the sample grows until it would hit about [`SAMPLES`] blob values if all of them were hidden, up to this limit.
const MAX_BLOB_SAMPLES: u64 = 64 << 10;
/// A large SSTable is sampled in runs of this many adjacent entries, whose lookups mostly read the same blocks.
const RUN_ENTRIES: u64 = 3;
/// An SSTable up to this size is read whole, and sampled evenly.
const SMALL_TABLE_BYTES: u64 = 256 << 10;
/// An SSTable that needs more samples than this is read whole and sampled evenly, instead of by seeking to offsets.
const MAX_SAMPLES_BY_OFFSET: u64 = 4 * SAMPLES;
/// In a busy tree, a sample larger than `MAX_SAMPLES_BY_OFFSET` is taken only if the blob files have at least `1 /
/// BUSY_BLOB_DIVISOR` of the SSTables' size.
const BUSY_BLOB_DIVISOR: u64 = 8;
/// An SSTable is read to measure its old versions only if they are at least `1 / MIN_OLD_VERSIONS_DIVISOR` of its
/// entries, or if it references blob files.
const MIN_OLD_VERSIONS_DIVISOR: u64 = 256;
/// Minimum net gain in bytes that justifies a flush.
const MIN_FREED_BYTES: u64 = 256 << 10;
/// Bytes that an entry takes besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 8;

/// Schedules a survey of the tree, unless one is scheduled or the tree has no files. Call this after a write to the
/// tree.
#[inline]
pub(crate) fn after_write(core: &Arc<Core>, tree: &Arc<Tree>) {
    if !tree.survey.is_armed.load(Ordering::Relaxed) && !tree.state().levels.is_empty() {
        arm(core, tree, QUIET_TIME);
    }
}

/// Marks the tree as busy, and schedules a survey if one may find anything. Call this after a flush, and when the
/// database opens.
pub(crate) fn after_flush(core: &Arc<Core>, tree: &Arc<Tree>) {
    tree.survey.is_quiet.store(false, Ordering::Relaxed);
    if has_work(core, &tree.state()) {
        arm(core, tree, QUIET_TIME);
    }
}

/// Schedules a survey of a compaction's outputs: at once if the tree is still quiet, otherwise after `QUIET_TIME`.
pub(crate) fn after_compaction(core: &Arc<Core>, tree: &Arc<Tree>) {
    if has_work(core, &tree.state()) {
        let delay = if is_still_quiet(tree) {
            Duration::ZERO
        } else {
            QUIET_TIME
        };
        arm(core, tree, delay);
    }
}

/// Whether a survey may find anything: the tree has several sorted runs, blob files, old versions, or files whose
/// compression is not known.
fn has_work(core: &Core, state: &TreeState) -> bool {
    let levels = &state.levels;
    let deeper = levels.levels()[1..]
        .iter()
        .filter(|level| !level.is_empty());
    let runs = usize::from(!state.active.is_empty()) + levels.files(0).len() + deeper.count();
    let mut files = levels.all_files();
    runs > 1
        || !levels.blobs().is_empty()
        || files.any(|(_, file)| with_unmeasured_versions(file).is_some())
        || core.required_compression().is_some()
            && with_unknown_compression(levels).next().is_some()
}

fn with_unknown_compression(levels: &Levels) -> impl Iterator<Item = &Arc<TableFile>> {
    let files = levels.files(LEVELS - 1).iter();
    files.filter(|file| file.has_other_compression().is_none())
}

/// The compression code in an SSTable's properties. Loads neither the table's index nor its filter.
fn compression_of(core: &Core, file: &TableFile) -> Result<u64> {
    if let Some(table) = file.table().and_then(TableSlot::peek) {
        return Ok(table.properties().compression);
    }
    let handle = core.open_to_read(&filenames::sstable_path(&core.dir, file.meta.id))?;
    Ok(TableOpening::begin(handle)?.properties().compression)
}

/// Marks the files of the last level that lack the configured compression. Stops early if the tree is flushed
/// meanwhile.
fn survey_compression(core: &Core, tree: &Tree) -> Result<()> {
    let Some(required) = core.required_compression() else {
        return Ok(());
    };
    let levels = Arc::clone(&tree.state().levels);
    for file in with_unknown_compression(&levels) {
        core.check_tree(tree)?;
        if !is_still_quiet(tree) {
            break;
        }
        // A table that cannot be opened is not marked for a rewrite. Its readers will report the error.
        let found = compression_of(core, file);
        file.set_other_compression(found.is_ok_and(|found| found != required as u64));
    }
    Ok(())
}

/// The table of a file, if it is open and has old versions that are worth measuring.
fn with_unmeasured_versions(file: &TableFile) -> Option<Arc<Table>> {
    if file.old_version_bytes().is_some() {
        return None;
    }
    let table = file.table()?.peek()?;
    let meta = &file.meta;
    let versions = meta
        .entry_count
        .saturating_sub(table.properties().key_count);
    let has_many = versions >= meta.entry_count / MIN_OLD_VERSIONS_DIVISOR;
    if versions > 0 && (has_many || !meta.blob_refs.is_empty()) {
        return Some(table);
    }
    file.set_old_version_bytes(0);
    None
}

/// The bytes on disk of all but the newest version of each key of a table.
fn measure_old_versions(core: &Core, file: &TableFile, table: &Arc<Table>) -> Result<u64> {
    let mut entries = table.iter(ReadOptions::sequential(SMALL_TABLE_BYTES as usize));
    let mut key = Vec::new();
    let mut bytes = 0;
    entries.seek_to_first()?;
    while entries.valid() {
        core.check_open()?;
        entries.key().clone_into(&mut key);
        entries.next()?;
        while entries.valid() && entries.key() == key {
            bytes += stored_bytes(file, &key, entries.trailer(), entries.value()).total;
            entries.next()?;
        }
    }
    Ok(bytes)
}

/// The bytes on disk of an entry of `file`, with its value in a blob file.
fn stored_bytes(file: &TableFile, key: &[u8], trailer: Trailer, value: &[u8]) -> DiskBytes {
    let compression = file.meta.file_bytes as f64 / file.meta.raw_bytes.max(1) as f64;
    let inline = (key.len() + value.len()) as f64 * compression;
    let pointer = match trailer.kind() {
        Some(Kind::BlobPut) => Some(value),
        Some(Kind::BlobPutExpiring) => value.get(size_of::<u64>()..),
        _ => None,
    };
    let pointer = pointer.and_then(BlobPointer::decode);
    let blob = pointer.map_or(0, |pointer| pointer.record_bytes(key.len()));
    DiskBytes {
        total: blob.saturating_add(inline as u64),
        in_blobs: blob,
    }
}

/// The active memtable and its size at some time, to see how much was written since.
struct Activity {
    memtable: Weak<Memtable>,
    bytes: usize,
}

impl Activity {
    fn of(tree: &Tree) -> Self {
        let state = tree.state();
        Self {
            memtable: Arc::downgrade(&state.active),
            bytes: state.active.memory_bytes(),
        }
    }

    fn is_quiet_since(&self, core: &Core, tree: &Tree) -> bool {
        let now = Self::of(tree);
        let grown = now.bytes.saturating_sub(self.bytes);
        now.memtable.ptr_eq(&self.memtable) && grown < core.settings.memtable_bytes / QUIET_DIVISOR
    }
}

#[cold]
fn arm(core: &Arc<Core>, tree: &Arc<Tree>, delay: Duration) {
    if tree.survey.is_armed.swap(true, Ordering::AcqRel) {
        return;
    }
    let activity = Activity::of(tree);
    let weak_core = Arc::downgrade(core);
    let weak_tree = Arc::downgrade(tree);
    let job = move || {
        if let Some(core) = weak_core.upgrade()
            && let Some(tree) = weak_tree.upgrade()
        {
            run(&core, &tree, &activity);
        }
    };
    core.env
        .exec
        .submit_after(delay, Priority::Low, Box::new(job));
}

fn run(core: &Arc<Core>, tree: &Arc<Tree>, activity: &Activity) {
    if core.check_tree(tree).is_err() {
        return;
    }
    {
        // Clear the flag under the commit lock, under which writers test it. So each write is either seen by this
        // survey or schedules the next one.
        let _no_write = core.commit_lock();
        tree.survey.is_armed.store(false, Ordering::Release);
    }
    let is_quiet = activity.is_quiet_since(core, tree);
    tree.survey.is_quiet.store(is_quiet, Ordering::Relaxed);
    if !is_quiet {
        arm(core, tree, QUIET_TIME);
    }
    // Errors are ignored. A survey fails only if the database closes or a file is damaged, and the file's readers
    // report that.
    if is_quiet {
        let _ = core.run_as_job(|| {
            survey_tables(core, tree, true, &|| is_still_quiet(tree))?;
            survey_compression(core, tree)?;
            survey_memtable(core, tree)
        });
    } else if !has_levels_to_compact(core, tree) {
        let goes_on = || !has_levels_to_compact(core, tree);
        let _ = core.run_as_job(|| survey_tables(core, tree, false, &goes_on));
    }
    core.overview.look_at(tree.id);
    if let Some(schedule) = core.schedule {
        schedule(core);
    }
}

/// Whether the last survey found the tree quiet, and it has not been flushed since. A flush arms the timer again.
fn is_still_quiet(tree: &Tree) -> bool {
    tree.survey.is_quiet.load(Ordering::Relaxed)
}

fn has_levels_to_compact(core: &Core, tree: &Tree) -> bool {
    pick::debt_bytes(&tree.state().levels, &core.pick_options()) > 0
}

/// Surveys a tree's new SSTables at once, because disk space is tight. The caller runs as a job.
pub(crate) fn estimate_garbage(core: &Core, tree: &Tree) {
    // A survey fails only if the database closes or a file is damaged, and the file's readers report that.
    let _ = survey_tables(core, tree, true, &|| true);
}

/// Estimates the hidden bytes of each SSTable that has no estimate yet. With `is_quiet`, also takes large samples and
/// measures old versions. Stops when `goes_on` returns false.
fn survey_tables(
    core: &Core,
    tree: &Tree,
    is_quiet: bool,
    goes_on: &dyn Fn() -> bool,
) -> Result<()> {
    let levels = Arc::clone(&tree.state().levels);
    let has_many_blobs = levels.blob_bytes() >= levels.table_bytes() / BUSY_BLOB_DIVISOR;
    for (level, files) in levels.levels().iter().enumerate() {
        for (at, file) in files.files().iter().enumerate() {
            core.check_tree(tree)?;
            if is_quiet && let Some(table) = with_unmeasured_versions(file) {
                if !goes_on() {
                    return Ok(());
                }
                let bytes = measure_old_versions(core, file, &table);
                file.set_old_version_bytes(bytes.unwrap_or(0));
            }
            if file.hidden_bytes().is_some() || file.is_being_compacted() {
                continue;
            }
            let older = Older {
                core,
                levels: &levels,
                l0: if level == 0 {
                    &files.files()[at + 1..]
                } else {
                    &[]
                },
                first_level: level + 1,
            };
            if !is_quiet && !has_many_blobs && older.needs_many_samples(file) {
                continue;
            }
            if !goes_on() {
                return Ok(());
            }
            // A table that cannot be read is not tried again. Its readers report the error.
            file.set_hidden_bytes(older.hidden_by_table(file).unwrap_or_default());
        }
    }
    Ok(())
}

/// Adds the entries written since the last survey to the estimate of the bytes that the active memtable hides. Requests
/// a flush if that estimate exceeds the memtable's own size by `MIN_FREED_BYTES`.
fn survey_memtable(core: &Core, tree: &Arc<Tree>) -> Result<()> {
    let state = tree.pin_state();
    let memtable = &state.active;
    let mut survey = tree.survey.memtable.lock();
    if survey.memtable.as_ptr() != Arc::as_ptr(memtable) {
        *survey = MemtableSurvey {
            memtable: Arc::downgrade(memtable),
            ..MemtableSurvey::default()
        };
    }
    let older = Older {
        core,
        levels: &state.levels,
        l0: state.levels.files(0),
        first_level: 1,
    };
    let (last_seqno, keys) = {
        let commit = core.commit_lock();
        (commit.last_seqno, memtable.key_count())
    };
    let new_keys = keys.saturating_sub(survey.keys) as u64;
    if new_keys > 0 {
        let is_new = |seqno| survey.last_seqno < seqno && seqno <= last_seqno;
        let hidden = older.hidden_by_memtable(memtable, new_keys, is_new)?;
        survey.hidden_bytes = survey.hidden_bytes.saturating_add(hidden.total);
    }
    survey.last_seqno = last_seqno;
    survey.keys = keys;
    if survey.hidden_bytes <= MIN_FREED_BYTES + memtable.memory_bytes() as u64 {
        return Ok(());
    }
    if core.external.is_some() {
        tree.survey.wants_cut.store(true, Ordering::Relaxed);
        core.note_deletes(tree);
    } else {
        core.rotate(&core.commit_lock(), tree)?;
    }
    Ok(())
}

/// The files that are older than a memtable or an SSTable.
struct Older<'a> {
    core: &'a Core,
    levels: &'a Levels,
    /// The older files of L0, newest first.
    l0: &'a [Arc<TableFile>],
    /// This level and all deeper ones are older. At least 1.
    first_level: usize,
}

impl Older<'_> {
    /// How many of `entries` entries to look up.
    fn sample_size(&self, entries: u64) -> u64 {
        let blobs = self.levels.blobs().iter();
        let blob_values: u64 = blobs.map(|blob| blob.file.meta.value_count).sum();
        let for_blobs = entries.saturating_mul(SAMPLES).checked_div(blob_values);
        for_blobs.unwrap_or(0).clamp(SAMPLES, MAX_BLOB_SAMPLES)
    }

    fn needs_many_samples(&self, file: &TableFile) -> bool {
        self.sample_size(file.meta.entry_count) > MAX_SAMPLES_BY_OFFSET
    }

    fn overlapping<'s>(&'s self, range: &'s KeyRange) -> impl Iterator<Item = &'s Arc<TableFile>> {
        let deeper = self.levels.levels()[self.first_level..].iter();
        let deeper = deeper.flat_map(|level| &level.files()[level.overlapping(range)]);
        let l0 = self
            .l0
            .iter()
            .filter(|file| range.overlaps_file(&file.meta));
        l0.chain(deeper)
    }

    /// The bytes on disk of the newest version of `key` in the older files. Versions below that one are not counted
    /// here: they count as hidden by the file that holds it.
    fn bytes_of(&self, key: &[u8]) -> Result<DiskBytes> {
        let deeper = self.levels.levels()[self.first_level..].iter();
        let l0 = self.l0.iter().filter(|file| file.meta.covers(key));
        for file in l0.chain(deeper.filter_map(|level| level.find(key))) {
            let Some(entry) = self.core.table(file)?.get(key, key_hash(key), SeqNo::MAX)? else {
                continue;
            };
            return Ok(stored_bytes(file, key, entry.trailer, &entry.value));
        }
        Ok(DiskBytes::default())
    }

    /// The bytes hidden by the `new_keys` keys whose oldest version in `memtable` satisfies `is_new`.
    fn hidden_by_memtable(
        &self,
        memtable: &Arc<Memtable>,
        new_keys: u64,
        is_new: impl Fn(SeqNo) -> bool,
    ) -> Result<DiskBytes> {
        let mut sample = EvenSample::of(new_keys, self.sample_size(new_keys));
        let mut key = Vec::new();
        let mut entries = memtable.iter();
        entries.seek_to_first()?;
        while entries.valid() {
            entries.key().clone_into(&mut key);
            let mut oldest = entries.trailer().seqno();
            while entries.valid() && entries.key() == key {
                oldest = entries.trailer().seqno();
                entries.next()?;
            }
            if is_new(oldest) {
                sample.offer(|| self.bytes_of(&key))?;
            }
        }
        Ok(sample.total)
    }

    /// The bytes hidden by the entries and range tombstones of `file`.
    fn hidden_by_table(&self, file: &Arc<TableFile>) -> Result<DiskBytes> {
        if self
            .overlapping(&KeyRange::of_file(&file.meta))
            .next()
            .is_none()
        {
            return Ok(DiskBytes::default());
        }
        let table = self.core.table(file)?;
        let mut hidden =
            if file.meta.file_bytes <= SMALL_TABLE_BYTES || self.needs_many_samples(file) {
                self.sample_evenly(file, &table)?
            } else {
                self.sample_by_offset(file, &table)?
            };
        for fragment in table.range_tombstones().fragments() {
            let range = KeyRange::of_user(Some(&fragment.start), Some(&fragment.end));
            for older in self.overlapping(&range) {
                // Do not count a file that the fragment covers fully: the picker drops it unread. That requires the
                // tombstones of `file` to be cached, so count it if they are not.
                if !range.contains_file(&older.meta) || file.range_tombstones().is_none() {
                    // Open the table, because `covered_part` needs its index and otherwise assumes that half is
                    // covered.
                    let _open = self.core.table(older)?;
                    hidden.add(reclaim::covered_part(older, &range));
                }
            }
        }
        Ok(hidden)
    }

    fn sample_evenly(&self, file: &TableFile, table: &Arc<Table>) -> Result<DiskBytes> {
        let mut sample = EvenSample::of(
            file.meta.entry_count,
            self.sample_size(file.meta.entry_count),
        );
        let mut entries = table.iter(ReadOptions::sequential(SMALL_TABLE_BYTES as usize));
        entries.seek_to_first()?;
        while entries.valid() {
            sample.offer(|| self.bytes_of(entries.key()))?;
            entries.next()?;
        }
        Ok(sample.total)
    }

    fn sample_by_offset(&self, file: &TableFile, table: &Arc<Table>) -> Result<DiskBytes> {
        const RUNS: u64 = SAMPLES / RUN_ENTRIES;
        let meta = &file.meta;
        let data_bytes = table.approximate_offset_of(&meta.largest);
        let mut entries = table.iter(ReadOptions::sequential(0));
        let mut weights = 0.0;
        let mut samples = Vec::new();
        for run in 0..RUNS {
            let offset = data_bytes / RUNS * run + data_bytes / RUNS / 2;
            let is_before = |key: &[u8]| table.approximate_offset_of(key) <= offset;
            let start = last_key_where(&meta.smallest, &meta.largest, is_before);
            if !entries.valid() || *entries.key() < start[..] {
                entries.seek(&start)?;
            }
            for _ in 0..RUN_ENTRIES {
                if !entries.valid() {
                    break;
                }
                // Sampling by offset hits large entries more often than small ones. Weight each by the inverse of its
                // size to remove that bias.
                let bytes = entries.key().len() + entries.value().len() + ENTRY_OVERHEAD_BYTES;
                weights += 1.0 / bytes as f64;
                samples.push((self.bytes_of(entries.key())?, 1.0 / bytes as f64));
                entries.next()?;
            }
        }
        let mut hidden = DiskBytes::default();
        for (bytes, weight) in samples {
            hidden.add(bytes.times(weight / weights * meta.entry_count as f64));
        }
        Ok(hidden)
    }
}

/// Estimates a sum from evenly spaced terms.
struct EvenSample {
    stride: u64,
    offered: u64,
    total: DiskBytes,
}

impl EvenSample {
    fn of(terms: u64, samples: u64) -> Self {
        Self {
            // Make the stride odd. If two kinds of keys alternate, an even stride would sample only one kind.
            stride: terms.div_ceil(samples) | 1,
            offered: 0,
            total: DiskBytes::default(),
        }
    }

    fn offer(&mut self, term: impl FnOnce() -> Result<DiskBytes>) -> Result<()> {
        if self.offered % self.stride == self.stride / 2 {
            self.total.add(term()?.times(self.stride as f64));
        }
        self.offered += 1;
        Ok(())
    }
}
