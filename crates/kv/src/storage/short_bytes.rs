//! Keys, subkeys and other byte strings that are usually short enough to need no allocation, and the numbers in
//! them.

use smallvec::SmallVec;

/// Most keys and subkeys are no longer than this.
const SHORT_BYTES: usize = 64;

/// Bytes that are stored in place if they are short.
pub type ShortBytes = SmallVec<u8, SHORT_BYTES>;

/// The parts, one after the other. Faster than appending them.
#[inline]
pub fn concat<const N: usize>(parts: [&[u8]; N]) -> ShortBytes {
    let len = parts.iter().map(|part| part.len()).sum();
    if len > SHORT_BYTES {
        return ShortBytes::from_vec(parts.concat());
    }
    let mut bytes = [0; SHORT_BYTES];
    let mut at = 0;
    for part in parts {
        bytes[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    ShortBytes::inline_with_length(bytes, len)
}

/// Encodes a number as big-endian, so that byte order equals numeric order.
#[allow(
    clippy::big_endian_bytes,
    reason = "byte order must equal numeric order"
)]
pub fn ordered(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Decodes the first eight bytes as a big-endian number.
#[allow(
    clippy::big_endian_bytes,
    reason = "byte order must equal numeric order"
)]
pub fn from_ordered(bytes: &[u8]) -> Option<u64> {
    let bytes = bytes.first_chunk()?;
    Some(u64::from_be_bytes(*bytes))
}

/// Appends a number as [`firn_io::codec::put_varint_u64`] does.
pub(crate) fn push_varint(out: &mut ShortBytes, mut number: u64) {
    const MORE: u8 = 0x80;
    while number >= MORE.into() {
        out.push(number as u8 | MORE);
        number >>= 7;
    }
    out.push(number as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_have_the_common_encoding() {
        for number in [0, 127, 128, 300, 1 << 35, u64::MAX] {
            let mut short = ShortBytes::new();
            let mut common = Vec::new();
            push_varint(&mut short, number);
            firn_io::codec::put_varint_u64(&mut common, number);
            assert_eq!(short[..], common);
        }
    }
}
