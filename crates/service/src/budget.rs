//! The server-wide memory budget, `limits.inflight_bytes`.

use std::sync::Arc;

use firn_api::limits::Limits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Error, Result};

/// Replies of at least this many bytes count against the budget.
const COUNTED_REPLY_BYTES: usize = 64 << 10;

/// The memory that requests in flight may use together.
#[derive(Debug)]
pub struct Budget {
    limit: u64,
    free: Arc<Semaphore>,
}

impl Budget {
    pub(crate) fn new(limits: &Limits) -> Self {
        let limit = limits.inflight_bytes;
        let permits = usize::try_from(limit).unwrap_or(usize::MAX);
        let free = Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        Self { limit, free }
    }

    /// Reserves `bytes` for a request body.
    ///
    /// # Errors
    /// Overloaded, if the budget is exhausted.
    pub fn reserve_body(&self, bytes: usize) -> Result<OwnedSemaphorePermit> {
        let amount = u32::try_from(bytes).unwrap_or(u32::MAX);
        Arc::clone(&self.free)
            .try_acquire_many_owned(amount)
            .map_err(|_| {
                let limit = self.limit;
                let detail =
                    format!("requests in flight have reached limits.inflight_bytes ({limit})");
                Error {
                    limit: Some(limit),
                    ..Error::overloaded(detail, 1_000)
                }
            })
    }

    /// Reserves memory for a reply until it is sent. Returns `None` for small replies, which the connection limit
    /// already bounds. A value larger than the whole budget, which may have been lowered, can still be read when
    /// nothing else is in flight.
    ///
    /// # Errors
    /// Overloaded, if the budget is exhausted.
    pub fn reserve_reply(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        if bytes < COUNTED_REPLY_BYTES {
            return Ok(None);
        }
        let all = usize::try_from(self.limit).unwrap_or(usize::MAX);
        self.reserve_body(bytes.min(all)).map(Some)
    }

    /// The bytes that are reserved now.
    pub fn used_bytes(&self) -> u64 {
        self.limit
            .saturating_sub(self.free.available_permits() as u64)
    }
}
