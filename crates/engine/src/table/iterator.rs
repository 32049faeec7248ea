//! The interface of all internal iterators: over a memtable, an SSTable, a level or a merge.

use crate::base::error::Result;
use crate::base::key::Trailer;

/// A bidirectional iterator over entries in internal order (user key ascending, newest version first).
///
/// A new iterator is not positioned. A call that fails returns the error and leaves the iterator invalid; a later seek
/// may succeed. [`key`](InternalIterator::key), [`trailer`](InternalIterator::trailer) and
/// [`value`](InternalIterator::value) require a valid iterator, and their results are valid until the next move. Range
/// tombstones are not returned as entries.
pub trait InternalIterator: Send {
    /// Whether the iterator is positioned at an entry.
    fn valid(&self) -> bool;
    /// Moves to the first entry.
    fn seek_to_first(&mut self) -> Result<()>;
    /// Moves to the last entry.
    fn seek_to_last(&mut self) -> Result<()>;
    /// Moves to the newest entry of the first user key at or after `key`.
    fn seek(&mut self, key: &[u8]) -> Result<()>;
    /// Moves to the oldest entry of the last user key before `key`.
    fn seek_before(&mut self, key: &[u8]) -> Result<()>;
    /// Moves to the next entry. REQUIRES: valid.
    fn next(&mut self) -> Result<()>;
    /// Moves to the previous entry. REQUIRES: valid.
    fn prev(&mut self) -> Result<()>;
    /// The user key.
    fn key(&self) -> &[u8];
    /// Sequence number and kind.
    fn trailer(&self) -> Trailer;
    /// The stored value. Its meaning depends on the entry's kind.
    fn value(&self) -> &[u8];

    /// Moves to the newest entry of the next user key. REQUIRES: valid. Faster than repeated calls to
    /// [`next`](InternalIterator::next) if a key has many versions.
    fn next_key(&mut self) -> Result<()> {
        let current = self.key().to_vec();
        while self.valid() && self.key() == current {
            self.next()?;
        }
        Ok(())
    }
}

impl<I: InternalIterator + ?Sized> InternalIterator for Box<I> {
    fn valid(&self) -> bool {
        (**self).valid()
    }
    fn seek_to_first(&mut self) -> Result<()> {
        (**self).seek_to_first()
    }
    fn seek_to_last(&mut self) -> Result<()> {
        (**self).seek_to_last()
    }
    fn seek(&mut self, key: &[u8]) -> Result<()> {
        (**self).seek(key)
    }
    fn seek_before(&mut self, key: &[u8]) -> Result<()> {
        (**self).seek_before(key)
    }
    fn next(&mut self) -> Result<()> {
        (**self).next()
    }
    fn prev(&mut self) -> Result<()> {
        (**self).prev()
    }
    fn key(&self) -> &[u8] {
        (**self).key()
    }
    fn trailer(&self) -> Trailer {
        (**self).trailer()
    }
    fn value(&self) -> &[u8] {
        (**self).value()
    }
    fn next_key(&mut self) -> Result<()> {
        (**self).next_key()
    }
}
