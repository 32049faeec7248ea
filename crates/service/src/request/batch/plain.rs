//! Writes a [plain](KvBatch::is_plain) batch as it is, without the executor.

use std::ops::Range;
use std::sync::Arc;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::run_detached;
use firn_engine::Durability;
use firn_kv::batch::{Action, Condition, KvBatch, Op};
use firn_kv::event::Event;
use firn_store::Store;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::{Batch, OPERATION_BYTES};
use firn_store::backend::write::{INLINE_WRITE_BYTES, Receipt, WriteMode};
use firn_store::error::{Error, Result, unacknowledged};
use firn_store::expiry::Expiry;
use firn_store::idempotency::{ResultSlot, StoredResult, WrittenVersions};
use firn_store::pool::WorkKind;
use firn_store::store::write::Versions;
use smallvec::SmallVec;

use crate::request::batch::validate::Namespaces;
use crate::request::batch::written::BatchWritten;
use crate::service::Service;

/// The bytes to preallocate in a batch for the stored result of one idempotent request.
const TYPICAL_RESULT_BYTES: usize = 192;
/// A batch with more conditions than this is written on the blocking pool, not on the event loop.
const MAX_INLINE_CONDITIONS: usize = 128;

/// Where and for how long a batch stores its result.
pub(super) struct NewResult {
    pub(super) slot: Arc<ResultSlot>,
    pub(super) rows: ScopedNamespace,
    pub(super) expiry: Expiry,
    pub(super) reported: Reported,
}

/// The operations of a batch whose versions a result lists.
pub(super) enum Reported {
    /// Those of one request.
    Ops(Range<usize>),
    /// For each call of a group, its operation if the batch has it.
    Calls(Vec<Option<usize>>),
    /// None, because the result closes a group that has not written.
    Nothing,
}

impl NewResult {
    fn add_to(&self, batch: &mut Batch, write_indexes: &[Option<usize>]) -> Result<()> {
        let row_key = &self.slot.row_key;
        let versions = match &self.reported {
            Reported::Ops(ops) => WrittenVersions::before(batch.len(), &write_indexes[ops.clone()]),
            Reported::Calls(ops) => {
                let writes: Vec<_> = ops.iter().map(|op| write_indexes[(*op)?]).collect();
                WrittenVersions::before(batch.len(), &writes)
            }
            Reported::Nothing => {
                // The retry of a delete needs this row, and a full disk takes a result only together with a delete.
                batch.delete(&self.rows, row_key)?;
                WrittenVersions::before(batch.len(), &[])
            }
        };
        let result = StoredResult {
            request: self.slot.request,
            versions,
            reply: Vec::new(),
        };
        batch.require(&self.rows, row_key, Condition::Absent.to_engine())?;
        batch.put(&self.rows, row_key, &result.encode(), Some(self.expiry))
    }
}

fn add_op(store: &Store, batch: &mut Batch, op: &Op, scoped: &ScopedNamespace) -> Result<()> {
    if let Some(condition) = op.condition {
        batch.require(scoped, &op.key, condition.to_engine())?;
    }
    match &op.action {
        Action::Put { value, expiry } => {
            let expiry = expiry.map(|expiry| store.accept_expiry(expiry));
            batch.put(scoped, &op.key, value, expiry)
        }
        Action::Delete => batch.delete(scoped, &op.key),
        Action::DeleteRange { range } => {
            batch.delete_range(scoped, op.first_key(), range.end.as_deref())
        }
        Action::Check => Ok(()),
        _ => Err(Error::new(Code::Internal, "the batch is not plain")),
    }
}

fn mode_of(batch: &Batch, durability: Durability) -> WriteMode {
    let may_block = batch.encoded_len() > INLINE_WRITE_BYTES
        || batch.conditions().len() > MAX_INLINE_CONDITIONS;
    WriteMode::plain(durability, may_block)
}

/// Where a plain batch was written.
pub(crate) enum Submitted {
    /// In this store. On a standalone server, its sync may still be running.
    Here(Receipt),
    /// By the shards that own its keys. It is durable.
    OverShards(Versions),
}

/// A plain batch that has been validated.
pub(super) struct PlainWrite {
    pub(super) batch: Arc<KvBatch>,
    pub(super) namespaces: Namespaces,
    /// The idempotency results to store. If one of them already exists, the batch fails with a failed condition.
    pub(super) results: SmallVec<NewResult, 1>,
    pub(super) durability: Durability,
    /// If not set, the batch is one entry in this store's log, or fails.
    pub(super) may_span_shards: bool,
}

impl PlainWrite {
    /// Returns the engine's batch, and the index of each operation's first write in it.
    fn encode(self, store: &Store) -> Result<(Batch, Vec<Option<usize>>)> {
        let ops = &self.batch.ops;
        let result_bytes = self.results.len() * TYPICAL_RESULT_BYTES;
        let mut batch =
            Batch::with_capacity(self.batch.bytes() + ops.len() * OPERATION_BYTES + result_bytes);
        let mut write_indexes = Vec::with_capacity(ops.len());
        for (index, (op, scoped)) in ops.iter().zip(self.namespaces.of_each_op()).enumerate() {
            write_indexes.push(op.action.writes().then_some(batch.len()));
            add_op(store, &mut batch, op, scoped).map_err(|e| e.at(index))?;
        }
        for result in &self.results {
            result.add_to(&mut batch, &write_indexes)?;
        }
        Ok((batch, write_indexes))
    }
}

impl Service {
    /// Writes a batch, and publishes its keyspace notifications if there are any.
    pub(super) async fn write_plain_with_events(
        &self,
        plain: PlainWrite,
        notify_flags: u32,
    ) -> Result<BatchWritten> {
        let events = plain.batch.plain_events(self.kv(), notify_flags);
        if events.is_empty() {
            return self.write_plain(plain).await;
        }
        self.write_plain_and_publish(plain, events).await
    }

    /// Publishes the events once, after the write is acknowledged and before the reply, even if the client leaves. If
    /// this node dies in between, or does not learn the outcome, they are lost.
    fn write_plain_and_publish(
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
        let may_span_shards = plain.may_span_shards;
        let ops = &plain.batch.ops;
        let has_condition = |&index: &usize| ops[index].condition.is_some();
        let conditional: Vec<usize> = (0..ops.len()).filter(has_condition).collect();
        let (batch, write_indexes) = if plain.batch.bytes() <= INLINE_WRITE_BYTES {
            plain.encode(self.store())?
        } else {
            let store = Arc::clone(self.store());
            let encode = move || plain.encode(&store);
            Box::pin(self.store().queue(WorkKind::Write, encode)).await?
        };
        match self
            .commit(batch, !conditional.is_empty(), durability, may_span_shards)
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
        batch: Batch,
        has_conditions: bool,
        durability: Durability,
        may_span_shards: bool,
    ) -> Result<Versions> {
        if has_conditions {
            self.store().expire_keys_of_conditions(&batch).await?;
        }
        let mode = mode_of(&batch, durability);
        let mut batch = Some(batch);
        let submitted = if may_span_shards {
            self.submit_plain(&mut batch, durability).await?
        } else {
            Submitted::Here(self.store().apply_here(&mut batch, mode).await?)
        };
        match submitted {
            Submitted::Here(receipt) => receipt.acknowledged().await.map(Versions::Consecutive),
            Submitted::OverShards(versions) => Ok(versions),
        }
    }

    /// Takes an encoded batch to the owners of its keys. This is the path of puts, deletes and Redis's `SET`s alike.
    ///
    /// The batch stays in `slot` if this store has written it, so that the caller can reuse its buffer.
    ///
    /// # Errors
    /// A failed condition; a write failure, whose code says whether the batch may have been applied.
    pub(crate) async fn submit_plain(
        &self,
        slot: &mut Option<Batch>,
        durability: Durability,
    ) -> Result<Submitted> {
        let store = self.store();
        if let Some(batch) = slot
            && (!store.is_sharded() || self.shards().committer.passes_fence(batch))
        {
            let mode = mode_of(batch, durability);
            match store.apply_here(slot, mode).await {
                // The store has become sharded, or a key was moved or locked, since the test above.
                Err(error) if error.is_fenced() => {}
                applied => return applied.map(Submitted::Here),
            }
        }
        let batch = slot.take().ok_or_else(|| store.pool().lost_job())?;
        let versions = self.shards().committer.write_to_shards(batch).await?;
        Ok(Submitted::OverShards(versions))
    }
}
