//! The memory pool for buffers that thousands of connections may want at the same time.
//!
//! Less important uses stop getting memory first:
//!
//! | Use | Allowed until the pool is this full | Beyond that |
//! |---|---|---|
//! | large buffers that a connection keeps for speed | 1/4 | it uses small ones |
//! | the parsed items of large requests | 1/2 | one request proceeds, and the others wait |
//! | the calls of a group that run side by side | 1/2 | they run one after the other |
//! | medium replies, streamed ranges, stalled clients | 3/4 | they use the main budget, until it is half full |
//! | replies to writes that fit nowhere else | completely | such writes are refused before they run |
//!
//! A connection keeps up to 512 KiB for long requests, and a parsed item counts as 128 bytes. A *medium* reply has 16
//! to 64 KiB over HTTP or gRPC, and 32 to 64 KiB over RESP. The stream of a range above 16 KiB takes 384 KiB.
//!
//! If the main budget has no room either, a read fails as overloaded, and a stream first waits for up to 90 s. A Redis
//! connection is closed if it stalls: after 0.25 s for replies, and after 0.5 s for commands. The reply to a write is
//! sent in any case.

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use super::Budget;
use crate::error::Result;
use crate::line::{Class, Stop};

/// A buffer up to this size is not counted, so that other clients cannot make a small request fail.
pub const UNCOUNTED_BUFFER_BYTES: usize = 16 << 10;
/// What a connection with large buffers keeps between its requests, at most.
const LARGE_BUFFERS_BYTES: usize = 512 << 10;
/// The reply to a write is charged at most the pool's size divided by this, so that one slow client cannot fill the
/// pool and stop all writes.
const OVERFLOW_DIVISOR: usize = 16;
/// How often a request that waits for memory looks for room.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Parsed items up to this size count like medium replies, so that they do not wait for large requests.
const MAX_MEDIUM_PARSED_BYTES: usize = 512 << 10;

async fn retry<T>(reserve: impl Fn() -> Option<T>) -> T {
    loop {
        if let Some(reserved) = reserve() {
            return reserved;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

impl Budget {
    /// The bytes of the pool that are in use.
    pub fn buffer_bytes(&self) -> usize {
        self.tables().limit_bytes() - self.0.buffers.available_permits()
    }

    /// Takes `bytes` from the pool, unless it would then be more than `quarters / 4` full.
    fn take_buffer(&self, bytes: usize, quarters: usize) -> Option<OwnedSemaphorePermit> {
        if self.buffer_bytes() + bytes > self.tables().limit_bytes().div_ceil(4) * quarters {
            return None;
        }
        let amount = u32::try_from(bytes).ok()?;
        let pool = Arc::clone(&self.0.buffers);
        pool.try_acquire_many_owned(amount).ok()
    }

    /// The right of a connection to keep large buffers, if there is room.
    pub fn try_large_buffers(&self) -> Option<OwnedSemaphorePermit> {
        self.take_buffer(LARGE_BUFFERS_BYTES, 1)
    }

    /// Reserves memory that lets a request do more at once, but that it can do without.
    pub fn try_reserve_for_speed(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.take_buffer(bytes, 2)
    }

    /// Reserves a buffer that may have to wait for a client. Returns `None` for a small one.
    ///
    /// # Errors
    /// Overloaded, if there is no room.
    #[inline]
    pub fn reserve_buffer(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        if bytes <= UNCOUNTED_BUFFER_BYTES {
            return Ok(None);
        }
        self.reserve_counted_buffer(bytes).map(Some)
    }

    /// Like [`Budget::reserve_buffer`], but also counts a small buffer.
    pub fn reserve_counted_buffer(&self, bytes: usize) -> Result<OwnedSemaphorePermit> {
        match self.take_buffer(bytes, 3) {
            Some(permit) => Ok(permit),
            None if self.fits_in_half(bytes) => self.reserve_body(bytes),
            None => Err(self.exhausted()),
        }
    }

    /// Reserves room for the parsed form of a request, if that needs no wait.
    pub fn try_reserve_parsed(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        if bytes <= MAX_MEDIUM_PARSED_BYTES {
            return self.reserve_counted_buffer(bytes).ok();
        }
        self.take_buffer(bytes, 2)
    }

    /// Reserves memory for the parsed form of a request, and waits if there is none. One request at a time may proceed
    /// without a reservation, so that any size can make progress.
    ///
    /// # Errors
    /// Overloaded, if the request's deadline passes first.
    pub fn reserve_parsed(&self, bytes: usize) -> BoxFuture<'_, Result<OwnedSemaphorePermit>> {
        Box::pin(async move {
            if let Some(permit) = self.try_reserve_parsed(bytes) {
                return Ok(permit);
            }
            let room = async {
                tokio::select! {
                    biased;
                    permit = retry(|| self.try_reserve_parsed(bytes)) => permit,
                    Ok(permit) = Arc::clone(&self.0.large_request).acquire_owned() => permit,
                }
            };
            let class = Class::sized("parsed", bytes as u64);
            self.0
                .waiting_requests
                .wait_for(class, Stop::AtDeadline, room)
                .await
        })
    }

    /// Waits for the buffer of a stream.
    ///
    /// # Errors
    /// Overloaded, if other streams keep the room for long.
    pub fn reserve_stream_buffer(
        &self,
        bytes: usize,
    ) -> BoxFuture<'_, Result<Option<OwnedSemaphorePermit>>> {
        let room = retry(move || self.reserve_buffer(bytes).ok());
        Box::pin(
            self.0
                .waiting_streams
                .wait_for(Class::named("stream"), Stop::AtDeadline, room),
        )
    }

    /// Call this before a write that may have a large reply.
    ///
    /// # Errors
    /// Overloaded, while the unsent replies of such writes fill the pool.
    #[inline]
    pub fn require_room_for_reply(&self) -> Result<()> {
        if self.0.buffers.available_permits() == 0 {
            return Err(self.exhausted());
        }
        Ok(())
    }

    /// Like [`Budget::reserve_reply`], for the reply to a committed write. It never fails, because an error would make
    /// the client believe that nothing was written.
    #[inline]
    pub fn reserve_reply_of_write(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.reserve_reply(bytes).unwrap_or_else(|_| {
            let most = self.tables().limit_bytes() / OVERFLOW_DIVISOR;
            let free = self.0.buffers.available_permits();
            self.take_buffer(bytes.min(most).min(free), 4)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use firn_api::limits::Limits;

    use super::*;

    #[test]
    fn each_use_leaves_room_for_the_more_important_ones() {
        const MIB: usize = 1 << 20;
        let budget = Budget::new(&Limits {
            inflight_bytes: 16 << 20,
            ..Limits::default()
        });
        let large: Vec<_> = from_fn(|| budget.try_large_buffers()).collect();
        assert_eq!(budget.buffer_bytes(), 4 * MIB);
        let medium: Vec<_> = from_fn(|| budget.reserve_reply(32 << 10).ok()).collect();
        assert_eq!(budget.buffer_bytes(), 12 * MIB);
        let body = budget.reserve_body(8 * MIB).unwrap();
        assert!(budget.reserve_reply(UNCOUNTED_BUFFER_BYTES).is_ok());
        let mut written = Vec::new();
        while budget.require_room_for_reply().is_ok() {
            written.push(budget.reserve_reply_of_write(5 * MIB).unwrap());
        }
        assert_eq!(written.len(), 4);
        drop((large, medium, body, written));
        assert_eq!((budget.buffer_bytes(), budget.used_bytes()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn large_parsed_requests_take_turns_and_medium_ones_pass() {
        let budget = Budget::new(&firn_api::limits::Limits::default());
        let large = budget.limit_bytes();
        let first = budget.reserve_parsed(large).await.unwrap();
        assert!(budget.try_reserve_parsed(MAX_MEDIUM_PARSED_BYTES).is_some());
        assert_eq!(
            budget.reserve_parsed(large).await.unwrap_err().code,
            firn_api::code::Code::Overloaded
        );
        let (second, ()) = tokio::join!(budget.reserve_parsed(large), async { drop(first) });
        assert!(second.is_ok());
    }
}
