//! The state shared by all parts of an open database, and helpers that several of them use.
//!
//! Lock order: `checkpoint`, `namespace_change`, `commit` (sequence numbers, WAL order, active memtables), a tree's
//! change lock, the version set's lock, `work` (background jobs). Only the first two may be held across a WAL fsync.

mod ballast;
pub mod changefeed;
mod collection_debt;
mod commit_lock;
mod descriptors;
pub(crate) mod expiry_horizon;
mod gate;
pub(crate) mod group;
mod open_files;
pub(crate) mod publish;
mod removals;
pub(crate) mod reservations;
mod residency;
pub(crate) mod snapshot;
pub(crate) mod space;
mod table_format;
mod tables;
pub(crate) mod watched_reads;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use firn_io::Env;
use firn_io::exec::{Priority, Urgency};
use firn_io::wal::{Log, Lsn};
use parking_lot::{Condvar, Mutex};

use crate::base::error::{Error, Result};
use crate::base::event::{Event, Observer};
use crate::base::filenames::{self, FileKind};
use crate::base::key::{FileId, NamespaceId, SeqNo};
use crate::base::options::{Compression, Options};
use crate::compaction::pacing::Pacer;
use crate::compaction::pick::{self, PickOptions};
use crate::compaction::set_aside::SetAside;
use crate::core::changefeed::Feed;
pub(crate) use crate::core::commit_lock::CommitGuard;
use crate::core::expiry_horizon::ExpiryHorizon;
pub(crate) use crate::core::gate::Gate;
use crate::core::group::{GroupCommit, Write};
use crate::core::publish::{Acks, Queue};
pub(crate) use crate::core::removals::Removals;
use crate::core::reservations::Reservations;
use crate::core::snapshot::SnapshotList;
use crate::core::space::{Account, Footprint};
pub(crate) use crate::core::tables::TableCache;
use crate::core::watched_reads::WatchedReads;
use crate::state_machine::state::External;
use crate::table::cache::BlockCache;
use crate::table::memtable::ChunkPool;
use crate::table::sstable::TableOptions;
use crate::tree::schedule_state::{CompactionBacklog, ScheduleState};
pub(crate) use crate::tree::trees::Trees;
use crate::tree::version::set::VersionSet;
use crate::tree::{BlobSlot, Immutable, TableSlot, Tree};

/// The kind of log record that holds a batch. **Stored on disk.**
pub(crate) const RECORD_BATCH: u8 = 1;
/// The kind of log record that says that a namespace was dropped (see `changefeed`). **Stored on disk.**
pub(crate) const RECORD_DROP: u8 = 2;
pub(crate) use changefeed::RECORD_SPAN;

/// SSTables are preloaded only while fewer than this many are open, since each takes a file descriptor.
pub(crate) const MAX_PRELOADED_TABLES: usize = 256;
/// How many immutable memtables of size [`Settings::memtable_bytes`] may wait for a flush before writers stall.
/// Memtables are rotated at a smaller size, so the actual count can be one higher.
pub(crate) const MAX_IMMUTABLES: usize = 2;

/// [`Options`] with every default filled in.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The options as the caller passed them.
    pub given: Options,
    /// Budget in bytes for one memtable plus the writes that arrive during its flush.
    pub memtable_bytes: usize,
    /// Size in bytes at which a memtable is rotated. A fast writer adds about 50% of this size during the flush. Not
    /// used with an external log, where writers are slower and the memtables of all trees are rotated together.
    pub retire_bytes: usize,
    /// Total memtable bytes above which the largest memtable is flushed.
    pub memtables_bytes: usize,
    /// Bytes for cached blocks and open tables.
    pub cache_bytes: usize,
    /// Target size of an SSTable.
    pub sstable_bytes: u64,
    /// Bytes of a log segment.
    pub log_segment_bytes: u64,
    /// WAL size in bytes above which trees are flushed so that the WAL can be trimmed.
    pub log_bytes: u64,
}

/// The smallest WAL segment size. Smaller segments would be rotated too often.
const MIN_LOG_SEGMENT_BYTES: u64 = 8 << 10;
/// The largest segment size that the WAL supports.
const MAX_LOG_SEGMENT_BYTES: u64 = 1 << 30;
/// Smallest memory budget that a database accepts.
const MIN_MEMORY_BYTES: usize = 8 << 20;
/// By default a memtable takes an eighth of the memory budget, up to this size. The default sizes of SSTables and WAL
/// segments are derived from the memtable size up to this limit, even if the memtable is larger.
pub(crate) const USUAL_MEMTABLE_BYTES: usize = 64 << 20;
/// With much memory, the default memtable exceeds `USUAL_MEMTABLE_BYTES`. Its size is then the smallest of: 1/32 of the
/// memory budget; 1/256 of the disk, so that a full disk can still reserve room for a flush; and 512 MiB, because
/// recovery replays up to four memtables.
const LARGE_MEMORY_PER_MEMTABLE: usize = 32;
const DISK_PER_MEMTABLE: u64 = 256;
const MAX_MEMTABLE_BYTES: usize = 512 << 20;

impl Settings {
    /// Fills in the defaults. Fails with an error that names the option if a value is invalid.
    pub fn new(given: Options) -> Result<Self> {
        Self::for_disk(given, u64::MAX)
    }

    /// Like [`Settings::new`], on a disk of this size.
    pub(crate) fn for_disk(given: Options, disk_bytes: u64) -> Result<Self> {
        let wrong = |detail: String| Err(Error::InvalidArgument(detail));
        if given.memory_bytes < MIN_MEMORY_BYTES {
            return wrong(format!(
                "memory_bytes must be at least {MIN_MEMORY_BYTES}, got {}",
                given.memory_bytes
            ));
        }
        if !(64..=4 << 20).contains(&given.block_bytes) {
            return wrong(format!(
                "block_bytes must be 64 to 4194304, got {}",
                given.block_bytes
            ));
        }
        if given.restart_interval == 0 || given.l0_compaction_trigger == 0 || given.level_ratio < 2
        {
            return wrong(
                "restart_interval and l0_compaction_trigger must be at least 1, and level_ratio \
                 at least 2"
                    .into(),
            );
        }
        let uses_zstd = given.compression == Compression::Zstd
            || given.bottom_compression == Some(Compression::Zstd);
        if uses_zstd && !cfg!(feature = "zstd") {
            return wrong("compression zstd needs a build with the feature \"zstd\"".into());
        }
        let memory = given.memory_bytes;
        let usual_bytes = given
            .memtable_bytes
            .unwrap_or_else(|| (memory / 8).clamp(1 << 20, USUAL_MEMTABLE_BYTES))
            .max(16 << 10);
        let by_disk = usize::try_from(disk_bytes / DISK_PER_MEMTABLE).unwrap_or(usize::MAX);
        let large_bytes = (memory / LARGE_MEMORY_PER_MEMTABLE)
            .min(by_disk)
            .min(MAX_MEMTABLE_BYTES);
        let memtable_bytes = match given.memtable_bytes {
            Some(_) => usual_bytes,
            None => usual_bytes.max(large_bytes),
        };
        let memtables_bytes = memtable_bytes.saturating_mul(MAX_IMMUTABLES);
        let log_segment_bytes = given
            .log_segment_bytes
            .unwrap_or(usual_bytes as u64 / 8)
            .clamp(MIN_LOG_SEGMENT_BYTES, MAX_LOG_SEGMENT_BYTES);
        // The cache gets what remains after three memtables (four at the rotation size: one active, the rest
        // immutable), the mapped WAL segment, and the buffers of flush and compaction.
        let taken = memtable_bytes
            .saturating_mul(MAX_IMMUTABLES + 1)
            .saturating_add(log_segment_bytes as usize)
            .saturating_add(memory / 8);
        let cache_bytes = given
            .cache_bytes
            .unwrap_or_else(|| memory.saturating_sub(taken).max(memory / 8));
        let sstable_bytes = given
            .sstable_bytes
            .unwrap_or((usual_bytes as u64).max(2 << 20))
            .max(4 << 10);
        let log_bytes = given
            .log_bytes
            .unwrap_or((memtable_bytes as u64).saturating_mul(4));
        Ok(Self {
            memtable_bytes,
            retire_bytes: memtable_bytes / 10 * 7,
            memtables_bytes,
            cache_bytes,
            sstable_bytes,
            log_segment_bytes,
            log_bytes: log_bytes.max(log_segment_bytes),
            given,
        })
    }

    /// The options for writing an SSTable; `bottom` if it goes to the last level with data.
    pub fn table_options(&self, bottom: bool) -> TableOptions {
        TableOptions::from_options(&self.given, bottom)
    }
}

/// What the commit lock guards.
#[derive(Debug, Default)]
pub struct CommitState {
    /// The last assigned sequence number.
    pub last_seqno: SeqNo,
    /// Batches that are not yet visible to readers, in commit order.
    pub unpublished: Queue,
}

/// Retry state of one kind of background job.
#[derive(Debug, Default)]
pub struct RetryState {
    /// A retry timer is set.
    pub retry_armed: bool,
    /// Failures in a row, for the backoff.
    pub failures: u32,
    /// Why the last job failed; cleared by the next success, and when there is nothing to retry.
    pub last_error: Option<Error>,
}

impl RetryState {
    /// Whether jobs are backing off until the retry timer fires.
    pub fn must_rest(&self) -> bool {
        self.retry_armed && self.last_error.is_some()
    }
}

/// State of the background scheduler.
#[derive(Debug, Default)]
pub struct WorkState {
    /// Flush jobs that are queued or running.
    pub flushes: usize,
    /// Compaction jobs that are queued or running.
    pub compactions: usize,
    /// How many of `compactions` run at raised priority and do not yield the CPU.
    pub prompt_compactions: usize,
    /// Retry state of flushes.
    pub flush: RetryState,
    /// Retry state of compactions.
    pub compaction: RetryState,
    /// The search for free disk space.
    pub(crate) room: RoomSearch,
    /// While set, only memtables up to this sequence number are flushed, so that a checkpoint gets a consistent cut
    /// across all trees.
    pub flush_only_up_to: Option<SeqNo>,
    /// Number of guards that have paused background compaction to keep the set of files stable.
    pub compaction_paused: usize,
    /// A caller is waiting for all compactions to finish.
    pub draining: bool,
}

impl WorkState {
    /// Whether a flush or a compaction is queued or running.
    pub(crate) fn is_busy(&self) -> bool {
        self.flushes + self.compactions > 0
    }
}

/// The state of `compaction::scheduler::room`, which makes room on the disk.
#[derive(Debug, Default)]
pub(crate) struct RoomSearch {
    /// A job that looks for room is queued.
    pub(crate) is_requested: bool,
    /// The timer that checks a full disk is armed.
    pub(crate) is_polling: bool,
    /// A writer waits for room.
    pub(crate) is_wanted: bool,
    /// The total size of all batches when the memtables were last rotated in this search.
    pub(crate) flushed_at: Option<u64>,
    /// The total size of all batches when the last search ended, unless a job or a measurement has followed.
    pub(crate) exhausted_at: Option<u64>,
}

/// The state of `compaction::idle_log`, which shortens the WAL of an idle database.
#[derive(Debug, Default)]
pub(crate) struct IdleLog {
    /// Whether the idle timer is set.
    pub(crate) is_armed: AtomicBool,
    pub(crate) segment_start: Mutex<SegmentStart>,
}

/// When the WAL entered its current segment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SegmentStart {
    /// On the monotonic clock.
    pub(crate) at: Duration,
    /// An upper bound of the sequence numbers in all earlier segments.
    pub(crate) last_seqno: SeqNo,
}

/// An open database.
pub struct Core {
    /// Access to the file system, clock, random numbers and threads.
    pub env: Env,
    /// The database directory.
    pub dir: PathBuf,
    /// The resolved options.
    pub settings: Settings,
    /// Counters and the listener.
    pub observer: Arc<Observer>,
    /// Cached blocks.
    pub cache: Arc<BlockCache>,
    /// The WAL; `None` if the database is read-only or uses an external log.
    pub log: Option<Log>,
    /// State of the external log, if the database uses one instead of a WAL.
    pub external: Option<External>,
    /// The manifest and the files it names.
    pub versions: VersionSet<TableSlot, BlobSlot>,
    /// The pinned and published sequence numbers.
    pub snapshots: SnapshotList,
    /// The tree of each namespace.
    pub trees: ArcSwap<Trees>,
    /// Aggregate state of all trees, for scheduling.
    pub overview: ScheduleState,
    /// Serializes creating and dropping namespaces.
    pub namespace_change: Mutex<()>,
    /// Trees of dropped namespaces that the manifest still lists. The WAL that they need is retained for recovery.
    /// Changes under the commit lock.
    pub leaving: Mutex<Vec<Arc<Tree>>>,
    /// Serializes checkpoints, since two may target the same directory.
    pub checkpoint: Mutex<()>,
    /// The group commit queue of durable writes.
    pub(crate) writers: GroupCommit<Write>,
    /// The read sets that are being validated.
    pub(crate) watched_reads: WatchedReads,
    /// The keys that transactions have reserved after repeated conflicts. Other writers wait before they write them.
    pub(crate) reservations: Reservations,
    /// The time that reads compare with expiry times.
    pub(crate) expiry_horizon: ExpiryHorizon,
    /// Orders writes. The engine takes it with `commit_lock`.
    pub commit: Mutex<CommitState>,
    /// The lock at which threads queue before they take `commit`.
    pub(crate) gate: Gate,
    /// Set while the holder of the commit lock waits for the disk.
    pub(crate) commit_waits_for_disk: AtomicBool,
    /// The memory pool of memtables.
    pub chunks: Arc<ChunkPool>,
    /// Memory of all memtables, in bytes.
    pub memtables_bytes: AtomicUsize,
    /// State of the background scheduler.
    pub work: Mutex<WorkState>,
    /// Number of background jobs that yield the CPU. Mirrors `work`, and can be read without its lock.
    pub jobs: AtomicUsize,
    /// Notified when a background job ended.
    pub work_done: Condvar,
    /// Slows writers down when background work is behind.
    pub pacer: Pacer,
    /// See [`Core::collection_debt`].
    pub(crate) collection_debt_bytes: AtomicU64,
    /// Set while background work is so far behind that writers wait for it, or soon will.
    pub(crate) urgency: Urgency,
    /// Set whenever `urgency` is set, and also while immutable memtables exceed `Settings::memtable_bytes` in total.
    pub(crate) flush_urgency: Urgency,
    /// With an external log: scans skip so many tombstones that the Raft node should rotate the memtables.
    pub(crate) scans_want_cut: AtomicBool,
    /// Starts due background work. This is `scheduler::schedule`, held as a pointer because that module is in a higher
    /// layer. `None` if the database is read-only.
    pub schedule: Option<fn(&Arc<Self>)>,
    /// Acknowledgements that wait for the log (see `commit`).
    pub acks: Acks,
    /// State of the changefeed.
    pub feed: Feed,
    /// The WAL segment that was current when the WAL size was last checked.
    pub log_segment: AtomicU32,
    /// The timer that shortens the WAL of an idle database.
    pub(crate) idle_log: IdleLog,
    /// The account of disk space.
    pub(crate) space: Account,
    /// A background fsync of buffered writes is scheduled.
    pub sync_armed: AtomicBool,
    /// The disk is full, and puts are rejected.
    pub disk_full: AtomicBool,
    /// The database is closed and rejects all calls.
    pub closed: AtomicBool,
    /// The earliest time at which a finished job may trim the allocator again, in microseconds of the monotonic clock.
    pub trimmed_until_micros: AtomicU64,
    /// Obsolete files that wait to be deleted.
    pub removals: Arc<Removals>,
    /// The open SSTables (see [`Core::table`]).
    pub tables: TableCache,
    /// Held while the directory is open for writing.
    pub lock: Mutex<Option<Box<dyn firn_io::fs::FileLock>>>,
    /// The reason why the WAL is unusable, once it has failed.
    pub poisoned: Mutex<Option<String>>,
    /// A flush or a compaction has panicked (see [`Core::run_job`]).
    pub(crate) job_panicked: AtomicBool,
    /// SSTables and blob files found to be damaged; some may have become obsolete since. The string is the last
    /// reported reason why the file could not be repaired from a peer, or empty.
    pub damaged: Mutex<BTreeMap<FileId, String>>,
    /// The files that compactions could not read.
    pub(crate) set_aside: SetAside,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl Core {
    /// The log of a database that is open for writing.
    pub fn log(&self) -> Result<&Log> {
        self.log
            .as_ref()
            .ok_or(Error::Closed(if self.external.is_some() {
                "the database can only be written through its replicated log"
            } else {
                "the database is open for reading only"
            }))
    }

    /// Fails if the database is read-only.
    pub fn check_writable(&self) -> Result<()> {
        match &self.external {
            Some(_) => Ok(()),
            None => self.log().map(|_| ()),
        }
    }

    /// Fails if the database is closed.
    #[inline]
    pub fn check_open(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::Closed("the database is closed"));
        }
        Ok(())
    }

    /// Fails if the database is closed or the tree's namespace has been dropped.
    #[inline]
    pub fn check_tree(&self, tree: &Tree) -> Result<()> {
        self.check_open()?;
        if tree.is_dropped() {
            return Err(Error::NamespaceNotFound(tree.name.to_string()));
        }
        Ok(())
    }

    /// Makes the allocator return freed memory to the OS. Freed job buffers of several megabytes, interleaved with
    /// small cache blocks, and evicted blocks would otherwise stay resident.
    pub fn trim_memory(&self) {
        const LARGE_BYTES: usize = 4 << 20;
        if self.settings.memtable_bytes >= LARGE_BYTES && !self.env.exec.is_stepped() {
            firn_io::pages::trim_allocator();
        }
    }

    /// Calls [`Core::trim_memory`] after a job, with a rate limit. Trimming scans the whole heap however small the job
    /// was, so it is limited to about 5% of the elapsed time.
    pub fn trim_after_job(&self) {
        const PAUSE_FACTOR: u32 = 20;
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let started = self.env.clock.monotonic();
        if micros(started) < self.trimmed_until_micros.load(Ordering::Relaxed) {
            return;
        }
        self.trim_memory();
        let ended = self.env.clock.monotonic();
        let until = ended + ended.saturating_sub(started) * PAUSE_FACTOR;
        self.trimmed_until_micros
            .store(micros(until), Ordering::Relaxed);
    }

    /// Makes a tree's active memtable immutable. The caller holds the commit lock. Returns whether there is a memtable
    /// to flush.
    ///
    /// With an external log, the memtables of all trees are rotated together.
    pub fn rotate(&self, commit: &CommitState, tree: &Arc<Tree>) -> Result<bool> {
        if let Some(external) = &self.external {
            return Ok(external.cut(self.trees.load().iter(), commit.last_seqno));
        }
        let end = self.log()?.appended();
        let is_rotated = tree.rotate(commit.last_seqno, end);
        if is_rotated {
            self.overview.note_retired(tree);
        }
        Ok(is_rotated)
    }

    /// Gives a tree the levels that the manifest lists for it.
    pub(crate) fn install_levels(&self, tree: &Tree) {
        let install = |levels| tree.update(|state| state.levels = levels);
        self.versions.with_current(tree.id, install);
    }

    /// Like [`Core::install_levels`], and also removes the flushed memtable. Returns the bytes of memory to release.
    pub(crate) fn install_flush(&self, tree: &Tree, flushed: &Arc<Immutable>) -> usize {
        let install = |levels| tree.finish_flush(flushed, levels);
        self.versions.with_current(tree.id, install)
    }

    /// Updates the scheduling statistics after the levels of a tree have changed.
    pub fn reshaped(&self, tree: &Tree) {
        let state = tree.state();
        let mut backlog = CompactionBacklog {
            l0_files: state.levels.files(0).len(),
            debt_bytes: pick::debt_bytes(&state.levels, &self.pick_options()),
        };
        // Hide a backlog that is due to a damaged file from the pacer: slowing the writers of all trees would not
        // shrink it.
        if self.set_aside.has_table_of(&state.levels) {
            backlog.debt_bytes = 0;
        }
        if self.set_aside.obstacle_in(&state.levels).is_some() {
            backlog.l0_files = 0;
        }
        self.limit_collection_debt(tree, &state.levels);
        self.overview.reshaped(tree.id, backlog);
        self.space.record(tree.id, Footprint::of(&state.levels));
        if tree.is_dropped() {
            // A concurrent namespace drop may already have cleared the statistics, so undo the update.
            self.overview
                .reshaped(tree.id, CompactionBacklog::default());
            self.space.record(tree.id, Footprint::default());
        }
    }

    /// Records that a tree's active memtable contains deletes. Returns true for its first delete, after which a flush
    /// may become due.
    #[inline]
    pub fn note_deletes(&self, tree: &Tree) -> bool {
        let is_first_delete = tree.note_deletes();
        if is_first_delete {
            let now = self.env.clock.monotonic();
            self.overview.note_deletes(tree.id, now);
        }
        is_first_delete
    }

    /// Releases a snapshot's pin. Schedules background work if a compaction was waiting for that.
    pub fn unpin(self: &Arc<Self>, seqno: SeqNo) {
        self.snapshots.unpin(seqno);
        if self.overview.waited_for(self.snapshots.oldest()) {
            self.schedule_soon();
        }
    }

    /// Runs the scheduler on a background thread.
    pub fn schedule_soon(self: &Arc<Self>) {
        let Some(schedule) = self.schedule else {
            return;
        };
        let weak = Arc::downgrade(self);
        let schedule_job = move || {
            if let Some(core) = weak.upgrade() {
                schedule(&core);
            }
        };
        self.env.exec.submit(Priority::Low, Box::new(schedule_job));
    }

    /// The picker options common to all trees. The caller fills in the per-tree fields.
    pub fn pick_options(&self) -> PickOptions {
        let settings = &self.settings;
        let memtable_bytes = self.space.limit_size(settings.memtable_bytes as u64);
        PickOptions {
            l0_trigger: settings.given.l0_compaction_trigger,
            level_ratio: settings.given.level_ratio,
            base_bytes: memtable_bytes.saturating_mul(4),
            sstable_bytes: self.sstable_bytes(),
            room: self.balance().room,
            blob_garbage_ratio: settings.given.blob_garbage_ratio,
            reclaim: self.disk_full.load(Ordering::Relaxed),
            read_debt: 0,
            flushing: false,
            now_ms: self.droppable_ms(),
        }
    }

    /// The time, in Unix milliseconds, up to which expired entries may be dropped from files.
    pub fn droppable_ms(&self) -> u64 {
        let flushed_ms = self.external.as_ref().map(|external| external.flushed_ms());
        let pinned_ms = self.snapshots.oldest_time(&self.expiry_horizon);
        flushed_ms.map_or(pinned_ms, |flushed_ms| flushed_ms.min(pinned_ms))
    }

    /// Subtracts released memtable memory from the total.
    pub fn uncount_memtables(&self, bytes: usize) {
        let order = Ordering::Relaxed;
        let subtract = |count: usize| Some(count.saturating_sub(bytes));
        // Cannot fail: the closure always returns `Some`.
        let _ = self.memtables_bytes.try_update(order, order, subtract);
    }

    /// Recomputes the total memory of all memtables.
    pub fn recount_memtables(&self) {
        let bytes = self
            .trees
            .load()
            .iter()
            .map(|tree| tree.memtable_bytes())
            .sum();
        self.memtables_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The oldest WAL position that any tree needs, ignoring the memtable identified by `flushed`.
    pub fn log_needed_from(&self, flushed: Option<(Lsn, NamespaceId)>) -> Result<Lsn> {
        // Take the commit lock, so that every appended record is already registered with its tree.
        let _no_write = self.commit_lock();
        let appended = self.log()?.appended();
        let oldest = self.overview.oldest_need(flushed);
        Ok(oldest.map_or(appended, |(lsn, _)| lsn))
    }

    /// The limit on the changes that are retained for watches.
    pub(crate) fn feed_limit(&self) -> changefeed::FeedLimit {
        let given = &self.settings.given;
        self.feed.limit.lock().unwrap_or(changefeed::FeedLimit {
            bytes: given.changefeed_bytes,
            age: given.changefeed_age,
            extends_log: true,
        })
    }

    /// Deletes WAL segments that neither recovery nor watches need. On a full disk nothing is retained for watches.
    pub fn trim_log(&self) -> Result<()> {
        let log = self.log()?;
        let is_full = self.disk_full.load(Ordering::Acquire);
        self.fit_log()?;
        // Trim only up to the position in the manifest, even if less is needed by now: recovery starts there.
        let Some(start) = self.versions.log_start() else {
            return Ok(());
        };
        let limit = self.feed_limit();
        let bytes = if is_full {
            self.feed.hold(None);
            0
        } else if self.space.retains_log.load(Ordering::Relaxed) {
            limit.bytes
        } else {
            0
        };
        let limits = (bytes, limit.age);
        let now = self.env.clock.monotonic();
        let keep = self.feed.keep_from(&log.segments(), start, limits, now);
        log.remove_before(keep.min(start))?;
        Ok(())
    }

    /// Updates [`Core::jobs`] from `work`. The count is set to zero while a high-priority compaction runs. Call this
    /// after changing the job counts, before releasing the work lock.
    pub fn note_jobs(&self, work: &WorkState) {
        let jobs = match work.prompt_compactions {
            0 => work.flushes + work.compactions,
            _ => 0,
        };
        self.jobs.store(jobs, Ordering::Relaxed);
    }

    /// Runs a manifest change on the caller's thread and counts it as a compaction. Closing the database then waits for
    /// the change, because another process may own the directory after the close.
    ///
    /// The caller must run the scheduler afterwards, since a compaction may have waited for the slot. Fails if the
    /// database is closed.
    pub(crate) fn run_as_job<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        {
            let mut work = self.work.lock();
            self.check_open()?;
            work.compactions += 1;
            self.note_jobs(&work);
        }
        let result = work();
        {
            let mut work = self.work.lock();
            work.compactions -= 1;
            self.note_jobs(&work);
        }
        self.work_done.notify_all();
        result
    }

    /// Runs the work of a flush or a compaction on a background thread, and turns a panic into an error, so that no
    /// caller waits for the job forever. The manifest and the trees may then disagree, so later jobs and writes fail
    /// too, and the next open recovers from the files.
    pub(crate) fn run_job<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        const PANICKED: &str = "a background job panicked: close the database and open it again";
        if self.env.exec.is_stepped() {
            // The job runs on its caller's thread, which gets the panic.
            return self.urgency.run(work);
        }
        if !self.job_panicked.load(Ordering::Acquire) {
            if let Ok(result) = self.urgency.run(|| catch_unwind(AssertUnwindSafe(work))) {
                return result;
            }
            self.job_panicked.store(true, Ordering::Release);
            self.poisoned.lock().get_or_insert_with(|| PANICKED.into());
            self.feed.wake();
        }
        Err(Error::Poisoned(PANICKED.into()))
    }

    /// Waits until `done` returns `Some`. With a stepped executor, runs queued background jobs on this thread.
    pub fn wait_for<T>(&self, mut done: impl FnMut(&mut WorkState) -> Option<T>) -> T {
        loop {
            {
                let mut work = self.work.lock();
                if let Some(result) = done(&mut work) {
                    return result;
                }
                if !self.env.exec.is_stepped() {
                    self.work_done
                        .wait_for(&mut work, Duration::from_millis(50));
                    continue;
                }
            }
            if !self.env.exec.run_one() {
                // Only timers are left: let the manual clock reach them.
                self.env.clock.sleep(Duration::from_millis(1));
            }
        }
    }

    /// Records that an SSTable or a blob file is damaged. Returns false if `path` is neither.
    pub fn note_damaged(&self, path: &Path) -> bool {
        let name = path.file_name().and_then(|name| name.to_str());
        let kind = name.and_then(filenames::parse);
        let Some(FileKind::Sstable(id) | FileKind::Blob(id)) = kind else {
            return false;
        };
        self.damaged.lock().entry(id).or_default();
        true
    }

    /// Records and reports corruption, or a read error on an SSTable or a blob file, for `peer_repair`.
    pub fn note_error(&self, error: &Error) {
        let (path, offset, detail) = match error {
            Error::Corruption {
                path,
                offset,
                detail,
            } => {
                self.note_damaged(path);
                (path, *offset, detail.clone())
            }
            Error::Io(error) if error.is_unreadable() && self.note_damaged(&error.path) => {
                let offset = error.offset.unwrap_or(0);
                (&error.path, offset, error.source.to_string())
            }
            _ => return,
        };
        self.observer.counters.corruptions.add(1);
        self.observer.emit(Event::Corruption {
            path: path.clone(),
            offset,
            detail,
        });
    }

    /// Reports why a damaged SSTable could not be repaired from a peer, unless the reason is unchanged.
    pub fn note_not_refilled(&self, id: FileId, reason: &str) {
        match self.damaged.lock().get_mut(&id) {
            Some(reported_reason) if *reported_reason != reason => {
                reason.clone_into(reported_reason)
            }
            _ => return,
        }
        self.observer.emit(Event::TableNotRefilled {
            path: filenames::sstable_path(&self.dir, id),
            reason: reason.into(),
        });
    }

    /// Marks the WAL as failed, reports the first failure, and returns the error for writers.
    pub fn poison(&self, error: &firn_io::Error) -> Error {
        let mut poisoned = self.poisoned.lock();
        let text = match &*poisoned {
            Some(text) => text.clone(),
            None => {
                let text = format!("the log failed: {error}");
                *poisoned = Some(text.clone());
                self.observer.emit(Event::LogPoisoned {
                    error: error.to_string(),
                });
                self.feed.wake();
                text
            }
        };
        Error::Poisoned(text)
    }

    /// Allocates a file number.
    pub fn next_file_id(&self) -> FileId {
        self.versions.next_file_id()
    }
}

/// The current Unix time in milliseconds, read at most once per operation and only if something
/// expires.
#[derive(Debug)]
pub(crate) struct Now<'a> {
    clock: &'a dyn firn_io::clock::Clock,
    /// If set, the time is read from this expiry horizon instead of from the clock.
    horizon: Option<&'a ExpiryHorizon>,
    read: std::cell::Cell<Option<u64>>,
}

impl<'a> Now<'a> {
    /// Creates a value that reads the clock on first use.
    pub(crate) fn new(env: &'a Env) -> Self {
        Self {
            clock: &*env.clock,
            horizon: None,
            read: std::cell::Cell::new(None),
        }
    }

    /// Creates a value that reads the database's horizon on first use.
    #[inline]
    pub(crate) fn of(core: &'a Core) -> Self {
        Self {
            horizon: Some(&core.expiry_horizon),
            ..Self::new(&core.env)
        }
    }

    /// Creates a value that stands for the time `unix_ms`.
    pub(crate) fn fixed(env: &'a Env, unix_ms: u64) -> Self {
        let now = Self::new(env);
        now.read.set(Some(unix_ms));
        now
    }

    /// The time in Unix milliseconds; the same on every call.
    pub(crate) fn unix_ms(&self) -> u64 {
        match self.read.get() {
            Some(now) => now,
            None => {
                let now = match self.horizon {
                    Some(horizon) => horizon.time_ms(),
                    None => self.clock.unix_ms(),
                };
                self.read.set(Some(now));
                now
            }
        }
    }
}

/// Removes a file that may not be there; for clean-up after a failure, where the first error is the
/// one to report.
pub(crate) fn remove_quietly(env: &Env, path: &Path) {
    // If this fails, the next open deletes the file as an orphan.
    let _ = env.fs.remove_file(path);
}

/// The error of a job that is interrupted because the database is closing.
pub(crate) fn closing() -> Error {
    Error::Closed("the database is being closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memtables_follow_a_large_memory_as_far_as_the_disk_allows() {
        for (memory_mib, disk_gib, memtable_mib) in [
            (512, 1_024, 64),
            (2_048, 1_024, 64),
            (8_192, 1_024, 256),
            (65_536, 1_024, 512),
            (8_192, 32, 128),
            (8_192, 1, 64),
        ] {
            let options = Options {
                memory_bytes: memory_mib << 20,
                ..Options::default()
            };
            let settings = Settings::for_disk(options, disk_gib << 30).unwrap();
            assert_eq!(settings.memtable_bytes, memtable_mib << 20);
            assert_eq!(settings.sstable_bytes, 64 << 20);
            assert_eq!(settings.log_segment_bytes, 8 << 20);
        }
    }
}
