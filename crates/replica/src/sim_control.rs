//! Per-node control of task scheduling and time, for the simulator.
//!
//! The simulator runs many nodes in one runtime, so it cannot pause a node by stopping a thread or give it a separate
//! system clock. Instead it starts each node with a [`SimProcess`]
//! ([`Node::start_simulated`](crate::node::Node::start_simulated)). All of the node's tasks, including those that they
//! spawn, are polled through it.
//!
//! * While it is *paused*, no task of the node is polled but time advances, as for a stopped process.
//! * Once it is *killed*, all its tasks are dropped.
//! * Its *rate* scales Raft's clock and timers. 1,050,000 parts per million is a clock that runs 5% fast.
//!
//! Without a simulated process, tasks are spawned directly. Their clock includes the time for which the machine was
//! suspended, so that a leader notices if its lease expired during a suspend.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use firn_common::tasks;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

thread_local! {
    static CURRENT: RefCell<Option<Arc<SimProcess>>> = const { RefCell::new(None) };
}

const MILLION: u64 = 1_000_000;

#[derive(Default)]
struct State {
    is_paused: bool,
    is_killed: bool,
    waiting: Vec<Waker>,
    tasks: Vec<AbortHandle>,
    /// Length of `tasks` at which finished tasks are next pruned.
    prune_at: usize,
}

/// Pauses or kills a simulated node's tasks, and sets its clock rate.
#[derive(derive_more::Debug)]
#[debug("SimProcess({rate_ppm:?})")]
pub struct SimProcess {
    origin: Instant,
    rate_ppm: u64,
    state: Mutex<State>,
}

/// Restores the thread's previous simulated process on drop, even if the task panics.
struct Restore(Option<Arc<SimProcess>>);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

impl SimProcess {
    /// Creates a simulated process whose clock runs at `rate_ppm` parts per million of real time, starting now.
    pub fn new(rate_ppm: u64) -> Arc<Self> {
        Arc::new(Self {
            origin: Instant::now(),
            rate_ppm: rate_ppm.max(1),
            state: Mutex::default(),
        })
    }

    /// Pauses the node's tasks until [`SimProcess::resume`].
    pub fn pause(&self) {
        self.state.lock().is_paused = true;
    }

    /// Resumes the node's tasks.
    pub fn resume(&self) {
        let waiting = {
            let mut state = self.state.lock();
            state.is_paused = false;
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Whether the node's tasks are paused.
    pub fn is_paused(&self) -> bool {
        self.state.lock().is_paused
    }

    /// Aborts all of the node's tasks.
    pub fn kill(&self) {
        let tasks = {
            let mut state = self.state.lock();
            state.is_killed = true;
            state.waiting.clear();
            std::mem::take(&mut state.tasks)
        };
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// Runs a future as a task of the node.
    pub fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.spawn_on(&Handle::current(), Box::pin(future))
    }

    fn spawn_on<T: Send + 'static>(
        self: &Arc<Self>,
        handle: &Handle,
        future: BoxFuture<'static, T>,
    ) -> JoinHandle<T> {
        let task = tasks::spawn_on(handle, run_in_process(Some(Arc::clone(self)), future));
        let state = &mut *self.state.lock();
        if state.is_killed {
            task.abort();
        } else {
            if state.tasks.len() >= state.prune_at {
                state.tasks.retain(|task| !task.is_finished());
                state.prune_at = 2 * state.tasks.len() + 64;
            }
            state.tasks.push(task.abort_handle());
        }
        task
    }

    fn poll<F: Future>(
        self: &Arc<Self>,
        context: &mut Context<'_>,
        future: Pin<&mut F>,
    ) -> Poll<F::Output> {
        {
            let mut state = self.state.lock();
            if state.is_killed {
                return Poll::Pending;
            }
            if state.is_paused {
                state.waiting.push(context.waker().clone());
                return Poll::Pending;
            }
        }
        let _restore = Restore(CURRENT.replace(Some(Arc::clone(self))));
        future.poll(context)
    }

    fn local(&self, now: Instant) -> Instant {
        if self.rate_ppm == MILLION {
            return now;
        }
        let passed = now.duration_since(self.origin).as_nanos() as u64;
        let local = u128::from(passed) * u128::from(self.rate_ppm) / u128::from(MILLION);
        self.origin + Duration::from_nanos(local as u64)
    }

    fn to_runtime_duration(&self, duration: Duration) -> Duration {
        if self.rate_ppm == MILLION || duration.is_zero() {
            return duration;
        }
        // Round up. A task that sleeps until a deadline must wake at or after it, or it would sleep again forever
        // without time advancing.
        let ns = 2 + duration.as_nanos() * u128::from(MILLION) / u128::from(self.rate_ppm);
        Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
    }
}

/// Polls `future` through `process`, or directly if there is none.
pub(crate) async fn run_in_process<F: Future>(
    process: Option<Arc<SimProcess>>,
    future: F,
) -> F::Output {
    let mut future = pin!(future);
    poll_fn(move |context| match &process {
        Some(process) => process.poll(context, future.as_mut()),
        None => future.as_mut().poll(context),
    })
    .await
}

/// Spawns a task under `process`, or directly if there is none.
pub(crate) fn spawn<T: Send + 'static>(
    handle: &Handle,
    process: Option<&Arc<SimProcess>>,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let future = Box::pin(future);
    match process {
        Some(process) => process.spawn_on(handle, future),
        None => tasks::spawn_boxed(Some(handle), future),
    }
}

/// The current task's simulated process.
pub(crate) fn current() -> Option<Arc<SimProcess>> {
    CURRENT.with_borrow(Clone::clone)
}

/// The current time on the current task's clock.
pub(crate) fn now() -> Instant {
    CURRENT.with_borrow(|process| now_of(process.as_ref()))
}

/// The current time on the clock of `process`.
pub(crate) fn now_of(process: Option<&Arc<SimProcess>>) -> Instant {
    let now = Instant::now();
    match process {
        Some(process) => process.local(now),
        None => now + firn_io::clock::suspended(),
    }
}

/// Converts a duration on the current task's clock to a duration on the runtime's clock.
pub(crate) fn to_runtime_duration(duration: Duration) -> Duration {
    CURRENT.with_borrow(|process| {
        process
            .as_ref()
            .map_or(duration, |process| process.to_runtime_duration(duration))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::time::sleep;

    use super::*;

    fn simulate(work: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        runtime.unwrap().block_on(work);
    }

    #[test]
    fn a_paused_process_does_not_run_while_time_passes() {
        simulate(async {
            let process = SimProcess::new(MILLION);
            let steps = Arc::new(AtomicU64::new(0));
            let count = Arc::clone(&steps);
            process.spawn(async move {
                loop {
                    sleep(Duration::from_millis(10)).await;
                    // A child task inherits the node's simulated process.
                    let count = Arc::clone(&count);
                    let handle = Handle::current();
                    spawn(&handle, current().as_ref(), async move {
                        count.fetch_add(1, Ordering::Relaxed);
                    });
                }
            });
            let seen = || steps.load(Ordering::Relaxed);
            sleep(Duration::from_millis(105)).await;
            let before = seen();
            assert!(before >= 9, "{before}");
            process.pause();
            sleep(Duration::from_secs(1)).await;
            assert_eq!(seen(), before);
            process.resume();
            sleep(Duration::from_millis(105)).await;
            assert!(seen() >= before + 9);
            process.kill();
            let last = seen();
            sleep(Duration::from_secs(1)).await;
            process.resume();
            sleep(Duration::from_secs(1)).await;
            assert_eq!(seen(), last);
            assert!(process.spawn(async {}).await.is_err());
        });
    }

    #[test]
    fn a_clock_may_be_fast() {
        simulate(async {
            let process = SimProcess::new(1_100_000);
            let task = process.spawn(async {
                let begin = now();
                sleep(Duration::from_secs(10)).await;
                (now() - begin, to_runtime_duration(Duration::from_secs(11)))
            });
            let (local, outside) = task.await.unwrap();
            assert_eq!(local.as_millis(), 11_000);
            assert_eq!(outside.as_millis(), 10_000);
            let begin = now();
            sleep(Duration::from_secs(1)).await;
            assert!(now() - begin >= Duration::from_secs(1));
        });
    }
}
