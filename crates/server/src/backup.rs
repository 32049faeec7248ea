//! Runs continuous backups in the server. [`firn_backup::shipper`] decides what to upload.
//!
//! A blocking pool thread checks the log at least once per second. A low-priority thread uploads bases. Failures are
//! retried with backoff. The first failure and the recovery are logged.

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_api::history::BackupBody;
use firn_backup::failover::{BackupRole, HANDOVER_PERIOD};
use firn_backup::prune::Retention;
use firn_backup::rate_limit::RateLimiter;
use firn_backup::shipper::{Settings, Shipper, Store};
use firn_backup::storage;
use firn_backup::{Error, Repository};
use firn_engine::Db;
use firn_io::Env;
use firn_io::clock::Clock;
use firn_io::exec::{Executor as _, Priority, ThreadPool};
use firn_replica::Replicator as _;
use firn_service::Core;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::cluster::Cluster;
use crate::config::{Config, ConfigError};
use crate::credentials;
use crate::drain::{Phase, reached};
use crate::restore_test::test_restore;

/// Longest interval between checks for log records or a base to upload.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Grace period before a backup is reported as overdue.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Initial and maximum backoff after a failure.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Maximum backoff for log uploads. It is short because a new leader waits only [`HANDOVER_PERIOD`] for the other nodes
/// to upload the changes that it lacks.
const MAX_LOG_BACKOFF: Duration = Duration::from_secs(4);

struct ServerStore {
    core: Core,
    cluster: Option<Arc<Cluster>>,
    clock: Arc<dyn Clock>,
    /// The current Raft term, and the monotonic time when this node first saw it.
    term_since: Mutex<(u64, Duration)>,
}

fn failed(error: firn_service::error::Error) -> Error {
    Error::Storage(format!("the store: {}", error.detail))
}

impl Store for ServerStore {
    fn db(&self) -> Db {
        self.core.engine().clone()
    }

    fn role(&self) -> BackupRole {
        let Some(cluster) = &self.cluster else {
            return BackupRole::Uploader { is_new: false };
        };
        let (status, now) = (cluster.node().status(), self.clock.monotonic());
        let mut term_since = self.term_since.lock();
        if term_since.0 != status.term {
            *term_since = (status.term, now);
        }
        let is_new =
            now.saturating_sub(term_since.1) < HANDOVER_PERIOD && status.membership.nodes.len() > 1;
        match (cluster.is_leader(), is_new) {
            (true, is_new) => BackupRole::Uploader { is_new },
            (false, true) => BackupRole::Helper,
            (false, false) => BackupRole::Idle,
        }
    }

    fn time_ms(&self) -> u64 {
        self.core.time_ms()
    }

    fn chain_marker(&self) -> Result<Option<Vec<u8>>, Error> {
        self.core.backup_marker().map_err(failed)
    }

    fn set_chain_marker(&self, marker: &[u8]) -> Result<(), Error> {
        self.core.set_backup_marker(marker).map_err(failed)
    }
}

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
    /// Whether the lag or the base's age far exceeds its setting.
    pub is_late: bool,
    /// Whether the last test restore failed.
    pub restore_test_failed: bool,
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
    env: Env,
    config: Config,
    shipper: Shipper,
    stopped: Arc<AtomicBool>,
    /// Runs base uploads and test restores at low priority.
    threads: ThreadPool,
    /// Monotonic time of the server's start.
    started_at: Duration,
    core: Core,
    restore_test_failed: AtomicBool,
    last_test_restore: Mutex<Option<Duration>>,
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
        let time_index_path = config.data_dir.join("TIMES");
        let Some(to) = config.backup.to.clone() else {
            // Remove the time index. Without backups, new writes are not recorded in it, so it would become stale.
            firn_backup::time_index::remove(&*env.fs, &time_index_path);
            return Ok(None);
        };
        let refuse = |setting: &str, error: Error| ConfigError {
            origin: setting.into(),
            detail: error.to_string(),
        };
        let secret = credentials::backup_key(config)?;
        // Skip variables that are not UTF-8: they cannot be credentials.
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            let text = |part: OsString| part.into_string().ok();
            Some((text(name)?, text(value)?))
        });
        let variables: Vec<_> = variables.collect();
        let destination = storage::open(env, &to, &variables);
        let destination = destination.map_err(|error| refuse("backup.to", error))?;
        let store = Arc::new(ServerStore {
            core: core.clone(),
            cluster: cluster.cloned(),
            clock: Arc::clone(&env.clock),
            term_since: Mutex::default(),
        });
        let settings = &config.backup;
        let dir = config.checkpoint_dir();
        let settings = Settings {
            destination: to.clone(),
            lag: settings.lag,
            log_bytes: (settings.log_bytes, config.changefeed_bytes),
            every: settings.every,
            copy_dir: dir.join(".backup"),
            times_file: cluster.is_none().then_some(time_index_path),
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
        Ok(Some(Arc::new(Self {
            shipper: Shipper::new(env.clone(), store, settings, limiter, Box::new(open)),
            env: env.clone(),
            config: config.clone(),
            stopped,
            threads: ThreadPool::new(2),
            started_at: env.clock.monotonic(),
            core: core.clone(),
            restore_test_failed: AtomicBool::new(false),
            last_test_restore: Mutex::default(),
        })))
    }

    /// The current backup status.
    pub fn status(&self) -> Status {
        let (shipper_status, now_ms) = (self.shipper.status(), self.core.time_ms());
        let since = |ms: u64| Duration::from_millis(now_ms.saturating_sub(ms));
        // Until the lag is known, report the uptime instead.
        let up = self.env.clock.monotonic().saturating_sub(self.started_at);
        let lag = match shipper_status.safe_ms {
            0 => up,
            safe_ms => since(safe_ms),
        };
        let age = (shipper_status.base_ms != 0).then(|| since(shipper_status.base_ms));
        let settings = &self.config.backup;
        let is_late = lag > settings.lag * 5 + GRACE_PERIOD
            || age.unwrap_or(up) > settings.every * 2 + GRACE_PERIOD;
        Status {
            sends: shipper_status.sends,
            lag,
            age,
            is_late: shipper_status.sends && is_late,
            sent_bytes: shipper_status.sent_bytes,
            failures: shipper_status.failures,
            restore_test_failed: self.restore_test_failed.load(Ordering::Relaxed),
        }
    }

    /// Starts the background tasks, which run until the server shuts down.
    pub(crate) fn start(self: &Arc<Self>, phase: &watch::Receiver<Phase>) {
        tokio::spawn(Arc::clone(self).record_times(phase.clone()));
        tokio::spawn(Arc::clone(self).send_log(phase.clone()));
        tokio::spawn(Arc::clone(self).send_files(phase.clone()));
    }

    async fn record_times(self: Arc<Self>, mut phase: watch::Receiver<Phase>) {
        let mut ticker = tokio::time::interval(firn_backup::time_index::SAMPLE_INTERVAL);
        loop {
            tokio::select! {
                () = reached(&mut phase, Phase::Aborting) => return,
                _ = ticker.tick() => self.shipper.sample_time(),
            }
        }
    }

    async fn send_log(self: Arc<Self>, mut phase: watch::Receiver<Phase>) {
        let delay = (self.config.backup.lag / 8).clamp(Duration::from_millis(50), POLL_INTERVAL);
        let mut backoff = Backoff::new("log upload failed");
        let mut broken_chains = 0;
        loop {
            let pause = backoff.pause().unwrap_or(delay).min(MAX_LOG_BACKOFF);
            tokio::select! {
                () = reached(&mut phase, Phase::Draining) => return,
                () = tokio::time::sleep(pause) => {}
            }
            let this = Arc::clone(&self);
            let sent = tokio::task::spawn_blocking(move || this.shipper.send_log(false)).await;
            backoff.record(sent.unwrap_or(Err(Error::Cancelled)));
            let before = std::mem::replace(&mut broken_chains, self.shipper.status().broken_chains);
            if broken_chains > before {
                tracing::warn!(
                    "started a new backup chain because this server's log does not continue the previous one; \
                     times between the two cannot be restored. If the destination was slow or unreachable, raise \
                     backup.log_bytes, or in a cluster changefeed.bytes and memory"
                );
            }
        }
    }

    async fn send_files(self: Arc<Self>, mut phase: watch::Receiver<Phase>) {
        let mut backoff = Backoff::new("base backup failed");
        loop {
            let pause = backoff.pause().unwrap_or(POLL_INTERVAL);
            tokio::select! {
                () = reached(&mut phase, Phase::Draining) => {
                    self.stopped.store(true, Ordering::Relaxed);
                    return;
                }
                () = tokio::time::sleep(pause) => {}
            }
            let (this, (outcome_sender, mut outcome_receiver)) =
                (Arc::clone(&self), oneshot::channel());
            let job = move || {
                let sent = this.shipper.send_base(false);
                if let Ok(true) = sent {
                    tracing::info!("backup complete");
                }
                let outcome = sent.and_then(|_| this.test_restore_if_due());
                let _ = outcome_sender.send(outcome);
            };
            self.threads.submit(Priority::Low, Box::new(job));
            let sent = tokio::select! {
                () = reached(&mut phase, Phase::Draining) => {
                    self.stopped.store(true, Ordering::Relaxed);
                    let _ = (&mut outcome_receiver).await;
                    return;
                }
                sent = &mut outcome_receiver => sent,
            };
            backoff.record(sent.unwrap_or(Err(Error::Cancelled)));
        }
    }

    /// Runs a test restore of the newest backup if one is due.
    fn test_restore_if_due(&self) -> Result<(), Error> {
        let every = self.config.backup.rehearse;
        let now = self.env.clock.monotonic();
        let is_due =
            |last: Option<Duration>| last.is_none_or(|last| now.saturating_sub(last) >= every);
        let status = self.shipper.status();
        if every.is_zero()
            || !status.sends
            || status.base_ms == 0
            || !is_due(*self.last_test_restore.lock())
        {
            return Ok(());
        }
        let result = self.try_restore();
        if matches!(result, Err(Error::Cancelled)) {
            return Ok(());
        }
        *self.last_test_restore.lock() = Some(now);
        self.restore_test_failed
            .store(result.is_err(), Ordering::Relaxed);
        match &result {
            Ok(summary) => tracing::info!("test restore of the newest backup succeeded: {summary}"),
            Err(error) => tracing::error!(%error, "test restore of the newest backup failed"),
        }
        Ok(())
    }

    fn try_restore(&self) -> Result<String, Error> {
        let limiter = RateLimiter::new(
            Arc::clone(&self.env.clock),
            self.config.backup.rate,
            Arc::clone(&self.stopped),
        );
        let dir = self.config.checkpoint_dir().join(".rehearsal");
        let (repository, chain) = (self.shipper.repository()?, self.shipper.chain());
        test_restore(&self.env, &dir, (&repository, chain.as_deref()), &limiter)
    }

    /// Uploads the rest of the log at shutdown, waiting at most `timeout`.
    pub(crate) async fn finish(self: Arc<Self>, timeout: Duration) {
        let last = tokio::task::spawn_blocking(move || {
            self.shipper.sample_time();
            self.shipper.send_log(true)
        });
        match tokio::time::timeout(timeout, last).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(error))) => {
                tracing::warn!(%error, "final log upload did not finish; it resumes at the next start");
            }
            _ => tracing::warn!("final log upload did not finish; it resumes at the next start"),
        }
    }
}

/// Exponential backoff that logs the first failure and the recovery.
struct Backoff {
    summary: &'static str,
    pause: Option<Duration>,
}

impl Backoff {
    fn new(summary: &'static str) -> Self {
        Self {
            summary,
            pause: None,
        }
    }

    /// How long to wait before the next attempt, if the last one failed.
    fn pause(&self) -> Option<Duration> {
        self.pause
    }

    fn record<T>(&mut self, result: Result<T, Error>) {
        let summary = self.summary;
        match result {
            Err(Error::Cancelled) => {}
            Err(error) => {
                match self.pause {
                    None => tracing::warn!(%error, "{summary}; retrying"),
                    Some(_) => tracing::debug!(%error, "{summary}"),
                }
                let next = self.pause.map_or(BACKOFF_RANGE.0, |pause| pause * 2);
                self.pause = Some(next.min(BACKOFF_RANGE.1));
            }
            Ok(_) if self.pause.take().is_some() => tracing::info!("backups resumed"),
            Ok(_) => {}
        }
    }
}
