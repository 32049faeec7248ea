//! Numbered keys whose values are derived from the key, so that every read can be checked.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_client::blocking::Client;
use firn_client::{Batch, ScanOptions};
use firn_io::checksum::xxh3_64;
use firn_io::rng::{Rng, mix};

use crate::exit::{Exit, Failure, Result};

pub(super) const MIB: u64 = 1 << 20;
/// The `--memory` budget for demos in which the data must be far larger than the server's memory.
pub(super) const SMALL_MEMORY_BYTES: u64 = 32 * MIB;
pub(super) const KEY_BYTES: usize = 16;
pub(super) const SMALL_VALUE_BYTES: usize = 100;
pub(super) const KEYS_PER_BATCH: u64 = 200;

/// The key with this number. The number is hashed, so that consecutive keys are spread over the key space.
pub(super) fn key(number: u64) -> String {
    format!("{:0KEY_BYTES$x}", mix(number))
}

pub(super) fn wrong(detail: String) -> Failure {
    Failure::new(Exit::Corruption, detail)
}

/// The values of one demo.
pub(super) struct Data {
    value_bytes: usize,
    checked: AtomicU64,
}

impl Data {
    pub(super) fn new(value_bytes: usize) -> Self {
        Self {
            value_bytes,
            checked: AtomicU64::new(0),
        }
    }

    /// Random letters, which LZ4 does not compress.
    pub(super) fn value(&self, key: &[u8]) -> Vec<u8> {
        const LETTERS: u8 = 26;
        let mut value = vec![0; self.value_bytes];
        Rng::new(xxh3_64(key)).fill_bytes(&mut value);
        for byte in &mut value {
            *byte = b'a' + *byte % LETTERS;
        }
        value
    }

    /// The number of values that were found to be right.
    pub(super) fn checked(&self) -> u64 {
        self.checked.load(Ordering::Relaxed)
    }

    fn check(&self, key: &[u8], found: Option<&[u8]>) -> Result<()> {
        if found != Some(&self.value(key)) {
            return Err(wrong(format!(
                "the value of {} is lost or wrong",
                key.escape_ascii()
            )));
        }
        self.checked.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn put(&self, client: &Client, number: u64) -> Result<()> {
        let key = key(number);
        client.put(&key, self.value(key.as_bytes()))?;
        Ok(())
    }

    /// Writes keys in batches of [`KEYS_PER_BATCH`].
    pub(super) fn write(&self, client: &Client, numbers: Range<u64>) -> Result<()> {
        for first in numbers.clone().step_by(KEYS_PER_BATCH as usize) {
            let mut batch = Batch::new();
            for key in (first..numbers.end.min(first + KEYS_PER_BATCH)).map(key) {
                let value = self.value(key.as_bytes());
                batch = batch.put(key, value);
            }
            client.batch(batch)?;
        }
        Ok(())
    }

    /// Reads and checks a key that must exist.
    pub(super) fn get(&self, client: &Client, number: u64) -> Result<()> {
        let key = key(number);
        let entry = client.get(&key)?;
        self.check(key.as_bytes(), entry.as_ref().map(|entry| &*entry.value))
    }

    /// Reads a range, and checks its order, its values and that it has `count` keys.
    pub(super) fn scan(&self, client: &Client, range: ScanOptions, count: u64) -> Result<()> {
        let mut found = 0;
        let mut last = None;
        for entry in client.range(range) {
            let entry = entry?;
            self.check(&entry.key, Some(&entry.value))?;
            if last.as_ref() >= Some(&entry.key) {
                return Err(wrong(format!(
                    "{} is out of order",
                    entry.key.escape_ascii()
                )));
            }
            last = Some(entry.key);
            found += 1;
        }
        if found != count {
            return Err(wrong(format!(
                "a range has {found} keys instead of {count}"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_or_swapped_value_is_found() {
        let data = Data::new(SMALL_VALUE_BYTES);
        assert!(data.check(b"a", Some(&data.value(b"a"))).is_ok());
        assert!(data.check(b"a", Some(&data.value(b"b"))).is_err());
        assert!(data.check(b"a", None).is_err());
        assert_eq!(data.checked(), 1);
    }
}
