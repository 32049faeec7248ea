//! Stream IDs: parsing, ordering and encoding.

use crate::data_error::DataError;
use crate::error::CommandError;
use crate::storage::short_bytes::{ShortBytes, concat};
use crate::storage::{from_ordered, ordered};

const INVALID: CommandError = CommandError::Data(DataError::InvalidStreamId);

/// A stream ID: milliseconds and sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{ms}-{seq}")]
pub struct Id {
    /// The first part, usually Unix milliseconds.
    pub ms: u64,
    /// The number within that millisecond.
    pub seq: u64,
}

impl Id {
    /// The length of an encoded ID.
    pub(crate) const BYTES: usize = 16;

    /// The smallest ID.
    pub const ZERO: Self = Self { ms: 0, seq: 0 };
    /// The greatest ID.
    pub const MAX: Self = Self {
        ms: u64::MAX,
        seq: u64::MAX,
    };

    pub(crate) fn bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&ordered(self.ms));
        bytes[8..].copy_from_slice(&ordered(self.seq));
        bytes
    }

    /// The ID as replies have it.
    pub fn text(self) -> ShortBytes {
        let mut ms = itoa::Buffer::new();
        let mut seq = itoa::Buffer::new();
        let ms = ms.format(self.ms).as_bytes();
        concat([ms, b"-", seq.format(self.seq).as_bytes()])
    }

    pub(crate) fn read(bytes: &[u8]) -> Self {
        Self {
            ms: from_ordered(bytes).unwrap_or(0),
            seq: bytes.get(8..).and_then(from_ordered).unwrap_or(0),
        }
    }

    /// The next greater ID. Saturates at `Id::MAX`.
    pub fn next(self) -> Self {
        match self.seq.checked_add(1) {
            Some(seq) => Self { seq, ..self },
            None if self.ms == u64::MAX => self,
            None => Self {
                ms: self.ms + 1,
                seq: 0,
            },
        }
    }

    fn before(self) -> Self {
        match self.seq.checked_sub(1) {
            Some(seq) => Self { seq, ..self },
            None => Self {
                ms: self.ms.saturating_sub(1),
                seq: u64::MAX,
            },
        }
    }

    fn number(text: &[u8]) -> Option<u64> {
        let is_number = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        std::str::from_utf8(text)
            .ok()
            .filter(|_| is_number)?
            .parse()
            .ok()
    }

    /// Parses an ID. `missing` is the sequence number to use if the text has none.
    pub fn parse(text: &[u8], missing: u64) -> Result<Self, CommandError> {
        let dash = text.iter().position(|byte| *byte == b'-');
        let id = match dash {
            Some(at) => Self::number(&text[..at]).zip(Self::number(&text[at + 1..])),
            None => Self::number(text).map(|ms| (ms, missing)),
        };
        id.map(|(ms, seq)| Self { ms, seq }).ok_or(INVALID)
    }

    /// Parses a list of IDs.
    pub fn parse_all<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Result<Vec<Self>, CommandError> {
        texts.map(|text| Self::parse(text, 0)).collect()
    }

    /// Parses the start of a range.
    pub fn start(text: &[u8]) -> Result<Self, CommandError> {
        match text {
            b"-" => Ok(Self::ZERO),
            b"+" => Ok(Self::MAX),
            [b'(', rest @ ..] => {
                let id = Self::parse(rest, 0)?;
                if id == Self::MAX {
                    Err(DataError::InvalidStreamStart.into())
                } else {
                    Ok(id.next())
                }
            }
            text => Self::parse(text, 0),
        }
    }

    /// Parses the end of a range.
    pub fn end(text: &[u8]) -> Result<Self, CommandError> {
        match text {
            b"-" => Ok(Self::ZERO),
            b"+" => Ok(Self::MAX),
            [b'(', rest @ ..] => {
                let id = Self::parse(rest, u64::MAX)?;
                if id == Self::ZERO {
                    Err(DataError::InvalidStreamEnd.into())
                } else {
                    Ok(id.before())
                }
            }
            text => Self::parse(text, u64::MAX),
        }
    }
}
