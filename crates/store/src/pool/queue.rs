//! The work queue: runs jobs on threads, as the [policy](super::policy) says.
//!
//! A job gets a thread when it first gets a place. At the end of each slice it asks for a place again, and sleeps until
//! it has one. The queue has no thread of its own: whoever frees a place, or waits for one, passes it on.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use firn_io::exec::{Executor, Job, Priority};
use firn_io::work::{self, Scheduler};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::flood::Flood;
use super::policy::{Candidate, JobId, LEASE, Policy};

/// A job offers its place after this time.
const SLICE: Duration = Duration::from_millis(1);
/// After this long without a place, a job runs up to its next checkpoint, to notice its timeout or a `SCRIPT KILL`.
const MAX_LEASES_ASLEEP: usize = 20;
/// In a flood, new reads are refused while the queue is this long.
const MAX_FLOOD_DELAY: Duration = Duration::from_millis(100);

thread_local! {
    static HAS_USED_SLICE: Cell<bool> = const { Cell::new(false) };
}

/// Whether the job on this thread has used a whole slice. A job of several requests should then end with the current
/// one, so that it holds no thread while the others wait.
pub fn has_used_slice() -> bool {
    HAS_USED_SLICE.get()
}

/// How a job enters the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkKind {
    /// Is small, but may wait for the disk. It starts at once, and joins the queue only if it uses up a slice.
    Small,
    /// Holds latches, or the memory of a write. It goes ahead of other jobs of its size.
    Write,
    /// Has no effect, so it stops when nobody waits for it.
    Read,
    /// Waits like a read, but always runs to its end.
    Other,
}

impl WorkKind {
    /// Small work may hold latches too.
    fn is_write(self) -> bool {
        matches!(self, Self::Write | Self::Small)
    }
}

/// What a job shares with the request that waits for it.
#[derive(Debug)]
pub(super) struct JobState {
    id: JobId,
    kind: WorkKind,
    pub(super) has_begun: AtomicBool,
    is_abandoned: AtomicBool,
    /// Whether the request still waits for the result. Changes under the lock of the policy.
    is_awaited: AtomicBool,
}

enum Waker {
    /// A job may need the runtime of its request.
    Start(Arc<JobState>, Job, Handle),
    /// Dropping it wakes the job.
    Resume(SyncSender<()>),
}

/// The state of the work queue, for metrics.
#[derive(Clone, Copy, Debug)]
pub struct QueueStats {
    /// The jobs that wait for a CPU.
    pub waiting: usize,
    /// How long the oldest of them has waited.
    pub delay: Duration,
    /// The reads that were stopped because nobody waited for them any more.
    pub abandoned: u64,
}

pub(super) struct Queue {
    threads: Arc<dyn Executor>,
    policy: Mutex<Policy<Waker>>,
    flood: Mutex<Flood>,
    created: Instant,
    last_id: AtomicU64,
    abandoned: AtomicU64,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").finish_non_exhaustive()
    }
}

impl Queue {
    pub(super) fn new(threads: Arc<dyn Executor>) -> Arc<Self> {
        Arc::new(Self {
            policy: Mutex::new(Policy::new(threads.threads())),
            flood: Mutex::new(Flood::new(threads.threads())),
            threads,
            created: Instant::now(),
            last_id: AtomicU64::new(0),
            abandoned: AtomicU64::new(0),
        })
    }

    pub(super) fn now(&self) -> Duration {
        self.created.elapsed()
    }

    pub(super) fn is_flooded(&self) -> bool {
        let now = self.now();
        self.flood.lock().is_active(now)
    }

    /// Whether a new read may wait here. Counts it if not.
    pub(super) fn admit(&self) -> bool {
        let now = self.now();
        if !self.is_flooded() || self.policy.lock().delay_to_begin(now) < MAX_FLOOD_DELAY {
            return true;
        }
        self.flood.lock().record_unserved(now);
        false
    }

    pub(super) fn stats(&self) -> QueueStats {
        let policy = self.policy.lock();
        QueueStats {
            waiting: policy.waiting(),
            delay: policy.delay(self.now()),
            abandoned: self.abandoned.load(Ordering::Relaxed),
        }
    }

    pub(super) fn submit(self: &Arc<Self>, kind: WorkKind, job: Job) -> Arc<JobState> {
        let state = Arc::new(JobState {
            id: self.last_id.fetch_add(1, Ordering::Relaxed),
            kind,
            has_begun: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            is_awaited: AtomicBool::new(true),
        });
        if kind == WorkKind::Small {
            self.start(Arc::clone(&state), job);
        } else {
            let waker = Waker::Start(Arc::clone(&state), job, Handle::current());
            self.policy.lock().submit(self.candidate(&state, waker));
            self.dispatch();
        }
        state
    }

    fn candidate(&self, state: &JobState, waker: Waker) -> Candidate<Waker> {
        Candidate {
            id: state.id,
            is_write: state.kind.is_write(),
            since: self.now(),
            waker,
        }
    }

    /// Counts a read that was abandoned before it was submitted. Returns whether to drop it.
    pub(super) fn shed_abandoned(&self) -> bool {
        self.record_departure();
        let is_shed = self.is_flooded();
        if is_shed {
            self.abandoned.fetch_add(1, Ordering::Relaxed);
        }
        is_shed
    }

    fn record_departure(&self) {
        let now = self.now();
        self.policy.lock().record_departure(now);
        self.flood.lock().record_unserved(now);
    }

    /// Stops a read: at once if it waits, and otherwise at its next checkpoint.
    pub(super) fn abandon(&self, state: &JobState) {
        self.abandoned.fetch_add(1, Ordering::Relaxed);
        state.is_abandoned.store(true, Ordering::Relaxed);
        self.record_departure();
        // Dropping the waker drops the job, or wakes it. That must happen outside the lock.
        let waker = self.policy.lock().withdraw(state.id);
        drop(waker);
    }

    /// Records that a request no longer waits for its job.
    pub(super) fn collect(self: &Arc<Self>, state: &JobState) {
        if state.kind.is_write() {
            return;
        }
        let mut policy = self.policy.lock();
        state.is_awaited.store(false, Ordering::Relaxed);
        policy.collect_result(state.id);
        drop(policy);
        self.dispatch();
    }

    /// Gives away all free places, and those whose lease has ended.
    pub(super) fn dispatch(self: &Arc<Self>) {
        loop {
            let next = self.policy.lock().next(self.now());
            match next {
                None => return,
                Some(Waker::Resume(sender)) => drop(sender),
                Some(Waker::Start(state, job, runtime)) => {
                    let _entered = runtime.enter();
                    self.start(state, job);
                }
            }
        }
    }

    fn start(self: &Arc<Self>, state: Arc<JobState>, job: Job) {
        state.has_begun.store(true, Ordering::Relaxed);
        let queue = Arc::clone(self);
        let runtime = Handle::try_current();
        let run = move || {
            // A job may block on a future, also if its thread does not belong to the runtime.
            let _entered = runtime.as_ref().map(Handle::enter);
            let running = Running {
                has_place: Cell::new(state.kind != WorkKind::Small),
                paused: Cell::default(),
                used: Cell::default(),
                slice: Cell::default(),
                counted_until: Cell::new(queue.now()),
                queue,
                state,
            };
            HAS_USED_SLICE.set(false);
            work::scheduled(Rc::new(running), job);
        };
        self.threads.submit(Priority::High, Box::new(run));
    }
}

/// A job on its thread.
struct Running {
    queue: Arc<Queue>,
    state: Arc<JobState>,
    has_place: Cell<bool>,
    /// Set while it runs although it still waits for a place.
    paused: Cell<Option<Receiver<()>>>,
    /// The time of its earlier slices.
    used: Cell<Duration>,
    /// The time of this slice up to `counted_until`, without its waits.
    slice: Cell<Duration>,
    counted_until: Cell<Duration>,
}

impl Running {
    fn count_time(&self) -> Duration {
        let now = self.queue.now();
        let ran = now.saturating_sub(self.counted_until.replace(now));
        self.slice.update(|slice| slice + ran);
        now
    }

    fn is_wanted(&self) -> bool {
        !self.state.is_abandoned.load(Ordering::Relaxed)
    }

    /// Ends the slice, and asks for another.
    fn pause(&self) -> Receiver<()> {
        let (sender, resumed) = sync_channel(0);
        let candidate = self.queue.candidate(&self.state, Waker::Resume(sender));
        let slice = self.slice.take();
        self.queue
            .policy
            .lock()
            .pause(candidate, self.used.get(), slice);
        self.used.update(|used| used + slice);
        self.has_place.set(false);
        HAS_USED_SLICE.set(true);
        resumed
    }

    fn wait_for_place(&self, resumed: Receiver<()>) {
        for _ in 0..MAX_LEASES_ASLEEP {
            self.queue.dispatch();
            if resumed.recv_timeout(LEASE) == Err(RecvTimeoutError::Disconnected) {
                self.has_place.set(true);
                return;
            }
        }
        self.paused.set(Some(resumed));
    }
}

impl Scheduler for Running {
    fn checkpoint(&self) -> bool {
        self.count_time();
        if !self.is_wanted() {
            return false;
        }
        let resumed = match self.paused.take() {
            Some(resumed) => resumed,
            None if self.slice.get() >= SLICE => self.pause(),
            None => return true,
        };
        self.wait_for_place(resumed);
        self.end_wait();
        self.is_wanted()
    }

    fn holds_cpu(&self) -> bool {
        self.has_place.get()
    }

    fn begin_wait(&self) {
        let now = self.count_time();
        if self.has_place.replace(false) {
            self.queue.policy.lock().release(self.state.id, now);
            self.queue.dispatch();
        }
    }

    /// The job finishes its slice without a place, so that its next read from the disk starts without delay.
    fn end_wait(&self) {
        self.counted_until.set(self.queue.now());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.paused.take().is_some() {
            self.queue.policy.lock().withdraw(self.state.id);
        }
        if self.state.kind != WorkKind::Small || !self.used.get().is_zero() {
            let now = self.count_time();
            let mut policy = self.queue.policy.lock();
            policy.finish(self.state.id, now);
            if !self.state.kind.is_write() && self.state.is_awaited.load(Ordering::Relaxed) {
                policy.offer_result(self.state.id, self.used.get() + self.slice.get(), now);
            }
            drop(policy);
            self.queue.dispatch();
        }
    }
}
