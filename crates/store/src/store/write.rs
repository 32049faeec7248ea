//! Blind writes, and writes with explicit conditions. Transactions are in [`crate::txn`].

use firn_engine::{Commit, Durability};

use crate::backend::batch::Batch;
use crate::backend::ticket::Ticket;
use crate::backend::write::{Receipt, WriteMode};
use crate::backpressure::is_overload;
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

    /// Applies a small batch on a standalone server without waiting. Returns `None`, with nothing written, if the write
    /// would have to wait.
    #[inline]
    pub fn try_apply_here(
        &self,
        batch: &mut Batch,
        durability: Durability,
    ) -> Option<Result<Receipt>> {
        let executor = self.executor();
        let reservations = &executor.reservations;
        let is_reserved = reservations.any() && reservations.blocks(batch.reader(), None);
        if is_reserved
            || executor.backpressure.is_on()
            || executor.check_backlog(durability).is_err()
        {
            return None;
        }
        let mode = WriteMode::plain(durability, false);
        match self.backend.write_now(batch, mode) {
            Some(Err(error)) if is_overload(&error) => None,
            written => written,
        }
    }

    /// Like [`Store::write_here`], but leaves the wait for [`Receipt::ack`] to the caller.
    pub async fn apply_here(&self, batch: &mut Option<Batch>, mode: WriteMode) -> Result<Receipt> {
        let executor = self.executor();
        if let Some(batch) = batch {
            executor.reservations.admit(batch, None).await;
        }
        executor.write(batch, mode).await
    }

    /// Writes a batch to this server's own store, with retries under backpressure, and waits for the acknowledgement.
    /// The batch is `None` afterwards only if the blocking pool lost it.
    pub async fn write_here(&self, batch: &mut Option<Batch>, mode: WriteMode) -> Result<Commit> {
        self.apply_here(batch, mode).await?.acknowledged().await
    }
}

impl Receipt {
    /// Waits until the write is as durable as it was asked to be, and returns its versions.
    pub async fn acknowledged(self) -> Result<Commit> {
        match self.ack {
            Some(ticket) => Ticket::Local(ticket).acked().await?.commit,
            None => Ok(self.commit),
        }
    }
}
