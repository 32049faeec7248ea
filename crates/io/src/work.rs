//! Counts the work of the request that runs on this thread, in estimated nanoseconds.
//!
//! | The thread runs | [`spend`] |
//! |---|---|
//! | under a [`Limit`] | fails once the limit is used up, so that the request starts again elsewhere |
//! | a [`scheduled`] job | lets other jobs run now and then, and fails if nobody wants the result |
//! | anything else | does nothing |
//!
//! The state belongs to the thread, so a limit must not be held across an `await`.

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::rc::Rc;

/// The work of a scheduled job between two checkpoints, each of which reads the clock.
const CHECKPOINT_NANOS: usize = 100_000;

/// Decides when the job on this thread may use a CPU.
pub trait Scheduler {
    /// May block while other jobs run. Returns `false` if the job should stop.
    fn checkpoint(&self) -> bool;
    /// Whether other jobs may be waiting for this one's CPU.
    fn holds_cpu(&self) -> bool;
    /// The job is about to block.
    fn begin_wait(&self);
    /// The job runs again.
    fn end_wait(&self);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Unlimited,
    Limited,
    Exceeded,
}

thread_local! {
    /// The work up to the limit, or up to the next checkpoint.
    static NANOS_LEFT: Cell<usize> = const { Cell::new(0) };
    static MODE: Cell<Mode> = const { Cell::new(Mode::Unlimited) };
    static SCHEDULER: RefCell<Option<Rc<dyn Scheduler>>> = const { RefCell::new(None) };
}

/// While this guard exists, the thread may do only so much work.
#[derive(Debug)]
#[must_use = "the limit ends when the guard is dropped"]
pub struct Limit {
    outer_nanos_left: usize,
    outer_mode: Mode,
    not_send: PhantomData<*const ()>,
}

impl Limit {
    /// Allows this much work.
    #[inline]
    pub fn enter(nanos: usize) -> Self {
        Self {
            outer_nanos_left: NANOS_LEFT.replace(nanos),
            outer_mode: MODE.replace(Mode::Limited),
            not_send: PhantomData,
        }
    }

    /// Whether work was refused. That stays true even if a layer in between has caught the error.
    #[inline]
    pub fn is_exceeded(&self) -> bool {
        MODE.get() == Mode::Exceeded
    }
}

impl Drop for Limit {
    #[inline]
    fn drop(&mut self) {
        NANOS_LEFT.set(self.outer_nanos_left);
        MODE.set(self.outer_mode);
    }
}

/// Counts work. Returns `false` if the request must stop. It may block, so the caller should hold no lock.
#[inline]
#[must_use]
pub fn spend(nanos: usize) -> bool {
    let Some(left) = NANOS_LEFT.get().checked_sub(nanos) else {
        return renew();
    };
    NANOS_LEFT.set(left);
    true
}

/// Like [`spend`], but only for a [`Limit`], so it never blocks.
#[inline]
#[must_use]
pub fn fits_limit(nanos: usize) -> bool {
    MODE.get() == Mode::Unlimited || spend(nanos)
}

#[cold]
fn renew() -> bool {
    if MODE.get() != Mode::Unlimited {
        MODE.set(Mode::Exceeded);
        NANOS_LEFT.set(0);
        return false;
    }
    NANOS_LEFT.set(CHECKPOINT_NANOS);
    scheduler().is_none_or(|scheduler| scheduler.checkpoint())
}

fn scheduler() -> Option<Rc<dyn Scheduler>> {
    // The destructor of another thread-local value may read.
    SCHEDULER
        .try_with(|current| current.borrow().clone())
        .ok()?
}

/// Removes the scheduler, also in a panic.
struct JobEnd;

impl Drop for JobEnd {
    fn drop(&mut self) {
        drop(SCHEDULER.take());
    }
}

/// Runs a job under a scheduler, which is dropped afterwards.
pub fn scheduled(scheduler: Rc<dyn Scheduler>, job: impl FnOnce()) {
    SCHEDULER.set(Some(scheduler));
    let _end = JobEnd;
    job();
}

/// Whether it is worth a system call to find out that a read needs no [`waiting`].
pub fn holds_cpu() -> bool {
    scheduler().is_some_and(|scheduler| scheduler.holds_cpu())
}

/// Runs `wait`, which blocks on the disk, another thread or the network. Other jobs get the CPU meanwhile.
pub fn waiting<T>(wait: impl FnOnce() -> T) -> T {
    let Some(scheduler) = scheduler() else {
        return wait();
    };
    scheduler.begin_wait();
    let result = wait();
    scheduler.end_wait();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exceeded_limit_stays_exceeded_until_it_ends() {
        let limit = Limit::enter(10);
        assert!(spend(4) && fits_limit(6) && !limit.is_exceeded());
        assert!(!spend(1) && !fits_limit(1) && limit.is_exceeded());
        drop(limit);
        assert!(spend(usize::MAX) && fits_limit(usize::MAX));
    }
}
