//! Writes a [plain](KvBatch::is_plain) batch as it is, without the executor.

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::Durability;
use firn_kv::batch::{Action, Condition, KvBatch, Op};
use firn_kv::event::Event;
use firn_replica::cancellation::run_detached;
use firn_replica::transport::BoxFuture;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::{Batch, OPERATION_BYTES};
use firn_store::backend::write::{INLINE_WRITE_BYTES, WriteMode};
use firn_store::error::{Error, Result, unacknowledged};
use firn_store::expiry::Expiry;
use firn_store::idempotency::{ResultSlot, StoredResult, WrittenVersions};
use firn_store::pool::WorkKind;
use firn_store::store::write::Versions;

use crate::request::batch::validate::Namespaces;
use crate::request::batch::written::BatchWritten;
use crate::service::Service;

/// Room for the row of a short request's result.
const TYPICAL_RESULT_BYTES: usize = 192;
/// More conditions are too much work for an event loop.
const MAX_INLINE_CONDITIONS: usize = 128;

/// Where and for how long a batch stores its result.
pub(super) struct NewResult {
    pub(super) slot: Arc<ResultSlot>,
    pub(super) rows: ScopedNamespace,
    pub(super) expiry: Expiry,
}

impl NewResult {
    fn add_to(&self, batch: &mut Batch, write_indexes: &[Option<usize>]) -> Result<()> {
        let result = StoredResult {
            request: self.slot.request,
            versions: WrittenVersions::before(batch.len(), write_indexes),
            reply: Vec::new(),
        };
        let row_key = &self.slot.row_key;
        batch.require(&self.rows, row_key, Condition::Absent.to_engine())?;
        batch.put(&self.rows, row_key, &result.encode(), Some(self.expiry))
    }
}

fn add_op(batch: &mut Batch, op: &Op, scoped: &ScopedNamespace) -> Result<()> {
    if let Some(condition) = op.condition {
        batch.require(scoped, &op.key, condition.to_engine())?;
    }
    match &op.action {
        Action::Put { value, expiry } => batch.put(scoped, &op.key, value, *expiry),
        Action::Delete => batch.delete(scoped, &op.key),
        Action::DeleteRange { range } => {
            batch.delete_range(scoped, op.first_key(), range.end.as_deref())
        }
        Action::Check => Ok(()),
        _ => Err(Error::new(Code::Internal, "the batch is not plain")),
    }
}

/// A plain batch that has been validated.
pub(super) struct PlainWrite {
    pub(super) batch: Arc<KvBatch>,
    pub(super) namespaces: Namespaces,
    /// If it exists already, that is a failed condition.
    pub(super) result: Option<NewResult>,
    pub(super) durability: Durability,
}

impl PlainWrite {
    /// Returns the engine's batch, and the index of each operation's first write in it.
    fn encode(self) -> Result<(Batch, Vec<Option<usize>>)> {
        let ops = &self.batch.ops;
        let result_bytes = if self.result.is_some() {
            TYPICAL_RESULT_BYTES
        } else {
            0
        };
        let mut batch =
            Batch::with_capacity(self.batch.bytes() + ops.len() * OPERATION_BYTES + result_bytes);
        let mut write_indexes = Vec::with_capacity(ops.len());
        for (index, (op, scoped)) in ops.iter().zip(self.namespaces.of_each_op()).enumerate() {
            write_indexes.push(op.action.writes().then_some(batch.len()));
            add_op(&mut batch, op, scoped).map_err(|e| e.at(index))?;
        }
        if let Some(result) = &self.result {
            result.add_to(&mut batch, &write_indexes)?;
        }
        Ok((batch, write_indexes))
    }
}

impl Service {
    /// Publishes the events once, after the write is acknowledged and before the reply, even if the client leaves. If
    /// this node dies in between, or does not learn the outcome, they are lost.
    pub(super) fn write_plain_and_publish(
        &self,
        plain: PlainWrite,
        events: Vec<Event>,
    ) -> BoxFuture<'_, Result<BatchWritten>> {
        let service = self.clone();
        let write = Box::pin(async move {
            let written = service.write_plain(plain).await?;
            service.inner.publisher.publish_events(&events).await;
            Ok(written)
        });
        Box::pin(async move {
            run_detached(write)
                .await
                .ok_or_else(|| unacknowledged(None))?
        })
    }

    pub(super) async fn write_plain(&self, plain: PlainWrite) -> Result<BatchWritten> {
        let durability = plain.durability;
        let ops = &plain.batch.ops;
        let has_condition = |&index: &usize| ops[index].condition.is_some();
        let conditional: Vec<usize> = (0..ops.len()).filter(has_condition).collect();
        let (batch, write_indexes) = if plain.batch.bytes() <= INLINE_WRITE_BYTES {
            plain.encode()?
        } else {
            Box::pin(self.store().queue(WorkKind::Write, || plain.encode())).await?
        };
        match self
            .commit(batch, !conditional.is_empty(), durability)
            .await
        {
            Ok(versions) => {
                let version_at = |index: Option<usize>| versions.of(index? as u64);
                let versions = write_indexes.into_iter().map(version_at).collect();
                Ok(BatchWritten::plain(versions, durability))
            }
            Err(error) if error.code == Code::ConditionFailed => {
                let index = error.index.and_then(|nth| conditional.get(nth as usize));
                Err(Condition::failure(error.version).at(index.copied().unwrap_or_default()))
            }
            Err(error) => Err(error),
        }
    }

    /// Submits a batch with retries under backpressure, and waits for the acknowledgement. `has_conditions` says
    /// whether it has conditions on the keys of users. The write may still be applied if this future is dropped.
    ///
    /// # Errors
    /// A failed condition; a write failure.
    async fn commit(
        &self,
        mut batch: Batch,
        has_conditions: bool,
        durability: Durability,
    ) -> Result<Versions> {
        if has_conditions {
            self.store().expire_keys_of_conditions(&batch).await?;
        }
        if !self.store().is_sharded() || self.shards().committer.passes_fence(&mut batch) {
            let may_block = batch.encoded_len() > INLINE_WRITE_BYTES
                || batch.conditions().len() > MAX_INLINE_CONDITIONS;
            let mode = WriteMode::plain(durability, may_block);
            let mut lent = Some(batch);
            match self.store().write_here(&mut lent, mode).await {
                // The store has become sharded, or a key was moved or locked, since the test above.
                Err(error) if error.is_fenced() => {}
                written => return written.map(Versions::Consecutive),
            }
            batch = lent.ok_or_else(|| self.store().pool().lost_job())?;
        }
        self.shards().committer.write_to_shards(batch).await
    }
}
