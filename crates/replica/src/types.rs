//! Votes, log IDs, memberships and log entries, and their encoding on disk and on the wire.
//!
//! ```text
//! log id      term varint | index varint
//! vote        term varint | node varint | committed u8
//! membership  n varint (at most 2), n times: set | m varint, m times: node varint | member
//! member      address bytes | http bytes | resp bytes
//! set         n varint, n times: node varint, ascending
//! entry       version u8 (1) | kind u8 | group u32 | term u64 | index u64 | body (the rest)
//!             kind 0: blank; 1: a command (see `command`); 2: a membership
//! ```
//!
//! An entry has the same encoding in the log and in messages. **Stored on disk and sent between nodes: never change or
//! reuse a kind.**
//!
//! A membership has one voter set, or two during a change (joint consensus), when a quorum needs a majority of each.
//! Nodes in no set are learners. A node that has not joined a cluster yet has an empty membership without sets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use firn_io::codec::{Reader, put_bytes, put_u8, put_u32, put_u64, put_varint_u64};

use crate::codec::{DecodeError, decode_all, get_bool, put_bool};

/// A node ID. IDs are never reused: a node that lost its disk rejoins with a new one.
pub type NodeId = u64;

/// The Raft group ID. There is only group 0 so far, but files and messages already carry the field.
pub const GROUP: u32 = 0;

/// Maximum length of each of a node's addresses, in bytes.
pub const MAX_ADDRESS_BYTES: usize = 255;
/// Maximum number of nodes in a cluster, counting voters and learners.
pub const MAX_NODES: usize = 64;
/// The entry format version that this build reads and writes.
pub const ENTRY_VERSION: u8 = 1;
/// Length of an entry's header.
pub const ENTRY_HEADER_BYTES: usize = 22;
/// Upper bound on an entry's overhead in the log: its header plus WAL framing.
const LOG_RECORD_BYTES: usize = ENTRY_HEADER_BYTES + 32;

/// Identifies a log entry by term and index.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display,
)]
#[display("{term}.{index}")]
pub struct LogId {
    /// The term of the leader that created the entry. A term has at most one leader.
    pub term: u64,
    /// The position in the log. Indexes start at 0 and have no gaps.
    pub index: u64,
}

firn_common::wire_struct!(LogId { term, index });

impl LogId {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.term);
        put_varint_u64(out, self.index);
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Option<Self> {
        let (term, index) = (r.varint_u64()?, r.varint_u64()?);
        // Reject `u64::MAX` so that `index + 1` cannot overflow.
        (index < u64::MAX).then_some(Self { term, index })
    }
}

/// A node's vote: it voted for `node` in `term`, or knows that a quorum did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
#[display("term {term}, {} {node}", if *committed { "leader" } else { "candidate" })]
pub struct Vote {
    /// The term.
    pub term: u64,
    /// The candidate or leader.
    pub node: NodeId,
    /// Whether a quorum granted the vote, which makes `node` the leader.
    pub committed: bool,
}

impl Vote {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.term);
        put_varint_u64(out, self.node);
        put_bool(out, self.committed);
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            term: r.varint_u64()?,
            node: r.varint_u64()?,
            committed: get_bool(r)?,
        })
    }
}

/// A member's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Address for connections from other nodes.
    pub address: String,
    /// Client address for HTTP. Empty if unknown.
    pub http: String,
    /// Client address for RESP. Empty if the node has no RESP listener.
    pub resp: String,
}

impl Member {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        for text in [&self.address, &self.http, &self.resp] {
            put_bytes(out, text.as_bytes());
        }
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Option<Self> {
        let mut text = || {
            let bytes = r.bytes().filter(|bytes| bytes.len() <= MAX_ADDRESS_BYTES)?;
            Some(str::from_utf8(bytes).ok()?.to_owned())
        };
        Some(Self {
            address: text()?,
            http: text()?,
            resp: text()?,
        })
    }
}

/// The cluster's voters and learners.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voter sets: normally one, and two during a membership change.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All nodes, voters and learners.
    pub nodes: BTreeMap<NodeId, Member>,
}

impl Membership {
    /// Whether `node` is in any voter set.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.iter().any(|set| set.contains(&node))
    }

    /// The nodes that are in no voter set.
    pub fn learners(&self) -> impl Iterator<Item = NodeId> {
        let ids = self.nodes.keys().copied();
        ids.filter(|&id| !self.is_voter(id))
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.voters.len() as u64);
        for set in &self.voters {
            put_varint_u64(out, set.len() as u64);
            set.iter().for_each(|&id| put_varint_u64(out, id));
        }
        put_varint_u64(out, self.nodes.len() as u64);
        for (&id, member) in &self.nodes {
            put_varint_u64(out, id);
            member.put(out);
        }
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Option<Self> {
        let mut membership = Self::default();
        let sets = r.varint_u64().filter(|&count| count <= 2)?;
        let within_limit = |count: &u64| *count <= MAX_NODES as u64;
        for _ in 0..sets {
            let mut set = BTreeSet::new();
            for _ in 0..r.varint_u64().filter(within_limit)? {
                let id = r.varint_u64()?;
                if set.last().is_some_and(|&last| last >= id) {
                    return None;
                }
                set.insert(id);
            }
            if set.is_empty() {
                return None;
            }
            membership.voters.push(set);
        }
        for _ in 0..r.varint_u64().filter(within_limit)? {
            let id = r.varint_u64()?;
            let member = Member::get(r)?;
            let last = membership.nodes.last_key_value();
            if last.is_some_and(|(&last, _)| last >= id) {
                return None;
            }
            membership.nodes.insert(id, member);
        }
        let is_member = |id| membership.nodes.contains_key(id);
        membership
            .voters
            .iter()
            .flatten()
            .all(is_member)
            .then_some(membership)
    }
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A no-op, which a new leader appends at the start of its term.
    Blank,
    /// Client writes, as an encoded [`Command`](crate::command::Command).
    Command(Bytes),
    /// A new membership, effective from this entry on.
    Membership(Membership),
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's term and index.
    pub id: LogId,
    /// The entry's content.
    pub payload: Payload,
}

const KIND_BLANK: u8 = 0;
const KIND_COMMAND: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

impl Entry {
    /// Encodes the entry as a header and a body. A command's body is shared, not copied.
    pub fn encode(&self) -> ([u8; ENTRY_HEADER_BYTES], Bytes) {
        let (kind, body) = match &self.payload {
            Payload::Blank => (KIND_BLANK, Bytes::new()),
            Payload::Command(bytes) => (KIND_COMMAND, bytes.clone()),
            Payload::Membership(membership) => {
                let mut out = Vec::new();
                membership.put(&mut out);
                (KIND_MEMBERSHIP, out.into())
            }
        };
        let mut header = Vec::with_capacity(ENTRY_HEADER_BYTES);
        put_u8(&mut header, ENTRY_VERSION);
        put_u8(&mut header, kind);
        put_u32(&mut header, GROUP);
        put_u64(&mut header, self.id.term);
        put_u64(&mut header, self.id.index);
        let mut fixed = [0; ENTRY_HEADER_BYTES];
        fixed.copy_from_slice(&header);
        (fixed, body)
    }

    /// Upper bound on the bytes that the entry occupies in the log. The body of a membership entry is not counted.
    pub(crate) fn log_bytes(&self) -> u64 {
        let body = match &self.payload {
            Payload::Command(bytes) => bytes.len(),
            Payload::Blank | Payload::Membership(_) => 0,
        };
        (LOG_RECORD_BYTES + body) as u64
    }

    /// Encodes the entry into one buffer.
    pub fn to_bytes(&self) -> Vec<u8> {
        let (header, body) = self.encode();
        [&header[..], &body].concat()
    }

    /// Decodes an entry that spans all of `bytes`. A command's body shares `bytes` and is not validated.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let error = |detail| DecodeError {
            what: "entry",
            detail,
        };
        let mut r = Reader::new(bytes);
        match r.u8() {
            Some(ENTRY_VERSION) => {}
            Some(_) => return Err(error("its version is not supported by this build")),
            None => return Err(error("empty input")),
        }
        let header = r.u8().zip(r.u32()).zip(r.u64()).zip(r.u64());
        let Some((((kind, group), term), index)) = header else {
            return Err(error("the header is truncated"));
        };
        if group != GROUP {
            return Err(error("it belongs to another group"));
        }
        if index == u64::MAX {
            return Err(error("the index is out of range"));
        }
        let body = bytes.slice(ENTRY_HEADER_BYTES..);
        let payload = match kind {
            KIND_BLANK if body.is_empty() => Payload::Blank,
            KIND_BLANK => return Err(error("a blank entry has a body")),
            KIND_COMMAND => Payload::Command(body),
            KIND_MEMBERSHIP => {
                Payload::Membership(decode_all("membership", &body, Membership::get)?)
            }
            _ => return Err(error("its kind is not supported by this build")),
        };
        let id = LogId { term, index };
        Ok(Self { id, payload })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::collection::{btree_map, btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn any_log_id() -> impl Strategy<Value = LogId> {
        (any::<u64>(), 0..u64::MAX).prop_map(|(term, index)| LogId { term, index })
    }

    pub(crate) fn any_vote() -> impl Strategy<Value = Vote> {
        (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(term, node, committed)| Vote {
            term,
            node,
            committed,
        })
    }

    pub(crate) fn any_member() -> impl Strategy<Value = Member> {
        let texts = (".{0,20}", ".{0,20}", ".{0,20}");
        texts.prop_map(|(address, http, resp)| Member {
            address,
            http,
            resp,
        })
    }

    pub(crate) fn any_membership() -> impl Strategy<Value = Membership> {
        let nodes = btree_map(any::<u64>(), any_member(), 1..6);
        (nodes, vec(btree_set(0..6_usize, 1..4), 0..3)).prop_map(|(nodes, sets)| {
            let ids: Vec<NodeId> = nodes.keys().copied().collect();
            let pick = |at: usize| ids[at % ids.len()];
            let voters = sets.into_iter();
            Membership {
                voters: voters
                    .map(|set| set.into_iter().map(pick).collect())
                    .collect(),
                nodes,
            }
        })
    }

    pub(crate) fn any_entry() -> impl Strategy<Value = Entry> {
        let payload = prop_oneof![
            Just(Payload::Blank),
            vec(any::<u8>(), 0..40).prop_map(|bytes| Payload::Command(bytes.into())),
            any_membership().prop_map(Payload::Membership),
        ];
        (any_log_id(), payload).prop_map(|(id, payload)| Entry { id, payload })
    }

    #[test]
    fn golden_bytes() {
        let membership = Membership {
            voters: vec![BTreeSet::from([1, 300])],
            nodes: [(1, "a:1", "h:3"), (300, "b:2", "")]
                .map(|(id, address, http)| {
                    let member = Member {
                        address: address.to_owned(),
                        http: http.to_owned(),
                        resp: String::new(),
                    };
                    (id, member)
                })
                .into(),
        };
        let entry = Entry {
            id: LogId { term: 2, index: 9 },
            payload: Payload::Membership(membership),
        };
        #[rustfmt::skip]
        let want: &[&[u8]] = &[
            &[1, 2, 0, 0, 0, 0], &[2, 0, 0, 0, 0, 0, 0, 0], &[9, 0, 0, 0, 0, 0, 0, 0],
            &[1, 2, 1, 0xac, 2], &[2, 1, 3], b"a:1", &[3], b"h:3", &[0], &[0xac, 2, 3], b"b:2",
            &[0, 0],
        ];
        assert_eq!(entry.to_bytes(), want.concat());
        let blank = Entry {
            id: LogId { term: 1, index: 0 },
            payload: Payload::Blank,
        };
        let mut want = vec![0; ENTRY_HEADER_BYTES];
        (want[0], want[6]) = (1, 1);
        assert_eq!(blank.to_bytes(), want);
    }

    #[test]
    fn unknown_encodings_are_refused() {
        let entry = Entry {
            id: LogId { term: 1, index: 0 },
            payload: Payload::Blank,
        };
        let good = entry.to_bytes();
        for (at, byte) in [(0, 2), (1, 3), (2, 1)] {
            let mut bytes = good.clone();
            bytes[at] = byte;
            assert!(Entry::decode(&bytes.into()).is_err(), "byte {at}");
        }
        let with_body = [&good[..], &[0]].concat();
        assert!(Entry::decode(&with_body.into()).is_err());
        // Invalid: a voter that is not a member, a set that is not strictly ascending, and three sets.
        for bytes in [&[1, 1, 7, 0][..], &[1, 2, 7, 7, 1, 7, 0], &[3, 0, 0]] {
            assert!(decode_all("membership", bytes, Membership::get).is_err());
        }
    }

    proptest! {
        #[test]
        fn entries_are_decoded_as_encoded(entry in any_entry()) {
            prop_assert_eq!(Entry::decode(&entry.to_bytes().into()), Ok(entry));
        }

        #[test]
        fn votes_and_ids_are_decoded_as_encoded(vote in any_vote(), id in any_log_id()) {
            let mut out = Vec::new();
            vote.put(&mut out);
            prop_assert_eq!(decode_all("vote", &out, Vote::get), Ok(vote));
            out.clear();
            id.put(&mut out);
            prop_assert_eq!(decode_all("log id", &out, LogId::get), Ok(id));
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in vec(any::<u8>(), 0..80), kind in 0..4_u8) {
            let _ = Entry::decode(&bytes.clone().into());
            if bytes.len() > 6 {
                bytes[..6].copy_from_slice(&[1, kind, 0, 0, 0, 0]);
            }
            if let Ok(entry) = Entry::decode(&bytes.clone().into()) {
                // Compare values and not bytes, because overlong varints are accepted.
                prop_assert_eq!(Entry::decode(&entry.to_bytes().into()), Ok(entry));
            }
        }
    }
}
