//! The parts in which FirnDB sends and exports a large collection. Redis has nothing like them.
//!
//! ```text
//! part := 0x7f | number length | next string | [type value] | version u16 | crc64
//! ```
//!
//! A part is a payload of a type that no server has, so a reader that does not know parts refuses it. The parts of a
//! collection are numbered from 0. `next` says where the next part begins, and is empty in the last one. Only the
//! writer can interpret it. A last part without a value withdraws the earlier ones, because the key is gone.
//!
//! Each part is the value of one entry, and all have the collection's key. `number` is an RDB length, `next` an RDB
//! string, and the rest is as in `DUMP`. A build that knows no parts refuses each, with the key and `value type 127`.

use crate::encode::{put_number, put_string};
use crate::format::{Version, kind};
use crate::input::Input;
use crate::object::Object;
use crate::payload::{self, FOOTER_BYTES, Payload};

fn body_of(payload: &[u8]) -> &[u8] {
    &payload[..payload.len().saturating_sub(FOOTER_BYTES)]
}

/// The header of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part<'a> {
    /// The number of parts before it.
    pub number: u64,
    /// Where the next part begins. Empty in the last part.
    pub next: &'a [u8],
}

impl<'a> Part<'a> {
    /// The header that represents a whole value, which is not split into parts.
    pub const WHOLE: Self = Self {
        number: 0,
        next: &[],
    };

    /// Whether it begins a value.
    pub fn is_first(self) -> bool {
        self.number == 0
    }

    /// Whether it completes a value.
    pub fn is_last(self) -> bool {
        self.next.is_empty()
    }

    /// Reads the header of a payload, without verifying its checksum. An ordinary payload yields [`Part::WHOLE`].
    pub fn of(payload: &'a [u8]) -> Self {
        Self::split(body_of(payload)).map_or(Self::WHOLE, |(part, _)| part)
    }

    fn split(body: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let mut rest = body.strip_prefix(&[kind::PART])?;
        let mut input = Input::new(&mut rest);
        let number = input.length().ok()?;
        let next_len = usize::try_from(input.length().ok()?).ok()?;
        let (next, value) = rest.split_at_checked(next_len)?;
        Some((Self { number, next }, value))
    }

    /// The value in a payload that may be a part. `None` if the part withdraws the earlier ones.
    pub fn value_of(payload: Payload<'a>) -> Option<Payload<'a>> {
        match Self::split(payload.body) {
            Some((part, [])) if part.is_last() => None,
            Some((_, body)) => Some(Payload { body, ..payload }),
            None => Some(payload),
        }
    }

    /// Encodes this part. A value of one part becomes an ordinary payload.
    pub fn encode(self, object: &Object) -> Vec<u8> {
        if self == Self::WHOLE {
            return payload::dump(object);
        }
        let mut out = self.header();
        object.encode(Version::REDIS_7_4, &mut out);
        payload::append_footer(out)
    }

    /// Encodes the last part of a key that has disappeared after `number` parts.
    pub fn withdrawal(number: u64) -> Vec<u8> {
        payload::append_footer(Self { number, next: &[] }.header())
    }

    /// Whether a payload is that of [`Part::withdrawal`], without verifying its checksum.
    pub fn is_withdrawal(payload: &'a [u8]) -> bool {
        matches!(Self::split(body_of(payload)), Some((part, [])) if part.is_last())
    }

    fn header(self) -> Vec<u8> {
        let mut out = vec![kind::PART];
        put_number(&mut out, self.number);
        put_string(&mut out, self.next);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::Whole;

    #[test]
    fn golden_bytes() {
        let object = Object::List(vec![b"a".to_vec()]);
        let part = Part {
            number: 2,
            next: b"at",
        };
        let bytes = part.encode(&object);
        let payload = Payload::open(&bytes).unwrap();
        assert_eq!(payload.body, b"\x7f\x02\x02at\x01\x01\x01a");
        assert_eq!(Part::of(&bytes), part);
        let decoded = Part::value_of(payload).unwrap().value(&mut Whole(9));
        assert_eq!(decoded.unwrap().object.unwrap(), object);
        // A reader of whole values must not take a part for all of the collection.
        assert!(payload.value(&mut Whole(9)).is_err());

        let bytes = Part::withdrawal(3);
        let payload = Payload::open(&bytes).unwrap();
        assert_eq!(payload.body, b"\x7f\x03\x00");
        assert!(Part::of(&bytes).is_last() && Part::value_of(payload).is_none());
        assert_eq!(Part::WHOLE.encode(&object), payload::dump(&object));
    }
}
