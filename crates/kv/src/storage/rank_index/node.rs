//! A node of the index. Its columns have fixed widths, so that a count can be changed in place.
//!
//! ```text
//! node := level u8 | n u16 | three widths u8, of 0 to 8 bytes
//!       | n * key length | n * count | n * node number | n * key | delta*
//! ```
//!
//! A child's range begins at its key. The first child's key is empty, because its range begins with that of the node.
//! In level 0 the children are buckets, and the width of node numbers is 0.
//!
//! The [deltas](super::delta) are sorted. The node's own counts include them, and those of its children do not. So
//! level 0 has none.

use super::delta::{self, Delta, MAX_CHILDREN, MAX_LEVEL};

const HEADER_BYTES: usize = 6;
/// Indexes of the columns that follow the key lengths.
const COUNTS: usize = 1;
const NUMBERS: usize = 2;

/// A child of a node: another node, or in level 0 a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Child {
    /// The first key of its range.
    pub(crate) start: Vec<u8>,
    /// The number of rows in its range.
    pub(crate) count: u64,
    /// Its node number; 0 for a bucket.
    pub(crate) number: u32,
    /// The buffered deltas that `count` already includes, but that have not been applied to the child's own node.
    pub(crate) deltas: Vec<Delta>,
}

impl Child {
    /// A bucket of `count` rows.
    pub(crate) fn bucket(start: Vec<u8>, count: u64) -> Self {
        Self {
            start,
            count,
            ..Self::default()
        }
    }
}

/// An encoded node whose structure was checked. It has at least one child.
#[derive(Debug)]
pub struct Node {
    bytes: Vec<u8>,
    /// Offset and width of each column.
    columns: [(usize, usize); 3],
    /// Offset of each key, and the end of the last one.
    keys: Vec<usize>,
}

#[inline]
fn read_number(bytes: &[u8]) -> u64 {
    match *bytes {
        [byte] => byte.into(),
        [low, high] => u16::from_le_bytes([low, high]).into(),
        _ => bytes
            .iter()
            .rev()
            .fold(0, |number, &byte| number << 8 | u64::from(byte)),
    }
}

fn width_of(number: u64) -> usize {
    number.bit_width().div_ceil(8) as usize
}

impl Node {
    /// Checks the structure of an encoded node.
    pub fn decode(bytes: Vec<u8>) -> Option<Self> {
        let header = bytes.first_chunk::<HEADER_BYTES>()?;
        let len = usize::from(u16::from_le_bytes([header[1], header[2]]));
        let mut end = HEADER_BYTES;
        let columns = [header[3], header[4], header[5]].map(|width| {
            let column = (end, usize::from(width));
            end += len * column.1;
            column
        });
        let [lengths, counts, numbers] = columns.map(|(_, width)| width);
        let is_too_wide = lengths > 4 || counts > 8 || numbers > 4;
        let level = header[0];
        let has_children = (1..=MAX_CHILDREN).contains(&len);
        if level > MAX_LEVEL || !has_children || is_too_wide || end > bytes.len() {
            return None;
        }
        let mut keys = Vec::with_capacity(len + 1);
        keys.push(end);
        let mut next_end = |key_bytes: u64| {
            end += key_bytes as usize;
            end
        };
        let column = &bytes[HEADER_BYTES..][..len * lengths];
        match lengths {
            1 => keys.extend(column.iter().map(|&byte| next_end(byte.into()))),
            _ => keys.extend(
                (0..len).map(|at| next_end(read_number(&column[at * lengths..][..lengths]))),
            ),
        }
        let delta_bytes = bytes.len().checked_sub(end)?;
        let is_whole = match level {
            0 => delta_bytes == 0,
            _ => delta_bytes.is_multiple_of(delta::encoded_bytes(level)),
        };
        is_whole.then_some(Self {
            bytes,
            columns,
            keys,
        })
    }

    /// Encodes a node with 1 to [`MAX_CHILDREN`] children.
    pub(crate) fn encode(level: u8, children: &[Child]) -> Vec<u8> {
        let keys = || std::iter::once(&[][..]).chain(children[1..].iter().map(|c| &c.start[..]));
        let columns: [Vec<u64>; 3] = [
            keys().map(|key| key.len() as u64).collect(),
            children.iter().map(|child| child.count).collect(),
            children.iter().map(|child| child.number.into()).collect(),
        ];
        let width = |column: &[u64]| width_of(column.iter().copied().max().unwrap_or(0));
        let mut out = vec![level];
        out.extend((children.len() as u16).to_le_bytes());
        out.extend(columns.iter().map(|column| width(column) as u8));
        for column in &columns {
            let width = width(column);
            for number in column {
                out.extend_from_slice(&number.to_le_bytes()[..width]);
            }
        }
        keys().for_each(|key| out.extend_from_slice(key));
        let mut deltas = Vec::new();
        for (at, child) in children.iter().enumerate() {
            deltas.extend(child.deltas.iter().map(|it| it.at_position(level, at)));
        }
        delta::combine(&mut deltas);
        delta::encode(&deltas, level, &mut out);
        out
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.capacity() + size_of_val(&self.keys[..])
    }

    /// 0 if the children are buckets, otherwise one more than their level.
    pub(crate) fn level(&self) -> u8 {
        self.bytes[0]
    }

    pub(super) fn children_len(&self) -> usize {
        self.keys.len() - 1
    }

    #[inline]
    fn cell(&self, column: usize, at: usize) -> std::ops::Range<usize> {
        let (offset, width) = self.columns[column];
        offset + at * width..offset + (at + 1) * width
    }

    pub(super) fn start(&self, at: usize) -> &[u8] {
        &self.bytes[self.keys[at]..self.keys[at + 1]]
    }

    #[inline]
    pub(super) fn count(&self, at: usize) -> u64 {
        read_number(&self.bytes[self.cell(COUNTS, at)])
    }

    pub(super) fn counts(&self) -> Vec<u64> {
        let (offset, width) = self.columns[COUNTS];
        let len = self.children_len();
        let column = &self.bytes[offset..][..len * width];
        // The two usual widths have loops that the compiler vectorizes.
        match width {
            1 => column.iter().map(|&count| count.into()).collect(),
            2 => {
                let (counts, _) = column.as_chunks();
                let read = |&count| u64::from(u16::from_le_bytes(count));
                counts.iter().map(read).collect()
            }
            _ => (0..len).map(|at| self.count(at)).collect(),
        }
    }

    /// The sum of the children's counts. It wraps on overflow, which happens only if the index is inconsistent.
    pub(super) fn total(&self) -> u64 {
        self.counts().into_iter().fold(0, u64::wrapping_add)
    }

    fn delta_bytes(&self) -> &[u8] {
        &self.bytes[self.keys[self.children_len()]..]
    }

    pub(super) fn deltas(&self) -> impl Iterator<Item = Delta> {
        delta::decode(self.delta_bytes(), self.level())
    }

    /// The encoded deltas of one child.
    pub(super) fn deltas_of(&self, at: usize) -> &[u8] {
        delta::encoded_of_child(self.delta_bytes(), self.level(), at)
    }

    /// Replaces the deltas with these sorted ones.
    pub(super) fn set_deltas(&mut self, deltas: &[Delta]) {
        let level = self.level();
        self.bytes.truncate(self.keys[self.children_len()]);
        delta::encode(deltas, level, &mut self.bytes);
    }

    pub(super) fn number(&self, at: usize) -> u32 {
        read_number(&self.bytes[self.cell(NUMBERS, at)]) as u32
    }

    /// Changes a count. Returns `false`, and changes nothing, if it does not fit into its column.
    pub(super) fn set_count(&mut self, at: usize, count: u64) -> bool {
        let cell = self.cell(COUNTS, at);
        let width = cell.len();
        let fits = width_of(count) <= cell.len();
        if fits {
            self.bytes[cell].copy_from_slice(&count.to_le_bytes()[..width]);
        }
        fits
    }

    /// The position of the child whose range contains `key`.
    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        let mut low = 0;
        let mut high = self.children_len();
        while high - low > 1 {
            let middle = low.midpoint(high);
            if self.start(middle) <= key {
                low = middle;
            } else {
                high = middle;
            }
        }
        low
    }

    /// The children of a node whose range begins at `start`.
    pub(crate) fn children(&self, start: &[u8]) -> Vec<Child> {
        let level = self.level();
        let child = |at| Child {
            start: if at == 0 { start } else { self.start(at) }.to_vec(),
            count: self.count(at),
            number: self.number(at),
            deltas: delta::decode(self.deltas_of(at), level)
                .map(|it| it.in_child(level))
                .collect(),
        };
        (0..self.children_len()).map(child).collect()
    }
}
