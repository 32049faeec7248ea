//! An ordered map of rows, inline or external. Streams are built on it.

use std::ops::Bound;

use firn_store::range::Bounds;

use crate::error::{CommandError, CommandResult};
use crate::storage::{Collection, Elements};
use crate::txn::Transaction;

/// A collection ordered by row key. Each key starts with a tag letter that the caller chooses.
#[derive(Clone, Debug)]
pub struct Ordered(pub Box<Collection>);

impl Ordered {
    /// Binary search for `key` in the inline table.
    fn position(&self, key: &[u8]) -> Result<usize, usize> {
        let Elements::Inline(table) = &self.0.rows else {
            return Err(0);
        };
        let mut from = 0;
        let mut to = table.len();
        while from < to {
            let middle = (from + to) / 2;
            match table.key(middle).cmp(key) {
                std::cmp::Ordering::Less => from = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => to = middle,
            }
        }
        Err(from)
    }

    pub(crate) fn get(
        &self,
        txn: &mut Transaction,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, CommandError> {
        match &self.0.rows {
            Elements::Inline(table) => {
                Ok(self.position(key).ok().map(|at| table.value(at).to_vec()))
            }
            Elements::External(_) => Ok(self.0.row(txn, key)?.map(|value| value.into_vec())),
        }
    }

    pub(crate) fn put(&mut self, txn: &mut Transaction, key: &[u8], value: &[u8]) -> CommandResult {
        let position = self.position(key);
        let Elements::Inline(table) = &mut self.0.rows else {
            return self.0.put_subkey(txn, key, value);
        };
        match position {
            Ok(at) => table.set_value(at, value),
            Err(at) => table.insert(at, key, value),
        }
        if let Some(table) = self.0.externalize_if_large(txn)? {
            for (key, value) in table.iter() {
                self.0.put_subkey(txn, key, value)?;
            }
        }
        Ok(())
    }

    /// Removes a row if it exists.
    pub(crate) fn remove(&mut self, txn: &mut Transaction, key: &[u8]) -> CommandResult {
        let position = self.position(key);
        match (&mut self.0.rows, position) {
            (Elements::Inline(table), Ok(at)) => table.remove(at),
            (Elements::Inline(_), Err(_)) => {}
            (Elements::External(_), _) => self.0.delete_subkey(txn, key)?,
        }
        Ok(())
    }

    /// Removes the rows in `start..end`.
    pub(crate) fn remove_range(
        &mut self,
        txn: &mut Transaction,
        start: &[u8],
        end: &[u8],
    ) -> CommandResult {
        let at = |position: Result<usize, usize>| position.unwrap_or_else(|at| at);
        let from = at(self.position(start));
        let to = at(self.position(end));
        match &mut self.0.rows {
            Elements::Inline(table) => (from..to).rev().for_each(|at| table.remove(at)),
            Elements::External(_) => self.0.delete_range(txn, start, end)?,
        }
        Ok(())
    }

    /// Visits rows until `visit` returns `false`. `size_hint` estimates how many it will visit.
    pub(crate) fn scan(
        &self,
        txn: &mut Transaction,
        (start, end): Bounds,
        reverse: bool,
        size_hint: u64,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, CommandError>,
    ) -> CommandResult {
        let Elements::Inline(table) = &self.0.rows else {
            return self.0.scan(txn, (start, end), reverse, size_hint, visit);
        };
        let from = match &start {
            Bound::Included(key) => self.position(key).unwrap_or_else(|at| at),
            Bound::Excluded(key) => self.position(key).map_or_else(|at| at, |at| at + 1),
            Bound::Unbounded => 0,
        };
        let to = match &end {
            Bound::Included(key) => self.position(key).map_or_else(|at| at, |at| at + 1),
            Bound::Excluded(key) => self.position(key).unwrap_or_else(|at| at),
            Bound::Unbounded => table.len(),
        };
        for step in 0..to.saturating_sub(from) {
            let at = if reverse { to - 1 - step } else { from + step };
            if !visit(table.key(at), table.value(at))? {
                break;
            }
        }
        Ok(())
    }
}
