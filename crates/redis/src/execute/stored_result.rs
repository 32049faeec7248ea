//! How a job looks up and stores the result of a request that has an [idempotency key](firn_store::idempotency).

use std::sync::Arc;

use firn_api::code::Code;
use firn_replica::shard::results;
use firn_store::backend::ScopedNamespace;
use firn_store::error::{Error, Result};
use firn_store::idempotency::{MAX_RESULT_BYTES, ResultSlot, StoredResult, WrittenVersions};
use firn_store::txn::job::Txn;
use firn_store::txn::write_set::PendingWrite;

use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::request::{AttemptResult, CommandRequest, CommandResponse};
use crate::state::Redis;
use crate::state::result_quota::SMALL_REPLY_BYTES;
use crate::wire;

/// The codes of error replies that depend on the server's state, not on the data. They are not stored as results.
const REFUSALS: [&str; 4] = ["NOPERM ", "NOSCRIPT ", "OOM ", "BUSY "];

/// The row in which the result for a request's idempotency key is stored.
#[derive(Debug)]
pub(super) struct ResultRow {
    pub(super) slot: Arc<ResultSlot>,
    pub(super) rows: ScopedNamespace,
}

impl ResultRow {
    pub(super) async fn new(redis: &Redis, slot: &Arc<ResultSlot>) -> Result<Box<Self>> {
        Ok(Box::new(Self {
            slot: Arc::clone(slot),
            rows: redis
                .store
                .ensure_system_namespace(results::NAMESPACE)
                .await?,
        }))
    }

    /// Returns the stored result of an earlier run of the request. If there is none, the attempt commits only if the
    /// row is still absent.
    pub(super) fn look_up(
        &self,
        context: &mut Context,
        request: &CommandRequest,
    ) -> Result<Option<CommandResponse>, CommandError> {
        let row_key = &self.slot.row_key;
        context.check_result_row(&self.rows, row_key)?;
        context.require_version_in(&self.rows, row_key)?;
        let Some(row) = context.read_in_txn(&self.rows, row_key)? else {
            return Ok(None);
        };
        let stored = StoredResult::decode(&row.value)?;
        if stored.request != self.slot.request {
            let detail = "an earlier request with this idempotency key had other contents; nothing was written. \
                          Use a new key for each write";
            return Err(Error::new(Code::IdempotencyKeyReused, detail).into());
        }
        let mut response = CommandResponse::default();
        if !stored.reply.is_empty() {
            let damaged = || Error::new(Code::Corruption, "the stored reply cannot be decoded");
            let answer = wire::decode_answer_to(request, &stored.reply).ok_or_else(damaged)?;
            response = answer?.ok_or_else(damaged)?;
        }
        let versions = stored.versions.resolve(row.version);
        if request.batch().is_some() {
            response.versions = versions;
        } else if let [version] = versions[..] {
            response.append_version(version.unwrap_or(0));
        }
        Ok(Some(response))
    }

    /// Adds the result row to the batch, unless `answer` is a refusal. `reported` holds the batch positions of the
    /// writes whose versions must be added to the answer after the commit.
    pub(super) fn store(
        &self,
        txn: &mut Txn,
        answer: &mut AttemptResult,
        reported: &[Option<usize>],
        now_ms: u64,
    ) -> Result<()> {
        if answer.as_ref().is_err_and(is_refusal) {
            return Ok(());
        }
        let result = StoredResult {
            request: self.slot.request,
            versions: WrittenVersions::before(txn.batch.len(), reported),
            reply: encode_without_events(answer),
        };
        let value = result.encode();
        let write = PendingWrite {
            expiry: Some(StoredResult::expiry(now_ms)),
            ..PendingWrite::plain(&value)
        };
        txn.writes.insert(&self.rows, &self.slot.row_key, write);
        txn.writes.emit(&mut txn.batch)
    }
}

impl CommandRequest {
    /// Fails if the request adds data and the store is full. For a request with an idempotency key, the job calls this
    /// only after it has found no stored result.
    ///
    /// # Errors
    /// As [`Kv::require_room`](firn_kv::state::Kv::require_room).
    pub fn require_room(&self, redis: &Redis) -> Result<()> {
        if let Some(batch) = self.batch() {
            return batch.require_room(&redis.kv);
        }
        let mut commands = self
            .commands()
            .commands()
            .filter_map(|(command, _)| command);
        // `FIRN.IMPORT` is exempt, so that a following import does not fall behind its source. The importer checks for
        // space itself.
        if commands.any(|command| command.flags.adds_data && command.name != "firn.import") {
            redis.kv.require_room()?;
        }
        Ok(())
    }
}

/// Fails if a reply is too large to store for an idempotency key, or exceeds the quota for stored replies.
pub(super) fn admit_reply(redis: &Redis, reply_bytes: usize) -> CommandResult {
    if reply_bytes <= SMALL_REPLY_BYTES {
        return Ok(());
    }
    if reply_bytes <= MAX_RESULT_BYTES {
        let now = redis.store.clock().monotonic();
        let store_limit = redis.kv.maxmemory().bytes();
        return Ok(redis
            .result_quota
            .charge(reply_bytes as u64, store_limit, now)?);
    }
    let name = "the limit for the reply to a write with an idempotency key";
    let mut error = Error::limit(
        Code::LimitExceeded,
        name,
        MAX_RESULT_BYTES as u64,
        reply_bytes as u64,
    );
    error.detail += "; nothing was written. Read large values in a request of their own";
    Err(error.into())
}

fn is_refusal(failure: &CommandError) -> bool {
    match failure {
        CommandError::Error(text) => {
            text.len() > MAX_RESULT_BYTES || REFUSALS.iter().any(|code| text.starts_with(code))
        }
        CommandError::Data(_) => false,
        CommandError::Failed(error) => !matches!(
            error.code,
            Code::ConditionFailed | Code::WrongType | Code::InvalidArgument
        ),
        CommandError::NeedsTransaction | CommandError::Wait(_) | CommandError::Fenced(_) => true,
    }
}

/// Encodes an answer without its events, so that a repeated request does not publish them again.
fn encode_without_events(answer: &mut AttemptResult) -> Vec<u8> {
    let mut events = Vec::new();
    if let Ok(Some(response)) = answer {
        events = std::mem::take(&mut response.events);
    }
    let encoded = wire::encode_answer(answer, 0);
    if let Ok(Some(response)) = answer {
        response.events = events;
    }
    encoded
}
