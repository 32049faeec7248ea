//! The result of one step of a visit: the garbage that it has found in its snapshot, and the batch that deletes it.

use std::collections::BTreeMap;

use firn_store::backend::batch::Batch;
use firn_store::error::Error;

/// The decision about one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Live,
    /// The row is garbage, and the batch deletes it.
    Garbage,
    /// The row's key is being written, is locked or is moving, so a later visit must check the row again.
    Undecided,
}

/// Expired hash fields. A command must delete them, rather than the batch, so that indexes, client caches and
/// subscribers see the deletion.
#[derive(Debug, Default)]
pub(super) struct ExpiredFields {
    pub(super) namespace: String,
    /// The names of the expired fields, by the key of their hash.
    pub(super) hashes: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The writes of the step. They must be written only after the `expired` fields are deleted.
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
    /// The row at which the visit continues. `None` if the visit is finished.
    pub(super) next: Option<Vec<u8>>,
    /// The corruption error, if rows were skipped because they are damaged.
    pub(super) damage: Option<Error>,
}
