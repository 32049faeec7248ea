//! Redis's compact encodings of small collections: listpack, ziplist and intset.

use crate::redis::rdb::budget::Budget;

/// Decodes a listpack.
pub(super) fn listpack(bytes: &[u8], budget: &mut Budget) -> Option<Vec<Vec<u8>>> {
    let mut rest = bytes.get(6..)?;
    let mut all = Vec::new();
    loop {
        let (&first, tail) = rest.split_first()?;
        let little_endian = |len: usize| {
            let bytes = tail.get(..len)?;
            Some(
                bytes
                    .iter()
                    .rev()
                    .fold(0_u64, |all, &byte| all << 8 | u64::from(byte)),
            )
        };
        let signed =
            |number: u64, bits: u32| ((number << (64 - bits)) as i64 >> (64 - bits)).to_string();
        // Header length, string length, and the value if the entry is an integer.
        let (head, text_len, number) = match first {
            0xff => return tail.is_empty().then_some(all),
            0..=0x7f => (1, 0, Some(first.to_string())),
            0x80..=0xbf => (1, usize::from(first & 0x3f), None),
            0xc0..=0xdf => {
                let number = u64::from(first & 0x1f) << 8 | little_endian(1)?;
                (2, 0, Some(signed(number, 13)))
            }
            0xe0..=0xef => (
                2,
                usize::from(first & 0x0f) << 8 | little_endian(1)? as usize,
                None,
            ),
            0xf0 => (5, little_endian(4)? as usize, None),
            0xf1 => (3, 0, Some(signed(little_endian(2)?, 16))),
            0xf2 => (4, 0, Some(signed(little_endian(3)?, 24))),
            0xf3 => (5, 0, Some(signed(little_endian(4)?, 32))),
            0xf4 => (9, 0, Some(signed(little_endian(8)?, 64))),
            _ => return None,
        };
        let len = head + text_len;
        let text = rest.get(head..len)?;
        all.push(budget.charge(number.map_or_else(|| text.to_vec(), String::into_bytes))?);
        rest = rest.get(len + back_len(len)..)?;
    }
}

/// Size in bytes of the `backlen` field that follows an entry of `len` bytes.
fn back_len(len: usize) -> usize {
    match len {
        0..128 => 1,
        128..16_384 => 2,
        16_384..2_097_152 => 3,
        2_097_152..268_435_456 => 4,
        _ => 5,
    }
}

/// Encodes elements as a listpack.
pub(super) fn to_listpack(all: &[Vec<u8>]) -> Vec<u8> {
    let mut out = vec![0; 6];
    for one in all {
        let start = out.len();
        match one.len() {
            len @ 0..64 => out.push(0x80 | len as u8),
            len @ 64..4_096 => out.extend([0xe0 | (len >> 8) as u8, len as u8]),
            len => {
                out.push(0xf0);
                out.extend_from_slice(&(len as u32).to_le_bytes());
            }
        }
        out.extend_from_slice(one);
        let len = out.len() - start;
        // `backlen` is read backwards: seven bits per byte, least significant last.
        let parts = (0..back_len(len)).rev();
        let last = back_len(len) - 1;
        out.extend(parts.map(|at| {
            let bits = (len >> (7 * at)) as u8 & 0x7f;
            if at == last { bits } else { bits | 0x80 }
        }));
    }
    out.push(0xff);
    let (bytes, count) = (out.len() as u32, all.len().min(0xffff) as u16);
    out[..4].copy_from_slice(&bytes.to_le_bytes());
    out[4..6].copy_from_slice(&count.to_le_bytes());
    out
}

/// Decodes a ziplist.
pub(super) fn ziplist(bytes: &[u8], budget: &mut Budget) -> Option<Vec<Vec<u8>>> {
    let mut rest = bytes.get(10..)?;
    let mut all = Vec::new();
    loop {
        // Skip the length of the previous entry.
        rest = match rest.first()? {
            0xff => return (rest.len() == 1).then_some(all),
            0xfe => rest.get(5..)?,
            _ => &rest[1..],
        };
        let (&first, tail) = rest.split_first()?;
        let number = |len: usize| {
            let bytes = tail.get(..len)?;
            let number = bytes
                .iter()
                .rev()
                .fold(0_u64, |all, &byte| all << 8 | u64::from(byte));
            let unused = 64 - 8 * len as u32;
            Some(
                ((number << unused) as i64 >> unused)
                    .to_string()
                    .into_bytes(),
            )
        };
        let big_endian = |bytes: &[u8]| {
            bytes
                .iter()
                .fold(0, |all, &byte| all << 8 | usize::from(byte))
        };
        let (head, len, value) = match first {
            0x00..=0x3f => (1, usize::from(first), None),
            0x40..=0x7f => (
                2,
                usize::from(first & 0x3f) << 8 | usize::from(*tail.first()?),
                None,
            ),
            0x80..=0xbf => (5, big_endian(tail.get(..4)?), None),
            0xc0 => (3, 0, Some(number(2)?)),
            0xd0 => (5, 0, Some(number(4)?)),
            0xe0 => (9, 0, Some(number(8)?)),
            0xf0 => (4, 0, Some(number(3)?)),
            0xfe => (2, 0, Some(number(1)?)),
            0xf1..=0xfd => (1, 0, Some((first - 0xf1).to_string().into_bytes())),
            _ => return None,
        };
        let text = rest.get(head..usize::checked_add(head, len)?)?;
        all.push(budget.charge(value.unwrap_or_else(|| text.to_vec()))?);
        rest = &rest[head + len..];
    }
}

/// Decodes an intset into decimal strings.
pub(super) fn intset(bytes: &[u8], budget: &mut Budget) -> Option<Vec<Vec<u8>>> {
    let (head, rest) = bytes.split_first_chunk::<8>()?;
    let width = usize::from(head[0]);
    if !matches!(width, 2 | 4 | 8) || rest.len() % width != 0 {
        return None;
    }
    let number = |bytes: &[u8]| {
        let number = bytes
            .iter()
            .rev()
            .fold(0_u64, |all, &byte| all << 8 | u64::from(byte));
        let unused = 64 - 8 * width as u32;
        ((number << unused) as i64 >> unused)
            .to_string()
            .into_bytes()
    };
    let numbers = rest.chunks(width).map(number);
    numbers.map(|number| budget.charge(number)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unlimited() -> Budget {
        Budget::new(usize::MAX, usize::MAX)
    }

    #[test]
    fn packed_forms_are_read() {
        let all: Vec<Vec<u8>> = [0, 1, 63, 64, 127, 128, 5_000, 20_000]
            .iter()
            .map(|len| vec![b'a'; *len])
            .collect();
        let packed = to_listpack(&all);
        assert_eq!(listpack(&packed, &mut unlimited()).unwrap(), all);
        assert_eq!(
            listpack(&packed[..packed.len() - 1], &mut unlimited()),
            None
        );
        // As Redis writes "1", -2, 300, "ab".
        let packed = b"\x12\0\0\0\x04\0\x01\x01\xdf\xfe\x02\xc1\x2c\x02\x82ab\x03\xff";
        let texts = |all: Option<Vec<Vec<u8>>>| {
            let all = all.unwrap().into_iter();
            all.map(|one| String::from_utf8(one).unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            texts(listpack(packed, &mut unlimited())),
            ["1", "-2", "300", "ab"]
        );
        let packed = b"\0\0\0\0\0\0\0\0\x03\0\0\xf2\x02\x02ab\x04\xfe\x80\xff";
        assert_eq!(
            texts(ziplist(packed, &mut unlimited())),
            ["1", "ab", "-128"]
        );
        let packed = b"\x02\0\0\0\x02\0\0\0\xff\xff\x05\0";
        assert_eq!(texts(intset(packed, &mut unlimited())), ["-1", "5"]);
    }
}
