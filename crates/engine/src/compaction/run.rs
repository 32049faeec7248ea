//! Executes a compaction: merges the inputs into one sorted stream, drops obsolete entries, writes the outputs and
//! installs them.
//!
//! Inputs are marked during the compaction, so that concurrent compactions never share a file. Readers see no change
//! until one manifest edit replaces the inputs by the outputs. A crash or an error before that edit leaves the inputs
//! intact, and orphan files at worst. Replaced files are deleted when their last reader releases them.
//!
//! Compaction also garbage-collects blob files. A value that no SSTable references is garbage. If an input points into
//! a blob file whose garbage exceeds the limit, the value is copied to a new blob file. The edit that removes the last
//! reference to a blob file also removes the file.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::error::Result;
use crate::base::event::Event;
use crate::base::key::{FileId, Kind, NamespaceId, SeqNo, Trailer};
use crate::base::options::LEVELS;
use crate::compaction::drop::{Decision, DropFilter, DropReason, surviving_range_tombstones};
use crate::compaction::output::{OutputOptions, Outputs, bad_value};
use crate::compaction::pick::{self, PickOptions, Plan, PlanKind, Reason};
use crate::compaction::reclaim;
use crate::compaction::warm::warm;
use crate::core::{Core, Trees};
use crate::read::{Run, RunFiles, Source};
use crate::table::blob::BlobPointer;
use crate::table::iterator::InternalIterator;
use crate::table::merge::concat::ConcatIter;
use crate::table::merge::merging::MergingIter;
use crate::table::range_del::RangeTombstones;
use crate::table::sstable::ReadOptions;
use crate::tree::version::KeyRange;
use crate::tree::version::edit::{Op, VersionEdit};
use crate::tree::{Levels, TableFile, TableSlot, Tree};

/// Readahead for input files.
const READAHEAD_BYTES: usize = 256 << 10;

/// A picked compaction whose inputs are marked as being compacted.
#[derive(Debug)]
pub struct Job {
    tree: Arc<Tree>,
    plan: Plan<TableSlot>,
    levels: Arc<Levels>,
}

impl Job {
    fn new(tree: Arc<Tree>, plan: Plan<TableSlot>, levels: Arc<Levels>) -> Self {
        for file in plan.files() {
            file.being_compacted.store(true, Ordering::Release);
        }
        Self { tree, plan, levels }
    }

    /// The namespace being compacted.
    pub fn tree_id(&self) -> NamespaceId {
        self.tree.id
    }

    /// Whether the namespace has been dropped.
    pub fn is_obsolete(&self) -> bool {
        self.tree.is_dropped()
    }

    /// Whether the read debt covers the cost of the job.
    pub fn spares_reads(&self) -> bool {
        self.plan.spares_reads
    }

    /// Clears the `being_compacted` marks of the inputs.
    pub fn release(&self) {
        for file in self.plan.files() {
            file.being_compacted.store(false, Ordering::Release);
        }
    }
}

/// Picks the most urgent compaction of any tree and marks its inputs. The caller holds the work lock. `flushing` says
/// whether a flush is running.
pub fn pick(core: &Arc<Core>, flushing: bool) -> Option<Job> {
    let oldest_snapshot = core.snapshots.oldest();
    let base_options = core.pick_options();
    let trees = core.trees.load();
    loop {
        let ids = core
            .overview
            .take_candidates(base_options.now_ms, oldest_snapshot);
        if ids.is_empty() {
            return None;
        }
        // If these trees need no compaction, try the next candidates: no other call would examine them.
        let job = pick_among(core, &trees, ids, &base_options, oldest_snapshot, flushing);
        if job.is_some() {
            return job;
        }
    }
}

/// The most urgent compaction of these trees.
fn pick_among(
    core: &Core,
    trees: &Trees,
    ids: Vec<NamespaceId>,
    base_options: &PickOptions,
    oldest_snapshot: SeqNo,
    flushing: bool,
) -> Option<Job> {
    let mut best: Option<(Arc<Tree>, Plan<TableSlot>, Arc<Levels>)> = None;
    for id in ids {
        let Some(tree) = trees.get(id).filter(|tree| !tree.is_dropped()) else {
            continue;
        };
        core.observer.counters.trees_looked_at.add(1);
        let state = tree.state();
        let levels = Arc::clone(&state.levels);
        let options = PickOptions {
            read_debt: tree.read_debt.bytes(),
            flushing: flushing && !state.immutables.is_empty(),
            ..*base_options
        };
        drop(state);
        let Some(plan) = pick::pick(&levels, &options, oldest_snapshot) else {
            let next_check = pick::later(&levels, options.now_ms, oldest_snapshot);
            core.overview.rest_until(id, next_check);
            continue;
        };
        // Keep the tree as a candidate: it may need more compactions.
        core.overview.look_at(id);
        let is_best = |(_, best, _): &(_, Plan<TableSlot>, _)| plan.score > best.score;
        if best.as_ref().is_none_or(is_best) {
            best = Some((Arc::clone(tree), plan, levels));
        }
    }
    let (tree, plan, levels) = best?;
    if plan.kind != PlanKind::Drop && (plan.level == 0 || plan.reason == Reason::Reads) {
        tree.read_debt.settle(|debt| plan.debt_after(debt));
    }
    Some(Job::new(tree, plan, levels))
}

/// Runs a job. The caller must clear its marks afterwards.
pub fn run(core: &Arc<Core>, job: &Job) -> Result<()> {
    let (tree, plan) = (&job.tree, &job.plan);
    if tree.is_dropped() {
        return Ok(());
    }
    if plan.kind == PlanKind::Move {
        let mut ops = Vec::new();
        for (level, file) in plan.files_with_levels() {
            ops.push(Op::RemoveFile {
                namespace: tree.id,
                level,
                id: file.meta.id,
            });
            let meta = file.meta.clone();
            ops.push(Op::AddFile {
                namespace: tree.id,
                level: plan.output_level,
                meta,
            });
        }
        core.versions.apply(VersionEdit::of(ops))?;
        tree.update(|state| state.levels = core.versions.current(tree.id));
        core.reshaped(tree);
        core.observer.counters.trivial_moves.add(1);
        return Ok(());
    }
    if plan.kind == PlanKind::Drop {
        let removed = plan
            .files_with_levels()
            .map(|(level, file)| Op::RemoveFile {
                namespace: tree.id,
                level,
                id: file.meta.id,
            });
        core.versions.apply(VersionEdit::of(removed.collect()))?;
        tree.update(|state| state.levels = core.versions.current(tree.id));
        core.reshaped(tree);
        let entries = |count: fn(&TableFile) -> u64| plan.files().map(|file| count(file)).sum();
        let counters = &core.observer.counters;
        counters.files_dropped.add(plan.files().count() as u64);
        let dropped = entries(|file| file.meta.entry_count);
        counters.compaction_dropped_entries.add(dropped);
        let expired = entries(|file| file.expiry().map_or(0, |expiry| expiry.count));
        counters.expired_dropped.add(expired);
        return Ok(());
    }
    let started = core.env.clock.monotonic();
    let read_bytes = plan.files().map(|file| file.meta.file_bytes).sum();
    core.observer.emit(Event::CompactionBegin {
        namespace: tree.id,
        level: plan.level,
        output_level: plan.output_level,
        input_bytes: read_bytes,
        reason: plan.reason.as_str(),
    });
    let merged = merge(core, job)?;
    let namespace = tree.id;
    let write_bytes = merged.written.bytes;
    let mut ops = Vec::new();
    for (level, file) in plan.files_with_levels() {
        ops.push(Op::RemoveFile {
            namespace,
            level,
            id: file.meta.id,
        });
    }
    ops.extend(
        merged
            .written
            .blobs
            .into_iter()
            .map(|meta| Op::AddBlob { namespace, meta }),
    );
    let level = plan.output_level;
    let created_ids: Vec<FileId> = merged.written.tables.iter().map(|meta| meta.id).collect();
    let tables = merged.written.tables.into_iter();
    ops.extend(tables.map(|meta| Op::AddFile {
        namespace,
        level,
        meta,
    }));
    core.versions.apply(VersionEdit::of(ops))?;
    let levels = core.versions.current(tree.id);
    let is_created = |file: &&Arc<TableFile>| created_ids.contains(&file.meta.id);
    // Ignore errors in opening the outputs: readers will report them.
    let _ = core.open_ahead(levels.files(level).iter().filter(is_created));
    reclaim::know_ranges(core, levels.files(level).iter().filter(is_created));
    tree.update(|state| state.levels = core.versions.current(tree.id));
    core.reshaped(tree);
    // Forget the deleted ranges that scans recorded: many of their entries are gone now, and writers would have to keep
    // updating the ranges.
    tree.voids.clear();
    let outputs: Vec<_> = levels.files(level).iter().filter(is_created).collect();
    warm(core, tree, plan, &outputs);

    let counters = &core.observer.counters;
    counters.compactions.add(1);
    counters.compaction_read_bytes.add(read_bytes);
    counters.compaction_write_bytes.add(write_bytes);
    counters.compaction_dropped_entries.add(merged.dropped);
    counters.expired_dropped.add(merged.expired);
    let micros = core
        .env
        .clock
        .monotonic()
        .saturating_sub(started)
        .as_micros() as u64;
    core.observer.emit(Event::CompactionEnd {
        namespace: tree.id,
        output_level: plan.output_level,
        read_bytes,
        write_bytes,
        dropped_entries: merged.dropped,
        micros,
    });
    Ok(())
}

/// What a merge produced.
#[derive(Default)]
struct Merged {
    written: crate::compaction::output::Written,
    dropped: u64,
    expired: u64,
}

fn merge(core: &Arc<Core>, job: &Job) -> Result<Merged> {
    let plan = &job.plan;
    let (mut input, tombstones) = open_inputs(core, plan)?;
    let visible_at = core.snapshots.visible_at();
    let below = Below::new(&job.levels, plan.output_level, plan.bottommost);
    let now_ms = core.droppable_ms();
    let mut filter = DropFilter::new(&visible_at, &tombstones, now_ms, |key: &[u8]| {
        below.is_empty_at(key)
    });
    let options = OutputOptions {
        table: core.settings.table_options(plan.bottommost),
        table_bytes: match plan.output_level {
            0 => u64::MAX,
            _ => core.settings.sstable_bytes,
        },
        min_blob_bytes: core.settings.given.min_blob_bytes,
        namespace: job.tree.id,
        namespace_name: Arc::clone(&job.tree.name),
    };
    let surviving = surviving_range_tombstones(&tombstones, &visible_at, |start, end| {
        below.is_empty_over(start, end)
    });
    let mut outputs = Outputs::of(core, options, surviving)?;
    outputs.sync_in_slices(&core.pacer);
    let mut grandparents = Grandparents::new(plan, core.settings.sstable_bytes);
    let collected = blobs_to_collect(core, &job.levels);
    let mut merged = Merged::default();
    let mut since_check = 0u32;

    input.seek_to_first()?;
    while input.valid() {
        since_check += 1;
        if since_check == 4096 {
            since_check = 0;
            if core.closed.load(Ordering::Relaxed) || job.tree.is_dropped() {
                return Err(crate::core::closing());
            }
        }
        let (key, trailer, value) = (input.key(), input.trailer(), input.value());
        let kind = trailer
            .kind()
            .ok_or_else(|| bad_value(core, "an unknown entry kind"))?;
        let decision = filter.decide(key, trailer, value)?;
        match decision {
            Decision::Keep => {
                if grandparents.should_cut(key, &outputs) {
                    outputs.cut_before(key)?;
                }
                if kind.is_blob() {
                    let (expiry, pointer) = pointer_of(core, trailer, value)?;
                    if collected.contains(&pointer.file) {
                        let moved = move_blob(core, &job.levels, key, &pointer, &mut outputs)?;
                        outputs.add_pointer(key, trailer, expiry, &moved)?;
                    } else {
                        outputs.add_pointer(key, trailer, expiry, &pointer)?;
                    }
                } else {
                    outputs.add(key, trailer, value)?;
                }
            }
            Decision::KeepAsDelete => {
                outputs.add(key, Trailer::new(trailer.seqno(), Kind::Delete), &[])?;
            }
            Decision::Drop(reason) => {
                merged.dropped += 1;
                merged.expired += u64::from(reason == DropReason::Expired);
            }
        }
        input.next()?;
    }
    merged.written = outputs.finish()?;
    core.observer
        .counters
        .blob_bytes_written
        .add(merged.written.blob_value_bytes);
    Ok(merged)
}

/// The inputs as one stream, newest source first, and all their range tombstones.
fn open_inputs(
    core: &Arc<Core>,
    plan: &Plan<TableSlot>,
) -> Result<(MergingIter<Source>, RangeTombstones)> {
    let mut children = Vec::new();
    let mut tombstones = Vec::new();
    for (level, files) in &plan.inputs {
        for file in files
            .iter()
            .filter(|file| file.meta.range_tombstone_count > 0)
        {
            tombstones.push(Arc::clone(core.table(file)?.range_tombstones()));
        }
        if *level == 0 {
            for file in files {
                children.push(Source::Table(
                    core.table(file)?
                        .iter(ReadOptions::sequential(READAHEAD_BYTES)),
                ));
            }
        } else if !files.is_empty() {
            let run = Run::new(
                Arc::clone(core),
                RunFiles::List(files.clone()),
                ReadOptions::sequential(READAHEAD_BYTES),
            );
            children.push(Source::Level(ConcatIter::new(run)));
        }
    }
    let sets: Vec<&RangeTombstones> = tombstones.iter().map(|set| &**set).collect();
    let all = RangeTombstones::merge(&sets);
    // The merging iterator does not apply tombstones: a snapshot may still need the entries they cover.
    Ok((MergingIter::new(children), all))
}

/// Splits a stored blob value into its expiry and its pointer.
pub(crate) fn pointer_of<'v>(
    core: &Core,
    trailer: Trailer,
    value: &'v [u8],
) -> Result<(&'v [u8], BlobPointer)> {
    let expiring = trailer.kind().is_some_and(|kind| kind.is_expiring());
    let (expiry, encoded) = value
        .split_at_checked(if expiring { 8 } else { 0 })
        .ok_or_else(|| bad_value(core, "a truncated expiry time"))?;
    let pointer =
        BlobPointer::decode(encoded).ok_or_else(|| bad_value(core, "an invalid blob pointer"))?;
    Ok((expiry, pointer))
}

/// Copies a live value out of a blob file that is to be collected.
fn move_blob(
    core: &Arc<Core>,
    levels: &Levels,
    key: &[u8],
    pointer: &BlobPointer,
    outputs: &mut Outputs<'_>,
) -> Result<BlobPointer> {
    let value = core.with_blob(levels, pointer, |blob| blob.read(pointer, key))?;
    core.observer
        .counters
        .blob_bytes_relocated
        .add(value.len() as u64);
    outputs.write_blob(key, &value)
}

/// The blob files whose garbage is over the limit.
fn blobs_to_collect(core: &Core, levels: &Levels) -> Vec<FileId> {
    let ratio = core.settings.given.blob_garbage_ratio;
    let over_limit = levels
        .blobs()
        .iter()
        .filter(|blob| blob.garbage_ratio() > ratio);
    over_limit.map(|blob| blob.file.meta.id).collect()
}

/// Whether older data of a key can exist below the output level.
struct Below<'a> {
    levels: &'a Levels,
    output_level: usize,
    bottommost: bool,
}

impl<'a> Below<'a> {
    fn new(levels: &'a Levels, output_level: usize, bottommost: bool) -> Self {
        Self {
            levels,
            output_level,
            bottommost,
        }
    }

    /// Whether no deeper level can contain `key`. Data reaches deeper levels only through the output level, so the
    /// answer holds while the inputs are marked.
    fn is_empty_at(&self, key: &[u8]) -> bool {
        self.bottommost
            || (self.output_level + 1..LEVELS)
                .all(|level| self.levels.levels()[level].find(key).is_none())
    }

    /// Whether no deeper level overlaps the range from `start` to `end` (exclusive).
    fn is_empty_over(&self, start: &[u8], end: &[u8]) -> bool {
        self.bottommost
            || (self.output_level + 1..LEVELS).all(|level| {
                let range = KeyRange::of_user(Some(start), Some(end));
                self.levels.levels()[level].overlapping(&range).is_empty()
            })
    }
}

/// Splits outputs so that none overlaps too much of the level below the output level. This bounds the size of later
/// compactions.
struct Grandparents<'a> {
    files: &'a [Arc<TableFile>],
    next: usize,
    overlapped_bytes: u64,
    limit: u64,
}

impl<'a> Grandparents<'a> {
    fn new(plan: &'a Plan<TableSlot>, sstable_bytes: u64) -> Self {
        Self {
            files: &plan.grandparents,
            next: 0,
            overlapped_bytes: 0,
            limit: sstable_bytes.saturating_mul(10),
        }
    }

    /// Whether the current output file should end before `key`.
    fn should_cut(&mut self, key: &[u8], outputs: &Outputs<'_>) -> bool {
        while let Some(file) = self.files.get(self.next)
            && *file.meta.largest < *key
        {
            self.overlapped_bytes += file.meta.file_bytes;
            self.next += 1;
        }
        if self.overlapped_bytes > self.limit && outputs.table_has(1) {
            self.overlapped_bytes = 0;
            return true;
        }
        false
    }
}

/// Compacts a key range level by level, down to the last level with data. The caller must pause background compaction.
pub fn compact_range(
    core: &Arc<Core>,
    tree: &Arc<Tree>,
    start: Option<&[u8]>,
    end: Option<&[u8]>,
) -> Result<()> {
    let range = KeyRange::of_user(start, end);
    let mut from_level = 0;
    while let Some(level) = (from_level..LEVELS)
        .find(|&level| !tree.state().levels.overlapping(level, &range).is_empty())
    {
        let levels = Arc::clone(&tree.state().levels);
        let Some(plan) = pick::pick_range(&levels, &core.pick_options(), level, start, end) else {
            from_level = level + 1;
            continue;
        };
        from_level = plan.output_level.max(level + 1);
        let last = level == LEVELS - 1 || plan.output_level == level;
        let job = Job::new(Arc::clone(tree), plan, levels);
        let result = run_counted(core, &job);
        job.release();
        core.overview.look_at(tree.id);
        drop(job);
        core.shrink_tables();
        result?;
        if last {
            break;
        }
    }
    Ok(())
}

/// Runs a job on the caller's thread but counts it as a background job, so that close waits for it.
fn run_counted(core: &Arc<Core>, job: &Job) -> Result<()> {
    core.run_as_job(|| run(core, job))
}

/// The current backlog of background work, for the pacer.
pub fn load(core: &Core) -> crate::compaction::pacing::Load {
    let backlog = core.overview.shape();
    crate::compaction::pacing::Load {
        l0_files: backlog.l0_files,
        waiting_memtable_bytes: core.overview.retired_bytes(),
        debt_bytes: backlog.debt_bytes,
    }
}

/// Bytes that compaction still has to move for every level to be within its size.
pub fn debt(core: &Core) -> u64 {
    core.overview.shape().debt_bytes
}
