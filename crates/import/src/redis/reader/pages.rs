//! Reads a large collection in pages (`HSCAN`, `LRANGE`, `XRANGE` and so on), so that neither side buffers all of it.
//!
//! Clients may change the collection meanwhile. An element of a hash, set, sorted set or stream is sure to be read if
//! it exists from the first page to the last. A list is read by index, so a concurrent push or pop at its head repeats
//! or skips elements. Only the last part carries the key's expiry, because a client may extend it while the earlier
//! parts are being stored.

use firn_rdb::Object;
use firn_rdb::part::Part;

use crate::error::{Failure, Result};
use crate::redis::reader::node::{Fetched, Node, code_of, is_redirect};
use crate::redis::reader::stream::StreamReader;
use crate::redis::reader::{OnKey, expiry};
use crate::redis::resp::Reply;

/// The number of elements in the first page, and the most in any.
const FIRST_PAGE_ELEMENTS: u64 = 4;
const MAX_PAGE_ELEMENTS: u64 = 10_000;
/// The page size limit for a collection that is larger than the server's free memory. It is low because the next
/// elements may be far larger than the mean, and no command reveals their sizes.
const MAX_CAUTIOUS_PAGE_ELEMENTS: u64 = 128;
/// A page has at most this many times the elements of the previous page.
const GROWTH_FACTOR: u64 = 4;
/// What an element adds to a reply besides its bytes.
const ELEMENT_OVERHEAD_BYTES: u64 = 16;
/// A collection that exceeds the server's free memory is read only if this many of its elements fit there.
const MIN_ELEMENTS_PER_ROOM: u64 = 64;
/// A placeholder for `Part::next` that only says that more parts follow. The real cursor stays in this reader.
const MORE: &[u8] = b"+";
/// The reply of `HPEXPIRETIME` for a field without an expiry. For a missing field, the reply is lower.
const NO_EXPIRY: i64 = -1;

/// Why a page was not read.
#[derive(derive_more::From)]
pub(super) enum Stop {
    /// The server's error.
    Refused(String),
    #[from]
    Failed(Failure),
}

pub(super) type Paged<T> = std::result::Result<T, Stop>;

/// Runs a command whose error stops the reading.
pub(super) fn call(node: &mut Node, words: &[&[u8]]) -> Paged<Reply> {
    match node.call(words)? {
        Reply::Error(error) => Err(Stop::Refused(error)),
        reply => Ok(reply),
    }
}

/// The stop for a reply of the wrong form.
pub(super) fn unexpected(command: &str) -> Stop {
    Stop::Refused(format!("an unexpected reply to {command}"))
}

/// Where the next page begins.
enum Cursor {
    Hash { scan: Vec<u8>, has_expiry: bool },
    Set(Vec<u8>),
    SortedSet(Vec<u8>),
    List(u64),
    Stream(Box<StreamReader>),
}

/// The next elements of `HSCAN`, `SSCAN` or `ZSCAN`, and whether they are the last.
fn scan(
    node: &mut Node,
    command: &str,
    key: &[u8],
    cursor: &mut Vec<u8>,
    count: u64,
) -> Paged<(Vec<Vec<u8>>, bool)> {
    let count = count.to_string();
    let words = [command.as_bytes(), key, cursor, b"COUNT", count.as_bytes()];
    let page = call(node, &words)?.into_scan_page();
    let (next, elements) = page.ok_or_else(|| unexpected(command))?;
    *cursor = next;
    Ok((elements, cursor == b"0"))
}

fn pairs(words: Vec<Vec<u8>>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let mut words = words.into_iter();
    std::iter::from_fn(move || words.next().zip(words.next()))
}

/// Reads the expiry times of hash fields. If the server lacks `HPEXPIRETIME`, returns a plain hash and clears
/// `has_expiry`.
fn with_expiry(
    node: &mut Node,
    key: &[u8],
    fields: Vec<(Vec<u8>, Vec<u8>)>,
    has_expiry: &mut bool,
) -> Paged<Object> {
    if !*has_expiry || fields.is_empty() {
        return Ok(Object::Hash(fields));
    }
    let count = fields.len().to_string();
    let mut words = vec![&b"HPEXPIRETIME"[..], key, b"FIELDS", count.as_bytes()];
    words.extend(fields.iter().map(|(field, _)| field.as_slice()));
    let times = match call(node, &words) {
        Err(Stop::Refused(error)) if error.contains("unknown command") => {
            *has_expiry = false;
            return Ok(Object::Hash(fields));
        }
        reply => reply?.into_items(),
    };
    if times.len() != fields.len() {
        return Err(unexpected("HPEXPIRETIME"));
    }
    let mut expiring = Vec::new();
    for ((field, value), time) in fields.into_iter().zip(times) {
        if let Reply::Integer(time @ NO_EXPIRY..) = time {
            expiring.push((field, value, u64::try_from(time).ok()));
        }
    }
    Ok(Object::HashWithExpiry(expiring))
}

impl Cursor {
    /// The start of the collection at `key`, and the command that counts its elements. `None` for any other value.
    fn open(node: &mut Node, key: &[u8]) -> Paged<Option<(Self, &'static str)>> {
        let start = b"0".to_vec();
        let kind = call(node, &[b"TYPE", key])?.into_text();
        Ok(Some(match kind.as_deref() {
            Some(b"hash") => {
                let cursor = Self::Hash {
                    scan: start,
                    has_expiry: true,
                };
                (cursor, "HLEN")
            }
            Some(b"set") => (Self::Set(start), "SCARD"),
            Some(b"zset") => (Self::SortedSet(start), "ZCARD"),
            Some(b"list") => (Self::List(0), "LLEN"),
            Some(b"stream") => {
                let reader = Box::new(StreamReader::open(node, key)?);
                (Self::Stream(reader), "XLEN")
            }
            _ => return Ok(None),
        }))
    }

    /// Reads about `count` elements, and returns whether they are the last.
    fn read(&mut self, node: &mut Node, key: &[u8], count: u64) -> Paged<(Object, bool)> {
        match self {
            Self::Hash {
                scan: cursor,
                has_expiry,
            } => {
                let (words, is_last) = scan(node, "HSCAN", key, cursor, count)?;
                let fields = with_expiry(node, key, pairs(words).collect(), has_expiry)?;
                Ok((fields, is_last))
            }
            Self::Set(cursor) => {
                let (members, is_last) = scan(node, "SSCAN", key, cursor, count)?;
                Ok((Object::Set(members), is_last))
            }
            Self::SortedSet(cursor) => {
                let (words, is_last) = scan(node, "ZSCAN", key, cursor, count)?;
                let scored = pairs(words).map(|(member, score)| {
                    let score = Reply::Text(score).parse();
                    Ok((member, score.ok_or_else(|| unexpected("ZSCAN"))?))
                });
                Ok((Object::SortedSet(scored.collect::<Paged<_>>()?), is_last))
            }
            Self::List(index) => {
                let first = index.to_string();
                let last = (*index + count - 1).to_string();
                let reply = call(node, &[b"LRANGE", key, first.as_bytes(), last.as_bytes()])?;
                let elements = reply.into_texts().ok_or_else(|| unexpected("LRANGE"))?;
                *index += count;
                let is_last = (elements.len() as u64) < count;
                Ok((Object::List(elements), is_last))
            }
            Self::Stream(reader) => {
                let (part, is_last) = reader.read(node, key, count)?;
                Ok((Object::Stream(Box::new(part)), is_last))
            }
        }
    }
}

/// Passes on the parts of one collection.
struct Parts<'a, 'k> {
    key: &'a [u8],
    on_key: &'a mut OnKey<'k>,
    sent: u64,
}

impl Parts<'_, '_> {
    fn send(&mut self, payload: Vec<u8>, expires_at_ms: Option<u64>) -> Result<()> {
        self.sent += 1;
        let value = Fetched::Value {
            payload,
            expires_at_ms,
        };
        (self.on_key)(self.key, value)
    }

    /// An empty value with the key's expiry, or else why the key cannot be read.
    fn read_expiry(&self, node: &mut Node) -> Paged<Fetched> {
        let mut value = [node.expiry_of(self.key)?];
        expiry::make_exact(node, &[self.key.to_vec()], &mut value)?;
        let [value] = value;
        Ok(value)
    }

    /// Returns the outcome for a key that was not read to its end, or `None` after the last part.
    fn read(
        &mut self,
        node: &mut Node,
        mut cursor: Cursor,
        page_bytes: u64,
        max_count: u64,
    ) -> Paged<Option<Fetched>> {
        let mut count = FIRST_PAGE_ELEMENTS.min(max_count);
        loop {
            let (object, is_last) = cursor.read(node, self.key, count)?;
            let mut expires_at_ms = None;
            if is_last {
                // Reading the expiry also detects a key that was deleted meanwhile, whose page looks like the end of
                // the collection.
                expires_at_ms = match self.read_expiry(node)? {
                    Fetched::Value { expires_at_ms, .. } => expires_at_ms,
                    outcome => return Ok(Some(outcome)),
                };
            }
            let part = Part {
                number: self.sent,
                next: if is_last { &[] } else { MORE },
            };
            let payload = part.encode(&object);
            let element_bytes = payload.len() as u64 / count + ELEMENT_OVERHEAD_BYTES;
            let most = (count * GROWTH_FACTOR).min(max_count);
            count = (page_bytes / element_bytes).clamp(1, most);
            self.send(payload, expires_at_ms)?;
            if is_last {
                return Ok(None);
            }
        }
    }
}

/// The sizes that limit a page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// The size to aim for.
    pub(super) page_bytes: u64,
    /// The memory of the whole collection, or 0 if that is unknown.
    pub(super) key_bytes: u64,
    /// The most that a reply may take of the server's memory.
    pub(super) room_bytes: u64,
}

impl Sizes {
    /// The maximum elements per page, for a collection with `elements` elements. `None` if even a few of them may
    /// exceed `room_bytes`.
    fn max_count(self, elements: u64) -> Option<u64> {
        let mean_bytes = (self.key_bytes / elements.max(1)).max(1);
        let count = (self.page_bytes / mean_bytes).clamp(1, MAX_PAGE_ELEMENTS);
        if self.key_bytes <= self.room_bytes {
            return Some(count);
        }
        let has_small_elements = mean_bytes <= self.room_bytes / MIN_ELEMENTS_PER_ROOM;
        has_small_elements.then_some(count.min(MAX_CAUTIOUS_PAGE_ELEMENTS))
    }
}

/// The start of the collection at `key`, and the most elements in a page.
fn open(node: &mut Node, key: &[u8], sizes: Sizes) -> Paged<Option<(Cursor, u64)>> {
    let Some((cursor, counter)) = Cursor::open(node, key)? else {
        return Ok(None);
    };
    let elements = call(node, &[counter.as_bytes(), key])?.parse().unwrap_or(0);
    Ok(sizes.max_count(elements).map(|count| (cursor, count)))
}

/// Reads the collection at `key` in pages. Returns `false`, and has passed on nothing, if the key is no collection, the
/// server refuses a command, or its elements are too large.
pub(super) fn read(
    node: &mut Node,
    key: &[u8],
    sizes: Sizes,
    on_key: &mut OnKey<'_>,
) -> Result<bool> {
    let (cursor, max_count) = match open(node, key, sizes) {
        Ok(Some(opened)) => opened,
        Ok(None) | Err(Stop::Refused(_)) => return Ok(false),
        Err(Stop::Failed(failure)) => return Err(failure),
    };
    let mut parts = Parts {
        key,
        on_key,
        sent: 0,
    };
    let outcome = match parts.read(node, cursor, sizes.page_bytes, max_count) {
        Ok(None) => return Ok(true),
        Ok(Some(outcome)) => Ok(outcome),
        Err(Stop::Refused(error)) if is_redirect(&error) => Ok(Fetched::Moved),
        Err(Stop::Refused(_)) if parts.sent == 0 => return Ok(false),
        Err(Stop::Refused(error)) if code_of(&error) == "WRONGTYPE" => Ok(Fetched::Gone),
        Err(Stop::Refused(error)) => Ok(Fetched::Refused(error)),
        Err(Stop::Failed(failure)) => Err(failure),
    };
    if parts.sent > 0 {
        let withdrawn = parts.send(Part::withdrawal(parts.sent), None);
        if outcome.is_ok() {
            withdrawn?;
        }
    }
    (parts.on_key)(key, outcome?).map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_limited_by_the_mean_size_and_by_the_room_of_the_server() {
        const MIB: u64 = 1 << 20;
        for (key_mib, room_mib, elements, expected) in [
            (64, 1_000, 8_192, Some(128)),
            (64, 1_000, 64 << 20, Some(MAX_PAGE_ELEMENTS)),
            (64, 1_000, 2, Some(1)),
            (64, 12, 64 << 20, Some(MAX_CAUTIOUS_PAGE_ELEMENTS)),
            (64, 12, 64, None),
        ] {
            let sizes = Sizes {
                page_bytes: MIB,
                key_bytes: key_mib * MIB,
                room_bytes: room_mib * MIB,
            };
            assert_eq!(sizes.max_count(elements), expected, "{sizes:?}, {elements}");
        }
    }
}
