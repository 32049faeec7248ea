//! The blocking pool, for work that must not run on an event loop.
//!
//! A request starts on the thread of its connection, under a small budget ([`try_inline`]). If it needs the disk, it
//! gets a thread at once. If it needs more work, it waits in the one `queue`, which runs a job for each CPU. Long work
//! calls [`spend`] as it goes, and [`work::waiting`] around whatever blocks.
//!
//! The server's own work, such as probes and background tasks, never waits there: see [`Pool::run`].

mod cpus;
mod queue;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::task_report::TaskReporter;
use firn_common::{BoxFuture, tasks};
use firn_io::exec::{Executor, Priority};
use firn_io::nowait::NoWait;
use firn_io::read_gate::ReadGate;
use firn_io::work::{self, Limit};
use queue::{AnyValue, AnyWork, Queue};
pub use queue::{QueueStats, has_used_slice};
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::line::{Class, Refusal, Request, Slots, Stop};

/// The work that a read may do outside the queue: about 300 small entries, or 200 kB.
pub const SMALL_WORK_NANOS: usize = 100_000;

/// The number of [small](WorkKind::Small) jobs that may hold a thread at once. Further ones wait.
const MAX_SMALL_JOBS: usize = 384;
/// The size of the thread pool. It exceeds what the jobs of requests can occupy, so [`Pool::run`] always finds a
/// thread.
pub const THREADS: usize = (MAX_SMALL_JOBS + cpus::MAX_BEGUN) * 3 / 2;

/// How a job enters the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkKind {
    /// Little CPU work that may wait for the disk. It starts at once, and is queued only if it uses up a time slice.
    Small,
    /// Parses a body of this many bytes. It is refused if it cannot begin in time.
    Parse(usize),
    /// Work that holds latches or the memory of a write. It is never refused.
    Write,
    /// A read without side effects. It is stopped when its deadline passes or its client disconnects.
    Read(Class),
    /// Work that is queued like a read, but is never refused or stopped.
    Other(Class),
    /// Like `Other`, for a later step of a read. It goes before the reads that have not begun.
    Continue(Class),
}

impl WorkKind {
    fn request(self) -> Request {
        let mut request = match self {
            Self::Small => Request::current(Class::named("small"), Stop::Never),
            Self::Parse(bytes) => {
                Request::current(Class::sized("parse", bytes as u64), Stop::AtDeadline)
            }
            Self::Write => Request::current(Class::named("write"), Stop::Never),
            Self::Read(class) => Request::current(class, Stop::WhenUnwanted),
            Self::Other(class) | Self::Continue(class) => Request::current(class, Stop::Never),
        };
        request.continues = matches!(self, Self::Continue(_));
        // Small jobs are scheduled like writes, because they may hold latches too.
        request.is_write = matches!(self, Self::Small | Self::Parse(_) | Self::Write);
        request
    }
}

/// Accounts for `nanos` of estimated CPU time. A queued job may be paused here while others run, so the caller must
/// hold no lock.
///
/// # Errors
/// The read must stop: either nobody waits for it any more, or it has exceeded its inline budget and must restart in
/// the queue.
#[inline]
pub fn spend(nanos: usize) -> Result<()> {
    if work::spend(nanos) {
        Ok(())
    } else {
        Err(Refusal::ClientLeft.into())
    }
}

/// Why work cannot run on the thread of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It would wait for the disk.
    Disk,
    /// It needs more CPU time than the inline budget allows.
    Work,
}

/// Runs `read` within the budget, and without waiting for the disk.
#[inline]
pub fn try_inline<T>(read: impl FnOnce() -> T) -> Result<T, Obstacle> {
    let no_wait = NoWait::enter();
    match within_budget(read) {
        None => Err(Obstacle::Work),
        Some(_) if no_wait.was_refused() => Err(Obstacle::Disk),
        Some(result) => Ok(result),
    }
}

/// Runs `read`, which may wait for the disk. Returns `None` if it has exceeded the budget.
#[inline]
pub fn within_budget<T>(read: impl FnOnce() -> T) -> Option<T> {
    let limit = Limit::enter(SMALL_WORK_NANOS);
    let result = read();
    (!limit.is_exceeded()).then_some(result)
}

/// A read that can start again.
pub type Read<T> = Arc<dyn Fn() -> Result<T> + Send + Sync>;

/// A handle to the blocking pool. It also knows whether the server is shutting down, which explains a lost job.
#[derive(Clone, Debug)]
pub struct Pool {
    threads: Arc<dyn Executor>,
    queue: Arc<Queue>,
    small_jobs: Slots,
    is_draining: watch::Sender<bool>,
    /// Limits the large values that jobs read at once.
    pub(crate) gate: ReadGate,
    /// Receives the results of the background tasks that run on this pool.
    pub(crate) tasks: TaskReporter,
}

impl Pool {
    pub(crate) fn new(threads: Arc<dyn Executor>, gate: ReadGate) -> Self {
        Self {
            queue: Queue::new(Arc::clone(&threads)),
            small_jobs: Slots::new(MAX_SMALL_JOBS),
            threads,
            gate,
            is_draining: watch::Sender::new(false),
            tasks: TaskReporter::default(),
        }
    }

    /// Runs a read, first inline. If it needs the disk, it restarts on a thread of its own. If it exceeds the CPU
    /// budget, it restarts in the queue. So `read` may be called up to three times.
    pub async fn read<T: Send + 'static>(
        &self,
        class: Class,
        read: impl Fn() -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let obstacle = match try_inline(&read) {
            Ok(result) => return result,
            Err(obstacle) => obstacle,
        };
        self.continue_read(class, obstacle, Arc::new(read)).await
    }

    /// Runs a read that [`try_inline`] has stopped.
    pub fn continue_read<T: Send + 'static>(
        &self,
        class: Class,
        obstacle: Obstacle,
        read: Read<T>,
    ) -> BoxFuture<'_, Result<T>> {
        Box::pin(async move {
            if obstacle == Obstacle::Disk
                && let Some(found) = self.read_if_small(Arc::clone(&read)).await?
            {
                return Ok(found);
            }
            self.queue(WorkKind::Read(class), move || read()).await?
        })
    }

    /// Runs a read that needs the disk, without waiting in the queue. Returns `None` if it exceeds the budget.
    async fn read_if_small<T: Send + 'static>(&self, read: Read<T>) -> Result<Option<T>> {
        self.queue(WorkKind::Small, move || within_budget(&*read))
            .await?
            .transpose()
    }

    /// Runs the `work` of a request in the queue.
    ///
    /// # Errors
    /// It has panicked, or the server is shutting down. A read may also be cancelled, or refused as overloaded.
    pub async fn queue<T: Send + 'static>(
        &self,
        kind: WorkKind,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let result = self.queue_any(kind, Box::new(|| Box::new(work()))).await?;
        result
            .downcast()
            .map(|result| *result)
            .map_err(|_| self.lost_job())
    }

    fn queue_any(&self, kind: WorkKind, work: AnyWork) -> BoxFuture<'_, Result<AnyValue>> {
        // A test executor that runs one job at a time, to its end, cannot do time slicing. Bypass the queue.
        if self.threads.is_stepped() {
            return Box::pin(self.run_boxed(work));
        }
        let gate = self.gate.clone();
        Box::pin(async move {
            let request = kind.request();
            let is_small = kind == WorkKind::Small;
            let mut thread = None;
            if is_small {
                thread = Some(self.small_jobs.take(request.class, request.stop).await?);
            }
            let work = Box::new(move || {
                let _thread = thread;
                gate.scope(work)
            });
            self.queue
                .run(request, is_small, work)
                .await?
                .ok_or_else(|| self.lost_job())
        })
    }

    /// The state of the queue.
    pub fn queue_stats(&self) -> QueueStats {
        self.queue.stats()
    }

    /// Runs the server's own `work` at once. Fails if it panicked or the server is shutting down.
    pub async fn run<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.run_boxed(Box::new(work)).await
    }

    /// [`Pool::run`], compiled once for each type of result.
    pub(crate) async fn run_boxed<T: Send + 'static>(
        &self,
        work: Box<dyn FnOnce() -> T + Send>,
    ) -> Result<T> {
        let gate = self.gate.clone();
        match tasks::submit(&*self.threads, Priority::High, move || gate.scope(work)).await {
            Some(result) => Ok(result),
            None => Err(self.lost_job()),
        }
    }

    /// The error for work that was dropped before it finished.
    pub fn lost_job(&self) -> Error {
        if self.is_draining() {
            Error::shutting_down()
        } else {
            Error::new(Code::Internal, "a task ended without a result")
        }
    }

    pub(crate) fn begin_drain(&self) {
        self.is_draining.send_replace(true);
    }

    pub(crate) fn is_draining(&self) -> bool {
        *self.is_draining.borrow()
    }

    /// Resolves when shutdown begins.
    pub(crate) async fn draining(&self) {
        let mut is_draining = self.is_draining.subscribe();
        // Cannot fail: `self` owns a sender.
        let _ = is_draining.wait_for(|is_draining| *is_draining).await;
    }
}
