//! The writes of a group. The small, unconditional puts and deletes of one shard share one batch.
//!
//! That batch has a result row for each write, and requires that none of them exists. So if any write is a repeat, the
//! batch fails as a whole, and each write then goes alone.

use std::collections::HashSet;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::{Durability, Entry, SeqNo};
use firn_kv::batch::{Action, KvBatch};
use firn_kv::view::content::Content;
use firn_store::error::{Error, Result};

use crate::precedence::with_max_wait;
use crate::request::batch::BatchWritten;
use crate::request::group::step::{
    Answer, Call, MAX_VALUE_BYTES, Outcome, Part, Progress, check_value, name_of,
};

/// Errors after which a shared batch has written nothing, and which a single write may have caused. Each write is then
/// retried alone.
const ERRORS_OF_ONE: [Code; 5] = [
    Code::ConditionFailed,
    Code::DiskFull,
    Code::KeyLocked,
    Code::LimitExceeded,
    Code::Unsupported,
];

/// Applies calls, which come with their indexes.
pub(super) async fn together(
    part: Part,
    calls: Vec<(usize, Call)>,
    durability: Durability,
) -> Progress {
    let mut progress = Progress::default();
    let service = &part.service;
    let store = service.store();
    // If the namespace lookup fails, each write runs alone and reports that error itself.
    let scoped = store
        .namespace_to_write(service.caller(), &part.namespace)
        .await
        .ok();
    let shard_state = service.shards().members.shard_state().ok();
    let local_state = shard_state.filter(|_| part.other_shard.is_none());
    let notify_flags = service.redis().notify_flags();
    let mut idempotency_keys = HashSet::with_capacity(calls.len());
    let mut may_share = |Call {
                             op,
                             idempotency_key,
                         }: &Call| {
        let Some(scoped) = &scoped else {
            return false;
        };
        let is_blind = matches!(op.action, Action::Put { .. } | Action::Delete)
            && op.condition.is_none()
            && !op.action.reads(notify_flags);
        let is_free = local_state
            .as_ref()
            .is_none_or(|state| state.check_read(scoped.namespace.id(), &op.key).is_ok());
        is_blind
            && is_free
            && op.action.value().len() <= MAX_VALUE_BYTES
            && service.check_op(op, scoped).is_ok()
            // Two writes with the same idempotency key must not share a batch, which would apply both.
            && idempotency_key.is_none_or(|key| idempotency_keys.insert(key))
    };
    let mut shared = Vec::with_capacity(calls.len());
    for (index, call) in calls {
        if may_share(&call) {
            shared.push((index, call));
        } else {
            let part = part.clone();
            progress.then_alone(move || alone(part, index, call, durability));
        }
    }
    if !shared.is_empty() {
        progress.then(in_one_batch(part, shared, durability));
    }
    progress
}

async fn in_one_batch(part: Part, calls: Vec<(usize, Call)>, durability: Durability) -> Progress {
    let ops: Vec<_> = calls.iter().map(|(_, call)| call.op.clone()).collect();
    let keys: Vec<_> = calls.iter().map(|(_, call)| call.idempotency_key).collect();
    let batch = KvBatch::new(&part.namespace, ops);
    let write = part.service.apply_each(batch, durability, &keys);
    let is_repeatable = keys.iter().all(Option::is_some);
    let written = unless_shard_fails(&part, is_repeatable, write).await;
    let mut progress = Progress::default();
    for (position, (index, call)) in calls.into_iter().enumerate() {
        let result = match &written {
            Ok(done) => Ok(Answer {
                version: done.versions[position],
                found: None,
            }),
            Err(error) if ERRORS_OF_ONE.contains(&error.code) => {
                let part = part.clone();
                progress.then_alone(move || alone(part, index, call, durability));
                continue;
            }
            Err(error) => Err(error.clone()),
        };
        progress.finish(index, name_of(&call.op), result);
    }
    progress
}

async fn alone(part: Part, index: usize, call: Call, durability: Durability) -> Outcome {
    let name = name_of(&call.op);
    let writes = call.op.action.writes();
    let is_repeatable = call.idempotency_key.is_some();
    let batch = KvBatch::new(&part.namespace, [call.op]);
    let write = part.service.apply(batch, durability, call.idempotency_key);
    // Do not wait for reservations: `admit_call` has already refused the writes of reserved keys.
    let write = with_max_wait(Duration::ZERO, write);
    let mut result = unless_shard_fails(&part, is_repeatable, write)
        .await
        .map(answer_of);
    if !writes
        && let Ok(Answer {
            found: Some((_, content)),
            ..
        }) = &result
        && let Err(too_large) = check_value(content)
    {
        result = Err(too_large);
    }
    Outcome {
        index,
        name,
        result,
    }
}

/// Waits for `write`, but gives up with an unknown outcome if its shard goes down. A write without an idempotency key
/// (not `is_repeatable`) keeps waiting, because its client could not retry it safely.
async fn unless_shard_fails(
    part: &Part,
    is_repeatable: bool,
    write: impl Future<Output = Result<BatchWritten>>,
) -> Result<BatchWritten> {
    part.require_shard()?;
    tokio::select! {
        biased;
        written = write => written,
        error = part.shard_failure(), if is_repeatable => Err(Error::after_commit(error)),
    }
}

/// The answer of a batch with one operation.
fn answer_of(mut done: BatchWritten) -> Answer {
    let found = done.results.pop().flatten().map(|(key, found)| {
        let entry = Entry {
            value: Vec::from(found.value).into(),
            version: SeqNo(found.version),
            expires_at_ms: found.expires_at_ms,
        };
        let is_document = found.is_document;
        (key, Content { entry, is_document })
    });
    Answer {
        version: done.versions.pop().flatten(),
        found,
    }
}
