//! Blind writes, and writes with explicit conditions. Transactions are in [`crate::txn`].

use firn_engine::{Commit, Durability};

use crate::error::Result;
use crate::limits;
use crate::service::{Core, Service};
use crate::store::batch::Batch;
use crate::store::ticket::Ticket;
use crate::store::write::{INLINE_WRITE_BYTES, WriteMode};

/// The versions that the operations of a batch have written.
#[derive(Debug)]
pub(crate) enum Versions {
    /// One store has written all operations.
    Consecutive(Commit),
    /// Several shards have written them. A version is `None` if its shard failed after the batch was committed.
    ByOperation(Vec<Option<u64>>),
}

impl Versions {
    /// The version of the operation with this index.
    pub(crate) fn of(&self, operation: u64) -> Option<u64> {
        match self {
            Self::Consecutive(commit) => Some(commit.first.0 + operation),
            Self::ByOperation(versions) => *versions.get(operation as usize)?,
        }
    }
}

impl Core {
    /// Checks the size limits of a key and a value.
    ///
    /// # Errors
    /// Key too large, or value too large.
    pub fn check_size(&self, key: &[u8], value_len: usize) -> Result<()> {
        limits::key(self.limits(), key)?;
        limits::value(self.limits(), value_len as u64)
    }

    /// Submits a batch without waiting for its outcome. Blocks under backpressure, for up to `limits.write_delay`. If a
    /// condition fails because of a write that is not durable yet, this call waits for that write.
    ///
    /// The batch goes to this server's own store, and is left unchanged. A shard refuses it if it has a key that the
    /// shard does not own, or that is locked.
    ///
    /// # Errors
    /// As [`Service::write`].
    pub fn submit(&self, batch: &mut Batch, durability: Durability) -> Result<Ticket> {
        let submit = || self.inner.store.submit(batch, durability);
        self.executor().backpressure.write_blocking(submit)
    }

    /// Like [`Core::submit`], for the keys of any shard. Under backpressure it fails as overloaded instead of blocking.
    /// Once there is a ticket, the batch may be empty, so it must not be submitted again.
    pub(crate) fn submit_to_owners(
        &self,
        batch: &mut Batch,
        durability: Durability,
    ) -> Result<Ticket> {
        match self.is_sharded() {
            true => Ok(self.submit_to_shards(std::mem::take(batch))),
            false => self.inner.store.submit(batch, durability),
        }
    }

    /// Writes a batch to this server's own store, with retries under backpressure, and waits for the acknowledgement.
    /// The batch is `None` afterwards only if the blocking pool lost it.
    pub(crate) async fn write_here(
        &self,
        batch: &mut Option<Batch>,
        durability: Durability,
        may_block: bool,
    ) -> Result<Commit> {
        let executor = self.executor();
        if let Some(batch) = batch {
            executor.reservations.admit(batch, None).await;
        }
        let mode = WriteMode {
            holds_at: None,
            durability,
            is_optimistic: false,
            may_block,
        };
        let receipt = executor.write(batch, mode).await?;
        match receipt.ack {
            Some(ticket) => Ticket::Local(ticket).acked().await?.commit,
            None => Ok(receipt.commit),
        }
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
    ) -> Result<Versions>
    where
        F: FnOnce() -> Result<Batch> + Send + 'static,
    {
        let mut batch = Some(match bytes <= INLINE_WRITE_BYTES {
            true => build()?,
            false => self.blocking(build).await?,
        });
        if !self.is_sharded() || batch.as_mut().is_some_and(|batch| self.passes_fence(batch)) {
            let may_block = bytes > INLINE_WRITE_BYTES || has_conditions;
            match self.write_here(&mut batch, durability, may_block).await {
                // The store has become sharded, or a key was moved or locked, since the test above.
                Err(error) if error.is_fenced() => {}
                written => return written.map(Versions::Consecutive),
            }
        }
        let batch = batch.ok_or_else(|| self.pool().lost_job())?;
        Box::pin(self.write_to_shards(batch)).await
    }
}
