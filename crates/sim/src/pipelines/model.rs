//! The sequential specification of a pair of keys. In a sharded store the two belong to different shards.

use std::collections::BTreeMap;

use crate::lincheck::Model;
use crate::pipelines::wire::Reply;

/// The left key of each pair sorts before this one, and the right key after it.
pub(super) const MIDDLE_KEY: &str = "m";

const APPEND_BOTH: &str =
    "return{redis.call('append',KEYS[1],ARGV[1]),redis.call('append',KEYS[2],ARGV[1])}";

/// What the keys of a pair hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Text,
    Counter,
    /// A hash with one field.
    Hash,
}

/// Two keys that are checked together. The same names are used in each database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pair {
    pub(super) database: u64,
    pub(super) number: u64,
    pub(super) kind: Kind,
}

/// Selects a key of a pair: 0 or 1.
pub(super) type Side = usize;

/// A command on a pair.
#[derive(Clone, Debug)]
pub(super) enum Action {
    Get(Side),
    Set(Side, String),
    Del(Side),
    Incr(Side),
    Append(Side, String),
    Hget(Side),
    Hset(Side, String),
    Mget,
    Mset(String),
    /// A script that appends to both keys.
    Eval(String),
}

impl Action {
    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Get(_) | Self::Hget(_) | Self::Mget)
    }

    pub(super) fn command(&self, pair: Pair) -> String {
        let keys = ["left", "right"].map(|side| format!("{side}.{}", pair.number));
        let [left, right] = &keys;
        match self {
            Self::Get(side) => format!("GET {}", keys[*side]),
            Self::Set(side, value) => format!("SET {} {value}", keys[*side]),
            Self::Del(side) => format!("DEL {}", keys[*side]),
            Self::Incr(side) => format!("INCR {}", keys[*side]),
            Self::Append(side, value) => format!("APPEND {} {value}", keys[*side]),
            Self::Hget(side) => format!("HGET {} field", keys[*side]),
            Self::Hset(side, value) => format!("HSET {} field {value}", keys[*side]),
            Self::Mget => format!("MGET {left} {right}"),
            Self::Mset(value) => format!("MSET {left} {value} {right} {value}"),
            Self::Eval(value) => format!("EVAL {APPEND_BOTH} 2 {left} {right} {value}"),
        }
    }

    fn apply(&self, values: &mut [Option<String>; 2]) -> Reply {
        match self {
            Self::Get(side) | Self::Hget(side) => Reply::Bulk(values[*side].clone()),
            Self::Set(side, value) => {
                values[*side] = Some(value.clone());
                Reply::status("OK")
            }
            Self::Del(side) => Reply::Integer(values[*side].take().is_some().into()),
            Self::Incr(side) => {
                let old = values[*side].as_deref().unwrap_or("0");
                let new = old.parse::<i64>().expect("a counter") + 1;
                values[*side] = Some(new.to_string());
                Reply::Integer(new)
            }
            Self::Append(side, suffix) => append(&mut values[*side], suffix),
            Self::Hset(side, value) => {
                Reply::Integer(values[*side].replace(value.clone()).is_none().into())
            }
            Self::Mget => Reply::Array(values.clone().map(Reply::Bulk).into()),
            Self::Mset(value) => {
                values.fill(Some(value.clone()));
                Reply::status("OK")
            }
            Self::Eval(suffix) => {
                Reply::Array(values.each_mut().map(|value| append(value, suffix)).into())
            }
        }
    }
}

fn append(value: &mut Option<String>, suffix: &str) -> Reply {
    let value = value.get_or_insert_default();
    value.push_str(suffix);
    Reply::Integer(value.len() as i64)
}

/// A command or a transaction, which takes effect at one instant.
#[derive(Clone, Debug)]
pub(super) struct Atomic {
    pub(super) connection: u64,
    /// Rises in the order in which the connection has sent its commands.
    pub(super) position: u64,
    /// Each with its reply, if that is known.
    pub(super) actions: Vec<(Action, Option<Reply>)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    values: [Option<String>; 2],
    /// For each connection, the position of its last command that took effect.
    positions: BTreeMap<u64, u64>,
}

impl Model for Atomic {
    type Op = Self;
    type State = State;

    fn step(state: &State, op: &Self) -> Option<State> {
        if state.positions.get(&op.connection) > Some(&op.position) {
            return None;
        }
        let mut state = state.clone();
        state.positions.insert(op.connection, op.position);
        for (action, reply) in &op.actions {
            let expected = action.apply(&mut state.values);
            if reply.as_ref().is_some_and(|reply| *reply != expected) {
                return None;
            }
        }
        Some(state)
    }
}
