//! The reservations that a node knows, and the rules that decide whether a writer waits. Callers pass the time.
//!
//! A reservation delays other writers so that one transaction can commit. The delay is wasted if the transaction cannot
//! commit anyway: it may run for longer than a plain write may wait, or read a key that keeps expiring. The node cannot
//! know that in advance, so it counts *holds*, the times that a transaction has delayed its plain writes:
//!
//! * A transaction gets [`FREE_HOLDS`] holds without restriction. Writes that wait at the same time count as one hold,
//!   and so does one write that waits through several runs.
//! * Each further hold is allowed only after a pause, which doubles (exponential backoff). So a transaction still
//!   commits if its obstacle goes away, but a hopeless one costs a writer at most six waits in 30 s.
//! * If a plain write of a reserved key has gone ahead during a run, that run will probably fail. It may then delay
//!   further writes only if the transaction has had fewer than [`PASSED_HOLDS`] holds.
//! * A wait counts against the oldest transaction that causes it. When a transaction commits, the counts of the younger
//!   ones are reset, because they may have failed only for being younger.
//!
//! For example, a transaction reads for 2 s beside a steady writer, which may wait for 1.5 s:
//!
//! ```text
//! run 1, 2:   writes go ahead for 0.5 s, and the next one waits for 1.5 s    the run fails
//! run 3, …:   a write goes ahead, so the later ones do too                   the run fails
//! ```
//!
//! If the writer is idle for the first 0.5 s of one of those later runs, it waits a third time, and that run commits.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use firn_common::SpanMap;
use tokio::time::Instant;

/// How often one transaction may hold up the plain writes of a node without a pause.
const FREE_HOLDS: u32 = 3;
/// A transaction that has delayed plain writes this often may not do so again in a run during which a plain write has
/// already gone ahead, because that run will probably fail.
const PASSED_HOLDS: u32 = 2;
/// After `FREE_HOLDS` delays, a transaction may not delay plain writes again for this long. The time then doubles with
/// each further delay.
const FIRST_PAUSE: Duration = Duration::from_secs(3);
/// The maximum number of reservations on a node. If there are more, the youngest transaction loses its reservation.
const MAX_RESERVATIONS: usize = 64;
/// The number of transactions for which a node remembers how often they have delayed plain writes.
const MAX_REMEMBERED: usize = 16 * MAX_RESERVATIONS;

/// The age of a transaction, as of an instant.
#[derive(Clone, Copy, Debug)]
pub(super) struct Age(pub(super) Duration, pub(super) Instant);

impl Age {
    pub(super) fn at(self, now: Instant) -> Duration {
        self.0.saturating_add(now - self.1)
    }
}

/// The keys that a transaction has reserved for one run.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) age: Age,
    /// When the next commit is expected. Clients reserve for twice that time.
    pub(super) due_at: Instant,
    pub(super) ends_at: Instant,
    pub(super) namespace: String,
    pub(super) keys: SpanMap<()>,
    /// Whether a plain write of these keys has gone ahead during this run, because the commit was due too late for it
    /// to wait.
    pub(super) was_passed: bool,
}

/// Tells whether a request writes a reserved key.
pub(super) type IsWritten<'a> = &'a mut (dyn FnMut(&Reservation) -> bool + Send);

/// A request that may have to wait.
#[derive(Debug)]
pub(super) struct Writer {
    /// The transaction that it commits. `None` for a plain write.
    pub(super) transaction: Option<u64>,
    pub(super) age: Age,
    /// When it stops waiting.
    pub(super) deadline: Instant,
    /// The transactions that this request has waited for, by ID. Each has its age, and its `Holds::count` when the wait
    /// began.
    pub(super) waited_for: BTreeMap<u64, (Age, u32)>,
}

/// How often a transaction has held up plain writes.
#[derive(Debug)]
struct Holds {
    id: u64,
    age: Age,
    count: u32,
    last_ended_at: Instant,
}

impl Holds {
    fn allow_another(&self, reservation: &Reservation, now: Instant) -> bool {
        if reservation.was_passed {
            return self.count < PASSED_HOLDS;
        }
        let Some(doublings) = self.count.checked_sub(FREE_HOLDS) else {
            return true;
        };
        let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(doublings));
        now - self.last_ended_at >= pause
    }
}

/// The reservations of all nodes, and how often each transaction has delayed the plain writes of this node.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// By the IDs of their transactions.
    reservations: BTreeMap<u64, Reservation>,
    /// Most recent first. An entry outlives its reservation, because one transaction can reserve several times, with
    /// gaps in between.
    holds: VecDeque<Holds>,
}

impl Table {
    pub(super) fn is_empty(&self) -> bool {
        self.reservations.is_empty()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.reservations.contains_key(&id)
    }

    /// Replaces the reservation of a transaction. One without keys ends it.
    pub(super) fn insert(&mut self, id: u64, reservation: Reservation, now: Instant) {
        let reservations = &mut self.reservations;
        reservations.insert(id, reservation);
        reservations.retain(|_, it| now < it.ends_at && !it.keys.spans().is_empty());
        if reservations.len() > MAX_RESERVATIONS
            && let Some((&youngest, _)) = reservations.iter().min_by_key(|(_, it)| it.age.at(now))
        {
            reservations.remove(&youngest);
        }
    }

    /// Resets the delay counts of the transactions that are no older than one that has just committed. They may have
    /// failed only because of it.
    pub(super) fn forgive_younger(&mut self, age: Age, now: Instant) {
        self.holds.retain(|holds| holds.age.at(now) > age.at(now));
    }

    /// Finds the oldest reservation for which `writer` must wait, and returns when it expires. `None` if the writer may
    /// go ahead.
    pub(super) fn blocked_until(
        &mut self,
        writer: &mut Writer,
        is_written: IsWritten<'_>,
        now: Instant,
    ) -> Option<Instant> {
        self.reservations.retain(|_, it| now < it.ends_at);
        let is_plain = writer.transaction.is_none();
        let mut older = Vec::from_iter(&mut self.reservations);
        older.retain(|(id, it)| {
            writer.transaction != Some(**id) && it.age.at(now) > writer.age.at(now)
        });
        older.sort_by_key(|(_, it)| std::cmp::Reverse(it.age.at(now)));
        for (&id, reservation) in older {
            if !is_written(reservation) {
                continue;
            }
            if reservation.due_at > writer.deadline {
                // A write that has waited for the previous run is applied before this run reads, so it does not make
                // this run fail.
                reservation.was_passed |= is_plain && writer.waited_for.is_empty();
                continue;
            }
            let holds = self.holds.iter().find(|holds| holds.id == id);
            if is_plain && holds.is_some_and(|holds| !holds.allow_another(reservation, now)) {
                continue;
            }
            let count = holds.map_or(0, |holds| holds.count);
            let before = (reservation.age, count);
            writer.waited_for.entry(id).or_insert(before);
            return Some(reservation.ends_at);
        }
        None
    }

    /// Counts the wait of a plain write, once it has ended.
    pub(super) fn count_holds(&mut self, writer: &Writer, now: Instant) {
        for (&id, &(age, before)) in &writer.waited_for {
            let holds = self.holds.iter().find(|holds| holds.id == id);
            if holds.map_or(0, |holds| holds.count) == before {
                self.holds.retain(|holds| holds.id != id);
                self.holds.push_front(Holds {
                    id,
                    age,
                    count: before + 1,
                    last_ended_at: now,
                });
            }
        }
        self.holds.truncate(MAX_REMEMBERED);
    }
}

#[cfg(test)]
mod tests {
    use firn_common::Span;

    use super::*;
    use crate::precedence::{MAX_PLAIN_WAIT, MAX_TIME, PLAIN_AGE};

    const SHORT_RUN_MS: u64 = 100;
    /// Longer than a plain write may wait.
    const LONG_RUN_MS: u64 = 2_000;
    const OLD: u64 = 60;
    const YOUNG: u64 = 30;

    /// A table with a clock that the test moves.
    struct Node {
        table: Table,
        now: Instant,
    }

    impl Node {
        fn new() -> Self {
            Self {
                table: Table::default(),
                now: Instant::now(),
            }
        }

        fn advance(&mut self, ms: u64) {
            self.now += Duration::from_millis(ms);
        }

        /// A transaction has lost a run, and reserves all keys for the next. Its ID is its age in seconds.
        fn reserve(&mut self, id: u64, run_ms: u64) {
            let run = Duration::from_millis(run_ms);
            let reservation = Reservation {
                age: Age(Duration::from_secs(id), self.now),
                due_at: self.now + run,
                ends_at: self.now + 2 * run,
                namespace: String::new(),
                keys: SpanMap::of(Span::ALL, ()),
                was_passed: false,
            };
            self.table.insert(id, reservation, self.now);
        }

        fn release(&mut self, id: u64) {
            self.reserve(id, 0);
        }

        fn plain_write(&self) -> Writer {
            Writer {
                transaction: None,
                age: Age(PLAIN_AGE, self.now),
                deadline: self.now + MAX_PLAIN_WAIT,
                waited_for: BTreeMap::new(),
            }
        }

        /// Whether a writer waits. If it does not, it goes ahead.
        fn blocks(&mut self, writer: &mut Writer) -> bool {
            let until = self.table.blocked_until(writer, &mut |_| true, self.now);
            if until.is_none() {
                self.table.count_holds(writer, self.now);
            }
            until.is_some()
        }

        /// Sends a plain write, and then ends the transaction's reservation. Returns whether the write has waited.
        fn holds_up_a_write(&mut self, id: u64) -> bool {
            let mut write = self.plain_write();
            let has_waited = self.blocks(&mut write);
            self.release(id);
            assert!(!self.blocks(&mut write));
            has_waited
        }

        /// How many more short runs of a transaction hold up a write.
        fn holds_left(&mut self, id: u64) -> u32 {
            let mut count = 0;
            for _ in 0..10 {
                self.reserve(id, SHORT_RUN_MS);
                count += u32::from(self.holds_up_a_write(id));
            }
            count
        }
    }

    #[test]
    fn a_transaction_holds_up_plain_writes_three_times() {
        let mut node = Node::new();
        assert_eq!(node.holds_left(OLD), 3);
        assert_eq!(node.holds_left(YOUNG), 3);
    }

    #[test]
    fn further_holds_follow_pauses_that_double() {
        let mut node = Node::new();
        node.holds_left(OLD);
        let mut seconds = Vec::new();
        for second in 1..=60 {
            node.advance(1_000);
            if node.holds_left(OLD) > 0 {
                seconds.push(second);
            }
        }
        assert_eq!(seconds, [3, 9, 21, 45]);
    }

    #[test]
    fn a_commit_gives_only_younger_transactions_their_holds_back() {
        let mut node = Node::new();
        node.holds_left(OLD);
        node.holds_left(YOUNG);
        let between = Age(Duration::from_secs(OLD.midpoint(YOUNG)), node.now);
        node.table.forgive_younger(between, node.now);
        assert_eq!([node.holds_left(OLD), node.holds_left(YOUNG)], [0, 3]);
    }

    #[test]
    fn younger_transactions_still_wait_after_that() {
        let mut node = Node::new();
        node.holds_left(OLD);
        node.reserve(OLD, SHORT_RUN_MS);
        let mut commit = Writer {
            transaction: Some(YOUNG),
            age: Age(Duration::from_secs(YOUNG), node.now),
            deadline: node.now + MAX_TIME,
            waited_for: BTreeMap::new(),
        };
        assert!(node.blocks(&mut commit));
    }

    #[test]
    fn writes_that_wait_together_through_several_runs_count_once() {
        let mut node = Node::new();
        let mut writes = Vec::new();
        for _ in 0..10 {
            node.reserve(OLD, SHORT_RUN_MS);
            writes.push(node.plain_write());
            assert!(writes.iter_mut().all(|write| node.blocks(write)));
            node.advance(SHORT_RUN_MS);
        }
        node.release(OLD);
        assert!(!writes.iter_mut().any(|write| node.blocks(write)));
        assert_eq!(node.holds_left(OLD), 2);
    }

    #[test]
    fn a_transaction_uses_no_hold_while_it_is_behind_an_older_one() {
        let mut node = Node::new();
        for _ in 0..3 {
            node.reserve(YOUNG, SHORT_RUN_MS);
            node.reserve(OLD, SHORT_RUN_MS);
            let mut write = node.plain_write();
            assert!(node.blocks(&mut write));
            node.advance(MAX_PLAIN_WAIT.as_millis() as u64);
            assert!(!node.blocks(&mut write));
        }
        assert_eq!(node.holds_left(YOUNG), 3);
    }

    #[test]
    fn only_two_holds_go_to_runs_that_a_write_has_passed() {
        let mut node = Node::new();
        let mut holds = Vec::new();
        for has_early_write in [true, true, true, true, false, false] {
            node.reserve(OLD, LONG_RUN_MS);
            if has_early_write {
                let mut early = node.plain_write();
                assert!(!node.blocks(&mut early));
            }
            node.advance(LONG_RUN_MS / 2);
            holds.push(node.holds_up_a_write(OLD));
        }
        assert_eq!(holds, [true, true, false, false, true, false]);
    }

    #[test]
    fn the_counts_of_old_transactions_are_forgotten() {
        let mut node = Node::new();
        for id in 1..2 * MAX_REMEMBERED as u64 {
            node.reserve(id, SHORT_RUN_MS);
            assert!(node.holds_up_a_write(id));
        }
        assert_eq!(node.table.holds.len(), MAX_REMEMBERED);
    }
}
