//! Syncs the log: group commit, background syncs and sync markers.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use crate::error::Result;
use crate::exec::{Lane, Priority};
use crate::wal::record::{KIND_MARKER, Lsn, frame_bytes};
use crate::wal::segment::{SEGMENT_HEADER_BYTES, Segment};
use crate::wal::writer::gather::WriteTime;
use crate::wal::writer::{Shared, run};

#[derive(Debug, Default)]
pub(super) struct SyncState {
    pub(super) running: bool,
    /// Number of threads waiting for the running sync to finish.
    pub(super) waiting: usize,
}

/// States of the background sync request in `Shared::background`.
pub(super) const IDLE: u8 = 0;
const SUBMITTED: u8 = 1;
const RESUBMIT: u8 = 2;

impl Shared {
    pub(super) fn sync_to(&self, lsn: Lsn) -> Result<()> {
        let target = lsn.0.min(self.appended.load(Ordering::Acquire));
        loop {
            if self.synced.load(Ordering::Acquire) >= target {
                return Ok(());
            }
            let mut state = self.lock_sync();
            if let Some(error) = self.poison() {
                return Err(error);
            }
            if self.synced.load(Ordering::Acquire) >= target {
                return Ok(());
            }
            if state.running {
                state.waiting += 1;
                drop(self.wait_for_sync(state));
                continue;
            }
            state.running = true;
            drop(state);
            // The guard releases the waiters even if the listener panics.
            let _end = EndSync(self);
            self.sync_now(target)?;
        }
    }

    /// Ignores lock poisoning, because the critical sections are short and cannot panic.
    pub(super) fn lock_sync(&self) -> std::sync::MutexGuard<'_, SyncState> {
        self.sync.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn wait_for_sync<'a>(
        &self,
        state: std::sync::MutexGuard<'a, SyncState>,
    ) -> std::sync::MutexGuard<'a, SyncState> {
        let state = self.sync_done.wait(state);
        state.unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one sync of everything appended so far. If `wanted` lies before the current segment's first frame, syncs
    /// only the filled segments: a sync of the current one would write-protect its mapped pages and slow down the next
    /// appends. Called only by the thread that set `running`.
    fn sync_now(&self, wanted: u64) -> Result<()> {
        let (target, target_bytes, files, current, gathered) = {
            let mut inner = self.inner.lock();
            if let Some(error) = &inner.poison {
                return Err(error.duplicate());
            }
            let mut files: Vec<_> = inner
                .unsynced
                .iter()
                .map(|segment| Arc::clone(&segment.file))
                .collect();
            let current = inner.current.header.number;
            let start = Lsn::new(current, SEGMENT_HEADER_BYTES as u32);
            let gathered = self.take_gathered(&mut inner);
            if wanted <= start.0 {
                (start, inner.segment_began.0, files, current, gathered)
            } else {
                files.push(Arc::clone(&inner.current.file));
                inner.current_synced_bytes = inner.appended_bytes;
                (inner.end(), inner.appended_bytes, files, current, gathered)
            }
        };
        let begin = self.env.clock.monotonic();
        self.stall_watch.lock().sync_began = Some(begin);
        let written = gathered.run();
        // `files` is empty if all filled segments were retired, in which case their data is durable elsewhere.
        let result = written.and_then(|()| files.iter().try_for_each(|file| file.sync_data()));
        let duration = self.env.clock.monotonic().saturating_sub(begin);
        let has_newer_records = self.appended.load(Ordering::Acquire) > target.0;
        let mut watch = self.stall_watch.lock();
        watch.sync_began = None;
        watch.earlier_wait = duration * u32::from(has_newer_records);
        drop(watch);
        let micros = duration.as_micros() as u64;
        let syncs = u64::from(!files.is_empty());
        self.syncs.fetch_add(syncs, Ordering::Relaxed);
        self.sync_micros.fetch_add(micros, Ordering::Relaxed);
        self.sync_max_micros.fetch_max(micros, Ordering::Relaxed);
        if let Err(error) = result {
            let error = {
                let mut inner = self.inner.lock();
                self.fail(&mut inner, error)
            };
            self.notify_listener(Err(error.duplicate()));
            return Err(error);
        }
        let (synced, arm_marker, renew) = {
            let mut inner = self.inner.lock();
            let is_synced = |segment: &Segment| segment.header.number < current;
            let count = inner
                .unsynced
                .iter()
                .take_while(|segment| is_synced(segment))
                .count();
            let synced: Vec<_> = inner.unsynced.drain(..count).collect();
            let arm = !inner.marker_armed && !inner.is_marked && !inner.closed;
            inner.marker_armed |= arm && self.options.idle_marker.is_some();
            (synced, arm, self.should_renew(&mut inner))
        };
        self.notify_listener(Ok(target));
        self.synced_bytes.store(target_bytes, Ordering::Relaxed);
        self.synced.store(target.0, Ordering::Release);
        // Unmap the synced segments here, outside the lock and off the append path.
        drop(synced);
        if arm_marker {
            self.arm_marker();
        }
        if renew {
            self.submit_renewal();
        }
        Ok(())
    }

    fn notify_listener(&self, result: Result<Lsn>) {
        let listener = self.listener.lock().clone();
        if let Some(listener) = listener {
            listener(result);
        }
    }

    /// Reports a failure outside a sync to the threads that wait for a sync. The listener is notified from a background
    /// job, because the failing thread may hold locks that the listener takes.
    pub(super) fn wake_after_failure(&self) {
        {
            // Take the lock to avoid a lost wake-up. A thread that checked for poison just before the failure holds it
            // until it waits.
            let _state = self.lock_sync();
            self.sync_done.notify_all();
        }
        if let Some(shared) = self.me() {
            shared.submit(Priority::High, |shared| {
                if let Some(error) = shared.poison() {
                    shared.notify_listener(Err(error));
                }
            });
        }
    }

    pub(super) fn request_sync(&self) {
        if self.synced.load(Ordering::Acquire) >= self.appended.load(Ordering::Acquire) {
            return;
        }
        let before = self.background.fetch_max(SUBMITTED, Ordering::AcqRel);
        if before == IDLE {
            self.submit_sync();
        } else if before == SUBMITTED {
            // If the sync job has finished since the `fetch_max`, the exchange sees `IDLE` and this call submits a new
            // job.
            let resubmit = self.background.compare_exchange(
                SUBMITTED,
                RESUBMIT,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            if resubmit == Err(IDLE) {
                self.request_sync();
            }
        }
    }

    fn submit_sync(&self) {
        let Some(shared) = self.me() else {
            return;
        };
        // The job loops to serve requests that arrive during its sync. Submitting a new job for them would wake another
        // thread just as this one goes to sleep.
        shared.submit_to(Lane::WalSync, |shared| {
            loop {
                shared.background.store(SUBMITTED, Ordering::Release);
                if !shared.inner.lock().closed {
                    // A failure poisons the log and is reported to the listener.
                    let _ = shared.sync_to(Lsn::MAX);
                }
                let became_idle = shared.background.compare_exchange(
                    SUBMITTED,
                    IDLE,
                    Ordering::AcqRel,
                    Ordering::Acquire,
                );
                if became_idle.is_ok() {
                    break;
                }
            }
        });
    }

    fn arm_marker(&self) {
        let (Some(delay), Some(shared)) = (self.options.idle_marker, self.me()) else {
            return;
        };
        let weak = Arc::downgrade(&shared);
        let job = move || {
            run(&weak, |shared| {
                shared.inner.lock().marker_armed = false;
                // Append the marker only if everything is synced. Otherwise the sync of the remaining appends schedules
                // a new marker.
                if shared.appended.load(Ordering::Acquire) == shared.synced.load(Ordering::Acquire)
                    && shared.append_marker().is_ok()
                {
                    // A failure poisons the log and is reported to the listener.
                    let _ = shared.sync_to(Lsn::MAX);
                }
            });
        };
        self.env
            .exec
            .submit_after(delay, Priority::High, Box::new(job));
    }

    /// Appends a marker that records the synced position, unless none is needed or it does not fit. The caller
    /// must sync it.
    pub(super) fn append_marker(&self) -> Result<()> {
        let mut inner = self.inner.lock();
        self.check_usable(&inner)?;
        if inner.is_marked || inner.remaining_bytes() < frame_bytes(0) {
            return Ok(());
        }
        if let Err(error) = self.write_internal(&mut inner, KIND_MARKER, &[], WriteTime::NextSync) {
            return Err(self.fail_write(inner, std::iter::once(0), error));
        }
        Ok(())
    }
}

/// On drop, ends the running sync and wakes its waiters.
struct EndSync<'a>(&'a Shared);

impl Drop for EndSync<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock_sync();
        state.running = false;
        let has_waiters = std::mem::take(&mut state.waiting) > 0;
        drop(state);
        // `notify_all` makes a system call even without waiters.
        if has_waiters {
            self.0.sync_done.notify_all();
        }
    }
}
