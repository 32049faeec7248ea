//! Deltas: changes of a bucket's row count that are buffered in the nodes between the root and that bucket.
//!
//! ```text
//! delta := position u8 in each node, from the one that it is meant for down to level 0 | rows i8
//! ```
//!
//! In the metadata, the positions begin with that of the root's child. In a node, they begin with that of its own
//! child.

/// The highest level of a node: a path has one byte for each level.
pub(super) const MAX_LEVEL: u8 = size_of::<u128>() as u8 - 1;
/// A node has at most this many children, so that a position fits into one byte.
pub(super) const MAX_CHILDREN: usize = 1 << u8::BITS;

/// A number to add to the count of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delta {
    /// The path to the bucket. Byte `n`, counted from the least significant one, is the child's position in the node of
    /// level `n`.
    pub(super) path: u128,
    pub(super) rows: i64,
}

impl Delta {
    /// The child that leads to the bucket, in a node of `level`.
    #[inline]
    pub(super) fn position(self, level: u8) -> usize {
        usize::from(self.path.to_le_bytes()[usize::from(level)])
    }

    /// The same delta, for a bucket below the child at `position` of a node of `level`.
    #[inline]
    pub(super) fn at_position(self, level: u8, position: usize) -> Self {
        let mut path = self.path.to_le_bytes();
        path[usize::from(level)] = position as u8;
        Self {
            path: u128::from_le_bytes(path),
            ..self
        }
    }

    /// The delta as it is passed down from a node of `level` to its child: the position at `level` is cleared.
    #[inline]
    pub(super) fn in_child(self, level: u8) -> Self {
        self.at_position(level, 0)
    }
}

/// The size of an encoded delta for a node of `level`.
pub(super) fn encoded_bytes(level: u8) -> usize {
    usize::from(level) + 2
}

/// Decodes deltas for a node of `level`. Ignores an incomplete one at the end.
pub(super) fn decode(bytes: &[u8], level: u8) -> impl Iterator<Item = Delta> {
    let deltas = bytes.chunks_exact(encoded_bytes(level));
    deltas.filter_map(|delta| {
        let (rows, positions) = delta.split_last()?;
        let append = |path, position: &u8| path << u8::BITS | u128::from(*position);
        Some(Delta {
            path: positions.iter().fold(0, append),
            rows: rows.cast_signed().into(),
        })
    })
}

/// Encodes deltas for a node of `level`. One with more rows than a byte holds becomes several.
pub(super) fn encode(deltas: &[Delta], level: u8, out: &mut Vec<u8>) {
    out.reserve(deltas.len() * encoded_bytes(level));
    for delta in deltas {
        let mut rest = delta.rows;
        while rest != 0 {
            let rows = rest.clamp(i8::MIN.into(), i8::MAX.into());
            let path = delta.path.to_le_bytes();
            for position in path[..=level.into()].iter().rev() {
                out.push(*position);
            }
            out.push(rows as u8);
            rest -= rows;
        }
    }
}

/// Sorts deltas, adds up those of one bucket, and drops those that change nothing.
pub(super) fn combine(deltas: &mut Vec<Delta>) {
    // The input is a few sorted runs, which the stable sort only has to merge.
    deltas.sort_by_key(|delta| delta.path);
    deltas.dedup_by(|next, delta| {
        let is_same_bucket = next.path == delta.path;
        if is_same_bucket {
            delta.rows = delta.rows.wrapping_add(next.rows);
        }
        is_same_bucket
    });
    deltas.retain(|delta| delta.rows != 0);
}

/// The deltas for the child at `position`. `deltas` must be sorted, and belong to a node of `level`.
pub(super) fn of_child(deltas: &[Delta], level: u8, position: usize) -> &[Delta] {
    let start = deltas.partition_point(|delta| delta.position(level) < position);
    let len = deltas[start..].partition_point(|delta| delta.position(level) == position);
    &deltas[start..start + len]
}

pub(super) fn sum(deltas: &[Delta]) -> i64 {
    deltas
        .iter()
        .fold(0, |sum, delta| sum.wrapping_add(delta.rows))
}

/// Adds deltas to the counts of the children of a node of `level`. `None` if one has no child.
pub(super) fn add_to(counts: &mut [u64], deltas: &[Delta], level: u8) -> Option<()> {
    for delta in deltas {
        let count = counts.get_mut(delta.position(level))?;
        *count = count.wrapping_add_signed(delta.rows);
    }
    Some(())
}

/// Like [`add_to`], for encoded deltas.
pub(super) fn add_encoded_to(counts: &mut [u64], deltas: &[u8], level: u8) -> Option<()> {
    let size = encoded_bytes(level);
    for delta in deltas.chunks_exact(size) {
        let count = counts.get_mut(usize::from(delta[0]))?;
        *count = count.wrapping_add_signed(delta[size - 1].cast_signed().into());
    }
    Some(())
}

/// Like `of_child`, for encoded deltas.
pub(super) fn encoded_of_child(deltas: &[u8], level: u8, position: usize) -> &[u8] {
    let size = encoded_bytes(level);
    let offset_of = |position: usize| {
        let mut low = 0;
        let mut high = deltas.len() / size;
        while low < high {
            let middle = low.midpoint(high);
            if usize::from(deltas[middle * size]) < position {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low * size
    };
    let range = offset_of(position)..offset_of(position + 1);
    deltas.get(range).unwrap_or_default()
}

/// Takes the deltas for the child at `position` from the encoded `deltas` of a node of `level`, and appends them to
/// `out` without their first byte, as that child needs them.
pub(super) fn pass_encoded(deltas: &[u8], level: u8, position: usize, out: &mut Vec<u8>) {
    for delta in deltas.chunks_exact(encoded_bytes(level)) {
        if usize::from(delta[0]) == position {
            out.extend(&delta[1..]);
        }
    }
}
