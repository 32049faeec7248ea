//! Blind writes, and writes with explicit conditions. Transactions are in [`crate::txn`].

use firn_engine::{Commit, Durability};

use crate::backend::batch::Batch;
use crate::backend::ticket::Ticket;
use crate::backend::write::WriteMode;
use crate::error::Result;
use crate::limits;
use crate::store::Store;

/// The versions that the operations of a batch have written.
#[derive(Debug)]
pub enum Versions {
    /// One store has written all operations.
    Consecutive(Commit),
    /// Several shards have written them. A version is `None` if its shard failed after the batch was committed.
    ByOperation(Vec<Option<u64>>),
}

impl Versions {
    /// The version of the operation with this index.
    #[inline]
    pub fn of(&self, operation: u64) -> Option<u64> {
        match self {
            Self::Consecutive(commit) => Some(commit.first.0 + operation),
            Self::ByOperation(versions) => *versions.get(operation as usize)?,
        }
    }
}

impl Store {
    /// Checks the size limits of a key and a value.
    ///
    /// # Errors
    /// Key too large, or value too large.
    #[inline]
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
    /// A failed condition, or a write failure such as overload or a full disk.
    #[inline]
    pub fn submit(&self, batch: &mut Batch, durability: Durability) -> Result<Ticket> {
        let submit = || self.backend.submit(batch, durability);
        self.executor().backpressure.write_blocking(submit)
    }

    /// Writes a batch to this server's own store, with retries under backpressure, and waits for the acknowledgement.
    /// The batch is `None` afterwards only if the blocking pool lost it.
    pub async fn write_here(&self, batch: &mut Option<Batch>, mode: WriteMode) -> Result<Commit> {
        let executor = self.executor();
        if let Some(batch) = batch {
            executor.reservations.admit(batch, None).await;
        }
        let receipt = executor.write(batch, mode).await?;
        match receipt.ack {
            Some(ticket) => Ticket::Local(ticket).acked().await?.commit,
            None => Ok(receipt.commit),
        }
    }
}
