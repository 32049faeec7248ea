//! Compacts a key range on request, in bounded steps.
//!
//! The levels are swept from the top, each in key order. Old data only moves down, so all of it ends in the last level,
//! whatever background compactions do between two steps.
//!
//! # Invariants
//!
//! * A step is an ordinary compaction with one manifest edit. Stopping or crashing between steps loses nothing, and the
//!   inputs of a step are freed before the next one begins.
//! * A step reads at most about [`STEP_TABLES`] times the target SSTable size, counting the values that it moves out of
//!   blob files. It is larger only if it compacts L0, or if a single file overlaps more than that. A file with more
//!   blob values to move takes several steps.
//! * A step that does not fit on the disk is replaced by smaller ones (see `pick::room`).
//! * During a step no other compaction of the same tree runs. Other trees are not held up.
//! * Between two steps the scheduler runs, so that L0 of the same tree is compacted too.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::error::{Error, Result};
use crate::base::key::FileId;
use crate::base::options::LEVELS;
use crate::compaction::merge::Compaction;
use crate::compaction::pick::garbage::{Moves, Victims};
use crate::compaction::pick::{self, Plan};
use crate::compaction::run::{self, Job};
use crate::core::Core;
use crate::tree::version::KeyRange;
use crate::tree::{Levels, TableFile, TableSlot, Tree};

/// The size of a step, in multiples of the target SSTable size.
const STEP_TABLES: u64 = 16;
/// A step examines at most this many files of the last level, because it has to open each of them.
const MAX_EXAMINED_FILES: usize = 256;
const LAST: usize = LEVELS - 1;

/// The progress of a manual compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionProgress {
    /// The bytes read so far: SSTables, and the values moved out of blob files.
    pub read_bytes: u64,
    /// The bytes in the key range that the compaction has not reached yet. Data from an upper level is counted again in
    /// each lower level that it moves into.
    pub left_bytes: u64,
}

/// The exclusive right to compact one tree, held for one step. It counts as a running compaction, so closing the
/// database waits for it.
struct CompactionPermit<'a> {
    core: &'a Arc<Core>,
    tree: &'a Tree,
    is_counted: bool,
}

impl<'a> CompactionPermit<'a> {
    fn acquire(core: &'a Arc<Core>, tree: &'a Tree) -> Result<Self> {
        core.wait_for(|_| (!tree.is_reserved.swap(true, Ordering::AcqRel)).then_some(()));
        let mut permit = Self {
            core,
            tree,
            is_counted: false,
        };
        core.wait_for(|work| {
            if let Err(error) = core.check_open() {
                return Some(Err(error));
            }
            if work.compaction_paused > 0 || tree.is_being_compacted() {
                return None;
            }
            work.compactions += 1;
            core.note_jobs(work);
            Some(Ok(()))
        })?;
        permit.is_counted = true;
        Ok(permit)
    }
}

impl Drop for CompactionPermit<'_> {
    fn drop(&mut self) {
        let core = self.core;
        let mut work = core.work.lock();
        work.compactions -= usize::from(self.is_counted);
        core.note_jobs(&work);
        self.tree.is_reserved.store(false, Ordering::Release);
        core.overview.look_at(self.tree.id);
        drop(work);
        core.work_done.notify_all();
        if let Some(schedule) = core.schedule {
            schedule(core);
        }
    }
}

/// The position of a manual compaction.
struct Sweep<'a> {
    core: &'a Arc<Core>,
    range: KeyRange,
    /// The highest SSTable number when the manual compaction began. Files with higher numbers were written since.
    newest_file: FileId,
    level: usize,
    /// The keys of `range` that are left in `level`.
    rest: KeyRange,
    /// The blob bytes that may still be moved by repeating a step on the same keys. Without this limit, a writer that
    /// keeps creating garbage could keep the sweep on those keys for ever.
    repeat_bytes: u64,
}

impl Sweep<'_> {
    /// Like [`Sweep::advance`], but the plan fits on the disk. After a smaller one, the sweep stays where it was.
    fn next_step(&mut self, levels: &Levels) -> Result<Option<Plan<TableSlot>>> {
        let level = self.level;
        let rest = self.rest.clone();
        let options = self.core.pick_options();
        let Some(plan) = self.advance(levels) else {
            return Ok(None);
        };
        let bytes = plan.output_bytes();
        if bytes <= options.room.bytes {
            return Ok(Some(plan));
        }
        self.level = level;
        self.rest = rest;
        let smaller = pick::room::fit(levels, &options, plan).ok_or_else(|| {
            let room_bytes = options.room.bytes;
            Error::DiskFull(format!(
                "the compaction needs {bytes} bytes, and there is room for {room_bytes}"
            ))
        });
        smaller.map(Some)
    }

    /// Plans the next step, and advances the sweep past its files. Returns `None` if those files need no work.
    fn advance(&mut self, levels: &Levels) -> Option<Plan<TableSlot>> {
        let options = self.core.pick_options();
        let level = self.level;
        let files = levels.overlapping(level, &self.rest);
        let (passed, plan) = if level == LAST {
            let chosen = self.files_to_rewrite(levels, &files);
            let plan = pick::pick_rewrite(levels, &options, files[chosen.clone()].to_vec());
            (chosen.end, plan)
        } else {
            let count = self.files_of_step(levels, &files);
            let next_key = files.get(count).map(|file| &file.meta.smallest[..]);
            let end = next_key.or(self.rest.end.as_deref());
            let start = Some(&self.rest.start[..]);
            (count, pick::pick_range(levels, &options, level, start, end))
        };
        if let Some(next) = files.get(passed) {
            self.rest.start = next.meta.smallest.to_vec();
        } else {
            self.level += 1;
            self.rest = self.range.clone();
        }
        plan
    }

    /// Chooses the blob files that a step moves values out of. If the step is in the last level and cannot move them
    /// all, rewinds the sweep so that the next step covers the same keys.
    fn choose_moves(&mut self, levels: &Levels, plan: &Plan<TableSlot>) -> Moves {
        let victims = Victims::all(levels, self.max_garbage_ratio());
        let room_bytes = self.core.balance().room.bytes;
        let moves = victims.moves_within(plan, self.step_bytes(), room_bytes);
        if plan.level == LAST
            && self.repeat_bytes > 0
            && moves.len() < victims.moves_within(plan, u64::MAX, u64::MAX).len()
            && !moves.is_empty()
            && let Some(first) = plan.files().next()
        {
            self.repeat_bytes = self.repeat_bytes.saturating_sub(moves.values().sum());
            self.level = LAST;
            self.rest.start = first.meta.smallest.to_vec();
        }
        moves
    }

    /// The fraction of garbage that a blob file may keep. It is the lower one that holds for a quiet tree.
    fn max_garbage_ratio(&self) -> f64 {
        self.core.settings.given.blob_garbage_ratio.powi(2)
    }

    fn step_bytes(&self) -> u64 {
        let bytes = self.core.sstable_bytes().saturating_mul(STEP_TABLES);
        bytes.min(self.core.balance().room.bytes)
    }

    /// How many of the first `files` fit one step together with what they overlap in the next level.
    fn files_of_step(&self, levels: &Levels, files: &[Arc<TableFile>]) -> usize {
        let Some(first) = files.first().filter(|_| self.level > 0) else {
            return files.len();
        };
        let mut hull = KeyRange::of_file(&first.meta);
        let mut upper_bytes = 0;
        let fitting = files.iter().take_while(|file| {
            hull.extend(&file.meta);
            upper_bytes += self.read_bytes(levels, file);
            upper_bytes + self.bytes_in(levels, self.level + 1, &hull) <= self.step_bytes()
        });
        fitting.count().max(1)
    }

    /// The indexes of the first consecutive `files` of the last level that benefit from a rewrite, up to the size of a
    /// step. If no examined file benefits, the range is empty and lies at the first file that was not examined.
    fn files_to_rewrite(
        &self,
        levels: &Levels,
        files: &[Arc<TableFile>],
    ) -> std::ops::Range<usize> {
        let sstable_bytes = self.core.sstable_bytes();
        let is_tiny = |at: usize| {
            let file = files.get(at);
            file.is_some_and(|file| pick::is_tiny(&file.meta, sstable_bytes))
        };
        let gains = |at: usize| {
            let has_tiny_neighbour = is_tiny(at + 1) || at > 0 && is_tiny(at - 1);
            is_tiny(at) && has_tiny_neighbour || self.gains_alone(levels, &files[at])
        };
        let examined = files.len().min(MAX_EXAMINED_FILES);
        let start = (0..examined).find(|&at| gains(at)).unwrap_or(examined);
        let mut end = start;
        let mut bytes = 0;
        while end < examined && gains(end) {
            bytes += self.read_bytes(levels, &files[end]);
            if bytes > self.step_bytes() && end > start {
                break;
            }
            end += 1;
        }
        start..end
    }

    /// Whether a file of the last level is worth rewriting by itself: it has tombstones or old versions, references
    /// blob files with too much garbage, or lacks the configured compression.
    fn gains_alone(&self, levels: &Levels, file: &Arc<TableFile>) -> bool {
        let settings = &self.core.settings;
        let meta = &file.meta;
        if meta.tombstones() > 0 || self.moved_blob_bytes(levels, file) > 0 {
            return true;
        }
        if meta.id > self.newest_file {
            return false;
        }
        // Skip a table that cannot be opened: its readers will report the error.
        self.core.table(file).is_ok_and(|table| {
            let properties = table.properties();
            properties.key_count < meta.entry_count
                || properties.compression != settings.table_options(true).compression as u64
        })
    }

    fn left_bytes(&self, levels: &Levels) -> u64 {
        let range_of = |level| {
            if level == self.level {
                &self.rest
            } else {
                &self.range
            }
        };
        (self.level..LEVELS)
            .map(|level| self.bytes_in(levels, level, range_of(level)))
            .sum()
    }

    /// The bytes of a file's values in blob files with too much garbage. The sweep moves them.
    fn moved_blob_bytes(&self, levels: &Levels, file: &TableFile) -> u64 {
        let max_ratio = self.max_garbage_ratio();
        let is_garbage = |id: FileId| {
            let blobs = levels.blobs();
            let at = blobs.binary_search_by_key(&id, |blob| blob.file.meta.id);
            at.is_ok_and(|at| blobs[at].garbage_ratio() > max_ratio)
        };
        let moved = file.meta.blob_refs.iter().filter(|it| is_garbage(it.file));
        moved.map(|blob| blob.bytes).sum()
    }

    /// The bytes that a compaction of a file reads.
    fn read_bytes(&self, levels: &Levels, file: &TableFile) -> u64 {
        file.meta.file_bytes + self.moved_blob_bytes(levels, file)
    }

    fn bytes_in(&self, levels: &Levels, level: usize, range: &KeyRange) -> u64 {
        let files = levels.overlapping(level, range);
        files.iter().map(|file| self.read_bytes(levels, file)).sum()
    }
}

/// Compacts `range` down to the last level. Calls `on_step` after each compaction, and ends early if it returns
/// `ControlFlow::Break` or the namespace is dropped.
pub(crate) fn compact(
    core: &Arc<Core>,
    tree: &Arc<Tree>,
    mut range: KeyRange,
    mut on_step: impl FnMut(CompactionProgress) -> ControlFlow<()>,
) -> Result<()> {
    let mut sweep = {
        let levels = &tree.state().levels;
        let files = || levels.all_files().map(|(_, file)| &file.meta);
        let Some(largest) = files().map(|meta| &meta.largest).max() else {
            return Ok(());
        };
        // End the range at the tree's current largest key. Otherwise a writer that appends keys could keep the sweep
        // going for ever.
        if !range.ends_before(largest) {
            range.end = Some([&largest[..], &[0]].concat());
            range.end_exclusive = true;
        }
        Sweep {
            core,
            rest: range.clone(),
            range,
            newest_file: files().map(|meta| meta.id).max().unwrap_or_default(),
            level: 0,
            repeat_bytes: levels.blob_bytes(),
        }
    };
    let mut progress = CompactionProgress::default();
    core.measure_space();
    while sweep.level < LEVELS && !tree.is_dropped() {
        let permit = CompactionPermit::acquire(core, tree)?;
        let levels = Arc::clone(&tree.state().levels);
        let Some(plan) = sweep.next_step(&levels)? else {
            continue;
        };
        let moves = sweep.choose_moves(&levels, &plan);
        if plan.kind == pick::PlanKind::Merge {
            let read_bytes = plan.files().map(|file| file.meta.file_bytes);
            progress.read_bytes += read_bytes.sum::<u64>() + moves.values().sum::<u64>();
        }
        let job = Job::new(
            core,
            Compaction {
                tree: Arc::clone(tree),
                plan,
                levels,
                moves,
                reservation: Arc::default(),
            },
        );
        let result = run::run(core, &job);
        job.release();
        drop(job);
        drop(permit);
        core.shrink_tables();
        core.removals.finish();
        core.measure_space();
        if tree.is_dropped() {
            break;
        }
        result?;
        progress.left_bytes = sweep.left_bytes(&tree.state().levels);
        if on_step(progress).is_break() {
            break;
        }
    }
    Ok(())
}
