//! The store's access to the operating system, replaceable in tests.

use std::sync::Arc;

use crate::clock::{Clock, SystemClock};
use crate::exec::{Executor, ThreadPool};
use crate::fs::Fs;
use crate::fs::os::OsFs;
use crate::rng::{Entropy, OsEntropy};

/// The file system, clock, entropy source and background executor that a store uses. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Env {
    /// The file system.
    pub fs: Arc<dyn Fs>,
    /// The wall clock and the monotonic clock.
    pub clock: Arc<dyn Clock>,
    /// The source of random numbers.
    pub entropy: Arc<dyn Entropy>,
    /// The executor for background jobs.
    pub exec: Arc<dyn Executor>,
}

impl Env {
    /// The real disk, the real clock, the kernel's entropy and `threads` background threads.
    pub fn os(threads: usize) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        Self {
            fs: Arc::new(OsFs::new()),
            entropy: Arc::new(OsEntropy::new()),
            exec: Arc::new(ThreadPool::new(threads)),
            clock,
        }
    }
}
