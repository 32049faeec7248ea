//! The account of disk space: what puts, deletes and compactions may still write.
//!
//! # The problem
//!
//! An LSM tree needs free space to free space. A delete must be logged and flushed, and a compaction writes its output
//! before its inputs go. If puts use up that space, the store is stuck, however much of it is garbage.
//!
//! # The technique
//!
//! Admission control, as in the banker's algorithm: nothing is granted that would leave too little to finish the next
//! step. The free space, including the [ballast](super::ballast), is divided like this:
//!
//! | Part | Size | Who may use it |
//! |---|---|---|
//! | promised | the memtables, and the log's next segments | flushes and the log |
//! | step | two of the largest files | compactions, which can always be cut down to that (see `pick::room`) |
//! | rest of the reserve | one more file, or as much as the ballast needs | also deletes |
//! | the rest | | also puts |
//!
//! A compaction reserves its output before it starts. A write counts twice, because it is in the log until it is
//! flushed. Memtables and files are at most a 32nd of the space that the store can use, so the reserve is small on a
//! small disk too.
//!
//! A cluster node sends checkpoints to other nodes. The files that compactions replace meanwhile are *lent*: they stay
//! on the disk until they are delivered. They count as a reservation, as if their compaction were still running. While
//! space is tight, the next compaction waits for them, because it would only turn the writers' space into lent files.
//!
//! # Example
//!
//! ```text
//! A volume of 1,024 MiB has 600 MiB of tables and 24 MiB of log, so 400 MiB are free. Files have at most 31 MiB.
//! The memtables hold 20 MiB, and the log may need 16 MiB.
//!
//! spare      400 - 20 - 16  = 364 MiB
//! reserve    3 * 31         =  93 MiB
//! writable   (364 - 93) / 2 = 135 MiB
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! * Puts never use the step, and no compaction starts unless its output fits. They leave the rest of the reserve too,
//!   except for the last put that a cluster admits before it waits.
//! * Only another program can take the reserve. The ballast keeps a part of it out of that program's reach.
//! * The account exists only in memory. An open measures the disk before it admits a write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use firn_io::fs::Space;
use parking_lot::Mutex;

use crate::base::filenames::{self, FileKind};
use crate::base::key::NamespaceId;
use crate::compaction::pick::room::Room;
use crate::core::ballast::{COPIES, NAMESPACE_OVERHEAD_BYTES};
use crate::core::{Core, Settings};
use crate::tree::Levels;

/// The space that a store can use holds at least this many memtables or files.
const MIN_FILES: u64 = 32;
/// Memtables and files are not made smaller than this. The disk is measured at most once for so many written bytes.
const MIN_FILE_BYTES: u64 = 1 << 20;
/// The disk is measured again after this share of what may be written. A store that has less than this share of a file
/// left for puts is at its limit.
const SMALL_SHARE: u64 = 8;
/// The estimated bytes that deleting one entry takes in the log, besides the key.
const ENTRY_OVERHEAD_BYTES: u64 = 32;

/// What one tree needs of the disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    file_bytes: u64,
    /// The size before compression, which is about what deleting every key would write.
    raw_bytes: u64,
    /// The output of the smallest compaction that always makes progress.
    step_bytes: u64,
}

impl Footprint {
    pub(crate) fn of(levels: &Levels) -> Self {
        let mut raw_bytes = levels.blob_bytes();
        let mut largest_table = 0;
        for (_, file) in levels.all_files() {
            raw_bytes += file.meta.raw_bytes + file.meta.entry_count * ENTRY_OVERHEAD_BYTES;
            largest_table = largest_table.max(file.meta.file_bytes);
        }
        // A blob file with one value is never rewritten.
        let blobs = levels.blobs().iter().filter(|blob| blob.live_count > 1);
        let largest_blob = blobs.map(|blob| blob.live_bytes).max().unwrap_or(0);
        Self {
            file_bytes: levels.table_bytes() + levels.blob_bytes(),
            raw_bytes,
            step_bytes: largest_table + largest_table.max(largest_blob),
        }
    }
}

/// The space that a running compaction has reserved.
#[derive(Debug, Default)]
pub(crate) struct Reservation {
    bytes: AtomicU64,
    written_bytes: AtomicU64,
    has_ended: AtomicBool,
}

impl Reservation {
    /// Counts bytes of the output.
    pub(crate) fn add_written(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the space. That takes effect with the next measurement, which sees what the compaction has left.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
    }
}

/// The state of the disk at one instant.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    /// The free bytes that the file system reports, once the ballast is resized.
    available_bytes: u64,
    /// The free bytes, if there were no ballast, no lent files, and the running compactions had written nothing.
    free_bytes: u64,
    lent_bytes: u64,
    /// The part of them that is not promised.
    spare_bytes: u64,
    /// The total size of all batches up to that instant.
    written_bytes: u64,
    /// The size limit of a memtable or a file.
    max_file_bytes: u64,
    /// The size of the files that the store writes.
    file_bytes: u64,
    ballast_bytes: u64,
    /// Whether a full segment of the log would be larger than any other file.
    has_large_segments: bool,
}

impl Measurement {
    /// For a file system that does not tell its size. It is found to be full only when a write fails.
    const UNLIMITED: Self = Self {
        available_bytes: 0,
        free_bytes: u64::MAX / COPIES,
        lent_bytes: 0,
        spare_bytes: u64::MAX / COPIES,
        written_bytes: 0,
        max_file_bytes: u64::MAX,
        file_bytes: 0,
        ballast_bytes: 0,
        has_large_segments: false,
    };
}

#[derive(Debug)]
struct Ledger {
    footprints: BTreeMap<NamespaceId, Footprint>,
    steps: BTreeSet<(u64, NamespaceId)>,
    file_bytes: u64,
    raw_bytes: u64,
    reservations: Vec<Arc<Reservation>>,
    last: Measurement,
    /// The free bytes with which a job last ran out of space, while space has been tight since.
    failed_with_bytes: Option<u64>,
    /// The size of the largest write that waits for room.
    wanted_bytes: u64,
}

/// What follows from the account at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Balance {
    /// The size of the puts that may still be admitted.
    pub(crate) writable_bytes: u64,
    /// Below this size of `writable_bytes`, the store is at its limit.
    pub(crate) margin_bytes: u64,
    /// The size of a put that would fit into the part of the reserve that compactions do not need.
    pub(crate) last_put_bytes: u64,
    /// The size of the deletes that may be admitted without waiting for compactions.
    deletable_bytes: u64,
    /// Whether less than the step is left, because another program has taken it or writes could not be refused.
    pub(crate) is_overdrawn: bool,
    /// Whether the next compaction should wait until lent files have been removed.
    pub(crate) awaits_lent_files: bool,
    /// Whether a compaction may have to be smaller than the picker would like.
    pub(crate) limits_compactions: bool,
    pub(crate) room: Room,
}

impl Balance {
    /// Whether puts must stop unless space is freed.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.writable_bytes < self.margin_bytes
    }
}

impl Ledger {
    fn reserved_bytes(&self) -> u64 {
        let reservations = self.reservations.iter();
        let outputs = reservations.map(|it| it.bytes.load(Ordering::Relaxed));
        outputs.sum::<u64>() + self.last.lent_bytes
    }

    /// The output of the smallest compaction that makes progress in any tree, with the files that exist.
    fn needed_bytes(&self) -> u64 {
        self.steps.last().map_or(0, |(bytes, _)| *bytes)
    }

    /// The same, also with the files that may yet be written.
    fn step_bytes(&self) -> u64 {
        self.needed_bytes().max(2 * self.last.file_bytes)
    }

    /// The space that puts must leave.
    fn reserve_bytes(&self) -> u64 {
        (self.step_bytes() + self.last.file_bytes).max(self.last.ballast_bytes)
    }

    /// The balance once the total size of all batches is `written_bytes`.
    fn balance(&self, written_bytes: u64) -> Balance {
        let last = &self.last;
        let since_bytes = written_bytes.saturating_sub(last.written_bytes);
        let spare_bytes = last.spare_bytes.saturating_sub(since_bytes * COPIES);
        let reserved_bytes = self.reserved_bytes();
        let step_bytes = self.step_bytes();
        let reserve_bytes = self.reserve_bytes();
        let beyond = |bytes: u64| spare_bytes.saturating_sub(bytes.max(reserved_bytes)) / COPIES;
        let writable_bytes = beyond(reserve_bytes);
        // Waiting would not bring back what another program has taken, so deletes then go ahead.
        let is_taken = spare_bytes < step_bytes / 2;
        // A large compaction leaves half of the room to the writers.
        let left_bytes = spare_bytes.saturating_sub(reserved_bytes);
        let room_bytes = (left_bytes / 2).max(step_bytes).min(left_bytes);
        let is_tight = writable_bytes < self.wanted_bytes.max(reserve_bytes / COPIES);
        let limits_compactions = room_bytes < self.file_bytes;
        let is_small_disk = last.file_bytes == last.max_file_bytes;
        Balance {
            writable_bytes,
            margin_bytes: last.file_bytes / SMALL_SHARE,
            last_put_bytes: last.file_bytes / COPIES,
            deletable_bytes: if is_taken {
                u64::MAX
            } else {
                beyond(step_bytes)
            },
            is_overdrawn: spare_bytes < self.needed_bytes(),
            awaits_lent_files: is_tight && last.lent_bytes > 0,
            limits_compactions,
            room: Room {
                bytes: room_bytes,
                is_tight,
                trusts_estimates: Some(last.free_bytes) > self.failed_with_bytes,
                spares_shared_files: is_small_disk && limits_compactions,
            },
        }
    }
}

/// The account of a database. The atomics repeat what writers need of the ledger, so that they take no lock.
#[derive(Debug)]
pub(crate) struct Account {
    ledger: Mutex<Ledger>,
    /// The size of the ballast file. This lock is held during a measurement, and while that file changes.
    pub(super) ballast_bytes: Mutex<Option<u64>>,
    /// The total size of all batches, up to which puts are admitted.
    put_limit: AtomicU64,
    /// The same for batches that only delete.
    delete_limit: AtomicU64,
    max_file_bytes: AtomicU64,
    is_tight: AtomicBool,
    /// The total bytes of the memtables above which the disk is measured again.
    measure_above_bytes: AtomicUsize,
    /// Whether the log is kept for watches. That ends as a last resort, until space is no longer tight.
    pub(crate) retains_log: AtomicBool,
    /// Whether a checkpoint may have files of the store.
    pub(crate) may_share_files: AtomicBool,
}

impl Default for Account {
    fn default() -> Self {
        let ledger = Ledger {
            footprints: BTreeMap::new(),
            steps: BTreeSet::new(),
            file_bytes: 0,
            raw_bytes: 0,
            reservations: Vec::new(),
            last: Measurement::UNLIMITED,
            failed_with_bytes: None,
            wanted_bytes: 0,
        };
        Self {
            ledger: Mutex::new(ledger),
            ballast_bytes: Mutex::new(None),
            put_limit: AtomicU64::new(u64::MAX),
            delete_limit: AtomicU64::new(u64::MAX),
            max_file_bytes: AtomicU64::new(u64::MAX),
            is_tight: AtomicBool::new(false),
            measure_above_bytes: AtomicUsize::new(usize::MAX),
            retains_log: AtomicBool::new(true),
            may_share_files: AtomicBool::new(true),
        }
    }
}

impl Account {
    /// Records what a tree needs after its levels have changed.
    pub(crate) fn record(&self, id: NamespaceId, footprint: Footprint) {
        let mut ledger = self.ledger.lock();
        let before = ledger.footprints.remove(&id).unwrap_or_default();
        ledger.steps.remove(&(before.step_bytes, id));
        if footprint.file_bytes > 0 {
            ledger.footprints.insert(id, footprint);
            ledger.steps.insert((footprint.step_bytes, id));
        }
        ledger.file_bytes = ledger.file_bytes - before.file_bytes + footprint.file_bytes;
        ledger.raw_bytes = ledger.raw_bytes - before.raw_bytes + footprint.raw_bytes;
    }

    /// Makes space count as tight until a write of this size fits, or until [`Account::forget_wants`].
    pub(crate) fn want(&self, bytes: u64) {
        let wanted_bytes = &mut self.ledger.lock().wanted_bytes;
        *wanted_bytes = bytes.max(*wanted_bytes);
    }

    /// Call this when the search for room has ended.
    pub(crate) fn forget_wants(&self) {
        self.ledger.lock().wanted_bytes = 0;
    }

    /// Whether a batch may be written without waiting, if the total size of all batches is then `total_bytes`.
    #[inline]
    pub(crate) fn admits(&self, total_bytes: u64, only_deletes: bool) -> bool {
        let limit = if only_deletes {
            &self.delete_limit
        } else {
            &self.put_limit
        };
        total_bytes <= limit.load(Ordering::Relaxed)
    }

    /// Whether so little can be written that freeing space goes before other work.
    pub(crate) fn is_tight(&self) -> bool {
        self.is_tight.load(Ordering::Relaxed)
    }

    /// Limits the configured size of a memtable or a file to what suits the disk.
    #[inline]
    pub(crate) fn limit_size(&self, bytes: u64) -> u64 {
        bytes.min(self.max_file_bytes.load(Ordering::Relaxed))
    }

    fn publish(&self, ledger: &Ledger, written_bytes: u64) -> Balance {
        let balance = ledger.balance(written_bytes);
        let order = Ordering::Relaxed;
        self.put_limit
            .store(written_bytes.saturating_add(balance.writable_bytes), order);
        self.delete_limit
            .store(written_bytes.saturating_add(balance.deletable_bytes), order);
        self.max_file_bytes.store(ledger.last.max_file_bytes, order);
        self.is_tight.store(balance.room.is_tight, order);
        balance
    }
}

/// The size of the largest file that flushes and compactions write with these settings, on a large disk.
fn usual_file_bytes(settings: &Settings) -> u64 {
    settings.sstable_bytes.max(settings.memtable_bytes as u64)
}

impl Core {
    /// The total size of all batches so far.
    #[inline]
    pub(crate) fn written_bytes(&self) -> u64 {
        self.observer.counters.write_bytes.get()
    }

    /// The balance as of the last measurement, less what was written and reserved since.
    pub(crate) fn balance(&self) -> Balance {
        self.space.ledger.lock().balance(self.written_bytes())
    }

    /// The space that puts can still fill, or `None` if the file system does not tell. Blocks, but changes nothing.
    pub(crate) fn writable_bytes(&self) -> Option<u64> {
        let space = self.disk_space()?;
        if self.disk_full.load(Ordering::Relaxed) {
            return Some(0);
        }
        let ledger = self.space.ledger.lock();
        let last = &ledger.last;
        let gained_bytes = space.available.saturating_sub(last.available_bytes);
        let lost_bytes = last.available_bytes.saturating_sub(space.available);
        let spare_bytes = last.spare_bytes.saturating_add(gained_bytes);
        let kept_bytes = ledger.reserve_bytes().saturating_add(lost_bytes);
        Some(spare_bytes.saturating_sub(kept_bytes).min(space.total))
    }

    fn disk_space(&self) -> Option<Space> {
        let space = self.env.fs.space(&self.dir).ok();
        space.filter(|space| space.total > 0)
    }

    /// The size of the files that only checkpoints for other nodes still have. Blocks.
    fn lent_bytes(&self) -> u64 {
        let Some(external) = &self.external else {
            return 0;
        };
        let mut sizes = BTreeMap::new();
        external.checkpoints.lock().retain(|dir| {
            // The owner has removed a checkpoint that cannot be listed.
            let Ok(entries) = self.env.fs.list(dir) else {
                return false;
            };
            sizes.extend(entries.into_iter().map(|entry| (entry.name, entry.len)));
            true
        });
        sizes.retain(|name, _| {
            let kind = filenames::parse(name);
            matches!(kind, Some(FileKind::Sstable(_) | FileKind::Blob(_)))
        });
        if sizes.is_empty() {
            return 0;
        }
        let Ok(own) = self.env.fs.list(&self.dir) else {
            return 0;
        };
        for entry in own {
            sizes.remove(&entry.name);
        }
        sizes.values().sum()
    }

    /// The target size of an SSTable on this disk.
    pub(crate) fn sstable_bytes(&self) -> u64 {
        self.space.limit_size(self.settings.sstable_bytes)
    }

    /// Reserves space for the output of a compaction.
    pub(crate) fn reserve_space(&self, reservation: &Arc<Reservation>, bytes: u64) {
        reservation.bytes.store(bytes, Ordering::Relaxed);
        let mut ledger = self.space.ledger.lock();
        ledger.reservations.push(Arc::clone(reservation));
        self.space.publish(&ledger, self.written_bytes());
    }

    /// Records that a job did not fit. Until there is more space, none starts that is not sure to fit.
    pub(crate) fn note_lack_of_space(&self) {
        let mut ledger = self.space.ledger.lock();
        ledger.failed_with_bytes = Some(ledger.last.free_bytes);
    }

    /// Whether giving up the log could help. It cannot if only one write waits, which would not fit even then.
    pub(crate) fn could_log_make_room(&self) -> crate::Result<bool> {
        let segments = self.log()?.segments();
        let log_bytes: u64 = segments.iter().map(|(_, bytes)| bytes).sum();
        let balance = self.measure_space();
        let wanted_bytes = self.space.ledger.lock().wanted_bytes;
        Ok(balance.is_at_limit() || wanted_bytes <= balance.writable_bytes + log_bytes / COPIES)
    }

    /// Whether a flush is worth trying. Memtables that are larger than the free space may still fit once compressed.
    pub(crate) fn may_flush_fit(&self) -> bool {
        let free_bytes = self.space.ledger.lock().last.free_bytes;
        free_bytes >= self.memtables_bytes.load(Ordering::Relaxed) as u64
            || self.balance().room.trusts_estimates
    }

    /// Adds `bytes` to the total memory of the memtables. Returns whether a measurement has become due. The caller must
    /// then have one made, and until then this returns `false`.
    #[inline]
    pub(crate) fn is_measurement_due(&self, bytes: usize) -> bool {
        let total = self.memtables_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let threshold = &self.space.measure_above_bytes;
        let is_due = total > threshold.load(Ordering::Relaxed);
        if is_due {
            threshold.store(usize::MAX, Ordering::Relaxed);
        }
        is_due
    }

    /// Counts a new namespace. If the store has thereby outgrown the ballast, the next write finds that out.
    pub(crate) fn count_namespace(&self) {
        let lower = |bytes: usize| {
            (bytes != usize::MAX).then(|| bytes.saturating_sub(NAMESPACE_OVERHEAD_BYTES as usize))
        };
        let threshold = &self.space.measure_above_bytes;
        // It stays `usize::MAX` if a measurement is due anyway.
        let _ = threshold.try_update(Ordering::Relaxed, Ordering::Relaxed, lower);
    }

    /// Measures the disk, updates the account, and fits the ballast to it. Blocks.
    pub(crate) fn measure_space(&self) -> Balance {
        let mut ballast_bytes = self.space.ballast_bytes.lock();
        if self.check_open().is_err() {
            return self.balance();
        }
        // Read all of these before the disk. A write that is made in between then counts twice, and not never.
        let written_bytes = self.written_bytes();
        let memtables_bytes = self.memtables_bytes.load(Ordering::Relaxed) as u64;
        let (ended, running): (Vec<_>, Vec<_>) = {
            let reservations = self.space.ledger.lock().reservations.clone();
            let has_ended = |it: &Arc<Reservation>| it.has_ended.load(Ordering::Acquire);
            reservations.into_iter().partition(has_ended)
        };
        let outputs = running.iter().map(|it| &it.written_bytes);
        let output_bytes: u64 = outputs.map(|bytes| bytes.load(Ordering::Relaxed)).sum();
        let space = self.disk_space();
        // List these after the disk. A file that is removed in between then counts never, and not twice.
        let lent_bytes = self.lent_bytes();
        let held_bytes = *ballast_bytes.get_or_insert_with(|| self.read_ballast_bytes());

        let mut ledger = self.space.ledger.lock();
        let is_ended = |it: &Arc<Reservation>| ended.iter().any(|other| Arc::ptr_eq(it, other));
        ledger.reservations.retain(|it| !is_ended(it));
        ledger.last = space.map_or(Measurement::UNLIMITED, |space| {
            let free_bytes = space
                .available
                .saturating_add(held_bytes + output_bytes + lent_bytes);
            let free_bytes = free_bytes.min(Measurement::UNLIMITED.spare_bytes);
            let usable_bytes = free_bytes + ledger.file_bytes;
            let max_file_bytes = (usable_bytes / MIN_FILES).max(MIN_FILE_BYTES);
            // Beside another program, the ballast keeps what it has, but does not grow into most of what is left.
            let max_ballast_bytes = (usable_bytes / SMALL_SHARE).max(held_bytes);
            let ballast_bytes =
                self.ballast_target(ledger.raw_bytes + memtables_bytes, space.total);
            let file_bytes = usual_file_bytes(&self.settings).min(max_file_bytes);
            let segment_bytes = self.log_segment_bytes();
            let log_bytes = segment_bytes.min(max_file_bytes) * COPIES;
            Measurement {
                available_bytes: space.available,
                free_bytes,
                lent_bytes,
                spare_bytes: free_bytes.saturating_sub(memtables_bytes + log_bytes),
                written_bytes,
                max_file_bytes,
                file_bytes,
                ballast_bytes: ballast_bytes.min(max_ballast_bytes),
                has_large_segments: segment_bytes > max_file_bytes,
            }
        });
        let balance = self.space.publish(&ledger, self.written_bytes());
        let unreserved_bytes = ledger
            .last
            .spare_bytes
            .saturating_sub(ledger.reserved_bytes());
        let target_bytes = ledger.last.ballast_bytes;
        if !balance.room.is_tight {
            ledger.failed_with_bytes = None;
            self.space.retains_log.store(true, Ordering::Relaxed);
        }
        drop(ledger);

        // The ballast is twice the store, so it still suffices if it is resized after such a share of itself.
        let mut interval_bytes = balance.writable_bytes;
        if target_bytes > 0 {
            interval_bytes = interval_bytes.min(target_bytes * COPIES);
        }
        let next_bytes = memtables_bytes + (interval_bytes / SMALL_SHARE).max(MIN_FILE_BYTES);
        let next_bytes = usize::try_from(next_bytes).unwrap_or(usize::MAX);
        let threshold = &self.space.measure_above_bytes;
        threshold.store(next_bytes, Ordering::Relaxed);
        // A failure here recurs and is reported after the next flush.
        let _ = self.fit_log();
        if !self.disk_full.load(Ordering::Acquire) {
            // Ignore errors: the database also works with a ballast of the wrong size, and the next call retries.
            let _ = self.resize_ballast(&mut ballast_bytes, target_bytes.min(unreserved_bytes));
            let resized_bytes = ballast_bytes.unwrap_or(held_bytes);
            let available_bytes = &mut self.space.ledger.lock().last.available_bytes;
            *available_bytes = available_bytes
                .saturating_add(held_bytes)
                .saturating_sub(resized_bytes);
        }
        balance
    }

    /// Creates the ballast again after a full disk. Returns whether that has succeeded. Blocks.
    pub(crate) fn restore_ballast(&self) -> bool {
        let mut ballast_bytes = self.space.ballast_bytes.lock();
        let target_bytes = self.space.ledger.lock().last.ballast_bytes;
        self.check_open().is_ok()
            && self
                .resize_ballast(&mut ballast_bytes, target_bytes)
                .is_ok()
    }

    /// Whether the log should do with small segments, and with one spare.
    pub(crate) fn is_log_scarce(&self) -> bool {
        self.disk_full.load(Ordering::Acquire)
            || self.space.is_tight()
            || self.space.ledger.lock().last.has_large_segments
    }

    /// Tells the database's own log whether it is scarce.
    pub(crate) fn fit_log(&self) -> firn_io::Result<()> {
        match self.log() {
            Ok(log) => log.set_scarce(self.is_log_scarce()),
            Err(_) => Ok(()),
        }
    }

    fn log_segment_bytes(&self) -> u64 {
        match &self.external {
            Some(owner) => owner.log_space.lock().segment_bytes,
            None => self.log().map_or(0, |log| log.segment_bytes()),
        }
    }
}
