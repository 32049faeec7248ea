//! Linearizability checker (Herlihy and Wing 1990): could a history of calls have come from a single copy that executes
//! one call at a time?
//!
//! [`check`] is the search of Wing and Gong with Lowe's memoization. It linearizes one call at a time, choosing among
//! the calls that began before the earliest remaining return, and backtracks when the [`Model`] rejects a call. A set
//! of calls that reached the same state before is not explored again. The search is limited by steps rather than time,
//! so a history always gets the same verdict. At the limit the verdict is [`Verdict::Undecided`], which is not a pass.
//!
//! A call with an unknown outcome never returns: it may take effect at any time after it began, or never.
//!
//! Linearizability is local: a history is linearizable if its subhistory for each object is. Callers therefore check
//! each key separately as a [`Register`]. Keys that are scanned or written together form one object, a [`Map`].
//!
//! [`check_zones`] takes O(n log n) time if all written values are distinct and there is no compare-and-swap (Gibbons
//! and Korach 1997). It handles histories that are too long for the search.

use std::collections::{BTreeMap, HashSet};
use std::fmt::{Debug, Write};
use std::hash::Hash;

/// The sequential specification of an object.
pub trait Model {
    /// A call, with its outcome if that is known.
    type Op: Debug;
    /// The state of the object.
    type State: Clone + Default + Eq + Hash + Debug;

    /// Returns the state after the call, or `None` if the call cannot have this outcome in this state. A call with an
    /// unknown outcome is always possible.
    fn step(state: &Self::State, op: &Self::Op) -> Option<Self::State>;
}

/// A call with its timestamps from a clock that all clients share. Timestamps are unique.
#[derive(Clone, Debug)]
pub struct Call<O> {
    /// Invocation time.
    pub begin: u64,
    /// Response time, or `None` if the client got no response.
    pub end: Option<u64>,
    /// The operation.
    pub op: O,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists. The text describes the calls involved.
    Violation(String),
    /// The search reached its step limit.
    Undecided,
}

/// A value. 0 means absent.
pub type Value = u64;

/// One key.
#[derive(Clone, Copy, Debug)]
pub enum Register {
    /// A read and its result.
    Read(Value),
    /// A write, or a delete if the value is 0.
    Write(Value),
    /// A compare-and-swap: writes `new` if the current value is `expected`.
    Cas {
        /// The expected value.
        expected: Value,
        /// The value written on success.
        new: Value,
        /// Whether the swap succeeded, or `None` if unknown.
        is_done: Option<bool>,
    },
}

impl Model for Register {
    type Op = Self;
    type State = Value;

    fn step(state: &Value, op: &Self) -> Option<Value> {
        match *op {
            Self::Read(found) => (found == *state).then_some(*state),
            Self::Write(new) => Some(new),
            Self::Cas {
                expected,
                new,
                is_done,
            } => {
                let holds = expected == *state;
                if is_done.is_some_and(|is_done| is_done != holds) {
                    return None;
                }
                Some(if holds { new } else { *state })
            }
        }
    }
}

/// Maximum number of keys in a [`Map`].
pub const MAP_KEYS: usize = 8;

/// Several keys that are read and written together. Keys are numbers below [`MAP_KEYS`].
#[derive(Clone, Debug)]
pub enum Map {
    /// A read of one key.
    Read(u8, Value),
    /// A read of several keys.
    ReadMany(Vec<(u8, Value)>),
    /// A scan from the first key (inclusive) to the second (exclusive), and its result.
    Scan(u8, u8, Vec<(u8, Value)>),
    /// An atomic group of writes. A value of 0 is a delete.
    Write(Vec<(u8, Value)>),
    /// A range delete from the first key (inclusive) to the second (exclusive).
    Clear(u8, u8),
    /// Writes applied only if the key has the given value. The last field tells whether they were, if known.
    WriteIf(u8, Value, Vec<(u8, Value)>, Option<bool>),
}

impl Model for Map {
    type Op = Self;
    type State = [Value; MAP_KEYS];

    fn step(state: &Self::State, op: &Self) -> Option<Self::State> {
        let mut state = *state;
        let write = |state: &mut Self::State, writes: &[(u8, Value)]| {
            for &(key, value) in writes {
                state[usize::from(key)] = value;
            }
        };
        match op {
            Self::Read(key, found) => return (state[usize::from(*key)] == *found).then_some(state),
            Self::ReadMany(found) => {
                let is_current = |&(key, value): &(u8, Value)| state[usize::from(key)] == value;
                return found.iter().all(is_current).then_some(state);
            }
            Self::Scan(start, end, found) => {
                let present = (*start..*end).map(|key| (key, state[usize::from(key)]));
                let present = present.filter(|(_, value)| *value != 0);
                return present.eq(found.iter().copied()).then_some(state);
            }
            Self::Write(writes) => write(&mut state, writes),
            Self::Clear(start, end) => state[usize::from(*start)..usize::from(*end)].fill(0),
            Self::WriteIf(key, expected, writes, is_done) => {
                let holds = state[usize::from(*key)] == *expected;
                if is_done.is_some_and(|is_done| is_done != holds) {
                    return None;
                }
                if holds {
                    write(&mut state, writes);
                }
            }
        }
        Some(state)
    }
}

/// Invocations and responses in time order, as a doubly linked list that supports removal and reinsertion.
struct Events {
    /// For each event: the call's index, and whether the event is its response.
    what: Vec<(usize, bool)>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// For each call: the list positions of its invocation and response.
    positions: Vec<(usize, Option<usize>)>,
}

impl Events {
    /// Builds the list. Position 0 is a sentinel before the first event.
    fn new<O>(calls: &[Call<O>]) -> Self {
        let mut timeline: Vec<(u64, usize, bool)> = Vec::with_capacity(2 * calls.len());
        for (number, call) in calls.iter().enumerate() {
            timeline.push((call.begin, number, false));
            timeline.extend(call.end.map(|end| (end, number, true)));
        }
        timeline.sort_unstable();
        let mut what = vec![(usize::MAX, false)];
        let mut positions = vec![(0, None); calls.len()];
        for (_, number, is_end) in timeline {
            if is_end {
                positions[number].1 = Some(what.len());
            } else {
                positions[number].0 = what.len();
            }
            what.push((number, is_end));
        }
        let count = what.len();
        Self {
            next: (1..=count).collect(),
            previous: (0..count).map(|at| at.saturating_sub(1)).collect(),
            what,
            positions,
        }
    }

    fn unlink(&mut self, at: usize) {
        let (before, after) = (self.previous[at], self.next[at]);
        self.next[before] = after;
        if after < self.previous.len() {
            self.previous[after] = before;
        }
    }

    fn relink(&mut self, at: usize) {
        let (before, after) = (self.previous[at], self.next[at]);
        self.next[before] = at;
        if after < self.previous.len() {
            self.previous[after] = at;
        }
    }

    fn take(&mut self, call: usize) {
        let (begin, end) = self.positions[call];
        self.unlink(begin);
        if let Some(end) = end {
            self.unlink(end);
        }
    }

    fn put_back(&mut self, call: usize) {
        let (begin, end) = self.positions[call];
        if let Some(end) = end {
            self.relink(end);
        }
        self.relink(begin);
    }
}

/// Searches for an order of the calls that the model allows, for at most `max_steps` steps.
pub fn check<M: Model>(calls: &[Call<M::Op>], max_steps: u64) -> Verdict {
    let mut events = Events::new(calls);
    let mut linearized = vec![0_u64; calls.len().div_ceil(64)];
    let mut tried: HashSet<(Box<[u64]>, M::State)> = HashSet::new();
    let mut order: Vec<(usize, M::State)> = Vec::new();
    let mut state = M::State::default();
    let mut left = calls.iter().filter(|call| call.end.is_some()).count();
    let mut longest = (0, 0);
    let mut at = events.next[0];
    let mut steps = 0;
    while left > 0 {
        steps += 1;
        if steps > max_steps {
            return Verdict::Undecided;
        }
        // Past the last event, only calls without a response remain, and none of them can be linearized next.
        let is_over = at >= events.what.len();
        let (call, is_end) = if is_over {
            (usize::MAX, true)
        } else {
            events.what[at]
        };
        if is_end {
            if order.len() >= longest.0 && !is_over {
                longest = (order.len(), call);
            }
            let Some((last, before)) = order.pop() else {
                return Verdict::Violation(explain::<M>(calls, longest.1));
            };
            state = before;
            linearized[last / 64] &= !(1 << (last % 64));
            events.put_back(last);
            left += usize::from(calls[last].end.is_some());
            at = events.next[events.positions[last].0];
            continue;
        }
        let next = M::step(&state, &calls[call].op);
        at = match next {
            Some(next) => {
                linearized[call / 64] |= 1 << (call % 64);
                if tried.insert((linearized.clone().into(), next.clone())) {
                    order.push((call, std::mem::replace(&mut state, next)));
                    events.take(call);
                    left -= usize::from(calls[call].end.is_some());
                    events.next[0]
                } else {
                    linearized[call / 64] &= !(1 << (call % 64));
                    events.next[at]
                }
            }
            None => events.next[at],
        };
    }
    Verdict::Linearizable
}

/// Describes the call that could not be linearized and its neighbours.
fn explain<M: Model>(calls: &[Call<M::Op>], stuck: usize) -> String {
    let mut text = String::from("these calls are not linearizable:");
    let Some(at) = calls.get(stuck) else {
        return text;
    };
    let mut near: Vec<&Call<M::Op>> = calls.iter().collect();
    let distance = |call: &Call<M::Op>| {
        let end = call.end.unwrap_or(call.begin);
        let after = call.begin.saturating_sub(at.end.unwrap_or(u64::MAX));
        after.max(at.begin.saturating_sub(end))
    };
    near.sort_by_key(|call| (distance(call), call.begin));
    near.truncate(12);
    near.sort_by_key(|call| call.begin);
    for call in near {
        let mark = if std::ptr::eq(call, at) { '>' } else { ' ' };
        // Writing to a `String` cannot fail.
        let _ = match call.end {
            Some(end) => write!(text, "\n{mark} {}..{end} {:?}", call.begin, call.op),
            None => write!(
                text,
                "\n{mark} {}.. {:?}, outcome unknown",
                call.begin, call.op
            ),
        };
    }
    text
}

/// The time bounds of one value in a history of reads and writes.
#[derive(Clone, Copy, Debug)]
struct Zone {
    /// The invocation time of the value's write.
    begin: u64,
    /// The earliest response time of a call that wrote or read the value.
    first_end: u64,
    /// The latest invocation time of a call that wrote or read the value.
    last_begin: u64,
    is_read: bool,
}

/// Checks a single-key history of reads and of writes with distinct values. A compare-and-swap is reported as a
/// violation. The key is initially absent (0).
pub fn check_zones(calls: &[Call<Register>]) -> Verdict {
    let bad = Verdict::Violation;
    let mut zones: BTreeMap<Value, Zone> = BTreeMap::new();
    let first = Zone {
        begin: 0,
        first_end: 0,
        last_begin: 0,
        is_read: false,
    };
    zones.insert(0, first);
    for call in calls {
        match call.op {
            Register::Write(value) => {
                let zone = Zone {
                    begin: call.begin,
                    first_end: call.end.unwrap_or(u64::MAX),
                    last_begin: call.begin,
                    is_read: false,
                };
                if zones.insert(value, zone).is_some() {
                    return bad(format!("unsupported history: {value} is written twice"));
                }
            }
            Register::Read(_) => {}
            Register::Cas { .. } => {
                return bad("unsupported history: it contains a compare-and-swap".into());
            }
        }
    }
    for call in calls {
        let (Register::Read(value), Some(end)) = (call.op, call.end) else {
            continue;
        };
        let Some(zone) = zones.get_mut(&value) else {
            return bad(format!("{value} was read but never written"));
        };
        if end < zone.begin {
            return bad(format!("{value} was read before it was written"));
        }
        zone.first_end = zone.first_end.min(end);
        zone.last_begin = zone.last_begin.max(call.begin);
        zone.is_read = true;
    }
    // A write that never returned and was never read may not have happened.
    zones.retain(|_, zone| zone.is_read || zone.first_end < u64::MAX);
    let is_forward = |zone: &Zone| zone.first_end < zone.last_begin;
    let mut forward: Vec<(u64, u64, Value)> = zones
        .iter()
        .filter(|(_, zone)| is_forward(zone))
        .map(|(value, zone)| (zone.first_end, zone.last_begin, *value))
        .collect();
    forward.sort_unstable();
    for pair in forward.windows(2) {
        if pair[1].0 < pair[0].1 {
            let (one, other) = (pair[0].2, pair[1].2);
            return bad(format!(
                "{one} and {other} were both current at the same time"
            ));
        }
    }
    for (value, zone) in zones.iter().filter(|(_, zone)| !is_forward(zone)) {
        // A backward zone must not lie inside a forward zone. Only the last forward zone that starts before it can
        // contain it.
        let before = forward.partition_point(|(start, _, _)| *start < zone.last_begin);
        if let Some((_, end, other)) = before.checked_sub(1).map(|at| forward[at])
            && zone.first_end < end
        {
            return bad(format!(
                "{value} was written while {other} remained current"
            ));
        }
    }
    Verdict::Linearizable
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const STEPS: u64 = 1_000_000;

    /// Tries every subset of the calls without a response, in every order consistent with real time.
    fn brute_force<M: Model>(calls: &[Call<M::Op>], linearized: u32, state: &M::State) -> bool {
        let is_left = |at: usize| linearized & (1 << at) == 0;
        let left = || (0..calls.len()).filter(|&at| is_left(at));
        if left().all(|at| calls[at].end.is_none()) {
            return true;
        }
        left().any(|at| {
            let comes_first = left().all(|other| {
                other == at || calls[other].end.is_none_or(|end| end > calls[at].begin)
            });
            comes_first
                && M::step(state, &calls[at].op)
                    .is_some_and(|next| brute_force::<M>(calls, linearized | 1 << at, &next))
        })
    }

    /// Gives each call two distinct timestamps from a shuffled sequence.
    fn timed<O: Clone + Debug>(
        ops: impl Strategy<Value = Vec<(O, bool)>>,
    ) -> impl Strategy<Value = Vec<Call<O>>> {
        let with_times = ops.prop_flat_map(|ops| {
            let timeline: Vec<u64> = (1..=2 * ops.len() as u64).collect();
            (Just(ops), Just(timeline).prop_shuffle())
        });
        with_times.prop_map(|(ops, timeline)| {
            let pairs = ops.into_iter().zip(timeline.chunks(2));
            pairs
                .map(|((op, is_known), pair)| Call {
                    begin: pair[0].min(pair[1]),
                    end: is_known.then_some(pair[0].max(pair[1])),
                    op,
                })
                .collect()
        })
    }

    fn any_register() -> impl Strategy<Value = (Register, bool)> {
        let cas = (0..3_u64, 1..4_u64, any::<bool>(), any::<bool>());
        prop_oneof![
            3 => (0..4_u64).prop_map(|value| (Register::Read(value), true)),
            2 => (0..4_u64, any::<bool>()).prop_map(|(value, known)| (Register::Write(value), known)),
            2 => cas.prop_map(|(expected, new, known, done)| {
                let is_done = known.then_some(done);
                (Register::Cas { expected, new, is_done }, known)
            }),
        ]
    }

    fn any_map() -> impl Strategy<Value = (Map, bool)> {
        let writes = || vec((0..3_u8, 0..3_u64), 1..3);
        let found = prop::collection::btree_map(0..3_u8, 1..3_u64, 0..3);
        prop_oneof![
            2 => (0..3_u8, 0..3_u64).prop_map(|(key, value)| (Map::Read(key, value), true)),
            2 => found.prop_map(|found| (Map::Scan(0, 3, found.into_iter().collect()), true)),
            2 => (writes(), any::<bool>()).prop_map(|(writes, known)| (Map::Write(writes), known)),
            1 => any::<bool>().prop_map(|known| (Map::Clear(0, 2), known)),
            1 => (0..3_u8, 0..3_u64, writes(), any::<Option<bool>>()).prop_map(
                |(key, expected, writes, done)| {
                    (Map::WriteIf(key, expected, writes, done), done.is_some())
                }
            ),
        ]
    }

    /// Writes of different values, some of unknown outcome, and reads.
    fn any_unique() -> impl Strategy<Value = Vec<(Register, bool)>> {
        let op = prop_oneof![
            (0..4_u64).prop_map(|value| (Some(value), true)),
            any::<bool>().prop_map(|is_known| (None, is_known)),
        ];
        vec(op, 1..8).prop_map(|ops| {
            let mut next = 0;
            let generated = ops.into_iter().map(|(read, is_known)| match read {
                Some(value) => (Register::Read(value), true),
                None => {
                    next += 1;
                    (Register::Write(next), is_known)
                }
            });
            generated.collect()
        })
    }

    proptest! {
        #[test]
        fn registers_agree_with_brute_force(calls in timed(vec(any_register(), 1..8))) {
            let found = check::<Register>(&calls, STEPS) == Verdict::Linearizable;
            prop_assert_eq!(found, brute_force::<Register>(&calls, 0, &0));
        }

        #[test]
        fn maps_agree_with_brute_force(calls in timed(vec(any_map(), 1..7))) {
            let found = check::<Map>(&calls, STEPS) == Verdict::Linearizable;
            prop_assert_eq!(found, brute_force::<Map>(&calls, 0, &[0; MAP_KEYS]));
        }

        #[test]
        fn zones_agree_with_the_search(calls in timed(any_unique())) {
            let found = check::<Register>(&calls, STEPS) == Verdict::Linearizable;
            let zones = check_zones(&calls);
            prop_assert_eq!(zones == Verdict::Linearizable, found, "{:?}", zones);
        }
    }

    fn call(begin: u64, end: u64, op: Register) -> Call<Register> {
        Call {
            begin,
            end: (end > 0).then_some(end),
            op,
        }
    }

    #[test]
    fn a_stale_read_is_found_and_named() {
        let mut calls = vec![
            call(1, 2, Register::Write(1)),
            call(3, 4, Register::Write(2)),
            call(5, 6, Register::Read(1)),
        ];
        let Verdict::Violation(text) = check::<Register>(&calls, STEPS) else {
            panic!("not found");
        };
        assert!(text.contains("> 5..6 Read(1)"), "{text}");
        assert!(matches!(check_zones(&calls), Verdict::Violation(_)));
        calls[1].end = None;
        assert_eq!(check::<Register>(&calls, STEPS), Verdict::Linearizable);
        assert_eq!(check_zones(&calls), Verdict::Linearizable);
        calls.push(call(7, 8, Register::Read(9)));
        assert!(matches!(check_zones(&calls), Verdict::Violation(_)));
    }

    #[test]
    fn an_exhausted_search_is_undecided() {
        // Many concurrent writes, and a read of a value that none of them wrote.
        let mut calls: Vec<_> = (1..=20)
            .map(|n| call(n, 100 + n, Register::Write(n)))
            .collect();
        calls.push(call(50, 99, Register::Read(77)));
        assert_eq!(check::<Register>(&calls, 10_000), Verdict::Undecided);
        assert_eq!(check::<Register>(&[], 0), Verdict::Linearizable);
    }

    #[test]
    fn long_histories_are_decided() {
        let (mut calls, mut now, mut value) = (Vec::new(), 0, 0);
        for n in 1..=20_000 {
            now += 4;
            if n % 3 == 0 {
                value = n;
                calls.push(call(now - 3, now + 2, Register::Write(n)));
            } else {
                calls.push(call(now, now + 3, Register::Read(value)));
            }
        }
        assert_eq!(check_zones(&calls), Verdict::Linearizable);
        assert_eq!(
            check::<Register>(&calls[..2000], STEPS),
            Verdict::Linearizable
        );
    }
}
