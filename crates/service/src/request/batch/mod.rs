//! Atomic batches. Every write of HTTP, gRPC and the dialects enters through [`Service::apply`]. Only the
//! blind writes of a [group](super::group) share one plain batch.
//!
//! It checks sizes, permissions and the form of conditions (`validate`), and then takes one of two routes. Both give
//! the same contents, versions and events.
//!
//! | A batch that | Is |
//! |---|---|
//! | needs no read, except for conditions on keys | written as it is (`plain`) |
//! | reads, has documents, or causes the notifications `new` or `del` | a `job` of the executor |
//!
//! A plain batch with an idempotency key is written with its result. If any condition fails, a job decides again. So
//! only a job ever reads a stored result, or stores a failure.
//!
//! A put that is `waiting` for its key to be free is a job too. So is a delete of such a key, which then hands it over
//! in the same commit.

mod group_result;
mod job;
mod plain;
mod validate;
mod waiting;
mod written;

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::{Durability, formats};
pub use firn_kv::batch::append::{Append, Encoding};
pub use firn_kv::batch::{Action, Found, KvBatch, Op};
use firn_replica::shard::results;
use firn_store::backend::ScopedNamespace;
use firn_store::error::{Error, Result};
use firn_store::idempotency::{
    FirstAttempt, IdempotencyKey, ResultSlot, StoredResult, explain_full_disk,
};
use firn_store::range::Range;
pub(crate) use plain::Submitted;
use smallvec::SmallVec;
pub use waiting::Wait;
pub use written::BatchWritten;

use crate::request::batch::plain::{NewResult, PlainWrite, Reported};
use crate::request::batch::validate::Namespaces;
use crate::service::Service;

/// The error of a write whose group could not be closed.
pub(crate) fn explain_closing(op: &Op, error: Error) -> Error {
    if op.action.adds_data() {
        error
    } else {
        explain_full_disk(error)
    }
}

impl Service {
    /// Like [`Service::apply`], without an idempotency key.
    ///
    /// # Errors
    /// As [`Service::apply`].
    pub fn batch(
        &self,
        namespace: &str,
        ops: Vec<Op>,
        durability: Durability,
    ) -> BoxFuture<'_, Result<BatchWritten>> {
        Box::pin(self.apply(KvBatch::new(namespace, ops), durability, None))
    }

    /// Applies a batch atomically. With an idempotency key, a repeat has no effect and gets the first result.
    ///
    /// # Errors
    /// Permission denied, limit exceeded, condition failed, namespace not found, or a write failure such as overload, a
    /// full disk or a poisoned log. [`Error::index`] is the operation that failed.
    pub async fn apply(
        &self,
        batch: Arc<KvBatch>,
        durability: Durability,
        key: Option<IdempotencyKey>,
    ) -> Result<BatchWritten> {
        let durability = self.store().effective_durability(durability);
        let namespaces = self.validate(&batch).await?;
        if self.precedence().is_any_reserved() {
            self.precedence().admit_batch(&batch).await;
        }
        if let Some(attempt) = key.and_then(|key| key.first_attempt)
            && batch.first_write().is_some()
            && let Some(done) = Box::pin(self.result_of(&batch, attempt, durability)).await?
        {
            return Ok(done);
        }
        let notify_flags = self.redis().notify_flags();
        let mut is_plain = batch.is_plain(notify_flags) && !self.frees_awaited_key(&batch);
        let room = batch.require_room(self.kv());
        let mut result = None;
        if let Some(key) = key
            && let Some((namespace, first_key)) = batch.result_anchor()
        {
            let row_key = key.row_key(self.caller(), namespace, first_key);
            result = Some(self.new_result(&batch, row_key).await?);
            // If the store is full, run the batch as a job. A retry then still gets its stored result, and only a new
            // write is refused.
            is_plain &= room.is_ok();
        } else {
            room?;
        }
        let is_keyed_delete = result.is_some() && !batch.ops.iter().any(|op| op.action.adds_data());
        let conditional = batch.has_conditions().then(|| Arc::clone(&batch));
        let done = if is_plain {
            // With an idempotency key, the batch may have to run again as a job. Without that and without conditions,
            // its values are freed as soon as the engine's batch has a copy.
            let for_job = result
                .as_ref()
                .map(|result| (Arc::clone(&batch), Arc::clone(&result.slot)));
            let plain = PlainWrite {
                batch,
                namespaces,
                results: result.into_iter().collect(),
                durability,
                may_span_shards: true,
            };
            let written = self.write_plain_with_events(plain, notify_flags).await;
            match (written, for_job) {
                (Err(error), Some((batch, slot))) if error.code == Code::ConditionFailed => {
                    self.run_job(batch, Some(slot), durability).await
                }
                (written, _) => written,
            }
        } else {
            self.run_job(batch, result.map(|result| result.slot), durability)
                .await
        };
        if let (Some(batch), Err(error)) = (&conditional, &done)
            && error.code == Code::ConditionFailed
            && let Some(op) = error.index.and_then(|index| batch.ops.get(index as usize))
        {
            self.store()
                .record_conflict(batch.namespace_of(op), op.first_key());
        }
        if is_keyed_delete {
            return done.map_err(explain_full_disk);
        }
        done
    }

    /// The result that the first attempt of a write has in its group's row, if any.
    async fn result_of(
        &self,
        batch: &KvBatch,
        attempt: FirstAttempt,
        durability: Durability,
    ) -> Result<Option<BatchWritten>> {
        let [op] = &batch.ops[..] else {
            let detail = "first_attempt names one operation of a group, but this batch has several";
            return Err(Error::invalid(detail));
        };
        let closed = self.close_group(batch.namespace_of(op), attempt.group, durability);
        let closed = closed.await.map_err(|error| explain_closing(op, error))?;
        let version = closed.version_of(attempt);
        Ok(version.map(|version| BatchWritten::plain(vec![Some(version)], durability)))
    }

    async fn new_result(&self, batch: &Arc<KvBatch>, row_key: Vec<u8>) -> Result<NewResult> {
        let rows = self.result_rows().await?;
        let hashed = Arc::clone(batch);
        let hash = move || Ok(hashed.hash());
        let request = self.store().inline_or_blocking(batch.bytes(), hash).await?;
        Ok(NewResult {
            slot: Arc::new(ResultSlot { row_key, request }),
            rows,
            expiry: StoredResult::expiry(self.store().time_ms()),
            reported: Reported::Ops(0..batch.ops.len()),
        })
    }

    /// Writes the blind puts and deletes of several requests as one batch. `keys` has each operation's idempotency key,
    /// if any, under which its result is stored. All operations must be in the batch's namespace, and have passed
    /// [`Service::check_op`].
    ///
    /// # Errors
    /// A failed condition if any idempotency key already has a result; a write failure.
    pub(super) async fn apply_each(
        &self,
        batch: Arc<KvBatch>,
        durability: Durability,
        keys: &[Option<IdempotencyKey>],
    ) -> Result<BatchWritten> {
        let mut plain = self.blind_write(batch, durability).await?;
        if keys.iter().any(Option::is_some) {
            let rows = self.result_rows().await?;
            let expiry = StoredResult::expiry(self.store().time_ms());
            let batch = &plain.batch;
            plain.results.reserve(keys.len());
            for (index, (op, key)) in batch.ops.iter().zip(keys).enumerate() {
                let Some(key) = key else { continue };
                let ops = index..index + 1;
                let slot = ResultSlot {
                    row_key: key.row_key(self.caller(), &batch.namespace, &op.key),
                    request: batch.hash_of(ops.clone()),
                };
                plain.results.push(NewResult {
                    slot: Arc::new(slot),
                    rows: rows.clone(),
                    expiry,
                    reported: Reported::Ops(ops),
                });
            }
        }
        self.write_plain_with_events(plain, self.redis().notify_flags())
            .await
    }

    /// Prepares a batch for [`Service::apply_each`]. It has no results yet.
    async fn blind_write(&self, batch: Arc<KvBatch>, durability: Durability) -> Result<PlainWrite> {
        let store = self.store();
        store.confirm_login(self.caller()).await?;
        batch.require_room(self.kv())?;
        let scoped = store
            .namespace_to_write(self.caller(), &batch.namespace)
            .await?;
        Ok(PlainWrite {
            namespaces: Namespaces::only(scoped, batch.ops.len()),
            batch,
            results: SmallVec::new(),
            durability: store.effective_durability(durability),
            may_span_shards: true,
        })
    }

    /// The namespace in which requests with an idempotency key store their results.
    ///
    /// # Errors
    /// The cluster may have nodes that would ignore the key.
    pub(crate) async fn result_rows(&self) -> Result<ScopedNamespace> {
        let store = self.store();
        let is_too_old = || store.is_node() && store.engine().format_level() < formats::RECEIPTS;
        if is_too_old() {
            // This node may not have applied the upgrade yet.
            Box::pin(store.read_barrier(false, None)).await?;
        }
        if is_too_old() {
            let detail = format!(
                "an idempotency key needs format version {}; nothing was written. Once all nodes run this release, \
                 run `firn cluster upgrade`",
                formats::RECEIPTS
            );
            return Err(Error::new(Code::Unsupported, detail));
        }
        match store.system_namespace(results::NAMESPACE)? {
            Some(rows) => Ok(rows),
            None => store.ensure_system_namespace(results::NAMESPACE).await,
        }
    }

    /// Atomically deletes every key in a range.
    ///
    /// # Errors
    /// As [`Service::apply`].
    pub fn delete_range<'a>(
        &'a self,
        namespace: &'a str,
        range: Range,
        durability: Durability,
        key: Option<IdempotencyKey>,
    ) -> BoxFuture<'a, Result<BatchWritten>> {
        let op = Op {
            namespace: None,
            key: Bytes::new(),
            action: Action::DeleteRange { range },
            condition: None,
        };
        let batch = KvBatch::new(namespace, [op]);
        Box::pin(async move {
            self.apply(batch, durability, key)
                .await
                .map_err(Error::without_index)
        })
    }
}
