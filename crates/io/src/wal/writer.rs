//! Appending to the log and syncing it.
//!
//! # The problem
//!
//! Many threads append records, and some then wait for durability. An fsync takes far longer than an append, so one
//! fsync per record would limit throughput, and appends must continue during an fsync. An fsync is slower still if it
//! must also write file metadata, as it must when the file grows or a block is written for the first time.
//!
//! # The technique
//!
//! **Group commit** (see "Sync Mode" in RocksDB's documentation of its WAL). One sync runs at a time. A thread that
//! calls [`Log::sync_to`] while none is running captures the end of the log, syncs up to there, and wakes all waiters.
//! Each waiter then either finds its position covered or runs the next sync, which covers everything appended
//! meanwhile.
//!
//! **Preallocated and recycled segments** (as in Pebble's `record/record.go`). The log is a chain of fixed-size files,
//! by default of 1 MiB, 4 MiB, and then 8 MiB each. How a segment is prepared and written depends on the workload:
//!
//! * *Rarely synced:* the file is memory-mapped if possible, so that a small append is a copy without a system call.
//! * *Synced often* (at least once per 256 KiB): the file is recycled or zero-filled, so that syncs write no metadata.
//!   Appends use system calls.
//!
//! In both cases [`Log::append_for_sync`] may leave its records in memory, so that the next sync writes them together
//! (see `gather`). Until then, a process crash loses them.
//!
//! The log switches to the next segment if a record does not fit, or if the current segment was prepared for rare syncs
//! and syncs have become frequent. A switch normally requests a background sync.
//!
//! In a log that is synced often, that sync covers the new segment too. Otherwise a writer would wait first for the
//! sync of the filled segment, and then for a sync of its own record. In a rarely synced log, the sync only limits how
//! much a power loss can take, and covers just the filled segments. A caller that has its own rule for when to sync
//! them, as the engine has, turns this sync off ([`LogOptions::sync_filled`]).
//!
//! A background job prepares the next segment (see `next`). The job may be late, and in a single-threaded test it
//! cannot run at all while an append waits. So an append never waits for a queued job: it prepares the segment itself,
//! and waits only if another thread is already doing so. An append does not help to run the queue of background jobs
//! either, because its caller may hold locks that other jobs in the queue need. [`Log::try_append_many`] neither
//! prepares nor waits: it requests the segment and returns without appending.
//!
//! # Example
//!
//! Three threads each append 100 bytes to an empty segment and wait. A frame takes 120 bytes, and the first one starts
//! at offset 64.
//!
//! ```text
//! thread A   append -> 184   sync_to(184): fsync 1 ...................... returns
//! thread B                     append -> 304   sync_to(304): waits ...... fsync 2 ........ returns
//! thread C                       append -> 424   sync_to(424): waits .... waits again .... returns
//! synced     64                                                           184              424
//! ```
//!
//! Fsync 1 began before B and C appended, so it covers only A. Fsync 2 covers both B and C.
//!
//! # Invariants
//!
//! * When [`Log::append`] returns, the record survives a process crash. It survives a power loss once [`Log::synced`]
//!   has reached its end. A crash leaves a prefix of the records that includes all synced ones.
//! * A failed write or sync *poisons* the log: all later appends fail, and so does every wait for a position that is
//!   not yet durable. A failed sync is never retried, because the kernel may have dropped the dirty pages. A lack of
//!   disk space or file descriptors only rejects the append that meets it, unless a partial write cannot be rolled
//!   back.
//! * There are four locks, acquired in this order:
//!   1. `pool` is held while the directory changes, when a segment is prepared or retired.
//!   2. `sync` is held briefly, and records whether a thread is syncing.
//!   3. `inner` is held briefly, and guards the current segment. It is never held across a directory change or a sync,
//!      except for the sync that rolls back an out-of-space write.
//!   4. `write_order` is held while buffered records are written (see `gather`).

mod gather;
mod next;
mod recover;
mod rewrite;
mod stall;
mod sync;
mod upkeep;

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::env::Env;
use crate::error::{Error, Result};
use crate::exec::{Lane, Priority};
use crate::wal::reader::{self, Record, ReplayState, ScanReport};
use crate::wal::record::{
    FRAME_HEADER_BYTES, FrameHeader, KIND_MARKER, Lsn, MAX_KIND, MAX_PAYLOAD_BYTES, Synced,
    frame_bytes,
};
use crate::wal::segment::{
    END_RESERVE_BYTES, FIRST_SEGMENT_BYTES, FileName, MIN_SYSCALL_BYTES, Pool,
    SEGMENT_HEADER_BYTES, Segment, SegmentFile, SpareStats,
};
use crate::wal::writer::gather::{Gathered, WriteOrder, WriteTime};
use crate::wal::writer::next::{AfterNext, EarlySwitch, Next, Request, Room};
use crate::wal::writer::rewrite::Rewrites;
use crate::wal::writer::stall::StallWatch;
use crate::wal::writer::sync::SyncState;

/// Appends up to this size are assembled in a buffer and written at once.
const COALESCE_BYTES: u64 = 128 << 10;
/// The limit that applies instead of `COALESCE_BYTES` in an unmapped segment. It is higher because there the buffer
/// turns many small records into one system call.
const COALESCE_SYSCALL_BYTES: u64 = 4 << 20;
/// Maximum bytes of writeback started by [`Log::start_sync`].
const MAX_WRITEBACK_BYTES: u64 = 1 << 20;
/// Maximum capacity of the scratch buffer retained between appends.
const MAX_SCRATCH_BYTES: usize = 1 << 20;
/// The disk has room for at least this many segments, so that the empty ones take only a small part of it.
const MIN_SEGMENTS_PER_DISK: u64 = 128;

/// Called after every sync, on the syncing thread, with the durable position or the error that poisoned the log. Calls
/// are serialized and ordered, and happen before [`Log::synced`] advances and before waiting [`Log::sync_to`] calls
/// return. The listener delays the next sync, so it should be short. It must not call [`Log::sync_to`] or
/// [`Log::close`].
pub type SyncListener = Arc<dyn Fn(Result<Lsn>) + Send + Sync>;

/// Options for opening a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Segment size in bytes, clamped to between 4 KiB and 1 GiB. The first segments of a new log are smaller, and so
    /// are all on a small disk. A segment for an oversized record is larger.
    pub segment_bytes: u64,
    /// Write segments through a memory mapping if the file system supports it and the log is not synced often.
    pub mapped: bool,
    /// Number of retired segment files kept for reuse, at least 1. The last one is the reserve for a full disk.
    pub spare_segments: usize,
    /// Replaces `spare_segments` while the log is synced often, because syncing previously written blocks is faster.
    pub spare_segments_synced: usize,
    /// The position at which replay starts. `None` replays the whole log.
    pub from: Option<Lsn>,
    /// The caller has persisted everything before this position elsewhere, so the log is allowed to have a hole there.
    /// Opening the log covers such a hole with filler frames and retires earlier segments. Must not be after `from`.
    pub whole_from: Option<Lsn>,
    /// Sync each segment automatically once it is full. If `false`, the caller must bound the data lost on power
    /// failure with [`Log::request_sync_of_filled`] or other syncs.
    pub sync_filled: bool,
    /// Idle time after a sync before a marker is appended, which lets recovery detect corruption of the last batch.
    /// With `None`, a marker is appended only on close.
    pub idle_marker: Option<Duration>,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 8 << 20,
            mapped: true,
            spare_segments: 1,
            spare_segments_synced: 8,
            from: None,
            whole_from: None,
            sync_filled: true,
            idle_marker: Some(Duration::from_secs(1)),
        }
    }
}

/// A record to be appended.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// From 1 to [`MAX_KIND`]; the log gives it no meaning.
    pub kind: u8,
    /// The payload is the concatenation of these slices, at most [`MAX_PAYLOAD_BYTES`] in total.
    pub parts: &'a [&'a [u8]],
}

/// Log statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Segments in use.
    pub segments: u64,
    /// Total size in bytes of all segment files and spares.
    pub disk_bytes: u64,
    /// Bytes from the start of the oldest segment to the end of the log. Retiring segments reduces this.
    pub used_bytes: u64,
    /// Bytes of frames appended since the log was opened.
    pub appended_bytes: u64,
    /// Bytes of frames appended and not synced yet.
    pub unsynced_bytes: u64,
    /// Syncs since the log was opened.
    pub syncs: u64,
    /// Total time spent in syncs, in microseconds.
    pub sync_micros: u64,
    /// Duration of the longest sync, in microseconds.
    pub sync_max_micros: u64,
}

#[derive(Debug)]
struct Inner {
    current: Segment,
    /// The offset of the next frame in the current segment.
    position: u64,
    next: Next,
    after_next: AfterNext,
    /// The previous segment filled up quickly, so two segments are prepared ahead.
    fills_fast: bool,
    /// Two segments are prepared ahead until this monotonic time, because an append recently found no segment ready.
    late_until: Duration,
    /// The state of the background preparation that [`Log::try_append_many`] requests when it finds no segment ready.
    request: Request,
    /// An append needs the next segment, which is not ready.
    is_next_awaited: bool,
    /// The slowest segment preparation so far, in seconds per byte. 0 before the first one.
    max_prepare_secs_per_byte: f64,
    /// Monotonic time at which the current segment became current.
    segment_began_at: Duration,
    /// Filled segments that are not synced yet, oldest first. They keep their mappings.
    unsynced: VecDeque<Segment>,
    /// All live segments before the current one, oldest first.
    older: VecDeque<SegmentFile>,
    early_switch: EarlySwitch,
    poison: Option<Error>,
    closed: bool,
    /// No new sync marker is needed, because the last frame is a marker that records all earlier frames as synced, or
    /// because nothing was appended.
    is_marked: bool,
    marker_armed: bool,
    /// The last append had at least `MIN_SYSCALL_BYTES` and so used a system call.
    large_appends: bool,
    appended_bytes: u64,
    /// `appended_bytes` and the sync count at the time the current segment became current.
    segment_began: (u64, u64),
    /// The value of `appended_bytes` at the start of the last sync that covered the then-current segment. Syncs of
    /// only the filled segments do not update it.
    current_synced_bytes: u64,
    /// When `appended_bytes` reaches this value, the job that prefaults and releases mapped pages is due (see
    /// `upkeep`).
    upkeep_due_bytes: u64,
    scratch: Vec<u8>,
    /// The frames that have not been written to the files yet (see `gather`).
    gathered: Gathered,
}

struct Shared {
    /// A weak self-reference for background jobs.
    me: Weak<Shared>,
    env: Env,
    dir: PathBuf,
    options: LogOptions,
    pool: Mutex<Pool>,
    /// The pool's statistics, readable while a segment preparation holds the pool lock.
    spares: Arc<SpareStats>,
    /// The value of the last call of [`Log::set_scarce`].
    is_scarce: AtomicBool,
    sync: std::sync::Mutex<SyncState>,
    /// Signalled when a sync ends; used with `sync`. This is the standard library's condition variable, because that of
    /// `parking_lot` moves waiters to the mutex's queue. They would then wake one after another instead of all at once.
    sync_done: std::sync::Condvar,
    inner: Mutex<Inner>,
    write_order: Mutex<WriteOrder>,
    /// Signalled when a segment preparation ends; used with `inner`.
    prepared: Condvar,
    appended: AtomicU64,
    synced: AtomicU64,
    /// Segments below this number are retired or about to be.
    oldest: AtomicU32,
    /// The part of `appended_bytes` covered by the last sync.
    synced_bytes: AtomicU64,
    poisoned: AtomicBool,
    background: AtomicU8,
    /// See [`Log::defer_jobs`].
    defers_jobs: AtomicBool,
    deferred_jobs: AtomicU8,
    listener: Mutex<Option<SyncListener>>,
    syncs: AtomicU64,
    sync_micros: AtomicU64,
    sync_max_micros: AtomicU64,
    stall_watch: Mutex<StallWatch>,
    /// What [`Log::stats`] returned last.
    last_stats: Mutex<LogStats>,
    /// What [`Log::sample_segments`] returned last.
    last_segments: Mutex<Vec<(u32, u64)>>,
}

/// An open log. A directory must have only one `Log`, which the caller ensures by locking the directory.
///
/// All methods are thread-safe. Dropping the log without [`Log::close`] waits for running work and syncs nothing.
pub struct Log {
    shared: Arc<Shared>,
}

/// A log that has been replayed but is not yet open for appends.
pub struct Replayed {
    env: Env,
    dir: PathBuf,
    options: LogOptions,
    replay_state: ReplayState,
    rewrites: Rewrites,
}

impl fmt::Debug for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replayed")
            .field("dir", &self.dir)
            .field("report", &self.replay_state.report)
            .finish_non_exhaustive()
    }
}

impl Replayed {
    /// The second half of [`Log::open`]: seals the end of the log on disk and makes all replayed records durable.
    ///
    /// # Errors
    /// An I/O error.
    pub fn open(self) -> Result<(Log, ScanReport)> {
        Log::recover(self)
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("dir", &self.shared.dir)
            .field("appended", &self.appended())
            .field("synced", &self.synced())
            .finish_non_exhaustive()
    }
}

fn invalid(op: &'static str, path: &Path, detail: String) -> Error {
    Error::new(
        op,
        path,
        std::io::Error::new(std::io::ErrorKind::InvalidInput, detail),
    )
}

impl Log {
    /// Opens the log in `dir`, creating it if missing. Passes every record from [`LogOptions::from`] on to `replay`,
    /// then seals the end of the log on disk and makes all replayed records durable. [`crate::wal`] lists the recovery
    /// steps.
    ///
    /// # Errors
    /// Corruption, with file and offset, in which case no byte was changed. An error from `replay`, or an I/O error.
    pub fn open<E: From<Error>>(
        env: Env,
        dir: &Path,
        options: LogOptions,
        replay: impl FnMut(Record<'_>) -> std::result::Result<(), E>,
    ) -> std::result::Result<(Self, ScanReport), E> {
        Ok(Self::replay(env, dir, options, replay)?.open()?)
    }

    /// The first half of [`Log::open`]: replays all records. The caller can process them while [`Replayed::open`] waits
    /// for the disk.
    ///
    /// # Errors
    /// Fails like [`Log::open`].
    pub fn replay<E: From<Error>>(
        env: Env,
        dir: &Path,
        mut options: LogOptions,
        replay: impl FnMut(Record<'_>) -> std::result::Result<(), E>,
    ) -> std::result::Result<Replayed, E> {
        env.fs.create_dir_all(dir)?;
        // Some file systems report no size.
        let disk = env.fs.space(dir).ok().filter(|space| space.total > 0);
        let max_bytes = disk.map_or(u64::MAX, |space| space.total / MIN_SEGMENTS_PER_DISK);
        options.segment_bytes = options
            .segment_bytes
            .min(max_bytes.max(FIRST_SEGMENT_BYTES))
            .clamp(4 << 10, 1 << 30)
            .next_multiple_of(8);
        let mut rewrites = Rewrites::new(&env.fs, dir);
        let on_progress = |segment: &_, end, synced| rewrites.read(segment, end, synced);
        let replay_state =
            reader::read_log(&*env.fs, dir, options.from, false, on_progress, replay)?;
        Ok(Replayed {
            env,
            dir: dir.to_path_buf(),
            options,
            replay_state,
            rewrites,
        })
    }

    /// Appends a record and returns its end position. The record survives a process crash immediately, and a power loss
    /// once [`Log::synced`] has reached that position.
    ///
    /// # Errors
    /// * The disk is full ([`Error::is_out_of_space`]) or too many files are open ([`Error::is_out_of_files`]). If
    ///   [`Log::poison`] returns `None`, nothing was appended and the log remains usable.
    /// * The record is too large or its kind is reserved.
    /// * The log is poisoned. The error is the first failure, with its file and offset.
    pub fn append(&self, kind: u8, parts: &[&[u8]]) -> Result<Lsn> {
        self.append_many(&[Entry { kind, parts }], false)
    }

    /// Appends records contiguously and in order, with one write where possible. If this fails without poisoning the
    /// log, no record was appended. A crash can leave a prefix of the records. `use_reserve` allows using the last
    /// spare segment when the disk is full, and is meant for writes that free space.
    ///
    /// # Errors
    /// Fails like [`Log::append`].
    pub fn append_many(&self, entries: &[Entry<'_>], use_reserve: bool) -> Result<Lsn> {
        loop {
            // `Room::Wait` never returns `None`, so the loop runs only once.
            if let Some(end) = self.append_in(Room::Wait, WriteTime::Now, entries, use_reserve)? {
                return Ok(end);
            }
        }
    }

    /// Like [`Log::append_many`], but does not wait for a segment. If none is ready for these records, appends nothing
    /// and returns `None`. A background job then prepares one, so that a later call succeeds or gets that job's error.
    ///
    /// Also returns `None` if the records would have to wait for a sync whose write has stalled.
    ///
    /// # Errors
    /// Fails like [`Log::append`].
    #[inline]
    pub fn try_append_many(&self, entries: &[Entry<'_>], use_reserve: bool) -> Result<Option<Lsn>> {
        if !self.shared.wait_for_gathered_write() {
            return Ok(None);
        }
        self.append_in(Room::Request, WriteTime::Now, entries, use_reserve)
    }

    /// Like [`Log::try_append_many`], but does not request a segment if none is ready. Use this if the fallback is a
    /// blocking call, which prepares the segment itself.
    ///
    /// # Errors
    /// Fails like [`Log::append`].
    #[inline]
    pub fn append_if_ready(&self, entries: &[Entry<'_>], use_reserve: bool) -> Result<Option<Lsn>> {
        self.append_in(Room::Ready, WriteTime::Now, entries, use_reserve)
    }

    /// Makes sure that a segment has room for a record of `payload_bytes`: prepares one if necessary, or waits for the
    /// thread that does. Other appends continue meanwhile, and may take that room.
    ///
    /// # Errors
    /// Fails like [`Log::append`].
    pub fn prepare_room(&self, payload_bytes: u64, use_reserve: bool) -> Result<()> {
        let shared = &*self.shared;
        if payload_bytes > MAX_PAYLOAD_BYTES {
            let detail = format!("a record of {payload_bytes} bytes is too large");
            return Err(invalid("append", &shared.dir, detail));
        }
        let total = frame_bytes(payload_bytes);
        let prepared = shared.make_room(
            Room::Prepare,
            WriteTime::Now,
            total,
            use_reserve,
            &mut false,
        );
        prepared.map(drop)
    }

    fn append_in(
        &self,
        room: Room,
        time: WriteTime,
        entries: &[Entry<'_>],
        use_reserve: bool,
    ) -> Result<Option<Lsn>> {
        let shared = &*self.shared;
        let mut total = 0;
        for entry in entries {
            let len = entry
                .parts
                .iter()
                .map(|part| part.len() as u64)
                .sum::<u64>();
            if entry.kind == 0 || entry.kind > MAX_KIND {
                let detail = format!("record kind {} is reserved", entry.kind);
                return Err(invalid("append", &shared.dir, detail));
            }
            total += frame_bytes(len);
            if len > MAX_PAYLOAD_BYTES || total > 2 * MAX_PAYLOAD_BYTES {
                let detail =
                    format!("a record of {len} bytes, or the batch that contains it, is too large");
                return Err(invalid("append", &shared.dir, detail));
            }
        }
        let mut switched = false;
        let Some(mut inner) = shared.make_room(room, time, total, use_reserve, &mut switched)?
        else {
            return Ok(None);
        };
        if let Err(error) = shared.write_frames(&mut inner, entries, time) {
            let len_of = |entry: &Entry<'_>| entry.parts.iter().map(|part| part.len() as u64).sum();
            return Err(shared.fail_write(inner, entries.iter().map(len_of), error));
        }
        let end = inner.end();
        // After a segment switch, the background sync covers the new segment too if a writer is likely to wait for it.
        // That writer then waits for one sync instead of two.
        let expects_sync = inner.current.is_written || time == WriteTime::NextSync;
        let jobs = inner.take_due_jobs(shared);
        drop(inner);
        shared.start_jobs(jobs);
        if switched && expects_sync {
            self.request_sync();
        } else if switched && shared.options.sync_filled {
            self.request_sync_of_filled(end.segment());
        }
        Ok(Some(end))
    }

    /// Whether records with these payload sizes can be appended as one group without blocking to create a segment.
    pub fn has_room(&self, payload_bytes: impl Iterator<Item = u64>) -> bool {
        let total: u64 = payload_bytes.map(frame_bytes).sum();
        let inner = self.shared.inner.lock();
        let required = SEGMENT_HEADER_BYTES + total + END_RESERVE_BYTES;
        total <= inner.remaining_bytes()
            || matches!(&inner.next, Next::Ready(next) if next.header.capacity >= required)
    }

    /// Whether records with these payload sizes fit into the log's existing files as one append, and leave at least
    /// `headroom` bytes free. Such an append needs no new file, so it is possible on a full disk.
    pub fn fits(&self, payload_bytes: impl Iterator<Item = u64>, headroom: u64) -> bool {
        let total: u64 = payload_bytes.map(frame_bytes).sum();
        let usable =
            |capacity: u64| capacity.saturating_sub(SEGMENT_HEADER_BYTES + END_RESERVE_BYTES);
        let inner = self.shared.inner.lock();
        let next = match &inner.next {
            Next::Ready(next) => usable(next.header.capacity),
            _ => 0,
        };
        let spare = usable(self.shared.spares.largest.load(Ordering::Relaxed));
        let (in_current, after) = (inner.remaining_bytes(), next.max(spare));
        match in_current.checked_sub(total) {
            Some(left) => left.max(after) >= headroom,
            None => after >= total + headroom,
        }
    }

    /// The size of a full segment. On a small disk it is below the configured size.
    pub fn segment_bytes(&self) -> u64 {
        self.shared.options.segment_bytes
    }

    /// Switches the full-disk mode on or off. While it is on, the log keeps at most one spare file, deletes the others,
    /// and creates only small segments. Performs I/O.
    pub fn set_scarce(&self, is_scarce: bool) -> Result<()> {
        // The pool is locked while a segment is being prepared, so leave it alone while space stays ample.
        let was_scarce = self.shared.is_scarce.swap(is_scarce, Ordering::Relaxed);
        if is_scarce || was_scarce {
            self.shared.pool.lock().set_scarce(is_scarce)?;
        }
        Ok(())
    }

    /// Frees the disk space that only speeds up a busy log: the spare files and a second prepared segment. Keeps the
    /// next segment, if it is prepared, and a small reserve file for a full disk.
    ///
    /// # Errors
    /// An I/O error, which does not poison the log.
    pub fn release_spares(&self) -> Result<()> {
        let mut pool = self.shared.pool.lock();
        let mut inner = self.shared.inner.lock();
        if inner.closed {
            return Ok(());
        }
        let after_next = inner.take_after_next();
        drop(inner);
        if let Some(segment) = after_next {
            let file = segment.to_segment_file(0);
            drop(segment);
            pool.retire(file, true)?;
        }
        pool.keep_only_reserve()
    }

    /// Ends the current segment if an oversized record has filled it, so that it can be retired without waiting for
    /// another append. Returns whether it has. Prepares the next segment if necessary.
    ///
    /// # Errors
    /// Fails like [`Log::append`].
    pub fn end_oversized_segment(&self) -> Result<bool> {
        let shared = &*self.shared;
        let inner = shared.inner.lock();
        let is_oversized = inner.current.header.capacity > self.segment_bytes();
        let remaining_bytes = inner.remaining_bytes();
        drop(inner);
        if !is_oversized || remaining_bytes >= self.segment_bytes() {
            return Ok(false);
        }
        let too_many_bytes = remaining_bytes + 1;
        let mut switched = false;
        drop(shared.make_room(
            Room::Wait,
            WriteTime::NextSync,
            too_many_bytes,
            false,
            &mut switched,
        )?);
        if switched {
            self.sync_to(self.appended())?;
        }
        Ok(switched)
    }

    /// The number of times that the disk was too full to create a segment for an append with `use_reserve`.
    pub fn shortages(&self) -> u64 {
        self.shared.spares.shortages.load(Ordering::Relaxed)
    }

    /// Starts writeback of the data appended since `from`, to shorten a sync that the caller will request later. This
    /// is only a hint, and makes nothing durable.
    ///
    /// It covers at most 1 MiB of the current segment, so that the device accepts it without blocking. It does nothing
    /// if the segment's blocks were never written before, because writeback would then also need metadata writes.
    pub fn start_sync(&self, from: Lsn) {
        let (file, start, end) = {
            let inner = self.shared.inner.lock();
            if !inner.current.is_written {
                return;
            }
            let begin = Lsn::new(inner.current.header.number, SEGMENT_HEADER_BYTES as u32);
            (
                Arc::clone(&inner.current.file),
                begin.max(from),
                inner.end(),
            )
        };
        if start < end {
            let len = u64::from(end.offset() - start.offset());
            file.start_writeback(start.offset().into(), len.min(MAX_WRITEBACK_BYTES));
        }
    }

    /// Blocks until everything before `lsn` is durable, either by syncing or by waiting for another thread's sync.
    ///
    /// # Errors
    /// This or an earlier sync or write failed. Data after [`Log::synced`] may not be durable and will never be synced.
    pub fn sync_to(&self, lsn: Lsn) -> Result<()> {
        self.shared.sync_to(lsn)
    }

    /// Requests a background sync of everything appended so far. At most one runs at a time, and the listener is
    /// notified when it completes.
    pub fn request_sync(&self) {
        self.shared.request_sync();
    }

    /// Requests a background sync of all segments before segment `current`. This bounds the data that writers who never
    /// sync can lose on power failure, and unmaps the filled segments.
    pub fn request_sync_of_filled(&self, current: u32) {
        let Some(shared) = self.shared.me() else {
            return;
        };
        shared.submit_to(Lane::WalSync, move |shared| {
            if !shared.inner.lock().closed {
                // A failure poisons the log and is reported to the listener.
                let _ = shared.sync_to(Lsn::new(current, SEGMENT_HEADER_BYTES as u32));
            }
        });
    }

    /// Sets the [`SyncListener`] that is notified of syncs and failures.
    pub fn set_sync_listener(&self, listener: SyncListener) {
        *self.shared.listener.lock() = Some(listener);
    }

    /// The end of the log. The next record will start here or shortly after.
    pub fn appended(&self) -> Lsn {
        Lsn(self.shared.appended.load(Ordering::Acquire))
    }

    /// Everything before this position is durable.
    pub fn synced(&self) -> Lsn {
        Lsn(self.shared.synced.load(Ordering::Acquire))
    }

    /// The failure that poisoned the log, if any.
    pub fn poison(&self) -> Option<Error> {
        self.shared.poison()
    }

    /// Retires the segments that lie entirely before `lsn` and returns their number. They are recycled or removed
    /// oldest first, each durably before the next, so that a crash cannot leave a gap.
    ///
    /// # Errors
    /// An I/O error, which does not poison the log. The next call retires the remaining segments.
    pub fn remove_before(&self, lsn: Lsn) -> Result<u64> {
        let shared = &*self.shared;
        let mut pool = shared.pool.lock();
        let mut removed = 0;
        loop {
            // Retiring a segment costs a directory sync under the pool lock. Yield the lock between segments, because
            // writers may be waiting for a segment preparation that needs it.
            MutexGuard::bump(&mut pool);
            let (segment, is_synced) = {
                let inner = shared.inner.lock();
                let unsynced = inner.unsynced.front();
                match inner.older.front() {
                    Some(&oldest) if oldest.number < lsn.segment() && !inner.closed => {
                        let is_synced =
                            unsynced.is_none_or(|segment| segment.header.number > oldest.number);
                        if !is_synced && oldest.number <= inner.gathered.last_ended {
                            return Ok(removed);
                        }
                        (oldest, is_synced)
                    }
                    _ => return Ok(removed),
                }
            };
            let number = segment.number;
            // Advance `oldest` before the file is renamed or overwritten. Concurrent readers check it after each read,
            // to detect that their bytes may come from a recycled file.
            shared.oldest.store(number + 1, Ordering::SeqCst);
            let result = pool.retire(segment, is_synced);
            let is_gone = match &result {
                Ok(()) => true,
                Err(_) => !shared
                    .env
                    .fs
                    .exists(&FileName::Segment(number).path(&shared.dir))?,
            };
            if is_gone {
                let dropped = {
                    let mut inner = shared.inner.lock();
                    inner.older.pop_front();
                    match inner.unsynced.front() {
                        Some(segment) if segment.header.number == number => {
                            inner.unsynced.pop_front()
                        }
                        _ => None,
                    }
                };
                drop(dropped);
                removed += 1;
            }
            result?;
        }
    }

    /// The number and file size of each live segment, oldest first. The last one is the current segment.
    pub fn segments(&self) -> Vec<(u32, u64)> {
        self.list_segments(&self.shared.inner.lock())
    }

    /// Like [`Log::segments`], for statistics. If an append waits for the disk, returns the previous call's list
    /// instead of blocking.
    pub fn sample_segments(&self) -> Vec<(u32, u64)> {
        let inner = self.lock_unless_on_disk();
        let mut last = self.shared.last_segments.lock();
        if let Some(inner) = inner {
            *last = self.list_segments(&inner);
        }
        last.clone()
    }

    fn list_segments(&self, inner: &Inner) -> Vec<(u32, u64)> {
        let current = (inner.current.header.number, inner.current.header.capacity);
        let older = inner.older.iter().map(|file| (file.number, file.bytes));
        older
            .chain([current])
            .filter(|segment| !self.is_retired(segment.0))
            .collect()
    }

    /// Whether a segment was retired. If not, all bytes read from it before this call are valid.
    pub(crate) fn is_retired(&self, segment: u32) -> bool {
        segment < self.shared.oldest.load(Ordering::SeqCst)
    }

    pub(crate) fn fs(&self) -> &dyn crate::fs::Fs {
        &*self.shared.env.fs
    }

    /// The log's directory.
    pub fn path(&self) -> &Path {
        &self.shared.dir
    }

    /// Returns the log's statistics. If an append holds the lock for long because it waits for the disk, returns the
    /// previous call's statistics instead of blocking.
    pub fn stats(&self) -> LogStats {
        let shared = &*self.shared;
        let spare_bytes = shared.spares.bytes.load(Ordering::Relaxed);
        let Some(inner) = self.lock_unless_on_disk() else {
            return *shared.last_stats.lock();
        };
        let older_bytes = inner.older.iter().map(|file| file.bytes).sum::<u64>();
        let mut disk_bytes = spare_bytes + older_bytes + inner.current.header.capacity;
        if let Next::Ready(next) = &inner.next {
            disk_bytes += next.header.capacity;
        }
        if let AfterNext::Ready(after_next) = &inner.after_next {
            disk_bytes += after_next.header.capacity;
        }
        let synced_bytes = shared.synced_bytes.load(Ordering::Relaxed);
        let stats = LogStats {
            segments: inner.older.len() as u64 + 1,
            disk_bytes,
            used_bytes: older_bytes + inner.position,
            appended_bytes: inner.appended_bytes,
            unsynced_bytes: inner.appended_bytes.saturating_sub(synced_bytes),
            syncs: shared.syncs.load(Ordering::Relaxed),
            sync_micros: shared.sync_micros.load(Ordering::Relaxed),
            sync_max_micros: shared.sync_max_micros.load(Ordering::Relaxed),
        };
        *shared.last_stats.lock() = stats;
        stats
    }

    /// Appends a marker that records the synced position, and requests a sync. Corruption before that position can then
    /// no longer be mistaken for a torn tail. Call this after finding a corrupt record in a log that is still being
    /// written.
    ///
    /// # Errors
    /// The log is poisoned or closed, or the write failed.
    pub fn leave_marker(&self) -> Result<()> {
        self.shared.append_marker()?;
        self.request_sync();
        Ok(())
    }

    /// Syncs all records, appends and syncs a marker, and stops background work. Later appends fail. A second call does
    /// nothing.
    ///
    /// # Errors
    /// The log is poisoned. It is closed nevertheless.
    pub fn close(&self) -> Result<()> {
        let shared = &*self.shared;
        if shared.inner.lock().closed {
            return Ok(());
        }
        let result = shared.sync_to(self.appended()).and_then(|()| {
            match shared.append_marker() {
                // The marker is optional, so a full disk is not an error.
                Err(error) if error.is_out_of_space() && self.poison().is_none() => {}
                marked => marked?,
            }
            shared.sync_to(self.appended())
        });
        shared.shut_down();
        let mut pool = shared.pool.lock();
        let mut inner = shared.inner.lock();
        let next = std::mem::replace(&mut inner.next, Next::None);
        let unused = match next {
            Next::Ready(next) => inner.discard_prepared(next),
            _ => Vec::new(),
        };
        drop(inner);
        unused.into_iter().fold(result, |result, unused| {
            result.and(pool.retire(unused.to_segment_file(0), true))
        })
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.shared.shut_down();
    }
}

impl Inner {
    fn end(&self) -> Lsn {
        Lsn::new(self.current.header.number, self.position as u32)
    }

    fn remaining_bytes(&self) -> u64 {
        self.current
            .header
            .capacity
            .saturating_sub(self.position + END_RESERVE_BYTES)
    }

    /// Rolls back an out-of-space write of frames with these payload lengths by zeroing every header that was written.
    fn roll_back(&self, payloads: impl Iterator<Item = u64>) -> Result<()> {
        let (file, key) = (&self.current.file, self.current.key);
        let mut at = self.position;
        let mut was_present = false;
        for len in payloads {
            let mut header = [0; FRAME_HEADER_BYTES];
            file.read_exact_at(&mut header, at)?;
            if key.decode(at as u32, &header).is_some() {
                file.write_at(&[0; FRAME_HEADER_BYTES], at)?;
                was_present = true;
            }
            at += frame_bytes(len);
        }
        if was_present {
            // A power loss must not resurrect the rejected records.
            file.sync_data()?;
        }
        Ok(())
    }
}

impl Shared {
    fn submit(self: &Arc<Self>, priority: Priority, job: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let weak = Arc::downgrade(self);
        self.env
            .exec
            .submit(priority, Box::new(move || run(&weak, job)));
    }

    fn submit_to(self: &Arc<Self>, lane: Lane, job: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let weak = Arc::downgrade(self);
        let job = Box::new(move || run(&weak, job));
        self.env.exec.submit_to(lane, job);
    }

    /// Returns a strong reference, or `None` while the last handle is being dropped.
    fn me(&self) -> Option<Arc<Self>> {
        self.me.upgrade()
    }

    fn synced_lsn(&self) -> Lsn {
        Lsn(self.synced.load(Ordering::Acquire))
    }

    fn poison(&self) -> Option<Error> {
        if !self.poisoned.load(Ordering::Acquire) {
            return None;
        }
        self.inner.lock().poison.as_ref().map(Error::duplicate)
    }

    /// Poisons the log unless it is already poisoned, and returns the first error.
    fn fail(&self, inner: &mut Inner, error: Error) -> Error {
        let first = inner.poison.get_or_insert(error).duplicate();
        self.poisoned.store(true, Ordering::Release);
        self.prepared.notify_all();
        first
    }

    /// Handles a failed write to the current segment. Poisons the log, unless the error is lack of space (as on a
    /// copy-on-write file system) and the write could be rolled back.
    fn fail_write(
        &self,
        mut inner: MutexGuard<'_, Inner>,
        payloads: impl Iterator<Item = u64>,
        error: Error,
    ) -> Error {
        if inner.poison.is_none() && error.is_out_of_space() && inner.roll_back(payloads).is_ok() {
            return error;
        }
        let error = self.fail(&mut inner, error);
        drop(inner);
        self.wake_after_failure();
        error
    }

    fn check_usable(&self, inner: &Inner) -> Result<()> {
        if let Some(error) = &inner.poison {
            return Err(error.duplicate());
        }
        if inner.closed {
            let source = std::io::Error::other("the log is closed");
            return Err(Error::new("append", &self.dir, source));
        }
        Ok(())
    }

    fn write_internal(
        &self,
        inner: &mut Inner,
        kind: u8,
        payload: &[u8],
        time: WriteTime,
    ) -> Result<()> {
        let parts: [&[u8]; 1] = [payload];
        // A marker records only the synced position. If unsynced frames precede it, another marker is needed after
        // their sync.
        let covers_all_records = inner.end() == self.synced_lsn();
        self.write_frames(
            inner,
            &[Entry {
                kind,
                parts: &parts,
            }],
            time,
        )?;
        inner.is_marked = kind == KIND_MARKER && covers_all_records;
        Ok(())
    }

    /// Adds frames to the current segment. The caller has ensured that they fit.
    fn write_frames(
        &self,
        inner: &mut Inner,
        entries: &[Entry<'_>],
        time: WriteTime,
    ) -> Result<()> {
        const PADDING: [u8; 8] = [0; 8];
        let len_of = |entry: &Entry<'_>| entry.parts.iter().map(|part| part.len()).sum::<usize>();
        let total: u64 = entries
            .iter()
            .map(|entry| frame_bytes(len_of(entry) as u64))
            .sum();
        let gathers = time == WriteTime::NextSync && inner.current.overwrites_in_place;
        if !gathers {
            self.write_gathered(inner)?;
        }
        let segment = &inner.current;
        let number = segment.header.number;
        let synced = Synced::encode(self.synced_lsn(), number, segment.header.previous);
        let frame = |offset: u64, entry: &Entry<'_>, len: usize| {
            let header = FrameHeader {
                len: len as u32,
                kind: entry.kind,
                synced,
            };
            segment.key.encode(offset as u32, header, entry.parts)
        };
        let start = inner.position;
        let mut position = start;
        let mut encode_into = |buffer: &mut Vec<u8>| {
            for entry in entries {
                let len = len_of(entry);
                let bytes = frame_bytes(len as u64);
                let end = buffer.len() + bytes as usize;
                buffer.extend_from_slice(&frame(position, entry, len));
                for part in entry.parts {
                    buffer.extend_from_slice(part);
                }
                buffer.resize(end, 0);
                position += bytes;
            }
        };
        let coalesce_limit = if segment.is_mapped() {
            COALESCE_BYTES
        } else {
            COALESCE_SYSCALL_BYTES
        };
        if gathers {
            encode_into(&mut inner.gathered.frames);
            inner.gathered.is_in_use = true;
        } else if total <= coalesce_limit {
            let scratch = &mut inner.scratch;
            scratch.clear();
            encode_into(scratch);
            let padded_end = segment.padded_end(start..position);
            scratch.resize((padded_end - start) as usize, 0);
            segment.write(start, scratch)?;
            if scratch.capacity() > MAX_SCRATCH_BYTES {
                *scratch = Vec::new();
            }
        } else {
            for entry in entries {
                let len = len_of(entry);
                let end = position + frame_bytes(len as u64);
                segment.write(position, &frame(position, entry, len))?;
                position += FRAME_HEADER_BYTES as u64;
                for part in entry.parts {
                    segment.write(position, part)?;
                    position += part.len() as u64;
                }
                segment.write(position, &PADDING[..(end - position) as usize])?;
                position = end;
            }
        }
        inner.position = position;
        inner.is_marked = false;
        inner.appended_bytes += position - start;
        inner.large_appends = total >= MIN_SYSCALL_BYTES as u64;
        self.appended
            .store(Lsn::new(number, position as u32).0, Ordering::Release);
        Ok(())
    }

    /// Stops background work and waits for running preparations and syncs.
    fn shut_down(&self) {
        {
            let mut inner = self.inner.lock();
            inner.closed = true;
            while matches!(inner.next, Next::Preparing)
                || matches!(inner.after_next, AfterNext::Preparing)
            {
                self.prepared.wait(&mut inner);
            }
        }
        // Wait for a thread that is creating the reserve, which holds the pool lock.
        drop(self.pool.lock());
        let mut state = self.lock_sync();
        while state.running {
            state.waiting += 1;
            state = self.wait_for_sync(state);
        }
    }
}

fn run(shared: &Weak<Shared>, job: impl FnOnce(&Arc<Shared>)) {
    if let Some(shared) = shared.upgrade() {
        job(&shared);
    }
}
