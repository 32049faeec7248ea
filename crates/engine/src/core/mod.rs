//! What all parts of an open database share, and the small steps that more than one of them takes.
//!
//! Locks, in the order in which they may be taken: `checkpoint`, `namespace_change`, `commit`
//! (sequence numbers, log order, active memtables), a tree's change lock, the version set's, `work`
//! (who runs what in the background). Apart from the first two none is held across a sync of the log.

pub mod feed;
pub(crate) mod group;
mod open_files;
pub mod publish;
mod removals;
pub mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use firn_io::Env;
use firn_io::exec::Priority;
use firn_io::wal::{Log, Lsn};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::base::error::{Error, Result};
use crate::base::event::{Event, Observer};
use crate::base::key::{FileId, NamespaceId, SeqNo};
use crate::base::names::{self, FileKind};
use crate::base::options::{Compression, Options};
use crate::compaction::pacing::Pacer;
use crate::compaction::pick::{self, PickOptions};
use crate::core::feed::Feed;
use crate::core::group::{Group, Write};
use crate::core::open_files::{OpenBlobs, Share};
use crate::core::publish::{Acks, Queue};
pub use crate::core::removals::{Removal, Removals};
use crate::core::snapshot::SnapshotList;
use crate::external::state::External;
use crate::table::cache::BlockCache;
use crate::table::memtable::ChunkPool;
use crate::table::sstable::{Table, TableOptions};
use crate::tree::overview::{Overview, Shape};
pub use crate::tree::trees::Trees;
use crate::tree::version::FileMeta;
use crate::tree::version::set::VersionSet;
use crate::tree::{BlobSlot, TableFile, TableSlot, Tree};

/// The kind of log record that holds a batch. **Stored on disk.**
pub const RECORD_BATCH: u8 = 1;
/// The kind of log record that says that a namespace was dropped (see `feed`). **Stored on disk.**
pub const RECORD_DROP: u8 = 2;

/// Tables are opened before they are read only while fewer than this are open: each takes a file descriptor.
pub const MOST_OPEN_AHEAD: usize = 256;
/// Memtables of [`Settings::memtable_bytes`] that may wait for their flush before writers wait too. They are
/// retired earlier: it may be one more.
pub const MAX_IMMUTABLES: usize = 2;

/// [`Options`] with every default filled in.
#[derive(Clone, Debug)]
pub struct Settings {
    /// As given.
    pub given: Options,
    /// Bytes of one memtable, and of what is written while it is flushed.
    pub memtable_bytes: usize,
    /// Bytes at which a memtable is retired. A fast writer fills about half as much again while this is
    /// flushed. (Not where the log is somebody else's: writers are not that fast there, and memtables of all
    /// trees are retired together.)
    pub retire_bytes: usize,
    /// Bytes of all memtables together before the largest is flushed.
    pub memtables_bytes: usize,
    /// Bytes for cached blocks and open tables.
    pub cache_bytes: usize,
    /// Target size of an SSTable.
    pub sstable_bytes: u64,
    /// Bytes of a log segment.
    pub log_segment_bytes: u64,
    /// Bytes of log kept before trees are flushed to free it.
    pub log_bytes: u64,
}

/// Smaller log segments would be changed too often.
const MIN_LOG_SEGMENT_BYTES: u64 = 8 << 10;
/// The log takes no larger ones.
const MAX_LOG_SEGMENT_BYTES: u64 = 1 << 30;
/// Least memory that a database can be opened with.
const MIN_MEMORY_BYTES: usize = 8 << 20;

impl Settings {
    /// Fills in the defaults. Errors: a value that cannot work, by its name.
    pub fn new(given: Options) -> Result<Self> {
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
                "restart_interval and l0_compaction_trigger must be at least 1, level_ratio 2"
                    .into(),
            );
        }
        #[cfg(not(feature = "zstd"))]
        if given.compression == Compression::Zstd
            || given.bottom_compression == Some(Compression::Zstd)
        {
            return wrong("compression zstd needs a build with the feature \"zstd\"".into());
        }
        let memory = given.memory_bytes;
        let memtable_bytes = given
            .memtable_bytes
            .unwrap_or_else(|| (memory / 8).clamp(1 << 20, 64 << 20))
            .max(16 << 10);
        let memtables_bytes = memtable_bytes.saturating_mul(MAX_IMMUTABLES);
        let log_segment_bytes = given
            .log_segment_bytes
            .unwrap_or(memtable_bytes as u64 / 8)
            .clamp(MIN_LOG_SEGMENT_BYTES, MAX_LOG_SEGMENT_BYTES);
        // What is left for the cache after three memtables (or four of the size at which they are retired:
        // one filling, the others waiting), the mapped log segment, and buffers of flush and compaction.
        let taken = memtable_bytes
            .saturating_mul(MAX_IMMUTABLES + 1)
            .saturating_add(log_segment_bytes as usize)
            .saturating_add(memory / 8);
        let cache_bytes = given
            .cache_bytes
            .unwrap_or_else(|| memory.saturating_sub(taken).max(memory / 8));
        let sstable_bytes = given
            .sstable_bytes
            .unwrap_or((memtable_bytes as u64).max(2 << 20))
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

    /// How a table of `level` is written; `bottom` if it is the last level with data.
    pub fn table_options(&self, bottom: bool) -> TableOptions {
        TableOptions::from_options(&self.given, bottom)
    }
}

/// What the commit lock guards.
#[derive(Debug, Default)]
pub struct CommitState {
    /// The newest operation that has a number.
    pub last_seqno: SeqNo,
    /// Batches that wait for their publication, in order.
    pub unpublished: Queue,
}

/// How the jobs of one kind fare.
#[derive(Debug, Default)]
pub struct Attempts {
    /// A retry timer is set.
    pub retry_armed: bool,
    /// Failures in a row, for the backoff.
    pub failures: u32,
    /// Why the last job failed; cleared by the next success, and when there is nothing to retry.
    pub last_error: Option<Error>,
}

impl Attempts {
    /// Whether no job is to start before the retry timer fires.
    pub fn must_rest(&self) -> bool {
        self.retry_armed && self.last_error.is_some()
    }
}

/// What runs in the background.
#[derive(Debug, Default)]
pub struct WorkState {
    /// Flush jobs submitted and not ended.
    pub flushes: usize,
    /// Compaction jobs submitted and not ended.
    pub compactions: usize,
    /// Those of them that give way to nobody.
    pub prompt_compactions: usize,
    /// How flushes fare.
    pub flush: Attempts,
    /// How compactions fare.
    pub compaction: Attempts,
    /// A timer is set that looks whether a full disk has room again.
    pub room_armed: bool,
    /// While set, only memtables up to this number are flushed: a checkpoint wants one cut through
    /// all trees.
    pub flush_only_up_to: Option<SeqNo>,
    /// Compaction is paused (by whoever needs the files to stand still).
    pub compaction_paused: usize,
    /// Someone waits for all compaction to be done.
    pub draining: bool,
}

/// An open database.
pub struct Core {
    /// The world outside.
    pub env: Env,
    /// Where the files are.
    pub dir: PathBuf,
    /// How it was opened.
    pub settings: Settings,
    /// Counters and the listener.
    pub observer: Arc<Observer>,
    /// Cached blocks.
    pub cache: Arc<BlockCache>,
    /// The log; `None` if open for reading only, or if another log is the database's.
    pub log: Option<Log>,
    /// What is known of the other log that the database has instead of its own.
    pub external: Option<External>,
    /// The manifest and the files it names.
    pub versions: VersionSet<TableSlot, BlobSlot>,
    /// What must stay readable.
    pub snapshots: SnapshotList,
    /// The trees.
    pub trees: ArcSwap<Trees>,
    /// What is known of them together.
    pub overview: Overview,
    /// One at a time: creating and dropping namespaces.
    pub namespace_change: Mutex<()>,
    /// Trees of namespaces that are out of reach but, as far as a restart can know, not yet dropped:
    /// the log that they need stays. Changes under the commit lock.
    pub leaving: Mutex<Vec<Arc<Tree>>>,
    /// One at a time: checkpoints, of which two may be asked for in the same place.
    pub checkpoint: Mutex<()>,
    /// Those who wait for their write to be durable.
    pub(crate) writers: Group<Write>,
    /// Orders writes.
    pub commit: Mutex<CommitState>,
    /// Where the memory of memtables comes from.
    pub chunks: Arc<ChunkPool>,
    /// Memory of all memtables, in bytes.
    pub memtables_bytes: AtomicUsize,
    /// What runs in the background.
    pub work: Mutex<WorkState>,
    /// Jobs in the background when `work` was last left: for writers, who must not wait for its lock.
    pub jobs: AtomicUsize,
    /// When a writer's turn ended last while there were any, in microseconds of the monotonic clock.
    pub turn_ended_micros: AtomicU64,
    /// Notified when a background job ended.
    pub work_done: Condvar,
    /// Slows writers down when background work is behind.
    pub pacer: Pacer,
    /// Starts the background work that is due (`work::schedule`, which lies above); `None` if open for
    /// reading only.
    pub schedule: Option<fn(&Arc<Self>)>,
    /// Acknowledgements that wait for the log (see `commit`).
    pub acks: Acks,
    /// What the changefeed knows.
    pub feed: Feed,
    /// The log segment that was current at the last look at the log's size.
    pub log_segment: AtomicU32,
    /// A background sync of buffered writes is on its way.
    pub sync_armed: AtomicBool,
    /// Puts are refused.
    pub disk_full: AtomicBool,
    /// No call is accepted any more.
    pub closed: AtomicBool,
    /// Until when the end of a job does not trim the allocator, by the monotonic clock.
    pub trimmed_until_micros: AtomicU64,
    /// Files that are on their way out.
    pub removals: Arc<Removals>,
    /// Tables that are open, and the clock hand that closes them (see [`Core::table`]).
    pub tables: OpenTables,
    /// Held while the directory is open for writing.
    pub lock: Mutex<Option<Box<dyn firn_io::fs::FileLock>>>,
    /// Set once the log is known to be unusable.
    pub poisoned: Mutex<Option<String>>,
    /// SSTables that were found damaged, perhaps no longer in use, and why they could not be refilled, as was told
    /// last.
    pub damaged: Mutex<BTreeMap<FileId, String>>,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

/// Tables that are open, so that their indexes and filters stay within the budget.
#[derive(Debug, Default)]
pub struct OpenTables {
    /// Bytes of indexes and filters in memory.
    pub bytes: AtomicUsize,
    /// Those that are open, in the order in which the clock hand meets them.
    ring: Mutex<VecDeque<std::sync::Weak<TableFile>>>,
    /// Those that are opened from now on are read through mappings.
    are_mapped: AtomicBool,
    share: Share,
    blobs: OpenBlobs,
}

impl OpenTables {
    /// None yet, in a process that may have so many files open; `None`: any number.
    pub fn within(most_open_files: Option<u64>) -> Self {
        Self {
            share: Share::of(most_open_files),
            ..Self::default()
        }
    }
}

impl Core {
    /// The log of a database that is open for writing.
    pub fn log(&self) -> Result<&Log> {
        self.log
            .as_ref()
            .ok_or(Error::Closed(if self.external.is_some() {
                "the database is written by its replicated log only"
            } else {
                "the database is open for reading only"
            }))
    }

    /// Refuses what changes files where they are only read.
    pub fn check_writable(&self) -> Result<()> {
        match &self.external {
            Some(_) => Ok(()),
            None => self.log().map(|_| ()),
        }
    }

    /// Refuses calls after close.
    #[inline]
    pub fn check_open(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::Closed("the database is closed"));
        }
        Ok(())
    }

    /// The tree of a namespace that a caller names by handle.
    #[inline]
    pub fn check_tree(&self, tree: &Tree) -> Result<()> {
        self.check_open()?;
        if tree.is_dropped() {
            return Err(Error::NamespaceNotFound(tree.name.to_string()));
        }
        Ok(())
    }

    /// The open table behind a file. Opens it if need be, and then closes others that have not been
    /// used for long if indexes and filters exceed half of the cache.
    #[inline]
    pub fn table(&self, file: &Arc<TableFile>) -> Result<Arc<Table>> {
        if let Some(table) = file.table().and_then(TableSlot::get) {
            return Ok(table);
        }
        self.open_table(file)
    }

    #[cold]
    fn open_table(&self, file: &Arc<TableFile>) -> Result<Arc<Table>> {
        let path = names::sstable_path(&self.dir, file.meta.id);
        let handle = self.open_to_read(&path)?;
        let table = Arc::new(Table::open(handle, file.meta.id, Arc::clone(&self.cache))?);
        let meta = &file.meta;
        let tombstones = table.range_tombstones();
        let is = FileMeta::of_table(meta.id, table.file_bytes(), table.properties(), tombstones);
        if !meta.is_same_table(&is) {
            let detail = "it is another table than the manifest says";
            return Err(Error::corruption(path, 0, detail));
        }
        if file.expiry().is_none()
            && let Some(expiry) = is.expiry
        {
            file.set_expiry(expiry);
        }
        file.set_range_tombstones(tombstones);
        let slot = file.table_or_open(|_| Ok::<_, Error>(TableSlot::default()))?;
        let (table, fresh) = slot.install(table);
        if fresh {
            self.tables.ring.lock().push_back(Arc::downgrade(file));
            // After it is in the ring, so that `map_tables` at the same time misses none.
            if self.tables.are_mapped.load(Ordering::Relaxed) {
                table.map();
            }
            self.shrink_tables();
        }
        Ok(table)
    }

    /// Opens tables before somebody reads them, as long as few are open and indexes and filters take little of the
    /// cache: the first reader need not do it then, while others wait for the same. Returns whether there may be
    /// more. Errors: one cannot be opened, of which whoever reads it is told, too.
    pub fn open_ahead<'f>(
        &self,
        files: impl IntoIterator<Item = &'f Arc<TableFile>>,
    ) -> Result<bool> {
        let most = MOST_OPEN_AHEAD.min(self.tables.share.tables / 2);
        for file in files {
            if self.tables.bytes.load(Ordering::Relaxed) >= self.settings.cache_bytes / 4
                || self.tables.ring.lock().len() >= most
                || self.closed.load(Ordering::Relaxed)
            {
                return Ok(false);
            }
            if file.table().is_some_and(|slot| slot.peek().is_some()) {
                continue;
            }
            self.open_table(file)?;
            if let Some(slot) = file.table() {
                // Nobody has read it yet.
                slot.take_used();
            }
        }
        Ok(true)
    }

    /// Has the general allocator give back what it keeps of freed memory: the buffers of a job, which come and go as
    /// megabytes between the small blocks of the cache, or the blocks themselves.
    pub fn trim_memory(&self) {
        const LARGE_BYTES: usize = 4 << 20;
        if self.settings.memtable_bytes >= LARGE_BYTES && !self.env.exec.is_stepped() {
            firn_io::pages::trim_allocator();
        }
    }

    /// The same at the end of a job, unless that was done a moment ago: it looks at all memory, however little the
    /// job used. So thousands of small flushes spend a twentieth of their time on it.
    pub fn trim_after_job(&self) {
        const SHARE: u32 = 20;
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let begun = self.env.clock.monotonic();
        if micros(begun) < self.trimmed_until_micros.load(Ordering::Relaxed) {
            return;
        }
        self.trim_memory();
        let ended = self.env.clock.monotonic();
        let until = ended + ended.saturating_sub(begun) * SHARE;
        self.trimmed_until_micros
            .store(micros(until), Ordering::Relaxed);
    }

    /// Closes tables until indexes and filters take at most half of the cache and no more are open than their share
    /// (a second chance for those read since the hand last passed), and gives the block cache what they leave.
    /// Called when a table was opened and when a version has let go of files.
    pub fn shrink_tables(&self) {
        let limit = self.settings.cache_bytes / 2;
        let mut ring = self.tables.ring.lock();
        let mut bytes = 0;
        ring.retain(|weak| {
            let table = weak
                .upgrade()
                .and_then(|file| file.table().and_then(TableSlot::peek));
            bytes += table.as_ref().map_or(0, |table| table.pinned_bytes());
            table.is_some()
        });
        let mut chances = 2 * ring.len();
        let most = self.tables.share.tables;
        while (bytes > limit || ring.len() > most) && chances > 0 && ring.len() > 1 {
            chances -= 1;
            let Some(weak) = ring.pop_front() else { break };
            let Some(file) = weak.upgrade() else { continue };
            let Some(slot) = file.table() else { continue };
            if slot.take_used() {
                ring.push_back(weak);
            } else if let Some(table) = slot.close() {
                bytes -= table.pinned_bytes();
            }
        }
        drop(ring);
        self.tables.bytes.store(bytes, Ordering::Relaxed);
        let least = self.settings.cache_bytes / 4;
        let capacity = self.settings.cache_bytes.saturating_sub(bytes).max(least);
        self.cache.set_capacity(capacity as u64);
    }

    /// Reads tables through mappings from now on.
    pub(crate) fn map_tables(&self) {
        let ring = self.tables.ring.lock();
        self.tables.are_mapped.store(true, Ordering::Relaxed);
        let files = ring.iter().filter_map(std::sync::Weak::upgrade);
        files
            .filter_map(|file| file.table()?.peek())
            .for_each(|table| table.map());
    }

    /// Closes all tables that nobody reads now.
    fn close_tables(&self) {
        for file in self.tables.ring.lock().drain(..) {
            if let Some(slot) = file.upgrade().as_ref().and_then(|file| file.table()) {
                drop(slot.close());
            }
        }
        self.tables.bytes.store(0, Ordering::Relaxed);
    }

    /// Takes the commit lock.
    pub fn lock_commit(&self) -> MutexGuard<'_, CommitState> {
        self.commit.lock()
    }

    /// Retires the active memtable of a tree. Under the commit lock. Returns whether there is a
    /// memtable to flush.
    ///
    /// Where another log is the database's, the memtables of all trees are retired together.
    pub fn rotate(&self, commit: &CommitState, tree: &Arc<Tree>) -> Result<bool> {
        if let Some(external) = &self.external {
            return Ok(external.cut(self.trees.load().iter(), commit.last_seqno));
        }
        let end = self.log()?.appended();
        let is_retired = tree.rotate(commit.last_seqno, end);
        if is_retired {
            self.overview.note_retired(tree);
        }
        Ok(is_retired)
    }

    /// Notes that the levels of a tree have changed.
    pub fn reshaped(&self, tree: &Tree) {
        let state = tree.state();
        let shape = Shape {
            l0_files: state.levels.files(0).len(),
            debt_bytes: pick::debt_bytes(&state.levels, &self.pick_options()),
        };
        self.overview.reshaped(tree.id, shape);
        if tree.is_dropped() {
            // Whoever dropped it may have had it forgotten before.
            self.overview.reshaped(tree.id, Shape::default());
        }
    }

    /// Notes that the active memtable of a tree deletes. Returns whether that is news: then work may be due later.
    #[inline]
    pub fn note_deletes(&self, tree: &Tree) -> bool {
        let is_news = tree.note_deletes();
        if is_news {
            let now = self.env.clock.monotonic();
            self.overview.note_deletes(tree.id, now);
        }
        is_news
    }

    /// Takes back the pin of a snapshot, and has what it held back looked at if it was the last to do so.
    pub fn unpin(self: &Arc<Self>, seqno: SeqNo) {
        self.snapshots.unpin(seqno);
        if self.overview.waited_for(self.snapshots.oldest()) {
            self.schedule_soon();
        }
    }

    /// Has it looked for work, by another thread.
    pub fn schedule_soon(self: &Arc<Self>) {
        let Some(schedule) = self.schedule else {
            return;
        };
        let weak = Arc::downgrade(self);
        let look = move || {
            if let Some(core) = weak.upgrade() {
                schedule(&core);
            }
        };
        self.env.exec.submit(Priority::Low, Box::new(look));
    }

    /// How the picker is set, but for what is of one tree.
    pub fn pick_options(&self) -> PickOptions {
        let settings = &self.settings;
        PickOptions {
            l0_trigger: settings.given.l0_compaction_trigger,
            level_ratio: settings.given.level_ratio,
            base_bytes: (settings.memtable_bytes as u64).saturating_mul(4),
            sstable_bytes: settings.sstable_bytes,
            blob_garbage_ratio: settings.given.blob_garbage_ratio,
            reclaim: self.disk_full.load(Ordering::Relaxed),
            read_debt: 0,
            flushing: false,
            now_ms: self.droppable_ms(),
        }
    }

    /// What expired at this time, in Unix milliseconds, may be dropped from files.
    pub fn droppable_ms(&self) -> u64 {
        match &self.external {
            Some(external) => external.flushed_ms(),
            None => self.env.clock.unix_ms(),
        }
    }

    /// Takes the memory of memtables that are gone off the count.
    pub fn uncount_memtables(&self, bytes: usize) {
        let order = Ordering::Relaxed;
        let less = |count: usize| Some(count.saturating_sub(bytes));
        // It always answers something.
        let _ = self.memtables_bytes.fetch_update(order, order, less);
    }

    /// Counts the memory of all memtables.
    pub fn recount_memtables(&self) {
        let bytes = self
            .trees
            .load()
            .iter()
            .map(|tree| tree.memtable_bytes())
            .sum();
        self.memtables_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The oldest log position that any tree needs, not counting a memtable that is about to be in
    /// an SSTable.
    pub fn log_needed_from(&self, flushed: Option<(Lsn, NamespaceId)>) -> Result<Lsn> {
        // Under the commit lock, so that no record is appended but not yet noted by its tree.
        let _no_write = self.commit.lock();
        let appended = self.log()?.appended();
        let oldest = self.overview.oldest_need(flushed);
        Ok(oldest.map_or(appended, |(lsn, _)| lsn))
    }

    /// Gives up the log that nobody needs any more: recovery, nor, while the disk has room, watches.
    pub fn trim_log(&self) -> Result<()> {
        // Up to where the manifest says and not further, even if less is needed by now: the next
        // open begins there.
        let (log, Some(start)) = (self.log()?, self.versions.log_start()) else {
            return Ok(());
        };
        let is_full = self.disk_full.load(Ordering::Acquire);
        log.set_scarce(is_full)?;
        let bytes = match is_full {
            true => {
                self.feed.hold(None);
                0
            }
            false => self.settings.given.changefeed_bytes,
        };
        let limits = (bytes, self.settings.given.changefeed_age);
        let now = self.env.clock.monotonic();
        let keep = self.feed.keep_from(&log.segments(), start, limits, now);
        log.remove_before(keep.min(start))?;
        Ok(())
    }

    /// Tells writers how many jobs run to which they should give way: none beside one that would not give the processor
    /// back before the kernel takes it. Called before the lock is left under which their number changed.
    pub fn note_jobs(&self, work: &WorkState) {
        let jobs = match work.prompt_compactions {
            0 => work.flushes + work.compactions,
            _ => 0,
        };
        self.jobs.store(jobs, Ordering::Relaxed);
    }

    /// Does what changes the manifest on the caller's thread, counted as a compaction: closing waits for it, since
    /// the directory may be somebody else's afterwards. Whoever calls this has it looked for work then: a compaction
    /// may have waited. Errors: the database is closed.
    pub(crate) fn counted<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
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

    /// Waits until `done` answers something. Runs queued background work itself where the executor
    /// is stepped.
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

    /// Remembers that a file is damaged, if it is an SSTable; whether it is.
    pub fn note_damaged(&self, path: &Path) -> bool {
        let name = path.file_name().and_then(|name| name.to_str());
        let Some(FileKind::Sstable(id)) = name.and_then(names::parse) else {
            return false;
        };
        self.damaged.lock().entry(id).or_default();
        true
    }

    /// Remembers and tells that stored bytes are damaged, or of an SSTable cannot be read: whether that lasts is
    /// looked at before anything is done about it (see `refill`).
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

    /// Tells why a damaged SSTable could not be refilled, unless that was the reason before.
    pub fn note_not_refilled(&self, id: FileId, reason: &str) {
        match self.damaged.lock().get_mut(&id) {
            Some(told) if *told != reason => reason.clone_into(told),
            _ => return,
        }
        self.observer.emit(Event::TableNotRefilled {
            path: names::sstable_path(&self.dir, id),
            reason: reason.into(),
        });
    }

    /// Makes the log's failure known and returns what writers are told.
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

    /// A new file's number.
    pub fn next_file_id(&self) -> FileId {
        self.versions.next_file_id()
    }
}

/// The current Unix time in milliseconds, read at most once per operation and only if something
/// expires.
#[derive(Debug)]
pub struct Now<'a> {
    clock: &'a dyn firn_io::clock::Clock,
    read: std::cell::Cell<Option<u64>>,
}

impl<'a> Now<'a> {
    /// Reads the clock when first asked.
    pub fn new(env: &'a Env) -> Self {
        Self {
            clock: &*env.clock,
            read: std::cell::Cell::new(None),
        }
    }

    /// The time.
    pub fn unix_ms(&self) -> u64 {
        match self.read.get() {
            Some(now) => now,
            None => {
                let now = self.clock.unix_ms();
                self.read.set(Some(now));
                now
            }
        }
    }
}

/// Removes a file that may not be there; for clean-up after a failure, where the first error is the
/// one to report.
pub fn remove_quietly(env: &Env, path: &Path) {
    // Left behind it costs space until the next open removes it as an orphan.
    let _ = env.fs.remove_file(path);
}

/// What a job answers when the database is being closed under it.
pub fn closing() -> Error {
    Error::Closed("the database is being closed")
}
