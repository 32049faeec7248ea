//! Payload format of `DUMP` and `RESTORE`: an RDB value followed by a footer.
//!
//! ```text
//! payload := type u8 (0: string) | string | version u16 | crc64 u64        (little-endian)
//! string  := length bytes | 0xc0 i8 | 0xc1 i16 | 0xc2 i32 | 0xc3 length length lzf-bytes
//! length  := 00xxxxxx | 01xxxxxx x | 0x80 u32 (big-endian) | 0x81 u64 (big-endian)
//! ```
//!
//! FirnDB writes strings only in the plain encoding, and reads every encoding that Redis writes. The checksum is
//! CRC-64/Jones over all preceding bytes.

use crate::redis::rdb::{Budget, Object};

/// The RDB version that FirnDB writes. Redis 5 and later can read it.
const VERSION: u16 = 9;

const BAD_FOOTER: &str = "ERR DUMP payload version or checksum are wrong";
const BAD_DATA: &str = "ERR Bad data format";

/// Writes a length.
pub(crate) fn put_length(out: &mut Vec<u8>, len: usize) {
    match len {
        0..64 => out.push(len as u8),
        64..16_384 => out.extend([0x40 | (len >> 8) as u8, len as u8]),
        _ => {
            out.push(0x80);
            out.extend((0..4).rev().map(|i| (len >> (8 * i)) as u8));
        }
    }
}

/// Writes an integer in the length encoding.
pub(crate) fn put_number(out: &mut Vec<u8>, number: u64) {
    match u32::try_from(number) {
        Ok(len) => put_length(out, len as usize),
        Err(_) => {
            out.push(0x81);
            out.extend((0..8).rev().map(|i| (number >> (8 * i)) as u8));
        }
    }
}

/// Writes a string in the plain encoding.
pub(crate) fn put_string(out: &mut Vec<u8>, value: &[u8]) {
    put_length(out, value.len());
    out.extend_from_slice(value);
}

/// Appends the footer: RDB version and checksum.
pub fn append_footer(mut out: Vec<u8>) -> Vec<u8> {
    out.extend_from_slice(&VERSION.to_le_bytes());
    let crc = crc64(0, &out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

/// Verifies the checksum and returns a reader for the bytes before the footer.
pub(crate) fn open(payload: &[u8]) -> Result<Reader<'_>, &'static str> {
    let Some((summed, crc)) = payload.split_last_chunk::<8>() else {
        return Err(BAD_FOOTER);
    };
    let Some((body, _version)) = summed.split_last_chunk::<2>() else {
        return Err(BAD_FOOTER);
    };
    match u64::from_le_bytes(*crc) == crc64(0, summed) {
        true => Ok(Reader(body)),
        false => Err(BAD_FOOTER),
    }
}

/// Decodes a payload whose strings have at most `max_bytes` bytes each.
pub fn restore(payload: &[u8], max_bytes: usize) -> Result<Object, &'static str> {
    restore_within(payload, &mut Budget::new(max_bytes, usize::MAX))
}

/// Decodes a payload within a memory budget.
pub(crate) fn restore_within(payload: &[u8], budget: &mut Budget) -> Result<Object, &'static str> {
    let mut reader = open(payload)?;
    let kind = reader.byte().ok_or(BAD_DATA)?;
    let value = Object::decode(kind, &mut reader, budget).ok_or(BAD_DATA)?;
    match reader.0.is_empty() {
        true => Ok(value),
        false => Err(BAD_DATA),
    }
}

/// Reads the primitive encodings of RDB.
#[derive(Debug)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.take(1).map(|bytes| bytes[0])
    }

    fn big_endian(&mut self, len: usize) -> Option<u64> {
        let bytes = self.take(len)?;
        Some(
            bytes
                .iter()
                .fold(0, |value, byte| value << 8 | u64::from(*byte)),
        )
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    /// Reads the rest of a length that starts with the byte `first`.
    fn length(&mut self, first: u8) -> Option<usize> {
        let len = match first >> 6 {
            0 => u64::from(first & 0x3f),
            1 => u64::from(first & 0x3f) << 8 | u64::from(self.byte()?),
            _ if first == 0x80 => self.big_endian(4)?,
            _ if first == 0x81 => self.big_endian(8)?,
            _ => return None,
        };
        usize::try_from(len).ok()
    }

    /// Reads a length.
    pub(crate) fn len(&mut self) -> Option<usize> {
        let first = self.byte()?;
        self.length(first)
    }

    /// Reads an integer in the length encoding.
    pub(crate) fn number(&mut self) -> Option<u64> {
        self.len().map(|len| len as u64)
    }

    pub(crate) fn double(&mut self) -> Option<f64> {
        self.array().map(f64::from_le_bytes)
    }

    /// Reads a double in the old encoding: length-prefixed text.
    pub(crate) fn old_double(&mut self) -> Option<f64> {
        match self.byte()? {
            253 => Some(f64::NAN),
            254 => Some(f64::INFINITY),
            255 => Some(f64::NEG_INFINITY),
            len => std::str::from_utf8(self.take(usize::from(len))?)
                .ok()?
                .parse()
                .ok(),
        }
    }

    /// A string that is an element, charged to the budget.
    pub(crate) fn element(&mut self, budget: &mut Budget) -> Option<Vec<u8>> {
        budget.charge(self.string(budget.string_bytes)?)
    }

    /// A string that packs elements. They are charged when they are unpacked.
    pub(crate) fn container(&mut self, budget: &Budget) -> Option<Vec<u8>> {
        self.string(budget.string_bytes)
    }

    /// Reads a string of at most `max_bytes` bytes, in any encoding.
    pub(crate) fn string(&mut self, max_bytes: usize) -> Option<Vec<u8>> {
        let first = self.byte()?;
        let number = match first {
            0xc0 => i32::from(i8::from_le_bytes(self.array()?)),
            0xc1 => i32::from(i16::from_le_bytes(self.array()?)),
            0xc2 => i32::from_le_bytes(self.array()?),
            0xc3 => {
                let first = self.byte()?;
                let compressed_len = self.length(first)?;
                let first = self.byte()?;
                let len = self.length(first).filter(|&len| len <= max_bytes)?;
                return lzf_decompress(self.take(compressed_len)?, len);
            }
            _ => {
                let len = self.length(first).filter(|&len| len <= max_bytes)?;
                return self.take(len).map(<[u8]>::to_vec);
            }
        };
        Some(number.to_string().into_bytes())
    }
}

/// Decompresses LZF data. Returns `None` unless the result has exactly `len` bytes.
pub fn lzf_decompress(mut compressed: &[u8], len: usize) -> Option<Vec<u8>> {
    // Bound the allocation by what the input can expand to: a 3-byte back-reference yields at most 264 bytes.
    let mut out: Vec<u8> = Vec::with_capacity(len.min(compressed.len().saturating_mul(100)));
    while let Some((&control, rest)) = compressed.split_first() {
        compressed = rest;
        let control = usize::from(control);
        if control < 32 {
            let (run, rest) = compressed.split_at_checked(control + 1)?;
            out.extend_from_slice(run);
            compressed = rest;
        } else {
            let mut count = control >> 5;
            if count == 7 {
                let (&more, rest) = compressed.split_first()?;
                count += usize::from(more);
                compressed = rest;
            }
            let (&low, rest) = compressed.split_first()?;
            compressed = rest;
            let back = ((control & 0x1f) << 8 | usize::from(low)) + 1;
            let from = out.len().checked_sub(back)?;
            for i in from..from + count + 2 {
                out.push(*out.get(i)?);
            }
        }
        if out.len() > len {
            return None;
        }
    }
    (out.len() == len).then_some(out)
}

/// Extends the CRC-64 `crc` over `bytes`. The initial value is 0.
pub fn crc64(crc: u64, bytes: &[u8]) -> u64 {
    const fn table() -> [u64; 256] {
        let mut table = [0; 256];
        let mut i = 0;
        while i < 256 {
            let mut crc = i as u64;
            let mut bit = 0;
            while bit < 8 {
                crc = if crc & 1 == 1 {
                    crc >> 1 ^ 0x95ac_9329_ac4b_c9b5
                } else {
                    crc >> 1
                };
                bit += 1;
            }
            table[i] = crc;
            i += 1;
        }
        table
    }
    static TABLE: [u64; 256] = table();
    bytes.iter().fold(crc, |crc, byte| {
        TABLE[usize::from(crc as u8 ^ byte)] ^ crc >> 8
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_checksum_matches_redis() {
        assert_eq!(crc64(0, b"123456789"), 0xe9c6_d914_c4b8_d9ca);
    }

    #[test]
    fn redis_7_payloads_are_decoded() {
        let with_footer = |mut body: Vec<u8>| {
            body.extend_from_slice(&10_u16.to_le_bytes());
            let crc = crc64(0, &body);
            body.extend_from_slice(&crc.to_le_bytes());
            body
        };
        for (body, value) in [
            (&b"\0\x05hello"[..], "hello"),
            (b"\0\xc0\x7f", "127"),
            (b"\0\xc1\x00\x80", "-32768"),
            (b"\0\xc2\x00\x00\x01\x00", "65536"),
            (b"\0\xc3\x04\x0b\x01aa\xe0\x00", ""),
        ] {
            let restored = restore(&with_footer(body.to_vec()), 1_000);
            if value.is_empty() {
                assert_eq!(restored, Err(BAD_DATA));
            } else {
                assert_eq!(restored, Ok(Object::String(value.as_bytes().to_vec())));
            }
        }
        // The literal "aa", then a back-reference of nine bytes at distance one.
        let compressed = with_footer(b"\0\xc3\x06\x0b\x01aa\xe0\x00\x00".to_vec());
        assert_eq!(
            restore(&compressed, 1_000),
            Ok(Object::String(vec![b'a'; 11]))
        );
        assert_eq!(restore(&compressed, 10), Err(BAD_DATA));
        assert_eq!(
            restore(b"\0\x01a\0\0\x01\0\0\0\0\0\0\0", 10),
            Err(BAD_FOOTER)
        );
        assert_eq!(restore(b"", 10), Err(BAD_FOOTER));
    }

    proptest! {
        #[test]
        fn dump_and_restore_round_trip(value in proptest::collection::vec(any::<u8>(), 0..20_000)) {
            let object = Object::String(value);
            prop_assert_eq!(restore(&append_footer(object.encode()), 20_000), Ok(object));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(mut body in proptest::collection::vec(any::<u8>(), 0..60)) {
            body.extend_from_slice(&crc64(0, &body).to_le_bytes());
            let _ = restore(&body, 1_000);
        }
    }
}
