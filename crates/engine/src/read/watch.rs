//! Watches: stream every committed batch from a given version on, whole and in order, without gaps or duplicates.
//!
//! ```text
//!  commit ─► log segments ──► sync ─► Feed::advance ─► watches wake
//!               │  │
//!  far behind ──┘  └── near the end: the shared ring buffer (see [`crate::core::changefeed`])
//! ```
//!
//! 1. `Watch::open` finds the WAL segment that holds the start version, using the first sequence number of each
//!    segment. A watch without a start version begins at the end of the WAL.
//! 2. [`Watch::step`] takes the next record from the shared ring buffer, or from the segments until it catches up with
//!    the ring. Switching is safe because both hold the same records and the watch tracks the next sequence number that
//!    it needs.
//! 3. The filter is applied to the record's operations. A batch with no matching operation is skipped.
//! 4. At the end of the durable WAL, the watch waits for the next fsync.
//!
//! [`Watch`] documents the guarantees and errors. With an external (replicated) log, a watch returns the applied
//! batches, which are already durable in that log. [`crate::core::changefeed`] keeps the newest of them in memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_io::nowait;
use firn_io::wal::{self, Log, Lsn, Tail, TailError};

use crate::base::batch::{BatchReader, Operations, WriteBatch};
use crate::base::error::{Error, Result};
use crate::base::event::WatchStats;
use crate::base::key::{Kind, NamespaceId, SeqNo, prefix_end};
use crate::core::changefeed::{
    Committed, DropRecord, KeptChanges, RecordBuffer, RetentionHold, Ring, WakeFn,
};
use crate::core::{Core, RECORD_BATCH, RECORD_DROP, RECORD_SPAN};
use crate::state_machine::state::External;
use crate::table::file_reader::{check_may_wait, check_may_work};

/// Estimated time to filter one operation of a record, in nanoseconds.
const EVENT_NANOS: usize = 100;

/// Maximum size of the records in the ring buffer, in bytes.
const RING_BYTES: usize = 8 << 20;

/// What to watch. The default is everything, from now on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The first version to return. `None` starts with the next commit.
    pub from: Option<SeqNo>,
    /// Watch only this namespace.
    pub namespace: Option<String>,
    /// Lower bound of the watched keys (inclusive).
    pub start: Option<Vec<u8>>,
    /// Upper bound of the watched keys (exclusive).
    pub end: Option<Vec<u8>>,
}

impl WatchOptions {
    /// Watches every change from `version` on.
    pub fn from(version: SeqNo) -> Self {
        Self {
            from: Some(version),
            ..Self::default()
        }
    }

    /// Restricts the watch to one namespace.
    #[must_use]
    pub fn namespace(self, name: impl Into<String>) -> Self {
        Self {
            namespace: Some(name.into()),
            ..self
        }
    }

    /// Restricts the watch to keys with this prefix.
    #[must_use]
    pub fn prefix(self, prefix: &[u8]) -> Self {
        Self {
            start: Some(prefix.to_vec()),
            end: prefix_end(prefix),
            ..self
        }
    }
}

/// A change to a key, a key range or a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// A key was written.
    Put {
        /// The key.
        key: &'a [u8],
        /// The new value.
        value: &'a [u8],
        /// Expiry time in Unix milliseconds. No event is emitted when the key expires.
        expires_at_ms: Option<u64>,
    },
    /// A key was deleted.
    Delete {
        /// The key.
        key: &'a [u8],
    },
    /// A key range was deleted. The range is reported as written, not clipped to the watch's filter.
    DeleteRange {
        /// The first key of the range.
        start: &'a [u8],
        /// The end of the range (exclusive).
        end: &'a [u8],
    },
    /// The namespace was dropped with all its keys.
    DropNamespace,
}

/// One change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchEvent<'a> {
    /// The sequence number of the change, which is the key's new version.
    pub version: SeqNo,
    /// The name of the namespace.
    pub namespace: &'a str,
    /// The change itself.
    pub change: Change<'a>,
}

/// The result of [`Watch::step`].
#[derive(Clone, Debug)]
pub enum Step {
    /// A batch with at least one event that matches the filter.
    Batch(WatchBatch),
    /// A batch was skipped because none of its events matches the filter.
    Passed,
    /// The watch has read all durable batches.
    CaughtUp,
}

#[derive(Debug)]
struct Filter {
    namespace: Option<String>,
    start: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl Filter {
    fn matches(&self, event: &WatchEvent<'_>) -> bool {
        if self
            .namespace
            .as_deref()
            .is_some_and(|name| name != event.namespace)
        {
            return false;
        }
        let before_end = |key: &[u8]| self.end.as_deref().is_none_or(|end| key < end);
        match event.change {
            Change::Put { key, .. } | Change::Delete { key } => {
                key >= self.start.as_slice() && before_end(key)
            }
            Change::DeleteRange { start, end } => end > self.start.as_slice() && before_end(start),
            Change::DropNamespace => true,
        }
    }
}

/// The events of one atomic batch that match the filter.
#[derive(Clone, Debug)]
pub struct WatchBatch {
    record: Arc<Committed>,
    filter: Arc<Filter>,
    /// Operations before this sequence number precede the watch's start and are omitted.
    from: SeqNo,
}

impl WatchBatch {
    /// The version of the batch's last operation, whether or not that operation matches the filter. A watch that starts
    /// at the next version resumes without gaps or duplicates.
    pub fn version(&self) -> SeqNo {
        self.record.last
    }

    /// The whole batch as stored in the log, unfiltered.
    #[doc(hidden)]
    pub fn record(&self) -> &Committed {
        &self.record
    }

    /// Memory held by the batch, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.record.bytes()
    }

    /// The events, in order.
    pub fn events(&self) -> Events<'_> {
        Events {
            source: Source::of(&self.record),
            batch: self,
            is_typed: false,
        }
    }

    /// Extracts the operations that match the filter, as one new record per run of consecutive matching operations.
    /// Returns `None` if the record matches but cannot be split, for example because it is a namespace drop.
    fn matching_parts(&self) -> Option<Vec<Arc<Committed>>> {
        let record = &self.record;
        let versions = Vec::from_iter(self.events().map(|event| event.version));
        if versions.is_empty() {
            return Some(Vec::new());
        }
        if record.kind != RECORD_BATCH {
            return None;
        }
        let operations = BatchReader::new(&record.payload).ok()?.operations();
        let mut numbered = (record.first.0..).zip(operations);
        let mut parts = Vec::new();
        for run in versions.chunk_by(|a, b| a.0 + 1 == b.0) {
            let mut batch = WriteBatch::new();
            for version in run {
                let (_, operation) = numbered.find(|(number, _)| *number == version.0)?;
                batch.add_copy(&operation.ok()?).ok()?;
            }
            parts.push(Arc::new(Committed {
                first: run[0],
                last: run[run.len() - 1],
                payload: batch.seal(run[0]).into(),
                names: record.names.clone(),
                ..**record
            }));
        }
        Some(parts)
    }

    /// Resumes iteration at a cursor returned by [`Events::place`].
    pub fn events_at(&self, place: EventCursor) -> Events<'_> {
        let source = match place.0 {
            CursorState::Batch(next, left) => {
                Source::Batch(next, Operations::resume(&self.record.payload, left))
            }
            CursorState::Drop(id) => Source::Drop(id),
        };
        Events {
            source,
            batch: self,
            is_typed: false,
        }
    }
}

/// A cursor into the events of a batch, for callers that cannot hold an iterator while they wait.
#[derive(Clone, Copy, Debug)]
pub struct EventCursor(CursorState);

#[derive(Clone, Copy, Debug)]
enum CursorState {
    Batch(SeqNo, (usize, u32)),
    Drop(Option<NamespaceId>),
}

/// Iterates over the events of a batch.
#[derive(Clone, Debug)]
pub struct Events<'a> {
    source: Source<'a>,
    batch: &'a WatchBatch,
    is_typed: bool,
}

#[derive(Clone, Debug)]
enum Source<'a> {
    Batch(SeqNo, Operations<'a>),
    Drop(Option<NamespaceId>),
}

impl Events<'_> {
    /// Whether the value of the last event returned is typed; see [`Value::is_typed`](crate::Value::is_typed).
    #[doc(hidden)]
    pub fn is_typed(&self) -> bool {
        self.is_typed
    }

    /// Returns a cursor for the iterator's current position.
    pub fn place(&self) -> EventCursor {
        EventCursor(match &self.source {
            Source::Batch(next, operations) => CursorState::Batch(*next, operations.left()),
            Source::Drop(id) => CursorState::Drop(*id),
        })
    }
}

impl<'a> Source<'a> {
    fn of(record: &'a Committed) -> Self {
        if record.kind == RECORD_DROP {
            return Self::Drop(record.names.first().map(|(id, _)| *id));
        }
        if record.kind == RECORD_SPAN {
            return Self::Drop(None);
        }
        // The payload was validated when it was read from the log.
        match BatchReader::new(&record.payload) {
            Ok(batch) => Self::Batch(batch.base, batch.operations()),
            Err(_) => Self::Drop(None),
        }
    }

    fn next(&mut self, record: &'a Committed) -> Option<(WatchEvent<'a>, bool)> {
        match self {
            Self::Drop(id) => {
                let event = WatchEvent {
                    version: record.last,
                    namespace: record.name(id.take()?),
                    change: Change::DropNamespace,
                };
                Some((event, false))
            }
            Self::Batch(next, operations) => {
                let operation = operations.next()?.ok()?;
                let version = *next;
                next.0 += 1;
                let (key, value) = (operation.key, operation.value);
                let change = match operation.kind {
                    Kind::Delete => Change::Delete { key },
                    Kind::RangeDelete => Change::DeleteRange {
                        start: key,
                        end: value,
                    },
                    kind if kind.is_expiring() => {
                        let (expiry, value) = value.split_first_chunk::<8>()?;
                        Change::Put {
                            key,
                            value,
                            expires_at_ms: Some(u64::from_le_bytes(*expiry)),
                        }
                    }
                    _ => Change::Put {
                        key,
                        value,
                        expires_at_ms: None,
                    },
                };
                let event = WatchEvent {
                    version,
                    namespace: record.name(operation.namespace),
                    change,
                };
                Some((event, operation.kind.is_typed()))
            }
        }
    }
}

impl<'a> Iterator for Events<'a> {
    type Item = WatchEvent<'a>;

    fn next(&mut self) -> Option<WatchEvent<'a>> {
        let batch = self.batch;
        loop {
            let (event, is_typed) = self.source.next(&batch.record)?;
            self.is_typed = is_typed;
            if event.version >= batch.from && batch.filter.matches(&event) {
                return Some(event);
            }
        }
    }
}

/// An open changefeed. Use it as a blocking iterator, or call [`Watch::step`] and [`Watch::on_ready`] to avoid
/// blocking. A watch never slows writers, and does not retain the WAL beyond the configured size and age. After an
/// error, the next call retries from the same position.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let dir = dir.path().join("db");
/// use firn_engine::{Change, Db, Options, WatchOptions};
///
/// let db = Db::open(&dir, Options::default())?;
/// let mut watch = db.watch(WatchOptions::default().prefix(b"user/"))?;
/// db.put(b"other", b"1")?;
/// db.put(b"user/ada", b"2")?;
/// let batch = watch.next().unwrap()?;
/// let event = batch.events().next().unwrap();
/// assert!(matches!(event.change, Change::Put { key: b"user/ada", value: b"2", .. }));
/// # Ok::<(), firn_engine::Error>(())
/// ```
///
/// # Guarantees
///
/// * **Only durable writes are returned**, whatever durability the writer chose. Power loss cannot undo a batch that a
///   watch has returned, nor the version that it starts after (opening a watch syncs the WAL if needed). A durable
///   write reaches watches right after it is acknowledged; a buffered write follows within
///   [`Options::background_sync`](crate::base::options::Options::background_sync).
/// * **Returned batches are published**: a later read sees them.
/// * **Batches are whole and in order.** Each operation has its own version, and [`WatchBatch::version`] is that of the
///   last one. A range delete is one event. A put carries its expiry time.
/// * **Expiry emits no event**: the put already gave the expiry time.
/// * **Dropping a namespace emits one event**, in commit order. Creating a namespace emits none; its name appears with
///   its first event. A namespace filter matches by name.
///
/// # Errors
///
/// [`Error::WatchTooOld`] means that the part of the log that the watch needs is gone, because the consumer was too
/// slow or absent for too long, or because the log was repaired. Read the state at a snapshot and watch from there. I/O
/// errors and log corruption name the file. If the database is closed or its WAL has failed, the watch reports that
/// after the last durable batch. Nothing is skipped silently: sequence numbers have no gaps, and each record must
/// follow the previous one.
pub struct Watch {
    core: Arc<Core>,
    id: u64,
    filter: Arc<Filter>,
    /// Sequence number of the next operation.
    next: SeqNo,
    /// WAL position at or before the record that holds `next`.
    at: Lsn,
    /// Whether the first record at `at` is known to be the one that holds `next`. If not, earlier records may have to
    /// be skipped.
    exact: bool,
    /// Reads the WAL segments while the ring buffer does not have the next record.
    segment_reader: Option<Tail>,
    /// The feed's change counter (epoch) at the start of the last step. A different value means that there may be new
    /// batches.
    seen_epoch: u64,
    /// A shared copy of `next`, from which the lag statistic is computed.
    position: Arc<AtomicU64>,
    /// Whether statistics leave out this watch and its events.
    is_internal: bool,
    /// Whether the watch may skip batches that only copy keys. It then gets a *span* in their place: a record that
    /// covers their versions but has no events.
    skips_copies: bool,
    /// Matching records that were saved for this watch when the in-memory history of an external log evicted them. See
    /// `keep_changes`.
    kept: Option<Arc<KeptChanges>>,
    /// Records that were read from the external log and not yet returned. `None` if this watch may not read that log.
    read_ahead: Option<VecDeque<Committed>>,
}

/// The position of a watch in the log, for [`Watch::seek`].
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct WatchPosition {
    /// The next version to examine.
    pub next: SeqNo,
    at: Lsn,
    exact: bool,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch")
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.core.feed.leave(self.id);
    }
}

impl Watch {
    pub(crate) fn open(core: &Arc<Core>, options: WatchOptions) -> Result<Self> {
        core.check_open()?;
        if let Some(name) = &options.namespace
            && core.trees.load().by_name(name).is_none()
        {
            return Err(Error::NamespaceNotFound(name.clone()));
        }
        let filter = Filter {
            namespace: options.namespace,
            start: options.start.unwrap_or_default(),
            end: options.end,
        };
        if filter.end.as_ref().is_some_and(|end| *end <= filter.start) {
            return Err(Error::InvalidArgument(
                "the start of the range to watch must be before its end".into(),
            ));
        }
        let (next, at, segment_reader) = core.locate(options.from)?;
        if !segment_reader && at > core.feed.durable() && core.poisoned.lock().is_none() {
            // Sync the WAL up to the start position. Otherwise a crash could lose the versions before it and assign
            // them to new writes, and a client that resumes from here would miss those writes.
            core.sync_log(core.log()?, at)?;
        }
        let (id, position) = core.feed.enter(next);
        Ok(Self {
            core: Arc::clone(core),
            id,
            filter: Arc::new(filter),
            next,
            at,
            exact: !segment_reader,
            segment_reader: segment_reader.then(|| Tail::new(at)),
            seen_epoch: 0,
            position,
            is_internal: false,
            skips_copies: false,
            kept: None,
            read_ahead: None,
        })
    }

    /// See [`Db::watch_retained`](crate::Db::watch_retained).
    pub(crate) fn open_retained(core: &Arc<Core>, mut options: WatchOptions) -> Result<Self> {
        let Some(external) = &core.external else {
            return Self::open(core, options);
        };
        let from = options.from.take().map(|from| from.max(SeqNo(1)));
        let mut watch = Self::open(core, options)?;
        if let Some(from) = from {
            let oldest = watch.oldest_retained(external);
            if from < oldest {
                core.observer.counters.watch_too_old.add(1);
                return Err(Error::WatchTooOld {
                    wanted: from.0,
                    oldest: oldest.0,
                });
            }
        }
        watch.start_in_external_log(from)?;
        Ok(watch)
    }

    /// The oldest version that this watch finds in memory or in the external log.
    fn oldest_retained(&self, external: &External) -> SeqNo {
        let in_memory = self.oldest_in(&external.history.lock());
        let in_log = external.log.oldest_change();
        in_log.map_or(in_memory, |in_log| in_log.min(in_memory))
    }

    fn oldest_in(&self, history: &RecordBuffer) -> SeqNo {
        if self.skips_copies {
            history.first_without_copies()
        } else {
            history.first()
        }
    }

    /// Moves a new watch to `from`, and lets it read the external log. Fails if that version is in the future.
    fn start_in_external_log(&mut self, from: Option<SeqNo>) -> Result<()> {
        self.read_ahead = Some(VecDeque::new());
        let next = from.unwrap_or(self.next);
        // `locate` rejects a version in the future. Compare with the published sequence number first, because a log
        // entry's versions become visible to readers just before the history has them, and `locate` would reject those
        // too.
        if next.0 > self.core.snapshots.published().0 + 1 {
            self.core.locate(from)?;
        }
        self.seek(WatchPosition {
            next,
            ..self.tell()
        });
        Ok(())
    }

    /// See [`Db::watch_without_copies`](crate::Db::watch_without_copies).
    pub(crate) fn open_without_copies(core: &Arc<Core>, from: Option<SeqNo>) -> Result<Self> {
        let Some(external) = &core.external else {
            let options = WatchOptions {
                from,
                ..WatchOptions::default()
            };
            return Ok(Self::open(core, options)?.internal());
        };
        let mut watch = Self::open(core, WatchOptions::default())?.internal();
        watch.skips_copies = true;
        let from = match from {
            Some(SeqNo::ZERO) => Some(watch.oldest_retained(external)),
            from => from,
        };
        watch.start_in_external_log(from)?;
        Ok(watch)
    }

    /// Starts saving the changes that match this watch's filter when the in-memory history of an external log evicts
    /// them. The saved changes have the same size limit as that history, and can outlive the watch and the database.
    /// Returns `None` if the log is not external.
    #[doc(hidden)]
    pub fn keep_changes(&self) -> Option<Arc<KeptChanges>> {
        let filter = Arc::clone(&self.filter);
        let extract = move |record: &Arc<Committed>| {
            let batch = WatchBatch {
                record: Arc::clone(record),
                filter: Arc::clone(&filter),
                from: SeqNo::ZERO,
            };
            // If the matching operations cannot be extracted, keep the whole record.
            batch.matching_parts().unwrap_or_else(|| vec![batch.record])
        };
        let mut history = self.core.external.as_ref()?.history.lock();
        let limit_bytes = self.core.history_limit();
        let kept = Arc::new(KeptChanges::new(
            history.first(),
            limit_bytes,
            Box::new(extract),
        ));
        history.add_keeper(&kept);
        Some(kept)
    }

    /// Moves the watch to `version`, and lets it read from `kept` the changes that the history has evicted. `kept` must
    /// come from a watch with the same filter. Its changes before `version` are discarded.
    #[doc(hidden)]
    pub fn resume_with(&mut self, kept: &Arc<KeptChanges>, version: SeqNo) {
        kept.forget_before(version);
        self.kept = Some(Arc::clone(kept));
        self.seek(WatchPosition {
            next: version,
            ..self.tell()
        });
    }

    /// The next version to examine. All earlier versions were returned or filtered out, so a new watch from this
    /// version resumes where this one is.
    pub fn next_version(&self) -> SeqNo {
        self.next
    }

    /// The current position.
    #[doc(hidden)]
    pub fn tell(&self) -> WatchPosition {
        WatchPosition {
            next: self.next,
            at: self.at,
            exact: self.exact,
        }
    }

    /// Moves to a position that a watch on the same database has reached, without reading the records in between.
    #[doc(hidden)]
    pub fn seek(&mut self, to: WatchPosition) {
        if to.next != self.next {
            (self.next, self.at, self.exact) = (to.next, to.at, to.exact);
            self.segment_reader = None;
            self.position.store(self.next.0, Ordering::Relaxed);
        }
    }

    /// Excludes this watch from the lag statistic, or includes it again. A watch is idle while another watch reads the
    /// log on its behalf.
    #[doc(hidden)]
    pub fn set_idle(&self, is_idle: bool) {
        let next = if is_idle { u64::MAX } else { self.next.0 };
        self.position.store(next, Ordering::Relaxed);
    }

    /// Leaves this watch out of the counts of watches and delivered events, because no client receives its events.
    #[doc(hidden)]
    #[must_use]
    pub fn internal(mut self) -> Self {
        self.is_internal = true;
        self.core.feed.mark_internal(self.id);
        self
    }

    /// Opens an [internal](Self::internal) watch of the same database, without a filter, at this watch's position.
    #[doc(hidden)]
    #[must_use]
    pub fn fork_unfiltered(&self) -> Self {
        let (id, position) = self.core.feed.enter(self.next);
        let filter = Filter {
            namespace: None,
            start: Vec::new(),
            end: None,
        };
        let watch = Self {
            core: Arc::clone(&self.core),
            id,
            filter: Arc::new(filter),
            next: self.next,
            at: self.at,
            exact: self.exact,
            segment_reader: None,
            seen_epoch: 0,
            position,
            is_internal: false,
            skips_copies: false,
            kept: None,
            read_ahead: None,
        };
        watch.internal()
    }

    /// Identifies the open database. No other database has the same number while this watch exists.
    #[doc(hidden)]
    pub fn database_id(&self) -> usize {
        Arc::as_ptr(&self.core).addr()
    }

    /// Returns the next batch without waiting for new commits. May read from disk.
    ///
    /// Errors: see [`Watch`](Watch#errors).
    pub fn step(&mut self) -> Result<Step> {
        let Some(batch) = self.step_record()? else {
            return Ok(Step::CaughtUp);
        };
        let events = batch.events().count();
        if events == 0 {
            return Ok(Step::Passed);
        }
        if !self.is_internal {
            let counters = &self.core.observer.counters;
            counters.watch_batches.add(1);
            counters.watch_events.add(events as u64);
        }
        Ok(Step::Batch(batch))
    }

    /// Like [`Watch::step`], but also returns records that have no matching events, such as a record that only skips
    /// unused versions. `None` means that the watch has caught up.
    #[doc(hidden)]
    pub fn step_record(&mut self) -> Result<Option<WatchBatch>> {
        self.seen_epoch = self.core.feed.epoch();
        let fetched = self.fetch();
        let counters = &self.core.observer.counters;
        let record = match fetched {
            Ok(Some(record)) => record,
            Ok(None) => {
                return match &*self.core.poisoned.lock() {
                    Some(text) => Err(Error::Poisoned(text.clone())),
                    None => Ok(None),
                };
            }
            Err(error) => {
                // The reader may be past the record that has failed. The next call starts again at `at`.
                if !matches!(error, Error::WouldWait) {
                    self.segment_reader = None;
                }
                self.core.note_error(&error);
                if matches!(error, Error::WatchTooOld { .. }) && !self.is_internal {
                    counters.watch_too_old.add(1);
                }
                return Err(error);
            }
        };
        check_may_work((record.last.0 + 1 - record.first.0) as usize * EVENT_NANOS)?;
        let from = std::mem::replace(&mut self.next, SeqNo(record.last.0 + 1));
        (self.at, self.exact) = (record.end, true);
        self.position.store(self.next.0, Ordering::Relaxed);
        Ok(Some(WatchBatch {
            record,
            filter: Arc::clone(&self.filter),
            from,
        }))
    }

    /// Blocks for at most `time` until there may be new batches since the last step. Returns `false` on timeout.
    pub fn wait(&self, time: Option<Duration>) -> bool {
        let (feed, env) = (&self.core.feed, &self.core.env);
        if !env.exec.is_stepped() {
            return feed.wait(self.seen_epoch, time);
        }
        let begin = env.clock.monotonic();
        while feed.epoch() == self.seen_epoch {
            if time.is_some_and(|time| env.clock.monotonic().saturating_sub(begin) >= time) {
                return false;
            }
            if !env.exec.run_one() {
                env.clock.sleep(Duration::from_millis(1));
            }
        }
        true
    }

    /// Calls `wake` once there may be new batches since the last step: immediately on this thread if that is already
    /// so, otherwise on the thread that syncs the WAL or applies an entry. `wake` must not block. It replaces any
    /// earlier callback and is dropped with the watch.
    pub fn on_ready(&self, wake: WakeFn) {
        self.core.feed.on_wake(self.id, self.seen_epoch, wake);
    }

    /// Frees the read buffer. Call this when the watch will be idle for a while.
    pub fn rest(&mut self) {
        if let Some(tail) = &mut self.segment_reader {
            tail.rest();
        }
        if let Some(records) = &mut self.read_ahead {
            *records = VecDeque::new();
        }
    }

    /// Reads the record that holds the next operation from the external log. Called when that operation is older than
    /// `in_memory`, the first version of the in-memory history.
    fn fetch_from_external_log(&mut self, in_memory: SeqNo) -> Result<Arc<Committed>> {
        let next = self.next;
        let too_old = |oldest: SeqNo| Error::WatchTooOld {
            wanted: next.0,
            oldest: oldest.0,
        };
        let (Some(external), Some(records)) = (&self.core.external, &mut self.read_ahead) else {
            return Err(too_old(in_memory));
        };
        let has_next = |record: &Committed| (record.first..=record.last).contains(&next);
        if !records.front().is_some_and(has_next) {
            *records = external.log.read_changes(next, self.skips_copies)?.into();
        }
        let Some(record) = records.pop_front().filter(has_next) else {
            let in_log = external.log.oldest_change();
            let in_log = in_log.filter(|oldest| next < *oldest && *oldest < in_memory);
            return Err(too_old(in_log.unwrap_or(in_memory)));
        };
        let feed = &self.core.feed;
        Ok(feed
            .large(record.first)
            .unwrap_or_else(|| feed.share(record)))
    }

    /// The record that holds the next operation, if it is durable.
    fn fetch(&mut self) -> Result<Option<Arc<Committed>>> {
        let core = &*self.core;
        core.check_open()?;
        if let Some(external) = &core.external {
            let history = external.history.lock();
            let in_memory = self.oldest_in(&history);
            if self.next >= in_memory {
                return Ok(history.get(self.next));
            }
            drop(history);
            if let Some(kept) = self.kept.as_ref().and_then(|kept| kept.get(self.next)) {
                return Ok(Some(kept));
            }
            check_may_wait()?;
            return self.fetch_from_external_log(in_memory).map(Some);
        }
        let log = core.log()?;
        let durable = core.feed.durable();
        if self.segment_reader.is_some() && core.feed.ring_may_have(self.next) {
            self.segment_reader = None;
        }
        loop {
            let Some(tail) = &mut self.segment_reader else {
                match core.ring_record(log, self.at, self.next, self.exact, durable)? {
                    FromRing::Record(record) => return Ok(Some(record)),
                    FromRing::End => return Ok(None),
                    FromRing::Behind => self.segment_reader = Some(Tail::new(self.at)),
                }
                continue;
            };
            check_may_wait()?;
            let record = match tail.next(log, durable) {
                Ok(Some(record)) => record,
                Ok(None) => {
                    // Caught up: the next record starts here, so switch to the ring buffer.
                    if self.exact {
                        self.at = tail.at();
                        self.segment_reader = None;
                    }
                    return Ok(None);
                }
                Err(error) => return Err(core.watch_error(error, self.next)),
            };
            let header = Header::of(log, &record)?;
            if header.last < self.next {
                if header.last.0 + 1 == self.next.0 {
                    (self.at, self.exact) = (record.end, true);
                }
                continue;
            }
            if header.first > self.next {
                return Err(Error::WatchTooOld {
                    wanted: self.next.0,
                    oldest: header.first.0,
                });
            }
            let shared = core.feed.large(header.first);
            return match shared {
                Some(shared) => Ok(Some(shared)),
                None => {
                    let committed = core.committed(log, &record, header)?;
                    Ok(Some(core.feed.share(committed)))
                }
            };
        }
    }
}

impl Iterator for Watch {
    type Item = Result<WatchBatch>;

    /// Blocks until the next batch is available. Never returns `None`.
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.step() {
                Ok(Step::Batch(batch)) => return Some(Ok(batch)),
                Ok(Step::Passed) => {}
                Ok(Step::CaughtUp) => {
                    self.wait(None);
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

/// The first and last sequence number of a record.
#[derive(Clone, Copy)]
struct Header {
    first: SeqNo,
    last: SeqNo,
}

impl Header {
    fn of(log: &Log, record: &wal::Record<'_>) -> Result<Self> {
        let damaged = |detail: &str| {
            let detail = format!("log record at {}: {detail}", record.start);
            Error::corruption(log.path(), u64::from(record.start.offset()), detail)
        };
        match record.kind {
            RECORD_BATCH => {
                let batch = BatchReader::new(record.payload).map_err(damaged)?;
                let count = u64::from(batch.count).max(1);
                Ok(Self {
                    first: batch.base,
                    last: SeqNo(batch.base.0 + count - 1),
                })
            }
            RECORD_DROP => {
                let seqno = DropRecord::decode(record.payload).map_err(damaged)?.seqno;
                Ok(Self {
                    first: seqno,
                    last: seqno,
                })
            }
            kind => Err(Error::UnsupportedFormat(format!(
                "log record of kind {kind}"
            ))),
        }
    }
}

enum FromRing {
    Record(Arc<Committed>),
    /// No further record is durable.
    End,
    /// The record is no longer in the ring buffer.
    Behind,
}

impl Core {
    fn ring_limit(&self) -> usize {
        RING_BYTES.min(self.settings.given.memory_bytes / 64)
    }

    /// Bytes of batches kept in memory for watches when the log is external.
    pub(crate) fn history_limit(&self) -> usize {
        let given = &self.settings.given;
        let configured = usize::try_from(self.feed_limit().bytes).unwrap_or(usize::MAX);
        configured
            .min(given.memory_bytes / 16)
            .max(self.ring_limit())
    }

    /// Returns a watch's first version, the WAL position to read from, and whether that position is before the end of
    /// the WAL.
    fn locate(&self, from: Option<SeqNo>) -> Result<(SeqNo, Lsn, bool)> {
        // Everything in the history is already published.
        let history_bounds = self.external.as_ref().map(|external| {
            let history = external.history.lock();
            (history.first(), history.next)
        });
        let (next, end) = match history_bounds {
            Some((_, next)) => (next, Lsn::ZERO),
            None => {
                let commit = self.commit_lock();
                (SeqNo(commit.last_seqno.0 + 1), self.log()?.appended())
            }
        };
        let from = from.map_or(next, |from| from.max(SeqNo(1)));
        if from > next {
            return Err(Error::InvalidArgument(format!(
                "version {from} is beyond the next version, {next}: it belongs to another \
                 database or was lost before it became durable; read the current state, then \
                 watch from {next}"
            )));
        }
        if from == next {
            return Ok((next, end, false));
        }
        let mut oldest = next;
        if let Some((first, _)) = history_bounds {
            oldest = first;
            if oldest <= from {
                return Ok((from, end, false));
            }
        } else {
            let log = self.log()?;
            for &(segment, _) in log.segments().iter().rev() {
                let Some(first) = self.first_of_segment(log, segment, end)? else {
                    continue;
                };
                if first <= from {
                    return Ok((from, Lsn::new(segment, 0), true));
                }
                oldest = first;
            }
        }
        self.observer.counters.watch_too_old.add(1);
        Err(Error::WatchTooOld {
            wanted: from.0,
            oldest: oldest.0,
        })
    }

    /// Retains up to `max` bytes of the WAL from version `from` on, until the next call or until the disk is full.
    /// Meanwhile the WAL retained for other watches is limited to `others` bytes instead of the configured size.
    pub fn keep_log(&self, from: SeqNo, (max, others): (u64, u64)) -> Result<()> {
        if self.external.is_none() {
            let from = match from {
                SeqNo::ZERO => 0,
                from => self.locate(Some(from))?.1.segment(),
            };
            self.feed.hold(Some(RetentionHold { from, max, others }));
        }
        Ok(())
    }

    /// The oldest version that a watch can begin at.
    pub fn oldest_watchable(&self) -> Result<SeqNo> {
        self.check_open()?;
        if let Some(external) = &self.external {
            return Ok(external.history.lock().first());
        }
        let log = self.log()?;
        let (next, end) = {
            let commit = self.commit_lock();
            (SeqNo(commit.last_seqno.0 + 1), log.appended())
        };
        for (segment, _) in log.segments() {
            if let Some(first) = self.first_of_segment(log, segment, end)? {
                return Ok(first);
            }
        }
        Ok(next)
    }

    /// The sequence number of a segment's first operation; `None` if the segment is empty or was removed. May sync the
    /// WAL.
    fn first_of_segment(&self, log: &Log, segment: u32, end: Lsn) -> Result<Option<SeqNo>> {
        if let Some(first) = self.feed.first_of(segment) {
            return Ok(Some(first));
        }
        let limit = end.min(Lsn::new(segment, u32::MAX));
        let is_durable = log.synced() >= limit;
        match self.read_first_of_segment(log, segment, limit) {
            // A record that awaits its sync may still be in the log's buffer, and not in the file.
            Err(Error::Corruption { .. }) if !is_durable => {
                check_may_wait()?;
                self.sync_log(log, end)?;
                self.read_first_of_segment(log, segment, limit)
            }
            read => read,
        }
    }

    fn read_first_of_segment(&self, log: &Log, segment: u32, limit: Lsn) -> Result<Option<SeqNo>> {
        let mut tail = Tail::new(Lsn::new(segment, 0));
        match tail.next(log, limit) {
            Ok(Some(record)) if record.start.segment() == segment => {
                let first = Header::of(log, &record)?.first;
                self.feed.note_first(segment, first);
                Ok(Some(first))
            }
            Ok(_) | Err(TailError::Gone) => Ok(None),
            Err(TailError::Failed(error)) => Err(error.into()),
        }
    }

    fn watch_error(&self, error: TailError, wanted: SeqNo) -> Error {
        match error {
            TailError::Failed(error) => error.into(),
            TailError::Gone => match self.oldest_watchable() {
                Ok(oldest) => Error::WatchTooOld {
                    wanted: wanted.0,
                    oldest: oldest.0,
                },
                Err(error) => error,
            },
        }
    }

    /// Returns the record that holds `seqno` from the ring buffer. If the ring ends just before that record, reads it
    /// from the WAL and adds it. `exact` means that the record is the first one at WAL position `at`, so an outdated
    /// ring can be restarted there.
    fn ring_record(
        &self,
        log: &Log,
        at: Lsn,
        seqno: SeqNo,
        exact: bool,
        durable: Lsn,
    ) -> Result<FromRing> {
        // A thread that must not wait only tries the lock, because the lock's holder may be waiting for the disk.
        if nowait::is_active()
            && let Some(Some(ring)) = self.feed.ring.try_lock().as_deref()
            && seqno >= ring.newest.first()
            && let Some(record) = ring.newest.get(seqno)
        {
            return Ok(FromRing::Record(record));
        }
        check_may_wait()?;
        let mut slot = self.feed.ring.lock();
        if !exact && slot.as_ref().is_none_or(|ring| ring.newest.next < seqno) {
            return Ok(FromRing::Behind);
        }
        if slot.as_ref().is_some_and(|ring| ring.newest.next < seqno) {
            // The ring ends before `seqno`, possibly long before: restart it here. Slower watches fall back to the
            // segments.
            *slot = None;
        }
        let ring = slot.get_or_insert_with(|| Ring::new(at, seqno));
        let outcome = self.read_ring(log, ring, seqno, durable);
        if outcome.is_err() {
            *slot = None;
        }
        self.feed.note_ring(slot.as_ref());
        outcome
    }

    fn read_ring(
        &self,
        log: &Log,
        ring: &mut Ring,
        seqno: SeqNo,
        durable: Lsn,
    ) -> Result<FromRing> {
        if seqno < ring.newest.first() {
            return Ok(FromRing::Behind);
        }
        if let Some(record) = ring.newest.get(seqno) {
            return Ok(FromRing::Record(record));
        }
        let next = ring.newest.next;
        let record = match ring.tail.next(log, durable) {
            Ok(Some(record)) => record,
            Ok(None) => return Ok(FromRing::End),
            Err(error) => return Err(self.watch_error(error, next)),
        };
        let header = Header::of(log, &record)?;
        if header.first != next {
            return Err(Error::WatchTooOld {
                wanted: next.0,
                oldest: header.first.0,
            });
        }
        let record = match self.feed.large(header.first) {
            Some(shared) => shared,
            None => self.feed.share(self.committed(log, &record, header)?),
        };
        let limit = self.ring_limit();
        ring.newest.push(Arc::clone(&record), limit, 0);
        Ok(FromRing::Record(record))
    }

    /// Copies a record out of the log and finds the names of its namespaces.
    fn committed(&self, log: &Log, record: &wal::Record<'_>, header: Header) -> Result<Committed> {
        self.observer.counters.watch_records.add(1);
        let mut names: Vec<(NamespaceId, Arc<str>)> = Vec::new();
        if record.kind == RECORD_DROP {
            // Checked by `Header::of`.
            if let Ok(drop) = DropRecord::decode(record.payload) {
                names.push((drop.namespace, drop.name.into()));
            }
        } else if let Ok(batch) = BatchReader::new(record.payload) {
            for operation in batch.operations() {
                let id = match operation {
                    Ok(operation) => operation.namespace,
                    Err(detail) => {
                        let offset = u64::from(record.start.offset());
                        let detail = format!("log record at {}: {detail}", record.start);
                        return Err(Error::corruption(log.path(), offset, detail));
                    }
                };
                if names.last().is_some_and(|(last, _)| *last == id)
                    || names.iter().any(|(listed, _)| *listed == id)
                {
                    continue;
                }
                names.push((id, self.name_of(log, id, record.end)?));
            }
        }
        Ok(Committed {
            first: header.first,
            last: header.last,
            end: record.end,
            kind: record.kind,
            payload: record.payload.into(),
            names,
            time_ms: 0,
        })
    }

    /// Returns the name of namespace `id`. `after` is the end of the WAL record that writes to this namespace.
    fn name_of(&self, log: &Log, id: NamespaceId, after: Lsn) -> Result<Arc<str>> {
        if let Some(tree) = self.trees.load().get(id) {
            return Ok(Arc::clone(&tree.name));
        }
        if let Some(name) = self.feed.dropped_name(id) {
            return Ok(name);
        }
        // The namespace is unknown, because it was dropped before the WAL position at which recovery began. Search
        // forward in the WAL for its drop record, which has the name.
        let mut tail = Tail::new(after);
        let mut found = None;
        while found.is_none() {
            let record = match tail.next(log, self.feed.durable()) {
                Ok(Some(record)) => record,
                Ok(None) | Err(TailError::Gone) => break,
                Err(TailError::Failed(error)) => return Err(error.into()),
            };
            if record.kind == RECORD_DROP
                && let Ok(drop) = DropRecord::decode(record.payload)
            {
                let name: Arc<str> = drop.name.into();
                let segment = record.start.segment();
                self.feed
                    .note_dropped(drop.namespace, Arc::clone(&name), segment);
                found = (drop.namespace == id).then_some(name);
            }
        }
        let name = found.unwrap_or_else(|| format!("#{}", id.0).into());
        self.feed
            .note_dropped(id, Arc::clone(&name), tail.at().segment());
        Ok(name)
    }
}

/// Collects watch statistics.
pub(crate) fn stats(core: &Core) -> WatchStats {
    let (watches, lowest) = core.feed.watches();
    let newest = core.snapshots.published().0;
    let mut kept_bytes = 0;
    if let (Ok(log), Some(start)) = (core.log(), core.versions.log_start()) {
        let segments = log.sample_segments();
        let kept = segments
            .iter()
            .filter(|segment| segment.0 < start.segment());
        kept_bytes = kept.map(|segment| segment.1).sum();
    }
    WatchStats {
        watches,
        lag: lowest.map_or(0, |next| (newest + 1).saturating_sub(next.0)),
        kept_bytes,
        memory_bytes: match &core.external {
            Some(external) => external.history.lock().memory_bytes() as u64,
            None => core.feed.ring_bytes(),
        },
    }
}
