//! The LSM tree of one namespace: its memtables and levels, and how readers access them.
//!
//! Readers load an immutable [`TreeState`] without a lock and may keep it as long as they need. Memtable rotation,
//! flush and compaction build a new state and swap it in with [`Tree::update`].
//!
//! **Invariants.** Only the holder of the commit lock inserts into `active` or rotates it. For every key, everything in
//! `active` is newer than everything in `immutables`, which are ordered newest first and are all newer than L0, and so
//! on down the levels.

pub(crate) mod deleted_ranges;
pub(crate) mod read_debt;
pub(crate) mod schedule_state;
pub(crate) mod trees;
pub mod version;

use std::any::Any;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::{ArcSwap, ArcSwapOption};
use firn_io::wal::Lsn;
use parking_lot::Mutex;

use crate::base::error::Error;
use crate::base::key::{NamespaceId, SeqNo};
use crate::table::blob::BlobFile;
use crate::table::memtable::{ChunkPool, Memtable};
use crate::table::sstable::{Table, key_hash};
use crate::tree::deleted_ranges::DeletedRanges;
use crate::tree::read_debt::ReadDebt;
use crate::tree::version::{LevelFile, Version};

/// The levels of a tree, with a reader slot for each file.
pub(crate) type Levels = Version<TableSlot, BlobSlot>;

/// An SSTable in a level.
pub(crate) type TableFile = LevelFile<TableSlot>;

/// Holds the reader of an SSTable while the file is open.
pub(crate) type TableSlot = Slot<Table>;

/// Holds the reader of a blob file while the file is open.
pub(crate) type BlobSlot = Slot<BlobFile>;

/// Holds a file's reader while the file is open. Files that have not been read recently are closed, to keep indexes and
/// filters within the memory budget and open files within their limit.
#[derive(Debug)]
pub struct Slot<T> {
    open: ArcSwapOption<T>,
    /// Reference bit for CLOCK eviction: the file was read since the clock hand last passed.
    used: AtomicBool,
}

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Self {
            open: ArcSwapOption::empty(),
            used: AtomicBool::new(false),
        }
    }
}

impl<T> Slot<T> {
    /// Returns the reader if the file is open, and marks it as used.
    #[inline]
    pub fn get(&self) -> Option<Arc<T>> {
        arc_swap::Guard::into_inner(self.borrow())
    }

    /// Like [`get`](Self::get), but cheaper. Hold the guard only briefly.
    #[inline]
    pub fn borrow(&self) -> arc_swap::Guard<Option<Arc<T>>> {
        self.note_use();
        self.borrow_unnoted()
    }

    /// Like [`borrow`](Self::borrow), but does not mark the file as used. The caller must call
    /// [`note_use`](Self::note_use) if it goes on to read the file.
    #[inline]
    pub fn borrow_unnoted(&self) -> arc_swap::Guard<Option<Arc<T>>> {
        self.open.load()
    }

    /// Marks the file as recently used.
    #[inline]
    pub fn note_use(&self) {
        // Store only on change: readers on all cores share this cache line.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the reader without marking the file as used.
    pub fn peek(&self) -> Option<Arc<T>> {
        self.open.load_full()
    }

    /// Installs `opened` unless another thread has installed a reader first. Returns the installed reader and whether
    /// it is `opened`.
    pub fn install(&self, opened: Arc<T>) -> (Arc<T>, bool) {
        let none: Option<Arc<T>> = None;
        let before = self.open.compare_and_swap(&none, Some(Arc::clone(&opened)));
        self.used.store(true, Ordering::Relaxed);
        match &*before {
            Some(other) => (Arc::clone(other), false),
            None => (opened, true),
        }
    }

    /// Replaces the reader `old`. Returns false if the slot holds another reader or none.
    pub(crate) fn replace(&self, old: &Arc<T>, new: Arc<T>) -> bool {
        let before = self.open.compare_and_swap(Arc::as_ptr(old), Some(new));
        before
            .as_ref()
            .is_some_and(|before| Arc::ptr_eq(before, old))
    }

    /// Returns and clears the used flag.
    pub fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    /// Empties the slot. Threads that already hold the reader can keep using it.
    pub fn close(&self) -> Option<Arc<T>> {
        self.open.swap(None)
    }
}

/// A memtable that accepts no more writes and is waiting to be flushed.
#[derive(Debug)]
pub struct Immutable {
    /// The memtable.
    pub memtable: Arc<Memtable>,
    /// All of the tree's operations up to this sequence number are in this memtable or in older sources.
    pub last_seqno: SeqNo,
    /// Start of the oldest WAL record that the memtable needs.
    pub first_lsn: Lsn,
    /// If the WAL has records of other trees, it must be durable up to here before the flush. An SSTable must never
    /// hold half of a batch whose other half, in another tree, can be lost with the WAL.
    pub end_lsn: Lsn,
}

/// An immutable view of a tree's memtables and levels.
#[derive(Clone, Debug)]
pub struct TreeState {
    /// The memtable that receives writes.
    pub active: Arc<Memtable>,
    /// Memtables waiting to be flushed, newest first.
    pub immutables: Vec<Arc<Immutable>>,
    /// The SSTables and blob files.
    pub levels: Arc<Levels>,
}

/// A tree's state for `compaction::survey`, which estimates how much of its data is obsolete.
#[derive(Debug, Default)]
pub(crate) struct SurveyState {
    /// A timer for the next survey is set.
    pub(crate) is_armed: AtomicBool,
    /// The last survey found that the tree gets few writes, and the tree has not been flushed since.
    pub(crate) is_quiet: AtomicBool,
    /// With an external log: a flush of the active memtable would free space.
    pub(crate) wants_cut: AtomicBool,
    /// Held by the thread that surveys the memtable. Taken before the commit lock.
    pub(crate) memtable: Mutex<MemtableSurvey>,
}

/// How far a memtable has been surveyed.
#[derive(Debug, Default)]
pub(crate) struct MemtableSurvey {
    pub(crate) memtable: Weak<Memtable>,
    /// The entries up to this sequence number are surveyed.
    pub(crate) last_seqno: SeqNo,
    /// The number of keys among those entries.
    pub(crate) keys: usize,
    /// Estimated bytes of files that those entries make obsolete.
    pub(crate) hidden_bytes: u64,
}

/// Value of `active_first_lsn` while the active memtable is empty and needs no WAL record.
const NO_LSN: u64 = u64::MAX;

/// The tree of one namespace.
pub struct Tree {
    /// The namespace's ID.
    pub id: NamespaceId,
    /// The namespace's name.
    pub name: Arc<str>,
    /// The hash of the name. A batch records it, so that a handle from another database with the same ID is refused.
    pub(crate) name_hash: u64,
    state: ArcSwap<TreeState>,
    change: Mutex<()>,
    /// Where the first record in the active memtable starts. Written under the commit lock.
    active_first_lsn: AtomicU64,
    /// The active memtable contains deletes, and `ScheduleState` has recorded the time of the first.
    deletes: AtomicBool,
    /// Set when the namespace is dropped. Handles to it then report that it does not exist.
    dropped: AtomicBool,
    /// See [`Tree::horizon`].
    horizon: AtomicU64,
    /// Whether a flush is running. A tree flushes one memtable at a time, oldest first.
    pub flushing: AtomicBool,
    /// Set while a step of a manual compaction runs or waits to start. No other compaction of this tree may start then.
    pub(crate) is_reserved: AtomicBool,
    /// The number of compactions that are queued or running.
    pub(crate) compactions: AtomicUsize,
    /// Accumulated cost of reads that had to search several sorted runs.
    pub read_debt: ReadDebt,
    /// Number of deleted keys that scans have skipped since they last caused a flush.
    pub(crate) skipped_keys: AtomicU64,
    /// Key ranges known to contain no live key.
    pub voids: DeletedRanges,
    /// The state of the search for obsolete data.
    pub(crate) survey: SurveyState,
    /// The bytes that blob garbage collection must still write; negative if it is ahead (see `core::collection_debt`).
    pub(crate) collection_balance: Mutex<i64>,
    /// The database handle that the methods of `Namespace` use. It is stored here so that a `Namespace` stays one
    /// pointer. Its type is erased because it is defined in a higher layer.
    pub(crate) owner: OnceLock<Weak<dyn Any + Send + Sync>>,
    chunks: Arc<ChunkPool>,
}

impl Tree {
    /// A tree with these levels and an empty memtable, whose memory comes from `chunks`.
    pub fn new(
        id: NamespaceId,
        name: Arc<str>,
        levels: Arc<Levels>,
        chunks: Arc<ChunkPool>,
    ) -> Self {
        let active = Arc::new(Memtable::in_pool(&chunks));
        Self {
            id,
            name_hash: key_hash(name.as_bytes()),
            name,
            state: ArcSwap::from_pointee(TreeState {
                active,
                immutables: Vec::new(),
                levels,
            }),
            change: Mutex::new(()),
            active_first_lsn: AtomicU64::new(NO_LSN),
            deletes: AtomicBool::new(false),
            dropped: AtomicBool::new(false),
            horizon: AtomicU64::new(0),
            flushing: AtomicBool::new(false),
            is_reserved: AtomicBool::new(false),
            compactions: AtomicUsize::new(0),
            read_debt: ReadDebt::default(),
            skipped_keys: AtomicU64::new(0),
            voids: DeletedRanges::default(),
            survey: SurveyState::default(),
            collection_balance: Mutex::new(0),
            owner: OnceLock::new(),
            chunks,
        }
    }

    /// Whether the tree belongs to the open database whose memtable pool is `chunks`. Each open has its own pool.
    #[inline]
    pub(crate) fn uses_pool(&self, chunks: &Arc<ChunkPool>) -> bool {
        Arc::ptr_eq(&self.chunks, chunks)
    }

    /// The error for a namespace handle from another database: one with this tree's ID but a different name.
    #[cold]
    pub(crate) fn foreign_handle(&self) -> Error {
        Error::InvalidArgument(format!(
            "the namespace handle belongs to another database: here its ID {} is that of {:?}. \
             Get the handle from the database that you use it with",
            self.id.0, self.name
        ))
    }

    /// Borrows the current state. Cheap; hold the guard for one operation only.
    #[inline]
    pub fn state(&self) -> arc_swap::Guard<Arc<TreeState>> {
        self.state.load()
    }

    /// Returns the current state for long-term use.
    pub fn pin_state(&self) -> Arc<TreeState> {
        self.state.load_full()
    }

    /// The sequence number up to which compactions may have removed all evidence of a write, for example by dropping a
    /// tombstone (see `read::unchanged`). Load the tree's state first and the horizon second, so that the horizon
    /// covers that state.
    pub(crate) fn horizon(&self) -> SeqNo {
        SeqNo(self.horizon.load(Ordering::Acquire))
    }

    /// Raises the horizon to `seqno`. Call this before the manifest edit that removes the last evidence of writes up to
    /// `seqno`. After the edit is too late, because any other job may then make the edited levels visible to readers.
    pub(crate) fn raise_horizon(&self, seqno: SeqNo) {
        self.horizon.fetch_max(seqno.0, Ordering::Release);
    }

    /// Applies `change` to a copy of the current state and swaps the copy in. `change` must not wait for the disk,
    /// because a writer that rotates the memtable waits for it.
    pub fn update(&self, change: impl FnOnce(&mut TreeState)) {
        let _exclusive = self.change.lock();
        let mut state = TreeState::clone(&self.state.load());
        change(&mut state);
        self.state.store(Arc::new(state));
    }

    /// Records that the WAL record at `lsn` went into the active memtable. Returns whether it is the memtable's first
    /// record. The caller must hold the commit lock.
    #[inline]
    pub fn note_record(&self, lsn: Lsn) -> bool {
        let is_first = self.active_first_lsn.load(Ordering::Relaxed) == NO_LSN;
        if is_first {
            self.active_first_lsn.store(lsn.0, Ordering::Relaxed);
        }
        is_first
    }

    /// Whether a compaction is queued or running.
    pub(crate) fn is_being_compacted(&self) -> bool {
        self.compactions.load(Ordering::Acquire) > 0
    }

    /// Records that the active memtable contains deletes. Returns `true` if that was not yet recorded.
    #[inline]
    pub fn note_deletes(&self) -> bool {
        !self.deletes.load(Ordering::Relaxed) && !self.deletes.swap(true, Ordering::Relaxed)
    }

    /// Clears the flag set by [`note_deletes`](Self::note_deletes).
    pub fn forget_deletes(&self) {
        self.deletes.store(false, Ordering::Relaxed);
    }

    /// Makes the active memtable immutable unless it is empty, and returns whether it did. The caller must hold the
    /// commit lock. `last_seqno` and `end_lsn` are the latest assigned values.
    pub fn rotate(&self, last_seqno: SeqNo, end_lsn: Lsn) -> bool {
        let first_lsn = self.active_first_lsn.load(Ordering::Relaxed);
        if first_lsn == NO_LSN {
            return false;
        }
        self.update(|state| {
            let memtable =
                std::mem::replace(&mut state.active, Arc::new(Memtable::in_pool(&self.chunks)));
            let retired = Immutable {
                memtable,
                last_seqno,
                first_lsn: Lsn(first_lsn),
                end_lsn,
            };
            state.immutables.insert(0, Arc::new(retired));
            // Reset under the `change` lock, so that `needs_log_from` finds the LSN either here or in `immutables`.
            self.active_first_lsn.store(NO_LSN, Ordering::Relaxed);
            self.survey.wants_cut.store(false, Ordering::Relaxed);
        });
        true
    }

    /// Returns the oldest WAL position that each non-empty memtable needs.
    pub fn needs_log_from(&self) -> Vec<Lsn> {
        let _no_rotation = self.change.lock();
        let state = self.state.load();
        let active = Some(self.active_first_lsn.load(Ordering::Relaxed));
        let active = active.filter(|&lsn| lsn != NO_LSN).map(Lsn);
        let waiting = state.immutables.iter().map(|i| i.first_lsn);
        waiting.chain(active).collect()
    }

    /// Memory of all memtables, in bytes.
    pub fn memtable_bytes(&self) -> usize {
        let state = self.state.load();
        let waiting: usize = state
            .immutables
            .iter()
            .map(|i| i.memtable.memory_bytes())
            .sum();
        state.active.memory_bytes() + waiting
    }

    /// Whether the namespace has been dropped.
    pub fn is_dropped(&self) -> bool {
        self.dropped.load(Ordering::Acquire)
    }

    /// Marks the namespace as dropped. The first call returns the bytes of memtable memory to release from the budget;
    /// later calls return 0.
    pub fn set_dropped(&self) -> usize {
        // Under this lock, a concurrent flush either releases its memtable's bytes itself or sees the flag.
        let _no_change = self.change.lock();
        if self.dropped.swap(true, Ordering::AcqRel) {
            0
        } else {
            self.memtable_bytes()
        }
    }

    /// Removes a flushed memtable and installs the levels that now hold its data. Returns the bytes to release from the
    /// memory budget.
    pub fn finish_flush(&self, flushed: &Arc<Immutable>, levels: Arc<Levels>) -> usize {
        let mut bytes = 0;
        self.update(|state| {
            state.levels = levels;
            state
                .immutables
                .retain(|immutable| !Arc::ptr_eq(immutable, flushed));
            if !self.is_dropped() {
                bytes = flushed.memtable.memory_bytes();
            }
        });
        bytes
    }
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tree")
            .field("id", &self.id)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
