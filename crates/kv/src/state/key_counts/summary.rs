//! The key statistics of `INFO`, which clients request whenever they connect and which must therefore be cheap.
//!
//! A request starts a count in the background and waits briefly for it. If the count takes longer, the request gets the
//! previous result. A small namespace is counted for every request. Counts of a larger one are spaced so that they take
//! at most 2 % of one CPU, unless more than 5 % of it may have changed.

use std::collections::BTreeMap;
use std::time::Duration;

use firn_common::wire_struct;
use firn_engine::key_sample::StoredEntries;
use firn_engine::{Db, Namespace, Result};
use parking_lot::{Condvar, Mutex};

use super::{KeyCounts, MIN_INCREMENTAL_KEYS, Tally};

/// A count that takes this long is slow. In a small namespace, that means that it has skipped many deleted or expired
/// keys.
const SLOW_COUNT: Duration = Duration::from_millis(100);
/// The pause after the count of a large namespace: at least this long, and this many times the count's duration.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 50;
/// A new count starts without the pause once `1 / ENTRIES_PER_CHANGE` of the keys or stored entries may have changed.
const ENTRIES_PER_CHANGE: u64 = 20;

/// The keys of a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySummary {
    /// The number of keys.
    pub keys: u64,
    /// The number of keys that expire, and their mean time to live in milliseconds. `None` until a count has finished.
    pub expiring: Option<(u64, u64)>,
}

#[derive(Debug, Default)]
struct State {
    last: Option<Tally>,
    /// What was stored when `last` was counted, and whether that count was slow.
    stored: StoredEntries,
    was_slow: bool,
    is_running: bool,
    /// No count starts before this monotonic time.
    next_at: Duration,
}

impl State {
    fn is_outdated(&self, stored: StoredEntries) -> bool {
        let counted = self.stored.entries;
        if stored.entries.abs_diff(counted) > counted / ENTRIES_PER_CHANGE {
            return true;
        }
        // Deleting a key that is in a memtable does not change the number of entries, so also look at the number of
        // writes. That number includes other namespaces, so it may not trigger a count that was slow.
        let writes = stored.version.0.saturating_sub(self.stored.version.0);
        let keys = self.last.map_or(0, |tally| tally.keys);
        !self.was_slow && writes > keys / ENTRIES_PER_CHANGE
    }
}

/// The last result for each namespace, by its id.
#[derive(Debug, Default)]
pub struct Summaries {
    states: Mutex<BTreeMap<u32, State>>,
    finished: Condvar,
}

impl Summaries {
    /// Whether a count is due. If so, the caller must run [`Summaries::refresh`].
    pub(crate) fn begin(&self, db: &Db, namespace: &Namespace, now: Duration) -> bool {
        let stored = db.stored_entries(namespace);
        let mut states = self.states.lock();
        let state = states.entry(namespace.id().0).or_default();
        let is_due = !state.is_running && (state.is_outdated(stored) || state.next_at <= now);
        state.is_running |= is_due;
        is_due
    }

    /// Counts a namespace. `now` returns the monotonic time, and `now_ms` the time by which keys expire. Blocks.
    pub(crate) fn refresh(
        &self,
        (counts, db): (&KeyCounts, &Db),
        namespace: &Namespace,
        now: impl Fn() -> Duration,
        now_ms: impl Fn() -> u64,
    ) -> Result<()> {
        let started = now();
        let stored = db.stored_entries(namespace);
        let tally = counts.count_or_estimate(db, namespace, now_ms);
        let took = now().saturating_sub(started);
        let pause = if stored.entries < MIN_INCREMENTAL_KEYS && took < SLOW_COUNT {
            Duration::ZERO
        } else {
            MIN_PAUSE.max(took * PAUSE_FACTOR)
        };
        let state = State {
            last: tally.as_ref().ok().copied(),
            stored,
            was_slow: took >= SLOW_COUNT,
            is_running: false,
            next_at: now() + pause,
        };
        self.states.lock().insert(namespace.id().0, state);
        self.finished.notify_all();
        tally.map(drop)
    }

    /// The last result, after up to `wait` for a running count. Blocks.
    pub(crate) fn get(
        &self,
        db: &Db,
        namespace: &Namespace,
        wait: Duration,
        now_ms: u64,
    ) -> KeySummary {
        let id = namespace.id().0;
        let mut states = self.states.lock();
        let is_running =
            |states: &mut BTreeMap<u32, State>| states.get(&id).is_some_and(|txn| txn.is_running);
        self.finished.wait_while_for(&mut states, is_running, wait);
        let last = states.get(&id).and_then(|state| state.last);
        drop(states);
        let keys = last.map_or_else(|| db.approximate_count(namespace), |tally| tally.keys);
        KeySummary {
            keys: keys.min(db.stored_entries(namespace).entries),
            expiring: last.map(|tally| {
                let mean_ms = tally.expiry_sum_ms / u128::from(tally.expiring.max(1));
                (tally.expiring, (mean_ms as u64).saturating_sub(now_ms))
            }),
        }
    }
}

wire_struct!(KeySummary { keys, expiring });
