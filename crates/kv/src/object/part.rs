//! The size of a [part](firn_rdb::part) of a collection, and where it begins.

use firn_common::{wire_enum, wire_struct};
use firn_rdb::StreamId;
use firn_rdb::part::Part;
use firn_store::budget::Account;
use firn_store::range::EntryRef;

use crate::error::CommandError;

/// A part ends with the element that brings it to this size in memory.
const PART_BYTES: usize = 1 << 20;
/// The memory of an element besides its bytes.
const ELEMENT_OVERHEAD_BYTES: usize = 64;

/// Counts the elements of a part.
#[derive(Debug)]
pub struct PartSize {
    bytes: usize,
    max_bytes: usize,
    memory: Account,
}

impl PartSize {
    pub(crate) fn new(memory: Account) -> Self {
        Self {
            bytes: 0,
            max_bytes: PART_BYTES,
            memory,
        }
    }

    /// Removes the size limit, so that one part holds all elements.
    pub(crate) fn remove_limit(&mut self) {
        self.max_bytes = usize::MAX;
    }

    /// Counts an element of `bytes`. Returns `false` if it belongs to the next part.
    pub(crate) fn admit(&mut self, bytes: usize) -> Result<bool, CommandError> {
        if self.bytes >= self.max_bytes {
            return Ok(false);
        }
        self.bytes += bytes + ELEMENT_OVERHEAD_BYTES;
        self.memory.add(bytes + ELEMENT_OVERHEAD_BYTES)?;
        Ok(true)
    }
}

/// The first element of a part.
#[derive(Debug)]
pub enum Position {
    /// In a hash or a set.
    Name {
        /// Its name.
        name: Vec<u8>,
    },
    /// In a list.
    Index {
        /// Its index.
        index: u64,
    },
    /// In a sorted set.
    Member {
        /// The member.
        member: Vec<u8>,
        /// The bits of its score.
        score_bits: u64,
    },
    /// In a stream.
    Stream {
        /// The next item.
        at: StreamPosition,
    },
}
wire_enum!(Position {
    1 => Name { name },
    2 => Index { index },
    3 => Member { member, score_bits },
    4 => Stream { at },
});

/// An entry of a stream, or a pending entry of one of its groups.
#[derive(Debug)]
pub struct StreamPosition {
    pub(crate) group: Option<Vec<u8>>,
    pub(crate) id: StreamId,
}
wire_struct!(StreamPosition { group, id });

/// The next part of a collection whose reading has begun. It is valid only in the same snapshot.
#[derive(Clone, Debug)]
pub struct NextPart {
    /// The key of the collection.
    pub key: Vec<u8>,
    pub(crate) number: u64,
    /// An encoded [`Position`].
    pub(crate) position: Vec<u8>,
}
wire_struct!(NextPart {
    key,
    number,
    position
});

impl NextPart {
    /// The part that follows an entry of a scan, unless the entry completes its value.
    #[inline]
    pub fn after(entry: &EntryRef<'_>) -> Option<Self> {
        entry.kind?;
        Self::after_payload(entry.key, entry.value?)
    }

    /// The part that follows a payload, unless that completes its value.
    pub fn after_payload(key: &[u8], payload: &[u8]) -> Option<Self> {
        let part = Part::of(payload);
        (!part.is_last()).then(|| Self {
            key: key.to_vec(),
            number: part.number.saturating_add(1),
            position: part.next.to_vec(),
        })
    }

    /// The payload to send instead of this part if the key has expired. It tells the reader to discard the earlier
    /// parts.
    pub fn withdrawal(&self) -> Vec<u8> {
        Part::withdrawal(self.number)
    }
}
