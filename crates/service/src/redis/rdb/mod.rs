//! RDB encodings of all value types, as used by `DUMP`, `RESTORE` and Redis's snapshot files.
//!
//! FirnDB writes the oldest encoding that can hold a value, and reads the encodings of Redis up to 7.2.

mod budget;
mod packed;
pub mod stream;

use crate::redis::dump::{Reader, put_length, put_number, put_string};
use crate::redis::rdb::packed::{intset, listpack, ziplist};

pub(crate) use crate::redis::rdb::budget::Budget;
pub use crate::redis::rdb::stream::{GroupObject, PendingObject, StreamObject};

/// A value in memory, independent of any store.
#[derive(Clone, Debug, PartialEq)]
pub enum Object {
    /// A string.
    String(Vec<u8>),
    /// A list.
    List(Vec<Vec<u8>>),
    /// A set.
    Set(Vec<Vec<u8>>),
    /// A hash: fields with their values.
    Hash(Vec<(Vec<u8>, Vec<u8>)>),
    /// A hash with expiring fields.
    HashWithExpiry(Vec<ExpiringField>),
    /// A sorted set: members with their scores.
    SortedSet(Vec<(Vec<u8>, f64)>),
    /// A stream.
    Stream(Box<StreamObject>),
}

/// A field with its value, and when it expires, in Unix milliseconds.
pub type ExpiringField = (Vec<u8>, Vec<u8>, Option<u64>);

/// Groups consecutive elements into pairs. Returns `None` if their number is odd.
fn pairs(all: Vec<Vec<u8>>) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    if all.len() % 2 == 1 {
        return None;
    }
    let mut all = all.into_iter();
    Some(std::iter::from_fn(|| all.next().zip(all.next())).collect())
}

fn scored(all: Vec<(Vec<u8>, Vec<u8>)>) -> Option<Vec<(Vec<u8>, f64)>> {
    let score = |text: &[u8]| std::str::from_utf8(text).ok()?.parse().ok();
    let all = all
        .into_iter()
        .map(|(member, text)| Some((member, score(&text)?)));
    all.collect()
}

impl Object {
    /// Encodes the type byte and the value.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::String(value) => {
                out.push(0);
                put_string(&mut out, value);
            }
            Self::List(all) | Self::Set(all) => {
                out.push(if matches!(self, Self::List(_)) { 1 } else { 2 });
                put_length(&mut out, all.len());
                all.iter().for_each(|one| put_string(&mut out, one));
            }
            Self::Hash(all) => {
                out.push(4);
                put_length(&mut out, all.len());
                for (field, value) in all {
                    put_string(&mut out, field);
                    put_string(&mut out, value);
                }
            }
            Self::HashWithExpiry(all) => {
                out.push(24);
                let first = all.iter().filter_map(|(_, _, at)| *at).min().unwrap_or(0);
                out.extend_from_slice(&first.to_le_bytes());
                put_length(&mut out, all.len());
                for (field, value, at) in all {
                    put_number(&mut out, at.map_or(0, |at| (at - first).saturating_add(1)));
                    put_string(&mut out, field);
                    put_string(&mut out, value);
                }
            }
            Self::SortedSet(all) => {
                out.push(5);
                put_length(&mut out, all.len());
                for (member, score) in all {
                    put_string(&mut out, member);
                    out.extend_from_slice(&score.to_le_bytes());
                }
            }
            Self::Stream(stream) => {
                out.push(19);
                stream.encode(&mut out);
            }
        }
        out
    }

    /// Reads a value of this type. `None`: it is damaged, exceeds the budget, or has an unknown type.
    pub(crate) fn decode(kind: u8, r: &mut Reader<'_>, budget: &mut Budget) -> Option<Self> {
        let count = |r: &mut Reader<'_>| r.len().filter(|len| *len <= r.0.len());
        Some(match kind {
            0 => Self::String(r.element(budget)?),
            1 | 2 => {
                let all: Option<Vec<_>> = (0..count(r)?).map(|_| r.element(budget)).collect();
                if kind == 1 {
                    Self::List(all?)
                } else {
                    Self::Set(all?)
                }
            }
            4 => {
                let count = r.len()?;
                let pair = |_| Some((r.element(budget)?, r.element(budget)?));
                Self::Hash((0..count).map(pair).collect::<Option<_>>()?)
            }
            3 | 5 => {
                let count = r.len()?;
                let member = |_| {
                    let member = r.element(budget)?;
                    let score = if kind == 5 {
                        r.double()
                    } else {
                        r.old_double()
                    };
                    Some((member, score?))
                };
                Self::SortedSet((0..count).map(member).collect::<Option<_>>()?)
            }
            10 => Self::List(ziplist(&r.container(budget)?, budget)?),
            11 => Self::Set(intset(&r.container(budget)?, budget)?),
            12 => Self::SortedSet(scored(pairs(ziplist(&r.container(budget)?, budget)?)?)?),
            13 => Self::Hash(pairs(ziplist(&r.container(budget)?, budget)?)?),
            14 => {
                let mut all = Vec::new();
                for _ in 0..count(r)? {
                    all.append(&mut ziplist(&r.container(budget)?, budget)?);
                }
                Self::List(all)
            }
            16 => Self::Hash(pairs(listpack(&r.container(budget)?, budget)?)?),
            17 => Self::SortedSet(scored(pairs(listpack(&r.container(budget)?, budget)?)?)?),
            18 => {
                let mut all = Vec::new();
                for _ in 0..count(r)? {
                    // A quicklist node is one large element (1) or a listpack.
                    match r.len()? {
                        1 => all.push(r.element(budget)?),
                        _ => all.append(&mut listpack(&r.container(budget)?, budget)?),
                    }
                }
                Self::List(all)
            }
            24 => {
                let first = r.array().map(u64::from_le_bytes)?;
                let count = r.len()?;
                let field = |_| {
                    let after = r.number()?;
                    let at = after
                        .checked_sub(1)
                        .map(|after| first.saturating_add(after));
                    Some((r.element(budget)?, r.element(budget)?, at))
                };
                Self::HashWithExpiry((0..count).map(field).collect::<Option<_>>()?)
            }
            25 => {
                r.take(8)?;
                let all = listpack(&r.container(budget)?, budget)?;
                let fields = all.chunks(3).map(|field| match field {
                    [name, value, at] => {
                        let at: u64 = std::str::from_utf8(at).ok()?.parse().ok()?;
                        Some((name.clone(), value.clone(), Some(at).filter(|at| *at > 0)))
                    }
                    _ => None,
                });
                Self::HashWithExpiry(fields.collect::<Option<_>>()?)
            }
            20 => Self::Set(listpack(&r.container(budget)?, budget)?),
            15 | 19 | 21 => Self::Stream(Box::new(StreamObject::decode(kind, r, budget)?)),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_invalid_input_is_refused() {
        let text = |text: &str| text.as_bytes().to_vec();
        let all = || vec![text("a"), text("17"), vec![b'x'; 300]];
        for object in [
            Object::String(text("v")),
            Object::List(all()),
            Object::Set(all()),
            Object::Hash(vec![(text("f"), text("v"))]),
            Object::HashWithExpiry(vec![
                (text("f"), text("v"), Some(1_000)),
                (text("g"), text("w"), None),
                (text("h"), text("x"), Some(u64::MAX / 2)),
            ]),
            Object::SortedSet(vec![(text("m"), -1.5), (text("n"), f64::INFINITY)]),
        ] {
            let bytes = object.encode();
            let mut r = Reader(&bytes[1..]);
            assert_eq!(
                Object::decode(bytes[0], &mut r, &mut Budget::new(1 << 20, usize::MAX)),
                Some(object)
            );
            assert!(r.0.is_empty());
            for cut in 1..bytes.len() {
                assert_eq!(
                    Object::decode(
                        bytes[0],
                        &mut Reader(&bytes[1..cut]),
                        &mut Budget::new(1 << 20, usize::MAX)
                    ),
                    None
                );
            }
        }
    }
}
