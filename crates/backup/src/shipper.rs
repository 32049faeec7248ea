//! Continuous backup of a running server: uploads the log all the time, and a base periodically.
//!
//! Separate threads call [`Shipper::capture`], [`Shipper::send_log`], and [`Shipper::send_base`] with
//! [`Shipper::prune`]. In a cluster every node makes these calls, and [the failover module](crate::failover) decides
//! which of them uploads.
//!
//! **A store continues only its own chain.** The chain's name and the store's identity are [`records`]
//! in the store. To resume, the shipper compares the store's log with the chain's last segment.
//!
//! | Finding | Result |
//! |---|---|
//! | the store has the segment's writes and the next one | the chain continues |
//! | the next write was discarded, the segment is damaged, or the clock was set back | a new chain, with a new base |
//! | the destination has writes that the store lacks, or the store has another home | a new identity and a new chain |
//!
//! So a copy of a store, such as a checkpoint, neither appends to the original's backups nor prunes them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Error as EngineError, SeqNo};
use firn_io::Env;
use firn_io::fs::scratch::ScratchDir;
use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::version_gap;
use parking_lot::Mutex;

use crate::catalog;
use crate::chain_info::{ChainInfo, ChainKind};
use crate::change_log::ChangeLog;
use crate::cursor::{Collected, LogCursor, MAX_TIME_ERROR_MS};
use crate::error::{Error, Result};
use crate::failover::{BackupRole, FollowerState, HANDOVER_PERIOD, Handover};
use crate::names::{self, BaseName, Interval, IntervalKind};
use crate::protection::{self, Protection};
use crate::prune::{self, Pruned, Retention, Scope};
use crate::rate_limit::RateLimiter;
use crate::records::{self, Home, Identity, RecordStore, StoreId};
use crate::repository::Repository;
use crate::resume::{self, Relation};
use crate::spool::Spool;
use crate::time_index::{self, TimeIndex};
use crate::upload::{self, LocalFiles, Progress, Replacing};

/// The store's record of its clock offset is rewritten when it is off by more than this.
const MAX_OFFSET_ERROR_MS: u64 = 500;

/// The store that is backed up.
pub trait Store: RecordStore + Send + Sync {
    /// The backup role that this server's cluster role implies.
    fn role(&self) -> BackupRole;
    /// Waits until this server has applied every committed write, and returns whether it is still the uploader. A
    /// leader that was paused or cut off does not know that it was replaced.
    fn confirm_role(&self) -> bool;
    /// The time that decides expiry, in Unix milliseconds. `None` while a cluster node does not know it.
    fn expiry_time_ms(&self) -> Option<u64>;
    /// The shards that the catalog lists as removed. Called only if the store is shard 0.
    ///
    /// # Errors
    /// The catalog cannot be read.
    fn removed_shards(&self) -> Result<Vec<ShardId>>;
    /// The shards that the catalog allows to own keys. Called only if the store is shard 0.
    ///
    /// # Errors
    /// The catalog cannot be read.
    fn serving_shards(&self) -> Result<Vec<ShardId>> {
        Ok(Vec::new())
    }
}

/// Where a server keeps what it needs to upload its changes after a restart.
#[derive(Clone, Debug)]
pub enum Backlog {
    /// A standalone server has its WAL, and keeps the time of each version in this file.
    TimesFile(PathBuf),
    /// A cluster node copies its changes to a [spool](crate::spool) in this directory.
    SpoolDir(PathBuf),
}

/// Settings of continuous backups.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The destination as the user wrote it.
    pub destination: String,
    /// Where the store is.
    pub home: Home,
    /// Maximum age of a write that has not been uploaded.
    pub lag: Duration,
    /// Two limits in bytes on the changes that are retained: the first for changes that have not been uploaded, the
    /// second for other changefeed readers. A standalone store must be opened with the larger one, which applies until
    /// the shipper reports which part of the WAL it needs.
    pub log_bytes: (u64, u64),
    /// Interval between bases.
    pub every: Duration,
    /// Scratch directory that holds a checkpoint during its upload. Must be on the same file system as the data.
    pub copy_dir: PathBuf,
    /// Where unsent changes are kept.
    pub backlog: Backlog,
    /// The retention policy.
    pub keep: Retention,
}

/// Backup progress and failures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// For how long this server has been the uploader. `None` if it is not.
    pub uploading_for: Option<Duration>,
    /// Time of the newest base in Unix milliseconds, or 0 if there is none.
    pub base_ms: u64,
    /// All writes before this time are backed up. Unix milliseconds, or 0 if unknown.
    pub safe_ms: u64,
    /// Bytes uploaded.
    pub sent_bytes: u64,
    /// Number of failed attempts.
    pub failures: u64,
    /// Error of the last attempt. Cleared by a success.
    pub error: Option<String>,
    /// Progress of the base that is being uploaded.
    pub progress: Option<Progress>,
    /// The protection of the newest base, if the bucket locks it.
    pub protection: Option<Protection>,
}

/// Something that the operator should know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A new chain was started because this server's log does not continue the previous one.
    Gap,
    /// A new chain was started because the clock was set back.
    ClockSetBack,
    /// The chain's newest base has disappeared from the destination, so a new one is due.
    BaseMissing,
    /// The bucket forbids replacing objects, and shows no locks that could be renewed.
    HiddenLocks,
    /// The store is a copy of the store with the first ID, and has taken the second.
    NewIdentity(StoreId, StoreId),
}

/// What the shipper has observed of the clock and of its role.
#[derive(Debug, Default)]
struct Observed {
    /// The last readings of the wall clock and of the time since boot.
    clocks: Option<(u64, Duration)>,
    /// Forward steps of the wall clock that have not been passed to the cursor.
    steps: Vec<Interval>,
    /// Monotonic time since which this server has been the uploader.
    uploader_since: Option<Duration>,
    notices: Vec<Notice>,
    /// The time of the last base whose locks were renewed.
    protected_base_ms: u64,
    /// Whether the bucket has refused to replace an object during the last base.
    is_write_once: bool,
}

/// Opens the destination. The argument says whether an empty destination may be claimed.
type Open = dyn Fn(bool) -> Result<Repository> + Send + Sync;

/// Uploads the log and periodic bases of one store.
#[derive(derive_more::Debug)]
#[debug("Shipper({settings:?})")]
pub struct Shipper {
    /// The environment. Its clock must be the wall clock, because restore times are wall times.
    env: Env,
    store: Arc<dyn Store>,
    settings: Settings,
    /// Limits and cancels the upload of bases, but not that of the log.
    limiter: RateLimiter,
    changes: ChangeLog,
    open: Box<Open>,
    repository: Mutex<Option<Arc<Repository>>>,
    /// Locked before all other fields, and held during log uploads.
    cursor: Mutex<Option<LogCursor>>,
    handover: Mutex<Handover>,
    observed: Mutex<Observed>,
    status: Mutex<Status>,
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Treats a closed database as a cancellation: the server is stopping, or a node is installing a snapshot.
fn cancel_if_closed(error: Error) -> Error {
    match error {
        Error::Engine(EngineError::Closed(_)) => Error::Cancelled,
        error => error,
    }
}

impl Shipper {
    /// Creates a shipper without uploading anything. `open` is called later to open the destination.
    ///
    /// # Errors
    /// The spool cannot be opened.
    pub fn new(
        env: Env,
        store: Arc<dyn Store>,
        settings: Settings,
        limiter: RateLimiter,
        open: Box<Open>,
    ) -> Result<Self> {
        let db = store.db();
        let changes = match &settings.backlog {
            Backlog::TimesFile(path) => {
                // Retain the whole log until the destination shows which part is needed.
                db.keep_log(SeqNo::ZERO, settings.log_bytes)?;
                ChangeLog::Wal(TimeIndex::open(&*env.fs, path, db.snapshot().seqno()))
            }
            Backlog::SpoolDir(dir) => {
                let spool = Spool::open(&env, dir, &settings.home.name, settings.log_bytes.0)?;
                spool.set_clock_offset(records::clock_offset_ms(&db).unwrap_or_default());
                ChangeLog::Spool(spool)
            }
        };
        let shipper = Self {
            env,
            store,
            settings,
            limiter,
            changes,
            open,
            repository: Mutex::default(),
            cursor: Mutex::default(),
            handover: Mutex::default(),
            observed: Mutex::default(),
            status: Mutex::default(),
        };
        shipper.observe_role(shipper.store.role());
        // Ignore a failure: if it persists, the next call of `capture` reports it.
        let _ = shipper.capture();
        Ok(shipper)
    }

    /// Backup progress and failures.
    pub fn status(&self) -> Status {
        let since = self.observe_role(self.store.role());
        Status {
            uploading_for: since.map(|since| self.env.clock.monotonic().saturating_sub(since)),
            ..self.status.lock().clone()
        }
    }

    /// Returns the notices since the last call.
    pub fn take_notices(&self) -> Vec<Notice> {
        std::mem::take(&mut self.observed.lock().notices)
    }

    /// Records the server's role, and returns since when it has been the uploader. Any other role clears the status,
    /// which would become stale.
    fn observe_role(&self, role: BackupRole) -> Option<Duration> {
        let mut observed = self.observed.lock();
        if let BackupRole::Uploader { .. } = role {
            return Some(
                *observed
                    .uploader_since
                    .get_or_insert(self.env.clock.monotonic()),
            );
        }
        observed.uploader_since = None;
        observed.steps.clear();
        observed.protected_base_ms = 0;
        let mut status = self.status.lock();
        status.protection = None;
        (status.base_ms, status.safe_ms) = (0, 0);
        None
    }

    /// How far the store's expiry clock is ahead of the wall clock, in milliseconds.
    fn clock_offset_ms(&self) -> Option<i64> {
        self.store
            .expiry_time_ms()?
            .checked_signed_diff(self.env.clock.unix_ms())
    }

    /// Records the times of new changes, and on a node copies them to the spool. Call it at intervals of
    /// [`SAMPLE_INTERVAL`](crate::time_index::SAMPLE_INTERVAL).
    ///
    /// # Errors
    /// The spool cannot be written.
    pub fn capture(&self) -> Result<()> {
        let db = self.store.db();
        let version = db.snapshot().seqno();
        let (to_ms, uptime) = (self.env.clock.unix_ms(), self.env.clock.since_boot());
        {
            let mut observed = self.observed.lock();
            if let Some((from_ms, before)) = observed.clocks.replace((to_ms, uptime))
                && to_ms
                    > from_ms
                        + millis(self.env.clock.since_boot().saturating_sub(before))
                        + MAX_TIME_ERROR_MS
            {
                observed.steps.push(Interval {
                    from_ms,
                    to_ms,
                    kind: IntervalKind::Step,
                });
            }
        }
        match &self.changes {
            ChangeLog::Wal(times) => {
                times.record(version, to_ms);
                Ok(())
            }
            ChangeLog::Spool(spool) => {
                if let Some(offset_ms) = self.clock_offset_ms() {
                    spool.set_clock_offset(offset_ms);
                }
                let uploaded = spool
                    .capture(&db)
                    .and_then(|()| records::version(&db, records::UPLOADED));
                let uploaded = uploaded.map_err(cancel_if_closed)?;
                uploaded.map_or(Ok(()), |(version, _)| spool.trim(version))
            }
        }
    }

    /// Releases the spool's directory. Call it after the database is closed.
    pub fn close(&self) {
        if let ChangeLog::Spool(spool) = &self.changes {
            spool.close();
        }
    }

    /// The chain that the shipper is appending to.
    pub fn chain(&self) -> Option<String> {
        self.cursor
            .lock()
            .as_ref()
            .map(|cursor| cursor.chain.clone())
    }

    /// The identity under which the shipper uploads.
    pub fn identity(&self) -> Option<Identity> {
        let cursor = self.cursor.lock();
        cursor.as_ref().map(|cursor| cursor.info.identity)
    }

    /// Summarizes all chains for a periodic check, at a cost that does not depend on the length of their logs.
    ///
    /// # Errors
    /// The destination failed.
    pub fn survey(&self) -> Result<Vec<catalog::Summary>> {
        let newest = self
            .cursor
            .lock()
            .as_ref()
            .map(|cursor| (cursor.chain.clone(), cursor.last_segment));
        catalog::survey_ends(&*self.repository()?, newest)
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
        let marker = records::marker(&self.store.db())?;
        let is_new = marker.is_none_or(|(destination, _)| destination != self.settings.destination);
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
        let result = result.map_err(cancel_if_closed);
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

    /// Uploads pending log records if they are due. With `all`, uploads every record and records in the destination
    /// that there are no others.
    ///
    /// # Errors
    /// The destination or the store failed. The next call resumes where this one stopped.
    pub fn send_log(&self, all: bool) -> Result<()> {
        let cursor = &mut *self.cursor.lock();
        let role = self.store.role();
        self.observe_role(role);
        let sent = match role {
            BackupRole::Uploader { has_peers } => {
                let sent = self.lead(cursor, has_peers, all);
                sent.and_then(|()| self.send_shard_records(cursor))
                    .and_then(|()| self.send_head(cursor, all))
            }
            BackupRole::Follower { term, has_leader } => {
                *cursor = None;
                self.help(term, has_leader && !all)
            }
        };
        self.record_outcome(sent)
    }

    /// Uploads a record for each shard that has joined or left the store. With the first kind, a verification notices a
    /// shard without backups. With the second, a restore to a later time does not require a removed shard's log.
    fn send_shard_records(&self, cursor: &mut Option<LogCursor>) -> Result<()> {
        let is_catalog =
            |cursor: &&mut LogCursor| cursor.shard.is_some_and(|t| t.is_catalog_shard());
        let Some(cursor) = cursor.as_mut().filter(is_catalog) else {
            return Ok(());
        };
        let mut records = Vec::new();
        for shard in self.store.serving_shards()? {
            if shard != CATALOG_SHARD {
                records.push((names::joined_shard(&cursor.chain, shard), Vec::new()));
            }
        }
        for shard in self.store.removed_shards()? {
            let body = self.env.clock.unix_ms().to_le_bytes().to_vec();
            records.push((names::removed_shard(&cursor.chain, shard), body));
        }
        for (name, body) in records {
            if !cursor.sent_shard_records.contains(&name) {
                let repository = self.checked_repository()?;
                cursor.send_descriptions(&repository)?;
                repository.create(&name, &body)?;
                cursor.sent_shard_records.insert(name);
            }
        }
        Ok(())
    }

    fn send_head(&self, cursor: &mut Option<LogCursor>, is_forced: bool) -> Result<()> {
        let now = self.env.clock.monotonic();
        match cursor {
            Some(cursor) if is_forced || cursor.is_head_due(now) => {
                let repository = self.checked_repository()?;
                // Check that the newest base still exists. Otherwise the log would be useless for a restore until the
                // next base is due.
                let is_newest = |base: &BaseName| base.time_ms == cursor.base_ms;
                if cursor.base_ms != 0
                    && !catalog::bases(&repository, &cursor.chain)?
                        .iter()
                        .any(is_newest)
                {
                    (cursor.base_ms, self.status.lock().base_ms) = (0, 0);
                    self.observed.lock().notices.push(Notice::BaseMissing);
                }
                let is_shown = cursor.send_head(&repository, now)?;
                if !is_shown && !is_forced && cursor.oldest_unsent().is_none() {
                    // The bucket forbids replacing `head`. So make a write, whose log segment then shows how far the
                    // backups reach. Ignore a failure: a store that rejects writes has no new ones to lose.
                    let _ = records::set_version(&*self.store, records::ALIVE, cursor.next());
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Uploads the log as a follower, if it should.
    fn help(&self, term: u64, has_leader: bool) -> Result<()> {
        let db = self.store.db();
        let state = FollowerState {
            term,
            has_leader,
            version: db.snapshot().seqno(),
            asked_at: records::version(&db, records::WANTED)?.map(|(_, written)| written),
            now: self.env.clock.monotonic(),
        };
        if !self.handover.lock().should_help(state) {
            return Ok(());
        }
        if let Some((destination, chain)) = records::marker(&db)?
            && destination == self.settings.destination
            && let (summary, Relation::Continues) = resume::compare(
                &*self.checked_repository()?,
                &chain,
                (&self.changes, &db, &self.env),
            )?
        {
            // A follower needs only the position and the time, because the leader writes the chain's description.
            let info = ChainInfo {
                time_ms: summary.until_ms,
                ..self.describe(Identity::default(), summary.last_version)
            };
            let mut cursor = LogCursor::new(chain, info, 0);
            cursor.skip_info();
            self.ship(&mut cursor, true)?;
        }
        self.handover.lock().record_help(state);
        Ok(())
    }

    /// Uploads the log as the uploader. Leaves `cursor` empty while it waits for other nodes to upload changes that it
    /// lacks.
    fn lead(&self, cursor: &mut Option<LogCursor>, has_peers: bool, mut all: bool) -> Result<()> {
        if let ChangeLog::Wal(_) = self.changes
            && all
        {
            self.store.db().sync()?;
        }
        if let Some(offset_ms) = self.clock_offset_ms()
            && offset_ms.abs_diff(records::clock_offset_ms(&self.store.db())?) > MAX_OFFSET_ERROR_MS
        {
            // Ignore a failure: the record only corrects TTLs in a restore, and a store that rejects writes must still
            // upload its log.
            let _ = records::set_clock_offset(&*self.store, offset_ms);
        }
        // A second pass resumes or replaces a chain that the first one could not continue.
        for _ in 0..2 {
            if cursor.is_none() {
                *cursor = self.find_cursor(has_peers)?;
                // Upload at once: the changes that have accumulated may already be as old as `backup.lag` allows.
                all = true;
            }
            let Some(active) = cursor else {
                break;
            };
            for step in std::mem::take(&mut self.observed.lock().steps) {
                active.add_interval(step);
            }
            match self.ship(active, all) {
                Ok(Some(Collected::CaughtUp)) => break,
                Ok(Some(Collected::ClockSetBack)) => {
                    let identity = active.info.identity;
                    *cursor = None;
                    *cursor = Some(self.start_chain(identity, Some(Notice::ClockSetBack))?);
                }
                Ok(_) => *cursor = None,
                Err(error) => {
                    cursor.take_if(|_| matches!(error, Error::Engine(_)));
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    fn describe(&self, identity: Identity, version: SeqNo) -> ChainInfo {
        ChainInfo {
            identity,
            start_version: version,
            version,
            time_ms: self.env.clock.unix_ms(),
            kind: ChainKind::Continuous {
                lag_ms: millis(self.settings.lag),
            },
        }
    }

    /// Resumes the store's chain or starts a new one. Returns `None` while other nodes may upload the next changes.
    fn find_cursor(&self, has_peers: bool) -> Result<Option<LogCursor>> {
        let (repository, db, settings) =
            (self.checked_repository()?, self.store.db(), &self.settings);
        catalog::refuse_originals(&repository, &records::originals(&db)?)?;
        let (identity, home) = records::ensure_identity(&*self.store, &self.env, &settings.home)?;
        let is_copy = !settings.home.is(&home);
        // `shared_version` is the chain's last version if the store is proven to contain it.
        let (mut has_diverged, mut shared_version, mut notice) = (false, SeqNo::ZERO, None);
        // The end of the store's chain, if the store had not reached it.
        let mut unreached = None;
        if let Some((destination, chain)) = records::marker(&db)? {
            let (summary, relation) =
                resume::compare(&repository, &chain, (&self.changes, &db, &self.env))?;
            // A chain of an earlier release has no identity, and becomes this store's.
            let is_own = summary
                .info
                .is_none_or(|info| info.identity.id == identity.id);
            notice = (is_own && !summary.bases.is_empty()).then_some(Notice::Gap);
            if is_own
                && matches!(
                    relation,
                    Relation::Continues
                        | Relation::Lacks {
                            is_proven: true,
                            ..
                        }
                )
            {
                shared_version = summary.last_version;
            }
            match relation {
                Relation::Continues if is_own && !is_copy => {
                    if destination != settings.destination {
                        records::set_marker(&*self.store, &settings.destination, &chain)?;
                    }
                    let info = ChainInfo {
                        start_version: summary.start_version,
                        time_ms: summary.until_ms,
                        ..self.describe(identity, summary.last_version)
                    };
                    let base_ms = summary.bases.last().map_or(0, |base| base.time_ms);
                    self.status.lock().base_ms = base_ms;
                    let mut cursor = LogCursor::new(chain, info, base_ms);
                    cursor.sent_intervals = summary.intervals;
                    return Ok(Some(cursor));
                }
                Relation::Lacks { next, .. } if is_own && !is_copy && has_peers => {
                    let waited = self
                        .handover
                        .lock()
                        .record_gap(next, self.env.clock.monotonic());
                    if waited.is_none() {
                        records::set_version(&*self.store, records::WANTED, next)?;
                    }
                    if waited.is_none_or(|waited| waited < HANDOVER_PERIOD) {
                        return Ok(None);
                    }
                }
                Relation::Behind(last) if is_own => unreached = Some(last),
                Relation::Diverged => has_diverged = is_own,
                _ => {}
            }
        }
        let mut own = catalog::survey(&repository)?;
        own.retain(|chain| chain.store() == identity.id);
        // Other nodes may have uploaded writes that this one has not applied yet. So catch up after reading the
        // destination. Only a write that is still missing then shows that the store is an older copy.
        if !self.store.confirm_role() {
            return Ok(None);
        }
        let version = self.store.db().snapshot().seqno();
        if unreached.is_some_and(|last| last <= version) {
            return Ok(None);
        }
        let gaps = version_gap::recorded(&db)?;
        let lacks = |last: SeqNo| last > version || gaps.iter().any(|gap| gap.contains(last));
        has_diverged |= unreached.is_some()
            || (own.iter()).any(|chain| chain.has_log && lacks(chain.last_version));
        if !is_copy && !has_diverged {
            return self.start_chain(identity, notice).map(Some);
        }
        let new = records::renew_identity(
            &*self.store,
            &self.env,
            &settings.home,
            (identity.id, shared_version),
        )?;
        self.start_chain(new, Some(Notice::NewIdentity(identity.id, new.id)))
            .map(Some)
    }

    /// Starts a chain at the store's current version.
    fn start_chain(&self, identity: Identity, notice: Option<Notice>) -> Result<LogCursor> {
        let chain = names::chain(self.env.clock.unix_ms(), self.env.entropy.next_u64());
        let version = self.store.db().snapshot().seqno();
        let info = self.describe(identity, version);
        records::set_marker(&*self.store, &self.settings.destination, &chain)?;
        self.status.lock().base_ms = 0;
        self.observed.lock().notices.extend(notice);
        Ok(LogCursor::new(chain, info, 0))
    }

    /// Collects new records and uploads the segments that are due. Returns why it stopped, or `None` if another server
    /// has written to the chain or has replaced it.
    fn ship(&self, cursor: &mut LogCursor, all: bool) -> Result<Option<Collected>> {
        loop {
            let db = self.store.db();
            if records::marker(&db)?.is_some_and(|(_, chain)| chain != cursor.chain) {
                return Ok(None);
            }
            let collected = cursor.collect(&self.changes, &db, &self.env)?;
            cursor.observe_shard(&db)?;
            self.report(cursor);
            let is_due = |(_, since): (u64, Duration)| {
                let age = self.env.clock.monotonic().saturating_sub(since);
                all || collected != Collected::CaughtUp || age >= self.settings.lag * 2 / 5
            };
            if cursor.oldest_unsent().is_some_and(is_due) {
                let first = cursor.next();
                let Some(bytes) = cursor.send_segment(&*self.checked_repository()?, &db)? else {
                    return Ok(None);
                };
                self.status.lock().sent_bytes += bytes;
                self.release(first, cursor);
                if collected == Collected::CaughtUp {
                    self.report(cursor);
                }
            }
            if collected != Collected::Full {
                return Ok(Some(collected));
            }
        }
    }

    /// Updates the status and the retention of the WAL.
    fn report(&self, cursor: &LogCursor) {
        // Ignore a failure. It means that the changes are gone already, which the cursor notices itself.
        let _ = self
            .store
            .db()
            .keep_log(cursor.next(), self.settings.log_bytes);
        // Nothing can be restored from a chain without a base.
        if cursor.base_ms != 0 {
            let unsent_ms = cursor
                .oldest_unsent()
                .map_or(cursor.time_ms(), |(time_ms, _)| time_ms);
            self.status.lock().safe_ms =
                unsent_ms.saturating_sub(millis(time_index::SAMPLE_INTERVAL));
        }
    }

    /// After the upload of the segment that starts at `first`, frees the timestamps or spool files that were kept for
    /// earlier changes.
    fn release(&self, first: SeqNo, cursor: &LogCursor) {
        match &self.changes {
            ChangeLog::Wal(times) => times.forget_before(cursor.info.version),
            ChangeLog::Spool(spool) => {
                if spool.can_trim(first) && matches!(self.store.role(), BackupRole::Uploader { .. })
                {
                    // Ignore a failure: the next segment writes this record again, and until then the spools are only
                    // larger than necessary.
                    let _ = records::set_version(&*self.store, records::UPLOADED, first);
                }
            }
        }
    }

    /// Uploads a base if one is due or `now` is set. Returns whether it did.
    ///
    /// # Errors
    /// The destination or the store failed. The next call uploads only what is missing.
    pub fn send_base(&self, now: bool) -> Result<bool> {
        let BackupRole::Uploader { has_peers } = self.store.role() else {
            return Ok(false);
        };
        let now_ms = self.env.clock.unix_ms();
        let protection = self.status.lock().protection;
        let renewal_ms = protection.map_or(u64::MAX, Protection::renewal_interval_ms);
        let every_ms = millis(self.settings.every).min(renewal_ms);
        let name = match &*self.cursor.lock() {
            Some(cursor)
                if now
                    || cursor.base_ms == 0
                    || now_ms >= cursor.base_ms.saturating_add(every_ms) =>
            {
                BaseName {
                    chain: cursor.chain.clone(),
                    version: SeqNo::ZERO,
                    time_ms: cursor.time_ms(),
                    // Writes from now on go into the segment that starts here, or a later one.
                    log_from: cursor.next(),
                }
            }
            _ => return Ok(false),
        };
        let sent = self.try_send_base(name, has_peers);
        {
            let mut status = self.status.lock();
            status.sent_bytes += status.progress.take().unwrap_or_default().sent;
        }
        self.record_outcome(sent).map(|()| true)
    }

    fn try_send_base(&self, mut name: BaseName, has_peers: bool) -> Result<()> {
        let repository = self.checked_repository()?;
        let scratch = ScratchDir::create(&self.env.fs, &self.settings.copy_dir)?;
        let sent = self.send_checkpoint(
            &repository,
            &scratch.path().join("db"),
            &mut name,
            has_peers,
        );
        let removed = scratch.remove();
        sent?;
        if let Some(cursor) = self
            .cursor
            .lock()
            .as_mut()
            .filter(|cursor| cursor.chain == name.chain)
        {
            cursor.base_ms = name.time_ms;
            self.status.lock().base_ms = name.time_ms;
            self.report(cursor);
        }
        Ok(removed?)
    }

    /// Creates a checkpoint in `dir` and uploads it as a base. Fills in the version and the time of `name`.
    fn send_checkpoint(
        &self,
        repository: &Repository,
        dir: &Path,
        name: &mut BaseName,
        has_peers: bool,
    ) -> Result<()> {
        let db = self.store.db();
        name.version = db.checkpoint_version(dir)?;
        // No write in the base may be later than its time.
        name.time_ms = name.time_ms.max(self.env.clock.unix_ms());
        let format_version = db.format_level();
        drop(db);
        {
            // A chain must cover every point in time up to its newest base, so upload the log first.
            let cursor = &mut *self.cursor.lock();
            if !matches!(self.store.role(), BackupRole::Uploader { .. }) {
                return Err(Error::Cancelled);
            }
            self.lead(cursor, has_peers, true)?;
            match cursor {
                Some(cursor) if cursor.chain == name.chain && cursor.next() > name.version => {
                    cursor.send_descriptions(repository)?;
                }
                _ => return Err(Error::Cancelled),
            }
        }
        let files = LocalFiles {
            env: &self.env,
            dir,
        };
        let on_progress = |progress| self.status.lock().progress = Some(progress);
        let replacing = upload::upload_base(
            repository,
            &self.env,
            &files,
            (name, format_version),
            &self.limiter,
            &on_progress,
        )?;
        self.observed.lock().is_write_once = replacing == Replacing::Forbidden;
        Ok(())
    }

    /// Renews the locks of the objects that the newest base needs, unless that has been done for this base.
    ///
    /// # Errors
    /// The destination failed. The next call renews only what is left.
    pub fn protect(&self) -> Result<()> {
        let base_ms = self.status.lock().base_ms;
        if base_ms == 0 || base_ms == self.observed.lock().protected_base_ms {
            return Ok(());
        }
        let chain = self.chain().ok_or(Error::Cancelled)?;
        let repository = self.checked_repository()?;
        let newest = catalog::bases(&repository, &chain)?.pop();
        let newest = newest.ok_or(Error::Cancelled)?;
        let protection = protection::renew(&repository, &newest, &self.limiter)?;
        let mut observed = self.observed.lock();
        observed.protected_base_ms = base_ms;
        if observed.is_write_once && protection.is_none() {
            observed.notices.push(Notice::HiddenLocks);
        }
        self.status.lock().protection = protection;
        Ok(())
    }

    /// Applies the retention policy to this store's backups. Returns `None` if this server is not the uploader, or has
    /// not found its chain yet.
    ///
    /// # Errors
    /// As [`prune::prune`].
    pub fn prune(&self) -> Result<Option<Pruned>> {
        let Some(store) = self.identity().map(|identity| identity.id) else {
            return Ok(None);
        };
        if self.settings.keep.age.is_none() {
            // Everything is kept, so the destination need not permit deletes.
            return Ok(Some(Pruned::default()));
        }
        let pruned = self.checked_repository().and_then(|repository| {
            prune::prune(
                &repository,
                &self.env,
                &self.settings.keep,
                Scope::Automatic(store),
                false,
            )
        });
        self.record_outcome(pruned).map(Some)
    }
}
