//! Lets scans skip long runs of deleted keys.
//!
//! A scan *pauses* after stepping over a number of deleted or expired keys. It then either seeks past a range that is
//! already known to be empty, or finds the extent of the range and records it for later scans (see
//! [`deleted_ranges`](crate::tree::deleted_ranges)).
//!
//! Tombstones that are scattered between live keys form no such range. Once scans have spent more time on them than a
//! flush takes, the memtable is flushed early, so that a compaction can drop them.
//!
//! Expired entries slow scans too, but no counter tracks them, because they expire without a write. So each pause
//! serves as a sample. If the last skipped entry has expired, all keys skipped since the previous pause are attributed
//! to the memtable or SSTable that holds it. Enough of them trigger a flush or a compaction.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_io::exec::Priority;

use super::{Scan, ScanOptions};
use crate::base::error::Result;
use crate::base::key::SeqNo;
use crate::table::file_reader::check_may_work;
use crate::table::merge::visible::View;
use crate::tree::deleted_ranges::{Discovery, Range, SkipTarget, after};
use crate::tree::version::KeyRange;
use crate::tree::{TableFile, TreeState};

/// Number of consecutive deleted keys after which a scan pauses and tries to skip ahead.
pub(super) const PAUSE_INTERVAL: u64 = 128;
/// Upper limit of the pause interval, in keys. The interval grows while no skip is possible.
const MAX_PAUSE_INTERVAL: u64 = 1 << 16;
/// Estimated time to step over one deleted key, in nanoseconds.
const SKIP_NANOS: usize = 50;
/// A scan at a snapshot searches for and records deleted ranges only if the snapshot is at most this many sequence
/// numbers old.
const MAX_SNAPSHOT_AGE: u64 = 1 << 16;

/// A scan that skips fewer keys does not count toward an early flush.
const MIN_SKIPPED_PER_SCAN: u64 = 64;
/// An early flush requires that scans have skipped at least this many keys in total. Skipping that many takes about as
/// long as flushing a small memtable.
const MIN_SKIPPED_PER_FLUSH: u64 = 200_000;
/// An early flush also requires one skipped key per this many bytes of memtable, which is about eight skips per entry.
/// A larger memtable costs more to flush, so scans must have wasted more time first.
const MEMTABLE_BYTES_PER_SKIP: u64 = 16;
/// A memtable with fewer tombstones is not the cause of the skips, and is not flushed early.
const MIN_TOMBSTONES: usize = 4_096;

/// The break-even point of a flush or compaction: the number of skipped keys that cost scans about as much time as
/// rewriting `bytes` of data.
fn skips_to_write(bytes: u64) -> u64 {
    MIN_SKIPPED_PER_FLUSH.max(bytes / MEMTABLE_BYTES_PER_SKIP)
}

/// State that a scan keeps between its pauses.
#[derive(Debug)]
pub(super) struct SkipState {
    /// Number of entries that the scan had returned at its last pause.
    entries: u64,
    /// Target of the last skip, if no entry has been returned since.
    skipped_to: Option<Vec<u8>>,
    pause_interval: u64,
}

impl Default for SkipState {
    fn default() -> Self {
        Self {
            entries: 0,
            skipped_to: None,
            pause_interval: PAUSE_INTERVAL,
        }
    }
}

/// A search for the end of a deleted range, with the tree state, sequence number and time that the search reads at.
struct RangeProbe<'a> {
    discovery: Discovery<'a>,
    state: Arc<TreeState>,
    seqno: SeqNo,
    now_ms: u64,
}

impl Scan {
    /// Adds the keys that this scan has skipped to its tree's total, and starts an early flush if that is due.
    #[inline]
    pub(super) fn record_skipped_keys(&self) {
        let skipped = self.inner.skipped();
        if skipped >= MIN_SKIPPED_PER_SCAN && self.state.active.tombstone_count() >= MIN_TOMBSTONES
        {
            self.charge_memtable(skipped);
        }
    }

    /// If the last entry skipped before this pause has expired, attributes all keys skipped since the previous pause to
    /// the memtable or SSTable that holds that entry. REQUIRES: the scan is paused.
    fn record_expired_keys(&self) {
        let Some(seqno) = self.inner.expired_before_pause() else {
            return;
        };
        let skipped = self.pauses.pause_interval;
        let memtable = &self.state.active;
        if memtable.min_seqno().is_some_and(|first| first <= seqno) {
            // If the memtable has many tombstones, `record_skipped_keys` counts all skipped keys when the scan ends. Do
            // not count them twice.
            if memtable.key_count() >= MIN_TOMBSTONES && memtable.tombstone_count() < MIN_TOMBSTONES
            {
                self.charge_memtable(skipped);
            }
            return;
        }
        let key = self.inner.position();
        let range = KeyRange::of_user(Some(key), Some(&after(key)));
        for level in self.state.levels.levels() {
            let mut files = level.files();
            if level.is_sorted() {
                files = &files[level.overlapping(&range)];
            }
            for file in files {
                let seqnos = file.meta.min_seqno..=file.meta.max_seqno;
                if seqnos.contains(&seqno) && range.overlaps_file(&file.meta) {
                    return self.charge_table(file, skipped);
                }
            }
        }
    }

    fn charge_table(&self, file: &TableFile, skipped: u64) {
        let total = file.skipped_expired.fetch_add(skipped, Ordering::Relaxed) + skipped;
        if total >= skips_to_write(file.meta.file_bytes)
            && !file.slows_scans.swap(true, Ordering::Relaxed)
        {
            self.core.overview.look_at(self.tree.id);
            self.core.schedule_soon();
        }
    }

    fn charge_memtable(&self, skipped: u64) {
        let flush_cost = skips_to_write(self.state.active.memory_bytes() as u64);
        if self.tree.skipped_keys.fetch_add(skipped, Ordering::Relaxed) + skipped >= flush_cost {
            self.tree.skipped_keys.store(0, Ordering::Relaxed);
            self.flush_early();
        }
    }

    #[cold]
    fn flush_early(&self) {
        let Some(schedule) = self.core.schedule else {
            return;
        };
        if self.core.external.is_some() {
            return self.core.scans_want_cut.store(true, Ordering::Relaxed);
        }
        let (core, tree) = (Arc::downgrade(&self.core), Arc::clone(&self.tree));
        let memtable = Arc::downgrade(&self.state.active);
        let rotate = move || {
            let Some(core) = core.upgrade() else { return };
            {
                let commit = core.commit_lock();
                let state = tree.state();
                // Another flush may have started since the scan began.
                let is_due =
                    state.immutables.is_empty() && Arc::as_ptr(&state.active) == memtable.as_ptr();
                if is_due && core.check_tree(&tree).is_ok() {
                    // Ignore errors: rotation fails only without a WAL, and later scans ask again.
                    let _ = core.rotate(&commit, &tree);
                }
            }
            schedule(&core);
        };
        self.core.env.exec.submit(Priority::High, Box::new(rotate));
    }

    /// Resumes a paused scan and advances to the next entry. Returns `false` at the end.
    #[cold]
    pub(super) fn resume(&mut self) -> Result<bool> {
        loop {
            let counters = &self.core.observer.counters;
            counters.scan_skipped.add(self.pauses.pause_interval);
            check_may_work(self.pauses.pause_interval as usize * SKIP_NANOS)?;
            self.record_expired_keys();
            let is_same_run = self.pauses.entries == self.entries;
            if !is_same_run {
                self.pauses = SkipState {
                    entries: self.entries,
                    ..SkipState::default()
                };
            }
            let target = if is_same_run { self.find_skip() } else { None };
            let more = match target {
                Some(SkipTarget::End) => return Ok(false),
                Some(SkipTarget::To(key)) => {
                    self.pauses.pause_interval = PAUSE_INTERVAL;
                    self.inner.pause_after(PAUSE_INTERVAL);
                    self.inner.seek(&key)?;
                    self.pauses.skipped_to = Some(key);
                    self.inner.next()?
                }
                None => {
                    if is_same_run {
                        self.pauses.pause_interval =
                            (4 * self.pauses.pause_interval).min(MAX_PAUSE_INTERVAL);
                    }
                    self.inner.resume(self.pauses.pause_interval)?
                }
            };
            if more || !self.inner.is_paused() {
                return Ok(more);
            }
        }
    }

    fn find_skip(&self) -> Option<SkipTarget> {
        let View {
            snapshot,
            now_ms,
            reverse,
            ..
        } = *self.inner.view();
        let at = self.inner.position();
        let lookup_skip = || self.tree.voids.leap(at, reverse, snapshot, now_ms);
        // Two kinds of scan do not search for new deleted ranges. A scan that ignores expiry (`now_ms == 0`) sees
        // expired keys, which the search treats as deleted. A scan at an old snapshot cannot use a range found in the
        // newest state, and is no sign that later scans will need that range.
        let age = (self.core.snapshots.published().0).saturating_sub(snapshot.0);
        let is_recent = self.pin.is_none() || age <= MAX_SNAPSHOT_AGE;
        let may_discover = now_ms > 0 && is_recent && self.core.schedule.is_some();
        lookup_skip().or_else(|| {
            if !may_discover
                || !self.discover_range(self.pauses.skipped_to.as_deref().unwrap_or(at))
            {
                return None;
            }
            lookup_skip()
        })
    }

    /// Finds the end of the deleted range that begins at `start`, and records the range. Does nothing and returns
    /// `false` if another scan is doing such a search, if a writer waits for the disk, or if a range is already
    /// recorded here. In the last case this scan was unable to use that range, and a search would only find it again.
    fn discover_range(&self, start: &[u8]) -> bool {
        let now_ms = self.core.expiry_horizon.current_ms();
        if self.tree.voids.is_known(self.inner.position(), now_ms) {
            return false;
        }
        let Some(probe) = self.begin_probe(start) else {
            return false;
        };
        self.finish_probe(start, probe);
        true
    }

    fn begin_probe(&self, start: &[u8]) -> Option<RangeProbe<'_>> {
        let reverse = self.inner.view().reverse;
        let commit = self.core.commit_lock_unless_on_disk()?;
        let seqno = commit.last_seqno;
        // Pin the tree state under the commit lock, so that it holds every put up to `seqno`. A key that is missing
        // from it was then either deleted at or before `seqno`, or expired before the time that is read below.
        let state = self.tree.pin_state();
        let now_ms = self.core.expiry_horizon.current_ms();
        let discovery = self.tree.voids.begin(start, reverse, seqno, now_ms)?;
        Some(RangeProbe {
            discovery,
            state,
            seqno,
            now_ms,
        })
    }

    fn finish_probe(&self, start: &[u8], probe: RangeProbe<'_>) {
        let scanned = self.probe_range(start, &probe);
        // Ignore errors: a read that needs the unreadable data reports them.
        probe.discovery.end(scanned.ok());
    }

    /// Scans from `start` to the first live key, and returns the empty range in between. Reads at the state, sequence
    /// number and time of `probe`, which includes writes that are not published yet.
    fn probe_range(&self, start: &[u8], probe: &RangeProbe<'_>) -> Result<Range> {
        let view = self.inner.view();
        let from = Bound::Included(start.to_vec());
        let options = ScanOptions {
            start: if view.reverse {
                view.start.clone()
            } else {
                from.clone()
            },
            end: if view.reverse { from } else { view.end.clone() },
            reverse: view.reverse,
            keys_only: true,
        };
        let (state, seqno) = (Arc::clone(&probe.state), probe.seqno);
        let (core, tree) = (&self.core, &self.tree);
        let mut scan = core.scan_at_time(
            tree,
            state,
            seqno,
            super::Holds::default(),
            options,
            probe.now_ms,
        )?;
        scan.inner.pause_after(u64::MAX);
        let found = scan.next()?;
        Ok(if view.reverse {
            let first = match &view.start {
                _ if found => after(scan.key()),
                Bound::Included(start) => start.clone(),
                Bound::Excluded(start) => after(start),
                Bound::Unbounded => Vec::new(),
            };
            (first, Some(after(start)))
        } else {
            let end = match &view.end {
                _ if found => Some(scan.key().to_vec()),
                Bound::Included(end) => Some(after(end)),
                Bound::Excluded(end) => Some(end.clone()),
                Bound::Unbounded => None,
            };
            (start.to_vec(), end)
        })
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use firn_io::Env;
    use firn_io::clock::ManualClock;
    use firn_io::fs::mem::MemFs;
    use firn_io::rng::SeededEntropy;

    use super::*;
    use crate::base::test_stepper::stepper;
    use crate::{Db, Options};

    /// A scan still sees a key that is deleted after the scan began, while a deleted range is being discovered.
    #[test]
    fn keys_deleted_while_a_range_is_recorded_stay_visible_to_older_scans() {
        for reverse in [false, true] {
            let clock = Arc::new(ManualClock::new(1_800_000_000_000));
            let env = Env {
                fs: Arc::new(MemFs::new()),
                exec: stepper(1, clock.clone()),
                entropy: Arc::new(SeededEntropy::new(1)),
                clock,
            };
            let options = Options {
                memory_bytes: 16 << 20,
                ..Options::default()
            };
            let db = Db::open_with(env, "/db", options).unwrap();
            let key = |n: u32| format!("{n:04}").into_bytes();
            for n in 0..1000 {
                db.put(&key(n), b"").unwrap();
            }
            for n in (0..1000).filter(|n| *n != 500) {
                db.delete(&key(n)).unwrap();
            }
            let namespace = db.default_namespace();
            let options = ScanOptions {
                reverse,
                ..ScanOptions::all()
            };
            let scan = || db.scan(&namespace, options.clone()).unwrap();
            let mut before = scan();
            let start = key(if reverse { 999 } else { 0 });
            let probe = before.begin_probe(&start).unwrap();
            db.delete(&key(500)).unwrap();
            before.finish_probe(&start, probe);
            assert!(before.next().unwrap(), "reverse: {reverse}");
            assert_eq!(before.key(), key(500));
            assert!(!before.next().unwrap());
            assert!(!scan().next().unwrap());
        }
    }
}
