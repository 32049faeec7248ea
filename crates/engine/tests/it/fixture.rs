//! A deterministic test environment: an in-memory disk, a manual clock, and background jobs that run only when the test
//! steps them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Compression, Db, Options, Result};
use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_io::exec::{Executor, Job, Priority, Stepper};
use firn_io::fs::Fs;
use firn_io::fs::mem::MemFs;
use firn_io::rng::SeededEntropy;

/// The database directory in every test.
pub(crate) const DIR: &str = "/db";

/// The initial clock time of every test, in Unix milliseconds.
pub(crate) const START_MS: u64 = 1_700_000_000_000;

pub(crate) struct Fixture {
    pub(crate) disk: MemFs,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) exec: Arc<Stepper>,
    pub(crate) env: Env,
}

impl Fixture {
    /// A fixture with an empty disk.
    pub(crate) fn new(seed: u64) -> Self {
        Self::on(MemFs::new(), seed)
    }

    /// A fixture with this disk.
    pub(crate) fn on(disk: MemFs, seed: u64) -> Self {
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        Self::with_fs(disk, fs, seed)
    }

    /// A fixture with this disk, seen through `fs`.
    pub(crate) fn with_fs(disk: MemFs, fs: Arc<dyn Fs>, seed: u64) -> Self {
        let clock = Arc::new(ManualClock::new(START_MS));
        let exec = Arc::new(Stepper::new(seed, clock.clone()));
        let env = Env {
            fs,
            clock: clock.clone(),
            entropy: Arc::new(SeededEntropy::new(seed)),
            exec: exec.clone(),
        };
        Self {
            disk,
            clock,
            exec,
            env,
        }
    }

    pub(crate) fn open(&self, options: Options) -> Result<Db> {
        let mut env = self.env.clone();
        if options.background_threads > Options::default().background_threads {
            env.exec = Arc::new(Wide {
                stepper: self.exec.clone(),
                threads: options.background_threads,
            });
        }
        Db::open_with(env, Path::new(DIR), options)
    }

    /// Runs up to `jobs` background jobs.
    pub(crate) fn step(&self, jobs: u64) {
        for _ in 0..jobs {
            if !self.exec.run_one() {
                break;
            }
        }
    }
}

/// A stepper that reports several threads, so that several compactions are queued at once and large ones are split.
#[derive(Debug)]
struct Wide {
    stepper: Arc<Stepper>,
    threads: usize,
}

impl Executor for Wide {
    fn submit(&self, priority: Priority, job: Job) {
        self.stepper.submit(priority, job);
    }

    fn submit_after(&self, delay: Duration, priority: Priority, job: Job) {
        self.stepper.submit_after(delay, priority, job);
    }

    fn run_one(&self) -> bool {
        self.stepper.run_one()
    }

    fn is_stepped(&self) -> bool {
        true
    }

    fn threads(&self) -> usize {
        self.threads
    }
}

/// Like [`tiny`], with the threads and the memory for three compactions or parts at once.
pub(crate) fn wide() -> Options {
    Options {
        memory_bytes: 64 << 20,
        background_threads: 4,
        sstable_bytes: Some(4 << 10),
        ..tiny()
    }
}

/// Options under which a few hundred small writes fill memtables, levels and log segments.
pub(crate) fn tiny() -> Options {
    Options {
        memory_bytes: 8 << 20,
        memtable_bytes: Some(16 << 10),
        cache_bytes: Some(64 << 10),
        block_bytes: 256,
        restart_interval: 4,
        min_blob_bytes: 512,
        sstable_bytes: Some(8 << 10),
        l0_compaction_trigger: 2,
        level_ratio: 3,
        log_segment_bytes: Some(8 << 10),
        log_bytes: Some(32 << 10),
        ballast_bytes: 0,
        changefeed_bytes: 0,
        ..Options::default()
    }
}

/// Like [`tiny`], with a cache so small that tables are paged and closed. If the build has Zstandard, the first
/// compaction into the bottom level raises the format version, and later tables have a page map.
pub(crate) fn paged() -> Options {
    Options {
        cache_bytes: Some(8 << 10),
        bottom_compression: cfg!(feature = "zstd").then_some(Compression::Zstd),
        ..tiny()
    }
}

/// Like `firn_testkit::size::sized`. That crate depends on the server, for which these tests should not wait.
pub(crate) fn sized<T>(short: T, full: T) -> T {
    if std::env::var_os("FULL_SIZE_TESTS").is_some() {
        full
    } else {
        short
    }
}
