//! Picks files to rewrite within their level because they are tiny, or lack the configured compression.
//!
//! A merge of tiny files is the only plan whose inputs have gaps between their key ranges, which the picker's rule R4
//! forbids. Its output spans those gaps, so no other compaction may write into them while it runs. That is rule R7.

use std::sync::Arc;

use super::{LAST, MAX_GRANDPARENT_TABLES, Picker, Plan, Reason, bytes_of, bytes_with_blobs};
use crate::base::options::LEVELS;
use crate::tree::version::{FileMeta, KeyRange, LevelFile};

/// A file is tiny if it is smaller than `1 / TINY_DIVISOR` of the target SSTable size.
const TINY_DIVISOR: u64 = 8;
/// Fewer tiny neighbours than this are not worth a compaction.
const MIN_TINY_FILES: usize = 8;
/// The most tiny files in one plan.
const MAX_TINY_FILES: usize = 1_024;
/// The score of these rewrites: lower than that of any other plan.
const REWRITE_SCORE: f64 = 0.1;

/// Whether a file, together with the blob values that it references, is far smaller than `sstable_bytes`.
pub(crate) fn is_tiny(meta: &FileMeta, sstable_bytes: u64) -> bool {
    bytes_with_blobs(meta) < sstable_bytes / TINY_DIVISOR
}

impl<T, B> Picker<'_, T, B> {
    /// Plans a merge of adjacent tiny files. They arise when small flushes have ascending keys: each file overlaps
    /// nothing, so it is moved down without ever being merged.
    pub(super) fn plan_tiny_files(&self) -> Option<Plan<T>> {
        if self.options.reclaim || self.is_any_marked() {
            return None;
        }
        let is_candidate = |file: &Arc<LevelFile<T>>| {
            is_tiny(&file.meta, self.options.sstable_bytes) && !self.is_unavailable(file)
        };
        for level in (1..LEVELS).rev() {
            for mut run in self.version.files(level).split(|file| !is_candidate(file)) {
                while run.len() >= MIN_TINY_FILES {
                    let count = self.tiny_files_of_plan(level, run);
                    if count >= MIN_TINY_FILES {
                        return Some(self.merge_in_place(level, run[..count].to_vec()));
                    }
                    run = &run[1..];
                }
            }
        }
        None
    }

    /// How many files from the front of `files` to merge. Together they must fit one SSTable, and must not overlap so
    /// much of the next level that compacting the result later is expensive.
    fn tiny_files_of_plan(&self, level: usize, files: &[Arc<LevelFile<T>>]) -> usize {
        let sstable_bytes = self.options.sstable_bytes;
        let max_overlap_bytes = sstable_bytes.saturating_mul(MAX_GRANDPARENT_TABLES);
        // A result that could not move down would be split again.
        let room_bytes = self.options.room.bytes.saturating_sub(sstable_bytes);
        let max_overlap_bytes = max_overlap_bytes.min(room_bytes);
        let mut hull = KeyRange::of_file(&files[0].meta);
        let mut bytes = 0;
        let fitting = files.iter().take(MAX_TINY_FILES).take_while(|file| {
            hull.extend(&file.meta);
            bytes += bytes_with_blobs(&file.meta);
            bytes <= sstable_bytes
                && bytes_of(&self.grandparents(level, &hull)) <= max_overlap_bytes
        });
        fitting.count()
    }

    fn merge_in_place(&self, level: usize, files: Vec<Arc<LevelFile<T>>>) -> Plan<T> {
        let reason = Reason::LevelSize;
        let plan = self.plan(
            level,
            level,
            files,
            Vec::new(),
            reason,
            REWRITE_SCORE,
            false,
        );
        Plan {
            // Do not split the output at the files of the next level, which could produce the same tiny files again.
            grandparents: Vec::new(),
            ..plan
        }
    }

    /// Plans a rewrite of a file in the last level that, according to the survey, lacks the configured compression.
    pub(super) fn plan_other_compression(&self) -> Option<Plan<T>> {
        if self.options.reclaim || self.is_any_marked() {
            return None;
        }
        let mut files = self.version.files(LAST).iter();
        let file = files.find(|file| {
            file.has_other_compression() == Some(true) && !self.is_unavailable(file)
        })?;
        Some(self.merge_in_place(LAST, vec![Arc::clone(file)]))
    }

    /// Whether `plan` would write between two adjacent files that are being compacted, without having an input in that
    /// level. Rule R7 forbids this, because a merge of those two files would overlap the plan's output.
    pub(super) fn writes_into_gap(&self, plan: &Plan<T>) -> bool {
        let [(level, inputs)] = &plan.inputs[..] else {
            return false;
        };
        if *level == plan.output_level {
            return false;
        }
        let files = self.version.files(plan.output_level);
        let is_in_gap = |input: &Arc<LevelFile<T>>| {
            let next = files.partition_point(|file| file.meta.ends_before(&input.meta.smallest));
            let neighbours = next.checked_sub(1).and_then(|at| files.get(at..=next));
            neighbours.is_some_and(|both| both.iter().all(|file| file.is_being_compacted()))
        };
        inputs.iter().any(is_in_gap)
    }
}
