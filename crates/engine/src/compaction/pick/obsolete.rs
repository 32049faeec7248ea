//! Picks files whose entries are mostly or entirely dead: expired, deleted, or tombstones themselves.
//!
//! A file without live entries only shadows older data. If no older data lies under it, it is dropped unread, and no
//! reader at any snapshot sees a difference. Older data is in a deeper level or in an older L0 file. The inputs of a
//! running compaction stay in the version until it ends, so the check sees them too. The file stays while a snapshot is
//! older than one of its entries, because it is the evidence of those writes (see `read::unchanged`).
//!
//! A file that is entirely covered by newer range tombstones is also dropped unread, once every snapshot sees the
//! tombstones. The tombstones stay until a compaction finds nothing under them.
//!
//! A file of which half has expired is rewritten in place. Expired entries are dropped or become tombstones, so the
//! output is not due again until half of the remainder has expired. A file whose expired entries slow down scans is
//! rewritten earlier (see `read::skip_deleted`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{DROP_SCORE, EXPIRED_SCORE, NextCheck, Picker, Plan, PlanKind, Reason};
use crate::base::key::{FileId, SeqNo};
use crate::base::options::LEVELS;
use crate::table::range_del::RangeTombstones;
use crate::tree::version::{FileMeta, KeyRange, LevelFile, Version};

/// A file is rewritten once `1 / EXPIRED_DIVISOR` of its bytes have expired.
const EXPIRED_DIVISOR: u64 = 2;

fn is_half_expired<'f, T: 'f>(
    files: impl Iterator<Item = &'f Arc<LevelFile<T>>>,
    now_ms: u64,
) -> bool {
    let sum = |(expired, all): (u64, u64), file: &Arc<LevelFile<T>>| {
        let expired_bytes = file.expired_bytes(now_ms);
        let bytes = file.meta.value_bytes();
        (
            expired.saturating_add(expired_bytes),
            all.saturating_add(bytes),
        )
    };
    let (expired, all) = files.fold((0, 0), sum);
    expired > 0 && expired.saturating_mul(EXPIRED_DIVISOR) >= all
}

/// Whether scans have spent as much on skipping the file's expired entries as a rewrite would cost, and a rewrite at
/// `now_ms` would remove some of them.
fn slows_scans<T>(file: &LevelFile<T>, now_ms: u64) -> bool {
    file.slows_scans.load(Ordering::Relaxed) && file.expired_bytes(now_ms) > 0
}

fn is_due<T>(file: &Arc<LevelFile<T>>, now_ms: u64) -> bool {
    slows_scans(file, now_ms) || is_half_expired(std::iter::once(file), now_ms)
}

/// Computes when to re-examine a tree that needs no compaction now: the first time after `now_ms` at which half or all
/// of a file has expired, and the first sequence number at which snapshots stop retaining a file's tombstones.
pub(crate) fn later<T, B>(
    version: &Version<T, B>,
    now_ms: u64,
    oldest_snapshot: SeqNo,
) -> NextCheck {
    let files = || version.all_files().map(|(_, file)| file);
    let next_of = |file: &Arc<LevelFile<T>>| {
        let expiry = file.expiry()?;
        let later = expiry.steps.iter().map(|step| step.0);
        let mut later = later.filter(|&at| at > now_ms);
        later.find(|&at| at == expiry.last_ms() || is_due(file, at))
    };
    let is_pinned = |file: &&Arc<LevelFile<T>>| {
        let frees = file.meta.tombstones() > 0
            || file.hidden_bytes().is_some_and(|bytes| bytes.total > 0)
            || file.old_version_bytes().is_some_and(|bytes| bytes > 0)
            || file.is_gone_at(now_ms);
        frees && file.meta.max_seqno > oldest_snapshot
    };
    NextCheck {
        at_ms: files().filter_map(next_of).min(),
        at_seqno: files()
            .filter(is_pinned)
            .map(|file| file.meta.max_seqno)
            .min(),
    }
}

/// Whether the range tombstones visible at `snapshot` delete every key of a file.
fn covers(set: &RangeTombstones, meta: &FileMeta, snapshot: SeqNo) -> bool {
    let from = set.first_ending_after(&meta.smallest);
    let mut reached = &meta.smallest[..];
    for fragment in &set.fragments()[from..] {
        let is_newer = fragment.newest_at(snapshot) > Some(meta.max_seqno);
        if fragment.start[..] > *reached || !is_newer {
            return false;
        }
        if meta.ends_before(&fragment.end) {
            return true;
        }
        reached = &fragment.end;
    }
    false
}

impl<T, B> Picker<'_, T, B> {
    /// The files whose keys are all deleted by newer range tombstones.
    fn covered(&self) -> BTreeSet<FileId> {
        let mut covered = BTreeSet::new();
        for level in 0..LEVELS {
            let files = self.version.files(level);
            for (at, file) in files.iter().enumerate() {
                let Some(set) = file.range_tombstones() else {
                    continue;
                };
                let range = KeyRange::of_file(&file.meta);
                let older = match level {
                    0 => &files[at + 1..],
                    _ => &[],
                };
                let deeper = self.version.levels()[level + 1..].iter();
                let deeper = deeper.flat_map(|level| &level.files()[level.overlapping(&range)]);
                let hidden = older.iter().chain(deeper);
                let hidden = hidden.filter(|f| covers(set, &f.meta, self.oldest_snapshot));
                covered.extend(hidden.map(|file| file.meta.id));
            }
        }
        covered
    }

    /// Plans the removal of all files that can be dropped unread.
    pub(super) fn plan_drop(&self) -> Option<Plan<T>> {
        let covered = self.covered();
        let mut removed = BTreeSet::new();
        let mut inputs = Vec::new();
        // Go from oldest to newest, so that a file can be dropped together with the files it shadows.
        for level in (0..LEVELS).rev() {
            let files = self.version.files(level);
            let mut level_files = Vec::new();
            for (at, file) in files.iter().enumerate().rev() {
                let is_covered = covered.contains(&file.meta.id);
                let is_gone = file.is_gone_at(self.options.now_ms)
                    && file.meta.max_seqno <= self.oldest_snapshot;
                let is_removable = is_covered || is_gone;
                if file.is_being_compacted() || !is_removable {
                    continue;
                }
                let range = KeyRange::of_file(&file.meta);
                let hides = |other: &Arc<LevelFile<T>>| {
                    !removed.contains(&other.meta.id) && range.overlaps_file(&other.meta)
                };
                let older = match level {
                    0 => &files[at + 1..],
                    _ => &[],
                };
                let deeper = self.version.levels()[level + 1..].iter();
                let mut deeper = deeper.flat_map(|level| &level.files()[level.overlapping(&range)]);
                if is_covered || !older.iter().any(hides) && !deeper.any(hides) {
                    removed.insert(file.meta.id);
                    level_files.push(Arc::clone(file));
                }
            }
            if !level_files.is_empty() {
                level_files.reverse();
                inputs.insert(0, (level, level_files));
            }
        }
        let level = inputs.first()?.0;
        Some(Plan {
            level,
            output_level: level,
            inputs,
            grandparents: Vec::new(),
            cuts: Vec::new(),
            kind: PlanKind::Drop,
            reason: Reason::Expired,
            bottommost: true,
            score: DROP_SCORE,
            spares_reads: false,
        })
    }

    /// Plans an in-place rewrite of one file, or of all of L0, that is half expired or slows down scans.
    pub(super) fn plan_expired(&self, reserved_level: Option<usize>) -> Option<Plan<T>> {
        let now_ms = self.options.now_ms;
        for level in (1..LEVELS)
            .rev()
            .filter(|&level| reserved_level != Some(level))
        {
            let mut files = self.version.files(level).iter();
            let is_ready =
                |file: &&Arc<LevelFile<T>>| !self.is_unavailable(file) && is_due(file, now_ms);
            if let Some(file) = files.find(is_ready) {
                return Some(self.in_place(level, file, Reason::Expired, EXPIRED_SCORE));
            }
        }
        let files = self.version.files(0);
        let are_due = is_half_expired(files.iter(), now_ms)
            || files.iter().any(|file| slows_scans(file, now_ms));
        if reserved_level.is_some()
            || !are_due
            || files.iter().any(|file| self.is_unavailable(file))
        {
            return None;
        }
        let (reason, score) = (Reason::Expired, EXPIRED_SCORE);
        Some(self.plan(0, 0, files.to_vec(), Vec::new(), reason, score, false))
    }
}
