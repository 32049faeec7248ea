//! The Raft log on disk. It is a node's only log, because the engine's own WAL is off.
//!
//! It is built on [`firn_io::wal`], which provides framing, checksums, preallocation, segment recycling and group
//! commit, and which distinguishes a torn tail from corruption. The records are:
//!
//! ```text
//! kind 16  entry     encoded as in `types`
//! kind 17  state     version u8 (1) | group u32 | node varint
//!                    | vote, committed, purged: each optional
//! kind 18  truncate  version u8 (1) | group u32 | optional varint: the last index to keep
//! ```
//!
//! The group is 0. An optional field is a byte 0, or a byte 1 followed by the field.
//!
//! A *state* record holds all log metadata, and the last one wins. *Committed* is the commit mark. It is written ahead
//! of the next entries and never triggers a sync of its own. *Purged* is the last entry that is no longer needed. The
//! log is append-only: a follower whose tail conflicts with the leader's appends a truncate record and then the
//! leader's entries.
//!
//! # Durability
//!
//! Votes and entries share one log, so the durable records are always a prefix of those appended. In particular, an
//! entry never becomes durable before the vote that allowed it. [`LogStore::append`] and [`LogStore::save_vote`] return
//! immediately, with the entries readable but not yet durable, and run their callbacks after a sync. Records are
//! written and synced in the background (see `write_queue`). One sync runs at a time, and covers everything appended
//! during the previous one.
//!
//! # Purge
//!
//! 1. Append a state record with the new purge mark, and drop the purged entries from the index.
//! 2. Sync the record.
//! 3. Release the segments that lie entirely before the oldest remaining entry.
//!
//! A crash between 1 and 2 leaves the old mark and all segments. A crash between 2 and 3 leaves the new mark and
//! segments that the next purge releases. The record from step 1 repeats the vote and the marks, so releasing older
//! segments loses nothing.
//!
//! # Recovery
//!
//! [`LogStore::open`] reads the segments that the state machine needs, and little of the older ones (see `recovery`).
//! It rejects a log in which it finds corruption other than a torn tail, or that has a gap, belongs to another node or
//! group, or ends before the state machine's flushed position. Such a node must not vote, and has to rejoin with a new
//! ID. If a corrupt record is found at run time, a marker is appended, so that recovery does not mistake a corrupt last
//! record for a torn tail.
//!
//! Recovery would skip a corrupt entry that is flushed. The node would then start, lead, and stop at that entry each
//! time. So that finding purges the flushed entries from the next start on, and followers get a snapshot instead.
//!
//! # Memory
//!
//! The index uses 24 bytes per unpurged entry. The newest entries are cached, up to [`LogStoreOptions::cache_bytes`].
//! Older ones are read from disk.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_io::Env;
use firn_io::codec::{put_u32, put_varint_u64};
use firn_io::exec::Priority;
use firn_io::wal::{self, Log, Lookup, Lsn};
use parking_lot::Mutex;

use crate::codec::put_option;
use crate::error::{Error, Result};
use crate::log_store::index::{Index, Slot};
use crate::log_store::recovery::{Recovered, recover};
use crate::log_store::write_queue::{
    AfterWrite, Record, RecordBatch, Waiter, WriteQueue, fail_callbacks,
};
use crate::planted::{self, Bug};
use crate::types::{Entry, GROUP, LogId, NodeId, Vote};

mod index;
mod recovery;
mod write_queue;

/// Record kinds. **Stored on disk: never change these values.**
pub(crate) const RECORD_ENTRY: u8 = 16;
const RECORD_STATE: u8 = 17;
const RECORD_TRUNCATE: u8 = 18;

const RECORD_VERSION: u8 = 1;

/// On a full disk, the log reserves `RESERVE_BYTES` or 1/`RESERVE_DIVISOR` of a segment, whichever is less, for votes
/// and marks.
const RESERVE_BYTES: u64 = 64 << 10;
const RESERVE_DIVISOR: u64 = 8;

/// Approximate maximum bytes of entries in one WAL append.
const APPEND_BYTES: u64 = 64 << 20;

/// Callback that runs when the associated records are durable or have failed.
pub type SyncCallback = Box<dyn FnOnce(std::io::Result<()>) + Send>;

/// Options for opening the log.
#[derive(Clone, Debug)]
pub struct LogStoreOptions {
    /// Segment size in bytes. The first segments are smaller.
    pub segment_bytes: u64,
    /// Whether segments are written through a memory mapping.
    pub mapped: bool,
    /// Size of the cache of the newest entries, in bytes.
    pub cache_bytes: usize,
    /// Number of released segments to keep for reuse. A purge releases several at once.
    pub spare_segments: usize,
}

impl Default for LogStoreOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            mapped: true,
            cache_bytes: 64 << 20,
            spare_segments: 4,
        }
    }
}

struct Inner {
    index: Index,
    /// Whether the commit mark in memory is newer than the one in the log.
    is_commit_mark_dirty: bool,
    /// Callbacks that wait for a sync, in log order.
    waiting: VecDeque<Waiter>,
    /// Records that wait to be written.
    write_queue: WriteQueue,
}

struct Shared {
    env: Env,
    dir: PathBuf,
    node: NodeId,
    log: Log,
    /// The state machine's flushed position when the log was opened.
    flushed_at_open: Option<LogId>,
    /// Held while draining the write queue.
    writing: Mutex<()>,
    inner: Mutex<Inner>,
    /// Reads entries that are not cached.
    lookup: Mutex<Lookup>,
    committed: Committed,
}

/// The last committed entry, readable without taking the log's lock.
#[derive(Debug, Default)]
struct Committed {
    term: AtomicU64,
    index: AtomicU64,
}

impl Committed {
    /// Advances the mark. Only one thread calls this at a time, and neither field ever decreases.
    fn advance(&self, committed: Option<LogId>) {
        if let Some(id) = committed {
            // Store the index first, so that a reader that sees the term also sees an index committed in that term.
            self.index.fetch_max(id.index, Ordering::AcqRel);
            self.term.fetch_max(id.term, Ordering::AcqRel);
        }
    }
}

/// The Raft log. Clones are cheap and share the log.
#[derive(Clone, derive_more::Debug)]
#[debug("LogStore({:?})", shared.dir)]
pub struct LogStore {
    shared: Arc<Shared>,
}

impl LogStore {
    /// Opens or creates the log of `node` in `dir`. `applied` is the state machine's flushed position. The executor of
    /// `env` runs the syncs, so give the log its own to keep other work from delaying them.
    ///
    /// # Errors
    /// The log is unreadable, corrupt, has a gap, belongs to another node or group, or ends before `applied`. Nothing
    /// is changed then.
    pub fn open(
        env: Env,
        dir: &Path,
        node: NodeId,
        applied: Option<LogId>,
        options: &LogStoreOptions,
    ) -> Result<Self> {
        let Recovered {
            index,
            has_state,
            log,
        } = recover(&env, dir, node, applied, options)?;
        let (log, _) = log.open()?;
        if !has_state {
            // Record the node ID before any entry.
            let state = index.encode_state(node);
            let end = log.append_many(&[wal_entry(RECORD_STATE, &[&state])], true)?;
            log.sync_to(end)?;
        }
        let committed = Committed::default();
        committed.advance(index.committed);
        let write_queue = WriteQueue::new(log.synced());
        let store = Self {
            shared: Arc::new(Shared {
                committed,
                inner: Mutex::new(Inner {
                    index,
                    is_commit_mark_dirty: false,
                    waiting: VecDeque::new(),
                    write_queue,
                }),
                lookup: Mutex::new(Lookup::new(Arc::clone(&env.fs), dir)),
                env,
                dir: dir.to_path_buf(),
                node,
                log,
                flushed_at_open: applied,
                writing: Mutex::default(),
            }),
        };
        let weak = Arc::downgrade(&store.shared);
        store.shared.log.set_sync_listener(Arc::new(move |result| {
            if let Some(shared) = weak.upgrade() {
                shared.synced(result);
            }
        }));
        Ok(store)
    }

    /// The last saved vote.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.inner.lock().index.vote
    }

    /// The last entry known to be committed.
    pub fn committed(&self) -> Option<LogId> {
        self.shared.inner.lock().index.committed
    }

    /// The last purged entry and the last entry of the log.
    pub fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        let inner = self.shared.inner.lock();
        (inner.index.purged, inner.index.last())
    }

    /// Deletes, in the background, the spare segments that are kept to speed up a busy log.
    pub(crate) fn release_spares(&self) {
        let weak = Arc::downgrade(&self.shared);
        let release = move || {
            if let Some(shared) = weak.upgrade() {
                // A failure only leaves files that the log reuses.
                let _ = shared.log.release_spares();
            }
        };
        let exec = &self.shared.env.exec;
        exec.submit(firn_io::exec::Priority::Low, Box::new(release));
    }

    /// Statistics of the underlying WAL. Does not wait for the disk.
    pub fn stats(&self) -> wal::LogStats {
        self.shared.log.stats()
    }

    /// How long the oldest record that is not durable has been waiting. A wait for disk space does not count.
    pub fn waiting_time(&self) -> Duration {
        let inner = self.shared.inner.lock();
        let unsynced_since = inner.waiting.front().map(|waiter| waiter.since);
        let Some(since) = unsynced_since.or(inner.write_queue.unwritten_since()) else {
            return Duration::ZERO;
        };
        self.shared.env.clock.monotonic().saturating_sub(since)
    }

    /// The longest time from submission to sync among the records that became durable since the last call.
    pub fn take_longest_wait(&self) -> Duration {
        std::mem::take(&mut self.shared.inner.lock().write_queue.longest_wait)
    }

    /// Whether appended records are waiting for disk space.
    pub fn is_out_of_space(&self) -> bool {
        self.shared.inner.lock().write_queue.is_out_of_space()
    }

    /// Whether `bytes` fit in the space that the log has already allocated, leaving a reserve for votes and marks. Does
    /// not block: returns `None` during a background write.
    pub fn fits(&self, bytes: u64) -> Option<bool> {
        let reserve = (self.segment_bytes() / RESERVE_DIVISOR).min(RESERVE_BYTES);
        let is_writing = self.shared.inner.lock().write_queue.is_writing();
        (!is_writing).then(|| self.shared.log.fits(std::iter::once(bytes), reserve))
    }

    /// The size of a full segment on this disk.
    pub fn segment_bytes(&self) -> u64 {
        self.shared.log.segment_bytes()
    }

    /// Tells the log whether space is scarce. See [`Log::set_scarce`].
    pub fn set_scarce(&self, is_scarce: bool) -> firn_io::Result<()> {
        self.shared.log.set_scarce(is_scarce)
    }

    /// How many times the log has found no space for a new segment.
    pub fn out_of_space_count(&self) -> u64 {
        self.shared.log.shortages()
    }

    /// Fails the log and its pending callbacks if records are waiting for disk space. Called at shutdown.
    pub fn abort_blocked_writes(&self) {
        let shared = &self.shared;
        let source = std::io::Error::other("the node was closed while the disk was full");
        let error = firn_io::Error::new("append", &shared.dir, source);
        let mut inner = shared.inner.lock();
        if inner.write_queue.is_out_of_space() {
            let waiting = inner.fail(&error);
            drop(inner);
            fail_callbacks(waiting, &error);
        }
    }

    /// Appends the vote. `flushed` runs when it is durable.
    pub fn save_vote(&self, vote: Vote, flushed: SyncCallback) -> Result<()> {
        let mut inner = self.shared.inner.lock();
        inner.index.vote = Some(vote);
        if planted::is(Bug::LostVote) {
            drop(inner);
            flushed(Ok(()));
            return Ok(());
        }
        let batch = RecordBatch {
            records: vec![self.shared.state(&mut inner)],
            entries: Vec::new(),
            then: AfterWrite::Notify(maybe_ack_early(flushed)),
        };
        self.shared.write(inner, batch)
    }

    /// Returns the commit index if an entry of `term` has been committed. Lock-free. On the leader, the index covers
    /// every write that any node has acknowledged, because the mark is updated before the commit is announced.
    pub fn committed_in(&self, term: u64) -> Option<u64> {
        let committed = &self.shared.committed;
        let is_same_term = committed.term.load(Ordering::Acquire) == term;
        is_same_term.then(|| committed.index.load(Ordering::Acquire))
    }

    /// Updates the commit mark. It is written to disk with the next append.
    pub fn set_committed(&self, committed: Option<LogId>) {
        self.shared.committed.advance(committed);
        let mut inner = self.shared.inner.lock();
        if inner.index.committed != committed {
            inner.index.committed = committed;
            inner.is_commit_mark_dirty = true;
        }
    }

    /// Appends entries, which must directly follow the last one. They are readable immediately, and `flushed` runs when
    /// all are durable. After an error some may have been appended, and the log is unusable.
    pub fn append(&self, entries: Vec<Entry>, flushed: SyncCallback) -> Result<()> {
        let mut entries = entries.into_iter().peekable();
        let mut flushed = Some(maybe_ack_early(flushed));
        loop {
            let mut inner = self.shared.inner.lock();
            let mut batch = self.shared.next_batch(&mut inner, &mut entries)?;
            if entries.peek().is_none()
                && let Some(flushed) = flushed.take()
            {
                batch.then = AfterWrite::Notify(flushed);
            }
            self.shared.write(inner, batch)?;
            if flushed.is_none() {
                return Ok(());
            }
        }
    }

    /// Removes all entries after the index `keep`, or all entries if it is `None`.
    pub fn truncate_after(&self, keep: Option<u64>) -> Result<()> {
        let keep = match keep {
            Some(keep) if planted::is(Bug::WrongTruncate) => Some(keep + 1),
            keep => keep,
        };
        let mut inner = self.shared.inner.lock();
        inner.index.truncate(keep);
        inner
            .write_queue
            .truncate_from(keep.map_or(0, |keep| keep + 1));
        if planted::is(Bug::UnloggedTruncate) {
            return Ok(());
        }
        let mut out = vec![RECORD_VERSION];
        put_u32(&mut out, GROUP);
        put_option(&mut out, keep.as_ref(), |out, &index| {
            put_varint_u64(out, index);
        });
        let batch = RecordBatch {
            records: vec![Record::new(RECORD_TRUNCATE, out)],
            entries: Vec::new(),
            then: AfterWrite::Nothing,
        };
        self.shared.write(inner, batch)
    }

    /// Returns the index of the newest entry that does not fit when `bytes` of the newest entries are kept. Returns
    /// `None` if all entries after the index `after` fit. Linear in the number of entries that fit.
    pub fn retention_boundary(&self, bytes: u64, after: u64) -> Option<u64> {
        self.shared
            .inner
            .lock()
            .index
            .retention_boundary(bytes, after)
    }

    /// Purges the entries up to and including `upto`. If `upto` is beyond the end of the log, the log becomes empty and
    /// the next entry follows `upto`.
    pub fn purge(&self, upto: LogId) -> Result<()> {
        let mut inner = self.shared.inner.lock();
        let upto = match inner.index.last() {
            Some(last) if planted::is(Bug::EagerPurge) => upto.max(last),
            _ => upto,
        };
        if inner.index.purged >= Some(upto) {
            return Ok(());
        }
        inner.index.purge(upto);
        // A deleted segment keeps its space while it is open. If a read is running, the next purge closes it.
        if let Some(mut lookup) = self.shared.lookup.try_lock() {
            *lookup = Lookup::new(Arc::clone(&self.shared.env.fs), &self.shared.dir);
        }
        // Find the oldest remaining entry now, not after the sync. By then a later purge that is not durable yet may
        // have dropped more entries, whose segments must not be released.
        let oldest = inner.index.slots.front().map(|slot| slot.lsn);
        let batch = RecordBatch {
            records: vec![self.shared.state(&mut inner)],
            entries: Vec::new(),
            then: AfterWrite::ReleaseSegments {
                upto,
                oldest: oldest.filter(|lsn| *lsn != Lsn::ZERO),
            },
        };
        self.shared.write(inner, batch)
    }

    /// Returns the existing entries in `start..end`, in order. Stops at about `max_bytes`, but returns at least one
    /// entry if there is one.
    pub fn entries(&self, start: u64, end: u64, max_bytes: usize) -> Result<Vec<Entry>> {
        let found = loop {
            let found = self.shared.inner.lock().find(start, end, max_bytes);
            match found.iter().find_map(EntryLocation::unread_segment) {
                Some(segment) => {
                    let located = self.shared.locate_entries(segment);
                    located.inspect_err(|error| self.shared.discard_if_damaged(start, error))?;
                }
                None => break found,
            }
        };
        let mut entries = Vec::with_capacity(found.len());
        for found in found {
            match found {
                EntryLocation::Cached(entry) => entries.push(entry),
                EntryLocation::At(id, slot) => match self.shared.read(id, slot) {
                    Ok(entry) => entries.push(entry),
                    // The entry was purged or truncated concurrently, and its segment may have been reused.
                    Err(_) if !self.shared.has(id, slot) => break,
                    Err(error) => {
                        self.shared.discard_if_damaged(id.index, &error);
                        if is_damage(&error) {
                            // Report the corruption even if writing the marker fails.
                            let _ = self.shared.log.leave_marker();
                        }
                        return Err(error);
                    }
                },
            }
        }
        Ok(entries)
    }

    /// Like [`Self::entries`], but returns `None` if that would read from disk.
    pub(crate) fn cached_entries(
        &self,
        start: u64,
        end: u64,
        max_bytes: usize,
    ) -> Option<Vec<Entry>> {
        let found = self.shared.inner.lock().find(start, end, max_bytes);
        let cached = found.into_iter().map(|found| match found {
            EntryLocation::Cached(entry) => Some(entry),
            EntryLocation::At(..) => None,
        });
        cached.collect()
    }

    /// Calls `each` for the entries from `start` on that the index knows to be commands, without reading them. Returns
    /// the index at which it stopped.
    pub(crate) fn visit_commands(&self, start: u64, end: u64, each: &mut dyn FnMut(LogId)) -> u64 {
        let slots = &self.shared.inner.lock().index;
        let mut index = start.max(slots.first);
        while index < end
            && let Some(slot) = slots.slot(index)
            && slot.is_command
        {
            each(LogId {
                term: slot.term,
                index,
            });
            index += 1;
        }
        index
    }

    /// The last entry of each term between the indexes `first` and `last`.
    pub(crate) fn term_ends(&self, first: u64, last: u64) -> Vec<LogId> {
        let slots = &self.shared.inner.lock().index;
        let mut ends: Vec<LogId> = Vec::new();
        for index in first..=last {
            let Some(term) = slots.slot(index).map(|slot| slot.term) else {
                continue;
            };
            ends.pop_if(|end| end.term == term);
            ends.push(LogId { term, index });
        }
        ends
    }

    /// Whether the log contains this entry or has purged its index.
    pub(crate) fn has_entry(&self, id: LogId) -> bool {
        let inner = self.shared.inner.lock();
        let is_purged = inner
            .index
            .purged
            .is_some_and(|purged| id.index <= purged.index);
        let slot = inner.index.slot(id.index);
        is_purged || slot.is_some_and(|slot| slot.term == id.term)
    }

    /// The ID of the entry at `index`, if it is in the log or is the last purged entry.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        let inner = self.shared.inner.lock();
        let slot = inner.index.slot(index).map(|slot| LogId {
            term: slot.term,
            index,
        });
        slot.or(inner.index.purged.filter(|id| id.index == index))
    }

    /// Blocks until the log is durable up to `index`. Does not wait for later queued records if the entry is already
    /// written: they may be waiting for disk space that only the calling flush can free.
    pub fn sync_to(&self, index: u64) -> firn_io::Result<()> {
        let is_unwritten = {
            let inner = self.shared.inner.lock();
            let slot = inner.index.slot(index);
            slot.is_some_and(|slot| slot.lsn == Lsn::ZERO)
        };
        if is_unwritten {
            self.sync()
        } else {
            self.shared.log.sync_to(self.shared.log.appended())
        }
    }

    /// Blocks until everything appended is durable.
    pub fn sync(&self) -> firn_io::Result<()> {
        self.shared.drain()?;
        self.shared.log.sync_to(self.shared.log.appended())
    }

    /// Syncs the log, stops background work, and fails any callbacks that are still pending.
    pub fn close(&self) -> Result<()> {
        let shared = &self.shared;
        let drained = shared.drain();
        let marked = {
            let mut inner = shared.inner.lock();
            if drained.is_ok() && inner.is_commit_mark_dirty && shared.log.poison().is_none() {
                let batch = RecordBatch {
                    records: vec![shared.state(&mut inner)],
                    entries: Vec::new(),
                    then: AfterWrite::Nothing,
                };
                shared.write(inner, batch)
            } else {
                Ok(())
            }
        };
        let drained = drained.and_then(|()| shared.drain());
        let closed = shared.log.close();
        let source = std::io::Error::other("the log was closed");
        let closed_error = firn_io::Error::new("append", &shared.dir, source);
        let waiting = shared.inner.lock().fail(&closed_error);
        fail_callbacks(waiting, &closed_error);
        marked.and(drained.and(closed).map_err(Error::from))
    }
}

/// An entry from the cache, or its location on disk.
enum EntryLocation {
    Cached(Entry),
    At(LogId, Slot),
}

impl EntryLocation {
    fn unread_segment(&self) -> Option<u32> {
        match self {
            Self::Cached(_) => None,
            Self::At(_, slot) => slot.unread_segment(),
        }
    }
}

/// Returns `flushed` unchanged, unless [`Bug::EarlyAck`] is enabled, which runs it immediately.
fn maybe_ack_early(flushed: SyncCallback) -> SyncCallback {
    if planted::is(Bug::EarlyAck) {
        flushed(Ok(()));
        return Box::new(|_| ());
    }
    flushed
}

fn is_damage(error: &Error) -> bool {
    matches!(error, Error::Io(error) if error.is_corruption())
}

fn wal_entry<'a>(kind: u8, parts: &'a [&'a [u8]]) -> wal::Entry<'a> {
    wal::Entry { kind, parts }
}

impl Inner {
    fn take_until(&mut self, synced: Lsn) -> Vec<Waiter> {
        let ready = self
            .waiting
            .iter()
            .take_while(|waiter| waiter.end <= synced);
        let count = ready.count();
        self.waiting.drain(..count).collect()
    }

    /// Locates the entries for [`LogStore::entries`].
    fn find(&self, start: u64, end: u64, max_bytes: usize) -> Vec<EntryLocation> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in start.max(self.index.first)..end {
            let Some(&slot) = self.index.slot(index) else {
                break;
            };
            bytes += slot.len as usize;
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            let term = slot.term;
            found.push(match self.index.cached(index) {
                Some(entry) => EntryLocation::Cached(entry.clone()),
                None => EntryLocation::At(LogId { term, index }, slot),
            });
        }
        found
    }
}

impl Shared {
    /// If `error` shows that the entry at `index` is corrupt, and the engine has flushed that entry, makes the next
    /// start purge all flushed entries. They cannot be purged now, because Raft believes that the log has them.
    fn discard_if_damaged(self: &Arc<Self>, index: u64, error: &Error) {
        let flushed = self.flushed_at_open.filter(|id| index <= id.index);
        let mut inner = self.inner.lock();
        if !is_damage(error) || flushed <= inner.index.purged_at_next_start {
            return;
        }
        inner.index.purged_at_next_start = flushed;
        let batch = RecordBatch {
            records: vec![self.state(&mut inner)],
            entries: Vec::new(),
            then: AfterWrite::Nothing,
        };
        // The caller reports the corruption. If the record is lost, the next run finds the entry again.
        let _ = self.write(inner, batch);
    }

    /// Builds a state record. It includes the commit mark, which is then no longer pending.
    fn state(&self, inner: &mut Inner) -> Record {
        inner.is_commit_mark_dirty = false;
        Record::new(RECORD_STATE, inner.index.encode_state(self.node))
    }

    /// Takes the entries for one WAL append, preceded by a state record if the commit mark is pending. Adds them to the
    /// index, which makes them readable.
    fn next_batch(
        &self,
        inner: &mut Inner,
        entries: &mut std::iter::Peekable<std::vec::IntoIter<Entry>>,
    ) -> Result<RecordBatch> {
        let mut batch = RecordBatch {
            records: Vec::with_capacity(entries.size_hint().0 + 1),
            entries: Vec::with_capacity(entries.size_hint().0),
            then: AfterWrite::Nothing,
        };
        if inner.is_commit_mark_dirty && entries.peek().is_some() {
            batch.records.push(self.state(inner));
        }
        let mut bytes = 0;
        while let Some(entry) = entries.next_if(|_| bytes < APPEND_BYTES) {
            let next = inner.index.next();
            if next.is_some_and(|next| next != entry.id.index) {
                return Err(Error::InvalidArgument(format!(
                    "cannot append entry {}: the next entry must be {next:?}",
                    entry.id
                )));
            }
            let record = Record::of(&entry);
            bytes += record.len();
            batch.entries.push(Some(entry.id));
            inner.index.push(entry, Lsn::ZERO, record.len() as u32);
            batch.records.push(record);
        }
        Ok(batch)
    }

    fn read(&self, id: LogId, slot: Slot) -> Result<Entry> {
        let (_, payload) = self.lookup.lock().read(slot.lsn, slot.len)?;
        let entry = Entry::decode(&payload.into())?;
        if entry.id != id {
            let detail = format!("log record at {}: entry {} is not {id}", slot.lsn, entry.id);
            let offset = u64::from(slot.lsn.offset());
            return Err(firn_io::Error::corruption(&self.dir, offset, detail).into());
        }
        Ok(entry)
    }

    /// Whether the index still has this entry at this location.
    fn has(&self, id: LogId, slot: Slot) -> bool {
        let inner = self.inner.lock();
        let now = inner.index.slot(id.index);
        now.is_some_and(|now| (now.term, now.lsn) == (slot.term, slot.lsn))
    }

    /// Returns a callback that releases the segments that lie entirely before `needed`.
    fn release_segments_before(self: &Arc<Self>, needed: Lsn) -> SyncCallback {
        let weak = Arc::downgrade(self);
        let exec = Arc::clone(&self.env.exec);
        let release = move || {
            if let Some(shared) = weak.upgrade() {
                // The next purge releases any segments that are left over.
                let _ = shared.log.remove_before(needed);
            }
        };
        Box::new(move |result: std::io::Result<()>| {
            if result.is_ok() {
                exec.submit(Priority::Low, Box::new(release));
            }
        })
    }

    fn synced(&self, result: firn_io::Result<Lsn>) {
        match result {
            Ok(synced) => {
                let now = self.env.clock.monotonic();
                let mut inner = self.inner.lock();
                let ready = inner.take_until(synced);
                let write_queue = &mut inner.write_queue;
                write_queue.durable = synced;
                if let Some(oldest) = ready.first() {
                    let waited = now.saturating_sub(oldest.since);
                    write_queue.longest_wait = write_queue.longest_wait.max(waited);
                }
                drop(inner);
                for waiter in ready {
                    (waiter.flushed)(Ok(()));
                }
            }
            Err(error) => {
                let waiting = self.inner.lock().fail(&error);
                fail_callbacks(waiting, &error);
            }
        }
    }
}

#[cfg(test)]
mod tests;
