//! Atomic batches: the writes of HTTP, gRPC and the dialects.
//!
//! | A batch that | Is |
//! |---|---|
//! | has only blind writes and conditions on keys | written as it is (`plain`, `notify`) |
//! | reads or has documents | a [job](firn_kv::batch) of the executor |
//! | is plain, and has an idempotency key | written with its result; if any condition fails, a job decides again |
//!
//! So only a job ever reads a stored result, or stores a failure.

mod notify;
mod plain;
mod validate;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::{Durability, formats};
use firn_kv::batch::Condition;
pub use firn_kv::batch::{Action, Found, KvBatch, Op};
use firn_redis::request::{CommandRequest, CommandResponse};
use firn_replica::shard::results;
use firn_replica::transport::BoxFuture;
use firn_replica::wire::{Reader, Wire};
use firn_store::backend::{Consistency, ScopedNamespace};
use firn_store::error::{Error, Result};
use firn_store::idempotency::{IdempotencyKey, ResultSlot, StoredResult, explain_full_disk};
use firn_store::range::Range;

use crate::request::batch::plain::NewResult;
use crate::service::Service;

/// How often and after which pause a repeat asks again for versions that the first request is still collecting from
/// its shards.
const MAX_VERSION_LOOKUPS: usize = 8;
const VERSION_LOOKUP_PAUSE: Duration = Duration::from_millis(50);

/// From this size, a put that keeps its key's type first reads that type. A job holds several copies of its value.
const LARGE_PUT_BYTES: usize = 256 << 10;

/// An acknowledged batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchWritten {
    /// The version that each operation wrote.
    pub versions: Vec<Option<u64>>,
    /// For each operation, the key and the entry that it returns. Empty without gets and increments.
    pub results: Vec<Option<(Bytes, Found)>>,
    /// The durability that the write received.
    pub durability: Durability,
}

impl BatchWritten {
    fn plain(versions: Vec<Option<u64>>, durability: Durability) -> Self {
        Self {
            versions,
            results: Vec::new(),
            durability,
        }
    }

    fn decode(batch: &KvBatch, response: CommandResponse, durability: Durability) -> Option<Self> {
        let ops = &batch.ops;
        let mut done = Self::plain(response.versions, durability);
        if done.versions.len() != ops.len() {
            return None;
        }
        if ops.iter().any(|op| op.action.returns_value()) {
            done.results.resize(ops.len(), None);
        }
        let mut reader = Reader::new(&response.reply);
        while !reader.is_empty() {
            let mut found = Found::get(&mut reader)?;
            let index = found.index as usize;
            let result = done.results.get_mut(index)?;
            if found.version == 0 {
                found.version = done.versions[index].unwrap_or(0);
            }
            *result = Some((ops[index].key.clone(), found));
        }
        for (version, op) in done.versions.iter_mut().zip(ops) {
            if !op.action.writes() {
                *version = None;
            }
        }
        Some(done)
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
        let namespace = namespace.to_owned();
        self.apply(KvBatch { namespace, ops }, durability, None)
    }

    /// Applies a batch atomically. With an idempotency key, a repeat has no effect and gets the first result.
    ///
    /// # Errors
    /// As [`Service::write`]; [`Error::index`] is the operation that failed.
    pub fn apply(
        &self,
        batch: KvBatch,
        durability: Durability,
        key: Option<IdempotencyKey>,
    ) -> BoxFuture<'_, Result<BatchWritten>> {
        Box::pin(async move {
            let durability = self.store().effective_durability(durability);
            let namespaces = self.validate(&batch).await?;
            let batch = Arc::new(batch);
            if let (Some(key), Some((namespace, first_key))) = (key, batch.result_anchor()) {
                let row_key = key.row_key(self.caller(), namespace, first_key);
                let done = self
                    .apply_once(&batch, namespaces, row_key, durability)
                    .await;
                if batch.ops.iter().any(|op| op.action.adds_data()) {
                    return done;
                }
                return done.map_err(explain_full_disk);
            }
            batch.require_room(self.kv())?;
            if batch.is_plain() {
                return self.apply_plain(batch, namespaces, None, durability).await;
            }
            if let Some(done) = self.try_plain(&batch, namespaces, None, durability).await? {
                return Ok(done);
            }
            self.run_job(batch, None, durability).await
        })
    }

    async fn apply_plain(
        &self,
        batch: Arc<KvBatch>,
        namespaces: Vec<ScopedNamespace>,
        result: Option<NewResult>,
        durability: Durability,
    ) -> Result<BatchWritten> {
        let versions = if self.redis().notify_flags() == 0 {
            self.write_plain(batch, namespaces, result, durability)
                .await?
        } else {
            self.write_and_notify(batch, namespaces, result, durability)
                .await?
        };
        Ok(BatchWritten::plain(versions, durability))
    }

    /// Writes the batch in a plain form. Returns `None` if it has none, or if a condition fails.
    async fn try_plain(
        &self,
        batch: &Arc<KvBatch>,
        namespaces: Vec<ScopedNamespace>,
        result: Option<NewResult>,
        durability: Durability,
    ) -> Result<Option<BatchWritten>> {
        let plain = if batch.is_plain() {
            Some(Arc::clone(batch))
        } else {
            self.large_put_over_string(batch).await.map(Arc::new)
        };
        let Some(plain) = plain else {
            return Ok(None);
        };
        match self
            .apply_plain(plain, namespaces, result, durability)
            .await
        {
            Err(error) if error.code == Code::ConditionFailed => Ok(None),
            done => done.map(Some),
        }
    }

    /// The plain form of a large put that keeps its key's type, while the key holds a string.
    async fn large_put_over_string(&self, batch: &KvBatch) -> Option<KvBatch> {
        let [op] = &batch.ops[..] else { return None };
        let Action::PutDocument {
            value,
            expiry,
            only_over_document: true,
        } = &op.action
        else {
            return None;
        };
        if value.len() < LARGE_PUT_BYTES {
            return None;
        }
        let read = self.get_content(
            batch.namespace_of(op),
            op.key.clone(),
            Consistency::Linearizable,
        );
        let found = Box::pin(read).await.ok()??;
        let version = found.entry.version;
        if found.is_document || !op.condition?.to_engine().holds(Some(version)) {
            return None;
        }
        let mut plain = batch.clone();
        plain.ops[0].action = Action::Put {
            value: value.clone(),
            expiry: *expiry,
        };
        plain.ops[0].condition = Some(Condition::Version(version.0));
        Some(plain)
    }

    async fn apply_once(
        &self,
        batch: &Arc<KvBatch>,
        namespaces: Vec<ScopedNamespace>,
        row_key: Vec<u8>,
        durability: Durability,
    ) -> Result<BatchWritten> {
        let rows = self.result_rows().await?;
        let hashed = Arc::clone(batch);
        let hash = move || Ok(hashed.hash());
        let request = self.store().inline_or_blocking(batch.bytes(), hash).await?;
        let slot = Arc::new(ResultSlot { row_key, request });
        // In a full store, the job answers a repeat and refuses a new write.
        if batch.require_room(self.kv()).is_ok() {
            let result = NewResult {
                slot: ResultSlot::clone(&slot),
                rows,
                expiry: StoredResult::expiry(self.store().time_ms()),
                op_count: batch.ops.len(),
            };
            if let Some(done) = self
                .try_plain(batch, namespaces, Some(result), durability)
                .await?
            {
                return Ok(done);
            }
        }
        let run = || self.run_job(Arc::clone(batch), Some(Arc::clone(&slot)), durability);
        let mut done = run().await?;
        for _ in 0..MAX_VERSION_LOOKUPS {
            let mut ops = batch.ops.iter().zip(&done.versions);
            if ops.all(|(op, version)| version.is_some() || !op.action.writes()) {
                break;
            }
            tokio::time::sleep(VERSION_LOOKUP_PAUSE).await;
            // The batch is applied, so an error must not reach the client.
            let Ok(repeated) = run().await else { break };
            for (version, known) in done.versions.iter_mut().zip(repeated.versions) {
                *version = version.or(known);
            }
            done.results = repeated.results;
        }
        Ok(done)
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

    fn run_job(
        &self,
        batch: Arc<KvBatch>,
        result_slot: Option<Arc<ResultSlot>>,
        durability: Durability,
    ) -> BoxFuture<'_, Result<BatchWritten>> {
        Box::pin(async move {
            let request = CommandRequest {
                durability: Some(durability),
                notify_flags: self.redis().notify_flags(),
                result_slot,
                ..CommandRequest::of_batch(Arc::clone(&batch))
            };
            let response = self.call_and_publish(request).await?;
            let unreadable = || {
                Error::new(
                    Code::OutcomeUnknown,
                    "cannot decode the result of the batch",
                )
            };
            BatchWritten::decode(&batch, response, durability).ok_or_else(unreadable)
        })
    }

    /// Applies a batch of one operation, whose errors need no index.
    pub(super) async fn apply_one(
        &self,
        namespace: &str,
        op: Op,
        durability: Durability,
        key: Option<IdempotencyKey>,
    ) -> Result<BatchWritten> {
        let batch = KvBatch {
            namespace: namespace.to_owned(),
            ops: vec![op],
        };
        self.apply(batch, durability, key)
            .await
            .map_err(Error::without_index)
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
        Box::pin(self.apply_one(namespace, op, durability, key))
    }
}
