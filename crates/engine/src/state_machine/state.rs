//! State of a database with an external log: the applied position, the log time and the cuts that wait for a flush. A
//! *cut* is the set of memtables of all trees, rotated together between two log entries.
//!
//! Besides the position ([`Applied`]), the manifest stores these bytes as the applied state:
//!
//! ```text
//! time u64 (Unix milliseconds) | state of the log's owner (the rest)
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::Clock;
use parking_lot::Mutex;

use crate::base::error::{Error, Result};
use crate::base::key::{NamespaceId, SeqNo};
use crate::base::log_space::LogSpace;
use crate::core::changefeed::{Committed, RecordBuffer};
use crate::state_machine::deadlines::Deadlines;
use crate::tree::version::edit::Applied;
use crate::tree::version::set::VersionSet;
use crate::tree::{BlobSlot, Immutable, TableSlot, Tree};

/// A log that replaces the database's own WAL.
pub trait ExternalLog: Send + Sync + std::fmt::Debug {
    /// Blocks until the entries up to `index` are durable on the local disk. Called from a background thread; may
    /// fsync.
    fn sync_to(&self, index: u64) -> firn_io::Result<()>;
    /// Reports that the files durably hold the state after `applied`, so recovery no longer needs entries up to it.
    /// Called from a background thread; must not block.
    fn flushed(&self, applied: Applied);
    /// Returns the owner's state to store with a flush. `owner` is the state that was loaded at open or last passed
    /// with an entry. The owner can add data that changes too often to be encoded for each entry. Called between two
    /// entries; must neither block nor use the database.
    fn state_to_flush(&self, owner: &Arc<[u8]>) -> Arc<[u8]> {
        Arc::clone(owner)
    }
    /// The oldest version that [`read_changes`](Self::read_changes) can return. It has all applied changes from there
    /// on. Must not block.
    fn oldest_change(&self) -> Option<SeqNo> {
        None
    }
    /// Returns some consecutive changefeed records, the first of which contains the version `from`. Empty if the log no
    /// longer has that version. With `skips_copies`, a batch that only copies keys is returned as a span of versions
    /// without changes. Without it, the log counts as not having that batch. May read from disk.
    fn read_changes(&self, from: SeqNo, skips_copies: bool) -> firn_io::Result<Vec<Committed>> {
        let _ = (from, skips_copies);
        Ok(Vec::new())
    }
}

/// A clock whose Unix time comes from log entries. Monotonic time and sleeping use the real clock.
#[derive(Debug)]
pub struct LogClock {
    inner: Arc<dyn Clock>,
    unix_ms: AtomicU64,
}

impl LogClock {
    /// Creates a clock that stays at `unix_ms` until an entry advances it.
    pub fn new(inner: Arc<dyn Clock>, unix_ms: u64) -> Self {
        Self {
            inner,
            unix_ms: AtomicU64::new(unix_ms),
        }
    }

    /// Advances the clock to an entry's timestamp and returns the resulting time. The clock never goes backwards.
    pub fn advance(&self, unix_ms: u64) -> u64 {
        let before = self.unix_ms.fetch_max(unix_ms, Ordering::AcqRel);
        before.max(unix_ms)
    }
}

impl Clock for LogClock {
    fn unix_ms(&self) -> u64 {
        self.unix_ms.load(Ordering::Acquire)
    }

    fn monotonic(&self) -> Duration {
        self.inner.monotonic()
    }

    fn sleep(&self, duration: Duration) {
        self.inner.sleep(duration);
    }
}

/// The decoded applied state of the manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The highest timestamp of any applied entry, in Unix milliseconds.
    pub time_ms: u64,
    /// Opaque state of the log's owner.
    pub owner: Arc<[u8]>,
}

impl AppliedState {
    /// Encodes the state for the manifest.
    pub fn encode(&self) -> Arc<[u8]> {
        [&self.time_ms.to_le_bytes()[..], &self.owner]
            .concat()
            .into()
    }

    /// Decodes the state from the manifest; `None` if `bytes` is too short.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (time, owner) = bytes.split_first_chunk::<8>()?;
        Some(Self {
            time_ms: u64::from_le_bytes(*time),
            owner: owner.into(),
        })
    }
}

/// A consistent state of the whole database between two log entries, waiting to be flushed.
#[derive(Debug)]
pub struct Cut {
    /// The last entry that the cut includes.
    pub applied: Applied,
    /// The applied state as of that entry.
    pub state: AppliedState,
    /// The last sequence number that the cut includes.
    pub last_seqno: SeqNo,
    /// The rotated memtables, with their trees.
    pub memtables: Vec<(Arc<Tree>, Arc<Immutable>)>,
    /// Namespaces created since the previous cut.
    pub created: Vec<(NamespaceId, String)>,
    /// Namespaces dropped since the previous cut.
    pub dropped: Vec<NamespaceId>,
    /// The next namespace id to assign.
    pub next_namespace: NamespaceId,
}

#[derive(Debug)]
struct Inner {
    applied: Option<Applied>,
    state: AppliedState,
    next_namespace: NamespaceId,
    created: Vec<(NamespaceId, String)>,
    dropped: Vec<NamespaceId>,
    /// The last entry of the newest cut, whether pending or flushed.
    cut_at: Option<Applied>,
    /// Oldest first.
    cuts: VecDeque<Arc<Cut>>,
    flushing: bool,
    /// While set, cuts after this position are not flushed, so that a checkpoint can capture this one.
    flush_limit: Option<Applied>,
}

/// A function that runs before each flush of a cut.
#[derive(Default)]
pub(crate) struct FlushHook(pub(crate) Mutex<Option<Arc<dyn Fn() + Send + Sync>>>);

impl std::fmt::Debug for FlushHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FlushHook")
    }
}

/// The state that a database keeps about its external log.
#[derive(Debug)]
pub struct External {
    /// The external log.
    pub log: Arc<dyn ExternalLog>,
    /// The log time, which serves as the database's clock.
    pub clock: Arc<LogClock>,
    inner: Mutex<Inner>,
    /// The newest batches, for watches.
    pub history: Mutex<RecordBuffer>,
    pub(crate) flush_hook: FlushHook,
    /// Log time of the last durable cut, in Unix milliseconds.
    flushed_ms: AtomicU64,
    /// Log time of the last cut, in Unix milliseconds.
    cut_ms: AtomicU64,
    /// Size of the largest active memtable, in bytes.
    largest_memtable: AtomicUsize,
    /// The memtables were nearly full after the last entry.
    is_nearly_full: AtomicBool,
    /// There may be values that expire.
    may_expire: AtomicBool,
    /// For each namespace, the periods in which its values may expire.
    pub(crate) deadlines: Mutex<BTreeMap<NamespaceId, Deadlines>>,
    /// An entry was applied partially, so the in-memory state matches no log position.
    has_failed: AtomicBool,
    /// What the log needs of the disk, for which the account leaves room.
    pub(crate) log_space: Mutex<LogSpace>,
    /// The directories of the checkpoints that the log's owner has not removed yet.
    pub(crate) checkpoints: Mutex<Vec<PathBuf>>,
}

impl External {
    /// Starts at the position in the manifest and replaces the clock in `env` by the log time.
    ///
    /// Fails if the manifest has only one of the position and the applied state. Such a database was repaired and may
    /// differ from the other replicas.
    pub fn open(
        log: Arc<dyn ExternalLog>,
        env: &mut Env,
        dir: &Path,
        versions: &VersionSet<TableSlot, BlobSlot>,
    ) -> Result<Self> {
        let applied = versions.applied();
        let stored = versions.applied_state();
        let state = stored.as_deref().map(AppliedState::decode);
        let state = match (applied, state) {
            (None, None) => AppliedState::default(),
            (Some(_), Some(Some(state))) => state,
            _ => {
                let detail = "the manifest has an incomplete replicated log position, possibly after a \
                     repair: this database cannot rejoin its cluster";
                return Err(Error::corruption(dir, 0, detail));
            }
        };
        let clock = Arc::new(LogClock::new(Arc::clone(&env.clock), state.time_ms));
        env.clock = Arc::clone(&clock) as Arc<dyn Clock>;
        let flushed_ms = AtomicU64::new(state.time_ms);
        let cut_ms = AtomicU64::new(state.time_ms);
        Ok(Self {
            log,
            clock,
            inner: Mutex::new(Inner {
                applied,
                state,
                next_namespace: versions.next_namespace(),
                created: Vec::new(),
                dropped: Vec::new(),
                cut_at: applied,
                cuts: VecDeque::new(),
                flushing: false,
                flush_limit: None,
            }),
            history: Mutex::new(RecordBuffer::new(SeqNo(versions.last_seqno().0 + 1))),
            flush_hook: FlushHook::default(),
            flushed_ms,
            cut_ms,
            largest_memtable: AtomicUsize::new(0),
            is_nearly_full: AtomicBool::new(false),
            // Existing files have not been inspected, so assume that they have expiring values.
            may_expire: AtomicBool::new(applied.is_some()),
            deadlines: Mutex::default(),
            has_failed: AtomicBool::new(false),
            log_space: Mutex::default(),
            checkpoints: Mutex::default(),
        })
    }

    /// Records that a value with an expiry time was written.
    pub fn note_expiring(&self) {
        self.may_expire.store(true, Ordering::Relaxed);
    }

    /// Whether there may be values that expire.
    pub fn may_expire(&self) -> bool {
        self.may_expire.load(Ordering::Relaxed)
    }

    /// Records that an entry was applied partially. No further cut is made, so the partial state never reaches the
    /// files. After a reopen the entry is replayed on the state before it.
    pub fn fail(&self) {
        self.has_failed.store(true, Ordering::Release);
    }

    /// Fails if an entry was applied partially.
    pub fn check_whole(&self) -> Result<()> {
        if self.has_failed.load(Ordering::Acquire) {
            let detail = "a log entry was only partially applied: reopen the database";
            return Err(Error::Closed(detail));
        }
        Ok(())
    }

    /// The last applied entry and the owner's state as of that entry.
    pub fn applied(&self) -> (Option<Applied>, Arc<[u8]>) {
        let inner = self.inner.lock();
        (inner.applied, Arc::clone(&inner.state.owner))
    }

    /// Records the size of an active memtable. The caller holds the commit lock.
    pub fn note_memtable(&self, bytes: usize) {
        self.largest_memtable.fetch_max(bytes, Ordering::Relaxed);
    }

    /// Size of the largest active memtable, in bytes.
    pub fn largest_memtable(&self) -> usize {
        self.largest_memtable.load(Ordering::Relaxed)
    }

    /// Records whether the memtables are nearly full. A cut clears the flag.
    pub fn set_nearly_full(&self, is_near: bool) {
        self.is_nearly_full.store(is_near, Ordering::Relaxed);
    }

    /// Whether the memtables were nearly full after the last entry.
    pub fn is_nearly_full(&self) -> bool {
        self.is_nearly_full.load(Ordering::Relaxed)
    }

    /// The last entry of the newest cut, whether pending or flushed.
    pub fn cut_at(&self) -> Option<Applied> {
        self.inner.lock().cut_at
    }

    /// Records that an entry was applied. The caller holds the commit lock.
    pub fn set_applied(&self, applied: Applied, time_ms: u64, owner: Option<Arc<[u8]>>) {
        let mut inner = self.inner.lock();
        inner.applied = Some(applied);
        inner.state.time_ms = time_ms;
        if let Some(owner) = owner {
            inner.state.owner = owner;
        }
    }

    /// Assigns an id to a new namespace and records the creation for the next cut. The caller holds the commit lock.
    pub fn create_namespace(&self, name: &str) -> NamespaceId {
        let mut inner = self.inner.lock();
        let id = inner.next_namespace;
        inner.next_namespace = NamespaceId(id.0.saturating_add(1));
        inner.created.push((id, name.to_owned()));
        id
    }

    /// Records a namespace drop for the next cut. The caller holds the commit lock.
    pub fn drop_namespace(&self, id: NamespaceId) {
        let mut inner = self.inner.lock();
        let before = inner.created.len();
        inner.created.retain(|created| created.0 != id);
        if inner.created.len() == before {
            inner.dropped.push(id);
        }
    }

    /// Rotates all memtables as one cut and returns whether it did. Does nothing if no entry was applied since the last
    /// cut, or if an entry was applied partially. Must be called between two entries, under the commit lock.
    pub fn cut<'a>(&self, trees: impl Iterator<Item = &'a Arc<Tree>>, last_seqno: SeqNo) -> bool {
        use firn_io::wal::Lsn;
        if self.check_whole().is_err() {
            return false;
        }
        let mut inner = self.inner.lock();
        let Some(applied) = inner.applied.filter(|_| inner.applied != inner.cut_at) else {
            return false;
        };
        let rotate = |tree: &Arc<Tree>| {
            // There is no WAL, so the position is a placeholder.
            if !tree.rotate(last_seqno, Lsn::ZERO) {
                return None;
            }
            let newest = tree.state().immutables.first().cloned()?;
            Some((Arc::clone(tree), newest))
        };
        let cut = Cut {
            applied,
            state: AppliedState {
                time_ms: inner.state.time_ms,
                owner: self.log.state_to_flush(&inner.state.owner),
            },
            last_seqno,
            memtables: trees.filter_map(rotate).collect(),
            created: std::mem::take(&mut inner.created),
            dropped: std::mem::take(&mut inner.dropped),
            next_namespace: inner.next_namespace,
        };
        inner.cut_at = Some(applied);
        self.cut_ms.store(inner.state.time_ms, Ordering::Release);
        self.set_nearly_full(false);
        self.largest_memtable.store(0, Ordering::Relaxed);
        inner.cuts.push_back(Arc::new(cut));
        true
    }

    /// Claims the flush slot if a cut is due and no flush is running. Returns whether it succeeded.
    pub fn begin_flush(&self) -> bool {
        let mut inner = self.inner.lock();
        let begins = !inner.flushing && inner.due().is_some();
        inner.flushing |= begins;
        begins
    }

    /// Releases the flush slot.
    pub fn end_flush(&self) {
        self.inner.lock().flushing = false;
    }

    /// Whether a pending cut that ends at or before `last` may be flushed.
    pub(crate) fn has_due_up_to(&self, last: SeqNo) -> bool {
        let inner = self.inner.lock();
        inner.due().is_some_and(|cut| cut.last_seqno <= last)
    }

    /// The number of cuts that wait for a flush.
    pub fn waiting(&self) -> usize {
        self.inner.lock().cuts.len()
    }

    /// The memory of the cuts that wait for a flush, in bytes.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        let inner = self.inner.lock();
        let memtables = inner.cuts.iter().flat_map(|cut| &cut.memtables);
        let bytes = memtables.map(|(_, immutable)| immutable.memtable.memory_bytes() as u64);
        bytes.sum()
    }

    /// Whether a cut at or before `cut_at` still waits for a flush.
    pub fn waits_for(&self, cut_at: Option<Applied>) -> bool {
        let inner = self.inner.lock();
        let front = inner.cuts.front();
        front.is_some_and(|front| Some(front.applied) <= cut_at)
    }

    /// The oldest cut that may be flushed.
    pub fn due(&self) -> Option<Arc<Cut>> {
        self.inner.lock().due()
    }

    /// Records that the oldest cut has been flushed.
    pub fn finish_cut(&self, cut: &Arc<Cut>) {
        self.flushed_ms
            .fetch_max(cut.state.time_ms, Ordering::AcqRel);
        let mut inner = self.inner.lock();
        if inner
            .cuts
            .front()
            .is_some_and(|front| Arc::ptr_eq(front, cut))
        {
            inner.cuts.pop_front();
        }
    }

    /// Log time of the last cut, flushed or not, in Unix milliseconds.
    pub fn cut_ms(&self) -> u64 {
        self.cut_ms.load(Ordering::Acquire)
    }

    /// Log time of the last durable cut, in Unix milliseconds. No replayed entry can see a value that had expired by
    /// then.
    pub fn flushed_ms(&self) -> u64 {
        self.flushed_ms.load(Ordering::Acquire)
    }

    /// Holds back the flush of any cut made after this call.
    pub fn close_gate(&self) {
        let mut inner = self.inner.lock();
        inner.flush_limit = inner.cut_at;
    }

    /// Undoes [`Self::close_gate`].
    pub fn lift_gate(&self) {
        self.inner.lock().flush_limit = None;
    }
}

impl Inner {
    fn due(&self) -> Option<Arc<Cut>> {
        let front = self.cuts.front()?;
        let is_due = self
            .flush_limit
            .is_none_or(|flush_limit| front.applied <= flush_limit);
        is_due.then(|| Arc::clone(front))
    }
}
