//! HyperLogLog commands (`PFADD`, `PFCOUNT`, `PFMERGE`), which estimate the number of distinct elements.
//!
//! The value is a string in Redis's format, so it can be moved to and from Redis: a 16-byte header (`HYLL`, the
//! encoding, the cached count), then 16,384 registers, as 6 bits each (dense) or run-length encoded (sparse).

use crate::redis::args::Args;
use crate::redis::context::{Context, KeyEntry};
use crate::redis::error::{CommandError, CommandResult, command_error};
use crate::redis::event::notify;

const REGISTERS: usize = 1 << 14;
/// Hash bits that remain after the register index.
const Q: usize = 50;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// Maximum size of the sparse encoding. A larger sketch is stored dense.
const MAX_SPARSE_BYTES: usize = 3_000;
/// Marks the cached count as invalid.
const NO_COUNT: u64 = 1 << 63;

const NOT_A_SKETCH: CommandError =
    command_error("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPT: CommandError = command_error("INVALIDOBJ Corrupted HLL object detected");

/// The registers, one per byte.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sketch(Vec<u8>);

/// MurmurHash64A with Redis's seed.
fn hash(key: &[u8]) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    let mut h = 0xadc8_3b19 ^ (key.len() as u64).wrapping_mul(M);
    let (chunks, rest) = key.as_chunks::<8>();
    for chunk in chunks {
        let mut k = u64::from_le_bytes(*chunk).wrapping_mul(M);
        k = (k ^ k >> 47).wrapping_mul(M);
        h = (h ^ k).wrapping_mul(M);
    }
    if !rest.is_empty() {
        let last = rest
            .iter()
            .rev()
            .fold(0, |all, &byte| all << 8 | u64::from(byte));
        h = (h ^ last).wrapping_mul(M);
    }
    h = (h ^ h >> 47).wrapping_mul(M);
    h ^ h >> 47
}

impl Sketch {
    fn new() -> Self {
        Self(vec![0; REGISTERS])
    }

    fn read(value: &[u8]) -> Result<Self, CommandError> {
        let is_sketch = value.len() >= HEADER_BYTES && value.starts_with(b"HYLL") && value[4] <= 1;
        if !is_sketch || value[4] == 0 && value.len() != DENSE_BYTES {
            return Err(NOT_A_SKETCH);
        }
        let body = &value[HEADER_BYTES..];
        let mut registers = Vec::with_capacity(REGISTERS);
        if value[4] == 0 {
            for at in 0..REGISTERS {
                let (byte, shift) = (at * 6 / 8, at * 6 % 8);
                let next = body.get(byte + 1).copied().unwrap_or(0);
                let both = u16::from(body[byte]) | u16::from(next) << 8;
                registers.push((both >> shift) as u8 & 63);
            }
            return Ok(Self(registers));
        }
        let mut at = 0;
        while at < body.len() {
            let code = body[at];
            let (register, run) = match code >> 6 {
                0 => (0, usize::from(code & 0x3f) + 1),
                1 => {
                    let next = *body.get(at + 1).ok_or(CORRUPT)?;
                    at += 1;
                    (0, (usize::from(code & 0x3f) << 8 | usize::from(next)) + 1)
                }
                _ => ((code >> 2 & 0x1f) + 1, usize::from(code & 3) + 1),
            };
            at += 1;
            if registers.len() + run > REGISTERS {
                return Err(CORRUPT);
            }
            registers.resize(registers.len() + run, register);
        }
        match registers.len() == REGISTERS {
            true => Ok(Self(registers)),
            false => Err(CORRUPT),
        }
    }

    fn sparse(&self) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        for run in self.0.chunk_by(|a, b| a == b) {
            let (register, mut left) = (run[0], run.len());
            while left > 0 {
                if register == 0 && left > 64 {
                    out.extend([0x40 | ((left - 1) >> 8) as u8, (left - 1) as u8]);
                    left = 0;
                } else if register == 0 {
                    out.push((left - 1) as u8);
                    left = 0;
                } else if register > 32 {
                    return None;
                } else {
                    let now = left.min(4);
                    out.push(0x80 | (register - 1) << 2 | (now - 1) as u8);
                    left -= now;
                }
            }
        }
        (out.len() <= MAX_SPARSE_BYTES).then_some(out)
    }

    fn dense(&self) -> Vec<u8> {
        let mut out = vec![0; REGISTERS * 6 / 8];
        for (at, &register) in self.0.iter().enumerate() {
            let (byte, shift) = (at * 6 / 8, at * 6 % 8);
            out[byte] |= register << shift;
            if shift > 2 {
                out[byte + 1] |= register >> (8 - shift);
            }
        }
        out
    }

    /// Encodes the sketch, with its count cached in the header.
    fn write(&self) -> Vec<u8> {
        self.write_with(self.sparse(), self.count())
    }

    /// Encodes the sketch to replace `old`. A dense value stays dense, and the cached count is marked invalid.
    fn replace(&self, old: &[u8]) -> Vec<u8> {
        let is_dense = old.get(4) == Some(&0);
        self.write_with(self.sparse().filter(|_| !is_dense), NO_COUNT)
    }

    fn write_with(&self, sparse: Option<Vec<u8>>, count: u64) -> Vec<u8> {
        let mut out = b"HYLL\0\0\0\0".to_vec();
        out[4] = u8::from(sparse.is_some());
        out.extend_from_slice(&count.to_le_bytes());
        out.append(&mut sparse.unwrap_or_else(|| self.dense()));
        out
    }

    /// Adds an element. Returns whether a register changed.
    fn add(&mut self, element: &[u8]) -> bool {
        let hash = hash(element);
        let register = &mut self.0[hash as usize % REGISTERS];
        let rest = hash >> 14 | 1 << Q;
        let zeros = rest.trailing_zeros() as u8 + 1;
        let is_more = zeros > *register;
        *register = zeros.max(*register);
        is_more
    }

    fn merge(&mut self, other: &Self) {
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            *own = (*own).max(*other);
        }
    }

    /// Estimates the cardinality with Otmar Ertl's method, as Redis does.
    fn count(&self) -> u64 {
        let m = REGISTERS as f64;
        let mut histogram = [0_u32; 64];
        for register in &self.0 {
            histogram[usize::from(*register)] += 1;
        }
        let mut z = m * tau((m - f64::from(histogram[Q + 1])) / m);
        for count in histogram[1..=Q].iter().rev() {
            z = (z + f64::from(*count)) * 0.5;
        }
        z += m * sigma(f64::from(histogram[0]) / m);
        (0.721_347_520_444_481_7 * m * m / z).round() as u64
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if before == z {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x).powi(2) * y;
        if before == z {
            return z / 3.0;
        }
    }
}

fn read(found: Option<&KeyEntry>) -> Result<Sketch, CommandError> {
    found.map_or_else(|| Ok(Sketch::new()), |found| Sketch::read(&found.value))
}

pub(crate) fn pfadd(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let found = s.fetch_string(key)?;
    let mut sketch = read(found.as_ref())?;
    let mut is_changed = found.is_none();
    for element in args.from(2).iter() {
        is_changed |= sketch.add(element);
    }
    if is_changed {
        let value = match &found {
            Some(found) => sketch.replace(&found.value),
            None => sketch.write(),
        };
        s.put(key, &value, found.and_then(|found| found.expiry))?;
        s.event(notify::STRING, "pfadd", key);
    }
    s.out.int(i64::from(is_changed));
    Ok(())
}

pub(crate) fn pfcount(s: &mut Context, args: Args<'_>) -> CommandResult {
    if args.len() > 2 {
        s.take_snapshot()?;
    }
    let mut all = Sketch::new();
    for key in args.from(1).iter() {
        let found = s.view_string(key)?;
        s.spend(REGISTERS)?;
        all.merge(&read(found.as_ref())?);
    }
    s.out.number(all.count());
    Ok(())
}

pub(crate) fn pfmerge(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (mut all, mut expiry) = (Sketch::new(), None);
    for (at, key) in args.from(1).iter().enumerate() {
        let found = s.fetch_string(key)?;
        s.spend(REGISTERS)?;
        all.merge(&read(found.as_ref())?);
        if at == 0 {
            expiry = found.and_then(|found| found.expiry);
        }
    }
    s.put(args.get(1), &all.write(), expiry)?;
    s.event(notify::STRING, "pfadd", args.get(1));
    s.out.ok();
    Ok(())
}

pub(crate) fn pfdebug(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(2);
    let found = s.fetch_string(key)?;
    let found = found.ok_or(command_error("ERR The specified key does not exist"))?;
    let sketch = Sketch::read(&found.value)?;
    match args.get(1).to_ascii_lowercase().as_slice() {
        b"getreg" => {
            s.out.array(REGISTERS);
            sketch
                .0
                .iter()
                .for_each(|register| s.out.int(i64::from(*register)));
        }
        b"encoding" => s.out.simple(if found.value[4] == 0 {
            "dense"
        } else {
            "sparse"
        }),
        b"todense" => {
            let is_sparse = found.value[4] == 1;
            if is_sparse {
                let mut dense = found.value[..HEADER_BYTES].to_vec();
                dense[4] = 0;
                dense.append(&mut sketch.dense());
                s.put(key, &dense, found.expiry)?;
            }
            s.out.int(i64::from(is_sparse));
        }
        _ => return Err(command_error("ERR Unknown PFDEBUG subcommand")),
    }
    Ok(())
}

pub(crate) fn pfselftest(s: &mut Context, _: Args<'_>) -> CommandResult {
    let mut sketch = Sketch::new();
    for count in 1..=100_000_u32 {
        sketch.add(&count.to_le_bytes());
        if count % 20_000 == 0 {
            let error = (sketch.count() as f64 / f64::from(count) - 1.0).abs();
            if error > 0.05 || Sketch::read(&sketch.write())? != sketch {
                return Err(command_error(
                    "ERR TESTFAILED the estimate or the encoding is wrong",
                ));
            }
        }
    }
    s.out.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_near_and_both_forms_read_back() {
        let mut sketch = Sketch::new();
        assert_eq!(sketch.count(), 0);
        for i in 0..100_000_u32 {
            sketch.add(i.to_string().as_bytes());
            if [1, 100, 10_000, 99_999].contains(&i) {
                let (count, wanted) = (sketch.count() as f64, f64::from(i + 1));
                assert!((count / wanted - 1.0).abs() < 0.03, "{count} of {wanted}");
                let stored = sketch.write();
                assert_eq!(stored[4] == 1, i <= 100);
                assert_eq!(Sketch::read(&stored).unwrap(), sketch);
            }
        }
        assert!(Sketch::read(b"HYLL").is_err());
        let cut = Sketch::new().write();
        assert!(Sketch::read(&cut[..cut.len() - 1]).is_err());
    }
}
