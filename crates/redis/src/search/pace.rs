//! Bounds the work that waits for the upkeep, because a search must read every document that is not indexed yet.
//!
//! Only the upkeep learns what a document costs. So writers get a *credit* of marks and bytes for one turn, which is
//! renewed once at most [`MAX_TURNS_LEFT`] turns of documents are left. The bytes follow what a turn gets through.
//!
//! | Who | Waits until |
//! |---|---|
//! | a write of indexed keys | there is credit; large writes take it in the order of their arrival |
//! | a search | the documents are indexed, if they are a good part of a turn. Writers wait with it |
//! | a move | its last piece is indexed |
//!
//! # Invariants
//!
//! 1. **No result depends on this.** Every wait has a limit, after which the request runs. Nothing is stored.
//! 2. **Whoever waits has a turn coming:** at half of the credit the upkeep ends its rest.
//! 3. **Blind writes never wait.** Their marks cost the upkeep less than they cost their writer, except for the one
//!    that removes a document.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use firn_io::work::waiting;
use firn_kv::state::backlog::Backlog;
use firn_store::dedup::OnCancel;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::timeout;

pub(super) const MAX_MARKS: usize = 4_096;
const MIN_CREDIT_BYTES: usize = 512 << 10;
const MAX_CREDIT_BYTES: usize = 16 << 20;
/// A turn without writes takes this share off the credit, because the next documents may be of another kind.
const IDLE_DECAY_DIVISOR: usize = 8;
/// With one, the upkeep would run dry before the writers that it has released have committed.
pub(super) const MAX_TURNS_LEFT: usize = 2;
/// A search reads this share of a turn itself.
const SEARCH_SHARE_DIVISOR: usize = 4;
/// A write up to this size does not queue behind others.
const SMALL_WRITE_BYTES: usize = 4 << 10;
/// The longest wait of a small write or a move, and of anybody for an upkeep that ends no turn.
const SHORT_WAIT: Duration = Duration::from_secs(1);
/// A large write waits at most this long, so that even many connections add little behind the upkeep's back.
const LONG_WAIT: Duration = Duration::from_secs(10);

/// What writers had done when a turn began, before it took its snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct TurnStart {
    number: u64,
    marks: usize,
    written_bytes: usize,
}

/// What a turn has done and left. The default is a turn without work.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TurnEnd {
    pub(super) marks_taken: usize,
    pub(super) documents_left: usize,
    pub(super) has_spans_left: bool,
    /// By how many marks writers may go on, if not by all that the turn has found.
    pub(super) marks_allowed: Option<usize>,
}

#[derive(Debug, Default)]
struct State {
    marks: usize,
    /// The credit beyond [`MIN_CREDIT_BYTES`].
    earned_bytes: usize,
    /// Of the writes that have ended, and that no finished turn has seen.
    written_bytes: usize,
    /// Those, and the writes that have begun since the last turn. So a write that hangs keeps no credit.
    spent_bytes: usize,
    has_waiting_search: bool,
    /// The numbers of the last turns that have begun and ended.
    begun: u64,
    ended: u64,
    last: TurnEnd,
}

impl State {
    fn credit_bytes(&self) -> usize {
        MIN_CREDIT_BYTES + self.earned_bytes
    }

    fn has_bytes_for_turn(&self) -> bool {
        self.written_bytes > self.credit_bytes() / 2
    }

    fn is_overloaded(&self) -> bool {
        self.last.documents_left > MAX_TURNS_LEFT * self.last.marks_taken
    }

    fn holds_writers(&self) -> bool {
        self.marks > MAX_MARKS
            || self.written_bytes > self.credit_bytes()
            || self.is_overloaded()
            || self.has_waiting_search
    }

    fn holds_searches(&self) -> bool {
        self.has_bytes_for_turn()
            || self.last.documents_left > self.last.marks_taken / SEARCH_SHARE_DIVISOR
    }

    fn holds_moves(&self) -> bool {
        self.last.has_spans_left || self.is_overloaded()
    }

    fn admits(&self, bytes: usize) -> bool {
        let credit = self.credit_bytes();
        let fits = bytes <= SMALL_WRITE_BYTES || self.spent_bytes + bytes.min(credit / 2) <= credit;
        fits && !self.holds_writers()
    }

    fn end_turn(&mut self, start: TurnStart, end: TurnEnd) {
        let mut credit = self.credit_bytes();
        if end.documents_left > 0 {
            credit /= 2;
        } else if start.written_bytes > credit / 2 {
            credit *= 2;
        } else if start.written_bytes == 0 {
            credit -= credit / IDLE_DECAY_DIVISOR;
        }
        self.earned_bytes = credit
            .min(MAX_CREDIT_BYTES)
            .saturating_sub(MIN_CREDIT_BYTES);
        self.marks = self
            .marks
            .saturating_sub(end.marks_allowed.unwrap_or(start.marks));
        self.written_bytes = self.written_bytes.saturating_sub(start.written_bytes);
        self.spent_bytes = self.written_bytes;
        self.ended = start.number;
        self.last = end;
        self.has_waiting_search &= self.holds_searches();
    }
}

/// How far the upkeep of indexes is behind.
#[derive(Debug, Default)]
pub struct Pace {
    is_on: AtomicBool,
    /// That of the task that runs the upkeep.
    runtime: OnceLock<Handle>,
    state: Mutex<State>,
    large_writes: tokio::sync::Mutex<()>,
    queued_keys: QueuedKeys,
    wanted: Notify,
    turn_ended: Notify,
    credit_renewed: Notify,
    searches_released: Notify,
}

/// For the hash of each key, the number of large writes that wait with it.
#[derive(Debug, Default)]
struct QueuedKeys(Mutex<BTreeMap<u64, usize>>);

impl QueuedKeys {
    fn has_any(&self, keys: &[u64]) -> bool {
        let queued = self.0.lock();
        keys.iter().any(|key| queued.contains_key(key))
    }

    /// Counts the keys until the result is dropped.
    fn add(&self, keys: &[u64]) -> OnCancel<impl FnOnce()> {
        let mut queued = self.0.lock();
        for key in keys {
            *queued.entry(*key).or_default() += 1;
        }
        OnCancel::new(move || self.remove(keys))
    }

    fn remove(&self, keys: &[u64]) {
        let mut queued = self.0.lock();
        for key in keys {
            if let Some(count @ 2..) = queued.remove(key) {
                queued.insert(*key, count - 1);
            }
        }
    }
}

/// A write that has taken credit. Drop it when the write has ended.
#[derive(Debug)]
pub struct Admission<'a> {
    pace: &'a Pace,
    bytes: usize,
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        let mut state = self.pace.state.lock();
        let was_due = state.has_bytes_for_turn();
        state.written_bytes += self.bytes;
        if !was_due && state.has_bytes_for_turn() {
            self.pace.hurry();
        }
    }
}

impl Pace {
    /// Declares that this task runs the upkeep whenever it is [wanted](Self::wanted). Until then nobody waits.
    pub fn attach_task(&self) {
        self.runtime.get_or_init(Handle::current);
    }

    /// Whether this server has generations of indexes, and its upkeep can work.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Lets everybody go, who would wait in vain.
    pub fn turn_off(&self) {
        self.is_on.store(false, Relaxed);
        let start = self.begin_turn();
        self.end_turn(start, TurnEnd::default());
    }

    pub(super) fn turn_on(&self) {
        self.is_on.store(self.runtime.get().is_some(), Relaxed);
    }

    #[cfg(test)]
    pub(super) fn marks(&self) -> usize {
        self.state.lock().marks
    }

    pub(super) fn record_marked(&self, count: usize) {
        if count == 0 {
            return;
        }
        let mut state = self.state.lock();
        let before = state.marks;
        state.marks += count;
        if (before..state.marks).contains(&(MAX_MARKS / 2)) {
            self.hurry();
        }
    }

    pub(super) fn begin_turn(&self) -> TurnStart {
        let mut state = self.state.lock();
        state.begun += 1;
        TurnStart {
            number: state.begun,
            marks: state.marks,
            written_bytes: state.written_bytes,
        }
    }

    pub(super) fn end_turn(&self, start: TurnStart, end: TurnEnd) {
        let mut state = self.state.lock();
        state.end_turn(start, end);
        if state.marks > MAX_MARKS / 2 || state.has_bytes_for_turn() {
            self.hurry();
        }
        if !state.holds_searches() {
            self.searches_released.notify_waiters();
        }
        if !state.holds_writers() {
            self.credit_renewed.notify_waiters();
        }
        self.turn_ended.notify_waiters();
    }

    /// Ends the rest of the upkeep.
    pub(super) fn hurry(&self) {
        self.wanted.notify_one();
    }

    /// Resolves when the upkeep should end its rest.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    /// Waits for `event` up to `limit`, as long as the upkeep ends turns.
    async fn wait<T>(
        &self,
        mut limit: Duration,
        mut event: Pin<&mut (dyn Future<Output = T> + Send)>,
    ) -> Option<T> {
        loop {
            let ended = self.state.lock().ended;
            if let Ok(value) = timeout(limit.min(SHORT_WAIT), &mut event).await {
                return Some(value);
            }
            limit = limit.saturating_sub(SHORT_WAIT);
            if limit.is_zero() || self.state.lock().ended == ended {
                return None;
            }
        }
    }

    fn spend(&self, state: &mut State, bytes: usize) -> Admission<'_> {
        state.spent_bytes += bytes;
        Admission { pace: self, bytes }
    }

    fn try_spend(&self, bytes: usize) -> Option<Admission<'_>> {
        let mut state = self.state.lock();
        if self.is_on() && !state.admits(bytes) {
            return None;
        }
        Some(self.spend(&mut state, bytes))
    }

    /// Takes credit for a write of indexed keys. Waits for at most half of the time that its sender allows.
    pub(crate) async fn admit(
        &self,
        bytes: usize,
        keys: &[u64],
        max_wait: Option<Duration>,
        backlog: &Backlog,
    ) -> Admission<'_> {
        // A client may give up on a write that waits here. Its next write of that key must not go first.
        let is_large = bytes > SMALL_WRITE_BYTES || self.queued_keys.has_any(keys);
        let is_first = !is_large || self.large_writes.try_lock().is_ok();
        if is_first && let Some(admission) = self.try_spend(bytes) {
            return admission;
        }
        backlog.count_delayed();
        let _queued = is_large.then(|| self.queued_keys.add(keys));
        let in_turn = pin!(async {
            let _first = if is_large {
                Some(self.large_writes.lock().await)
            } else {
                None
            };
            let renewed = self.credit_renewed.notified();
            if let Some(admission) = self.try_spend(bytes) {
                return admission;
            }
            // It does not ask again, or faster writers could starve it.
            renewed.await;
            self.spend(&mut self.state.lock(), bytes)
        });
        let own_limit = if is_large { LONG_WAIT } else { SHORT_WAIT };
        let limit = max_wait.map_or(own_limit, |wait| own_limit.min(wait / 2));
        let admission = self.wait(limit, in_turn).await;
        admission.unwrap_or_else(|| self.spend(&mut self.state.lock(), bytes))
    }

    pub(super) fn holds_searches(&self) -> bool {
        self.is_on() && self.state.lock().holds_searches()
    }

    /// Like [`Pace::wait_to_search`], on the blocking pool.
    pub(super) fn block_to_search(&self, limit: Duration) {
        if let Some(runtime) = self.runtime.get() {
            waiting(|| runtime.block_on(self.wait_to_search(limit)));
        }
    }

    /// Waits up to `limit` until a search would read few documents that are not indexed.
    pub(super) async fn wait_to_search(&self, limit: Duration) {
        let released = pin!(self.searches_released.notified());
        {
            let mut state = self.state.lock();
            if !state.holds_searches() {
                return;
            }
            state.has_waiting_search = true;
        }
        self.wait(limit, released).await;
    }

    /// Waits a moment for a turn that sees all keys that have moved here. Returns whether more may come.
    pub async fn wait_to_move(&self) -> bool {
        let begun = self.state.lock().begun;
        let is_ready = || {
            let state = self.state.lock();
            !self.is_on() || state.ended > begun && !state.holds_moves()
        };
        let indexed = async {
            loop {
                let ended = self.turn_ended.notified();
                if is_ready() {
                    return;
                }
                self.hurry();
                ended.await;
            }
        };
        // On a slow disk no turn ends in time, so the last one decides.
        timeout(SHORT_WAIT, indexed).await.is_ok() || !self.state.lock().holds_moves()
    }
}
