//! The steps of a group, which run concurrently. A step ends with outcomes, with further steps, or with both.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_kv::batch::{Action, Op};
use firn_kv::view::content::Content;
use firn_replica::shard::ShardId;
use firn_store::error::{Error, Result};
use firn_store::idempotency::{GroupId, IdempotencyKey};
use tokio::sync::Notify;

use crate::service::Service;

/// The most calls in a group.
pub const MAX_CALLS: usize = 256;

/// The largest value that a get in a group returns, in bytes. A larger one would delay the other calls, and is cheaper
/// to fetch alone, without JSON encoding.
pub const MAX_VALUE_BYTES: usize = 16 << 10;

/// An operation that succeeds or fails by itself.
#[derive(Clone, Debug)]
pub struct Call {
    /// The operation.
    pub op: Op,
    /// Makes a write safe to repeat.
    pub idempotency_key: Option<IdempotencyKey>,
}

/// What a call has written and found.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// The version that it has written.
    pub version: Option<u64>,
    /// The key and the entry that it returns.
    pub found: Option<(Bytes, Content)>,
}

impl Answer {
    pub(super) fn written(version: Option<u64>) -> Self {
        Self {
            version,
            found: None,
        }
    }
}

/// The result of one call of a group.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The position of the call in its group.
    pub index: usize,
    /// The label under which metrics count the call, such as `get` or `put`.
    pub name: &'static str,
    /// Its result.
    pub result: Result<Answer>,
}

impl Outcome {
    pub(super) fn found_bytes(&self) -> usize {
        let found = self
            .result
            .as_ref()
            .ok()
            .and_then(|answer| answer.found.as_ref());
        found.map_or(0, |(_, content)| content.entry.value.len())
    }
}

pub(super) fn name_of(op: &Op) -> &'static str {
    match op.action {
        Action::Get => "get",
        Action::Put { .. } | Action::PutDocument { .. } => "put",
        Action::Delete => "delete",
        _ => "batch",
    }
}

/// Refuses a value that is too large for a group.
pub(super) fn check_value(found: &Content) -> Result<()> {
    let bytes = found.entry.value.len();
    if bytes <= MAX_VALUE_BYTES {
        return Ok(());
    }
    Err(too_large(bytes as u64))
}

pub(super) fn too_large(bytes: u64) -> Error {
    let name = "the limit on a value that a group returns";
    let mut error = Error::limit(Code::ValueTooLarge, name, MAX_VALUE_BYTES as u64, bytes);
    error.detail += "; get this key alone";
    error
}

/// The result of a step: the calls that it has finished, and the steps that must follow.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) finished: Vec<Outcome>,
    pub(super) next: Vec<BoxFuture<'static, Self>>,
    pub(super) lone_calls: Vec<LoneCall>,
}

/// Starts a call that shares no work with others. Its future is large, so it is made only when the call may run.
pub(super) type LoneCall = Box<dyn FnOnce() -> BoxFuture<'static, Outcome> + Send>;

impl Progress {
    pub(super) fn finish(&mut self, index: usize, name: &'static str, result: Result<Answer>) {
        self.finished.push(Outcome {
            index,
            name,
            result,
        });
    }

    pub(super) fn then(&mut self, step: impl Future<Output = Self> + Send + 'static) {
        self.next.push(Box::pin(step));
    }

    pub(super) fn then_alone<F>(&mut self, start: impl FnOnce() -> F + Send + 'static)
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        self.lone_calls.push(Box::new(|| Box::pin(start())));
    }
}

/// The destination of a group's calls that have the same namespace and shard.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) service: Service,
    pub(super) namespace: Arc<str>,
    /// The shard that probably owns their keys. `None` for this node's shard.
    pub(super) other_shard: Option<ShardId>,
    /// The ID of their group.
    pub(super) group: Option<GroupId>,
    /// See [`Outcomes::demand`](super::Outcomes::demand).
    pub(super) demand: Arc<Notify>,
}

impl Part {
    /// Refuses at once if the other shard is known to be down.
    pub(super) fn require_shard(&self) -> Result<()> {
        match self.other_shard {
            Some(shard) => self.service.shards().router.require_responsive(shard),
            None => Ok(()),
        }
    }

    /// Resolves once the other shard is known to be down. Never resolves for this node's own shard.
    pub(super) async fn shard_failure(&self) -> Error {
        let Some(shard) = self.other_shard else {
            return std::future::pending().await;
        };
        let router = &self.service.shards().router;
        router.wait_until_unresponsive(shard).await
    }
}
