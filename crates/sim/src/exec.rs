//! A node's background executor. Runs jobs one at a time after a random delay.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_io::clock::Clock;
use firn_io::exec::{Executor, Job, Priority, Stepper};
use firn_io::rng::Rng;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Poll interval while the disk is stopped.
const STOPPED_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The time until which a disk runs no job.
pub type StoppedUntil = Arc<Mutex<Option<Instant>>>;

/// A [`Stepper`] driven by a Tokio task, which is woken when a job is submitted.
pub struct Workers {
    stepper: Stepper,
    clock: Arc<dyn Clock>,
    submitted: Notify,
    /// Maximum delay before each step, in milliseconds.
    max_delay_ms: Arc<AtomicU64>,
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stepper.fmt(f)
    }
}

impl Workers {
    /// Creates an executor that orders jobs by `seed` and delays each step by up to `max_delay_ms` milliseconds.
    pub fn new(seed: u64, clock: Arc<dyn Clock>, max_delay_ms: Arc<AtomicU64>) -> Arc<Self> {
        Arc::new(Self {
            stepper: Stepper::new(seed, Arc::clone(&clock)),
            clock,
            submitted: Notify::new(),
            max_delay_ms,
        })
    }

    /// Runs jobs forever, except while the disk is stopped.
    pub async fn work(self: Arc<Self>, seed: u64, stopped_until: StoppedUntil) {
        let is_stopped = || {
            stopped_until
                .lock()
                .is_some_and(|until| Instant::now() < until)
        };
        let mut rng = Rng::new(seed);
        loop {
            let Some(due) = self.stepper.next_due() else {
                self.submitted.notified().await;
                continue;
            };
            let wait = due.saturating_sub(self.clock.monotonic());
            if !wait.is_zero() {
                // Wake up early if a job is submitted, because it may be due sooner.
                let _ = tokio::time::timeout(wait, self.submitted.notified()).await;
                continue;
            }
            let max = self.max_delay_ms.load(Ordering::Relaxed).max(1);
            sleep(Duration::from_micros(rng.between(100, max * 1000))).await;
            while is_stopped() {
                sleep(STOPPED_POLL_INTERVAL).await;
            }
            for _ in 0..rng.between(1, 3) {
                if !self.stepper.run_one() {
                    break;
                }
            }
        }
    }
}

impl Executor for Workers {
    fn submit(&self, priority: Priority, job: Job) {
        self.stepper.submit(priority, job);
        self.submitted.notify_one();
    }

    fn submit_after(&self, delay: Duration, priority: Priority, job: Job) {
        self.stepper.submit_after(delay, priority, job);
        self.submitted.notify_one();
    }

    fn run_one(&self) -> bool {
        self.stepper.run_one()
    }

    fn is_stepped(&self) -> bool {
        true
    }

    fn threads(&self) -> usize {
        1
    }
}
