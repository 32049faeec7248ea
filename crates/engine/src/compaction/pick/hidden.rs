//! Picks files whose entries *hide* (overwrite or delete) many bytes in older files, as estimated by
//! `compaction::survey`.
//!
//! Such a file is compacted into the next level, so these plans terminate for the same reason as those for size. A file
//! that holds many old versions of its own keys is rewritten in place.
//!
//! In a busy tree, every overwrite hides about as many bytes as it adds, and compactions for size reach it soon.
//! Compacting it early would only raise the write amplification. So in a busy tree a file must hide clearly more than
//! its own size. For example, 10 MiB of overwrites that hide 10 MiB wait, and 10 MiB with deletes that hide 150 MiB do
//! not.

use super::{HIDDEN_SCORE, JOB_BYTES, Picker, Plan, Reason, bytes_with_blobs};
use crate::base::options::LEVELS;
use crate::tree::version::LevelFile;

/// A plan is worthwhile if it rewrites at most this many bytes for each byte that its upper inputs hide. The hidden
/// bytes count even if they lie deeper than the output level, so that only a later plan frees them.
const COST_PER_HIDDEN_BYTE: u64 = 4;
/// In a busy tree, this multiple of a file's own size is subtracted from the bytes that it hides.
const BUSY_DISCOUNT_FACTOR: u64 = 2;

impl<T, B> Picker<'_, T, B> {
    /// Plans a compaction whose upper inputs hide enough bytes to pay for it.
    pub(super) fn plan_hidden(&self, reserved_level: Option<usize>) -> Option<Plan<T>> {
        if reserved_level.is_none()
            && self
                .version
                .files(0)
                .iter()
                .any(|file| self.gain(0, file) > 0)
            && let Some(plan) = self.plan_l0(Reason::Tombstones, HIDDEN_SCORE)
            && self.pays(&plan)
        {
            return Some(plan);
        }
        for level in (1..LEVELS - 1).filter(|&level| reserved_level != Some(level)) {
            for file in self.version.files(level) {
                if self.gain(level, file) > 0
                    && let Some(plan) =
                        self.plan_file(level, file, Reason::Tombstones, HIDDEN_SCORE)
                    && self.pays(&plan)
                {
                    return Some(plan);
                }
            }
        }
        None
    }

    /// Plans a rewrite of a file with enough old versions that no snapshot needs. L0 files wait for an L0 compaction.
    pub(super) fn plan_old_versions(&self, reserved_level: Option<usize>) -> Option<Plan<T>> {
        let pays = |file: &LevelFile<T>| {
            let gain = file.old_version_bytes().unwrap_or(0);
            gain.saturating_mul(COST_PER_HIDDEN_BYTE)
                >= file.meta.file_bytes.saturating_add(JOB_BYTES)
                && file.meta.max_seqno <= self.oldest_snapshot
        };
        let levels = (1..LEVELS).filter(|&level| reserved_level != Some(level));
        for level in levels {
            let mut files = self.version.files(level).iter();
            if let Some(file) = files.find(|file| pays(file) && !self.is_unavailable(file)) {
                return Some(self.in_place(level, file, Reason::Tombstones, HIDDEN_SCORE));
            }
        }
        None
    }

    /// The estimated bytes that are freed once the entries of `file` have been compacted down to the data that they
    /// hide. 0 if the file has no estimate yet, or while a snapshot may need the hidden data.
    pub(super) fn gain(&self, level: usize, file: &LevelFile<T>) -> u64 {
        let Some(hidden) = file.hidden_bytes() else {
            return 0;
        };
        if file.meta.max_seqno > self.oldest_snapshot {
            return 0;
        }
        if level > 0 {
            return hidden.total;
        }
        // An L0 file also gains from the blob garbage that it keeps on disk. Collections rewrite only deeper files, so
        // the blob files that it references cannot be freed until it leaves L0.
        let collected = file.meta.blob_refs.iter();
        let collected = collected.filter(|blob| self.garbage.binary_search(&blob.file).is_ok());
        let live_bytes: u64 = collected.map(|blob| blob.bytes).sum();
        hidden
            .total
            .saturating_add((live_bytes as f64 * self.options.blob_garbage_ratio) as u64)
    }

    fn pays(&self, plan: &Plan<T>) -> bool {
        let upper = plan
            .files_with_levels()
            .filter(|(level, _)| *level == plan.level);
        let mut gain = 0u64;
        for (level, file) in upper {
            let discount = if self.is_quiet {
                0
            } else {
                bytes_with_blobs(&file.meta).saturating_mul(BUSY_DISCOUNT_FACTOR)
            };
            gain = gain.saturating_add(self.gain(level, file).saturating_sub(discount));
        }
        plan.frees_half(gain) || gain.saturating_mul(COST_PER_HIDDEN_BYTE) >= plan.cost_bytes()
    }
}
