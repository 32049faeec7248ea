//! Garbage collection of blob files: decides which live values are moved out of them, how many, and when.
//!
//! # The problem
//!
//! Large values are stored in blob files, and SSTables hold only pointers to them. When a compaction drops a pointer,
//! the value becomes *garbage*, but its file can be deleted only once no SSTable references it. Moving the remaining
//! live values out early costs write amplification, and moving them late costs space. Files that were written together
//! also fill with garbage together, so a fixed threshold would make all the work due at once.
//!
//! # The technique
//!
//! Key-value separation with garbage collection inside compactions, as in RocksDB's blog post "Integrated BlobDB". That
//! design collects the oldest files. Here the *victims* are the files with the largest fraction of garbage.
//!
//! A *collection* rewrites one SSTable below L0 in place, and copies its values from the victims to new blob files.
//! That raises the victims' garbage, so the next collections take the other SSTables that reference them, until the
//! victims can be deleted. Other merges below L0 move values out of the victims too.
//!
//! The bytes that a collection moves are limited. It goes through the victims, worst first, and adds up the bytes that
//! the SSTable references in each. It stops before the victim that would exceed the limit.
//!
//! A rejected alternative is to bound the work by making SSTables smaller. A flushed blob file spans all keys, so each
//! SSTable would then reference a sliver of every file. Moving values would take many small reads, and the number of
//! references would grow with the square of the store's size.
//!
//! * In a busy tree, each flush adds its blob bytes times the [`effort`] to a *collection debt*. The effort grows with
//!   the garbage of the whole tree. Collections run while there is debt, and pay it with the values that they move plus
//!   the size of the SSTable that they rewrite. The debt never grows far beyond what collections could move now. With
//!   too much debt, the engine slows writers (see `compaction::pacing`).
//! * The compaction with the highest *score* runs first. In a busy tree with debt, a collection's score is 2 * the debt
//!   of all trees / `base_bytes`, but at least 0.25, and always below 2.
//! * Without debt, collections start only if the tree is *quiet* (it wrote under an eighth of a memtable in 3 s), the
//!   disk is short of space, or the tree's blob files as a whole exceed `blob_garbage_ratio`.
//! * A victim must have more garbage than `blob_garbage_ratio` (50% by default). This threshold for each file drops to
//!   the square of that ratio (25%) in two cases. One is a quiet tree. The other is a tree that has debt, and of whose
//!   total bytes more than 0.3 times the ratio (15%) are garbage.
//! * The victims are the worst such files, up to about an eighth of the tree's blob bytes. The bound is at least 4
//!   times `sstable_bytes`, and at least the size of all the tree's SSTables, because freeing the victims may rewrite
//!   every SSTable. A blob file is no victim if it is damaged, or if L0 or a damaged SSTable references it.
//!
//! # Example
//!
//! ```text
//! Defaults: blob_garbage_ratio 0.5, sstable_bytes 64 MiB, base_bytes 256 MiB. The tree has 10 GiB of blob files.
//!
//! garbage in the tree    up to 18%   27.5%   46% or more
//! effort                 0.25        1       2.5
//!
//! 1. At 27.5% garbage, a flush writes 40 MiB of blobs. The debt is 40 MiB, and the score 2 * 40 / 256 = 0.31.
//! 2. The tree has over 15% garbage, so files with over 25% qualify. The worst 1.25 GiB (an eighth) are the victims.
//! 3. A 16 MiB SSTable references 30, 25 and 20 MiB in the three worst victims. Its limit is 64 MiB (see below), so
//!    its collection moves the values in the first two.
//! 4. That pays 30 + 25 + 16 = 71 MiB. The tree is 31 MiB ahead, and collects again once flushes have used that up.
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! * A background compaction moves at most [`MAX_MOVED_TABLES`] (4) times the size of its input SSTables. That limit is
//!   kept between 1 and 4 times `sstable_bytes`. Only the values in its first victim may exceed it. A compaction out of
//!   L0 moves nothing.
//! * A collection removes all references of its SSTable to at least one victim, and its new blob files have no garbage.
//!   So collections end.
//! * A collection's score stays strictly below [`MAX_SCORE`] (2), so it never goes ahead of an L0 that has twice its
//!   trigger.
//! * A collection is an ordinary compaction with one manifest edit. A crash before the edit leaves the old files
//!   intact. Garbage is recomputed from the SSTables' references. The debt exists only in memory, and restarts at zero.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use super::room::MAX_COST;
use super::{BLOB_SCORE, PickOptions, Picker, Plan, PlanKind, Reason};
use crate::base::key::FileId;
use crate::base::options::LEVELS;
use crate::tree::version::{BlobState, FileMeta, Version};

/// Bounds the blob bytes that one background compaction moves: this factor times `min(input bytes, sstable_bytes)`, but
/// at least `sstable_bytes`.
pub(crate) const MAX_MOVED_TABLES: u64 = 4;
/// The blob files that are collected at the same time make up about `1 / ROUND_DIVISOR` of the tree's blob bytes. This
/// bounds the extra space: a moved value is on disk twice until no SSTable references its old file.
const ROUND_DIVISOR: u64 = 8;
/// Once the garbage share of a whole tree exceeds this fraction of `blob_garbage_ratio`, a tree in debt collects files
/// early: from the square of that ratio on. With the default ratio of 0.5, that is from 15% garbage in the tree.
const EARLY_GARBAGE: f64 = 0.3;
/// The garbage share of a whole tree, as a fraction of `blob_garbage_ratio`, at which the effort has its usual value
/// `(1 - ratio) / ratio`. That value is the cost of collecting files that are exactly at the ratio. Under random
/// overwrites the garbage share settles near this point.
const USUAL_GARBAGE: f64 = 0.55;
/// The lowest and highest result of `effort`, as multiples of the usual effort.
const MIN_EFFORT: f64 = 0.25;
const MAX_EFFORT: f64 = 2.5;
/// Caps the usual effort `(1 - ratio) / ratio`, which grows without bound for a very low `blob_garbage_ratio`.
const MAX_USUAL_EFFORT: f64 = 4.0;
/// The upper bound of a collection's score. The score grows with the debt, and reaches this bound at a debt of
/// [`PickOptions::base_bytes`].
const MAX_SCORE: f64 = 2.0;

/// The blob files that a compaction moves values out of, each with the bytes that the compaction's inputs reference in
/// it.
pub(crate) type Moves = BTreeMap<FileId, u64>;

fn garbage_bytes<T, B>(version: &Version<T, B>) -> f64 {
    let blobs = version.blobs().iter();
    blobs.map(|blob| blob.garbage_bytes() as f64).sum()
}

/// Blob garbage as a fraction of all bytes of a tree, SSTables included. So the garbage of a few large values does not
/// look urgent in a tree of mostly small ones.
fn garbage_share<T, B>(version: &Version<T, B>) -> f64 {
    let bytes = version.blob_bytes().saturating_add(version.table_bytes());
    garbage_bytes(version) / bytes.max(1) as f64
}

/// The garbage fraction above which a blob file is collected while the tree has debt: `ratio`, or its square if the
/// whole tree has much garbage.
fn ratio_in_debt<T, B>(version: &Version<T, B>, ratio: f64) -> f64 {
    if garbage_share(version) > ratio * EARLY_GARBAGE {
        ratio * ratio
    } else {
        ratio
    }
}

/// The bytes that collections should write for each byte that is flushed.
pub(crate) fn effort<T, B>(version: &Version<T, B>, ratio: f64) -> f64 {
    let ratio = ratio.clamp(f64::EPSILON, 1.0);
    let usual = ((1.0 - ratio) / ratio).min(MAX_USUAL_EFFORT);
    let excess = garbage_share(version) / ratio - EARLY_GARBAGE;
    usual * (excess / (USUAL_GARBAGE - EARLY_GARBAGE)).clamp(MIN_EFFORT, MAX_EFFORT)
}

/// The live bytes that are collected at the same time while space is tight. They are on disk twice until the end.
fn tight_round_bytes(options: &PickOptions) -> u64 {
    options.room.bytes / MAX_MOVED_TABLES
}

/// The garbage fraction from which a blob file is worth collecting while space is tight. Each round may have to rewrite
/// all SSTables too.
pub(crate) fn min_ratio<T, B>(version: &Version<T, B>, options: &PickOptions) -> f64 {
    let tables_per_byte = version.table_bytes() as f64 / tight_round_bytes(options).max(1) as f64;
    (1.0 + tables_per_byte) / MAX_COST as f64
}

/// The most debt that collections could pay now: the live bytes of all blob files that have enough garbage.
pub(crate) fn payable_bytes<T, B>(version: &Version<T, B>, ratio: f64) -> u64 {
    let blobs = files_above(version, ratio_in_debt(version, ratio));
    blobs
        .map(|blob| blob.live_bytes)
        .fold(0, u64::saturating_add)
}

fn files_above<T, B>(version: &Version<T, B>, ratio: f64) -> impl Iterator<Item = &BlobState<B>> {
    let blobs = version.blobs().iter();
    blobs.filter(move |blob| blob.garbage_ratio() > ratio)
}

fn worst_first<T, B>(version: &Version<T, B>, ratio: f64) -> Vec<&BlobState<B>> {
    let mut blobs: Vec<_> = files_above(version, ratio).collect();
    blobs.sort_by(|a, b| b.garbage_ratio().total_cmp(&a.garbage_ratio()));
    blobs
}

fn referenced_bytes(table: &FileMeta, blob: FileId) -> Option<u64> {
    let at = table.blob_refs.binary_search_by_key(&blob, |it| it.file);
    at.ok().map(|at| table.blob_refs[at].bytes)
}

/// The blob files of a tree that are being collected.
#[derive(Debug, Default)]
pub(crate) struct Victims {
    /// Ordered by their fraction of garbage, highest first.
    files: Vec<FileId>,
    /// The picker's score for a collection. `None` if no collection should start; values then move only in compactions
    /// that run for other reasons.
    pub(super) score: Option<f64>,
}

impl Victims {
    /// All files with more garbage than `ratio`.
    pub(crate) fn all<T, B>(version: &Version<T, B>, ratio: f64) -> Self {
        let blobs = worst_first(version, ratio).into_iter();
        Self {
            files: blobs.map(|blob| blob.file.meta.id).collect(),
            score: Some(BLOB_SCORE),
        }
    }

    /// The files that background compactions collect now. `set_aside` is in ascending order.
    pub(crate) fn choose<T, B>(
        version: &Version<T, B>,
        options: &PickOptions,
        is_quiet: bool,
        debt_bytes: u64,
        set_aside: &[FileId],
    ) -> Self {
        let mut ratio = options.blob_garbage_ratio;
        let mut score = None;
        if is_quiet || options.reclaim || options.room.is_tight {
            score = Some(BLOB_SCORE);
        } else if debt_bytes > 0 {
            ratio = ratio_in_debt(version, ratio);
            let urgency = debt_bytes as f64 / options.base_bytes.max(1) as f64;
            score = Some((MAX_SCORE * urgency).clamp(BLOB_SCORE, MAX_SCORE.next_down()));
        } else if garbage_bytes(version) > ratio * version.blob_bytes() as f64 {
            score = Some(BLOB_SCORE);
        }
        let mut blobs = worst_first(version, ratio);
        if options.room.is_tight {
            blobs.retain(|blob| !blob.file.is_shared.load(Ordering::Relaxed));
        }
        if blobs.is_empty() {
            return Self::default();
        }
        // Skip blob files that are damaged, or that an L0 file or a damaged SSTable references. Collections do not
        // rewrite those SSTables, so they could not free the blob file.
        let mut stuck: BTreeSet<FileId> = set_aside.iter().copied().collect();
        for (level, table) in version.all_files() {
            if level == 0 || set_aside.binary_search(&table.meta.id).is_ok() {
                stuck.extend(table.meta.blob_refs.iter().map(|blob| blob.file));
            }
        }
        // Choose at least as many blob bytes as the tree has in SSTables. Freeing the files may take a rewrite of every
        // SSTable, which is not worth it for less.
        let mut room_bytes = (version.blob_bytes() / ROUND_DIVISOR)
            .max(version.table_bytes())
            .max(options.sstable_bytes.saturating_mul(MAX_MOVED_TABLES));
        room_bytes = room_bytes.min(tight_round_bytes(options).max(1));
        let tables = version.all_files().map(|(_, table)| table.meta.file_bytes);
        let max_live_bytes = options.room.bytes.saturating_sub(tables.max().unwrap_or(0));
        let fitting = blobs
            .iter()
            .filter(|blob| blob.live_bytes <= max_live_bytes);
        let mut files = Vec::new();
        for meta in fitting.map(|blob| &blob.file.meta) {
            if room_bytes > 0 && !stuck.contains(&meta.id) {
                files.push(meta.id);
                room_bytes = room_bytes.saturating_sub(meta.file_bytes);
            }
        }
        Self { files, score }
    }

    /// Chooses the blob files that the background compaction `plan` moves values out of, within the bound of
    /// `MAX_MOVED_TABLES`.
    pub(crate) fn moves<T>(&self, plan: &Plan<T>, options: &PickOptions) -> Moves {
        let sstable_bytes = options.sstable_bytes;
        let tables = plan.files().map(|file| file.meta.file_bytes);
        let table_bytes = tables.fold(0, u64::saturating_add).min(sstable_bytes);
        let max_bytes = table_bytes.saturating_mul(MAX_MOVED_TABLES);
        self.moves_within(plan, max_bytes.max(sstable_bytes), options.room.bytes)
    }

    /// Chooses the victims that the inputs of `plan` reference, most garbage first, while the referenced bytes fit in
    /// `max_bytes`. The first such victim is taken even if it does not fit, unless the plan would then write more
    /// than `room_bytes`. Empty for a plan out of L0, a move or a drop.
    pub(crate) fn moves_within<T>(&self, plan: &Plan<T>, max_bytes: u64, room_bytes: u64) -> Moves {
        let mut moves = Moves::new();
        if plan.level == 0 || plan.kind != PlanKind::Merge {
            return moves;
        }
        let mut total_bytes = 0u64;
        for &blob in &self.files {
            let references = plan
                .files()
                .filter_map(|table| referenced_bytes(&table.meta, blob));
            let Some(bytes) = references.reduce(u64::saturating_add) else {
                continue;
            };
            total_bytes = total_bytes.saturating_add(bytes);
            let is_too_large = total_bytes.saturating_add(plan.output_bytes()) > room_bytes;
            if is_too_large || total_bytes > max_bytes && !moves.is_empty() {
                break;
            }
            moves.insert(blob, bytes);
        }
        moves
    }
}

impl<T, B> Picker<'_, T, B> {
    /// Plans a collection: an in-place rewrite of an SSTable that references the victim with the most garbage, or else
    /// the next victim. L0 files are left to the next L0 compaction.
    pub(super) fn plan_collection(
        &self,
        victims: &Victims,
        reserved_level: Option<usize>,
    ) -> Option<Plan<T>> {
        let score = victims.score?;
        let levels = (1..LEVELS).filter(|&level| reserved_level != Some(level));
        for &blob in &victims.files {
            for level in levels.clone().rev() {
                let table = self.version.files(level).iter().find(|table| {
                    !self.is_unavailable(table) && referenced_bytes(&table.meta, blob).is_some()
                });
                if let Some(table) = table {
                    return Some(self.in_place(level, table, Reason::BlobGarbage, score));
                }
            }
        }
        None
    }
}
