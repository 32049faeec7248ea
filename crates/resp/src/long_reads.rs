//! Lets the writes of a long pipeline share their commits.
//!
//! A connection commits what it has read, and reads again after the acknowledgement. The client's next requests arrive
//! in the socket meanwhile. So a client that sends writes faster than they commit gets *long reads*, which take all of
//! those at once. Others keep short reads: they gain nothing, and their buffers are not counted.

use std::sync::Arc;

use firn_service::budget::Budget;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size of a long read.
pub(super) const LONG_READ_BYTES: usize = 1 << 20;
/// More connections than this share their commits with each other, and long reads would only fill a node's write queue.
const MAX_LONG_READS: usize = 16;

/// The long reads of a listener.
#[derive(Debug)]
pub(crate) struct LongReads(Arc<Semaphore>);

impl Default for LongReads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_LONG_READS)))
    }
}

/// The right to a buffer of [`LONG_READ_BYTES`], until its commands have their replies.
#[derive(Debug)]
pub(super) struct LongRead {
    _slot: OwnedSemaphorePermit,
    _memory: OwnedSemaphorePermit,
}

impl LongReads {
    /// `None` if other requests may need the memory.
    pub(super) fn begin(&self, budget: &Budget) -> Option<LongRead> {
        if !budget.fits_in_half(LONG_READ_BYTES) {
            return None;
        }
        Some(LongRead {
            _slot: Arc::clone(&self.0).try_acquire_owned().ok()?,
            _memory: budget.reserve_body(LONG_READ_BYTES).ok()?,
        })
    }
}
