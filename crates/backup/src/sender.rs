//! What a server does to be backed up: it sends its log all the time, and a base now and then.
//!
//! Two threads call [`Sender::send_log`] and [`Sender::send_base`], a third [`Sender::note_time`]. In a cluster all
//! nodes do, and the one that leads sends. [`duty`](crate::duty) says what happens when another one leads.
//!
//! **A chain goes on only if the store is its own.** Whoever begins a chain writes its name into the store, where
//! every node finds it and a restored store has none. To go on with it, the sender reads the last object of its log.
//! If the store's own log still has these batches, and they are the same, it goes on behind them. So it does if that
//! log begins right behind them and the entries are those that they wrote. Otherwise it begins a new chain, and a base
//! for it. That is so after a restore, after a cluster was recovered from one node, when the log was given up before
//! it was sent, when the clock was put back, and where a copy of the store has written to the same chain.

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
use crate::duty::{Duty, Handover};
use crate::error::{Error, Result};
use crate::log::{Builder, Segment, Spaces};
use crate::names::{self, BaseName};
use crate::pace::Pace;
use crate::prune::{self, Keep};
use crate::send::{self, Local, Progress};
use crate::times::{self, Times};
use crate::vault::Vault;

/// Bytes of batches that are sent before their time has come.
const LOG_BYTES: usize = 8 << 20;
/// How long a base waits for the note that says when it was made.
const NOTE_WAIT: Duration = Duration::from_millis(50);
const NOTE_WAITS: usize = 40;

/// The store that is backed up.
pub trait Store: Send + Sync {
    /// As it is now.
    fn db(&self) -> Db;
    /// What this server has to do by its role.
    fn duty(&self) -> Duty;
    /// The time by which entries expire, in Unix milliseconds.
    fn time_ms(&self) -> u64;
    /// What [`set_note`](Self::set_note) has written into it; a store that was restored has none.
    ///
    /// # Errors
    /// It cannot be read.
    fn note(&self) -> Result<Option<Vec<u8>>>;
    /// Writes a note into the store.
    ///
    /// # Errors
    /// It cannot be written.
    fn set_note(&self, note: &[u8]) -> Result<()>;
}

/// How it is done.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The place, as the user names it.
    pub place: String,
    /// How old a write may be that is not in the place yet.
    pub lag: Duration,
    /// Bytes of log that the store keeps while they cannot be sent, and those that it keeps for others. Until a sender
    /// is there to say what it needs, the store must be opened with the greater of both.
    pub log_bytes: (u64, u64),
    /// How often a base is made.
    pub every: Duration,
    /// The name of the scratch directory that holds a checkpoint while it is sent, on the file system of the data.
    pub copy_dir: PathBuf,
    /// Where the times of versions are noted, for a server whose log outlives it.
    pub times_file: Option<PathBuf>,
    /// What is kept.
    pub keep: Keep,
}

/// How it stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether this server sends.
    pub sends: bool,
    /// When the newest base was made, in Unix milliseconds; 0: there is none.
    pub base_ms: u64,
    /// Everything that was written before is in the place. In Unix milliseconds; 0: not known.
    pub safe_ms: u64,
    /// Bytes that were sent.
    pub sent_bytes: u64,
    /// Attempts that failed.
    pub failures: u64,
    /// How often it could not go on with the store's chain, and began another.
    pub broken_chains: u64,
    /// Why the last attempt failed, until one does not.
    pub error: Option<String>,
    /// The base that is being sent.
    pub progress: Option<Progress>,
}

/// The end of a chain, where this server writes.
struct Line {
    chain: String,
    /// The first write that its log has.
    begun: SeqNo,
    watch: Watch,
    builder: Builder,
    /// Since when there is something in `builder`, by the monotonic clock.
    since: Option<Duration>,
    /// What was gathered, until it is in the place.
    ready: Option<Ready>,
    /// The namespaces that the log was told last.
    listed: Spaces,
}

/// An object of the log.
struct Ready {
    first: SeqNo,
    last: SeqNo,
    body: Vec<u8>,
}

/// Opens the place; told whether to make one for backups of it.
type Open = dyn Fn(bool) -> Result<Vault> + Send + Sync;

/// See the module's page.
pub struct Sender {
    env: Env,
    store: Arc<dyn Store>,
    settings: Settings,
    /// The log is not held up by the limit on bases.
    pace: Pace,
    times: Times,
    /// The next chain is a new one.
    is_astray: AtomicBool,
    open: Box<Open>,
    vault: Mutex<Option<Arc<Vault>>>,
    line: Mutex<Option<Line>>,
    /// Taken with `line`.
    handover: Mutex<Handover>,
    status: Mutex<Status>,
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

impl Sender {
    /// Sends nothing yet. `open` opens the place, when it can be reached.
    pub fn new(
        env: Env,
        store: Arc<dyn Store>,
        settings: Settings,
        pace: Pace,
        open: Box<Open>,
    ) -> Self {
        let db = store.db();
        // Until the place can be asked from where on it is needed.
        let _ = db.keep_log(SeqNo::ZERO, settings.log_bytes);
        let newest = db.snapshot().seqno();
        let times = match &settings.times_file {
            Some(path) => {
                let up = u64::try_from(env.clock.since_boot().as_millis()).unwrap_or(u64::MAX);
                let boot_ms = env.clock.unix_ms().saturating_sub(up);
                Times::open(&*env.fs, path, newest, (boot_ms, env.clock.unix_ms()))
            }
            None => Times::default(),
        };
        Self {
            env,
            store,
            settings,
            pace,
            times,
            is_astray: AtomicBool::new(false),
            open,
            vault: Mutex::default(),
            line: Mutex::default(),
            handover: Mutex::default(),
            status: Mutex::default(),
        }
    }

    /// How it stands.
    pub fn status(&self) -> Status {
        Status {
            sends: matches!(self.store.duty(), Duty::Sends { .. }),
            ..self.status.lock().clone()
        }
    }

    /// Notes which version is the newest now. To be called every [`EVERY`](crate::times::EVERY).
    pub fn note_time(&self) {
        let version = self.store.db().snapshot().seqno();
        self.times.note(version, self.store.time_ms());
    }

    /// The chain that the store had begun in this place.
    fn own_chain(&self) -> Result<Option<String>> {
        let note = self.store.note()?;
        let note = note.and_then(|note| String::from_utf8(note).ok());
        Ok(note.and_then(|note| {
            let (place, chain) = note.rsplit_once('\n')?;
            (place == self.settings.place).then(|| chain.to_owned())
        }))
    }

    /// The chain that the store writes to now.
    pub fn chain(&self) -> Option<String> {
        self.line.lock().as_ref().map(|line| line.chain.clone())
    }

    /// The place, opened.
    ///
    /// # Errors
    /// It cannot be reached, is not for this store, or lacks the backups that this store has there.
    pub fn vault(&self) -> Result<Arc<Vault>> {
        let mut vault = self.vault.lock();
        if let Some(vault) = &*vault {
            return Ok(Arc::clone(vault));
        }
        let is_new = self.own_chain()?.is_none();
        let opened = (self.open)(is_new).map_err(|error| match error {
            Error::Usage(what) if !is_new => Error::Place(format!(
                "{what} If they were removed on purpose, name another place, or a folder in it"
            )),
            error => error,
        });
        let opened = Arc::new(opened?);
        *vault = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// The same, and it is still there.
    fn checked_vault(&self) -> Result<Arc<Vault>> {
        let vault = self.vault()?;
        if let Err(error) = vault.check() {
            *self.vault.lock() = None;
            return Err(error);
        }
        Ok(vault)
    }

    fn note<T>(&self, result: Result<T>) -> Result<T> {
        let mut status = self.status.lock();
        match &result {
            Ok(_) => status.error = None,
            Err(Error::Stopped) => {}
            Err(error) => {
                status.failures += 1;
                status.error = Some(error.to_string());
            }
        }
        result
    }

    /// Sends what the log has if it is time for it, or all that there is.
    ///
    /// # Errors
    /// The place, the store. Another call goes on where this one ended.
    pub fn send_log(&self, all: bool) -> Result<()> {
        let done = self.try_send_log(all);
        self.note(done)
    }

    fn try_send_log(&self, all: bool) -> Result<()> {
        let mut line = self.line.lock();
        let mut handover = self.handover.lock();
        let duty = handover.duty(self.store.duty());
        if duty == Duty::Rests {
            *line = None;
            return Ok(());
        }
        if self.times.went_back() {
            // What was sent has times of the future.
            self.is_astray.store(true, Ordering::Relaxed);
            *line = None;
        }
        if line.is_none() {
            let vault = self.checked_vault()?;
            *line = self.find_line(&vault, duty)?;
        }
        let Some(open) = &mut *line else {
            handover.lacks(self.env.clock.monotonic());
            return Ok(());
        };
        let sent = self.go_on(open, all || duty == Duty::Helps);
        match &sent {
            Ok(true) => handover.end(),
            // What is left of it is sent by another chain, or found again.
            Ok(false) | Err(Error::Engine(_)) => *line = None,
            Err(_) => {}
        }
        match sent {
            Err(Error::Engine(EngineError::Closed(_) | EngineError::WatchTooOld { .. })) => Ok(()),
            sent => sent.map(drop),
        }
    }

    /// Goes on with the store's chain, or begins one. `None`: this server lacks what comes next, and another one may
    /// send it.
    fn find_line(&self, vault: &Vault, duty: Duty) -> Result<Option<Line>> {
        let db = self.store.db();
        let own = match self.is_astray.load(Ordering::Relaxed) {
            false => self.own_chain()?,
            true => None,
        };
        // Nobody can go on with a chain that has no log.
        let mut has_log = false;
        if let Some(chain) = own {
            let bases = catalog::bases(vault, &chain)?;
            let newest = bases.last().map_or(SeqNo(0), |base| base.log_from);
            let mut last = catalog::log(vault, &chain, newest)?.pop();
            if last.is_none() {
                // Nothing was sent since the newest base.
                last = catalog::log(vault, &chain, SeqNo(0))?.pop();
            }
            has_log = last.is_some();
            let watch = match last.map(|last| follow(vault, &db, &last.name)).transpose() {
                // Nobody can go on behind it.
                Err(Error::Damaged(_)) => None,
                watch => watch?.flatten(),
            };
            if let Some(watch) = watch {
                self.status.lock().base_ms = bases.last().map_or(0, |base| base.time_ms);
                let first = catalog::log_start(vault, &chain)?;
                let begun = first.unwrap_or_else(|| watch.next_version());
                return Ok(Some(Line::new(chain, watch, begun)));
            }
        }
        if duty == Duty::Helps || duty == (Duty::Sends { is_new: true }) && has_log {
            return Ok(None);
        }
        let chain = names::chain(self.env.clock.unix_ms(), self.env.entropy.next_u64());
        // A node of a cluster can back up what its files had, and all that it knows since.
        let watch = db.watch(match duty {
            Duty::Sends { .. } if db.knows_another_log() => {
                WatchOptions::from(db.oldest_watchable()?)
            }
            _ => WatchOptions::default(),
        })?;
        let note = format!("{}\n{chain}", self.settings.place);
        self.store.set_note(note.as_bytes())?;
        self.is_astray.store(false, Ordering::Relaxed);
        let mut status = self.status.lock();
        status.base_ms = 0;
        status.broken_chains += u64::from(has_log);
        let begun = watch.next_version();
        Ok(Some(Line::new(chain, watch, begun)))
    }

    /// Returns whether the chain is still this store's.
    fn go_on(&self, line: &mut Line, all: bool) -> Result<bool> {
        let begun_ms = self.store.time_ms();
        loop {
            // Another node has begun a new one while this one did not reach the place.
            if line.ready.is_none() && self.own_chain()?.is_some_and(|own| own != line.chain) {
                return Ok(false);
            }
            let mut is_caught_up = false;
            while line.ready.is_none() && line.builder.bytes() < LOG_BYTES {
                match line.watch.step()? {
                    Step::Batch(batch) => {
                        let record = batch.record();
                        let noted = || self.times.of(record.last);
                        let time_ms = match record.time_ms {
                            0 => noted().unwrap_or_else(|| self.store.time_ms()),
                            time_ms => time_ms,
                        };
                        line.builder.push(record, time_ms);
                    }
                    Step::Passed => {}
                    Step::CaughtUp => {
                        is_caught_up = true;
                        break;
                    }
                }
            }
            let now = self.env.clock.monotonic();
            let next = line.next();
            self.note_safe(next, begun_ms);
            self.store.db().keep_log(next, self.settings.log_bytes)?;
            if line.ready.is_none() && line.builder.is_empty() {
                line.watch.rest();
                return Ok(true);
            }
            let since = *line.since.get_or_insert(now);
            let is_time = now.saturating_sub(since) >= self.settings.lag / 2;
            if is_caught_up && !is_time && !all {
                return Ok(true);
            }
            match self.send_segment(line)? {
                None => return Ok(false),
                // What comes behind it is gathered anew.
                Some(was_there) => is_caught_up &= !was_there,
            }
            if is_caught_up {
                self.note_safe(line.next(), begun_ms);
                return Ok(true);
            }
            self.pace.check()?;
        }
    }

    /// The first version that is not in the place says since when something is missing there.
    fn note_safe(&self, next: SeqNo, now_ms: u64) {
        let written_ms = self.times.of(next).unwrap_or(now_ms);
        let every_ms = times::EVERY.as_millis() as u64;
        let mut status = self.status.lock();
        // Nothing can be restored from a chain without a base.
        if status.base_ms != 0 {
            status.safe_ms = written_ms.saturating_sub(every_ms);
        }
    }

    /// Sends what was gathered. Returns whether the place had it already; `None`: the chain is not this store's any
    /// more.
    fn send_segment(&self, line: &mut Line) -> Result<Option<bool>> {
        let db = self.store.db();
        let ready = line.ready.take().unwrap_or_else(|| {
            let spaces = db.namespaces();
            let spaces = spaces
                .iter()
                .map(|space| (space.id(), space.name().to_owned()));
            let spaces: Spaces = spaces.collect();
            let is_same = spaces == line.listed;
            let listed = (!is_same).then(|| (self.store.time_ms(), &spaces));
            let builder = std::mem::take(&mut line.builder);
            let ready = Ready {
                first: builder.first().unwrap_or_default(),
                last: builder.last(),
                body: builder.finish(db.format_level(), listed),
            };
            line.listed = spaces;
            ready
        });
        let name = names::log(&line.chain, ready.first);
        let created = self
            .checked_vault()
            .and_then(|vault| Ok((vault.create(&name, &ready.body)?, vault)));
        let (created, vault) = match created {
            Err(error) => {
                line.ready = Some(ready);
                return Err(error);
            }
            Ok(created) => created,
        };
        line.since = None;
        if let Some(bytes) = created {
            self.status.lock().sent_bytes += bytes;
            self.times.forget_before(ready.last);
            return Ok(Some(false));
        }
        // This server wrote it and did not hear of it, or another one that led for a moment, or a copy of the store.
        match follow(&vault, &db, &name)? {
            Some(watch) => line.watch = watch,
            None => return Ok(None),
        }
        line.builder = Builder::default();
        // The other may have listed fewer.
        line.listed.clear();
        Ok(Some(true))
    }

    /// Sends a base if it is time for one, or at once. Returns whether it did.
    ///
    /// # Errors
    /// The place, the store. Another call sends only what is missing.
    pub fn send_base(&self, now: bool) -> Result<bool> {
        if !matches!(self.store.duty(), Duty::Sends { .. }) {
            return Ok(false);
        }
        // What is written from now on is in this object of the log, or in a later one.
        let base_ms = self.status.lock().base_ms;
        // The first base of a chain may be older than what was sent last.
        let end = |line: &Line| match base_ms {
            0 => (line.chain.clone(), line.begun),
            _ => (line.chain.clone(), line.next()),
        };
        let line = self.line.lock().as_ref().map(end);
        let Some((chain, log_from)) = line else {
            return Ok(false);
        };
        let every = u64::try_from(self.settings.every.as_millis()).unwrap_or(u64::MAX);
        let time_ms = self.store.time_ms();
        if !now && time_ms >= base_ms && time_ms < base_ms.saturating_add(every) {
            return Ok(false);
        }
        let sent = self.try_send_base(&chain, log_from);
        self.status.lock().progress = None;
        self.note(sent).map(|()| true)
    }

    fn try_send_base(&self, chain: &str, log_from: SeqNo) -> Result<()> {
        let vault = self.checked_vault()?;
        let disk = |error: firn_io::error::Error| Error::Engine(error.into());
        let scratch = ScratchDir::create(&self.env.fs, &self.settings.copy_dir).map_err(disk)?;
        let sent = self.send_checkpoint(&vault, &scratch.path().join("db"), chain, log_from);
        scratch.remove().map_err(disk)?;
        let time_ms = sent?;
        let is_current = |line: &Line| line.chain == chain;
        // Whoever has this lock may take that of the status, and not the other way round.
        let is_current = self.line.lock().as_ref().is_some_and(is_current);
        {
            let mut status = self.status.lock();
            status.sent_bytes += status.progress.unwrap_or_default().sent;
            if is_current {
                status.base_ms = time_ms;
            }
        }
        prune::prune(&vault, &self.settings.keep, self.env.clock.unix_ms(), false)?;
        Ok(())
    }

    /// Makes a checkpoint in `dir` and sends it as a base. Returns the time of the base, in Unix milliseconds.
    fn send_checkpoint(
        &self,
        vault: &Vault,
        dir: &Path,
        chain: &str,
        log_from: SeqNo,
    ) -> Result<u64> {
        let db = self.store.db();
        let (version, known_ms) = db.checkpoint_since(dir, log_from)?;
        let mut time_ms = known_ms.or_else(|| self.times.last_of(version));
        for _ in 0..NOTE_WAITS {
            if time_ms.is_some() {
                break;
            }
            self.pace.rest(NOTE_WAIT)?;
            time_ms = self.times.last_of(version);
        }
        let time_ms = time_ms.unwrap_or_else(|| self.store.time_ms());
        let files = Local {
            env: &self.env,
            dir,
        };
        let name = BaseName {
            chain: chain.to_owned(),
            version,
            time_ms,
            log_from,
        };
        let level = db.format_level();
        drop(db);
        let tell = |progress| self.status.lock().progress = Some(progress);
        // A chain stands for every moment up to its newest base, so the log goes first.
        let sent = self.try_send_log(true).and_then(|()| {
            let is_sent = |line: &Line| line.chain == chain && line.next() > version;
            if !self.line.lock().as_ref().is_some_and(is_sent) {
                return Err(Error::Stopped);
            }
            send::send(vault, &self.env, &files, (&name, level), &self.pace, &tell)
        });
        sent?;
        Ok(time_ms)
    }
}

impl Line {
    fn new(chain: String, watch: Watch, begun: SeqNo) -> Self {
        Self {
            chain,
            begun,
            watch,
            builder: Builder::default(),
            since: None,
            ready: None,
            listed: Spaces::new(),
        }
    }

    /// The first version that is not in the place.
    fn next(&self) -> SeqNo {
        let ready = self.ready.as_ref().map(|ready| ready.first);
        let next = ready.or_else(|| self.builder.first());
        next.unwrap_or_else(|| self.watch.next_version())
    }
}

/// What comes behind an object of the log, if the store's own log has the same batches; `None`: it does not, or has
/// them no more.
fn follow(vault: &Vault, db: &Db, name: &str) -> Result<Option<Watch>> {
    let bytes = vault.need(name)?;
    let segment = Segment::read_object(name, &bytes)?;
    let oldest = db.oldest_watchable()?;
    let next = SeqNo(segment.last.0 + 1);
    if oldest > next || db.snapshot().seqno() < segment.last {
        return Ok(None);
    }
    // The node of a cluster that was started again knows what it wrote, but not in which batches.
    if oldest == next && !segment.is_in(db)? {
        return Ok(None);
    }
    let from = segment.first.max(oldest);
    let mut watch = match db.watch(WatchOptions::from(from)) {
        // It is not durable yet, or belongs to another store.
        Err(EngineError::WatchTooOld { .. } | EngineError::InvalidArgument(_)) => return Ok(None),
        watch => watch?,
    };
    let mut is_synced = false;
    while watch.next_version() <= segment.last {
        match watch.step()? {
            Step::Batch(batch) if segment.has(batch.record()) == Some(true) => {}
            Step::Passed => {}
            // What a killed process had written is there, but may not be durable yet.
            Step::CaughtUp if !is_synced => {
                db.sync()?;
                is_synced = true;
            }
            Step::Batch(_) | Step::CaughtUp => return Ok(None),
        }
    }
    Ok(Some(watch))
}
