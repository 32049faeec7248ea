//! The state of the running transaction, which a context borrows from an attempt of the executor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use firn_store::backend::batch::Batch;
use firn_store::txn::job::Txn;
use firn_store::txn::scans::Scans;
use parking_lot::Mutex;

use super::WriteSet;
use super::shard_reads::ShardReads;

/// The value of a time that has not been read.
pub(super) const UNREAD: u64 = 0;

/// The [time and the random numbers](super::instant) of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Instant {
    /// In Unix milliseconds.
    pub(super) time_ms: AtomicU64,
    /// The reply of `TIME`, in Unix microseconds.
    pub(super) unique_micros: Option<u64>,
    /// The start of the random stream. A job that runs again draws the same numbers, and so reads the same keys.
    pub(crate) seed: Option<u64>,
    pub(super) stream: Option<u64>,
}

impl Instant {
    /// Lets time move on, before the next command or transaction.
    #[inline]
    pub(super) fn advance(&mut self) {
        *self.time_ms.get_mut() = UNREAD;
        self.unique_micros = None;
    }

    /// Goes back to the first random number.
    pub(super) fn rewind_random(&mut self) {
        self.stream = None;
    }
}

/// The transaction of the running command. Outside the executor it has only its instant.
#[derive(Debug, Default)]
pub struct Transaction {
    pub(crate) instant: Instant,
    /// The writes so far. `Some` only inside an attempt.
    pub write_set: Option<Box<WriteSet>>,
    /// The empty write set that an attempt holds while this one has borrowed its own.
    spare_write_set: Option<Box<WriteSet>>,
    /// The writes of earlier steps, and the read set as conditions.
    pub batch: Batch,
    /// The ranges that the attempt has scanned.
    pub(crate) scans: Mutex<Scans>,
    /// The source of stored data in a transaction over shards.
    pub(crate) shard_reads: Option<Arc<dyn ShardReads>>,
    /// Whether the running command holds key latches, so that other clients may be waiting for it.
    pub(crate) is_latched: bool,
    /// Whether the running command's result depends on more than its read set.
    pub(crate) needs_fresh_state: AtomicBool,
    /// Whether expired fields were deleted for a command.
    pub(crate) has_upkeep: bool,
    /// Whether the running command replies with the version that it writes.
    pub(super) reply_with_version: bool,
    /// Whether the job has found in this attempt that the store has never had an index.
    pub(crate) lacks_indexes: bool,
    /// Whether the command runs on keys of several shards, without a transaction.
    pub is_spread: bool,
    /// Planted bug for tests: reads are not added to the read set.
    pub(crate) skips_read_set: bool,
}

impl Transaction {
    #[inline]
    pub(super) fn borrow_from(&mut self, attempt: &mut Txn) {
        std::mem::swap(&mut self.batch, &mut attempt.batch);
        std::mem::swap(self.scans.get_mut(), &mut attempt.scans);
        let spare = self.spare_write_set.take().unwrap_or_default();
        self.write_set = Some(std::mem::replace(&mut attempt.writes, spare));
        self.is_latched = attempt.is_latched;
    }

    /// Ends [`Context::enter`](super::Context::enter).
    #[inline]
    pub(crate) fn give_back(&mut self, attempt: &mut Txn) {
        std::mem::swap(&mut self.batch, &mut attempt.batch);
        std::mem::swap(self.scans.get_mut(), &mut attempt.scans);
        let writes = self.write_set.take().unwrap_or_default();
        self.spare_write_set = Some(std::mem::replace(&mut attempt.writes, writes));
        attempt.needs_fresh_state |= std::mem::take(self.needs_fresh_state.get_mut());
        attempt.has_upkeep |= std::mem::take(&mut self.has_upkeep);
    }
}
