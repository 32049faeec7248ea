//! What a search needs from a store.

use crate::document::Content;
use crate::error::Result;

/// Keys in ascending order, with their values. It begins before the first.
pub trait Scan {
    /// Moves to the next key. Returns `false` at the end.
    fn next(&mut self) -> Result<bool>;

    /// Makes the next key the first that is not before `key`. In a reversed scan, the first that is not
    /// after it. It never goes back.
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
    /// The number of keys up to the current one.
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

    /// The same in descending order.
    fn reversed(&self, prefix: &[u8]) -> Result<Box<dyn Scan>>;

    /// The value of one row.
    fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Counts work, in units of about one step of a scan. Fails if the search must stop.
    fn spend(&self, steps: usize) -> Result<()>;

    /// Counts memory that the search keeps until its end, or until it releases it. Fails if there is none.
    fn allocate(&self, bytes: usize) -> Result<()>;

    /// Takes back memory that was allocated.
    fn release(&self, _bytes: usize) {}

    /// The memory that a search can expect to get if it runs alone.
    fn memory_bytes(&self) -> usize {
        usize::MAX
    }
}

/// One index and its documents, at one instant.
pub trait Corpus: Rows {
    /// About how many bytes the rows with a prefix take. With `before`, only those whose rest precedes it.
    fn estimate_bytes(&self, prefix: &[u8], before: Option<&[u8]>) -> Result<u64>;

    /// Scans that together have all keys whose entries may be missing or outdated, except those that have
    /// expired or have [`Corpus::stale_records`].
    fn unindexed(&self) -> Result<Vec<Box<dyn Scan>>>;

    /// Scans of keys with their records. Such a key has no document, unless [`Corpus::unindexed`] has it too.
    fn stale_records(&self) -> Result<Vec<Box<dyn Scan>>> {
        Ok(Vec::new())
    }

    /// What a key holds, unless it is not a document of the index. Of a hash it reads the `fields`, which are in order,
    /// or else all of them. With `fields`, a JSON document may have only what the paths of the schema find.
    fn read(&self, key: &[u8], fields: Option<&[&[u8]]>) -> Result<Option<Content>>;

    /// The encoded [state](crate::stored::State) of the index. `None` if that has format version 8.
    fn state(&self) -> Option<&[u8]>;

    /// Nothing with a later deadline has expired. In Unix milliseconds.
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

    /// Counts at least `bytes` in all.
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
