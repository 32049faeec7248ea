//! Reads lists of keys in order, and joins them.

use crate::corpus::{Corpus, Scan};
use crate::error::Result;

/// To reach a key, a list calls `next` up to this many times and then seeks. A seek costs about as much as these steps.
const STEPS_BEFORE_SEEK: usize = 8;

/// Sets `buffer` to the smallest key after `key`.
pub(crate) fn set_to_successor(buffer: &mut Vec<u8>, key: &[u8]) {
    buffer.clear();
    buffer.extend_from_slice(key);
    buffer.push(0);
}

/// The keys of one scan.
struct List {
    scan: Box<dyn Scan>,
    /// Whether the scan is at a key. `None` before its first step.
    has_key: Option<bool>,
}

impl List {
    fn new(scan: Box<dyn Scan>) -> Self {
        Self {
            scan,
            has_key: None,
        }
    }

    fn key(&self) -> Option<&[u8]> {
        (self.has_key == Some(true)).then(|| self.scan.key())
    }

    /// Moves to the first key that is not before `target`.
    fn advance(&mut self, target: &[u8], corpus: &dyn Corpus) -> Result<()> {
        let mut steps = 0;
        while self.has_key.is_none() || self.key().is_some_and(|key| key < target) {
            if steps == STEPS_BEFORE_SEEK {
                self.scan.seek(target)?;
            }
            steps += 1;
            corpus.spend(1)?;
            self.has_key = Some(self.scan.next()?);
        }
        Ok(())
    }
}

/// A position in the union of some lists of keys, which only moves forward.
pub(crate) struct Cursor(Vec<List>);

impl Cursor {
    pub(crate) fn union(scans: Vec<Box<dyn Scan>>) -> Self {
        Self(scans.into_iter().map(List::new).collect())
    }

    /// The current key, after the first call of [`Cursor::advance`].
    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.0.iter().filter_map(List::key).min()
    }

    /// Moves to the first key that is not before `target`.
    pub(crate) fn advance(&mut self, target: &[u8], corpus: &dyn Corpus) -> Result<()> {
        for list in &mut self.0 {
            list.advance(target, corpus)?;
        }
        self.0.retain(|list| list.key().is_some());
        Ok(())
    }
}
