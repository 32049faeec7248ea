//! What a search needs from a store.

use crate::document::Content;
use crate::error::Result;

/// Keys in ascending order, with their values. It begins before the first.
pub trait Scan {
    /// Moves to the next key. Returns `false` at the end.
    fn next(&mut self) -> Result<bool>;

    /// Makes the next key the first that is not before `key`. It never goes back.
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

/// One index and its documents, at one instant.
pub trait Corpus {
    /// Scans the [keys of the index](crate::entries) that begin with `prefix`, and shows them without it.
    fn entries(&self, prefix: &[u8]) -> Result<Box<dyn Scan>>;

    /// About how many bytes those keys take. With `before`, only those that precede it, again without the prefix.
    fn estimate_bytes(&self, prefix: &[u8], before: Option<&[u8]>) -> Result<u64>;

    /// Scans that together have the keys of all documents whose entries may be missing or outdated.
    fn unindexed(&self) -> Result<Vec<Box<dyn Scan>>>;

    /// What a key holds, unless it is not a document of the index. Of a hash it reads the `fields`, which are in order,
    /// or else all of them.
    fn read(&self, key: &[u8], fields: Option<&[&[u8]]>) -> Result<Option<Content>>;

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
