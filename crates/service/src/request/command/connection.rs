//! The context of a client's connection.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use firn_engine::{Commit, SeqNo};
use firn_redis::context::Context;
use firn_redis::spec::{DataHandler, Table};
use firn_store::backend::write::{INLINE_WRITE_BYTES, Receipt, WriteMode};
use firn_store::error::{Error, Result};
use firn_store::store::write::Versions;

use crate::service::Service;

/// A [`Context`] for commands, together with the service that takes its plain writes to the owners of their keys.
#[derive(Debug)]
pub struct ConnectionContext {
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

    /// Like [`Context::try_write_plain`], unless a client's transaction may have to go first.
    #[inline]
    pub fn try_write_plain(&mut self) -> Option<Result<Receipt>> {
        if self.service.precedence().is_any_reserved() {
            return None;
        }
        self.context.try_write_plain()
    }

    /// Writes the plain batch to the owners of its keys. The receipt has a log index only without shards, and versions
    /// only if one shard has written the batch.
    ///
    /// # Errors
    /// The code says whether the batch may have been applied.
    pub async fn write_plain(&mut self) -> Result<Receipt> {
        let store = self.service.store();
        let kept = &mut self.context.connection.plain.batch;
        if self.service.precedence().is_any_reserved() {
            self.service.precedence().admit_sets(kept).await;
        }
        if !store.is_sharded() {
            let executor = store.executor();
            executor.reservations.admit(kept, None).await;
            let mode = WriteMode::plain(
                self.context.durability,
                kept.encoded_len() > INLINE_WRITE_BYTES,
            );
            let mut batch = Some(std::mem::take(kept));
            let written = executor.write(&mut batch, mode).await;
            *kept = batch.unwrap_or_default();
            // A fence means that the store has become sharded.
            if !written.as_ref().is_err_and(Error::is_fenced) {
                return written;
            }
        }
        let committer = &self.service.shards().committer;
        let commit = match committer.write_to_shards(std::mem::take(kept)).await? {
            Versions::Consecutive(commit) => commit,
            Versions::ByOperation(_) => Commit {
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

impl Deref for ConnectionContext {
    type Target = Context;

    #[inline]
    fn deref(&self) -> &Context {
        &self.context
    }
}

impl DerefMut for ConnectionContext {
    #[inline]
    fn deref_mut(&mut self) -> &mut Context {
        &mut self.context
    }
}
