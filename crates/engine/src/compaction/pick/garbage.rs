//! Decides which values are moved out of blob files, and how many, so that those files can be deleted.
//!
//! A *collection* rewrites one SSTable in place, and moves its values out of the blob files with the most garbage. That
//! raises their garbage, so the next collections take the other SSTables that refer to the same files.
//!
//! The work is bounded by taking few blob files, not few keys. A flushed blob file spans all keys, so narrow SSTables
//! would each refer to a sliver of every file: reads would be short, and the references would grow with the square of
//! the store.
//!
//! Files that were written together fill with garbage together. So a busy tree does not collect whatever has passed a
//! limit. Each flush adds to its *collection debt*, the more the higher the garbage of the whole tree is ([`effort`]),
//! and collections pay the debt with the bytes that they write.
//!
//! # Invariants
//!
//! * A background compaction moves at most [`MAX_MOVED_TABLES`] times the target size of an SSTable, or the values of
//!   one blob file. A compaction out of L0 moves nothing.
//! * A collection removes all references of its SSTable to at least one blob file, and its own blob files have no
//!   garbage. So collections end.
//! * No collection goes ahead of an L0 that has [`MAX_SCORE`] times its trigger.
//! * The debt exists only in memory. Without it, a tree is collected if it is quiet or over the limit as a whole.

use std::collections::{BTreeMap, BTreeSet};

use super::{BLOB_SCORE, PickOptions, Picker, Plan, PlanKind, Reason};
use crate::base::key::FileId;
use crate::base::options::LEVELS;
use crate::tree::version::{BlobState, FileMeta, Version};

/// A compaction moves this many bytes for each byte of its SSTables, counting those as one full SSTable at most.
pub(crate) const MAX_MOVED_TABLES: u64 = 4;
/// About `1 / ROUND_DIVISOR` of the blob bytes are collected at a time. A moved value takes its space twice until the
/// last SSTable has let go of the old file.
const ROUND_DIVISOR: u64 = 8;
/// The garbage of a whole tree, as a share of `blob_garbage_ratio`, from which files are collected early.
const EARLY_GARBAGE: f64 = 0.3;
/// The share at which the effort is what files at `blob_garbage_ratio` need. Random overwrites settle near it.
const USUAL_GARBAGE: f64 = 0.55;
/// Bounds of the effort, as multiples of the usual one.
const MIN_EFFORT: f64 = 0.25;
const MAX_EFFORT: f64 = 2.5;
/// Bound of the usual effort, for a very low `blob_garbage_ratio`.
const MAX_USUAL_EFFORT: f64 = 4.0;
/// The score of a collection approaches this as the debt approaches [`PickOptions::base_bytes`].
const MAX_SCORE: f64 = 2.0;

/// The blob files that a compaction moves values out of, with the bytes of its references to each.
pub(crate) type Moves = BTreeMap<FileId, u64>;

fn garbage_bytes<T, B>(version: &Version<T, B>) -> f64 {
    let blobs = version.blobs().iter();
    blobs.map(|blob| blob.garbage_bytes() as f64).sum()
}

/// The share of blob garbage in all files of a tree. A few large values among many small ones are not worth a hurry.
fn garbage_share<T, B>(version: &Version<T, B>) -> f64 {
    let bytes = version.blob_bytes().saturating_add(version.table_bytes());
    garbage_bytes(version) / bytes.max(1) as f64
}

/// The share of garbage above which a file is collected to pay debt.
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

/// The most debt that collections could pay now.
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
    /// The one with the largest share of garbage is first.
    files: Vec<FileId>,
    /// The score of a collection. `None` if values move only with compactions that run anyway.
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
        if is_quiet || options.reclaim {
            score = Some(BLOB_SCORE);
        } else if debt_bytes > 0 {
            ratio = ratio_in_debt(version, ratio);
            let urgency = debt_bytes as f64 / options.base_bytes.max(1) as f64;
            score = Some((MAX_SCORE * urgency).clamp(BLOB_SCORE, MAX_SCORE.next_down()));
        } else if garbage_bytes(version) > ratio * version.blob_bytes() as f64 {
            score = Some(BLOB_SCORE);
        }
        let blobs = worst_first(version, ratio);
        if blobs.is_empty() {
            return Self::default();
        }
        // Collections cannot free a file that L0 or a damaged SSTable refers to.
        let mut stuck: BTreeSet<FileId> = set_aside.iter().copied().collect();
        for (level, table) in version.all_files() {
            if level == 0 || set_aside.binary_search(&table.meta.id).is_ok() {
                stuck.extend(table.meta.blob_refs.iter().map(|blob| blob.file));
            }
        }
        // Freeing the files may take a rewrite of every SSTable, so they have to be worth that.
        let mut room_bytes = (version.blob_bytes() / ROUND_DIVISOR)
            .max(version.table_bytes())
            .max(options.sstable_bytes.saturating_mul(MAX_MOVED_TABLES));
        let mut files = Vec::new();
        for meta in blobs.iter().map(|blob| &blob.file.meta) {
            if room_bytes > 0 && !stuck.contains(&meta.id) {
                files.push(meta.id);
                room_bytes = room_bytes.saturating_sub(meta.file_bytes);
            }
        }
        Self { files, score }
    }

    /// What a background compaction moves.
    pub(crate) fn moves<T>(&self, plan: &Plan<T>, sstable_bytes: u64) -> Moves {
        let tables = plan.files().map(|file| file.meta.file_bytes);
        let table_bytes = tables.fold(0, u64::saturating_add).min(sstable_bytes);
        let max_bytes = table_bytes.saturating_mul(MAX_MOVED_TABLES);
        self.moves_within(plan, max_bytes.max(sstable_bytes))
    }

    /// The worst files that `plan` refers to, as far as its values in them fit `max_bytes`, but at least one.
    pub(crate) fn moves_within<T>(&self, plan: &Plan<T>, max_bytes: u64) -> Moves {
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
            if total_bytes > max_bytes && !moves.is_empty() {
                break;
            }
            moves.insert(blob, bytes);
        }
        moves
    }
}

impl<T, B> Picker<'_, T, B> {
    /// Plans a collection of an SSTable that refers to the worst blob file. L0 files wait for an L0 compaction.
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
