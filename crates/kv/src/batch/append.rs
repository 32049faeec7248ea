//! Appends: keys that end in the next number of a sequence.
//!
//! **The problem.** A writer takes a number with an increment, and then puts a key that ends in it. Number 8 can commit
//! before number 7, and a reader that has moved past 8 never sees 7.
//!
//! **The technique.** The increment and the put are one step of one batch. All appends of a sequence write its counter,
//! so they commit in the order of their numbers, also over shards. Nothing is stored but the counter and the new key.

use bytes::Bytes;
use firn_common::{wire_enum, wire_struct};
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;

/// The digits of a decimal number in a key. Any number of 64 bits fits.
const DIGITS: usize = 20;
/// The type code of zero in a tuple. That of a positive integer is higher by its length in bytes.
const TUPLE_ZERO: u8 = 0x14;

/// How a number is written in a key. Both forms sort as the numbers do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// As twenty digits, with leading zeros.
    #[default]
    Decimal,
    /// As the last element of a tuple.
    Tuple,
}
wire_enum!(Encoding {
    0 => Decimal {},
    1 => Tuple {},
});

impl Encoding {
    /// Parses the name that a request gives.
    ///
    /// # Errors
    /// There is no such encoding.
    pub fn parse(name: &str) -> Result<Self> {
        match name {
            "decimal" => Ok(Self::Decimal),
            "tuple" => Ok(Self::Tuple),
            _ => Err(Error::invalid(format!(
                "encoding: {name:?} is neither decimal nor tuple"
            ))),
        }
    }
}

/// What an append writes, besides its counter.
#[derive(Clone, Debug)]
pub struct Append {
    /// The start of the new key.
    pub prefix: Bytes,
    /// How the number follows the prefix.
    pub encoding: Encoding,
    /// The value of the new key.
    pub value: Bytes,
    /// Whether the value is stored as a JSON document.
    pub is_document: bool,
    /// The expiry of the new key, if any.
    pub expiry: Option<Expiry>,
}
wire_struct!(Append {
    prefix,
    encoding,
    value,
    is_document,
    expiry
});

impl Append {
    /// The key that has this number.
    #[expect(
        clippy::big_endian_bytes,
        reason = "only big-endian numbers sort by their bytes"
    )]
    pub fn key(&self, number: u64) -> Bytes {
        let mut key = self.prefix.to_vec();
        match self.encoding {
            Encoding::Decimal => key.extend(format!("{number:0DIGITS$}").bytes()),
            Encoding::Tuple => {
                let zero_bytes = (number.leading_zeros() / u8::BITS) as usize;
                let digits = &number.to_be_bytes()[zero_bytes..];
                key.push(TUPLE_ZERO + digits.len() as u8);
                key.extend(digits);
            }
        }
        key.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(encoding: Encoding, number: u64) -> Bytes {
        let append = Append {
            prefix: "q/".into(),
            encoding,
            value: Bytes::new(),
            is_document: false,
            expiry: None,
        };
        append.key(number)
    }

    #[test]
    fn golden_keys() {
        assert_eq!(key(Encoding::Decimal, 42), "q/00000000000000000042");
        assert_eq!(key(Encoding::Tuple, 1), &b"q/\x15\x01"[..]);
        assert_eq!(key(Encoding::Tuple, 256), &b"q/\x16\x01\x00"[..]);
    }

    #[test]
    fn keys_sort_as_their_numbers() {
        for encoding in [Encoding::Decimal, Encoding::Tuple] {
            let numbers = [1, 9, 10, 255, 256, 65_536, 1 << 56, u64::MAX];
            assert!(
                numbers
                    .map(|number| key(encoding, number))
                    .is_sorted_by(|a, b| a < b)
            );
        }
    }
}
