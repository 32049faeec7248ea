//! Merges one key range of a compaction's inputs into new files, and drops obsolete entries.
//!
//! The merge also garbage-collects blob files. A value that no SSTable references is garbage. If an input points into
//! a blob file that the picker has chosen, the value is copied to a new blob file (see `relocate`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::base::error::Result;
use crate::base::key::{Kind, SeqNo, Trailer};
use crate::base::options::LEVELS;
use crate::base::planted::{self, Bug};
use crate::compaction::drop::{Decision, DropFilter, DropReason, surviving_range_tombstones};
use crate::compaction::output::{OutputOptions, Outputs, Written, bad_value};
use crate::compaction::paced_file::Pacing;
use crate::compaction::pick::Plan;
use crate::compaction::pick::garbage::Moves;
use crate::compaction::relocate::Relocator;
use crate::core::Core;
use crate::core::space::Reservation;
use crate::read::{Run, RunFiles, Source};
use crate::table::blob::BlobPointer;
use crate::table::iterator::InternalIterator;
use crate::table::merge::concat::ConcatIter;
use crate::table::merge::merging::MergingIter;
use crate::table::range_del::RangeTombstones;
use crate::table::sstable::ReadOptions;
use crate::tree::version::KeyRange;
use crate::tree::{Levels, TableFile, TableSlot, Tree};

/// A merge checks whether it should stop once per this many entries. The number is small because each entry may need a
/// disk read, and closing the database waits for the merge.
const CHECK_ENTRIES: u32 = 4;

/// A compaction: what it merges, and the state of the tree in which it was planned.
#[derive(Debug)]
pub(super) struct Compaction {
    pub(super) tree: Arc<Tree>,
    pub(super) plan: Plan<TableSlot>,
    pub(super) levels: Arc<Levels>,
    /// The blob files that live values are moved out of.
    pub(super) moves: Moves,
    pub(super) reservation: Arc<Reservation>,
}

/// The key range of one merge within a compaction, with its readahead size and cancellation flag.
pub(super) struct Part<'a> {
    /// The first key; `None` if unbounded.
    pub(super) start: Option<&'a [u8]>,
    /// The exclusive end; `None` if unbounded.
    pub(super) end: Option<&'a [u8]>,
    /// Bytes of readahead for each input.
    pub(super) readahead_bytes: usize,
    /// Set when the result is no longer needed.
    pub(super) is_cancelled: &'a AtomicBool,
}

/// What a merge produced.
#[derive(Default)]
pub(super) struct Merged {
    pub(super) written: Written,
    /// Entries that were dropped.
    pub(super) dropped: u64,
    /// How many of the dropped entries had expired.
    pub(super) expired: u64,
}

/// Merges the keys of `part`. Leaves no file behind if it fails.
pub(super) fn merge(core: &Arc<Core>, job: &Compaction, part: &Part<'_>) -> Result<Merged> {
    let plan = &job.plan;
    let (mut input, tombstones) = open_inputs(core, plan, part)?;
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
            _ => core.sstable_bytes(),
        },
        min_blob_bytes: core.settings.given.min_blob_bytes,
        namespace: job.tree.id,
        namespace_name: Arc::clone(&job.tree.name),
    };
    // The highest sequence number of a tombstone or expired entry that this merge drops. The outputs keep no trace of
    // such a write, so the tree's horizon must be raised to it (see `read::unchanged`).
    let mut horizon = SeqNo::ZERO;
    let surviving = surviving_range_tombstones(&tombstones, &visible_at, |start, end| {
        let is_dropped = below.is_empty_over(start, end);
        if is_dropped {
            let dropped = tombstones.covering(start, visible_at.oldest());
            horizon = horizon.max(dropped.unwrap_or_default());
        }
        is_dropped
    });
    let mut outputs = Outputs::of(core, options, surviving)?;
    outputs.set_pacing(Pacing::Compaction(core, &job.reservation));
    let mut grandparents = Grandparents::new(plan, part.start, core.sstable_bytes());
    let mut relocator = Relocator::new(core, &job.tree, &job.levels, &job.moves);
    let mut merged = Merged::default();
    let mut since_check = 0u32;

    match part.start {
        Some(start) => input.seek(start)?,
        None => input.seek_to_first()?,
    }
    while input.valid() && part.end.is_none_or(|end| input.key() < end) {
        since_check += 1;
        if since_check == CHECK_ENTRIES {
            since_check = 0;
            let is_cancelled = part.is_cancelled.load(Ordering::Relaxed);
            if is_cancelled || core.closed.load(Ordering::Relaxed) || job.tree.is_dropped() {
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
                    let pointer = relocator.relocate(key, pointer, &mut outputs)?;
                    outputs.add_pointer(key, trailer, expiry, &pointer)?;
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
                if matches!(reason, DropReason::Tombstone | DropReason::Expired) {
                    horizon = horizon.max(trailer.seqno());
                }
            }
        }
        input.next()?;
    }
    merged.written = outputs.finish()?;
    if !planted::is(Bug::DroppedTombstone) {
        job.tree.raise_horizon(horizon);
    }
    core.observer
        .counters
        .blob_bytes_written
        .add(merged.written.blob_value_bytes);
    Ok(merged)
}

/// The inputs as one stream, newest source first, and their range tombstones within `part`.
fn open_inputs(
    core: &Arc<Core>,
    plan: &Plan<TableSlot>,
    part: &Part<'_>,
) -> Result<(MergingIter<Source>, RangeTombstones)> {
    let mut children = Vec::new();
    let mut tombstones = Vec::new();
    let range = KeyRange::of_user(part.start, part.end);
    for (level, files) in &plan.inputs {
        let files = files.iter().filter(|file| range.overlaps_file(&file.meta));
        let files: Vec<_> = files.cloned().collect();
        for file in files
            .iter()
            .filter(|file| file.meta.range_tombstone_count > 0)
        {
            tombstones.push(Arc::clone(core.table(file)?.range_tombstones()));
        }
        if *level == 0 {
            for file in &files {
                children.push(Source::Table(
                    core.table(file)?
                        .iter(ReadOptions::sequential(part.readahead_bytes)),
                ));
            }
        } else if !files.is_empty() {
            let run = Run::new(
                Arc::clone(core),
                RunFiles::List(files),
                ReadOptions::sequential(part.readahead_bytes),
            );
            children.push(Source::Level(ConcatIter::new(run)));
        }
    }
    let sets: Vec<&RangeTombstones> = tombstones.iter().map(|set| &**set).collect();
    let mut all = RangeTombstones::merge(&sets);
    if part.start.is_some() || part.end.is_some() {
        all = all.clip(part.start, part.end);
    }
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
    /// answer stays true while the inputs are marked as being compacted.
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
    fn new(plan: &'a Plan<TableSlot>, start: Option<&[u8]>, sstable_bytes: u64) -> Self {
        let files = &plan.grandparents;
        Self {
            files,
            next: start.map_or(0, |start| {
                files.partition_point(|file| file.meta.ends_before(start))
            }),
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
