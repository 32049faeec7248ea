//! The writes of a group. The small, unconditional puts and deletes of one shard share one batch.
//!
//! That batch has a result row for each write with an idempotency key, and requires that none of them exists. So if any
//! write is a repeat, the batch fails as a whole, and each write then goes alone.
//!
//! In a group with an ID, the other writes share a batch with one row (`batch::group_result`). Retries of such writes
//! first close their group, once for all of them.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::{Durability, Entry, SeqNo};
use firn_kv::batch::{Action, KvBatch, Op};
use firn_kv::view::content::Content;
use firn_store::error::{Error, Result};
use firn_store::idempotency::{FirstAttempt, GroupId};

use crate::precedence::with_max_wait;
use crate::request::batch::{BatchWritten, explain_closing};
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

/// Calls with their indexes in the group.
type Calls = Vec<(usize, Call)>;

fn is_blind(op: &Op) -> bool {
    matches!(op.action, Action::Put { .. } | Action::Delete) && op.condition.is_none()
}

fn first_attempt_of(call: &Call) -> Option<FirstAttempt> {
    call.idempotency_key?.first_attempt
}

/// Lets a call run with a result of its own, because its group's row does not list it and never will.
fn leave_group(call: &mut Call) {
    if let Some(key) = &mut call.idempotency_key {
        key.first_attempt = None;
    }
}

/// Applies calls.
pub(super) async fn together(part: Part, calls: Calls, durability: Durability) -> Progress {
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
    let is_free = |op: &Op| match local_state.as_ref().zip(scoped.as_ref()) {
        Some((state, scoped)) => state.check_read(scoped.namespace.id(), &op.key).is_ok(),
        None => true,
    };
    // Two writes with the same idempotency key must not share a batch, which would apply both.
    let mut idempotency_keys = HashSet::new();
    let mut with_group_row = Calls::new();
    let mut with_own_rows = Calls::new();
    let mut after_closing = BTreeMap::<GroupId, Calls>::new();
    for (index, mut call) in calls {
        let op = &call.op;
        let is_allowed = scoped
            .as_ref()
            .is_some_and(|scoped| service.check_op(op, scoped).is_ok());
        let may_share = is_allowed
            && is_blind(op)
            && !op.action.reads(notify_flags)
            && op.action.value().len() <= MAX_VALUE_BYTES
            && is_free(op);
        if let Some(group) = part.group.filter(|_| call.idempotency_key.is_none()) {
            if may_share {
                with_group_row.push((index, call));
                continue;
            }
            call.idempotency_key = Some(group.key_of_call(index as u8));
            if !is_blind(&call.op) {
                leave_group(&mut call);
            }
        }
        let key = call.idempotency_key;
        let may_write = is_allowed && call.op.action.writes();
        if let Some(attempt) = first_attempt_of(&call).filter(|_| may_write) {
            let calls = after_closing.entry(attempt.group).or_default();
            calls.push((index, call));
        } else if may_share && key.is_none_or(|key| idempotency_keys.insert(key)) {
            with_own_rows.push((index, call));
        } else {
            let part = part.clone();
            progress.then_alone(move || alone(part, index, call, durability));
        }
    }
    if let Some(group) = part.group.filter(|_| !with_group_row.is_empty()) {
        // These wait for the batch, because closing their group would keep it from being written.
        let later = after_closing.remove(&group).unwrap_or_default();
        let part = part.clone();
        progress.then(with_one_row(part, group, with_group_row, later, durability));
    }
    if !after_closing.is_empty() {
        progress.then(close_in_turn(part.clone(), after_closing, durability));
    }
    if !with_own_rows.is_empty() {
        progress.then(in_one_batch(part, with_own_rows, durability));
    }
    progress
}

/// Writes `calls` with their group's row, and after that the calls in `later`.
async fn with_one_row(
    part: Part,
    group: GroupId,
    mut calls: Calls,
    mut later: Calls,
    durability: Durability,
) -> Progress {
    let mut progress = Progress::default();
    let written = loop {
        let ops: Vec<_> = calls.iter().map(|(_, call)| call.op.clone()).collect();
        let indexes: Vec<_> = calls.iter().map(|(index, _)| *index).collect();
        let put_count = ops.iter().filter(|op| op.action.adds_data()).count();
        let is_mixed = (1..ops.len()).contains(&put_count);
        let batch = KvBatch::new(&part.namespace, ops);
        let write = part.service.apply_group(batch, durability, group, &indexes);
        match write.await {
            // A full disk takes the row only together with deletes.
            Err(error) if error.code == Code::DiskFull && is_mixed => {
                for (index, call) in calls.extract_if(.., |(_, call)| call.op.action.adds_data()) {
                    progress.finish(index, name_of(&call.op), Err(error.clone()));
                }
            }
            written => break written,
        }
    };
    for (position, (index, mut call)) in calls.into_iter().enumerate() {
        let result = match &written {
            Ok(done) => Ok(Answer::written(done.versions[position])),
            Err(error) if error.code == Code::ConditionFailed => Err(used_before()),
            Err(error) if error.is_fenced() || ERRORS_OF_ONE.contains(&error.code) => {
                call.idempotency_key = Some(group.key_of_call(index as u8));
                later.push((index, call));
                continue;
            }
            Err(error) => Err(error.clone()),
        };
        progress.finish(index, name_of(&call.op), result);
    }
    if !later.is_empty() {
        progress.then(close_first(part, group, later, durability));
    }
    progress
}

/// The row does not say what its calls were. So a second group with an ID cannot be told from a copy of the first.
fn used_before() -> Error {
    let detail = "this group_id was used before, so this request has not applied the write. To repeat a write, send \
                  it with first_attempt. Give each new group a new ID";
    Error::new(Code::OutcomeUnknown, detail)
}

/// Closes one group after the other. Each call may name another, and nothing counts the memory of these steps.
fn close_in_turn(
    part: Part,
    mut groups: BTreeMap<GroupId, Calls>,
    durability: Durability,
) -> BoxFuture<'static, Progress> {
    Box::pin(async move {
        let Some((group, calls)) = groups.pop_first() else {
            return Progress::default();
        };
        let mut progress = close_first(part.clone(), group, calls, durability).await;
        if !groups.is_empty() {
            progress.then(close_in_turn(part, groups, durability));
        }
        progress
    })
}

/// Closes the group of the calls' first attempts. Answers those that it has applied, and applies the others.
fn close_first(
    part: Part,
    group: GroupId,
    calls: Calls,
    durability: Durability,
) -> BoxFuture<'static, Progress> {
    Box::pin(async move {
        let closed = part.service.close_group(&part.namespace, group, durability);
        let closed = closed.await;
        let mut progress = Progress::default();
        let mut unapplied = Calls::new();
        for (index, mut call) in calls {
            let result = match closed
                .as_ref()
                .map(|closed| closed.version_of(first_attempt_of(&call)?))
            {
                Ok(None) => {
                    leave_group(&mut call);
                    unapplied.push((index, call));
                    continue;
                }
                Ok(_) if part.group == Some(group) => Err(used_before()),
                Ok(version) => Ok(Answer::written(version)),
                Err(error) => Err(explain_closing(&call.op, error.clone())),
            };
            progress.finish(index, name_of(&call.op), result);
        }
        if !unapplied.is_empty() {
            progress.then(together(part, unapplied, durability));
        }
        progress
    })
}

async fn in_one_batch(part: Part, calls: Calls, durability: Durability) -> Progress {
    let ops: Vec<_> = calls.iter().map(|(_, call)| call.op.clone()).collect();
    let keys: Vec<_> = calls.iter().map(|(_, call)| call.idempotency_key).collect();
    let batch = KvBatch::new(&part.namespace, ops);
    let write = part.service.apply_each(batch, durability, &keys);
    let is_repeatable = keys.iter().all(Option::is_some);
    let written = unless_shard_fails(&part, is_repeatable, write).await;
    let mut progress = Progress::default();
    for (position, (index, call)) in calls.into_iter().enumerate() {
        let result = match &written {
            Ok(done) => Ok(Answer::written(done.versions[position])),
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
