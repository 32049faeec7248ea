//! The commit path: puts concurrent writes in one order, makes them durable, and makes them visible.
//!
//! # The problem
//!
//! A batch must become visible atomically, in the order of the WAL, and a `sync` batch only once a power loss cannot
//! undo it. An fsync takes far longer than the rest of a write, so writers must share it and hold no lock during it.
//!
//! # The technique
//!
//! *MVCC*: each operation gets a sequence number, and readers ignore all entries above the *published* number. So a
//! batch can be in the memtables before it is visible. *Group commit*: the first waiting `sync` writer becomes the
//! leader, and performs steps 2 and 3 for all that arrived during the previous group (`durable`, `core::group`). A
//! batch that is submitted for a `Ticket` joins no group: it is appended on its own, and shares only the fsync. Compare
//! `commitPipeline` in Pebble's `commit.go`, which inserts into the memtable concurrently. Here the inserts run under
//! the commit lock: an insert is faster than a handoff between threads, and the WAL and the memtables keep one order.
//!
//! 1. *Backpressure.* The pacer delays the writer while background work is behind, or rejects the write if the delay
//!    would exceed the write's limit (`write_stall`).
//! 2. *Order.* Without the lock, the writer reads the keys of its conditions (`conditions`) and, unless it joins a
//!    group, finds its insert positions (`plan`). Under the commit lock, it checks that no other thread's transaction
//!    has reserved all keys (`admission`), and checks its conditions and read set (`validate`). Then it assigns
//!    sequence numbers, appends one WAL record and inserts the operations (`insert`). A small `sync` batch is
//!    copied into a buffer that step 3 writes. Any other is copied into a mapped segment, or takes one system call.
//! 3. *Sync.* Outside the lock, a `sync` writer syncs the WAL for all earlier writers, or waits for the thread that
//!    does.
//! 4. *Publish.* The published number advances in sequence order, up to the first `sync` batch that is not durable yet.
//!    A *buffered* batch needs no fsync of its own, but waits behind an earlier `sync` batch (`core::publish`).
//! 5. *Acknowledge.* The write returns once it is published.
//!
//! Background jobs map memory for the WAL and the memtables ahead of time. A writer wakes them only after it has
//! released the lock, because the woken thread may take its CPU.
//!
//! A write whose delay limit is zero, or whose thread holds a [`NoWait`](firn_io::nowait::NoWait) guard, does not wait
//! in steps 1 and 2: not for the pacer, a flush, a WAL segment, or a holder of the commit lock that waits for the disk.
//! Where it would have to wait, it fails with [`Error::Overloaded`], and nothing is written. The exception is a `sync`
//! write that joins a group: it still waits for that group, the lock and a WAL segment. Under the guard, such a write
//! fails at once with [`Error::WouldWait`], and so does a condition that needs a disk read or a sync.
//!
//! Under the guard, a submitted `sync` batch of any size goes into the WAL's buffer, so a frozen file system does not
//! block the thread. A buffered batch must be in the kernel when it is published, so its append can block.
//!
//! # Example
//!
//! ```text
//! event                                                 unpublished  published  acknowledged
//! A (buffered, 1 put) gets number 100                   -            100        A
//! B (sync, 2 puts) gets 101-102, and starts an fsync    B            100
//! C (buffered, 1 put) gets 103, and waits behind B      B C          100
//! D and E (sync, 1 put each) wait for the next group    B C          100
//! B's fsync ends                                        -            103        B, C
//! D leads: one WAL append for 104 and 105, one fsync    D E          103
//! D's fsync ends                                        -            105        D, E
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! * Sequence numbers, WAL records and memtable inserts have the same order. The published number only grows, and never
//!   lies inside a batch.
//! * No reader sees a `sync` batch before it is durable. A buffered batch survives a process crash, but a power loss
//!   may undo it even after it was read.
//! * After a crash between steps 2 and 3, a `sync` batch is recovered whole or not at all, and was not acknowledged.
//!   After step 3 it is durable.
//! * A failed append or fsync *poisons* the WAL: all later writes are rejected. Pending batches stay unpublished, but
//!   recovery may find them, so their writers get an unknown-outcome error. An append that cannot get a segment, for
//!   lack of disk space or a file descriptor, writes nothing and does not poison the WAL.

mod admission;
mod conditions;
mod durable;
mod insert;
pub(crate) mod pending;
mod plan;
mod validate;
mod write_stall;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::nowait;
use firn_io::wal::{Entry, Log, Lsn};

use crate::base::batch::{Commit, WriteBatch};
use crate::base::error::{Error, Result};
use crate::base::key::{NamespaceId, SeqNo};
use crate::base::options::Durability;
use crate::commit::admission::Admission;
use crate::commit::insert::Logged;
use crate::commit::plan::Plan;
use crate::compaction::{idle_log, scheduler};
use crate::core::changefeed::DropRecord;
use crate::core::group::ConditionRead;
use crate::core::publish::AckFn;
use crate::core::watched_reads::WatchedRead;
use crate::core::{CommitState, Core, RECORD_BATCH, RECORD_DROP, Trees};
use crate::table::file_reader;
use crate::tree::{Immutable, Tree};

/// For a durable batch of at least this size, writeback starts before the memtable insert, so that the two overlap. For
/// smaller batches the extra system call costs more than it saves.
const EARLY_SYNC_BYTES: usize = 8 << 10;

/// When memtables exceed their total budget, at least `1 / ROTATE_DIVISOR` of the budget is rotated at once.
const ROTATE_DIVISOR: usize = 8;

/// How a batch is written.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// When the write is acknowledged. Default: once it is durable.
    pub durability: Durability,
    /// Longest backpressure delay before the write is rejected as overloaded; `None` uses the database's option.
    /// With zero, a write that does not wait for its own fsync does not wait for a new WAL segment either.
    pub max_delay: Option<Duration>,
}

impl WriteOptions {
    /// Options that acknowledge a write once it is durable.
    pub fn sync() -> Self {
        Self::default()
    }

    /// Options that acknowledge a write once it would survive a process crash, but not necessarily a power loss.
    pub fn buffered() -> Self {
        Self {
            durability: Durability::Buffered,
            max_delay: None,
        }
    }

    /// Sets the longest backpressure delay.
    #[must_use]
    pub fn with_max_delay(mut self, max_delay: Duration) -> Self {
        self.max_delay = Some(max_delay);
        self
    }
}

/// How the caller of a write handles a failed condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// The caller may report the failure to a client, so the writes that caused it must be durable first.
    Plain,
    /// The caller retries, so a failed condition need not wait for an fsync.
    Optimistic {
        /// A version at which the caller knows that all conditions hold. If nothing was written after that version, the
        /// conditions are not checked again. None of them may be on a key that expires.
        holds_at: Option<SeqNo>,
    },
}

/// The results of the steps that a writer takes before the commit lock.
#[derive(Debug)]
struct Prepared {
    reads: Vec<ConditionRead>,
    /// The registration of the batch's read set, if it has one.
    watched: Option<Arc<WatchedRead>>,
    plan: Option<Plan>,
    durability: Durability,
}

/// What an append does under the commit lock if no WAL segment has room for its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IfNoSegment {
    /// Writes nothing, and has a segment prepared in the background. For a writer that must not wait.
    Request,
    /// Writes nothing. The writer waits for a segment without the lock.
    Return,
    /// Waits for a segment while it holds the commit lock.
    Wait,
}

/// A submitted batch that is ordered and in the WAL but may not be acknowledged yet. Dropping the ticket does not
/// cancel the write.
#[derive(Clone, Debug)]
#[must_use = "the write is not acknowledged until the ticket is waited on"]
pub struct Ticket {
    core: Arc<Core>,
    appended: Appended,
}

/// The position of a batch in the commit order.
#[derive(Clone, Copy, Debug)]
struct Appended {
    commit: Commit,
    /// The WAL position after the batch's record.
    lsn: Lsn,
    /// Whether the batch was published immediately.
    acked: bool,
}

impl Ticket {
    /// The sequence numbers of the batch.
    pub fn commit(&self) -> Commit {
        self.appended.commit
    }

    /// Leaves the batch's last `operations` operations out of the versions that the ticket reports. At least one
    /// operation must remain. Waiting still covers the whole batch, because a batch is published as a whole.
    #[doc(hidden)]
    pub fn without_last(mut self, operations: u64) -> Self {
        self.appended.commit.last.0 -= operations;
        self
    }

    /// Whether the write has been acknowledged.
    pub fn is_acked(&self) -> bool {
        self.appended.acked || self.core.snapshots.published() >= self.appended.commit.last
    }

    /// Whether other writers are likely to share this write's fsync if it starts a little later. That is so if several
    /// were waiting in [`Ticket::on_ack`] at the last acknowledgement.
    #[doc(hidden)]
    pub fn expects_other_writers(&self) -> bool {
        self.core.acks.were_several_waiting()
    }

    /// Waits for the acknowledgement. Fails if the WAL failed, in which case the write may or may not survive
    /// ([`Error::is_outcome_unknown`]).
    pub fn wait(self) -> Result<Commit> {
        self.core.wait_for_ack(&self.appended)
    }

    /// Runs `done` once the write is acknowledged or has failed. It runs on this thread if the outcome is already
    /// known, otherwise on the thread that syncs the WAL. `done` must not block. If it panics on that thread, other
    /// writes are unaffected.
    pub fn on_ack(self, done: Box<dyn FnOnce(Result<Commit>) + Send>) {
        let commit = self.appended.commit;
        if self.is_acked() {
            return done(Ok(commit));
        }
        let run: AckFn = Box::new(move |result| done(result.map(|()| commit)));
        let published = self.core.snapshots.number();
        if !self.core.acks.add(published, commit.last, run) {
            return;
        }
        match self.core.log() {
            Ok(log) => log.request_sync(),
            Err(error) => return self.core.fail_acks(&error),
        }
        // A failed append reports its error only to its own writer, so check here whether the WAL is poisoned.
        if let Some(text) = self.core.poisoned.lock().clone() {
            self.core.fail_acks(&Error::Poisoned(text));
        }
    }
}

impl Core {
    /// Writes a batch and waits for the acknowledgement.
    pub fn write(
        self: &Arc<Self>,
        batch: &mut WriteBatch,
        options: &WriteOptions,
    ) -> Result<Commit> {
        if options.durability == Durability::Sync && !batch.is_empty() {
            return self.write_durably(batch, options);
        }
        let appended = self.append_batch(batch, options, Caller::Plain)?;
        self.wait_for_ack(&appended)
    }

    fn wait_for_ack(&self, appended: &Appended) -> Result<Commit> {
        if !appended.acked && self.snapshots.published() < appended.commit.last {
            let durable = self.make_durable(self.log()?, appended.lsn);
            durable.map_err(Error::with_unknown_outcome)?;
            debug_assert!(self.snapshots.published() >= appended.commit.last);
        }
        Ok(appended.commit)
    }

    /// Appends a batch to the WAL and inserts it into the memtables, without waiting for an fsync.
    pub fn submit(
        self: &Arc<Self>,
        batch: &mut WriteBatch,
        options: &WriteOptions,
    ) -> Result<Ticket> {
        self.submit_as(batch, options, Caller::Plain)
    }

    pub(crate) fn submit_as(
        self: &Arc<Self>,
        batch: &mut WriteBatch,
        options: &WriteOptions,
        caller: Caller,
    ) -> Result<Ticket> {
        let appended = self.append_batch(batch, options, caller)?;
        Ok(Ticket {
            core: Arc::clone(self),
            appended,
        })
    }

    fn append_batch(
        self: &Arc<Self>,
        batch: &mut WriteBatch,
        options: &WriteOptions,
        caller: Caller,
    ) -> Result<Appended> {
        let holds_at = match caller {
            Caller::Plain => None,
            Caller::Optimistic { holds_at } => {
                holds_at.filter(|at| *at == self.snapshots.published())
            }
        };
        let mut admission = Admission::new(&self.reservations, &*self.env.clock);
        // If nothing was written since `holds_at`, the conditions still hold: `reads` stays empty and none is checked.
        let reads = self.prepare(batch, options, &mut admission, holds_at.is_none())?;
        let may_wait = self.max_delay(options) != Some(Duration::ZERO);
        let mut prepared = Prepared {
            reads,
            watched: self.watch_read_set(batch, may_wait)?,
            plan: Plan::new(&self.trees.load(), batch),
            durability: options.durability,
        };
        let mut unchecked_since = holds_at;
        let mut if_no_segment = if may_wait {
            IfNoSegment::Return
        } else {
            IfNoSegment::Request
        };
        let result = loop {
            let mut commit = self.lock_to_write(may_wait)?;
            if self.reservations.must_yield(|| admission.yielding_thread()) {
                drop(commit);
                admission.wait_after_yield(batch, self.max_delay(options));
                continue;
            }
            if unchecked_since.is_some_and(|at| at != commit.last_seqno) {
                drop(commit);
                prepared.reads = self.read_conditions(batch)?;
                unchecked_since = None;
                continue;
            }
            let written = self.append_locked(&mut commit, batch, &prepared, if_no_segment);
            drop(commit);
            match written {
                Ok(Some(written)) => break Ok(written),
                Ok(None) if may_wait => {}
                Ok(None) => break Err(self.disk_is_busy()),
                Err(error) => break Err(error),
            }
            if let Err(error) = self.wait_for_segment(batch) {
                break Err(error);
            }
            // Other writers may fill the new segment before this one has the lock again. So the next attempt waits
            // under the lock, and a large batch cannot starve.
            if_no_segment = IfNoSegment::Wait;
        };
        drop(admission);
        drop(prepared);
        self.start_upkeep();
        let (appended, needs_scheduling) = result.map_err(|error| match error {
            Error::ConditionFailed { .. } | Error::Conflict if caller != Caller::Plain => error,
            Error::Overloaded { .. } | Error::WouldWait => error,
            error => self.on_rejected(batch, error),
        })?;
        if needs_scheduling {
            scheduler::schedule(self);
        }
        if options.durability == Durability::Buffered {
            self.arm_background_sync();
        }
        Ok(appended)
    }

    /// Submits the jobs that prepare WAL segments and memory, if a write has made them due. The caller has released the
    /// commit lock.
    #[inline]
    fn start_upkeep(&self) {
        if let Some(log) = &self.log {
            log.submit_deferred_jobs();
        }
        self.chunks.refill();
    }

    /// The steps before the commit lock: checks the database state, waits for reservations, reads condition keys and
    /// applies backpressure.
    fn prepare(
        self: &Arc<Self>,
        batch: &WriteBatch,
        options: &WriteOptions,
        admission: &mut Admission<'_>,
        reads_conditions: bool,
    ) -> Result<Vec<ConditionRead>> {
        self.check_open()?;
        self.log()?;
        if self.reservations.has_any() {
            admission.wait(batch, self.max_delay(options));
        }
        let reads = if reads_conditions {
            self.read_conditions(batch)?
        } else {
            Vec::new()
        };
        self.throttle(batch, options)?;
        Ok(reads)
    }

    /// Checks a batch's conditions and writes it. Also returns whether background work may be due. Returns `None` if
    /// nothing was written for lack of a WAL segment.
    ///
    /// This function is all that a write does under the commit lock. It is never inlined, so that a CPU profile shows
    /// the time spent under the lock.
    #[inline(never)]
    fn append_locked(
        self: &Arc<Self>,
        commit: &mut CommitState,
        batch: &mut WriteBatch,
        prepared: &Prepared,
        if_no_segment: IfNoSegment,
    ) -> Result<Option<(Appended, bool)>> {
        self.check_usable()?;
        let next = SeqNo(commit.last_seqno.0.saturating_add(1));
        let _one_time = self.expiry_horizon.begin_write(next);
        if let Some(read_set) = batch.read_set() {
            self.check_read_set(commit, read_set, prepared.watched.as_deref())?;
        }
        self.check_conditions(batch.requirements(), &prepared.reads)?;
        if batch.is_empty() {
            let last = commit.last_seqno;
            let appended = Appended {
                commit: Commit { first: last, last },
                lsn: self.log()?.appended(),
                acked: commit.unpublished.is_empty(),
            };
            return Ok(Some((appended, false)));
        }
        self.append_and_insert(commit, batch, prepared, if_no_segment)
    }

    /// Refuses writes when the database was closed or its log has failed.
    fn check_usable(&self) -> Result<()> {
        self.check_open()?;
        match &*self.poisoned.lock() {
            Some(text) => Err(Error::Poisoned(text.clone())),
            None => Ok(()),
        }
    }

    /// Handles an error from [`Core::append_locked`]. The caller must not hold the commit lock.
    fn on_rejected(self: &Arc<Self>, batch: &WriteBatch, error: Error) -> Error {
        if error.is_out_of_space() {
            scheduler::disk_full(self, &error.to_string());
        }
        if error.is_out_of_files() {
            self.close_files();
        }
        if batch.is_conditional() {
            self.sync_before_error(error)
        } else {
            error
        }
    }

    fn append_and_insert(
        self: &Arc<Self>,
        commit: &mut CommitState,
        batch: &mut WriteBatch,
        prepared: &Prepared,
        if_no_segment: IfNoSegment,
    ) -> Result<Option<(Appended, bool)>> {
        let log = self.log()?;
        let trees = self.trees.load();
        self.admit(&trees, batch)?;
        let seqnos = seqnos_after(commit.last_seqno, batch)?;
        let start = log.appended();
        let use_reserve = batch.fits_full_disk();
        let record = Entry {
            kind: RECORD_BATCH,
            parts: &[batch.seal(seqnos.first)],
        };
        let sync = prepared.durability == Durability::Sync;
        let appended = self.append_record(log, record, use_reserve, sync, if_no_segment);
        let lsn = match appended {
            Ok(Some(lsn)) => lsn,
            Ok(None) => return Ok(None),
            Err(error) => return Err(self.map_wal_error(log, &error)),
        };
        // From here on the batch is in the log: nothing below may fail.
        let may_wait = if_no_segment != IfNoSegment::Request;
        // A writer that must not wait skips the early writeback, because starting it blocks while the disk's queue is
        // full.
        if sync && may_wait && batch.encoded_len() >= EARLY_SYNC_BYTES {
            log.start_sync(start);
        }
        let logged = Logged {
            batch,
            plan: prepared.plan.as_ref(),
            seqnos,
            record: start..lsn,
            sync,
        };
        let (acked, needs_scheduling) = self.insert(commit, &trees, &logged)?;
        let appended = Appended {
            commit: seqnos,
            lsn,
            acked,
        };
        Ok(Some((appended, needs_scheduling)))
    }

    /// Appends a batch's record to the WAL. Returns `None` if nothing was written for lack of a segment.
    #[inline]
    fn append_record(
        &self,
        log: &Log,
        record: Entry<'_>,
        use_reserve: bool,
        sync: bool,
        if_no_segment: IfNoSegment,
    ) -> firn_io::Result<Option<Lsn>> {
        let is_small = || {
            record
                .parts
                .iter()
                .all(|part| part.len() < EARLY_SYNC_BYTES)
        };
        // A large record is not worth a copy into the log buffer, unless this thread must stay away from the file.
        if sync && (is_small() || nowait::is_active()) {
            if if_no_segment == IfNoSegment::Request {
                return log.try_append_for_sync(&[record], use_reserve);
            }
            if let Some(end) = log.append_for_sync(&[record], use_reserve)? {
                return Ok(Some(end));
            }
        }
        match if_no_segment {
            IfNoSegment::Request => log.try_append_many(&[record], use_reserve),
            IfNoSegment::Return => log.append_if_ready(&[record], use_reserve),
            IfNoSegment::Wait => self.append_waiting(log, &[record], use_reserve).map(Some),
        }
    }

    /// Checks that the batch's namespaces exist and, unless it only deletes, that the disk is not full.
    fn admit(&self, trees: &Trees, batch: &WriteBatch) -> Result<()> {
        check_namespaces(trees, batch)?;
        if self.disk_full.load(Ordering::Relaxed) && !batch.fits_full_disk() {
            let detail = "puts are refused until space is freed";
            return Err(Error::DiskFull(detail.into()));
        }
        Ok(())
    }

    /// Logs a namespace drop with its own sequence number. The drop takes effect once it is durable. The caller holds
    /// the commit lock. On error nothing is dropped, unless the WAL failed, which leaves the outcome unknown.
    pub fn log_drop(&self, commit: &mut CommitState, tree: &Tree) -> Result<()> {
        let log = self.log()?;
        let seqno = SeqNo(commit.last_seqno.0 + 1);
        let record = DropRecord {
            seqno,
            namespace: tree.id,
            name: &tree.name,
        };
        let start = log.appended();
        let entry = Entry {
            kind: RECORD_DROP,
            parts: &[&record.encode()],
        };
        let lsn = match self.append_waiting(log, &[entry], true) {
            Ok(lsn) => lsn,
            Err(error) => return Err(self.map_wal_error(log, &error)),
        };
        commit.last_seqno = seqno;
        // Retain the record for recovery as long as the manifest lists the namespace.
        if tree.note_record(start) {
            self.overview.note_need(start, tree.id);
        }
        self.feed
            .note_dropped(tree.id, Arc::clone(&tree.name), lsn.segment());
        commit
            .unpublished
            .place(self.snapshots.number(), seqno, lsn, true);
        Ok(())
    }

    /// Enforces the memory and WAL budgets. Rotates the largest memtables if memory is over budget, or the memtable
    /// that holds the oldest WAL record if the WAL is over budget. The caller holds the commit lock.
    fn rotate_for_budget(self: &Arc<Self>, commit: &CommitState) -> Result<bool> {
        let over_memory =
            self.memtables_bytes.load(Ordering::Relaxed) > self.settings.memtables_bytes;
        // The WAL's size is checked only when the WAL has entered a new segment.
        let segment = self.log()?.appended().segment();
        let previous = self.log_segment.swap(segment, Ordering::Relaxed);
        let is_new_segment = previous != segment;
        if !over_memory && !is_new_segment {
            return Ok(false);
        }
        if is_new_segment {
            idle_log::after_new_segment(self, commit.last_seqno);
        }
        let is_filled = is_new_segment && previous != 0;
        if is_filled && (self.overview.do_several_need() || self.has_wal_readers()) {
            // Sync the full segment early, because flushes will wait for it (see `may_be_ahead_of_log`).
            self.log()?.request_sync_of_filled(segment);
        }
        let oldest = self.overview.oldest_need(None);
        let segments = segment - oldest.map_or(segment, |(lsn, _)| lsn.segment());
        // On a small disk the segments are smaller than configured, which limits the log in proportion.
        let over_log =
            u64::from(segments) * self.settings.log_segment_bytes > self.settings.log_bytes;
        if !over_memory && !over_log {
            return Ok(false);
        }
        // Do not rotate while flushes are pending: they will free memory and WAL space anyway.
        if self.has_immutables() {
            return Ok(false);
        }
        let trees = self.trees.load();
        if over_log {
            return match oldest.and_then(|(_, id)| trees.get(id)) {
                Some(tree) => self.rotate(commit, tree),
                None => Ok(false),
            };
        }
        // Rotate the largest memtables first, until enough memory will be freed.
        let mut filled: Vec<_> = trees
            .iter()
            .map(|tree| (tree.state().active.memory_bytes(), tree))
            .collect();
        filled.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
        let (mut rotated_bytes, mut rotated) = (0, false);
        for (bytes, tree) in filled {
            if rotated_bytes >= self.settings.memtables_bytes / ROTATE_DIVISOR || bytes == 0 {
                break;
            }
            if self.rotate(commit, tree)? {
                (rotated_bytes, rotated) = (rotated_bytes + bytes, true);
            }
        }
        Ok(rotated)
    }

    /// Syncs pending writes before returning `error`. A failed condition may depend on a write that is not durable yet,
    /// and must not reveal it early.
    fn sync_before_error(&self, error: Error) -> Error {
        self.publish_all().err().unwrap_or(error)
    }

    /// Waits until readers see every write so far.
    pub(crate) fn publish_all(&self) -> Result<()> {
        let may_wait = !nowait::is_active();
        let waiting = self.lock_to_write(may_wait)?.unpublished.needs();
        let Some(lsn) = waiting else { return Ok(()) };
        file_reader::check_may_wait()?;
        self.sync_log(self.log()?, lsn)
    }

    /// Whether any memtable waits for its flush.
    fn has_immutables(&self) -> bool {
        self.overview.any_retired(|_| true)
    }

    /// Converts a WAL append error. A full disk and too many open files are transient. Any other error poisons the WAL,
    /// and the outcome is unknown because the record may have been written.
    fn map_wal_error(&self, log: &Log, error: &firn_io::Error) -> Error {
        if log.poison().is_none() {
            if error.is_out_of_space() {
                return Error::DiskFull(error.to_string());
            }
            if error.is_out_of_files() {
                return Error::Io(error.duplicate());
            }
        }
        self.poison(error).with_unknown_outcome()
    }

    /// Syncs the WAL up to `lsn` and publishes the batches that were waiting for it.
    pub fn sync_log(&self, log: &Log, lsn: Lsn) -> Result<()> {
        self.make_durable(log, lsn)?;
        self.publish_synced(log.synced());
        Ok(())
    }

    /// Syncs the WAL up to `lsn`, the end of a batch's record. On return that batch is also published.
    ///
    /// The thread that performs the fsync calls the WAL's listener before it wakes the other waiters, and the listener
    /// publishes under the commit lock. The listener cannot miss the batch, because the batch was appended and queued
    /// under the same lock. So one thread publishes for all that wait for the same fsync.
    fn make_durable(&self, log: &Log, lsn: Lsn) -> Result<()> {
        log.sync_to(lsn).map_err(|error| {
            let error = self.poison(&error);
            self.fail_acks(&error);
            error
        })
    }

    /// Whether a watch is open or segments are retained for watches. Watches read the durable WAL, so an unsynced
    /// segment could leave them a hole after power loss, or be deleted before they see it.
    fn has_wal_readers(&self) -> bool {
        self.settings.given.changefeed_bytes > 0 || self.feed.watches().0 > 0
    }

    /// Whether a memtable may be flushed without first syncing the WAL up to the memtable's last record. All of these
    /// must hold:
    ///
    /// * No watch reads the WAL, and the WAL has not failed.
    /// * No other memtable needs that part of the WAL. So whatever a power loss removes from it is in SSTables.
    /// * All writes in the memtable are published. Otherwise a write could be reported as failed after a failed fsync,
    ///   and still appear in an SSTable.
    pub fn may_be_ahead_of_log(&self, tree: &Tree, memtable: &Immutable) -> Result<bool> {
        Ok(!self.has_wal_readers()
            && self.snapshots.published() >= memtable.last_seqno
            && self.log()?.poison().is_none()
            && self.log_needed_from(Some((memtable.first_lsn, tree.id)))? >= memtable.end_lsn)
    }

    /// Publishes batches up to the first that still needs an fsync, then acknowledges them and wakes watches.
    pub fn publish_synced(&self, synced: Lsn) {
        let published = self.snapshots.number();
        self.commit_lock().unpublished.advance(published, synced);
        self.acks.run(published);
        // Wake watches after publishing, so that a read finds every change that a watch has reported.
        self.feed.advance(synced);
    }

    /// Fails all pending acknowledgements after a WAL failure.
    pub fn fail_acks(&self, error: &Error) {
        let error = error.duplicate().with_unknown_outcome();
        self.acks.fail(self.snapshots.number(), &error);
    }

    /// Schedules an fsync of buffered writes within the configured interval.
    fn arm_background_sync(self: &Arc<Self>) {
        let Some(interval) = self.settings.given.background_sync else {
            return;
        };
        if self.sync_armed.load(Ordering::Relaxed) || self.sync_armed.swap(true, Ordering::AcqRel) {
            return;
        }
        let core = Arc::downgrade(self);
        self.env.exec.submit_after(
            interval,
            firn_io::exec::Priority::High,
            Box::new(move || {
                let Some(core) = core.upgrade() else { return };
                core.sync_armed.store(false, Ordering::Release);
                if let Ok(log) = core.log() {
                    // Take and release the commit lock, so that every write that found the timer already armed is in
                    // the WAL before this sync.
                    drop(core.commit_lock());
                    // A failure poisons the log, which every later write reports.
                    let _ = core.sync_log(log, log.appended());
                }
            }),
        );
    }
}

fn find(trees: &crate::core::Trees, id: NamespaceId) -> Result<&Arc<Tree>> {
    match trees.get(id) {
        Some(tree) if !tree.is_dropped() => Ok(tree),
        _ => Err(Error::NamespaceNotFound(format!("#{}", id.0))),
    }
}

/// Fails if a namespace of the batch does not exist, or if the batch was built with a handle from another database: one
/// that has the same ID but a different name.
fn check_namespaces(trees: &Trees, batch: &WriteBatch) -> Result<()> {
    for namespace in batch.namespaces() {
        let tree = find(trees, namespace.id)?;
        if namespace
            .name_hash
            .is_some_and(|hash| hash != tree.name_hash)
        {
            return Err(tree.foreign_handle());
        }
    }
    Ok(())
}

/// Assigns sequence numbers to a batch that follows `last`. Fails if sequence numbers are exhausted.
fn seqnos_after(last: SeqNo, batch: &WriteBatch) -> Result<Commit> {
    let seqnos = Commit {
        first: SeqNo(last.0 + 1),
        last: SeqNo(last.0 + batch.len() as u64),
    };
    if seqnos.last > SeqNo::MAX {
        return Err(Error::LimitExceeded {
            limit: "sequence_number",
            max: SeqNo::MAX.0,
            actual: seqnos.last.0,
        });
    }
    Ok(seqnos)
}

#[cfg(all(test, not(loom)))]
mod tests;
