//! Atomic batches of conditional writes.

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Durability;
use firn_engine::key::prefix_end;
use firn_redis::table::COMMANDS;
use firn_replica::transport::BoxFuture;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::{Batch, OPERATION_BYTES};
use firn_store::backend::write::{INLINE_WRITE_BYTES, WriteMode};
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::limits;
use firn_store::range::Range;
use firn_store::store::write::Versions;

use crate::request::kv::Condition;
use crate::service::Service;

/// What an operation does.
#[derive(Clone, Debug)]
pub enum Action {
    /// Writes a key.
    Put {
        /// The value.
        value: Bytes,
        /// The expiry, if any.
        expiry: Option<Expiry>,
    },
    /// Deletes a key.
    Delete,
    /// Deletes every key of a range; `key` and `condition` are unused.
    DeleteRange(Range),
    /// Only checks the operation's condition.
    Check,
}

/// An operation of a batch.
#[derive(Clone, Debug)]
pub struct Op {
    /// The namespace, or `None` for that of the batch.
    pub namespace: Option<String>,
    /// The key.
    pub key: Bytes,
    /// The action to perform.
    pub action: Action,
    /// A condition on the key's state before the batch.
    pub condition: Option<Condition>,
}

/// An acknowledged batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchWritten {
    /// The version that each operation wrote.
    pub versions: Vec<Option<u64>>,
    /// The durability that the write received.
    pub durability: Durability,
}

impl Service {
    /// Applies `ops` atomically.
    ///
    /// # Errors
    /// As [`Service::write`]; [`Error::index`] is the operation that failed.
    pub async fn batch(
        &self,
        namespace: &str,
        ops: Vec<Op>,
        durability: Durability,
    ) -> Result<BatchWritten> {
        let max = self.store().limits().batch_ops;
        limits::within(
            Code::LimitExceeded,
            "limits.batch_ops",
            max,
            ops.len() as u64,
        )?;
        if ops.is_empty() {
            return Err(Error::invalid("the batch has no operations"));
        }
        if ops.iter().any(|op| matches!(op.action, Action::Put { .. })) {
            self.redis().require_room()?;
        }
        if self.redis().notify_flags() != 0 {
            return Box::pin(self.apply_and_notify(namespace, ops, durability)).await;
        }
        self.apply(namespace, ops, durability).await
    }

    /// Applies `ops` atomically, without keyspace notifications.
    pub(super) async fn apply(
        &self,
        namespace: &str,
        ops: Vec<Op>,
        durability: Durability,
    ) -> Result<BatchWritten> {
        let durability = self.store().effective_durability(durability);
        let mut resolved: Vec<(Op, ScopedNamespace)> = Vec::with_capacity(ops.len());
        let mut bytes = 0;
        for (index, op) in ops.into_iter().enumerate() {
            let value = match &op.action {
                Action::Put { value, .. } => value.len(),
                _ => 0,
            };
            if let Action::DeleteRange(range) = &op.action {
                self.require_range_deletes(range).map_err(|e| e.at(index))?;
            }
            bytes += op.key.len() + value;
            limits::key(self.store().limits(), &op.key)
                .and_then(|()| limits::value(self.store().limits(), value as u64))
                .map_err(|e| e.at(index))?;
            let found = match resolved.last() {
                // Most batches use one namespace, so avoid a lookup per operation.
                Some((before, found)) if before.namespace == op.namespace => found.clone(),
                _ => {
                    let name = op.namespace.as_deref().unwrap_or(namespace);
                    let found = self.store().namespace_to_write(self.caller(), name).await;
                    found.map_err(|e| e.at(index))?
                }
            };
            resolved.push((op, found));
        }
        // Map the engine's indexes of conditions and operations to the indexes of the request.
        let conditions: Vec<usize> = (0..resolved.len())
            .filter(|&i| resolved[i].0.condition.is_some())
            .collect();
        let mut offsets = Vec::with_capacity(resolved.len());
        let mut next = 0_u64;
        for (op, _) in &resolved {
            let engine_ops = op.action.engine_ops();
            offsets.push((engine_ops > 0).then_some(next));
            next += engine_ops;
        }
        if next == 0 {
            return Err(Error::invalid(
                "the batch has only checks; at least one write is required",
            ));
        }
        let has_conditions = !conditions.is_empty();
        let outcome = self
            .commit(bytes, has_conditions, durability, move || {
                let all = bytes + resolved.len() * OPERATION_BYTES;
                let mut batch = Batch::with_capacity(all);
                for (index, (op, scoped)) in resolved.iter().enumerate() {
                    op.add_to(&mut batch, scoped).map_err(|e| e.at(index))?;
                }
                Ok(batch)
            })
            .await;
        let commit = outcome.map_err(|error| match (error.code, error.index) {
            (Code::ConditionFailed, Some(i)) => {
                let index = usize::try_from(i)
                    .ok()
                    .and_then(|i| conditions.get(i).copied());
                let detail = match error.version {
                    Some(version) => format!("the key has version {version}"),
                    None => "the key does not exist".into(),
                };
                Error { detail, ..error }.at(index.unwrap_or_default())
            }
            _ => error,
        })?;
        let versions = offsets
            .into_iter()
            .map(|o| o.and_then(|o| commit.of(o)))
            .collect();
        Ok(BatchWritten {
            versions,
            durability,
        })
    }

    /// Applies the user's command rules to a range delete, so that `-@dangerous` holds in every protocol.
    fn require_range_deletes(&self, range: &Range) -> Result<()> {
        let prefix = range.start.as_deref().unwrap_or_default();
        if range.end == prefix_end(prefix) && self.require_command("firn.delprefix").is_ok() {
            return Ok(());
        }
        self.require_command("firn.delrange")
    }

    /// Refuses unless the user's command rules allow the Redis command that does the same as this request.
    pub(crate) fn require_command(&self, name: &str) -> Result<()> {
        let caller = self.caller();
        let row = COMMANDS.find(name.as_bytes());
        if row.is_some_and(|row| COMMANDS.rows[usize::from(row)].is_allowed_to(caller)) {
            return Ok(());
        }
        Err(Error::denied(format!(
            "this request is equivalent to the command {name}, which the command rules of {user} do not allow; \
             an administrator can allow it with ACL SETUSER {user} +{name}",
            user = caller.name()
        )))
    }

    /// Atomically deletes every key in a range.
    ///
    /// # Errors
    /// As [`Service::batch`].
    pub fn delete_range<'a>(
        &'a self,
        namespace: &'a str,
        range: Range,
        durability: Durability,
    ) -> BoxFuture<'a, Result<BatchWritten>> {
        Box::pin(async move {
            let key = Bytes::new();
            let action = Action::DeleteRange(range);
            let op = Op {
                namespace: None,
                key,
                action,
                condition: None,
            };
            self.batch(namespace, vec![op], durability)
                .await
                .map_err(|e| Error { index: None, ..e })
        })
    }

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
        let mut batch = Some(if bytes <= INLINE_WRITE_BYTES {
            build()?
        } else {
            self.store().blocking(build).await?
        });
        if has_conditions && let Some(batch) = &batch {
            self.store().expire_keys_of_conditions(batch).await?;
        }
        if !self.store().is_sharded()
            || batch
                .as_mut()
                .is_some_and(|batch| self.shards().committer.passes_fence(batch))
        {
            let may_block = bytes > INLINE_WRITE_BYTES || has_conditions;
            match self
                .store()
                .write_here(&mut batch, WriteMode::plain(durability, may_block))
                .await
            {
                // The store has become sharded, or a key was moved or locked, since the test above.
                Err(error) if error.is_fenced() => {}
                written => return written.map(Versions::Consecutive),
            }
        }
        let batch = batch.ok_or_else(|| self.store().pool().lost_job())?;
        self.shards().committer.write_to_shards(batch).await
    }
}

impl Action {
    /// The number of engine operations that the action takes.
    fn engine_ops(&self) -> u64 {
        match self {
            Self::Put { .. } | Self::Delete => 1,
            Self::DeleteRange(range) if range.end.is_none() => 2,
            Self::DeleteRange(_) => 1,
            Self::Check => 0,
        }
    }
}

impl Op {
    fn add_to(&self, batch: &mut Batch, scoped: &ScopedNamespace) -> Result<()> {
        if let Some(condition) = self.condition {
            batch.require(scoped, &self.key, condition.to_engine())?;
        }
        match &self.action {
            Action::Put { value, expiry } => batch.put(scoped, &self.key, value, *expiry),
            Action::Delete => batch.delete(scoped, &self.key),
            Action::DeleteRange(range) => {
                let start = range.start.as_deref().unwrap_or_default();
                batch.delete_range(scoped, start, range.end.as_deref())
            }
            Action::Check => Ok(()),
        }
    }
}
