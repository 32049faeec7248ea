//! Continuous backup of a running server: uploads the log all the time, and a base periodically.
//!
//! Three threads call [`Shipper::send_log`], [`Shipper::send_base`] and [`Shipper::sample_time`]. In a cluster every
//! node makes these calls, and the leader uploads. [The failover module](crate::failover) describes leader changes.
//!
//! **A store continues only its own chain.** The server that starts a chain writes the chain's name into the store,
//! where every node can read it. A restored store has no such entry. To resume, the shipper reads the chain's last log
//! segment. It continues after that segment if the store's own log has identical batches, or if that log starts right
//! after the segment and the store holds the values that the segment wrote. Otherwise it starts a new chain with a new
//! base. This happens after a restore, after a cluster was recovered from one node, when the log was discarded before
//! it was uploaded, when the clock was set back, and when a copy of the store wrote to the same chain.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_engine::types::Step;
use firn_engine::{Db, Error as EngineError, SeqNo, Watch, WatchOptions};
use firn_io::Env;
use firn_io::fs::scratch::ScratchDir;
use parking_lot::Mutex;

use crate::catalog;
use crate::error::{Error, Result};
use crate::failover::{BackupRole, Handover};
use crate::log::{Namespaces, Segment, SegmentBuilder};
use crate::names::{self, BaseName};
use crate::prune::{self, Retention};
use crate::rate_limit::RateLimiter;
use crate::repository::Repository;
use crate::time_index::{self, TimeIndex};
use crate::upload::{self, LocalFiles, Progress};

/// Segment size in bytes that triggers an upload before the lag limit does.
const SEGMENT_BYTES: usize = 8 << 20;
/// Interval between polls for the timestamp of a new base.
const TIME_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_TIME_POLLS: usize = 40;

/// The store that is backed up.
pub trait Store: Send + Sync {
    /// The current database.
    fn db(&self) -> Db;
    /// The backup role that this server's cluster role implies.
    fn role(&self) -> BackupRole;
    /// The time that decides expiry, in Unix milliseconds.
    fn time_ms(&self) -> u64;
    /// Reads the value stored by [`set_chain_marker`](Self::set_chain_marker). A restored store has none.
    ///
    /// # Errors
    /// The read failed.
    fn chain_marker(&self) -> Result<Option<Vec<u8>>>;
    /// Stores the value that names the store's destination and chain.
    ///
    /// # Errors
    /// The write failed.
    fn set_chain_marker(&self, marker: &[u8]) -> Result<()>;
}

/// Settings of continuous backups.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The destination as the user wrote it.
    pub destination: String,
    /// Maximum age of a write that has not been uploaded.
    pub lag: Duration,
    /// WAL retention limits in bytes: the first applies while uploads fail, the second to other changefeed readers. The
    /// store must be opened with the larger one, which applies until the shipper reports which part of the WAL it
    /// needs.
    pub log_bytes: (u64, u64),
    /// Interval between bases.
    pub every: Duration,
    /// Scratch directory that holds a checkpoint during its upload. Must be on the same file system as the data.
    pub copy_dir: PathBuf,
    /// File that records the time of each version, for a server whose log survives a restart.
    pub times_file: Option<PathBuf>,
    /// The retention policy.
    pub keep: Retention,
}

/// Backup progress and failures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether this server uploads the backups.
    pub sends: bool,
    /// Time of the newest base in Unix milliseconds, or 0 if there is none.
    pub base_ms: u64,
    /// All writes before this time are backed up. Unix milliseconds, or 0 if unknown.
    pub safe_ms: u64,
    /// Bytes uploaded.
    pub sent_bytes: u64,
    /// Number of failed attempts.
    pub failures: u64,
    /// How often the store's chain could not be continued and a new one was started.
    pub broken_chains: u64,
    /// Error of the last attempt. Cleared by a success.
    pub error: Option<String>,
    /// Progress of the base that is being uploaded.
    pub progress: Option<Progress>,
}

/// The position at which this server appends to a chain's log.
struct LogCursor {
    chain: String,
    /// First version in the chain's log.
    first_version: SeqNo,
    watch: Watch,
    builder: SegmentBuilder,
    /// Monotonic time since which `builder` has held records.
    since: Option<Duration>,
    /// A finished segment, kept until its upload succeeds.
    ready: Option<PendingSegment>,
    /// The namespace list that was last written to the log.
    logged_namespaces: Namespaces,
}

/// A serialized log segment.
struct PendingSegment {
    first: SeqNo,
    last: SeqNo,
    body: Vec<u8>,
}

/// Opens the destination. The argument says whether an empty destination may be claimed.
type Open = dyn Fn(bool) -> Result<Repository> + Send + Sync;

/// Uploads the log and periodic bases of one store.
pub struct Shipper {
    env: Env,
    store: Arc<dyn Store>,
    settings: Settings,
    /// Limits the rate of bases. Log uploads are not limited.
    limiter: RateLimiter,
    times: TimeIndex,
    /// The store's chain must not be continued.
    needs_new_chain: AtomicBool,
    open: Box<Open>,
    repository: Mutex<Option<Arc<Repository>>>,
    cursor: Mutex<Option<LogCursor>>,
    /// Locked after `cursor`.
    handover: Mutex<Handover>,
    status: Mutex<Status>,
}

impl fmt::Debug for Shipper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shipper")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

impl Shipper {
    /// Creates a shipper without uploading anything. `open` is called later to open the destination.
    pub fn new(
        env: Env,
        store: Arc<dyn Store>,
        settings: Settings,
        limiter: RateLimiter,
        open: Box<Open>,
    ) -> Self {
        let db = store.db();
        // Retain the whole log until the destination shows which part is needed.
        let _ = db.keep_log(SeqNo::ZERO, settings.log_bytes);
        let newest = db.snapshot().seqno();
        let times = match &settings.times_file {
            Some(path) => {
                let uptime_ms =
                    u64::try_from(env.clock.since_boot().as_millis()).unwrap_or(u64::MAX);
                let boot_ms = env.clock.unix_ms().saturating_sub(uptime_ms);
                TimeIndex::open(&*env.fs, path, newest, (boot_ms, env.clock.unix_ms()))
            }
            None => TimeIndex::default(),
        };
        Self {
            env,
            store,
            settings,
            limiter,
            times,
            needs_new_chain: AtomicBool::new(false),
            open,
            repository: Mutex::default(),
            cursor: Mutex::default(),
            handover: Mutex::default(),
            status: Mutex::default(),
        }
    }

    /// Backup progress and failures.
    pub fn status(&self) -> Status {
        Status {
            sends: matches!(self.store.role(), BackupRole::Uploader { .. }),
            ..self.status.lock().clone()
        }
    }

    /// Records the newest version with the current time. Call it at intervals of
    /// [`SAMPLE_INTERVAL`](crate::time_index::SAMPLE_INTERVAL).
    pub fn sample_time(&self) {
        let version = self.store.db().snapshot().seqno();
        self.times.record(version, self.store.time_ms());
    }

    /// The chain that the store has recorded for this destination.
    fn recorded_chain(&self) -> Result<Option<String>> {
        let marker = self.store.chain_marker()?;
        let marker = marker.and_then(|marker| String::from_utf8(marker).ok());
        Ok(marker.and_then(|marker| {
            let (destination, chain) = marker.rsplit_once('\n')?;
            (destination == self.settings.destination).then(|| chain.to_owned())
        }))
    }

    /// The chain that the shipper is appending to.
    pub fn chain(&self) -> Option<String> {
        self.cursor
            .lock()
            .as_ref()
            .map(|cursor| cursor.chain.clone())
    }

    /// Returns the destination, and opens it on first use.
    ///
    /// # Errors
    /// The destination is unreachable, cannot be used by this store, or has lost this store's backups.
    pub fn repository(&self) -> Result<Arc<Repository>> {
        let mut repository = self.repository.lock();
        if let Some(repository) = &*repository {
            return Ok(Arc::clone(repository));
        }
        let is_new = self.recorded_chain()?.is_none();
        let opened = (self.open)(is_new).map_err(|error| match error {
            Error::Usage(what) if !is_new => Error::Storage(format!(
                "{what} If the backups were removed on purpose, use another destination or a subdirectory of this one"
            )),
            error => error,
        });
        let opened = Arc::new(opened?);
        *repository = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// Returns the destination after checking that it is still the one that was opened.
    fn checked_repository(&self) -> Result<Arc<Repository>> {
        let repository = self.repository()?;
        if let Err(error) = repository.check() {
            *self.repository.lock() = None;
            return Err(error);
        }
        Ok(repository)
    }

    fn record_outcome<T>(&self, result: Result<T>) -> Result<T> {
        let mut status = self.status.lock();
        match &result {
            Ok(_) => status.error = None,
            Err(Error::Cancelled) => {}
            Err(error) => {
                status.failures += 1;
                status.error = Some(error.to_string());
            }
        }
        result
    }

    /// Uploads pending log records if they are due, or regardless of age if `all` is set.
    ///
    /// # Errors
    /// The destination or the store failed. The next call resumes where this one stopped.
    pub fn send_log(&self, all: bool) -> Result<()> {
        let done = self.try_send_log(all);
        self.record_outcome(done)
    }

    fn try_send_log(&self, all: bool) -> Result<()> {
        let mut cursor = self.cursor.lock();
        let mut handover = self.handover.lock();
        let role = handover.role(self.store.role());
        if role == BackupRole::Idle {
            *cursor = None;
            return Ok(());
        }
        if self.times.clock_went_back() {
            // Start a new chain, because the uploaded records now have timestamps in the future.
            self.needs_new_chain.store(true, Ordering::Relaxed);
            *cursor = None;
        }
        if cursor.is_none() {
            let repository = self.checked_repository()?;
            *cursor = self.find_cursor(&repository, role)?;
        }
        let Some(active_cursor) = &mut *cursor else {
            handover.record_gap(self.env.clock.monotonic());
            return Ok(());
        };
        let sent = self.ship_log(active_cursor, all || role == BackupRole::Helper);
        match &sent {
            Ok(true) => handover.end(),
            // The next call finds the position again, or starts a new chain.
            Ok(false) | Err(Error::Engine(_)) => *cursor = None,
            Err(_) => {}
        }
        match sent {
            Err(Error::Engine(EngineError::Closed(_) | EngineError::WatchTooOld { .. })) => Ok(()),
            sent => sent.map(drop),
        }
    }

    /// Resumes the store's chain or starts a new one. Returns `None` if this server lacks the next changes and another
    /// node may upload them.
    fn find_cursor(&self, repository: &Repository, role: BackupRole) -> Result<Option<LogCursor>> {
        let db = self.store.db();
        let recorded_chain = match self.needs_new_chain.load(Ordering::Relaxed) {
            false => self.recorded_chain()?,
            true => None,
        };
        // No node can resume a chain that has no log.
        let mut has_log = false;
        if let Some(chain) = recorded_chain {
            let bases = catalog::bases(repository, &chain)?;
            let newest = bases.last().map_or(SeqNo(0), |base| base.log_from);
            let mut last = catalog::log(repository, &chain, newest)?.pop();
            if last.is_none() {
                // No segment was uploaded since the newest base.
                last = catalog::log(repository, &chain, SeqNo(0))?.pop();
            }
            has_log = last.is_some();
            let watch = match last
                .map(|last| watch_after_segment(repository, &db, &last.name))
                .transpose()
            {
                // A chain cannot be resumed after a damaged segment.
                Err(Error::Damaged(_)) => None,
                watch => watch?.flatten(),
            };
            if let Some(watch) = watch {
                self.status.lock().base_ms = bases.last().map_or(0, |base| base.time_ms);
                let first = catalog::log_start(repository, &chain)?;
                let first_version = first.unwrap_or_else(|| watch.next_version());
                return Ok(Some(LogCursor::new(chain, watch, first_version)));
            }
        }
        if role == BackupRole::Helper || role == (BackupRole::Uploader { is_new: true }) && has_log
        {
            return Ok(None);
        }
        let chain = names::chain(self.env.clock.unix_ms(), self.env.entropy.next_u64());
        // On a cluster node, start from the oldest change that the node still has.
        let watch = db.watch(match role {
            BackupRole::Uploader { .. } if db.knows_another_log() => {
                WatchOptions::from(db.oldest_watchable()?)
            }
            _ => WatchOptions::default(),
        })?;
        let marker = format!("{}\n{chain}", self.settings.destination);
        self.store.set_chain_marker(marker.as_bytes())?;
        self.needs_new_chain.store(false, Ordering::Relaxed);
        let mut status = self.status.lock();
        status.base_ms = 0;
        status.broken_chains += u64::from(has_log);
        let first_version = watch.next_version();
        Ok(Some(LogCursor::new(chain, watch, first_version)))
    }

    /// Collects new records and uploads the segments that are due. Returns whether the chain is still this store's.
    fn ship_log(&self, cursor: &mut LogCursor, all: bool) -> Result<bool> {
        let started_ms = self.store.time_ms();
        loop {
            // Another node started a new chain while this one could not reach the destination.
            if cursor.ready.is_none()
                && self
                    .recorded_chain()?
                    .is_some_and(|recorded_chain| recorded_chain != cursor.chain)
            {
                return Ok(false);
            }
            let mut is_caught_up = false;
            while cursor.ready.is_none() && cursor.builder.bytes() < SEGMENT_BYTES {
                match cursor.watch.step()? {
                    Step::Batch(batch) => {
                        let record = batch.record();
                        let recorded_time = || self.times.written_at(record.last);
                        let time_ms = match record.time_ms {
                            0 => recorded_time().unwrap_or_else(|| self.store.time_ms()),
                            time_ms => time_ms,
                        };
                        cursor.builder.push(record, time_ms);
                    }
                    Step::Passed => {}
                    Step::CaughtUp => {
                        is_caught_up = true;
                        break;
                    }
                }
            }
            let now = self.env.clock.monotonic();
            let next = cursor.next();
            self.update_safe_time(next, started_ms);
            self.store.db().keep_log(next, self.settings.log_bytes)?;
            if cursor.ready.is_none() && cursor.builder.is_empty() {
                cursor.watch.rest();
                return Ok(true);
            }
            let since = *cursor.since.get_or_insert(now);
            let is_upload_due = now.saturating_sub(since) >= self.settings.lag / 2;
            if is_caught_up && !is_upload_due && !all {
                return Ok(true);
            }
            match self.send_segment(cursor)? {
                None => return Ok(false),
                // If the segment already existed, the records after it must be collected again.
                Some(already_existed) => is_caught_up &= !already_existed,
            }
            if is_caught_up {
                self.update_safe_time(cursor.next(), started_ms);
                return Ok(true);
            }
            self.limiter.check()?;
        }
    }

    /// Updates `safe_ms` from `next`, the first version that has not been uploaded.
    fn update_safe_time(&self, next: SeqNo, now_ms: u64) {
        let written_ms = self.times.written_at(next).unwrap_or(now_ms);
        let interval_ms = time_index::SAMPLE_INTERVAL.as_millis() as u64;
        let mut status = self.status.lock();
        // Nothing can be restored from a chain without a base.
        if status.base_ms != 0 {
            status.safe_ms = written_ms.saturating_sub(interval_ms);
        }
    }

    /// Uploads the collected records as a segment. Returns whether the segment already existed, or `None` if the chain
    /// is no longer this store's.
    fn send_segment(&self, cursor: &mut LogCursor) -> Result<Option<bool>> {
        let db = self.store.db();
        let ready = cursor.ready.take().unwrap_or_else(|| {
            let namespaces = db.namespaces();
            let namespaces = namespaces
                .iter()
                .map(|namespace| (namespace.id(), namespace.name().to_owned()));
            let namespaces: Namespaces = namespaces.collect();
            let is_same = namespaces == cursor.logged_namespaces;
            let listed = (!is_same).then(|| (self.store.time_ms(), &namespaces));
            let builder = std::mem::take(&mut cursor.builder);
            let ready = PendingSegment {
                first: builder.first().unwrap_or_default(),
                last: builder.last(),
                body: builder.finish(db.format_level(), listed),
            };
            cursor.logged_namespaces = namespaces;
            ready
        });
        let name = names::log(&cursor.chain, ready.first);
        let created = self
            .checked_repository()
            .and_then(|repository| Ok((repository.create(&name, &ready.body)?, repository)));
        let (created, repository) = match created {
            Err(error) => {
                cursor.ready = Some(ready);
                return Err(error);
            }
            Ok(created) => created,
        };
        cursor.since = None;
        if let Some(bytes) = created {
            self.status.lock().sent_bytes += bytes;
            self.times.forget_before(ready.last);
            return Ok(Some(false));
        }
        // The segment exists. It came from this server (the response was lost), another leader, or a copy of the store.
        match watch_after_segment(&repository, &db, &name)? {
            Some(watch) => cursor.watch = watch,
            None => return Ok(None),
        }
        cursor.builder = SegmentBuilder::default();
        // The existing segment may list fewer namespaces.
        cursor.logged_namespaces.clear();
        Ok(Some(true))
    }

    /// Uploads a base if one is due or `now` is set. Returns whether it did.
    ///
    /// # Errors
    /// The destination or the store failed. The next call uploads only what is missing.
    pub fn send_base(&self, now: bool) -> Result<bool> {
        if !matches!(self.store.role(), BackupRole::Uploader { .. }) {
            return Ok(false);
        }
        let base_ms = self.status.lock().base_ms;
        // Writes from now on go into the segment that starts at `log_from`, or a later one.
        // The first base of a chain may be older than the last uploaded segment, so it needs the log from the start.
        let end = |cursor: &LogCursor| match base_ms {
            0 => (cursor.chain.clone(), cursor.first_version),
            _ => (cursor.chain.clone(), cursor.next()),
        };
        let cursor = self.cursor.lock().as_ref().map(end);
        let Some((chain, log_from)) = cursor else {
            return Ok(false);
        };
        let every = u64::try_from(self.settings.every.as_millis()).unwrap_or(u64::MAX);
        let time_ms = self.store.time_ms();
        if !now && time_ms >= base_ms && time_ms < base_ms.saturating_add(every) {
            return Ok(false);
        }
        let sent = self.try_send_base(&chain, log_from);
        self.status.lock().progress = None;
        self.record_outcome(sent).map(|()| true)
    }

    fn try_send_base(&self, chain: &str, log_from: SeqNo) -> Result<()> {
        let repository = self.checked_repository()?;
        let disk = |error: firn_io::error::Error| Error::Engine(error.into());
        let scratch = ScratchDir::create(&self.env.fs, &self.settings.copy_dir).map_err(disk)?;
        let sent = self.send_checkpoint(&repository, &scratch.path().join("db"), chain, log_from);
        scratch.remove().map_err(disk)?;
        let time_ms = sent?;
        let is_current = |cursor: &LogCursor| cursor.chain == chain;
        // Lock order: `cursor` before `status`.
        let is_current = self.cursor.lock().as_ref().is_some_and(is_current);
        {
            let mut status = self.status.lock();
            status.sent_bytes += status.progress.unwrap_or_default().sent;
            if is_current {
                status.base_ms = time_ms;
            }
        }
        prune::prune(
            &repository,
            &self.settings.keep,
            self.env.clock.unix_ms(),
            false,
        )?;
        Ok(())
    }

    /// Creates a checkpoint in `dir` and uploads it as a base. Returns the time of the base, in Unix milliseconds.
    fn send_checkpoint(
        &self,
        repository: &Repository,
        dir: &Path,
        chain: &str,
        log_from: SeqNo,
    ) -> Result<u64> {
        let db = self.store.db();
        let (version, checkpoint_ms) = db.checkpoint_since(dir, log_from)?;
        let mut time_ms = checkpoint_ms.or_else(|| self.times.last_seen_at(version));
        for _ in 0..MAX_TIME_POLLS {
            if time_ms.is_some() {
                break;
            }
            self.limiter.sleep(TIME_POLL_INTERVAL)?;
            time_ms = self.times.last_seen_at(version);
        }
        let time_ms = time_ms.unwrap_or_else(|| self.store.time_ms());
        let files = LocalFiles {
            env: &self.env,
            dir,
        };
        let name = BaseName {
            chain: chain.to_owned(),
            version,
            time_ms,
            log_from,
        };
        let format_version = db.format_level();
        drop(db);
        let on_progress = |progress| self.status.lock().progress = Some(progress);
        // A chain must cover every point in time up to its newest base, so upload the log first.
        let sent = self.try_send_log(true).and_then(|()| {
            let is_sent = |cursor: &LogCursor| cursor.chain == chain && cursor.next() > version;
            if !self.cursor.lock().as_ref().is_some_and(is_sent) {
                return Err(Error::Cancelled);
            }
            upload::upload_base(
                repository,
                &self.env,
                &files,
                (&name, format_version),
                &self.limiter,
                &on_progress,
            )
        });
        sent?;
        Ok(time_ms)
    }
}

impl LogCursor {
    fn new(chain: String, watch: Watch, first_version: SeqNo) -> Self {
        Self {
            chain,
            first_version,
            watch,
            builder: SegmentBuilder::default(),
            since: None,
            ready: None,
            logged_namespaces: Namespaces::new(),
        }
    }

    /// The first version that has not been uploaded.
    fn next(&self) -> SeqNo {
        let ready = self.ready.as_ref().map(|ready| ready.first);
        let next = ready.or_else(|| self.builder.first());
        next.unwrap_or_else(|| self.watch.next_version())
    }
}

/// Returns a watch positioned after the segment `name`, if the store's own log has the same batches. Returns `None` if
/// the batches differ or are no longer available.
fn watch_after_segment(repository: &Repository, db: &Db, name: &str) -> Result<Option<Watch>> {
    let bytes = repository.get_required(name)?;
    let segment = Segment::read_object(name, &bytes)?;
    let oldest = db.oldest_watchable()?;
    let next = SeqNo(segment.last.0 + 1);
    if oldest > next || db.snapshot().seqno() < segment.last {
        return Ok(None);
    }
    // A restarted cluster node has its data but no longer the batches, so compare values.
    if oldest == next && !segment.matches_store(db)? {
        return Ok(None);
    }
    let from = segment.first.max(oldest);
    let mut watch = match db.watch(WatchOptions::from(from)) {
        // The version is not durable yet, or belongs to another store.
        Err(EngineError::WatchTooOld { .. } | EngineError::InvalidArgument(_)) => return Ok(None),
        watch => watch?,
    };
    let mut is_synced = false;
    while watch.next_version() <= segment.last {
        match watch.step()? {
            Step::Batch(batch) if segment.has(batch.record()) == Some(true) => {}
            Step::Passed => {}
            // Writes of a killed process were recovered, but may not be durable yet.
            Step::CaughtUp if !is_synced => {
                db.sync()?;
                is_synced = true;
            }
            Step::Batch(_) | Step::CaughtUp => return Ok(None),
        }
    }
    Ok(Some(watch))
}
