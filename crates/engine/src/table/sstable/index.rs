//! The index block: holds each data block's length and a key that separates it from the next block.
//!
//! ```text
//! block count varint | common length varint | common bytes | (stored length varint, tail length varint, tail)*
//! ```
//!
//! Data blocks are contiguous from the start of the file, so their lengths give their offsets. A block's separator is
//! `common` followed by its tail. It is a short key that is at or after the block's last key and before the next
//! block's first key. If a key's versions span both blocks, the separator is that key.
//!
//! # In memory
//!
//! The first eight bytes of each tail are kept as an order-preserving integer. An [`IndexChunk`] covers eight blocks,
//! with their integers in one cache line and their offsets in the next. A search descends a static tree, the *pyramid*,
//! whose levels hold every 8th integer, every 64th and so on. The upper levels stay in the CPU caches. Tail bytes
//! beyond the first eight are compared only to break ties.

use firn_io::codec::{Reader, put_bytes, put_varint_u64};

use crate::base::key::window;
use crate::base::prefetch::prefetch_lines;
use crate::table::cache::Hint;
use crate::table::sstable::block::common_prefix;
use crate::table::sstable::envelope::ENVELOPE_BYTES;

/// Blocks per group, and the fanout of the pyramid.
const FANOUT: usize = 8;

/// Collects separators while a table is written.
#[derive(Debug, Default)]
pub(crate) struct IndexBuilder {
    keys: Vec<u8>,
    /// (end of the separator in `keys`, stored length of the block).
    blocks: Vec<(usize, u64)>,
}

impl IndexBuilder {
    pub(crate) fn add(&mut self, separator: &[u8], stored_len: u64) {
        self.keys.extend_from_slice(separator);
        self.blocks.push((self.keys.len(), stored_len));
    }

    pub(crate) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Approximate size of the index block, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.keys.len() + 4 * self.blocks.len()
    }

    fn key(&self, i: usize) -> &[u8] {
        let start = if i == 0 { 0 } else { self.blocks[i - 1].0 };
        &self.keys[start..self.blocks[i].0]
    }

    pub(crate) fn finish(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes() + 16);
        let n = self.blocks.len();
        put_varint_u64(&mut out, n as u64);
        let common = match n.checked_sub(1) {
            Some(last) => common_prefix(self.key(0), self.key(last)),
            None => 0,
        };
        put_bytes(&mut out, if n > 0 { &self.key(0)[..common] } else { &[] });
        for (i, &(_, stored_len)) in self.blocks.iter().enumerate() {
            put_varint_u64(&mut out, stored_len);
            put_bytes(&mut out, &self.key(i)[common..]);
        }
        out
    }
}

/// Returns a short separator `s` with `last <= s < next`, given the last key of one block and the first key of the
/// next. For example, `apple` and `cherry` give `b`.
pub(crate) fn separator<'a>(
    last: &'a [u8],
    next: &'a [u8],
    separator_buf: &'a mut Vec<u8>,
) -> &'a [u8] {
    let common = common_prefix(last, next);
    // `last` is a prefix of `next`, or they are equal.
    let Some(&at_last) = last.get(common) else {
        return last;
    };
    if common + 1 >= last.len() {
        return last;
    }
    if let Some(&at_next) = next.get(common) {
        if at_last + 1 < at_next {
            separator_buf.clear();
            separator_buf.extend_from_slice(&last[..common]);
            separator_buf.push(at_last + 1);
            return separator_buf;
        }
        if common + 1 < next.len() {
            return &next[..=common];
        }
    }
    last
}

/// Index entries of eight blocks. Offsets fit in 32 bits, because eight blocks of maximum size are under 4 GiB.
#[derive(Debug)]
#[repr(align(64))]
struct IndexChunk {
    /// The first eight bytes of each block's separator after the common prefix, as integers. Entries after the table's
    /// last block are `u64::MAX`.
    prefixes: [u64; FANOUT],
    /// Where the first block starts in the file.
    base: u64,
    /// Where each block ends, relative to `base`.
    ends: [u32; FANOUT],
    /// Length of each tail, capped at eight.
    lens: [u8; FANOUT],
    /// Each block's last known slot in the block cache.
    hints: [Hint; FANOUT],
}

/// A group must fill exactly two cache lines.
const _: () = assert!(size_of::<IndexChunk>() == 128);

/// One cache line of a pyramid level: eight prefixes, padded with `u64::MAX` after the last.
#[derive(Debug)]
#[repr(align(64))]
struct Line([u64; FANOUT]);

impl Line {
    fn all_of(prefixes: &[u64]) -> Vec<Self> {
        let line = |part: &[u64]| {
            let mut line = [u64::MAX; FANOUT];
            line[..part.len()].copy_from_slice(part);
            Self(line)
        };
        prefixes.chunks(FANOUT).map(line).collect()
    }
}

/// A decoded index block.
#[derive(Debug)]
pub(crate) struct Index {
    common: Vec<u8>,
    groups: Vec<IndexChunk>,
    /// The levels of the search tree (the pyramid), root first. The last level holds the first prefix of every group,
    /// the level above it that of every eighth group, and so on.
    levels: Vec<Vec<Line>>,
    len: usize,
    data_end: u64,
    /// The remaining bytes of separator tails that are longer than eight bytes, concatenated. Those of block `i` end at
    /// `long_ends[i]`. Both vectors are empty if no tail is that long.
    long: Vec<u8>,
    long_ends: Vec<u32>,
}

impl Index {
    /// Decodes an index whose blocks must exactly fill the first `data_bytes` of the file.
    pub(crate) fn decode(bytes: &[u8], data_bytes: u64) -> Result<Self, &'static str> {
        const TRUNCATED: &str = "the index is truncated";
        const OUTSIDE: &str = "the index refers to a block outside the data section";
        let mut reader = Reader::new(bytes);
        let count = reader.varint_u64().ok_or(TRUNCATED)?;
        let common = reader.bytes().ok_or(TRUNCATED)?.to_vec();
        // Each entry takes at least two bytes, so reject a larger count before allocating memory for it.
        if count > reader.remaining() as u64 / 2 || bytes.len() > u32::MAX as usize {
            return Err("the index is too short for its block count");
        }
        let n = count as usize;
        let mut groups: Vec<IndexChunk> = Vec::with_capacity(n.div_ceil(FANOUT));
        let mut long = Vec::new();
        let mut long_ends = Vec::new();
        let mut offset = 0_u64;
        let mut before: &[u8] = &[];
        for i in 0..n {
            let stored_len = reader.varint_u64().ok_or(TRUNCATED)?;
            let tail = reader.bytes().ok_or(TRUNCATED)?;
            if tail < before {
                return Err("the index separators are not in ascending order");
            }
            before = tail;
            if stored_len <= ENVELOPE_BYTES as u64 || stored_len > data_bytes - offset {
                return Err(OUTSIDE);
            }
            offset += stored_len;
            if i % FANOUT == 0 {
                groups.push(IndexChunk {
                    prefixes: [u64::MAX; FANOUT],
                    base: offset - stored_len,
                    ends: [0; FANOUT],
                    lens: [0; FANOUT],
                    hints: Default::default(),
                });
            }
            if let Some(group) = groups.last_mut() {
                group.prefixes[i % FANOUT] = window(tail, 0);
                group.ends[i % FANOUT] = u32::try_from(offset - group.base).or(Err(OUTSIDE))?;
                group.lens[i % FANOUT] = tail.len().min(8) as u8;
            }
            if tail.len() > 8 && long_ends.is_empty() {
                long_ends = Vec::with_capacity(n);
                long_ends.resize(i, 0);
            }
            if !long_ends.is_empty() || tail.len() > 8 {
                long.extend_from_slice(tail.get(8..).unwrap_or_default());
                long_ends.push(long.len() as u32);
            }
        }
        if !reader.is_empty() || offset != data_bytes {
            return Err("the index does not cover the data");
        }
        long.shrink_to_fit();
        let mut levels = Vec::new();
        let mut below: Vec<u64> = groups.iter().map(|group| group.prefixes[0]).collect();
        while below.len() > FANOUT {
            levels.insert(0, Line::all_of(&below));
            below = below.into_iter().step_by(FANOUT).collect();
        }
        levels.insert(0, Line::all_of(&below));
        Ok(Self {
            common,
            groups,
            levels,
            len: n,
            data_end: data_bytes,
            long,
            long_ends,
        })
    }

    /// The number of data blocks.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The offset and stored length of block `i`.
    #[inline]
    pub(crate) fn block(&self, i: usize) -> (u64, usize) {
        let (group, i) = (&self.groups[i / FANOUT], i % FANOUT);
        let start = if i == 0 { 0 } else { group.ends[i - 1] };
        let len = group.ends[i] - start;
        (group.base + u64::from(start), len as usize)
    }

    /// The block cache hint of block `i`.
    #[inline]
    pub(crate) fn hint(&self, i: usize) -> &Hint {
        &self.groups[i / FANOUT].hints[i % FANOUT]
    }

    /// Where the data ends.
    pub(crate) fn data_end(&self) -> u64 {
        self.data_end
    }

    /// Rounds the file offset `offset` down to the end of a block, but not below the end of block `i`. Takes time
    /// linear in the number of blocks in between.
    pub(crate) fn end_within(&self, mut i: usize, offset: u64) -> u64 {
        let mut end = self.end(i);
        // Skip whole groups first. A group's `base` is the end of the previous group's last block.
        while let Some(group) = self.groups.get(i / FANOUT + 1)
            && group.base <= offset
        {
            end = end.max(group.base);
            i = (i / FANOUT + 1) * FANOUT;
        }
        while i < self.len && self.end(i) <= offset {
            end = end.max(self.end(i));
            i += 1;
        }
        end
    }

    /// Rounds the file offset `offset` up to the start of a block, but not beyond the start of block `i`. Takes time
    /// linear in the number of blocks in between.
    pub(crate) fn start_within(&self, mut i: usize, offset: u64) -> u64 {
        while let Some(before) = (i / FANOUT).checked_sub(1)
            && self.groups[before].base >= offset
        {
            i = before * FANOUT;
        }
        while i > 0 && self.block(i - 1).0 >= offset {
            i -= 1;
        }
        self.block(i).0
    }

    #[inline]
    fn end(&self, i: usize) -> u64 {
        let group = &self.groups[i / FANOUT];
        group.base + u64::from(group.ends[i % FANOUT])
    }

    #[inline]
    fn prefix(&self, i: usize) -> u64 {
        self.groups[i / FANOUT].prefixes[i % FANOUT]
    }

    /// Returns the length of block `i`'s tail, capped at eight, and its bytes beyond the first eight.
    #[inline]
    fn rest(&self, i: usize) -> (usize, &[u8]) {
        let len = usize::from(self.groups[i / FANOUT].lens[i % FANOUT]);
        let long = match self.long_ends.get(i) {
            Some(&end) => {
                let start = if i == 0 { 0 } else { self.long_ends[i - 1] };
                &self.long[start as usize..end as usize]
            }
            None => &[],
        };
        (len, long)
    }

    /// The separator of block `i`.
    pub(crate) fn separator(&self, i: usize) -> Vec<u8> {
        let (len, long) = self.rest(i);
        let first = self.prefix(i).swap_bytes().to_le_bytes();
        [&self.common, &first[..len], long].concat()
    }

    /// Whether the separator of block `i` is `key`, so that further versions of it may be in the
    /// next block.
    #[inline]
    pub(crate) fn separator_is(&self, i: usize, key: &[u8]) -> bool {
        key.strip_prefix(&self.common[..]).is_some_and(|tail| {
            window(key, self.common.len()) == self.prefix(i) && rest_of(tail) == self.rest(i)
        })
    }

    /// Returns the first block whose separator is at or after `key`, which is the first block that may contain `key` or
    /// a later key. Returns the number of blocks if there is none.
    #[inline]
    pub(crate) fn find(&self, key: &[u8]) -> usize {
        self.finish_find(self.descend(key), key)
    }

    /// Completes [`find`](Self::find), given the result of [`descend`](Self::descend).
    #[inline]
    pub(crate) fn finish_find(&self, index_result: Result<usize, usize>, key: &[u8]) -> usize {
        match index_result {
            Ok(from) => self.find_from(from, key),
            Err(block) => block,
        }
    }

    /// First phase of [`find`](Self::find): descends the search tree to a group of blocks, and prefetches the group.
    /// Returns `Ok` with the group's first block, to pass to [`find_from`](Self::find_from). If the key does not start
    /// with the separators' common prefix, the search is already complete, and `Err` holds the result of `find`.
    #[inline]
    pub(crate) fn descend(&self, key: &[u8]) -> Result<usize, usize> {
        let n = self.len;
        let Some((head, _)) = key.split_at_checked(self.common.len()) else {
            return Err(if key < &self.common[..] { 0 } else { n });
        };
        if common_prefix(head, &self.common) < head.len() {
            return Err(if *head < self.common[..] { 0 } else { n });
        }
        let wanted = window(key, self.common.len());
        // At each level, descend into the last subtree whose first prefix is smaller than the key's. The result cannot
        // be in an earlier subtree.
        let mut from = 0;
        for level in &self.levels {
            // The pyramid of a table without blocks has no lines.
            let Some(Line(line)) = level.get(from / FANOUT) else {
                break;
            };
            let smaller = line.iter().filter(|&&p| p < wanted).count();
            from = (from + smaller.saturating_sub(1)) * FANOUT;
        }
        if let Some(group) = self.groups.get(from / FANOUT) {
            prefetch_lines(group, 1);
        }
        Ok(from)
    }

    /// Second phase of the search, from the group found by [`descend`](Self::descend).
    #[inline]
    fn find_from(&self, from: usize, key: &[u8]) -> usize {
        let n = self.len;
        let tail = key.get(self.common.len()..).unwrap_or_default();
        let wanted = window(key, self.common.len());
        let Some(group) = self.groups.get(from / FANOUT) else {
            return n;
        };
        let smaller = group.prefixes.iter().filter(|&&p| p < wanted).count();
        let low = (from + smaller).min(n);
        if low < n && self.prefix(low) == wanted {
            self.break_ties(low, wanted, tail)
        } else {
            low
        }
    }

    /// Breaks ties among the blocks from `low` on whose tails have the same first eight bytes as `tail`.
    fn break_ties(&self, low: usize, wanted: u64, tail: &[u8]) -> usize {
        let rest = rest_of(tail);
        if self.rest(low) >= rest {
            return low;
        }
        partition_point(low + 1, self.len, |i| {
            self.prefix(i) == wanted && self.rest(i) < rest
        })
    }

    /// Estimates [`memory_bytes`](Self::memory_bytes) for an index of `blocks` entries that take `stored_bytes`.
    pub(crate) fn estimate_memory_bytes(blocks: usize, stored_bytes: usize) -> usize {
        /// Memory per block, in bytes: 16 in its `IndexChunk`, and its share of the search tree.
        const BLOCK_BYTES: usize = 18;
        /// The stored size of an index entry that fits entirely into an `IndexChunk`: two lengths and eight bytes of
        /// the separator's tail. Anything beyond that needs extra memory.
        const SHORT_ENTRY_BYTES: usize = 11;
        let long_bytes = stored_bytes.saturating_sub(SHORT_ENTRY_BYTES * blocks);
        let long_ends_bytes = if long_bytes > 0 { 4 * blocks } else { 0 };
        size_of::<IndexChunk>() + BLOCK_BYTES * blocks + long_bytes + long_ends_bytes
    }

    /// Memory, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let levels: usize = self.levels.iter().map(Vec::capacity).sum();
        self.common.capacity()
            + size_of::<IndexChunk>() * self.groups.capacity()
            + size_of::<Line>() * levels
            + self.long.capacity()
            + 4 * self.long_ends.capacity()
    }
}

/// Like [`Index::rest`], for the tail of a search key.
#[inline]
fn rest_of(tail: &[u8]) -> (usize, &[u8]) {
    (tail.len().min(8), tail.get(8..).unwrap_or_default())
}

/// The first of `low..high` for which `before` does not hold, or `high`.
#[inline]
fn partition_point(mut low: usize, mut high: usize, before: impl Fn(usize) -> bool) -> usize {
    while low < high {
        let middle = low.midpoint(high);
        if before(middle) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn build(keys: &[Vec<u8>]) -> (Vec<u8>, u64) {
        let mut builder = IndexBuilder::default();
        for (i, key) in keys.iter().enumerate() {
            builder.add(key, 10 + i as u64);
        }
        let n = keys.len() as u64;
        (builder.finish(), 10 * n + n * n.saturating_sub(1) / 2)
    }

    #[test]
    fn golden_bytes() {
        let (bytes, data) = build(&[b"user/a".to_vec(), b"user/cc".to_vec()]);
        assert_eq!(bytes, b"\x02\x05user/\x0a\x01a\x0b\x02cc");
        assert_eq!(data, 21);
        let (empty, data) = build(&[]);
        assert_eq!((&empty[..], data), (&b"\0\0"[..], 0));
        assert_eq!(Index::decode(&empty, 0).unwrap().find(b"x"), 0);
    }

    #[test]
    fn separators_are_short_and_separate() {
        let mut separator_buf = Vec::new();
        for (last, next, expected) in [
            ("abcdef", "abzzzz", "abd"),
            ("abcdef", "abdzzz", "abd"),
            ("abcdef", "abd", "abcdef"),
            ("abc", "abcdef", "abc"),
            ("abc", "abc", "abc"),
            ("", "abc", ""),
            ("abc", "b", "abc"),
            ("a\u{7f}x", "b", "a\u{7f}x"),
        ] {
            let got = separator(last.as_bytes(), next.as_bytes(), &mut separator_buf);
            assert_eq!(got, expected.as_bytes(), "{last} {next}");
        }
        let mut separator_buf = Vec::new();
        assert_eq!(
            separator(b"\xff\xff", b"\xff\xff\x01", &mut separator_buf),
            b"\xff\xff"
        );
    }

    proptest! {
        #[test]
        fn a_separator_lies_between_its_keys(mut a in proptest::collection::vec(any::<u8>(), 0..6), mut b in proptest::collection::vec(any::<u8>(), 0..6), common in "[a-b]{0,3}") {
            a.splice(0..0, common.bytes());
            b.splice(0..0, common.bytes());
            let (last, next) = if a < b { (a, b) } else { (b, a) };
            let mut separator_buf = Vec::new();
            let s = separator(&last, &next, &mut separator_buf);
            prop_assert!(s >= &last[..]);
            prop_assert!(s < &next[..] || last == next);
            prop_assert!(s.len() <= last.len());
        }

        #[test]
        #[ignore = "slow: cargo xtask test"]
        fn find_returns_the_lower_bound(mut keys in proptest::collection::vec("(p/)?[ab]{0,11}", 0..400), probes in proptest::collection::vec("(p/)?[ab]{0,12}", 20)) {
            keys.sort();
            let keys: Vec<Vec<u8>> = keys.into_iter().map(String::into_bytes).collect();
            let (bytes, data) = build(&keys);
            let index = Index::decode(&bytes, data).unwrap();
            prop_assert!(Index::decode(&bytes, data + 1).is_err());
            prop_assert_eq!(index.len(), keys.len());
            let mut offset = 0;
            for (i, key) in keys.iter().enumerate() {
                prop_assert_eq!(&index.separator(i), key);
                prop_assert!(index.separator_is(i, key));
                prop_assert_eq!(index.block(i), (offset, 10 + i));
                offset += 10 + i as u64;
            }
            for i in 0..keys.len().min(40) {
                let (start, len) = index.block(i);
                let end = start + len as u64;
                for at in [0, start, end, end + 1, start + 500, end + 3000, data, data + 1] {
                    let ends = (i..keys.len()).map(|j| index.block(j).0 + index.block(j).1 as u64);
                    let last = ends.filter(|&e| e <= at).max().unwrap_or(end).max(end);
                    prop_assert_eq!(index.end_within(i, at), last);
                    let first = (0..i).map(|j| index.block(j).0).find(|&s| s >= at).unwrap_or(start);
                    prop_assert_eq!(index.start_within(i, at), first.min(start));
                }
            }
            for probe in probes.iter().map(|p| p.as_bytes()).chain(keys.iter().map(|k| &k[..])) {
                prop_assert_eq!(index.find(probe), keys.partition_point(|k| &k[..] < probe));
            }
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes: Vec<u8>, data in 0_u64..10_000, at: usize, flip: u8) {
            let _ = Index::decode(&bytes, data);
            let (mut good, data) = build(&[b"ka".to_vec(), b"kb".to_vec(), b"kcc".to_vec()]);
            let at = at % good.len();
            good[at] ^= flip;
            if let Ok(index) = Index::decode(&good, data) {
                let _ = (index.find(b"kb"), index.data_end());
            }
        }
    }
}
