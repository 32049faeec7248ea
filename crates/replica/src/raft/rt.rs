//! openraft's async runtime: tokio's tasks and timers, a watch channel with a deterministic wake order, and seeded
//! random numbers.
//!
//! A node runs on one thread with a current-thread runtime. In a simulation all nodes share one such thread with a
//! paused clock. The order of tasks, timers and channel events then depends only on the seeds, and each node's clock
//! runs at its own rate (see [`sim_control`]).

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use firn_io::rng::Rng;
use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use rand_core::TryRng;
use tokio::runtime::Handle;

use crate::raft::watch::Watch;
use crate::sim_control::{self, SimProcess};

thread_local! {
    static RNG: RefCell<Rng> = RefCell::new(Rng::new(0));
}

/// Mixes `seed` into this thread's generator, so that nodes draw different election timeouts.
pub(crate) fn seed(seed: u64) {
    RNG.with_borrow_mut(|rng| *rng = Rng::new(rng.next_u64() ^ seed));
}

/// Resets this thread's generator, to make a repeated simulation deterministic.
pub(crate) fn reset(seed: u64) {
    RNG.set(Rng::new(seed));
}

/// Handle to this thread's random number generator.
#[derive(Debug)]
pub(crate) struct ThreadRng;

impl TryRng for ThreadRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        self.try_next_u64().map(|bits| (bits >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(RNG.with_borrow_mut(Rng::next_u64))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        RNG.with_borrow_mut(|rng| rng.fill_bytes(bytes));
        Ok(())
    }
}

/// An instant on one node's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LocalInstant(tokio::time::Instant);

impl LocalInstant {
    /// The current time on the clock of `process`. Works from any task.
    pub(crate) fn of(process: Option<&Arc<SimProcess>>) -> Self {
        Self(sim_control::now_of(process))
    }
}

impl Add<Duration> for LocalInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for LocalInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for LocalInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl Sub for LocalInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.duration_since(earlier.0)
    }
}

impl SubAssign<Duration> for LocalInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl openraft_rt::Instant for LocalInstant {
    fn now() -> Self {
        Self(sim_control::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

/// The runtime adapter. Only openraft's test suite creates a value of this type; a node uses the runtime in which it is
/// started.
#[derive(derive_more::Debug)]
#[debug("Runtime")]
pub(crate) struct Runtime(tokio::runtime::Runtime);

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = LocalInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = ThreadRng;
    type Mpsc = TokioMpsc;
    type Watch = Watch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        sim_control::spawn(&Handle::current(), sim_control::current().as_ref(), future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(sim_control::to_runtime_duration(duration))
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Self::sleep(deadline - <LocalInstant as openraft_rt::Instant>::now())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout(sim_control::to_runtime_duration(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        let left = deadline - <LocalInstant as openraft_rt::Instant>::now();
        Self::timeout(left, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> ThreadRng {
        ThreadRng
    }

    fn new(_threads: usize) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        #[allow(
            clippy::expect_used,
            reason = "for tests only; production code passes one in"
        )]
        Self(runtime.expect("cannot create a runtime for this thread"))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "races with a timer: cargo xtask test"]
    fn the_runtime_passes_the_openraft_suite() {
        openraft_rt::testing::Suite::<Runtime>::test_all();
    }

    #[test]
    fn randomness_is_seeded_and_differs_between_nodes() {
        let draw = |seeds: &[u64]| {
            RNG.set(Rng::new(0));
            seeds.iter().for_each(|&s| seed(s));
            ThreadRng.try_next_u64().unwrap()
        };
        assert_eq!(draw(&[1, 2]), draw(&[1, 2]));
        assert_ne!(draw(&[1, 2]), draw(&[1, 3]));
        assert_ne!(draw(&[1]), draw(&[1, 1]));
    }
}
