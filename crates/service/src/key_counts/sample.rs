//! Estimates how many keys of a large namespace expire, at a cost that does not depend on its size.
//!
//! The key range is split until its parts have similar sizes on disk. The first keys of each part are read, and stand
//! for the whole part in proportion to the bytes that they take.

use std::ops::Bound::{Excluded, Included};

use firn_engine::{Db, Namespace, Result, ScanOptions};

use super::Tally;

const PARTS: usize = 128;
/// The keys that are read from each part. They must span several blocks, which is the resolution of sizes.
const KEYS_PER_PART: u64 = 512;

/// A key range that begins and ends with an existing key.
struct Part {
    first: Vec<u8>,
    last: Vec<u8>,
    bytes: u64,
}

impl Part {
    /// The keys within the bounds of `options`, or `None` if there are none.
    fn of(db: &Db, namespace: &Namespace, options: ScanOptions) -> Result<Option<Self>> {
        let end = |options: ScanOptions| -> Result<_> {
            let mut scan = db.scan(namespace, options.keys_only())?;
            Ok(scan.next()?.then(|| scan.key().to_vec()))
        };
        let (Some(first), Some(last)) = (end(options.clone())?, end(options.reverse())?) else {
            return Ok(None);
        };
        // A concurrent write can leave the two ends out of order.
        let last = last.max(first.clone());
        let bytes = db.approximate_size(namespace, Some(&first), Some(&last))?;
        Ok(Some(Self { first, last, bytes }))
    }

    /// A key about halfway between the first and the last, and not outside of them.
    fn middle(&self) -> Vec<u8> {
        let pairs = self.first.iter().zip(&self.last);
        let common = pairs.take_while(|(a, b)| a == b).count();
        let number = |key: &[u8]| {
            let bytes = key[common..].iter().copied().chain(std::iter::repeat(0));
            bytes
                .take(8)
                .fold(0, |all, byte| all << 8 | u64::from(byte))
        };
        let middle = u64::midpoint(number(&self.first), number(&self.last));
        let mut key = self.first[..common].to_vec();
        key.extend(middle.to_le_bytes().into_iter().rev());
        key.clamp(self.first.clone(), self.last.clone())
    }

    /// Reads the first keys, and returns them with the number of keys that each stands for.
    fn sample(&self, db: &Db, namespace: &Namespace) -> Result<(Tally, f64)> {
        let options = ScanOptions {
            start: Included(self.first.clone()),
            end: Included(self.last.clone()),
            ..ScanOptions::all().keys_only()
        };
        let (mut scan, mut tally) = (db.scan(namespace, options)?, Tally::default());
        while scan.next()? {
            if tally.keys == KEYS_PER_PART {
                let read = db.approximate_size(namespace, Some(&self.first), Some(scan.key()))?;
                // Keys in memtables have no size on disk.
                let weight = self.bytes as f64 / read.max(tally.keys) as f64;
                return Ok((tally, weight.max(1.0)));
            }
            tally.add(scan.expires_at_ms());
        }
        Ok((tally, 1.0))
    }
}

/// Estimates the expiry times in a namespace that has about `keys` keys. Blocks.
pub(super) fn estimate(db: &Db, namespace: &Namespace, keys: u64) -> Result<Tally> {
    let mut parts = Vec::from_iter(Part::of(db, namespace, ScanOptions::all())?);
    for _ in 1..PARTS {
        // Of parts with the same size this is the oldest, so that ranges in memtables are split evenly.
        let Some(at) = (0..parts.len()).rev().max_by_key(|&at| parts[at].bytes) else {
            break;
        };
        let part = parts.remove(at);
        let middle = part.middle();
        for (start, end) in [
            (Included(part.first), Excluded(middle.clone())),
            (Included(middle), Included(part.last)),
        ] {
            if matches!((&start, &end), (Included(a), Excluded(b)) if a == b) {
                continue;
            }
            let options = ScanOptions {
                start,
                end,
                ..ScanOptions::all()
            };
            parts.extend(Part::of(db, namespace, options)?);
        }
    }
    let (mut all, mut expiring, mut expiry_sum_ms) = (0.0, 0.0, 0.0);
    for part in parts {
        let (tally, weight) = part.sample(db, namespace)?;
        all += tally.keys as f64 * weight;
        expiring += tally.expiring as f64 * weight;
        expiry_sum_ms += tally.expiry_sum_ms as f64 * weight;
    }
    if expiring == 0.0 {
        let keys = if all == 0.0 { 0 } else { keys };
        return Ok(Tally {
            keys,
            ..Tally::default()
        });
    }
    let scaled = (keys as f64 * (expiring / all)).round() as u64;
    Ok(Tally {
        keys,
        expiring: scaled,
        expiry_sum_ms: (expiry_sum_ms / expiring) as u128 * u128::from(scaled),
    })
}

#[cfg(test)]
mod tests {
    use firn_engine::{Options, WriteBatch, WriteOptions};

    use super::*;

    #[test]
    fn the_estimate_follows_the_number_of_keys_under_each_prefix() {
        const EXPIRY_MS: u64 = 4_000_000_000_000;
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path().join("db"), Options::default()).unwrap();
        let (ns, mut batch) = (db.default_namespace(), WriteBatch::new());
        assert_eq!(estimate(&db, &ns, 5).unwrap(), Tally::default());
        batch.put(&ns, b"", b"").unwrap();
        for n in 0..120_000 {
            match n % 4 {
                0 => batch.put_expiring(&ns, format!("app:session:{n}").as_bytes(), b"", EXPIRY_MS),
                _ => batch.put(&ns, format!("app:user:{n}").as_bytes(), &[7; 50]),
            }
            .unwrap();
        }
        db.write(batch, &WriteOptions::buffered()).unwrap();
        db.flush().unwrap();
        let before = db.stats().counters.scan_entries;
        let tally = estimate(&db, &ns, 120_000).unwrap();
        assert!((24_000..36_000).contains(&tally.expiring), "{tally:?}");
        let mean = (tally.expiry_sum_ms / u128::from(tally.expiring)) as u64;
        assert!(mean.abs_diff(EXPIRY_MS) <= 1, "{mean}");
        assert!(db.stats().counters.scan_entries - before < 67_000);
    }
}
