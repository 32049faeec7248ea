//! The queue of writers that the engine has told to wait.
//!
//! The engine never sleeps for the service. It refuses a write and names a delay. The writer then joins this queue and
//! waits in its own task. Only the writer at the head retries.
//!
//! * **Writers are admitted in order.** While writers wait, new ones queue behind them, so small writes cannot starve a
//!   large one.
//! * **A writer is refused only after `limits.write_delay`,** or just before the deadline that its client has stated,
//!   and only if the engine then still refuses it.
//! * **The queue does not outlive the overload.** Passing the head from writer to writer is slower than writing, so a
//!   busy queue might never empty. New writers bypass it once the engine has admitted `CALM_WRITES` in a row.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_io::clock::Clock;
use firn_io::work::waiting;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, Result};
use crate::line::refusal_time;

/// New writers bypass the queue once this many queued writes in a row have passed without the engine refusing one.
const CALM_WRITES: usize = 256;

/// The queue of a server.
#[derive(Debug)]
pub struct Backpressure {
    clock: Arc<dyn Clock>,
    /// `limits.write_delay`.
    pub(crate) max_delay: Duration,
    /// Held by the writer at the head of the queue. Tokio's mutex is FIFO, so its waiters form the queue.
    head: Mutex<()>,
    /// The number of writers in the queue, including the one at its head.
    queued: AtomicUsize,
    /// Writers that have left the queue since the engine last refused one.
    passed: AtomicUsize,
    /// The number of writes that had to wait.
    stalls: AtomicU64,
    stall_micros: AtomicU64,
}

impl Backpressure {
    pub(crate) fn new(clock: Arc<dyn Clock>, max_delay: Duration) -> Self {
        Self {
            clock,
            max_delay,
            head: Mutex::new(()),
            queued: AtomicUsize::new(0),
            passed: AtomicUsize::new(0),
            stalls: AtomicU64::new(0),
            stall_micros: AtomicU64::new(0),
        }
    }

    /// Whether a new writer must queue before it tries to write.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.queued.load(Ordering::Relaxed) > 0 && self.passed.load(Ordering::Relaxed) < CALM_WRITES
    }

    /// The state of one write across its attempts.
    #[inline]
    pub(crate) fn writer(&self) -> Writer<'_> {
        Writer {
            queue: self,
            deadline: None,
            is_queued: false,
            head: None,
        }
    }

    /// The number of writes that had to wait, and their total wait in microseconds.
    pub(crate) fn stalls(&self) -> (u64, u64) {
        let stalls = self.stalls.load(Ordering::Relaxed);
        (stalls, self.stall_micros.load(Ordering::Relaxed))
    }

    /// Adds `time` to the total stall time while the disk is stalled. `is_new` also counts the start of a new stall.
    pub(crate) fn record_stall(&self, is_new: bool, time: Duration) {
        self.stalls.fetch_add(u64::from(is_new), Ordering::Relaxed);
        self.record_wait(time);
    }

    fn record_wait(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.stall_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Calls `write` until the engine admits it, in the order of the queue. For threads that may block.
    pub fn write_blocking<T>(&self, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        let mut writer = self.writer();
        if self.is_on() {
            writer.join_blocking();
        }
        loop {
            let error = match write() {
                Err(error) if is_overload(&error) => error,
                outcome => return outcome,
            };
            self.passed.store(0, Ordering::Relaxed);
            if writer.is_queued {
                let pause = writer.pause_after(error)?;
                waiting(|| self.clock.sleep(pause));
            } else {
                writer.join_blocking();
            }
        }
    }
}

/// Whether a write was refused for now, and may pass after a delay.
#[inline]
pub fn is_overload(error: &Error) -> bool {
    error.code == Code::Overloaded && error.retry_after_ms.is_some()
}

/// One write. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct Writer<'a> {
    queue: &'a Backpressure,
    /// When the write is refused, on the monotonic clock. Set by its first wait.
    deadline: Option<Duration>,
    is_queued: bool,
    head: Option<MutexGuard<'a, ()>>,
}

impl Writer<'_> {
    /// The time until the write is refused.
    fn time_left(&mut self) -> Duration {
        let queue = self.queue;
        let now = queue.clock.monotonic();
        let deadline = self.deadline.get_or_insert_with(|| {
            queue.stalls.fetch_add(1, Ordering::Relaxed);
            let stated = refusal_time().map(|time| time - Instant::now());
            now.saturating_add(queue.max_delay.min(stated.unwrap_or(Duration::MAX)))
        });
        deadline.saturating_sub(now)
    }

    fn enter(&mut self) -> Duration {
        self.is_queued = true;
        self.queue.queued.fetch_add(1, Ordering::Relaxed);
        self.time_left()
    }

    /// Joins the queue, and waits until this writer is at its head or its deadline has passed.
    pub(crate) async fn join(&mut self) {
        let time_left = self.enter();
        self.head = timeout(time_left, self.queue.head.lock()).await.ok();
        Cancellation::current().cancel_if_given_up();
        let waited = time_left.saturating_sub(self.time_left());
        self.queue.record_wait(waited);
    }

    /// Like [`Writer::join`]. It needs no timeout: the writers ahead have earlier deadlines.
    fn join_blocking(&mut self) {
        let time_left = self.enter();
        self.head = Some(self.queue.head.blocking_lock());
        let waited = time_left.saturating_sub(self.time_left());
        self.queue.record_wait(waited);
    }

    /// Lets the next writer go.
    #[inline]
    pub(crate) fn leave(&mut self) {
        if std::mem::take(&mut self.is_queued) {
            self.queue.passed.fetch_add(1, Ordering::Relaxed);
            self.queue.queued.fetch_sub(1, Ordering::Relaxed);
            self.head = None;
        }
    }

    /// Waits for the next attempt, after the engine has refused the write with the overload `error`.
    ///
    /// # Errors
    /// The write has waited for `limits.write_delay`.
    pub(crate) async fn wait_in_queue(&mut self, error: Error) -> Result<()> {
        self.queue.passed.store(0, Ordering::Relaxed);
        if self.is_queued {
            return self.wait(error).await;
        }
        self.join().await;
        Ok(())
    }

    /// Like [`Writer::wait_in_queue`], without joining the queue. For a write that a cluster has refused.
    pub(crate) async fn wait(&mut self, error: Error) -> Result<()> {
        sleep(self.pause_after(error)?).await;
        Cancellation::current().cancel_if_given_up();
        Ok(())
    }

    /// The delay before the next attempt, or the refusal.
    fn pause_after(&mut self, error: Error) -> Result<Duration> {
        let time_left = self.time_left();
        if time_left.is_zero() {
            let detail = format!(
                "writes arrive faster than the server can store them ({}), and this one has waited for \
                 limits.write_delay, {:?}, or its own timeout; nothing was written. Write more slowly, or raise the \
                 limit",
                error.detail, self.queue.max_delay
            );
            return Err(Error { detail, ..error });
        }
        let requested = Duration::from_millis(error.retry_after_ms.unwrap_or(0).max(1));
        let pause = requested.min(time_left);
        self.queue.record_wait(pause);
        Ok(pause)
    }
}

impl Drop for Writer<'_> {
    #[inline]
    fn drop(&mut self) {
        self.leave();
    }
}
