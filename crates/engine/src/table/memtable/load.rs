//! Bulk-loads an empty memtable with unsorted entries. Used by recovery.
//!
//! 1. [`Loader::push`] copies an entry to its final location in the memtable's arena, and records its address and a
//!    *window*: eight bytes of its key as an order-preserving integer.
//! 2. [`Loader::take_run`] hands out the entries recorded so far, for another thread to sort while pushing continues.
//!    Sorting rarely needs more than the windows.
//! 3. [`Loader::finish`] merges the sorted runs and appends the keys to the tree in ascending order. This needs no
//!    searches or further copies, and produces full nodes.
//!
//! The entries are invisible until the last step.
#![allow(unsafe_code, reason = "entries are identified by address")]

use std::cmp::Ordering as Order;
use std::fmt;
use std::ptr::NonNull;
use std::sync::Arc;

use crate::base::key::{Kind, SeqNo, window};
use crate::table::memtable::arena::{Entry, Header};
use crate::table::memtable::btree::{Counts, Sorted, Tree};
use crate::table::memtable::{INNER, LEAF, Memtable};

/// Entries per run: few enough that their addresses and windows fit in the CPU cache.
const RUN_ENTRIES: usize = 1 << 16;
/// When a new key shortens the common prefix, a run with at most this many entries recomputes its windows immediately.
/// A larger run defers that until it is sorted.
const MAX_EAGER_RECOMPUTE: usize = 1 << 10;

/// An entry that was written and is not yet in the tree.
#[derive(Clone, Copy)]
struct Loaded {
    window: u64,
    entry: NonNull<Header>,
}

/// A batch of one memtable's entries that is sorted as a unit.
pub(crate) struct Run {
    tree: Arc<Tree<LEAF, INNER>>,
    entries: Vec<Loaded>,
    /// Length of the prefix that all keys of the run share. Windows start after it.
    common: usize,
    /// Some windows were computed for a different value of `common`.
    stale: bool,
}

// SAFETY: the pointers refer to entries of the tree that the run keeps alive. The entries are immutable and were
// written before the run was handed to another thread.
unsafe impl Send for Run {}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Run")
            .field("entries", &self.entries.len())
            .finish_non_exhaustive()
    }
}

impl Run {
    fn new(tree: &Arc<Tree<LEAF, INNER>>, common: usize) -> Self {
        Self {
            tree: Arc::clone(tree),
            entries: Vec::new(),
            common,
            stale: false,
        }
    }

    fn entry(&self, loaded: &Loaded) -> Entry<'_> {
        // SAFETY: `push` wrote the entry in the arena of `tree`, before it put its address here.
        unsafe { Entry::from_raw(loaded.entry) }
    }

    /// Recomputes the windows at offset `common`.
    fn set_common(&mut self, common: usize) {
        if self.common == common && !self.stale {
            return;
        }
        let mut entries = std::mem::take(&mut self.entries);
        for loaded in &mut entries {
            loaded.window = window(self.entry(loaded).key(), common);
        }
        self.entries = entries;
        self.common = common;
        self.stale = false;
    }

    fn order(&self, a: &Loaded, b: &Loaded) -> Order {
        a.window.cmp(&b.window).then_with(|| {
            let (a, b) = (self.entry(a), self.entry(b));
            a.key().cmp(b.key()).then(a.trailer().cmp(&b.trailer()))
        })
    }

    /// Sorts the entries by key, then by trailer.
    pub(crate) fn sort(&mut self) {
        self.set_common(self.common);
        let mut entries = std::mem::take(&mut self.entries);
        entries.sort_unstable_by(|a, b| self.order(a, b));
        self.entries = entries;
    }
}

/// Bulk-loads one memtable, which must receive no other writes meanwhile.
#[derive(Debug)]
pub(crate) struct Loader {
    run: Run,
    counts: Counts,
}

impl Loader {
    /// Creates a loader for an empty memtable.
    pub(crate) fn new(memtable: &Memtable) -> Self {
        Self {
            run: Run::new(&memtable.tree, usize::MAX),
            counts: Counts {
                tombstones: 0,
                min_seqno: u64::MAX,
                max_seqno: 0,
            },
        }
    }

    /// Adds a version of a key. It becomes visible when [`finish`](Self::finish) is called.
    ///
    /// # Panics
    ///
    /// If key or value are 4 GiB or longer.
    pub(crate) fn push(&mut self, key: &[u8], seqno: SeqNo, kind: Kind, value: &[u8]) {
        let run = &mut self.run;
        let entry = run.tree.write_entry(key, seqno, kind, value);
        let shared = match run.entries.first() {
            None => run.common.min(key.len()),
            Some(first) => {
                let pairs = run.entry(first).key().iter().zip(key);
                pairs.take_while(|(a, b)| a == b).count()
            }
        };
        if shared < run.common {
            if run.entries.len() <= MAX_EAGER_RECOMPUTE {
                run.set_common(shared);
            } else {
                run.common = shared;
                run.stale = true;
            }
        }
        let window = window(key, run.common);
        run.entries.push(Loaded { window, entry });
        let counts = &mut self.counts;
        counts.tombstones += usize::from(kind == Kind::Delete);
        counts.min_seqno = counts.min_seqno.min(seqno.0);
        counts.max_seqno = counts.max_seqno.max(seqno.0);
    }

    /// Returns a run once enough entries have accumulated. The caller must sort it and pass it to
    /// [`finish`](Self::finish).
    pub(crate) fn take_run(&mut self) -> Option<Run> {
        (self.run.entries.len() >= RUN_ENTRIES).then(|| self.take_any_run())
    }

    pub(super) fn take_any_run(&mut self) -> Run {
        let next = Run::new(&self.run.tree, self.run.common);
        std::mem::replace(&mut self.run, next)
    }

    /// Inserts the sorted `runs` and the remaining pushed entries into the memtable.
    ///
    /// # Panics
    ///
    /// If a run belongs to another memtable.
    pub(crate) fn finish(self, runs: Vec<Run>) {
        let mut all = self.run;
        all.sort();
        assert!(
            runs.iter().all(|run| Arc::ptr_eq(&run.tree, &all.tree)),
            "the run belongs to another memtable"
        );
        // Find the prefix common to all runs. Each run's prefix covers only its own keys, and an empty run has none.
        let filled = || runs.iter().chain([&all]).filter(|r| !r.entries.is_empty());
        let mut common = filled().map(|run| run.common).min().unwrap_or(0);
        if let Some(first) = filled().next().and_then(|run| run.entries.first()) {
            let first = all.entry(first).key();
            for run in filled() {
                let other = run.entries.first().map_or(first, |e| all.entry(e).key());
                let shared = first.iter().zip(other).take_while(|(a, b)| a == b);
                common = common.min(shared.count());
            }
        }
        all.set_common(common);
        for mut run in runs {
            run.set_common(common);
            all.entries.append(&mut run.entries);
        }
        let mut entries = std::mem::take(&mut all.entries);
        // The stable sort detects the sorted runs and merges them.
        entries.sort_by(|a, b| all.order(a, b));
        // Rebuild each key's first eight bytes from the common prefix and the window, without reading the entry.
        let Some(first) = entries.first() else { return };
        let shared = window(&all.entry(first).key()[..common], 0);
        let sorted = entries.iter().map(|loaded| Sorted {
            entry: loaded.entry,
            window: loaded.window,
            first_window: match common {
                0..8 => shared | loaded.window >> (8 * common),
                _ => shared,
            },
        });
        // SAFETY: this tree's `write_entry` created every entry, the entries are sorted, and each appears exactly once.
        unsafe { all.tree.load(sorted, &self.counts) };
    }
}
