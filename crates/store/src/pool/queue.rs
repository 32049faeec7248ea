//! The work queue: runs jobs on threads, one for each [CPU](super::cpus) at a time.
//!
//! A job gets a thread when it first gets a CPU. At the end of each slice it asks for a CPU again, and sleeps until it
//! has one. The queue has no thread of its own: whoever frees a CPU, or waits for one, passes it on.

use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use firn_io::exec::{Executor, Priority};
use firn_io::work::{self, Scheduler};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::cpus::{Cpus, LEASE};
use crate::error::Result;
use crate::line::{Id, Refusal, Request, Stop};

/// The time slice. After running for this long, a job lets the queue choose who gets its CPU.
const SLICE: Duration = Duration::from_millis(1);
/// A paused job that gets no CPU for this many leases (1 s) runs to its next checkpoint anyway, so that it can notice
/// its timeout or a `SCRIPT KILL`.
const MAX_LEASES_ASLEEP: usize = 20;

pub(super) type AnyValue = Box<dyn Any + Send>;
pub(super) type AnyWork = Box<dyn FnOnce() -> AnyValue + Send>;

thread_local! {
    static HAS_USED_SLICE: Cell<bool> = const { Cell::new(false) };
}

/// Whether the job on this thread has used a whole slice. A job of several requests should then end with the current
/// one, so that it holds no thread while the others wait.
pub fn has_used_slice() -> bool {
    HAS_USED_SLICE.get()
}

/// What a job shares with the request that waits for it.
struct JobState {
    request: Request,
    has_begun: AtomicBool,
    /// Whether the request still waits for the result. Changes under the lock of the CPUs.
    is_awaited: AtomicBool,
}

/// A job that has not begun.
struct Job {
    /// Set once it has a CPU.
    id: Option<Id>,
    state: Arc<JobState>,
    work: AnyWork,
    /// Receives the result. If the job is refused, its closure is sent back too, because the refusing thread may hold
    /// locks under which the closure must not be dropped.
    reply: oneshot::Sender<Result<AnyValue, (Refusal, AnyWork)>>,
    /// The request's runtime. The job enters it, so that it can block on a future on any pool thread.
    runtime: Handle,
}

enum Waker {
    Start(Job),
    /// Resumes a paused job. Dropping the sender wakes the job's thread.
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
    cpus: Mutex<Cpus<Waker>>,
    /// The number of queued jobs at the last dispatch, readable without the lock.
    waiting: AtomicUsize,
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
            cpus: Mutex::new(Cpus::new(threads.threads())),
            threads,
            waiting: AtomicUsize::new(0),
            abandoned: AtomicU64::new(0),
        })
    }

    fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    pub(super) fn stats(&self) -> QueueStats {
        let line = &self.cpus.lock().line;
        QueueStats {
            waiting: line.waiting(),
            delay: line.delay(Instant::now()),
            abandoned: self.abandoned.load(Ordering::Relaxed),
        }
    }

    /// Runs `work` as a job. A small one starts at once. Returns `None` after a panic, or in a shutdown.
    pub(super) async fn run(
        self: &Arc<Self>,
        request: Request,
        is_small: bool,
        work: AnyWork,
    ) -> Result<Option<AnyValue>> {
        let state = Arc::new(JobState {
            request,
            has_begun: AtomicBool::new(false),
            is_awaited: AtomicBool::new(true),
        });
        let (reply, result) = oneshot::channel();
        let job = Job {
            id: None,
            state: Arc::clone(&state),
            work,
            reply,
            runtime: Handle::current(),
        };
        if is_small {
            self.start(job);
            return Ok(result.await.ok().and_then(Result::ok));
        }
        let id = self
            .cpus
            .lock()
            .line
            .join(&state.request, Waker::Start(job));
        let mut awaited = Awaited {
            queue: self,
            state: &state,
            id,
            outcome: None,
        };
        self.dispatch();
        // The queue has no timer, so waiting requests poll for expired CPU leases. A request far back in the queue can
        // poll later, because those ahead of it poll too.
        let delay = LEASE * self.waiting().max(1) as u32;
        let check = |now| {
            self.dispatch();
            self.refusal_of(&state, now)
        };
        let result = match state.request.wait(result, delay, check).await {
            Ok(Ok(Ok(value))) => Ok(Some(value)),
            Ok(Ok(Err((refusal, _)))) | Err(refusal) => Err(refusal),
            Ok(Err(_)) => Ok(None),
        };
        awaited.outcome = Some(result.as_ref().map(drop).map_err(|refusal| *refusal));
        Ok(result?)
    }

    /// The reason to refuse or stop a job, if any. `None` while no job is queued, because stopping it would help
    /// nobody.
    fn refusal_of(&self, state: &JobState, now: Instant) -> Option<Refusal> {
        if self.waiting() == 0 {
            return None;
        }
        state
            .request
            .refusal(now, state.has_begun.load(Ordering::Relaxed))
    }

    /// Gives away all free CPUs, and those whose lease has ended.
    fn dispatch(self: &Arc<Self>) {
        while let Some(job) = self.next_job() {
            self.start(job);
        }
    }

    /// Assigns free CPUs, and resumes the paused jobs that get them. Returns the first new job that gets one: the
    /// caller must give it a thread.
    fn next_job(&self) -> Option<Job> {
        loop {
            let now = Instant::now();
            let mut cpus = self.cpus.lock();
            let next = cpus.next(now);
            self.waiting.store(cpus.line.waiting(), Ordering::Relaxed);
            drop(cpus);
            match next? {
                (_, Waker::Resume(sender)) => drop(sender),
                (id, Waker::Start(job)) => {
                    let Some(refusal) = self.refusal_of(&job.state, now) else {
                        job.state.has_begun.store(true, Ordering::Relaxed);
                        return Some(Job {
                            id: Some(id),
                            ..job
                        });
                    };
                    self.refuse(job, id, refusal);
                }
            }
        }
    }

    fn refuse(&self, job: Job, id: Id, refusal: Refusal) {
        let mut cpus = self.cpus.lock();
        cpus.release(id);
        cpus.line.leave(id, true);
        drop(cpus);
        let _ = job.reply.send(Err((refusal, job.work)));
    }

    fn start(self: &Arc<Self>, mut job: Job) {
        let queue = Arc::clone(self);
        let runtime = job.runtime.clone();
        let run = move || {
            while let Some(next) = queue.execute(job) {
                job = next;
            }
        };
        let _entered = runtime.enter();
        self.threads.submit(Priority::High, Box::new(run));
    }

    /// Runs a job on this thread. Returns the job that gets its CPU, which saves waking another thread.
    fn execute(self: &Arc<Self>, job: Job) -> Option<Job> {
        let _entered = job.runtime.enter();
        let running = Running {
            queue: Arc::clone(self),
            state: job.state,
            id: Cell::new(job.id),
            has_cpu: Cell::new(job.id.is_some()),
            paused: Cell::default(),
            used: Cell::default(),
            slice: Cell::default(),
            counted_until: Cell::new(Instant::now()),
        };
        HAS_USED_SLICE.set(false);
        let mut value = None;
        work::scheduled(Rc::new(running), || value = Some((job.work)()));
        let was_in_line = job.id.is_some() || has_used_slice();
        let next = if was_in_line { self.next_job() } else { None };
        if let Some(value) = value {
            // The request may have been dropped.
            let _ = job.reply.send(Ok(value));
        }
        next
    }
}

/// A guard that notifies the queue when a request stops waiting for its job.
struct Awaited<'a> {
    queue: &'a Arc<Queue>,
    state: &'a JobState,
    id: Id,
    /// `None` if the request was dropped, as when a client resets its HTTP/2 stream.
    outcome: Option<Result<(), Refusal>>,
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let request = &self.state.request;
        let refusal = match self.outcome {
            Some(outcome) => outcome.err(),
            None if request.stop == Stop::WhenUnwanted => Some(Refusal::ClientLeft),
            None => None,
        };
        if refusal == Some(Refusal::ClientLeft) {
            self.queue.abandoned.fetch_add(1, Ordering::Relaxed);
        }
        let mut cpus = self.queue.cpus.lock();
        self.state.is_awaited.store(false, Ordering::Relaxed);
        cpus.collect_result(self.id);
        let waker = refusal.and_then(|_| cpus.line.leave(self.id, true));
        drop(cpus);
        // Dropping the waker drops a queued job, or wakes a paused one so that it stops. Do that outside the lock.
        drop(waker);
        self.queue.dispatch();
    }
}

/// A job on its thread.
struct Running {
    queue: Arc<Queue>,
    state: Arc<JobState>,
    /// The job's ID in the queue. A small job has none until it has used up its first time slice.
    id: Cell<Option<Id>>,
    has_cpu: Cell<bool>,
    /// Set while the job runs without a CPU, after `MAX_LEASES_ASLEEP`. At its next checkpoint it waits on this
    /// receiver again.
    paused: Cell<Option<Receiver<()>>>,
    /// The time of its earlier slices.
    used: Cell<Duration>,
    /// The time of this slice up to `counted_until`, without its waits.
    slice: Cell<Duration>,
    counted_until: Cell<Instant>,
}

impl Running {
    fn count_time(&self) -> Instant {
        let now = Instant::now();
        let ran = now - self.counted_until.replace(now);
        self.slice.update(|slice| slice + ran);
        now
    }

    fn is_wanted(&self) -> bool {
        self.state.request.stop != Stop::WhenUnwanted
            || self.state.is_awaited.load(Ordering::Relaxed)
    }

    fn end_slice(&self, cpus: &mut Cpus<Waker>, id: Id) {
        // Charge at most one lease. After that the CPU was free for others, and the job was probably blocked or the
        // process paused.
        let slice = self.slice.take().min(LEASE);
        self.used.update(|used| used + slice);
        self.has_cpu.set(false);
        cpus.line.charge(id, slice);
        cpus.release(id);
    }

    /// Ends the slice, and asks for another.
    fn pause(&self, now: Instant) -> Receiver<()> {
        let (sender, resumed) = sync_channel(0);
        let waker = Waker::Resume(sender);
        let mut cpus = self.queue.cpus.lock();
        if let Some(id) = self.id.get() {
            self.end_slice(&mut cpus, id);
            cpus.line.pause(id, waker, now);
        } else {
            let id = cpus.line.join(&self.state.request, waker);
            self.id.set(Some(id));
            self.end_slice(&mut cpus, id);
        }
        HAS_USED_SLICE.set(true);
        resumed
    }

    fn wait_for_cpu(&self, resumed: Receiver<()>) {
        for _ in 0..MAX_LEASES_ASLEEP {
            self.queue.dispatch();
            if resumed.recv_timeout(LEASE) == Err(RecvTimeoutError::Disconnected) {
                self.has_cpu.set(true);
                return;
            }
        }
        self.paused.set(Some(resumed));
    }
}

impl Scheduler for Running {
    fn checkpoint(&self) -> bool {
        let now = self.count_time();
        if !self.is_wanted() {
            return false;
        }
        let resumed = match self.paused.take() {
            Some(resumed) => resumed,
            None if self.slice.get() >= SLICE => self.pause(now),
            None => return true,
        };
        self.wait_for_cpu(resumed);
        self.end_wait();
        self.is_wanted()
    }

    fn holds_cpu(&self) -> bool {
        self.has_cpu.get()
    }

    fn begin_wait(&self) {
        self.count_time();
        if self.has_cpu.replace(false)
            && let Some(id) = self.id.get()
        {
            self.queue.cpus.lock().release(id);
            self.queue.dispatch();
        }
    }

    /// After blocking, the job finishes its time slice without queueing for a CPU, so that its next disk read is not
    /// delayed.
    fn end_wait(&self) {
        self.counted_until.set(Instant::now());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(id) = self.id.get() else {
            return;
        };
        let now = self.count_time();
        let mut cpus = self.queue.cpus.lock();
        self.end_slice(&mut cpus, id);
        cpus.line.leave(id, false);
        if !self.state.request.is_write && self.state.is_awaited.load(Ordering::Relaxed) {
            cpus.offer_result(id, self.used.get(), now);
        }
    }
}
