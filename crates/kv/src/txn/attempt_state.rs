//! What a transaction and the executor's attempt tell each other, besides reads and writes.

use std::sync::atomic::{AtomicBool, Ordering};

use firn_store::txn::job::Txn;
use firn_store::txn::scans::Scans;
use parking_lot::{Mutex, MutexGuard};

/// The part of an attempt that a transaction has borrowed.
#[derive(Debug, Default)]
pub struct AttemptState {
    scans: Mutex<Scans>,
    is_latched: bool,
    needs_fresh_state: AtomicBool,
    has_upkeep: bool,
    /// Planted bug for tests: reads are not added to the read set.
    pub skips_read_set: bool,
}

impl AttemptState {
    #[inline]
    pub(super) fn borrow_from(&mut self, attempt: &mut Txn) {
        std::mem::swap(self.scans.get_mut(), &mut attempt.scans);
        self.is_latched = attempt.is_latched;
    }

    #[inline]
    pub(super) fn give_back(&mut self, attempt: &mut Txn) {
        std::mem::swap(self.scans.get_mut(), &mut attempt.scans);
        attempt.needs_fresh_state |= std::mem::take(self.needs_fresh_state.get_mut());
        attempt.has_upkeep |= std::mem::take(&mut self.has_upkeep);
    }

    /// The ranges that the attempt has scanned.
    pub fn scans(&self) -> MutexGuard<'_, Scans> {
        self.scans.lock()
    }

    /// Whether the running command holds key latches, so that other clients may be waiting for it.
    pub fn is_latched(&self) -> bool {
        self.is_latched
    }

    /// Records that the running command's result depends on more than its read set.
    #[inline]
    pub fn require_fresh_state(&self) {
        self.needs_fresh_state.store(true, Ordering::Relaxed);
    }

    /// Records that expired fields were deleted for a command.
    pub fn record_upkeep(&mut self) {
        self.has_upkeep = true;
    }

    /// Whether expired fields were deleted for a command.
    #[inline]
    pub fn has_upkeep(&self) -> bool {
        self.has_upkeep
    }
}
