//! What a search needs from a store.

use crate::document::Content;
use crate::error::Result;

/// A cursor over keys in ascending order, with their values. It starts before the first key.
pub trait Scan {
    /// Moves to the next key. Returns `false` at the end.
    fn next(&mut self) -> Result<bool>;

    /// Positions the scan so that the next call of `next` moves to the first key at or after `key`, or in a reversed
    /// scan at or before it. Never seek backwards.
    fn seek(&mut self, key: &[u8]) -> Result<()>;

    /// The current key.
    fn key(&self) -> &[u8];

    /// The current value.
    fn value(&self) -> &[u8];
}

/// A scan of keys in memory.
#[derive(Debug, Default)]
pub struct KeyList {
    keys: Vec<Box<[u8]>>,
    /// The number of keys up to and including the current one.
    passed: usize,
}

impl KeyList {
    /// Sorts the keys, and removes the repeated ones.
    pub fn new(mut keys: Vec<Box<[u8]>>) -> Self {
        keys.sort_unstable();
        keys.dedup();
        Self { keys, passed: 0 }
    }
}

impl Scan for KeyList {
    fn next(&mut self) -> Result<bool> {
        self.passed += 1;
        Ok(self.passed <= self.keys.len())
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.passed = self.keys.partition_point(|other| **other < *key);
        Ok(())
    }

    fn key(&self) -> &[u8] {
        &self.keys[self.passed - 1]
    }

    fn value(&self) -> &[u8] {
        &[]
    }
}

/// The rows of one index at one instant, and the limits of the work on them.
pub trait Rows {
    /// Scans the rows whose keys begin with `prefix`, and shows the keys without it.
    fn entries(&self, prefix: &[u8]) -> Result<Box<dyn Scan>>;

    /// Like `entries`, in descending order.
    fn reversed(&self, prefix: &[u8]) -> Result<Box<dyn Scan>>;

    /// The value of one row.
    fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Counts work, in units of about one step of a scan. Fails if the search must stop.
    fn spend(&self, steps: usize) -> Result<()>;

    /// Charges memory that the search holds until it ends or calls `release`. Fails if the budget has no room.
    fn allocate(&self, bytes: usize) -> Result<()>;

    /// Returns memory that `allocate` has charged.
    fn release(&self, _bytes: usize) {}

    /// The memory that a search can expect to get if it runs alone.
    fn memory_bytes(&self) -> usize {
        usize::MAX
    }
}

/// One index and its documents, at one instant.
pub trait Corpus: Rows {
    /// Estimates the bytes of the rows that begin with `prefix`. With `before`, counts only the rows whose key after
    /// the prefix sorts before it.
    fn estimate_bytes(&self, prefix: &[u8], before: Option<&[u8]>) -> Result<u64>;

    /// Scans that together list all keys whose index entries may be missing or outdated. They need not list keys that
    /// have expired, or keys in [`Corpus::stale_records`].
    fn unindexed(&self) -> Result<Vec<Box<dyn Scan>>>;

    /// Scans of the records that may be stale, by key. A key listed here has no document, unless [`Corpus::unindexed`]
    /// lists it too.
    fn stale_records(&self) -> Result<Vec<Box<dyn Scan>>> {
        Ok(Vec::new())
    }

    /// Reads the document at `key`. `None` if the key holds no document of this index. For a hash, reads `fields`,
    /// which must be sorted, or all fields if that is `None`. For JSON, `Some` allows returning only the parts that the
    /// schema's paths match.
    fn read(&self, key: &[u8], fields: Option<&[&[u8]]>) -> Result<Option<Content>>;

    /// The encoded [state](crate::stored::State) of the index.
    fn state(&self) -> &[u8];

    /// The current time, in Unix milliseconds. Nothing with a later deadline has expired.
    fn now_ms(&self) -> u64;

    /// Every key with this deadline or an earlier one has expired. It is not after [`Corpus::now_ms`].
    fn expired_until_ms(&self) -> u64 {
        self.now_ms()
    }
}

/// Memory that is counted until this is dropped.
pub(crate) struct Charge<'a> {
    pub(crate) rows: &'a dyn Rows,
    bytes: usize,
}

impl<'a> Charge<'a> {
    /// Memory is counted in multiples of this.
    const UNIT_BYTES: usize = 1 << 10;

    pub(crate) fn new(rows: &'a dyn Rows) -> Self {
        Self { rows, bytes: 0 }
    }

    /// Raises the charge to at least `bytes` in total.
    #[inline]
    pub(crate) fn raise(&mut self, bytes: usize) -> Result<()> {
        if bytes > self.bytes {
            let bytes = bytes.next_multiple_of(Self::UNIT_BYTES);
            self.rows.allocate(bytes - self.bytes)?;
            self.bytes = bytes;
        }
        Ok(())
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.rows.release(self.bytes);
        }
    }
}
