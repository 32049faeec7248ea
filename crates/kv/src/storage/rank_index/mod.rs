//! An order-statistic index over the ordered subkeys (*rows*) of a sorted set or a list. It finds the rank of a row,
//! and the row at a rank, in O(log N).
//!
//! The rows are divided into *buckets*: key ranges of about 35 rows. The index is a B+ tree whose nodes store, for each
//! child, the first key of its range and the number of rows in it. The children of level 0 are the buckets, which are
//! not stored. A lookup reads one node per level, three for a million rows, and scans part of one bucket. Nodes are
//! overwritten often, so they are addressed by number and never scanned. [`Node`] has their format.
//!
//! A write rarely writes a node, because its effect on the counts waits in buffers, as in a Bε-tree:
//!
//! 1. It appends *changes* to the collection's metadata, which it writes anyway. Each adds a number to the bucket that
//!    contains a key.
//! 2. When they exceed [`Limits::change_bytes`], their buckets are looked up, and they become *deltas* of a few bytes.
//!    The nodes for this lookup are usually [cached](CachedNodes).
//! 3. When the deltas in the metadata exceed [`Limits::metadata_delta_bytes`], all move to the root.
//! 4. When a node has more than [`Limits::node_delta_bytes`], it passes on all those of the child that has the most.
//!
//! A delta of many rows goes to its bucket at once, which may have to be split or dropped.
//!
//! ```text
//! index  := next node number varint | building u8 | change* as bytes | upper bound bytes | [delta* as bytes]
//! change := number, zigzag varint | key bytes
//! ```
//!
//! `building` is 1 while the last bucket has more than 48 rows. Each write then splits about 768 of them off. A node
//! has at most 256 children, and the root a level of at most 15.
//!
//! From format version 7, the first change may have the number 0, and as its key a zero byte and 8 random bytes. That
//! is the *stamp* (see `cache`), which a write that changes a node must remove or replace. Deltas need that version
//! too. Below it, buckets have up to 128 rows, and changes reach them as soon as they exceed 256 bytes.
//!
//! # Invariants
//!
//! 1. The children of a node divide its range without gaps. The root is node 0 and covers all keys.
//! 2. A child's stored count, plus the changes and deltas for its range in the metadata and in the nodes above its
//!    parent, is the number of rows in that range.
//! 3. A node's children change only while nothing above it has a change or a delta for its range. So the key of a
//!    change may be any key in its bucket, and a delta may name its bucket by positions.
//! 4. Sizes affect only speed. A collection without an index is one bucket of any size.
//! 5. The upper bound is greater than every row, unless it is empty. It lets reverse scans skip tombstones.
//!
//! **Building.** A new index has one bucket with all rows. Each write splits a bounded number of rows off the front of
//! the last bucket, for as long as `building` is set. A command that writes many rows may split as many, so a new
//! collection is indexed at once, and one from an earlier release over its next writes.
//!
//! **After a crash** or a rollback, rows, nodes and metadata agree, because they are written in one batch. The index is
//! derived data: if a node is missing or contradicts its parent, lookups scan instead, and the write that meets the
//! node builds a new index.

mod cache;
mod delta;
mod node;
#[cfg(test)]
mod tests;
mod update;

use std::borrow::Cow;
use std::ops::Range;

pub use cache::CachedNodes;
pub(crate) use cache::NodeCache;
use firn_io::codec::{Reader, put_bytes, put_u8, put_varint_u64};
pub(crate) use node::Child;
pub use node::Node;

use crate::storage::short_bytes::{ShortBytes, concat};

/// A key that is greater than every row.
pub(crate) const END: &[u8] = &[0xff];
/// The number of the root node.
const ROOT: u32 = 0;
/// Extra capacity for the changes that a command will record, in bytes. It saves a reallocation.
const SPARE_CHANGE_BYTES: usize = 96;

/// The rows and the nodes of one collection.
pub trait Storage {
    /// A failure to read or write.
    type Error;

    /// Reads a node.
    fn node(&mut self, number: u32) -> Result<Option<Vec<u8>>, Self::Error>;
    /// Writes a node.
    fn put_node(&mut self, number: u32, bytes: &[u8]) -> Result<(), Self::Error>;
    /// Deletes a node.
    fn delete_node(&mut self, number: u32) -> Result<(), Self::Error>;
    /// Deletes all nodes.
    fn delete_nodes(&mut self) -> Result<(), Self::Error>;
    /// Visits the rows in `start..end` until `visit` returns `false`. `size_hint` estimates how many it will visit.
    fn scan(
        &mut self,
        range: (&[u8], &[u8]),
        reverse: bool,
        size_hint: u64,
        visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), Self::Error>;
}

/// Sizes of the parts of an index. They are not stored, and may change between releases.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A collection gets an index when it has more rows.
    pub min_rows: u64,
    /// A bucket with more rows is split.
    pub bucket_rows: u64,
    /// A node with more children is split. From 4 to 256.
    pub node_children: usize,
    /// A node with more bytes of keys is split.
    pub node_bytes: usize,
    /// The recorded changes become deltas when they exceed this many bytes.
    pub change_bytes: usize,
    /// Bytes of deltas that the metadata may have.
    pub metadata_delta_bytes: usize,
    /// Bytes of deltas that a node may have.
    pub node_delta_bytes: usize,
    /// While an index is being built, each write indexes this many existing rows, in addition to those that it adds.
    pub build_rows: u64,
    /// Bytes of keys that splitting one bucket may add to the nodes.
    pub split_bytes: usize,
}

impl Limits {
    /// The sizes that the server uses.
    pub const DEFAULT: Self = Self {
        min_rows: 256,
        bucket_rows: 48,
        node_children: 96,
        node_bytes: 4 << 10,
        change_bytes: 128,
        metadata_delta_bytes: 160,
        node_delta_bytes: 1_536,
        build_rows: 768,
        split_bytes: 512 << 10,
    };

    /// The sizes for a store whose format version has no deltas. Every change then reaches its bucket at once.
    pub const WITHOUT_DELTAS: Self = Self {
        bucket_rows: 128,
        change_bytes: 256,
        metadata_delta_bytes: 0,
        node_delta_bytes: 0,
        ..Self::DEFAULT
    };
}

/// Why an operation on the tree stopped.
#[derive(derive_more::From)]
enum Fault<E> {
    /// A node is missing or contradicts the rest of the index.
    Inconsistent,
    #[from]
    Storage(E),
}

/// Reads a node, which must have `level` if that is known.
fn load<S: Storage>(
    storage: &mut S,
    number: u32,
    level: Option<u8>,
) -> Result<Node, Fault<S::Error>> {
    let node = storage.node(number)?.and_then(Node::decode);
    node.filter(|node| level.is_none_or(|level| level == node.level()))
        .ok_or(Fault::Inconsistent)
}

/// A key, and the number to add to the count of its bucket.
type Change<'a> = (&'a [u8], i64);

/// The part of an index that is stored in the collection's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankIndex {
    next_node: u32,
    /// Whether the index is still being built, so that the last bucket holds all rows that are not indexed yet.
    is_building: bool,
    /// Encoded changes that the nodes do not include yet.
    changes: Vec<u8>,
    /// A key that is greater than every row, or empty.
    upper_bound: ShortBytes,
    /// Encoded deltas for the root, which it does not include yet.
    deltas: Vec<u8>,
}

impl RankIndex {
    /// Decodes an index, which must be the last field in `r`. Its changes and deltas are decoded only when they are
    /// used.
    pub fn decode(r: &mut Reader<'_>) -> Option<Self> {
        let next_node = r.varint_u32()?;
        let is_building = r.u8().filter(|flag| *flag <= 1)? == 1;
        let stored_changes = r.bytes()?;
        let mut changes = Vec::with_capacity(stored_changes.len() + SPARE_CHANGE_BYTES);
        changes.extend_from_slice(stored_changes);
        let upper_bound = ShortBytes::from(r.bytes()?);
        let deltas = if r.is_empty() { &[] } else { r.bytes()? };
        Some(Self {
            next_node,
            is_building,
            changes,
            upper_bound,
            deltas: deltas.to_vec(),
        })
    }

    /// Appends the encoded index to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.next_node.into());
        put_u8(out, self.is_building.into());
        put_bytes(out, &self.changes);
        put_bytes(out, &self.upper_bound);
        if !self.deltas.is_empty() {
            put_bytes(out, &self.deltas);
        }
    }

    /// A key that is greater than every row, if one is known.
    pub fn upper_bound(&self) -> Option<&[u8]> {
        Some(&self.upper_bound[..]).filter(|bound| !bound.is_empty())
    }

    /// Records that no row is greater than `row`.
    pub fn set_last_row(&mut self, row: &[u8]) {
        self.upper_bound = concat([row, &[0]]);
    }

    /// Records that the row `key` was added, or if `rows` is negative, that rows were removed from its bucket.
    pub fn record(&mut self, key: &[u8], rows: i64) {
        if rows > 0 && self.upper_bound().is_some_and(|bound| key >= bound) {
            self.set_last_row(key);
        }
        put_varint_u64(&mut self.changes, (rows << 1 ^ rows >> 63) as u64);
        put_bytes(&mut self.changes, key);
    }

    fn changes(&self) -> Option<Vec<Change<'_>>> {
        let mut r = Reader::new(&self.changes);
        let mut changes = Vec::with_capacity(16);
        while !r.is_empty() {
            let zigzag = r.varint_u64()?;
            let key = r.bytes()?;
            // Skip a change of zero rows. It is the node cache's stamp.
            if zigzag != 0 {
                changes.push((key, (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64)));
            }
        }
        Some(changes)
    }
}

/// The rows with keys in `start..end`, which have the ranks `first..first + count`.
#[derive(Debug)]
struct Bucket {
    start: ShortBytes,
    end: ShortBytes,
    first: u64,
    count: u64,
}

impl Bucket {
    /// Guesses whether fewer rows are before `key` than after it, as if the keys were evenly spread.
    fn is_near_start(&self, key: &[u8]) -> bool {
        let pairs = self.start.iter().zip(&self.end);
        let common = pairs.take_while(|(a, b)| a == b).count();
        let position = |key: &[u8]| {
            let byte = |at| u64::from(key.get(common + at).copied().unwrap_or(0));
            (0..size_of::<u64>()).fold(0, |position, at| position << u8::BITS | byte(at))
        };
        position(key) <= position(&self.start).midpoint(position(&self.end))
    }
}

/// What a lookup searches for.
#[derive(Clone, Copy)]
enum Target<'a> {
    Key(&'a [u8]),
    Rank(u64),
}

/// Lookups in a collection of `len` rows, with or without an index.
#[derive(Debug)]
pub struct Ranks<'a, S> {
    /// The rows and nodes.
    pub storage: S,
    /// The index, if the collection has one.
    pub index: Option<&'a RankIndex>,
    /// The number of rows.
    pub len: u64,
    /// The sizes.
    pub limits: Limits,
}

impl<S: Storage> Ranks<'_, S> {
    fn whole(&self) -> Bucket {
        Bucket {
            start: ShortBytes::new(),
            end: ShortBytes::from(END),
            first: 0,
            count: self.len,
        }
    }

    /// Up to this many rows, scanning them is cheaper than a lookup in the index.
    fn near(&self) -> u64 {
        self.limits.bucket_rows / 2
    }

    fn bucket(&mut self, target: Target<'_>) -> Result<Bucket, S::Error> {
        match self.index.map(|index| self.descend(index, target)) {
            Some(Ok(bucket)) => Ok(bucket),
            Some(Err(Fault::Storage(error))) => Err(error),
            Some(Err(Fault::Inconsistent)) | None => Ok(self.whole()),
        }
    }

    fn descend(
        &mut self,
        index: &RankIndex,
        target: Target<'_>,
    ) -> Result<Bucket, Fault<S::Error>> {
        let changes = index.changes().ok_or(Fault::Inconsistent)?;
        let mut changes: Vec<_> = changes.into_iter().map(|change| (0, change)).collect();
        let mut range = self.whole();
        let mut number = ROOT;
        let mut level = None;
        // The encoded deltas that the current node does not include.
        let mut deltas = Cow::Borrowed(&index.deltas[..]);
        loop {
            let node = load(&mut self.storage, number, level)?;
            let mut counts = node.counts();
            delta::add_encoded_to(&mut counts, &deltas, node.level()).ok_or(Fault::Inconsistent)?;
            for (child, (key, rows)) in &mut changes {
                *child = node.child_of(key);
                counts[*child] = counts[*child].wrapping_add_signed(*rows);
            }
            let total = counts.iter().fold(0, |sum, count| count.wrapping_add(sum));
            let all_bits = counts.iter().fold(0, |bits, count| bits | count);
            // Also check that the counts are small enough for their sum not to have overflowed.
            if total != range.count || all_bits > u64::MAX / delta::MAX_CHILDREN as u64 {
                return Err(Fault::Inconsistent);
            }
            let at = match target {
                Target::Key(key) => node.child_of(key),
                Target::Rank(rank) => {
                    let mut end = range.first;
                    let found = counts.iter().position(|count| {
                        end += count;
                        rank < end
                    });
                    found.ok_or(Fault::Inconsistent)?
                }
            };
            range.first += counts[..at].iter().sum::<u64>();
            range.count = counts[at];
            if at > 0 {
                range.start = ShortBytes::from(node.start(at));
            }
            if at + 1 < node.children_len() {
                range.end = ShortBytes::from(node.start(at + 1));
            }
            level = node.level().checked_sub(1);
            if level.is_none() {
                return Ok(range);
            }
            changes.retain(|(child, _)| *child == at);
            let own = node.deltas_of(at);
            let mut passed = Vec::with_capacity(deltas.len() + own.len());
            delta::pass_encoded(&deltas, node.level(), at, &mut passed);
            delta::pass_encoded(own, node.level(), at, &mut passed);
            deltas = Cow::Owned(passed);
            number = node.number(at);
        }
    }

    /// Counts the rows in a part of `bucket`.
    fn scan_count(&mut self, bucket: &Bucket, range: (&[u8], &[u8])) -> Result<u64, S::Error> {
        let mut count = 0;
        self.storage.scan(range, false, bucket.count, |_| {
            count += 1;
            true
        })?;
        Ok(count)
    }

    /// The number of rows before `key`, which is in `bucket`.
    fn rank_in(&mut self, bucket: &Bucket, key: &[u8]) -> Result<u64, S::Error> {
        Ok(bucket.first + self.scan_count(bucket, (&bucket.start, key))?)
    }

    /// The number of rows with keys in `start..end`. Scans parts of at most two buckets. It scans no more rows than the
    /// range has, unless the range is shorter than a bucket.
    pub fn count(&mut self, start: &[u8], end: &[u8]) -> Result<u64, S::Error> {
        if start >= end {
            return Ok(0);
        }
        let low = self.bucket(Target::Key(start))?;
        let from = match start {
            [] => 0,
            _ if end <= low.end.as_slice() => return self.scan_count(&low, (start, end)),
            _ => (low.first + low.count).saturating_sub(self.scan_count(&low, (start, &low.end))?),
        };
        let to = match end {
            END => self.len,
            _ if end <= low.end.as_slice() => self.rank_in(&low, end)?,
            _ => {
                let high = self.bucket(Target::Key(end))?;
                self.rank_in(&high, end)?
            }
        };
        Ok(to.saturating_sub(from))
    }

    /// The number of rows before `row`, or after it if `reverse`.
    pub fn rank(&mut self, row: &[u8], reverse: bool) -> Result<u64, S::Error> {
        let bucket = self.bucket(Target::Key(row))?;
        // A large bucket means that this part is not indexed. Count from the end that ranks are measured from, because
        // low ranks are asked for most. In a normal bucket, count from the nearer end.
        let is_from_start = if bucket.count > self.limits.min_rows / 2 {
            !reverse
        } else {
            bucket.is_near_start(row)
        };
        let before = if is_from_start {
            self.rank_in(&bucket, row)?
        } else {
            let from_row = self.scan_count(&bucket, (row, &bucket.end))?;
            (bucket.first + bucket.count).saturating_sub(from_row)
        };
        if reverse {
            Ok(self.len.saturating_sub(before + 1))
        } else {
            Ok(before)
        }
    }

    /// The row that has `rank` others before it.
    pub fn row_at(&mut self, rank: u64) -> Result<Option<Vec<u8>>, S::Error> {
        if rank >= self.len {
            return Ok(None);
        }
        let bucket = if rank.min(self.len - 1 - rank) <= self.near() {
            self.whole()
        } else {
            self.bucket(Target::Rank(rank))?
        };
        let before = rank - bucket.first;
        let behind = bucket.first + bucket.count - 1 - rank;
        let mut skip = before.min(behind);
        let mut found = None;
        let range = (&bucket.start[..], &bucket.end[..]);
        self.storage.scan(range, behind < before, skip + 1, |row| {
            match skip {
                0 => found = Some(row.to_vec()),
                _ => skip -= 1,
            }
            found.is_none()
        })?;
        Ok(found)
    }

    /// Uses the index to jump over the first `skip` rows of a scan. `edge` is the inclusive start of the scan, or its
    /// exclusive end if `reverse`. Returns the new edge, and how many rows the caller must still skip from there.
    pub fn skip(
        &mut self,
        edge: &[u8],
        reverse: bool,
        skip: u64,
    ) -> Result<(Vec<u8>, u64), S::Error> {
        if skip <= self.near() {
            return Ok((edge.to_vec(), skip));
        }
        let before_edge = match edge {
            [] => 0,
            END => self.len,
            _ => {
                let bucket = self.bucket(Target::Key(edge))?;
                if bucket.count > skip.max(2 * self.limits.bucket_rows) {
                    // The bucket is oversized, so this part is not indexed yet, and scanning over `skip` rows is
                    // cheaper.
                    return Ok((edge.to_vec(), skip));
                }
                self.rank_in(&bucket, edge)?
            }
        };
        let rank = if reverse {
            before_edge.checked_sub(skip.saturating_add(1))
        } else {
            before_edge.checked_add(skip)
        };
        let row = rank.map_or(Ok(None), |rank| self.row_at(rank))?;
        let edge = match (row, reverse) {
            (Some(row), false) => row,
            (Some(row), true) => [&row[..], &[0]].concat(),
            (None, false) => END.to_vec(),
            (None, true) => Vec::new(),
        };
        Ok((edge, 0))
    }

    /// The index as it will be after the rows with these ranks are removed. Does not read the rows.
    pub fn without(&mut self, ranks: Range<u64>) -> Result<Option<RankIndex>, S::Error> {
        let Some(mut index) = self.index.cloned() else {
            return Ok(None);
        };
        let mut rank = ranks.start;
        let end = ranks.end.min(self.len);
        while rank < end {
            let bucket = self.bucket(Target::Rank(rank))?;
            let next = end.min(bucket.first + bucket.count);
            index.record(&bucket.start, ((next - rank) as i64).wrapping_neg());
            rank = next;
        }
        Ok(Some(index))
    }
}
