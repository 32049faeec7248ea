//! Runs continuous backups in the server. [`firn_backup::shipper`] decides what to upload.
//!
//! Blocking pool threads capture new changes ten times per second, and check the log at least once per second. A
//! low-priority thread uploads bases, renews locks, prunes, and runs test restores. Failures are retried with backoff.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_api::history::BackupBody;
use firn_backup::protection::HIDDEN_LOCKS;
use firn_backup::prune::Retention;
use firn_backup::rate_limit::RateLimiter;
use firn_backup::records::resolved;
use firn_backup::shipper::{Backlog, Notice, Settings, Shipper, Status as ShipperStatus};
use firn_backup::{Error, Repository, spool, storage, time_index};
use firn_common::tasks;
use firn_io::Env;
use firn_io::exec::{Executor as _, Priority, ThreadPool};
use firn_service::Core;
use firn_service::backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::backup::restore_point::Finding;
use crate::backup::store::ServerStore;
use crate::backup::test_restore::{check_shards, test_restore};
use crate::cluster::{Cluster, SPOOL_DIR};
use crate::config::{Config, ConfigError};
use crate::credentials;
use crate::drain::{Phase, reached};
use crate::task_health::{Task, TaskHealth};

mod identity;
pub(crate) mod new_cluster;
pub mod restore;
mod restore_point;
mod store;
mod test_restore;

/// Longest interval between checks for log records or a base to upload.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longest interval between prunes. The server also prunes at its start and after each base.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3_600);
/// Grace period before a base is reported as overdue.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Initial and maximum backoff after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Maximum backoff for log uploads. It is shorter than the time for which a leader waits for other nodes.
const MAX_LOG_BACKOFF: Duration = Duration::from_secs(2);
/// Interval between checks of an upload's progress. The final log upload is abandoned if it has made none.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A base or a prune counts as stuck after this long without progress. One chunk takes long at a low `backup.rate`.
const STUCK_AFTER: Duration = Duration::from_secs(3_600);

/// Backup status, for metrics and the console.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Whether this server uploads the backups.
    pub sends: bool,
    /// Age of the oldest write that has not been uploaded.
    pub lag: Duration,
    /// Age of the newest base.
    pub age: Option<Duration>,
    /// Bytes uploaded.
    pub sent_bytes: u64,
    /// Number of failed attempts.
    pub failures: u64,
    /// Whether the lag exceeds its setting, or the base's age far exceeds its setting.
    pub is_late: bool,
    /// Whether the last test restore failed.
    pub restore_test_failed: bool,
    /// Until when the bucket keeps the newest base from being deleted, in Unix milliseconds, if it locks objects.
    pub protected_until_ms: Option<u64>,
}

impl Status {
    /// Converts the status for the console.
    pub(crate) fn body(&self) -> BackupBody {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        BackupBody {
            sends: self.sends,
            lag_ms: ms(self.lag),
            age_ms: self.age.map(ms),
            late: self.is_late,
        }
    }
}

/// The server's background tasks for backups and test restores.
#[derive(Debug)]
pub struct Backups {
    /// The environment of the backups. Its clock is the machine's wall clock, not the clock by which keys expire.
    env: Env,
    config: Config,
    shipper: Shipper,
    store: Arc<ServerStore>,
    stopped: Arc<AtomicBool>,
    /// Runs base uploads, prunes and test restores at low priority.
    threads: ThreadPool,
    restore_test_failed: AtomicBool,
    /// The result of the last check of the destination.
    finding: Mutex<Option<Finding>>,
    panics: AtomicU64,
}

/// Opens `backup.to` with the credentials in the environment. Sends no request.
pub(crate) fn open_destination(
    env: &Env,
    to: &str,
) -> Result<Arc<dyn storage::Storage>, ConfigError> {
    // Skip variables that are not UTF-8: they cannot be credentials.
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let text = |part: OsString| part.into_string().ok();
        Some((text(name)?, text(value)?))
    });
    let variables: Vec<_> = variables.collect();
    storage::open(env, to, &variables).map_err(|error| ConfigError {
        origin: "backup.to".into(),
        detail: error.to_string(),
    })
}

impl Backups {
    /// Sets up backups. Returns `None` if `backup.to` is not set.
    ///
    /// # Errors
    /// A backup setting is invalid.
    pub(crate) fn new(
        env: &Env,
        config: &Config,
        core: &Core,
        cluster: Option<&Arc<Cluster>>,
    ) -> Result<Option<Arc<Self>>, ConfigError> {
        let times_file = config.data_dir.join("TIMES");
        let spool_dir = config.data_dir.join(SPOOL_DIR);
        let refuse = |setting: &str, error: Error| ConfigError {
            origin: setting.into(),
            detail: error.to_string(),
        };
        let home = identity::home(env, config, cluster.map(|cluster| &**cluster));
        identity::install(env, config, core, cluster, home.clone());
        let Some(to) = config.backup.to.clone() else {
            // Remove the time index and the spool of earlier backups. With backups off, nothing would keep them up to
            // date.
            time_index::remove(&*env.fs, &times_file);
            if let Err(error) = spool::remove(&env.fs, &spool_dir) {
                tracing::warn!(%error, "cannot remove the spool of earlier backups");
            }
            return Ok(None);
        };
        let secret = credentials::backup_key(config)?;
        let destination = open_destination(env, &to)?;
        let data_dir = resolved(&config.data_dir);
        if !to.contains("://") && resolved(Path::new(&to)).starts_with(&data_dir) {
            tracing::warn!(
                "backup.to is inside the data directory, so the backups are lost together with the data: use another \
                 disk or an object store"
            );
        }
        let store = Arc::new(ServerStore {
            core: core.clone(),
            cluster: cluster.cloned(),
        });
        let backlog = match cluster {
            Some(_) => Backlog::SpoolDir(spool_dir),
            None => Backlog::TimesFile(times_file),
        };
        let settings = &config.backup;
        let settings = Settings {
            destination: to.clone(),
            home,
            lag: settings.lag,
            log_bytes: (settings.log_bytes, config.changefeed_bytes),
            every: settings.every,
            copy_dir: config.checkpoint_dir().join(".backup"),
            backlog,
            keep: Retention {
                age: (!settings.keep.is_zero()).then_some(settings.keep),
                count: usize::try_from(settings.keep_count).unwrap_or(usize::MAX),
            },
        };
        let stopped: Arc<AtomicBool> = Arc::default();
        let limiter = RateLimiter::new(
            Arc::clone(&env.clock),
            config.backup.rate,
            Arc::clone(&stopped),
        );
        let open = move |is_new| {
            let secret = secret.as_ref().map(|secret| secret.as_bytes());
            let repository = Repository::open(Arc::clone(&destination), secret, is_new)?;
            if is_new {
                tracing::info!("starting backups of this store in {to}");
            }
            Ok(repository)
        };
        let source = Arc::clone(&store) as _;
        let shipper = Shipper::new(env.clone(), source, settings, limiter, Box::new(open));
        Ok(Some(Arc::new(Self {
            shipper: shipper.map_err(|error| refuse("data_dir", error))?,
            store,
            env: env.clone(),
            config: config.clone(),
            stopped,
            threads: ThreadPool::named("firn-backup", 2),
            restore_test_failed: AtomicBool::new(false),
            finding: Mutex::default(),
            panics: AtomicU64::new(0),
        })))
    }

    /// The current backup status.
    pub fn status(&self) -> Status {
        let status = self.shipper.status();
        let now_ms = self.env.clock.unix_ms();
        let since = |ms: u64| (ms != 0).then(|| Duration::from_millis(now_ms.saturating_sub(ms)));
        // While the lag or the age is still unknown, use the time for which this server has been trying to upload as a
        // lower bound.
        let trying = status.uploading_for.unwrap_or_default();
        let lag = since(status.safe_ms).unwrap_or(trying);
        let age = since(status.base_ms);
        let settings = &self.config.backup;
        let is_late = lag > settings.lag.max(POLL_INTERVAL)
            || age.unwrap_or(trying)
                > settings
                    .every
                    .saturating_mul(2)
                    .saturating_add(GRACE_PERIOD);
        Status {
            sends: status.uploading_for.is_some(),
            lag,
            age,
            is_late,
            sent_bytes: status.sent_bytes,
            failures: status.failures + self.panics.load(Ordering::Relaxed),
            restore_test_failed: self.restore_test_failed.load(Ordering::Relaxed),
            protected_until_ms: status.protection.map(|protection| protection.until_ms),
        }
    }

    /// Starts the background tasks, which run until the server shuts down.
    pub(crate) fn start(self: &Arc<Self>, tasks: &TaskHealth, phase: &watch::Receiver<Phase>) {
        let this = || Arc::clone(self);
        tasks
            .register("backup_capture")
            .periodic()
            .spawn(|task| this().capture(task, phase.clone()));
        tasks
            .register("backup_log")
            .spawn(|task| this().send_log(task, phase.clone()));
        let predecessor = tasks.register("backup_predecessor");
        tasks
            .register("backup_restore_point")
            .spawn(|task| this().watch_destination(task, predecessor, phase.clone()));
        let [prunes, bases, locks] = ["backup_prune", "backup_base", "backup_lock"]
            .map(|name| tasks.register(name).time_limit(STUCK_AFTER));
        // A test restore reports no progress, so it gets a much longer time limit.
        let tests = tasks
            .register("backup_test_restore")
            .time_limit(24 * STUCK_AFTER);
        bases.spawn(|bases| this().maintain([prunes, bases, locks, tests], phase.clone()));
    }

    /// Awaits one run of a task, and records its result. The run is not stuck while `progress` changes.
    async fn run<T>(
        &self,
        retry: &mut Retry,
        progress: fn(ShipperStatus) -> u64,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        retry.task.start();
        tokio::pin!(work);
        let mut before = 0;
        loop {
            if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut work).await {
                retry.record(&result);
                return result;
            }
            let now = progress(self.shipper.status());
            if std::mem::replace(&mut before, now) != now {
                retry.task.start();
            }
        }
    }

    /// Counts a panic of the backup code, and returns it as an error.
    fn panicked(&self) -> Error {
        self.panics.fetch_add(1, Ordering::Relaxed);
        Error::Storage("the backup thread panicked, which is a bug in FirnDB".into())
    }

    /// Runs `work` on the blocking pool.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: fn(&Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let this = Arc::clone(self);
        match tasks::spawn_blocking(move || work(&this)).await {
            Err(error) if error.is_panic() => Err(self.panicked()),
            done => done.unwrap_or(Err(Error::Cancelled)),
        }
    }

    /// Runs `work` at low priority, and cancels it when the server starts draining.
    async fn in_background<T: Send + 'static>(
        self: &Arc<Self>,
        phase: &mut watch::Receiver<Phase>,
        work: fn(&Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let this = Arc::clone(self);
        let (sender, mut receiver) = oneshot::channel();
        let runtime = tokio::runtime::Handle::current();
        let job = move || {
            // On a cluster node, writing a record needs the runtime.
            let _entered = runtime.enter();
            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&this)));
            let _ = sender.send(done.unwrap_or_else(|_| Err(this.panicked())));
        };
        self.threads.submit(Priority::Low, Box::new(job));
        tokio::select! {
            () = reached(phase, Phase::Draining) => {
                self.stopped.store(true, Ordering::Relaxed);
                let _ = (&mut receiver).await;
                Err(Error::Cancelled)
            }
            done = &mut receiver => done.unwrap_or(Err(Error::Cancelled)),
        }
    }

    async fn capture(self: Arc<Self>, task: Task, mut phase: watch::Receiver<Phase>) {
        let mut retry = Retry::new(task);
        loop {
            tokio::select! {
                () = reached(&mut phase, Phase::Aborting) => return,
                () = sleep(time_index::SAMPLE_INTERVAL) => {}
            }
            retry.record(&self.blocking(|this| this.shipper.capture()).await);
        }
    }

    async fn send_log(self: Arc<Self>, task: Task, mut phase: watch::Receiver<Phase>) {
        let delay = (self.config.backup.lag / 16).clamp(Duration::from_millis(50), POLL_INTERVAL);
        let mut retry = Retry::new(task);
        loop {
            tokio::select! {
                () = reached(&mut phase, Phase::Draining) => return,
                () = sleep(retry.pause.unwrap_or(delay).min(MAX_LOG_BACKOFF)) => {}
            }
            let send = self.blocking(|this| this.shipper.send_log(false));
            // The result can be ignored, because `run` has already reported any failure.
            let _ = self.run(&mut retry, |status| status.sent_bytes, send).await;
            self.shipper.take_notices().into_iter().for_each(log_notice);
        }
    }

    /// Periodically checks up to which time the backups can restore the store. Marks the task `predecessor` as failing
    /// while the destination has the backups of an earlier store that this one does not continue.
    async fn watch_destination(
        self: Arc<Self>,
        task: Task,
        predecessor: Task,
        mut phase: watch::Receiver<Phase>,
    ) {
        let mut retry = Retry::new(task);
        loop {
            tokio::select! {
                () = reached(&mut phase, Phase::Draining) => return,
                () = sleep(POLL_INTERVAL) => {}
            }
            if !self.checks_restore_point() {
                *self.finding.lock() = None;
                retry.record(&Ok(()));
                predecessor.skip();
                continue;
            }
            if !retry.is_due() {
                continue;
            }
            let check = self.blocking(Self::check_restore_point);
            let Ok(Some(finding)) = self.run(&mut retry, |_| 0, check).await else {
                continue;
            };
            predecessor.record(&finding.predecessor.as_ref().map_or(Ok(()), Err));
            if !finding.is_unsettled {
                retry.due_at = Instant::now() + self.check_interval();
            }
            *self.finding.lock() = Some(finding);
        }
    }

    /// Prunes, uploads bases and runs test restores. Pruning comes first, because the destination may be full.
    async fn maintain(self: Arc<Self>, tasks: [Task; 4], mut phase: watch::Receiver<Phase>) {
        let [mut prunes, mut bases, mut locks, mut tests] = tasks.map(Retry::new);
        loop {
            tokio::select! {
                () = reached(&mut phase, Phase::Draining) => return,
                () = sleep(POLL_INTERVAL / 4) => {}
            }
            if prunes.is_due() {
                let prune = self.in_background(&mut phase, |this| this.shipper.prune());
                if let Ok(Some(pruned)) = self.run(&mut prunes, |_| 0, prune).await {
                    prunes.due_at = Instant::now() + PRUNE_INTERVAL;
                    if pruned.bytes > 0 {
                        tracing::info!(
                            bases = pruned.bases,
                            bytes = pruned.bytes,
                            "pruned old backups"
                        );
                    }
                    if pruned.locked > 0 {
                        tracing::info!(
                            objects = pruned.locked,
                            "old backups stay until the bucket unlocks them"
                        );
                    }
                }
            }
            if bases.is_due() {
                let send = self.in_background(&mut phase, |this| this.shipper.send_base(false));
                let progress = |status: ShipperStatus| status.progress.unwrap_or_default().done;
                if let Ok(true) = self.run(&mut bases, progress, send).await {
                    tracing::info!("backup complete");
                    prunes.due_at = Instant::now();
                }
            }
            if locks.is_due() {
                locks.task.start();
                let protect = self.in_background(&mut phase, |this| this.shipper.protect());
                let protected = protect.await;
                let protection = self.shipper.status().protection;
                // `protect` does not retry a base whose object lock the bucket has refused, so report that refusal from
                // the status.
                let problem = protection.and_then(|protection| protection.problem());
                locks.record(&protected.and(problem.map(Error::Usage).map_or(Ok(()), Err)));
            }
            let every = self.config.backup.rehearse;
            let status = self.shipper.status();
            if status.uploading_for.is_none() {
                // This server does not upload the backups (any more), so clear its last test result, which would never
                // be updated.
                self.restore_test_failed.store(false, Ordering::Relaxed);
                tests.task.skip();
            } else if !every.is_zero() && tests.is_due() && status.base_ms != 0 {
                let test = self.in_background(&mut phase, Self::test_restore);
                let result = self.run(&mut tests, |_| 0, test).await;
                match &result {
                    Err(Error::Cancelled) => continue,
                    Ok(summary) => {
                        tracing::info!("test restore of the newest backup succeeded: {summary}")
                    }
                    Err(error) => {
                        tracing::error!(%error, "test restore of the newest backup failed")
                    }
                }
                self.restore_test_failed
                    .store(result.is_err(), Ordering::Relaxed);
                // Retry a failure sooner, so that the alert ends when the cause is gone.
                tests.due_at = Instant::now()
                    + if result.is_ok() {
                        every
                    } else {
                        every.min(PRUNE_INTERVAL)
                    };
            }
        }
    }

    fn test_restore(&self) -> Result<String, Error> {
        let limiter = RateLimiter::new(
            Arc::clone(&self.env.clock),
            self.config.backup.rate,
            Arc::clone(&self.stopped),
        );
        let dir = self.config.checkpoint_dir().join(".rehearsal");
        let chain = self.shipper.chain().ok_or(Error::Cancelled)?;
        let destination = (&*self.shipper.repository()?, chain.as_str());
        let summary = test_restore(&self.env, &dir, destination, &limiter)?;
        check_shards(destination, &self.store.listed_shards()?.serving)?;
        Ok(summary)
    }

    /// Uploads the rest of the log at shutdown. Waits while that makes progress, but at most for `limit`.
    pub(crate) async fn finish(self: Arc<Self>, limit: Duration) {
        let deadline = Instant::now() + limit;
        let upload = self.blocking(|this| {
            let captured = this.shipper.capture();
            this.shipper.send_log(true).and(captured)
        });
        tokio::pin!(upload);
        let error = loop {
            let before = self.shipper.status().sent_bytes;
            let left = deadline.saturating_duration_since(Instant::now());
            match timeout(left.min(PROGRESS_INTERVAL), &mut upload).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => break error.to_string(),
                Err(_) if left.is_zero() || self.shipper.status().sent_bytes == before => {
                    break "timed out".into();
                }
                Err(_) => {}
            }
        };
        tracing::warn!(%error, "final log upload did not finish; it resumes at the next start");
    }

    /// Releases the files that the backups keep open. Call it after the database is closed.
    pub(crate) fn close(&self) {
        self.shipper.close();
    }
}

fn log_notice(notice: Notice) {
    match notice {
        Notice::Gap => tracing::warn!(
            "started a new backup chain because this server's log does not continue the previous one; times between \
             the two cannot be restored. If the destination was slow or unreachable, raise backup.log_bytes"
        ),
        Notice::ClockSetBack => {
            tracing::warn!("started a new backup chain because the clock was set back")
        }
        Notice::NewIdentity(old, new) => tracing::warn!(
            "this store is a copy or an older state of store {old}, or was moved: its backups now have the ID {new}. \
             It does not prune those of {old}. If {old} is still in use, turn off backup.to here or change it"
        ),
        Notice::HiddenLocks => tracing::warn!("{HIDDEN_LOCKS}"),
        Notice::BaseMissing => tracing::error!(
            "the newest base backup has disappeared from the destination; uploading a new one. Check for lifecycle \
             rules or other programs that remove objects"
        ),
    }
}

/// Reports the runs of a task, and backs off after failures.
struct Retry {
    task: Task,
    /// The backoff, if the last attempt failed.
    pause: Option<Duration>,
    backoff: Backoff,
    due_at: Instant,
}

impl Retry {
    fn new(task: Task) -> Self {
        Self {
            task,
            pause: None,
            backoff: BACKOFF,
            due_at: Instant::now(),
        }
    }

    fn is_due(&self) -> bool {
        Instant::now() >= self.due_at
    }

    fn record<T>(&mut self, result: &Result<T, Error>) {
        match result {
            Ok(_) | Err(Error::Cancelled) => {
                self.task.skip();
                self.pause = None;
                self.backoff = BACKOFF;
            }
            Err(error) => {
                self.task.fail(error);
                let pause = self.backoff.next_delay();
                self.pause = Some(pause);
                self.due_at = Instant::now() + pause;
            }
        }
    }
}
