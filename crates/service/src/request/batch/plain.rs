//! Writes a [plain](KvBatch::is_plain) batch as it is, without the executor.

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::Durability;
use firn_kv::batch::{Action, Condition, KvBatch, Op};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::{Batch, OPERATION_BYTES};
use firn_store::backend::write::{INLINE_WRITE_BYTES, WriteMode};
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::idempotency::{IdempotencyKey, ResultSlot, StoredResult, WrittenVersions};
use firn_store::store::write::Versions;

use crate::service::Service;

/// Room for the row of a short request's result.
const TYPICAL_RESULT_BYTES: usize = 192;

/// Where and for how long a batch stores its result.
#[derive(Clone)]
pub(super) struct NewResult {
    pub(super) slot: ResultSlot,
    pub(super) rows: ScopedNamespace,
    pub(super) expiry: Expiry,
    /// The number of the client's operations. The server may add checks behind them.
    pub(super) op_count: usize,
}

impl NewResult {
    fn add_to(&self, batch: &mut Batch, write_indexes: &[Option<usize>]) -> Result<()> {
        let result = StoredResult {
            request: self.slot.request,
            versions: WrittenVersions::before(batch.len(), &write_indexes[..self.op_count]),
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

/// Returns the engine's batch, and the index of each operation's first write in it.
fn encode(
    request: &KvBatch,
    namespaces: &[ScopedNamespace],
    result: Option<&NewResult>,
) -> Result<(Batch, Vec<Option<usize>>)> {
    let ops = &request.ops;
    let mut batch =
        Batch::with_capacity(request.bytes() + ops.len() * OPERATION_BYTES + TYPICAL_RESULT_BYTES);
    let mut write_indexes = Vec::with_capacity(ops.len());
    for (index, (op, scoped)) in ops.iter().zip(namespaces).enumerate() {
        write_indexes.push(op.action.writes().then_some(batch.len()));
        add_op(&mut batch, op, scoped).map_err(|e| e.at(index))?;
    }
    if let Some(result) = result {
        result.add_to(&mut batch, &write_indexes)?;
    }
    Ok((batch, write_indexes))
}

impl Service {
    /// The first attempt of a small put with an idempotency key, without the lists that a batch allocates. Returns its
    /// version, or `None` if nothing was written and [`Service::apply`] must decide.
    pub(crate) async fn try_put_once(
        &self,
        namespace: &str,
        op: &Op,
        durability: Durability,
        key: IdempotencyKey,
    ) -> Result<Option<u64>> {
        let (Action::Put { value, .. }, None) = (&op.action, op.condition) else {
            return Ok(None);
        };
        let bytes = op.key.len() + value.len();
        if bytes > INLINE_WRITE_BYTES || self.redis().notify_flags() != 0 || self.kv().is_full() {
            return Ok(None);
        }
        self.store().check_size(&op.key, value.len())?;
        let scoped = self
            .store()
            .namespace_to_write(self.caller(), namespace)
            .await?;
        scoped.need(Right::Write, &op.key)?;
        let result = NewResult {
            rows: self.result_rows().await?,
            slot: ResultSlot {
                row_key: key.row_key(self.caller(), namespace, &op.key),
                request: KvBatch::hash_of(namespace, std::slice::from_ref(op)),
            },
            expiry: StoredResult::expiry(self.store().time_ms()),
            op_count: 1,
        };
        let mut batch = Batch::with_capacity(bytes + OPERATION_BYTES + TYPICAL_RESULT_BYTES);
        add_op(&mut batch, op, &scoped)?;
        result.add_to(&mut batch, &[Some(0)])?;
        match self.commit(batch, false, durability).await {
            Err(error) if error.code == Code::ConditionFailed => Ok(None),
            versions => Ok(Some(versions?.of(0).unwrap_or_default())),
        }
    }

    /// Returns the version that each operation has written. A `result` that exists already is a failed condition.
    /// The reference to the request is dropped once the engine's batch has a copy of its values.
    pub(super) async fn write_plain(
        &self,
        request: Arc<KvBatch>,
        namespaces: Vec<ScopedNamespace>,
        result: Option<NewResult>,
        durability: Durability,
    ) -> Result<Vec<Option<u64>>> {
        let has_condition = |&index: &usize| request.ops[index].condition.is_some();
        let conditional: Vec<usize> = (0..request.ops.len()).filter(has_condition).collect();
        let bytes = request.bytes();
        let build = move || encode(&request, &namespaces, result.as_ref());
        let (batch, write_indexes) = self.store().inline_or_blocking(bytes, build).await?;
        match self
            .commit(batch, !conditional.is_empty(), durability)
            .await
        {
            Ok(versions) => {
                let version_at = |index: Option<usize>| versions.of(index? as u64);
                Ok(write_indexes.into_iter().map(version_at).collect())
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
    pub(crate) async fn commit(
        &self,
        mut batch: Batch,
        has_conditions: bool,
        durability: Durability,
    ) -> Result<Versions> {
        if has_conditions {
            self.store().expire_keys_of_conditions(&batch).await?;
        }
        if !self.store().is_sharded() || self.shards().committer.passes_fence(&mut batch) {
            let may_block = batch.encoded_len() > INLINE_WRITE_BYTES || has_conditions;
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
