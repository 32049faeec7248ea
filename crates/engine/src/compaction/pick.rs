//! The compaction picker: chooses the next compaction. A pure function from a [`Version`] to a [`Plan`], without I/O.
//!
//! # The problem
//!
//! Each flush adds a sorted run that reads must search, and obsolete versions keep their space. Compaction removes both
//! by rewriting data. The picker trades *write amplification* against *space amplification* and the cost of reads.
//!
//! # The technique
//!
//! Leveled compaction with dynamic level sizes (RocksDB's blog post "Dynamic Level Size for Level-Based Compaction").
//! L0 holds flushed files and the outputs of intra-L0 compactions, which may overlap. L1 to L6 are sorted runs. The
//! size of the largest level, normally L6, sets the targets above it, each smaller by [`PickOptions::level_ratio`].
//! That bounds the fraction of data above L6 for any size of tree. L0 is compacted into the *base level*. To find it,
//! go up from L6 to the first level whose target is at most [`PickOptions::base_bytes`]. If a level between L0 and that
//! one still has files, the uppermost such level is the base level instead. The levels between L0 and the base level
//! are empty, so a small tree has only L0 and L6. The first trigger that yields a plan wins:
//!
//! 0. *Obsolete files* have no live entry and shadow no older data, or are fully covered by newer range tombstones.
//!    Once no snapshot needs them, they are dropped unread (see `obsolete`).
//! 1. *Size.* L0 is due at a score of 1, and L1 to L5 above 1. They are tried from the highest score down. L0 scores
//!    the higher of `bytes / base_bytes` and `files / l0_trigger`. A small file counts as little as half a file, but
//!    once that weighted count reaches `l0_trigger`, every file counts fully. L0 is also due if it points to a quarter
//!    of the bytes in *blob files*, which hold the large values, and those bytes are about four times what its
//!    compaction would rewrite: the values that L0 overwrites can be freed only after that compaction. L1 to L5 score
//!    `(bytes / target)^2`. Files under compaction do not count. From L0 the picker takes the oldest files and those
//!    that overlap them. From another level it takes the file with the least overlap in the next level relative to its
//!    size, preferring files with many tombstones. While a due L0 is blocked, no compaction for size starts from the
//!    base level, so that L0 does not starve.
//! 2. *Tombstones.* Only those that every snapshot sees count, and a range tombstone counts as 64. A file below L0 that
//!    is mostly tombstones, and has at least 64 (one on a full disk), goes to the next level, or is rewritten without
//!    them if nothing lies below it. L0 is compacted if the chosen files have at least 64 tombstones and the work pays
//!    in one of two ways. Either it rewrites at most `ENTRIES_PER_TOMBSTONE` (4) entries per tombstone, or range
//!    tombstones free at least half as many bytes as it reads.
//! 3. *Reads.* As in LevelDB's seek compaction, a run is merged away once the extra cost that reads have paid (see
//!    `read_debt`) reaches the cost of doing so. If that does not yet pay for compacting L0 downwards, a small L0 of
//!    overlapping files may be merged into one L0 file, which is cheaper.
//! 4. *Expiry.* A file, or L0 as a unit, is rewritten in place if half has expired, or expired entries slow down scans.
//! 5. *Hidden bytes.* Files that overwrite or delete much older data are compacted downwards (see `hidden`). This
//!    normally precedes blob garbage, so that values that are already overwritten are not relocated.
//! 6. *Blob garbage.* An SSTable below L0 that references a blob file with too much garbage is rewritten in place,
//!    which relocates a bounded amount of live values. If collection is far behind, it goes before triggers 2 to 5, and
//!    competes with trigger 1 by score (see `garbage`).
//! 7. *Old versions.* A file below L0 with many versions that were kept for a snapshot is rewritten in place, once
//!    every snapshot sees all its entries.
//! 8. *Form.* Tiny neighbours are merged, and files in L6 get the configured compression (see `rewrite`).
//!
//! A file that goes down and overlaps nothing in the output level is normally moved without a rewrite. But it is
//! rewritten if it enters an L6 that has its own compression, if it is mostly tombstones that can then be dropped, or
//! if it overlaps more than ten SSTable sizes of the level below the output. No plan reads a file that is known to be
//! damaged (see `damage`).
//!
//! A plan that does not fit on the disk is replaced by a smaller one. While space is tight, the plan that frees the
//! most comes right after trigger 1, and on a full disk before it (see `room`).
//!
//! # Example
//!
//! ```text
//! Defaults: level_ratio 10, base_bytes 256 MiB, l0_trigger 7.
//! level      size        target     score
//! L0         8 x 40 MiB  256 MiB    max(320 / 256, 8 / 7) = 1.25
//! L3 (base)  90 MiB      102 MiB    (90 / 102)^2 = 0.8            L1 and L2 are empty
//! L4         1.5 GiB     1 GiB      1.5^2 = 2.25                  compacted first
//! L5         9 GiB       10 GiB     0.9^2 = 0.81
//! L6         100 GiB                                              space amplification: about 111 / 100
//! Of two 64 MiB files in L4 that overlap 640 MiB and 256 MiB of L5, the second is picked: 320 MiB are rewritten.
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! * For every user key, each entry in a level is newer than every entry in a deeper level. Below L0, the files of a
//!   level do not overlap.
//! * Compactions run concurrently. The picker sees them only through the `being_compacted` marks on their inputs. Rules
//!   R1 to R7, stated and proved at `Picker`, keep plans from sharing an input or overlapping in their output level.
//! * Without new flushes, compaction ends: each plan moves entries down, reduces the file count or removes its own
//!   trigger.
//! * Marks and plans exist only in memory. After a crash, the picker starts again from the files in the manifest.

mod damage;
pub(crate) mod garbage;
mod hidden;
mod obsolete;
mod rewrite;
pub(crate) mod room;

use std::sync::Arc;

use self::garbage::Victims;
pub(crate) use self::obsolete::later;
pub(crate) use self::rewrite::is_tiny;
use self::room::Room;
use crate::base::key::{FileId, SeqNo};
use crate::base::options::LEVELS;
use crate::tree::version::{FileMeta, KeyRange, LevelFile, Version};

/// The deepest level.
const LAST: usize = LEVELS - 1;
/// Limit for adding optional inputs to a plan, in multiples of the target SSTable size.
const MAX_TABLES: u64 = 25;
/// Limit on a moved file's overlap with the grandparent level, in multiples of the target SSTable size. Above it the
/// file is rewritten and split, to bound the size of its next compaction.
const MAX_GRANDPARENT_TABLES: u64 = 10;
/// Fewer tombstones than this are not worth a compaction.
const MIN_TOMBSTONES: u64 = 64;
/// Number of point tombstones that one range tombstone counts as.
const RANGE_TOMBSTONE_WEIGHT: u64 = 64;
/// An L0 file counts as a full run once it has this fraction of the largest L0 file's size. Smaller files count
/// proportionally, but at least as `MIN_RUN_WEIGHT`.
const FULL_RUN_FRACTION: f64 = 0.75;
const MIN_RUN_WEIGHT: f64 = 0.5;
/// L0 is due because of its blob values once they are at least `1 / L0_BLOB_FACTOR` of the tree's blob bytes, and about
/// `L0_BLOB_FACTOR` times the SSTable bytes that the compaction rewrites. See `l0_blob_score`.
const L0_BLOB_FACTOR: u64 = 4;
/// Score of a tombstone compaction: lower than that of any level over its target size.
const TOMBSTONE_SCORE: f64 = 0.5;
/// Tombstones trigger an L0 compaction if it rewrites at most this many entries per tombstone.
const ENTRIES_PER_TOMBSTONE: u64 = 4;
/// Score of a read-triggered compaction.
const READ_SCORE: f64 = 0.375;
/// Fixed cost of a compaction (creating files, syncing the manifest), expressed in bytes.
const JOB_BYTES: u64 = 1 << 20;
/// Fewer deleted bytes than this are not worth a compaction.
const MIN_FREED_BYTES: u64 = 64 << 10;
/// Score of dropping obsolete files: very high, because the job is almost free.
const DROP_SCORE: f64 = 1000.0;
/// Score of rewriting a file with expired entries.
const EXPIRED_SCORE: f64 = 0.3;
/// Lowest score of blob garbage collection.
const BLOB_SCORE: f64 = 0.25;
/// Score of compacting files that hide much older data.
const HIDDEN_SCORE: f64 = 0.2;

/// When to re-examine a tree that currently needs no compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NextCheck {
    /// At this time, in Unix milliseconds.
    pub at_ms: Option<u64>,
    /// When the oldest snapshot reaches this sequence number.
    pub at_seqno: Option<SeqNo>,
}

/// How a compaction is carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PlanKind {
    /// Trivial move: the files change level without being read or written.
    Move,
    /// The files are merged into new files.
    Merge,
    /// The files are deleted without being read.
    Drop,
}

/// What triggered a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Reason {
    /// L0 has too many files or bytes.
    L0,
    /// A level exceeds its target size, or has files that are tiny or lack the configured compression.
    LevelSize,
    /// A file is mostly tombstones, or it deletes or overwrites much older data.
    Tombstones,
    /// Reads search too many sorted runs.
    Reads,
    /// Much of a file has expired.
    Expired,
    /// A blob file is mostly garbage.
    BlobGarbage,
    /// The user requested the compaction.
    Manual,
}

impl Reason {
    /// The name reported in events.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::L0 => "L0 is full",
            Self::LevelSize => "level size",
            Self::Tombstones => "tombstones",
            Self::Reads => "reads",
            Self::Expired => "expired",
            Self::BlobGarbage => "blob garbage",
            Self::Manual => "manual",
        }
    }
}

/// A compaction to run.
#[derive(Debug)]
pub(crate) struct Plan<T = ()> {
    /// The level of the uppermost inputs.
    pub level: usize,
    /// The level that receives the outputs.
    pub output_level: usize,
    /// Input files by level, upper level first. L0 files are ordered newest first, others by key.
    pub inputs: Vec<(usize, Vec<Arc<LevelFile<T>>>)>,
    /// The files of the level below the output that overlap the inputs, by key.
    pub grandparents: Vec<Arc<LevelFile<T>>>,
    /// Ascending keys before which the output must be cut.
    pub cuts: Vec<Vec<u8>>,
    /// Whether the files are merged, moved or dropped.
    pub kind: PlanKind,
    /// What triggered the compaction.
    pub reason: Reason,
    /// No level below the output has a file that overlaps the inputs.
    pub bottommost: bool,
    /// Urgency; above 1 if a level exceeds its target size.
    pub score: f64,
    /// Whether the read debt covers the cost of the plan, regardless of `reason`.
    pub spares_reads: bool,
}

impl<T> Plan<T> {
    /// All inputs.
    pub(crate) fn files(&self) -> impl Iterator<Item = &Arc<LevelFile<T>>> {
        self.inputs.iter().flat_map(|(_, files)| files)
    }

    /// All inputs, with their levels.
    pub(crate) fn files_with_levels(&self) -> impl Iterator<Item = (usize, &Arc<LevelFile<T>>)> {
        self.inputs
            .iter()
            .flat_map(|(level, files)| files.iter().map(|file| (*level, file)))
    }

    /// Estimated cost in bytes: the input size plus the fixed cost of a job.
    fn cost_bytes(&self) -> u64 {
        self.input_bytes().saturating_add(JOB_BYTES)
    }

    fn input_bytes(&self) -> u64 {
        let bytes = self.files().map(|file| file.meta.file_bytes);
        bytes.fold(0, u64::saturating_add)
    }

    /// Whether freeing `freed_bytes` is worth this plan: they are at least half of the input bytes, and at least
    /// `MIN_FREED_BYTES`. The fixed cost of a job is ignored, or a small tree would keep its deleted data for ever.
    fn frees_half(&self, freed_bytes: u64) -> bool {
        freed_bytes >= MIN_FREED_BYTES && freed_bytes.saturating_mul(2) >= self.input_bytes()
    }

    /// The read debt that remains after this plan has run.
    pub(crate) fn debt_after(&self, debt: u64) -> u64 {
        if self.output_level == self.level {
            // The output stays in its level, so reads still search one extra run.
            debt.saturating_sub(self.cost_bytes())
        } else {
            0
        }
    }
}

/// Settings and current conditions for the picker.
#[derive(Clone, Copy, Debug)]
pub struct PickOptions {
    /// Number of L0 runs that starts a compaction; small files count for less.
    pub l0_trigger: usize,
    /// Size ratio between levels, at least 2.
    pub level_ratio: u64,
    /// Largest target of the base level, and bytes of L0 that start a compaction.
    pub base_bytes: u64,
    /// Target size of an SSTable.
    pub sstable_bytes: u64,
    /// Share of a blob file that must be garbage before its live values are moved.
    pub blob_garbage_ratio: f64,
    /// The disk is full: compact tombstones in any level however few they are, since any of them may free space.
    pub reclaim: bool,
    /// The free disk space.
    pub room: Room,
    /// The tree's accumulated cost of reads that searched several runs, in bytes (see `read_debt`).
    pub read_debt: u64,
    /// A flush is writing another L0 file.
    pub flushing: bool,
    /// Entries that have expired by this time, in Unix milliseconds, may be dropped.
    pub now_ms: u64,
}

/// Returns the most urgent compaction of a tree that can start now, if any. The caller must keep the version and the
/// `being_compacted` marks from changing until it has marked the plan's inputs.
///
/// `oldest_snapshot` is the oldest sequence number that must stay readable. If `rewrites_last` is set, no file enters
/// the last level by a trivial move.
/// `is_quiet` says that the tree gets few writes. No plan reads the damaged files in `set_aside`, which is in ascending
/// order. `victims` are the blob files to collect.
pub(crate) fn pick_with<T, B>(
    version: &Version<T, B>,
    options: &PickOptions,
    oldest_snapshot: SeqNo,
    rewrites_last: bool,
    is_quiet: bool,
    set_aside: &[FileId],
    victims: &Victims,
) -> Option<Plan<T>> {
    let picker = Picker {
        rewrites_last,
        is_quiet,
        ..Picker::new(version, options, oldest_snapshot).avoiding(set_aside)
    };
    let plan = most_urgent(&picker, victims)?;
    (!picker.writes_into_gap(&plan)).then_some(plan)
}

fn most_urgent<T, B>(picker: &Picker<'_, T, B>, victims: &Victims) -> Option<Plan<T>> {
    if let Some(plan) = picker.plan_drop().or_else(|| picker.plan_damaged_l0()) {
        return Some(plan);
    }
    let fit = |plan: Option<Plan<T>>| picker.fit(picker.spare_shared_files(plan?)?);
    let collection_above = |score: f64, reserved_level| {
        victims.score.filter(|&own| own > score)?;
        fit(picker.plan_collection(victims, reserved_level))
    };
    let for_room = |reserved_level| {
        let is_tight = picker.options.room.is_tight;
        let collection = || collection_above(0.0, reserved_level).filter(|_| is_tight);
        // This plan frees more than the shared files that it rewrites.
        let plan = picker.plan_room(reserved_level);
        plan.and_then(|plan| picker.fit(plan)).or_else(collection)
    };
    if picker.options.reclaim
        && let Some(plan) = for_room(None)
    {
        return Some(plan);
    }
    // The base level, while a due L0 compaction waits for it. No other compaction may start from that level.
    let mut reserved_level = None;
    for (level, score) in picker.due() {
        if let Some(plan) = collection_above(score, reserved_level) {
            return Some(plan);
        }
        let plan = match level {
            0 if picker.waits_for_flush(score) => None,
            0 => picker.plan_l0(Reason::L0, score),
            _ if reserved_level == Some(level) => None,
            _ => picker.plan_level(level, Reason::LevelSize, score),
        };
        let is_blocked = plan.is_none();
        if let Some(mut plan) = fit(plan) {
            plan.spares_reads = level == 0 && picker.spares_reads(&plan);
            return Some(plan);
        }
        if level == 0 && is_blocked && (picker.set_aside.is_empty() || picker.is_any_marked()) {
            // L0 is blocked by compactions of the base level. Starting more of those would starve L0.
            reserved_level = Some(picker.base);
        }
    }
    for_room(reserved_level)
        .or_else(|| collection_above(TOMBSTONE_SCORE, reserved_level))
        .or_else(|| fit(picker.plan_tombstones(reserved_level)))
        .or_else(|| fit(picker.plan_reads(reserved_level)))
        .or_else(|| fit(picker.plan_expired(reserved_level)))
        .or_else(|| fit(picker.plan_hidden(reserved_level)))
        .or_else(|| fit(picker.plan_collection(victims, reserved_level)))
        .or_else(|| fit(picker.plan_old_versions(reserved_level)))
        .or_else(|| fit(picker.plan_tiny_files()))
        .or_else(|| fit(picker.plan_other_compression()))
}

/// Plans one step of a manual compaction from `start` (inclusive) to `end` (exclusive).
///
/// The plan compacts the files of `level` in that range downwards, straight to the last level if nothing lies below
/// them. In the last level it rewrites files that have tombstones or reference blob files that are being collected.
/// Returns `None` if the level needs no work. REQUIRES: no other compaction of the tree is running.
pub(crate) fn pick_range<T, B>(
    version: &Version<T, B>,
    options: &PickOptions,
    level: usize,
    start: Option<&[u8]>,
    end: Option<&[u8]>,
) -> Option<Plan<T>> {
    if level >= LEVELS {
        return None;
    }
    let picker = Picker::new(version, options, SeqNo::MAX);
    let range = KeyRange::of_user(start, end);
    let (upper, hull) = if level == 0 {
        let files = version.files(0);
        let chosen = files
            .iter()
            .map(|file| range.overlaps_file(&file.meta))
            .collect();
        let mut group = L0Batch::new(files, chosen)?;
        group.close();
        (group.files(), group.hull)
    } else {
        let mut upper = version.overlapping(level, &range);
        if level == LAST {
            // Take a contiguous range, from the first to the last file that benefits from a rewrite.
            let gains = |file: &Arc<LevelFile<T>>| {
                file.meta.tombstones() > 0 || picker.refers_to_garbage(&file.meta)
            };
            let first = upper.iter().position(gains)?;
            let last = upper.iter().rposition(gains)?;
            upper = upper[first..=last].to_vec();
        }
        let hull = hull_of(&upper)?;
        (upper, hull)
    };
    let output_level = if picker.nothing_below(level, &hull) {
        LAST
    } else if level == 0 {
        picker.base
    } else {
        level + 1
    };
    let lower = if output_level == level {
        Vec::new()
    } else {
        version.overlapping(output_level, &hull)
    };
    if upper
        .iter()
        .chain(&lower)
        .any(|file| file.is_being_compacted())
    {
        return None;
    }
    // Never use a trivial move into the last level: a manual compaction should remove expired and overwritten entries.
    let may_move = output_level < LAST && level > 0;
    Some(picker.plan(
        level,
        output_level,
        upper,
        lower,
        Reason::Manual,
        1.0,
        may_move,
    ))
}

/// Plans a rewrite of adjacent files of the last level. REQUIRES: no other compaction of the tree is running.
pub(crate) fn pick_rewrite<T, B>(
    version: &Version<T, B>,
    options: &PickOptions,
    files: Vec<Arc<LevelFile<T>>>,
) -> Option<Plan<T>> {
    if files.is_empty() {
        return None;
    }
    let picker = Picker::new(version, options, SeqNo::MAX);
    Some(picker.plan(LAST, LAST, files, Vec::new(), Reason::Manual, 1.0, false))
}

/// Estimates the bytes that compaction must read to bring every level within its target size.
pub(crate) fn debt_bytes<T, B>(version: &Version<T, B>, options: &PickOptions) -> u64 {
    let picker = Picker::new(version, options, SeqNo::ZERO);
    let level_bytes = |level: usize| version.levels()[level].bytes();
    let mut debt = 0u64;
    let mut incoming = 0u64;
    let runs = picker.runs(version.files(0).iter().map(|file| &file.meta));
    if level_bytes(0) >= picker.targets[0] || runs >= options.l0_trigger.max(1) as f64 {
        incoming = level_bytes(0);
        debt = incoming.saturating_add(level_bytes(picker.base));
    }
    for (level, target) in (picker.base..LAST).zip(&picker.targets[picker.base..]) {
        let bytes = level_bytes(level).saturating_add(incoming);
        incoming = bytes.saturating_sub(*target);
        if incoming > 0 {
            let share = incoming as f64 / bytes as f64;
            let overlapped = (level_bytes(level + 1) as f64 * share) as u64;
            debt = debt.saturating_add(incoming).saturating_add(overlapped);
        }
    }
    debt
}

fn hull_of<T>(files: &[Arc<LevelFile<T>>]) -> Option<KeyRange> {
    KeyRange::hull(files.iter().map(|file| &file.meta))
}

fn bytes_of<T>(files: &[Arc<LevelFile<T>>]) -> u64 {
    files
        .iter()
        .map(|file| file.meta.file_bytes)
        .fold(0, u64::saturating_add)
}

/// The size of a file plus the size of the blob values that it references.
fn bytes_with_blobs(meta: &FileMeta) -> u64 {
    let blobs = meta.blob_refs.iter().map(|blob| blob.bytes);
    blobs.fold(meta.file_bytes, u64::saturating_add)
}

/// Whether a file is mostly tombstones, and has at least `min` of them.
fn is_dense(meta: &FileMeta, min: u64) -> bool {
    let ranges = meta
        .range_tombstone_count
        .saturating_mul(RANGE_TOMBSTONE_WEIGHT);
    let tombstones = meta.tombstone_count.saturating_add(ranges);
    tombstones >= min && tombstones.saturating_mul(2) > meta.entry_count.saturating_add(ranges)
}

/// L0 files that are compacted together.
struct L0Batch<'a, T> {
    all: &'a [Arc<LevelFile<T>>],
    chosen: Vec<bool>,
    hull: KeyRange,
}

impl<T> Clone for L0Batch<'_, T> {
    fn clone(&self) -> Self {
        Self {
            all: self.all,
            chosen: self.chosen.clone(),
            hull: self.hull.clone(),
        }
    }
}

impl<'a, T> L0Batch<'a, T> {
    fn new(all: &'a [Arc<LevelFile<T>>], chosen: Vec<bool>) -> Option<Self> {
        let files = all.iter().zip(&chosen).filter(|(_, chosen)| **chosen);
        let hull = KeyRange::hull(files.map(|(file, _)| &file.meta))?;
        Some(Self { all, chosen, hull })
    }

    fn add(&mut self, at: usize) {
        self.chosen[at] = true;
        self.hull.extend(&self.all[at].meta);
    }

    /// Adds every file that is older than one of the group and overlaps its hull (R3).
    fn close(&mut self) {
        let newest = self
            .chosen
            .iter()
            .position(|&chosen| chosen)
            .unwrap_or(self.all.len());
        let mut grew = true;
        while std::mem::take(&mut grew) {
            for at in newest..self.all.len() {
                if !self.chosen[at] && self.hull.overlaps_file(&self.all[at].meta) {
                    self.add(at);
                    grew = true;
                }
            }
        }
    }

    fn files(&self) -> Vec<Arc<LevelFile<T>>> {
        let chosen = self
            .all
            .iter()
            .zip(&self.chosen)
            .filter(|(_, chosen)| **chosen);
        chosen.map(|(file, _)| Arc::clone(file)).collect()
    }
}

/// Plans compactions for one version of a tree. The sections below show why its plans end, and why they can run
/// concurrently.
///
/// # Termination
///
/// Without new flushes, the loop of picking and running ends. A plan for size, reads, tombstones or hidden bytes moves
/// entries to a deeper level or replaces several L0 files by one. An in-place rewrite happens in only these cases, and
/// each removes its own trigger:
///
/// * All entries are visible to the oldest snapshot and nothing lies below, so every tombstone in the file is dropped.
/// * The file references a blob file that is being collected. The output does not.
/// * Half of the file has expired, or scans have skipped its expired entries. The output omits those values.
/// * The file has old versions, and all its entries are visible to the oldest snapshot. The output has none.
/// * Many tiny files become one or two.
/// * The file overlaps more than fits on the disk. Each output overlaps less.
/// * The file has another compression. The output has the configured one.
///
/// # Concurrent compactions
///
/// The invariant: *for every user key, each entry in a level is newer than every entry in a deeper level*, and the
/// files of a level below L0 do not overlap. The picker sees running plans only through the `being_compacted` marks on
/// their inputs, and cannot see where they will write. The *hull* of a set of files is the smallest key range that
/// contains them all. These rules suffice:
///
/// * **R1.** No input is marked.
/// * **R2.** The hull of the L0 inputs does not overlap the hull of the marked L0 files.
/// * **R3.** If an L0 file is an input, so are all older L0 files that overlap the hull. All files of the output level
///   that overlap the inputs are inputs too.
/// * **R4.** The inputs leave no gap. The hull of the L0 inputs (or, for a deeper level, the file that the plan started
///   from) and the ranges of the other inputs form one interval, the *range of the plan*. All output lies inside it. A
///   plan that moves several L0 files counts as several plans executed at once.
/// * **R5.** A plan goes from L0 to a level with only empty levels in between, from a level to the next, or from a
///   level to itself.
/// * **R6.** An intra-L0 plan takes all of L0.
/// * **R7.** Only a merge of tiny files leaves gaps, and it starts only while no file is marked. No plan writes between
///   two adjacent marked files of a level. So the gaps stay empty, and count as parts of those files.
///
/// *Claim: the ranges of running plans with the same output level do not overlap.* Suppose `P` starts while `C` runs,
/// both write to level `q`, and a key is in both ranges. By R4 the key lies in a piece (a file, or an L0 hull) of each.
///
/// * Two files of one level do not overlap. Two L0 hulls do not overlap, by R2.
/// * If the piece of `C` is a file of `q`, the piece of `P` above it makes that file an input of `P` (R3), which R1
///   forbids.
/// * Suppose the piece of `P` is a file of `q` under an upper piece of `C`. If the file existed when `C` began, it is
///   an input of `C` (R3), which R1 forbids. Otherwise the plan that wrote it ran concurrently with `C` and had the
///   same output level, so by induction it did not overlap `C`.
/// * If `P` comes from L0 and `C` from `q - 1`, that level has files, so `P` cannot write to `q` (R5).
/// * If `C` comes from L0 and `P` from `q - 1`, that level was empty when `C` began (R5). Its files came from L0 later,
///   were disjoint from the hull of `C` by R2, and stay disjoint when merged by R4.
///
/// *Claim: newer entries stay above older ones.* `P` could move an entry below an older entry of the same key only if
/// the older one is being compacted out of L0 (forbidden by R2), or is in a file that `P` skips: in L0 (R3), in the
/// output level (R3) or in between (R5). If the older entry is being compacted from `P`'s output level downwards, its
/// file is still in that level and would be an input of `P`. Finally, if a plan finds nothing below its range, no older
/// data can arrive there later: any such data would already be visible, in an overlapping file or in L0 (R2).
///
/// *An intra-L0 plan* takes all of L0, so no file older than its single output remains there. Files flushed meanwhile
/// are newer. Nothing that overlaps its hull leaves L0 before the plan ends (R2), so no data arrives below it, and it
/// may drop tombstones that cover nothing in the deeper levels.
struct Picker<'a, T, B> {
    version: &'a Version<T, B>,
    options: &'a PickOptions,
    oldest_snapshot: SeqNo,
    /// The level that L0 is compacted into.
    base: usize,
    /// Target size of each level, in bytes.
    targets: [u64; LEVELS],
    /// Blob files with too much garbage, ascending.
    garbage: Vec<FileId>,
    /// Files must be rewritten, not moved, to enter the last level, because that level has its own compression.
    rewrites_last: bool,
    /// The tree gets few writes.
    is_quiet: bool,
    /// The files that cannot be read, ascending.
    set_aside: &'a [FileId],
}

impl<'a, T, B> Picker<'a, T, B> {
    fn new(version: &'a Version<T, B>, options: &'a PickOptions, oldest_snapshot: SeqNo) -> Self {
        let ratio = options.level_ratio.max(2);
        let base_bytes = options.base_bytes.max(1);
        // The last level is normally the largest, except while the tree grows or regains its shape.
        let largest = version.levels()[1..]
            .iter()
            .map(|level| level.bytes())
            .max()
            .unwrap_or(0);

        let mut targets = [u64::MAX; LEVELS];
        targets[0] = base_bytes;
        let mut target = largest;
        for level in (1..LAST).rev() {
            target /= ratio;
            targets[level] = target.max(base_bytes / ratio).max(1);
        }
        let mut base = LAST;
        let mut target = largest;
        while base > 1 && target > base_bytes {
            base -= 1;
            target /= ratio;
        }
        let occupied = (1..LEVELS).find(|&level| !version.levels()[level].is_empty());
        let exceeds_ratio = |garbage: f64| garbage > options.blob_garbage_ratio;
        let garbage = version
            .blobs()
            .iter()
            .filter(|blob| exceeds_ratio(blob.garbage_ratio()));
        let garbage = garbage.map(|blob| blob.file.meta.id).collect();
        let base = base.min(occupied.unwrap_or(LAST));
        Self {
            version,
            options,
            oldest_snapshot,
            base,
            targets,
            garbage,
            rewrites_last: false,
            is_quiet: true,
            set_aside: &[],
        }
    }

    /// Whether a compaction of the tree is running.
    fn is_any_marked(&self) -> bool {
        let mut files = self.version.all_files();
        files.any(|(_, file)| file.is_being_compacted())
    }

    /// The weighted number of runs in these L0 files.
    ///
    /// Files far smaller than the largest (from a manual flush, or a flush to free the WAL) count for less, because
    /// every L0 compaction rewrites the base level however small its input. If small files slow reads down,
    /// `plan_reads` merges them.
    fn runs<'f>(&self, files: impl Iterator<Item = &'f FileMeta>) -> f64 {
        let all = self.version.files(0).iter();
        let bytes = |meta: &FileMeta| bytes_with_blobs(meta) as f64;
        let largest = all.map(|file| bytes(&file.meta)).fold(0.0, f64::max);
        let weights = files.map(|meta| bytes(meta) / (largest * FULL_RUN_FRACTION));
        weights
            .map(|weight| weight.clamp(MIN_RUN_WEIGHT, 1.0))
            .sum()
    }

    /// The levels that exceed their target, with their scores, highest score first.
    fn due(&self) -> Vec<(usize, f64)> {
        let mut due = Vec::new();
        for level in 0..LAST {
            let idle = self
                .version
                .files(level)
                .iter()
                .filter(|file| !file.is_being_compacted());
            let reclaim = level == 0
                && self.options.reclaim
                && idle.clone().any(|file| file.meta.tombstones() > 0);
            let bytes = idle.clone().map(|file| file.meta.file_bytes);
            let bytes = bytes.fold(0, u64::saturating_add);
            let mut score = bytes as f64 / self.targets[level] as f64;
            if level == 0 {
                let trigger = self.options.l0_trigger.max(1) as f64;
                let runs = self.runs(idle.clone().map(|file| &file.meta));
                // Once L0 is due, score it by the unweighted file count: readers must search every file.
                let urgent = if runs >= trigger {
                    idle.count() as f64
                } else {
                    runs
                };
                score = score.max(urgent / trigger).max(self.l0_blob_score());
            } else {
                // Under heavy writes the highest score is served first, so all levels drift up to the score of L0,
                // which reaches 5 before writers are slowed. With the square, a score of 5 means about 2.2 times the
                // level's target, not 5 times.
                score *= score;
            }
            if reclaim {
                score = score.max(1.0);
            }
            if score > 1.0 || (level == 0 && score >= 1.0) {
                due.push((level, score));
            }
        }
        due.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        due
    }

    /// Returns 1 if L0 should be compacted because it references many blob bytes, and otherwise 0.
    ///
    /// The blob values that L0 overwrites count as live until L0 is compacted, so they cannot be collected. In a small
    /// tree, as with many namespaces, a full L0 could keep more obsolete bytes alive than the tree has live ones.
    /// Compacting L0 is cheap then, because it rewrites only the pointers to the values.
    fn l0_blob_score(&self) -> f64 {
        let idle = self.version.files(0).iter();
        let idle = idle.filter(|file| !file.is_being_compacted());
        let references = idle.flat_map(|file| &file.meta.blob_refs);
        let blob_bytes = references
            .map(|blob| blob.bytes)
            .fold(0, u64::saturating_add);
        let levels = self.version.levels();
        let rewritten_bytes = levels[0].bytes().saturating_add(levels[self.base].bytes());
        let cost_bytes = rewritten_bytes.saturating_mul(L0_BLOB_FACTOR);
        let is_cheap = blob_bytes >= cost_bytes.saturating_add(JOB_BYTES);
        if is_cheap && blob_bytes.saturating_mul(L0_BLOB_FACTOR) >= self.version.blob_bytes() {
            1.0
        } else {
            0.0
        }
    }

    /// Whether a due L0 compaction should wait for the running flush, so that one rewrite of the base level also
    /// absorbs the new file. It waits for one file only, so continuous flushes cannot starve it.
    fn waits_for_flush(&self, score: f64) -> bool {
        let one_more = 1.0 + 1.0 / self.options.l0_trigger.max(1) as f64;
        self.options.flushing && !self.options.reclaim && score < one_more
    }

    /// Plans a compaction of the oldest L0 files, and the files that overlap them, into the base level.
    fn plan_l0(&self, reason: Reason, score: f64) -> Option<Plan<T>> {
        let files = self.version.files(0);
        let marked = files.iter().filter(|file| file.is_being_compacted());
        let busy = KeyRange::hull(marked.map(|file| &file.meta));
        let is_free = |range: &KeyRange| busy.as_ref().is_none_or(|busy| !busy.overlaps(range));
        for seed in (0..files.len()).rev() {
            let Some(group) = self.group(seed, &is_free) else {
                continue;
            };
            let lower = self.version.overlapping(self.base, &group.hull);
            if lower.iter().any(|file| self.is_unavailable(file)) {
                continue;
            }
            let mut upper = group.files();
            let movable = |file: &Arc<LevelFile<T>>| self.is_movable(&file.meta, self.base);
            let may_move = upper.len() == 1 && upper.iter().all(movable);
            if may_move {
                // Move other movable files in the same manifest edit.
                for at in (0..seed).rev() {
                    let range = KeyRange::of_file(&files[at].meta);
                    let mut older = files[at + 1..].iter();
                    if is_free(&range)
                        && !older.any(|file| range.overlaps_file(&file.meta))
                        && movable(&files[at])
                    {
                        upper.insert(0, Arc::clone(&files[at]));
                    }
                }
            }
            return Some(self.plan(0, self.base, upper, lower, reason, score, may_move));
        }
        None
    }

    /// Groups the L0 file at `seed` with the older files that R3 requires, then adds newer overlapping files up to the
    /// size limit. Returns `None` if the required files conflict with a running compaction.
    fn group(&self, seed: usize, is_free: &impl Fn(&KeyRange) -> bool) -> Option<L0Batch<'a, T>> {
        let files = self.version.files(0);
        let mut group = L0Batch::new(files, (0..files.len()).map(|at| at == seed).collect())?;
        group.close();
        let is_available = |group: &L0Batch<'a, T>| {
            let mut members = files.iter().zip(&group.chosen);
            is_free(&group.hull)
                && !members.any(|(file, chosen)| *chosen && self.is_set_aside(file))
        };
        if !is_available(&group) {
            return None;
        }
        let limit = self.options.sstable_bytes.saturating_mul(MAX_TABLES);
        for at in (0..seed).rev() {
            if group.chosen[at] || !group.hull.overlaps_file(&files[at].meta) {
                continue;
            }
            let mut larger = group.clone();
            larger.add(at);
            larger.close();
            if !is_available(&larger) || bytes_of(&larger.files()) > limit {
                break;
            }
            group = larger;
        }
        Some(group)
    }

    /// Plans a compaction of the file in `level` with the lowest ratio of overlap to benefit.
    fn plan_level(&self, level: usize, reason: Reason, score: f64) -> Option<Plan<T>> {
        let next = self.version.files(level + 1);
        let mut first = 0;
        let mut best: Option<(f64, &Arc<LevelFile<T>>)> = None;
        for file in self.version.files(level) {
            let meta = &file.meta;
            while next
                .get(first)
                .is_some_and(|lower| lower.meta.ends_before(&meta.smallest))
            {
                first += 1;
            }
            let lower = next[first..].iter();
            let mut lower = lower.take_while(|lower| !meta.ends_before(&lower.meta.smallest));
            let overlap = lower.try_fold(0u64, |sum, lower| {
                (!self.is_unavailable(lower)).then(|| sum.saturating_add(lower.meta.file_bytes))
            });
            let Some(overlap) = overlap.filter(|_| !self.is_unavailable(file)) else {
                continue;
            };
            let tombstones = meta.tombstones() as f64 / meta.entry_count.max(1) as f64;
            let gain = meta.file_bytes.max(1) as f64 * (1.0 + 3.0 * tombstones.min(1.0));
            let cost = overlap as f64 / gain;
            if best.is_none_or(|(least, _)| cost < least) {
                best = Some((cost, file));
            }
        }
        self.plan_file(level, best?.1, reason, score)
    }

    /// Plans a compaction of `file` with the files that it overlaps in the next level, unless one of them is being
    /// compacted. Adds more files of `level` if that pulls in no further files of the next level.
    fn plan_file(
        &self,
        level: usize,
        file: &Arc<LevelFile<T>>,
        reason: Reason,
        score: f64,
    ) -> Option<Plan<T>> {
        let is_marked = |files: &[Arc<LevelFile<T>>]| files.iter().any(|f| self.is_unavailable(f));
        let mut upper = vec![Arc::clone(file)];
        let lower = self
            .version
            .overlapping(level + 1, &KeyRange::of_file(&file.meta));
        if is_marked(&upper) || is_marked(&lower) {
            return None;
        }
        if let Some(mut hull) = hull_of(&lower) {
            hull.extend(&file.meta);
            let more = self.version.overlapping(level, &hull);
            let limit = self.options.sstable_bytes.saturating_mul(MAX_TABLES);
            if more.len() > 1
                && !is_marked(&more)
                && bytes_of(&more).saturating_add(bytes_of(&lower)) <= limit
                && let Some(hull) = hull_of(&more)
                && self.version.overlapping(level + 1, &hull).len() == lower.len()
            {
                upper = more;
            }
        }
        Some(self.plan(level, level + 1, upper, lower, reason, score, true))
    }

    /// Plans a compaction of a file that is mostly tombstones. Every snapshot must see them, or they could not be
    /// dropped.
    fn plan_tombstones(&self, reserved_level: Option<usize>) -> Option<Plan<T>> {
        if reserved_level.is_none()
            && let Some(plan) = self.plan_l0_tombstones()
        {
            return Some(plan);
        }
        for level in (1..LEVELS).filter(|&level| reserved_level != Some(level)) {
            for file in self.version.files(level) {
                if self.is_unavailable(file) || !self.has_droppable_tombstones(&file.meta) {
                    continue;
                }
                let (reason, score) = (Reason::Tombstones, TOMBSTONE_SCORE);
                if self.nothing_below(level, &KeyRange::of_file(&file.meta)) {
                    return Some(self.in_place(level, file, reason, score));
                }
                if let Some(plan) = self.plan_file(level, file, reason, score) {
                    return Some(plan);
                }
            }
        }
        None
    }

    /// Plans an L0 compaction if it rewrites few entries per tombstone.
    fn plan_l0_tombstones(&self) -> Option<Plan<T>> {
        let weigh = |meta: &FileMeta| {
            let ranges = meta.range_tombstone_count;
            let ranges = ranges.saturating_mul(RANGE_TOMBSTONE_WEIGHT);
            meta.tombstone_count.saturating_add(ranges)
        };
        let is_visible_to_all =
            |file: &&Arc<LevelFile<T>>| file.meta.max_seqno <= self.oldest_snapshot;
        let tombstones = |files: &[Arc<LevelFile<T>>]| {
            let visible = files.iter().filter(is_visible_to_all);
            visible.map(|f| weigh(&f.meta)).fold(0, u64::saturating_add)
        };
        if tombstones(self.version.files(0)) < MIN_TOMBSTONES {
            return None;
        }
        let plan = self.plan_l0(Reason::Tombstones, TOMBSTONE_SCORE)?;
        let (_, upper) = plan.inputs.first()?;
        let entries = plan.files().map(|file| file.meta.entry_count);
        let entries = entries.fold(0, u64::saturating_add);
        let tombstones = tombstones(upper);
        let enough = tombstones >= MIN_TOMBSTONES
            && tombstones.saturating_mul(ENTRIES_PER_TOMBSTONE) >= entries;
        // A single range tombstone may free a lot of space.
        let covered = upper
            .iter()
            .filter(is_visible_to_all)
            .map(|file| file.covered_bytes());
        let covered = covered.fold(0, u64::saturating_add);
        (enough || plan.frees_half(covered)).then_some(plan)
    }

    /// Plans a compaction of L0, or else of part of the uppermost level, if the read debt covers its cost.
    fn plan_reads(&self, reserved_level: Option<usize>) -> Option<Plan<T>> {
        if self.options.read_debt == 0 || reserved_level.is_some() {
            return None;
        }
        let mut occupied = (0..LEVELS).filter(|&level| !self.version.levels()[level].is_empty());
        let level = occupied.next()?;
        if occupied.next().is_none() && (level > 0 || self.version.files(0).len() == 1) {
            return None;
        }
        let plan = match level {
            0 => self.plan_l0(Reason::Reads, READ_SCORE),
            _ => self.plan_level(level, Reason::Reads, READ_SCORE),
        };
        let worthwhile = |plan: &Plan<T>| self.spares_reads(plan);
        let mut plan = plan
            .filter(worthwhile)
            .or_else(|| self.plan_intra_l0().filter(worthwhile))?;
        plan.spares_reads = true;
        Some(plan)
    }

    /// Plans an intra-L0 compaction of all L0 files into one. This helps reads almost as much as compacting into the
    /// base level, and is far cheaper when L0 is comparatively small.
    ///
    /// Skipped if some file overlaps no other, because it could no longer move down on its own. Also skipped if L0 is
    /// large: it should go down soon, which also lets the blob values that it overwrites be collected.
    fn plan_intra_l0(&self) -> Option<Plan<T>> {
        let files = self.version.files(0);
        let overlaps = |file: &Arc<LevelFile<T>>| {
            let mut others = files.iter().filter(|other| !Arc::ptr_eq(other, file));
            others.any(|other| other.meta.overlaps(&file.meta))
        };
        let bytes = files.iter().map(|file| bytes_with_blobs(&file.meta));
        if bytes.fold(0, u64::saturating_add) > self.options.base_bytes / 2
            || !files.iter().all(overlaps)
            || files.iter().any(|file| self.is_unavailable(file))
        {
            return None;
        }
        let (reason, score) = (Reason::Reads, READ_SCORE);
        Some(self.plan(0, 0, files.to_vec(), Vec::new(), reason, score, false))
    }

    /// Whether the read debt covers the cost of a plan that starts in the uppermost level.
    fn spares_reads(&self, plan: &Plan<T>) -> bool {
        let debt = self.options.read_debt;
        let remaining_debt = if plan.output_level == plan.level {
            // Reads must still search the output run, so one file's share of the debt remains.
            debt / plan.files().count().max(1) as u64
        } else {
            0
        };
        debt - remaining_debt >= plan.cost_bytes()
    }

    fn in_place(
        &self,
        level: usize,
        file: &Arc<LevelFile<T>>,
        reason: Reason,
        score: f64,
    ) -> Plan<T> {
        self.plan(
            level,
            level,
            vec![Arc::clone(file)],
            Vec::new(),
            reason,
            score,
            false,
        )
    }

    fn has_droppable_tombstones(&self, meta: &FileMeta) -> bool {
        let min = if self.options.reclaim {
            1
        } else {
            MIN_TOMBSTONES
        };
        meta.max_seqno <= self.oldest_snapshot && is_dense(meta, min)
    }

    fn refers_to_garbage(&self, meta: &FileMeta) -> bool {
        !self.garbage.is_empty()
            && meta
                .blob_refs
                .iter()
                .any(|r| self.garbage.binary_search(&r.file).is_ok())
    }

    fn nothing_below(&self, level: usize, range: &KeyRange) -> bool {
        let mut deeper = self.version.levels()[level + 1..].iter();
        deeper.all(|level| level.overlapping(range).is_empty())
    }

    /// Whether a file can move to `output_level` without being rewritten.
    fn is_movable(&self, meta: &FileMeta, output_level: usize) -> bool {
        if self.rewrites_last && output_level == LAST {
            return false;
        }
        let range = KeyRange::of_file(meta);
        if !self.version.levels()[output_level]
            .overlapping(&range)
            .is_empty()
            || (self.has_droppable_tombstones(meta) && self.nothing_below(output_level, &range))
        {
            return false;
        }
        let limit = self
            .options
            .sstable_bytes
            .saturating_mul(MAX_GRANDPARENT_TABLES);
        bytes_of(&self.grandparents(output_level, &range)) <= limit
    }

    fn grandparents(&self, output_level: usize, range: &KeyRange) -> Vec<Arc<LevelFile<T>>> {
        match output_level {
            // L0 outputs are never split, because each L0 file is a separate run.
            0 | LAST => Vec::new(),
            _ => self.version.overlapping(output_level + 1, range),
        }
    }

    #[allow(
        clippy::too_many_arguments,
        reason = "one short constructor call per variant"
    )]
    fn plan(
        &self,
        level: usize,
        output_level: usize,
        upper: Vec<Arc<LevelFile<T>>>,
        lower: Vec<Arc<LevelFile<T>>>,
        reason: Reason,
        score: f64,
        may_move: bool,
    ) -> Plan<T> {
        let movable = |file: &Arc<LevelFile<T>>| self.is_movable(&file.meta, output_level);
        let moves = may_move && lower.is_empty() && upper.iter().all(movable);
        let files = upper.iter().chain(&lower).map(|file| &file.meta);
        let hull = KeyRange::hull(files).unwrap_or_else(KeyRange::all);
        let mut inputs = vec![(level, upper)];
        if !lower.is_empty() {
            inputs.push((output_level, lower));
        }
        Plan {
            level,
            output_level,
            inputs,
            grandparents: self.grandparents(output_level, &hull),
            cuts: Vec::new(),
            kind: if moves {
                PlanKind::Move
            } else {
                PlanKind::Merge
            },
            reason,
            bottommost: self.nothing_below(output_level, &hull),
            score,
            spares_reads: false,
        }
    }
}

#[cfg(test)]
mod tests;
