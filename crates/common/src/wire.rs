//! A compact binary encoding of structures, for the rows and messages of shards.
//!
//! | Type | Encoding |
//! |---|---|
//! | integer, `bool` | varint; zigzag if it has a sign |
//! | byte string, text | varint length, then the bytes |
//! | list, map | varint count, then the items |
//! | optional value | 0, or 1 and the value |
//! | result | 0 and the value, or 1 and the error |
//! | tuple, struct | the fields in the order of [`wire_struct!`](crate::wire_struct) |
//! | enum | the tag that [`wire_enum!`](crate::wire_enum) gives the variant as one byte, then its fields |
//!
//! The encoding has no version of its own. The row or message that contains it has one.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use firn_engine::key::NamespaceId;
use firn_engine::types::ReadRange;
use firn_engine::{Commit, Condition, ReadSet, SeqNo};
pub use firn_io::codec::Reader;
use firn_io::codec::{put_bytes, put_varint_u64};

/// A type with an encoding.
pub trait Wire: Sized {
    /// Appends the encoding.
    fn put(&self, out: &mut Vec<u8>);

    /// Reads a value. Safe on arbitrary input.
    fn get(r: &mut Reader<'_>) -> Option<Self>;

    /// The encoding.
    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    /// Decodes a value that takes all of `bytes`.
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut r = Reader::new(bytes);
        Self::get(&mut r).filter(|_| r.is_empty())
    }
}

/// Implements [`Wire`] for a struct: `wire_struct!(Point { x, y })`.
#[macro_export]
macro_rules! wire_struct {
    ($name:ident { $($field:ident),* $(,)? }) => {
        #[allow(unused_variables, reason = "a struct may have no fields")]
        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $($crate::wire::Wire::put(&self.$field, out);)*
            }

            fn get(r: &mut $crate::wire::Reader<'_>) -> Option<Self> {
                Some(Self { $($field: $crate::wire::Wire::get(r)?),* })
            }
        }
    };
}

/// Implements [`Wire`] for an enum whose variants have named fields or none:
/// `wire_enum!(Shape { 1 => Dot {}, 2 => Line { length } })`.
#[macro_export]
macro_rules! wire_enum {
    ($name:ident { $($tag:literal => $variant:ident { $($field:ident),* $(,)? }),* $(,)? }) => {
        impl $crate::wire::Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant { $($field),* } => {
                        out.push($tag);
                        $($crate::wire::Wire::put($field, out);)*
                    })*
                }
            }

            fn get(r: &mut $crate::wire::Reader<'_>) -> Option<Self> {
                match r.u8()? {
                    $($tag => Some(Self::$variant { $($field: $crate::wire::Wire::get(r)?),* }),)*
                    _ => None,
                }
            }
        }
    };
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, out: &mut Vec<u8>) {
        T::put(self, out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        T::get(r).map(Self::new)
    }
}

/// Implements [`Wire`] by converting from and to a varint.
macro_rules! varint {
    ($type:ty, $to:expr, $from:expr) => {
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                put_varint_u64(out, $to(*self));
            }

            fn get(r: &mut Reader<'_>) -> Option<Self> {
                r.varint_u64().and_then($from)
            }
        }
    };
}

/// Maps 0, -1, 1, -2 and so on to 0, 1, 2, 3.
fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> (i64::BITS - 1))).cast_unsigned()
}

fn from_zigzag(encoded: u64) -> i64 {
    (encoded >> 1).cast_signed() ^ -(encoded & 1).cast_signed()
}

varint!(u64, u64::from, Some);
varint!(i64, zigzag, |n| Some(from_zigzag(n)));
varint!(u32, u64::from, |n| u32::try_from(n).ok());
varint!(u16, u64::from, |n| u16::try_from(n).ok());
varint!(bool, u64::from, |n| (n <= 1).then_some(n == 1));
varint!(SeqNo, |n: SeqNo| n.0, |n| Some(SeqNo(n))
    .filter(|n| *n <= SeqNo::MAX));
varint!(NamespaceId, |id: NamespaceId| u64::from(id.0), |n| {
    u32::try_from(n).ok().map(NamespaceId)
});
wire_struct!(Commit { first, last });

impl Wire for Condition {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Absent => out.push(0),
            Self::Exists => out.push(1),
            Self::VersionEquals(version) => {
                out.push(2);
                put_varint_u64(out, version.0);
            }
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        match r.u8()? {
            0 => Some(Self::Absent),
            1 => Some(Self::Exists),
            // Do not check the range: a client's condition may name any version, even one that no key can have.
            2 => Some(Self::VersionEquals(SeqNo(r.varint_u64()?))),
            _ => None,
        }
    }
}

impl Wire for ReadSet {
    fn put(&self, out: &mut Vec<u8>) {
        self.expires_at_ms().put(out);
        put_varint_u64(out, self.ranges().count() as u64);
        for range in self.ranges() {
            range.namespace.put(out);
            put_bytes(out, range.start);
            end_of(&range).put(out);
            range.at.put(out);
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let mut reads = Self::new();
        if let Some(expires_at_ms) = Wire::get(r)? {
            reads.note_expiry(expires_at_ms);
        }
        for _ in 0..r.varint_u64()? {
            let namespace = NamespaceId::get(r)?;
            let start = r.bytes()?;
            let end: Option<Vec<u8>> = Wire::get(r)?;
            reads.add_range(namespace, start, end.as_deref(), SeqNo::get(r)?);
        }
        Some(reads)
    }
}

/// The exclusive end of a range that was read. `None` if it is unbounded.
pub fn end_of(range: &ReadRange<'_>) -> Option<Vec<u8>> {
    match range.end {
        Bound::Included(key) => Some([key, &[0]].concat()),
        Bound::Excluded(end) => Some(end.to_vec()),
        Bound::Unbounded => None,
    }
}

impl Wire for Vec<u8> {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        r.bytes().map(<[u8]>::to_vec)
    }
}

impl Wire for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        r.bytes().map(Self::copy_from_slice)
    }
}

impl Wire for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_bytes());
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        str::from_utf8(r.bytes()?).ok().map(str::to_owned)
    }
}

/// Reads a count and that many items. Every item takes at least one byte, so the input limits the count.
fn get_items<T: Wire, C: FromIterator<T>>(r: &mut Reader<'_>) -> Option<C> {
    let count = r.varint_u64().filter(|&n| n <= r.remaining() as u64)?;
    (0..count).map(|_| T::get(r)).collect()
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.len() as u64);
        self.iter().for_each(|item| item.put(out));
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        get_items::<T, _>(r)
    }
}

impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.len() as u64);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        get_items::<(K, V), _>(r)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        if bool::get(r)? {
            T::get(r).map(Some)
        } else {
            Some(None)
        }
    }
}

impl<T: Wire, E: Wire> Wire for Result<T, E> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_err().put(out);
        match self {
            Ok(value) => value.put(out),
            Err(error) => error.put(out),
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        if bool::get(r)? {
            E::get(r).map(Err)
        } else {
            T::get(r).map(Ok)
        }
    }
}

impl Wire for () {
    fn put(&self, _: &mut Vec<u8>) {}

    fn get(_: &mut Reader<'_>) -> Option<Self> {
        Some(())
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some((A::get(r)?, B::get(r)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq)]
    enum Shape {
        Dot,
        Line { length: u64, label: Option<String> },
    }
    wire_enum!(Shape { 1 => Dot {}, 7 => Line { length, label } });

    #[test]
    fn the_encoding_is_as_documented() {
        let label = Some("ab".to_owned());
        let shapes = vec![Shape::Dot, Shape::Line { length: 300, label }];
        let bytes = [2, 1, 7, 0xac, 2, 1, 2, b'a', b'b'];
        assert_eq!(shapes.to_bytes(), bytes);
        assert_eq!(Vec::<Shape>::from_bytes(&bytes), Some(shapes));
        for length in 0..bytes.len() {
            assert_eq!(Vec::<Shape>::from_bytes(&bytes[..length]), None);
        }
        assert_eq!(Shape::from_bytes(&[1, 0]), None, "a trailing byte");
        assert_eq!(Shape::from_bytes(&[2]), None, "an unknown tag");
    }

    #[test]
    fn a_count_beyond_the_input_is_refused() {
        assert_eq!(Vec::<()>::from_bytes(&u64::MAX.to_bytes()), None);
    }
}
