//! Summaries (type, hash and expiry) of keys. Two keys have equal summaries if a client sees the same data in them.
//!
//! The hash covers the elements of a value, whatever their encoding, and the expiry of hash fields. For a stream, it
//! covers the entries, the last ID, the groups and the owners of pending entries. It leaves out what Redis does not
//! replicate exactly: delivery times and counts, idle consumers, read counters, and the cached count of a HyperLogLog.

mod server;
mod whole;

use std::collections::BTreeSet;

use firn_rdb::Object;
use firn_rdb::decode::Sink;
use firn_rdb::file::{Reader, Record};
use firn_rdb::part::Part;
use firn_rdb::payload::Payload;
use firn_redis::import::held;
pub use server::OnSummary;
pub use whole::WholeSource;
use xxhash_rust::xxh3::Xxh3;

use crate::entry::now_ms;
use crate::error::Result;
use crate::input::Rewindable;

/// The [`Summary::kind`] of a key that was not read, because it is too large for a reply of the server.
pub const NOT_READ: &str = "not read";

/// What is compared of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Summary {
    /// The name of the type, `unsupported`, or [`NOT_READ`].
    pub kind: &'static str,
    /// A hash of the value.
    pub digest: u128,
    /// The expiry time, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

/// Sums the hashes of elements, so that neither their order nor the division into parts matters.
struct Digest {
    hasher: Xxh3,
    sum: u128,
    elements: u64,
    part_bytes: usize,
    groups: BTreeSet<Vec<u8>>,
    now_ms: u64,
}

fn id_bytes(id: (u64, u64)) -> [u8; 16] {
    (u128::from(id.0) << 64 | u128::from(id.1)).to_le_bytes()
}

/// Normalizes a JSON document, because servers differ in the order of object members and in how they print numbers.
fn canonical_json(input: &[u8]) -> Vec<u8> {
    let Ok(text) = firn_json::Text::parse(input, &mut firn_json::Unlimited) else {
        return input.to_vec();
    };
    let mut canonical = Vec::with_capacity(input.len());
    firn_json::canonical(text.root(), &mut canonical);
    canonical
}

impl Digest {
    fn new() -> Self {
        Self {
            hasher: Xxh3::new(),
            sum: 0,
            elements: 0,
            part_bytes: 0,
            groups: BTreeSet::new(),
            now_ms: now_ms(),
        }
    }

    /// Adds the last part of a value, if its type is supported. Returns `None` if the key has expired.
    fn finish(mut self, last: Option<Object>, expires_at_ms: Option<u64>) -> Option<Summary> {
        if let Some(Object::Stream(stream)) = &last {
            self.add([&id_bytes(stream.last)[..]]);
        }
        last.iter().for_each(|last| self.add_object(last));
        let expires_at_ms = expires_at_ms.map(held::release);
        let is_alive = self.elements > 0 && expires_at_ms.is_none_or(|at| at > self.now_ms);
        is_alive.then_some(Summary {
            kind: last.map_or("unsupported", |last| last.type_name()),
            digest: self.sum,
            expires_at_ms,
        })
    }

    fn add<'a>(&mut self, words: impl IntoIterator<Item = &'a [u8]>) {
        self.hasher.reset();
        for word in words {
            self.hasher.update(&(word.len() as u64).to_le_bytes());
            self.hasher.update(word);
        }
        self.sum = self.sum.wrapping_add(self.hasher.digest128());
        self.elements += 1;
    }

    fn add_object(&mut self, object: &Object) {
        match object {
            Object::String(value) => {
                self.add([registers(value).as_ref().unwrap_or(value).as_slice()])
            }
            Object::Json(text) => self.add([&canonical_json(text)[..]]),
            Object::List(all) => {
                for element in all {
                    self.add([&self.elements.to_le_bytes()[..], element]);
                }
            }
            Object::Set(all) => all.iter().for_each(|member| self.add([&member[..]])),
            Object::Hash(all) => all.iter().for_each(|(f, v)| self.add([&f[..], v])),
            Object::HashWithExpiry(all) => {
                for (field, value, at) in all {
                    match at.map(held::release) {
                        None => self.add([&field[..], value]),
                        Some(at) if at > self.now_ms => {
                            self.add([field, value, &at.to_le_bytes()[..]])
                        }
                        Some(_) => {}
                    }
                }
            }
            Object::SortedSet(all) => {
                for (member, score) in all {
                    // Adding zero turns -0 into 0.
                    self.add([member, &(score + 0.0).to_le_bytes()[..]]);
                }
            }
            Object::Stream(stream) => {
                for (id, fields) in &stream.entries {
                    let id = id_bytes(*id);
                    self.add(
                        [&id[..]]
                            .into_iter()
                            .chain(fields.iter().map(Vec::as_slice)),
                    );
                }
                for group in &stream.groups {
                    if self.groups.insert(group.name.clone()) {
                        self.add([&b"group"[..], &group.name, &id_bytes(group.last)]);
                    }
                    for one in &group.pending {
                        self.add([
                            &b"pending"[..],
                            &group.name,
                            &id_bytes(one.id),
                            &one.consumer,
                        ]);
                    }
                }
            }
        }
    }
}

impl Sink for Digest {
    fn max_string_bytes(&self) -> usize {
        1 << 30
    }

    fn add_element(&mut self, bytes: usize) -> bool {
        self.part_bytes += bytes + 32;
        true
    }

    fn wants_part(&self) -> bool {
        self.part_bytes > 1 << 20
    }

    fn part(&mut self, part: Object) -> bool {
        self.add_object(&part);
        self.part_bytes = 0;
        true
    }
}

/// The registers of a HyperLogLog, one per byte. `None` for any other string.
fn registers(value: &[u8]) -> Option<Vec<u8>> {
    const REGISTERS: usize = 16_384;
    let (is_sparse, mut rest) = (
        *value.strip_prefix(b"HYLL")?.first()? == 1,
        value.get(16..)?,
    );
    let mut all = Vec::with_capacity(REGISTERS);
    while !rest.is_empty() && all.len() < REGISTERS {
        if !is_sparse {
            // Four registers of six bits.
            let bytes = rest.split_off(..3)?;
            let bits = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
            all.extend([0, 6, 12, 18].map(|shift| (bits >> shift) as u8 & 63));
            continue;
        }
        let code = usize::from(*rest.split_off_first()?);
        let (count, register) = match code >> 6 {
            0 => (code, 0),
            1 => ((code & 63) << 8 | usize::from(*rest.split_off_first()?), 0),
            _ => (code & 3, (code >> 2 & 31) as u8 + 1),
        };
        all.resize(all.len() + count + 1, register);
    }
    (rest.is_empty() && all.len() == REGISTERS).then_some(all)
}

/// The result of [`Summarizer::add`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Summarized {
    /// More parts of the collection follow.
    Part,
    /// The key is complete. It has no summary if it has expired.
    Key(Option<Summary>),
}

/// Summarizes keys, one after the other.
#[derive(Default, derive_more::Debug)]
#[debug("Summarizer")]
pub struct Summarizer {
    /// The earlier parts of a collection.
    unfinished: Option<Digest>,
}

impl Summarizer {
    /// Adds a key. With `is_payload`, the value is that of `DUMP`, or the next part of a collection.
    pub fn add(
        &mut self,
        value: &[u8],
        is_payload: bool,
        expires_at_ms: Option<u64>,
    ) -> Summarized {
        if !is_payload {
            let string = Object::String(value.to_vec());
            return Summarized::Key(Digest::new().finish(Some(string), expires_at_ms));
        }
        let part = Part::of(value);
        let earlier = self.unfinished.take().filter(|_| !part.is_first());
        let mut digest = earlier.unwrap_or_else(Digest::new);
        let object = match Payload::open(value).map(Part::value_of) {
            Some(None) => return Summarized::Key(None),
            Some(Some(payload)) => payload.value(&mut digest).ok(),
            None => None,
        };
        let object = object.and_then(|decoded| decoded.object.ok());
        if object.is_none() {
            digest.add([value]);
        }
        if part.is_last() {
            return Summarized::Key(digest.finish(object, expires_at_ms));
        }
        if let Some(object) = &object {
            digest.add_object(object);
        }
        self.unfinished = Some(digest);
        Summarized::Part
    }
}

/// Calls `each` with the database, the name and the summary of every live key of a verified RDB file.
pub(super) fn summarize_file(
    file: &Rewindable,
    each: &mut dyn FnMut(u64, &[u8], Summary),
) -> Result<()> {
    let mut input = file.open()?;
    let mut reader = Reader::new(&mut input, false)?;
    while let Some(record) = reader.record()? {
        let Record::Key(key) = record else {
            continue;
        };
        let mut digest = Digest::new();
        let last = reader.value(&key, &mut digest)?.object.ok();
        if let Some(summary) = digest.finish(last, key.expires_at_ms) {
            each(key.db, &key.name, summary);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use firn_rdb::payload::dump;

    use super::*;

    fn summarize(value: &[u8], is_payload: bool, expires_at_ms: Option<u64>) -> Option<Summary> {
        match Summarizer::default().add(value, is_payload, expires_at_ms) {
            Summarized::Key(summary) => summary,
            Summarized::Part => panic!("a whole value"),
        }
    }

    #[test]
    fn the_division_into_parts_does_not_matter() {
        let list = |all: &[&str]| Object::List(all.iter().map(|one| Vec::from(*one)).collect());
        let part = |number, next: &[u8], all| Part { number, next }.encode(&list(all));
        let mut summarizer = Summarizer::default();
        let mut add = |payload: Vec<u8>| summarizer.add(&payload, true, None);
        assert_eq!(add(part(0, b"+", &["gone"])), Summarized::Part);
        assert_eq!(add(Part::withdrawal(1)), Summarized::Key(None));
        assert_eq!(add(part(0, b"+", &["a", "b"])), Summarized::Part);
        let whole = summarize(&dump(&list(&["a", "b", "c"])), true, None);
        assert_eq!(add(part(1, b"", &["c"])), Summarized::Key(whole));
    }

    #[test]
    fn order_matters_only_in_lists() {
        let of = |make: fn(Vec<Vec<u8>>) -> Object, all: [&str; 2]| {
            summarize(&dump(&make(all.map(Vec::from).into())), true, None).unwrap()
        };
        assert_eq!(of(Object::Set, ["a", "b"]), of(Object::Set, ["b", "a"]));
        assert_ne!(of(Object::Set, ["a", "b"]), of(Object::Set, ["ab", ""]));
        assert_ne!(of(Object::List, ["a", "b"]), of(Object::List, ["b", "a"]));
    }

    #[test]
    fn a_hyperloglog_is_compared_by_its_registers() {
        let header =
            |encoding: u8, cache: u8| [&b"HYLL"[..], &[encoding, 0, 0, 0], &[cache; 8]].concat();
        // The second register is 3.
        let sparse = [header(1, 7), vec![0, 0x88, 0x7f, 0xfd]].concat();
        let mut dense = [header(0, 0), vec![0; 12_288]].concat();
        assert_ne!(
            summarize(&sparse, false, None),
            summarize(&dense, false, None)
        );
        dense[16] = 3 << 6;
        assert_eq!(
            summarize(&sparse, false, None),
            summarize(&dense, false, None)
        );
    }
}
