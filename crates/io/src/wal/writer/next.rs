//! Preparing the next segment and switching to it.
//!
//! A background job prepares the next segment, or the append that needs it does so if the job is late ([`Next`]). If
//! syncs become frequent while the current segment's blocks are allocated but unwritten, the log prepares a zero-filled
//! segment and switches to it early (*renewal*).
//!
//! Zero-filling must not hold up appends. It ends as soon as the segment is needed or soon will be, and on a disk that
//! is too slow for it ([`Shared::keep_filling`]).
//!
//! Making a segment durable takes two syncs, which during a memtable flush can take longer than filling a segment. So
//! when segments fill quickly or one was late, two are prepared ahead ([`AfterNext`]).

use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;

use crate::error::{Error, Result};
use crate::exec::Lane;
use crate::wal::record::KIND_END;
use crate::wal::segment::{
    END_RESERVE_BYTES, FIRST_SEGMENT_BYTES, GROWTH, SEGMENT_HEADER_BYTES, Segment, SegmentHeader,
    Workload,
};
use crate::wal::writer::gather::WriteTime;
use crate::wal::writer::{Inner, Shared};

/// The log counts as synced often with at least one sync per this many bytes. Without zero-filling, each of those syncs
/// would write metadata.
const SYNCED_OFTEN_BYTES: u64 = 256 << 10;
/// After this many syncs in a segment with unwritten blocks, the log switches to a zero-filled one. Syncs of unwritten
/// blocks also write metadata and take about 50% longer.
const EARLY_SWITCH_SYNCS: u64 = 32;

/// Preparation of the next segment may start once 1/`PREPARE_DIVISOR` of the current one is filled. It starts this
/// early because a fast writer can fill a segment in little more time than preparing one takes, especially while
/// segments are still small.
const PREPARE_DIVISOR: u64 = 16;
/// Safety factor for unmapped segments, as in a frequently synced log. Preparation starts when the current segment is
/// expected to be full within `PREPARE_SAFETY_FACTOR` times the preparation time, or is half full.
const PREPARE_SAFETY_FACTOR: f64 = 4.0;
/// A full-size segment that fills in less than this time may not leave enough time to prepare the next one.
const FAST_FILL_TIME: Duration = Duration::from_millis(250);
/// For this long after an append found no segment ready, two segments are prepared ahead.
const LATE_MEMORY: Duration = Duration::from_secs(30);

/// Minimum speed of zero-filling, in bytes per second. A slower zero-fill is abandoned, because it would take too much
/// of the disk's time.
const MIN_FILL_RATE: f64 = (16 << 20) as f64;
/// The rate of zero-filling is judged only after this time.
const MIN_FILL_TIME: Duration = Duration::from_millis(250);
/// Zero-filling the next segment is cut short once less than 1/`RUSH_DIVISOR` of the current segment is free, so that
/// the next one is ready in time.
const RUSH_DIVISOR: u64 = 8;

/// What [`Shared::make_room`] does if the records do not fit into the current segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    /// Switches to the next segment, after preparing it or waiting for it if necessary.
    Wait,
    /// Switches only to a segment that is ready.
    Ready,
    /// Like `Ready`, but if no segment is ready, also starts a background preparation (see [`Request`]).
    Request,
    /// Prepares the next segment without switching to it. The background job of a [`Request`] uses this.
    Prepare,
}

/// The state of a background segment preparation that a non-blocking append has requested.
#[derive(Debug)]
pub(super) enum Request {
    None,
    /// A job is queued or running.
    Pending,
    /// The job failed. The next non-blocking append that needs a segment gets `error`. The exception is an append that
    /// may use the reserve when the failed job was not allowed to: that append requests a new job.
    Failed {
        error: Error,
        use_reserve: bool,
    },
}

/// State of the segment after the next one. It is prepared once the next one is ready, and replaces it at a switch.
#[derive(Debug)]
pub(super) enum AfterNext {
    None,
    /// A preparation job is queued.
    Queued,
    /// A thread is preparing the segment.
    Preparing,
    Ready(Segment),
}

/// State of the segment after the current one.
#[derive(Debug)]
pub(super) enum Next {
    None,
    /// A preparation job is queued.
    Queued,
    /// A thread is preparing the segment.
    Preparing,
    Ready(Segment),
    /// Preparation failed. The append that needs the segment retries.
    Failed,
}

/// Whether the log should switch early to a segment whose blocks are already written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EarlySwitch {
    /// Do not switch. Either the current segment's blocks are already written, or its zero-fill was cut short, or it
    /// was the current segment when the log was opened. In the last case a switch would make a short-lived process
    /// zero-fill a segment on every run.
    No,
    /// The log entered the current segment while it was rarely synced, so it will switch if syncs become frequent.
    Possible,
    /// Switch as soon as a next segment with written blocks is ready. Requested only once: if that fails, syncs are
    /// merely slower.
    Wanted,
}

impl Inner {
    /// Whether an append needs the next segment, and its preparation is queued or running. If no preparation is under
    /// way, this must not count as a stall: a server refuses writes during a stall, so no append would ever restart the
    /// preparation.
    pub(super) fn is_waiting_for_segment(&self) -> bool {
        let is_in_progress = matches!(self.request, Request::Pending)
            || matches!(self.next, Next::Preparing)
            || matches!(self.after_next, AfterNext::Preparing);
        self.is_next_awaited && is_in_progress
    }

    /// Clears the `Preparing` state of whichever segment was being prepared.
    fn end_preparing(&mut self) {
        match self.after_next {
            AfterNext::Preparing => self.after_next = AfterNext::None,
            _ => self.next = Next::Failed,
        }
    }

    /// Returns whether a segment should be prepared now. If so, marks it as queued, and the caller must submit the job.
    pub(super) fn queue_prepare(&mut self, log: &Shared) -> bool {
        let has_begun = self.position * PREPARE_DIVISOR > self.current.header.capacity;
        match (&self.next, &self.after_next) {
            (Next::None, _) if has_begun && !self.can_postpone(log) => self.next = Next::Queued,
            (Next::Ready(_), AfterNext::None) if has_begun && self.fills_fast => {
                self.after_next = AfterNext::Queued;
            }
            _ => return false,
        }
        true
    }

    /// Whether preparing the next segment can be postponed. Postponing pays because zero-filling delays syncs, and is
    /// wasted if the frequent syncs stop before the segment is needed.
    fn can_postpone(&self, log: &Shared) -> bool {
        let capacity = self.current.header.capacity;
        // Never postpone beyond half full, because the write rate may rise sharply.
        let is_half_full = self.position * 2 > capacity;
        if self.current.is_mapped() || self.max_prepare_secs_per_byte == 0.0 || is_half_full {
            return false;
        }
        let next = log.next_capacity(capacity) as f64;
        let elapsed = log
            .env
            .clock
            .monotonic()
            .saturating_sub(self.segment_began_at);
        let left = (capacity - self.position) as f64 / self.position as f64;
        elapsed.as_secs_f64() * left > PREPARE_SAFETY_FACTOR * self.max_prepare_secs_per_byte * next
    }

    /// Stops preparing two segments ahead, and returns the second if it is ready.
    pub(super) fn take_after_next(&mut self) -> Option<Segment> {
        self.fills_fast = false;
        match std::mem::replace(&mut self.after_next, AfterNext::None) {
            AfterNext::Ready(segment) => Some(segment),
            other => {
                self.after_next = other;
                None
            }
        }
    }

    /// Returns the segments to retire when `next` is unusable: `next` and its prepared successor, if any.
    pub(super) fn discard_prepared(&mut self, next: Segment) -> Vec<Segment> {
        match std::mem::replace(&mut self.after_next, AfterNext::None) {
            // Retire the higher number first, so that a crash leaves an unbroken chain.
            AfterNext::Ready(after_next) => vec![after_next, next],
            _ => vec![next],
        }
    }
}

impl Shared {
    /// Switches segments as needed until `total` bytes of frames fit into the current one, and returns the lock.
    /// Returns `None` if that needs a step, such as waiting for a segment, that `room` does not allow. `time` applies
    /// to the end frame of a filled segment.
    pub(super) fn make_room(
        &self,
        room: Room,
        time: WriteTime,
        total: u64,
        use_reserve: bool,
        switched: &mut bool,
    ) -> Result<Option<MutexGuard<'_, Inner>>> {
        let mut inner = self.inner.lock();
        let required = SEGMENT_HEADER_BYTES + total + END_RESERVE_BYTES;
        loop {
            self.check_usable(&inner)?;
            let is_usable = |segment: &Segment| use_reserve || !segment.is_reserve;
            let is_better = |next: &Next| match next {
                Next::Ready(next) => {
                    next.is_written && next.header.capacity >= required && is_usable(next)
                }
                _ => false,
            };
            let renew = inner.early_switch == EarlySwitch::Wanted && is_better(&inner.next);
            if total <= inner.remaining_bytes() && is_usable(&inner.current) && !renew {
                return Ok(Some(inner));
            }
            let is_ready = match &inner.next {
                Next::Ready(next) => next.header.capacity >= required && is_usable(next),
                _ => false,
            };
            if room == Room::Ready && !is_ready {
                return Ok(None);
            }
            if room == Room::Request && !is_ready {
                return self.request(inner, total, use_reserve).map(|()| None);
            }
            if room == Room::Prepare && is_ready {
                return Ok(None);
            }
            inner.is_next_awaited = !is_ready;
            // The header of the second prepared segment names the next segment as its predecessor. So if the next
            // segment is unusable, both must be discarded. Wait for a running preparation of the second one first.
            let is_busy = matches!(inner.after_next, AfterNext::Preparing) && !is_ready;
            if matches!(inner.next, Next::Preparing) || is_busy {
                self.prepared.wait(&mut inner);
                continue;
            }
            let mut unusable = Vec::new();
            match std::mem::replace(&mut inner.next, Next::None) {
                Next::Ready(next) if is_ready => {
                    if let Err(error) = self.switch(&mut inner, next, time) {
                        let payload = std::iter::once(size_of::<u64>() as u64);
                        return Err(self.fail_write(inner, payload, error));
                    }
                    *switched = true;
                    continue;
                }
                Next::Ready(next) => unusable = inner.discard_prepared(next),
                _ => {}
            }
            let previous = inner.current.header.number;
            let capacity = inner.current.header.capacity;
            inner.next = Next::Preparing;
            drop(inner);
            let result = self.prepare(previous, capacity, required, use_reserve, unusable);
            inner = self.inner.lock();
            inner.is_next_awaited = false;
            match result {
                Ok(segment) => {
                    inner.next = Next::Ready(segment);
                    self.prepared.notify_all();
                }
                Err((error, is_fatal)) => {
                    inner.next = Next::Failed;
                    self.prepared.notify_all();
                    if is_fatal {
                        let error = self.fail(&mut inner, error);
                        drop(inner);
                        self.wake_after_failure();
                        return Err(error);
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Submits a job that prepares a segment for `total` bytes of frames, unless one is pending. If the previous job
    /// failed, returns its error instead.
    #[cold]
    fn request(
        &self,
        mut inner: MutexGuard<'_, Inner>,
        total: u64,
        use_reserve: bool,
    ) -> Result<()> {
        inner.late_until = self.env.clock.monotonic() + LATE_MEMORY;
        match std::mem::replace(&mut inner.request, Request::Pending) {
            Request::Pending => {
                inner.is_next_awaited = true;
                return Ok(());
            }
            Request::Failed {
                error,
                use_reserve: used_reserve,
            } if used_reserve || !use_reserve => {
                inner.request = Request::None;
                return Err(error);
            }
            Request::None | Request::Failed { .. } => inner.is_next_awaited = true,
        }
        drop(inner);
        let Some(shared) = self.me() else {
            return Ok(());
        };
        shared.submit_to(Lane::WalPrepare, move |shared| {
            let prepared = shared.make_room(
                Room::Prepare,
                WriteTime::Now,
                total,
                use_reserve,
                &mut false,
            );
            let request = match prepared.map(drop) {
                Ok(()) => Request::None,
                Err(error) => Request::Failed { error, use_reserve },
            };
            let mut inner = shared.inner.lock();
            inner.request = request;
            inner.is_next_awaited = false;
        });
        Ok(())
    }

    /// Retires the `unusable` segments and creates the segment after `previous`. The caller has set the `Preparing`
    /// state.
    fn prepare(
        &self,
        previous: u32,
        previous_capacity: u64,
        required: u64,
        use_reserve: bool,
        unusable: Vec<Segment>,
    ) -> std::result::Result<Segment, (Error, bool)> {
        let _end = EndPrepare(self);
        let usage = {
            let inner = self.inner.lock();
            Workload::new(self.counts_as_synced_often(&inner), inner.large_appends)
        };
        let mut pool = self.pool.lock();
        pool.set_usage(usage);
        let mut retired = Ok(());
        for unusable in unusable {
            let file = unusable.to_segment_file(0);
            drop(unusable);
            // Retire every unusable segment even after an error. A leftover segment would name the same predecessor as
            // the new one.
            retired = retired.and(pool.retire(file, true));
        }
        retired.map_err(|error| (error, false))?;
        let wanted = self.next_capacity(previous_capacity);
        let required = required.next_multiple_of(4096).min(u64::from(u32::MAX));
        let begin = self.env.clock.monotonic();
        let keep_filling = self.keep_filling();
        let prepared = pool.prepare(previous, required, wanted, use_reserve, &keep_filling);
        let segment = prepared.map_err(|failed| (failed.error, failed.is_fatal))?;
        let took = self.env.clock.monotonic().saturating_sub(begin);
        let secs_per_byte = took.as_secs_f64() / segment.header.capacity as f64;
        let mut inner = self.inner.lock();
        inner.max_prepare_secs_per_byte = inner.max_prepare_secs_per_byte.max(secs_per_byte);
        drop(inner);
        Ok(segment)
    }

    /// Returns the `KeepFilling` callback for a zero-fill that starts now. The callback stops the zero-fill if the disk
    /// is too slow, or if the segment is needed now or soon.
    pub(super) fn keep_filling(&self) -> impl Fn(u64) -> bool {
        let began = self.env.clock.monotonic();
        move |filled_bytes| {
            let elapsed = self.env.clock.monotonic().saturating_sub(began);
            let is_slow = elapsed > MIN_FILL_TIME
                && (filled_bytes as f64) < MIN_FILL_RATE * elapsed.as_secs_f64();
            let inner = self.inner.lock();
            let is_nearly_full =
                inner.remaining_bytes() * RUSH_DIVISOR < inner.current.header.capacity;
            let has_next = matches!(inner.next, Next::Ready(_));
            let is_needed = inner.is_next_awaited || (is_nearly_full && !has_next);
            !is_slow && !is_needed
        }
    }

    /// The size of the segment that follows one of `capacity` bytes.
    fn next_capacity(&self, capacity: u64) -> u64 {
        let grown = capacity.saturating_mul(GROWTH);
        self.options.segment_bytes.min(grown)
    }

    /// Whether the log has been synced often since it entered the current segment.
    fn counts_as_synced_often(&self, inner: &Inner) -> bool {
        let bytes = inner.appended_bytes - inner.segment_began.0;
        let syncs = self.syncs.load(Ordering::Relaxed) - inner.segment_began.1;
        // Do not count the sync triggered by the segment switch.
        let syncs = syncs.saturating_sub(1);
        syncs > 0 && syncs.saturating_mul(SYNCED_OFTEN_BYTES) >= bytes
    }

    pub(super) fn submit_prepare(&self) {
        let Some(shared) = self.me() else {
            return;
        };
        shared.submit_to(Lane::WalPrepare, |shared| {
            let mut inner = shared.inner.lock();
            if inner.closed || inner.poison.is_some() {
                return;
            }
            let previous = match (&inner.next, &inner.after_next) {
                (Next::Queued, _) => {
                    let current = inner.current.header;
                    inner.next = Next::Preparing;
                    current
                }
                (Next::Ready(next), AfterNext::Queued) => {
                    let next = next.header;
                    inner.after_next = AfterNext::Preparing;
                    next
                }
                _ => return,
            };
            drop(inner);
            shared.prepare_in_background(previous, Vec::new());
        });
    }

    /// Whether to switch early to a zero-filled segment, because the log is now synced often and the current segment
    /// was prepared for rare syncs. Returns `true` once per segment: if the renewal fails, syncs are merely slower.
    pub(super) fn should_renew(&self, inner: &mut Inner) -> bool {
        let syncs = self.syncs.load(Ordering::Relaxed) - inner.segment_began.1;
        let should_switch = inner.early_switch == EarlySwitch::Possible
            && !inner.closed
            && syncs >= EARLY_SWITCH_SYNCS
            && self.counts_as_synced_often(inner);
        if should_switch {
            inner.early_switch = EarlySwitch::Wanted;
        }
        should_switch
    }

    pub(super) fn submit_renewal(&self) {
        let Some(shared) = self.me() else {
            return;
        };
        shared.submit_to(Lane::WalPrepare, |shared| {
            let mut inner = shared.inner.lock();
            if inner.early_switch != EarlySwitch::Wanted || inner.closed || inner.poison.is_some() {
                return;
            }
            if matches!(inner.after_next, AfterNext::Preparing) {
                // Let a later sync request the renewal again.
                inner.early_switch = EarlySwitch::Possible;
                return;
            }
            let unusable = match std::mem::replace(&mut inner.next, Next::Preparing) {
                next @ Next::Preparing => {
                    inner.next = next;
                    return;
                }
                Next::Ready(next) if next.is_written => {
                    inner.next = Next::Ready(next);
                    return;
                }
                Next::Ready(next) => inner.discard_prepared(next),
                Next::None | Next::Queued | Next::Failed => Vec::new(),
            };
            let current = inner.current.header;
            drop(inner);
            // Start with a small segment again: the frequent syncs may stop soon, and zero-filling delays them.
            let previous = SegmentHeader {
                capacity: FIRST_SEGMENT_BYTES / GROWTH,
                ..current
            };
            shared.prepare_in_background(previous, unusable);
        });
    }

    /// Creates the segment after `previous`. The caller has set `Next::Preparing` or `AfterNext::Preparing`.
    fn prepare_in_background(&self, previous: SegmentHeader, unusable: Vec<Segment>) {
        let result = self.prepare(previous.number, previous.capacity, 0, false, unusable);
        let mut inner = self.inner.lock();
        // Check which segment this is only now. If the log switched segments meanwhile, a segment begun as `after_next`
        // has become `next`.
        let is_second = matches!(inner.after_next, AfterNext::Preparing);
        inner.end_preparing();
        let mut failed = false;
        match result {
            Ok(segment) if is_second => inner.after_next = AfterNext::Ready(segment),
            Ok(segment) => inner.next = Next::Ready(segment),
            Err((error, true)) => {
                self.fail(&mut inner, error);
                failed = true;
            }
            // A non-fatal error needs no report here: the append that needs the segment retries, and gets the error
            // itself. Stop preparing two segments ahead, which is optional.
            Err((_, false)) => inner.fills_fast = false,
        }
        self.prepared.notify_all();
        drop(inner);
        if failed {
            self.wake_after_failure();
        }
        let mut pool = self.pool.lock();
        if !self.inner.lock().closed {
            // Best effort: the log works without a reserve.
            let _ = pool.ensure_reserve(&self.keep_filling());
        }
    }

    /// Ends the current segment and switches to `next`. On error, `next` remains the prepared next segment.
    fn switch(&self, inner: &mut Inner, next: Segment, time: WriteTime) -> Result<()> {
        let number = u64::from(next.header.number).to_le_bytes();
        if let Err(error) = self.write_internal(inner, KIND_END, &number, time) {
            inner.next = Next::Ready(next);
            return Err(error);
        }
        inner.gather_tail();
        let old = std::mem::replace(&mut inner.current, next);
        inner.next = match std::mem::replace(&mut inner.after_next, AfterNext::None) {
            // Cancel a queued job, so that the next preparation is based on the workload in the new segment.
            AfterNext::None | AfterNext::Queued => Next::None,
            AfterNext::Preparing => Next::Preparing,
            AfterNext::Ready(after_next) => Next::Ready(after_next),
        };
        let now = self.env.clock.monotonic();
        // Measure the fill rate only on a full-size segment that is more than half used. Also ignore a segment that is
        // left in an early switch: most of it was filled before syncs became frequent, so its rate is outdated.
        let is_filled = old.header.capacity >= self.options.segment_bytes
            && inner.position * 2 > old.header.capacity
            && inner.early_switch != EarlySwitch::Wanted;
        let is_fast = now.saturating_sub(inner.segment_began_at) < FAST_FILL_TIME;
        inner.fills_fast = is_filled && (is_fast || now < inner.late_until);
        if matches!(inner.request, Request::Failed { .. }) {
            inner.request = Request::None;
        }
        inner.is_next_awaited = false;
        inner.segment_began_at = now;
        inner.older.push_back(old.to_segment_file(inner.position));
        inner.position = SEGMENT_HEADER_BYTES;
        inner.early_switch = if inner.current.is_written || inner.current.is_rushed {
            EarlySwitch::No
        } else {
            EarlySwitch::Possible
        };
        inner.unsynced.push_back(old);
        inner.segment_began = (inner.appended_bytes, self.syncs.load(Ordering::Relaxed));
        self.appended.store(inner.end().0, Ordering::Release);
        Ok(())
    }
}

/// If a preparation panics, wakes the waiting threads so that they prepare the segment themselves.
struct EndPrepare<'a>(&'a Shared);

impl Drop for EndPrepare<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.inner.lock().end_preparing();
            self.0.prepared.notify_all();
        }
    }
}
