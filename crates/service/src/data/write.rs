//! Blind writes, and writes with explicit conditions. Transactions are in [`crate::txn`].

use firn_engine::{Commit, Durability};

use crate::error::Result;
use crate::limits;
use crate::service::{Core, Service};
use crate::store::batch::Batch;
use crate::store::ticket::Ticket;
use crate::store::write::{INLINE_WRITE_BYTES, WriteMode};

impl Core {
    /// Checks the size limits of a key and a value.
    ///
    /// # Errors
    /// Key too large, or value too large.
    pub fn check_size(&self, key: &[u8], value_len: usize) -> Result<()> {
        limits::key(self.limits(), key)?;
        limits::value(self.limits(), value_len as u64)
    }

    /// Submits a batch without waiting. Under backpressure it fails as overloaded, and the error gives a retry delay.
    /// The caller should retry for at most [`Core::write_delay`]. If a condition fails because of a write that is not
    /// durable yet, this call waits for that write.
    ///
    /// # Errors
    /// As [`Service::write`].
    pub fn submit(&self, batch: &mut Batch, durability: Durability) -> Result<Ticket> {
        self.inner.store.submit(batch, durability)
    }
}

impl Service {
    /// Builds a batch, submits it with retries under backpressure, and waits for the acknowledgement. `build` runs
    /// once, and the data that it captured is freed then, because the batch has a copy. The write may still be applied
    /// if this future is dropped.
    ///
    /// # Errors
    /// An error of `build`; a failed condition; a write failure.
    pub(crate) async fn commit<F>(
        &self,
        bytes: usize,
        has_conditions: bool,
        durability: Durability,
        build: F,
    ) -> Result<Commit>
    where
        F: FnOnce() -> Result<Batch> + Send + 'static,
    {
        let mut batch = match bytes <= INLINE_WRITE_BYTES {
            true => build()?,
            false => self.blocking(build).await?,
        };
        let executor = self.executor();
        executor.reservations.admit(&mut batch, None).await;
        let mode = WriteMode {
            holds_at: None,
            durability,
            is_optimistic: false,
            may_block: bytes > INLINE_WRITE_BYTES || has_conditions,
        };
        let receipt = executor.write(&mut Some(batch), mode).await?;
        match receipt.ack {
            Some(ticket) => Ticket::Local(ticket).acked().await?.commit,
            None => Ok(receipt.commit),
        }
    }
}
