//! Write stalls: delays or rejects writers while background work is behind, and keeps writers that must not wait
//! away from the disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::nowait;
use firn_io::wal::{Entry, Log, Lsn};

use crate::base::batch::WriteBatch;
use crate::base::error::{Error, Result};
use crate::base::event::Event;
use crate::commit::WriteOptions;
use crate::compaction::scheduler;
use crate::core::{CommitGuard, CommitState, Core, MAX_IMMUTABLES, WorkState};

/// The retry delay, in milliseconds, for a write that is rejected because the WAL or the holder of the commit lock
/// waits for the disk.
const DISK_RETRY_MS: u64 = 1;
/// The retry delay, in milliseconds, for a write that is rejected because the memtables or the disk are full.
const FLUSH_RETRY_MS: u64 = 5;

impl Core {
    /// The longest time for which a write may be delayed; `None` for no limit.
    #[inline]
    pub(super) fn max_delay(&self, options: &WriteOptions) -> Option<Duration> {
        if nowait::is_active() {
            return Some(Duration::ZERO);
        }
        options.max_delay.or(self.settings.given.max_write_delay)
    }

    /// Takes the commit lock. Unless `may_wait` is set, fails if its holder waits for the disk.
    #[inline]
    pub(super) fn lock_to_write(&self, may_wait: bool) -> Result<CommitGuard<'_>> {
        if may_wait {
            return Ok(self.commit_lock());
        }
        self.commit_lock_unless_on_disk()
            .ok_or_else(|| self.disk_is_busy())
    }

    /// Prepares a WAL segment for `batch`, or waits for the thread that does. The caller does not hold the commit lock.
    #[cold]
    pub(super) fn wait_for_segment(&self, batch: &WriteBatch) -> Result<()> {
        let log = self.log()?;
        let prepare = || log.prepare_room(batch.encoded_len() as u64, batch.fits_full_disk());
        let prepared = self.counted_as_stall(prepare);
        let Err(error) = prepared else { return Ok(()) };
        // The database may have been closed meanwhile.
        self.check_open()?;
        Err(self.map_wal_error(log, &error))
    }

    /// Runs `work`, which may wait for the disk, under the commit lock that the caller holds. Meanwhile a flag makes
    /// writers that must not wait give up instead of queueing for the lock.
    pub(super) fn waiting_for_disk<T>(&self, work: impl FnOnce() -> T) -> T {
        self.commit_waits_for_disk.store(true, Ordering::Relaxed);
        let result = work();
        self.commit_waits_for_disk.store(false, Ordering::Relaxed);
        result
    }

    /// Appends to the WAL, and waits for a segment if necessary. The caller holds the commit lock.
    #[inline]
    pub(super) fn append_waiting(
        &self,
        log: &Log,
        entries: &[Entry<'_>],
        use_reserve: bool,
    ) -> firn_io::Result<Lsn> {
        if let Some(end) = log.append_if_ready(entries, use_reserve)? {
            return Ok(end);
        }
        let append = || log.append_many(entries, use_reserve);
        self.counted_as_stall(|| self.waiting_for_disk(append))
    }

    /// Runs `wait`, and counts it as a write stall if it takes any time.
    fn counted_as_stall<T>(&self, wait: impl FnOnce() -> T) -> T {
        let started = self.env.clock.monotonic();
        let result = wait();
        let waited = self.env.clock.monotonic().saturating_sub(started);
        if !waited.is_zero() {
            let counters = &self.observer.counters;
            counters.write_stalls.add(1);
            counters.write_stall_micros.add(waited.as_micros() as u64);
        }
        result
    }

    /// The refusal of a write that would have to wait for the disk.
    #[cold]
    pub(super) fn disk_is_busy(&self) -> Error {
        self.observer.counters.write_stalls.add(1);
        Error::Overloaded {
            retry_after_ms: DISK_RETRY_MS,
        }
    }

    /// Applies backpressure: delays the writer if necessary, or rejects the write.
    pub(super) fn throttle(
        self: &Arc<Self>,
        batch: &WriteBatch,
        options: &WriteOptions,
    ) -> Result<()> {
        if !self.set_aside.is_empty() {
            self.check_not_blocked(batch)?;
        }
        if !self.has_room_for(batch) {
            self.wait_for_room(batch, self.max_delay(options))?;
        }
        if self.pacer.rate() == 0 && !self.must_wait() {
            return Ok(());
        }
        if batch.fits_full_disk() && self.disk_full.load(Ordering::Relaxed) {
            return Ok(());
        }
        let bytes = batch.encoded_len() as u64;
        match self.max_delay(options) {
            Some(Duration::ZERO) => self.admit_or_refuse(bytes),
            max_delay => self.delay(bytes, max_delay),
        }
    }

    #[inline]
    fn has_room_for(&self, batch: &WriteBatch) -> bool {
        let total_bytes = self.written_bytes() + batch.encoded_len() as u64;
        self.space.admits(total_bytes, batch.fits_full_disk())
    }

    /// Waits while background work makes room on the disk. If it cannot, a put is refused, and a delete goes ahead.
    #[cold]
    fn wait_for_room(
        self: &Arc<Self>,
        batch: &WriteBatch,
        max_delay: Option<Duration>,
    ) -> Result<()> {
        let started = self.env.clock.monotonic();
        let mut outcome = |work: &mut WorkState| {
            if let Err(closed) = self.check_open() {
                return Some(Err(closed));
            }
            if batch.is_empty() || self.has_room_for(batch) {
                return Some(Ok(()));
            }
            let exhausted_at = work.room.exhausted_at.filter(|_| !work.is_busy());
            // A flush of the writes since the last search may free as much as they take.
            let is_exhausted = exhausted_at
                .is_some_and(|at| self.written_bytes() < at + batch.encoded_len() as u64);
            if batch.fits_full_disk() {
                if exhausted_at.is_some() {
                    return Some(Ok(()));
                }
            } else if self.disk_full.load(Ordering::Relaxed) {
                // The commit refuses the batch, unless a condition fails first.
                return Some(Ok(()));
            } else if is_exhausted {
                // Another program may have freed space since the last measurement. A retry will find it.
                scheduler::room::request(self, work);
                let detail = format!(
                    "the write has {} bytes, and there is room for {}",
                    batch.encoded_len(),
                    self.balance().writable_bytes
                );
                return Some(Err(Error::DiskFull(detail)));
            }
            if !work.room.is_wanted || !work.is_busy() {
                scheduler::room::request_for_writer(self, work, batch.encoded_len() as u64);
            }
            let waited = self.env.clock.monotonic().saturating_sub(started);
            let overloaded = Error::Overloaded {
                retry_after_ms: FLUSH_RETRY_MS,
            };
            max_delay
                .is_some_and(|max| waited >= max)
                .then_some(Err(overloaded))
        };
        self.counted_as_stall(|| self.wait_for(&mut outcome))
    }

    /// Fails if the batch writes to a tree whose L0 has reached its file limit because a damaged file blocks
    /// compaction. A batch that only deletes is allowed.
    #[cold]
    fn check_not_blocked(&self, batch: &WriteBatch) -> Result<()> {
        if batch.fits_full_disk() {
            return Ok(());
        }
        let trees = self.trees.load();
        for target in batch.namespaces() {
            let tree = trees.get(target.id);
            let error = tree.and_then(|tree| self.set_aside.write_error(&tree.state().levels));
            if let Some(error) = error {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Backpressure for a writer that must not wait: admits the write at once, or fails with a retry delay. Only an
    /// admitted write counts against the rate limit.
    #[cold]
    fn admit_or_refuse(self: &Arc<Self>, bytes: u64) -> Result<()> {
        let stalls = &self.observer.counters.write_stalls;
        if self.must_wait() && self.start_flushes(&*self.lock_to_write(false)?)? {
            stalls.add(1);
            scheduler::schedule(self);
            let overloaded = Error::Overloaded {
                retry_after_ms: FLUSH_RETRY_MS,
            };
            return Err(self.flush_obstacle(&self.work.lock()).unwrap_or(overloaded));
        }
        let delay = self.pacer.try_admit(bytes);
        if delay.is_zero() {
            return Ok(());
        }
        stalls.add(1);
        Err(Error::Overloaded {
            retry_after_ms: delay.as_millis() as u64 + 1,
        })
    }

    /// Whether memtables use so much memory that writers must stall.
    fn must_wait(&self) -> bool {
        let limit = self
            .settings
            .memtable_bytes
            .saturating_mul(MAX_IMMUTABLES + 1);
        self.memtables_bytes.load(Ordering::Relaxed) >= limit
    }

    /// Backpressure for a writer that may wait: sleeps for the pacer's delay, then waits for flushes if the memtables
    /// are full. The pacer admits writers in FIFO order.
    #[cold]
    fn delay(self: &Arc<Self>, bytes: u64, max_delay: Option<Duration>) -> Result<()> {
        let delay = self.pacer.delay_for(bytes);
        if delay.is_zero() && !self.must_wait() {
            return Ok(());
        }
        let counters = &self.observer.counters;
        counters.write_stalls.add(1);
        let started = self.env.clock.monotonic();
        if let Some(max) = max_delay
            && delay > max
        {
            self.pacer.give_back(bytes);
            return Err(Error::Overloaded {
                retry_after_ms: delay.as_millis() as u64 + 1,
            });
        }
        if !delay.is_zero() {
            self.env.clock.sleep(delay);
        }
        if self.must_wait() {
            self.observer.emit(Event::StallBegin {
                reason: "memtables are waiting to be flushed",
            });
            let result = self.wait_for_memory(started, max_delay);
            let micros = self
                .env
                .clock
                .monotonic()
                .saturating_sub(started)
                .as_micros() as u64;
            self.observer.emit(Event::StallEnd { micros });
            counters.write_stall_micros.add(micros);
            return result;
        }
        counters.write_stall_micros.add(delay.as_micros() as u64);
        Ok(())
    }

    /// Rotates memtables if they exceed their budget. Returns whether any waits for its flush.
    fn start_flushes(self: &Arc<Self>, commit: &CommitState) -> Result<bool> {
        let is_flushing = self.rotate_for_budget(commit)? || self.has_immutables();
        if !is_flushing {
            // No memtable waits for a flush, so the memory total that stalled this writer must be out of date.
            self.recount_memtables();
        }
        Ok(is_flushing)
    }

    /// The error for a stalled writer if flushes cannot free memory: the database is closed, the disk is full or
    /// flushes fail. `None` if waiting can help.
    fn flush_obstacle(&self, work: &WorkState) -> Option<Error> {
        if self.closed.load(Ordering::Acquire) {
            return Some(Error::Closed("the database is closed"));
        }
        if self.disk_full.load(Ordering::Relaxed) {
            let detail = "memtables cannot be flushed until space is freed";
            return Some(Error::DiskFull(detail.into()));
        }
        let error = work.flush.last_error.as_ref()?;
        (!error.is_out_of_files()).then(|| error.duplicate())
    }

    /// Stalls until flushes have freed enough memory. Keeps rotating memtables, because one batch may have filled many
    /// small ones.
    fn wait_for_memory(
        self: &Arc<Self>,
        started: Duration,
        max_delay: Option<Duration>,
    ) -> Result<()> {
        loop {
            if !self.start_flushes(&self.commit_lock())? {
                return Ok(());
            }
            scheduler::schedule(self);
            let enough = self.wait_for(|state| {
                if !self.must_wait() {
                    return Some(Ok(true));
                }
                if let Some(error) = self.flush_obstacle(state) {
                    return Some(Err(error));
                }
                if state.flushes == 0 && !self.has_immutables() {
                    return Some(Ok(false));
                }
                let waited = self.env.clock.monotonic().saturating_sub(started);
                match max_delay {
                    Some(max) if waited >= max => Some(Err(Error::Overloaded {
                        retry_after_ms: 100,
                    })),
                    _ => None,
                }
            })?;
            if enough {
                return Ok(());
            }
        }
    }
}
