//! Fits compactions to the free disk space, and picks those that free the most when space is tight.
//!
//! A merge needs room for its output beside its inputs. With keys in random order, one file of L0 overlaps the whole
//! base level, so even that merge may be too large. Such a plan is replaced by a smaller one:
//!
//! 1. From L0, it takes only the oldest files. If not even one fits, it goes to the empty level above the base level,
//!    where it overlaps nothing. If there is no such level, the base level is compacted first.
//! 2. From another level, it takes one file. If that overlaps too much, the file is first split in place, at the
//!    borders of the files below it.
//!
//! So any data can move down in steps of two files. For example, with 40 MiB of room, a file of 15 MiB lies above ten
//! files of 20 MiB. It is split into ten pieces. Each piece is then merged with one file, which writes under 22 MiB.
//!
//! These plans end, because each moves entries down or leaves files that overlap fewer files of the next level.
//!
//! A checkpoint keeps its files, so their rewrite frees nothing. On a small disk, files are small and L0 is soon due,
//! and the first merges would fill that disk with a second copy of the data. There, new data stays above those files.
//! Those of L0 are still rewritten, because newer files cannot go down before them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{MAX_TABLES, PickOptions, Picker, Plan, PlanKind, Reason, bytes_with_blobs, hull_of};
use crate::base::key::SeqNo;
use crate::base::options::LEVELS;
use crate::tree::version::{KeyRange, LevelFile, Version};

/// While space is tight, a compaction may rewrite this many bytes for each byte that it frees.
pub(super) const MAX_COST: u64 = 32;
/// The score of a plan that frees space, which is that of a level at its target size.
const ROOM_SCORE: f64 = 1.0;

/// The disk space for the next compaction.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// The most bytes that it may write.
    pub bytes: u64,
    /// Whether so little can be written that almost any garbage is worth a compaction.
    pub is_tight: bool,
    /// Whether the smallest plan may start even if it fits only by an estimate of the entries that it drops.
    pub trusts_estimates: bool,
    /// Whether new data stays above the files that checkpoints have too.
    pub spares_shared_files: bool,
}

impl Room {
    /// Room for any compaction.
    pub const AMPLE: Self = Self {
        bytes: u64::MAX,
        is_tight: false,
        trusts_estimates: false,
        spares_shared_files: false,
    };
}

impl<T> Plan<T> {
    /// The most bytes of SSTables that the plan writes.
    pub(crate) fn output_bytes(&self) -> u64 {
        match self.kind {
            PlanKind::Merge => self.input_bytes(),
            PlanKind::Move | PlanKind::Drop => 0,
        }
    }
}

/// `plan` if it fits, or else a smaller plan that is a step toward it. REQUIRES: no compaction of the tree is running.
pub(crate) fn fit<T, B>(
    version: &Version<T, B>,
    options: &PickOptions,
    plan: Plan<T>,
) -> Option<Plan<T>> {
    Picker::new(version, options, SeqNo::ZERO).fit(plan)
}

/// The best plan so far, and how good it is.
struct Best<T> {
    /// Whether the plan frees the space itself, and not only brings entries closer to those that they hide.
    frees_at_once: bool,
    freed_per_byte: f64,
    plan: Option<Plan<T>>,
}

impl<T> Best<T> {
    fn offer(&mut self, plan: Plan<T>, freed_bytes: u64) {
        let cost_bytes = plan.output_bytes().max(1);
        let frees_at_once = plan.bottommost || plan.output_level == plan.level;
        let freed_per_byte = freed_bytes as f64 / cost_bytes as f64;
        if freed_bytes.saturating_mul(MAX_COST) >= cost_bytes
            && (frees_at_once, freed_per_byte) > (self.frees_at_once, self.freed_per_byte)
        {
            *self = Self {
                frees_at_once,
                freed_per_byte,
                plan: Some(plan),
            };
        }
    }
}

impl<T, B> Picker<'_, T, B> {
    fn fits(&self, plan: &Plan<T>) -> bool {
        plan.output_bytes() <= self.options.room.bytes
    }

    /// `plan` if it fits, or else a smaller plan that is a step toward it.
    pub(super) fn fit(&self, plan: Plan<T>) -> Option<Plan<T>> {
        if self.fits(&plan) {
            return Some(plan);
        }
        let (_, upper) = plan.inputs.first()?;
        if plan.output_level == plan.level {
            self.if_estimated_to_fit(plan)
        } else if plan.level == 0 {
            self.smaller_from_l0(&plan, upper)
        } else {
            self.smaller_from_file(&plan, upper.first()?)
        }
    }

    /// `plan`, unless it rewrites files of its output level that must be spared. L0 then goes to the empty level above.
    pub(super) fn spare_shared_files(&self, plan: Plan<T>) -> Option<Plan<T>> {
        let is_spared = |(level, file): (usize, &Arc<LevelFile<T>>)| {
            level == plan.output_level && file.is_shared.load(Ordering::Relaxed)
        };
        if !self.options.room.spares_shared_files
            || plan.kind != PlanKind::Merge
            || !plan.files_with_levels().any(is_spared)
        {
            return Some(plan);
        }
        if plan.level > 0 || plan.output_level == 0 {
            return None;
        }
        if self.base == 1 {
            // No level is empty, and L0 must not pile up.
            return Some(plan);
        }
        let (_, upper) = plan.inputs.into_iter().next()?;
        let may_move = upper.len() == 1;
        Some(self.plan(
            0,
            self.base - 1,
            upper,
            Vec::new(),
            plan.reason,
            plan.score,
            may_move,
        ))
    }

    /// `upper` is ordered newest first, so each of its ends holds all older files that rule R3 requires.
    fn smaller_from_l0(&self, plan: &Plan<T>, upper: &[Arc<LevelFile<T>>]) -> Option<Plan<T>> {
        let above_base = (self.base > 1).then_some(self.base - 1);
        for output_level in [plan.output_level].into_iter().chain(above_base) {
            for newest in 0..upper.len() {
                let files = upper[newest..].to_vec();
                let lower = self.version.overlapping(output_level, &hull_of(&files)?);
                let may_move = files.len() == 1;
                let smaller = self.plan(
                    0,
                    output_level,
                    files,
                    lower,
                    plan.reason,
                    plan.score,
                    may_move,
                );
                if self.fits(&smaller) {
                    return Some(smaller);
                }
            }
        }
        if let Some(output_level) = above_base {
            // Even the file alone is too large to rewrite. A move needs no space.
            let oldest = vec![Arc::clone(upper.last()?)];
            let moved = self.plan(
                0,
                output_level,
                oldest,
                Vec::new(),
                plan.reason,
                plan.score,
                false,
            );
            return Some(Plan {
                kind: PlanKind::Move,
                ..moved
            });
        }
        self.fit(self.plan_level(self.base, plan.reason, plan.score)?)
    }

    fn smaller_from_file(&self, plan: &Plan<T>, file: &Arc<LevelFile<T>>) -> Option<Plan<T>> {
        let range = KeyRange::of_file(&file.meta);
        let lower = self.version.overlapping(plan.output_level, &range);
        // Make a bounded number of pieces. One that still overlaps too much is split again.
        let files_per_piece = lower.len().div_ceil(MAX_TABLES as usize).max(1);
        let borders = lower.iter().step_by(files_per_piece).skip(1);
        let cuts = Vec::from_iter(borders.map(|lower| lower.meta.smallest.to_vec()));
        let upper = vec![Arc::clone(file)];
        let reason = plan.reason;
        let score = plan.score;
        let alone = self.plan(
            plan.level,
            plan.output_level,
            upper,
            lower,
            reason,
            score,
            false,
        );
        if self.fits(&alone) {
            return Some(alone);
        }
        if cuts.is_empty() {
            return self.if_estimated_to_fit(alone);
        }
        let split = Plan {
            cuts,
            ..self.in_place(plan.level, file, reason, score)
        };
        self.fits(&split).then_some(split)
    }

    /// A last resort, after another program has taken the reserve: `plan`, if it fits without the entries that it is
    /// expected to drop.
    fn if_estimated_to_fit(&self, plan: Plan<T>) -> Option<Plan<T>> {
        let mut dropped_bytes = 0;
        for (level, file) in plan.files_with_levels() {
            dropped_bytes += (file.meta.file_bytes as f64 * self.expired_share(file)) as u64;
            let reaches_all = plan.bottommost && level < plan.output_level;
            if let Some(hidden) = file.hidden_bytes()
                && reaches_all
                && file.meta.max_seqno <= self.oldest_snapshot
            {
                dropped_bytes += hidden.total - hidden.in_blobs;
            }
        }
        let room = &self.options.room;
        let fits = plan.output_bytes().saturating_sub(dropped_bytes) <= room.bytes;
        (fits && room.trusts_estimates).then_some(plan)
    }

    fn expired_share(&self, file: &LevelFile<T>) -> f64 {
        file.expired_bytes(self.options.now_ms) as f64 / file.meta.value_bytes().max(1) as f64
    }

    /// The bytes that a rewrite of a file by itself would free.
    fn own_garbage_bytes(&self, file: &LevelFile<T>) -> u64 {
        let expired_bytes = bytes_with_blobs(&file.meta) as f64 * self.expired_share(file);
        let is_visible_to_all = file.meta.max_seqno <= self.oldest_snapshot;
        let old_bytes = file.old_version_bytes().filter(|_| is_visible_to_all);
        expired_bytes as u64 + old_bytes.unwrap_or(0)
    }

    /// While space is tight, plans the compaction that frees the most for what it rewrites.
    pub(super) fn plan_room(&self, reserved_level: Option<usize>) -> Option<Plan<T>> {
        if !self.options.room.is_tight {
            return None;
        }
        let mut best = Best {
            frees_at_once: false,
            freed_per_byte: 0.0,
            plan: None,
        };
        let mut offer = |plan: Option<Plan<T>>| {
            let Some(plan) = plan else { return };
            let mut freed_bytes = 0;
            let mut shared_bytes = 0;
            for (level, file) in plan.files_with_levels() {
                if plan.kind == PlanKind::Merge && file.is_shared.load(Ordering::Relaxed) {
                    shared_bytes += file.meta.file_bytes;
                }
                freed_bytes += self.own_garbage_bytes(file);
                if level < plan.output_level {
                    freed_bytes += self.gain(level, file);
                }
            }
            best.offer(plan, freed_bytes.saturating_sub(shared_bytes));
        };
        let reason = Reason::Tombstones;
        if reserved_level.is_none() {
            offer(self.plan_l0(reason, ROOM_SCORE));
        }
        for level in (1..LEVELS).filter(|&level| reserved_level != Some(level)) {
            let files = self.version.files(level).iter();
            for file in files.filter(|file| !self.is_unavailable(file)) {
                if self.own_garbage_bytes(file) > 0 {
                    offer(Some(self.in_place(level, file, reason, ROOM_SCORE)));
                }
                if level + 1 < LEVELS && self.gain(level, file) > 0 {
                    offer(self.plan_file(level, file, reason, ROOM_SCORE));
                }
            }
        }
        best.plan
    }
}
