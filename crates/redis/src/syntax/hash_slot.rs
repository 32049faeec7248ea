//! The hash slot of a key in a Redis Cluster.

/// The number of slots.
pub const SLOTS: u16 = 16_384;
/// The polynomial of CRC-16/XMODEM.
const POLYNOMIAL: u16 = 0x1021;

/// The text between the first `{` and the next `}`, unless it is empty.
fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|byte| *byte == b'{')?;
    let rest = &key[open + 1..];
    let close = rest.iter().position(|byte| *byte == b'}')?;
    (close > 0).then(|| &rest[..close])
}

/// The slot of a key: the CRC-16 of its hash tag, or else of the whole key.
pub fn slot_of(key: &[u8]) -> u16 {
    let mut crc = 0_u16;
    for byte in hash_tag(key).unwrap_or(key) {
        crc ^= u16::from(*byte) << u8::BITS;
        for _ in 0..u8::BITS {
            let carries = crc.leading_ones() > 0;
            crc <<= 1;
            if carries {
                crc ^= POLYNOMIAL;
            }
        }
    }
    crc % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_that_of_the_hash_tag() {
        assert_eq!(slot_of(b"123456789"), 0x31c3);
        assert_eq!(slot_of(b"a{123456789}{b}"), 0x31c3);
        assert_eq!(hash_tag(b"a{}{b}"), None);
        assert_eq!(hash_tag(b"a{{b}}"), Some(&b"{b"[..]));
    }
}
