//! What one step of a visit finds in its snapshot.

use std::collections::BTreeMap;

use firn_engine::Scan;
use firn_store::backend::batch::Batch;
use firn_store::error::{Error, Result};

/// What becomes of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Live,
    /// The batch deletes it.
    Garbage,
    /// Its key is being written, locked or moved, so a later visit must look again.
    Undecided,
}

/// Judges the rows of one table.
pub(super) trait Judge {
    /// Judges the row at which a scan stands, and adds the consequences to the batch.
    fn judge(&mut self, row: &Scan) -> Result<Verdict>;

    /// The end of the rows that share the verdict of this one, if there are any.
    fn end_of_group(&self, _row: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn batch(&mut self) -> &mut Batch;
}

/// Fields that a command must delete, so that indexes, caches and subscribers learn of it.
#[derive(Debug, Default)]
pub(super) struct ExpiredFields {
    pub(super) namespace: String,
    /// By the key of the hash.
    pub(super) hashes: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// To be written once the `expired` fields are deleted.
    pub(super) batch: Batch,
    pub(super) expired: ExpiredFields,
    /// The number of rows that were read, and of those that are garbage.
    pub(super) rows: usize,
    pub(super) garbage: usize,
    /// The number of collections that the batch deletes.
    pub(super) collections: usize,
    pub(super) undecided: Vec<Vec<u8>>,
    /// The first row that was judged.
    pub(super) first: Option<Vec<u8>>,
    /// The row at which the visit goes on. `None` at its end.
    pub(super) next: Option<Vec<u8>>,
    /// The corruption because of which rows were skipped.
    pub(super) damage: Option<Error>,
}
