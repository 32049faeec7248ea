//! Runs a batch as a [job](firn_kv::batch::run) of the executor: here, on the leader, or over shards.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::Durability;
use firn_kv::batch::KvBatch;
use firn_redis::request::CommandRequest;
use firn_store::error::{Error, Result};
use firn_store::idempotency::ResultSlot;

use crate::request::batch::written::BatchWritten;
use crate::service::Service;

/// A retry of a cross-shard batch may find a stored result whose versions the first request is still collecting. It
/// then reads the result again, up to this many times, with `VERSION_LOOKUP_PAUSE` in between.
const MAX_VERSION_LOOKUPS: usize = 8;
const VERSION_LOOKUP_PAUSE: Duration = Duration::from_millis(50);

/// The error of a batch whose result has come from another node, and does not fit it.
pub(super) fn unreadable() -> Error {
    Error::new(
        Code::OutcomeUnknown,
        "cannot decode the result of the batch",
    )
}

impl Service {
    pub(super) fn job_request(
        &self,
        batch: &Arc<KvBatch>,
        slot: Option<Arc<ResultSlot>>,
        durability: Durability,
    ) -> CommandRequest {
        CommandRequest {
            durability: Some(durability),
            notify_flags: self.redis().notify_flags(),
            result_slot: slot,
            ..CommandRequest::of_batch(Arc::clone(batch))
        }
    }

    pub(super) fn run_job(
        &self,
        batch: Arc<KvBatch>,
        slot: Option<Arc<ResultSlot>>,
        durability: Durability,
    ) -> BoxFuture<'_, Result<BatchWritten>> {
        let request = Arc::new(self.job_request(&batch, slot, durability));
        Box::pin(async move {
            let run = || async {
                let response = self.call_and_publish(Arc::clone(&request)).await?;
                BatchWritten::of_job(&batch, response, durability).ok_or_else(unreadable)
            };
            let mut done = run().await?;
            if request.result_slot.is_none() {
                return Ok(done);
            }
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
        })
    }
}
