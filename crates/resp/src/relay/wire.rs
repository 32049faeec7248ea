//! The format of the relay's calls and answers.
//!
//! Published messages, keyspace notifications and questions about subscribers are calls to each other node. A node has
//! one such call in flight to each peer, which keeps them in order, and never repeats one. Without items, it sends a
//! call every 500 ms as a heartbeat, or every 100 ms after a failure. `SENTINEL` reports a node as down while its calls
//! fail or take more than 2 seconds. In a sharded store, the same calls go to every node of the other shards, wrapped
//! in the calls between shards, except those of `SENTINEL`.
//!
//! ```text
//! call    := 0xfd u8 | setting | item bytes, ...
//! answer  := 0xfd u8 | setting | one answer bytes for each item
//! setting := stamp varint | flags u32                  (notify-keyspace-events; the greater pair wins)
//! kind    := 0 u8 channels | 1 u8 patterns | 2 u8 shard channels
//! ```
//!
//! | Item | Answer |
//! |---|---|
//! | `0 u8`: ping | empty, as for every item that the receiver does not know |
//! | `1 u8`, then `sharded u8, channel bytes, text bytes` for each message | a varint for each: its receivers |
//! | `2 u8, kind, name bytes, ...` | the number of subscribers of each name, as varints |
//! | `3 u8, kind, [pattern bytes]` | the matching names that have subscribers, as *bytes* each |
//! | `4 u8`: `SENTINEL FAILOVER` | the varint 1 if the receiver is the leader and starts a transfer, or else 0 |
//! | `5 u8`: the Sentinel listener | `node varint, address bytes`; the address is empty if there is no such listener |
//! | `6 u8, cursor u64` | the key after which that `SCAN` cursor resumes, as *bytes*; empty if the node lacks it |
//! | `7 u8`: is it a standby? | `7 u8` if it is, and otherwise empty. No publisher waits for a standby. |
//!
//! A node without a RESP listener gets only heartbeats, which it answers with an error. It sends the messages of its
//! scripts as single `message` calls (see `firn_redis::wire`), without backpressure.

use bytes::Bytes;
use firn_io::codec::{Reader, put_bytes, put_u32, put_varint_u64};
use firn_replica::NodeId;
use firn_service::message::{Message, RELAYED};

use crate::broker::Kind;
use crate::notifications::Setting;

const PING: u8 = 0;
const PUBLISH: u8 = 1;
const COUNT: u8 = 2;
const LIST: u8 = 3;
const FAIL_OVER: u8 = 4;
const SENTINEL_ADDRESS: u8 = 5;
const CURSOR: u8 = 6;
/// A standby answers this item with the same byte.
pub(crate) const STANDBY: u8 = 7;
const KINDS: [Kind; 3] = [Kind::Channels, Kind::Patterns, Kind::Shards];

/// Encodes a call with its items, or an answer with one entry for each item.
pub(crate) fn encode<'a>(setting: Setting, entries: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = vec![RELAYED];
    put_varint_u64(&mut out, setting.stamp);
    put_u32(&mut out, setting.flags);
    entries.for_each(|entry| put_bytes(&mut out, entry));
    out
}

/// Decodes what [`encode`] has encoded.
pub(crate) fn decode(bytes: &[u8]) -> Option<(Setting, Vec<&[u8]>)> {
    let mut r = Reader::new(bytes.strip_prefix(&[RELAYED])?);
    let stamp = r.varint_u64()?;
    let flags = r.u32()?;
    Some((Setting { stamp, flags }, decode_names(r.rest())?))
}

/// Encodes a list of byte strings.
pub(crate) fn encode_names<'a>(mut out: Vec<u8>, names: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    names.for_each(|name| put_bytes(&mut out, name));
    out
}

/// Decodes a list of byte strings.
pub(crate) fn decode_names(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut r = Reader::new(bytes);
    std::iter::from_fn(|| (!r.is_empty()).then(|| r.bytes())).collect()
}

/// Encodes a list of counts.
pub(crate) fn encode_counts(counts: impl Iterator<Item = usize>) -> Vec<u8> {
    let mut out = Vec::new();
    counts.for_each(|count| put_varint_u64(&mut out, count as u64));
    out
}

/// Adds the counts in the other nodes' answers to this node's.
pub(crate) fn add_counts(counts: &mut [usize], answers: &[Bytes]) {
    for answer in answers {
        let mut r = Reader::new(answer);
        for count in &mut *counts {
            *count = count.saturating_add(r.varint_u64().unwrap_or(0) as usize);
        }
    }
}

/// Encodes the answer to [`Item::sentinel_address`]. The address is empty if the node has no Sentinel listener.
pub(crate) fn encode_sentinel_address(node: NodeId, address: &str) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint_u64(&mut out, node);
    put_bytes(&mut out, address.as_bytes());
    out
}

/// Decodes what [`encode_sentinel_address`] has encoded. `None` if the answer is malformed.
pub(crate) fn decode_sentinel_address(answer: &[u8]) -> Option<(NodeId, &str)> {
    let mut r = Reader::new(answer);
    let node = r.varint_u64()?;
    let address = std::str::from_utf8(r.bytes()?).ok()?;
    Some((node, address))
}

/// What one client sends to the other nodes at one time.
#[derive(Clone, Debug)]
pub struct Item {
    pub(crate) body: Bytes,
    /// The number of published messages in it.
    pub(crate) messages: u64,
    /// Whether the item is sent only to the nodes of this node's own shard.
    pub(crate) is_for_own_cluster: bool,
}

impl Item {
    fn question(body: Vec<u8>) -> Self {
        Self {
            body: body.into(),
            messages: 0,
            is_for_own_cluster: false,
        }
    }

    /// Restricts the item to the nodes of this node's own shard.
    pub(crate) fn for_own_cluster(self) -> Self {
        Self {
            is_for_own_cluster: true,
            ..self
        }
    }

    /// Asks for an empty answer.
    pub(crate) fn ping() -> Self {
        Self::question(vec![PING])
    }

    /// Asks for the number of subscribers of each name.
    pub(crate) fn count<'a>(kind: Kind, names: impl Iterator<Item = &'a [u8]>) -> Self {
        Self::question(encode_names(vec![COUNT, kind as u8], names))
    }

    /// Asks for the names that have subscribers and match a pattern.
    pub(crate) fn list(kind: Kind, pattern: Option<&[u8]>) -> Self {
        Self::question(encode_names(vec![LIST, kind as u8], pattern.into_iter()))
    }

    /// Asks the leader to hand over to another node. Its answer is the count 1.
    pub(crate) fn fail_over() -> Self {
        Self::question(vec![FAIL_OVER]).for_own_cluster()
    }

    /// Asks for the address of each node's Sentinel listener.
    pub(crate) fn sentinel_address() -> Self {
        Self::question(vec![SENTINEL_ADDRESS]).for_own_cluster()
    }

    /// Asks whether the node is a standby.
    pub(crate) fn standby() -> Self {
        Self::question(vec![STANDBY])
    }

    /// Asks for the key after which a `SCAN` cursor resumes. A node that has the cursor answers with that one name.
    pub(crate) fn cursor(cursor: u64) -> Self {
        Self::question([&[CURSOR], &cursor.to_le_bytes()[..]].concat())
    }
}

/// Collects messages for an item. The answer to it is the number of receivers of each.
#[derive(Debug, Default)]
pub(crate) struct Messages {
    body: Vec<u8>,
    count: u64,
}

impl Messages {
    pub(crate) fn push(&mut self, message: Message<'_>) {
        if self.is_empty() {
            self.body.push(PUBLISH);
        }
        self.body.push(u8::from(message.is_sharded));
        put_bytes(&mut self.body, message.channel);
        put_bytes(&mut self.body, message.text);
        self.count += 1;
    }

    pub(crate) fn len(&self) -> usize {
        self.count as usize
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl From<Messages> for Item {
    fn from(messages: Messages) -> Self {
        Self {
            body: messages.body.into(),
            messages: messages.count,
            is_for_own_cluster: false,
        }
    }
}

/// A decoded item.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Query<'a> {
    Publish(Vec<Message<'a>>),
    Count(Kind, Vec<&'a [u8]>),
    List(Kind, Option<&'a [u8]>),
    FailOver,
    SentinelAddress,
    Cursor(u64),
    Standby,
}

impl<'a> Query<'a> {
    /// Returns `None` for a ping, and for what this build does not know. Both get an empty answer.
    pub(crate) fn decode(body: &'a [u8]) -> Option<Self> {
        let kind_of = |byte: &u8| KINDS.get(usize::from(*byte)).copied();
        Some(match body {
            [PUBLISH, rest @ ..] => {
                let mut r = Reader::new(rest);
                let mut messages = Vec::new();
                while let Some(sharded) = r.u8() {
                    messages.push(Message {
                        channel: r.bytes()?,
                        text: r.bytes()?,
                        is_sharded: sharded == 1,
                    });
                }
                Self::Publish(messages)
            }
            [COUNT, kind, rest @ ..] => Self::Count(kind_of(kind)?, decode_names(rest)?),
            [LIST, kind, rest @ ..] => Self::List(kind_of(kind)?, decode_names(rest)?.pop()),
            [FAIL_OVER] => Self::FailOver,
            [STANDBY] => Self::Standby,
            [SENTINEL_ADDRESS] => Self::SentinelAddress,
            [CURSOR, rest @ ..] => Self::Cursor(u64::from_le_bytes(rest.try_into().ok()?)),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_sentinel_address() {
        assert_eq!(*Item::sentinel_address().body, [5]);
        let answer = encode_sentinel_address(2, "h:1");
        assert_eq!(answer, b"\x02\x03h:1");
        assert_eq!(decode_sentinel_address(&answer), Some((2, "h:1")));
        assert_eq!(decode_sentinel_address(b""), None);
    }

    #[test]
    fn golden_cursor() {
        let body = Item::cursor(258).body;
        assert_eq!(*body, [6, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert!(matches!(Query::decode(&body), Some(Query::Cursor(258))));
        assert!(Query::decode(&body[..8]).is_none());
    }

    #[test]
    fn golden_bytes() {
        let message = Message {
            channel: b"c",
            text: b"hi",
            is_sharded: true,
        };
        let mut messages = Messages::default();
        messages.push(message);
        let items = [
            Item::ping(),
            messages.into(),
            Item::count(Kind::Shards, [&b"c"[..]].into_iter()),
            Item::list(Kind::Patterns, None),
            Item::fail_over(),
        ];
        let setting = Setting { stamp: 7, flags: 9 };
        let call = encode(setting, items.iter().map(|item| &*item.body));
        let expected =
            b"\xfd\x07\x09\0\0\0\x01\0\x07\x01\x01\x01c\x02hi\x04\x02\x02\x01c\x02\x03\x01\x01\x04";
        assert_eq!(call, expected);
        let (decoded, bodies) = decode(&call).unwrap();
        let queries: Vec<_> = bodies.into_iter().filter_map(Query::decode).collect();
        let expected = [
            Query::Publish(vec![message]),
            Query::Count(Kind::Shards, vec![b"c"]),
            Query::List(Kind::Patterns, None),
            Query::FailOver,
        ];
        assert_eq!((decoded, &queries[..]), (setting, &expected[..]));
        assert_eq!(decode(&call[..call.len() - 1]), None);
    }
}
