//! The context of a client's connection.

use std::sync::Arc;

use firn_engine::{Commit, SeqNo};
use firn_redis::context::Context;
use firn_redis::spec::{DataHandler, Table};
use firn_store::backend::write::{INLINE_WRITE_BYTES, Receipt};
use firn_store::error::Result;
use firn_store::store::write::Versions;

use crate::request::batch::Submitted;
use crate::service::Service;

/// A [`Context`] for commands, together with the service that takes its plain writes to the owners of their keys.
#[derive(Debug, derive_more::Deref, derive_more::DerefMut)]
pub struct ConnectionContext {
    #[deref]
    #[deref_mut]
    context: Context,
    service: Service,
}

impl ConnectionContext {
    /// Creates the context of a new client.
    pub fn new(service: Service, commands: &'static Table<DataHandler>) -> Self {
        let redis = Arc::clone(service.redis());
        let context = Context::new(redis, service.caller().clone(), commands);
        Self { context, service }
    }

    /// The service, with this client's permissions.
    #[inline]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Switches to another caller of the same server.
    pub fn serve(&mut self, service: Service) {
        self.context.set_caller(service.caller().clone());
        self.service = service;
    }

    /// Writes the plain batch of a standalone server. Returns `None` if that needs a wait, and has written nothing.
    #[inline]
    pub fn try_write_plain(&mut self) -> Option<Result<Receipt>> {
        let batch_bytes = self.context.connection.plain.batch.encoded_len();
        let needs_pool = batch_bytes > INLINE_WRITE_BYTES && !self.context.may_block;
        if needs_pool || self.service.precedence().is_any_reserved() {
            return None;
        }
        let durability = self.context.durability;
        let batch = &mut self.context.connection.plain.batch;
        self.service.store().try_apply_here(batch, durability)
    }

    /// Writes the plain batch to the owners of its keys. The receipt has a log index only without shards, and versions
    /// only if one shard has written the batch.
    ///
    /// # Errors
    /// The code says whether the batch may have been applied.
    pub async fn write_plain(&mut self) -> Result<Receipt> {
        let durability = self.context.durability;
        let kept = &mut self.context.connection.plain.batch;
        if self.service.precedence().is_any_reserved() {
            self.service.precedence().admit_sets(kept).await;
        }
        let mut batch = Some(std::mem::take(kept));
        let submitted = self.service.submit_plain(&mut batch, durability).await;
        // The next `SET`s reuse its buffer.
        *kept = batch.unwrap_or_default();
        let commit = match submitted? {
            Submitted::Here(receipt) if !self.service.store().is_sharded() => return Ok(receipt),
            Submitted::Here(receipt) => receipt.acknowledged().await?,
            Submitted::OverShards(Versions::Consecutive(commit)) => commit,
            Submitted::OverShards(Versions::ByOperation(_)) => Commit {
                first: SeqNo::ZERO,
                last: SeqNo::ZERO,
            },
        };
        Ok(Receipt {
            commit,
            index: None,
            ack: None,
        })
    }
}
