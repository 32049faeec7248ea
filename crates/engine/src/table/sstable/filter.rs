//! A blocked Bloom filter over the user keys. It rules out an absent key at the cost of one cache line.
//!
//! ```text
//! version u8 (1) | probes u8 | zeros u16 | line count u32 | lines: 64 bytes each
//! ```
//!
//! **Frozen format.** With `h` the XXH3 hash (64 bits, seed 0) of the key:
//!
//! 1. the line is the upper 64 bits of `h * line count`;
//! 2. the bits in it: `m = h * 0x9e3779b97f4a7c15` (modulo 2^64); probe i of the first seven is bit
//!    `(m >> (9 i + 1)) mod 512`; for the next seven `m` is multiplied by the same constant again,
//!    and so on;
//! 3. bit b of a line is bit `b mod 8` of its byte `b / 8`.
//!
//! A key may be present if all its bits are set. (The form, one line of 512 bits for all probes of a
//! key, is Putze, Sanders and Singler's blocked Bloom filter.)

use firn_io::checksum::xxh3_64;
use firn_io::codec::{Reader, put_u32};
use firn_io::exec::give_way;

use crate::base::prefetch::prefetch_lines;

const VERSION: u8 = 1;
pub(crate) const HEADER_BYTES: usize = 8;
pub(crate) const LINE_BYTES: usize = 64;
const PROBES_PER_WORD: u32 = 7;
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
const MAX_PROBES: u32 = 14;

/// Hashes a key for filter probes. A lookup computes this once for all tables.
#[inline]
pub fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// One cache line of the filter.
#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct Line([u64; 8]);

/// A filter in memory.
#[derive(Debug)]
pub(crate) struct Filter {
    lines: Vec<Line>,
    probes: u32,
}

#[inline]
pub(crate) fn line_of(hash: u64, lines: usize) -> usize {
    ((u128::from(hash) * lines as u128) >> 64) as usize
}

impl Line {
    /// Decodes the line at the start of `bytes`.
    #[inline]
    fn decode(bytes: &[u8]) -> Self {
        let mut line = [0; 8];
        for (word, bytes) in line.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        Self(line)
    }
}

/// Whether all bits of the key with this hash are set in its line.
#[inline]
fn line_has(line: &[u64; 8], probes: u32, hash: u64) -> bool {
    let mut word = hash;
    let mut left = probes;
    loop {
        word = word.wrapping_mul(MULTIPLIER);
        let mut m = word >> 1;
        let mut missing = 0;
        for _ in 0..left.min(PROBES_PER_WORD) {
            missing |= !line[(m >> 6) as usize & 7] >> (m & 63) & 1;
            m >>= 9;
        }
        if missing != 0 {
            return false;
        }
        if left <= PROBES_PER_WORD {
            return true;
        }
        left -= PROBES_PER_WORD;
    }
}

/// Like [`Filter::may_contain`], given bytes of the stored filter that start with the key's line.
pub(crate) fn stored_line_has(bytes: &[u8], probes: u32, hash: u64) -> bool {
    line_has(&Line::decode(bytes).0, probes, hash)
}

/// Whether a filter may have this number of probes.
pub(crate) fn is_valid(probes: u8) -> bool {
    (1..=MAX_PROBES).contains(&u32::from(probes))
}

/// Checks the header of a stored filter. Returns the number of probes, and the lines.
pub(crate) fn split_header(bytes: &[u8]) -> Result<(u8, &[u8]), &'static str> {
    let mut reader = Reader::new(bytes);
    let header = reader.array::<4>().ok_or("the filter is truncated")?;
    let count = reader.u32().ok_or("the filter is truncated")?;
    let [VERSION, probes, 0, 0] = header else {
        return Err("invalid filter header");
    };
    if !is_valid(probes) || count == 0 {
        return Err("invalid filter header");
    }
    if reader.remaining() as u64 != u64::from(count) * LINE_BYTES as u64 {
        return Err("the filter length does not match its header");
    }
    Ok((probes, reader.rest()))
}

/// Buffers key hashes until the key count, and so the filter size, is known. Stored in chunks, because a growing vector
/// is copied and the allocator retains the old buffer.
#[derive(Debug, Default)]
pub(crate) struct Hashes {
    chunks: Vec<Vec<u64>>,
}

/// Hashes per chunk.
const CHUNK_LEN: usize = 16 << 10;

impl Hashes {
    pub(crate) fn push(&mut self, hash: u64) {
        match self.chunks.last_mut() {
            Some(chunk) if chunk.len() < CHUNK_LEN => chunk.push(hash),
            _ => {
                // The first chunk starts small: most tables of a small database have few keys.
                let capacity = if self.chunks.is_empty() {
                    64
                } else {
                    CHUNK_LEN
                };
                let mut chunk = Vec::with_capacity(capacity);
                chunk.push(hash);
                self.chunks.push(chunk);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        let full = self.chunks.len().saturating_sub(1) * CHUNK_LEN;
        full + self.chunks.last().map_or(0, Vec::len)
    }
}

impl Filter {
    /// Builds a filter from key hashes, with `bits_per_key` bits each. Duplicates are harmless.
    pub(crate) fn build(hashes: &Hashes, bits_per_key: u32) -> Self {
        let bits = hashes.len() as u64 * u64::from(bits_per_key);
        let count = bits.div_ceil(512).clamp(1, u64::from(u32::MAX)) as usize;
        // For a plain Bloom filter, the optimal number of probes is ln 2 (0.69) times the bits per key. Round down,
        // because in a blocked filter some lines get more keys than average, and those do better with fewer probes.
        let probes = (bits_per_key * 69 / 100).clamp(1, MAX_PROBES);
        let mut filter = Self {
            lines: vec![Line([0; 8]); count],
            probes,
        };
        for chunk in &hashes.chunks {
            for &hash in chunk {
                let line = &mut filter.lines[line_of(hash, count)].0;
                let mut word = hash;
                let mut left = probes;
                while left > 0 {
                    word = word.wrapping_mul(MULTIPLIER);
                    let mut m = word >> 1;
                    for _ in 0..left.min(PROBES_PER_WORD) {
                        line[(m >> 6) as usize & 7] |= 1 << (m & 63);
                        m >>= 9;
                    }
                    left = left.saturating_sub(PROBES_PER_WORD);
                }
            }
            // Yield: building a large filter takes several milliseconds.
            give_way();
        }
        filter
    }

    /// Prefetches the cache line that [`may_contain`](Self::may_contain) reads.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        if let Some(line) = self.lines.get(line_of(hash, self.lines.len())) {
            prefetch_lines(line, 1);
        }
    }

    /// Whether the key with this hash may be in the table. There are no false negatives.
    #[inline]
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        let Some(Line(line)) = self.lines.get(line_of(hash, self.lines.len())) else {
            return true;
        };
        line_has(line, self.probes, hash)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES + self.lines.len() * LINE_BYTES);
        out.extend_from_slice(&[VERSION, self.probes as u8, 0, 0]);
        put_u32(&mut out, self.lines.len() as u32);
        for Line(line) in &self.lines {
            for word in line {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let (probes, stored_lines) = split_header(bytes)?;
        let (stored_lines, _) = stored_lines.as_chunks::<LINE_BYTES>();
        let lines = stored_lines.iter().map(|line| Line::decode(line)).collect();
        Ok(Self {
            lines,
            probes: u32::from(probes),
        })
    }

    /// Memory, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.lines.capacity() * LINE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn hashes_of(hashes: &[u64]) -> Hashes {
        let mut kept = Hashes::default();
        for (len, &hash) in hashes.iter().enumerate() {
            assert_eq!(kept.len(), len);
            kept.push(hash);
        }
        assert!(kept.chunks.iter().flatten().eq(hashes));
        kept
    }

    #[test]
    fn golden_bytes() {
        let hashes: Vec<u64> = [&b"a"[..], b"b", b"c"]
            .iter()
            .map(|k| key_hash(k))
            .collect();
        let bytes = Filter::build(&hashes_of(&hashes), 10).encode();
        assert_eq!(bytes[..8], [1, 6, 0, 0, 1, 0, 0, 0]);
        // Recompute the bits from the formula in the module documentation.
        let mut line = [0_u8; 64];
        for h in hashes {
            let m = h.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            for i in 0..6 {
                let bit = (m >> (9 * i + 1)) % 512;
                line[bit as usize / 8] |= 1 << (bit % 8);
            }
        }
        assert_eq!(bytes[8..], line);
        // Pin the bytes that the first version of the format produced.
        assert_eq!(firn_io::checksum::crc32c(&bytes), GOLDEN_CRC);
    }

    const GOLDEN_CRC: u32 = 1_975_222_029;

    #[test]
    fn few_false_positives() {
        for (bits, limit) in [(5, 0.12), (10, 0.0125), (15, 0.0025), (20, 0.0006)] {
            let hash = |i: u32| key_hash(format!("key{i}").as_bytes());
            let hashes: Vec<u64> = (0..100_000).map(hash).collect();
            let filter =
                Filter::decode(&Filter::build(&hashes_of(&hashes), bits).encode()).unwrap();
            assert!(hashes.iter().all(|&h| filter.may_contain(h)));
            let wrong = (100_000..300_000)
                .filter(|&i| filter.may_contain(hash(i)))
                .count();
            let rate = wrong as f64 / 200_000.0;
            println!("{bits} bits per key: {rate:.5} false positives");
            assert!(rate < limit, "{bits} bits per key: {rate}");
        }
    }

    proptest! {
        #[test]
        fn no_false_negatives(hashes: Vec<u64>, bits in 1_u32..40) {
            let filter = Filter::decode(&Filter::build(&hashes_of(&hashes), bits).encode()).unwrap();
            for &hash in &hashes {
                prop_assert!(filter.may_contain(hash));
            }
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes: Vec<u8>) {
            if let Ok(filter) = Filter::decode(&bytes) {
                let _ = filter.may_contain(1 << 63);
            }
        }
    }
}
